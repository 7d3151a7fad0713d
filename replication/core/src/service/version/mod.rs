//! Service versions and their compatibility (docs/internals/protocol/upgrades.md#rolling-upgrade).
//!
//! [`ClientHello::fit`] affects the replicated state, so it must depend only on the log and never
//! on the binary.

mod client_hello;
mod descriptor;
#[cfg(test)]
mod field_tests;
mod hash_maps;
mod migration;
mod older;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod type_tests;
#[cfg(test)]
mod upgraded_tests;
mod versions;

pub use client_hello::{ClientHello, Fit};
pub use descriptor::{DESCRIPTOR_LEN_MAX, Descriptor};
pub(super) use descriptor::{Schemas, has_cells};
pub use migration::Migration;
pub(super) use older::{COMPATIBILITY_CHECKED, OlderVersion};
pub use versions::{Incompatibility, Versions};
