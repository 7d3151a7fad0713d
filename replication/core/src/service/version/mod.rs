//! Service versions and their compatibility. See
//! docs/internals/protocol/upgrades.md#rolling-upgrade.
//!
//! | Type | Describes | Found in |
//! |---|---|---|
//! | [`Descriptor`] | One version of a service | The settings, hence the log and snapshots |
//! | [`Versions`] | The versions that a binary can execute | A node's configuration |
//! | [`ClientHello`] | The service that a client expects | The request that opens a session |
//!
//! [`Versions::check`] decides whether a binary may execute a log, and [`ClientHello::fit`] whether
//! a client's requests are executed. The latter is replicated state, so it must depend only on the
//! log and never on the binary.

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
