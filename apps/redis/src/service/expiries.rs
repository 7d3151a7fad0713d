//! Tracks key expiry while expiry notifications are enabled.
//!
//! Each server evicts an expired key at a different moment, so a timer gives the notification the
//! same log index on all replicas. When many keys expire together, the timer and the writes
//! announce them in batches. A write that reuses a key announces that key's expiry out of turn.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::resp::Blob;

pub(super) const TIMER: u64 = 0;

/// The number of keys to announce at a time, which takes a few milliseconds.
pub(super) const BATCH_MAX: usize = 1000;

pub(super) type Key = (u8, Blob);

/// The first moment at which each key no longer exists, in microseconds since 1970.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Expiries {
    by_key: BTreeMap<Key, u64>,
    by_time: BTreeSet<(u64, Key)>,
}

impl Expiries {
    pub(super) fn set(&mut self, key: Key, at: Option<u64>) {
        if let Some((key, before)) = self.by_key.remove_entry(&key) {
            self.by_time.remove(&(before, key));
        }
        if let Some(at) = at {
            self.by_key.insert(key.clone(), at);
            self.by_time.insert((at, key));
        }
    }

    pub(super) fn earliest(&self) -> Option<u64> {
        self.by_time.first().map(|(at, _)| *at)
    }

    pub(super) fn has_due(&self, now: u64) -> bool {
        self.earliest().is_some_and(|at| at <= now)
    }

    pub(super) fn take_if_due(&mut self, key: Key, now: u64) -> Option<Key> {
        if *self.by_key.get(&key)? > now {
            return None;
        }
        self.set(key.clone(), None);
        Some(key)
    }

    pub(super) fn take_due(&mut self, now: u64) -> Option<Key> {
        if !self.has_due(now) {
            return None;
        }
        let (_, key) = self.by_time.pop_first()?;
        self.by_key.remove(&key);
        Some(key)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.by_key.keys()
    }
}
