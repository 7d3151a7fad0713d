//! Decides at startup which calls a node gives up on. See docs/internals/protocol/hangs.md.
//!
//! A driver records the calls of each run through a [`Beacon`](super::Beacon), in a place that
//! survives the process but not the machine. Only the promises must survive both.

use std::collections::BTreeSet;

use super::{CallId, GivenUp, WINDOW_MAX};
use crate::id::LogIndex;
use crate::storage::Stored;

/// How many calls [`FinishedCalls`] lists one by one. Workers get at most [`WINDOW_MAX`] calls
/// ahead of an unfinished one, so that one is never mistaken for finished.
pub const FINISHED_CALLS_MAX: usize = 2 * WINDOW_MAX;

/// The calls that a node has finished. It may include others too, but leaves none out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FinishedCalls {
    /// Every earlier call counts as finished.
    before: CallId,
    later: BTreeSet<CallId>,
}

impl Default for FinishedCalls {
    fn default() -> Self {
        Self {
            before: CallId { index: 0, call: 0 },
            later: BTreeSet::new(),
        }
    }
}

impl FinishedCalls {
    /// Adds all calls that precede `call`.
    pub fn insert_before(&mut self, call: CallId) {
        self.before = self.before.max(call);
        self.later = self.later.split_off(&self.before);
    }

    /// Adds `call` and all that precede it.
    pub fn insert_through(&mut self, call: CallId) {
        self.insert_before(call);
        if call >= self.before {
            self.later.insert(call);
        }
    }

    /// Adds one call, which may have overtaken earlier ones.
    pub fn insert(&mut self, call: CallId) {
        if call >= self.before {
            self.later.insert(call);
        }
        if self.later.len() > FINISHED_CALLS_MAX {
            self.later.pop_first();
            self.before = *self.later.first().expect("the limit isn't 0");
        }
    }

    /// Whether `call` counts as finished.
    pub fn contains(&self, call: CallId) -> bool {
        call < self.before || self.later.contains(&call)
    }

    /// Returns the arguments of `insert_before` and `insert` that rebuild this set.
    pub fn parts(&self) -> (CallId, impl Iterator<Item = CallId>) {
        (self.before, self.later.iter().copied())
    }
}

/// A node's knowledge of the calls of its earlier runs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CallHistory {
    /// These have no time limit, because the node may have answered them.
    pub finished: FinishedCalls,
    /// Up to this entry, the node may have finished further calls and forgotten it.
    pub forgotten_through: LogIndex,
    /// The calls in which this build has died once. Bounded by the number of threads.
    pub died_in: Vec<CallId>,
}

/// Why a call had not returned when its run ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Interruption {
    /// The node was stopping.
    Stop,
    /// The process died.
    Death,
    /// The call exceeded its time limit.
    Overdue,
}

/// The record of a node's previous run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastRun {
    /// That run's knowledge at its start, plus the calls that it finished.
    pub history: CallHistory,
    /// The writes and callbacks that were still running.
    pub interrupted: Vec<(CallId, Interruption)>,
    /// Whether the starting process has the same build id.
    pub is_same_build: bool,
}

impl CallHistory {
    /// Returns the history for a new run, and the calls that the node has given up on.
    ///
    /// `last_run` is `None` if its record is missing, or the machine has rebooted. `promised` is
    /// this build's previous result, and the new one must be durable before the node starts.
    pub fn start(
        last_run: Option<LastRun>,
        mut promised: Vec<GivenUp>,
        stored: &Stored,
    ) -> (Self, Vec<GivenUp>) {
        let snapshot = stored.snapshot.as_ref().map_or(0, |(info, _)| info.index);
        let LastRun {
            mut history,
            mut interrupted,
            is_same_build,
        } = last_run.unwrap_or_else(|| LastRun {
            history: Self {
                // Only persisted entries are executed.
                forgotten_through: stored.log.last().max(snapshot),
                ..Self::default()
            },
            interrupted: Vec::new(),
            is_same_build: false,
        });

        // The node has stored a hash only after executing everything up to it.
        if let Some((hash, _)) = stored.hashes.iter().next_back() {
            let index = hash.index + 1;
            history.finished.insert_before(CallId { index, call: 0 });
        }

        // Another build may have fixed the bug.
        if !is_same_build {
            interrupted.clear();
            history.died_in.clear();
        }

        let mut died_in = Vec::new();
        for (call, interruption) in interrupted {
            match interruption {
                Interruption::Stop => {}
                Interruption::Death if !history.died_in.contains(&call) => died_in.push(call),
                _ if promised.iter().any(|promise| promise.call == call) => {}
                Interruption::Death | Interruption::Overdue => promised.push(GivenUp {
                    call,
                    may_have_finished: history.may_have_finished(call),
                }),
            }
        }
        // A run that was stopped or killed between calls has proved nothing about the suspects.
        if !died_in.is_empty() {
            history.died_in = died_in;
        }

        promised.retain(|promise| promise.call.index > snapshot);
        promised.sort_by_key(|promise| promise.call);
        (history, promised)
    }

    /// Whether the node may give up on `call` if it is slow.
    pub fn has_time_limit(&self, call: CallId) -> bool {
        !self.finished.contains(call)
    }

    fn may_have_finished(&self, call: CallId) -> bool {
        call.index <= self.forgotten_through || self.finished.contains(call)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::Interruption::{Death, Overdue, Stop};
    use super::*;
    use crate::snapshot::SnapshotInfo;

    #[test]
    fn a_node_gives_up_after_two_deaths_or_one_overdue_call_but_never_after_stops() {
        for (ends, is_given_up) in [
            (&[Death][..], false),
            (&[Death, Death], true),
            (&[Death, Stop, Death], true),
            (&[Stop, Stop, Death], false),
            (&[Overdue], true),
        ] {
            let mut node = Node::new();
            for end in ends {
                node.restart(&[(call(5), *end)]);
            }
            assert_eq!(
                node.promised,
                Vec::from_iter(is_given_up.then_some(droppable(5)))
            );
        }

        let mut node = Node::new();
        node.restart(&[(call(5), Death)]);
        node.restart(&[(CallId { index: 5, call: 1 }, Death)]);
        assert_eq!(node.promised, []);
    }

    /// n1 answers, restarts, and is too slow the second time, or runs out of memory.
    #[test]
    fn a_finished_call_has_no_limit_and_is_never_droppable() {
        let mut node = Node::new();
        node.history.finished.insert_through(call(5));
        node.restart(&[]);
        assert!(!node.history.has_time_limit(call(5)) && node.history.has_time_limit(call(6)));

        node.restart(&[(call(5), Death)]);
        node.restart(&[(call(5), Death)]);
        assert!(node.promised[0].may_have_finished);
    }

    #[test]
    fn after_a_reboot_anything_in_the_log_may_have_finished_but_promises_hold() {
        let mut node = Node::new();
        node.restart(&[(call(5), Overdue)]);
        node.stored.log.extend_to(7, 1);
        (node.history, node.promised) = CallHistory::start(None, node.promised, &node.stored);

        node.restart(&[]);
        node.restart(&[(call(7), Overdue), (call(8), Overdue)]);
        let uncertain = GivenUp {
            may_have_finished: true,
            ..droppable(7)
        };
        assert_eq!(node.promised, [droppable(5), uncertain, droppable(8)]);
    }

    #[test]
    fn another_build_tries_again_but_remembers_what_has_finished() {
        let mut node = Node::new();
        node.history.finished.insert_before(call(5));
        node.restart(&[(call(5), Death)]);
        let last_run = LastRun {
            history: node.history,
            interrupted: vec![(call(5), Death), (call(6), Overdue)],
            is_same_build: false,
        };
        let (history, promised) = CallHistory::start(Some(last_run), Vec::new(), &node.stored);
        assert!(promised.is_empty() && history.died_in.is_empty());
        assert!(!history.has_time_limit(call(4)));
    }

    #[test]
    fn a_promise_ends_with_a_snapshot_of_its_entry() {
        let mut node = Node::new();
        node.restart(&[(call(5), Overdue), (call(6), Overdue)]);
        let info = SnapshotInfo {
            id: 0,
            index: 5,
            term: 1,
            len: 0,
        };
        node.stored.snapshot = Some((info, Bytes::new()));
        node.restart(&[]);
        assert_eq!(node.promised, [droppable(6)]);
    }

    #[test]
    fn an_overtaken_call_is_unfinished_up_to_the_limit() {
        let mut finished = FinishedCalls::default();
        let later = (10..).map(call).take(FINISHED_CALLS_MAX);
        later.clone().for_each(|call| finished.insert(call));
        assert!(!finished.contains(call(9)));

        finished.insert(call(9999));
        assert!(
            later
                .chain([call(9), call(9999)])
                .all(|call| finished.contains(call))
        );
        assert_eq!(finished.later.len(), FINISHED_CALLS_MAX);
    }

    struct Node {
        history: CallHistory,
        promised: Vec<GivenUp>,
        stored: Stored,
    }

    impl Node {
        fn new() -> Self {
            let stored = Stored::default();
            let (history, promised) = CallHistory::start(None, Vec::new(), &stored);
            Self {
                history,
                promised,
                stored,
            }
        }

        fn restart(&mut self, interrupted: &[(CallId, Interruption)]) {
            let last_run = LastRun {
                history: self.history.clone(),
                interrupted: interrupted.to_vec(),
                is_same_build: true,
            };
            (self.history, self.promised) =
                CallHistory::start(Some(last_run), self.promised.clone(), &self.stored);
        }
    }

    fn call(index: LogIndex) -> CallId {
        CallId { index, call: 0 }
    }

    fn droppable(index: LogIndex) -> GivenUp {
        GivenUp {
            call: call(index),
            may_have_finished: false,
        }
    }
}
