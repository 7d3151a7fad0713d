//! Reassembly of messages from packets that may be reordered, duplicated or lost
//! (docs/internals/protocol/wire.md#multi-packet-messages).

mod counters;
mod limits;
mod reject;
mod slot;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::Shares;
use crate::message::{Message, MessageHead};
use crate::short;
use crate::wire::{DigestKey, Extensions, Header, Packet, digest};
use crate::{Address, Instant};

pub use counters::ReassemblyCounters;
pub use limits::ReassemblyLimits;
pub use reject::{Reject, Rejects};

pub(crate) use slot::Arrived;
use slot::{Key, Piece, SLOT_COST, Slot};

/// Time limit for treating a repeat of a message's first packet as a network duplicate, if the
/// message has no session. A later repeat means that the sender has retransmitted the message or
/// reused its request id. The packets received so far are then discarded.
pub const COPY_AGE_MAX: Duration = Duration::from_millis(20);

/// Reassembles messages from their packets. An incomplete message is identified by its source,
/// type, 16-bit request id, session, sequence number, log index and client credential.
///
/// Messages with a single packet are returned at once and never stored. All tables are limited in
/// count, bytes and age ([`ReassemblyLimits`]), and a full table drops an old message. The type is
/// deterministic and reads no clock: the caller calls [`expire`](Self::expire) at the time that
/// [`next_expiry`](Self::next_expiry) returns.
///
/// Without a session, only the request id distinguishes two messages of one sender. Therefore
/// `age_max` should be less than the time in which a sender sends 65 536 messages, or messages
/// should carry a digest.
#[derive(Debug)]
pub struct Reassembler {
    limits: ReassemblyLimits,
    digest_key: DigestKey,
    /// Incomplete messages in the order of [`Slot::renewed`], oldest first.
    slots: BTreeMap<Serial, Slot>,
    by_key: BTreeMap<Key, Serial>,
    by_peer: BTreeMap<Address, BTreeSet<Serial>>,
    /// Number of incomplete messages held for each client key (the credential of a client).
    shares: Shares,
    next_serial: Serial,
    /// Bytes of incomplete messages held for each client key (the credential of a client).
    bytes: Shares,
    counters: ReassemblyCounters,
}

type Serial = u64;

/// Result of adding one packet to a multi-packet message.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and a box would allocate for it"
)]
pub(crate) enum Progress {
    /// The packet completed this message. The `Instant` is the arrival time of the message's
    /// earliest packet.
    Complete(Message, Instant),
    /// The packet is the first one of its message, and others are still missing.
    Started,
    /// Other packets of the message are still missing.
    Partial,
    /// The packet was received before.
    Copy,
}

impl Reassembler {
    /// Creates a reassembler without messages. It uses `digest_key` to check messages that carry a
    /// digest.
    pub fn new(limits: ReassemblyLimits, digest_key: DigestKey) -> Self {
        Self {
            limits: limits.sanitized(),
            digest_key,
            slots: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_peer: BTreeMap::new(),
            shares: Shares::default(),
            next_serial: 0,
            bytes: Shares::default(),
            counters: ReassemblyCounters::default(),
        }
    }

    /// Processes a UDP payload from `from`, and returns the message if this packet completes it.
    /// Retransmitted packets are not an error.
    ///
    /// # Errors
    ///
    /// [`Reject`] if the packet is malformed or contradicts earlier packets, if its message is too
    /// long, or if the digest of the message does not match. No input causes a panic.
    pub fn accept(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
    ) -> Result<Option<Message>, Reject> {
        let packet = Packet::new_checked(packet)?;
        let header = Header::parse(&packet)?;
        self.accept_parsed(now, from, &header, packet.payload())
    }

    /// Like [`accept`](Self::accept), for a packet that the caller has parsed. `from` may differ
    /// from the packet's source, for instance for forwarded requests.
    #[inline]
    pub fn accept_parsed(
        &mut self,
        now: Instant,
        from: Address,
        header: &Header,
        payload: &[u8],
    ) -> Result<Option<Message>, Reject> {
        if header.first && header.last {
            return Ok(Some(Message::of(
                header,
                self.pass_through(header, payload)?,
            )));
        }
        match self.assemble(now, from, header, payload)? {
            Progress::Complete(message, _) => Ok(Some(message)),
            Progress::Started | Progress::Partial | Progress::Copy => Ok(None),
        }
    }

    /// Drops messages that are incomplete for at least `age_max`, and returns their number.
    pub fn expire(&mut self, now: Instant) -> usize {
        let mut expired = 0;
        while let Some((&serial, slot)) = self.slots.first_key_value()
            && slot.renewed + self.limits.age_max <= now
        {
            self.remove(serial);
            expired += 1;
        }
        self.counters.expired += expired as u64;
        expired
    }

    /// Returns when [`expire`](Self::expire) has to be called next, or `None` without incomplete
    /// messages.
    pub fn next_expiry(&self) -> Option<Instant> {
        let (_, oldest) = self.slots.first_key_value()?;
        Some(oldest.renewed + self.limits.age_max)
    }

    /// Returns the number of incomplete messages.
    pub fn held_messages(&self) -> usize {
        self.slots.len()
    }

    /// Returns the bytes held for incomplete messages, including bookkeeping. At most `bytes_max`.
    pub fn held_bytes(&self) -> usize {
        self.bytes.total()
    }

    /// Returns the limits in effect. They are the configured limits, except that values that were
    /// too small have been raised.
    pub const fn limits(&self) -> &ReassemblyLimits {
        &self.limits
    }

    /// Changes the limit on the length of a message, from the next packet on.
    pub const fn set_message_max(&mut self, message_max: usize) {
        self.limits.message_max = message_max;
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ReassemblyCounters {
        &self.counters
    }

    /// Checks that the indexes and the sums describe exactly the incomplete messages, for tests and
    /// simulations.
    ///
    /// # Errors
    ///
    /// A description of the first invariant that does not hold, which is a bug in the reassembler.
    pub fn check(&self) -> Result<(), String> {
        let slots = &self.slots;
        let limits = &self.limits;
        for (serial, slot) in slots {
            let has_peer = self
                .by_peer
                .get(&slot.key.from)
                .is_some_and(|peer| peer.contains(serial));
            invariant!(
                has_peer && self.by_key.get(&slot.key) == Some(serial),
                "{:?} is not indexed",
                slot.key
            );
            invariant!(
                slot.is_consistent(),
                "the packets of {:?} are miscounted",
                slot.key
            );
        }
        let indexed = [
            self.by_key.len(),
            self.by_peer.values().map(BTreeSet::len).sum(),
        ];
        invariant!(
            indexed == [slots.len(); 2],
            "{indexed:?} of {} incomplete messages are indexed",
            slots.len()
        );
        let is_bounded = self
            .by_peer
            .values()
            .all(|peer| (1..=limits.slots_per_peer).contains(&peer.len()));
        invariant!(
            is_bounded && slots.len() <= limits.slots_max,
            "too many messages are incomplete"
        );
        invariant!(
            self.shares
                .are(slots.values().map(|slot| (slot.key.client_key, 1))),
            "slots are miscounted"
        );
        let is_summed = self.bytes.are(
            slots
                .values()
                .map(|slot| (slot.key.client_key, slot.charge())),
        );
        invariant!(
            is_summed && self.held_bytes() <= limits.bytes_max,
            "slots count as {} bytes",
            self.held_bytes()
        );
        Ok(())
    }
}

/// Assembly of messages from their packets.
impl Reassembler {
    /// Adds one of several packets to its message.
    pub(crate) fn assemble(
        &mut self,
        now: Instant,
        from: Address,
        header: &Header,
        body: &[u8],
    ) -> Result<Progress, Reject> {
        let piece = Piece { header, body };
        let key = Key::new(from, header);
        let serial = match self.by_key.get(&key) {
            Some(&serial) if self.starts_anew(now, serial, piece) => {
                self.remove(serial);
                self.counters.restarted += 1;
                None
            }
            known => known.copied(),
        };
        match serial {
            Some(serial) => self.add(serial, piece),
            None => {
                let serial = self.open(now, key);
                self.add(serial, piece)
            }
        }
    }

    /// Returns which packets have arrived of the incomplete message from `from` to which `header`
    /// belongs. `None` if that message is not held, or was refused for its length.
    pub(crate) fn arrived(&self, from: Address, header: &Header) -> Option<Arrived<'_>> {
        self.slots
            .get(self.by_key.get(&Key::new(from, header))?)
            .filter(|slot| !slot.too_long)
            .map(Slot::arrived)
    }

    /// Restarts the expiry time of the incomplete message from `from` to which `header` belongs,
    /// because its missing packets are still being requested.
    pub(crate) fn renew(&mut self, now: Instant, from: Address, header: &Header) {
        let Some(serial) = self.by_key.get_mut(&Key::new(from, header)) else {
            return;
        };
        let (Some(mut slot), Some(peer)) = (self.slots.remove(serial), self.by_peer.get_mut(&from))
        else {
            return;
        };
        peer.remove(serial);
        (*serial, slot.renewed) = (self.next_serial, now);
        self.next_serial += 1;
        peer.insert(*serial);
        self.slots.insert(*serial, slot);
    }

    /// Validates a single-packet message, which needs no reassembly, and returns a copy of its
    /// body.
    #[inline]
    pub(crate) fn pass_through(&self, header: &Header, body: &[u8]) -> Result<Bytes, Reject> {
        self.check_whole(header, body).map(|()| short::copy(body))
    }

    /// Checks a message of one packet, for a caller that needs no copy of its body.
    ///
    /// # Errors
    ///
    /// [`Reject`] if the message is too long, or if its digest does not match.
    #[inline]
    pub fn check_whole(&self, header: &Header, body: &[u8]) -> Result<(), Reject> {
        if body.len() > self.limits.message_max && body.len() > self.limits.len_max(header) {
            return Err(Reject::MessageTooLong {
                len: body.len(),
                limit: self.limits.len_max(header),
            });
        }
        self.check_digest(&header.extensions, body)
    }

    #[inline]
    fn check_digest(&self, extensions: &Extensions, body: &[u8]) -> Result<(), Reject> {
        let Some(stated) = extensions.digest else {
            return Ok(());
        };
        let session = extensions
            .session
            .map(|session| (session.client, session.seq));
        if guard!(
            "r2p2-digest-mismatch",
            digest(&self.digest_key, session, body) != stated
        ) {
            Err(Reject::DigestMismatch)
        } else {
            Ok(())
        }
    }

    /// Returns whether `piece` is the first packet of a new message that reuses the request id of
    /// the incomplete message `serial`; see [`COPY_AGE_MAX`]. Always false for a message with a
    /// session, which is identified uniquely.
    fn starts_anew(&self, now: Instant, serial: Serial, piece: Piece<'_>) -> bool {
        let Some(slot) = self
            .slots
            .get(&serial)
            .filter(|slot| slot.key.is_plain() && piece.header.first)
        else {
            return false;
        };
        let differs = slot.has_first() && !slot.too_long && !slot.has_same_first(piece);
        guard!(
            "r2p2-stale-partial-message",
            now.since(slot.started) > COPY_AGE_MAX
        ) || guard!("r2p2-other-first-packet", differs)
    }

    /// Creates a slot for a new message.
    fn open(&mut self, now: Instant, key: Key) -> Serial {
        let peer = self.by_peer.get(&key.from);
        if let Some(peer) = peer.filter(|peer| peer.len() >= self.limits.slots_per_peer)
            && let Some(&oldest) = peer.first()
        {
            self.remove(oldest);
            self.counters.evicted_slots_per_peer += 1;
        }
        if self.slots.len() >= self.limits.slots_max
            && let Some(oldest) = self.dispensable(self.next_serial, &self.shares)
        {
            self.remove(oldest);
            self.counters.evicted_slots += 1;
        }
        let serial = self.next_serial;
        self.next_serial += 1;
        self.make_room(serial, 0, SLOT_COST);
        let slot = Slot::new(key, now);
        self.bytes.add(key.client_key, slot.charge());
        self.slots.insert(serial, slot);
        self.by_key.insert(key, serial);
        self.shares.add(key.client_key, 1);
        self.by_peer.entry(key.from).or_default().insert(serial);
        serial
    }

    fn add(&mut self, serial: Serial, piece: Piece<'_>) -> Result<Progress, Reject> {
        let limit = self.limits.len_max(piece.header);
        let Some(slot) = self.slots.get_mut(&serial) else {
            verify!(false, "every serial in by_key has a slot");
            return Ok(Progress::Partial);
        };
        if slot.too_long {
            return Err(Reject::RestOfTooLong);
        }
        slot.check(piece)
            .inspect_err(|_| guard!("r2p2-contradicting-packet"))?;
        slot.advance_first_unacked(piece.header);
        if slot.has(piece) {
            self.counters.copies += 1;
            return Ok(Progress::Copy);
        }
        let len = slot.note(piece);
        let before = slot.charge();
        let needed = slot.charge_with(piece, limit);
        let too_long = if len > limit {
            Some(Reject::MessageTooLong { len, limit })
        } else if needed > self.limits.bytes_max {
            Some(Reject::BytesFull {
                needed,
                limit: self.limits.bytes_max,
            })
        } else {
            None
        };
        if let Some(reject) = too_long {
            slot.refuse_rest();
            self.bytes
                .change(slot.key.client_key, before, slot.charge());
            return Err(reject);
        }

        self.make_room(serial, before, needed);
        let Some(slot) = self.slots.get_mut(&serial) else {
            return Ok(Progress::Partial);
        };
        slot.insert(piece, limit);
        verify!(
            slot.charge() <= needed,
            "charge_with is an upper bound on the charge after insert"
        );
        let complete = slot.complete();
        let started = slot.started;
        self.bytes
            .change(slot.key.client_key, before, slot.charge());

        let Some((head, body)) = complete else {
            return Ok(if piece.header.first {
                Progress::Started
            } else {
                Progress::Partial
            });
        };
        self.remove(serial);
        self.check_digest(&head.extensions, &body)?;
        verify!(
            body.len() == len,
            "a complete message has the bytes of each packet once"
        );
        let MessageHead {
            kind,
            policy,
            rid,
            extensions,
        } = head;
        Ok(Progress::Complete(
            Message {
                kind,
                policy,
                rid,
                extensions,
                body: body.into(),
            },
            started,
        ))
    }

    /// Drops other incomplete messages, oldest first, until the memory limit lets the message
    /// `serial` grow from `before` to `needed` bytes.
    fn make_room(&mut self, serial: Serial, before: usize, needed: usize) {
        while self.bytes.total() - before + needed > self.limits.bytes_max {
            let Some(oldest) = self.dispensable(serial, &self.bytes) else {
                verify!(
                    needed > self.limits.bytes_max,
                    "all held bytes belong to slots"
                );
                break;
            };
            self.remove(oldest);
            self.counters.evicted_bytes += 1;
        }
    }

    /// Chooses an incomplete message to evict, other than `spared`. `scarce` has the usage of the
    /// exhausted resource for each client credential. Prefers the oldest message of a credential
    /// with at least average usage, and otherwise takes the oldest of all.
    fn dispensable(&self, spared: Serial, scarce: &Shares) -> Option<Serial> {
        let mut others = self.slots.iter().filter(|(serial, _)| **serial != spared);
        let heavy = others
            .clone()
            .find(|(_, slot)| scarce.is_heavy(slot.key.client_key));
        heavy.or_else(|| others.next()).map(|(serial, _)| *serial)
    }

    fn remove(&mut self, serial: Serial) {
        let Some(slot) = self.slots.remove(&serial) else {
            verify!(false, "callers pass serials of existing slots");
            return;
        };
        self.bytes.remove(slot.key.client_key, slot.charge());
        self.by_key.remove(&slot.key);
        self.shares.remove(slot.key.client_key, 1);
        if let Some(peer) = self.by_peer.get_mut(&slot.key.from) {
            peer.remove(&serial);
            if peer.is_empty() {
                self.by_peer.remove(&slot.key.from);
            }
        }
    }
}
