//! A cache of prefetched keys.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use hovercraft_core::service::table::StoredValue;
use lsm_tree::Slice;

/// The cache is direct-mapped, so a colliding key evicts the previous one.
const SLOTS: usize = 2048;
/// Larger values stay only in the block cache.
const VALUE_LEN_MAX: usize = 2048;

/// Recent and in-flight lookups in one version of the tree.
///
/// A reader waits for an in-flight prefetch instead of repeating the search and its disk reads.
#[derive(Default)]
pub(super) struct Prefetched(OnceLock<Box<[Slot]>>);

type Slot = Mutex<Option<Arc<Lookup>>>;

pub(super) struct Lookup {
    key: Slice,
    hash: u64,
    /// The outer `None` means the read failed or the value is too large.
    result: OnceLock<Option<Option<StoredValue>>>,
}

impl Prefetched {
    pub(super) fn insert(&self, key: Slice, hash: u64) -> Arc<Lookup> {
        let slots = self
            .0
            .get_or_init(|| (0..SLOTS).map(|_| Slot::default()).collect());
        let lookup = Arc::new(Lookup {
            key,
            hash,
            result: OnceLock::new(),
        });
        *lock_slot(slots, hash) = Some(Arc::clone(&lookup));
        lookup
    }

    pub(super) fn get(&self, key: &[u8], hash: u64) -> Option<Arc<Lookup>> {
        lock_slot(self.0.get()?, hash)
            .clone()
            .filter(|lookup| lookup.key == key)
    }
}

fn lock_slot(slots: &[Slot], hash: u64) -> MutexGuard<'_, Option<Arc<Lookup>>> {
    slots[hash as usize % SLOTS]
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

impl Lookup {
    pub(super) fn get_or_find<E>(
        &self,
        find: impl FnOnce(&[u8], u64) -> Result<Option<StoredValue>, E>,
    ) -> Option<Option<StoredValue>> {
        let is_small = |value: &Option<StoredValue>| {
            value
                .as_ref()
                .is_none_or(|value| value.bytes.len() <= VALUE_LEN_MAX)
        };
        self.result
            .get_or_init(|| find(&self.key, self.hash).ok().filter(is_small))
            .clone()
    }
}
