//! A key-value workload whose history is checked by [`history::linearizability::kv`].

mod generate;
mod judge;
mod load;
mod wire;

pub use generate::Shares;
pub use judge::{Finding, Findings, KvHistory, judge};
pub use load::{Load, Mix, decode, keys, read_requests};
pub use wire::{ReplyError, decode_operation, decode_reply};
