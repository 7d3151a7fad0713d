//! Runs the real scheduler with virtual worker threads. See
//! docs/internals/protocol/services.md#parallel-execution.
//!
//! Random [`logs`] check correctness by finishing jobs in random order, while a [`Model`] measures
//! speed in virtual time.

pub mod logs;
mod model;

pub use model::{Costs, Load, Measured, Model, Operation};
