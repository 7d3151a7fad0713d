//! Secrets, and the keys that are derived from them.

use std::fmt;
use std::hash::Hasher as _;

use r2p2::wire::{ClientKey, MessageType};
use ring::{hkdf, hmac};
use siphasher::sip::SipHasher24;
use siphasher::sip128::{Hasher128 as _, SipHasher24 as SipHasher24Wide};

/// 32 random bytes that only their owners know.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; Self::LEN]);

impl Secret {
    /// Length in bytes.
    pub const LEN: usize = 32;

    /// Creates a secret from random bytes.
    pub const fn new(bytes: [u8; Self::LEN]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes, for example to write them into a key file.
    pub const fn bytes(&self) -> &[u8; Self::LEN] {
        &self.0
    }

    /// Derives another secret for `label`. The holder of the derived secret can find out neither
    /// this secret nor others derived from it.
    #[must_use]
    pub fn derive(&self, label: &str) -> Self {
        Self(self.expand(&[b"secret ", label.as_bytes()]))
    }

    /// Returns an authentication tag over `parts`. The lengths of all parts but the last must be
    /// fixed. Compare tags with [`is_equal`].
    #[must_use]
    pub fn tag(&self, parts: &[&[u8]]) -> [u8; Self::LEN] {
        self.expand(&[&[&b"tag "[..]], parts].concat())
    }

    /// Returns an incremental HMAC-SHA256 with a key derived from this secret. It authenticates
    /// data that is too long to be in memory at once.
    pub fn tagger(&self) -> Tagger {
        let key: [u8; Self::LEN] = self.expand(&[b"tagger"]);
        Tagger(hmac::Context::with_key(&hmac::Key::new(
            hmac::HMAC_SHA256,
            &key,
        )))
    }

    /// HKDF-Expand with SHA-256 over the concatenated parts. `N` is at most 32.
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
    /// Prints nothing of the secret, because secrets do not belong in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Computes an authentication tag over a sequence of pieces (HMAC-SHA256).
#[derive(Clone)]
pub struct Tagger(hmac::Context);

impl Tagger {
    /// Appends `piece` to the data over which the authentication tag is computed.
    pub fn add(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// Returns the authentication tag (HMAC-SHA256) of all input so far.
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

/// Compares two authentication tags in constant time: the duration does not depend on their bytes.
#[must_use]
pub fn is_equal(one: &[u8], other: &[u8]) -> bool {
    // This is the comparison in constant time that ring offers. The key does not matter.
    let key = hmac::Key::new(hmac::HMAC_SHA256, &[]);
    hmac::verify(&key, one, hmac::sign(&key, other).as_ref()).is_ok()
}

/// Kind of packets that a key protects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Purpose {
    /// Messages between nodes.
    Members = 1,
    /// Status requests to gateways, routers and aggregators, and their replies.
    Roles = 2,
    /// The key protects the requests of one client.
    Request = 3,
    /// Replies of nodes to one client.
    Reply = 4,
    /// Packets in which a gateway or router tells one client that it has refused a request.
    Refusal = 5,
    /// Messages that the aggregator reads or writes.
    Aggregation = 6,
    /// The key protects FEEDBACK packets, in which servers report finished requests to a gateway or
    /// router.
    Feedback = 7,
    /// FEEDBACK packets in which a node tells gateways and routers the members of its group, or
    /// whether a router may send it requests.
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

    /// Whether keys with this purpose may be used to encrypt and authenticate packets of the R2P2
    /// message type `kind`.
    pub(crate) fn covers(self, kind: u8) -> bool {
        use MessageType::{Ack, Drop, Event, Feedback, RaftMessage, Request, Response};
        let kinds: &[MessageType] = match self {
            Self::Members | Self::Aggregation => &[RaftMessage],
            Self::Roles => &[Request, Response],
            Self::Feedback | Self::Announcement => &[Feedback],
            Self::Request => &[Request],
            Self::Reply => &[Response, Event, Ack, Drop],
            Self::Refusal => &[Drop],
        };
        kinds.iter().any(|covered| *covered as u8 == kind)
    }

    /// Whether a receiver may challenge the sender of a packet of type `kind` to prove that the
    /// packet is not a replay.
    ///
    /// Replies, refusals and FEEDBACK about finished requests are exempt: the thread that sends
    /// them may never receive, and then could not answer. Their receivers detect replays by
    /// sequence number instead.
    pub(crate) const fn demands_proof(self, kind: u8) -> bool {
        match self {
            Self::Members | Self::Aggregation | Self::Request | Self::Announcement => true,
            Self::Roles => kind == MessageType::Request as u8,
            Self::Reply | Self::Refusal | Self::Feedback => false,
        }
    }
}

/// Length of an encoded [`KeyName`].
pub(crate) const NAME_LEN: usize = 12;

/// The public attributes of a cryptographic key, such as its purpose, rights and expiry. Changing
/// any attribute gives the name of a different key, so a client cannot change the rights or the
/// expiry of its own key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeyName {
    /// Number and rights of a client's key; `None` for keys of nodes, gateways, routers and
    /// aggregators.
    pub client: Option<ClientKey>,
    /// Kind of packets that the key protects.
    pub purpose: Purpose,
    /// Generation, in key rotation, of the secret from which the key is derived.
    pub epoch: u8,
    /// Time at which the key expires, in minutes since the Unix epoch; 0 for never.
    pub expiry: u32,
}

impl KeyName {
    /// Name of a key that nodes, gateways, routers or aggregators share, and that belongs to no
    /// client.
    pub const fn shared(purpose: Purpose, epoch: u8) -> Self {
        Self {
            client: None,
            purpose,
            epoch,
            expiry: 0,
        }
    }

    /// Returns the name of the encryption key for replies or refusals to the client `number`.
    /// `epoch` is the generation of the cluster's secrets from which the key is derived.
    pub const fn to_client(purpose: Purpose, epoch: u8, number: u32) -> Self {
        Self {
            client: ClientKey::of_reply(number),
            purpose,
            epoch,
            expiry: 0,
        }
    }

    pub(crate) fn emit(&self) -> [u8; NAME_LEN] {
        let ClientKey { number, rights } = self.client.unwrap_or(ClientKey {
            number: 0,
            rights: 0,
        });
        let [a, b, c, d] = number.to_be_bytes();
        let [e, f, g, h] = self.expiry.to_be_bytes();
        [
            a,
            b,
            c,
            d,
            rights,
            self.purpose as u8,
            self.epoch,
            0,
            e,
            f,
            g,
            h,
        ]
    }

    pub(crate) fn parse(bytes: &[u8; NAME_LEN]) -> Option<Self> {
        let [a, b, c, d, rights, purpose, epoch, _, e, f, g, h] = *bytes;
        let number = u32::from_be_bytes([a, b, c, d]);
        let client = (number != 0).then_some(ClientKey { number, rights });
        let purpose = Purpose::from_wire(purpose).filter(|_| number != 0 || rights == 0)?;
        Some(Self {
            client,
            purpose,
            epoch,
            expiry: u32::from_be_bytes([e, f, g, h]),
        })
    }

    /// Number of the client's key; 0 for keys of nodes, gateways, routers and aggregators.
    pub fn number(&self) -> u32 {
        self.client.map_or(0, |client| client.number)
    }
}

/// A key with its name: all that its owner needs to encrypt and decrypt packets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key {
    /// The public description of the key: its client, purpose, epoch and expiry.
    pub name: KeyName,
    pub(crate) root: Secret,
    pub(crate) gate: GateKey,
}

impl Key {
    /// Length of an encoded key in bytes.
    pub const LEN: usize = NAME_LEN + Secret::LEN + GATE_KEY_LEN;

    /// Encodes the key for a key file.
    pub fn emit(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..NAME_LEN].copy_from_slice(&self.name.emit());
        bytes[NAME_LEN..][..Secret::LEN].copy_from_slice(self.root.bytes());
        bytes[NAME_LEN + Secret::LEN..].copy_from_slice(&self.gate.0);
        bytes
    }

    /// Decodes a key. `None` if it has an unknown purpose, or has rights but no client number.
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

/// Secret with which gateways and routers check that a packet comes from a client with a key. It
/// cannot decrypt anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gates(GateKey);

impl Gates {
    /// Length of the encoded secret in bytes.
    pub const LEN: usize = GATE_KEY_LEN;

    /// Creates the secret from its bytes, as they are stored in a key file.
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

    /// Derives only the key for the gate tag, a short tag that cheaply rejects floods. That takes
    /// less than a tenth of the time for the whole key.
    pub(crate) fn gate(&self, name: &[u8; NAME_LEN]) -> GateKey {
        self.gates.gate(name)
    }

    /// Returns the secret with which gateways and routers check packets without decrypting them.
    pub const fn gates(&self) -> Gates {
        self.gates
    }
}

const GATE_KEY_LEN: usize = 16;

/// Key for a short authentication tag on packets. The tag is cheap to check, so a receiver can
/// reject floods of forged packets early. A valid tag alone gives the sender no rights.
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
