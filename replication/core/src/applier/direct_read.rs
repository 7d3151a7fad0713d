use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::Mark;

use super::waits::{WaitReport, WaitState};
use crate::log::entry::RequestHead;
use crate::service::wakes::Recording;

/// A linearizable read without a log entry, whose read index the applier has reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirectRead {
    /// The request, without its body.
    pub request: RequestHead,
    /// The request body.
    pub body: Bytes,
    /// When the request's first packet arrived, on this node's clock.
    pub received: Instant,
    /// The congestion signal for the reply.
    pub mark: Mark,
    /// Sequence number among this node's direct reads, starting at 1. See also
    /// [`has_entry`](Self::has_entry).
    pub number: u64,
    /// The log time at which the leader chose the read index. The state may be older, so a
    /// time-dependent read may have to be [postponed](ExecutedReads::postponed).
    ///
    /// `None` if the entry at the read index is newer than the read.
    pub leader_time: Option<Instant>,
    /// Set if the read waits for news.
    pub wait: Option<Box<WaitState>>,
}

impl DirectRead {
    /// Whether this stands for a logged read that finishes after its entry, and so has no number.
    /// Only such a read may be refused.
    pub fn has_entry(&self) -> bool {
        self.number == 0
    }

    pub(super) fn recording(&self) -> Option<Recording> {
        self.wait.as_deref().map(WaitState::recording)
    }

    /// Whether the session expiry at `due` must be processed before this read.
    pub(super) fn misses_deadline(&self, due: Instant) -> bool {
        self.leader_time.is_some_and(|time| due <= time) && !mutated!(ReadOvertakesExpiry)
    }

    /// Whether the reply [expired](crate::service::time_use::observe) before the read.
    pub(super) fn has_stale_reply(&self, expiry: Option<Instant>) -> bool {
        expiry.is_some_and(|expiry| Some(expiry) <= self.leader_time)
            && !mutated!(ReadSeesStaleTime)
    }
}

/// Direct read progress, for [`Node::handle_executed_reads`](crate::Node::handle_executed_reads).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExecutedReads {
    /// The [number](DirectRead::number) of the last read to leave the queue.
    pub last: u64,
    /// Time-dependent reads that must be retried after a new entry.
    pub postponed: Vec<DirectRead>,
    pub(crate) waits: Option<Box<WaitReport>>,
}

impl ExecutedReads {
    /// Whether the report can't wait for the node's next input.
    pub fn is_urgent(&self) -> bool {
        !self.postponed.is_empty() || self.waits.is_some()
    }

    /// Merges a later report into this one.
    pub fn merge(&mut self, later: Self) {
        self.last = self.last.max(later.last);
        self.postponed.extend(later.postponed);
        if let Some(later) = later.waits {
            let waits = self.waits.get_or_insert_default();
            waits.events.extend(later.events);
            waits.busy += later.busy;
        }
    }
}
