//! Log entries: [`Entry`], a record of 80 bytes without the request's body
//! (docs/reference/glossary.md "entry").

use bytes::Bytes;
use r2p2::wire::{BUNDLE_MAX, ClientKey, Extensions, Items, Mark, Session};
use r2p2::{Address, Digest, DigestKey, Instant};

use crate::id::NodeId;
use crate::log::settings::{SEQ_WINDOW_MAX, Settings};
use crate::log::tick_entry::TickEntry;
use crate::membership::Membership;
pub use crate::storage::ENTRY_LEN;

/// Purpose of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum EntryKind {
    /// The empty first entry of a term. When it commits, the entries of earlier terms before it are
    /// committed too.
    TermStart = 0,
    /// A client's request. The body travels separately.
    Request = 1,
    /// Opens a client session, whose id is the index of this entry. The body is the client's
    /// handshake message (ClientHello), and may be empty. Like the body of a request, it is sent
    /// separately from the entry.
    SessionOpen = 2,
    /// Sets the membership from this entry on. The body, a [`crate::Membership`], travels and is
    /// stored with the entry.
    Membership = 3,
    /// Sets the cluster's settings, such as session and size limits, from this entry on. The body,
    /// a [`crate::Settings`], travels and is stored with the entry.
    Settings = 4,
    /// Advances time and maintains sessions: it fires due timers, expires or keeps alive sessions,
    /// acknowledges messages and sets the time of day. The body, a
    /// [`crate::log::tick_entry::TickEntry`], travels and is stored with the entry.
    Tick = 5,
}

/// One record of the log: the request's metadata (not its body), the node that replies to it, and
/// the leader's timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Purpose of the entry.
    pub kind: EntryKind,
    /// Whether the request is a read. The leader decides this with
    /// [`crate::StateMachine::classify`]
    /// (docs/internals/protocol/invariants.md#the-service-classifies-requests). A bundle (a request
    /// with several operations) is a read if all its operations are reads.
    pub read_only: bool,
    /// Congestion signal: the persistent queueing delay that the request met at the leader. The
    /// node that answers the request passes it on to the client. It never influences replicated
    /// state (docs/internals/protocol/flow-control.md).
    pub mark: Mark,
    /// The one node that answers the client. It never changes
    /// (docs/internals/protocol/invariants.md#the-replier-never-changes).
    pub replier: NodeId,
    /// The request without its body.
    pub request: RequestHead,
    /// Log time: the leader's monotonic time, which never decreases along the log
    /// (docs/internals/protocol/sessions.md).
    pub time: Instant,
}

/// Everything about a request except its body: its identifiers, and where the reply goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestHead {
    /// Address of the client, to which the reply is sent.
    pub client: Address,
    /// The client's request id, repeated in the reply.
    pub rid: u16,
    /// The client's session and the operation's sequence number, if the client has a session.
    /// `client == 0` asks to open a session.
    pub session: Option<Session>,
    /// Nonce of a request without a session, which every reply echoes; 0 if the request has none.
    pub nonce: u64,
    /// Identity of the request: a keyed hash over the body and the fields listed at [`identity`].
    /// It is 0 for a write in mode `unreplicated`, where nothing refers to it.
    pub identity: Digest,
    /// Length of the body in bytes.
    pub body_len: u32,
    /// Number of the key with which the client has authenticated, or 0 without a key. The client's
    /// sessions belong to this key, and the reply is encrypted for it.
    pub key: u32,
    /// Whether the client's credential (key) permits only reads. The log entry stores this flag so
    /// that the check can wait until execution. Only the service version that is active at that
    /// entry can decide whether the request is a write.
    pub only_reads: bool,
    /// Whether the client's key has operator rights. A service may base decisions on this.
    pub operates: bool,
    /// Whether the leader has decided that every replica refuses this operation, because of the
    /// quota or because the service panicked while classifying it
    /// (docs/internals/protocol/divergence.md#panics). The flag is set only in log entries. A
    /// request that contains several operations does not use this flag, but has a separate bit for
    /// each operation.
    pub is_refused: bool,
    /// Whether the quota is the reason for the refused operations of this entry
    /// (docs/internals/protocol/upgrades.md#quota).
    pub is_over_quota: bool,
    /// Whether the request is a single operation, a bundle of several operations, or an operation
    /// taken from a bundle.
    pub bundling: Bundling,
}

/// The relation of a request to a bundle, which is one request that carries several operations of a
/// session (docs/internals/protocol/bundles.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bundling {
    /// The request is a single operation that did not arrive in a bundle.
    Alone,
    /// The request's body contains several operations. The request id and the sequence number in
    /// the request's metadata are those of the first operation.
    Bundle {
        /// Number of client operations that are batched in this request.
        count: u8,
        /// Bit mask that says which of the request's operations are reads, lowest bit first. It is
        /// set only in log entries. The leader classifies the operations for all replicas, because
        /// during an upgrade their programs might disagree.
        reads: u32,
        /// Bit mask of the operations that [are refused](RequestHead::is_refused); set only in log
        /// entries. A refused operation does not count as a read.
        refused: u32,
    },
    /// The request is one operation unpacked from a bundle (a request with several operations). Its
    /// reply may therefore share a packet with other replies. This variant never appears in a
    /// message or a log record.
    Member,
}

impl RequestHead {
    /// Placeholder for the request metadata of a log entry that has no client request.
    pub const NONE: Self = Self {
        client: Address::NONE,
        rid: 0,
        session: None,
        nonce: 0,
        identity: Digest(0),
        body_len: 0,
        key: 0,
        only_reads: false,
        operates: false,
        is_refused: false,
        is_over_quota: false,
        bundling: Bundling::Alone,
    };

    /// Returns the head of a request from `client` with the given header extensions. The fields
    /// `identity` and `body_len` are 0.
    #[inline]
    pub fn new(client: Address, rid: u16, extensions: &Extensions) -> Self {
        let session = extensions.session;
        let nonce = extensions
            .entry_index
            .filter(|_| session.is_none())
            .unwrap_or(0);
        let (key, only_reads) = extensions
            .key
            .map_or((0, false), |key| (key.number, !key.may(ClientKey::WRITE)));
        let operates = extensions
            .key
            .is_some_and(|key| key.may(ClientKey::OPERATE));
        let bundling = extensions
            .bundle
            .map_or(Bundling::Alone, |count| Bundling::Bundle {
                count,
                reads: 0,
                refused: 0,
            });
        Self {
            client,
            rid,
            session,
            nonce,
            key,
            only_reads,
            operates,
            bundling,
            ..Self::NONE
        }
    }

    /// Returns the number of operations in the request.
    #[inline]
    pub const fn operations(&self) -> u8 {
        if let Bundling::Bundle { count, .. } = self.bundling {
            count
        } else {
            1
        }
    }

    /// Returns the operations in `body` if the request is a bundle (carries several operations),
    /// and `None` otherwise.
    ///
    /// Nodes accept only valid bundles from clients. Any other body counts as one operation, on all
    /// replicas alike.
    #[inline]
    pub fn items<'a>(&self, body: &'a [u8]) -> Option<Items<'a>> {
        let Bundling::Bundle { count, .. } = self.bundling else {
            return None;
        };
        Items::parse(body, self.rid, count).filter(|_| self.session.is_some())
    }

    /// Calls `each` with the head and the body of every operation in the request, in order.
    #[inline]
    pub fn for_each_operation(&self, body: Bytes, mut each: impl FnMut(Self, Bytes)) {
        let Some(items) = self.items(&body) else {
            return each(*self, body);
        };
        for item in items {
            let session = self.session.map(|first| Session {
                seq: first.seq.wrapping_add(item.offset.into()),
                ..first
            });
            let rid = item.rid;
            let body_len = item.body.len() as u32;
            each(
                Self {
                    rid,
                    session,
                    body_len,
                    bundling: Bundling::Member,
                    ..*self
                },
                body.slice(item.body),
            );
        }
    }

    /// Returns the header extensions that identify this request in its reply
    /// (docs/internals/protocol/keys.md).
    #[inline]
    pub fn name(&self) -> Extensions {
        let entry_index = (self.nonce != 0).then_some(self.nonce);
        Extensions {
            session: self.session,
            entry_index,
            key: ClientKey::of_reply(self.key),
            ..Extensions::default()
        }
    }

    /// Returns the number that distinguishes a sessionless request from others of the same client
    /// address: its nonce, or else its request id.
    pub fn number(&self) -> u64 {
        if self.nonce == 0 {
            self.rid.into()
        } else {
            self.nonce
        }
    }

    /// Whether this request asks to open a session.
    pub fn opens_session(&self) -> bool {
        self.session.is_some_and(|session| session.client == 0)
    }

    /// Whether the request keeps its session alive or closes it. Such requests have the sequence
    /// number 0.
    pub fn updates_session(&self) -> bool {
        self.session
            .is_some_and(|session| session.client != 0 && session.seq == 0)
    }
}

/// Computes the identity of a request: a keyed hash of 128 bits. Nodes use it to name the request
/// before it has a log entry, in the log, and in Fetch messages.
///
/// With a session, the hash covers (client id, seq, body), so all retransmissions of an operation
/// have the same identity. Without a session, it covers the client's address,
/// [`RequestHead::number`] and the body. A request that opens a session uses its nonce in place of
/// that number. The same bytes from two clients are thus two requests.
///
/// The hash always covers `owner`, the id of the key with which the client has authenticated.
/// Otherwise a client could send the next operation of another client's session, and the real
/// operation would count as a duplicate.
pub fn identity(
    key: &DigestKey,
    client: Address,
    number: u64,
    session: Option<&Session>,
    owner: u32,
    body: &[u8],
) -> Digest {
    // With a session the first word of the hash is the session id. That is a log index, far below
    // 2^62, so these two bits keep the three cases apart.
    const SESSIONLESS: u64 = 1 << 63;
    const OPEN: u64 = 1 << 62;
    let address = || match client.ipv4() {
        Some(_) => client.word(),
        // The address does not fit. A client cannot choose one with the keyed hash of another.
        None => r2p2::digest_of(key, [0; 3], &client.to_bytes()).0 as u64 >> 2,
    };
    let scope = match session {
        None => (SESSIONLESS | address(), number),
        Some(session) if session.client == 0 => (OPEN | address(), session.seq),
        Some(session) => (session.client, session.seq),
    };
    r2p2::digest_of(key, [1 | u64::from(owner) << 8, scope.0, scope.1], body)
}

impl Entry {
    /// The empty first entry of a term.
    pub const fn term_start() -> Self {
        Self {
            kind: EntryKind::TermStart,
            read_only: false,
            mark: Mark::NONE,
            replier: NodeId::NONE,
            request: RequestHead::NONE,
            time: Instant::ZERO,
        }
    }

    /// An entry that sets the membership. `body_len` is the length of the encoded membership in
    /// bytes.
    pub fn membership(body_len: usize, time: Instant) -> Self {
        let request = RequestHead {
            body_len: body_len as u32,
            ..RequestHead::NONE
        };
        Self {
            kind: EntryKind::Membership,
            request,
            time,
            ..Self::term_start()
        }
    }

    /// Creates an entry that changes the cluster's settings. `body_len` is the length of the
    /// encoded settings in bytes.
    pub fn settings(body_len: usize, time: Instant) -> Self {
        Self {
            kind: EntryKind::Settings,
            ..Self::membership(body_len, time)
        }
    }

    /// Creates a tick entry, which carries time and session updates instead of a request. The node
    /// `replier` answers the clients that sent the updates. `body_len` is the length of the encoded
    /// contents in bytes.
    pub fn tick(replier: NodeId, body_len: usize, time: Instant) -> Self {
        Self {
            kind: EntryKind::Tick,
            replier,
            ..Self::membership(body_len, time)
        }
    }

    /// Whether this entry's body is always sent and stored together with the entry, in every
    /// replication mode. That is the case if the body does not come from a client, as in a
    /// membership change.
    pub fn brings_body(&self) -> bool {
        matches!(
            self.kind,
            EntryKind::Membership | EntryKind::Settings | EntryKind::Tick
        )
    }

    /// Whether `body` is well-formed for this kind of log entry. For example, the body of a
    /// membership entry must parse as a membership, whereas a client request may have any body.
    pub fn fits_body(&self, body: &[u8]) -> bool {
        match self.kind {
            EntryKind::Membership => Membership::parse(body).is_some(),
            EntryKind::Settings => {
                Settings::parse(body).is_some_and(|settings| settings.is_complete())
            }
            EntryKind::Tick => TickEntry::parse(body).is_some(),
            EntryKind::TermStart => body.is_empty(),
            EntryKind::Request | EntryKind::SessionOpen => true,
        }
    }

    /// Number of reads among the operations of this entry.
    pub const fn reads(&self) -> u8 {
        match self.request.bundling {
            Bundling::Bundle { reads, .. } if !self.read_only => reads.count_ones() as u8,
            _ if self.read_only => self.request.operations(),
            _ => 0,
        }
    }

    /// Whether a client sent the request of this entry.
    pub fn is_request(&self) -> bool {
        matches!(self.kind, EntryKind::Request | EntryKind::SessionOpen)
    }

    /// Whether a node must hold the request's body before it may acknowledge this entry
    /// (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body).
    pub fn needs_body(&self) -> bool {
        self.is_request() && self.request.body_len > 0
    }

    /// Whether the request is a write by a client that may only read. Every replica refuses such a
    /// request (docs/internals/protocol/keys.md).
    #[inline]
    pub fn is_forbidden(&self) -> bool {
        self.request.only_reads
            && !self.read_only
            && self.kind == EntryKind::Request
            && !mutated!(ReadersWrite)
    }

    /// Whether every replica refuses the operation: either the client may not write, or the leader
    /// has [marked](RequestHead::is_refused) it.
    #[inline]
    pub fn is_refused(&self) -> bool {
        self.is_forbidden() || self.request.is_refused
    }

    /// Encodes the entry for the network and for the disk.
    pub fn to_bytes(&self) -> [u8; ENTRY_LEN] {
        let mut flags = self.mark.to_bits() << MARK_SHIFT;
        if self.read_only {
            flags |= FLAG_READ_ONLY;
        }
        if self.request.session.is_some() {
            flags |= FLAG_SESSION;
        }
        let mut bytes = [0; ENTRY_LEN];
        bytes[0] = self.kind as u8;
        bytes[1] = flags;
        bytes[2..4].copy_from_slice(&self.replier.0.to_be_bytes());
        bytes[4..4 + HEAD_LEN].copy_from_slice(&head_bytes(&self.request));
        bytes[4 + HEAD_LEN..].copy_from_slice(&self.time.as_nanos().to_be_bytes());
        bytes
    }

    /// Decodes an entry from exactly [`ENTRY_LEN`] bytes; `None` if the bytes are invalid.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; ENTRY_LEN] = bytes.try_into().ok()?;
        let kind = match bytes[0] {
            0 => EntryKind::TermStart,
            1 => EntryKind::Request,
            2 => EntryKind::SessionOpen,
            3 => EntryKind::Membership,
            4 => EntryKind::Settings,
            5 => EntryKind::Tick,
            _ => return None,
        };
        let flags = bytes[1];
        let request = parse_head(
            bytes[4..4 + HEAD_LEN].try_into().ok()?,
            flags & FLAG_SESSION != 0,
        );
        Some(Self {
            kind,
            read_only: flags & FLAG_READ_ONLY != 0,
            mark: Mark::from_bits(flags >> MARK_SHIFT),
            replier: NodeId(u16::from_be_bytes([bytes[2], bytes[3]])),
            request,
            time: Instant::from_nanos(u64::from_be_bytes(bytes[4 + HEAD_LEN..].try_into().ok()?)),
        })
    }
}

const FLAG_READ_ONLY: u8 = 0x01;
const FLAG_SESSION: u8 = 0x02;
/// Bit offset of the congestion mark, a code for the request's queueing delay, in an entry's flags
/// byte. The mark occupies the upper six bits.
const MARK_SHIFT: u8 = 2;

/// The bit of the encoded body length that stores [`RequestHead::only_reads`]. No body is long
/// enough to need this bit.
const ONLY_READS_BIT: u32 = 1 << 31;

/// The bit in an entry's encoded body length that says whether the client has operator rights
/// ([`RequestHead::operates`]).
const OPERATES_BIT: u32 = 1 << 29;

/// The bit in an entry's encoded body length that marks a bundle, a request with several operations
/// ([`Bundling::Bundle`]). Nodes accept only bundles below 64 KiB, so the length needs only the two
/// low bytes. The third byte holds the number of operations.
///
/// A bundle also splits the 8-byte field for the client's first unacknowledged sequence number.
/// Four bytes hold that number, as a distance from the bundle's own sequence number. The other four
/// hold a bit mask of the operations that are reads.
const BUNDLE_BIT: u32 = 1 << 30;

/// The bit of an entry's encoded body length that stores [`RequestHead::is_refused`].
/// In an entry with several
/// operations (a bundle), the bit means that at least one of them is refused.
///
/// A bundle with this bit reuses the eight-byte field of the first unacknowledged sequence number
/// for one number in base 3. Its low digits describe one operation each: 0 for a write, 1 for a
/// read, 2 if refused. The higher digits hold the distance between the entry's own sequence number
/// and the first unacknowledged one.
const REFUSED_BIT: u32 = 1 << 28;

/// The bit of an entry's encoded body length that stores [`RequestHead::is_over_quota`].
const OVER_QUOTA_BIT: u32 = 1 << 27;

/// Maximum amount by which the sequence number of a bundle (a request with several operations) may
/// exceed the first unacknowledged sequence number of its session.
pub(crate) const BUNDLE_DISTANCE_MAX: u64 = SEQ_WINDOW_MAX;

const _: () = assert!(
    3u64.pow(BUNDLE_MAX as u32)
        .checked_mul(BUNDLE_DISTANCE_MAX + 1)
        .is_some()
);

/// Length of an encoded [`RequestHead`] in bytes. Whether the request has a session is encoded
/// separately, in a flag.
pub(crate) const HEAD_LEN: usize = 68;

const _: () = assert!(1 + 1 + 2 + HEAD_LEN + 8 == ENTRY_LEN);

pub(crate) fn head_bytes(head: &RequestHead) -> [u8; HEAD_LEN] {
    let session = head.session.unwrap_or(Session {
        client: 0,
        seq: head.nonce,
        first_unacked: 0,
    });
    let mut bytes = [0; HEAD_LEN];
    bytes[..2].copy_from_slice(&head.rid.to_be_bytes());
    bytes[2..4].copy_from_slice(&head.client.port().to_be_bytes());
    bytes[4..20].copy_from_slice(&head.client.ipv6().octets());
    let rights = if head.only_reads { ONLY_READS_BIT } else { 0 }
        | if head.operates { OPERATES_BIT } else { 0 };
    let (bundle, unacked) = match head.bundling {
        Bundling::Bundle {
            count,
            reads,
            refused: 0,
        } => {
            let distance = session.seq.wrapping_sub(session.first_unacked) as u32;
            (
                BUNDLE_BIT | u32::from(count) << 16,
                u64::from(reads) << 32 | u64::from(distance),
            )
        }
        Bundling::Bundle {
            count,
            reads,
            refused,
        } => {
            let digit = |at| u64::from((reads >> at & 1) + 2 * (refused >> at & 1));
            let distance = session.seq.wrapping_sub(session.first_unacked);
            let number = (0..BUNDLE_MAX).rfold(distance, |number, at| number * 3 + digit(at));
            (BUNDLE_BIT | REFUSED_BIT | u32::from(count) << 16, number)
        }
        Bundling::Alone | Bundling::Member => (
            if head.is_refused { REFUSED_BIT } else { 0 },
            session.first_unacked,
        ),
    };
    let quota = if head.is_over_quota {
        OVER_QUOTA_BIT
    } else {
        0
    };
    bytes[20..24].copy_from_slice(&(head.body_len | rights | bundle | quota).to_be_bytes());
    bytes[24..28].copy_from_slice(&head.key.to_be_bytes());
    bytes[28..36].copy_from_slice(&session.client.to_be_bytes());
    bytes[36..44].copy_from_slice(&session.seq.to_be_bytes());
    bytes[44..52].copy_from_slice(&unacked.to_be_bytes());
    bytes[52..].copy_from_slice(&head.identity.0.to_be_bytes());
    bytes
}

/// Decodes a [`RequestHead`].
pub(crate) fn parse_head(bytes: &[u8; HEAD_LEN], has_session: bool) -> RequestHead {
    let u16_at = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let u32_at =
        |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let u64_at = |at: usize| u64::from(u32_at(at)) << 32 | u64::from(u32_at(at + 4));

    let ip = u128::from(u64_at(4)) << 64 | u128::from(u64_at(12));
    let flags = ONLY_READS_BIT | OPERATES_BIT | REFUSED_BIT | OVER_QUOTA_BIT;
    let (body_len, bundling, first_unacked) = match u32_at(20) & !flags {
        len if len & BUNDLE_BIT == 0 => (len, Bundling::Alone, u64_at(44)),
        _ => {
            let mut reads = u32_at(44);
            let mut refused = 0;
            let mut distance = u64::from(u32_at(48));
            if u32_at(20) & REFUSED_BIT != 0 {
                (reads, distance) = (0, u64_at(44));
                for at in 0..BUNDLE_MAX {
                    reads |= u32::from(distance % 3 == 1) << at;
                    refused |= u32::from(distance % 3 == 2) << at;
                    distance /= 3;
                }
            }
            let bundling = Bundling::Bundle {
                count: bytes[21].clamp(2, BUNDLE_MAX),
                reads,
                refused,
            };
            (
                u16_at(22).into(),
                bundling,
                u64_at(36).wrapping_sub(distance),
            )
        }
    };
    let session = has_session.then(|| Session {
        client: u64_at(28),
        seq: u64_at(36),
        first_unacked,
    });
    RequestHead {
        rid: u16_at(0),
        client: Address::v6(ip.into(), u16_at(2)),
        body_len,
        bundling,
        only_reads: u32_at(20) & ONLY_READS_BIT != 0,
        operates: u32_at(20) & OPERATES_BIT != 0,
        is_refused: u32_at(20) & (REFUSED_BIT | BUNDLE_BIT) == REFUSED_BIT,
        is_over_quota: u32_at(20) & OVER_QUOTA_BIT != 0,
        session,
        nonce: if has_session { 0 } else { u64_at(36) },
        identity: Digest(u128::from(u64_at(52)) << 64 | u128::from(u64_at(60))),
        key: u32_at(24),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn sample() -> Entry {
        Entry {
            kind: EntryKind::Request,
            read_only: true,
            mark: Mark::from_bits(0x21),
            replier: NodeId(3),
            request: RequestHead {
                bundling: Bundling::Alone,
                client: Address::v4(Ipv4Addr::new(127, 0, 0, 9), 0x1234),
                rid: 0xabcd,
                session: Some(Session {
                    client: 7,
                    seq: 9,
                    first_unacked: 8,
                }),
                nonce: 0,
                identity: Digest(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
                body_len: 24,
                key: 0x0102_0304,
                only_reads: false,
                operates: false,
                is_refused: false,
                is_over_quota: false,
            },
            time: Instant::from_nanos(0x0102_0304_0506_0708),
        }
    }

    #[test]
    fn entry_bytes_are_fixed() {
        let bytes = sample().to_bytes();
        let expected: [u8; ENTRY_LEN] = [
            0x01, 0x87, 0x00, 0x03, 0xab, 0xcd, 0x12, 0x34, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00,
            0x00, 0x00, 0x00, 0x00, 0xff, 0xff, 0x7f, 0x00, 0x00, 0x09, 0x00, 0x00, 0x00, 0x18,
            0x01, 0x02, 0x03, 0x04, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x07, 0x00, 0x00,
            0x00, 0x00, 0x00, 0x00, 0x00, 0x09, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x08,
            0x00, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88, 0x99, 0xaa, 0xbb, 0xcc, 0xdd,
            0xee, 0xff, 0x01, 0x02, 0x03, 0x04, 0x05, 0x06, 0x07, 0x08,
        ];
        assert_eq!(bytes, expected);
        assert_eq!(Entry::parse(&bytes), Some(sample()));
    }

    #[test]
    fn the_right_to_write_survives_the_encoding() {
        let write = Entry {
            read_only: false,
            ..sample()
        };
        let forbidden = Entry {
            request: RequestHead {
                only_reads: true,
                ..write.request
            },
            ..write
        };
        assert_eq!(Entry::parse(&forbidden.to_bytes()), Some(forbidden));
        let read = Entry {
            read_only: true,
            ..forbidden
        };
        assert_eq!(
            [write, forbidden, read].map(|entry| entry.is_forbidden()),
            [false, true, false]
        );
    }

    #[test]
    fn a_refusal_survives_the_encoding() {
        let entry = Entry {
            request: RequestHead {
                is_refused: true,
                is_over_quota: true,
                ..sample().request
            },
            ..sample()
        };
        assert_eq!(Entry::parse(&entry.to_bytes()), Some(entry));
    }

    #[test]
    fn any_other_length_is_refused() {
        let bytes = [0; ENTRY_LEN + 1];
        for len in (0..ENTRY_LEN).chain([ENTRY_LEN + 1]) {
            assert_eq!(Entry::parse(&bytes[..len]), None);
        }
        assert_eq!(Entry::parse(&bytes[..ENTRY_LEN]), Some(Entry::term_start()));
    }

    #[test]
    fn unknown_kinds_are_refused() {
        let mut bytes = sample().to_bytes();
        bytes[0] = 9;
        assert_eq!(Entry::parse(&bytes), None);
    }

    #[test]
    fn an_ipv6_client_keeps_its_address_and_has_its_own_identity() {
        let mut entry = sample();
        entry.request.client = "[fd00::1]:9".parse().unwrap();
        assert_eq!(Entry::parse(&entry.to_bytes()), Some(entry));
        // These two addresses fold into the same word.
        let [one, other] =
            ["[fd00::1:0:0:1]:8", "[fd00::1]:9"].map(|text| text.parse::<Address>().unwrap());
        assert_eq!(one.word(), other.word());
        let of = |client| identity(&DigestKey::default(), client, 1, None, 0, b"");
        assert_ne!(of(one), of(other));
    }

    #[test]
    fn different_requests_have_different_identities() {
        let key = DigestKey::default();
        let client = |port| Address::v4(Ipv4Addr::LOCALHOST, port);
        let session = |client, seq, first_unacked| Session {
            client,
            seq,
            first_unacked,
        };
        let id = |address, rid, session: Option<Session>, body: &[u8]| {
            identity(&key, address, rid, session.as_ref(), 0, body)
        };
        // All retransmissions of an operation have the same identity, whatever address they come
        // from.
        assert_eq!(
            id(client(1), 1, Some(session(5, 6, 1)), b"x"),
            id(client(2), 2, Some(session(5, 6, 6)), b"x")
        );
        assert_ne!(
            id(client(1), 1, Some(session(5, 6, 1)), b"x"),
            id(client(1), 1, Some(session(5, 7, 1)), b"x")
        );
        assert_ne!(
            id(client(1), 1, Some(session(5, 6, 1)), b"x"),
            id(client(1), 1, Some(session(5, 6, 1)), b"y")
        );
        // Without a session the identity covers the RPC id.
        assert_ne!(id(client(1), 1, None, b"x"), id(client(2), 1, None, b"x"));
        assert_ne!(id(client(1), 1, None, b"x"), id(client(1), 2, None, b"x"));
        assert_eq!(id(client(1), 1, None, b"x"), id(client(1), 1, None, b"x"));
        // Two clients with the same nonce open two sessions.
        assert_ne!(
            id(client(1), 1, Some(session(0, 4, 0)), b""),
            id(client(2), 1, Some(session(0, 4, 0)), b"")
        );
    }

    #[test]
    fn the_head_of_a_bundle_keeps_its_reads_its_refusals_and_its_first_unacknowledged_seq() {
        for (distance, refused) in [
            (0, 0),
            (BUNDLE_DISTANCE_MAX, 0),
            (0, 2),
            (BUNDLE_DISTANCE_MAX, 0x7fff_fffa),
        ] {
            let session = Some(Session {
                client: 3,
                seq: 1 << 40,
                first_unacked: (1 << 40) - distance,
            });
            let bundling = Bundling::Bundle {
                count: BUNDLE_MAX,
                reads: 0x8000_0005,
                refused,
            };
            let head = RequestHead {
                session,
                bundling,
                body_len: 1400,
                is_over_quota: refused > 2,
                only_reads: true,
                operates: true,
                ..RequestHead::NONE
            };
            assert_eq!(parse_head(&head_bytes(&head), true), head);
        }
    }
}
