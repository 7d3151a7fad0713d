//! Decides how many timers each tick entry may fire, and how many requests go between two of them.
//!
//! A *backlog* lasts from a tick that leaves due timers behind until one that doesn't. See
//! docs/internals/protocol/services.md#backlogs.

use std::time::Duration;

use crate::applier::TimerRun;
use crate::id::LogIndex;
use crate::log::tick_entry::TickEntry;

/// Low, because the last backlog says nothing about the cost of the next one's timers.
const INITIAL_COUNT: u16 = 16;
/// How long a tick should keep requests waiting.
const TARGET_DURATION: Duration = Duration::from_millis(10);

/// During a backlog, requests may add this share of the timers that a tick can fire. It's below 1
/// so that the backlog shrinks.
const REFILL_SHARE: f64 = 0.75;
/// Requests get an entry after every eighth tick, however many timers they set.
const ENTRIES_PER_TICK_MIN: f64 = 0.125;
/// More than any window holds, so requests aren't limited.
const ENTRIES_PER_TICK_MAX: f64 = u32::MAX as f64;

#[derive(Debug)]
pub(super) struct TimerPacer {
    /// The last entry that may fire timers.
    last_tick: LogIndex,
    /// That tick's count, or 0 if no timer was due after it.
    count: u16,
    /// The number of entries between that tick and the previous one of the same backlog.
    gap: u64,
    entries_per_tick: f64,
    /// How many entries may follow `last_tick`. The fraction carries over to the next tick.
    allowance: f64,
}

impl TimerPacer {
    /// Creates a pacer that allows no tick until `last_tick` is applied.
    pub(super) fn after(last_tick: LogIndex) -> Self {
        Self {
            last_tick,
            count: 0,
            gap: 0,
            entries_per_tick: ENTRIES_PER_TICK_MAX,
            allowance: ENTRIES_PER_TICK_MAX,
        }
    }

    /// Returns whether a tick should fire timers now, given whether one `is_due` as of `applied`.
    /// `last` is the last index of the log.
    pub(super) fn poll(&mut self, is_due: bool, applied: LogIndex, last: LogIndex) -> bool {
        // The log ends before the tick if Raft has dropped its proposal.
        if applied < self.last_tick.min(last) {
            return false;
        }
        if !is_due {
            *self = Self::after(self.last_tick);
        }
        is_due
    }

    /// Returns the count for a new tick at `index`. `run` describes the previous tick.
    pub(super) fn start_tick(&mut self, index: LogIndex, run: TimerRun) -> u16 {
        if self.count == 0 || !run.has_backlog {
            *self = Self::after(index);
            self.count = INITIAL_COUNT;
            return self.count;
        }

        let nanos = run.duration.unwrap_or_default().as_nanos().max(1);
        let capacity = (TARGET_DURATION.as_nanos() * u128::from(self.count) / nanos)
            .clamp(1, TickEntry::TIMERS_MAX.into()) as u16;
        self.count = capacity.min(2 * self.count);

        if self.gap > 0 {
            // Infinite if the entries added no timers. The limit still only doubles, because a few
            // such entries say little about the requests that are waiting.
            let sustainable =
                REFILL_SHARE * f64::from(capacity) * self.gap as f64 / f64::from(run.added);
            self.entries_per_tick = sustainable
                .min(2.0 * self.entries_per_tick)
                .clamp(ENTRIES_PER_TICK_MIN, ENTRIES_PER_TICK_MAX);
        }

        self.gap = index.saturating_sub(self.last_tick + 1);
        // An unused turn is kept, so that a single request doesn't wait several ticks for the next.
        let unused = if self.gap == 0 {
            self.allowance.min(1.0)
        } else {
            self.allowance.fract()
        };
        self.allowance = unused + self.entries_per_tick;
        self.last_tick = index;
        self.count
    }

    /// Whether a waiting request goes before the next tick, because none has followed the last one.
    /// Ticks could otherwise take the only free place in a replier's queue every time.
    pub(super) fn is_turn_of_requests(&self, last: LogIndex) -> bool {
        self.count > 0 && last == self.last_tick && self.allowance >= 1.0
    }

    /// The last index that a request may get before the next tick, if there is a limit.
    pub(super) fn request_limit(&self) -> Option<LogIndex> {
        (self.allowance < ENTRIES_PER_TICK_MAX).then_some(self.last_tick + self.allowance as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a backlog whose timers take `micros` each. Up to 500 requests follow each tick, and
    /// each sets `timers_per_request`. Returns each tick's count and the requests after it.
    fn backlog(micros: u64, timers_per_request: u64) -> (Vec<u16>, Vec<u64>) {
        let mut pacer = TimerPacer::after(0);
        let mut run = TimerRun::default();
        let mut index = 1;
        let mut requests = 0;
        let tick = |_| {
            let count = pacer.start_tick(index, run);
            run = TimerRun {
                has_backlog: true,
                added: (requests * timers_per_request) as u32,
                duration: Some(Duration::from_micros(micros * u64::from(count))),
            };
            requests = pacer
                .request_limit()
                .map_or(500, |last| (last - index).min(500));
            index += requests + 1;
            (count, requests)
        };
        (0..18).map(tick).unzip()
    }

    #[test]
    fn the_count_at_most_doubles_towards_the_target_duration() {
        assert_eq!(
            backlog(0, 0).0[..8],
            [16, 32, 64, 128, 256, 512, 1024, 1024]
        );
        assert_eq!(backlog(100, 0).0[..5], [16, 32, 64, 100, 100]);
        assert_eq!(backlog(50_000, 0).0[..3], [16, 1, 1]);
    }

    #[test]
    fn requests_wait_only_if_they_set_timers_faster_than_those_fire() {
        assert_eq!(backlog(100, 0).1, [500; 18]);
        assert_eq!(backlog(1, 1).1, [500; 18]);
        assert_eq!(backlog(100, 1).1[2..], [75; 16]);
        assert_eq!(backlog(100, 10_000).1[2..].iter().sum::<u64>(), 2);
    }

    #[test]
    fn requests_keep_a_turn_that_they_have_not_used() {
        let run = TimerRun {
            has_backlog: true,
            added: 100_000,
            duration: None,
        };
        let mut pacer = TimerPacer::after(0);
        // The request at index 2 sets the timers, which costs the next ones eight ticks.
        for index in [1, 3].into_iter().chain(5..40) {
            pacer.start_tick(index, run);
            let has_turn = pacer.is_turn_of_requests(index);
            assert_eq!(has_turn, !(5..12).contains(&index), "{pacer:?}");
        }
        assert_eq!(pacer.request_limit(), Some(40));
    }

    #[test]
    fn a_tick_waits_for_the_previous_one_and_each_backlog_starts_low() {
        let run = TimerRun {
            has_backlog: true,
            ..TimerRun::default()
        };
        let mut pacer = TimerPacer::after(5);
        assert_eq!(
            [4, 5].map(|applied| pacer.poll(true, applied, 5)),
            [false, true]
        );
        assert_eq!([6, 7].map(|index| pacer.start_tick(index, run)), [16, 32]);
        assert!(!pacer.poll(true, 6, 8));

        // A request has cancelled the remaining timers.
        assert!(!pacer.poll(false, 8, 8));
        assert_eq!(pacer.start_tick(9, run), 16);
        assert_eq!(pacer.start_tick(10, TimerRun::default()), 16);
    }
}
