//! Load generation, latency measurement, and statistical validation of the results.
//!
//! This crate holds the per-request code of `hovercraft bench`. Only [`generator`], [`tcp`] and
//! [`machine`] do I/O.
//!
//! A run starts in [`generator`], and [`verdict`] decides whether its results are valid.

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
