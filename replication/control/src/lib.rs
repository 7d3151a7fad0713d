//! The control plane: starts nodes and network roles, serves metrics and administers clusters.
//!
//! This crate sets up and observes the threads of `hovercraft-runtime`. It isn't on the request
//! path, so the `release` profile doesn't optimize it. For that reason, always enter a request loop
//! through a non-generic function of the runtime. A generic function would be compiled as part of
//! this crate, and the loop would run unoptimized.

pub mod admin;
pub mod log_output;
pub mod metrics;
pub mod node;
pub mod roles;
