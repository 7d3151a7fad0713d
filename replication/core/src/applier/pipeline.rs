//! Requests that a service begins early, before the preceding entries are applied: [`Pipeline`]
//! (docs/internals/protocol/normal-case.md#apply-and-reply).

use r2p2::wire::Session;

use super::health::Health;
use super::replicated::Replicated;
use super::{Committed, Work};
use crate::id::NodeId;
use crate::log::entry::EntryKind;
use crate::session::excludes;

/// Decides how many requests a service may [begin](crate::StateMachine::begin) early, before the
/// preceding log entries are applied.
///
/// Beginning early changes no replicated state. Session checks, cached replies, messages to clients
/// and the applied index still advance entry by entry. So they do not depend on how many entries a
/// replica has seen at once.
///
/// A request that has begun cannot be undone. The pipeline therefore stops at the first request
/// that the client's session might refuse, or before which a timer or a callback might run.
#[derive(Debug)]
pub(super) struct Pipeline {
    me: NodeId,
    /// Maximum number of requests that the service may have begun but not completed: the service's
    /// `IN_FLIGHT_MAX`. The value 0 turns pipelining off, so that a request begins only after all
    /// earlier log entries are applied.
    depth: usize,
    /// [Serial number](Replicated::number) of the last operation that [`fill`](Self::fill) has
    /// started early, before the preceding operations were applied. An operation that `fill` has
    /// skipped because another node executes it also counts.
    begun: u64,
}

impl Pipeline {
    pub(super) fn new(me: NodeId, depth: usize) -> Self {
        Self {
            me,
            depth,
            begun: 0,
        }
    }

    /// Whether the service ever begins a request before the preceding log entries are applied.
    #[inline]
    pub(super) fn is_used(&self) -> bool {
        self.depth > 0
    }

    /// Whether the service can begin further requests early, before the preceding entries are
    /// applied. This requires that the service supports early starts, and that all requests begun
    /// so far are executed. `executed` is the serial number of the last executed operation.
    #[inline]
    pub(super) fn wants_requests(&self, executed: u64) -> bool {
        self.is_used() && self.begun <= executed
    }

    /// Forgets the requests that the service has begun to execute ahead of their turn. Called when
    /// the service has been reset to its initial state.
    pub(super) fn reset(&mut self) {
        self.begun = 0;
    }

    /// Checks that the service has started at most `IN_FLIGHT_MAX` requests that it has not
    /// completed. `executed` is the serial number of the last completed operation. The error names
    /// the violated invariant.
    pub(super) fn check(&self, executed: u64) -> Result<(), String> {
        let fits = self.begun <= executed + self.depth as u64;
        invariant!(
            fits,
            "at most IN_FLIGHT_MAX requests have begun and are not complete"
        );
        Ok(())
    }

    /// Lets the service begin the next few requests early, before the preceding log entries have
    /// been applied. `upcoming` is the queue of work that waits for execution.
    pub(super) fn fill(
        &mut self,
        upcoming: &mut dyn Iterator<Item = &Work>,
        replicated: &mut Replicated,
        health: &Health,
    ) {
        let due = replicated.next_due();
        let mut time = replicated.sessions().time();
        let mut earlier: Vec<Session> = Vec::new();
        let entries = upcoming.map_while(|work| {
            if let Work::Apply(entry) = work {
                Some(entry)
            } else {
                None
            }
        });
        for (operation, number) in entries
            .flat_map(Committed::split)
            .take(self.depth)
            .zip(replicated.number() + 1..)
        {
            let Committed {
                index,
                ref entry,
                ref body,
                replayed,
                ..
            } = operation;
            time = time.max(entry.time);
            if entry.kind != EntryKind::Request
                || entry.is_refused()
                || health.skips(index)
                || time >= due
            {
                return;
            }
            if let Some(session) = entry.request.session {
                let is_excluded =
                    earlier.iter().any(|other| excludes(other, &session)) && !mutated!(CopiesBegun);
                if is_excluded
                    || !replicated
                        .sessions()
                        .would_admit(session, entry.request.key)
                {
                    return;
                }
                earlier.push(session);
            }
            let is_executed_here = !entry.read_only || (entry.replier == self.me && !replayed);
            if is_executed_here && !replicated.begin(number, time, entry, body) {
                return;
            }
            self.begun = number;
        }
    }
}
