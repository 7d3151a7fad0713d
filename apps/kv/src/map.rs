//! [`Map`]: an ordered map with cheap snapshots, which another thread can read while the map
//! changes.
//!
//! A snapshot shares the memory of the map. As long as it exists, changes go into a second map on
//! top. Afterwards they are merged into the first map, a few with every further change. So a map
//! without snapshots has no overhead, and a snapshot costs memory only for the changes made
//! meanwhile.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;

use super::key::Key;

/// Number of earlier changes that are merged with every further change. It must exceed 1, so that
/// the merge catches up.
const MERGES_PER_CHANGE: usize = 4;

/// Maximum number of unmerged changes that are copied for a long read. Beyond it, reads get no
/// copy, so that a series of overlapping reads cannot prevent the merge for ever.
const SHARED_CHANGES_MAX: usize = 128;

/// An ordered map from keys to values.
///
/// A clone is a snapshot. It takes constant time, unless changes since the last snapshot are not
/// merged yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Map {
    /// Never changed while a snapshot shares it.
    base: Arc<BTreeMap<Key, Bytes>>,
    /// Changes since the last snapshot; `None` for a deleted key. Only filled while a snapshot
    /// shares `base`, and until the merge afterwards is complete.
    changes: BTreeMap<Key, Option<Bytes>>,
    len: usize,
}

impl Map {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: &Bytes) -> Option<&Bytes> {
        let key = &Key::new(key.clone());
        if !self.changes.is_empty()
            && let Some(change) = self.changes.get(key)
        {
            return change.as_ref();
        }
        self.base.get(key)
    }

    /// Sets the value of a key, and returns the old one.
    pub(super) fn insert(&mut self, key: Bytes, value: Bytes) -> Option<Bytes> {
        let old = self.change(Key::new(key), Some(value));
        self.len += usize::from(old.is_none());
        old
    }

    /// Like [`insert`](Self::insert), but it keeps only a copy of the key, and makes that only if
    /// it must.
    pub(super) fn set(&mut self, key: &Bytes, value: Bytes) -> Option<Bytes> {
        let base = Arc::get_mut(&mut self.base).filter(|_| self.changes.is_empty());
        match base.and_then(|base| base.get_mut(&Key::new(key.clone()))) {
            Some(old) => Some(std::mem::replace(old, value)),
            None => self.insert(Bytes::copy_from_slice(key), value),
        }
    }

    /// Deletes the value of a key, and returns it.
    pub(super) fn remove(&mut self, key: &Bytes) -> Option<Bytes> {
        let old = self.change(Key::new(key.clone()), None);
        self.len -= usize::from(old.is_some());
        old
    }

    /// All pairs from `start` on.
    pub(super) fn range(&self, start: &Bytes) -> Pairs<'_> {
        let start = &Key::new(start.clone());
        Pairs { base: self.base.range(start..).peekable(), changes: self.changes.range(start..).peekable() }
    }

    /// All pairs.
    pub(super) fn iter(&self) -> Pairs<'_> {
        self.range(&Bytes::new())
    }

    /// Returns a copy for a long read, if that is cheap.
    pub(super) fn share(&self) -> Option<Self> {
        (self.changes.len() <= SHARED_CHANGES_MAX).then(|| self.clone())
    }

    fn change(&mut self, key: Key, value: Option<Bytes>) -> Option<Bytes> {
        if !self.changes.is_empty() {
            self.merge_changes();
        }
        let Some(base) = Arc::get_mut(&mut self.base) else {
            let old = self.base.get(&key);
            let there = old.is_some();
            return match self.changes.entry(key) {
                btree_map::Entry::Occupied(mut entry) if value.is_some() || there => entry.insert(value),
                btree_map::Entry::Occupied(entry) => entry.remove(),
                btree_map::Entry::Vacant(entry) => {
                    let old = old.cloned();
                    if value.is_some() || there {
                        entry.insert(value);
                    }
                    old
                }
            };
        };
        let changed = if self.changes.is_empty() { None } else { self.changes.remove(&key) };
        let below = match value {
            Some(value) => base.insert(key, value),
            None => base.remove(&key),
        };
        changed.unwrap_or(below)
    }

    /// Merges a few changes into `base`, unless a snapshot shares it.
    fn merge_changes(&mut self) {
        let Some(base) = Arc::get_mut(&mut self.base) else { return };
        for _ in 0..MERGES_PER_CHANGE {
            let Some((key, value)) = self.changes.pop_first() else { break };
            match value {
                Some(value) => base.insert(key, value),
                None => base.remove(&key),
            };
        }
    }
}

/// Iterator over pairs in key order.
pub(super) struct Pairs<'a> {
    base: Peekable<btree_map::Range<'a, Key, Bytes>>,
    changes: Peekable<btree_map::Range<'a, Key, Option<Bytes>>>,
}

impl<'a> Iterator for Pairs<'a> {
    type Item = (&'a Bytes, &'a Bytes);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let changed = self.changes.peek().map(|(changed, _)| *changed);
            if let Some((key, value)) = self.base.next_if(|(key, _)| changed.is_none_or(|changed| *key < changed)) {
                return Some((key.bytes(), value));
            }
            self.base.next_if(|(key, _)| Some(*key) == changed);
            if let (key, Some(value)) = self.changes.next()? {
                return Some((key.bytes(), value));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u8, u8),
        Remove(u8),
        Freeze,
        /// The oldest snapshot is read and dropped.
        Look,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (0..40u8, any::<u8>()).prop_map(|(key, value)| Step::Insert(key, value)),
            3 => (0..40u8).prop_map(Step::Remove),
            1 => Just(Step::Freeze),
            1 => Just(Step::Look),
        ];
        prop::collection::vec(step, 0..200)
    }

    fn bytes(byte: u8) -> Bytes {
        Bytes::copy_from_slice(&[byte])
    }

    proptest! {
        #[test]
        fn the_map_behaves_like_a_btree_map_and_snapshots_never_change(steps in steps()) {
            let (mut map, mut model) = (Map::default(), BTreeMap::new());
            let mut frozen = std::collections::VecDeque::new();
            for step in steps {
                match step {
                    Step::Insert(key, value) => {
                        prop_assert_eq!(map.set(&bytes(key), bytes(value)), model.insert(bytes(key), bytes(value)));
                    }
                    Step::Remove(key) => prop_assert_eq!(map.remove(&bytes(key)), model.remove(&bytes(key))),
                    Step::Freeze => frozen.push_back((map.clone(), model.clone())),
                    Step::Look => {
                        if let Some((frozen, model)) = frozen.pop_front() {
                            prop_assert!(frozen.iter().eq(&model));
                            prop_assert_eq!(frozen.len(), model.len());
                        }
                    }
                }
                prop_assert_eq!(map.len(), model.len());
                prop_assert!(map.range(&bytes(7)).eq(model.range(bytes(7)..)));
                for key in 0..40 {
                    prop_assert_eq!(map.get(&bytes(key)), model.get(&bytes(key)));
                }
            }
            drop(frozen);
            // Without snapshots, all changes are merged in the end.
            for _ in 0..40 {
                map.insert(bytes(41), bytes(0));
            }
            prop_assert!(map.changes.is_empty());
        }
    }

    #[test]
    fn a_map_is_shared_up_to_the_limit_of_unmerged_changes() {
        let mut map = Map::default();
        let first = map.share().unwrap();
        for key in 0..=SHARED_CHANGES_MAX {
            assert_eq!(map.share().unwrap().range(&bytes(0)).count(), key);
            map.insert(bytes(key as u8), bytes(0));
        }
        assert!(map.share().is_none() && first.get(&bytes(0)).is_none());
        drop(first);
        map.remove(&bytes(0));
        assert!(map.share().is_some());
    }

    #[test]
    fn values_are_not_copied_without_a_snapshot() {
        let mut map = Map::default();
        map.insert(bytes(1), bytes(1));
        let at = map.get(&bytes(1)).map(|value| value.as_ptr());
        drop(map.clone());
        map.insert(bytes(2), bytes(2));
        assert!(map.changes.is_empty());
        assert_eq!(map.clone().get(&bytes(1)).map(|value| value.as_ptr()), at);
    }
}
