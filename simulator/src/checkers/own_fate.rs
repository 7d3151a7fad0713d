//! Checks that a client treats each operation individually, even when it bundles several into one
//! request (docs/internals/protocol/bundles.md).
//!
//! - An operation ends by its own deadline.
//! - No packet has an operation that has ended, or a body other than the submitted one.
//! - A bundle has only reads or only writes, as the application has classified them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use r2p2::Instant;
use r2p2::client::{Class, Ticket};
use r2p2::wire::{Header, MessageType};

use super::recent::bound;
use super::violation::{Result, Violation};
use crate::bundles;

/// The operations of one client. All times are those of its clock.
#[derive(Debug)]
pub struct OwnFate {
    client: usize,
    open: BTreeMap<Ticket, (Class, Bytes, Instant)>,
    deadlines: BTreeSet<(Instant, Ticket)>,
    /// Session id and seq of each operation that was sent.
    names: BTreeMap<Ticket, (u64, u64)>,
}

impl OwnFate {
    /// Creates the checker for the client with this number.
    pub fn new(client: usize) -> Self {
        Self {
            client,
            open: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            names: BTreeMap::new(),
        }
    }

    /// Records an operation that the client has accepted.
    pub fn submitted(&mut self, ticket: Ticket, class: Class, body: Bytes, deadline: Instant) {
        self.open.insert(ticket, (class, body, deadline));
        self.deadlines.insert((deadline, ticket));
    }

    /// Records the completion of an operation.
    pub fn ended(&mut self, ticket: Ticket) {
        if let Some((.., deadline)) = self.open.remove(&ticket) {
            self.deadlines.remove(&(deadline, ticket));
        }
    }

    /// Returns whether the application has submitted this operation, and has no completion for it.
    pub fn is_open(&self, ticket: Ticket) -> bool {
        self.open.contains_key(&ticket)
    }

    /// Returns session id and seq of an operation, if it was sent in a session.
    pub fn name(&self, ticket: Ticket) -> Option<(u64, u64)> {
        self.names.get(&ticket).copied()
    }

    /// Checks a packet that the client sends. `ticket_of` returns the operation that a header
    /// names.
    ///
    /// # Errors
    /// The packet has an operation that has ended or whose body has changed, or it mixes reads and
    /// writes.
    pub fn sends(
        &mut self,
        packet: &[u8],
        ticket_of: impl Fn(&Header) -> Option<Ticket>,
    ) -> Result {
        let mut first_kind = None;
        for (header, payload) in bundles::operations(packet) {
            // Pulls and inquiries have an entry index.
            let is_copy = header.kind == MessageType::Request
                && header.first
                && header.extensions.entry_index.is_none();
            let session = header
                .extensions
                .session
                .filter(|of| is_copy && of.client != 0 && of.seq != 0);
            let Some(name @ (session, seq)) = session.map(|of| (of.client, of.seq)) else {
                continue;
            };
            let ticket = ticket_of(&header)
                .filter(|ticket| *self.names.entry(*ticket).or_insert(name) == name);
            bound(&mut self.names);
            let what = match ticket.map(|ticket| self.open.get(&ticket)) {
                None => "after its end",
                Some(Some((_, body, _)))
                    if !body.starts_with(payload) || header.last && body != payload =>
                {
                    "with another body"
                }
                Some(Some((class, ..))) if first_kind.get_or_insert(*class) != class => {
                    "with operations of the other class"
                }
                Some(_) => continue,
            };
            return Err(self.violation(format!("sends seq {seq} of session {session} {what}")));
        }
        Ok(())
    }

    /// Checks a client that has no more outputs, and whose next timer fires at `at`.
    ///
    /// # Errors
    /// The deadline of an operation is before `at`.
    pub fn waits(&self, at: Instant) -> Result {
        let Some((deadline, ticket)) = self
            .deadlines
            .first()
            .filter(|(deadline, _)| *deadline < at)
        else {
            return Ok(());
        };
        Err(self.violation(format!(
            "waits until {at:?}, but the deadline of {ticket:?} is {deadline:?}"
        )))
    }

    fn violation(&self, what: String) -> Violation {
        Violation::FateShared {
            client: self.client,
            what,
        }
    }
}
