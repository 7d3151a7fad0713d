//! The replies that the sessions keep for retransmissions: [`ReplyCache`].

use bytes::{Buf, BufMut};
use r2p2::wire::ReplyStatus;
use r2p2::{Handle, OrderedSlab, Shares};

use super::reply_body::ReplyBody;
use super::{CachedReply, LOOKED_AT_MAX, SnapshotError, mix, mix_bytes};
use crate::id::LogIndex;

/// Memory that a cached reply takes beside its body, in bytes.
pub const REPLY_COST: usize = 128;

const _: () = assert!(size_of::<Cached>() + size_of::<(u64, Handle)>() + 3 * size_of::<u32>() <= REPLY_COST);

/// The cached replies of all sessions in log order, and the memory that each client key uses.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplyCache {
    replies: OrderedSlab<Cached>,
    bytes: Shares,
    /// Sum of the hashes of all replies.
    sum: u64,
}

/// An executed write, and the status of its reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Written {
    /// Id of the session.
    pub(super) client: u64,
    pub(super) seq: u64,
    /// Index of the entry that executed the write.
    pub(super) index: LogIndex,
    pub(super) status: Option<ReplyStatus>,
}

#[derive(Clone, Debug)]
struct Cached {
    write: Written,
    /// Number of the client key that owns the session.
    owner: u32,
    body: ReplyBody,
    /// Hash of this reply. It is stored so that a long body is hashed only once.
    hash: u64,
}

impl ReplyCache {
    /// Adds the newest reply, of a session with the client key `owner`. Returns its handle and its
    /// hash.
    pub(super) fn push(&mut self, write: Written, owner: u32, body: &[u8]) -> (Handle, u64) {
        let hash = mix(&[3, write.client, write.seq, write.index, status_code(write.status).into(), mix_bytes(body)]);
        self.bytes.add(owner, cost(body));
        self.sum = self.sum.wrapping_add(hash);
        (self.replies.push_back(Cached { write, owner, body: ReplyBody::new(body), hash }), hash)
    }

    /// Removes a reply, and returns the write to which it belongs.
    #[inline(always)]
    pub(super) fn remove(&mut self, handle: Handle) -> Written {
        let cached = self.replies.remove(handle);
        self.bytes.remove(cached.owner, cost(&cached.body));
        self.sum = self.sum.wrapping_sub(cached.hash);
        cached.write
    }

    pub(super) fn get(&self, handle: Handle) -> CachedReply {
        let Cached { write, body, .. } = self.replies.get(handle);
        CachedReply { index: write.index, status: write.status, body: body.to_bytes() }
    }

    /// The write to which a reply belongs, and its client key.
    pub(super) fn write_of(&self, handle: Handle) -> (Written, u32) {
        let cached = self.replies.get(handle);
        (cached.write, cached.owner)
    }

    pub(super) fn oldest(&self) -> Option<Handle> {
        self.replies.front()
    }

    /// The reply to evict for a new one of the client key `owner`, so that no key displaces another
    /// (protocol.md §3.5).
    ///
    /// A key is *heavy* if it uses at least the average amount of memory. The victim is the first
    /// reply of a heavy key among the oldest replies. If there is none, it is the oldest reply of
    /// all, unless `owner` is heavy itself. The result is then `None`: the new reply is not cached.
    pub(super) fn victim(&self, owner: u32) -> Option<Handle> {
        let mut oldest = self.replies.handles().take(LOOKED_AT_MAX);
        let heavy = oldest.find(|handle| self.bytes.is_heavy(self.replies.get(*handle).owner));
        heavy.or_else(|| self.oldest().filter(|_| !self.bytes.is_heavy(owner)))
    }

    /// Number of cached replies.
    pub(super) fn len(&self) -> usize {
        self.replies.len()
    }

    /// Memory that all replies take, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.total()
    }

    /// Sum of the hashes of all replies.
    pub(super) fn sum(&self) -> u64 {
        self.sum
    }

    /// Encodes the number of replies, and then each reply as [`parse_reply`] decodes it.
    pub(super) fn emit(&self, to: &mut Vec<u8>) {
        to.put_u64(self.len() as u64);
        for Cached { write, body, .. } in self.replies.iter() {
            [write.client, write.seq, write.index].into_iter().for_each(|number| to.put_u64(number));
            to.put_u8(status_code(write.status));
            to.put_u64(body.len() as u64);
            to.put_slice(body);
        }
    }

    /// Checks the sums against the replies. Returns the violated invariant.
    pub(super) fn check(&self) -> Result<(), String> {
        let sum = self.replies.iter().map(|cached| cached.hash).fold(0, u64::wrapping_add);
        let bytes: usize = self.replies.iter().map(|cached| cost(&cached.body)).sum();
        invariant!(
            sum == self.sum && bytes == self.bytes(),
            "the hash and the size of the reply cache are those of its contents"
        );
        invariant!(self.replies.iter().map(|cached| cached.write.index).is_sorted(), "cached replies are in log order");
        Ok(())
    }
}

/// Memory that a cached reply with this body takes, in bytes.
pub(super) fn cost(body: &[u8]) -> usize {
    body.len() + REPLY_COST
}

/// Decodes one reply of a snapshot, and returns its write and its body. Any bytes are safe.
pub(super) fn parse_reply<'a>(from: &mut &'a [u8]) -> Result<(Written, &'a [u8]), SnapshotError> {
    let (client, seq, index) = (from.try_get_u64()?, from.try_get_u64()?, from.try_get_u64()?);
    let status = status_from(from.try_get_u8()?).ok_or(SnapshotError::Damaged("a reply has an unknown status"))?;
    let len = usize::try_from(from.try_get_u64()?).map_err(|_| SnapshotError::Truncated)?;
    let body = from.split_off(..len).ok_or(SnapshotError::Truncated)?;
    Ok((Written { client, seq, index, status }, body))
}

/// Code of a status in snapshots and hashes. It is independent of the code on the wire, which may
/// change.
const fn status_code(status: Option<ReplyStatus>) -> u8 {
    match status {
        None => 0,
        Some(ReplyStatus::Expired) => 1,
        Some(ReplyStatus::ReplyGone) => 2,
        Some(ReplyStatus::TooLarge) => 3,
        Some(ReplyStatus::ServiceError) => 4,
        Some(ReplyStatus::NotLeader) => 5,
        Some(ReplyStatus::Refused) => 6,
    }
}

const fn status_from(code: u8) -> Option<Option<ReplyStatus>> {
    Some(match code {
        0 => None,
        1 => Some(ReplyStatus::Expired),
        2 => Some(ReplyStatus::ReplyGone),
        3 => Some(ReplyStatus::TooLarge),
        4 => Some(ReplyStatus::ServiceError),
        5 => Some(ReplyStatus::NotLeader),
        6 => Some(ReplyStatus::Refused),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(cache: &mut ReplyCache, owner: u32, len: usize) -> Handle {
        let index = cache.len() as u64;
        cache.push(Written { client: owner.into(), seq: index, index, status: None }, owner, &vec![0; len]).0
    }

    #[test]
    fn a_heavy_key_loses_its_oldest_reply_or_its_new_one() {
        let mut cache = ReplyCache::default();
        let light = push(&mut cache, 1, 0);
        let heavy = push(&mut cache, 2, 100_000);
        assert_eq!([1, 2].map(|owner| cache.victim(owner)), [Some(heavy); 2]);
        cache.remove(heavy);
        (1..LOOKED_AT_MAX).for_each(|_| _ = push(&mut cache, 1, 0));
        push(&mut cache, 2, 100_000);
        assert_eq!([1, 2].map(|owner| cache.victim(owner)), [Some(light), None]);
        assert_eq!(cache.check(), Ok(()));
    }
}
