//! Ordered maps in the state of a service, which may be larger than memory
//! (docs/internals/protocol/snapshots.md#tables).
//!
//! A [`Table`] is a field of a service. Without a data directory all its pairs are in memory. A
//! durable node keeps only the recent changes there, and the rest in the file of an [`Engine`].
//! [`crate::table`] writes that file, and has the invariants.
//!
//! Tables are a part of `service`, because each needs the other: the schema of a state names its
//! tables, and a table has a schema for its rows.
//!
//! | module | task |
//! |---|---|
//! | `typed`, `migrating`, `bytewise`, `range` | the tables that a service uses |
//! | `key_codec`, `layout` | the stored form of keys, and of the rows of each version |
//! | `undo` | takes the changes of a failed transaction back |
//! | `layers`, `key`, `file` | the changes in memory, on top of the file |
//! | `page`, `gaps` | range scans, and the deleted rows that they can jump over |
//! | `scope` | finds the tables of a service while serde writes or reads its state |
//! | `meter` | adds up the sizes of the tables, for the quota |
//! | `engine` | the traits that a storage engine implements |

pub(crate) mod bytewise;
mod engine;
pub(crate) mod file;
mod gaps;
mod key;
pub(crate) mod key_codec;
pub(crate) mod layers;
pub(crate) mod layout;
mod meter;
mod migrating;
mod page;
mod pair_hash;
mod range;
pub(crate) mod scope;
mod typed;
mod undo;

pub use bytewise::{ByteTable, Pairs};
pub use engine::{
    Batch, Engine, EngineFiles, MemoryVersion, Scan, TableId, TableSize, Version, Visit,
};
pub use file::UNREADABLE;
pub(crate) use layout::{Entered, InForce, TableType};
pub(crate) use meter::Meter;
pub use migrating::MigratingTable;
pub use range::{Range, StartsWith};
pub use scope::{Summary, copy_state};
pub use typed::Table;
pub(crate) use undo::UndoLog;

/// Name under which a table appears in the schema of a state.
pub(crate) const TYPE_NAME: &str = "hovercraft::Table";
