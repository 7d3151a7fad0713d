//! The results of prefetching keys from the tables: [`Prefetched`].

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use lsm_tree::Slice;

/// Number of prefetch results that are kept. A key replaces an earlier key whose hash selects the
/// same slot.
const SLOTS: usize = 2048;
/// Length in bytes of the longest value that is kept as a prefetch result. A longer value stays
/// only in the block cache.
const VALUE_LEN_MAX: usize = 2048;

/// Recent key lookups, finished or still running, in one version of the LSM tree.
///
/// A thread that needs a key takes the result from the prefetching thread, or waits for that
/// result. So each key is searched for only once, and no two threads ask the disk for the same
/// block.
#[derive(Default)]
pub(super) struct Prefetched(OnceLock<Box<[Slot]>>);

type Slot = Mutex<Option<Arc<Lookup>>>;

/// The lookup of one key.
pub(super) struct Lookup {
    key: Slice,
    hash: u64,
    /// The value of the key. The outer `None` means that the read has failed, or that the value is
    /// too long.
    result: OnceLock<Option<Option<Bytes>>>,
}

impl Prefetched {
    /// Registers and returns a lookup of `key`, which any thread may then [run](Lookup::run).
    pub(super) fn insert(&self, key: Slice, hash: u64) -> Arc<Lookup> {
        let slots = self
            .0
            .get_or_init(|| (0..SLOTS).map(|_| Slot::default()).collect());
        let lookup = Arc::new(Lookup {
            key,
            hash,
            result: OnceLock::new(),
        });
        *slot(slots, hash) = Some(Arc::clone(&lookup));
        lookup
    }

    pub(super) fn get(&self, key: &[u8], hash: u64) -> Option<Arc<Lookup>> {
        slot(self.0.get()?, hash)
            .clone()
            .filter(|lookup| lookup.key == key)
    }
}

/// Cloning yields an empty cache. The clone is for another version of the LSM tree, for which the
/// prefetched results may be outdated.
impl Clone for Prefetched {
    fn clone(&self) -> Self {
        Self::default()
    }
}

fn slot(slots: &[Slot], hash: u64) -> MutexGuard<'_, Option<Arc<Lookup>>> {
    slots[hash as usize % SLOTS]
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

impl Lookup {
    /// Calls `find` unless another thread has done so, and returns the value of the key. The outer
    /// `None` means that the read has failed, or that the value is too long to keep.
    pub(super) fn run<E>(
        &self,
        find: impl FnOnce(&[u8], u64) -> Result<Option<Bytes>, E>,
    ) -> Option<Option<Bytes>> {
        let is_short = |value: &Option<Bytes>| {
            value
                .as_ref()
                .is_none_or(|value| value.len() <= VALUE_LEN_MAX)
        };
        self.result
            .get_or_init(|| find(&self.key, self.hash).ok().filter(is_short))
            .clone()
    }
}
