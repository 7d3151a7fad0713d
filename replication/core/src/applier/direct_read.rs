//! Direct reads as the applier sees them (docs/internals/protocol/normal-case.md#direct-reads).

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::Mark;

use crate::log::entry::RequestHead;

/// A linearizable read without a log entry, whose read index the applier has reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirectRead {
    /// All fields of the request except its body.
    pub request: RequestHead,
    /// The body of the request.
    pub body: Bytes,
    /// When the first packet of the request arrived, on the clock of this node.
    pub received: Instant,
    /// The congestion signal for the reply.
    pub mark: Mark,
    /// Counts the direct reads that the node has given its applier, from 1.
    pub number: u64,
    /// The log time at which the leader chose the read index. The state may be older than that, so
    /// the read is [postponed](ExecutedReads::postponed) if it depends on the time.
    ///
    /// `None` if the entry at the read index is newer than the read, which makes the state's time
    /// current.
    pub leader_time: Option<Instant>,
}

impl DirectRead {
    /// Whether the read must wait for a new entry, because a timer or a session expiry was `due`
    /// before it.
    pub(super) fn misses_deadline(&self, due: Instant) -> bool {
        self.leader_time.is_some_and(|time| due <= time) && !mutated!(ReadOvertakesTimer)
    }

    /// Whether the read must wait for a new entry, because its reply had reached its
    /// [expiry](crate::service::time_use::observe) before it.
    pub(super) fn has_stale_reply(&self, expiry: Option<Instant>) -> bool {
        expiry.is_some_and(|expiry| Some(expiry) <= self.leader_time)
            && !mutated!(ReadSeesStaleTime)
    }
}

/// The applier's progress with direct reads, for
/// [`Node::handle_executed_reads`](crate::Node::handle_executed_reads).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExecutedReads {
    /// The [number](DirectRead::number) of the last read that is no longer queued.
    pub last: u64,
    /// Reads that got no reply, because they depend on the time and must run again after a new
    /// entry.
    pub postponed: Vec<DirectRead>,
}

impl ExecutedReads {
    /// Whether the node needs this report immediately. Otherwise it can wait for the node's next
    /// input.
    pub fn is_urgent(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Adds a later report to this one.
    pub fn merge(&mut self, later: Self) {
        self.last = self.last.max(later.last);
        self.postponed.extend(later.postponed);
    }
}
