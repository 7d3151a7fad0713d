//! Sealing of the packets of one thread.

use std::collections::HashMap;
use std::time::Duration;

use ahash::RandomState;
use bytes::{Bytes, BytesMut};
use r2p2::wire::SEAL_LEN;

use crate::WallTime;
use crate::guard::CLOCK_TOLERANCE;
use crate::key::{GateKey, Key, KeyName, Purpose, Source};
use crate::packet::{Salt, Seal, Traffic, seal};

/// Age at which a sender replaces its salt.
pub const RENEW_AFTER: Duration = Duration::from_secs(30);

/// Size in bytes of one allocation. Packets are slices of it, so that most packets need no
/// allocation.
const CHUNK: usize = 64 << 10;
/// Maximum number of clients whose keys are kept.
const CLIENTS_MAX: usize = 65_536;

/// A salt and the number of packets that were sealed under it.
#[derive(Debug)]
struct Sequence {
    salt: Salt,
    since: WallTime,
    next: u64,
    /// Whether the clock of this machine is behind or equal to those of all receivers. If not, the
    /// salt has the time 0, and every receiver demands a proof.
    trusts_clock: bool,
}

impl Sequence {
    const fn new(random: u64) -> Self {
        Self { salt: Salt { time: 0, random }, since: 0, next: 0, trusts_clock: true }
    }

    /// Replaces the salt if it is too old. Returns whether it did.
    fn renew(&mut self, now: WallTime) -> bool {
        // The clock may have been set back.
        if now.abs_diff(self.since) <= RENEW_AFTER.as_micros() as u64 {
            return false;
        }
        // The sum differs from all earlier random numbers, whatever the clock says.
        let random = self.salt.random.wrapping_add(1);
        self.salt = Salt { time: if self.trusts_clock { now } else { 0 }, random };
        (self.since, self.next) = (now, 0);
        true
    }

    /// A receiver says that its time is `theirs`. If this clock is ahead, the next salt has no time.
    fn compare(&mut self, theirs: WallTime) {
        if self.salt.time > theirs.saturating_add(CLOCK_TOLERANCE.as_micros() as u64) {
            (self.trusts_clock, self.since) = (false, 0);
        }
    }

    fn take(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        number
    }
}

/// How a packet is to be sealed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    pub(crate) flags: u8,
    pub(crate) token: u64,
    /// The only receiver, with the flag `ADDRESSED`.
    pub(crate) receiver: Option<r2p2::Address>,
    pub(crate) pad: bool,
}

/// Seals packets under one key.
#[derive(Debug)]
pub(crate) struct Sealer {
    key: Key,
    sequence: Sequence,
    traffic: Traffic,
    buffer: BytesMut,
}

impl Sealer {
    pub(crate) fn new(key: Key, random: u64) -> Self {
        let sequence = Sequence::new(random);
        Self { traffic: Traffic::new(&key.root, sequence.salt), key, sequence, buffer: BytesMut::new() }
    }

    /// Salt and number of the last packet.
    pub(crate) const fn last(&self) -> (Salt, u64) {
        (self.sequence.salt, self.sequence.next.saturating_sub(1))
    }

    /// See [`Sequence::compare`].
    pub(crate) fn compare_clock(&mut self, theirs: WallTime) {
        self.sequence.compare(theirs);
    }

    pub(crate) fn seal(&mut self, now: WallTime, packet: &[u8], options: Options) -> Option<Bytes> {
        if self.sequence.renew(now) {
            self.traffic = Traffic::new(&self.key.root, self.sequence.salt);
        }
        let Options { flags, token, receiver, pad } = options;
        let value = Seal { name: self.key.name, flags, salt: self.sequence.salt, number: self.sequence.take(), token };
        let buffer = room(&mut self.buffer, packet.len());
        seal(packet, &value, (self.key.gate, &self.traffic), receiver, pad, buffer).then(|| buffer.split().freeze())
    }
}

/// Seals packets for many clients. All share one salt and one count.
#[derive(Debug)]
pub(crate) struct ClientSealer {
    purpose: Purpose,
    /// The secrets by epoch.
    sources: Vec<(u8, Source)>,
    sequence: Sequence,
    /// Keys of the present salt, by the number of the client's key.
    clients: HashMap<u32, (KeyName, GateKey, Traffic), RandomState>,
    buffer: BytesMut,
}

impl ClientSealer {
    pub(crate) fn new(purpose: Purpose, sources: Vec<(u8, Source)>, random: u64, hash: RandomState) -> Self {
        let (sequence, clients) = (Sequence::new(random), HashMap::with_hasher(hash));
        Self { purpose, sources, sequence, clients, buffer: BytesMut::new() }
    }

    /// Returns `None` if the key of the client belongs to no known secret.
    pub(crate) fn seal(&mut self, now: WallTime, client: u32, packet: &[u8], options: Options) -> Option<Bytes> {
        if self.sequence.renew(now) || self.clients.len() >= CLIENTS_MAX {
            self.clients.clear();
        }
        if !self.clients.contains_key(&client) {
            let (epoch, source) = self.sources.iter().find(|(epoch, _)| epoch_of(client) == epoch % 16)?;
            let key = source.key(KeyName::to_client(self.purpose, *epoch, client));
            self.clients.insert(client, (key.name, key.gate, Traffic::new(&key.root, self.sequence.salt)));
        }
        let (name, gate, traffic) = self.clients.get(&client)?;
        let Options { flags, token, receiver, pad } = options;
        let value = Seal { name: *name, flags, salt: self.sequence.salt, number: self.sequence.take(), token };
        let buffer = room(&mut self.buffer, packet.len());
        seal(packet, &value, (*gate, traffic), receiver, pad, buffer).then(|| buffer.split().freeze())
    }
}

/// Epoch of the secret to which the key of a client belongs, modulo 16. It is a part of the key's
/// number, because log entries name only the number.
pub(crate) const fn epoch_of(client: u32) -> u8 {
    (client >> 28) as u8
}

fn room(buffer: &mut BytesMut, packet_len: usize) -> &mut BytesMut {
    // A padded header is at most 255 bytes long.
    let needed = packet_len + SEAL_LEN + 255;
    if buffer.capacity() < needed {
        *buffer = BytesMut::with_capacity(CHUNK.max(needed));
    }
    buffer
}
