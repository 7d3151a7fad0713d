//! The control plane: starts nodes and network roles, serves their metrics, and administers a
//! cluster.
//!
//! `hovercraft-runtime` has the threads that requests pass through. This crate prepares those
//! threads and observes them from outside. No request executes it, so the `release` profile does
//! not optimize it. Generic code is compiled in the crate that calls it, so a loop that serves
//! requests must be entered through a function of the runtime that is not generic.

pub mod admin;
pub mod log_output;
pub mod metrics;
pub mod node;
pub mod roles;
