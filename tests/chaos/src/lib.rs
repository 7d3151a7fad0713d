//! Chaos on real processes. A cluster of the built program runs with one network namespace per node
//! and another one for the clients, connected by a bridge. Faults of processes and networks are
//! drawn from a seed.
//!
//! - [`setup`]: the cluster and its load, drawn from the seed.
//! - [`schedule`]: the faults and their times, a pure function of seed and round.
//! - [`links`]: datagram loss as nftables rules.
//! - [`guard`]: limits for faults, so that they do not exceed what the cluster must survive.
//! - [`namespaces`]: network namespaces, bridge, packet filters and delays.
//! - [`process`] and [`group`]: a process with its log, and all processes of the cluster.
//! - [`clients`]: the load.
//! - [`plan`]: the parameters of a run.
//! - [`run`]: the rounds. Its parts are `faults` (injects the schedule), `supervisor` (operator
//!   commands and restarts) and `stability` (the checks after the faults). They act on the
//!   `testbed`, which learns the current members and leader from `watch`.
//! - [`leaders`]: the leader of each term, and whether a fault explains each change.
//! - [`rings`]: how many datagrams have bypassed the kernel.
//! - [`report`]: the result of a run.
//!
//! The first four modules make the decisions and are pure; the others do I/O. A run consists of
//! rounds. In each round, faults happen for some seconds; then everything is healed. Within
//! [`HANG`], every client must get replies again, the membership must become stable, and all
//! replicas must reach the same state. Then every key of the round is read once more, and the
//! history is checked. At the end of the run, the keys of all rounds are read again.
//!
//! The schedule is the same for the same seed. The leader at a given moment and the speed of the
//! machine are not. So a seed reproduces the kind of failure, not the exact run.
//!
//! All processes live in a PID namespace. When its first process ends, for whatever reason, the
//! kernel ends the others and removes the networks.

pub mod clients;
mod faults;
pub mod group;
pub mod guard;
pub mod leaders;
pub mod links;
pub mod namespaces;
pub mod plan;
pub mod process;
pub mod report;
pub mod rings;
pub mod run;
pub mod schedule;
pub mod setup;
mod stability;
mod supervisor;
mod testbed;
mod watch;

/// Exit code of `chaos` if namespaces are not permitted or tools are missing. 77 is the customary
/// code for "skipped".
pub const SKIPPED: u8 = 77;

/// Time after which an operation counts as hung. Nothing takes this long, even on a busy machine.
pub const HANG: std::time::Duration = std::time::Duration::from_secs(60);
