//! Congestion control and timeouts for catch-up, body fetches and snapshot transfers.

use std::time::Duration;

use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
use r2p2::{Instant, RttEstimator};

/// Enough for 1 Gbit/s at a 67 ms round trip.
pub(crate) const FLOW_BYTES_MAX: usize = 8 << 20;

/// In bytes: half an election timeout at 10 Mbit/s.
pub(crate) const INITIAL_WINDOW: usize = 64 << 10;

/// Bytes per round trip. Sustains at least 0.5 MB in flight at 1% random loss.
const WINDOW_GROWTH: usize = 32 << 10;

/// Keeps client traffic from starving a transfer.
const WINDOW_MIN: usize = 8 << 10;

/// Maximum bytes charged for a lost message. Losing one datagram loses the whole message, so random
/// loss would otherwise limit us to one large message per round trip.
const LOSS_COST_MAX: usize = 8 << 10;

const TIMEOUT_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Queueing {
    #[default]
    None,
    /// Delay is rising, perhaps just in a burst. The window holds still, so that it doesn't
    /// overshoot.
    Building,
    /// A standing queue, with the delay above target; the window shrinks.
    Standing(Duration),
}

impl Queueing {
    pub(crate) fn observe(path: &mut PathDelay, now: Instant, round_trip: Duration) -> Self {
        match path.observe(now, round_trip) {
            Some(excess) => Self::Standing(excess),
            None if path.is_queueing() => Self::Building,
            None => Self::None,
        }
    }

    /// Like [`observe`](Self::observe), for the time since the *last* copy of a message was sent.
    /// Returns `None` if that is so short that the reply must be for an earlier copy.
    ///
    /// Ignoring all retransmitted messages would blind a sender that resends whole windows because
    /// they overflow a queue.
    pub(crate) fn observe_last_copy(
        path: &mut PathDelay,
        now: Instant,
        elapsed: Duration,
        is_retransmitted: bool,
    ) -> Option<Self> {
        let is_plausible = !is_retransmitted || path.base().is_some_and(|base| elapsed >= base);
        is_plausible.then(|| Self::observe(path, now, elapsed))
    }

    pub(crate) fn adjust_window(self, window: &mut Window, now: Instant, message: InFlight) {
        match self {
            Self::None => window.acknowledged(now, message, None),
            Self::Building => {}
            Self::Standing(excess) => window.acknowledged(now, message, Some(excess)),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Flow {
    window: Window,
    in_flight: usize,
}

impl Flow {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let limits = WindowLimits {
            unit: WINDOW_GROWTH,
            initial: INITIAL_WINDOW,
            min: WINDOW_MIN.min(bytes_max),
            max: bytes_max,
        };
        Self {
            window: Window::new(limits),
            in_flight: 0,
        }
    }

    pub(crate) fn size(&self) -> usize {
        self.window.size()
    }

    /// Bytes that may still be sent. The last message may overshoot.
    pub(crate) fn available(&self) -> usize {
        self.size().saturating_sub(self.in_flight)
    }

    pub(crate) fn on_sent(&mut self, now: Instant, len: usize) {
        self.in_flight += len;
        // Called for its side effect: the window only grows while it is the bottleneck.
        self.window.admits(now, self.in_flight, len);
    }

    /// Records the delivery of a message, and adapts the window to the queueing it met.
    pub(crate) fn on_delivered(
        &mut self,
        now: Instant,
        sent: Instant,
        len: usize,
        queueing: Queueing,
    ) {
        let message = InFlight {
            sent,
            cost: len,
            total: self.in_flight,
        };
        queueing.adjust_window(&mut self.window, now, message);
        self.release(len);
    }

    /// Shrinks the window. The message still counts as in flight.
    pub(crate) fn on_lost(&mut self, now: Instant, sent: Instant, len: usize) {
        let message = InFlight {
            sent,
            cost: len.min(LOSS_COST_MAX),
            total: self.in_flight,
        };
        self.window.lost(now, message);
    }

    pub(crate) fn release(&mut self, len: usize) {
        self.in_flight -= len;
    }
}

#[derive(Debug)]
pub(crate) struct RoundTrip {
    estimator: RttEstimator,
    /// Caps the backoff, unless two round trips take longer.
    base_timeout_max: Duration,
    rtt_bound: Duration,
}

impl RoundTrip {
    pub(crate) fn new(initial: Duration, min: Duration, near_wait_max: Duration) -> Self {
        let estimator = RttEstimator::new(initial, min, TIMEOUT_MAX.max(near_wait_max));
        Self {
            estimator,
            base_timeout_max: near_wait_max,
            rtt_bound: Duration::ZERO,
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.estimator.timeout().min(self.timeout_max())
    }

    pub(crate) fn smoothed(&self) -> Option<Duration> {
        self.estimator.smoothed()
    }

    /// Records a reply that arrived `elapsed` after the first transmission.
    ///
    /// After a retransmission, `elapsed` may overstate the round trip, so the bound grows by at
    /// most a quarter. We can't ignore such replies, because a distant peer would never yield a
    /// sample.
    pub(crate) fn on_reply(&mut self, elapsed: Duration, was_retransmitted: bool) {
        if was_retransmitted {
            let previous = self.rtt_bound.max(self.base_timeout_max);
            self.rtt_bound = elapsed.min(previous + previous / 4);
        } else {
            self.estimator.sample(elapsed);
            self.rtt_bound = elapsed;
        }
    }

    pub(crate) fn on_timeout(&mut self, waited: Duration) -> Duration {
        self.estimator.timed_out(waited);
        self.estimator.doubled(waited).min(self.timeout_max())
    }

    fn timeout_max(&self) -> Duration {
        self.base_timeout_max.max(self.rtt_bound * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns how many retransmissions happen before a reply arrives after `round_trip`.
    fn exchange(estimate: &mut RoundTrip, round_trip: Duration) -> usize {
        let mut wait = estimate.timeout();
        let mut waited = wait;
        let mut repeats = 0;
        while waited < round_trip {
            wait = estimate.on_timeout(wait);
            waited += wait;
            repeats += 1;
        }
        estimate.on_reply(round_trip, repeats > 0);
        repeats
    }

    #[test]
    fn repetitions_end_after_a_few_exchanges_when_a_node_has_moved_far_away() {
        let mut estimate = RoundTrip::new(4 * MS, MS, 50 * MS);
        assert_eq!(exchange(&mut estimate, MS / 10), 0);
        let repeats: Vec<usize> = (0..30).map(|_| exchange(&mut estimate, 200 * MS)).collect();
        assert!(
            repeats[0] > 0 && repeats[6..].iter().all(|count| *count == 0),
            "{repeats:?}"
        );
    }

    #[test]
    fn the_wait_for_a_silent_near_node_stops_doubling() {
        let mut estimate = RoundTrip::new(4 * MS, MS, 50 * MS);
        estimate.on_reply(MS / 10, false);
        assert_eq!(
            (0..20).fold(MS, |wait, _| estimate.on_timeout(wait)),
            50 * MS
        );
    }

    #[test]
    fn a_full_window_doubles_up_to_its_limit() {
        let mut flow = Flow::new(5 * INITIAL_WINDOW);
        let sizes = [(); 3].map(|()| {
            let len = flow.available();
            flow.on_sent(Instant::ZERO, len);
            flow.on_delivered(Instant::ZERO, Instant::ZERO, len, Queueing::None);
            flow.size() / INITIAL_WINDOW
        });
        assert_eq!(sizes, [2, 4, 5]);
    }
}
