//! The service under test, and the checks that don't need a model of it.
//!
//! A `plan` describes the service in terms of bytes. The `observed` module wraps each replica, and
//! records its calls in the shared log of `executed`. Afterwards, `judge` compares that log with
//! what the clients saw, and with a `replay` on fresh copies of the service.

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
