//! Chaos testing with real processes.
//!
//! Every node runs in its own network namespace and the clients share another, all connected by a
//! bridge. Process, network and power faults are generated from a seed.
//!
//! - [`setup`]: the cluster and its load, generated from the seed.
//! - [`schedule`]: the faults and their times, a pure function of seed and round.
//! - [`links`]: datagram loss as nftables rules.
//! - [`guard`]: keeps the faults within what the cluster must survive.
//! - [`namespaces`]: network namespaces, bridge, packet filters and delays.
//! - [`process`] and [`group`]: the cluster's processes and their logs.
//! - [`clients`]: the load.
//! - [`plan`]: the parameters of a run.
//! - [`run`]: the main loop.
//! - [`leaders`]: detects leader changes that no fault explains.
//! - [`rings`]: counts the datagrams that bypassed the kernel.
//! - [`cuts`]: counts power cuts by what the nodes were doing.
//! - [`report`]: the result of a run.
//!
//! The first four modules are pure and make the decisions; the others do the I/O.
//!
//! A run consists of rounds. Each round injects faults for a few seconds and then heals them all.
//! Within [`HANG`], every client must get replies again, the membership must stabilize, and all
//! replicas must converge. The round's keys are then read back and its history is checked. At the
//! end of the run, the keys of all rounds are read again.
//!
//! The seed determines the schedule, but not who leads or how fast the machine is, so it reproduces
//! the kind of failure rather than the exact run.
//!
//! Everything runs in a PID namespace, so when its first process exits, for any reason, the kernel
//! kills the others and removes the networks.

pub mod clients;
pub mod cuts;
mod faults;
pub mod group;
pub mod guard;
pub mod leaders;
pub mod links;
mod machine;
pub mod namespaces;
pub mod plan;
mod power;
mod probe;
pub mod process;
pub mod report;
pub mod rings;
mod rows;
pub mod run;
pub mod schedule;
pub mod setup;
mod stability;
mod supervisor;
mod testbed;
mod watch;

/// Exit code if namespaces aren't permitted or tools are missing. 77 conventionally means
/// "skipped".
pub const SKIPPED: u8 = 77;

/// How long an operation may take before it counts as hung, even on a busy machine.
pub const HANG: std::time::Duration = std::time::Duration::from_secs(60);
