//! Records when an operation was received, ordered and committed.

use std::collections::VecDeque;

use hovercraft_core::applier::{Committed, DirectRead, Work};
use hovercraft_core::consensus::Role;
use hovercraft_core::id::LogIndex;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::node::Node;
use r2p2::Instant;

use super::trace::is_sampled;

/// Maximum number of log appends whose times are remembered for latency measurements. Beyond this
/// limit, a new append is merged with the last remembered one, so their entries share one time.
const ENDS_MAX: usize = 4096;

/// When an operation was received, ordered and committed. The operations of a bundle (one request
/// with several operations) share one value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StageTimes {
    pub(super) received: Instant,
    pub(super) ordered: Instant,
    pub(super) committed: Instant,
    pub(super) cluster: u64,
    /// Log index of the operation's entry; 0 for a direct read, which has no entry.
    pub(super) index: LogIndex,
    pub(super) operations: u8,
    pub(super) is_replier: bool,
    pub(super) is_traced: bool,
    /// Whether this node is the leader. Only set if the operation is traced.
    pub(super) is_leader: bool,
}

impl StageTimes {
    /// Returns these times for a single operation of a bundle (a log entry with several
    /// operations). Only the last operation is traced, because a trace is identified by the log
    /// index, which the whole bundle shares.
    pub(crate) fn of_operation(self, is_last: bool) -> Self {
        Self {
            operations: 1,
            is_traced: self.is_traced && is_last,
            ..self
        }
    }
}

/// Records on the network thread when operations are received, ordered and committed.
#[derive(Debug)]
pub(crate) struct Stopwatch {
    /// For each append to the log whose entries are not yet executed: its last index, and its time.
    ends: VecDeque<(LogIndex, Instant)>,
    trace_one_in: u64,
}

impl Stopwatch {
    pub(crate) fn new(trace_one_in: u64) -> Self {
        Self {
            ends: VecDeque::new(),
            trace_one_in,
        }
    }

    /// Records that the log ends at index `last` at the time `now`. Call it each time the node core
    /// has handled its inputs.
    pub(crate) fn note_log(&mut self, now: Instant, last: LogIndex) {
        // Another leader may have replaced entries.
        let mut cut = None;
        while self.ends.back().is_some_and(|(end, _)| *end > last) || self.ends.len() >= ENDS_MAX {
            cut = self.ends.pop_back();
        }
        if self.ends.back().is_none_or(|(end, _)| *end < last) {
            self.ends.push_back((last, cut.map_or(now, |(_, at)| at)));
        }
    }

    /// Returns when the operation in `work` was received, ordered and committed. `None` unless this
    /// node replies to it or traces it.
    #[inline]
    pub(crate) fn time(&mut self, now: Instant, node: &Node, work: &Work) -> Option<StageTimes> {
        let base = StageTimes {
            committed: now,
            operations: 1,
            is_replier: true,
            ..StageTimes::default()
        };
        match *work {
            Work::Query(DirectRead { received, .. }) => Some(StageTimes {
                received,
                ordered: received,
                ..base
            }),
            Work::Apply(Committed {
                index,
                ref entry,
                replayed,
                ..
            }) => {
                let ordered = self.ordered(index).unwrap_or(now);
                let is_replier = entry.replier == node.me().node();
                let is_traced = is_sampled(index, self.trace_one_in);
                if !(is_replier || is_traced) || replayed || entry.kind != EntryKind::Request {
                    return None;
                }
                // An unreplicated node has no log.
                let received = node
                    .consensus()
                    .log()
                    .get(index)
                    .map_or(now, |record| record.at);
                let ordered = ordered.max(received);
                let (cluster, is_leader) = if is_traced {
                    (node.cluster().0, node.role() == Role::Leader)
                } else {
                    (0, false)
                };
                let operations = entry.request.operations();
                Some(StageTimes {
                    received,
                    ordered,
                    cluster,
                    index,
                    operations,
                    is_replier,
                    is_traced,
                    is_leader,
                    ..base
                })
            }
            _ => None,
        }
    }

    /// Returns the time at which the entry at `index` was appended to the log, or `None` if that
    /// was in the current loop iteration. Forgets the times of earlier entries.
    #[inline]
    fn ordered(&mut self, index: LogIndex) -> Option<Instant> {
        while self.ends.front()?.0 < index {
            self.ends.pop_front();
        }
        self.ends.front().map(|(_, at)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_the_time_at_which_the_log_reached_it() {
        let mut stopwatch = Stopwatch::new(0);
        for (now, last) in [(10, 2), (15, 2), (20, 5), (30, 3), (40, 4)] {
            stopwatch.note_log(Instant::from_nanos(now), last);
        }
        let times = [1, 2, 3, 4, 5].map(|index| stopwatch.ordered(index).map(Instant::as_nanos));
        assert_eq!(times, [Some(10), Some(10), Some(20), Some(40), None]);
    }

    #[test]
    fn memory_is_bounded_while_nothing_is_executed() {
        let mut stopwatch = Stopwatch::new(0);
        let limit = ENDS_MAX as u64;
        (1..=limit + 1).for_each(|last| stopwatch.note_log(Instant::from_nanos(last), last));
        assert_eq!(stopwatch.ends.len(), ENDS_MAX);
        assert_eq!(
            stopwatch.ordered(limit + 1),
            Some(Instant::from_nanos(limit))
        );
    }
}
