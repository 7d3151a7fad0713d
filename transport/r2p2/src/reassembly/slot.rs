//! One incomplete message.

use std::collections::BTreeMap;

use super::Reject;
use crate::message::MessageHead;
use crate::wire::{Header, MessageType};
use crate::{Address, Instant};

/// Identifies a message whose packets are being reassembled. The 16-bit request id (`rid`) alone is
/// not enough for that (docs/internals/protocol/wire.md#multi-packet-messages).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Key {
    pub(super) from: Address,
    kind: MessageType,
    rid: u16,
    /// Session id and sequence number of the operation; `None` without a session.
    session: Option<(u64, u64)>,
    entry_index: Option<u64>,
    /// Id of the credential with which the sender has authenticated, or 0 if it has none. It helps
    /// to identify the message, so that a client with another credential cannot add packets to it.
    pub(super) client_key: u32,
}

impl Key {
    pub(super) fn new(from: Address, header: &Header) -> Self {
        let session = header
            .extensions
            .session
            .map(|session| (session.client, session.seq));
        let entry_index = header.extensions.entry_index;
        let client_key = header.extensions.key.map_or(0, |key| key.number);
        Self {
            from,
            kind: header.kind,
            rid: header.rid,
            session,
            entry_index,
            client_key,
        }
    }

    /// Returns whether the message with this key belongs to no client session. The sender of such a
    /// message may soon reuse the request id, so a different message can arrive with an equal key.
    pub(super) const fn is_plain(&self) -> bool {
        self.session.is_none()
    }
}

/// Memory overhead in bytes of each incomplete message, which counts towards the reassembler's
/// `bytes_max` in addition to the packets. It covers the message's slot and its entries in three
/// trees.
pub(super) const SLOT_COST: usize = 640;
/// Memory overhead in bytes that is charged for each packet waiting for reassembly, in addition to
/// the length of its body.
pub(super) const WAITING_COST: usize = 64;
const _: () = assert!(size_of::<Slot>() + 3 * size_of::<Key>() <= SLOT_COST);

/// The reassembly state of one message of which only some packets have arrived.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) key: Key,
    /// Arrival time of the first packet received, whatever its index.
    pub(super) started: Instant,
    /// Time from which the message's age counts for expiry. It is reset while its missing packets
    /// are being requested.
    pub(super) renewed: Instant,
    /// Header fields, known once packet 0 has arrived.
    head: Option<MessageHead>,
    first_len: usize,
    /// Number of packets in the message, known once its first or last packet has arrived. It can be
    /// 65 536, which is too large for the count field in the first packet's header.
    total: Option<u32>,
    /// Lower bound on the number of packets in the message. Each received packet that is not marked
    /// as the last proves that at least one more follows it.
    total_least: u32,
    /// Body length that all packets of the message share, except the first and the last.
    later_len: Option<usize>,
    last_len: Option<usize>,
    /// The message body as far as it has arrived without gaps: the payloads of the packets before
    /// packet number `next`, concatenated.
    assembled: Vec<u8>,
    next: u32,
    /// Bodies of the packets that arrived out of order, by index. They wait for the missing packet
    /// `next`.
    waiting: BTreeMap<u32, Box<[u8]>>,
    waiting_bytes: usize,
    /// The message was refused for its length. The slot stores no data and refuses further packets.
    pub(super) too_long: bool,
}

/// View of which packets of an incomplete message have arrived.
#[derive(Clone, Copy)]
pub(crate) struct Arrived<'a> {
    /// Index of the message's first packet that has not arrived.
    next: u32,
    later: &'a BTreeMap<u32, Box<[u8]>>,
    /// Total number of packets in the message, or a lower bound on it while the total is unknown.
    known: u32,
}

impl<'a> Arrived<'a> {
    pub(crate) fn contains(self, packet: u16) -> bool {
        u32::from(packet) < self.next || self.later.contains_key(&packet.into())
    }

    /// Returns the packets from number `first` on that are known to exist and have not arrived.
    pub(crate) fn missing(self, first: u16) -> impl Iterator<Item = u16> + use<'a> {
        (self.next.max(first.into())..self.known)
            .map(|packet| packet as u16)
            .filter(move |packet| !self.contains(*packet))
    }
}

/// The header and body of one packet, as passed to the reassembly of its message.
#[derive(Clone, Copy)]
pub(super) struct Piece<'a> {
    pub(super) header: &'a Header,
    pub(super) body: &'a [u8],
}

impl Piece<'_> {
    fn index(&self) -> u32 {
        if self.header.first {
            0
        } else {
            self.header.order.into()
        }
    }

    fn total(&self) -> Option<u32> {
        if self.header.first {
            Some(self.header.order.into())
        } else if self.header.last {
            Some(u32::from(self.header.order) + 1)
        } else {
            None
        }
    }
}

impl Slot {
    pub(super) const fn new(key: Key, started: Instant) -> Self {
        Self {
            key,
            started,
            renewed: started,
            head: None,
            first_len: 0,
            total: None,
            total_least: 0,
            later_len: None,
            last_len: None,
            assembled: Vec::new(),
            next: 0,
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            too_long: false,
        }
    }

    /// Returns whether `piece`, a first packet of a message, is a duplicate of the first packet
    /// that this incomplete message already has.
    pub(super) fn has_same_first(&self, piece: Piece<'_>) -> bool {
        self.head
            .is_some_and(|head| head.extensions.digest == piece.header.extensions.digest)
            && self.total == piece.total()
            && self.first_len == piece.body.len()
            && self.assembled.get(..self.first_len) == Some(piece.body)
    }

    pub(super) const fn has_first(&self) -> bool {
        self.head.is_some()
    }

    pub(super) fn has(&self, piece: Piece<'_>) -> bool {
        let index = piece.index();
        index < self.next || self.waiting.contains_key(&index)
    }

    pub(super) fn arrived(&self) -> Arrived<'_> {
        Arrived {
            next: self.next,
            later: &self.waiting,
            known: self.total.unwrap_or(self.total_least),
        }
    }

    /// Checks whether the packet is consistent with the packets received before.
    pub(super) fn check(&self, piece: Piece<'_>) -> Result<(), Reject> {
        let index = piece.index();
        if let Some(stated) = piece.total() {
            let known = self.total.unwrap_or(self.total_least);
            let agrees = if self.total.is_some() {
                stated == known
            } else {
                stated >= known
            };
            if !agrees {
                return Err(Reject::TotalMismatch { stated, known });
            }
        } else if let Some(total) = self.total {
            if index >= total {
                return Err(Reject::IndexBeyondTotal {
                    index: piece.header.order,
                    total,
                });
            }
            if index == total - 1 {
                // The packet with this index must have the flag for the last packet.
                return Err(Reject::TotalMismatch {
                    stated: total + 1,
                    known: total,
                });
            }
        }
        if piece.header.first {
            return Ok(());
        }
        let len = piece.body.len();
        if piece.header.last {
            if let Some(others) = self.later_len.filter(|others| len > *others) {
                return Err(Reject::LengthMismatch { len, others });
            }
        } else {
            if let Some(others) = self.later_len.filter(|others| len != *others) {
                return Err(Reject::LengthMismatch { len, others });
            }
            if let Some(others) = self.last_len.filter(|last| len < *last) {
                return Err(Reject::LengthMismatch { len, others });
            }
        }
        Ok(())
    }

    /// Records the facts that the packet states about the message. The caller has
    /// [checked](Self::check) the packet. Returns a lower bound on the length of the message in
    /// bytes.
    pub(super) fn note(&mut self, piece: Piece<'_>) -> usize {
        let len = piece.body.len();
        self.total = self.total.or(piece.total());
        if !piece.header.last {
            self.total_least = self.total_least.max(piece.index() + 2);
        }
        if piece.header.first {
            let Header {
                kind,
                policy,
                rid,
                extensions,
                ..
            } = *piece.header;
            self.head = Some(MessageHead {
                kind,
                policy,
                rid,
                extensions,
            });
            self.first_len = len;
        } else if piece.header.last {
            self.last_len = Some(len);
        } else {
            self.later_len = Some(len);
        }
        // Number of packets between the first and the last.
        let between = self.total.unwrap_or(self.total_least).saturating_sub(2);
        let later = self.later_len.unwrap_or(0).saturating_mul(between as usize);
        later
            .saturating_add(self.first_len)
            .saturating_add(self.last_len.unwrap_or(0))
    }

    /// Updates the client's first unacknowledged sequence number in the stored header of this
    /// incomplete message, if `header` has a higher one. That can happen in a retransmission
    /// (docs/internals/protocol/sessions.md).
    pub(super) fn advance_first_unacked(&mut self, header: &Header) {
        if let (Some(head), Some(new)) = (&mut self.head, header.extensions.session)
            && let Some(session) = &mut head.extensions.session
        {
            session.first_unacked = session.first_unacked.max(new.first_unacked);
        }
    }

    /// Returns the bytes that this partly received message counts towards the reassembler's memory
    /// limit `bytes_max`.
    pub(super) fn charge(&self) -> usize {
        SLOT_COST
            + self.assembled.capacity()
            + self.waiting_bytes
            + self.waiting.len() * WAITING_COST
    }

    /// Returns an upper bound on the memory that this incomplete message would take with the packet
    /// `piece`: its [`charge`](Self::charge) after [`insert`](Self::insert).
    pub(super) fn charge_with(&self, piece: Piece<'_>, message_max: usize) -> usize {
        if piece.index() == self.next {
            // Stored packets that follow this one move to `assembled`. They count twice here,
            // because both copies exist during the move.
            let len = self.assembled.len() + piece.body.len() + self.waiting_bytes;
            self.charge() - self.assembled.capacity() + self.capacity_for(len, message_max)
        } else {
            self.charge() + piece.body.len() + WAITING_COST
        }
    }

    /// Returns the capacity that the reassembly buffer `assembled` needs for `len` bytes. The
    /// capacity doubles, so that each byte is moved a constant number of times, but does not exceed
    /// the length limit of a message.
    fn capacity_for(&self, len: usize, message_max: usize) -> usize {
        let capacity = self.assembled.capacity();
        if len <= capacity {
            capacity
        } else {
            len.max((2 * capacity).min(message_max))
        }
    }

    /// Adds a packet to the message that is being reassembled. The message must not
    /// [have](Self::has) that packet yet.
    pub(super) fn insert(&mut self, piece: Piece<'_>, message_max: usize) {
        let index = piece.index();
        if index != self.next {
            self.waiting_bytes += piece.body.len();
            self.waiting.insert(index, piece.body.into());
            return;
        }
        // Reserves space for all stored packets too, so that one packet causes at most one
        // allocation.
        let len = self.assembled.len();
        let capacity = self.capacity_for(len + piece.body.len() + self.waiting_bytes, message_max);
        self.assembled.reserve_exact(capacity - len);
        self.append(piece.body);
        while let Some(entry) = self.waiting.first_entry()
            && *entry.key() == self.next
        {
            let body = entry.remove();
            self.waiting_bytes -= body.len();
            self.append(&body);
        }
    }

    fn append(&mut self, body: &[u8]) {
        self.assembled.extend_from_slice(body);
        self.next += 1;
    }

    /// Marks the message as too long, and frees its buffered packets. Its reassembly record stays,
    /// so that further packets of the message are recognised.
    pub(super) fn refuse_rest(&mut self) {
        self.too_long = true;
        self.assembled = Vec::new();
        self.waiting = BTreeMap::new();
        self.waiting_bytes = 0;
    }

    /// Returns whether the packets in `waiting` all come after a missing packet, and their total
    /// length equals `waiting_bytes`.
    pub(super) fn is_consistent(&self) -> bool {
        self.waiting
            .first_key_value()
            .is_none_or(|(index, _)| *index > self.next)
            && self.waiting.values().map(|body| body.len()).sum::<usize>() == self.waiting_bytes
    }

    /// Returns head and body once all packets have arrived.
    pub(super) fn complete(&mut self) -> Option<(MessageHead, Vec<u8>)> {
        if self.total != Some(self.next) {
            return None;
        }
        let mut body = std::mem::take(&mut self.assembled);
        // Callers keep bodies for a long time, so unused capacity is returned.
        body.shrink_to_fit();
        Some((self.head?, body))
    }
}
