//! Ordered maps in a service's state, which may be larger than memory.
//!
//! A durable node keeps only a [`Table`]'s recent changes in memory, and the rest in an [`Engine`]
//! file, which [`crate::checkpoint`] writes (docs/internals/protocol/snapshots.md#tables).
//!
//! Tables live in `service` because they and the schemas depend on each other.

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
    Batch, Engine, EngineFiles, MemoryVersion, Scan, StoredValue, TableId, TableSize, Version,
    Visit,
};
pub use file::UNREADABLE;
pub(crate) use layout::{ActiveLayouts, LayoutsGuard, TableType};
pub(crate) use meter::Meter;
pub use migrating::MigratingTable;
pub use range::{Range, StartsWith};
pub use scope::{Summary, copy_state, serialize_lent};
pub use typed::Table;
pub(crate) use undo::{RowChanges, UndoLog};

pub(crate) const TYPE_NAME: &str = "hovercraft::Table";
