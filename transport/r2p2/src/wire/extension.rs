//! Typed extensions between header and body (docs/internals/protocol/sessions.md).

use std::fmt;
use std::time::Duration;

use super::{Digest, HEADER_LEN, Mark, ParseError, Timing};
use crate::Address;

/// Extensions of a header: the fields beyond its fixed part.
///
/// On the wire an extension is a type byte, a length byte and the value, with all numbers in
/// network order. Type 0 has no length byte and is padding. Parsers skip unknown types.
///
/// | type | length | extension | on |
/// |---|---|---|---|
/// | 0 | - | padding | |
/// | 1 | 24 | session: client id, seq, first-unacknowledged seq | every packet, both directions |
/// | 2 | 8 | entry index | every packet of a response; a [pull](super::Pull) |
/// | 3 | 1 | reply status | first packet of a response |
/// | 4 | 16 | digest | first packet of a message of several packets |
/// | 5 | 0 | no handshake | first packet of a request of several packets |
/// | 6 | 19 | forwarded: client IP address, client port, hop | every packet from a forwarder |
/// | 7 | 0 | admin | first packet of a request |
/// | 8 | 5 or 52 | key: its number u32 and rights u8; in a sealed packet also everything that opens it ([`KEY_LEN`]) | every packet of an authenticated client, both directions |
/// | 9 | 8 | epoch of the membership | first packet of a response |
/// | 10 | 17 | answered: see [`Answered`](super::Answered) | FEEDBACK |
/// | 11 | 24 | nodes: see [`Nodes`](super::Nodes) | FEEDBACK |
/// | 12 | 8 | cluster | every packet of a message with a session |
/// | 13 | 5 | [timing](Timing): µs u32, mark u8 | first packet of an operation's request and response |
/// | 14 | 1 | bundle: the number of [items](super::Items) in the body | a request or response of one packet |
///
/// This struct does not store types 10 and 11: receivers of FEEDBACK read them separately. Never
/// send an extension to the C implementation, which treats everything after the first 8 bytes as
/// the body.
#[derive(Default, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extensions {
    /// The session id and sequence number of the client operation to which this message belongs.
    pub session: Option<Session>,
    /// The signals of congestion control. Only a message with a session has them.
    pub timing: Option<Timing>,
    /// In a reply to a client with a session, this is the index of the log entry at which the
    /// request was executed. Such a client sets the field itself only when it [asks for packets of
    /// a response](super::Pull), or asks which of its own packets are missing.
    ///
    /// A client without a session puts a nonce here instead, which every reply echoes.
    pub entry_index: Option<u64>,
    /// Status of a reply, unless the request simply succeeded.
    pub status: Option<ReplyStatus>,
    /// Digest of the whole message (see [`digest`](super::digest)).
    pub digest: Option<Digest>,
    /// Whether the client sends all packets of a multi-packet request at once, instead of waiting
    /// for an ACK of the first packet.
    pub no_handshake: bool,
    /// Set if a gateway or router forwarded the packet.
    pub forwarded: Option<Forwarded>,
    /// The request is for the receiving node itself, and the group does not order it.
    pub admin: bool,
    /// Epoch of the membership that the answering node knows. It increases with every membership
    /// change.
    pub epoch: Option<u64>,
    /// Id of the cluster that the message belongs to, so that clusters on the same addresses do not
    /// receive each other's requests.
    pub cluster: Option<u64>,
    /// Number of operations in the body, if the body is a [bundle](super::Items) of several
    /// requests or replies.
    pub bundle: Option<u8>,
    /// The key with which the client has authenticated itself. It is always the last extension.
    ///
    /// Only the process that decrypts and encrypts packets may be trusted to write it. Without
    /// packet encryption, anyone can claim any key.
    pub key: Option<ClientKey>,
}

/// A client's key: who a client is, and what it may do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientKey {
    /// Number that identifies the client's key; it is not the secret itself. It is never 0, which
    /// stands for no key.
    pub number: u32,
    /// Rights: a sum of [`ClientKey::WRITE`] and [`ClientKey::OPERATE`]. Every key may read.
    pub rights: u8,
}

impl ClientKey {
    /// Serial number of the key with which holders of the cluster's key file act as clients.
    pub const OWNER: u32 = 1;

    /// Returns the number of a client key: 4 bits of its secret's epoch (generation in key
    /// rotation), and 28 bits of its serial number. The epoch is included because log entries
    /// record only this number.
    pub const fn number(epoch: u8, serial: u32) -> u32 {
        (epoch as u32) << 28 | serial & 0x0fff_ffff
    }

    /// Returns the epoch (generation in key rotation) of the secret from which the key with this
    /// number is derived.
    pub const fn epoch(number: u32) -> u8 {
        (number >> 28) as u8
    }

    /// Returns whether `number` identifies the owner's key: the credential of clients that
    /// authenticate with the cluster's own key file. That key keeps the serial number
    /// [`Self::OWNER`] across key rotations.
    pub const fn is_of_owner(number: u32) -> bool {
        Self::number(0, number) == Self::OWNER
    }

    /// Right to send requests that change the service's state.
    pub const WRITE: u8 = 1;
    /// Right to send commands of an operator.
    pub const OPERATE: u8 = 2;

    /// Returns the header extension that names the client's cryptographic key, by its `number`, in
    /// a reply. The access rights in the extension are 0, because they mean nothing in a reply.
    /// `None` if `number` is 0, which stands for a client without a key.
    pub const fn of_reply(number: u32) -> Option<Self> {
        if number == 0 {
            None
        } else {
            Some(Self { number, rights: 0 })
        }
    }

    /// Returns whether the client has all of these rights.
    pub const fn may(&self, rights: u8) -> bool {
        self.rights & rights == rights
    }
}

/// The header extension that identifies an operation by session and sequence number. These stay the
/// same for all its retransmissions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Session {
    /// Id of the client's session. 0 requests a new session, and `seq` is then a nonce.
    pub client: u64,
    /// Number of the operation within the session.
    pub seq: u64,
    /// The client has a reply to all operations below this sequence number, or has given them up.
    /// In a session update (such as a keep-alive), which has `seq` 0, this field holds the update's
    /// number instead. In a request for a new session, it holds the `SessionTerms`.
    pub first_unacked: u64,
}

impl Session {
    /// Maximum sequence number of a session update, such as a keep-alive. These numbers have 31
    /// bits.
    pub const UPDATE_NUMBER_MAX: u32 = u32::MAX >> 1;
}

/// The properties that a client chooses for its session, such as the expiry time. The request that
/// opens the session carries them in the field [`Session::first_unacked`]. That field is free then,
/// because the session has no sequence numbers yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionTerms {
    /// Time without any request after which the session ends. Zero selects the servers' own expiry
    /// time.
    pub expiry: Duration,
    /// Whether the session is hidden from the replicated service. Such a session is used only to
    /// deduplicate requests.
    pub is_anonymous: bool,
}

impl SessionTerms {
    /// Shortest expiry time that a client can choose.
    pub const EXPIRY_MIN: Duration = Duration::from_millis(100);
    /// Longest expiry time that a client can choose. The servers' own expiry time is never shorter.
    pub const EXPIRY_MAX: Duration = Duration::from_secs(120);

    const ANONYMOUS: u64 = 1 << 63;

    /// Decodes the properties that a client chooses for its session: its expiry time, and whether
    /// the service sees it. Every value of `word` is valid.
    pub const fn from_word(word: u64) -> Self {
        Self {
            expiry: Duration::from_nanos(word & !Self::ANONYMOUS),
            is_anonymous: word & Self::ANONYMOUS != 0,
        }
    }

    /// Encodes these session options as one word. The highest bit is set for an anonymous session
    /// (one hidden from the service), and the other bits hold the expiry time in ns.
    pub fn to_word(self) -> u64 {
        let expiry = self.expiry.as_nanos().min(u128::from(!Self::ANONYMOUS)) as u64;
        expiry
            | if self.is_anonymous {
                Self::ANONYMOUS
            } else {
                0
            }
    }

    /// Decodes the properties that a client wants for a new session, such as the expiry time.
    /// `opening` is the session header extension of the request that opens the session.
    pub fn of(opening: Option<Session>) -> Self {
        Self::from_word(opening.map_or(0, |opening| opening.first_unacked))
    }
}

/// Origin of a forwarded packet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Forwarded {
    /// Address of the client, to which servers send the reply.
    pub client: Address,
    /// How often the packet has been forwarded. It prevents loops.
    pub hop: u8,
}

/// Status code of a reply that reports something other than plain success. An ordinary successful
/// reply carries no status.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum ReplyStatus {
    /// The session does not exist, so this transmission of the request was not executed. An earlier
    /// one may have been.
    Expired = 1,
    /// The request was executed, but the server no longer has the reply.
    ReplyGone,
    /// The request is too large and was not executed. The body is the limit in bytes (u64, network
    /// order) or empty.
    TooLarge,
    /// The service failed. The body contains its error message.
    ServiceError,
    /// Another node is the leader. The request was not executed, and the body may name the leader.
    NotLeader,
    /// The request was not executed, and no retransmission of it ever will be. The body is the
    /// reason, in UTF-8.
    Refused,
}

const SESSION: u8 = 1;
const ENTRY_INDEX: u8 = 2;
const STATUS: u8 = 3;
const DIGEST: u8 = 4;
const NO_HANDSHAKE: u8 = 5;
const FORWARDED: u8 = 6;
const ADMIN: u8 = 7;
const EPOCH: u8 = 9;
const CLUSTER: u8 = 12;
const TIMING: u8 = 13;
const BUNDLE: u8 = 14;
/// Type code of the header extension *key*, which identifies the client's key and states its
/// rights.
pub const KEY: u8 = 8;
const PADDING: u8 = 0;

/// Length of the type and length bytes.
const PREFIX_LEN: usize = 2;
/// Length of the extension *session*.
const SESSION_END: usize = PREFIX_LEN + SESSION_LEN;
const SESSION_LEN: usize = 24;
const ENTRY_INDEX_LEN: usize = 8;
const STATUS_LEN: usize = 1;
const DIGEST_LEN: usize = 16;
const FORWARDED_LEN: usize = Address::LEN + 1;
const EPOCH_LEN: usize = 8;
const CLUSTER_LEN: usize = 8;
const TIMING_LEN: usize = 5;
const BUNDLE_LEN: usize = 1;
/// Length in bytes of the value of the header extension *key*, which identifies the client's
/// credential, in an unencrypted packet.
pub const KEY_LEN: usize = 5;
/// Length in bytes of the value of the extension *key* in a sealed (encrypted) packet. Its first
/// [`KEY_LEN`] bytes are the same as in an unsealed packet.
pub const SEALED_KEY_LEN: usize = 52;
/// Length in bytes of the authentication tag at the end of an encrypted packet.
pub const SEAL_TAG_LEN: usize = 16;
/// Bytes that sealing (encryption and authentication) adds to a packet that does not yet have the
/// header extension *key*, which names the client's key.
pub const SEAL_LEN: usize = PREFIX_LEN + SEALED_KEY_LEN + SEAL_TAG_LEN;
/// Bytes that encryption and authentication add to a packet whose header already has the extension
/// *key*, which identifies the client's key.
pub(crate) const SEAL_GROWTH: usize = SEALED_KEY_LEN - KEY_LEN + SEAL_TAG_LEN;

impl Extensions {
    /// Length in bytes of the header extension *forwarded*, in which a gateway or router states the
    /// origin of a packet.
    pub(crate) const FORWARDED_LEN: usize = PREFIX_LEN + FORWARDED_LEN;
    /// Bytes that the extension *timing* takes in a header.
    pub(crate) const TIMING_LEN: usize = PREFIX_LEN + TIMING_LEN;

    /// Returns the header extensions for an ACK or DROP packet that answers a request with these
    /// extensions. If the client has a key, the result identifies that request. A replayed ACK or
    /// DROP then cannot affect another request with the same request id
    /// (docs/internals/protocol/keys.md).
    pub fn echo(&self) -> Self {
        let key = self.key.and_then(|key| ClientKey::of_reply(key.number));
        // Without a key anyone can write a DROP, so the session would only add bytes.
        let session = self.session.filter(|_| key.is_some());
        Self {
            session,
            entry_index: self.entry_index,
            key,
            ..Self::default()
        }
    }

    /// Length of a header with every extension, in bytes.
    pub const HEADER_LEN_MAX: usize = HEADER_LEN
        + 12 * PREFIX_LEN
        + SESSION_LEN
        + TIMING_LEN
        + ENTRY_INDEX_LEN
        + STATUS_LEN
        + DIGEST_LEN
        + FORWARDED_LEN
        + EPOCH_LEN
        + CLUSTER_LEN
        + BUNDLE_LEN
        + KEY_LEN;

    /// Returns the length of a header with these extensions, in bytes.
    #[inline(always)]
    pub const fn header_len(&self) -> usize {
        #[inline]
        const fn len(present: bool, value_len: usize) -> usize {
            if present { PREFIX_LEN + value_len } else { 0 }
        }
        HEADER_LEN
            + len(self.session.is_some(), SESSION_LEN)
            + len(self.timing.is_some(), TIMING_LEN)
            + len(self.entry_index.is_some(), ENTRY_INDEX_LEN)
            + len(self.status.is_some(), STATUS_LEN)
            + len(self.digest.is_some(), DIGEST_LEN)
            + len(self.no_handshake, 0)
            + len(self.forwarded.is_some(), FORWARDED_LEN)
            + len(self.admin, 0)
            + len(self.epoch.is_some(), EPOCH_LEN)
            + len(self.cluster.is_some(), CLUSTER_LEN)
            + len(self.bundle.is_some(), BUNDLE_LEN)
            + len(self.key.is_some(), KEY_LEN)
    }

    /// Returns the header extensions for the packets of a message after its first. It keeps those
    /// that tell which message a packet belongs to, and omits those that describe the message as a
    /// whole.
    pub const fn of_later_packets(&self) -> Self {
        Self {
            session: self.session,
            timing: None,
            entry_index: self.entry_index,
            status: None,
            digest: None,
            no_handshake: false,
            forwarded: self.forwarded,
            admin: false,
            epoch: None,
            cluster: self.cluster,
            bundle: None,
            key: self.key,
        }
    }

    /// Fast path that parses the header extensions of a typical request or response without a loop.
    /// They must be in the order in which [`emit`](Self::emit) writes them, except that the
    /// extension *forwarded*, which a gateway adds, comes first. Returns `None` for any other
    /// extensions or order.
    #[inline]
    pub(super) fn parse_usual(raw: RawExtensions<'_>) -> Option<Self> {
        let mut rest = raw.rest;
        let usual = Self {
            forwarded: take(&mut rest, FORWARDED).map(forwarded_of),
            session: take(&mut rest, SESSION).map(session_of),
            timing: take(&mut rest, TIMING).map(timing_of),
            entry_index: take(&mut rest, ENTRY_INDEX).map(u64::from_be_bytes),
            digest: take(&mut rest, DIGEST).map(u128::from_be_bytes).map(Digest),
            no_handshake: take::<0>(&mut rest, NO_HANDSHAKE).is_some(),
            epoch: take(&mut rest, EPOCH).map(u64::from_be_bytes),
            cluster: take(&mut rest, CLUSTER).map(u64::from_be_bytes),
            bundle: take(&mut rest, BUNDLE).map(u8::from_be_bytes),
            key: take(&mut rest, KEY).and_then(key_of),
            ..Self::default()
        };
        rest.is_empty().then_some(usual)
    }

    /// Parses any extensions in any order.
    pub(super) fn parse(raw: RawExtensions<'_>) -> Result<Self, ParseError> {
        let mut extensions = Self::default();
        let mut seen = 0u16;
        for extension in raw {
            let RawExtension { kind, value } = extension?;
            if kind > EPOCH && !(CLUSTER..=BUNDLE).contains(&kind) {
                continue;
            }
            if seen & 1 << kind != 0 {
                return Err(ParseError::RepeatedExtension(kind));
            }
            seen |= 1 << kind;
            extensions.set(kind, value)?;
        }
        Ok(extensions)
    }

    fn set(&mut self, kind: u8, value: &[u8]) -> Result<(), ParseError> {
        // The length is at most 255, because it is one byte on the wire.
        let bad = ParseError::BadExtension {
            kind,
            len: value.len() as u8,
        };
        match kind {
            SESSION => self.session = Some(session_of(value.try_into().map_err(|_| bad)?)),
            TIMING => self.timing = Some(timing_of(value.try_into().map_err(|_| bad)?)),
            ENTRY_INDEX => {
                self.entry_index = Some(u64::from_be_bytes(value.try_into().map_err(|_| bad)?))
            }
            STATUS => {
                let [status] = value else { return Err(bad) };
                self.status = Some(
                    ReplyStatus::from_wire(*status).ok_or(ParseError::UnknownStatus(*status))?,
                );
            }
            DIGEST => {
                self.digest = Some(Digest(u128::from_be_bytes(
                    value.try_into().map_err(|_| bad)?,
                )))
            }
            FORWARDED => self.forwarded = Some(forwarded_of(value.try_into().map_err(|_| bad)?)),
            NO_HANDSHAKE | ADMIN if !value.is_empty() => return Err(bad),
            NO_HANDSHAKE => self.no_handshake = true,
            ADMIN => self.admin = true,
            EPOCH => self.epoch = Some(u64::from_be_bytes(value.try_into().map_err(|_| bad)?)),
            CLUSTER => self.cluster = Some(u64::from_be_bytes(value.try_into().map_err(|_| bad)?)),
            BUNDLE => self.bundle = Some(u8::from_be_bytes(value.try_into().map_err(|_| bad)?)),
            KEY => {
                let (key, rest) = value.split_first_chunk().ok_or(bad)?;
                if !rest.is_empty() && value.len() != SEALED_KEY_LEN {
                    return Err(bad);
                }
                self.key = key_of(*key);
            }
            _ => {}
        }
        Ok(())
    }

    /// Encodes the header extensions into `buffer`. Writes exactly `header_len() - HEADER_LEN`
    /// bytes.
    #[inline(always)]
    pub(super) fn emit(&self, buffer: &mut [u8]) {
        let mut rest = buffer;
        if let Some(Session {
            client,
            seq,
            first_unacked,
        }) = self.session
        {
            let value = put(&mut rest, SESSION, SESSION_LEN);
            value[..8].copy_from_slice(&client.to_be_bytes());
            value[8..16].copy_from_slice(&seq.to_be_bytes());
            value[16..].copy_from_slice(&first_unacked.to_be_bytes());
        }
        if let Some(Timing { micros, mark }) = self.timing {
            let value = put(&mut rest, TIMING, TIMING_LEN);
            value[..4].copy_from_slice(&micros.to_be_bytes());
            value[4] = mark.to_bits();
        }
        if let Some(index) = self.entry_index {
            put(&mut rest, ENTRY_INDEX, ENTRY_INDEX_LEN).copy_from_slice(&index.to_be_bytes());
        }
        if let Some(status) = self.status {
            put(&mut rest, STATUS, STATUS_LEN)[0] = status as u8;
        }
        if let Some(digest) = self.digest {
            put(&mut rest, DIGEST, DIGEST_LEN).copy_from_slice(&digest.0.to_be_bytes());
        }
        if self.no_handshake {
            put(&mut rest, NO_HANDSHAKE, 0);
        }
        if let Some(Forwarded { client, hop }) = self.forwarded {
            let value = put(&mut rest, FORWARDED, FORWARDED_LEN);
            value[..Address::LEN].copy_from_slice(&client.to_bytes());
            value[Address::LEN] = hop;
        }
        if self.admin {
            put(&mut rest, ADMIN, 0);
        }
        if let Some(epoch) = self.epoch {
            put(&mut rest, EPOCH, EPOCH_LEN).copy_from_slice(&epoch.to_be_bytes());
        }
        if let Some(cluster) = self.cluster {
            put(&mut rest, CLUSTER, CLUSTER_LEN).copy_from_slice(&cluster.to_be_bytes());
        }
        if let Some(count) = self.bundle {
            put(&mut rest, BUNDLE, BUNDLE_LEN)[0] = count;
        }
        if let Some(ClientKey { number, rights }) = self.key {
            let value = put(&mut rest, KEY, KEY_LEN);
            value[..4].copy_from_slice(&number.to_be_bytes());
            value[4] = rights;
        }
        verify!(
            rest.is_empty(),
            "header_len equals the number of bytes written"
        );
    }
}

/// Splits an extension off the front of `rest`, writes its type and length, and returns its value
/// for the caller to fill in.
#[inline]
fn put<'a>(rest: &mut &'a mut [u8], kind: u8, len: usize) -> &'a mut [u8] {
    let (extension, after) = std::mem::take(rest).split_at_mut(PREFIX_LEN + len);
    *rest = after;
    let (prefix, value) = extension.split_at_mut(PREFIX_LEN);
    prefix.copy_from_slice(&[kind, len as u8]);
    value
}

/// Splits an extension off the front of `rest` and returns its value, if the extension has the type
/// `kind` and the length `LEN`.
#[inline]
fn take<const LEN: usize>(rest: &mut &[u8], kind: u8) -> Option<[u8; LEN]> {
    let [next_kind, next_len, after @ ..] = *rest else {
        return None;
    };
    if *next_kind != kind || usize::from(*next_len) != LEN {
        return None;
    }

    let (value, after) = after.split_first_chunk()?;
    *rest = after;
    Some(*value)
}

#[inline]
fn session_of(value: [u8; SESSION_LEN]) -> Session {
    Session {
        client: u64_at(&value, 0),
        seq: u64_at(&value, 8),
        first_unacked: u64_at(&value, 16),
    }
}

#[inline]
fn forwarded_of([client @ .., hop]: [u8; FORWARDED_LEN]) -> Forwarded {
    Forwarded {
        client: Address::from_bytes(client),
        hop,
    }
}

/// Decodes the *key* header extension, which identifies the credential with which a client has
/// authenticated. Returns `None` for key number 0. Nodes, gateways, routers and aggregators use
/// that number, because they encrypt their messages but have no client credential.
fn key_of([a, b, c, d, rights]: [u8; KEY_LEN]) -> Option<ClientKey> {
    let number = u32::from_be_bytes([a, b, c, d]);
    (number != 0).then_some(ClientKey { number, rights })
}

const fn timing_of([a, b, c, d, mark]: [u8; TIMING_LEN]) -> Timing {
    Timing {
        micros: u32::from_be_bytes([a, b, c, d]),
        mark: Mark::from_bits(mark),
    }
}

/// Returns the byte offset of the value of the header extension *timing*, or `None` if it is
/// absent. This module must have written the header.
pub(super) const fn timing_offset(header: &[u8]) -> Option<usize> {
    const AT: usize = HEADER_LEN + SESSION_END;
    let has_timing = header.len() > AT && header[HEADER_LEN] == SESSION && header[AT] == TIMING;
    if has_timing {
        Some(AT + PREFIX_LEN)
    } else {
        None
    }
}

#[inline]
fn u64_at(value: &[u8; SESSION_LEN], at: usize) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&value[at..at + 8]);
    u64::from_be_bytes(bytes)
}

impl ReplyStatus {
    pub(super) const fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            1 => Self::Expired,
            2 => Self::ReplyGone,
            3 => Self::TooLarge,
            4 => Self::ServiceError,
            5 => Self::NotLeader,
            6 => Self::Refused,
            _ => return None,
        })
    }
}

/// One extension as received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawExtension<'a> {
    /// Type of the extension.
    pub kind: u8,
    /// Value of the extension.
    pub value: &'a [u8],
}

/// Iterator over the extensions of a packet. It returns unknown extensions too, skips padding, and
/// ends after an extension that extends beyond the header.
#[derive(Clone, Debug)]
pub struct RawExtensions<'a> {
    rest: &'a [u8],
}

impl<'a> RawExtensions<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }
}

impl<'a> Iterator for RawExtensions<'a> {
    type Item = Result<RawExtension<'a>, ParseError>;

    fn next(&mut self) -> Option<Self::Item> {
        while let [PADDING, rest @ ..] = self.rest {
            self.rest = rest;
        }
        let (kind, len, rest) = match std::mem::take(&mut self.rest) {
            [] => return None,
            [kind] => {
                return Some(Err(ParseError::BadExtension {
                    kind: *kind,
                    len: 0,
                }));
            }
            [kind, len, rest @ ..] => (*kind, *len, rest),
        };
        let Some((value, rest)) = rest.split_at_checked(len.into()) else {
            return Some(Err(ParseError::BadExtension { kind, len }));
        };
        self.rest = rest;
        Some(Ok(RawExtension { kind, value }))
    }
}

impl fmt::Display for Extensions {
    /// Writes each extension after a comma.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Session {
            client,
            seq,
            first_unacked,
        }) = self.session
        {
            write!(f, ", session {client} seq {seq} unacked {first_unacked}")?;
        }
        if let Some(timing) = self.timing {
            write!(f, ", {timing}")?;
        }
        if let Some(index) = self.entry_index {
            write!(f, ", index {index}")?;
        }
        if let Some(status) = self.status {
            write!(f, ", {status}")?;
        }
        if let Some(digest) = self.digest {
            write!(f, ", digest {digest}")?;
        }
        if self.no_handshake {
            f.write_str(", no handshake")?;
        }
        if let Some(Forwarded { client, hop }) = self.forwarded {
            write!(f, ", forwarded for {client} hop {hop}")?;
        }
        if self.admin {
            f.write_str(", admin")?;
        }
        if let Some(epoch) = self.epoch {
            write!(f, ", epoch {epoch}")?;
        }
        if let Some(cluster) = self.cluster {
            write!(f, ", cluster {cluster:016x}")?;
        }
        if let Some(count) = self.bundle {
            write!(f, ", bundle of {count}")?;
        }
        if let Some(ClientKey { number, .. }) = self.key {
            write!(f, ", key {number}")?;
        }
        Ok(())
    }
}

impl fmt::Display for ReplyStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "EXPIRED",
            Self::ReplyGone => "REPLY GONE",
            Self::TooLarge => "TOO LARGE",
            Self::ServiceError => "SERVICE ERROR",
            Self::NotLeader => "NOT LEADER",
            Self::Refused => "REFUSED",
        })
    }
}
