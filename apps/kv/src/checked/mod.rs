//! Operations of key-value clients whose replies are checked for linearizability: how they are
//! drawn, encoded and judged. The checker itself is [`history::linearizability::kv`].

mod draw;
mod judge;
mod load;
mod wire;

pub use draw::Shares;
pub use judge::{Finding, Findings, KvHistory, judge};
pub use load::{Load, Mix, decode, keys, reads_of};
pub use wire::{operation, reply};
