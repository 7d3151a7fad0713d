# For `promtool test rules`. Each case stays just below its alert's threshold for 20 minutes, then
# triggers it.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  # A single election fires no alert, and an outage fires only one.
  - name: NotServing
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_serving{job="hovercraft", node="1"}'
        values: 1x9 0 1x8 0x20
      - series: 'up{job="hovercraft", node="1"}'
        values: 1x40
      - series: 'up{job="hovercraft", node="2"}'
        values: 1x19 0x20
      - series: 'hovercraft_node_halted_index{job="hovercraft", node="1"}'
        values: 0x19 7x20
      - series: 'hovercraft_node_elections_won_total{job="hovercraft", node="1"}'
        values: 0x19 60+60x20
    promql_expr_test:
      - &quiet {expr: 'count_over_time(ALERTS{alertstate="firing"}[19m])', eval_time: 19m}
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNotServing"}', value: 1}

  - name: NotServing with a stalled leader and an idle follower
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_leader{job="hovercraft", node="1"}'
        values: 1x40
      - series: 'hovercraft_node_is_serving{job="hovercraft", node="1"}'
        values: 1x19 0x20
      - series: 'hovercraft_node_is_ready{job="hovercraft", node="1"}'
        values: 1x19 0x20
      - series: 'hovercraft_node_is_serving{job="hovercraft", node="2"}'
        values: 1x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNotServing"}', value: 1}

  - name: NotServing in a crash loop
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_serving{job="hovercraft", node="1"}'
        values: 1x27 0 1 0 1 0 1 0 1 0 1 0 1 0
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNotServing"}', value: 1}

  - name: NotServing with all nodes down
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", node="1"}'
        values: 1x19 0x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNotServing"}', value: 1}

  - name: NotServing with vanished targets
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_serving{job="hovercraft", node="1"}'
        values: 1x19 stale
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNotServing"}', value: 1}

  - name: A leader that only Prometheus cannot reach
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", node="1"}'
        values: 1x19 0x20
      - series: 'up{job="hovercraft", node="2"}'
        values: 1x40
      - series: 'hovercraft_node_is_serving{job="hovercraft", node="2"}'
        values: 1x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNodeDown"}', value: 1}

  - name: ReplicaDiverged
    interval: 1m
    input_series:
      - series: 'hovercraft_node_diverged{job="hovercraft", node="1"}'
        values: 0x40
      - series: 'hovercraft_node_states_diverged_total{job="hovercraft", node="1"}'
        values: 0x19 1x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftReplicaDiverged"}', value: 1}

  - name: ServiceHalted
    interval: 1m
    input_series:
      - series: 'hovercraft_node_halted_index{job="hovercraft", node="1"}'
        values: 0x19 4711x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftServiceHalted"}', value: 1}

  # Two nodes count the same write, and raise one alert.
  - name: ServicePanicked
    interval: 1m
    input_series:
      - series: 'hovercraft_method_panics_total{job="hovercraft", node="1", method="take"}'
        values: 0x19 1x20
      - series: 'hovercraft_method_panics_total{job="hovercraft", node="2", method="take"}'
        values: 0x19 1x20
      - series: 'hovercraft_method_panics_total{job="hovercraft", node="1", method="add"}'
        values: 3x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftServicePanicked"}', value: 1}

  - name: ServicePanicked in a timer
    interval: 1m
    input_series:
      - series: 'hovercraft_applier_callbacks_failed_total{job="hovercraft", node="1"}'
        values: 0x19 2+2x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftServicePanicked"}', value: 1}

  - name: NodeDown
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", node="1"}'
        values: 1x40
      - series: 'up{job="hovercraft", node="2"}'
        values: 1x14 0 1x3 0x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNodeDown"}', value: 1}

  - name: NodeBehind
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_leader{job="hovercraft", node="1"}'
        values: 1x40
      - series: 'hovercraft_node_is_ready{job="hovercraft", node="2"}'
        values: 1x12 0x3 1x2 0x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNodeBehind"}', value: 1}

  - name: NodeDeaf
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_ready{job="hovercraft", node="1"}'
        values: 0x19 1x20
      - series: 'hovercraft_node_bodies_fetched_total{job="hovercraft", node="1"}'
        values: 0+100x40
      - series: 'hovercraft_node_log_last_index{job="hovercraft", node="1"}'
        values: 0+100x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNodeDeaf"}', value: 1}

  - name: PacketLoss
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_ready{job="hovercraft", node="1"}'
        values: 1x40
      - series: 'hovercraft_node_bodies_fetched_total{job="hovercraft", node="1"}'
        values: 0+1x19 22+3x20
      - series: 'hovercraft_node_log_last_index{job="hovercraft", node="1"}'
        values: 0+100x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftPacketLoss"}', value: 1}

  - name: DiskSlow
    interval: 1m
    input_series:
      - series: 'hovercraft_disk_sync_duration_seconds_bucket{job="hovercraft", node="1", le="0.016384"}'
        values: 0+9x19 171+0x20
      - series: 'hovercraft_disk_sync_duration_seconds_bucket{job="hovercraft", node="1", le="0.065536"}'
        values: 0+10x40
      - series: 'hovercraft_disk_sync_duration_seconds_bucket{job="hovercraft", node="1", le="+Inf"}'
        values: 0+10x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftDiskSlow"}', value: 1}

  - name: DiskDamaged
    interval: 1m
    input_series:
      - series: 'hovercraft_node_snapshots_damaged_total{job="hovercraft", node="1"}'
        values: 0x19 1x20
      - series: 'hovercraft_node_wal_damaged_total{job="hovercraft", node="2"}'
        values: 0x19 1x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftDiskDamaged"}', value: 2}

  - name: SnapshotFailed
    interval: 1m
    input_series:
      - series: 'hovercraft_node_snapshots_failed_total{job="hovercraft", node="1"}'
        values: 0x19 1x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftSnapshotFailed"}', value: 1}

  - name: QuotaNearlyFull
    interval: 1m
    input_series:
      - series: 'hovercraft_node_quota_used_bytes{job="hovercraft", node="1"}'
        values: 79x19 80x20
      - series: 'hovercraft_node_quota_bytes{job="hovercraft", node="1"}'
        values: 100x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftQuotaNearlyFull"}', value: 1}

  - name: DiskNearlyFull
    interval: 1m
    input_series:
      - series: 'hovercraft_disk_available_bytes{job="hovercraft", node="1"}'
        values: 10x19 9x20
      - series: 'hovercraft_disk_size_bytes{job="hovercraft", node="1"}'
        values: 100x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftDiskNearlyFull"}', value: 1}

  - name: OutOfDiskSpace
    interval: 1m
    input_series:
      - series: 'hovercraft_node_disk_shortfall_bytes{job="hovercraft", node="1"}'
        values: 0x19 1000000x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftOutOfDiskSpace"}', value: 1}

  - name: Overloaded
    interval: 1m
    input_series:
      - series: 'hovercraft_node_is_leader{job="hovercraft", node="1"}'
        values: 1x40
      - series: 'hovercraft_node_overloaded{job="hovercraft", node="1"}'
        values: 0x4 1 0x13 1x20
      # Slow operations caused by overload don't fire a second alert.
      - series: 'hovercraft_operation_slow_total{job="hovercraft", node="1"}'
        values: 0x19 500+500x20
      - series: 'hovercraft_operation_duration_seconds_count{job="hovercraft", node="1"}'
        values: 0+1000x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftOverloaded"}', value: 1}

  - name: OperationsSlow
    interval: 1m
    input_series:
      - series: 'hovercraft_operation_slow_total{job="hovercraft", node="1"}'
        values: 0+9x19 182+11x20
      - series: 'hovercraft_operation_duration_seconds_count{job="hovercraft", node="1"}'
        values: 0+1000x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftOperationsSlow"}', value: 1}

  - name: LeaderFlapping
    interval: 1m
    input_series:
      - series: 'hovercraft_node_elections_won_total{job="hovercraft", node="1"}'
        values: 0x9 1+1x8 9 11+2x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftLeaderFlapping"}', value: 1}

  - name: ClockSkew
    interval: 1m
    input_series:
      - series: 'hovercraft_process_time_seconds{job="hovercraft", node="1"}'
        values: 1+60x19 1197+60x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftClockSkew"}', value: 1}

  - name: ClockJumped
    interval: 1m
    input_series:
      - series: 'hovercraft_node_clock_refused{job="hovercraft", node="1"}'
        values: 0x19 1x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftClockJumped"}', value: 1}

  - name: UpgradeWaiting
    interval: 1m
    input_series:
      - series: 'hovercraft_node_upgrade_waiting{job="hovercraft", node="1"}'
        values: 1x160
      - series: 'hovercraft_node_upgrade_held{job="hovercraft", node="1"}'
        values: 1x79 0x80
    promql_expr_test:
      - expr: *firing
        eval_time: 130m
        exp_samples: []
      - expr: *firing
        eval_time: 150m
        exp_samples:
          - {labels: '{alertname="HovercraftUpgradeWaiting"}', value: 1}

  - name: WrongKey
    interval: 1m
    input_series:
      - series: 'hovercraft_protector_packets_refused_total{job="hovercraft", node="1", reason="copies"}'
        values: 0+5x40
      - series: 'hovercraft_protector_packets_refused_total{job="hovercraft", node="1", reason="forged"}'
        values: 0+0x19 5+5x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftWrongKey"}', value: 1}

  - name: ArchiverDown
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", component="archiver"}'
        values: 1x9 0x2 1x6 0x20
      - series: 'hovercraft_archive_age_seconds{job="hovercraft", component="archiver"}'
        values: 5x19 stale
      - series: 'hovercraft_archive_has_caught_up{job="hovercraft", component="archiver"}'
        values: 1x19 stale
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiverDown"}', value: 1}

  - name: ArchiverDown with a target that has vanished
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", component="archiver"}'
        values: 1x19 stale
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiverDown"}', value: 1}

  - name: ArchiveStale
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", component="archiver"}'
        values: 1x40
      - series: 'hovercraft_archive_age_seconds{job="hovercraft", component="archiver"}'
        values: 59x19 60+60x20
      - series: 'hovercraft_archive_has_caught_up{job="hovercraft", component="archiver"}'
        values: 1x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiveStale"}', value: 1}

  - name: ArchiveStale in a crash loop
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", component="archiver"}'
        values: 1x19 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1
      - series: 'hovercraft_archive_age_seconds{job="hovercraft", component="archiver"}'
        values: 5x19 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1
      - series: 'hovercraft_archive_has_caught_up{job="hovercraft", component="archiver"}'
        values: 1x19 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0 stale 0
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiveStale"}', value: 1}

  - name: ArchiveBaseOverdue
    interval: 1m
    input_series:
      - series: 'hovercraft_archive_is_base_overdue{job="hovercraft", component="archiver"}'
        values: 0x4 1x4 0x9 1x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiveBaseOverdue"}', value: 1}

  - name: ArchiveBaseOverdue across restarts
    interval: 1m
    input_series:
      - series: 'hovercraft_archive_is_base_overdue{job="hovercraft", component="archiver"}'
        values: 0x19 1x4 stale 0 1x4 stale 0 1x4 stale 0
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiveBaseOverdue"}', value: 1}

  - name: ArchiveGap
    interval: 1m
    input_series:
      - series: 'hovercraft_archive_gaps_total{job="hovercraft", component="archiver"}'
        values: 0x19 1x20
      - series: 'hovercraft_process_uptime_seconds{job="hovercraft", component="archiver"}'
        values: 7200+60x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiveGap"}', value: 1}

  - name: ArchiveGap before the first scrape
    interval: 1m
    input_series:
      - series: 'hovercraft_archive_gaps_total{job="hovercraft", component="archiver"}'
        values: _x20 1x20
      - series: 'hovercraft_process_uptime_seconds{job="hovercraft", component="archiver"}'
        values: _x20 10+60x20
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftArchiveGap"}', value: 1}

  - name: NotServing with only the archiver up
    interval: 1m
    input_series:
      - series: 'up{job="hovercraft", node="1"}'
        values: 1x19 0x20
      - series: 'up{job="hovercraft", component="archiver"}'
        values: 1x40
      - series: 'hovercraft_archive_age_seconds{job="hovercraft", component="archiver"}'
        values: 5x19 60+60x20
      - series: 'hovercraft_archive_has_caught_up{job="hovercraft", component="archiver"}'
        values: 1x40
    promql_expr_test:
      - *quiet
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="HovercraftNotServing"}', value: 1}
