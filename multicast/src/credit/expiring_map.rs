//! Bounded map whose entries expire in the order of insertion.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use ahash::RandomState;
use r2p2::{Handle, Instant, OrderedSlab};

/// Bounded map in which every entry expires after the same time. All operations take constant time.
/// The map allocates memory only while it grows beyond its previous maximum.
///
/// Keys may come from untrusted clients, so a secret seed randomises their hashes. The seed affects
/// only the speed, because the map is never iterated in hash order.
#[derive(Debug)]
pub(crate) struct ExpiringMap<K, V> {
    ttl: Duration,
    limit: usize,
    handles: HashMap<K, Handle, RandomState>,
    /// The entries, from the oldest to the newest.
    entries: OrderedSlab<Entry<K, V>>,
}

#[derive(Debug)]
struct Entry<K, V> {
    key: K,
    value: V,
    end: Instant,
}

impl<K: Copy + Eq + Hash, V> ExpiringMap<K, V> {
    /// Creates a map for at most `limit` entries (1 to 2^32 - 1), which expire after `ttl`.
    pub(crate) fn new(ttl: Duration, limit: usize, seed: u64) -> Self {
        Self {
            ttl,
            limit: limit.clamp(1, u32::MAX as usize),
            handles: HashMap::with_hasher(RandomState::with_seeds(
                seed,
                !seed,
                seed.rotate_left(32),
                0x6167_6569_6e67,
            )),
            entries: OrderedSlab::default(),
        }
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.handles.len()
    }

    /// Returns whether the map is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.handles.is_empty()
    }

    /// Returns whether the map has reached its limit.
    pub(crate) fn is_full(&self) -> bool {
        self.len() >= self.limit
    }

    /// Returns the value of `key`.
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        Some(&self.entries.get(*self.handles.get(key)?).value)
    }

    /// Returns the value of `key` for modification.
    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        Some(&mut self.entries.get_mut(*self.handles.get(key)?).value)
    }

    /// Inserts an entry, and returns the previous value of `key`. The entry expires `ttl` after
    /// `now`. If the map is full and `key` is new, the value is returned as an error.
    pub(crate) fn insert(&mut self, now: Instant, key: K, value: V) -> Result<Option<V>, V> {
        let before = self.remove(&key);
        if self.is_full() {
            return Err(value);
        }
        // If time ran backwards, entries would still expire in the order of insertion.
        let end = self
            .entries
            .back()
            .map_or(Instant::ZERO, |newest| self.entries.get(newest).end)
            .max(now + self.ttl);
        self.handles
            .insert(key, self.entries.push_back(Entry { key, value, end }));
        Ok(before)
    }

    /// Removes an entry and returns its value.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        Some(self.entries.remove(self.handles.remove(key)?).value)
    }

    /// Returns the key, value and expiry time of each entry, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V, Instant)> {
        self.entries
            .iter()
            .map(|entry| (&entry.key, &entry.value, entry.end))
    }

    /// Returns the oldest entry.
    pub(crate) fn oldest(&self) -> Option<(K, &V)> {
        let entry = self.entries.get(self.entries.front()?);
        Some((entry.key, &entry.value))
    }

    /// Removes and returns the oldest entry.
    pub(crate) fn pop_oldest(&mut self) -> Option<(K, V)> {
        let (key, _) = self.oldest()?;
        Some((key, self.remove(&key)?))
    }

    /// Removes and returns the oldest entry if it has expired.
    pub(crate) fn pop_ended(&mut self, now: Instant) -> Option<(K, V)> {
        self.next_end()
            .filter(|end| *end <= now)
            .and_then(|_| self.pop_oldest())
    }

    /// Returns when the oldest entry expires.
    pub(crate) fn next_end(&self) -> Option<Instant> {
        Some(self.entries.get(self.entries.front()?).end)
    }
}
