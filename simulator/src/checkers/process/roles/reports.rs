//! The followers' reports that a leader has received in its term.

use std::collections::BTreeMap;

use hovercraft_core::message::Message;
use hovercraft_core::{LogIndex, MemberId, Node};
use r2p2::Instant;

use crate::checkers::changes::is_quorum;

/// A follower that answers every heartbeat that it must is never silent for longer than this.
const GAP_TICKS: u64 = 5;

#[derive(Debug)]
pub(super) struct Reports {
    elected_at: Instant,
    acknowledgements: BTreeMap<MemberId, Acknowledgement>,
    matched: BTreeMap<MemberId, LogIndex>,
    highest_applied: LogIndex,
    /// The last tick at which a follower was heard for the first time, or after a gap.
    last_return: u64,
    /// How many requests the followers have reported as missing from the log.
    missed_requests: usize,
}

/// A follower's last acknowledgement.
#[derive(Clone, Copy, Debug)]
struct Acknowledgement {
    at: Instant,
    tick: u64,
    has_exited_since: bool,
}

impl Reports {
    pub(super) fn new(elected_at: Instant) -> Self {
        Self {
            elected_at,
            acknowledgements: BTreeMap::new(),
            matched: BTreeMap::new(),
            highest_applied: 0,
            last_return: 0,
            missed_requests: 0,
        }
    }

    /// Records a message of the current term.
    pub(super) fn on_accepted(
        &mut self,
        at: Instant,
        tick: u64,
        node: &Node,
        from: MemberId,
        message: &Message,
    ) {
        let log = node.consensus().log();
        match message {
            Message::AppendAck(ack) => self.record_progress(from, ack.matched, ack.applied),
            // It only acknowledges a snapshot whose last entry the leader can check.
            Message::Installed(it) if log.term_at(it.index) == Some(it.term) => {
                self.record_progress(from, it.index, 0);
            }
            // The aggregator may repeat old indexes, so they are no sign of life.
            Message::AggCommit(commit) => {
                for member in &commit.members {
                    self.record_progress(member.id, member.matched, member.applied);
                }
                return;
            }
            Message::ForwardIds(ids) => {
                self.missed_requests += ids.identities.len();
                return;
            }
            _ => return,
        }

        let latest = Acknowledgement {
            at,
            tick,
            has_exited_since: false,
        };
        let previous = self.acknowledgements.insert(from, latest);
        if previous.is_none_or(|previous| previous.tick + GAP_TICKS < tick) {
            self.last_return = tick;
        }
    }

    pub(super) fn on_exit(&mut self, member: MemberId) {
        if let Some(last) = self.acknowledgements.get_mut(&member) {
            last.has_exited_since = true;
        }
    }

    pub(super) fn elected_at(&self) -> Instant {
        self.elected_at
    }

    /// When `member` last acknowledged, unless it has exited since.
    pub(super) fn heard_at(&self, member: MemberId) -> Option<Instant> {
        let last = self.acknowledgements.get(&member)?;
        (!last.has_exited_since).then_some(last.at)
    }

    pub(super) fn matched(&self, member: MemberId) -> LogIndex {
        self.matched.get(&member).copied().unwrap_or(0)
    }

    pub(super) fn highest_applied(&self) -> LogIndex {
        self.highest_applied
    }

    pub(super) fn missed_requests(&self) -> usize {
        self.missed_requests
    }

    /// Whether a quorum of running members has acknowledged in the last `ticks` before tick `now`.
    pub(super) fn has_quorum(&self, node: &Node, now: u64, ticks: u64) -> bool {
        self.is_quorum(node, |last| {
            !last.has_exited_since && last.tick + ticks > now
        })
    }

    /// Whether the leader can't have completed a quorum in the last `ticks` before tick `now`.
    ///
    /// It adds up the acknowledgements since its last quorum, so a follower's first one after a gap
    /// may complete a quorum with others that are much older.
    pub(super) fn has_lost_quorum(&self, node: &Node, now: u64, ticks: u64) -> bool {
        self.last_return + ticks < now
            && !self.is_quorum(node, |last| last.tick + GAP_TICKS + ticks >= now)
    }

    fn is_quorum(&self, node: &Node, counts: impl Fn(&Acknowledgement) -> bool) -> bool {
        is_quorum(node.membership(), |id| {
            id == node.me() || self.acknowledgements.get(&id).is_some_and(&counts)
        })
    }

    fn record_progress(&mut self, member: MemberId, matched: LogIndex, applied: LogIndex) {
        let known = self.matched.entry(member).or_default();
        *known = matched.max(*known);
        self.highest_applied = self.highest_applied.max(applied);
    }
}
