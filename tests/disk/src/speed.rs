//! Decides when each I/O completes.

use std::time::Duration;

/// How much unused capacity a disk may catch up on. Without it, a client that is scheduled a little
/// late could never reach the disk's limits.
const BURST: Duration = Duration::from_millis(10);

/// The limits of a disk. Reads and writes share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Speed {
    /// How long an I/O takes on an idle disk. Many I/Os can be in flight during that time.
    pub latency: Duration,
    /// I/Os per second, each of at most 256 KiB.
    pub iops: u64,
    /// The bandwidth.
    pub bytes_per_second: u64,
}

impl Speed {
    /// A general-purpose cloud volume at its baseline, such as gp3 on AWS.
    pub const CLOUD: Self = Self {
        latency: Duration::from_millis(1),
        iops: 3000,
        bytes_per_second: 125_000_000,
    };

    /// As fast as the emulation can go.
    pub const UNLIMITED: Self = Self {
        latency: Duration::ZERO,
        iops: u64::MAX,
        bytes_per_second: u64::MAX,
    };
}

/// Two token buckets, each stored as the time until which its capacity is used up.
pub(crate) struct Throttle {
    speed: Speed,
    ios_used_until: Duration,
    bytes_used_until: Duration,
}

impl Throttle {
    pub(crate) const fn new(speed: Speed) -> Self {
        Self {
            speed,
            ios_used_until: Duration::ZERO,
            bytes_used_until: Duration::ZERO,
        }
    }

    pub(crate) const fn speed(&self) -> Speed {
        self.speed
    }

    /// Admits an I/O of `len` bytes, and returns when it completes.
    pub(crate) fn admit(&mut self, now: Duration, len: u32) -> Duration {
        let cost = |units: u32, per_second: u64| {
            Duration::from_nanos(u64::from(units) * 1_000_000_000 / per_second.max(1))
        };
        let earliest = now.saturating_sub(BURST);
        self.ios_used_until = self.ios_used_until.max(earliest) + cost(1, self.speed.iops);
        self.bytes_used_until =
            self.bytes_used_until.max(earliest) + cost(len, self.speed.bytes_per_second);
        now.max(self.ios_used_until).max(self.bytes_used_until) + self.speed.latency
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Submits `count` I/Os at once to an idle disk, and returns the ms until the last completes.
    fn millis(speed: Speed, count: u32, len: u32) -> u128 {
        let now = Duration::from_secs(60);
        let mut throttle = Throttle::new(speed);
        let last = (0..count).map(|_| throttle.admit(now, len)).last();
        (last.unwrap() - now).as_millis()
    }

    #[test]
    fn the_tightest_limit_decides() {
        assert_eq!(millis(Speed::CLOUD, 1, 4096), 1);
        assert_eq!(millis(Speed::CLOUD, 20, 4096), 1, "latencies overlap");
        assert_eq!(millis(Speed::CLOUD, 3001, 4096), 991, "IOPS, less a burst");
        assert_eq!(millis(Speed::CLOUD, 1000, 250_000), 1991, "bandwidth");
        assert_eq!(millis(Speed::UNLIMITED, 100_000, 250_000), 0);
    }
}
