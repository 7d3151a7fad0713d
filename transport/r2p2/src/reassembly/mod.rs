//! Message reassembly.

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

pub(crate) use slot::ReceivedPackets;
use slot::{Fragment, Key, SLOT_COST, Slot};

/// How long a repeated first packet of a sessionless message counts as a network duplicate.
///
/// After that it's a retransmission or a reused request id, and reassembly starts over.
pub const COPY_AGE_MAX: Duration = Duration::from_millis(20);

/// Reassembles messages from packets that may be reordered, duplicated or lost.
///
/// Single-packet messages are never stored. Incomplete ones are bounded by [`ReassemblyLimits`],
/// and the caller must call [`expire`](Self::expire) at [`next_expiry`](Self::next_expiry).
///
/// A sender's sessionless messages differ only by request id, so either keep `age_max` below the
/// time it takes to send 65,536 messages, or use digests.
#[derive(Debug)]
pub struct Reassembler {
    limits: ReassemblyLimits,
    digest_key: DigestKey,
    /// Ordered by expiry time.
    slots: BTreeMap<Serial, Slot>,
    by_key: BTreeMap<Key, Serial>,
    by_peer: BTreeMap<Address, BTreeSet<Serial>>,
    slots_by_client_key: Shares,
    next_serial: Serial,
    bytes_by_client_key: Shares,
    counters: ReassemblyCounters,
}

type Serial = u64;

#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and a box would allocate for it"
)]
pub(crate) enum Assembly {
    /// The message, and when its earliest packet arrived.
    Complete(Message, Instant),
    /// This was packet 0, and others are still missing.
    Started,
    Partial,
    Duplicate,
}

impl Reassembler {
    /// Creates an empty reassembler that verifies digests with `digest_key`.
    pub fn new(limits: ReassemblyLimits, digest_key: DigestKey) -> Self {
        Self {
            limits: limits.sanitized(),
            digest_key,
            slots: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_peer: BTreeMap::new(),
            slots_by_client_key: Shares::default(),
            next_serial: 0,
            bytes_by_client_key: Shares::default(),
            counters: ReassemblyCounters::default(),
        }
    }

    /// Processes a datagram, and returns the message that it completes, if any.
    ///
    /// # Errors
    ///
    /// Fails if the packet is malformed or contradicts earlier ones, or if the message is too large
    /// or doesn't match its digest. Duplicates are not an error.
    pub fn accept(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
    ) -> Result<Option<Message>, Reject> {
        let packet = Packet::new_checked(packet)?;
        // Borrow the header, because moving it out of the result would copy it.
        match Header::parse(&packet) {
            Ok(ref header) => self.accept_parsed(now, from, header, packet.payload()),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`accept`](Self::accept), for a parsed packet. `from` need not be its source, for
    /// example if it was forwarded.
    #[inline]
    pub fn accept_parsed(
        &mut self,
        now: Instant,
        from: Address,
        header: &Header,
        payload: &[u8],
    ) -> Result<Option<Message>, Reject> {
        if header.first && header.last {
            let body = self.accept_single_packet(header, payload)?;
            return Ok(Some(Message::of(header, body)));
        }

        match self.assemble(now, from, header, payload)? {
            Assembly::Complete(message, _) => Ok(Some(message)),
            Assembly::Started | Assembly::Partial | Assembly::Duplicate => Ok(None),
        }
    }

    /// Drops incomplete messages that have reached `age_max`, and returns how many.
    pub fn expire(&mut self, now: Instant) -> usize {
        let mut expired = 0;
        while let Some((&serial, slot)) = self.slots.first_key_value()
            && slot.renewed_at + self.limits.age_max <= now
        {
            self.remove(serial);
            expired += 1;
        }
        self.counters.expired += expired as u64;
        expired
    }

    /// Returns when to call [`expire`](Self::expire) next.
    pub fn next_expiry(&self) -> Option<Instant> {
        let (_, oldest) = self.slots.first_key_value()?;
        Some(oldest.renewed_at + self.limits.age_max)
    }

    /// Returns the number of incomplete messages.
    pub fn held_messages(&self) -> usize {
        self.slots.len()
    }

    /// Returns the bytes held for incomplete messages, including overhead.
    pub fn held_bytes(&self) -> usize {
        self.bytes_by_client_key.total()
    }

    /// Returns the effective limits.
    pub const fn limits(&self) -> &ReassemblyLimits {
        &self.limits
    }

    /// Changes `message_max` for subsequent packets.
    pub const fn set_message_max(&mut self, message_max: usize) {
        self.limits.message_max = message_max;
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ReassemblyCounters {
        &self.counters
    }

    /// Checks internal invariants, for tests and simulations. An error describes the first
    /// violation.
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
            self.slots_by_client_key
                .matches(slots.values().map(|slot| (slot.key.client_key, 1))),
            "slots are miscounted"
        );
        let is_summed = self.bytes_by_client_key.matches(
            slots
                .values()
                .map(|slot| (slot.key.client_key, slot.charged_bytes())),
        );
        invariant!(
            is_summed && self.held_bytes() <= limits.bytes_max,
            "slots count as {} bytes",
            self.held_bytes()
        );
        Ok(())
    }
}

impl Reassembler {
    /// Adds one packet of a multi-packet message to that message's slot.
    pub(crate) fn assemble(
        &mut self,
        now: Instant,
        from: Address,
        header: &Header,
        body: &[u8],
    ) -> Result<Assembly, Reject> {
        let fragment = Fragment { header, body };
        let key = Key::new(from, header);
        let serial = match self.by_key.get(&key) {
            Some(&serial) if self.is_restart(now, serial, fragment) => {
                self.remove(serial);
                self.counters.restarted += 1;
                self.open_slot(now, key)
            }
            Some(&serial) => serial,
            None => self.open_slot(now, key),
        };
        self.add_fragment(serial, fragment)
    }

    /// Returns `None` if `header`'s message is unknown or was rejected as too large.
    pub(crate) fn received_packets(
        &self,
        from: Address,
        header: &Header,
    ) -> Option<ReceivedPackets<'_>> {
        self.slots
            .get(self.by_key.get(&Key::new(from, header))?)
            .filter(|slot| !slot.is_too_long)
            .map(Slot::received_packets)
    }

    /// Restarts the expiry timer of `header`'s message.
    pub(crate) fn renew(&mut self, now: Instant, from: Address, header: &Header) {
        let Some(serial) = self.by_key.get_mut(&Key::new(from, header)) else {
            return;
        };
        let Some(mut slot) = self.slots.remove(serial) else {
            return;
        };
        let Some(peer) = self.by_peer.get_mut(&from) else {
            return;
        };

        // A new serial moves the slot to the end of the expiry order.
        peer.remove(serial);
        *serial = self.next_serial;
        slot.renewed_at = now;
        self.next_serial += 1;
        peer.insert(*serial);
        self.slots.insert(*serial, slot);
    }

    #[inline]
    pub(crate) fn accept_single_packet(
        &self,
        header: &Header,
        body: &[u8],
    ) -> Result<Bytes, Reject> {
        self.check_single_packet(header, body)?;
        Ok(short::copy(body))
    }

    /// Checks the length and digest of a single-packet message, without copying it.
    #[inline]
    pub fn check_single_packet(&self, header: &Header, body: &[u8]) -> Result<(), Reject> {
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
        let Some(expected) = extensions.digest else {
            return Ok(());
        };

        let session = extensions
            .session
            .map(|session| (session.client, session.seq));
        if guard!(
            "r2p2-digest-mismatch",
            digest(&self.digest_key, session, body) != expected
        ) {
            Err(Reject::DigestMismatch)
        } else {
            Ok(())
        }
    }

    /// Returns whether `fragment` starts a new sessionless message that reuses the slot's request
    /// id. See [`COPY_AGE_MAX`].
    fn is_restart(&self, now: Instant, serial: Serial, fragment: Fragment<'_>) -> bool {
        if !fragment.header.first {
            return false;
        }
        let slot = self.slots.get(&serial);
        let Some(slot) = slot.filter(|slot| slot.key.is_sessionless()) else {
            return false;
        };

        let has_other_first =
            slot.has_first() && !slot.is_too_long && !slot.has_same_first(fragment);
        guard!(
            "r2p2-stale-partial-message",
            now.since(slot.started_at) > COPY_AGE_MAX
        ) || guard!("r2p2-other-first-packet", has_other_first)
    }

    fn open_slot(&mut self, now: Instant, key: Key) -> Serial {
        if let Some(peer) = self.by_peer.get(&key.from)
            && peer.len() >= self.limits.slots_per_peer
            && let Some(&oldest) = peer.first()
        {
            self.remove(oldest);
            self.counters.evicted_slots_per_peer += 1;
        }
        if self.slots.len() >= self.limits.slots_max
            && let Some(oldest) =
                self.eviction_candidate(self.next_serial, &self.slots_by_client_key)
        {
            self.remove(oldest);
            self.counters.evicted_slots += 1;
        }

        let serial = self.next_serial;
        self.next_serial += 1;
        self.make_space(serial, 0, SLOT_COST);

        let slot = Slot::new(key, now);
        self.bytes_by_client_key
            .add(key.client_key, slot.charged_bytes());
        self.slots.insert(serial, slot);
        self.by_key.insert(key, serial);
        self.slots_by_client_key.add(key.client_key, 1);
        self.by_peer.entry(key.from).or_default().insert(serial);
        serial
    }

    /// Stores `fragment` in a slot, subject to the size limits, and returns the message if that
    /// completes it.
    fn add_fragment(&mut self, serial: Serial, fragment: Fragment<'_>) -> Result<Assembly, Reject> {
        let limit = self.limits.len_max(fragment.header);
        let Some(slot) = self.slots.get_mut(&serial) else {
            verify!(false, "every serial in by_key has a slot");
            return Ok(Assembly::Partial);
        };
        if slot.is_too_long {
            return Err(Reject::RestOfTooLong);
        }

        slot.check(fragment)
            .inspect_err(|_| guard!("r2p2-contradicting-packet"))?;
        slot.advance_first_unacked(fragment.header);
        if slot.contains(fragment) {
            self.counters.copies += 1;
            return Ok(Assembly::Duplicate);
        }

        let len = slot.update_layout(fragment);
        let old_charge = slot.charged_bytes();
        let needed = slot.charged_bytes_after(fragment, limit);
        let size_error = if len > limit {
            Some(Reject::MessageTooLong { len, limit })
        } else if needed > self.limits.bytes_max {
            Some(Reject::BytesFull {
                needed,
                limit: self.limits.bytes_max,
            })
        } else {
            None
        };
        if let Some(reject) = size_error {
            slot.refuse_rest();
            self.bytes_by_client_key
                .change(slot.key.client_key, old_charge, slot.charged_bytes());
            return Err(reject);
        }

        self.make_space(serial, old_charge, needed);
        let Some(slot) = self.slots.get_mut(&serial) else {
            return Ok(Assembly::Partial);
        };
        slot.insert(fragment, limit);
        verify!(
            slot.charged_bytes() <= needed,
            "charge_with is an upper bound on the charge after insert"
        );
        let complete = slot.take_if_complete();
        let started = slot.started_at;
        self.bytes_by_client_key
            .change(slot.key.client_key, old_charge, slot.charged_bytes());

        let Some((head, body)) = complete else {
            return Ok(if fragment.header.first {
                Assembly::Started
            } else {
                Assembly::Partial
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
        Ok(Assembly::Complete(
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

    /// Evicts other slots until this one can grow from `old_charge` to `needed` bytes.
    #[inline]
    fn make_space(&mut self, serial: Serial, old_charge: usize, needed: usize) {
        while self.bytes_by_client_key.total() - old_charge + needed > self.limits.bytes_max {
            let Some(oldest) = self.eviction_candidate(serial, &self.bytes_by_client_key) else {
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

    /// Picks the oldest slot of a client key with at least average `usage`, or else the oldest of
    /// all.
    fn eviction_candidate(&self, excluded: Serial, usage: &Shares) -> Option<Serial> {
        let mut others = self.slots.iter().filter(|(serial, _)| **serial != excluded);
        let heavy = others
            .clone()
            .find(|(_, slot)| usage.is_heavy(slot.key.client_key));
        heavy.or_else(|| others.next()).map(|(serial, _)| *serial)
    }

    fn remove(&mut self, serial: Serial) {
        let Some(slot) = self.slots.remove(&serial) else {
            verify!(false, "callers pass serials of existing slots");
            return;
        };

        self.bytes_by_client_key
            .remove(slot.key.client_key, slot.charged_bytes());
        self.by_key.remove(&slot.key);
        self.slots_by_client_key.remove(slot.key.client_key, 1);
        if let Some(peer) = self.by_peer.get_mut(&slot.key.from) {
            peer.remove(&serial);
            if peer.is_empty() {
                self.by_peer.remove(&slot.key.from);
            }
        }
    }
}
