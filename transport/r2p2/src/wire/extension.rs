use std::fmt;
use std::time::Duration;

use super::{ClientKey, Digest, HEADER_LEN, Mark, ParseError, Timing, Wait};
use crate::Address;

/// The optional fields between the fixed header and the body.
///
/// Each is encoded as a type byte, a length byte and a big-endian value, except for padding, which
/// is a single zero byte. Parsers skip unknown types. All types are listed in
/// docs/internals/protocol/sessions.md.
///
/// [`Answered`](super::Answered) and [`Nodes`](super::Nodes) are parsed separately. Never send
/// extensions to the C implementation, which treats everything after byte 8 as the body.
#[derive(Default, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extensions {
    /// The operation that this message belongs to.
    pub session: Option<Session>,
    /// Congestion signals. Requires a session.
    pub timing: Option<Timing>,
    /// In a reply with a session, the log index at which the request was executed. Such clients
    /// only set it themselves in [pulls](super::Pull) and inquiries.
    ///
    /// Sessionless clients use it as a nonce, which every reply echoes.
    pub entry_index: Option<u64>,
    /// Reply status, or `None` for success.
    pub status: Option<ReplyStatus>,
    /// The [`digest`](super::digest) of the whole message.
    pub digest: Option<Digest>,
    /// The client sends all packets without waiting for an ACK.
    pub no_handshake: bool,
    /// Set if a gateway or router forwarded the packet.
    pub forwarded: Option<Forwarded>,
    /// The request is for the receiving node itself, and bypasses the log.
    pub admin: bool,
    /// The replying node's membership epoch.
    pub epoch: Option<u64>,
    /// Cluster id, which isolates clusters that share addresses.
    pub cluster: Option<u64>,
    /// Number of items, if the body is a [bundle](super::Items).
    pub bundle: Option<u8>,
    /// In an ordered write, how far its seq is above that of the write that it must follow, or 0 if
    /// that one has been acknowledged. In a DROP, it says that the write has arrived too early.
    /// In the reply that opens or updates a session, it says that all servers obey it.
    pub after: Option<u16>,
    /// Makes a direct read wait for news.
    pub wait: Option<Wait>,
    /// The client can read several events from one packet.
    pub packs: bool,
    /// The key that the client authenticated with. Always encoded last.
    ///
    /// Only trustworthy if set by the process that opens sealed packets. Without encryption, anyone
    /// can claim any key.
    pub key: Option<ClientKey>,
}

/// Identifies an operation across retransmissions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Session {
    /// Session id. 0 requests a new session, with `seq` as a nonce.
    pub client: u64,
    /// Sequence number within the session.
    pub seq: u64,
    /// All operations below this have been answered or abandoned.
    ///
    /// In a session update (`seq` 0) this holds the update's number instead, and in a request for a
    /// new session the [`SessionTerms`].
    pub first_unacked: u64,
}

impl Session {
    /// Maximum number of a session update, such as a keep-alive.
    pub const UPDATE_NUMBER_MAX: u32 = u32::MAX >> 1;

    /// The seqs of [waiting](Wait) reads start here. No server lets such a seq into its log.
    pub const FIRST_WAITING_SEQ: u64 = 1 << 63;

    /// Whether `seq` is that of a waiting read.
    #[inline]
    pub const fn is_waiting_seq(seq: u64) -> bool {
        seq >= Self::FIRST_WAITING_SEQ
    }
}

/// Options for a new session, sent in the otherwise unused [`Session::first_unacked`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionTerms {
    /// Idle timeout. Zero selects the servers' default.
    pub expiry: Duration,
    /// Hides the session from the service, so that it only deduplicates requests.
    pub is_anonymous: bool,
}

impl SessionTerms {
    /// Minimum `expiry`.
    pub const EXPIRY_MIN: Duration = Duration::from_millis(100);
    /// Maximum `expiry`. The servers' default is at least this long.
    pub const EXPIRY_MAX: Duration = Duration::from_secs(120);

    const ANONYMOUS: u64 = 1 << 63;

    /// The inverse of [`to_word`](Self::to_word). Every value is valid.
    pub const fn from_word(word: u64) -> Self {
        Self {
            expiry: Duration::from_nanos(word & !Self::ANONYMOUS),
            is_anonymous: word & Self::ANONYMOUS != 0,
        }
    }

    /// Encodes `is_anonymous` in the top bit, and `expiry` in nanoseconds in the rest.
    pub fn to_word(self) -> u64 {
        let expiry = self.expiry.as_nanos().min(u128::from(!Self::ANONYMOUS)) as u64;
        if self.is_anonymous {
            expiry | Self::ANONYMOUS
        } else {
            expiry
        }
    }

    /// Extracts the options from the request that opens a session.
    pub fn of(opening: Option<Session>) -> Self {
        Self::from_word(opening.map_or(0, |opening| opening.first_unacked))
    }
}

/// Origin of a forwarded packet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Forwarded {
    /// The client to reply to.
    pub client: Address,
    /// Hop count, to prevent loops.
    pub hop: u8,
}

/// The outcome of a request that didn't simply succeed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum ReplyStatus {
    /// The session doesn't exist. This transmission wasn't executed, but an earlier one may have
    /// been.
    Expired = 1,
    /// The request was executed, but the server no longer has the reply.
    ReplyGone,
    /// The request is too large and wasn't executed. The body is empty, or the limit as a
    /// big-endian u64.
    TooLarge,
    /// The service failed. The body contains its error message.
    ServiceError,
    /// This node isn't the leader and didn't execute the request. The body may identify the leader.
    NotLeader,
    /// The request wasn't executed and never will be. The body is the reason in UTF-8.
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
const AFTER: u8 = 15;
const WAIT: u8 = 16;
const PACKS: u8 = 17;
/// Type of the *key* extension.
pub const KEY: u8 = 8;
const PADDING: u8 = 0;

const PREFIX_LEN: usize = 2;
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
const AFTER_LEN: usize = 2;
/// Length of the *key* extension's value in an unsealed packet.
pub const KEY_LEN: usize = 10;
/// Length of the *key* extension's value in a sealed packet. The first [`KEY_LEN`] bytes are
/// unchanged.
pub const SEALED_KEY_LEN: usize = 56;
/// Length of the authentication tag that ends a sealed packet.
pub const SEAL_TAG_LEN: usize = 16;
/// Bytes that sealing adds to a packet without a *key* extension.
pub const SEAL_LEN: usize = PREFIX_LEN + SEALED_KEY_LEN + SEAL_TAG_LEN;
/// Bytes that sealing adds to a packet with a *key* extension.
pub(crate) const SEAL_GROWTH: usize = SEALED_KEY_LEN - KEY_LEN + SEAL_TAG_LEN;

const _: () = assert!(Wait::LEN_MAX <= FORWARDED_LEN);

impl Extensions {
    pub(crate) const FORWARDED_LEN: usize = PREFIX_LEN + FORWARDED_LEN;
    pub(crate) const TIMING_LEN: usize = PREFIX_LEN + TIMING_LEN;

    /// Returns the extensions for an ACK or DROP of this request.
    ///
    /// For authenticated clients they identify the request, so that a replay can't affect another
    /// with the same request id.
    pub fn echo(&self) -> Self {
        let key = self
            .key
            .and_then(|key| ClientKey::of_reply(key.number, key.epoch));
        let session = match key {
            Some(_) => self.session,
            // Anyone can forge an unauthenticated DROP, so the session would only add bytes.
            None => None,
        };
        Self {
            session,
            entry_index: self.entry_index,
            key,
            ..Self::default()
        }
    }

    /// Length of a header with every extension but two: *wait* never occurs with *forwarded*, nor
    /// *packs* with *admin*, and neither is longer than those.
    pub const HEADER_LEN_MAX: usize = HEADER_LEN
        + 13 * PREFIX_LEN
        + SESSION_LEN
        + TIMING_LEN
        + ENTRY_INDEX_LEN
        + STATUS_LEN
        + DIGEST_LEN
        + FORWARDED_LEN
        + EPOCH_LEN
        + CLUSTER_LEN
        + BUNDLE_LEN
        + AFTER_LEN
        + KEY_LEN;

    /// Returns the length of a header with these extensions.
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
            + len(self.after.is_some(), AFTER_LEN)
            + match self.wait {
                Some(wait) => PREFIX_LEN + wait.len(),
                None => 0,
            }
            + len(self.packs, 0)
            + len(self.key.is_some(), KEY_LEN)
    }

    /// Returns the subset that later packets repeat to identify their message.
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
            after: None,
            wait: None,
            packs: false,
            key: self.key,
        }
    }

    /// Parses the extensions of a typical request or response, as a loop-free fast path.
    ///
    /// It expects [`emit`](Self::emit)'s order, except that *forwarded* comes first because
    /// gateways prepend it. Returns `None` for anything else.
    #[inline(always)]
    pub(super) fn parse_common(raw: RawExtensions<'_>) -> Option<Self> {
        let mut rest = raw.rest;
        let usual = Self {
            forwarded: take_extension(&mut rest, FORWARDED).map(decode_forwarded),
            session: take_extension(&mut rest, SESSION).map(decode_session),
            timing: take_extension(&mut rest, TIMING).map(decode_timing),
            entry_index: take_extension(&mut rest, ENTRY_INDEX).map(u64::from_be_bytes),
            digest: take_extension(&mut rest, DIGEST)
                .map(u128::from_be_bytes)
                .map(Digest),
            no_handshake: take_extension::<0>(&mut rest, NO_HANDSHAKE).is_some(),
            epoch: take_extension(&mut rest, EPOCH).map(u64::from_be_bytes),
            cluster: take_extension(&mut rest, CLUSTER).map(u64::from_be_bytes),
            bundle: take_extension(&mut rest, BUNDLE).map(u8::from_be_bytes),
            after: take_extension(&mut rest, AFTER).map(u16::from_be_bytes),
            key: take_extension(&mut rest, KEY).and_then(decode_key),
            ..Self::default()
        };

        rest.is_empty().then_some(usual)
    }

    /// Parses any extensions in any order.
    pub(super) fn parse(raw: RawExtensions<'_>) -> Result<Self, ParseError> {
        let mut extensions = Self::default();
        let mut seen_kinds = 0u32;
        for extension in raw {
            let RawExtension { kind, value } = extension?;
            // Kinds 10 and 11 only occur in FEEDBACK, which has its own parsers. Unknown kinds are
            // skipped so that a later release can add some.
            let is_known = matches!(kind, 0..=EPOCH | CLUSTER..=PACKS);
            if !is_known {
                continue;
            }

            let kind_bit = 1 << kind;
            if seen_kinds & kind_bit != 0 {
                return Err(ParseError::RepeatedExtension(kind));
            }
            seen_kinds |= kind_bit;
            extensions.decode_field(kind, value)?;
        }
        Ok(extensions)
    }

    /// Decodes one extension's `value` into the field for its `kind`.
    fn decode_field(&mut self, kind: u8, value: &[u8]) -> Result<(), ParseError> {
        let bad_len = ParseError::BadExtension {
            kind,
            len: value.len() as u8,
        };

        match kind {
            SESSION => self.session = Some(decode_session(to_array(value, bad_len)?)),
            TIMING => self.timing = Some(decode_timing(to_array(value, bad_len)?)),
            ENTRY_INDEX => self.entry_index = Some(u64::from_be_bytes(to_array(value, bad_len)?)),
            STATUS => {
                let [code] = to_array(value, bad_len)?;
                let status = ReplyStatus::from_wire(code).ok_or(ParseError::UnknownStatus(code))?;
                self.status = Some(status);
            }
            DIGEST => self.digest = Some(Digest(u128::from_be_bytes(to_array(value, bad_len)?))),
            FORWARDED => self.forwarded = Some(decode_forwarded(to_array(value, bad_len)?)),
            NO_HANDSHAKE | ADMIN | PACKS if !value.is_empty() => return Err(bad_len),
            NO_HANDSHAKE => self.no_handshake = true,
            ADMIN => self.admin = true,
            EPOCH => self.epoch = Some(u64::from_be_bytes(to_array(value, bad_len)?)),
            CLUSTER => self.cluster = Some(u64::from_be_bytes(to_array(value, bad_len)?)),
            BUNDLE => self.bundle = Some(u8::from_be_bytes(to_array(value, bad_len)?)),
            AFTER => self.after = Some(u16::from_be_bytes(to_array(value, bad_len)?)),
            WAIT => self.wait = Some(Wait::parse(value).ok_or(bad_len)?),
            PACKS => self.packs = true,
            KEY => {
                let (key, rest) = value.split_first_chunk().ok_or(bad_len)?;
                if !rest.is_empty() && value.len() != SEALED_KEY_LEN {
                    return Err(bad_len);
                }
                self.key = decode_key(*key);
            }
            _ => {}
        }
        Ok(())
    }

    /// `buffer` must be exactly `header_len() - HEADER_LEN` bytes long.
    #[inline(always)]
    pub(super) fn emit(&self, buffer: &mut [u8]) {
        let mut rest = buffer;
        if let Some(Session {
            client,
            seq,
            first_unacked,
        }) = self.session
        {
            let value = put_extension(&mut rest, SESSION, SESSION_LEN);
            value[..8].copy_from_slice(&client.to_be_bytes());
            value[8..16].copy_from_slice(&seq.to_be_bytes());
            value[16..].copy_from_slice(&first_unacked.to_be_bytes());
        }
        if let Some(Timing { micros, mark }) = self.timing {
            let value = put_extension(&mut rest, TIMING, TIMING_LEN);
            value[..4].copy_from_slice(&micros.to_be_bytes());
            value[4] = mark.to_bits();
        }
        if let Some(index) = self.entry_index {
            put_extension(&mut rest, ENTRY_INDEX, ENTRY_INDEX_LEN)
                .copy_from_slice(&index.to_be_bytes());
        }
        if let Some(status) = self.status {
            put_extension(&mut rest, STATUS, STATUS_LEN)[0] = status as u8;
        }
        if let Some(digest) = self.digest {
            put_extension(&mut rest, DIGEST, DIGEST_LEN).copy_from_slice(&digest.0.to_be_bytes());
        }
        if self.no_handshake {
            put_extension(&mut rest, NO_HANDSHAKE, 0);
        }
        if let Some(Forwarded { client, hop }) = self.forwarded {
            let value = put_extension(&mut rest, FORWARDED, FORWARDED_LEN);
            value[..Address::LEN].copy_from_slice(&client.to_bytes());
            value[Address::LEN] = hop;
        }
        if self.admin {
            put_extension(&mut rest, ADMIN, 0);
        }
        if let Some(epoch) = self.epoch {
            put_extension(&mut rest, EPOCH, EPOCH_LEN).copy_from_slice(&epoch.to_be_bytes());
        }
        if let Some(cluster) = self.cluster {
            put_extension(&mut rest, CLUSTER, CLUSTER_LEN).copy_from_slice(&cluster.to_be_bytes());
        }
        if let Some(count) = self.bundle {
            put_extension(&mut rest, BUNDLE, BUNDLE_LEN)[0] = count;
        }
        if let Some(distance) = self.after {
            put_extension(&mut rest, AFTER, AFTER_LEN).copy_from_slice(&distance.to_be_bytes());
        }
        if let Some(wait) = self.wait {
            wait.emit(put_extension(&mut rest, WAIT, wait.len()));
        }
        if self.packs {
            put_extension(&mut rest, PACKS, 0);
        }
        if let Some(ClientKey {
            number,
            rights,
            epoch,
        }) = self.key
        {
            let value = put_extension(&mut rest, KEY, KEY_LEN);
            value[..8].copy_from_slice(&number.to_be_bytes());
            value[8] = rights;
            value[9] = epoch;
        }

        verify!(
            rest.is_empty(),
            "header_len equals the number of bytes written"
        );
    }
}

#[inline]
fn to_array<const LEN: usize>(value: &[u8], error: ParseError) -> Result<[u8; LEN], ParseError> {
    value.try_into().map_err(|_| error)
}

#[inline]
fn put_extension<'a>(rest: &mut &'a mut [u8], kind: u8, len: usize) -> &'a mut [u8] {
    let (extension, after) = std::mem::take(rest).split_at_mut(PREFIX_LEN + len);
    *rest = after;
    let (prefix, value) = extension.split_at_mut(PREFIX_LEN);
    prefix.copy_from_slice(&[kind, len as u8]);
    value
}

#[inline]
fn take_extension<const LEN: usize>(rest: &mut &[u8], kind: u8) -> Option<[u8; LEN]> {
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
fn decode_session(value: [u8; SESSION_LEN]) -> Session {
    Session {
        client: u64_at(&value, 0),
        seq: u64_at(&value, 8),
        first_unacked: u64_at(&value, 16),
    }
}

#[inline]
fn decode_forwarded([client @ .., hop]: [u8; FORWARDED_LEN]) -> Forwarded {
    Forwarded {
        client: Address::from_bytes(client),
        hop,
    }
}

/// Key number 0 yields `None`. Nodes and network roles use it to seal packets without a client key.
fn decode_key([number @ .., rights, epoch]: [u8; KEY_LEN]) -> Option<ClientKey> {
    let number = u64::from_be_bytes(number);
    (number != 0).then_some(ClientKey {
        number,
        rights,
        epoch,
    })
}

const fn decode_timing([a, b, c, d, mark]: [u8; TIMING_LEN]) -> Timing {
    Timing {
        micros: u32::from_be_bytes([a, b, c, d]),
        mark: Mark::from_bits(mark),
    }
}

/// `header` must have been written by [`Extensions::emit`].
pub(super) const fn timing_offset(header: &[u8]) -> Option<usize> {
    const TIMING_START: usize = HEADER_LEN + SESSION_END;
    let has_timing = header.len() > TIMING_START
        && header[HEADER_LEN] == SESSION
        && header[TIMING_START] == TIMING;
    if has_timing {
        Some(TIMING_START + PREFIX_LEN)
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

/// An unparsed extension.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawExtension<'a> {
    /// The type byte.
    pub kind: u8,
    /// The value, without the prefix.
    pub value: &'a [u8],
}

/// Iterator over a packet's extensions, including unknown ones. Skips padding, and ends after an
/// error.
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
        if let Some(distance) = self.after {
            write!(f, ", after -{distance}")?;
        }
        if let Some(Wait { millis, seen }) = self.wait {
            write!(f, ", wait {millis} ms")?;
            if let Some(seen) = seen {
                write!(f, " seen {:016x} at {}", seen.digest, seen.index)?;
            }
        }
        if self.packs {
            f.write_str(", packs")?;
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
