use std::fmt;
use std::time::Duration;

use hovercraft_core::consensus::Role;
use hovercraft_core::{LogIndex, Term};
use r2p2::Instant;
use r2p2::client::Ticket;

use crate::flight::Party;

/// A way in which a disk can fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// The disk is full.
    Full,
    /// Writes and syncs fail.
    Broken,
}

/// What happened to a datagram, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// Undecided when the recording ended, for example because the receiver was paused or died
    /// before reading it.
    InFlight,
    /// Read by the receiver.
    Delivered(Instant),
    /// Lost at random.
    Lost(Instant),
    /// Dropped by a rule or a partition.
    Cut(Instant),
    /// No process was listening at the destination.
    Unheard(Instant),
    /// Dropped by a full socket or queue.
    Overflowed(Instant),
}

impl Fate {
    /// When the fate was decided.
    pub fn at(self) -> Option<Instant> {
        match self {
            Self::InFlight => None,
            Self::Delivered(at)
            | Self::Lost(at)
            | Self::Cut(at)
            | Self::Unheard(at)
            | Self::Overflowed(at) => Some(at),
        }
    }

    /// A short name for display.
    pub fn name(self) -> &'static str {
        match self {
            Self::InFlight => "in flight",
            Self::Delivered(_) => "delivered",
            Self::Lost(_) => "lost",
            Self::Cut(_) => "cut off",
            Self::Unheard(_) => "no receiver",
            Self::Overflowed(_) => "overflowed",
        }
    }
}

/// Something that happened in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Event {
    /// When it happened.
    pub at: Instant,
    /// What happened.
    pub kind: EventKind,
}

/// The kind of an [`Event`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // The fields are self-explanatory.
pub enum EventKind {
    /// A datagram arrives, or is lost.
    Datagram {
        id: u64,
        from: Party,
        to: Party,
        what: &'static str,
        len: usize,
        fate: Fate,
    },
    /// A node starts.
    Started(u16),
    /// A node's process reaches the described step of its startup.
    Start(u16, &'static str),
    /// Build `number`, with service version `version`, is installed on host `id`.
    Installed {
        id: u16,
        number: usize,
        version: u32,
    },
    /// A node is killed.
    Killed(u16),
    /// A node exits on its own.
    Stopped(u16),
    /// A node is paused.
    Paused(u16),
    /// A node resumes.
    Resumed(u16),
    /// A node is notified that a peer's process has exited.
    ExitNotified { to: u16, about: u16 },
    /// An aggregator changes state.
    Aggregator(u16, &'static str),
    /// The gateway or router changes state.
    Gateway(&'static str),
    /// A node changes role or term.
    Role {
        id: u16,
        role: Role,
        term: Term,
        commit: LogIndex,
        applied: LogIndex,
    },
    /// A clock jumps ahead.
    ClockJumped { party: Party, by: Duration },
    /// All clocks jump ahead together.
    Leap { by: Duration },
    /// A clock is set back and stalls.
    ClockStalled { party: Party, by: Duration },
    /// Traffic is blocked from one party to another, and for `more` other pairs.
    Blocked { from: Party, to: Party, more: usize },
    /// All partitions and loss rules are lifted.
    Healed,
    /// The network's configuration changes.
    NetworkChanged,
    /// A client submits an operation.
    Invoked { client: usize, ticket: Ticket },
    /// An operation completes.
    Ended {
        client: usize,
        ticket: Ticket,
        outcome: &'static str,
    },
    /// An operator runs a command, optionally for one node.
    Command {
        client: usize,
        name: &'static str,
        node: Option<u16>,
    },
    /// Ambush `number` catches node `id` at a critical moment, and strikes node `target`.
    Ambush {
        id: u16,
        moment: &'static str,
        number: u32,
        fault: &'static str,
        target: u16,
    },
    /// An invariant is violated.
    Violated,
    /// A bound on speed or traffic is missed for the first time.
    BoundMissed,
    /// A node's disk fails, or recovers (`None`).
    Disk(u16, Option<DiskFault>),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>14.6} ms  {}",
            self.at.as_nanos() as f64 / 1e6,
            self.kind
        )
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Datagram {
                from,
                to,
                what,
                len,
                fate,
                ..
            } => {
                let (arrow, why) = match fate {
                    Fate::InFlight | Fate::Delivered(_) => ("->", ""),
                    Fate::Lost(_) => ("-x", " lost"),
                    Fate::Cut(_) => ("-|", " cut off"),
                    Fate::Unheard(_) => ("-x", " dropped: no process there"),
                    Fate::Overflowed(_) => ("-x", " dropped: queue full"),
                };
                write!(f, "{from} {arrow} {to}  {what} ({len} B){why}")
            }
            Self::Started(id) => write!(f, "n{id} starts"),
            Self::Start(id, what) => write!(f, "n{id} {what}"),
            Self::Installed {
                id,
                number,
                version,
            } => write!(f, "n{id} installs build {number} (version {version})"),
            Self::Killed(id) => write!(f, "n{id} is killed"),
            Self::Stopped(id) => write!(f, "n{id} stops"),
            Self::Paused(id) => write!(f, "n{id} is paused"),
            Self::Resumed(id) => write!(f, "n{id} resumes"),
            Self::ExitNotified { to, about } => {
                write!(f, "n{to} learns that n{about} has exited")
            }
            Self::Aggregator(number, what) => write!(f, "a{number} {what}"),
            Self::Gateway(what) => write!(f, "the gateway {what}"),
            Self::Role {
                id,
                role,
                term,
                commit,
                applied,
            } => {
                let what = match role {
                    Role::Leader => "leads",
                    Role::Candidate => "is candidate in",
                    Role::Follower => "is follower in",
                };
                write!(
                    f,
                    "n{id} {what} term {term} (commit {commit}, applied {applied})"
                )
            }
            Self::Blocked { from, to, more: 0 } => write!(f, "{from} is cut off from {to}"),
            Self::Blocked { from, to, more: 1 } => {
                write!(f, "{from} is cut off from {to} (and 1 more pair)")
            }
            Self::Blocked { from, to, more } => {
                write!(f, "{from} is cut off from {to} (and {more} more pairs)")
            }
            Self::Disk(id, Some(DiskFault::Full)) => write!(f, "the disk of n{id} is full"),
            Self::Disk(id, Some(DiskFault::Broken)) => write!(f, "the disk of n{id} fails"),
            Self::Disk(id, None) => write!(f, "the disk of n{id} works again"),
            Self::ClockJumped { party, by } => write!(f, "{party}'s clock jumps ahead by {by:?}"),
            Self::Leap { by } => write!(f, "{by:?} pass"),
            Self::ClockStalled { party, by } => {
                write!(f, "{party}'s clock is set back by {by:?} and stalls")
            }
            Self::Healed => write!(f, "all partitions and loss rules end"),
            Self::NetworkChanged => write!(f, "the network configuration changes"),
            Self::Invoked { client, ticket } => {
                write!(f, "c{client} submits operation {}", ticket.0)
            }
            Self::Ended {
                client,
                ticket,
                outcome,
            } => write!(f, "c{client} operation {} ends: {outcome}", ticket.0),
            Self::Command {
                client,
                name,
                node: None,
            } => write!(f, "c{client} runs `cluster {name}`"),
            Self::Command {
                client,
                name,
                node: Some(id),
            } => write!(f, "c{client} runs `cluster {name}` for n{id}"),
            Self::Ambush {
                id,
                moment,
                number,
                fault,
                target,
            } => write!(
                f,
                "n{id} {moment}, and ambush{number} strikes n{target} with `{fault}`"
            ),
            Self::Violated => write!(f, "an invariant is violated"),
            Self::BoundMissed => write!(f, "a bound is missed"),
        }
    }
}
