//! The parts that all bulk flows between nodes share: catching up, fetching bodies, and copying
//! snapshots (docs/internals/protocol/loss.md#missing-body,
//! docs/internals/protocol/loss.md#lost-or-reordered-append,
//! docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
//!
//! A [`Flow`] limits the bytes in flight with the controller of [`r2p2::congestion`]. A
//! [`RoundTrip`] says how long to wait for a reply.

use std::time::Duration;

use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
use r2p2::{Instant, RttEstimator};

/// Maximum number of bytes in flight in one bulk transfer between nodes, such as a snapshot
/// transfer. It is enough for 1 Gbit/s with a round trip of 67 ms.
pub(crate) const FLOW_BYTES_MAX: usize = 8 << 20;

/// Initial congestion window in bytes. That much data occupies a link of 10 Mbit/s for half an
/// election timeout.
pub(crate) const INITIAL: usize = 64 << 10;

/// Growth of the congestion window per round trip, in bytes. If 1 % of the datagrams are lost at
/// random, growth and loss balance at half a megabyte in flight or more.
const UNIT: usize = 32 << 10;

/// Minimum congestion window in bytes, however long the queues are, so that clients cannot starve a
/// flow.
const MIN: usize = 8 << 10;

/// Maximum number of bytes by which one lost message shrinks the window. One lost datagram loses a
/// whole message, so random loss would otherwise allow only one long message in each round trip.
const LOSS_MAX: usize = 8 << 10;

/// Upper bound on the retransmission timeout of bulk transfers between nodes, however long the
/// measured round trip is.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The queueing delay that a measured round trip indicates, which decides how the congestion window
/// changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Queueing {
    /// The message is not known to have waited in a queue, so the congestion window may grow.
    #[default]
    None,
    /// The message was delayed by a queue, which may be only a short burst. The congestion window
    /// neither shrinks nor grows. If it kept growing, it would be several times larger by the time
    /// the queue counts as congestion.
    Begun,
    /// The network path has a persistent (standing) queue, so the congestion window shrinks. The
    /// value is the delay in excess of the target.
    Standing(Duration),
}

impl Queueing {
    /// Records a round trip on `path`, and returns the queueing that it indicates.
    pub(crate) fn observe(path: &mut PathDelay, now: Instant, round_trip: Duration) -> Self {
        let excess = path.observe(now, round_trip);
        excess.map_or(
            if path.has_waited() {
                Self::Begun
            } else {
                Self::None
            },
            Self::Standing,
        )
    }

    /// Adapts a congestion window to the delivery of `message`, according to the queueing (`self`)
    /// that was observed on its path.
    pub(crate) fn adapt(self, window: &mut Window, now: Instant, message: InFlight) {
        match self {
            Self::None => window.acknowledged(now, message, None),
            Self::Begun => {}
            Self::Standing(excess) => window.acknowledged(now, message, Some(excess)),
        }
    }
}

/// The congestion window and the bytes in flight of one bulk transfer between nodes, such as
/// catching up a follower or copying a snapshot.
#[derive(Debug)]
pub(crate) struct Flow {
    window: Window,
    in_flight: usize,
}

impl Flow {
    /// Creates the state of a bulk transfer between nodes, with nothing in flight. Its congestion
    /// window grows to at most `bytes_max`.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let limits = WindowLimits {
            unit: UNIT,
            initial: INITIAL,
            min: MIN.min(bytes_max),
            max: bytes_max,
        };
        Self {
            window: Window::new(limits),
            in_flight: 0,
        }
    }

    /// Size of the transfer's congestion window in bytes.
    pub(crate) fn size(&self) -> usize {
        self.window.size()
    }

    /// Number of further bytes that the congestion window allows in flight. The last message that
    /// is sent may exceed this number.
    pub(crate) fn room(&self) -> usize {
        self.size().saturating_sub(self.in_flight)
    }

    /// Notes that a message of `len` bytes is in flight.
    pub(crate) fn sent(&mut self, now: Instant, len: usize) {
        self.in_flight += len;
        // The window grows only if it has no room for another such message.
        self.window.admits(now, self.in_flight, len);
    }

    /// Removes a delivered message of `len` bytes, sent at `sent`, from the bytes in flight. Adapts
    /// the congestion window to `queue`, the queueing delay that the message has met.
    pub(crate) fn arrived(&mut self, now: Instant, sent: Instant, len: usize, queue: Queueing) {
        queue.adapt(
            &mut self.window,
            now,
            InFlight {
                sent,
                cost: len,
                total: self.in_flight,
            },
        );
        self.forget(len);
    }

    /// Shrinks the congestion window because a message was lost. The message still counts as in
    /// flight afterwards.
    pub(crate) fn lost(&mut self, now: Instant, sent: Instant, len: usize) {
        self.window.lost(
            now,
            InFlight {
                sent,
                cost: len.min(LOSS_MAX),
                total: self.in_flight,
            },
        );
    }

    /// Removes `len` bytes from the count of bytes in flight, without changing the congestion
    /// window.
    pub(crate) fn forget(&mut self, len: usize) {
        self.in_flight -= len;
    }
}

/// The timeout for replies from one node, which adapts to the measured round-trip time.
#[derive(Debug)]
pub(crate) struct RoundTrip {
    estimator: RttEstimator,
    /// Upper limit on the reply timeout for a nearby node. A node counts as nearby if its
    /// round-trip time is less than half of this limit.
    near_wait_max: Duration,
    /// A time that the round trip probably does not exceed.
    bound: Duration,
}

impl RoundTrip {
    /// Creates a round-trip estimate. Its retransmission timeout is `initial` until the first
    /// reply, and never less than `min`. Exponential backoff raises the timeout to at most
    /// `near_wait_max` or two round trips, whichever is longer.
    pub(crate) fn new(initial: Duration, min: Duration, near_wait_max: Duration) -> Self {
        let estimator = RttEstimator::new(initial, min, WAIT_MAX.max(near_wait_max));
        Self {
            estimator,
            near_wait_max,
            bound: Duration::ZERO,
        }
    }

    /// Time to wait for the reply to a message that is sent now.
    pub(crate) fn timeout(&self) -> Duration {
        self.estimator.timeout().min(self.wait_max())
    }

    /// The smoothed round trip, once one was measured.
    pub(crate) fn smoothed(&self) -> Option<Duration> {
        self.estimator.smoothed()
    }

    /// Updates the round-trip estimate with a reply that arrived `elapsed` after its message was
    /// first sent.
    ///
    /// If the message was retransmitted, `elapsed` may overstate the round trip, so it only raises
    /// the maximum timeout gradually. Without that increase, every message to a distant node would
    /// be retransmitted, and the round trip to it would never be measured.
    pub(crate) fn answered(&mut self, elapsed: Duration, was_retransmitted: bool) {
        if was_retransmitted {
            let before = self.bound.max(self.near_wait_max);
            self.bound = elapsed.min(before + before / 4);
        } else {
            self.estimator.sample(elapsed);
            self.bound = elapsed;
        }
    }

    /// Records that no reply arrived within `waited`. Returns the next timeout.
    pub(crate) fn timed_out(&mut self, waited: Duration) -> Duration {
        self.estimator.timed_out(waited);
        self.estimator.doubled(waited).min(self.wait_max())
    }

    fn wait_max(&self) -> Duration {
        self.near_wait_max.max(self.bound * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends a message until its reply comes after `round_trip`. Returns the number of repetitions.
    fn exchange(estimate: &mut RoundTrip, round_trip: Duration) -> usize {
        let mut wait = estimate.timeout();
        let mut waited = wait;
        let mut repeats = 0;
        while waited < round_trip {
            wait = estimate.timed_out(wait);
            (waited, repeats) = (waited + wait, repeats + 1);
        }
        estimate.answered(round_trip, repeats > 0);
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
        estimate.answered(MS / 10, false);
        assert_eq!(
            (0..20).fold(MS, |wait, _| estimate.timed_out(wait)),
            50 * MS
        );
    }

    #[test]
    fn a_full_window_doubles_up_to_its_limit() {
        let mut flow = Flow::new(5 * INITIAL);
        let sizes = [(); 3].map(|()| {
            let len = flow.room();
            flow.sent(Instant::ZERO, len);
            flow.arrived(Instant::ZERO, Instant::ZERO, len, Queueing::None);
            flow.size() / INITIAL
        });
        assert_eq!(sizes, [2, 4, 5]);
    }
}
