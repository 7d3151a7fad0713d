//! Replies cached for retransmissions.
//!
//! The replies produced by one log entry share a buffer, called a *run*, which is usually freed as
//! a whole. Replicas may group the same replies into different runs. To keep them in agreement,
//! limits, eviction, hashes and snapshots are all defined in terms of individual replies.

use std::io::{self, Write};

use bytes::Bytes;
use r2p2::wire::ReplyStatus;
use r2p2::{Handle, OrderedSlab, Shares};

use super::fields::{FieldReader, write_body, write_u64s};
use super::{CachedReply, EVICTION_SCAN_MAX, RunRef, SnapshotError};
use crate::id::LogIndex;
use crate::log::settings::REPLY_OVERHEAD;
use crate::mixing::{mix, mix_bytes};
use crate::service::error_code::ErrorCode;
use crate::small_bytes::SmallBytes;

const _: () =
    assert!(size_of::<Run>() + size_of::<RunRef>() + 3 * size_of::<u32>() <= REPLY_OVERHEAD);

/// Size of each reply's header in a run: seq offset (u16), status (u8) and body length (u32).
const HEAD_LEN: usize = 7;

/// Size limit of a run with several replies, because trimming one copies the rest.
const RUN_BYTES_MAX: usize = 2048;

const REPLY_HASH_TAG: u64 = 3;

#[derive(Clone, Debug, Default)]
pub(super) struct ReplyCache {
    runs: OrderedSlab<Run>,
    /// The run still being appended to, whose bytes are in `buffer`.
    open_run: Option<Handle>,
    buffer: Vec<u8>,
    len: usize,
    bytes: Shares,
    hash_sum: u64,
    hasher: BodyHasher,
}

/// Memoizes the hash of the last short body, since most writes get a reply like "OK".
#[derive(Clone, Debug, Default)]
struct BodyHasher {
    /// The body's bytes after a leading 1, which encodes its length. Initially 0.
    last_packed: u64,
    last_hash: u64,
}

impl BodyHasher {
    #[inline(always)]
    fn hash(&mut self, body: &[u8]) -> u64 {
        if body.len() >= size_of::<u64>() {
            return mix_bytes(body);
        }

        let packed = body
            .iter()
            .fold(1, |packed, byte| packed << 8 | u64::from(*byte));
        if packed != self.last_packed {
            self.last_packed = packed;
            self.last_hash = mix_bytes(body);
        }
        self.last_hash
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ExecutedWrite {
    pub(super) client: u64,
    pub(super) seq: u64,
    pub(super) index: LogIndex,
    pub(super) status: Option<ReplyStatus>,
}

impl ExecutedWrite {
    #[inline(always)]
    fn hash(&self, body_hash: u64) -> u64 {
        mix(&[
            REPLY_HASH_TAG,
            self.client,
            self.seq,
            self.index,
            status_code(self.status).into(),
            body_hash,
        ])
    }
}

/// Replies to one entry from one session, in ascending seq order.
#[derive(Clone, Debug)]
struct Run {
    client: u64,
    index: LogIndex,
    /// The seq that the replies' offsets are relative to.
    base_seq: u64,
    hash_sum: u64,
    /// The session's client key.
    owner: u64,
    last_offset: u16,
    count: u16,
    replies: SmallBytes,
}

impl ReplyCache {
    /// Appends a reply. Returns its hash, and the run's handle if it starts a new one.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        write: ExecutedWrite,
        owner: u64,
        body: &[u8],
    ) -> (u64, Option<Handle>) {
        let hash = write.hash(self.hasher.hash(body));
        self.bytes.add(owner, charged_bytes(body));
        self.hash_sum = self.hash_sum.wrapping_add(hash);
        self.len += 1;

        let mut new_run = None;
        let offset = if let Some(run) = self.open_run.map(|open| self.runs.get_mut(open))
            && run.index == write.index
            && run.client == write.client
            && self.buffer.len() + HEAD_LEN + body.len() <= RUN_BYTES_MAX
            && let Some(Ok(offset)) = write.seq.checked_sub(run.base_seq).map(u16::try_from)
            && offset > run.last_offset
        {
            run.hash_sum = run.hash_sum.wrapping_add(hash);
            run.last_offset = offset;
            run.count += 1;
            offset
        } else {
            new_run = Some(self.begin_run(write, owner, hash));
            0
        };

        let mut head = [0; HEAD_LEN];
        head[..2].copy_from_slice(&offset.to_le_bytes());
        head[2] = status_code(write.status);
        head[3..].copy_from_slice(&(body.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(&head);
        self.buffer.extend_from_slice(body);
        (hash, new_run)
    }

    #[inline(never)]
    fn begin_run(&mut self, write: ExecutedWrite, owner: u64, sum: u64) -> Handle {
        self.close_run();
        let run = Run {
            client: write.client,
            index: write.index,
            base_seq: write.seq,
            hash_sum: sum,
            owner,
            last_offset: 0,
            count: 1,
            replies: SmallBytes::new(&[]),
        };
        *self.open_run.insert(self.runs.push_back(run))
    }

    #[inline(always)]
    fn close_run(&mut self) {
        let Some(open) = self.open_run.take() else {
            return;
        };
        // An oversized run takes over the buffer, to avoid copying it.
        self.runs.get_mut(open).replies = match self.buffer.len() {
            ..=RUN_BYTES_MAX => SmallBytes::new(&self.buffer),
            _ => SmallBytes::Long(std::mem::take(&mut self.buffer).into_boxed_slice().into()),
        };
        self.buffer.clear();
    }

    /// Removes the run's replies up to and including `seq`. Returns the first remaining seq, if
    /// any.
    #[inline]
    pub(super) fn trim(&mut self, handle: Handle, seq: u64) -> Option<u64> {
        let run = self.runs.get(handle);
        if seq < run.base_seq + u64::from(run.last_offset) {
            return Some(self.trim_part(handle, seq));
        }

        let len = self.bytes_of(handle).len();
        let Run {
            owner,
            count,
            hash_sum: sum,
            ..
        } = self.runs.remove(handle);
        if self.open_run.take_if(|open| *open == handle).is_some() {
            self.buffer.clear();
            self.buffer.shrink_to(2 * RUN_BYTES_MAX);
        }
        self.deduct_from_totals(owner, count, len, sum);
        None
    }

    /// Like [`trim`](Self::trim), for a run in which some replies remain.
    fn trim_part(&mut self, handle: Handle, seq: u64) -> u64 {
        self.close_run();

        let mut count = 0;
        let mut len = 0;
        let mut sum = 0_u64;
        let mut first_remaining = 0;
        for (write, body) in self.replies_of(handle) {
            first_remaining = write.seq;
            if first_remaining > seq {
                break;
            }
            count += 1;
            len += HEAD_LEN + body.len();
            sum = sum.wrapping_add(write.hash(mix_bytes(body)));
        }

        let run = self.runs.get_mut(handle);
        run.count -= count;
        run.hash_sum = run.hash_sum.wrapping_sub(sum);
        run.replies = SmallBytes::new(&run.replies[len..]);
        let owner = run.owner;
        self.deduct_from_totals(owner, count, len, sum);
        first_remaining
    }

    fn deduct_from_totals(&mut self, owner: u64, count: u16, len: usize, sum: u64) {
        let count = usize::from(count);
        self.bytes
            .remove(owner, len + count * (REPLY_OVERHEAD - HEAD_LEN));
        self.hash_sum = self.hash_sum.wrapping_sub(sum);
        self.len -= count;
    }

    pub(super) fn get(&self, handle: Handle, seq: u64) -> Option<CachedReply> {
        let run = self.runs.get(handle);
        if seq > run.base_seq + u64::from(run.last_offset) {
            return None;
        }
        let (ExecutedWrite { index, status, .. }, body) = self
            .replies_of(handle)
            .find(|(write, _)| write.seq == seq)?;
        let text = status.and_then(|_| ErrorCode::text_of(body));
        let body = match (text, &run.replies) {
            (Some(text), _) => text.into(),
            (None, SmallBytes::Long(bytes)) => bytes.slice_ref(body),
            (None, SmallBytes::Short { .. }) => Bytes::copy_from_slice(body),
        };
        Some(CachedReply {
            index,
            status,
            body,
        })
    }

    pub(super) fn replies_of(
        &self,
        handle: Handle,
    ) -> impl Iterator<Item = (ExecutedWrite, &[u8])> {
        let &Run {
            client,
            index,
            base_seq: base,
            ..
        } = self.runs.get(handle);
        let mut rest = self.bytes_of(handle);
        std::iter::from_fn(move || {
            let (&[offset_low, offset_high, status, len @ ..], tail) =
                rest.split_first_chunk::<HEAD_LEN>()?;
            let (body, tail) = tail.split_at(u32::from_le_bytes(len) as usize);
            rest = tail;

            let write = ExecutedWrite {
                client,
                seq: base + u64::from(u16::from_le_bytes([offset_low, offset_high])),
                index,
                status: status_from(status)?,
            };
            Some((write, body))
        })
    }

    fn bytes_of(&self, handle: Handle) -> &[u8] {
        if self.open_run == Some(handle) {
            &self.buffer
        } else {
            &self.runs.get(handle).replies
        }
    }

    pub(super) fn owner_of(&self, handle: Handle) -> u64 {
        self.runs.get(handle).owner
    }

    pub(super) fn oldest(&self) -> Option<Handle> {
        self.runs.front()
    }

    /// Chooses the run whose first reply to evict for a new one from `owner`, or `None` if the new
    /// reply should go uncached.
    ///
    /// So that no key can displace another, we prefer an old reply from a *heavy* key, which uses
    /// at least the average amount of memory (docs/internals/protocol/keys.md).
    pub(super) fn eviction_victim(&self, owner: u64) -> Option<Handle> {
        let mut scanned_replies = 0;
        for handle in self.runs.handles() {
            if scanned_replies >= EVICTION_SCAN_MAX {
                break;
            }
            if self.bytes.is_heavy(self.owner_of(handle)) {
                return Some(handle);
            }
            scanned_replies += usize::from(self.runs.get(handle).count);
        }

        let oldest = self.oldest()?;
        if self.bytes.is_heavy(owner) {
            None
        } else {
            Some(oldest)
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes.total()
    }

    pub(super) fn hash_sum(&self) -> u64 {
        self.hash_sum
    }

    fn replies(&self) -> impl Iterator<Item = (ExecutedWrite, &[u8])> {
        self.runs
            .handles()
            .flat_map(|handle| self.replies_of(handle))
    }

    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        write_u64s(to, [self.len() as u64])?;
        for (write, body) in self.replies() {
            write_u64s(to, [write.client, write.seq, write.index])?;
            to.write_all(&[status_code(write.status)])?;
            write_body(to, body)?;
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let mut len = 0;
        let mut bytes = 0;
        let mut sum = 0_u64;
        for (handle, run) in self.runs.handles().zip(self.runs.iter()) {
            let mut run_len = 0;
            let mut run_sum = 0_u64;
            let mut last = None;
            for (write, body) in self.replies_of(handle) {
                invariant!(
                    last.replace(write.seq) < Some(write.seq),
                    "the seqs of a run rise"
                );
                run_len += 1;
                run_sum = run_sum.wrapping_add(write.hash(mix_bytes(body)));
                bytes += charged_bytes(body);
            }

            let is_consistent = run_len == usize::from(run.count)
                && run_sum == run.hash_sum
                && last == Some(run.base_seq + u64::from(run.last_offset));
            invariant!(is_consistent, "a run describes its replies");
            len += run_len;
            sum = sum.wrapping_add(run_sum);
        }
        invariant!(
            (len, bytes, sum) == (self.len, self.bytes(), self.hash_sum),
            "the hash and the size of the reply cache are those of its contents"
        );
        invariant!(
            self.runs.iter().map(|run| run.index).is_sorted(),
            "cached replies are in log order"
        );
        Ok(())
    }
}

#[inline]
pub(super) fn charged_bytes(body: &[u8]) -> usize {
    body.len() + REPLY_OVERHEAD
}

pub(super) fn parse_reply(
    from: &mut FieldReader<'_>,
) -> Result<(ExecutedWrite, Vec<u8>), SnapshotError> {
    let client = from.u64()?;
    let seq = from.u64()?;
    let index = from.u64()?;
    let status =
        status_from(from.u8()?).ok_or(SnapshotError::Damaged("a reply has an unknown status"))?;
    let write = ExecutedWrite {
        client,
        seq,
        index,
        status,
    };
    Ok((write, from.body()?))
}

/// The code used in snapshots and hashes, kept separate because the wire code may change.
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

    /// Consecutive replies for the same key share an entry.
    fn push(cache: &mut ReplyCache, owner: u64, len: usize) -> Option<Handle> {
        let write = ExecutedWrite {
            client: owner,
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
        assert_eq!([1, 2].map(|owner| cache.eviction_victim(owner)), [heavy; 2]);

        cache.trim(heavy.unwrap(), 1);
        for _ in 1..EVICTION_SCAN_MAX {
            push(&mut cache, 1, 0);
        }
        push(&mut cache, 2, 100_000);
        assert_eq!(
            [1, 2].map(|owner| cache.eviction_victim(owner)),
            [light, None]
        );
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
            (57 + 2 * REPLY_OVERHEAD, Ok(()))
        );
        assert_eq!(
            (cache.trim(run, 2), cache.bytes(), cache.hash_sum()),
            (None, 0, 0)
        );
    }
}
