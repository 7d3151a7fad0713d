//! A leader steps aside if it has no quorum, and otherwise only for a reason. See
//! docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.

use std::time::Duration;

use hovercraft_core::config::Timing;
use hovercraft_core::{LogIndex, Node};
use r2p2::Instant;

use super::reports::Reports;
use super::{ELECTION_TICKS, SILENCE_TICKS_MAX, SLACK_TICKS};
use crate::checkers::process::rule::require;
use crate::checkers::violation::Result;

const HEARTBEAT_TICKS: u64 = 2;
/// A leader without a quorum resigns after at most this long.
const RESIGNATION_TICKS_MAX: u64 = 120;
/// A leader that has missed fewer requests isn't deaf. See
/// docs/internals/protocol/loss.md#missing-body.
const MISSED_REQUESTS_MIN: usize = 16;

/// The state of a leader in one term.
#[derive(Debug)]
pub(super) struct Leading {
    reports: Reports,
    epoch: u64,
    /// The tick of the election, or of the last membership change or transfer. Each of them
    /// restarts the wait for a quorum.
    settled_since: u64,
    /// The last tick at which the leader sent a heartbeat, or didn't have to.
    heartbeat_tick: u64,
    /// The last executed entry, and since when it has been the last.
    applied: (LogIndex, Instant),
    /// How long committed entries have waited for the leader's own disk, in total.
    disk_wait: Duration,
    /// The time of the previous tick, if entries were waiting then.
    waiting_since: Option<Instant>,
}

impl Leading {
    pub(super) fn new(now: Instant, tick: u64, node: &Node) -> Self {
        Self {
            reports: Reports::new(now),
            epoch: node.membership().epoch,
            settled_since: tick,
            heartbeat_tick: tick,
            applied: (node.applied(), now),
            disk_wait: Duration::ZERO,
            waiting_since: None,
        }
    }

    pub(super) fn reports(&self) -> &Reports {
        &self.reports
    }

    pub(super) fn reports_mut(&mut self) -> &mut Reports {
        &mut self.reports
    }

    /// Checks a node that still leads after a tick.
    pub(super) fn check_tick(&mut self, now: Instant, tick: u64, node: &Node) -> Result {
        let raft = node.consensus();
        let epoch = node.membership().epoch;
        if std::mem::replace(&mut self.epoch, epoch) != epoch || raft.is_transferring() {
            self.settled_since = tick;
        }
        let has_quorum = self
            .reports
            .has_quorum(node, tick, ELECTION_TICKS - SLACK_TICKS);
        if !has_quorum || node.membership().members.len() == 1 {
            self.heartbeat_tick = tick;
        }

        if self.applied.0 != node.applied() {
            self.applied = (node.applied(), now);
        }
        self.disk_wait += now.since(self.waiting_since.unwrap_or(now));
        self.waiting_since = (raft.commit() > raft.persisted()).then_some(now);

        let rule = "a leader must resign after 120 ticks without a quorum \
                    (docs/internals/protocol/elections.md#without-a-quorum)";
        let is_overdue = self.is_cut_off_for(RESIGNATION_TICKS_MAX, tick, node);
        require(!is_overdue, node, rule, || {
            format!("still leads at tick {tick}: {self:?}")
        })
    }

    pub(super) fn check_heartbeat(&mut self, tick: u64, node: &Node) -> Result {
        self.heartbeat_tick = tick;
        let rule = "a leader must stop its heartbeats after 80 ticks without a quorum \
                    (docs/internals/protocol/elections.md#without-a-quorum)";
        let is_overdue = self.is_cut_off_for(SILENCE_TICKS_MAX, tick, node);
        require(!is_overdue, node, rule, || {
            format!("sent one at tick {tick}: {self:?}")
        })
    }

    /// Checks a leader that has no more outputs.
    pub(super) fn check_idle(&self, tick: u64, node: &Node) -> Result {
        let rule = "a leader with a quorum must keep sending heartbeats \
                    (docs/internals/protocol/elections.md#without-a-quorum)";
        let is_on_time = tick <= self.heartbeat_tick + HEARTBEAT_TICKS + SLACK_TICKS;
        require(is_on_time, node, rule, || {
            format!("is still silent at tick {tick}: {self:?}")
        })
    }

    /// Checks a node that has stepped down without learning of a later term.
    pub(super) fn check_resignation(&self, tick: u64, node: &Node) -> Result {
        let patience = SILENCE_TICKS_MAX - SLACK_TICKS;
        let rule = "a leader must not resign before 80 ticks without a quorum \
                    (docs/internals/protocol/elections.md#without-a-quorum)";
        let has_quorum = self.reports.has_quorum(node, tick, patience);
        require(!has_quorum, node, rule, || {
            format!("resigned at tick {tick}: {self:?}")
        })
    }

    /// Checks a transfer that the leader has started on a timeout, and so by its own decision.
    pub(super) fn check_handover(
        &self,
        now: Instant,
        timing: &Timing,
        has_diverged: bool,
        node: &Node,
    ) -> Result {
        let (applied, applied_at) = self.applied;
        // Both sides sample at their own ticks, so they may disagree slightly on a duration.
        let limit = timing.stuck_after.mul_f64(0.9);
        let is_slow = now.since(applied_at) >= limit || self.disk_wait >= limit;
        let has_reason = (is_slow && self.reports.highest_applied() > applied)
            || self.reports.missed_requests() >= MISSED_REQUESTS_MIN
            || has_diverged;

        let rule = "a leader may hand over by itself only if it's deaf, has diverged, or is stuck \
                    behind a follower \
                    (docs/internals/protocol/elections.md#with-a-slow-disk-or-service)";
        require(has_reason, node, rule, || {
            format!("started a transfer at {now:?}: {self:?}")
        })
    }

    fn is_cut_off_for(&self, ticks: u64, now: u64, node: &Node) -> bool {
        let ticks = ticks + SLACK_TICKS;
        self.settled_since + ticks < now && self.reports.has_lost_quorum(node, now, ticks)
    }
}
