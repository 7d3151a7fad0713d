//! Log entries and their encoding.

use bytes::Bytes;
use r2p2::wire::{BUNDLE_MAX, ClientKey, Extensions, Items, Mark, Session};
use r2p2::{Address, Digest, DigestKey, Instant};

use crate::id::NodeId;
pub use crate::log::credential::Credential;
use crate::log::settings::{SEQ_WINDOW_MAX, Settings};
use crate::log::tick_entry::TickEntry;
use crate::membership::Membership;
pub use crate::storage::ENTRY_LEN;

/// Purpose of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum EntryKind {
    /// The empty first entry of a term. Committing it also commits all earlier entries.
    TermStart = 0,
    /// A client's request. The body travels separately.
    Request = 1,
    /// Opens a session, whose id is this entry's index. The body, if any, is the ClientHello.
    SessionOpen = 2,
    /// Changes the [`crate::Membership`].
    Membership = 3,
    /// Changes the [`crate::Settings`].
    Settings = 4,
    /// Advances time and maintains sessions. The body is a [`TickEntry`].
    Tick = 5,
}

/// A log entry: request metadata, the replier and the leader's timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Purpose of the entry.
    pub kind: EntryKind,
    /// Whether the leader classified all the request's operations as reads.
    pub read_only: bool,
    /// The standing queue delay that the request met at the leader. The replier relays it to the
    /// client; it never affects replicated state.
    pub mark: Mark,
    /// The node that answers the client
    /// (docs/internals/protocol/invariants.md#the-replier-never-changes).
    pub replier: NodeId,
    /// The request without its body.
    pub request: RequestHead,
    /// Log time, which never decreases along the log.
    pub time: Instant,
}

/// A request's metadata: everything but the body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestHead {
    /// Where to send the reply.
    pub client: Address,
    /// The request id, echoed in the reply.
    pub rid: u16,
    /// The session and sequence number, if any. `client == 0` requests a new session.
    pub session: Option<Session>,
    /// How far the seq is above that of a write which must be executed first, or 0
    /// (docs/internals/protocol/order.md).
    pub after: u16,
    /// Nonce of a sessionless request, echoed in every reply, or 0.
    pub nonce: u64,
    /// The request's [`identity`]. Writes in `unreplicated` mode don't need one and use 0.
    pub identity: Digest,
    /// Length of the body in bytes.
    pub body_len: u32,
    /// The client's key number, or 0 if unauthenticated. It owns the client's sessions and
    /// idempotency keys.
    pub key: u64,
    /// The epoch and permissions of the client's key.
    pub credential: Credential,
    /// Whether all replicas refuse this operation, for the quota or because `classify` panicked.
    /// Only set in log entries; bundles use a mask.
    pub is_refused: bool,
    /// Whether the refusals in this entry are due to the quota.
    pub is_over_quota: bool,
    /// Whether the request is a bundle, or part of one.
    pub bundling: Bundling,
}

/// How a request relates to a bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bundling {
    /// A single, unbundled operation.
    Single,
    /// Several operations in one body. The head carries the first one's `rid` and sequence number.
    Bundle {
        /// Number of operations.
        count: u8,
        /// Bit mask of the reads, lowest bit first; only set in log entries. The leader classifies
        /// for all replicas because their builds might disagree during an upgrade.
        reads: u32,
        /// Bit mask of the [refused](RequestHead::is_refused) operations, which never count as
        /// reads; only set in log entries.
        refused: u32,
    },
    /// An operation unpacked from a bundle, whose reply may share a packet with others. Never
    /// appears on the wire or in the log.
    Member,
}

impl RequestHead {
    /// Placeholder for entries that have no client request.
    pub const NONE: Self = Self {
        client: Address::NONE,
        rid: 0,
        session: None,
        after: 0,
        nonce: 0,
        identity: Digest(0),
        body_len: 0,
        key: 0,
        credential: Credential::NONE,
        is_refused: false,
        is_over_quota: false,
        bundling: Bundling::Single,
    };

    /// Builds a head from a request's header extensions, leaving `identity` and `body_len` at 0.
    #[inline]
    pub fn new(client: Address, rid: u16, extensions: &Extensions) -> Self {
        let session = extensions.session;
        let nonce = match session {
            Some(_) => 0,
            None => extensions.entry_index.unwrap_or(0),
        };

        let (key, credential) = match extensions.key {
            Some(key) => (key.number, Credential::new(key.epoch, key.rights)),
            None => (0, Credential::NONE),
        };

        let bundling = match extensions.bundle {
            Some(count) => Bundling::Bundle {
                count,
                reads: 0,
                refused: 0,
            },
            None => Bundling::Single,
        };
        Self {
            client,
            rid,
            session,
            after: extensions.after.unwrap_or(0),
            nonce,
            key,
            credential,
            bundling,
            ..Self::NONE
        }
    }

    /// Distinguishes the identities of requests with the same bytes: a bundle from a single
    /// operation, and a write that may be too early from its copy that no longer has to wait.
    #[inline]
    pub fn shape(&self) -> u128 {
        u128::from(self.operations() - 1) | u128::from(self.after != 0) << 8
    }

    /// Whether the log can store [`after`](Self::after) with this request.
    pub(crate) fn has_valid_order(&self) -> bool {
        let fits = |it: Session| it.client != 0 && (1..1 << AFTER_SHIFT).contains(&it.seq);
        self.session.is_some_and(fits) && u64::from(self.after) <= SEQ_WINDOW_MAX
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

    /// Returns the operations in `body` if the request is a well-formed bundle. Every replica
    /// treats a malformed one as a single operation.
    #[inline]
    pub fn items<'a>(&self, body: &'a [u8]) -> Option<Items<'a>> {
        let Bundling::Bundle { count, .. } = self.bundling else {
            return None;
        };
        // Only sessions can have bundles.
        self.session?;
        Items::parse(body, self.rid, count)
    }

    /// Calls `visit` with the head and body of every operation, in order.
    #[inline]
    pub fn for_each_operation(&self, body: Bytes, mut visit: impl FnMut(Self, Bytes)) {
        let Some(items) = self.items(&body) else {
            visit(*self, body);
            return;
        };
        for item in items {
            let session = self.session.map(|first| Session {
                seq: first.seq.wrapping_add(item.offset.into()),
                ..first
            });
            let head = Self {
                rid: item.rid,
                session,
                body_len: item.body.len() as u32,
                bundling: Bundling::Member,
                ..*self
            };
            visit(head, body.slice(item.body));
        }
    }

    /// The key that replies to this request are sealed for.
    #[inline]
    pub const fn reply_key(&self) -> Option<ClientKey> {
        ClientKey::of_reply(self.key, self.credential.epoch())
    }

    /// The header extensions that match a reply to this request.
    #[inline]
    pub fn reply_extensions(&self) -> Extensions {
        let entry_index = match self.nonce {
            0 => None,
            nonce => Some(nonce),
        };
        Extensions {
            session: self.session,
            entry_index,
            key: self.reply_key(),
            ..Extensions::default()
        }
    }

    /// Distinguishes sessionless requests from one address: the nonce if there is one, otherwise
    /// the `rid`.
    pub fn nonce_or_rid(&self) -> u64 {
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

    /// Whether this is a session keep-alive or close, which use sequence number 0.
    pub fn updates_session(&self) -> bool {
        self.session
            .is_some_and(|session| session.client != 0 && session.seq == 0)
    }
}

/// Computes the 128-bit keyed hash that identifies a request.
///
/// Within a session it covers the client id, sequence number and body; otherwise the address,
/// [`RequestHead::nonce_or_rid`] and body. The client key `owner` is always included, so that a
/// forgery can't get another client's operation dropped as a duplicate. Its epoch isn't, because a
/// request stays the same if the client retransmits it with a new key.
pub fn identity(
    key: &DigestKey,
    client: Address,
    number: u64,
    session: Option<&Session>,
    owner: u64,
    body: &[u8],
) -> Digest {
    // Session ids are log indexes, far below 2^62, so these bits keep the three cases disjoint.
    const SESSIONLESS: u64 = 1 << 63;
    const OPEN: u64 = 1 << 62;

    let address_word = || match client.ipv4() {
        Some(_) => client.word(),
        // An IPv6 address doesn't fit, so hash it. The key stops clients from choosing a collision.
        None => r2p2::digest_of(key, [0; 3], &client.to_bytes()).0 as u64 >> 2,
    };
    let (scope, number) = match session {
        None => (SESSIONLESS | address_word(), number),
        Some(session) if session.client == 0 => (OPEN | address_word(), session.seq),
        Some(session) => (session.client, session.seq),
    };

    let key_tag = 1 ^ owner.rotate_left(8);
    r2p2::digest_of(key, [key_tag, scope, number], body)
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

    /// Creates a membership entry.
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

    /// Creates a settings entry.
    pub fn settings(body_len: usize, time: Instant) -> Self {
        Self {
            kind: EntryKind::Settings,
            ..Self::membership(body_len, time)
        }
    }

    /// Creates a tick entry. `replier` answers its session updates.
    pub fn tick(replier: NodeId, body_len: usize, time: Instant) -> Self {
        Self {
            kind: EntryKind::Tick,
            replier,
            ..Self::membership(body_len, time)
        }
    }

    /// Whether the body travels with the entry in every mode, because it doesn't come from a
    /// client.
    pub fn has_inline_body(&self) -> bool {
        matches!(
            self.kind,
            EntryKind::Membership | EntryKind::Settings | EntryKind::Tick
        )
    }

    /// Whether `body` is well-formed for this kind of entry.
    pub fn is_valid_body(&self, body: &[u8]) -> bool {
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

    /// Whether this is a tick whose `body` allows timers to fire.
    #[inline]
    pub fn may_fire_timers(&self, body: &[u8]) -> bool {
        self.kind == EntryKind::Tick
            && TickEntry::parse(body).is_some_and(|tick| tick.timers_max > 0)
    }

    /// The seq of the write that must be executed before this operation, if any.
    #[inline]
    pub fn predecessor(&self) -> Option<u64> {
        if self.request.after == 0 {
            return None;
        }
        Some((self.request.session?.seq).saturating_sub(self.request.after.into()))
    }

    /// Number of operations that are reads.
    pub const fn read_count(&self) -> u8 {
        match self.request.bundling {
            _ if self.read_only => self.request.operations(),
            Bundling::Bundle { reads, .. } => reads.count_ones() as u8,
            Bundling::Single | Bundling::Member => 0,
        }
    }

    /// Whether the entry holds a client's request.
    pub fn is_request(&self) -> bool {
        matches!(self.kind, EntryKind::Request | EntryKind::SessionOpen)
    }

    /// Whether a node must have the body before acknowledging
    /// (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body).
    pub fn needs_body(&self) -> bool {
        self.is_request() && self.request.body_len > 0
    }

    /// Whether this is a write from a read-only client.
    #[inline]
    pub fn is_forbidden(&self) -> bool {
        self.request.credential.is_read_only()
            && !self.read_only
            && self.kind == EntryKind::Request
            && !mutated!(ReadersWrite)
    }

    /// Whether all replicas refuse this write, because it is forbidden or the leader
    /// [marked](RequestHead::is_refused) it. Always false for a read.
    #[inline]
    pub fn is_refused(&self) -> bool {
        // A leader never marks a read, but a damaged packet can. Sessions don't record reads, so
        // there would be nowhere to cache the refusal.
        self.is_forbidden() || (self.request.is_refused && !self.read_only)
    }

    /// Encodes the entry for the wire and the WAL.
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
        bytes[4..4 + HEAD_LEN].copy_from_slice(&encode_head(&self.request));
        bytes[4 + HEAD_LEN..].copy_from_slice(&self.time.as_nanos().to_be_bytes());
        bytes
    }

    /// Decodes and validates exactly [`ENTRY_LEN`] bytes.
    #[inline(always)]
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
const MARK_SHIFT: u8 = 2;

// Flags stored in the high bits of the encoded body length, which no body is large enough to use.
const OVER_QUOTA_BIT: u32 = 1 << 27;

/// Marks a bundle. Its length fits in the two low bytes, and the third holds the operation count.
/// The `first_unacked` field holds the read mask and the distance from `first_unacked` to `seq`.
const BUNDLE_BIT: u32 = 1 << 30;

/// Marks a refused operation, or a bundle with one. Such a bundle's `first_unacked` field is a
/// base-3 number: one low digit per operation (0 = write, 1 = read, 2 = refused), then the
/// distance.
const REFUSED_BIT: u32 = 1 << 28;

/// Marks the seq of an ordered write, whose next bits hold [`RequestHead::after`] minus 1. No seq
/// in a session is that large, and an older archiver copies it without looking.
const AFTER_MARK: u64 = 0b11 << 62;
const AFTER_SHIFT: u32 = 49;

const _: () = assert!(SEQ_WINDOW_MAX - 1 <= !AFTER_MARK >> AFTER_SHIFT);

/// Maximum distance from a session's `first_unacked` to a bundle's sequence number.
pub(crate) const BUNDLE_DISTANCE_MAX: u64 = SEQ_WINDOW_MAX;

const _: () = assert!(
    3u64.pow(BUNDLE_MAX as u32)
        .checked_mul(BUNDLE_DISTANCE_MAX + 1)
        .is_some()
);

/// The caller stores the has-session flag separately.
pub(crate) const HEAD_LEN: usize = 73;

const _: () = assert!(1 + 1 + 2 + HEAD_LEN + 8 == ENTRY_LEN);

/// Encodes a request head.
pub(crate) fn encode_head(head: &RequestHead) -> [u8; HEAD_LEN] {
    // A sessionless request stores its nonce in place of the sequence number.
    let session = head.session.unwrap_or(Session {
        client: 0,
        seq: head.nonce,
        first_unacked: 0,
    });

    let (mut len_flags, unacked_field) = match head.bundling {
        Bundling::Bundle {
            count,
            reads,
            refused: 0,
        } => {
            let distance = session.seq.wrapping_sub(session.first_unacked) as u32;
            let packed = u64::from(reads) << 32 | u64::from(distance);
            (BUNDLE_BIT | u32::from(count) << 16, packed)
        }
        Bundling::Bundle {
            count,
            reads,
            refused,
        } => {
            let digit = |bit| u64::from((reads >> bit & 1) + 2 * (refused >> bit & 1));
            let distance = session.seq.wrapping_sub(session.first_unacked);
            let packed = (0..BUNDLE_MAX).rfold(distance, |packed, bit| packed * 3 + digit(bit));
            (BUNDLE_BIT | REFUSED_BIT | u32::from(count) << 16, packed)
        }
        Bundling::Single | Bundling::Member => {
            let refused = if head.is_refused { REFUSED_BIT } else { 0 };
            (refused, session.first_unacked)
        }
    };

    if head.is_over_quota {
        len_flags |= OVER_QUOTA_BIT;
    }

    let seq_field = match head.after {
        0 => session.seq,
        after => session.seq | AFTER_MARK | u64::from(after - 1) << AFTER_SHIFT,
    };

    let mut bytes = [0; HEAD_LEN];
    bytes[..2].copy_from_slice(&head.rid.to_be_bytes());
    bytes[2..4].copy_from_slice(&head.client.port().to_be_bytes());
    bytes[4..20].copy_from_slice(&head.client.ipv6().octets());
    bytes[20..24].copy_from_slice(&(head.body_len | len_flags).to_be_bytes());
    bytes[24..32].copy_from_slice(&head.key.to_be_bytes());
    bytes[32..40].copy_from_slice(&session.client.to_be_bytes());
    bytes[40..48].copy_from_slice(&seq_field.to_be_bytes());
    bytes[48..56].copy_from_slice(&unacked_field.to_be_bytes());
    bytes[56..72].copy_from_slice(&head.identity.0.to_be_bytes());
    bytes[72] = head.credential.to_bits();
    bytes
}

/// The inverse of [`encode_head`].
#[inline(always)]
pub(crate) fn parse_head(bytes: &[u8; HEAD_LEN], has_session: bool) -> RequestHead {
    let u16_at = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let u32_at =
        |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let u64_at = |at: usize| u64::from(u32_at(at)) << 32 | u64::from(u32_at(at + 4));

    let ip = u128::from(u64_at(4)) << 64 | u128::from(u64_at(12));
    // Outside a session, the field holds an arbitrary nonce.
    let (seq, after) = match u64_at(40) {
        field if field >= AFTER_MARK && has_session && u64_at(32) != 0 => (
            field & ((1 << AFTER_SHIFT) - 1),
            ((field & !AFTER_MARK) >> AFTER_SHIFT) as u16 + 1,
        ),
        field => (field, 0),
    };
    let flags = REFUSED_BIT | OVER_QUOTA_BIT;
    let (body_len, bundling, first_unacked) = match u32_at(20) & !flags {
        len if len & BUNDLE_BIT == 0 => (len, Bundling::Single, u64_at(48)),
        _ => {
            let (reads, refused, distance) = match u32_at(20) & REFUSED_BIT {
                0 => (u32_at(48), 0, u32_at(52).into()),
                _ => parse_digits(u64_at(48)),
            };
            let bundling = Bundling::Bundle {
                count: bytes[21].clamp(2, BUNDLE_MAX),
                reads,
                refused,
            };
            (u16_at(22).into(), bundling, seq.wrapping_sub(distance))
        }
    };

    let session = has_session.then(|| Session {
        client: u64_at(32),
        seq,
        first_unacked,
    });
    RequestHead {
        rid: u16_at(0),
        client: Address::v6(ip.into(), u16_at(2)),
        body_len,
        bundling,
        credential: Credential::from_bits(bytes[72]),
        is_refused: u32_at(20) & (REFUSED_BIT | BUNDLE_BIT) == REFUSED_BIT,
        is_over_quota: u32_at(20) & OVER_QUOTA_BIT != 0,
        session,
        after,
        nonce: if has_session { 0 } else { u64_at(40) },
        identity: Digest(u128::from(u64_at(56)) << 64 | u128::from(u64_at(64))),
        key: u64_at(24),
    }
}

/// Returns the reads, the refused operations and the distance of a bundle with [`REFUSED_BIT`].
#[cold]
fn parse_digits(mut packed: u64) -> (u32, u32, u64) {
    let mut reads = 0;
    let mut refused = 0;
    for bit in 0..BUNDLE_MAX {
        reads |= u32::from(packed % 3 == 1) << bit;
        refused |= u32::from(packed % 3 == 2) << bit;
        packed /= 3;
    }
    (reads, refused, packed)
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
                bundling: Bundling::Single,
                client: Address::v4(Ipv4Addr::new(127, 0, 0, 9), 0x1234),
                rid: 0xabcd,
                session: Some(Session {
                    client: 7,
                    seq: 9,
                    first_unacked: 8,
                }),
                after: 0,
                nonce: 0,
                identity: Digest(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
                body_len: 24,
                key: 0x0102_0304_0a0b_0c0d,
                credential: Credential::new(9, ClientKey::WRITE),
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
            0x01, 0x02, 0x03, 0x04, 0x0a, 0x0b, 0x0c, 0x0d, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00,
            0x00, 0x07, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x09, 0x00, 0x00, 0x00, 0x00,
            0x00, 0x00, 0x00, 0x08, 0x00, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88, 0x99,
            0xaa, 0xbb, 0xcc, 0xdd, 0xee, 0xff, 0x09, 0x01, 0x02, 0x03, 0x04, 0x05, 0x06, 0x07,
            0x08,
        ];
        assert_eq!(bytes, expected);
        assert_eq!(Entry::parse(&bytes), Some(sample()));
    }

    #[test]
    fn the_write_permission_survives_the_encoding() {
        let write = Entry {
            read_only: false,
            ..sample()
        };
        let forbidden = Entry {
            request: RequestHead {
                credential: Credential::new(1, 0),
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

        // Retransmissions share an identity, whichever address they come from.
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

        // Every bit of the key number counts.
        let owned_by = |owner| identity(&key, client(1), 1, None, owner, b"x");
        assert!((0..u64::BITS).all(|bit| owned_by(1 << bit) != owned_by(0)));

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
                after: distance as u16,
                body_len: 1400,
                is_over_quota: refused > 2,
                credential: Credential::new(15, ClientKey::OPERATE),
                ..RequestHead::NONE
            };
            assert_eq!(parse_head(&encode_head(&head), true), head);
        }
    }
}
