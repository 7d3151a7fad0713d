//! Permitted ranges of all numbers in a configuration.

use hovercraft_core::config::Timing;
use hovercraft_core::session::REPLY_COST;
use hovercraft_core::settings::LEASE_WAIT_S_MAX;

use super::addresses::check_host;
use super::cluster::ClusterConfig;
use super::error::ConfigError;
use super::forwarders::{GatewaySection, RouterSection};

const HOUR_MS: u64 = 3_600_000;

impl ClusterConfig {
    pub(super) fn validate_ranges(&self) -> Result<(), ConfigError> {
        self.validate_sizes()?;
        self.validate_times()?;
        if let Some(gateway) = &self.gateway {
            validate_gateway(gateway)?;
        }
        if let Some(router) = &self.router {
            validate_router(router)?;
        }
        for (field, value) in [("faults.loss", self.faults.loss), ("faults.duplicate", self.faults.duplicate)] {
            if !(0.0..=1.0).contains(&value) {
                return Err(ConfigError::Value {
                    field,
                    value: value.to_string(),
                    why: "but must be a probability from 0 to 1; for one percent write 0.01".to_owned(),
                });
            }
        }
        Ok(())
    }

    fn validate_sizes(&self) -> Result<(), ConfigError> {
        let (limits, snapshots) = (&self.limits, &self.snapshots);
        let counts = [
            ("workers", self.workers.unwrap_or(0), 0, 1024),
            ("limits.request_max", limits.request_max, 1, 16 << 20),
            ("limits.reply_max", limits.reply_max, 1, 16 << 20),
            ("limits.packet_max", self.packet_max(), 512, r2p2_udp::DATAGRAM_MAX),
            ("limits.replier_queue_max", limits.replier_queue_max, 1, 1 << 20),
            ("limits.window_entries_max", limits.window_entries_max, 1, 1 << 20),
            ("limits.window_bytes_max", limits.window_bytes_max, limits.request_max, 1 << 34),
            ("limits.batch_entries_max", limits.batch_entries_max, 1, 1 << 16),
            (
                "limits.in_step_entries_max",
                usize::try_from(limits.in_step_entries_max).unwrap_or(usize::MAX),
                1,
                1 << 24,
            ),
            ("limits.unordered_count_max", limits.unordered_count_max, 1, 1 << 24),
            ("limits.unordered_bytes_max", limits.unordered_bytes_max, limits.request_max, 1 << 36),
            ("limits.log_entries_max", limits.log_entries_max, limits.window_entries_max, 1 << 30),
            ("limits.log_bytes_max", limits.log_bytes_max, limits.window_bytes_max, 1 << 40),
            ("limits.snapshot_bytes", limits.snapshot_bytes, 1 << 16, 1 << 40),
            ("limits.snapshot_entries", usize::try_from(limits.snapshot_entries).unwrap_or(usize::MAX), 1, 1 << 40),
            ("limits.sessions_max", limits.sessions_max, 1, 1 << 24),
            ("limits.reply_cache_bytes_max", limits.reply_cache_bytes_max, limits.reply_max + REPLY_COST, 1 << 36),
            ("limits.receive_buffer", limits.receive_buffer, 4096, 1 << 30),
            ("limits.send_buffer", limits.send_buffer, 4096, 1 << 30),
            ("snapshots.chunks_in_flight_max", snapshots.chunks_in_flight_max, 1, 1 << 10),
            ("snapshots.reads_in_flight_max", snapshots.reads_in_flight_max, 1, 1 << 12),
            ("snapshots.hold_entries_max", snapshots.hold_entries_max, 0, 1 << 30),
            ("snapshots.hold_bytes_max", snapshots.hold_bytes_max, 0, 1 << 40),
            ("client.outstanding_max", self.client.outstanding_max, 1, 32_768),
        ];
        counts
            .into_iter()
            .try_for_each(|(field, value, min, max)| check_range(field, value as u64, min as u64, max as u64))
    }

    fn validate_times(&self) -> Result<(), ConfigError> {
        let (timing, snapshots) = (&self.timing, &self.snapshots);
        let times = [
            ("timing.tick_ms", timing.tick_ms, 1, 10_000),
            (
                "timing.acknowledged_within_ms",
                timing.acknowledged_within_ms,
                timing.tick_ms * Timing::HEARTBEAT_TICKS as u64,
                HOUR_MS,
            ),
            ("timing.append_retry_min_us", timing.append_retry_min_us, 1, 1000 * HOUR_MS),
            (
                "timing.append_retry_max_ms",
                timing.append_retry_max_ms,
                timing.append_retry_min_us.div_ceil(1000),
                HOUR_MS,
            ),
            ("aggregator.forward_after_us", self.aggregator.forward_after_us, 0, 1_000_000),
            ("aggregator.deadline_min_us", self.aggregator.deadline_min_us, 1, timing.append_retry_max_ms * 1000),
            ("aggregator.arm_retry_min_ms", self.aggregator.arm_retry_min_ms, 1, HOUR_MS),
            (
                "aggregator.arm_retry_max_ms",
                self.aggregator.arm_retry_max_ms,
                self.aggregator.arm_retry_min_ms,
                HOUR_MS,
            ),
            ("timing.hint_after_ms", timing.hint_after_ms, 1, HOUR_MS),
            ("timing.multicast_check_ms", timing.multicast_check_ms, 1, HOUR_MS),
            ("timing.hang_timeout_ms", timing.hang_timeout_ms, 1, HOUR_MS),
            ("timing.join_timeout_ms", timing.join_timeout_ms, 1, HOUR_MS),
            ("snapshots.keep_after_use_ms", snapshots.keep_after_use_ms, 1, 24 * HOUR_MS),
            ("snapshots.retry_after_ms", snapshots.retry_after_ms, 1, HOUR_MS),
            // Followers keep bodies for 3 s. The maximum leaves room for two retransmission
            // timeouts of the default client.
            ("timing.order_age_max_ms", timing.order_age_max_ms, 1, 2000),
            ("timing.applied_report_us", timing.applied_report_us, 1, 1000 * HOUR_MS),
            // Clients replace a session after one idle minute, so it must live longer than that.
            ("timing.session_expiry_s", timing.session_expiry_s, 120, 1 << 32),
            ("timing.lease_wait_s", timing.lease_wait_s, 0, LEASE_WAIT_S_MAX),
            ("client.operation_timeout_ms", self.client.operation_timeout_ms, 1, HOUR_MS),
            ("telemetry.slow_operation_ms", self.telemetry.slow_operation_ms, 1, HOUR_MS),
            ("telemetry.trace_one_in", self.telemetry.trace_one_in, 0, 1 << 32),
            ("ttl", u64::from(self.ttl), 0, 255),
            ("spin_us", self.spin_us, 0, 1000 * HOUR_MS),
            // TOML has no larger integers.
            ("seed", self.seed.unwrap_or(0), 0, i64::MAX as u64),
            ("faults.seed", self.faults.seed, 0, i64::MAX as u64),
        ];
        times.into_iter().try_for_each(|(field, value, min, max)| check_range(field, value, min, max))
    }
}

fn validate_gateway(gateway: &GatewaySection) -> Result<(), ConfigError> {
    let numbers = [
        ("gateway.in_flight_max", gateway.in_flight_max as u64, 1, 1 << 20),
        ("gateway.delay_target_us", gateway.delay_target_us.unwrap_or(1), 1, HOUR_MS * 1000),
        ("gateway.credit_deadline_ms", gateway.credit_deadline_ms, 1, HOUR_MS),
        ("gateway.remember_ms", gateway.remember_ms, gateway.credit_deadline_ms, 24 * HOUR_MS),
        ("gateway.remembered_max", gateway.remembered_max as u64, gateway.in_flight_max as u64, 1 << 26),
    ];
    numbers.into_iter().try_for_each(|(field, value, min, max)| check_range(field, value, min, max))
}

fn validate_router(router: &RouterSection) -> Result<(), ConfigError> {
    for (index, server) in router.servers.iter().enumerate() {
        let field = format!("router.servers[{index}]");
        check_host(&field, *server)?;
        if let Some(first) = router.servers[..index].iter().position(|other| other == server) {
            let first = format!("router.servers[{first}]");
            return Err(ConfigError::DuplicateAddress { address: *server, first, second: field });
        }
    }
    let numbers = [
        ("router.bound", router.bound as u64, 1, 1 << 16),
        ("router.waiting_max", router.waiting_max as u64, 1, 1 << 20),
        ("router.waiting_age_max_ms", router.waiting_age_max_ms, 1, HOUR_MS),
        ("router.credit_deadline_ms", router.credit_deadline_ms, 1, HOUR_MS),
        // Nodes report to the router every 250 ms.
        ("router.worker_timeout_ms", router.worker_timeout_ms, 300, HOUR_MS),
    ];
    numbers.into_iter().try_for_each(|(field, value, min, max)| check_range(field, value, min, max))
}

fn check_range(field: &'static str, value: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(ConfigError::Value { field, value: value.to_string(), why: format!("but must be from {min} to {max}") })
}
