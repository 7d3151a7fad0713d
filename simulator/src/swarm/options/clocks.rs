use std::fmt;
use std::time::Duration;

use super::clients::ClientOptions;
use super::random::Sampler;
use crate::WorldConfig;
use crate::world::ClockConfig;

const CLOCK_START_MAX: Duration = Duration::from_secs(24 * 3600);

/// Clock faults.
#[derive(Clone, PartialEq, Debug)]
pub struct ClockOptions {
    /// Maximum drift, in parts per million.
    pub drift_ppm_max: u32,
    /// Maximum forward jump, or zero for none.
    pub jump_max: Duration,
    /// Maximum stall of a clock that is set back, or zero for none.
    pub stall_max: Duration,
    /// Hours or days pass. See [`Options::has_leaps`](super::Options::has_leaps).
    pub leaps: bool,
    /// Hosts have a wrong wall clock.
    pub wrong_dates: bool,
}

impl ClockOptions {
    pub(super) fn generate(sampler: Sampler, clients: &ClientOptions) -> Self {
        Self {
            drift_ppm_max: *sampler.pick("drift", &[0, 0, 200, 200, 200, 100_000]),
            // A large clock jump makes a node forget sessionless requests too early.
            jump_max: if clients.plain > 0 {
                Duration::ZERO
            } else {
                *sampler.pick("jump", &JUMP_LIMITS)
            },
            stall_max: if sampler.chance("stalls", 0.25) {
                sampler.micros("stall", 1_000..=500_000)
            } else {
                Duration::ZERO
            },
            leaps: sampler.chance("leaps", 0.3),
            wrong_dates: sampler.chance("wrong dates", 0.25),
        }
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.clocks = ClockConfig {
            drift_ppm_max: self.drift_ppm_max,
            start_min: Duration::ZERO,
            start_max: CLOCK_START_MAX,
        };
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "clocks     drift up to {} ppm, jumps up to {:?}, standstills up to {:?}",
            self.drift_ppm_max, self.jump_max, self.stall_max
        )
    }
}

const JUMP_LIMITS: [Duration; 6] = [
    Duration::ZERO,
    Duration::ZERO,
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_secs(1),
    Duration::from_secs(1200),
];
