//! Detection of process exits. When a process ends, its operating system closes its connections,
//! and the other nodes notice (protocol.md §7.3).
//!
//! A node usually learns of it soon, but sometimes late or never. A connection may also break while
//! both processes live.

use std::time::Duration;

use hovercraft_core::LogIndex;
use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

/// Reliability of exit detection.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ExitDetectionConfig {
    /// Share of nodes that learn late of an exit.
    pub late: f64,
    /// Share of nodes that never learn of an exit.
    pub never: f64,
}

/// Usual delay until a node learns of an exit, in microseconds.
const SOON: std::ops::Range<u64> = 50..400;
/// Delay of a node that learns late of an exit, in microseconds.
const LATE: std::ops::Range<u64> = 400..300_000;

impl ExitDetectionConfig {
    /// Draws the time after which one node learns of an exit, or `None` if it never does.
    pub(super) fn draw_delay(self, rng: &mut SmallRng) -> Option<Duration> {
        let (never, late) = (rng.random_bool(self.never), rng.random_bool(self.late));
        let delay = Duration::from_micros(rng.random_range(if late { LATE } else { SOON }));
        (!never).then_some(delay)
    }
}

/// Failovers: periods without replies after the exit of a leader.
#[derive(Debug, Default)]
pub(super) struct Failovers {
    /// Time at which a leader's process ended, and the highest commit index of any node at that
    /// time.
    since: Option<(Instant, LogIndex)>,
    ended: Vec<Duration>,
}

impl Failovers {
    /// Returns the durations of the failovers that have ended.
    pub(super) fn durations(&self) -> &[Duration] {
        &self.ended
    }

    /// Records the exit of a leader. `commit` is the highest commit index of any node. A failover that
    /// is in progress continues.
    pub(super) fn leader_ended(&mut self, now: Instant, commit: LogIndex) {
        self.since.get_or_insert((now, commit));
    }

    /// Records that a client has the reply to the entry `index`. That ends the failover if the
    /// entry was committed after the leader's exit.
    pub(super) fn answered(&mut self, now: Instant, index: Option<LogIndex>) {
        if let Some((since, commit)) = self.since
            && index.is_some_and(|index| index > commit)
        {
            self.since = None;
            self.ended.push(now.since(since));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_lasts_from_the_first_exit_to_the_reply_of_a_new_entry() {
        let (mut failovers, at) = (Failovers::default(), Instant::from_nanos);
        failovers.leader_ended(at(10), 5);
        failovers.leader_ended(at(20), 6);
        for (now, index) in [(30, None), (40, Some(5)), (50, Some(6)), (60, Some(7))] {
            failovers.answered(at(now), index);
        }
        assert_eq!(failovers.durations(), [Duration::from_nanos(40)]);
    }
}
