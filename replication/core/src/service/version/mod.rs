//! Versions of a service, and whether they fit together
//! (docs/internals/protocol/upgrades.md#rolling-upgrade).
//!
//! | type | describes | is found in |
//! |---|---|---|
//! | [`Descriptor`] | one version of a service | the settings, and so the log and every snapshot |
//! | [`Versions`] | the versions that a program can execute | the configuration of a node |
//! | [`ClientHello`] | the service that a client expects | the request that opens its session |
//!
//! [`Versions::check`] decides whether a program may execute a log, and [`ClientHello::fit`]
//! whether a client's requests are executed. The second decision is replicated state, so it depends
//! only on bytes of the log and never on the program.

mod client_hello;
mod descriptor;
mod migration;
#[cfg(test)]
mod tests;
mod versions;

pub use client_hello::{ClientHello, Fit};
pub(super) use descriptor::Schemas;
pub use descriptor::{DESCRIPTOR_LEN_MAX, Descriptor};
pub use migration::Migration;
pub use versions::{Incompatibility, Versions};
