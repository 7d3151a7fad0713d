//! The newest changes of keys, for `WATCH`.

use std::collections::{BTreeMap, VecDeque};

use r2p2::{DigestKey, digest_of};
use serde::{Deserialize, Serialize};

use crate::request::{DATABASES, Watched};

/// Number of recent key changes that the service remembers for `WATCH`. A transaction aborts if its
/// `WATCH` is older than the remembered changes.
const CHANGES_MAX: usize = 1 << 18;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Changes {
    /// Recent changes as (log index, hash of the key), oldest first. A hash collision only aborts a
    /// transaction needlessly.
    recent: VecDeque<(u64, u64)>,
    /// Log index of the newest change that has been dropped from `recent`.
    forgotten: u64,
    /// Index of the last `SWAPDB` of each database.
    swapped: [u64; DATABASES as usize],
}

impl Changes {
    pub(super) fn record(&mut self, index: u64, db: u8, key: &[u8]) {
        if self.recent.len() == CHANGES_MAX {
            self.forgotten = self.recent.pop_front().map_or(0, |(index, _)| index);
        }
        self.recent.push_back((index, hash(db, key)));
    }

    /// Discards the recorded key changes, and makes `WATCH` treat every key as changed at the log
    /// index `index`.
    pub(super) fn forget(&mut self, index: u64) {
        (self.recent, self.forgotten) = (VecDeque::new(), index);
    }

    pub(super) fn record_swap(&mut self, index: u64, db: u8) {
        self.swapped[usize::from(db)] = index;
    }

    /// Returns whether a command may have changed one of the `watched` keys since its `WATCH`.
    /// Expired and flushed keys are not detected here: the caller finds them by their absence.
    pub(super) fn affect(&self, watched: &[Watched]) -> bool {
        // If a key was watched twice, the first time counts.
        let since: BTreeMap<_, _> = watched
            .iter()
            .rev()
            .map(|it| (hash(it.db, &it.key), it.index))
            .collect();
        let Some(&oldest) = since.values().min() else {
            return false;
        };
        let mut newer = self
            .recent
            .iter()
            .rev()
            .take_while(|(index, _)| *index > oldest);
        oldest < self.forgotten
            || watched
                .iter()
                .any(|it| it.existed && self.swapped[usize::from(it.db)] > it.index)
            || newer.any(|(index, hash)| since.get(hash).is_some_and(|since| index > since))
    }
}

fn hash(db: u8, key: &[u8]) -> u64 {
    digest_of(&DigestKey::default(), [db.into(), 0, 0], key).0 as u64
}
