//! Fetch, Bodies and ForwardIds: recovery of request bodies that multicast has lost
//! (docs/internals/protocol/loss.md#missing-body).

use std::ops::Range;

use bytes::Bytes;
use hovercraft_multicast::message::{Reader, Writer};
use r2p2::Digest;

use super::MessageError;
use crate::id::LogIndex;
use crate::log::entry::{HEAD_LEN, RequestHead, head_bytes, parse_head};
use crate::mixing::mix_bytes;

/// Maximum number of items in one Fetch or ForwardIds: 48 items of 28 bytes fit a datagram.
pub const ITEMS_MAX: usize = 48;

/// Length in bytes of the pieces in which a body travels between nodes. The packets of a message
/// leave together, and one lost packet loses them all. A whole body of 50 kB would never pass a
/// link whose queue holds 30 kB.
pub const PIECE_LEN: usize = 4096;

/// Request for missing request bodies. The receiver always answers, even if it has none of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// The pieces of request bodies that the sender lacks and asks for.
    pub items: Vec<FetchItem>,
}

/// Names one piece of a request body that a node lacks and asks another node for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchItem {
    /// Index of the request's log entry; 0 if unknown. The receiver looks for the body there first.
    pub index: LogIndex,
    /// Hash that identifies the client request whose body is missing.
    pub identity: Digest,
    /// Number of the requested piece of the missing request body, from 0.
    pub piece: u32,
}

/// Reply to a [`Fetch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bodies {
    /// The requested fragments of request bodies, as far as the replying node has them.
    pub found: Vec<Piece>,
    /// Identities of the requests whose bodies the sender does not have.
    pub missing: Vec<Digest>,
}

/// One fragment of a request's body, together with the request's header. A body of at most
/// [`PIECE_LEN`] bytes fits in a single fragment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece {
    /// The request without its body.
    pub head: RequestHead,
    /// Position of this piece among the pieces of the request's body, from 0.
    pub number: u32,
    /// The bytes of the body from `number * PIECE_LEN` on.
    pub bytes: Bytes,
}

impl Piece {
    /// Returns piece `number` of a request's `body`, which nodes send each other in pieces of a
    /// fixed length. The piece is empty if the body is too short to reach it.
    pub fn of(head: RequestHead, body: &Bytes, number: u32) -> Self {
        Self {
            head,
            number,
            bytes: body.slice(Self::range(body.len(), number)),
        }
    }

    /// Returns the byte range of the piece with this `number` in a body of `len` bytes.
    pub fn range(len: usize, number: u32) -> Range<usize> {
        let start = (number as usize).saturating_mul(PIECE_LEN).min(len);
        start..len.min(start + PIECE_LEN)
    }

    /// Whether the piece is the whole body.
    pub fn is_whole(&self) -> bool {
        self.number == 0 && self.head.body_len as usize <= PIECE_LEN
    }

    /// Length in bytes within [`Bodies`].
    pub fn encoded_len(&self) -> usize {
        PIECE_HEAD_LEN + self.bytes.len()
    }
}

/// Length in bytes of the header that precedes each piece of a request body that one node sends to
/// another.
const PIECE_HEAD_LEN: usize = 1 + HEAD_LEN + CHECKSUM_LEN + 4;

/// Length in bytes of the checksum that protects a request's metadata when nodes exchange its body.
/// The hash that identifies the request covers body, client and sequence number, but not the
/// client's first unacknowledged sequence number. Damage to that field would make replicas reject
/// operations that the client still waits for.
const CHECKSUM_LEN: usize = 8;

/// A follower's report to the leader of requests that have had no log entry for too long. The
/// leader may never have received them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForwardIds {
    /// The keyed hashes that identify the requests for which the follower has seen no log entry.
    pub identities: Vec<Digest>,
}

impl Fetch {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.u32(self.items.len() as u32);
        for item in &self.items {
            to.u64(item.index);
            to.u128(item.identity.0);
            to.u32(item.piece);
        }
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let count = count(from, 28)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(FetchItem {
                index: from.number()?,
                identity: Digest(from.u128()?),
                piece: from.u32()?,
            });
        }
        Ok(Self { items })
    }
}

impl Bodies {
    pub(super) fn emit(&self, to: &mut Writer) {
        emit_identities(&self.missing, to);
        to.u32(self.found.len() as u32);
        for Piece {
            head,
            number,
            bytes,
        } in &self.found
        {
            to.u8(u8::from(head.session.is_some()));
            let head = head_bytes(head);
            to.bytes(&head);
            to.u64(mix_bytes(&head));
            to.u32(*number);
            to.bytes(bytes);
        }
    }

    /// Parses the fields of a `Bodies` message that follow the header common to all messages.
    /// `from` must be a reader over the bytes of `message`. The returned request bodies share the
    /// memory of `message`.
    pub(super) fn parse(
        message: &super::Source<'_>,
        from: &mut Reader<'_>,
    ) -> Result<Self, MessageError> {
        let missing = parse_identities(from)?;
        let found_count = count(from, PIECE_HEAD_LEN)?;
        let mut found = Vec::with_capacity(found_count);
        for _ in 0..found_count {
            let has_session = from.bool()?;
            let bytes = from.array()?;
            let head = parse_head(&bytes, has_session);
            if from.u64()? != mix_bytes(&bytes) {
                return Err(MessageError::BadValue("checksum of a request"));
            }
            let number = from.u32()?;
            let len = Piece::range(head.body_len as usize, number).len();
            found.push(Piece {
                head,
                number,
                bytes: message.slice_ref(from.slice(len)?),
            });
        }
        Ok(Self { found, missing })
    }
}

impl ForwardIds {
    pub(super) fn emit(&self, to: &mut Writer) {
        emit_identities(&self.identities, to);
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            identities: parse_identities(from)?,
        })
    }
}

fn emit_identities(identities: &[Digest], to: &mut Writer) {
    to.u32(identities.len() as u32);
    identities.iter().for_each(|identity| to.u128(identity.0));
}

fn parse_identities(from: &mut Reader<'_>) -> Result<Vec<Digest>, MessageError> {
    (0..count(from, 16)?)
        .map(|_| from.u128().map(Digest))
        .collect()
}

fn count(from: &mut Reader<'_>, item_len_min: usize) -> Result<usize, MessageError> {
    from.count(ITEMS_MAX, item_len_min, "number of items")
}
