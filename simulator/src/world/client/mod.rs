//! Simulated clients, including those that run operators' commands.

pub(super) mod handle;
mod host;
pub(super) mod hosts;
