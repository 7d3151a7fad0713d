//! The processes that sit between clients and nodes: the [`aggregator`], [`gateway`] and
//! [`router`]. They keep only soft state, so losing one costs performance but never safety.
//!
//! Each is a sans-I/O core that implements [`Role`]. The `shell` feature adds the modules `shell`
//! and `fan_out`, which provide real sockets.

#[macro_use(guard, invariant, mutated, verify)]
extern crate r2p2;

pub mod aggregator;
pub mod credit;
#[cfg(feature = "shell")]
#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this module opens sockets and isn't part of a core"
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
