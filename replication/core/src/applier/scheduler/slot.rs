use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Instant};

use super::Job;
use crate::applier::reader::Reader;
use crate::applier::{Committed, DirectRead, LocalQuery, Work};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{EntryKind, RequestHead};
use crate::service::{Class, PartitionSet};

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) work: Work,
    pub(super) state: State,
    pub(super) nat_address: Option<Address>,
    /// The work's entry or, if it has none, the preceding entry. Likewise for `number`.
    pub(super) log_point: LogPoint,
    pub(super) number: u64,
    pub(super) claim: Claim,
    pub(super) cost: Duration,
    /// Whether the entry is certain not to be [early](crate::session::Admission::Early).
    pub(super) is_in_order: bool,
}

impl Slot {
    /// The recipient of the reply, if the work is a read.
    pub(super) fn reader(&self) -> Option<Reader> {
        Some(match &self.work {
            Work::Apply(read) if read.entry.read_only => {
                Reader::logged(read, self.nat_address.unwrap_or(read.entry.request.client))
            }
            Work::Query(read) => Reader::Client(read.clone()),
            Work::LocalRead {
                id,
                query: LocalQuery::Request(body),
            } => Reader::Local(*id, body.clone()),
            _ => return None,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LogPoint {
    pub(super) index: LogIndex,
    pub(super) time: Instant,
}

#[derive(Debug)]
pub(super) enum State {
    /// Must not start until it reaches the front of the window.
    InOrder,
    /// May start as soon as its partitions are free.
    Waiting,
    Running,
    Read,
    Written(Box<Job>),
}

/// Bitmasks of the partitions that work reads and writes.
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

pub(super) struct Request<'a> {
    pub(super) head: &'a RequestHead,
    pub(super) body: &'a Bytes,
    pub(super) class: Class,
    pub(super) should_reply: bool,
}

impl<'a> Request<'a> {
    /// Returns `None` if `work` isn't a request, is refused, or is another node's read.
    #[inline]
    pub(super) fn from_work(work: &'a Work, me: NodeId) -> Option<Self> {
        match work {
            Work::Query(DirectRead { request, body, .. }) => Some(Self {
                head: request,
                body,
                class: Class::Read,
                should_reply: true,
            }),
            Work::LocalRead {
                query: LocalQuery::Request(body),
                ..
            } => Some(Self {
                head: &RequestHead::NONE,
                body,
                class: Class::Read,
                should_reply: false,
            }),
            Work::Apply(Committed {
                entry,
                body,
                replayed,
                ..
            }) if entry.kind == EntryKind::Request && !entry.is_refused() => {
                let is_answered = entry.replier == me && !replayed;
                if entry.read_only && !is_answered {
                    return None;
                }

                let class = if entry.read_only {
                    Class::Read
                } else {
                    Class::Write
                };
                Some(Self {
                    head: &entry.request,
                    body,
                    class,
                    should_reply: is_answered,
                })
            }
            _ => None,
        }
    }
}
