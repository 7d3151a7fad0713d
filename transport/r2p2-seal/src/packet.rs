//! Layout of sealed packets (docs/internals/protocol/keys.md).

use std::ops::Range;

use bytes::BytesMut;
use r2p2::Address;
use r2p2::wire::{HEADER_LEN, HEADER_LEN_MAX, KEY, KEY_LEN, SEAL_TAG_LEN, SEALED_KEY_LEN};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::key::{GateKey, KeyName, NAME_LEN, Secret};
use crate::salt::Salt;

/// Length of the type and length bytes of an extension.
const PREFIX_LEN: usize = 2;
/// Type code of the header extension *forwarded*. A gateway or router adds it to an encrypted
/// packet to state the address of the original client.
const FORWARDED: u8 = 6;
/// Length in bytes of the header extension *forwarded*, in which a gateway or router states the
/// address of the original client.
const FORWARDED_LEN: usize = r2p2::FORWARDED_LEN;

// Offsets in the value of the extension *key*.
const FLAGS: usize = 7;
const SALT: usize = NAME_LEN;
const NUMBER: usize = SALT + Salt::LEN;
const RANDOM: usize = NUMBER + 4;
const TOKEN: usize = RANDOM + 8;
const RECEIVER: usize = TOKEN + 8;
const GATE: usize = RECEIVER + 4;
const _: () = assert!(GATE + 4 == SEALED_KEY_LEN);

/// Flag in a packet's authentication data: the client has sent the packet to a gateway or router,
/// which may forward it.
pub(crate) const FORWARDABLE: u8 = 0x01;
/// Flag in a packet's authentication data: this packet is a challenge. With it, a receiver asks a
/// sender to prove that the sender is active now.
pub(crate) const CHALLENGE: u8 = 0x02;
/// Flag in a packet's authentication data: the packet answers a receiver's challenge, to prove that
/// it is not a replay. The token field holds the challenge's value.
pub(crate) const PROOF: u8 = 0x04;

/// Identifies one sender's sequence of encrypted packets by its salt and the name of its encryption
/// key. The salt alone would not do: it is visible on the network, so another client could use it
/// first.
pub(crate) type SaltId = (u128, u64);

/// The cryptographic header of an encrypted packet, sent as the value of the header extension
/// *key*. It holds the key's name, a salt, a nonce, an address token, a hash of the receiver's
/// address and a short authentication tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Seal([u8; SEALED_KEY_LEN]);

/// The fields of an encrypted packet's cryptographic header (its seal) that the sender chooses for
/// each packet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    pub(crate) flags: u8,
    /// A value that validates the sender's address. It is the address token issued to a client, the
    /// [`fingerprint`] of a node's source address, or the value echoed from a receiver's challenge.
    pub(crate) token: u64,
    /// Hash of the only destination address that may accept the packet, as computed by
    /// [`receiver`]; 0 if any address may.
    pub(crate) receiver: u32,
    /// Whether to pad the header to its maximum length. To prevent amplification, a reply to an
    /// unvalidated address may be at most three times as long as the request. Padding the request
    /// thus leaves room for a reply that lists the group's members.
    pub(crate) pad: bool,
    /// Offset of the extension *key* if the plain packet has one, as [`find_key`] returns it. It is
    /// the last extension, and the seal replaces it.
    pub(crate) key_at: Option<usize>,
}

impl Seal {
    /// Creates the cryptographic header (seal) of a packet. The header's short authentication tag,
    /// which lets receivers reject floods cheaply, is filled in later, when the packet's length is
    /// known.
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
    fn field<const N: usize>(&self, at: usize) -> [u8; N] {
        *self.0[at..]
            .first_chunk()
            .expect("the fields lie within the seal")
    }

    #[inline]
    pub(crate) fn salt_id(&self) -> SaltId {
        (
            u128::from_le_bytes(self.field(0)) & !(0xff << (8 * FLAGS)),
            u64::from_le_bytes(self.field(16)),
        )
    }

    pub(crate) const fn has(&self, flag: u8) -> bool {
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

    pub(crate) fn receiver(&self) -> u32 {
        u32::from_be_bytes(self.field(RECEIVER))
    }

    fn nonce(&self) -> Nonce {
        Nonce::assume_unique_for_key(self.field(NUMBER))
    }

    /// Computes the gate tag of a packet of `len` bytes: a short keyed hash with which a receiver
    /// cheaply rejects floods. The tag covers the length, so an attacker cannot provoke an
    /// authentication challenge by copying this header onto a shorter packet.
    fn gate_tag(&self, gate: GateKey, len: usize) -> [u8; 4] {
        let mut value = self.0;
        value[GATE..].copy_from_slice(&(len as u32).to_be_bytes());
        // The name has chosen the key. The flags take the place of its last byte.
        value[SALT - 1] = value[FLAGS];
        (gate.tag(&value[SALT - 1..]) as u32).to_be_bytes()
    }

    /// Writes a packet's associated data for AEAD into `to`, and returns it. The data comes from
    /// the `fixed` header, this authentication extension, and the other header `extensions`. Every
    /// 16 bytes cost time, so fields that the key and the nonce already cover are omitted.
    fn associated<'a>(
        &self,
        fixed: &[u8],
        extensions: &[u8],
        to: &'a mut [u8; HEADER_LEN_MAX],
    ) -> Aad<&'a [u8]> {
        const START: usize = HEADER_LEN + SEALED_KEY_LEN - TOKEN;
        let end = START + extensions.len();
        (to[0], to[1]) = (self.0[FLAGS], 0);
        to[2..HEADER_LEN].copy_from_slice(&fixed[2..HEADER_LEN]);
        to[HEADER_LEN..START].copy_from_slice(&self.0[TOKEN..]);
        to[START..end].copy_from_slice(extensions);
        Aad::from(&to[..end])
    }
}

/// Returns the 64-bit hash that represents `address` in the cryptographic header of an encrypted
/// packet.
pub(crate) fn fingerprint(address: Address) -> u64 {
    GateKey([0; 16]).tag(&address.to_bytes())
}

/// Returns the 32-bit hash of `address` with which an encrypted packet's header names its only
/// permitted receiver. Never 0.
pub(crate) fn receiver(address: Address) -> u32 {
    (fingerprint(address) as u32).max(1)
}

/// The AES-128-GCM key for one sequence of packets from a sender. It is derived from a long-term
/// key and the salt that identifies the sequence.
#[derive(Debug)]
pub(crate) struct Traffic(Box<LessSafeKey>);

impl Traffic {
    pub(crate) fn new(root: &Secret, salt: Salt) -> Self {
        let key: [u8; 16] = root.expand(&[b"traffic", &salt.0]);
        Self(Box::new(LessSafeKey::new(
            UnboundKey::new(&AES_128_GCM, &key).expect("AES-128 has keys of 16 bytes"),
        )))
    }
}

/// Returns the address of the original client, which a gateway or router puts into the first header
/// extension when it forwards a packet. `None` if the header does not have that extension.
pub(crate) fn forwarded(header: &[u8]) -> Option<Address> {
    let [kind, len, client @ .., _hop] =
        *header.get(HEADER_LEN..)?.first_chunk::<FORWARDED_LEN>()?;
    (kind == FORWARDED && usize::from(len) == FORWARDED_LEN - PREFIX_LEN)
        .then(|| Address::from_bytes(client))
}

/// Finds the header extension of type *key*, which names the key that protects the packet. Returns
/// the extension's offset in `packet` and the length of its value, or `None` if there is no such
/// extension.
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

/// Encrypts and authenticates `packet`, and replaces the contents of `to` with the result. Returns
/// `None` if the packet's header is invalid or would become too long.
pub(crate) fn seal(
    packet: &[u8],
    mut seal: Seal,
    (gate, traffic): (GateKey, &Traffic),
    Options { pad, key_at, .. }: Options,
    to: &mut BytesMut,
) -> Option<()> {
    let (header, body) = packet.split_at_checked(usize::from(*packet.get(1)?))?;
    let kept = key_at.unwrap_or(header.len());
    let last = HEADER_LEN_MAX - PREFIX_LEN - SEALED_KEY_LEN;
    if !(HEADER_LEN..=last).contains(&kept) {
        return None;
    }
    let seal_at = if pad { last } else { kept };
    let header_len = seal_at + PREFIX_LEN + SEALED_KEY_LEN;
    let len = header_len + body.len() + SEAL_TAG_LEN;
    let gate_tag = seal.gate_tag(gate, len);
    seal.0[GATE..].copy_from_slice(&gate_tag);

    to.clear();
    to.extend_from_slice(&header[..kept]);
    if pad {
        to.resize(seal_at, 0);
    }
    to.extend_from_slice(&[KEY, SEALED_KEY_LEN as u8]);
    to.extend_from_slice(&seal.0);
    to.extend_from_slice(body);
    to[1] = header_len as u8;

    let (new_header, new_body) = to.split_at_mut(header_len);
    let room = &mut [0; HEADER_LEN_MAX];
    let associated = seal.associated(header, &new_header[HEADER_LEN..seal_at], room);
    let tag = traffic
        .0
        .seal_in_place_separate_tag(seal.nonce(), associated, new_body)
        .ok()?;
    to.extend_from_slice(tag.as_ref());
    Some(())
}

/// An encrypted packet that has not been authenticated and decrypted yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sealed {
    pub(crate) seal: Seal,
    pub(crate) name: KeyName,
    /// The R2P2 message type of the packet.
    pub(crate) kind: u8,
    pub(crate) forwarded: Option<Address>,
    /// Length of the packet in bytes as its sender encrypted it, without the header extension
    /// *forwarded* that a gateway or router adds.
    pub(crate) len: usize,
    pub(crate) header_len: usize,
}

/// Error for a packet whose header is not a valid R2P2 header, or whose cryptographic fields are
/// incomplete or invalid. It is also the error for a packet that was forwarded without the flag
/// `FORWARDABLE`.
pub(crate) struct Malformed;

/// Parses the cryptographic header (seal) of an encrypted packet. Returns `None` if the packet has
/// no such header.
#[inline]
pub(crate) fn inspect(packet: &[u8]) -> Result<Option<Sealed>, Malformed> {
    let [r2p2::wire::MAGIC, header_len, kind, ..] = *packet else {
        return Err(Malformed);
    };
    let header_len = usize::from(header_len);
    if header_len < HEADER_LEN || header_len > packet.len() {
        return Err(Malformed);
    }
    let Some((key_at, len)) = find_key(packet) else {
        return Ok(None);
    };
    let seal = Seal(
        packet[key_at + PREFIX_LEN..header_len]
            .try_into()
            .map_err(|_| Malformed)?,
    );
    let name = KeyName::parse(&seal.field(0)).ok_or(Malformed)?;
    let forwarded = forwarded(&packet[..key_at]);
    let is_diverted = forwarded.is_some() && !seal.has(FORWARDABLE);
    if len != SEALED_KEY_LEN || packet.len() < header_len + SEAL_TAG_LEN || is_diverted {
        return Err(Malformed);
    }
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
    /// Whether the short authentication tag in the packet's seal (its security fields) is valid
    /// under the key `gate`. If so, a holder of that key has written the seal. This cheap check
    /// does not cover the rest of the packet.
    pub(crate) fn passes(&self, gate: GateKey) -> bool {
        self.seal.gate_tag(gate, self.len) == self.seal.field(GATE)
    }

    /// Authenticates and decrypts `packet` in place with the key `traffic`. Returns the byte range
    /// of the resulting plaintext packet, or `None` if authentication fails. The header shrinks and
    /// moves up to the body, which stays where it was.
    pub(crate) fn open(&self, traffic: &Traffic, packet: &mut [u8]) -> Option<Range<usize>> {
        let key_at = self.header_len - PREFIX_LEN - SEALED_KEY_LEN;
        let (header, rest) = packet.split_at_mut_checked(self.header_len)?;
        let extensions = &header[HEADER_LEN + self.forwarded.map_or(0, |_| FORWARDED_LEN)..key_at];
        let room = &mut [0; HEADER_LEN_MAX];
        let associated = self.seal.associated(header, extensions, room);
        let body_len = traffic
            .0
            .open_in_place(self.seal.nonce(), associated, rest)
            .ok()?
            .len();
        // Of the seal, only the number and the rights of a client's key remain.
        header[key_at + 1] = KEY_LEN as u8;
        let new_len = key_at + self.name.client.map_or(0, |_| PREFIX_LEN + KEY_LEN);
        header[1] = new_len as u8;
        let start = self.header_len - new_len;
        header.copy_within(..new_len, start);
        Some(start..self.header_len + body_len)
    }
}
