use std::time::Duration;

/// Estimates the retransmission timeout, following RFC 6298.
///
/// The timeout is the smoothed RTT plus four times its variation, or plus a quarter of the RTT if
/// that's more, since a steady path has no variation.
///
/// Retransmitted requests yield no samples (Karn's algorithm), so an RTT above the timeout would
/// never be measured. Each timeout therefore doubles a floor that holds until the next sample.
#[derive(Debug)]
pub struct RttEstimator {
    min: Duration,
    max: Duration,
    measured: Option<Measured>,
    /// Cached, because it's read more often than it changes.
    estimate: Duration,
    floor: Duration,
}

/// Caps samples so that the arithmetic can't overflow.
const NANOS_MAX: u128 = 1 << 60;

#[derive(Clone, Copy, Debug)]
struct Measured {
    smoothed_nanos: u64,
    variation_nanos: u64,
}

impl RttEstimator {
    /// Creates an estimator that starts at `initial` and stays between `min` and `max`.
    pub const fn new(initial: Duration, min: Duration, max: Duration) -> Self {
        Self {
            min,
            max,
            measured: None,
            estimate: initial,
            floor: Duration::ZERO,
        }
    }

    /// Records the RTT of a request that wasn't retransmitted.
    pub fn sample(&mut self, rtt: Duration) {
        self.floor = Duration::ZERO;

        // Integer division is several times cheaper than `Duration` division.
        let rtt = rtt.as_nanos().min(NANOS_MAX) as u64;
        let measured = match self.measured {
            None => Measured {
                smoothed_nanos: rtt,
                variation_nanos: rtt / 2,
            },
            Some(Measured {
                smoothed_nanos: smoothed,
                variation_nanos: variation,
            }) => Measured {
                variation_nanos: variation * 3 / 4 + smoothed.abs_diff(rtt) / 4,
                smoothed_nanos: smoothed * 7 / 8 + rtt / 8,
            },
        };

        let margin = (measured.variation_nanos * 4).max(measured.smoothed_nanos / 4);
        self.measured = Some(measured);
        self.estimate = Duration::from_nanos(measured.smoothed_nanos + margin);
    }

    /// Returns the smoothed RTT, or `None` before the first sample.
    pub fn smoothed(&self) -> Option<Duration> {
        self.measured
            .map(|measured| Duration::from_nanos(measured.smoothed_nanos))
    }

    /// Records that no reply arrived within `waited`.
    pub fn timed_out(&mut self, waited: Duration) {
        self.floor = self.floor.max(self.doubled(waited));
    }

    /// Returns the timeout for a new request.
    pub fn timeout(&self) -> Duration {
        self.estimate.max(self.floor).clamp(self.min, self.max)
    }

    /// Returns twice `waited`, capped at the maximum timeout.
    pub fn doubled(&self, waited: Duration) -> Duration {
        waited.saturating_mul(2).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn estimator() -> RttEstimator {
        RttEstimator::new(ms(20), ms(5), ms(500))
    }

    #[test]
    fn starts_with_the_initial_timeout_and_then_follows_rfc_6298() {
        let mut rtt = estimator();
        assert_eq!(rtt.timeout(), ms(20));
        rtt.sample(ms(40));
        assert_eq!(rtt.timeout(), ms(40 + 4 * 20));
        rtt.sample(ms(80));
        // variation = 3/4 * 20 + 1/4 * 40 = 25, smoothed = 7/8 * 40 + 1/8 * 80 = 45
        assert_eq!(rtt.timeout(), ms(45 + 4 * 25));
    }

    #[test]
    fn converges_on_a_constant_round_trip_within_the_limits() {
        let mut rtt = estimator();
        for _ in 0..200 {
            rtt.sample(ms(30));
        }
        assert!(
            rtt.timeout() >= ms(37) && rtt.timeout() < ms(38),
            "{:?}",
            rtt.timeout()
        );

        for _ in 0..200 {
            rtt.sample(Duration::from_micros(10));
        }
        assert_eq!(rtt.timeout(), ms(5));

        for _ in 0..200 {
            rtt.sample(Duration::MAX / 16);
        }
        assert_eq!(rtt.timeout(), ms(500));
    }

    #[test]
    fn a_timeout_doubles_later_timeouts_until_the_next_sample() {
        let mut rtt = estimator();
        rtt.sample(ms(1));
        assert_eq!(rtt.timeout(), ms(5));
        rtt.timed_out(ms(5));
        assert_eq!(rtt.timeout(), ms(10));
        // Simultaneous timeouts only double it once.
        rtt.timed_out(ms(5));
        assert_eq!(rtt.timeout(), ms(10));

        rtt.timed_out(ms(400));
        assert_eq!(rtt.timeout(), ms(500));
        rtt.sample(ms(1));
        assert_eq!(rtt.timeout(), ms(5));
    }
}
