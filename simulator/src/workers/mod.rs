//! Virtual worker threads around the real scheduler (protocol.md §5.12).
//!
//! A [`Twin`] checks results: its jobs end in random order, and it must agree with one thread. A
//! [`Model`] measures speed: its jobs take virtual time.

pub mod logs;
mod model;
mod twin;

pub use model::{Costs, Load, Measured, Model, Operation};
pub use twin::Twin;
