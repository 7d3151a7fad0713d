//! The client keys that have been used (docs/internals/protocol/keys.md#rules).

use std::collections::{BTreeSet, VecDeque};

use r2p2::wire::ClientKey;

/// Limit on the remembered keys, beyond which the oldest is forgotten until it is used again.
const USED_KEYS_MAX: usize = 16_384;

/// The numbers of the client keys that a node has seen in use.
///
/// Keys are issued offline, so only this lets `cluster revoke` tell a client's name from a typo.
/// It isn't replicated state: nodes may differ, and nothing that they execute depends on it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UsedKeys {
    keys: BTreeSet<u64>,
    oldest_first: VecDeque<u64>,
}

impl UsedKeys {
    /// Remembers `key`, if it belongs to a single client.
    #[inline]
    pub fn insert(&mut self, key: u64) {
        if key > ClientKey::OWNER && !self.contains(key) {
            self.push(key);
        }
    }

    #[cold]
    fn push(&mut self, key: u64) {
        if self.keys.len() == USED_KEYS_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.keys.remove(&oldest);
        }
        self.keys.insert(key);
        self.oldest_first.push_back(key);
    }

    /// Whether `key` is remembered.
    pub fn contains(&self, key: u64) -> bool {
        self.keys.contains(&key)
    }

    pub(crate) fn to_vec(&self) -> Vec<u64> {
        self.oldest_first.iter().copied().collect()
    }
}

impl FromIterator<u64> for UsedKeys {
    fn from_iter<I: IntoIterator<Item = u64>>(keys: I) -> Self {
        let mut used = Self::default();
        keys.into_iter().for_each(|key| used.insert(key));
        used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_key_is_forgotten_beyond_the_limit() {
        let end = 2 + USED_KEYS_MAX as u64;
        let mut used: UsedKeys = (0..end).chain([2, 3]).collect();
        assert_eq!(used.to_vec(), Vec::from_iter(2..end));

        used.insert(end);
        assert_eq!(used.to_vec(), Vec::from_iter(3..=end));
        assert!(!used.contains(2) && used.contains(end));
    }
}
