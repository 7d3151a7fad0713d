use hovercraft_platform::machine::monotonic_nanos;
use r2p2::Instant;

/// A monotonic clock that starts at [`Instant::ZERO`].
///
/// Create one per process and copy it to every thread, so that their instants are comparable.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start_nanos: u64,
}

impl Clock {
    /// Starts a new clock.
    pub fn new() -> Self {
        Self {
            start_nanos: monotonic_nanos(),
        }
    }

    /// Returns the current time.
    #[inline]
    pub fn now(&self) -> Instant {
        self.at(monotonic_nanos())
    }

    /// Converts a `CLOCK_MONOTONIC` reading, such as a kernel timestamp, saturating at
    /// [`Instant::ZERO`].
    #[inline]
    pub fn at(&self, monotonic_nanos: u64) -> Instant {
        Instant::from_nanos(monotonic_nanos.saturating_sub(self.start_nanos))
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
