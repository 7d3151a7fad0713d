//! Permitted ranges of all numbers in a configuration.

use hovercraft_core::config::{Limits, Timing};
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
        let (limits, core) = (&self.limits, Limits::default());
        let counts = [
            ("workers", self.workers.unwrap_or(0), 0, 1024),
            ("limits.request_max", limits.request_max, 1, 16 << 20),
            ("limits.reply_max", limits.reply_max, 1, 16 << 20),
            ("limits.packet_max", self.packet_max(), 512, r2p2_udp::DATAGRAM_MAX),
            ("limits.replier_queue_max", limits.replier_queue_max, 1, 1 << 20),
            ("limits.unordered_bytes_max", limits.unordered_bytes_max, limits.request_max, 1 << 36),
            ("limits.log_entries_max", limits.log_entries_max, core.window_entries_max, 1 << 30),
            ("limits.log_bytes_max", limits.log_bytes_max, core.window_bytes_max, 1 << 40),
            ("limits.snapshot_bytes", limits.snapshot_bytes, 1 << 10, 1 << 40),
            ("limits.sessions_max", limits.sessions_max, 1, 1 << 24),
            ("limits.reply_cache_bytes_max", limits.reply_cache_bytes_max, limits.reply_max + REPLY_COST, 1 << 36),
            ("limits.receive_buffer", limits.receive_buffer, 4096, 1 << 30),
        ];
        counts
            .into_iter()
            .try_for_each(|(field, value, min, max)| check_range(field, value as u64, min as u64, max as u64))
    }

    fn validate_times(&self) -> Result<(), ConfigError> {
        let timing = &self.timing;
        let times = [
            ("timing.tick_ms", timing.tick_ms, 1, 10_000),
            (
                "timing.acknowledged_within_ms",
                timing.acknowledged_within_ms,
                timing.tick_ms * Timing::HEARTBEAT_TICKS as u64,
                HOUR_MS,
            ),
            ("timing.hang_timeout_ms", timing.hang_timeout_ms, 1, HOUR_MS),
            ("timing.join_timeout_ms", timing.join_timeout_ms, 1, HOUR_MS),
            // Clients replace a session after one idle minute, so it must live longer than that.
            ("timing.session_expiry_s", timing.session_expiry_s, 120, 1 << 32),
            ("timing.lease_wait_s", timing.lease_wait_s, 0, LEASE_WAIT_S_MAX),
            ("client.operation_timeout_ms", self.client.operation_timeout_ms, 1, HOUR_MS),
            ("telemetry.slow_operation_ms", self.telemetry.slow_operation_ms, 1, HOUR_MS),
            ("telemetry.trace_one_in", self.telemetry.trace_one_in, 0, 1 << 32),
            ("ttl", u64::from(self.ttl), 0, 255),
            ("spin_us", self.spin_us, 0, 1000 * HOUR_MS),
        ];
        times.into_iter().try_for_each(|(field, value, min, max)| check_range(field, value, min, max))
    }
}

fn validate_gateway(gateway: &GatewaySection) -> Result<(), ConfigError> {
    let numbers = [
        ("gateway.in_flight_max", gateway.in_flight_max as u64, 1, 1 << 20),
        ("gateway.delay_target_us", gateway.delay_target_us.unwrap_or(1), 1, HOUR_MS * 1000),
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
    let numbers = [("router.bound", router.bound as u64, 1, 1 << 16)];
    numbers.into_iter().try_for_each(|(field, value, min, max)| check_range(field, value, min, max))
}

fn check_range(field: &'static str, value: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(ConfigError::Value { field, value: value.to_string(), why: format!("but must be from {min} to {max}") })
}
