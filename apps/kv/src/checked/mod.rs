//! A key-value workload whose history is checked by [`history::linearizability::kv`].
//!
//! It uses two kinds of keys: *counters*, which are incremented, and *registers*, which are
//! overwritten.

mod draw;
mod judge;
mod load;
mod wire;

pub use draw::Shares;
pub use judge::{Finding, Findings, KvHistory, judge};
pub use load::{Load, Mix, decode, keys, reads_of};
pub use wire::{ReplyError, operation, reply};
