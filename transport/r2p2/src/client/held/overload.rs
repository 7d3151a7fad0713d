//! Tells an overload from a queue that will drain. See docs/internals/protocol/flow-control.md.
//!
//! A long queue proves nothing. A burst, an outage and a thousand callers that each wait for their
//! reply all have one, and all their operations succeed in arrival order. CoDel and adaptive LIFO
//! judge by the queue's delay, and so fail many of those operations. Only under overload does the
//! queue *keep growing while the cluster answers*.
//!
//! Suppose that callers submit 4,000 operations per second with a timeout of 10 s, and the cluster
//! answers 2,000. The client then goes through three stages:
//!
//! 1. *Arrival order.* The queue grows by 200 in each period of 100 ms, and each such period adds 1
//!    to a *score*.
//! 2. *Newest first.* At a score of 3, the client starts to send its newest operation first, so the
//!    half that can be answered is answered quickly. Nothing has failed yet. If the load drops now,
//!    the older operations are still sent in time.
//! 3. *Purges.* After 5 s, the oldest operation has waited for half of its timeout and is *shed*,
//!    which means that it fails without being sent. That proves the overload, so other callers
//!    needn't wait as long: every 400 ms, a *purge* sheds all operations older than 100 ms.
//!
//! Each period without growth takes 1 off the score. Below 3, arrival order returns and purges
//! stop. At 0 the failure is forgotten too, so the next overload starts with stage 1.
//!
//! The difficulty is that stage 3 disturbs what we measure. Purges keep the queue short, which
//! would look like the end of the overload, so shed operations count as still queued. Their callers
//! then retry, which would look like growth forever, so purges are spaced out and sometimes pause.
//!
//! The detector has no timer. A period ends with the first send after its 100 ms, so an outage
//! scores only once, however long it lasts. But no period ends while the queue is empty either,
//! which [`OverloadDetector::on_first_held`] makes up for.

use std::time::Duration;

use crate::Instant;
use crate::congestion::PAUSE_MAX;

/// How often the growth is judged. Only a send ends a period, so a whole outage counts as one.
const PERIOD: Duration = Duration::from_millis(100);

/// The score at which the client is overloaded. A burst or an outage scores only once or twice.
const OVERLOAD_SCORE: u8 = 3;
/// Limits how long a past overload is remembered, while riding out a few calm periods.
const SCORE_MAX: u8 = 6;

/// Growth scores if it exceeds one in this many sent operations. Slower growth may just be more
/// callers joining.
const SIGNIFICANT_ONE_IN: u64 = 8;
/// It must also exceed this many operations. A client that makes a few calls per second sees less
/// growth by chance, and would starve its oldest call during a slowdown that it could ride out.
const GROWTH_BY_CHANCE: u64 = 4;

/// Congestion control never pauses this long, so the cluster wasn't answering in such a period.
const OUTAGE_MIN: Duration = PAUSE_MAX.saturating_mul(2);

/// Stale operations fail together, in one of this many periods. Callers that retry then refill the
/// queue within one period, and the others show whether it still grows. If they failed one by one,
/// their retries would look like growth forever.
const PERIODS_PER_PURGE: u8 = 4;
/// Callers that retry after a backoff do look like growth for as long as purges keep failing them.
/// So the last 2 s of each such cycle have no purge, which shows whether the queue levels off.
const PERIODS_PER_CYCLE: u8 = 100;
const PERIODS_WITH_PURGES: u8 = 80;

/// Watches the growth of the queue of held operations.
#[derive(Debug, Default)]
pub(crate) struct OverloadDetector {
    /// The first send from this time on ends the current period.
    period_end: Instant,
    /// The most outstanding operations while the score has been above 0, less those shed since.
    /// A queue that merely fluctuates rarely exceeds that.
    peak: u64,
    /// Operations that left the queue in this period, by the way in which they left.
    sent: u64,
    shed: u64,
    /// Rises with each period in which the queue grew, and falls with every other.
    score: u8,
    /// The end of the last outage.
    resumed_at: Instant,
    /// The position in the cycle of purges. `None` until operations have started to fail, because
    /// before that the queue may still drain in time.
    cycle_position: Option<u8>,
}

impl OverloadDetector {
    pub(crate) const fn is_overloaded(&self) -> bool {
        self.score >= OVERLOAD_SCORE
    }

    /// Records that an operation is held in a queue that was empty.
    pub(crate) fn on_first_held(&mut self, now: Instant) {
        if self.score == 0 || now <= self.period_end {
            return;
        }

        // No send has ended the periods with an empty queue, but they didn't grow either. Without
        // this, a burst that comes a second after an overload would inherit its score, and be
        // purged although it would have drained in time.
        let calm_periods = now.since(self.period_end).div_duration_f32(PERIOD) as u8;
        let score = self.score.saturating_sub(calm_periods);
        self.log_change(now, score);
        self.score = score;
        self.period_end += PERIOD * calm_periods.into();
        if self.score == 0 {
            *self = Self::default();
        }
    }

    /// Records that a held operation has failed, which was `submitted` at that time.
    pub(crate) fn on_shed(&mut self, submitted: Instant) {
        self.shed += 1;
        // The queue also grows for a moment after an outage, while the windows reopen. An operation
        // that has waited through the outage says nothing about an overload.
        if submitted >= self.resumed_at {
            self.cycle_position.get_or_insert(0);
        }
    }

    /// Records that a held operation was sent, with `outstanding` operations held or in flight.
    ///
    /// Returns a time if the held operations that were submitted before it should be shed now.
    #[inline]
    pub(crate) fn on_sent(&mut self, now: Instant, outstanding: usize) -> Option<Instant> {
        self.sent += 1;
        if now < self.period_end {
            return None;
        }
        self.end_period(now, outstanding as u64)
    }

    fn end_period(&mut self, now: Instant, outstanding: u64) -> Option<Instant> {
        // Once operations are failing, slow growth can't be chance any more. Tolerating it would
        // return a client with 10% too much load to arrival order, where every answer is late.
        let tolerated = match self.cycle_position {
            Some(_) => 0,
            None => GROWTH_BY_CHANCE.max(self.sent / SIGNIFICANT_ONE_IN),
        };
        // Shedding limits the queue's length, so count those operations as still there. Cancelled
        // ones don't count, or a few impatient callers would make the patient ones fail.
        let has_grown = outstanding + self.shed > self.peak + tolerated;
        let score = if has_grown {
            SCORE_MAX.min(self.score + 1)
        } else {
            self.score.saturating_sub(1)
        };

        // Compare with the peak rather than the previous period. A queue that goes up and down by
        // 20 would otherwise score in every other period, and the overload would never end. The
        // peak drops by what was shed, or the queue would have to regain its length from before the
        // purge to count as growing.
        let peak = match score {
            0 => outstanding,
            _ => outstanding.max(self.peak.saturating_sub(self.shed)),
        };
        self.log_change(now, score);
        let is_outage = now > self.period_end + OUTAGE_MIN;
        *self = Self {
            period_end: now + PERIOD,
            peak,
            score,
            resumed_at: if is_outage { now } else { self.resumed_at },
            cycle_position: self.cycle_position.filter(|_| score > 0),
            ..Self::default()
        };

        if !self.is_overloaded() {
            return None;
        }
        // Stage 2 has no position, and so no purges.
        let position = self.cycle_position.as_mut()?;
        *position = (*position + 1) % PERIODS_PER_CYCLE;
        let is_due = position.is_multiple_of(PERIODS_PER_PURGE) && *position <= PERIODS_WITH_PURGES;
        is_due.then(|| now - PERIOD)
    }

    fn log_change(&self, now: Instant, new_score: u8) {
        match (self.is_overloaded(), new_score >= OVERLOAD_SCORE) {
            (false, true) => {
                tracing::debug!(?now, "the queue keeps growing; sending newest first");
            }
            (true, false) => tracing::debug!(?now, "sending in arrival order again"),
            (false, false) | (true, true) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client that sends 80 operations per period.
    struct Queue {
        detector: OverloadDetector,
        now: Instant,
        len: usize,
    }

    impl Queue {
        fn new() -> Self {
            let mut detector = OverloadDetector::default();
            detector.on_sent(Instant::ZERO, 0);
            Self {
                detector,
                now: Instant::ZERO,
                len: 0,
            }
        }

        /// Runs one period in which the queue grows by `growth`. Returns `-` for arrival order, `n`
        /// for newest first, and `P` for a purge.
        fn period(&mut self, growth: usize) -> char {
            for _ in 1..80 {
                self.detector.on_sent(self.now, self.len);
            }
            self.now += PERIOD;
            self.len += growth;
            match self.detector.on_sent(self.now, self.len) {
                Some(_) => 'P',
                None if self.detector.is_overloaded() => 'n',
                None => '-',
            }
        }

        fn periods(&mut self, count: usize, growth: usize) -> String {
            (0..count).map(|_| self.period(growth)).collect()
        }
    }

    #[test]
    fn a_long_or_slowly_growing_queue_is_no_overload() {
        let mut queue = Queue::new();
        assert_eq!(queue.periods(1, 100_000), "-");
        assert_eq!(queue.periods(8, 10), "--------");
    }

    #[test]
    fn a_client_with_few_calls_keeps_their_order_until_one_has_failed() {
        let mut detector = OverloadDetector::default();
        let at = |period: usize| Instant::ZERO + PERIOD * period as u32;
        for period in 0..10 {
            detector.on_sent(at(period), 2 * period);
            assert!(!detector.is_overloaded());
        }
        detector.on_shed(at(0));
        for period in 10..13 {
            detector.on_sent(at(period), 2 * period);
        }
        assert!(detector.is_overloaded());
    }

    #[test]
    fn growth_reverses_the_order_but_nothing_is_purged_before_the_first_failure() {
        let mut queue = Queue::new();
        assert_eq!(queue.periods(10, 80), "--nnnnnnnn");
        queue.detector.on_shed(queue.now);
        assert_eq!(queue.periods(8, 1), "nnnPnnnP");
        assert_eq!(queue.periods(6, 0), "nnn---");
        assert_eq!(queue.periods(8, 80), "--nnnnnn", "a new overload");
    }

    #[test]
    fn an_operation_that_has_waited_through_an_outage_starts_no_purges() {
        let mut queue = Queue::new();
        let submitted = queue.now + PERIOD;
        queue.now += 60 * PERIOD;
        assert_eq!(queue.periods(3, 80), "--n");
        queue.detector.on_shed(submitted);
        assert_eq!(queue.periods(8, 80), "nnnnnnnn");
    }

    #[test]
    fn purges_pause_long_enough_for_callers_that_back_off_to_return() {
        let mut queue = Queue::new();
        queue.periods(6, 80);
        queue.detector.on_shed(queue.now);
        assert_eq!(queue.periods(80, 80), "nnnP".repeat(20));
        assert_eq!(queue.periods(24, 80), "n".repeat(19) + "PnnnP");
    }

    #[test]
    fn a_queue_that_only_fluctuates_ends_an_overload() {
        let mut queue = Queue::new();
        queue.periods(6, 80);
        queue.detector.on_shed(queue.now);
        let down_and_up = |_| {
            queue.len -= 20;
            [queue.period(0), queue.period(20)]
        };
        assert_eq!((0..4).map(down_and_up).last(), Some(['-'; 2]));
    }

    #[test]
    fn an_overload_is_forgotten_once_nothing_is_held() {
        let mut queue = Queue::new();
        queue.periods(6, 80);
        let mut is_overloaded_after = |periods: u32| {
            let now = queue.now + periods * PERIOD + PERIOD / 2;
            queue.detector.on_first_held(now);
            queue.detector.is_overloaded()
        };
        assert_eq!([4, 4, 5].map(&mut is_overloaded_after), [true, true, false]);
    }
}
