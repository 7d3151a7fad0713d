//! How a shell drives a store: it commits the waiting batches as one group, and lets an idle store
//! rest. The disk thread of the runtime and the simulator share these rules.

use std::time::Duration;

use hovercraft_core::storage::{Persist, Storage, StorageError};

/// Time without a batch after which a shell calls [`Storage::rest`]. A rest may cost a sync, for
/// which the next batch would wait.
pub const REST_AFTER: Duration = Duration::from_millis(100);

/// Writes `batches` and makes them safe with one sync.
///
/// # Errors
/// The node must stop after any error, also that of a full disk. A failed sync is not repeated: the
/// system may have given up the data, and would then report success without writing it.
pub fn commit(store: &mut impl Storage, batches: &[Persist]) -> Result<(), StorageError> {
    batches.iter().try_for_each(|batch| store.write(batch))?;
    store.sync()
}
