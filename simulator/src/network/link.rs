use std::time::Duration;

use r2p2::Instant;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Link {
    idle_at: Instant,
}

impl Link {
    /// Returns when transmission finishes, or `None` if the backlog would exceed `queue_max` bytes.
    pub(super) fn enqueue(
        &mut self,
        now: Instant,
        len: usize,
        bandwidth: u64,
        queue_max: usize,
    ) -> Option<Instant> {
        let done_at = self.idle_at.max(now) + transmission_time(len, bandwidth);
        if done_at.since(now) > transmission_time(queue_max, bandwidth) {
            return None;
        }
        self.idle_at = done_at;
        Some(done_at)
    }
}

/// `bandwidth` is in bits per second. Rounds up to a nanosecond.
fn transmission_time(len: usize, bandwidth: u64) -> Duration {
    let bits = len as u128 * 8;
    let nanos = (bits * 1_000_000_000).div_ceil(u128::from(bandwidth.max(1)));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIGABIT: u64 = 1_000_000_000;
    const US: Duration = Duration::from_micros(1);

    #[test]
    fn a_gigabit_spaces_datagrams_of_1500_bytes_by_12_microseconds() {
        let mut link = Link::default();
        for at in 1..=10 {
            assert_eq!(
                link.enqueue(Instant::ZERO, 1500, GIGABIT, usize::MAX),
                Some(Instant::ZERO + at * 12 * US)
            );
        }
        let idle = Instant::ZERO + 1000 * US;
        assert_eq!(
            link.enqueue(idle, 1500, GIGABIT, usize::MAX),
            Some(idle + 12 * US),
            "an empty queue causes no delay"
        );
    }

    #[test]
    fn a_full_queue_is_accepted_and_one_byte_more_is_dropped() {
        let mut link = Link::default();
        assert!(link.enqueue(Instant::ZERO, 1500, GIGABIT, 3000).is_some());
        assert_eq!(link.enqueue(Instant::ZERO, 1501, GIGABIT, 3000), None);
        assert_eq!(
            link.enqueue(Instant::ZERO, 1500, GIGABIT, 3000),
            Some(Instant::ZERO + 24 * US)
        );
        assert_eq!(link.enqueue(Instant::ZERO, 1, GIGABIT, 3000), None);
        let later = Instant::ZERO + 12 * US;
        assert_eq!(
            link.enqueue(later, 1500, GIGABIT, 3000),
            Some(later + 24 * US),
            "one datagram has left"
        );
    }

    #[test]
    fn a_slow_link_rounds_up_and_no_length_overflows() {
        assert_eq!(transmission_time(1, 3 * GIGABIT), Duration::from_nanos(3));
        assert_eq!(
            transmission_time(usize::MAX, 1),
            Duration::from_nanos(u64::MAX)
        );
        assert_eq!(transmission_time(0, 1), Duration::ZERO);
    }
}
