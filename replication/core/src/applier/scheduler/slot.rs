//! Work in the scheduler's window, and the partitions that it claims.

use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Instant};

use super::Job;
use crate::applier::{Committed, DirectRead, LocalQuery, Work};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{EntryKind, RequestHead};
use crate::service::{Class, PartitionSet};

/// One work item in the reorder buffer of the scheduler, which executes independent requests in
/// parallel.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) work: Work,
    pub(super) state: State,
    /// The address at which this node reaches the entry's client, if a NAT makes it differ from the
    /// address in the entry.
    pub(super) translated: Option<Address>,
    /// Index and timestamp of this work item's log entry. For work without an entry, those of the
    /// last entry before it.
    pub(super) at: (LogIndex, Instant),
    /// Serial number of this operation among all operations in the log. The service sees it as the
    /// operation's index. For work without a log entry, the number of the last operation before it.
    pub(super) number: u64,
    /// The partitions of the service's state that this work item reads or writes. Later items whose
    /// access conflicts with it must wait.
    pub(super) claim: Claim,
    pub(super) cost: Duration,
}

/// Execution progress of one item of work, such as a request, in the queue of the parallel
/// scheduler.
#[derive(Debug)]
pub(super) enum State {
    /// The work must not overtake earlier work. It starts only when it is the oldest in the
    /// scheduler's reorder buffer.
    InOrder,
    /// The request waits until the parts of the service's state that it accesses (its partitions)
    /// are free, and then starts.
    Waiting,
    /// A worker thread is executing the request, and holds the partitions of the service's state
    /// that it accesses.
    Running,
    /// The request is a read. Either it has been answered, or it is still running on a private copy
    /// of the data that it needs.
    Read,
    /// The request is a write whose execution has finished, either normally or with a panic.
    Written(Box<Job>),
}

/// The partitions of the service's state that scheduled work reads and writes, as two masks with
/// one bit for each partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Claim {
    reads: u64,
    writes: u64,
}

impl Claim {
    pub(super) fn new(class: Class, set: PartitionSet) -> Self {
        match class {
            Class::Read => Self {
                reads: set.0,
                writes: 0,
            },
            Class::Write => Self {
                reads: 0,
                writes: set.0,
            },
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

/// A client request that this node executes, unless the client's session rules it out, for example
/// as a duplicate.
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
            Work::Query(DirectRead { request, body, .. }) => Some(Self {
                head: request,
                body,
                class: Class::Read,
                is_answered: true,
            }),
            Work::LocalRead {
                query: LocalQuery::Request(body),
                ..
            } => Some(Self {
                head: &RequestHead::NONE,
                body,
                class: Class::Read,
                is_answered: false,
            }),
            Work::Apply(Committed {
                entry,
                body,
                replayed,
                ..
            }) if entry.kind == EntryKind::Request && !entry.is_refused() => {
                let is_answered = entry.replier == me && !replayed;
                let class = if entry.read_only {
                    Class::Read
                } else {
                    Class::Write
                };
                (is_answered || !entry.read_only).then_some(Self {
                    head: &entry.request,
                    body,
                    class,
                    is_answered,
                })
            }
            _ => None,
        }
    }
}
