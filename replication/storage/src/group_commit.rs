//! Group commit, shared by the runtime's disk thread and the simulator.

use std::time::Duration;

use hovercraft_core::storage::{Persist, Storage, StorageError};

/// Idle time before calling [`Storage::on_idle`], which may cost a sync that delays the next batch.
pub const IDLE_DELAY: Duration = Duration::from_millis(100);

/// Writes `batches` and persists them with one sync.
///
/// Any error is fatal, even a full disk. A failed sync can't be retried, because the OS may have
/// dropped the data and would then report success.
pub fn commit(store: &mut impl Storage, batches: &[Persist]) -> Result<(), StorageError> {
    for batch in batches {
        store.write(batch)?;
    }
    store.sync()
}
