//! Stores idempotency keys in tables, within a budget that all owners share.
//!
//! An owner's keys are in a few *generations*, each a table that is filled and later dropped as a
//! whole. Forgetting keys therefore needs neither an index by age nor deletes, and a write costs a
//! lookup per generation and one insert. See docs/internals/protocol/sessions.md#idempotency-keys.

use std::collections::BTreeMap;

use r2p2::Instant;
use serde::{Deserialize, Serialize, Serializer};

use super::{KEY_EXPIRY, KEY_LIFETIME_MIN, KeyedWrite, StoredReply};
use crate::service::Reply;
use crate::service::error_code::ErrorCode;
use crate::service::table::ByteTable;
use crate::service::table::layers::Discarded;

/// What a generation counts beyond its rows, in bytes. This bounds the number of tables, which
/// every checkpoint lists.
const GENERATION_OVERHEAD: u64 = 4096;

/// Rows of a dropped generation that each write frees. Must exceed 1, so that freeing finishes
/// before the next generation is dropped.
const FREED_PER_WRITE: usize = 4;

/// Each owner's generations, oldest first. No list is empty.
type Owners = BTreeMap<u64, Vec<Generation>>;

/// Only `owners` is replicated.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Owners")]
pub(super) struct Generations {
    owners: Owners,
    /// The sum of all generations' bytes.
    bytes: u64,
    /// No generation expires before this time.
    next_expiry: Instant,
    /// Freeing a large generation at once would hold up requests for tens of milliseconds.
    discarded: Discarded,
    row_buffer: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Generation {
    /// From the digest of a key to its [`Row`].
    rows: ByteTable,
    first_write_at: Instant,
    last_write_at: Instant,
    /// Set by a migration, after which the rows only show that their writes were executed.
    are_replies_lost: bool,
}

/// Encoded with fixed offsets. With a reply of up to 21 bytes, a row needs no allocation.
struct Row<'a> {
    written_at: Instant,
    request_digest: u64,
    reply: StoredReply<'a>,
}

impl Generations {
    pub(super) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Drops the generations whose keys have all expired.
    #[inline]
    pub(super) fn expire(&mut self, now: Instant) {
        if now >= self.next_expiry {
            self.drop_expired(now);
        }
    }

    #[cold]
    fn drop_expired(&mut self, now: Instant) {
        let owners = Vec::from_iter(self.owners.keys().copied());
        let mut oldest_write_at = now;
        for owner in owners {
            while let Some([oldest, ..]) = self.owners.get(&owner).map(Vec::as_slice) {
                if now.since(oldest.last_write_at) < KEY_EXPIRY {
                    oldest_write_at = oldest_write_at.min(oldest.last_write_at);
                    break;
                }
                self.drop_oldest_of(owner);
            }
        }
        self.next_expiry = oldest_write_at + KEY_EXPIRY;
    }

    /// Writes the reply stored for `write`, and returns whether there is one. With `now`, a key
    /// that has expired counts as unknown.
    pub(super) fn repeat_reply(
        &self,
        write: &KeyedWrite<'_>,
        now: Option<Instant>,
        reply: &mut Reply,
    ) -> bool {
        // Newest first, because a key that expired and was used again has two rows.
        let found = self.of(write.owner).iter().rev().find_map(|generation| {
            Some((generation, generation.rows.get_pinned(&write.key_digest)?))
        });
        let Some((generation, bytes)) = found else {
            return false;
        };

        let row = Row::parse(&bytes).expect("only `record` writes rows");
        if now.is_some_and(|now| now.since(row.written_at) >= KEY_EXPIRY) {
            return false;
        }
        if generation.are_replies_lost {
            reply.answer_with(&ErrorCode::LostInUpgrade);
            reply.mark_repeated();
        } else {
            let is_same_request = row.request_digest == write.request_digest as u64;
            row.reply.repeat(is_same_request, reply);
        }
        true
    }

    /// Returns whether `owner` may add a key, after forgetting as few keys as that takes.
    pub(super) fn make_room(&mut self, owner: u64, budget: u64, now: Instant) -> bool {
        loop {
            let used = bytes_of(self.of(owner));
            if used < self.share(used, budget) {
                return true;
            }

            // Only owners that use at least as much lose keys, so a flood costs a small one none.
            let is_old = |generation: &Generation| {
                now.since(generation.last_write_at) >= KEY_LIFETIME_MIN
                    || mutated!(KeyForgottenEarly)
            };
            let largest = self
                .owners
                .iter()
                .filter(|(_, generations)| is_old(&generations[0]))
                .map(|(other, generations)| (bytes_of(generations), *other))
                .max();
            match largest {
                Some((bytes, other)) if bytes >= used => self.drop_oldest_of(other),
                _ => return false,
            }
        }
    }

    /// The most that an owner with `used` bytes may have: three quarters of what the others leave.
    /// The last quarter is there for the next owner, however fast this one writes.
    fn share(&self, used: u64, budget: u64) -> u64 {
        budget.saturating_sub(self.bytes - used) / 4 * 3
    }

    /// Stores the whole reply, even if it exceeds the space that was left, because a retry must get
    /// it.
    pub(super) fn record(
        &mut self,
        write: &KeyedWrite<'_>,
        reply: StoredReply<'_>,
        budget: u64,
        now: Instant,
    ) {
        // With two generations per share, the older one ages while the newer one fills.
        let generation_max = self.share(bytes_of(self.of(write.owner)), budget) / 2;
        let is_open = |generation: &Generation| {
            generation.bytes() < generation_max
                && now.since(generation.first_write_at) < KEY_EXPIRY
                && !generation.are_replies_lost
        };

        let generations = self.owners.entry(write.owner).or_default();
        if !generations.last().is_some_and(is_open) {
            generations.push(Generation::new(now));
            self.bytes += GENERATION_OVERHEAD;
        }
        let newest = generations.last_mut().expect("there is an open generation");

        let row = Row {
            written_at: now,
            request_digest: write.request_digest as u64,
            reply,
        };
        row.emit(&mut self.row_buffer);
        self.bytes -= newest.bytes();
        newest.rows.set(&write.key_digest, &self.row_buffer);
        newest.last_write_at = now;
        self.bytes += newest.bytes();

        self.discarded.free(FREED_PER_WRITE);
    }

    pub(super) fn drop_replies(&mut self) {
        for generation in self.owners.values_mut().flatten() {
            generation.are_replies_lost = true;
        }
    }

    fn of(&self, owner: u64) -> &[Generation] {
        self.owners.get(&owner).map_or(&[], Vec::as_slice)
    }

    fn drop_oldest_of(&mut self, owner: u64) {
        let generations = self.owners.get_mut(&owner).expect("the owner has keys");
        let oldest = generations.remove(0);
        if generations.is_empty() {
            self.owners.remove(&owner);
        }

        self.bytes -= oldest.bytes();
        self.discarded = oldest.rows.discard();
    }
}

impl From<Owners> for Generations {
    fn from(mut owners: Owners) -> Self {
        owners.retain(|_, generations| !generations.is_empty());
        let mut bytes = 0;
        for generation in owners.values().flatten() {
            generation.rows.exempt_from_quota();
            bytes += generation.bytes();
        }
        Self {
            owners,
            bytes,
            ..Self::default()
        }
    }
}

impl Serialize for Generations {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.owners.serialize(serializer)
    }
}

fn bytes_of(generations: &[Generation]) -> u64 {
    generations.iter().map(Generation::bytes).sum()
}

impl Generation {
    fn new(now: Instant) -> Self {
        let rows = ByteTable::new();
        rows.exempt_from_quota();
        Self {
            rows,
            first_write_at: now,
            last_write_at: now,
            are_replies_lost: false,
        }
    }

    fn bytes(&self) -> u64 {
        GENERATION_OVERHEAD + self.rows.usage()
    }
}

impl<'a> Row<'a> {
    fn emit(&self, to: &mut Vec<u8>) {
        to.clear();
        to.extend_from_slice(&self.written_at.as_nanos().to_be_bytes());
        to.extend_from_slice(&self.request_digest.to_be_bytes());
        to.push(self.reply.is_error.into());
        to.extend_from_slice(self.reply.bytes);
    }

    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (written_at, rest) = bytes.split_first_chunk()?;
        let (request_digest, rest) = rest.split_first_chunk()?;
        let (is_error, bytes) = rest.split_first()?;
        Some(Self {
            written_at: Instant::from_nanos(u64::from_be_bytes(*written_at)),
            request_digest: u64::from_be_bytes(*request_digest),
            reply: StoredReply {
                is_error: *is_error != 0,
                bytes,
            },
        })
    }
}
