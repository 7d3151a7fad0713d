//! The `xdp` datapath between hosts in network namespaces. These tests need root.
//!
//! Each test re-executes itself in new namespaces, like those in [`crate::networks`].

mod clusters;
mod conformance;
mod privileges;
mod site;
