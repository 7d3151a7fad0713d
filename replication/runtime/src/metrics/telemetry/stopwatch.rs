//! Timestamps taken on the network thread.

use std::collections::VecDeque;

use hovercraft_core::applier::{Call, Committed, DirectRead, Tag, Work};
use hovercraft_core::consensus::Role;
use hovercraft_core::id::LogIndex;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::node::Node;
use r2p2::Instant;

use super::sampling::is_sampled;

/// Maximum number of appends tracked. Beyond it, new ones are merged into the last.
const APPENDS_MAX: usize = 4096;

/// When an operation was received, ordered and committed. Shared by all operations in a bundle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StageTimes {
    pub(super) received: Instant,
    pub(super) ordered: Instant,
    pub(super) committed: Instant,
    pub(super) cluster: u64,
    /// 0 for a direct read, which has no entry.
    pub(super) index: LogIndex,
    pub(super) operations: u8,
    pub(super) is_replier: bool,
    pub(super) is_traced: bool,
    /// Only set if the operation is traced.
    pub(super) is_leader: bool,
    /// The call that took the longest, since a bundle has several. `None` if none reached the
    /// service, as with a duplicate.
    pub(super) call: Option<Call>,
    pub(super) call_nanos: u64,
}

impl StageTimes {
    /// Returns the times for a read on a view, whose whole duration counts as execution.
    pub(crate) fn of_slow_read(received: Instant) -> Self {
        Self {
            received,
            ordered: received,
            committed: received,
            operations: 1,
            is_replier: true,
            ..Self::default()
        }
    }

    /// Leaves out `count` operations, which are recorded as [slow reads](Self::of_slow_read).
    #[inline]
    pub(crate) fn exclude(&mut self, count: u64) {
        self.operations = self.operations.saturating_sub(count as u8);
    }
}

impl Tag for StageTimes {
    /// Only the last operation is traced, because they all share the log index that identifies a
    /// trace.
    fn of_operation(self, is_last: bool) -> Self {
        Self {
            operations: 1,
            is_traced: self.is_traced && is_last,
            call: None,
            call_nanos: 0,
            ..self
        }
    }
}

#[derive(Debug)]
pub(crate) struct Stopwatch {
    appends: VecDeque<Append>,
    trace_one_in: u64,
}

#[derive(Clone, Copy, Debug)]
struct Append {
    last_index: LogIndex,
    at: Instant,
}

impl Stopwatch {
    pub(crate) fn new(trace_one_in: u64) -> Self {
        Self {
            appends: VecDeque::new(),
            trace_one_in,
        }
    }

    /// Records when the log reached index `last`. Call it each time the core has handled its
    /// inputs.
    pub(crate) fn record_log_end(&mut self, now: Instant, last: LogIndex) {
        // Drop the appends that a new leader has truncated, and make space if the queue is full.
        // The new append inherits the time of the oldest one dropped.
        let mut dropped = None;
        while self
            .appends
            .back()
            .is_some_and(|append| append.last_index > last)
            || self.appends.len() >= APPENDS_MAX
        {
            dropped = self.appends.pop_back();
        }

        if self
            .appends
            .back()
            .is_none_or(|append| append.last_index < last)
        {
            let at = dropped.map_or(now, |append| append.at);
            self.appends.push_back(Append {
                last_index: last,
                at,
            });
        }
    }

    /// Returns the timestamps for `work`, if this node replies to it or traces it.
    #[inline]
    pub(crate) fn stage_times(
        &mut self,
        now: Instant,
        node: &Node,
        work: &Work,
    ) -> Option<StageTimes> {
        let base = StageTimes {
            committed: now,
            operations: 1,
            is_replier: true,
            ..StageTimes::default()
        };

        match *work {
            // The time for which a read is held is no latency.
            Work::Query(DirectRead {
                received,
                wait: None,
                ..
            }) => Some(StageTimes {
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
                let ordered = self.append_time(index).unwrap_or(now);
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
                    .map_or(now, |record| record.arrived_at);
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

    /// Returns when `index` was appended, or `None` if that was in this turn. Forgets earlier
    /// appends.
    #[inline]
    fn append_time(&mut self, index: LogIndex) -> Option<Instant> {
        while self.appends.front()?.last_index < index {
            self.appends.pop_front();
        }
        self.appends.front().map(|append| append.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_the_time_at_which_the_log_reached_it() {
        let mut stopwatch = Stopwatch::new(0);
        for (now, last) in [(10, 2), (15, 2), (20, 5), (30, 3), (40, 4)] {
            stopwatch.record_log_end(Instant::from_nanos(now), last);
        }
        let times =
            [1, 2, 3, 4, 5].map(|index| stopwatch.append_time(index).map(Instant::as_nanos));
        assert_eq!(times, [Some(10), Some(10), Some(20), Some(40), None]);
    }

    #[test]
    fn memory_is_bounded_while_nothing_is_executed() {
        let mut stopwatch = Stopwatch::new(0);
        let limit = APPENDS_MAX as u64;
        for last in 1..=limit + 1 {
            stopwatch.record_log_end(Instant::from_nanos(last), last);
        }
        assert_eq!(stopwatch.appends.len(), APPENDS_MAX);
        assert_eq!(
            stopwatch.append_time(limit + 1),
            Some(Instant::from_nanos(limit))
        );
    }
}
