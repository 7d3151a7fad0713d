use std::time::Duration;

use super::TARGET_DELAY;
use crate::Instant;

/// Caps the [pause](Window::pause) per message, so that senders notice when an overload ends.
pub const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Time without a decrease after which growth turns multiplicative again. Additive growth would
/// take minutes to fill a long path.
const FAST_GROWTH_DELAY: Duration = Duration::from_secs(1);

/// Parameters of a [`Window`], in a unit of the sender's choice, such as bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WindowLimits {
    /// Additive increase per round trip, and the floor for loss-based decreases. At least 1.
    pub unit: usize,
    /// Initial size.
    pub initial: usize,
    /// Minimum size, at least 1. Rates below one message per round trip require a
    /// [pause](Window::pause).
    pub min: usize,
    /// Maximum size, at least `min`.
    pub max: usize,
}

/// A message that has just been acknowledged, refused or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InFlight {
    /// When the message was sent.
    pub sent: Instant,
    /// How much of the window it occupied.
    pub cost: usize,
    /// Total cost of all messages in flight, including this one.
    pub total: usize,
}

/// A congestion window, which grows toward the bandwidth-delay product. See
/// docs/internals/protocol/flow-control.md.
///
/// # Invariants
///
/// - Queueing causes at most one decrease per flight, and losing a flight at most halves the
///   window.
/// - One message may always be in flight, whatever its cost.
/// - Loss alone never causes a pause. Otherwise clients of a crashed leader would stay paused long
///   after the election.
#[derive(Clone, Debug)]
pub struct Window {
    unit: f64,
    min: f64,
    max: f64,
    size: f64,
    last_limited_at: Option<Instant>,
    last_shrunk_at: Option<Instant>,
    loss: Option<LossEpisode>,
}

/// The most recent round trip in which messages were lost.
#[derive(Clone, Copy, Debug)]
struct LossEpisode {
    start: Instant,
    /// Half the window size at `start`.
    floor: f64,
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
            last_limited_at: None,
            last_shrunk_at: None,
            loss: None,
        }
    }

    /// Returns the current size, rounded down.
    pub const fn size(&self) -> usize {
        self.size as usize
    }

    /// Returns whether a message of size `cost` may be sent. Always true if nothing is in flight.
    ///
    /// Also records whether the sender is window-limited. The window only grows in that case, or a
    /// quiet sender could build up a huge window and spend it in one burst.
    #[inline]
    pub fn admits(&mut self, now: Instant, in_flight: usize, cost: usize) -> bool {
        let fits = in_flight.saturating_add(cost) as f64 <= self.size;
        if !fits {
            self.last_limited_at = Some(now);
        }
        fits || in_flight == 0
    }

    /// Shrinks the window if the acknowledged message met a standing queue, whose excess delay is
    /// `queue`, and otherwise grows it.
    #[inline]
    pub fn acknowledged(&mut self, now: Instant, message: InFlight, queue: Option<Duration>) {
        if let Some(excess) = queue {
            let round_trip = now.since(message.sent).max(TARGET_DELAY);
            let queue_share = excess.as_secs_f64() / round_trip.as_secs_f64();

            // Weight the decrease by how much is in flight. A sender of a few small messages adds
            // little to the queue but samples it often, and would otherwise be the first to pause.
            let weight = if self.size > message.cost as f64 {
                (message.total as f64 / self.unit).min(1.0)
            } else {
                1.0
            };
            self.shrink(now, message, 1.0 - queue_share.min(0.5) * weight);
            return;
        }

        let cost = message.cost as f64;
        if self.last_limited_at < Some(message.sent) && self.size >= cost.max(self.unit) {
            return;
        }

        // Per round trip: double until the first decrease, grow by a quarter once calm, and
        // otherwise add at most one unit.
        let is_calm = |last| now.since(last) >= FAST_GROWTH_DELAY && self.size >= self.unit;
        let last_decrease = self.last_shrunk_at.max(self.loss.map(|loss| loss.start));
        let step = match last_decrease {
            None => cost,
            Some(last) if is_calm(last) => cost / 4.0,
            Some(_) => (cost * self.unit / self.size).min(self.step_max(cost)),
        };
        self.size = (self.size + step).min(self.max);
    }

    /// Records that the receiver refused a message or didn't handle it in time. Halves the window,
    /// at most once per round trip.
    pub fn refused(&mut self, now: Instant, message: InFlight) {
        self.shrink(now, message, 0.5);
    }

    /// Shrinks the window by a message that wasn't acknowledged in time. Losses from the same round
    /// trip at most halve it.
    pub fn lost(&mut self, now: Instant, message: InFlight) {
        let episode = match self.loss {
            Some(episode) if message.sent < episode.start => episode,
            _ => LossEpisode {
                start: now,
                floor: self.size / 2.0,
            },
        };
        self.loss = Some(episode);

        let cost = message.cost as f64;
        let floor = episode.floor.max(cost).max(self.unit).max(self.min);
        let reduced = (self.size - cost).max(floor);
        self.size = self.size.min(reduced);
    }

    /// Gives back the `cost` of a message that wasn't [lost](Self::lost) after all, without growing
    /// beyond `limit`.
    pub(crate) fn refund(&mut self, cost: usize, limit: usize) {
        let refunded = (self.size + cost as f64).min(limit as f64).min(self.max);
        self.size = self.size.max(refunded);
    }

    /// Returns how long to pause, on top of `round_trip`, if `cost` exceeds the window. At most
    /// [`PAUSE_MAX`].
    #[inline]
    pub fn pause(&self, cost: usize, round_trip: Duration) -> Duration {
        if self.last_shrunk_at.is_none() || cost as f64 <= self.size {
            return Duration::ZERO;
        }
        self.pause_for_excess(cost, round_trip)
    }

    #[cold]
    fn pause_for_excess(&self, cost: usize, round_trip: Duration) -> Duration {
        let seconds = round_trip.max(TARGET_DELAY).as_secs_f64() * (cost as f64 / self.size - 1.0);
        Duration::from_secs_f64(seconds.min(PAUSE_MAX.as_secs_f64()))
    }

    /// Caps the growth per acknowledgement. Otherwise thousands of senders with tiny windows would
    /// each add a whole unit and multiply the load.
    ///
    /// The cap scales with n^(-3/4) for a window of n messages. With a fixed cap, all windows would
    /// grow by the same factor and never converge to fair shares.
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

    /// Scales the used part of the window by `factor`.
    ///
    /// Messages sent before the last decrease are ignored, because they don't reflect it yet.
    fn shrink(&mut self, now: Instant, message: InFlight, factor: f64) {
        if self.last_shrunk_at <= Some(message.sent) {
            let used = self.size.min((message.total as f64).max(self.unit));
            self.size = (used * factor).max(self.min);
            self.last_shrunk_at = Some(now);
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

    /// Fills the window at `sent`, then completes each message 10 ms later with `end`.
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
