# Alerts for HovercRaft. Each cluster is one job, whose name starts with "hovercraft". Runbook links
# point to the Debian package's docs, unless the `hovercraft_docs` external label sets another base.
groups:
  - name: hovercraft
    # At Prometheus's default of one minute, an outage could last over two minutes before it fires.
    interval: 15s
    rules:
      # Only ready nodes count, because a node that is catching up fetches requests even on a
      # healthy network.
      - record: hovercraft:requests_missed:ratio
        expr: |
          rate(hovercraft_node_bodies_fetched_total[3m]) / (deriv(hovercraft_node_log_last_index[3m]) > 0)
          and min_over_time(hovercraft_node_is_ready[3m]) == 1
      - record: hovercraft:group_datagrams:rate3m
        expr: sum without (socket) (rate(hovercraft_socket_received_datagrams_total{socket="group_requests"}[3m]))
      # Trust the leader, because one that has stopped ordering requests looks idle to its
      # followers. Fall back to the followers if no leader is scraped. The last two lines cover
      # targets that are down or have vanished.
      - record: hovercraft:serving
        expr: |
          max by (job) (hovercraft_node_is_serving and hovercraft_node_is_leader == 1)
          or max by (job) (hovercraft_node_is_serving)
          or max by (job) (up{job=~"hovercraft.*", component!="archiver"}) == 0
          or max by (job) (max_over_time(hovercraft_node_is_serving[1h])) * 0

      # Also count flapping, because in a crash loop each brief recovery would reset the 30 s.
      - alert: HovercraftNotServing
        expr: hovercraft:serving == 0 or changes(hovercraft:serving[10m]) >= 8 and avg_over_time(hovercraft:serving[10m]) < 0.75
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'The cluster is not serving requests. `hovercraft doctor` lists what each node reports.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#notserving'

      - alert: HovercraftReplicaDiverged
        expr: hovercraft_node_diverged == 1 or increase(hovercraft_node_states_diverged_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: 'The state of n{{ $labels.node }} diverged from the other replicas.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#replicadiverged'

      - alert: HovercraftServiceHalted
        expr: hovercraft_node_halted_index > 0 unless on (job) hovercraft:serving == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'The service on n{{ $labels.node }} panicked on entry {{ printf "%.0f" $value }}.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#servicehalted'

      # Every node counts a write or callback, so aggregate to get one alert for each bug.
      - alert: HovercraftServicePanicked
        expr: |
          max by (job, method) (increase(hovercraft_method_panics_total[1h])) > 0
          or max by (job) (increase(hovercraft_applier_callbacks_failed_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The service panicked, hung or crashed in {{ or $labels.method "a timer or session callback" }}.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#servicepanicked'

      - alert: HovercraftNodeDown
        expr: |
          (
            up{job=~"hovercraft.*", component!="archiver"} == 0
            or on (job) sum by (job) (hovercraft_node_is_voter) < max by (job) (hovercraft_node_voters)
          )
          unless on (job) hovercraft:serving == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.instance "A voter" }} is not responding.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#nodedown'

      - alert: HovercraftNodeBehind
        expr: |
          hovercraft_node_is_ready == 0 and on (job) hovercraft_node_is_leader == 1
          unless hovercraft_node_halted_index > 0 unless hovercraft_node_diverged == 1
          unless on (job) hovercraft:serving == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'n{{ $labels.node }} is not keeping up with the leader.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#nodebehind'

      - alert: HovercraftNodeDeaf
        expr: |
          hovercraft:requests_missed:ratio > 0.9
          or (hovercraft:group_datagrams:rate3m == 0 and on (job) hovercraft:group_datagrams:rate3m > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Requests sent to all nodes are not reaching n{{ $labels.node }}.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#nodedeaf'

      - alert: HovercraftPacketLoss
        expr: |
          hovercraft:requests_missed:ratio > 0.02 <= 0.9
          unless ignoring (alertname, alertstate, severity) ALERTS{alertname="HovercraftNodeDeaf"}
          unless on (job) ALERTS{alertname="HovercraftOverloaded"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'n{{ $labels.node }} is missing {{ humanizePercentage $value }} of requests.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#packetloss'

      - alert: HovercraftDiskSlow
        expr: |
          histogram_quantile(0.5, rate(hovercraft_disk_sync_duration_seconds_bucket[3m])) > 0.025
          or (hovercraft_disk_batches_waiting > 0 and rate(hovercraft_disk_batches_written_total[3m]) == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Disk syncs take more than 25 ms on n{{ $labels.node }}.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#diskslow'

      - alert: HovercraftDiskNearlyFull
        expr: hovercraft_disk_available_bytes / hovercraft_disk_size_bytes < 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'n{{ $labels.node }} has {{ humanizePercentage $value }} of its disk space left.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#disknearlyfull'

      - alert: HovercraftOutOfDiskSpace
        expr: max_over_time(hovercraft_node_disk_shortfall_bytes[2m]) > 0
        labels: {severity: warning}
        annotations:
          summary: 'n{{ $labels.node }} needs at least {{ humanize1024 $value }}B more disk space.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#outofdiskspace'

      - alert: HovercraftQuotaNearlyFull
        expr: max by (job) (hovercraft_node_quota_used_bytes / hovercraft_node_quota_bytes) >= 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Tables use {{ humanizePercentage $value }} of the quota. Writes are refused once it is exceeded.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#quotanearlyfull'

      - alert: HovercraftDiskDamaged
        expr: |
          increase(hovercraft_node_snapshots_damaged_total[1h]) > 0
          or increase(hovercraft_node_wal_damaged_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: 'n{{ $labels.node }} found damaged data on its disk.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#diskdamaged'

      - alert: HovercraftSnapshotFailed
        expr: increase(hovercraft_node_snapshots_failed_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The service on n{{ $labels.node }} could not write its state into a snapshot.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#snapshotfailed'

      # An overloaded cluster is healthy. Its clients wait, so the alert is about capacity.
      - alert: HovercraftOverloaded
        expr: |
          (
            max by (job) (avg_over_time(hovercraft_node_overloaded[3m])) > 0.3
            or sum by (job) (rate(hovercraft_gateway_requests_refused_total[3m])) > 0
            or sum by (job) (rate(hovercraft_router_requests_refused_total[3m])) > 0
          )
          and on (job) hovercraft_node_is_leader == 1
          unless on (job) hovercraft:serving == 0
        for: 5m
        labels: {severity: info}
        annotations:
          summary: 'The cluster is overloaded. The dashboard shows the waits on each node.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#overloaded'

      - alert: HovercraftOperationsSlow
        expr: |
          sum by (job) (rate(hovercraft_operation_slow_total[3m]))
          / sum by (job) (rate(hovercraft_operation_duration_seconds_count[3m])) > 0.01
          unless on (job) hovercraft:serving == 0
          unless on (job) ALERTS{alertname="HovercraftOverloaded"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ humanizePercentage $value }} of operations are slow.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#operationsslow'

      - alert: HovercraftLeaderFlapping
        expr: sum by (job) (increase(hovercraft_node_elections_won_total[10m])) > 10 unless on (job) hovercraft:serving == 0
        labels: {severity: warning}
        annotations:
          summary: 'The leader has changed more than 10 times in 10 minutes.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#leaderflapping'

      - alert: HovercraftClockSkew
        expr: abs(hovercraft_process_time_seconds - timestamp(hovercraft_process_time_seconds)) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clock on n{{ $labels.node }} differs from the Prometheus clock by {{ humanizeDuration $value }}.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#clockskew'

      - alert: HovercraftClockJumped
        expr: hovercraft_node_clock_refused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'n{{ $labels.node }} is refusing a wall-clock jump.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#clockjumped'

      - alert: HovercraftUpgradeWaiting
        expr: max by (job) (hovercraft_node_upgrade_waiting unless hovercraft_node_upgrade_held == 1) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'A member has had a newer build for an hour, but the service version has not changed.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#upgradewaiting'

      - alert: HovercraftWrongKey
        expr: |
          sum without (reason) (
            rate(hovercraft_protector_packets_refused_total{reason=~"forged|unknown_key|expired"}[3m])
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is receiving packets with a wrong or expired key.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#wrongkey'

      # A target dropped by service discovery counts as down for a day.
      - alert: HovercraftArchiverDown
        expr: |
          max by (job) (max_over_time(up{component="archiver"}[1d]))
          unless on (job) up{component="archiver"} == 1
          unless on (job) hovercraft:serving == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The archiver is not responding, so new writes may have no backup.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#archiverdown'

      # A restart resets the age, so by age alone a crash-looping archiver would look up to date.
      - alert: HovercraftArchiveStale
        expr: |
          max by (job) (last_over_time(hovercraft_archive_age_seconds[5m]))
          unless on (job) (hovercraft_archive_age_seconds < 60 and hovercraft_archive_has_caught_up == 1)
          unless on (job) hovercraft:serving == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The archive has been behind the cluster for at least 10 minutes.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#archivestale'

      # Look back, because a restart clears the gauge until the next attempt has failed.
      - alert: HovercraftArchiveBaseOverdue
        expr: |
          max by (job) (max_over_time(hovercraft_archive_is_base_overdue[5m])) == 1
          unless on (job) hovercraft:serving == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The archiver cannot complete a base backup, so the archive keeps growing and a recovery takes longer.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#archivebaseoverdue'

      # An archiver usually finds a gap right after it starts, before Prometheus has seen a 0.
      - alert: HovercraftArchiveGap
        expr: |
          increase(hovercraft_archive_gaps_total[1h]) > 0
          or (hovercraft_archive_gaps_total > 0 and hovercraft_process_uptime_seconds < 3600)
        labels: {severity: warning}
        annotations:
          summary: 'The archive has a gap. Point-in-time recovery is not possible within it.'
          runbook_url: '{{ or $externalLabels.hovercraft_docs "/usr/share/doc/hovercraft" }}/operations/runbook.md#archivegap'
