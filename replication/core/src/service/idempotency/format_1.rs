//! Idempotency keys in format 1, which evicts a key at its limits however young it is.
//!
//! Log entries from before the switch to format 2 replay by these rules, so they must not change.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::sync::Arc;

use r2p2::Instant;
use serde::{Deserialize, Serialize};

use super::{KEY_EXPIRY, KeyedWrite, StoredReply};
use crate::reasons::LOST_IN_UPGRADE;
use crate::service::{Reply, encode};

/// The maximum number of remembered idempotency keys. Beyond it, the client key that owns the most
/// loses its oldest.
pub(super) const KEYS_MAX: usize = 65_536;

/// The maximum total size of format 1's idempotency keys and replies, in bytes. Beyond it, the
/// client key that uses the most space loses its oldest.
pub const KEY_BYTES_MAX: usize = 16 << 20;

/// A request digest that matches every retry.
const ANY_REQUEST: u128 = 0;

/// Caches the replies to writes by idempotency key.
///
/// Only `executed` is serialized; the other fields are derived from it.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Vec<CachedWrite>")]
pub(super) struct CappedKeys {
    /// Keyed by a serial number, oldest first.
    executed: BTreeMap<u64, Arc<CachedWrite>>,
    owners: BTreeMap<u64, OwnerIndex>,
    bytes: usize,
}

/// Indexes one owner's writes in `CappedKeys::executed`. Never empty.
#[derive(Clone, Debug, Default)]
struct OwnerIndex {
    by_key: BTreeMap<String, u64>,
    /// Oldest first.
    serials: VecDeque<u64>,
    bytes: usize,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct CachedWrite {
    owner: u64,
    key: String,
    at: Instant,
    /// Digest of the request and its key, to detect reuse of the key for a different request.
    request: u128,
    failed: bool,
    reply: Vec<u8>,
}

impl CachedWrite {
    fn size(&self) -> usize {
        const OVERHEAD: usize = 128;

        // The key is stored twice: here and in its owner's index.
        2 * self.key.len() + self.reply.len() + OVERHEAD
    }
}

impl CappedKeys {
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((_, oldest)) = self.executed.first_key_value()
            && now.since(oldest.at) >= KEY_EXPIRY
        {
            self.evict_oldest_of(oldest.owner);
        }
    }

    /// Writes the reply stored for `write`, and returns whether there is one.
    pub(super) fn repeat_reply(&self, write: &KeyedWrite<'_>, reply: &mut Reply) -> bool {
        let share = self.owners.get(&write.owner);
        let Some(number) = share.and_then(|share| share.by_key.get(write.key)) else {
            return false;
        };

        let executed = &self.executed[number];
        let stored = StoredReply {
            is_error: executed.failed,
            bytes: &executed.reply,
        };
        let is_same_request = [write.request_digest, ANY_REQUEST].contains(&executed.request);
        stored.repeat(is_same_request, reply);
        true
    }

    /// Stores `reply`, and evicts older writes if the table exceeds its limits.
    pub(super) fn record(&mut self, write: &KeyedWrite<'_>, reply: StoredReply<'_>, now: Instant) {
        self.push(CachedWrite {
            owner: write.owner,
            key: write.key.to_owned(),
            at: now,
            request: write.request_digest,
            failed: reply.is_error,
            reply: reply.bytes.to_vec(),
        });

        while self.executed.len() > KEYS_MAX {
            self.evict_from_largest_owner(|share| share.serials.len());
        }
        while self.bytes > KEY_BYTES_MAX && self.executed.len() > 1 {
            self.evict_from_largest_owner(|share| share.bytes);
        }

        let totals =
            |(len, bytes), share: &OwnerIndex| (len + share.serials.len(), bytes + share.bytes);
        verify!(
            self.owners.values().fold((0, 0), totals) == (self.executed.len(), self.bytes),
            "each remembered write counts for one client key"
        );
    }

    pub(super) fn drop_replies(&mut self) {
        let executed = std::mem::take(self).executed.into_values();
        let failed = executed.map(|write| CachedWrite {
            request: ANY_REQUEST,
            failed: true,
            reply: LOST_IN_UPGRADE.into(),
            ..Arc::unwrap_or_clone(write)
        });
        *self = Self::from(Vec::from_iter(failed));
    }

    pub(super) fn freeze(&self) -> FrozenCappedKeys {
        FrozenCappedKeys(self.executed.values().cloned().collect())
    }

    fn push(&mut self, executed: CachedWrite) {
        let number = self
            .executed
            .last_key_value()
            .map_or(0, |(newest, _)| newest + 1);

        let share = self.owners.entry(executed.owner).or_default();
        share.by_key.insert(executed.key.clone(), number);
        share.serials.push_back(number);
        share.bytes += executed.size();
        self.bytes += executed.size();
        self.executed.insert(number, Arc::new(executed));
    }

    /// Evicts the oldest write of the owner with the largest `size`, breaking ties by age. Never
    /// evicts the newest write, which is the most likely to be retried.
    fn evict_from_largest_owner(&mut self, size: fn(&OwnerIndex) -> usize) {
        let newest = self.executed.keys().next_back();
        let candidates = self
            .owners
            .iter()
            .filter(|(_, share)| share.serials.front() != newest);
        let largest =
            candidates.max_by_key(|(_, share)| (size(share), Reverse(share.serials.front())));
        if let Some((&owner, _)) = largest {
            self.evict_oldest_of(owner);
        }
    }

    fn evict_oldest_of(&mut self, owner: u64) {
        let Some(share) = self.owners.get_mut(&owner) else {
            return;
        };
        let Some(number) = share.serials.pop_front() else {
            return;
        };
        let Some(oldest) = self.executed.remove(&number) else {
            return;
        };

        share.by_key.remove(&oldest.key);
        share.bytes -= oldest.size();
        self.bytes -= oldest.size();
        if share.serials.is_empty() {
            self.owners.remove(&owner);
        }
    }
}

impl From<Vec<CachedWrite>> for CappedKeys {
    fn from(executed: Vec<CachedWrite>) -> Self {
        let mut table = Self::default();
        for write in executed {
            table.push(write);
        }
        table
    }
}

pub(super) struct FrozenCappedKeys(Vec<Arc<CachedWrite>>);

impl FrozenCappedKeys {
    pub(super) fn write(self, to: &mut dyn Write) -> io::Result<()> {
        // On the stack, because most snapshots hold no keys and shouldn't allocate for them.
        let mut varint = [0; 10];
        to.write_all(postcard::to_slice(&self.0.len(), &mut varint).map_err(io::Error::other)?)?;
        for executed in self.0 {
            to.write_all(&encode(&*executed))?;
        }
        Ok(())
    }
}
