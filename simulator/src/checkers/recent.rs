//! Bounds the memory of checkers.
//!
//! A map with ascending keys can simply drop the smallest. Other maps use [`Recent`].

use std::collections::{BTreeMap, VecDeque};

/// Number of items that each checker keeps for lagging nodes: twice the default log retention.
pub const HISTORY_MAX: usize = 1 << 17;

/// Evicts the smallest keys until at most [`HISTORY_MAX`] remain.
pub(super) fn trim_history<K: Ord, V>(map: &mut BTreeMap<K, V>) {
    while map.len() > HISTORY_MAX {
        map.pop_first();
    }
}

/// A map that evicts keys in insertion order once it holds more than `MAX`.
#[derive(Debug)]
pub struct Recent<K, V, const MAX: usize> {
    entries: BTreeMap<K, V>,
    oldest_first: VecDeque<K>,
}

impl<K, V, const MAX: usize> Default for Recent<K, V, MAX> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            oldest_first: VecDeque::new(),
        }
    }
}

impl<K: Ord + Copy, V, const MAX: usize> Recent<K, V, MAX> {
    /// Returns whether `key` is present.
    pub fn contains(&self, key: &K) -> bool {
        self.entries.contains_key(key)
    }

    /// Returns the value for `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key)
    }

    /// Returns the value for `key`, inserting `value()` if it's absent.
    pub fn get_or_insert_with(&mut self, key: K, value: impl FnOnce() -> V) -> &mut V {
        if !self.entries.contains_key(&key) {
            self.oldest_first.push_back(key);
            if self.oldest_first.len() > MAX
                && let Some(oldest) = self.oldest_first.pop_front()
            {
                self.entries.remove(&oldest);
            }
        }
        self.entries.entry(key).or_insert_with(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_the_limit_all_keys_stay_and_one_more_removes_the_oldest() {
        let mut recent: Recent<u64, char, 3> = Recent::default();
        for (key, value) in [(9, 'a'), (1, 'b'), (5, 'c'), (9, 'x')] {
            recent.get_or_insert_with(key, || value);
        }
        assert_eq!(
            *recent.get_or_insert_with(9, || 'y'),
            'a',
            "the first value stays"
        );
        recent.get_or_insert_with(2, || 'd');
        assert!(
            !recent.contains(&9),
            "the oldest key is removed, not the smallest"
        );
        assert!([1, 5, 2].iter().all(|key| recent.contains(key)));
        assert_eq!(recent.entries.len(), 3);
    }
}
