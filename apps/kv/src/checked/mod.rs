//! Operations of key-value clients whose replies are checked for linearizability: how they are
//! drawn, encoded and decoded. The checker itself is [`history::linearizability::kv`].

mod draw;
mod load;
mod wire;

pub use draw::{Seen, Shares};
pub use load::Load;
pub use wire::{decode, encode, kind, operation};
