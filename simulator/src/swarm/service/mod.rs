//! The service under test, and the checks that don't need a model of it.
//!
//! `observed` records each replica's calls in `executed`, and `judge` compares them with what the
//! clients saw and with a `replay`.

pub(crate) mod age;
pub(crate) mod executed;
pub(crate) mod exercised;
mod explain;
pub(super) mod judge;
pub(crate) mod observed;
pub(crate) mod operation;
pub(crate) mod plan;
mod replay;
mod shortest;
