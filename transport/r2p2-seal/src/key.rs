use std::fmt;
use std::hash::Hasher as _;

use r2p2::wire::{ClientKey, MessageType};
use ring::{digest, hkdf, hmac};
use siphasher::sip::SipHasher24;
use siphasher::sip128::{Hasher128 as _, SipHasher24 as SipHasher24Wide};

use crate::salt::{SECOND, WallTime};

/// 32 bytes of secret key material.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; Self::LEN]);

impl Secret {
    /// Length in bytes.
    pub const LEN: usize = 32;

    /// Creates a secret from random bytes.
    pub const fn new(bytes: [u8; Self::LEN]) -> Self {
        Self(bytes)
    }

    /// Exposes the bytes, for example to write a key file.
    pub const fn bytes(&self) -> &[u8; Self::LEN] {
        &self.0
    }

    /// Derives a secret for `label`, which reveals neither this secret nor its other derivations.
    #[must_use]
    pub fn derive(&self, label: &str) -> Self {
        Self(self.expand(&[b"secret ", label.as_bytes()]))
    }

    /// Computes a MAC over `parts`, all but the last of which must have a fixed length. Compare
    /// tags with [`is_equal`].
    #[must_use]
    pub fn tag(&self, parts: &[&[u8]]) -> [u8; Self::LEN] {
        self.expand(&[&[&b"tag "[..]], parts].concat())
    }

    /// Starts an incremental MAC, for data too large to hold in memory.
    pub fn tagger(&self) -> Tagger {
        let key: [u8; Self::LEN] = self.expand(&[b"tagger"]);
        Tagger(hmac::Context::with_key(&hmac::Key::new(
            hmac::HMAC_SHA256,
            &key,
        )))
    }

    pub(crate) fn expand<const N: usize>(&self, info: &[&[u8]]) -> [u8; N] {
        const { assert!(N <= Self::LEN) };
        let mut output = [0; Self::LEN];
        let key = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &self.0);
        let filled = key
            .expand(info, hkdf::HKDF_SHA256)
            .and_then(|expanded| expanded.fill(&mut output));
        filled.expect("a secret has the length of a SHA-256 hash");
        std::array::from_fn(|i| output[i])
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// An incremental HMAC-SHA256.
#[derive(Clone)]
pub struct Tagger(hmac::Context);

impl Tagger {
    /// Feeds in more data.
    pub fn add(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// Returns the tag.
    #[must_use]
    pub fn finish(self) -> [u8; Secret::LEN] {
        self.0
            .sign()
            .as_ref()
            .try_into()
            .expect("a SHA-256 hash has 32 bytes")
    }
}

impl fmt::Debug for Tagger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tagger(..)")
    }
}

/// Compares two tags in constant time.
#[must_use]
pub fn is_equal(left: &[u8], right: &[u8]) -> bool {
    // `hmac::verify` is ring's constant-time comparison. The key is irrelevant.
    let key = hmac::Key::new(hmac::HMAC_SHA256, &[]);
    hmac::verify(&key, left, hmac::sign(&key, right).as_ref()).is_ok()
}

/// The kind of packets that a key protects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Purpose {
    /// Messages between nodes.
    Members = 1,
    /// Status requests to gateways, routers and aggregators, and their replies.
    Roles = 2,
    /// One client's requests.
    Request = 3,
    /// Replies to one client.
    Reply = 4,
    /// DROPs from a gateway or router to one client.
    Refusal = 5,
    /// Messages that the aggregator reads or writes.
    Aggregation = 6,
    /// FEEDBACK that reports answered requests.
    Feedback = 7,
    /// FEEDBACK that announces a group's members or a node's availability.
    Announcement = 8,
}

impl Purpose {
    const fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            1 => Self::Members,
            2 => Self::Roles,
            3 => Self::Request,
            4 => Self::Reply,
            5 => Self::Refusal,
            6 => Self::Aggregation,
            7 => Self::Feedback,
            8 => Self::Announcement,
            _ => return None,
        })
    }

    pub(crate) fn covers(self, kind: u8) -> bool {
        use MessageType::{Ack, Drop, Event, Feedback, InProgress, RaftMessage, Request, Response};
        let kinds: &[MessageType] = match self {
            Self::Members | Self::Aggregation => &[RaftMessage],
            Self::Roles => &[Request, Response],
            Self::Feedback | Self::Announcement => &[Feedback],
            Self::Request => &[Request],
            Self::Reply => &[Response, Event, Ack, Drop, InProgress],
            Self::Refusal => &[Drop],
        };
        kinds.iter().any(|covered| *covered as u8 == kind)
    }

    /// Whether a message of type `kind` may be challenged, to rule out a replay.
    ///
    /// Replies, refusals and FEEDBACK are never challenged, because their sending thread may never
    /// receive, and so couldn't answer. Their receivers detect replays by sequence number.
    pub(crate) const fn requires_proof(self, kind: u8) -> bool {
        match self {
            Self::Members | Self::Aggregation | Self::Request | Self::Announcement => true,
            Self::Roles => kind == MessageType::Request as u8,
            Self::Reply | Self::Refusal | Self::Feedback => false,
        }
    }
}

pub(crate) const NAME_LEN: usize = 16;

/// Returns the [number](ClientKey::number) of the client `name`: the first eight bytes of the
/// name's SHA-256 hash, big-endian.
///
/// Services store these numbers, so this function must never change.
pub fn client_number(name: &str) -> u64 {
    let hash = digest::digest(&digest::SHA256, name.as_bytes());
    let number = u64::from_be_bytes(std::array::from_fn(|i| hash.as_ref()[i]));
    // No name may stand for the owner, or for a client without a key.
    number.max(ClientKey::OWNER + 1)
}

/// A key's public attributes. The key is derived from them, so a client can't alter its identity,
/// permissions or expiry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeyName {
    /// The client's [number](ClientKey::number), or 0 for the keys of nodes and network roles.
    pub number: u64,
    /// The client's [permissions](ClientKey::rights). Only keys for requests have any.
    pub rights: u8,
    /// What the key protects.
    pub purpose: Purpose,
    /// Key rotation epoch.
    pub epoch: u8,
    /// Expiry in minutes since the Unix epoch, or 0 for never.
    pub expiry: u32,
}

impl KeyName {
    /// Names a key shared by nodes or network roles.
    pub const fn shared(purpose: Purpose, epoch: u8) -> Self {
        Self {
            number: 0,
            rights: 0,
            purpose,
            epoch,
            expiry: 0,
        }
    }

    /// Names the key for replies or refusals to client `number`.
    pub const fn to_client(purpose: Purpose, epoch: u8, number: u64) -> Self {
        Self {
            number,
            rights: 0,
            purpose,
            epoch,
            expiry: 0,
        }
    }

    /// Encodes the name, which starts like the *key* extension of an opened packet.
    pub(crate) fn emit(&self) -> [u8; NAME_LEN] {
        let mut bytes = [0; NAME_LEN];
        bytes[..8].copy_from_slice(&self.number.to_be_bytes());
        bytes[8] = self.rights;
        bytes[9] = self.epoch;
        bytes[10] = self.purpose as u8;
        // Byte 11 is reserved for the seal's flags.
        bytes[12..].copy_from_slice(&self.expiry.to_be_bytes());
        bytes
    }

    /// Decodes a name.
    pub(crate) fn parse(bytes: &[u8; NAME_LEN]) -> Option<Self> {
        let [number @ .., rights, epoch, purpose, _, e0, e1, e2, e3] = *bytes;
        let number = u64::from_be_bytes(number);
        if number == 0 && rights != 0 {
            return None;
        }

        Some(Self {
            number,
            rights,
            purpose: Purpose::from_wire(purpose)?,
            epoch,
            expiry: u32::from_be_bytes([e0, e1, e2, e3]),
        })
    }

    pub(crate) const fn expires_at(&self) -> WallTime {
        match self.expiry {
            0 => WallTime::MAX,
            minutes => minutes as WallTime * 60 * SECOND,
        }
    }

    pub(crate) const fn has_client(&self) -> bool {
        self.number != 0
    }
}

/// Everything needed to seal and open packets under one name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key {
    /// The key's public attributes.
    pub name: KeyName,
    pub(crate) root: Secret,
    pub(crate) gate: GateKey,
}

impl Key {
    /// Encoded length in bytes.
    pub const LEN: usize = NAME_LEN + Secret::LEN + GATE_KEY_LEN;

    /// Encodes the key for a key file.
    pub fn emit(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..NAME_LEN].copy_from_slice(&self.name.emit());
        bytes[NAME_LEN..][..Secret::LEN].copy_from_slice(self.root.bytes());
        bytes[NAME_LEN + Secret::LEN..].copy_from_slice(&self.gate.0);
        bytes
    }

    /// Decodes a key. Returns `None` if its purpose is unknown, or it has permissions but no
    /// number.
    pub fn parse(bytes: &[u8; Self::LEN]) -> Option<Self> {
        let (name, rest) = bytes.split_first_chunk()?;
        let (root, gate) = rest.split_first_chunk()?;
        let gate = GateKey(gate.try_into().ok()?);
        Some(Self {
            name: KeyName::parse(name)?,
            root: Secret::new(*root),
            gate,
        })
    }
}

/// Lets gateways and routers check that a packet comes from a key holder, but not decrypt it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gates(GateKey);

impl Gates {
    /// Encoded length in bytes.
    pub const LEN: usize = GATE_KEY_LEN;

    /// Decodes the secret from a key file.
    pub const fn new(bytes: [u8; Self::LEN]) -> Self {
        Self(GateKey(bytes))
    }

    /// Encodes the secret for a key file.
    pub const fn bytes(&self) -> &[u8; Self::LEN] {
        &self.0.0
    }

    pub(crate) fn gate(&self, name: &[u8; NAME_LEN]) -> GateKey {
        let mut hasher = SipHasher24Wide::new_with_key(&self.0.0);
        hasher.write(name);
        GateKey(hasher.finish128().as_bytes())
    }
}

/// A secret from which the keys of one purpose are derived.
#[derive(Clone, Debug)]
pub struct Source {
    secret: Secret,
    gates: Gates,
}

impl Source {
    /// Prepares a secret for derivation.
    pub fn new(secret: &Secret) -> Self {
        Self {
            secret: secret.clone(),
            gates: Gates(GateKey(secret.expand(&[b"gates"]))),
        }
    }

    /// Derives the key with this name.
    pub fn key(&self, name: KeyName) -> Key {
        Key {
            name,
            root: Secret(self.secret.expand(&[b"key", &name.emit()])),
            gate: self.gate(&name.emit()),
        }
    }

    /// Over ten times faster than [`key`](Self::key).
    pub(crate) fn gate(&self, name: &[u8; NAME_LEN]) -> GateKey {
        self.gates.gate(name)
    }

    /// Returns the part of this secret that gateways and routers need.
    pub const fn gates(&self) -> Gates {
        self.gates
    }
}

const GATE_KEY_LEN: usize = 16;

/// Key for the *gate tag*, a short MAC for cheaply rejecting floods of forged packets. A valid tag
/// alone grants nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct GateKey(pub(crate) [u8; GATE_KEY_LEN]);

impl GateKey {
    pub(crate) fn tag(&self, bytes: &[u8]) -> u64 {
        SipHasher24::new_with_key(&self.0).hash(bytes)
    }
}

impl fmt::Debug for GateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GateKey(..)")
    }
}
