//! Processes that run in the network between clients and nodes: the [`aggregator`], the [`gateway`]
//! and the [`router`]. They keep only soft state, so losing one costs performance but never safety.
//!
//! Each core implements the trait [`Role`] without I/O, like the core of a node, and the simulator
//! runs the same code. The module `shell` runs a core with sockets, a thread and a clock, and
//! `fan_out` sends one datagram to all nodes. Both exist only with the cargo feature `shell`.
//!
//! The cores read messages of nodes. For that they need only the nodes' identities ([`id`]) and a
//! few fixed layouts ([`message`]), and no knowledge of Raft.

#[macro_use(guard, invariant, mutated, verify)]
extern crate r2p2;

pub mod aggregator;
pub mod credit;
#[cfg(feature = "shell")]
#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it opens sockets, and is no core"
)]
pub mod fan_out;
mod format;
pub mod gateway;
pub mod id;
pub mod message;
mod role;
pub mod router;
#[cfg(feature = "shell")]
pub mod shell;
mod status;

pub use format::Format;
pub use role::{Output, Role, To};
pub use status::{CounterValue, RoleStatus};
