//! Load generation, latency measurement, and statistics that decide whether a result is valid.
//!
//! `hovercraft bench` drives this module. The deciding modules are sans-IO: they take time, seeds
//! and samples as arguments.
//! - [`arrivals`] and [`load`] decide when each operation is sent.
//! - [`service_time`] decides how long a synthetic operation computes.
//! - [`latencies`] and [`samples`] hold the measured values.
//! - [`statistics`] and [`verdict`] decide whether a run is valid.
//! - [`knee`] chooses the next rate to measure.
//! - [`outage`] computes how a fault affected clients.
//!
//! The other modules do I/O: [`generator`] owns sockets and threads, [`machine`] describes the
//! machine, and [`chart`] draws SVG.
//!
//! This module prints nothing, and leaves it to the caller to choose what a result is compared
//! with.

pub mod arrivals;
pub mod chart;
pub mod generator;
pub mod knee;
pub mod latencies;
pub mod load;
pub mod machine;
pub mod outage;
pub mod samples;
pub mod service_time;
pub mod statistics;
pub mod verdict;
