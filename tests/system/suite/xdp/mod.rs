//! The `xdp` datapath between hosts in network namespaces. These tests need root.
//!
//! Each test runs itself again in namespaces of its own, like those in [`crate::networks`].

mod clusters;
mod conformance;
mod privileges;
mod site;
