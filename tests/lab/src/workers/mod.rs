//! Virtual worker threads around the real scheduler
//! (docs/internals/protocol/services.md#parallel-execution).
//!
//! Random [`logs`] check results: jobs end in random order, and must agree with one thread. A
//! [`Model`] measures speed: its jobs take virtual time.

pub mod logs;
mod model;

pub use model::{Costs, Load, Measured, Model, Operation};
