//! The network around a process: its addresses, host names, and interfaces that change.

pub(crate) mod bind;
pub(crate) mod host;
mod names;
mod periodic;
pub(crate) mod resolver;
mod role_address;
pub(crate) mod srv;

pub use names::Names;
pub(crate) use names::{Found, NodeNames};
pub(crate) use periodic::Periodic;
pub(crate) use role_address::RoleAddress;
