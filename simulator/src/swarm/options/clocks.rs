//! Options for the faults of clocks.

use std::fmt;
use std::time::Duration;

use super::clients::ClientOptions;
use super::random::Draw;
use crate::WorldConfig;
use crate::world::ClockConfig;

/// Maximum value of a clock when its process starts.
const CLOCK_START_MAX: Duration = Duration::from_secs(24 * 3600);

/// The faults of the clocks.
#[derive(Clone, PartialEq, Debug)]
pub struct ClockOptions {
    /// Maximum drift of clocks, in parts per million.
    pub drift_ppm_max: u32,
    /// Maximum jump of a clock; zero for none.
    pub jump_max: Duration,
    /// Maximum standstill of a clock that is set back; zero for none.
    pub stall_max: Duration,
    /// Whether hours or days pass during the faults; see
    /// [`Options::has_leaps`](super::Options::has_leaps).
    pub leaps: bool,
    /// Whether hosts have a wrong time of day.
    pub wrong_dates: bool,
}

impl ClockOptions {
    pub(super) fn draw(draw: Draw, clients: &ClientOptions) -> Self {
        Self {
            drift_ppm_max: *draw.pick("drift", &[0, 0, 200, 200, 200, 100_000]),
            // A clock that jumps far ahead makes a node forget sessionless requests too early.
            jump_max: if clients.plain > 0 {
                Duration::ZERO
            } else {
                *draw.pick("jump", &JUMPS)
            },
            stall_max: if draw.chance("stalls", 0.25) {
                draw.micros("stall", 1_000..=500_000)
            } else {
                Duration::ZERO
            },
            leaps: draw.chance("leaps", 0.3),
            wrong_dates: draw.chance("wrong dates", 0.25),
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

/// Maximum clock jumps: none in half of the draws, sometimes longer than every timeout.
const JUMPS: [Duration; 6] = [
    Duration::ZERO,
    Duration::ZERO,
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_secs(1),
    Duration::from_secs(1200),
];
