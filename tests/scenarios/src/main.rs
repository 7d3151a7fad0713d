//! Tests of whole simulated clusters. They are one program, because each test program links the
//! whole simulator.

mod check;
mod common;
#[expect(clippy::disallowed_methods, reason = "a browser opens the page")]
mod diagram;
#[expect(
    clippy::disallowed_methods,
    reason = "mutants run on all processors, and record their seeds in a file"
)]
mod mutants;
mod mutated_packets;
mod protocol;
mod random;
mod recording;
mod regressions;
mod swarm;
