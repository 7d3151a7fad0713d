//! A client treats each operation individually, even within a bundle.
//!
//! - An operation finishes exactly once: by its own deadline, or immediately if it's cancelled.
//! - The client doesn't abandon an operation before that, unless it has lost its key, or has given
//!   up on an earlier ordered write.
//! - No packet carries a finished operation, or a body other than the submitted one.
//! - A bundle holds only reads or only writes, as classified by the application.
//!
//! See docs/internals/protocol/bundles.md.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::client::{Class, Completion, Outcome, Ticket};
use r2p2::wire::{Header, MessageType, Session};

use super::bundled::SessionSeq;
use super::recent::trim_history;
use super::violation::{Result, Violation};
use crate::bundles;

/// One client's operations. Times are on the client's clock.
#[derive(Debug)]
pub struct OwnFate {
    client: usize,
    pending: BTreeMap<Ticket, Submitted>,
    deadlines: BTreeSet<(Instant, Ticket)>,
    /// Session id and seq of each operation that was sent.
    session_seqs: BTreeMap<Ticket, SessionSeq>,
    /// Whether the client's writes are ordered.
    is_ordered: bool,
    /// The writes in this range were outstanding when the client gave up on the one before it.
    doomed: Range<Ticket>,
}

#[derive(Debug)]
struct Submitted {
    class: Class,
    body: Bytes,
    deadline: Instant,
}

impl OwnFate {
    /// Creates a checker for client number `client`.
    pub fn new(client: usize) -> Self {
        Self {
            client,
            pending: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            session_seqs: BTreeMap::new(),
            is_ordered: false,
            doomed: Ticket(0)..Ticket(0),
        }
    }

    /// Whether the application submits all writes as ordered ones.
    pub fn is_ordered(&self) -> bool {
        self.is_ordered
    }

    /// Must be called before the first operation.
    pub fn set_ordered(&mut self) {
        self.is_ordered = true;
    }

    /// Records an operation that the client has accepted.
    pub fn on_submit(&mut self, ticket: Ticket, class: Class, body: Bytes, deadline: Instant) {
        self.pending.insert(
            ticket,
            Submitted {
                class,
                body,
                deadline,
            },
        );
        self.deadlines.insert((deadline, ticket));
    }

    /// Records that the application cancels an operation, which is then overdue.
    pub fn on_cancel(&mut self, ticket: Ticket) {
        if let Some(operation) = self.pending.get_mut(&ticket) {
            self.deadlines.remove(&(operation.deadline, ticket));
            operation.deadline = Instant::ZERO;
            self.deadlines.insert((Instant::ZERO, ticket));
        }
    }

    /// Checks that a completion is for an open operation, and doesn't abandon it early.
    pub fn check_completion(
        &mut self,
        now: Instant,
        completion: &Completion,
        may_have_lost_key: bool,
    ) -> Result {
        let ticket = completion.ticket;
        let Some(&Submitted {
            class, deadline, ..
        }) = self.pending.get(&ticket)
        else {
            return Err(self.violation(format!("completed {ticket:?}, which is not open")));
        };
        let is_chained = self.is_ordered && class == Class::Write;
        let is_doomed = is_chained && self.doomed.contains(&ticket);
        let has_failed = matches!(
            completion.outcome,
            Outcome::Unknown | Outcome::Expired | Outcome::ClusterReplaced
        );
        if is_chained && has_failed && !is_doomed && deadline != Instant::ZERO {
            let newest = self.pending.keys().next_back().unwrap_or(&ticket);
            self.doomed = ticket..Ticket(newest.0 + 1);
        }

        let is_excused = may_have_lost_key || is_doomed;
        if completion.outcome == Outcome::Unknown && now < deadline && !is_excused {
            return Err(self.violation(format!(
                "abandoned {ticket:?} at {now:?}, but it is due at {deadline:?}"
            )));
        }
        Ok(())
    }

    /// Records the completion of an operation.
    pub fn on_completion(&mut self, ticket: Ticket) {
        if let Some(operation) = self.pending.remove(&ticket) {
            self.deadlines.remove(&(operation.deadline, ticket));
        }
    }

    /// Returns whether an operation has been submitted but not completed.
    pub fn is_open(&self, ticket: Ticket) -> bool {
        self.pending.contains_key(&ticket)
    }

    /// Returns an operation's session id and seq, if it was sent in a session.
    pub fn session_seq(&self, ticket: Ticket) -> Option<SessionSeq> {
        self.session_seqs.get(&ticket).copied()
    }

    /// Checks the operations in an outgoing packet.
    pub fn check_sent(
        &mut self,
        packet: &[u8],
        ticket_of: impl Fn(&Header) -> Option<Ticket>,
    ) -> Result {
        let mut first_class = None;
        for (header, payload) in bundles::operations(packet) {
            // Skip pulls and inquiries, which carry an entry index, and session requests and
            // updates.
            let is_transmission = header.kind == MessageType::Request
                && header.first
                && header.extensions.entry_index.is_none();
            let Some(session) = header.extensions.session else {
                continue;
            };
            if !is_transmission || session.client == 0 || session.seq == 0 {
                continue;
            }

            let session_seq = SessionSeq::from(session);
            // The client may have queued a packet before the application cancelled its operation.
            // That packet leaves ahead of the completion, but the client has forgotten its ticket.
            let ticket = ticket_of(&header).or_else(|| self.cancelled());
            let is_current = match ticket {
                Some(ticket) => {
                    // A waiting read may start over with a seq of the window.
                    let was_waiting = |known: &SessionSeq| Session::is_waiting_seq(known.seq);
                    if !Session::is_waiting_seq(session.seq)
                        && self.session_seqs.get(&ticket).is_some_and(was_waiting)
                    {
                        self.session_seqs.remove(&ticket);
                    }
                    *self.session_seqs.entry(ticket).or_insert(session_seq) == session_seq
                }
                None => false,
            };
            trim_history(&mut self.session_seqs);

            let fail = |what| {
                let Session { client, seq, .. } = session;
                Err(self.violation(format!("sent seq {seq} of session {client} {what}")))
            };
            if !is_current {
                return fail("after it had finished");
            }
            let Some(operation) = ticket.and_then(|ticket| self.pending.get(&ticket)) else {
                continue;
            };
            if !operation.body.starts_with(payload) || (header.last && operation.body != payload) {
                return fail("with a different body");
            }

            let bundle_class = *first_class.get_or_insert(operation.class);
            if bundle_class != operation.class {
                return fail("in a bundle that mixes reads and writes");
            }
        }
        Ok(())
    }

    /// Checks that an idle client, whose next timer fires at `at`, doesn't sleep past a deadline.
    pub fn check_idle(&self, at: Instant) -> Result {
        if let Some((deadline, ticket)) = self.deadlines.first()
            && *deadline < at
        {
            return Err(self.violation(format!(
                "would sleep until {at:?}, but {ticket:?} is due at {deadline:?}"
            )));
        }
        Ok(())
    }

    /// Returns the operation that has been cancelled, but has yet to complete.
    fn cancelled(&self) -> Option<Ticket> {
        let &(deadline, ticket) = self.deadlines.first()?;
        (deadline == Instant::ZERO).then_some(ticket)
    }

    fn violation(&self, what: String) -> Violation {
        Violation::FateShared {
            client: self.client,
            what,
        }
    }
}
