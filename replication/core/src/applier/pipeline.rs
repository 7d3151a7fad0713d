use r2p2::wire::Session;

use super::health::Health;
use super::replicated::Replicated;
use super::{Committed, Work};
use crate::id::NodeId;
use crate::log::entry::EntryKind;
use crate::session::excludes;

/// Lets the service [begin](crate::StateMachine::begin) requests before earlier entries are
/// applied.
///
/// Sessions, cached replies and events still advance entry by entry, so they don't depend on how a
/// replica batches the log.
#[derive(Debug)]
pub(super) struct Pipeline {
    me: NodeId,
    /// The service's `IN_FLIGHT_MAX`; 0 disables pipelining.
    depth: usize,
    /// [Number](Replicated::last_number) of the last operation begun, or passed over as another
    /// node's read.
    last_begun: u64,
}

impl Pipeline {
    pub(super) fn new(me: NodeId, depth: usize) -> Self {
        Self {
            me,
            depth,
            last_begun: 0,
        }
    }

    #[inline]
    pub(super) fn is_enabled(&self) -> bool {
        self.depth > 0
    }

    #[inline]
    pub(super) fn needs_refill(&self, executed: u64) -> bool {
        self.is_enabled() && self.last_begun <= executed
    }

    /// Whether the service has begun an operation after number `executed`.
    #[inline]
    pub(super) fn is_ahead(&self, executed: u64) -> bool {
        self.last_begun > executed
    }

    pub(super) fn reset(&mut self) {
        self.last_begun = 0;
    }

    pub(super) fn check(&self, executed: u64) -> Result<(), String> {
        let is_within_depth = self.last_begun <= executed + self.depth as u64;
        invariant!(
            is_within_depth,
            "at most IN_FLIGHT_MAX requests have begun and are not complete"
        );
        Ok(())
    }

    /// Lets the service begin as many `upcoming` requests as possible.
    ///
    /// A begun request can't be undone, so this stops at the first one that its session might
    /// refuse, or that a session's expiry might precede.
    pub(super) fn fill(
        &mut self,
        upcoming: &mut dyn Iterator<Item = &Work>,
        replicated: &mut Replicated,
        health: &Health,
    ) {
        let next_expiry = replicated.next_expiry();
        let mut time = replicated.sessions().time();
        let mut begun_sessions: Vec<Session> = Vec::new();
        let mut begun_writes: Vec<(u64, Option<u64>)> = Vec::new();
        // Other work, such as a direct read or a snapshot, has to see the state of its place in the
        // queue, so nothing after it may begin.
        let entries = upcoming.map_while(|work| match work {
            Work::Apply(entry) => Some(entry),
            _ => None,
        });
        let operations = entries.flat_map(Committed::split).take(self.depth);

        for (operation, number) in operations.zip(replicated.last_number() + 1..) {
            let Committed {
                index,
                ref entry,
                ref body,
                replayed,
                ..
            } = operation;

            time = time.max(entry.time);
            let is_executable = entry.kind == EntryKind::Request
                && !entry.is_refused()
                && !health.has_omissions(index);
            if !is_executable || time >= next_expiry {
                return;
            }

            if let Some(session) = entry.request.session {
                // The session table doesn't know about begun requests yet. If a write and its
                // retransmission are both queued, it would admit both.
                let is_excluded = begun_sessions
                    .iter()
                    .any(|earlier| excludes(earlier, &session))
                    && !mutated!(CopiesBegun);
                let sessions = replicated.sessions();
                let is_in_order = sessions.is_in_order(entry)
                    || begun_writes.contains(&(session.client, entry.predecessor()));
                if is_excluded || !is_in_order || !sessions.would_admit(session, entry.request.key)
                {
                    return;
                }
                begun_sessions.push(session);
                if !entry.read_only {
                    begun_writes.push((session.client, Some(session.seq)));
                }
            }

            let is_executed_here = !entry.read_only || (entry.replier == self.me && !replayed);
            if is_executed_here && !replicated.begin_pipelined(number, time, entry, body) {
                return;
            }
            self.last_begun = number;
        }
    }
}
