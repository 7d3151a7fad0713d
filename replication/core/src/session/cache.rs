//! The replies that the sessions keep for retransmissions: [`ReplyCache`].
//!
//! The replies of one log entry are stored in one buffer, a *run*, which usually leaves the cache
//! as a whole. Replicas may divide replies into runs differently. So limits, evictions, hashes and
//! snapshots are defined on single replies, never on runs.

use std::io::{self, Write};

use bytes::Bytes;
use r2p2::wire::ReplyStatus;
use r2p2::{Handle, OrderedSlab, Shares};

use super::fields::{FieldReader, write_body, write_u64s};
use super::{CachedReply, LOOKED_AT_MAX, SnapshotError};
use crate::id::LogIndex;
use crate::log::settings::REPLY_COST;
use crate::mixing::{mix, mix_bytes};
use crate::small_bytes::SmallBytes;

const _: () =
    assert!(size_of::<Run>() + size_of::<(u64, Handle)>() + 3 * size_of::<u32>() <= REPLY_COST);

/// Length in bytes of the header that precedes each cached reply in a buffer of replies. The header
/// holds a u16 offset from the buffer's base sequence number, a u8 status, and the u32 length of
/// the reply's body.
const HEAD_LEN: usize = 7;

/// Maximum size in bytes of a buffer (run) that holds more than one cached reply. Removing only
/// some replies from such a buffer requires copying the rest.
const RUN_BYTES_MAX: usize = 2048;

/// The replies that all sessions keep for answering retransmissions, in log order. It also tracks
/// how much memory the replies for each client credential use.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplyCache {
    runs: OrderedSlab<Run>,
    /// The newest run (the cached replies of one log entry), as long as more replies can be added
    /// to it. Until the run is complete, its bytes are in `buffer`.
    open: Option<Handle>,
    buffer: Vec<u8>,
    len: usize,
    bytes: Shares,
    /// Wrapping sum of the hashes of all cached replies, which serves as the hash of the cache.
    sum: u64,
    hasher: BodyHasher,
}

/// Hashes the bodies of replies, and remembers the latest short one. Most writes get one of a few
/// short replies, such as "OK".
#[derive(Clone, Debug, Default)]
struct BodyHasher {
    /// A cache of one item, which saves hashing the same short reply body again: (packed body, hash
    /// of the body). The packed body is a byte 1 followed by the body's bytes, as an integer. It is
    /// 0 before the first body.
    latest: (u64, u64),
}

impl BodyHasher {
    #[inline(always)]
    fn hash(&mut self, body: &[u8]) -> u64 {
        if body.len() >= size_of::<u64>() {
            return mix_bytes(body);
        }
        let number = body
            .iter()
            .fold(1, |number, byte| number << 8 | u64::from(*byte));
        if number != self.latest.0 {
            self.latest = (number, mix_bytes(body));
        }
        self.latest.1
    }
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

impl Written {
    #[inline(always)]
    fn hash(&self, of_body: u64) -> u64 {
        mix(&[
            3,
            self.client,
            self.seq,
            self.index,
            status_code(self.status).into(),
            of_body,
        ])
    }
}

/// The cached replies of one session and one log entry, in one buffer and in ascending order of
/// seq.
#[derive(Clone, Debug)]
struct Run {
    client: u64,
    index: LogIndex,
    /// Sequence number of the first reply added to this buffer. Each reply stores its own sequence
    /// number as an offset from this one.
    base: u64,
    /// Sum of the hashes of the replies.
    sum: u64,
    /// Id of the authentication key of the client whose session these replies belong to.
    owner: u32,
    /// Sequence number of the last reply in this buffer, as an offset from `base`.
    last: u16,
    count: u16,
    replies: SmallBytes,
}

impl ReplyCache {
    /// Caches the newest reply. `owner` identifies the key with which the session's client has
    /// authenticated. The replies of one log entry share a buffer (a run). Returns the reply's
    /// hash, and the handle of a new buffer if the reply begins one.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        write: Written,
        owner: u32,
        body: &[u8],
    ) -> (u64, Option<Handle>) {
        let hash = write.hash(self.hasher.hash(body));
        self.bytes.add(owner, cost(body));
        (self.sum, self.len) = (self.sum.wrapping_add(hash), self.len + 1);
        let [a, b, c, d] = (body.len() as u32).to_le_bytes();
        let status = status_code(write.status);
        let mut new = None;
        let distance = if let Some(run) = self.open.map(|open| self.runs.get_mut(open))
            && (run.index, run.client) == (write.index, write.client)
            && self.buffer.len() + HEAD_LEN + body.len() <= RUN_BYTES_MAX
            && let Some(Ok(distance)) = write.seq.checked_sub(run.base).map(u16::try_from)
            && distance > run.last
        {
            (run.sum, run.last, run.count) = (run.sum.wrapping_add(hash), distance, run.count + 1);
            distance
        } else {
            new = Some(self.begin(write, owner, hash));
            0
        };
        let [e, f] = distance.to_le_bytes();
        self.buffer.extend_from_slice(&[e, f, status, a, b, c, d]);
        self.buffer.extend_from_slice(body);
        (hash, new)
    }

    #[inline(never)]
    fn begin(
        &mut self,
        Written {
            client, seq, index, ..
        }: Written,
        owner: u32,
        sum: u64,
    ) -> Handle {
        self.close();
        let run = Run {
            client,
            index,
            base: seq,
            sum,
            owner,
            last: 0,
            count: 1,
            replies: SmallBytes::new(&[]),
        };
        *self.open.insert(self.runs.push_back(run))
    }

    /// Finishes the run (the cached replies of one log entry) that is being filled. Moves its
    /// replies out of the shared `buffer` into memory of exactly their size.
    fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        self.runs.get_mut(open).replies = match self.buffer.len() {
            ..=RUN_BYTES_MAX => SmallBytes::new(&self.buffer),
            _ => SmallBytes::Long(std::mem::take(&mut self.buffer).into_boxed_slice().into()),
        };
        self.buffer.clear();
    }

    /// Removes the replies with a sequence number of at most `seq` from the run `handle` (the
    /// cached replies of one log entry). Returns the first remaining sequence number, or `None` if
    /// the whole run is removed.
    #[inline]
    pub(super) fn trim(&mut self, handle: Handle, seq: u64) -> Option<u64> {
        let run = self.runs.get(handle);
        if seq < run.base + u64::from(run.last) {
            return Some(self.trim_part(handle, seq));
        }
        let len = self.bytes_of(handle).len();
        let Run {
            owner, count, sum, ..
        } = self.runs.remove(handle);
        if self.open.take_if(|open| *open == handle).is_some() {
            self.buffer.clear();
            self.buffer.shrink_to(2 * RUN_BYTES_MAX);
        }
        self.forget(owner, (count, len), sum);
        None
    }

    fn trim_part(&mut self, handle: Handle, seq: u64) -> u64 {
        self.close();
        let mut count = 0;
        let mut len = 0;
        let mut sum = 0_u64;
        let mut first = 0;
        for (write, body) in self.replies_of(handle) {
            first = write.seq;
            if first > seq {
                break;
            }
            (count, len, sum) = (
                count + 1,
                len + HEAD_LEN + body.len(),
                sum.wrapping_add(write.hash(mix_bytes(body))),
            );
        }
        let run = self.runs.get_mut(handle);
        (run.count, run.sum) = (run.count - count, run.sum.wrapping_sub(sum));
        run.replies = SmallBytes::new(&run.replies[len..]);
        let owner = run.owner;
        self.forget(owner, (count, len), sum);
        first
    }

    /// Updates the cache's totals after `count` replies were removed. The replies took `len` bytes
    /// in their shared buffer, and `sum` is the sum of their hashes. `owner` is the client
    /// credential to which their memory was charged.
    fn forget(&mut self, owner: u32, (count, len): (u16, usize), sum: u64) {
        self.bytes
            .remove(owner, len + usize::from(count) * (REPLY_COST - HEAD_LEN));
        (self.sum, self.len) = (self.sum.wrapping_sub(sum), self.len - usize::from(count));
    }

    /// Returns the cached reply to the write with sequence number `seq`, if it is in the buffer of
    /// replies that `handle` names.
    pub(super) fn get(&self, handle: Handle, seq: u64) -> Option<CachedReply> {
        let run =
            Some(self.runs.get(handle)).filter(|run| seq <= run.base + u64::from(run.last))?;
        let (Written { index, status, .. }, body) = self
            .replies_of(handle)
            .find(|(write, _)| write.seq == seq)?;
        let body = match &run.replies {
            SmallBytes::Long(bytes) => bytes.slice_ref(body),
            SmallBytes::Short { .. } => Bytes::copy_from_slice(body),
        };
        Some(CachedReply {
            index,
            status,
            body,
        })
    }

    /// Iterates over the writes whose replies are cached in the buffer `handle`, each with the body
    /// of its reply. All belong to one log entry.
    pub(super) fn replies_of(&self, handle: Handle) -> impl Iterator<Item = (Written, &[u8])> {
        let &Run {
            client,
            index,
            base,
            ..
        } = self.runs.get(handle);
        let mut rest = self.bytes_of(handle);
        std::iter::from_fn(move || {
            let (&[e, f, status, a, b, c, d], behind) = rest.split_first_chunk()?;
            let body;
            (body, rest) = behind.split_at(u32::from_le_bytes([a, b, c, d]) as usize);
            let seq = base + u64::from(u16::from_le_bytes([e, f]));
            Some((
                Written {
                    client,
                    seq,
                    index,
                    status: status_from(status)?,
                },
                body,
            ))
        })
    }

    fn bytes_of(&self, handle: Handle) -> &[u8] {
        if self.open == Some(handle) {
            &self.buffer
        } else {
            &self.runs.get(handle).replies
        }
    }

    /// Returns the owner of the cached replies at `handle`, as the id of the key with which their
    /// client has authenticated. A handle refers to the replies of one log entry.
    pub(super) fn owner_of(&self, handle: Handle) -> u32 {
        self.runs.get(handle).owner
    }

    pub(super) fn oldest(&self) -> Option<Handle> {
        self.runs.front()
    }

    /// Chooses a cached reply to evict, to make room for a new reply to a client with the
    /// credential `owner`. Returns the buffer (run) that begins with the chosen reply. The choice
    /// keeps one credential from displacing another (docs/internals/protocol/keys.md).
    ///
    /// A credential is *heavy* if its replies use at least the average amount of memory. Among the
    /// oldest replies, the first that belongs to a heavy credential is chosen. If there is none,
    /// the oldest reply of all is chosen, unless `owner` is heavy itself. The result is then
    /// `None`: the new reply is not cached.
    pub(super) fn victim(&self, owner: u32) -> Option<Handle> {
        let mut seen = 0;
        let mut oldest = self.runs.handles().take_while(|handle| {
            let before = seen;
            seen += usize::from(self.runs.get(*handle).count);
            before < LOOKED_AT_MAX
        });
        let heavy = oldest.find(|handle| self.bytes.is_heavy(self.owner_of(*handle)));
        heavy.or_else(|| self.oldest().filter(|_| !self.bytes.is_heavy(owner)))
    }

    /// Number of cached replies.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Memory that all replies take, in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes.total()
    }

    /// Wrapping sum of the hashes of all cached replies.
    pub(super) fn sum(&self) -> u64 {
        self.sum
    }

    fn replies(&self) -> impl Iterator<Item = (Written, &[u8])> {
        self.runs
            .handles()
            .flat_map(|handle| self.replies_of(handle))
    }

    /// Encodes the number of replies, and then each reply as [`parse_reply`] decodes it.
    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        write_u64s(to, [self.len() as u64])?;
        for (write, body) in self.replies() {
            write_u64s(to, [write.client, write.seq, write.index])?;
            to.write_all(&[status_code(write.status)])?;
            write_body(to, body)?;
        }
        Ok(())
    }

    /// Checks that the cache's running totals (count, bytes and hash) match the replies that it
    /// holds. The error names the violated invariant.
    pub(super) fn check(&self) -> Result<(), String> {
        let mut len = 0;
        let mut bytes = 0;
        let mut sum = 0_u64;
        for (handle, run) in self.runs.handles().zip(self.runs.iter()) {
            let before = (len, sum);
            let mut last = None;
            for (write, body) in self.replies_of(handle) {
                invariant!(
                    last.replace(write.seq) < Some(write.seq),
                    "the seqs of a run rise"
                );
                (len, bytes, sum) = (
                    len + 1,
                    bytes + cost(body),
                    sum.wrapping_add(write.hash(mix_bytes(body))),
                );
            }
            let stated = (
                usize::from(run.count),
                run.sum,
                Some(run.base + u64::from(run.last)),
            );
            invariant!(
                (len - before.0, sum.wrapping_sub(before.1), last) == stated,
                "a run describes its replies"
            );
        }
        invariant!(
            (len, bytes, sum) == (self.len, self.bytes(), self.sum),
            "the hash and the size of the reply cache are those of its contents"
        );
        invariant!(
            self.runs.iter().map(|run| run.index).is_sorted(),
            "cached replies are in log order"
        );
        Ok(())
    }
}

/// Memory that a cached reply with this body takes, in bytes.
#[inline]
pub(super) fn cost(body: &[u8]) -> usize {
    body.len() + REPLY_COST
}

/// Decodes one cached reply from a snapshot. Returns the description of the write that it answers,
/// and the reply's body. It is safe to call with untrusted input.
pub(super) fn parse_reply(from: &mut FieldReader<'_>) -> Result<(Written, Vec<u8>), SnapshotError> {
    let client = from.u64()?;
    let seq = from.u64()?;
    let index = from.u64()?;
    let status =
        status_from(from.u8()?).ok_or(SnapshotError::Damaged("a reply has an unknown status"))?;
    Ok((
        Written {
            client,
            seq,
            index,
            status,
        },
        from.body()?,
    ))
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

    /// Adds a reply. All replies of a key that follow each other have one entry.
    fn push(cache: &mut ReplyCache, owner: u32, len: usize) -> Option<Handle> {
        let write = Written {
            client: owner.into(),
            seq: cache.len() as u64,
            index: 1,
            status: None,
        };
        cache.push(write, owner, &vec![0; len]).1
    }

    #[test]
    fn a_heavy_key_loses_its_oldest_reply_or_its_new_one() {
        let mut cache = ReplyCache::default();
        let light = push(&mut cache, 1, 0);
        let heavy = push(&mut cache, 2, 100_000);
        assert_eq!([1, 2].map(|owner| cache.victim(owner)), [heavy; 2]);
        cache.trim(heavy.unwrap(), 1);
        (1..LOOKED_AT_MAX).for_each(|_| _ = push(&mut cache, 1, 0));
        push(&mut cache, 2, 100_000);
        assert_eq!([1, 2].map(|owner| cache.victim(owner)), [light, None]);
        assert_eq!(cache.check(), Ok(()));
    }

    #[test]
    fn a_run_loses_its_front_and_keeps_the_rest() {
        let mut cache = ReplyCache::default();
        let [Some(run), None, None] = [5, 50, 7].map(|len| push(&mut cache, 1, len)) else {
            panic!("two runs")
        };
        assert_eq!(cache.trim(run, 0), Some(1));
        assert_eq!(
            [0, 1, 2].map(|seq| cache.get(run, seq).map(|reply| reply.body.len())),
            [None, Some(50), Some(7)]
        );
        assert_eq!(
            (cache.bytes(), cache.check()),
            (57 + 2 * REPLY_COST, Ok(()))
        );
        assert_eq!(
            (cache.trim(run, 2), cache.bytes(), cache.sum()),
            (None, 0, 0)
        );
    }
}
