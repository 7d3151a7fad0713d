//! Recent key changes, for `WATCH`.

use std::collections::{BTreeMap, VecDeque};

use r2p2::{DigestKey, digest_of};
use serde::{Deserialize, Serialize};

use crate::request::{DATABASES, Watched};

/// Changes to remember. A transaction aborts if its `WATCH` is older than all of them.
const CHANGES_MAX: usize = 1 << 18;

#[derive(Serialize, Deserialize, Clone, Debug)]
struct Change {
    index: u64,
    /// A collision only causes a needless abort.
    key_hash: u64,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Changes {
    recent: VecDeque<Change>,
    /// Log index of the newest change dropped from `recent`.
    forgotten_index: u64,
    /// Log index of each database's last `SWAPDB`.
    swapped_at: [u64; DATABASES as usize],
}

impl Changes {
    pub(super) fn record(&mut self, index: u64, db: u8, key: &[u8]) {
        if self.recent.len() == CHANGES_MAX {
            self.forgotten_index = self.recent.pop_front().map_or(0, |change| change.index);
        }
        self.recent.push_back(Change {
            index,
            key_hash: hash_key(db, key),
        });
    }

    pub(super) fn invalidate_all(&mut self, index: u64) {
        self.recent = VecDeque::new();
        self.forgotten_index = index;
    }

    pub(super) fn record_swap(&mut self, index: u64, db: u8) {
        self.swapped_at[usize::from(db)] = index;
    }

    /// Whether any of the `watched` keys may have changed. The caller must check for expired and
    /// flushed keys.
    pub(super) fn may_affect(&self, watched: &[Watched]) -> bool {
        // If a key was watched twice, the first `WATCH` counts.
        let watched_at: BTreeMap<_, _> = watched
            .iter()
            .rev()
            .map(|watch| (hash_key(watch.db, &watch.key), watch.index))
            .collect();
        let Some(&oldest) = watched_at.values().min() else {
            return false;
        };

        let was_swapped =
            |watch: &Watched| watch.existed && self.swapped_at[usize::from(watch.db)] > watch.index;
        if oldest < self.forgotten_index || watched.iter().any(was_swapped) {
            return true;
        }

        self.recent
            .iter()
            .rev()
            .take_while(|change| change.index > oldest)
            .any(|change| {
                watched_at
                    .get(&change.key_hash)
                    .is_some_and(|index| change.index > *index)
            })
    }
}

fn hash_key(db: u8, key: &[u8]) -> u64 {
    digest_of(&DigestKey::default(), [db.into(), 0, 0], key).0 as u64
}
