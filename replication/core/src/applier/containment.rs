//! Tracks the calls of the current entry that fail (docs/internals/protocol/panics.md).
//!
//! If a call panics and is rolled back, the applier continues as if the cluster had dropped it, but
//! sends no replies. At the end of the entry it halts until the log confirms that.

use r2p2::Handle;

use super::beacon::{CallId, GivenUp};
use super::failure::{Failure, Panic};
use super::{Committed, Halt};
use crate::id::LogIndex;
use crate::log::settings::Skip;

#[derive(Debug, Default)]
pub(super) struct Containment {
    /// The calls of this entry that were dropped or have failed so far.
    failed: Skip,
    /// How many callbacks this entry has had.
    callbacks: u32,
    /// The first failure that no verdict covers.
    undecided: Option<Undecided>,
    /// The failed operations. Their replies depend on the verdict, so every replica records them
    /// at the end of the entry.
    refusals: Vec<(Option<Handle>, Committed)>,
    /// The operations whose replies this node sends at the end of the entry.
    unanswered: Vec<Committed>,
    given_up: Vec<GivenUp>,
}

#[derive(Debug)]
struct Undecided {
    position: u8,
    panic: Panic,
    may_have_finished: bool,
}

/// The fate of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    Run,
    /// It counts as failed without running.
    Fail,
    /// A callback that a later tick runs, because a verdict could not name it.
    Defer,
}

impl Containment {
    pub(super) fn give_up(&mut self, calls: Vec<GivenUp>) {
        self.given_up = calls;
    }

    #[inline]
    pub(super) fn begin_entry(&mut self) {
        self.callbacks = 0;
    }

    /// Whether the current entry needs [`halt`](Self::halt) or [`finish`](Self::finish).
    #[inline]
    pub(super) fn has_failures(&self) -> bool {
        self.failed != Skip::default()
    }

    /// Whether the state rests on a failure that the cluster may not share.
    #[inline]
    pub(super) fn is_undecided(&self) -> bool {
        self.undecided.is_some()
    }

    /// Whether later callbacks of this entry must wait for another.
    pub(super) fn defers_callbacks(&self, is_tick: bool) -> bool {
        !self.failed.can_add_callback(self.callbacks, is_tick)
    }

    /// Numbers the entry's next callback.
    pub(super) fn next_callback(
        &mut self,
        index: LogIndex,
        verdict: Skip,
        is_tick: bool,
        panic: impl FnOnce() -> Panic,
    ) -> (CallId, Fate) {
        let call = CallId::callback(index, self.callbacks);
        if self.defers_callbacks(is_tick) {
            return (call, Fate::Defer);
        }
        self.callbacks += 1;

        if verdict.has_callback(call.call, is_tick) || self.note_given_up(call, 0, panic) {
            self.failed = self.failed.with_callback(call.call);
            return (call, Fate::Fail);
        }
        (call, Fate::Run)
    }

    /// Returns whether `call` was given up, which is a failure that the cluster has to decide on.
    pub(super) fn note_given_up(
        &mut self,
        call: CallId,
        position: u8,
        panic: impl FnOnce() -> Panic,
    ) -> bool {
        let Some(&given_up) = self.given_up.iter().find(|it| it.call == call) else {
            return false;
        };
        self.note_panic(position, panic());
        if let Some(undecided) = &mut self.undecided {
            undecided.may_have_finished |= given_up.may_have_finished;
        }
        true
    }

    pub(super) fn note_panic(&mut self, position: u8, panic: Panic) {
        let Some(first) = &mut self.undecided else {
            self.undecided = Some(Undecided {
                position,
                panic,
                may_have_finished: false,
            });
            return;
        };
        // The driver only learns of the first.
        tracing::error!(
            reason = panic.message,
            "another call of the same entry has failed"
        );
        if !panic.has_run {
            first.panic.location = 0;
            first.panic.has_run = false;
        }
    }

    pub(super) fn fail_callback(&mut self, call: CallId) {
        self.failed = self.failed.with_callback(call.call);
    }

    pub(super) fn fail_operation(&mut self, session: Option<Handle>, operation: &Committed) {
        self.failed = self.failed.union(Skip::operation(operation.part.position));
        self.refusals.push((session, operation.clone()));
    }

    pub(super) fn answer_later(&mut self, operation: &Committed) {
        self.unanswered.push(operation.clone());
    }

    /// Describes the undecided failures, with the first one's panic.
    pub(super) fn halt(
        &self,
        index: LogIndex,
        obeyed: Skip,
        is_intact: bool,
        method_byte: impl Fn(&[u8]) -> Option<u8>,
    ) -> Option<(Halt, Panic)> {
        let undecided = self.undecided.as_ref()?;
        let Undecided {
            position, panic, ..
        } = undecided;
        let culprit = self.failed_operation(*position);
        let halt = Halt {
            index,
            position: *position,
            cause: panic.cause,
            failure: Some(Failure {
                calls: self.failed,
                obeyed,
                is_intact,
                location: panic.location,
                is_given_up: !panic.has_run,
                may_have_finished: undecided.may_have_finished,
                culprit: culprit.map(|it| (it.entry.request.key, method_byte(&it.body))),
            }),
        };
        Some((halt, panic.clone()))
    }

    pub(super) fn failed_operation(&self, position: u8) -> Option<&Committed> {
        let mut operations = self.refusals.iter().map(|(_, operation)| operation);
        operations.find(|operation| operation.part.position == position)
    }

    /// Ends the entry. Returns its failed operations, and those that are yet to be answered.
    pub(super) fn finish(&mut self) -> (Vec<(Option<Handle>, Committed)>, Vec<Committed>) {
        self.failed = Skip::default();
        self.callbacks = 0;
        self.undecided = None;
        (
            std::mem::take(&mut self.refusals),
            std::mem::take(&mut self.unanswered),
        )
    }
}
