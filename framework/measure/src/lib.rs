//! Load generation, latency measurement, and statistical validation of the results.
//!
//! This crate holds the per-request code of `hovercraft bench`. Most modules are sans-IO, taking
//! time, seeds and samples as arguments:
//! - [`arrivals`] and [`load`] schedule operations.
//! - [`operations`] and [`popularity`] choose each operation and its record.
//! - [`random_requests`] serves services that have no workload of their own.
//! - [`service_time`] sets how long a synthetic operation computes.
//! - [`latencies`] and [`samples`] store measurements.
//! - [`statistics`] and [`verdict`] decide whether a run is valid.
//! - [`knee`] picks the next rate to measure.
//! - [`journal`] records operations during a fault, and [`outage`] computes its effect on clients.
//!
//! The rest do I/O: [`generator`] owns the sockets and threads, [`tcp`] drives systems that don't
//! speak R2P2, and [`machine`] describes the host.
//!
//! Reporting and comparing results is left to the caller.

#![deny(unsafe_code)]

pub mod arrivals;
pub mod generator;
pub mod journal;
pub mod knee;
pub mod latencies;
pub mod load;
pub mod machine;
pub mod operations;
pub mod outage;
pub mod popularity;
pub mod random_requests;
pub mod samples;
pub mod service_time;
pub mod statistics;
pub mod tcp;
pub mod verdict;
