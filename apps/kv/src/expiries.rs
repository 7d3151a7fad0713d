//! [`Expiries`]: which keys expire, and the number of the timer for each.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::map::Map;

/// The keys whose values expire.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// Number of the timer for each key, as 8 bytes. Snapshots share this map.
    timers: Map,
    /// The same pairs, by the number of the timer.
    keys: BTreeMap<u64, Bytes>,
}

impl Expiries {
    /// Records the timer for a key that has none.
    pub(super) fn insert(&mut self, key: Bytes, timer: u64) {
        self.timers.insert(key.clone(), Bytes::copy_from_slice(&timer.to_be_bytes()));
        self.keys.insert(timer, key);
    }

    /// Forgets the timer for a key, and returns its number.
    pub(super) fn remove(&mut self, key: &Bytes) -> Option<u64> {
        if self.keys.is_empty() {
            return None;
        }
        let timer = number(&self.timers.remove(key)?);
        self.keys.remove(&timer);
        Some(timer)
    }

    /// Key for which this timer was set.
    pub(super) fn key(&self, timer: u64) -> Option<&Bytes> {
        self.keys.get(&timer)
    }

    /// Takes a snapshot, which [`number`] decodes.
    pub(super) fn freeze(&self) -> Map {
        self.timers.clone()
    }
}

/// Decodes the number of a timer.
pub(super) fn number(bytes: &Bytes) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
