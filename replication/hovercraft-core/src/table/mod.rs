//! Ordered maps in the state of a service, which may be larger than memory (protocol.md §7.18).
//!
//! A [`Table`] is a field of a service. Without a data directory all its pairs are in memory. A
//! durable node keeps only the recent changes there, and the rest in the file of an [`Engine`].
//!
//! | module | task |
//! |---|---|
//! | `typed`, `migrating`, `bytewise`, `range` | the tables that a service uses |
//! | `key_codec`, `layout` | the stored form of keys, and of the rows of each version |
//! | `undo` | takes the changes of a failed transaction back |
//! | `layers`, `key` | the changes in memory, on top of the file |
//! | `scope` | finds the tables of a service while serde writes or reads its state |
//! | `store`, `saved`, `file`, `record` | checkpoints: [`Store`] writes and loads them |
//! | `stream` | the pairs in a snapshot, for other nodes and for backups |
//! | `archive`, `view`, `import` | send and receive such snapshots without a copy |
//! | `engine` | the traits that a storage engine implements |
//!
//! # Contract
//! A *checkpoint* is one transaction of the engine. It has the changes of all tables since the last
//! one, and everything else that a snapshot of its index would have. The node core decides when
//! one is due, the applier freezes the state, and the driver calls [`Store::save`] on another
//! thread. Nothing else writes to a file that has a checkpoint.
//!
//! # Invariants
//! 1. A file holds the state of exactly one index, for the service and the sessions alike.
//! 2. Changes leave the memory only after their checkpoint is synced.
//! 3. The results of a table never depend on checkpoints, on the cache or on reads ahead.
//! 4. A failed read never returns to the service. [`Store::check`] fails from then on, and no
//!    further checkpoint is written.
//! 5. A received snapshot goes into a new file. So no checkpoint of the old state can overwrite it.
//!    That file gets its checkpoint only when the whole snapshot has matched its id.
//! 6. A file with a checkpoint is removed only when a newer one is synced, or after it was set aside.

mod archive;
mod bytewise;
mod engine;
mod file;
mod import;
mod key;
mod key_codec;
mod layers;
mod layout;
mod migrating;
mod pair_hash;
mod range;
mod record;
mod saved;
pub(crate) mod scope;
mod store;
pub(crate) mod stream;
#[cfg(test)]
mod tests;
mod typed;
mod undo;
mod view;

pub use archive::DurableArchive;
pub(crate) use archive::EARLY_CHUNKS_MAX;
pub use bytewise::{ByteTable, Pairs};
pub use engine::{Batch, Engine, EngineFiles, MemoryVersion, Scan, TableId, TableSize, Version};
pub use file::{GIVEN_UP, UNREADABLE};
pub(crate) use layout::{Entered, InForce, TableType};
pub use migrating::MigratingTable;
pub use range::{Range, StartsWith};
pub use scope::{Summary, copy_state};
pub use store::Store;
pub use stream::has_tables;
pub use typed::Table;
pub(crate) use undo::UndoLog;

/// Name under which a table appears in the schema of a state.
pub(crate) const TYPE_NAME: &str = "hovercraft::Table";
