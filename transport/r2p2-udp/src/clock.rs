//! The clock of all threads that do I/O.

use hovercraft_platform::machine::monotonic_nanos;
use r2p2::Instant;

/// Monotonic clock (`CLOCK_MONOTONIC`) that starts at [`Instant::ZERO`] when it is created. Copies
/// share the same zero.
///
/// A process creates one clock and copies it to all its threads, so that their instants are
/// comparable.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    zero: u64,
}

impl Clock {
    /// Creates a clock whose time is [`Instant::ZERO`] now.
    pub fn new() -> Self {
        Self {
            zero: monotonic_nanos(),
        }
    }

    /// Returns the current time.
    #[inline]
    pub fn now(&self) -> Instant {
        self.at(monotonic_nanos())
    }

    /// Converts a reading of `CLOCK_MONOTONIC` in nanoseconds, such as a timestamp of the kernel.
    /// Readings from before this clock was created become [`Instant::ZERO`].
    #[inline]
    pub fn at(&self, monotonic_nanos: u64) -> Instant {
        Instant::from_nanos(monotonic_nanos.saturating_sub(self.zero))
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_share_their_zero_and_are_monotonic() {
        let clock = Clock::new();
        let copy = clock;
        let mut last = Instant::ZERO;
        for _ in 0..1000 {
            for now in [clock.now(), copy.now()] {
                assert!(last <= now);
                last = now;
            }
        }
    }
}
