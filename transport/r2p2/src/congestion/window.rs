//! The congestion window of one sender.

use std::time::Duration;

use super::TARGET_DELAY;
use crate::Instant;

/// Longest [pause](Window::pause) for one message, so that a sender notices the end of an overload.
pub const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Time without a decrease after which the window grows multiplicatively again. Additive growth by
/// one unit per round trip would take minutes to fill a long path.
const CALM: Duration = Duration::from_secs(1);

/// Size limits and growth step of a congestion [`Window`]. The sender chooses their unit, for
/// example bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WindowLimits {
    /// Additive growth of the window in one round trip, and the size below which loss does not
    /// shrink it. At least 1.
    pub unit: usize,
    /// Initial size of the congestion window.
    pub initial: usize,
    /// Minimum size of the window (at least 1). To send less than one message per round trip, a
    /// sender must [pause](Window::pause).
    pub min: usize,
    /// Maximum size of the congestion window (at least `min`).
    pub max: usize,
}

/// A message that was in flight, and has now been acknowledged, refused or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InFlight {
    /// Time at which the message was sent.
    pub sent: Instant,
    /// The amount of the congestion window that the message occupied while it was in flight, in the
    /// same unit as the window's size.
    pub cost: usize,
    /// Total amount of the congestion window that was occupied by all messages in flight, including
    /// this one.
    pub total: usize,
}

/// Limits what one sender has in flight. The limit grows to bandwidth times delay.
///
/// | event | the window |
/// |---|---|
/// | acknowledgement, while the window was full | grows by at most one unit for each round trip, and more slowly while it is small. Before the first decrease it doubles instead, and after a calm second it grows by a quarter |
/// | acknowledgement with a queue | shrinks by the queue's share of the round trip, at most by half, as in Swift (SIGCOMM 2020) |
/// | refusal | halves |
/// | loss | shrinks by the lost message, so random loss costs little |
///
/// # Invariants
///
/// - Messages that were in flight together cause one decrease for a queue. Their loss halves the
///   window at most.
/// - One message may always be in flight, whatever it costs.
/// - Loss alone never makes a sender pause. Failure that this prevents: the leader dies, and its
///   clients pause long after the election.
#[derive(Clone, Debug)]
pub struct Window {
    unit: f64,
    min: f64,
    max: f64,
    size: f64,
    /// Latest time at which the window had no room for a message.
    filled: Option<Instant>,
    /// Time at which the window last shrank because of queueing delay or a refused message.
    /// Messages sent before this time do not reflect the smaller window, and so do not shrink it
    /// again for these reasons.
    shrunk: Option<Instant>,
    /// For the latest round trip with losses: the time of its first loss, and half of the window
    /// size before that loss. Losses in that round trip shrink the window no further than this
    /// half.
    loss: Option<(Instant, f64)>,
}

impl Window {
    /// Creates a window of the initial size.
    pub fn new(limits: WindowLimits) -> Self {
        let min = limits.min.max(1) as f64;
        let max = (limits.max as f64).max(min);
        let size = (limits.initial as f64).clamp(min, max);
        Self {
            unit: limits.unit.max(1) as f64,
            min,
            max,
            size,
            filled: None,
            shrunk: None,
            loss: None,
        }
    }

    /// Returns the size of the congestion window, rounded down.
    pub const fn size(&self) -> usize {
        self.size as usize
    }

    /// Returns whether the window has room for a message of size `cost`, while messages of total
    /// size `in_flight` are outstanding. With nothing in flight, any message is admitted.
    ///
    /// The call also records when a message does not fit, because the window grows only while it
    /// limits its sender. Otherwise a quiet sender would accumulate a huge window, and use it in
    /// one burst.
    #[inline]
    pub fn admits(&mut self, now: Instant, in_flight: usize, cost: usize) -> bool {
        let fits = in_flight.saturating_add(cost) as f64 <= self.size;
        if !fits {
            self.filled = Some(now);
        }
        fits || in_flight == 0
    }

    /// Records that a message was acknowledged. If it met a standing queue, `queue` is the time by
    /// which that queue exceeds the target delay, and the window shrinks.
    #[inline]
    pub fn acknowledged(&mut self, now: Instant, message: InFlight, queue: Option<Duration>) {
        if let Some(excess) = queue {
            let share =
                excess.as_secs_f64() / now.since(message.sent).max(TARGET_DELAY).as_secs_f64();
            // A sender of a few short messages has little to do with the queue. Its many samples
            // would make it pause before the senders of long ones have slowed down.
            let weight = if self.size > message.cost as f64 {
                (message.total as f64 / self.unit).min(1.0)
            } else {
                1.0
            };
            return self.shrink(now, message, 1.0 - share.min(0.5) * weight);
        }
        let cost = message.cost as f64;
        if self.filled < Some(message.sent) && self.size >= cost.max(self.unit) {
            return;
        }
        let is_calm = |last| now.since(last) >= CALM && self.size >= self.unit;
        let step = match self.shrunk.max(self.loss.map(|(at, _)| at)) {
            None => cost,
            Some(last) if is_calm(last) => cost / 4.0,
            Some(_) => (cost * self.unit / self.size).min(self.step_max(cost)),
        };
        self.size = (self.size + step).min(self.max);
    }

    /// Records that the receiver refused a message, or did not handle it in time. Halves the
    /// window, at most once per round trip.
    pub fn refused(&mut self, now: Instant, message: InFlight) {
        self.shrink(now, message, 0.5);
    }

    /// Records that a message got no acknowledgement in time.
    pub fn lost(&mut self, now: Instant, message: InFlight) {
        let cost = message.cost as f64;
        let begun = self.loss.filter(|(at, _)| message.sent < *at);
        let (_, half) = *self.loss.insert(begun.unwrap_or((now, self.size / 2.0)));
        let floor = half.max(cost).max(self.unit).max(self.min);
        self.size = self.size.min((self.size - cost).max(floor));
    }

    /// Returns how long the sender must pause, in addition to the `round_trip`, for a message whose
    /// `cost` exceeds the window. It is at most [`PAUSE_MAX`].
    #[inline]
    pub fn pause(&self, cost: usize, round_trip: Duration) -> Duration {
        if self.shrunk.is_none() || cost as f64 <= self.size {
            return Duration::ZERO;
        }
        self.pause_for_excess(cost, round_trip)
    }

    #[cold]
    fn pause_for_excess(&self, cost: usize, round_trip: Duration) -> Duration {
        let seconds = round_trip.max(TARGET_DELAY).as_secs_f64() * (cost as f64 / self.size - 1.0);
        Duration::from_secs_f64(seconds.min(PAUSE_MAX.as_secs_f64()))
    }

    /// Returns the maximum amount by which one acknowledgement may grow the congestion window.
    /// Without this cap, thousands of senders with tiny windows would each add a whole unit, and so
    /// multiply the load.
    ///
    /// The cap is inversely proportional to n^(3/4), where n is the number of messages in the
    /// window. With a fixed cap, all windows would grow by the same factor, and unequal shares of
    /// the bandwidth would never even out.
    fn step_max(&self, cost: f64) -> f64 {
        let message = cost.max(self.unit);
        let messages = self.size / message;
        let divisor = if self.size < self.unit {
            20.0
        } else {
            10.0 * (messages * messages.sqrt()).sqrt().max(1.0)
        };
        (message * self.unit).sqrt() / divisor
    }

    /// Shrinks the congestion window to `factor` times the amount of it that was in use. Does
    /// nothing if the window has already shrunk since `message` was sent, so messages in flight
    /// together cause only one decrease.
    fn shrink(&mut self, now: Instant, message: InFlight, factor: f64) {
        if self.shrunk <= Some(message.sent) {
            let used = self.size.min((message.total as f64).max(self.unit));
            (self.size, self.shrunk) = ((used * factor).max(self.min), Some(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: usize = 1000;

    fn window(initial: usize) -> Window {
        Window::new(WindowLimits {
            unit: UNIT,
            initial,
            min: 1,
            max: 100 * UNIT,
        })
    }

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    /// Fills the window at `sent`, and ends each message of that flight 10 ms later with `end`.
    fn flight(
        window: &mut Window,
        sent: u64,
        end: impl Fn(&mut Window, Instant, InFlight),
    ) -> usize {
        let count = (0..)
            .find(|count| !window.admits(at(sent), count * UNIT, UNIT))
            .unwrap();
        for left in (1..=count).rev() {
            end(
                window,
                at(sent + 10),
                InFlight {
                    sent: at(sent),
                    cost: UNIT,
                    total: left * UNIT,
                },
            );
        }
        window.size()
    }

    fn calm(window: &mut Window, now: Instant, message: InFlight) {
        window.acknowledged(now, message, None);
    }

    #[test]
    fn it_doubles_at_first_and_then_grows_slowly_until_a_calm_second() {
        let mut window = window(10 * UNIT);
        assert_eq!(
            [0, 10].map(|sent| flight(&mut window, sent, calm)),
            [20_000, 40_000]
        );
        assert_eq!(flight(&mut window, 20, Window::refused), 20_000);
        assert!((20_200..=20_220).contains(&flight(&mut window, 30, calm)));
        assert!(
            [1020, 1030, 1040].map(|sent| flight(&mut window, sent, calm) / UNIT) == [25, 31, 39]
        );
    }

    #[test]
    fn it_does_not_grow_while_it_is_unused() {
        let mut window = window(10 * UNIT);
        for sent in 0..100 {
            assert!(window.admits(at(sent), 0, UNIT));
            calm(
                &mut window,
                at(sent + 1),
                InFlight {
                    sent: at(sent),
                    cost: UNIT,
                    total: UNIT,
                },
            );
        }
        assert_eq!(window.size(), 10 * UNIT);
    }

    #[test]
    fn a_queue_takes_its_share_of_the_round_trip_once_for_each_flight() {
        let mut window = window(40 * UNIT);
        let queue = |millis| {
            move |window: &mut Window, now, message| {
                window.acknowledged(now, message, Some(Duration::from_millis(millis)))
            }
        };
        assert_eq!(
            [
                flight(&mut window, 0, queue(1)),
                flight(&mut window, 10, queue(9))
            ],
            [36_000, 18_000]
        );
    }

    #[test]
    fn few_short_messages_shrink_it_less() {
        let sizes = [100, UNIT].map(|total| {
            let mut window = window(UNIT);
            window.acknowledged(
                at(10),
                InFlight {
                    sent: at(0),
                    cost: 100,
                    total,
                },
                Some(Duration::from_millis(9)),
            );
            window.size()
        });
        assert_eq!(sizes, [950, 500]);
    }

    #[test]
    fn losses_halve_it_at_most_and_cause_no_pause() {
        let mut window = window(8 * UNIT);
        assert_eq!(
            [0, 10, 20, 30].map(|sent| flight(&mut window, sent, Window::lost)),
            [4000, 2000, 1000, 1000]
        );
        assert_eq!(
            window.pause(5 * UNIT, Duration::from_millis(10)),
            Duration::ZERO
        );
    }

    #[test]
    fn below_one_message_the_sender_pauses_for_at_most_a_second() {
        let mut window = window(UNIT);
        let round_trip = Duration::from_millis(10);
        let mut pauses = (0..12).map(|turn| {
            flight(&mut window, 10 * turn, Window::refused);
            (window.pause(UNIT, round_trip).as_secs_f64() * 1000.0).round() as u64
        });
        assert_eq!(
            (pauses.next(), pauses.next(), pauses.last()),
            (Some(10), Some(30), Some(1000))
        );
        assert_eq!(
            flight(&mut window, 5000, calm),
            51,
            "a long pause is no calm"
        );
    }
}
