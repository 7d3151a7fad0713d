//! Events of a simulated run, as the recording and its HTML page show them.

use std::fmt;
use std::time::Duration;

use hovercraft_core::consensus::Role;
use hovercraft_core::{LogIndex, Term};
use r2p2::Instant;
use r2p2::client::Ticket;

use crate::flight::Party;

/// A fault of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// The disk is full.
    Full,
    /// Writes and syncs fail.
    Broken,
}

/// The outcome of a datagram: delivered or lost, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// Undecided when the recording ended. This includes datagrams in the socket of a process that
    /// is paused or that died before it read them.
    InFlight,
    /// The receiver has read the datagram.
    Delivered(Instant),
    /// Lost by chance.
    Lost(Instant),
    /// Dropped by a rule or a partition.
    Cut(Instant),
    /// The datagram arrived at an address where no process runs.
    Unheard(Instant),
    /// The datagram was dropped at a full socket or queue.
    Overflowed(Instant),
}

impl Fate {
    /// Time at which the fate was decided, if it was.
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

    /// Name of the fate.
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

/// An event of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Event {
    /// Time of the event.
    pub at: Instant,
    /// Kind of the event.
    pub what: EventKind,
}

/// Kinds of events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // The fields describe a datagram and its number, or name a node.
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
    /// A step in the startup of a node's process, before the node runs: the node id and a
    /// description.
    Start(u16, &'static str),
    /// The host of node `id` gets the program `number`, whose service has the version `version`.
    Installed {
        id: u16,
        number: usize,
        version: u32,
    },
    /// A node is killed.
    Killed(u16),
    /// A node stops by itself.
    Stopped(u16),
    /// A node is paused.
    Paused(u16),
    /// A node resumes.
    Resumed(u16),
    /// A node is told that the process of another node has ended.
    ToldOfEnd { to: u16, about: u16 },
    /// An aggregator changes its state.
    Aggregator(u16, &'static str),
    /// The gateway or router changes its state.
    Gateway(&'static str),
    /// A node changes its role or its term.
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
    /// A clock is set back, and stands still.
    ClockStalled { party: Party, by: Duration },
    /// From now on, datagrams from one party to another are lost. The same holds for `more` other
    /// pairs.
    Blocked { from: Party, to: Party, more: usize },
    /// All partitions and loss rules end.
    Healed,
    /// The network's configuration changes.
    NetworkChanged,
    /// A client submits an operation.
    Invoked { client: usize, ticket: Ticket },
    /// An operation ends.
    Ended {
        client: usize,
        ticket: Ticket,
        outcome: &'static str,
    },
    /// An operator starts the command of this name, perhaps for one node.
    Command {
        client: usize,
        name: &'static str,
        node: Option<u16>,
    },
    /// An invariant is violated.
    Violated,
    /// The disk of the node with this id becomes full or breaks, or (`None`) works again.
    Disk(u16, Option<DiskFault>),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>14.6} ms  {}",
            self.at.as_nanos() as f64 / 1e6,
            self.what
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
            } => write!(f, "n{id} gets program {number} (version {version})"),
            Self::Killed(id) => write!(f, "n{id} is killed"),
            Self::Stopped(id) => write!(f, "n{id} stops"),
            Self::Paused(id) => write!(f, "n{id} is paused"),
            Self::Resumed(id) => write!(f, "n{id} resumes"),
            Self::ToldOfEnd { to, about } => {
                write!(f, "n{to} is told that the process of n{about} has ended")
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
                write!(f, "{party}'s clock is set back by {by:?} and stands still")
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
            Self::Violated => write!(f, "an invariant is violated"),
        }
    }
}
