//! Recovering bodies lost in multicast (docs/internals/protocol/loss.md#missing-body).

use std::ops::Range;

use bytes::Bytes;
use hovercraft_multicast::message::{Reader, Writer};
use r2p2::Digest;

use super::MessageError;
use crate::id::LogIndex;
use crate::log::entry::{HEAD_LEN, RequestHead, encode_head, parse_head};
use crate::mixing::mix_bytes;

/// Maximum items per Fetch or ForwardIds, so that either fits in a datagram.
pub const ITEMS_MAX: usize = 48;

/// Bodies are fetched in pieces of this many bytes. A message is sent as one burst and lost if any
/// packet is, so a 50 kB body would never get through a 30 kB queue.
pub const PIECE_LEN: usize = 4096;

/// A request for missing bodies. It is always answered, even if none are found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// The missing pieces.
    pub items: Vec<FetchItem>,
}

/// Identifies a piece of a body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchItem {
    /// The request's log index as a lookup hint, or 0.
    pub index: LogIndex,
    /// The request's identity.
    pub identity: Digest,
    /// Zero-based piece number.
    pub piece: u32,
}

/// The reply to a [`Fetch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bodies {
    /// The pieces that were found.
    pub found: Vec<Piece>,
    /// Requests whose bodies weren't found.
    pub missing: Vec<Digest>,
}

/// Up to [`PIECE_LEN`] bytes of a body, with the request's header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece {
    /// The request's header.
    pub head: RequestHead,
    /// Zero-based piece number.
    pub number: u32,
    /// The data at offset `number * PIECE_LEN`.
    pub bytes: Bytes,
}

impl Piece {
    /// Slices piece `number` out of `body`. It is empty if out of range.
    pub fn from_body(head: RequestHead, body: &Bytes, number: u32) -> Self {
        Self {
            head,
            number,
            bytes: body.slice(Self::range(body.len(), number)),
        }
    }

    /// The byte range of piece `number` in a body of `len` bytes.
    pub fn range(len: usize, number: u32) -> Range<usize> {
        let start = (number as usize).saturating_mul(PIECE_LEN).min(len);
        start..len.min(start + PIECE_LEN)
    }

    /// Whether the piece is the whole body.
    pub fn is_whole(&self) -> bool {
        self.number == 0 && self.head.body_len as usize <= PIECE_LEN
    }

    /// Encoded length in bytes.
    pub fn encoded_len(&self) -> usize {
        PIECE_HEAD_LEN + self.bytes.len()
    }
}

const FETCH_ITEM_LEN: usize = 28;
const PIECE_HEAD_LEN: usize = 1 + HEAD_LEN + CHECKSUM_LEN + 4;

/// Heads need a checksum because the identity doesn't cover `first_unacked`, whose corruption would
/// make replicas reject pending operations.
const CHECKSUM_LEN: usize = 8;

/// Requests that a follower has held too long without an entry, which the leader may have missed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForwardIds {
    /// The requests' identities.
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
        let count = parse_count(from, FETCH_ITEM_LEN)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(FetchItem {
                index: from.term_or_index()?,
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
        for piece in &self.found {
            to.u8(u8::from(piece.head.session.is_some()));
            let head = encode_head(&piece.head);
            to.bytes(&head);
            to.u64(mix_bytes(&head));
            to.u32(piece.number);
            to.bytes(&piece.bytes);
        }
    }

    pub(super) fn parse(
        message: &super::Source<'_>,
        from: &mut Reader<'_>,
    ) -> Result<Self, MessageError> {
        let missing = parse_identities(from)?;

        let found_count = parse_count(from, PIECE_HEAD_LEN)?;
        let mut found = Vec::with_capacity(found_count);
        for _ in 0..found_count {
            let has_session = from.bool()?;
            let encoded_head = from.array()?;
            let head = parse_head(&encoded_head, has_session);
            if from.u64()? != mix_bytes(&encoded_head) {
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
    for identity in identities {
        to.u128(identity.0);
    }
}

fn parse_identities(from: &mut Reader<'_>) -> Result<Vec<Digest>, MessageError> {
    (0..parse_count(from, size_of::<u128>())?)
        .map(|_| from.u128().map(Digest))
        .collect()
}

fn parse_count(from: &mut Reader<'_>, item_len_min: usize) -> Result<usize, MessageError> {
    from.list_len(ITEMS_MAX, item_len_min, "number of items")
}
