//! Load generation, latency measurement, and statistics that decide whether a result is valid.
//!
//! `hovercraft bench` drives this module. The deciding modules are sans-IO: they take time, seeds
//! and samples as arguments.
//! - [`arrivals`] and [`load`] decide when each operation is sent.
//! - [`workload`] and [`popularity`] decide what each operation requests.
//! - [`latencies`] and [`samples`] hold the measured values.
//! - [`statistics`] and [`verdict`] decide whether a run is valid.
//! - [`knee`] chooses the next rate to measure.
//! - [`outage`] computes how a fault affected clients.
//!
//! The other modules do I/O: [`generator`], [`floor`] and [`tcp`] own sockets and threads,
//! [`machine`] describes the machine, and [`chart`] draws SVG.
//!
//! This module prints nothing, and leaves it to the caller to choose what a result is compared
//! with.

pub mod arrivals;
pub mod chart;
pub mod floor;
pub mod generator;
pub mod knee;
pub mod latencies;
pub mod load;
pub mod machine;
pub mod outage;
pub mod popularity;
pub mod samples;
pub mod statistics;
pub mod tcp;
pub mod verdict;
pub mod workload;
