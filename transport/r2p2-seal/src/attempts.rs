//! Bounds the work that replayed packets can cause.
//!
//! Receivers reject forged packets cheaply by checking a short MAC, the *gate tag*. A replayed
//! packet passes that check, so it could make the receiver derive keys and send challenges over and
//! over.
//!
//! With one global limit on that work, an attacker could use up the challenges that real members
//! need. We therefore track the work for each sender's salt, in a fixed-size table. Replays can't
//! lock out the real sender, because its new packets always have higher numbers.
use std::hash::{Hash, Hasher};

use siphasher::sip::SipHasher13;

use crate::packet::{SaltId, Sealed, TrafficKey};
use crate::salt::{SECOND, WallTime};

/// Maximum challenges per second and client host for forwarded packets.
const MAX_FORWARDED_CHALLENGES_PER_S: u32 = 256;

#[derive(Debug)]
pub(crate) struct Attempts {
    /// Collisions decide which packets are challenged, so the hash must be the same in every build,
    /// or a simulated run wouldn't replay. `ahash` changes its algorithm with the CPU's features.
    hasher: SipHasher13,
    /// Direct-mapped: a collision overwrites the old entry.
    slots: Box<[Slot]>,
}

#[derive(Debug, Default)]
pub(crate) struct Slot {
    /// Hash of the sender, receiver and arrival context that the slot currently tracks.
    stream: u64,
    highest_number: u32,
    /// Bit i stands for packet number `highest_number - i`.
    seen: u64,
    bytes_since_challenge: usize,
    key: Option<CachedKey>,
    forwarded_count: u32,
    forwarded_second: u64,
}

#[derive(Debug)]
pub(crate) struct CachedKey {
    pub(crate) salt_id: SaltId,
    pub(crate) traffic: TrafficKey,
}

impl Attempts {
    pub(crate) fn new(key: &[u8; 16], slots: usize) -> Self {
        Self {
            hasher: SipHasher13::new_with_key(key),
            slots: std::iter::repeat_with(Slot::default).take(slots).collect(),
        }
    }

    fn slot(&mut self, item: impl Hash) -> (u64, &mut Slot) {
        let mut hasher = self.hasher;
        item.hash(&mut hasher);
        let hash = hasher.finish();
        (hash, &mut self.slots[hash as usize % self.slots.len()])
    }

    /// Caches the key of a salt that hasn't passed the replay check yet. The entry may hold another
    /// salt's key.
    pub(crate) fn cached_key_mut(&mut self, salt: SaltId) -> &mut Option<CachedKey> {
        let (_, slot) = self.slot(salt);
        &mut slot.key
    }

    /// Records that a packet has arrived, and returns the slot that tracks its sender.
    ///
    /// Returns the slot that tracks the packet's sender and arrival `context`, or `None` if the
    /// packet is a duplicate or too old.
    pub(crate) fn record(
        &mut self,
        Sealed { seal, len, .. }: &Sealed,
        context: impl Hash,
    ) -> Option<&mut Slot> {
        // Key by receiver too, because group packets use another socket and may overtake many
        // others.
        let (stream, slot) = self.slot((seal.salt_id(), seal.receiver_hash(), context));
        let number = seal.number();

        if slot.stream != stream {
            slot.stream = stream;
            slot.highest_number = number;
            slot.seen = 0;
        } else if number > slot.highest_number {
            slot.seen = slot.seen.unbounded_shl(number - slot.highest_number);
            slot.highest_number = number;
        }

        // A packet that is too old for the bitmap overflows the shift.
        let bit = 1_u64.checked_shl(slot.highest_number - number)?;
        if slot.seen & bit != 0 {
            return None;
        }
        slot.seen |= bit;
        slot.bytes_since_challenge = slot.bytes_since_challenge.saturating_add(*len);
        Some(slot)
    }

    /// Rate-limits challenges for forwarded packets, which a compromised gateway could forge.
    pub(crate) fn may_challenge(&mut self, now: WallTime, host: impl Hash) -> bool {
        let (_, slot) = self.slot(host);
        let second = now / SECOND;
        if slot.forwarded_second != second {
            slot.forwarded_second = second;
            slot.forwarded_count = 0;
        }

        slot.forwarded_count = slot.forwarded_count.saturating_add(1);
        slot.forwarded_count <= MAX_FORWARDED_CHALLENGES_PER_S
    }
}

impl Slot {
    pub(crate) const fn try_pay_for_challenge(&mut self, price: usize) -> bool {
        let is_due = self.bytes_since_challenge >= price;
        if is_due {
            self.bytes_since_challenge = 0;
        }
        is_due
    }
}
