//! Checkpoints and snapshots of the tables of a service
//! (docs/internals/protocol/snapshots.md#tables).
//!
//! The tables themselves are in `service::table`. Other crates find both parts here.
//!
//! | module | task |
//! |---|---|
//! | `store`, `saved`, `record` | checkpoints: [`Store`] writes and loads them |
//! | `stream` | the pairs in a snapshot, for other nodes and for backups |
//! | `snapshot_store`, `view`, `import` | send and receive such snapshots without a copy |
//! | `work` | carries out the node's work for snapshot store, journal and store |
//!
//! # Contract
//! A *checkpoint* is one transaction of the engine. It has the changes of all tables since the last
//! one, and everything else that a snapshot of its index would have. The node core decides when one
//! is due, the applier freezes the state, and the driver calls
//! [`Frozen::save`](crate::applier::Frozen::save) on another thread.
//! Nothing else writes to a file that has a checkpoint.
//!
//! # Invariants
//! 1. A file holds the state of exactly one index, for the service and the sessions alike.
//! 2. Changes leave the memory only after their checkpoint is synced.
//! 3. The results of a table never depend on checkpoints, on the cache or on reads ahead.
//! 4. A failed read never returns to the service. [`Store::check`] fails from then on, and no
//!    further checkpoint is written.
//! 5. A received snapshot goes into a new file. So no checkpoint of the old state can overwrite it.
//!    That file gets its checkpoint only when the whole snapshot has matched its id.
//! 6. A file with a checkpoint is removed only when a newer one is synced, or after it was set
//!    aside.

mod import;
mod pieces;
mod record;
mod saved;
mod snapshot_store;
mod store;
pub(crate) mod stream;
#[cfg(test)]
mod tests;
mod view;
mod work;

pub use crate::service::table::{
    Batch, ByteTable, Engine, EngineFiles, MemoryVersion, MigratingTable, Pairs, Range, Scan,
    StartsWith, Summary, Table, TableId, TableSize, UNREADABLE, Version, Visit, copy_state,
};
pub use snapshot_store::DurableSnapshotStore;
pub(crate) use snapshot_store::EARLY_CHUNKS_MAX;
pub use store::Store;
pub use stream::peek_tables;
pub use work::{carry_out, load_newest};
