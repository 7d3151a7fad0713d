//! Limits the work that replayed packets can cause in a receiver.
//!
//! A replayed seal passes the cheap check of its gate tag, so it could cause the derivation of a
//! key or a challenge again and again. A limit on all challenges would let an attacker use up those
//! that members need. So the receiver notes what it has done for each salt (packet sequence of a
//! sender), in a table of a fixed size. The real sender always has newer packet numbers than a
//! replay.

use std::hash::Hash;

use ahash::RandomState;

use crate::packet::{SaltId, Sealed, Traffic};
use crate::salt::{SECOND, WallTime};

/// Maximum number of anti-replay challenges per second to one client host whose packets a gateway
/// has forwarded.
const FORWARDED_PER_S: u32 = 256;

/// The latest packets for which a receiver has done costly work, such as deriving a key or sending
/// a challenge. It keeps replays from causing that work again.
#[derive(Debug)]
pub(crate) struct Attempts {
    hash: RandomState,
    /// Fixed-size hash table of the recent packets that have caused costly work, such as a key
    /// derivation. On a collision, the new packet replaces the old one.
    slots: Box<[Slot]>,
}

#[derive(Debug, Default)]
pub(crate) struct Slot {
    stream: u64,
    highest: u32,
    /// Bitmap of the packet numbers seen. Bit i stands for the number `highest` - i.
    seen: u64,
    /// Bytes received from this sender since it was last sent an authentication challenge. Another
    /// challenge is sent only after enough bytes have arrived.
    received: usize,
    key: Option<(SaltId, Traffic)>,
    /// Rate limit on anti-replay challenges to a client whose packets a gateway has forwarded:
    /// (current second of wall time, number of challenges in it).
    forwarded: (u64, u32),
}

impl Attempts {
    pub(crate) fn new(hash: RandomState, slots: usize) -> Self {
        Self {
            hash,
            slots: std::iter::repeat_with(Slot::default).take(slots).collect(),
        }
    }

    fn slot(&mut self, item: impl Hash) -> (u64, &mut Slot) {
        let hash = self.hash.hash_one(item);
        (hash, &mut self.slots[hash as usize % self.slots.len()])
    }

    /// Returns the cache slot for the decryption key of `salt`, which identifies one sender's
    /// sequence of packets. The cache holds the derived keys of sequences that have not passed the
    /// replay check yet. Slots are shared, so this one may still hold another sequence's key.
    pub(crate) fn key(&mut self, salt: SaltId) -> &mut Option<(SaltId, Traffic)> {
        &mut self.slot(salt).1.key
    }

    /// Records the packet number of a received encrypted packet, to limit the work that replays can
    /// cause. Packets are tracked separately for each sender and each value of `circumstances`,
    /// which describes how the packet arrived. Returns the sender's tracking state, or `None` if
    /// this packet or one with a much higher number was already recorded.
    pub(crate) fn note(
        &mut self,
        Sealed { seal, len, .. }: &Sealed,
        circumstances: impl Hash,
    ) -> Option<&mut Slot> {
        // Packets to a group arrive on another socket, and may overtake many others.
        let (stream, slot) = self.slot((seal.salt_id(), seal.receiver(), circumstances));
        let number = seal.number();
        if slot.stream != stream {
            (slot.stream, slot.highest, slot.seen) = (stream, number, 0);
        } else if number > slot.highest {
            (slot.highest, slot.seen) = (number, slot.seen.unbounded_shl(number - slot.highest));
        }
        slot.seen |= 1_u64
            .checked_shl(slot.highest - number)
            .filter(|bit| slot.seen & bit == 0)?;
        slot.received = slot.received.saturating_add(*len);
        Some(slot)
    }

    /// Counts an anti-replay challenge for a packet that a gateway has forwarded on behalf of the
    /// client `host`. Returns whether the rate limit for `host` allows sending the challenge. The
    /// limit is needed because a compromised gateway can forge such packets.
    pub(crate) fn may_disturb(&mut self, now: WallTime, host: impl Hash) -> bool {
        let (second, count) = &mut self.slot(host).1.forwarded;
        *count = if *second == now / SECOND {
            count.saturating_add(1)
        } else {
            1
        };
        *second = now / SECOND;
        *count <= FORWARDED_PER_S
    }
}

impl Slot {
    /// Whether the receiver may send another authentication challenge, because at least `price`
    /// bytes have arrived since the last one. If so, resets that byte count.
    pub(crate) const fn affords(&mut self, price: usize) -> bool {
        let is_due = self.received >= price;
        if is_due {
            self.received = 0;
        }
        is_due
    }
}
