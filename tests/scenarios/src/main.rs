//! Tests of whole simulated clusters. They are one program, because each test program links the
//! whole simulator.

mod clocks;
mod common;
mod durability;
mod gateway;
#[expect(clippy::disallowed_methods, reason = "mutants run on all processors, and record their seeds in a file")]
mod mutants;
mod mutated_packets;
mod network;
mod normal_path;
mod packets;
#[expect(clippy::disallowed_methods, reason = "a browser opens the page")]
mod page;
mod protocol;
mod random;
mod recording;
mod regressions;
mod restarts;
#[expect(clippy::disallowed_methods, reason = "the tests read the page of a failed run")]
mod services;
mod snapshots;
mod swarm;
mod tables;
mod upgrade_from;
mod upgrades;
