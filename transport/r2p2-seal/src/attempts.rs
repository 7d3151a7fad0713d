//! Limits what recorded seals can cost a receiver.
//!
//! A recorded seal passes the gate, so it could cause the derivation of a key or a challenge again
//! and again. A limit on all challenges would let a stranger use up those that members need. So the
//! receiver notes what it has done for each salt, in a table of a fixed size. The real sender
//! always has newer numbers than a recording.

use std::hash::Hash;

use ahash::RandomState;

use crate::packet::{SaltId, Sealed, Traffic};
use crate::salt::{SECOND, WallTime};

/// Maximum number of challenges per second to a host that a gateway has named.
const FORWARDED_PER_S: u32 = 256;

/// The latest seals for which a receiver has done more than check a tag.
#[derive(Debug)]
pub(crate) struct Attempts {
    hash: RandomState,
    /// By a hash. An item replaces another with the same slot.
    slots: Box<[Slot]>,
}

#[derive(Debug, Default)]
pub(crate) struct Slot {
    stream: u64,
    highest: u32,
    /// Bit i stands for the number `highest` - i.
    seen: u64,
    /// Bytes received since the last challenge.
    received: usize,
    key: Option<(SaltId, Traffic)>,
    /// A second, and the number of challenges in it to hosts that a gateway has named.
    forwarded: (u64, u32),
}

impl Attempts {
    pub(crate) fn new(hash: RandomState, slots: usize) -> Self {
        Self { hash, slots: std::iter::repeat_with(Slot::default).take(slots).collect() }
    }

    fn slot(&mut self, item: impl Hash) -> (u64, &mut Slot) {
        let hash = self.hash.hash_one(item);
        (hash, &mut self.slots[hash as usize % self.slots.len()])
    }

    /// The place for the key of a salt that has no window.
    pub(crate) fn key(&mut self, salt: SaltId) -> &mut Option<(SaltId, Traffic)> {
        &mut self.slot(salt).1.key
    }

    /// Notes a seal. `None` if it was noted before under the same `circumstances`, or if one with a
    /// much higher number was.
    pub(crate) fn note(&mut self, Sealed { seal, len, .. }: &Sealed, circumstances: impl Hash) -> Option<&mut Slot> {
        // Packets to a group arrive on another socket, and may overtake many others.
        let ((stream, slot), number) = (self.slot((seal.salt_id(), seal.receiver(), circumstances)), seal.number());
        if slot.stream != stream {
            (slot.stream, slot.highest, slot.seen) = (stream, number, 0);
        } else if number > slot.highest {
            (slot.highest, slot.seen) = (number, slot.seen.unbounded_shl(number - slot.highest));
        }
        slot.seen |= 1_u64.checked_shl(slot.highest - number).filter(|bit| slot.seen & bit == 0)?;
        slot.received = slot.received.saturating_add(*len);
        Some(slot)
    }

    /// Whether to challenge a host that a gateway has named. A captured one can invent seals.
    pub(crate) fn may_disturb(&mut self, now: WallTime, host: impl Hash) -> bool {
        let (second, count) = &mut self.slot(host).1.forwarded;
        *count = if *second == now / SECOND { count.saturating_add(1) } else { 1 };
        *second = now / SECOND;
        *count <= FORWARDED_PER_S
    }
}

impl Slot {
    /// Whether to send a challenge: whenever `price` bytes have arrived.
    pub(crate) const fn affords(&mut self, price: usize) -> bool {
        let is_due = self.received >= price;
        if is_due {
            self.received = 0;
        }
        is_due
    }
}
