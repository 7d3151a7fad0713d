use hovercraft_platform::machine::{self, monotonic_nanos, uptime_nanos};
use r2p2::Instant;

/// A monotonic clock that starts at [`Instant::ZERO`].
///
/// Create one per process and copy it to every thread, so that their instants are comparable.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start_nanos: u64,
    counts_suspend: bool,
}

impl Clock {
    /// Starts a new clock, which stands still while the machine is suspended.
    pub fn new() -> Self {
        Self {
            start_nanos: monotonic_nanos(),
            counts_suspend: false,
        }
    }

    /// Starts a new clock that also counts time spent suspended, as one that measures leases must.
    ///
    /// The timeouts of system calls don't count that time, so a wait that spans a suspend ends late
    /// by this clock.
    pub fn counting_suspend() -> Self {
        Self {
            start_nanos: uptime_nanos(),
            counts_suspend: true,
        }
    }

    /// Returns the current time.
    #[inline]
    pub fn now(&self) -> Instant {
        let nanos = if self.counts_suspend {
            uptime_nanos()
        } else {
            monotonic_nanos()
        };
        Instant::from_nanos(nanos.saturating_sub(self.start_nanos))
    }

    /// Converts a `CLOCK_MONOTONIC` reading, such as a kernel timestamp, saturating at
    /// [`Instant::ZERO`].
    #[inline]
    pub fn at(&self, monotonic_nanos: u64) -> Instant {
        let suspended_nanos = if self.counts_suspend {
            uptime_nanos().saturating_sub(machine::monotonic_nanos())
        } else {
            0
        };
        let nanos = monotonic_nanos.saturating_add(suspended_nanos);
        Instant::from_nanos(nanos.saturating_sub(self.start_nanos))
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
