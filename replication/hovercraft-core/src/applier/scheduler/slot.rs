//! Work in the scheduler's window, and the partitions that it claims.

use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Instant};

use super::Job;
use crate::applier::{Committed, Work};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{EntryKind, RequestHead};
use crate::service::{Class, PartitionSet};

/// A piece of work in the window.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) work: Work,
    pub(super) state: State,
    /// The address at which this node reaches the entry's client, if the entry states another.
    pub(super) translated: Option<Address>,
    /// Index and log time of the entry, or of the last entry before this work.
    pub(super) at: (LogIndex, Instant),
    /// Number of the operation, or of the last one before this work. The service sees it as the index.
    pub(super) number: u64,
    /// The partitions that later work must leave alone for now.
    pub(super) claim: Claim,
    pub(super) cost: Duration,
}

/// Progress of the work in a slot.
#[derive(Debug)]
pub(super) enum State {
    /// The work is executed when all earlier work has retired.
    InOrder,
    /// The request starts as soon as its partitions are free.
    Waiting,
    /// A worker has the request and its partitions.
    Running,
    /// The read is answered, or runs on a view.
    Read,
    /// The write is executed, or has panicked.
    Written(Box<Job>),
}

/// Partitions that are read and written, one bit for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Claim {
    reads: u64,
    writes: u64,
}

impl Claim {
    pub(super) fn new(class: Class, set: PartitionSet) -> Self {
        match class {
            Class::Read => Self { reads: set.0, writes: 0 },
            Class::Write => Self { reads: 0, writes: set.0 },
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.reads |= other.reads;
        self.writes |= other.writes;
    }

    pub(super) fn conflicts_with(self, other: Self) -> bool {
        self.writes & (other.reads | other.writes) != 0 || self.reads & other.writes != 0
    }

    pub(super) fn partitions(self) -> PartitionSet {
        PartitionSet(self.reads | self.writes)
    }

    pub(super) fn is_write(self) -> bool {
        self.writes != 0
    }
}

/// A request that this node executes, unless its session refuses it.
pub(super) struct Request<'a> {
    pub(super) head: &'a RequestHead,
    pub(super) body: &'a Bytes,
    pub(super) class: Class,
    pub(super) is_answered: bool,
}

impl<'a> Request<'a> {
    #[inline]
    pub(super) fn of(work: &'a Work, me: NodeId) -> Option<Self> {
        match work {
            Work::Query { request, body, .. } => {
                Some(Self { head: request, body, class: Class::Read, is_answered: true })
            }
            Work::Apply(Committed { entry, body, replayed, .. })
                if entry.kind == EntryKind::Request && !entry.is_refused() =>
            {
                let is_answered = entry.replier == me && !replayed;
                let class = if entry.read_only { Class::Read } else { Class::Write };
                (is_answered || !entry.read_only).then_some(Self { head: &entry.request, body, class, is_answered })
            }
            _ => None,
        }
    }
}
