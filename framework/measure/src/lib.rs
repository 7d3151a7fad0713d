//! Load generation, latency measurement, and statistics that decide whether a result is valid.
//!
//! `hovercraft bench` drives this crate, which has the loops that it runs per request. The deciding
//! modules are sans-IO: they take time, seeds and samples as arguments.
//! - [`arrivals`] and [`load`] decide when each operation is sent.
//! - [`operations`] and [`popularity`] decide what it does, and to which record.
//! - [`random_requests`] generates the requests of a service that has no workload of its own.
//! - [`service_time`] decides how long a synthetic operation computes.
//! - [`latencies`] and [`samples`] hold the measured values.
//! - [`statistics`] and [`verdict`] decide whether a run is valid.
//! - [`knee`] chooses the next rate to measure.
//! - [`journal`] records the operations during a fault, and [`outage`] computes how the fault
//!   affected clients.
//!
//! The other modules do I/O: [`generator`] owns sockets and threads, [`tcp`] loads systems that do
//! not speak R2P2, and [`machine`] describes the machine.
//!
//! This crate prints nothing, and leaves it to the caller to choose what a result is compared with.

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
