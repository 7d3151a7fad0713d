//! Fetch, Bodies and Hint: recovery of request bodies that multicast has lost (protocol.md §7.1).

use bytes::Bytes;
use network_roles::message::{Reader, Writer};
use r2p2::Digest;

use super::MessageError;
use crate::id::LogIndex;
use crate::log::entry::{HEAD_LEN, RequestHead, head_bytes, parse_head};
use crate::session::mix_bytes;

/// Maximum number of items in one Fetch or Hint: 50 items of 24 bytes fit a datagram.
pub const ITEMS_MAX: usize = 50;

/// Request for missing bodies. The receiver always answers, also if it has none of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// The missing bodies.
    pub items: Vec<FetchItem>,
}

/// One missing body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchItem {
    /// Index of its log entry; 0 if unknown. The receiver looks there first.
    pub index: LogIndex,
    /// Identity of the request.
    pub identity: Digest,
}

/// Answer to a [`Fetch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bodies {
    /// The bodies that the sender has.
    pub found: Vec<Body>,
    /// The identities of which the sender has no body.
    pub missing: Vec<Digest>,
}

/// A request with its body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Body {
    /// The request without its body.
    pub head: RequestHead,
    /// The body.
    pub body: Bytes,
}

impl Body {
    /// Length in bytes within [`Bodies`].
    pub fn encoded_len(&self) -> usize {
        1 + HEAD_LEN + CHECKSUM_LEN + self.body.len()
    }
}

/// Length of the checksum of a request's head, in bytes. The identity covers the body, the client
/// and the seq. It does not cover the first unacknowledged seq, and a damaged one would fence off
/// operations that the client still wants.
const CHECKSUM_LEN: usize = 8;

/// Requests that have been unordered at a follower for too long. The leader may never have received
/// them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    /// Identities of the requests.
    pub identities: Vec<Digest>,
}

impl Fetch {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.u32(self.items.len() as u32);
        for item in &self.items {
            to.u64(item.index);
            to.u128(item.identity.0);
        }
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let count = count(from, 24)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(FetchItem { index: from.number()?, identity: Digest(from.u128()?) });
        }
        Ok(Self { items })
    }
}

impl Bodies {
    pub(super) fn emit(&self, to: &mut Writer) {
        emit_identities(&self.missing, to);
        to.u32(self.found.len() as u32);
        for Body { head, body } in &self.found {
            to.u8(u8::from(head.session.is_some()));
            let head = head_bytes(head);
            to.bytes(&head);
            to.u64(mix_bytes(&head));
            to.bytes(body);
        }
    }

    /// Parses the fields after the envelope. `from` reads `message`, whose memory the result shares.
    pub(super) fn parse(message: &Bytes, from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let missing = parse_identities(from)?;
        let found_count = count(from, 1 + HEAD_LEN + CHECKSUM_LEN)?;
        let mut found = Vec::with_capacity(found_count);
        for _ in 0..found_count {
            let has_session = from.bool()?;
            let bytes = from.array()?;
            let head = parse_head(&bytes, has_session);
            if from.u64()? != mix_bytes(&bytes) && !mutated!(FetchedHeadUnchecked) {
                return Err(MessageError::BadValue("checksum of a request"));
            }
            found.push(Body { head, body: message.slice_ref(from.slice(head.body_len as usize)?) });
        }
        Ok(Self { found, missing })
    }
}

impl Hint {
    pub(super) fn emit(&self, to: &mut Writer) {
        emit_identities(&self.identities, to);
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self { identities: parse_identities(from)? })
    }
}

fn emit_identities(identities: &[Digest], to: &mut Writer) {
    to.u32(identities.len() as u32);
    identities.iter().for_each(|identity| to.u128(identity.0));
}

fn parse_identities(from: &mut Reader<'_>) -> Result<Vec<Digest>, MessageError> {
    (0..count(from, 16)?).map(|_| from.u128().map(Digest)).collect()
}

fn count(from: &mut Reader<'_>, item_len_min: usize) -> Result<usize, MessageError> {
    from.count(ITEMS_MAX, item_len_min, "number of items")
}
