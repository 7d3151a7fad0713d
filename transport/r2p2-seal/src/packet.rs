use std::ops::Range;

use bytes::{Buf, BytesMut};
use r2p2::Address;
use r2p2::wire::{HEADER_LEN, HEADER_LEN_MAX, KEY, KEY_LEN, SEAL_TAG_LEN, SEALED_KEY_LEN};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::key::{GateKey, KeyName, NAME_LEN, Secret};
use crate::salt::Salt;

const PREFIX_LEN: usize = 2;
const SESSION: u8 = 1;
const FORWARDED: u8 = 6;
const FORWARDED_LEN: usize = r2p2::FORWARDED_LEN;

// Field offsets within a `Seal`.
const FLAGS: usize = 11;
const SALT: usize = NAME_LEN;
const NUMBER: usize = SALT + Salt::LEN;
const RANDOM: usize = NUMBER + 4;
const TOKEN: usize = RANDOM + 8;
const RECEIVER: usize = TOKEN + 8;
const GATE: usize = RECEIVER + 4;
const _: () = assert!(GATE + 4 == SEALED_KEY_LEN && FLAGS < NUMBER - 16);

/// The client sent the packet to a gateway or router, which may forward it.
pub(crate) const FORWARDABLE: u8 = 0x01;
/// The packet asks its recipient to prove that it's live.
pub(crate) const CHALLENGE: u8 = 0x02;
/// The packet answers a challenge, echoing it in the token field.
pub(crate) const PROOF: u8 = 0x04;

/// Identifies a packet stream by key name and salt. The salt alone is visible on the network, so
/// another client could claim it first.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SaltId {
    /// The key name, with the flags cleared.
    head: u128,
    /// The 16 bytes that end with the salt. They overlap `head`, so that one load reads them.
    tail: u128,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Seal([u8; SEALED_KEY_LEN]);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    pub(crate) flags: u8,
    /// A client's address token, the [`fingerprint`] of a node's source address, or an echoed
    /// challenge.
    pub(crate) token: u64,
    /// The [`receiver`] hash of the only address that may accept the packet, or 0 for any.
    pub(crate) receiver: u32,
    /// Pad the header to its maximum length. Replies to unvalidated addresses are limited to three
    /// times the request's size, and this leaves room for a member list.
    pub(crate) pad: bool,
    /// Offset of an existing *key* extension, which is always last and is replaced by the seal.
    pub(crate) key_offset: Option<usize>,
}

impl Seal {
    /// The gate tag is filled in once the packet's length is known.
    pub(crate) fn new(
        name: KeyName,
        salt: Salt,
        (number, random): (u32, u64),
        options: Options,
    ) -> Self {
        let mut value = [0; SEALED_KEY_LEN];
        value[..SALT].copy_from_slice(&name.emit());
        value[FLAGS] = options.flags;
        value[SALT..NUMBER].copy_from_slice(&salt.0);
        value[NUMBER..RANDOM].copy_from_slice(&number.to_be_bytes());
        value[RANDOM..TOKEN].copy_from_slice(&random.to_be_bytes());
        value[TOKEN..RECEIVER].copy_from_slice(&options.token.to_be_bytes());
        value[RECEIVER..GATE].copy_from_slice(&options.receiver.to_be_bytes());
        Self(value)
    }

    #[inline]
    fn field<const N: usize>(&self, offset: usize) -> [u8; N] {
        *self.0[offset..]
            .first_chunk()
            .expect("the fields lie within the seal")
    }

    /// Returns the key name and the salt, which are the first 28 bytes, without the flags byte.
    #[inline]
    pub(crate) fn salt_id(&self) -> SaltId {
        let flags_mask: u128 = 0xff << (8 * FLAGS);
        SaltId {
            head: u128::from_le_bytes(self.field(0)) & !flags_mask,
            tail: u128::from_le_bytes(self.field(NUMBER - 16)),
        }
    }

    pub(crate) const fn has_flag(&self, flag: u8) -> bool {
        self.0[FLAGS] & flag != 0
    }

    pub(crate) fn salt(&self) -> Salt {
        Salt(self.field(SALT))
    }

    pub(crate) fn number(&self) -> u32 {
        u32::from_be_bytes(self.field(NUMBER))
    }

    pub(crate) fn token(&self) -> u64 {
        u64::from_be_bytes(self.field(TOKEN))
    }

    pub(crate) fn receiver_hash(&self) -> u32 {
        u32::from_be_bytes(self.field(RECEIVER))
    }

    fn nonce(&self) -> Nonce {
        Nonce::assume_unique_for_key(self.field(NUMBER))
    }

    /// Computes the gate tag of a packet of `len` bytes.
    ///
    /// The tag covers `len`, so that an attacker can't provoke a challenge by copying the seal onto
    /// a shorter packet.
    fn gate_tag(&self, gate: GateKey, len: usize) -> [u8; 4] {
        let mut value = self.0;
        value[GATE..].copy_from_slice(&(len as u32).to_be_bytes());
        // The gate key already depends on the name, so skip it and put the flags in its last byte.
        value[SALT - 1] = value[FLAGS];
        (gate.tag(&value[SALT - 1..]) as u32).to_be_bytes()
    }

    /// Builds the AEAD associated data in `buf`.
    ///
    /// Every 16 bytes cost time, so fields already covered by the key or nonce are omitted.
    fn associated_data<'a>(
        &self,
        fixed_header: &[u8],
        extensions: &[u8],
        buf: &'a mut [u8; HEADER_LEN_MAX],
    ) -> Aad<&'a [u8]> {
        const EXTENSIONS_START: usize = HEADER_LEN + SEALED_KEY_LEN - TOKEN;

        let end = EXTENSIONS_START + extensions.len();

        // The flags and a zero take the place of the header's magic and length bytes.
        buf[0] = self.0[FLAGS];
        buf[1] = 0;
        buf[2..HEADER_LEN].copy_from_slice(&fixed_header[2..HEADER_LEN]);
        buf[HEADER_LEN..EXTENSIONS_START].copy_from_slice(&self.0[TOKEN..]);
        buf[EXTENSIONS_START..end].copy_from_slice(extensions);
        Aad::from(&buf[..end])
    }
}

pub(crate) fn fingerprint(address: Address) -> u64 {
    GateKey([0; 16]).tag(&address.to_bytes())
}

/// Hashes an address for a seal's receiver field.
///
/// Never returns 0, which stands for any receiver.
pub(crate) fn receiver(address: Address) -> u32 {
    (fingerprint(address) as u32).max(1)
}

#[derive(Debug)]
pub(crate) struct TrafficKey(Box<LessSafeKey>);

impl TrafficKey {
    pub(crate) fn new(root: &Secret, salt: Salt) -> Self {
        let key: [u8; 16] = root.expand(&[b"traffic", &salt.0]);
        let key = UnboundKey::new(&AES_128_GCM, &key).expect("AES-128 keys are 16 bytes");
        Self(Box::new(LessSafeKey::new(key)))
    }
}

pub(crate) fn forwarded_client(header: &[u8]) -> Option<Address> {
    let [kind, len, client @ .., _hop] =
        *header.get(HEADER_LEN..)?.first_chunk::<FORWARDED_LEN>()?;
    if kind != FORWARDED || usize::from(len) != FORWARDED_LEN - PREFIX_LEN {
        return None;
    }
    Some(Address::from_bytes(client))
}

/// Where the *key* extension is in a packet's header.
pub(crate) struct KeyExtension {
    pub(crate) offset: usize,
    pub(crate) value_len: usize,
}

pub(crate) fn find_key_extension(packet: &[u8]) -> Option<KeyExtension> {
    let (offset, value_len) = find_extension(packet, KEY)?;
    Some(KeyExtension { offset, value_len })
}

/// Returns the session id and the seq of a plaintext packet.
pub(crate) fn session_of(packet: &[u8]) -> Option<(u64, u64)> {
    let (offset, _) = find_extension(packet, SESSION)?;
    let mut value = packet.get(offset + PREFIX_LEN..)?;
    Some((value.try_get_u64().ok()?, value.try_get_u64().ok()?))
}

/// Returns the offset of an extension, and the length of its value.
#[inline]
fn find_extension(packet: &[u8], wanted: u8) -> Option<(usize, usize)> {
    let header_len = usize::from(*packet.get(1)?);
    let header = packet.get(..header_len)?;

    let mut offset = HEADER_LEN;
    loop {
        match header.get(offset)? {
            // A zero byte is padding, and has no length.
            0 => offset += 1,
            kind => {
                let len = usize::from(*header.get(offset + 1)?);
                if *kind == wanted {
                    return Some((offset, len));
                }
                offset += PREFIX_LEN + len;
            }
        }
    }
}

/// Overwrites `out` with the sealed `packet`. Returns `None` if its header is invalid or has no
/// room for the seal.
pub(crate) fn seal(
    packet: &[u8],
    mut seal: Seal,
    (gate, traffic): (GateKey, &TrafficKey),
    Options {
        pad,
        key_offset: key_at,
        ..
    }: Options,
    out: &mut BytesMut,
) -> Option<()> {
    let (header, body) = packet.split_at_checked(usize::from(*packet.get(1)?))?;
    let kept_len = key_at.unwrap_or(header.len());
    let max_seal_offset = HEADER_LEN_MAX - PREFIX_LEN - SEALED_KEY_LEN;
    if !(HEADER_LEN..=max_seal_offset).contains(&kept_len) {
        return None;
    }

    let seal_offset = if pad { max_seal_offset } else { kept_len };
    let header_len = seal_offset + PREFIX_LEN + SEALED_KEY_LEN;
    let len = header_len + body.len() + SEAL_TAG_LEN;
    let gate_tag = seal.gate_tag(gate, len);
    seal.0[GATE..].copy_from_slice(&gate_tag);

    out.clear();
    out.extend_from_slice(&header[..kept_len]);
    if pad {
        out.resize(seal_offset, 0);
    }
    out.extend_from_slice(&[KEY, SEALED_KEY_LEN as u8]);
    out.extend_from_slice(&seal.0);
    out.extend_from_slice(body);
    out[1] = header_len as u8;

    let (new_header, new_body) = out.split_at_mut(header_len);
    let scratch = &mut [0; HEADER_LEN_MAX];
    let associated = seal.associated_data(header, &new_header[HEADER_LEN..seal_offset], scratch);
    let tag = traffic
        .0
        .seal_in_place_separate_tag(seal.nonce(), associated, new_body)
        .ok()?;
    out.extend_from_slice(tag.as_ref());
    Some(())
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sealed {
    pub(crate) seal: Seal,
    pub(crate) name: KeyName,
    pub(crate) kind: u8,
    pub(crate) forwarded: Option<Address>,
    /// Length as sealed, excluding any *forwarded* extension.
    pub(crate) len: usize,
    pub(crate) header_len: usize,
}

/// The header or seal is invalid, or the packet was forwarded without `FORWARDABLE`.
pub(crate) struct Malformed;

#[inline]
pub(crate) fn parse_seal(packet: &[u8]) -> Result<Option<Sealed>, Malformed> {
    let [r2p2::wire::MAGIC, header_len, kind, ..] = *packet else {
        return Err(Malformed);
    };
    let header_len = usize::from(header_len);
    if header_len < HEADER_LEN || header_len > packet.len() {
        return Err(Malformed);
    }

    let Some(KeyExtension {
        offset: key_at,
        value_len,
    }) = find_key_extension(packet)
    else {
        return Ok(None);
    };
    let seal = Seal(
        packet[key_at + PREFIX_LEN..header_len]
            .try_into()
            .map_err(|_| Malformed)?,
    );
    let name = KeyName::parse(&seal.field(0)).ok_or(Malformed)?;

    let forwarded = forwarded_client(&packet[..key_at]);
    let is_wrongly_forwarded = forwarded.is_some() && !seal.has_flag(FORWARDABLE);
    if value_len != SEALED_KEY_LEN
        || packet.len() < header_len + SEAL_TAG_LEN
        || is_wrongly_forwarded
    {
        return Err(Malformed);
    }

    // The sender sealed the packet before the *forwarded* extension was added.
    let len = packet.len() - forwarded.map_or(0, |_| FORWARDED_LEN);
    Ok(Some(Sealed {
        seal,
        name,
        kind: kind >> 4,
        forwarded,
        len,
        header_len,
    }))
}

impl Sealed {
    /// A valid tag shows that a key holder wrote the seal, but says nothing about the rest.
    pub(crate) fn has_valid_gate_tag(&self, gate: GateKey) -> bool {
        self.seal.gate_tag(gate, self.len) == self.seal.field(GATE)
    }

    /// Decrypts `packet` in place, and returns the plaintext's range. The body stays put while the
    /// header shrinks toward it.
    pub(crate) fn open(&self, traffic: &TrafficKey, packet: &mut [u8]) -> Option<Range<usize>> {
        let key_at = self.header_len - PREFIX_LEN - SEALED_KEY_LEN;
        let (header, rest) = packet.split_at_mut_checked(self.header_len)?;
        let extensions_start = HEADER_LEN + self.forwarded.map_or(0, |_| FORWARDED_LEN);
        let extensions = &header[extensions_start..key_at];

        let scratch = &mut [0; HEADER_LEN_MAX];
        let associated = self.seal.associated_data(header, extensions, scratch);
        let body_len = traffic
            .0
            .open_in_place(self.seal.nonce(), associated, rest)
            .ok()?
            .len();

        // Shrink the seal to a plain *key* extension, or remove it if there is no client.
        header[key_at + 1] = KEY_LEN as u8;
        let key_len = if self.name.has_client() {
            PREFIX_LEN + KEY_LEN
        } else {
            0
        };
        let new_header_len = key_at + key_len;
        header[1] = new_header_len as u8;

        let start = self.header_len - new_header_len;
        header.copy_within(..new_header_len, start);
        Some(start..self.header_len + body_len)
    }
}
