//! The service under test, and the checks that don't need a model of it.
//!
//! `observed` records each replica's calls in `executed`, and `judge` compares them with what the
//! clients saw and with a `replay`. A `walk` makes the same checks on one replica, without a
//! cluster.

pub(crate) mod age;
pub(crate) mod executed;
pub(crate) mod exercised;
mod explain;
pub(super) mod judge;
pub(crate) mod observed;
pub(crate) mod operation;
pub(crate) mod plan;
mod receipts;
mod replay;
mod shortest;
#[cfg(feature = "shell")]
pub(crate) mod walk;
