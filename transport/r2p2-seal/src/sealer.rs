use std::collections::HashMap;
use std::collections::hash_map::Entry;

use ahash::RandomState;
use bytes::{Bytes, BytesMut};
use r2p2::wire::{HEADER_LEN_MAX, SEAL_LEN};

use crate::key::{Key, KeyName, Purpose, Source};
use crate::packet::{Options, Seal, TrafficKey, seal};
use crate::salt::{RENEW_AFTER, Salt, WallTime};

/// In bytes. Packets are sliced from chunks to amortize allocation.
const CHUNK_LEN: usize = 64 << 10;
const CACHED_CLIENTS_MAX: usize = 65_536;
/// Packets per salt: the AES-GCM limit from RFC 9001 §6.6.
pub(crate) const PACKETS_MAX: u32 = 1 << 23;

/// Inputs shared by the packets sealed in one batch.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// The current time.
    pub now: WallTime,
    /// Part of the nonces. Generate it last, once the packets and `now` are fixed, from a source
    /// outside the process's memory. Then two VMs resumed from one snapshot only reuse a nonce for
    /// identical packets.
    pub random: u64,
}

/// Identifies a sealed packet among those of its sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PacketId {
    pub(crate) salt: Salt,
    pub(crate) number: u32,
}

#[derive(Debug)]
struct Sequence {
    salt: Salt,
    /// A randomly seeded counter mixed into each salt, so that salts don't repeat even if the clock
    /// does.
    salt_counter: u64,
    salt_created_at: WallTime,
    next_number: u32,
    packets_max: u32,
    /// Cleared once our clock is found to be ahead of a receiver's. Salts then have timestamp 0,
    /// which makes every receiver challenge us.
    trusts_clock: bool,
    buffer: BytesMut,
}

impl Sequence {
    fn new(count: u64, packets_max: u32) -> Self {
        Self {
            salt: Salt::default(),
            salt_counter: count,
            salt_created_at: 0,
            next_number: PACKETS_MAX,
            packets_max: packets_max.min(PACKETS_MAX),
            trusts_clock: true,
            buffer: BytesMut::new(),
        }
    }

    /// Starts a new salt if the current one is too old or exhausted, and returns whether it did.
    fn renew_salt_if_due(&mut self, Batch { now, random }: Batch) -> bool {
        // The clock may have been set back.
        if now.abs_diff(self.salt_created_at) <= RENEW_AFTER && self.next_number < self.packets_max
        {
            return false;
        }

        self.salt_counter = self.salt_counter.wrapping_add(1);
        self.salt = Salt::new(
            if self.trusts_clock { now } else { 0 },
            self.salt_counter ^ random,
        );
        self.salt_created_at = now;
        self.next_number = 0;
        true
    }

    /// Seals `packet` under the current salt and the next packet number.
    fn seal(
        &mut self,
        batch: Batch,
        key: &Key,
        traffic: &TrafficKey,
        packet: &[u8],
        options: Options,
    ) -> Option<Bytes> {
        let packet_seal = Seal::new(
            key.name,
            self.salt,
            (self.next_number, batch.random),
            options,
        );
        self.next_number += 1;

        // Reuse the chunk if all packets sliced from it have been dropped.
        let needed = packet.len() + SEAL_LEN + HEADER_LEN_MAX;
        if self.buffer.capacity() < needed && !self.buffer.try_reclaim(needed) {
            self.buffer = BytesMut::with_capacity(CHUNK_LEN.max(needed));
        }

        let keys = (key.gate, traffic);
        seal(packet, packet_seal, keys, options, &mut self.buffer)?;
        Some(self.buffer.split().freeze())
    }
}

#[derive(Debug)]
pub(crate) struct Sealer {
    key: Key,
    sequence: Sequence,
    traffic: Option<TrafficKey>,
}

impl Sealer {
    pub(crate) fn new(key: Key, random: u64, packets_max: u32) -> Self {
        Self {
            key,
            sequence: Sequence::new(random, packets_max),
            traffic: None,
        }
    }

    pub(crate) const fn last_sealed(&self) -> PacketId {
        PacketId {
            salt: self.sequence.salt,
            number: self.sequence.next_number.saturating_sub(1),
        }
    }

    pub(crate) const fn retire_salt(&mut self) {
        self.sequence.next_number = PACKETS_MAX;
    }

    pub(crate) fn compare_clock(&mut self, receiver_time: WallTime) {
        if self.sequence.salt.is_from_the_future(receiver_time) {
            self.sequence.trusts_clock = false;
            self.retire_salt();
        }
    }

    pub(crate) fn seal(&mut self, batch: Batch, packet: &[u8], options: Options) -> Option<Bytes> {
        if self.sequence.renew_salt_if_due(batch) {
            self.traffic = Some(TrafficKey::new(&self.key.root, self.sequence.salt));
        }
        self.sequence
            .seal(batch, &self.key, self.traffic.as_ref()?, packet, options)
    }
}

/// Seals packets under per-client keys, with one salt and numbering for all clients.
#[derive(Debug)]
pub(crate) struct ClientSealer {
    purpose: Purpose,
    sources: Vec<(u8, Source)>,
    sequence: Sequence,
    /// By key number and epoch.
    clients: HashMap<(u64, u8), (Key, TrafficKey), RandomState>,
}

impl ClientSealer {
    pub(crate) fn new(
        purpose: Purpose,
        sources: Vec<(u8, Source)>,
        random: u64,
        packets_max: u32,
        hasher: RandomState,
    ) -> Self {
        Self {
            purpose,
            sources,
            sequence: Sequence::new(random, packets_max),
            clients: HashMap::with_hasher(hasher),
        }
    }

    /// Seals a packet for `client`, deriving its key on first use.
    ///
    /// Returns `None` if we have no secret for the client's epoch.
    pub(crate) fn seal(
        &mut self,
        batch: Batch,
        (client, epoch): (u64, u8),
        packet: &[u8],
        options: Options,
    ) -> Option<Bytes> {
        if self.sequence.renew_salt_if_due(batch) || self.clients.len() >= CACHED_CLIENTS_MAX {
            self.clients.clear();
        }

        let (key, traffic) = match self.clients.entry((client, epoch)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let (_, source) = self.sources.iter().find(|(known, _)| *known == epoch)?;
                let key = source.key(KeyName::to_client(self.purpose, epoch, client));
                let traffic = TrafficKey::new(&key.root, self.sequence.salt);
                entry.insert((key, traffic))
            }
        };
        self.sequence.seal(batch, key, traffic, packet, options)
    }
}
