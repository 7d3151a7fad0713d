//! Checkpoints and snapshots of a service's tables. See
//! docs/internals/protocol/snapshots.md#tables.
//!
//! `store` writes and loads checkpoints, `view` serves them as snapshots, and `import` receives
//! those.
//!
//! # Contract
//! A *checkpoint* is one engine transaction that holds all table changes since the previous one,
//! plus everything else a snapshot at its index would. The core schedules it, the applier freezes
//! the state, and the driver calls [`Frozen::save`](crate::applier::Frozen::save) on another
//! thread. Nothing else writes to a file that has a checkpoint.
//!
//! # Invariants
//! 1. A file holds the state at exactly one index, for both the service and the sessions.
//! 2. Changes stay in memory until their checkpoint is synced.
//! 3. Table results never depend on checkpoints, caching or read-ahead.
//! 4. A failed read never returns to the service. It makes [`Store::check`] fail, and blocks all
//!    further checkpoints.
//! 5. A received snapshot goes into a new file, so a checkpoint of the old state can't overwrite
//!    it. The file only gets its checkpoint once the snapshot's id has been verified.
//! 6. A file with a checkpoint is only removed after a newer one is synced, or it has been set
//!    aside.

mod import;
mod pieces;
mod record;
mod saved;
mod store;
pub(crate) mod stream;
#[cfg(test)]
mod tests;
mod transfer;
mod view;
mod work;

pub use store::Store;
pub use stream::peek_tables;
pub use transfer::DurableSnapshotStore;
pub(crate) use transfer::EARLY_CHUNKS_MAX;
pub use work::{execute_work, load_newest};
