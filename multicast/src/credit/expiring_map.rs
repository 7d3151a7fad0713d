use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use ahash::RandomState;
use r2p2::{Handle, Instant, OrderedSlab};

const FIXED_HASH_SEED: u64 = 0x6167_6569_6e67;

/// A bounded map whose entries share one TTL, and so expire in insertion order.
///
/// Keys may come from untrusted clients, so hashes are seeded with a secret. Nothing iterates in
/// hash order, so this stays deterministic.
#[derive(Debug)]
pub(crate) struct ExpiringMap<K, V> {
    ttl: Duration,
    limit: usize,
    handles: HashMap<K, Handle, RandomState>,
    entries: OrderedSlab<Entry<K, V>>,
}

#[derive(Debug)]
struct Entry<K, V> {
    key: K,
    value: V,
    expires_at: Instant,
}

impl<K: Copy + Eq + Hash, V> ExpiringMap<K, V> {
    pub(crate) fn new(ttl: Duration, limit: usize, seed: u64) -> Self {
        let hasher = RandomState::with_seeds(seed, !seed, seed.rotate_left(32), FIXED_HASH_SEED);
        Self {
            ttl,
            limit: limit.clamp(1, u32::MAX as usize),
            handles: HashMap::with_hasher(hasher),
            entries: OrderedSlab::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.handles.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.handles.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= self.limit
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let handle = *self.handles.get(key)?;
        Some(&self.entries.get(handle).value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let handle = *self.handles.get(key)?;
        Some(&mut self.entries.get_mut(handle).value)
    }

    /// Inserts an entry with a fresh TTL and returns the previous value. If the map is full and
    /// `key` is new, hands `value` back as the error.
    pub(crate) fn insert(&mut self, now: Instant, key: K, value: V) -> Result<Option<V>, V> {
        let previous = self.remove(&key);
        if self.is_full() {
            return Err(value);
        }

        // Keep expiry times ordered even if the clock runs backwards.
        let mut expires_at = now + self.ttl;
        if let Some(newest) = self.entries.back() {
            expires_at = expires_at.max(self.entries.get(newest).expires_at);
        }

        let handle = self.entries.push_back(Entry {
            key,
            value,
            expires_at,
        });
        self.handles.insert(key, handle);
        Ok(previous)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let handle = self.handles.remove(key)?;
        Some(self.entries.remove(handle).value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V, Instant)> {
        self.entries
            .iter()
            .map(|entry| (&entry.key, &entry.value, entry.expires_at))
    }

    pub(crate) fn oldest(&self) -> Option<(K, &V)> {
        let entry = self.entries.get(self.entries.front()?);
        Some((entry.key, &entry.value))
    }

    pub(crate) fn pop_oldest(&mut self) -> Option<(K, V)> {
        let (key, _) = self.oldest()?;
        Some((key, self.remove(&key)?))
    }

    pub(crate) fn pop_expired(&mut self, now: Instant) -> Option<(K, V)> {
        if self.next_expiry()? > now {
            return None;
        }
        self.pop_oldest()
    }

    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        Some(self.entries.get(self.entries.front()?).expires_at)
    }
}
