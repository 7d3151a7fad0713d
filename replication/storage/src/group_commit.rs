//! Group commit: the thread that writes a store commits all waiting batches with one sync, and
//! calls `Storage::rest` when the store is idle. The disk thread of the runtime and the simulator
//! share these rules.

use std::time::Duration;

use hovercraft_core::storage::{Persist, Storage, StorageError};

/// Idle time without a batch after which the writing thread calls [`Storage::rest`]. That call may
/// cost a sync, for which the next batch would wait.
pub const REST_AFTER: Duration = Duration::from_millis(100);

/// Writes `batches` and persists them with one sync.
///
/// # Errors
/// The node must stop after any error, even a full disk. A failed sync is not retried: the system
/// may have discarded the data, and would then report success without writing it.
pub fn commit(store: &mut impl Storage, batches: &[Persist]) -> Result<(), StorageError> {
    batches.iter().try_for_each(|batch| store.write(batch))?;
    store.sync()
}
