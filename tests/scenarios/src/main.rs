//! Tests of whole simulated clusters.
//!
//! They share one binary because every test binary has to link the entire simulator.

mod check;
mod common;
#[expect(clippy::disallowed_methods, reason = "a browser opens the page")]
mod diagram;
#[expect(
    clippy::disallowed_methods,
    reason = "mutants run on all CPUs and record their seeds in a file"
)]
mod mutants;
mod mutated_packets;
mod protocol;
mod random;
mod recording;
mod regressions;
mod swarm;
