//! The clients, including those on which operators run their commands.

pub(super) mod handle;
mod host;
pub(super) mod hosts;
