//! Table of the outstanding operations by ticket.

use std::time::Duration;

use bytes::Bytes;

use super::outcome::{Kind, Ticket};
use crate::wire::{Digest, Extensions};
use crate::{Address, Instant};

/// Limit on the number of operations that exist at the same time.
pub(super) const SLOTS_MAX: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 20;

/// An operation, admin request or session request that waits for an answer.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) role: Role,
    pub(super) kind: Kind,
    pub(super) body: Bytes,
    pub(super) submitted: Instant,
    pub(super) give_up: Instant,
    /// Time at which its timer fires. The timer set has an entry with exactly this time.
    pub(super) wake: Option<Instant>,
    /// Rid of the operation. Undefined while it is held.
    pub(super) rid: u16,
    /// Digest of the body, computed for the first multi-packet copy.
    pub(super) digest: Option<Digest>,
    /// Time at which the first copy was sent.
    pub(super) first_sent: Instant,
    /// Number of copies sent.
    pub(super) attempts: u32,
    /// Number of timeouts without an answer.
    pub(super) timeouts: u32,
    /// Whether its first copy went to each node, beside the group.
    pub(super) to_each: bool,
    /// Current retransmission timeout, without jitter.
    pub(super) wait: Duration,
    /// Destination of the latest copy.
    pub(super) path: Path,
    /// The operation timed out or got a NOT LEADER reply, so further copies go to the group.
    pub(super) to_group: bool,
    /// Whether a copy was sent as a direct read.
    pub(super) was_direct: bool,
    /// A DROP or NOT LEADER reply arrived after the latest copy. The timer then means a retry, not
    /// a missing answer.
    pub(super) backing_off: bool,
}

/// Kind and state of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Not sent yet. The operation has neither rid nor seq.
    Held,
    /// Request for a session. It has no completion.
    Open { nonce: u64 },
    /// Update of a session. It has no completion. `number` tells it from the other updates.
    Update { client: u64, number: u32, acknowledged: u64, closes: bool },
    /// In flight within a session.
    Session { client: u64, seq: u64 },
    /// In flight without a session. `handshake`: the first packet waits for an ACK.
    Plain { nonce: Option<u64>, handshake: bool },
    /// Admin request to a single node. The node repeats the nonce in place of an entry index.
    Admin { node: Address, nonce: u64 },
}

impl Role {
    /// Returns the nonce of a request that has no session.
    pub(super) const fn nonce(self) -> Option<u64> {
        match self {
            Self::Plain { nonce, .. } => nonce,
            Self::Admin { nonce, .. } => Some(nonce),
            Self::Held | Self::Open { .. } | Self::Update { .. } | Self::Session { .. } => None,
        }
    }

    /// Returns whether a packet with these extensions names this request. The rid does not: it
    /// recurs, so an attacker can have recorded an answer for each rid.
    #[inline]
    pub(super) fn is_named_in(self, answer: &Extensions) -> bool {
        let Some(session) = answer.session else {
            return match self {
                Self::Plain { nonce: None, .. } => true,
                Self::Plain { .. } if mutated!(NoncesIgnored) => true,
                _ => self.nonce().is_some_and(|nonce| answer.entry_index == Some(nonce)),
            };
        };
        match self {
            Self::Open { nonce } => session.seq == nonce,
            Self::Session { client, seq } => (session.client, session.seq) == (client, seq),
            Self::Update { client, number, .. } => {
                (session.client, session.seq) == (client, 0)
                    && (session.first_unacked == u64::from(number) || mutated!(UpdateNumbersIgnored))
            }
            Self::Held | Self::Plain { .. } | Self::Admin { .. } => false,
        }
    }
}

/// Destination of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Path {
    /// Only the node that sent the latest answer.
    Sticky(Address),
    /// Only this node, as a direct read.
    Reader(Address),
    /// The group and possibly a single node, or the node of an admin request.
    Full,
}

impl Operation {
    pub(super) fn new(role: Role, kind: Kind, body: Bytes, now: Instant, give_up: Instant) -> Self {
        Self {
            role,
            kind,
            body,
            submitted: now,
            give_up,
            wake: None,
            rid: 0,
            digest: None,
            first_sent: now,
            attempts: 0,
            timeouts: 0,
            to_each: false,
            wait: Duration::ZERO,
            path: Path::Full,
            to_group: false,
            was_direct: false,
            backing_off: false,
        }
    }
}

/// Slab of operations. A ticket has a serial number in its high bits and the index of a slot in its
/// low bits. Serial numbers are never reused, so tickets are ordered by submission.
#[derive(Debug, Default)]
pub(super) struct Operations {
    slots: Vec<Slot>,
    vacant: Vec<u32>,
    serial: u64,
}

#[derive(Debug)]
struct Slot {
    ticket: Ticket,
    operation: Option<Operation>,
}

impl Operations {
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.vacant.len()
    }

    /// Stores an operation and returns its ticket. The limits in the configuration keep the number
    /// of operations below [`SLOTS_MAX`].
    pub(super) fn insert(&mut self, operation: Operation) -> Ticket {
        self.serial += 1;
        let slot = self.vacant.pop().unwrap_or(self.slots.len() as u32);
        debug_assert!((slot as usize) < SLOTS_MAX);
        let ticket = Ticket(self.serial << SLOT_BITS | u64::from(slot));
        let filled = Slot { ticket, operation: Some(operation) };
        match self.slots.get_mut(slot as usize) {
            Some(slot) => *slot = filled,
            None => self.slots.push(filled),
        }
        ticket
    }

    pub(super) fn find(&self, ticket: Ticket) -> Option<&Operation> {
        let slot = self.slots.get(slot_of(ticket)).filter(|slot| slot.ticket == ticket)?;
        slot.operation.as_ref()
    }

    pub(super) fn find_mut(&mut self, ticket: Ticket) -> Option<&mut Operation> {
        let slot = self.slots.get_mut(slot_of(ticket)).filter(|slot| slot.ticket == ticket)?;
        slot.operation.as_mut()
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Operation> {
        let slot = self.slots.get_mut(slot_of(ticket)).filter(|slot| slot.ticket == ticket)?;
        let operation = slot.operation.take()?;
        self.vacant.push(slot_of(ticket) as u32);
        Some(operation)
    }
}

impl Ticket {
    /// Returns the serial number, counted from 1.
    pub(super) const fn serial(self) -> u64 {
        self.0 >> SLOT_BITS
    }
}

const fn slot_of(ticket: Ticket) -> usize {
    (ticket.0 as usize) & (SLOTS_MAX - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(rid: u16) -> Operation {
        Operation { rid, ..Operation::new(Role::Held, Kind::Read, Bytes::new(), Instant::ZERO, Instant::FAR_FUTURE) }
    }

    #[test]
    fn an_old_ticket_does_not_match_a_reused_slot() {
        let mut operations = Operations::default();
        let first = operations.insert(operation(1));
        let second = operations.insert(operation(2));
        assert!(first < second);
        assert_eq!(operations.remove(first).map(|operation| operation.rid), Some(1));
        assert!(operations.remove(first).is_none());
        let third = operations.insert(operation(3));
        assert!(second < third);
        assert!(operations.find(first).is_none());
        assert!(operations.find_mut(first).is_none());
        assert_eq!(operations.find(third).map(|operation| operation.rid), Some(3));
        assert_eq!(operations.len(), 2);
    }

    #[test]
    fn unknown_tickets_match_no_operation() {
        let mut operations = Operations::default();
        assert!(operations.find(Ticket(0)).is_none());
        assert!(operations.remove(Ticket(u64::MAX)).is_none());
    }
}
