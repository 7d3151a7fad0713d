use std::time::Duration;

use hovercraft_core::UnixTime;
use r2p2::Instant;
use r2p2_seal::WallTime;
use rand::RngExt;

/// Clock settings, from which each process picks random values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClockConfig {
    /// Maximum drift relative to world time, in parts per million.
    pub drift_ppm_max: u32,
    /// Minimum initial reading.
    pub start_min: Duration,
    /// Maximum initial reading.
    pub start_max: Duration,
}

pub(crate) fn true_time_of_day(now: Instant) -> UnixTime {
    UnixTime::from_nanos(1_800_000_000_000_000_000) + now.since(Instant::ZERO)
}

/// Converts to the microseconds that packet protectors use.
pub(crate) fn wall_time(time: UnixTime) -> WallTime {
    time.as_nanos() / 1000
}

/// The rate without drift, in parts per million.
const NOMINAL_RATE: u64 = 1_000_000;

/// A clock with its own origin and rate, which may jump ahead. It's monotonic, so setting it back
/// only stalls it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    world: Instant,
    /// The reading at `world` in nanoseconds, ignoring `floor`.
    local: i128,
    floor: Instant,
    /// Local microseconds per world second.
    rate: u64,
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            world: Instant::ZERO,
            local: 0,
            floor: Instant::ZERO,
            rate: NOMINAL_RATE,
        }
    }
}

impl Clock {
    pub(crate) fn start<R: RngExt>(now: Instant, config: ClockConfig, rng: &mut R) -> Self {
        let drift_max = i64::from(config.drift_ppm_max);
        let drift = if drift_max == 0 {
            0
        } else {
            rng.random_range(-drift_max..=drift_max)
        };

        let start_min = config.start_min.as_nanos() as u64;
        let start_max = config.start_max.as_nanos() as u64;
        let local = if start_max == 0 {
            0
        } else {
            rng.random_range(start_min..=start_max)
        };

        let mut clock = Self {
            world: now,
            local: local.into(),
            floor: Instant::from_nanos(local),
            rate: NOMINAL_RATE,
        };
        clock.set_drift(now, drift);
        clock
    }

    /// The reading at `world`, which must not precede the clock's last change.
    pub(crate) fn local(&self, world: Instant) -> Instant {
        let nanos = self.unclamped_nanos(world).clamp(0, u64::MAX.into());
        self.floor.max(Instant::from_nanos(nanos as u64))
    }

    /// When the clock will first read `local`, if left unchanged.
    pub(super) fn world(&self, local: Instant) -> Instant {
        if local <= self.floor {
            return self.world;
        }
        if local == Instant::FAR_FUTURE {
            return local;
        }

        let local_nanos = (i128::from(local.as_nanos()) - self.local)
            .max(0)
            .unsigned_abs();
        let scaled = local_nanos * u128::from(NOMINAL_RATE);
        // 128-bit division is slow, and only needed after hours.
        let world_nanos = match u64::try_from(scaled) {
            Ok(scaled) => u128::from(scaled.div_ceil(self.rate)),
            Err(_) => scaled.div_ceil(self.rate.into()),
        };
        self.world + Duration::from_nanos(u64::try_from(world_nanos).unwrap_or(u64::MAX))
    }

    /// The rate never drops below half speed.
    pub(crate) fn set_drift(&mut self, now: Instant, ppm: i64) {
        self.rebase(now);
        self.rate = NOMINAL_RATE
            .saturating_add_signed(ppm)
            .max(NOMINAL_RATE / 2);
    }

    pub(crate) fn jump(&mut self, now: Instant, by: Duration) {
        self.rebase(now);
        self.local += by.as_nanos() as i128;
    }

    pub(crate) fn set_back(&mut self, now: Instant, by: Duration) {
        self.rebase(now);
        self.local -= by.as_nanos() as i128;
    }

    pub(crate) fn resume(&mut self, now: Instant) {
        self.rebase(now);
        self.local = self.local.max(self.floor.as_nanos().into());
    }

    /// Moves the reference point to `now`, so that later changes don't affect past readings.
    fn rebase(&mut self, now: Instant) {
        *self = Self {
            world: now,
            local: self.unclamped_nanos(now),
            floor: self.local(now),
            rate: self.rate,
        };
    }

    fn unclamped_nanos(&self, world: Instant) -> i128 {
        let world_nanos = world.as_nanos().saturating_sub(self.world.as_nanos());
        let scaled = u128::from(world_nanos) * u128::from(self.rate);
        // Avoid the slow 128-bit division where possible.
        let local_nanos = match u64::try_from(scaled) {
            Ok(scaled) => u128::from(scaled / NOMINAL_RATE),
            Err(_) => scaled / u128::from(NOMINAL_RATE),
        };
        self.local + local_nanos as i128
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + seconds as u32 * SECOND
    }

    fn even() -> Clock {
        Clock::start(
            at(100),
            ClockConfig::default(),
            &mut SmallRng::seed_from_u64(1),
        )
    }

    /// Checks the given readings, and that they never decrease.
    fn assert_shows(clock: &Clock, shown: &[(Instant, Instant)]) {
        for &(world, local) in shown {
            assert_eq!(clock.local(world), local, "at {world:?}");
        }
        assert!(shown.is_sorted_by_key(|(_, local)| *local));
    }

    #[test]
    fn a_clock_starts_with_its_process() {
        assert_shows(&even(), &[(at(100), at(0)), (at(107), at(7))]);
        assert_eq!(even().world(at(7)), at(107));
        assert_eq!(even().world(Instant::FAR_FUTURE), Instant::FAR_FUTURE);
        assert_eq!(even().world(at(0)), at(100));
    }

    #[test]
    fn a_fast_clock_gains_and_a_slow_one_loses() {
        let mut clock = even();
        clock.set_drift(at(110), 100_000);
        assert_shows(&clock, &[(at(110), at(10)), (at(120), at(21))]);
        assert_eq!(clock.world(at(21)), at(120));
        clock.set_drift(at(120), -100_000);
        assert_shows(&clock, &[(at(120), at(21)), (at(130), at(30))]);
        assert_eq!(clock.world(at(30)), at(130));
        clock.set_drift(at(130), -999_999);
        assert_shows(&clock, &[(at(132), at(31))]);
    }

    #[test]
    fn a_jump_takes_effect_immediately() {
        let mut clock = even();
        clock.jump(at(110), 5 * SECOND);
        assert_shows(&clock, &[(at(110), at(15)), (at(111), at(16))]);
        assert_eq!(clock.world(at(16)), at(111));
        assert!(
            clock.world(at(12)) <= at(110),
            "skipped deadlines are due now"
        );
    }

    #[test]
    fn a_clock_that_is_set_back_stands_still() {
        let mut clock = even();
        clock.set_back(at(110), 5 * SECOND);
        assert_shows(
            &clock,
            &[
                (at(110), at(10)),
                (at(112), at(10)),
                (at(115), at(10)),
                (at(116), at(11)),
            ],
        );
        assert_eq!(clock.world(at(11)), at(116));

        clock.set_back(at(112), SECOND);
        assert_shows(
            &clock,
            &[(at(112), at(10)), (at(116), at(10)), (at(117), at(11))],
        );

        let mut resumed = clock;
        resumed.resume(at(112));
        assert_shows(&resumed, &[(at(112), at(10)), (at(113), at(11))]);

        clock.jump(at(112), 4 * SECOND);
        assert_shows(&clock, &[(at(112), at(10)), (at(113), at(11))]);
    }

    #[test]
    fn a_clock_set_back_beyond_its_start_stands_still_as_long() {
        let mut clock = even();
        clock.set_back(at(102), 10 * SECOND);
        assert_shows(
            &clock,
            &[(at(102), at(2)), (at(112), at(2)), (at(113), at(3))],
        );
        assert_eq!(clock.world(at(3)), at(113));
        clock.set_drift(at(104), 0);
        assert_shows(
            &clock,
            &[(at(104), at(2)), (at(112), at(2)), (at(113), at(3))],
        );
    }

    #[test]
    fn deadlines_are_exact_to_the_nanosecond() {
        let mut rng = SmallRng::seed_from_u64(2);
        let config = ClockConfig {
            drift_ppm_max: 100_000,
            start_min: Duration::ZERO,
            start_max: 1000 * SECOND,
        };
        for _ in 0..2000 {
            let now = Instant::from_nanos(rng.random_range(0..1 << 40));
            let mut clock = Clock::start(now, config, &mut rng);
            let now = now + Duration::from_nanos(rng.random_range(0..1 << 33));
            match rng.random_range(0..3) {
                0 => clock.jump(now, Duration::from_nanos(rng.random_range(0..1 << 35))),
                1 => clock.set_back(now, Duration::from_nanos(rng.random_range(0..1 << 35))),
                _ => {}
            }

            let shown = clock.local(now);
            let deadline = shown + Duration::from_nanos(rng.random_range(1..1 << 33));
            let due = clock.world(deadline);
            assert!(due > now && clock.local(due) >= deadline, "{clock:?}");
            assert!(
                clock.local(Instant::from_nanos(due.as_nanos() - 1)) < deadline,
                "{clock:?}"
            );
            assert!(clock.local(now + SECOND) >= shown, "{clock:?}");
        }
    }
}
