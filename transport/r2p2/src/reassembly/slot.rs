use std::collections::BTreeMap;

use super::Reject;
use crate::message::MessageHead;
use crate::wire::{Header, MessageType};
use crate::{Address, Instant};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Key {
    pub(super) from: Address,
    kind: MessageType,
    rid: u16,
    session: Option<Operation>,
    entry_index: Option<u64>,
    /// Keeps other clients from injecting packets into the message. 0 if unauthenticated.
    pub(super) client_key: u64,
    /// A client's key of an earlier epoch may be revoked, so it must not contribute packets either.
    key_epoch: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Operation {
    client: u64,
    seq: u64,
}

impl Key {
    pub(super) fn new(from: Address, header: &Header) -> Self {
        let session = header.extensions.session.map(|session| Operation {
            client: session.client,
            seq: session.seq,
        });
        let entry_index = header.extensions.entry_index;
        let client_key = header.extensions.key.map_or(0, |key| key.number);
        Self {
            from,
            kind: header.kind,
            rid: header.rid,
            session,
            entry_index,
            client_key,
            key_epoch: header.extensions.key.map_or(0, |key| key.epoch),
        }
    }

    pub(super) const fn is_sessionless(&self) -> bool {
        self.session.is_none()
    }
}

/// Bytes charged per message for its slot and three tree entries.
pub(super) const SLOT_COST: usize = 640;
pub(super) const OUT_OF_ORDER_COST: usize = 64;
const _: () = assert!(size_of::<Slot>() + 3 * size_of::<Key>() <= SLOT_COST);

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) key: Key,
    pub(super) started_at: Instant,
    pub(super) renewed_at: Instant,
    head: Option<MessageHead>,
    first_len: usize,
    /// Packet count, known from the first or last packet. The last can imply 65,536, hence `u32`.
    total: Option<u32>,
    total_min: u32,
    middle_len: Option<usize>,
    last_len: Option<usize>,
    /// Concatenated bodies of packets `0..next_index`.
    assembled: Vec<u8>,
    next_index: u32,
    out_of_order: BTreeMap<u32, Box<[u8]>>,
    out_of_order_bytes: usize,
    /// The data was discarded, and further packets are rejected.
    pub(super) is_too_long: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct ReceivedPackets<'a> {
    first_missing: u32,
    out_of_order: &'a BTreeMap<u32, Box<[u8]>>,
    total_min: u32,
}

impl<'a> ReceivedPackets<'a> {
    pub(crate) fn contains(self, packet: u16) -> bool {
        u32::from(packet) < self.first_missing || self.out_of_order.contains_key(&packet.into())
    }

    /// Returns the indexes from `first` on that are known to exist but haven't arrived.
    pub(crate) fn missing(self, first: u16) -> impl Iterator<Item = u16> + use<'a> {
        (self.first_missing.max(first.into())..self.total_min)
            .map(|packet| packet as u16)
            .filter(move |packet| !self.contains(*packet))
    }
}

#[derive(Clone, Copy)]
pub(super) struct Fragment<'a> {
    pub(super) header: &'a Header,
    pub(super) body: &'a [u8],
}

impl Fragment<'_> {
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
            started_at: started,
            renewed_at: started,
            head: None,
            first_len: 0,
            total: None,
            total_min: 0,
            middle_len: None,
            last_len: None,
            assembled: Vec::new(),
            next_index: 0,
            out_of_order: BTreeMap::new(),
            out_of_order_bytes: 0,
            is_too_long: false,
        }
    }

    pub(super) fn has_same_first(&self, fragment: Fragment<'_>) -> bool {
        self.head
            .is_some_and(|head| head.extensions.digest == fragment.header.extensions.digest)
            && self.total == fragment.total()
            && self.first_len == fragment.body.len()
            && self.assembled.get(..self.first_len) == Some(fragment.body)
    }

    pub(super) const fn has_first(&self) -> bool {
        self.head.is_some()
    }

    pub(super) fn contains(&self, fragment: Fragment<'_>) -> bool {
        let index = fragment.index();
        index < self.next_index || self.out_of_order.contains_key(&index)
    }

    pub(super) fn received_packets(&self) -> ReceivedPackets<'_> {
        ReceivedPackets {
            first_missing: self.next_index,
            out_of_order: &self.out_of_order,
            total_min: self.total.unwrap_or(self.total_min),
        }
    }

    pub(super) fn check(&self, fragment: Fragment<'_>) -> Result<(), Reject> {
        self.check_total(fragment)?;
        self.check_len(fragment)
    }

    /// Checks that the packet's index and implied packet count agree with earlier packets.
    fn check_total(&self, fragment: Fragment<'_>) -> Result<(), Reject> {
        if let Some(stated) = fragment.total() {
            let known = self.total.unwrap_or(self.total_min);
            let agrees = match self.total {
                Some(total) => stated == total,
                None => stated >= self.total_min,
            };
            if !agrees {
                return Err(Reject::TotalMismatch { stated, known });
            }
            return Ok(());
        }

        let Some(total) = self.total else {
            return Ok(());
        };
        let index = fragment.index();
        if index >= total {
            return Err(Reject::IndexBeyondTotal {
                index: fragment.header.order,
                total,
            });
        }
        if index == total - 1 {
            // This should be the last packet, but isn't flagged as such.
            return Err(Reject::TotalMismatch {
                stated: total + 1,
                known: total,
            });
        }
        Ok(())
    }

    /// Checks that all middle packets have the same length, and that the last is no longer.
    fn check_len(&self, fragment: Fragment<'_>) -> Result<(), Reject> {
        if fragment.header.first {
            return Ok(());
        }

        let len = fragment.body.len();
        let conflict = if fragment.header.last {
            self.middle_len.filter(|&middle| len > middle)
        } else {
            self.middle_len
                .filter(|&middle| len != middle)
                .or(self.last_len.filter(|&last| len < last))
        };
        match conflict {
            Some(others) => Err(Reject::LengthMismatch { len, others }),
            None => Ok(()),
        }
    }

    /// Records what a [checked](Self::check) packet reveals about the message, and returns a lower
    /// bound on its length.
    pub(super) fn update_layout(&mut self, fragment: Fragment<'_>) -> usize {
        let len = fragment.body.len();
        self.total = self.total.or(fragment.total());
        if !fragment.header.last {
            // At least one more packet follows this one.
            self.total_min = self.total_min.max(fragment.index() + 2);
        }

        if fragment.header.first {
            let Header {
                kind,
                policy,
                rid,
                extensions,
                ..
            } = *fragment.header;
            self.head = Some(MessageHead {
                kind,
                policy,
                rid,
                extensions,
            });
            self.first_len = len;
        } else if fragment.header.last {
            self.last_len = Some(len);
        } else {
            self.middle_len = Some(len);
        }

        let middle_packets = self.total.unwrap_or(self.total_min).saturating_sub(2);
        let middle_bytes = self
            .middle_len
            .unwrap_or(0)
            .saturating_mul(middle_packets as usize);
        middle_bytes
            .saturating_add(self.first_len)
            .saturating_add(self.last_len.unwrap_or(0))
    }

    /// Updates the stored head if a retransmitted packet carries a newer `first_unacked`.
    pub(super) fn advance_first_unacked(&mut self, header: &Header) {
        if let Some(head) = &mut self.head
            && let Some(new) = header.extensions.session
            && let Some(session) = &mut head.extensions.session
        {
            session.first_unacked = session.first_unacked.max(new.first_unacked);
        }
    }

    pub(super) fn charged_bytes(&self) -> usize {
        SLOT_COST
            + self.assembled.capacity()
            + self.out_of_order_bytes
            + self.out_of_order.len() * OUT_OF_ORDER_COST
    }

    /// Upper bound on the [`charged_bytes`](Self::charged_bytes) after inserting `fragment`.
    pub(super) fn charged_bytes_after(&self, fragment: Fragment<'_>, message_max: usize) -> usize {
        if fragment.index() == self.next_index {
            // Waiting packets count twice, because both copies exist while they move to
            // `assembled`.
            let len = self.assembled.len() + fragment.body.len() + self.out_of_order_bytes;
            self.charged_bytes() - self.assembled.capacity() + self.capacity_for(len, message_max)
        } else {
            self.charged_bytes() + fragment.body.len() + OUT_OF_ORDER_COST
        }
    }

    fn capacity_for(&self, len: usize, message_max: usize) -> usize {
        let capacity = self.assembled.capacity();
        if len <= capacity {
            capacity
        } else {
            len.max((2 * capacity).min(message_max))
        }
    }

    /// Appends the packet's body, or buffers it if it's out of order.
    ///
    /// The packet must not be a duplicate.
    pub(super) fn insert(&mut self, fragment: Fragment<'_>, message_max: usize) {
        let index = fragment.index();
        if index != self.next_index {
            self.out_of_order_bytes += fragment.body.len();
            self.out_of_order.insert(index, fragment.body.into());
            return;
        }

        // Reserve for the waiting packets too, so that we allocate at most once.
        let len = self.assembled.len();
        let capacity = self.capacity_for(
            len + fragment.body.len() + self.out_of_order_bytes,
            message_max,
        );
        self.assembled.reserve_exact(capacity - len);

        self.append(fragment.body);
        while let Some(entry) = self.out_of_order.first_entry()
            && *entry.key() == self.next_index
        {
            let body = entry.remove();
            self.out_of_order_bytes -= body.len();
            self.append(&body);
        }
    }

    fn append(&mut self, body: &[u8]) {
        self.assembled.extend_from_slice(body);
        self.next_index += 1;
    }

    /// Frees the buffered data. The slot remains, to recognize the message's remaining packets.
    pub(super) fn refuse_rest(&mut self) {
        self.is_too_long = true;
        self.assembled = Vec::new();
        self.out_of_order = BTreeMap::new();
        self.out_of_order_bytes = 0;
    }

    pub(super) fn is_consistent(&self) -> bool {
        self.out_of_order
            .first_key_value()
            .is_none_or(|(index, _)| *index > self.next_index)
            && self
                .out_of_order
                .values()
                .map(|body| body.len())
                .sum::<usize>()
                == self.out_of_order_bytes
    }

    pub(super) fn take_if_complete(&mut self) -> Option<(MessageHead, Vec<u8>)> {
        if self.total != Some(self.next_index) {
            return None;
        }
        let mut body = std::mem::take(&mut self.assembled);
        // Callers retain bodies for a long time.
        body.shrink_to_fit();
        Some((self.head?, body))
    }
}
