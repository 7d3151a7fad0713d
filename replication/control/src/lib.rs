//! The control plane: starts nodes and network roles, serves metrics and administers clusters.
//!
//! This crate sets up and observes the threads of `hovercraft-runtime`. It isn't on the request
//! path, so the `release` profile doesn't optimize it. Because generic code is compiled in the
//! calling crate, always enter a request loop through a non-generic runtime function.

pub mod admin;
pub mod log_output;
pub mod metrics;
pub mod node;
pub mod roles;
