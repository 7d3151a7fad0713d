//! Sealing of the packets of one thread.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use ahash::RandomState;
use bytes::{Bytes, BytesMut};
use r2p2::wire::{ClientKey, HEADER_LEN_MAX, SEAL_LEN};

use crate::key::{Key, KeyName, Purpose, Source};
use crate::packet::{Options, Seal, Traffic, seal};
use crate::salt::{RENEW_AFTER, Salt, WallTime};

/// Size in bytes of one allocation. Packets are slices of it, so that most packets need no
/// allocation.
const CHUNK: usize = 64 << 10;
/// Maximum number of clients whose keys are kept.
const CLIENTS_MAX: usize = 65_536;
/// Maximum number of packets encrypted with the keys derived from one salt: the limit of AES-GCM in
/// RFC 9001 §6.6.
pub(crate) const PACKETS_MAX: u32 = 1 << 23;

/// The current time and a random part of the nonces, shared by the packets that are encrypted
/// (sealed) in one batch.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// The present time.
    pub now: WallTime,
    /// Random value that becomes a part of these packets' encryption nonces. Draw it last, when the
    /// packets and `now` are fixed, and from a source outside the memory of the process. Two
    /// virtual machines that are resumed from one snapshot then use equal nonces only for equal
    /// packets.
    pub random: u64,
}

/// The current salt, from which the encryption keys are derived, and the numbering of the packets
/// sealed under it.
#[derive(Debug)]
struct Sequence {
    salt: Salt,
    /// A random number plus the number of salts so far. It goes into each new salt, so that no salt
    /// recurs, whatever the clock says.
    count: u64,
    since: WallTime,
    next: u32,
    /// Maximum number of packets that are encrypted under one salt, the value from which the
    /// encryption keys derive. The sender then takes a new salt.
    packets_max: u32,
    /// Whether new key-derivation salts include a timestamp from the local clock. It becomes false
    /// once a receiver's clock is found to be behind the local one. The timestamp is then 0, which
    /// makes every receiver verify this sender by challenge and response.
    trusts_clock: bool,
    buffer: BytesMut,
}

impl Sequence {
    fn new(count: u64, packets_max: u32) -> Self {
        Self {
            salt: Salt::default(),
            count,
            since: 0,
            next: PACKETS_MAX,
            packets_max: packets_max.min(PACKETS_MAX),
            trusts_clock: true,
            buffer: BytesMut::new(),
        }
    }

    /// Replaces the salt from which the sender's packet encryption key is derived, if it is too old
    /// or has been used for too many packets. Returns whether it did.
    fn renew(&mut self, Batch { now, random }: Batch) -> bool {
        // The clock may have been set back.
        if now.abs_diff(self.since) <= RENEW_AFTER && self.next < self.packets_max {
            return false;
        }
        self.count = self.count.wrapping_add(1);
        self.salt = Salt::new(if self.trusts_clock { now } else { 0 }, self.count ^ random);
        (self.since, self.next) = (now, 0);
        true
    }

    fn seal(
        &mut self,
        batch: Batch,
        key: &Key,
        traffic: &Traffic,
        packet: &[u8],
        options: Options,
    ) -> Option<Bytes> {
        let value = Seal::new(key.name, self.salt, (self.next, batch.random), options);
        self.next += 1;
        let needed = packet.len() + SEAL_LEN + HEADER_LEN_MAX;
        if self.buffer.capacity() < needed && !self.buffer.try_reclaim(needed) {
            self.buffer = BytesMut::with_capacity(CHUNK.max(needed));
        }
        seal(
            packet,
            value,
            (key.gate, traffic),
            options,
            &mut self.buffer,
        )?;
        Some(self.buffer.split().freeze())
    }
}

/// Encrypts and authenticates (seals) outgoing packets under one key.
#[derive(Debug)]
pub(crate) struct Sealer {
    key: Key,
    sequence: Sequence,
    traffic: Option<Traffic>,
}

impl Sealer {
    pub(crate) fn new(key: Key, random: u64, packets_max: u32) -> Self {
        Self {
            key,
            sequence: Sequence::new(random, packets_max),
            traffic: None,
        }
    }

    /// The salt (the id of this thread's packet sequence) and the sequence number of the packet
    /// that was encrypted last.
    pub(crate) const fn last(&self) -> (Salt, u32) {
        (self.sequence.salt, self.sequence.next.saturating_sub(1))
    }

    /// Makes the next packet use a new salt, and so new encryption keys derived from it.
    pub(crate) const fn end_salt(&mut self) {
        self.sequence.next = PACKETS_MAX;
    }

    /// Checks whether this sender's clock is ahead of `theirs`, the time that a receiver has
    /// reported. The check uses the timestamp in the salt, the id of the current packet sequence.
    /// If the clock is ahead, the sender switches to salts with the timestamp 0. Every receiver
    /// then verifies it by a challenge instead of trusting its clock.
    pub(crate) fn compare_clock(&mut self, theirs: WallTime) {
        if self.sequence.salt.is_from_the_future(theirs) {
            self.sequence.trusts_clock = false;
            self.end_salt();
        }
    }

    pub(crate) fn seal(&mut self, batch: Batch, packet: &[u8], options: Options) -> Option<Bytes> {
        if self.sequence.renew(batch) {
            self.traffic = Some(Traffic::new(&self.key.root, self.sequence.salt));
        }
        self.sequence
            .seal(batch, &self.key, self.traffic.as_ref()?, packet, options)
    }
}

/// Encrypts and authenticates packets for many clients, each with that client's key. All clients
/// share one sequence of packet numbers, and one salt for key derivation.
#[derive(Debug)]
pub(crate) struct ClientSealer {
    purpose: Purpose,
    /// The secrets from which the keys of clients are derived, each with its epoch (generation
    /// number).
    sources: Vec<(u8, Source)>,
    sequence: Sequence,
    /// Cache of the encryption keys derived for each client under the current salt, by the numeric
    /// id of the client's credential.
    clients: HashMap<u32, (Key, Traffic), RandomState>,
}

impl ClientSealer {
    pub(crate) fn new(
        purpose: Purpose,
        sources: Vec<(u8, Source)>,
        random: u64,
        packets_max: u32,
        hash: RandomState,
    ) -> Self {
        Self {
            purpose,
            sources,
            sequence: Sequence::new(random, packets_max),
            clients: HashMap::with_hasher(hash),
        }
    }

    /// Encrypts and authenticates `packet` for the client whose key has the number `client`.
    /// Returns `None` if this process lacks the secret from which that key is derived.
    pub(crate) fn seal(
        &mut self,
        batch: Batch,
        client: u32,
        packet: &[u8],
        options: Options,
    ) -> Option<Bytes> {
        if self.sequence.renew(batch) || self.clients.len() >= CLIENTS_MAX {
            self.clients.clear();
        }
        let (key, traffic) = match self.clients.entry(client) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let (epoch, source) = self
                    .sources
                    .iter()
                    .find(|(epoch, _)| ClientKey::epoch(client) == *epoch)?;
                let key = source.key(KeyName::to_client(self.purpose, *epoch, client));
                let traffic = Traffic::new(&key.root, self.sequence.salt);
                new.insert((key, traffic))
            }
        };
        self.sequence.seal(batch, key, traffic, packet, options)
    }
}
