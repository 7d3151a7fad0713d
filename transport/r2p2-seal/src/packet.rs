//! Layout of sealed packets (protocol.md §3.5).

use std::ops::Range;

use aes_gcm_siv::aead::AeadInPlace as _;
use aes_gcm_siv::{Aes128GcmSiv, KeyInit as _, Nonce, Tag};
use bytes::BytesMut;
use r2p2::Address;
use r2p2::wire::{HEADER_LEN, HEADER_LEN_MAX, KEY, KEY_LEN, SEAL_TAG_LEN, SEALED_KEY_LEN};

use crate::WallTime;
use crate::key::{GateKey, KeyName, NAME_LEN, Secret};

/// Length of the type and length bytes of an extension.
const PREFIX_LEN: usize = 2;
/// Type of the extension *forwarded*, which gateways and routers add to sealed packets.
const FORWARDED: u8 = 6;
/// Length of the extension *forwarded*.
const FORWARDED_LEN: usize = r2p2::FORWARDED_LEN;
/// Part of the seal that the gate tag covers.
const GATED_LEN: usize = SEALED_KEY_LEN - 8;

/// The packet is for the receiver with the address that the tag covers, and for no other.
pub(crate) const ADDRESSED: u8 = 0x01;
/// The packet is from one guard for another.
pub(crate) const CONTROL: u8 = 0x02;

/// Salt of one sending thread.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Salt {
    /// Time of its creation, by the clock of the sender.
    pub(crate) time: WallTime,
    pub(crate) random: u64,
}

impl Salt {
    pub(crate) const LEN: usize = 16;

    pub(crate) fn emit(self) -> [u8; Self::LEN] {
        (u128::from(self.time) << 64 | u128::from(self.random)).to_be_bytes()
    }

    pub(crate) fn parse(bytes: [u8; Self::LEN]) -> Self {
        let both = u128::from_be_bytes(bytes);
        Self { time: (both >> 64) as u64, random: both as u64 }
    }
}

/// The value of the extension *key* in a sealed packet, without the gate tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Seal {
    pub(crate) name: KeyName,
    pub(crate) flags: u8,
    pub(crate) salt: Salt,
    pub(crate) number: u64,
    /// Proves that a client receives packets at its address. 0 from all other senders.
    pub(crate) token: u64,
}

impl Seal {
    fn emit(&self, gate: GateKey) -> [u8; SEALED_KEY_LEN] {
        let mut value = [0; SEALED_KEY_LEN];
        value[..NAME_LEN].copy_from_slice(&self.name.emit());
        value[7] = self.flags;
        value[12..28].copy_from_slice(&self.salt.emit());
        value[28..36].copy_from_slice(&self.number.to_be_bytes());
        value[36..GATED_LEN].copy_from_slice(&self.token.to_be_bytes());
        let tag = gate.tag(&value[..GATED_LEN]);
        value[GATED_LEN..].copy_from_slice(&tag.to_be_bytes());
        value
    }
}

/// The key of one salt.
#[derive(Clone)]
pub(crate) struct Traffic(Aes128GcmSiv);

impl Traffic {
    pub(crate) fn new(root: &Secret, salt: Salt) -> Self {
        let key: [u8; 16] = root.expand(&[b"traffic", &salt.emit()]);
        Self(Aes128GcmSiv::new(&key.into()))
    }
}

impl std::fmt::Debug for Traffic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Traffic(..)")
    }
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&number.to_be_bytes());
    nonce.into()
}

/// The authenticated data: the header without the extension *forwarded*, and the receiver's address.
struct Associated {
    bytes: [u8; HEADER_LEN_MAX + Address::LEN],
    len: usize,
}

impl Associated {
    fn new(header: &[u8], receiver: Option<Address>) -> Self {
        let mut bytes = [0; HEADER_LEN_MAX + Address::LEN];
        let mut len = header.len();
        if forwarded(header).is_some() {
            len -= FORWARDED_LEN;
            bytes[..HEADER_LEN].copy_from_slice(&header[..HEADER_LEN]);
            bytes[HEADER_LEN..len].copy_from_slice(&header[HEADER_LEN + FORWARDED_LEN..]);
            bytes[1] = len as u8;
        } else {
            bytes[..len].copy_from_slice(header);
        }
        if let Some(receiver) = receiver {
            bytes[len..len + Address::LEN].copy_from_slice(&receiver.to_bytes());
            len += Address::LEN;
        }
        Self { bytes, len }
    }
}

/// Returns the client that a gateway or router has named in front of the other extensions.
pub(crate) fn forwarded(header: &[u8]) -> Option<Address> {
    let [kind, len, client @ .., _hop] = *header.get(HEADER_LEN..)?.first_chunk::<FORWARDED_LEN>()?;
    (kind == FORWARDED && usize::from(len) == FORWARDED_LEN - PREFIX_LEN).then(|| Address::from_bytes(client))
}

/// Finds the extension *key*: its offset and the length of its value.
pub(crate) fn find_key(packet: &[u8]) -> Option<(usize, usize)> {
    let header = packet.get(..usize::from(*packet.get(1)?))?;
    let mut at = HEADER_LEN;
    loop {
        match header.get(at)? {
            0 => at += 1,
            kind => {
                let len = usize::from(*header.get(at + 1)?);
                if *kind == KEY {
                    return Some((at, len));
                }
                at += PREFIX_LEN + len;
            }
        }
    }
}

/// Appends the sealed form of `packet` to `to`. Returns `false`, and appends nothing, if the header
/// would become too long.
///
/// With `pad`, the header gets the greatest length, so that an answer of three times the length of
/// the packet has room for the members of a group.
pub(crate) fn seal(
    packet: &[u8],
    seal: &Seal,
    (gate, traffic): (GateKey, &Traffic),
    receiver: Option<Address>,
    pad: bool,
    to: &mut BytesMut,
) -> bool {
    let Some(header_len) = packet.get(1).map(|len| usize::from(*len)).filter(|len| *len <= packet.len()) else {
        return false;
    };
    // The extension with only the number and the rights is the last one.
    let kept = find_key(packet).map_or(header_len, |(at, _)| at);
    let least = kept + PREFIX_LEN + SEALED_KEY_LEN;
    let new_len = if pad { HEADER_LEN_MAX } else { least };
    if least > HEADER_LEN_MAX || kept < HEADER_LEN {
        return false;
    }
    let start = to.len();
    to.reserve(new_len + packet.len() - header_len + SEAL_TAG_LEN);
    to.extend_from_slice(&packet[..kept]);
    to.resize(start + new_len - PREFIX_LEN - SEALED_KEY_LEN, 0);
    to.extend_from_slice(&[KEY, SEALED_KEY_LEN as u8]);
    to.extend_from_slice(&seal.emit(gate));
    to[start + 1] = new_len as u8;
    to.extend_from_slice(&packet[header_len..]);
    let (header, body) = to[start..].split_at_mut(new_len);
    let associated = Associated::new(header, receiver);
    let associated = &associated.bytes[..associated.len];
    match traffic.0.encrypt_in_place_detached(&nonce(seal.number), associated, body) {
        Ok(tag) => {
            to.extend_from_slice(&tag);
            true
        }
        Err(_) => {
            to.truncate(start);
            false
        }
    }
}

/// A sealed packet that was not opened yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sealed {
    pub(crate) seal: Seal,
    gate: u64,
    /// Hash input of the gate tag.
    gated: [u8; GATED_LEN],
    pub(crate) forwarded: Option<Address>,
    key_at: usize,
    header_len: usize,
}

/// The header is not that of an R2P2 packet, or its seal is incomplete.
pub(crate) struct Malformed;

/// Reads the seal of a packet. Returns `None` if the packet has none.
pub(crate) fn inspect(packet: &[u8]) -> Result<Option<Sealed>, Malformed> {
    let [r2p2::wire::MAGIC, header_len, ..] = *packet else { return Err(Malformed) };
    let header_len = usize::from(header_len);
    if header_len < HEADER_LEN || header_len > packet.len() {
        return Err(Malformed);
    }
    let Some((key_at, len)) = find_key(packet) else { return Ok(None) };
    let value =
        packet.get(key_at + PREFIX_LEN..header_len).and_then(|value| <&[u8; SEALED_KEY_LEN]>::try_from(value).ok());
    let Some(value) = value.filter(|_| len == SEALED_KEY_LEN && packet.len() >= header_len + SEAL_TAG_LEN) else {
        return Err(Malformed);
    };
    let u64_at = |at: usize| u64::from_be_bytes(std::array::from_fn(|i| value[at + i]));
    let mut name = std::array::from_fn(|i| value[i]);
    name[7] = 0;
    let Some(name) = KeyName::parse(&name) else { return Err(Malformed) };
    let seal = Seal {
        name,
        flags: value[7],
        salt: Salt { time: u64_at(12), random: u64_at(20) },
        number: u64_at(28),
        token: u64_at(36),
    };
    let forwarded = forwarded(&packet[..header_len]);
    let gated = std::array::from_fn(|i| value[i]);
    Ok(Some(Sealed { seal, gate: u64_at(GATED_LEN), gated, forwarded, key_at, header_len }))
}

impl Sealed {
    pub(crate) const fn header_len(&self) -> usize {
        self.header_len
    }

    /// Whether the owner of the key has written this seal. This does not cover the rest of the packet.
    pub(crate) fn passes(&self, gate: GateKey) -> bool {
        gate.tag(&self.gated) == self.gate
    }

    /// Checks and decrypts the packet in place. Returns the range that has the packet without its
    /// seal, and the range of its body. `None` if the packet is forged.
    pub(crate) fn open(
        &self,
        traffic: &Traffic,
        receiver: Address,
        packet: &mut [u8],
    ) -> Option<(Range<usize>, Range<usize>)> {
        let receiver = (self.seal.flags & ADDRESSED != 0).then_some(receiver);
        let (header, rest) = packet.split_at_mut_checked(self.header_len)?;
        let (body, tag) = rest.split_at_mut_checked(rest.len().checked_sub(SEAL_TAG_LEN)?)?;
        let associated = Associated::new(header, receiver);
        let associated = &associated.bytes[..associated.len];
        traffic.0.decrypt_in_place_detached(&nonce(self.seal.number), associated, body, Tag::from_slice(tag)).ok()?;
        let body = self.header_len..self.header_len + body.len();
        // The header moves to the end of its place, so that the body can stay.
        let key_len = if self.seal.name.client.is_some() { PREFIX_LEN + KEY_LEN } else { 0 };
        let new_len = self.key_at + key_len;
        let start = self.header_len - new_len;
        if key_len > 0 {
            packet.copy_within(self.key_at + PREFIX_LEN..self.key_at + PREFIX_LEN + KEY_LEN, self.header_len - KEY_LEN);
            packet[self.header_len - KEY_LEN - 1] = KEY_LEN as u8;
            packet[self.header_len - KEY_LEN - 2] = KEY;
        }
        packet.copy_within(..self.key_at, start);
        packet[start + 1] = new_len as u8;
        Some((start..body.end, body))
    }
}
