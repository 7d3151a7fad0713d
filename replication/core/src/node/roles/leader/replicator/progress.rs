//! One follower as its leader sees it, and everything that is sent to that follower alone.

use std::time::Duration;

use r2p2::Instant;

use super::appends::{Entries, append_after, entries_budget, is_retransmitted_with};
use super::catch_up::CatchUp;
use super::reach::Reach;
use super::reported::Reported;
use super::snapshot_floor::SnapshotFloor;
use super::timer::RetransmitTimer;
use crate::config::{NodeConfig, Timing};
use crate::flow;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::log::LogRecord;
use crate::message::{Append, AppendAck, Behind, Message, PIECE_LEN, Reject};
use crate::node::context::Context;
use crate::node::output::status::PeerStatus;

/// Maximum length in bytes of a body that always travels with its entry to a follower that is
/// catching up. Fetching such a short body would cost about as much as sending it.
const SHORT_BODY_MAX: usize = 128;

/// A follower as its leader sees it. Everything is forgotten when the term ends.
#[derive(Debug)]
pub(crate) struct Progress {
    member: MemberId,
    /// Whether multicast reaches the follower, or it needs unicast copies.
    reach: Reach,
    /// Time of the follower's last acknowledgement in this term.
    heard: Option<Instant>,
    /// Time since which the follower has been heard without interruption. It has probably missed
    /// the requests from before that time.
    present_since: Instant,
    /// Highest index that the follower has acknowledged.
    matched: LogIndex,
    /// Highest index that was sent to the follower.
    sent: LogIndex,
    /// Highest index of an entry whose request body the follower must fetch separately. The body is
    /// too long to go in an Append, and the follower has probably missed the client's multicast.
    fetched: LogIndex,
    /// Whether the leader has sent this follower all entries so far. All such followers receive new
    /// entries in one shared Append, instead of in an Append of their own.
    in_step: bool,
    /// Watches the entries that the follower has not acknowledged.
    timer: RetransmitTimer,
    catch_up: CatchUp,
    /// Whether the follower needs entries that the log no longer has.
    needs_snapshot: bool,
    /// Index of the snapshot that the follower is receiving, or has just received. The leader keeps
    /// the log after that index.
    hold: Option<LogIndex>,
    /// Whether the follower's last acknowledgement was a heartbeat reply with a lower match index
    /// than it had acknowledged before.
    acknowledged_less: bool,
    /// Log index at which Raft wants to check whether the follower's log matches the leader's. The
    /// Append for this probe is sent with the leader's next batch of messages.
    probe_due: Option<LogIndex>,
    reported: Reported,
}

/// What is known about the follower.
impl Progress {
    pub(super) fn new(member: MemberId, timing: &Timing) -> Self {
        Self {
            member,
            reach: Reach::new(),
            heard: None,
            present_since: Instant::ZERO,
            matched: 0,
            sent: 0,
            fetched: 0,
            in_step: false,
            timer: RetransmitTimer::new(timing),
            catch_up: CatchUp::new(),
            needs_snapshot: false,
            hold: None,
            acknowledged_less: false,
            probe_due: None,
            reported: Reported::default(),
        }
    }

    pub(super) fn member(&self) -> MemberId {
        self.member
    }

    /// Time of the follower's last acknowledgement in this term.
    pub(crate) fn heard(&self) -> Option<Instant> {
        self.heard
    }

    /// What the follower has last said about itself.
    pub(crate) fn reported(&self) -> &Reported {
        &self.reported
    }

    pub(super) fn matched(&self) -> LogIndex {
        self.matched
    }

    pub(super) fn is_in_step(&self) -> bool {
        self.in_step
    }

    /// The index after which the leader keeps its log for this follower.
    pub(super) fn held(&self) -> Option<LogIndex> {
        self.hold
    }

    pub(super) fn timer(&self) -> &RetransmitTimer {
        &self.timer
    }

    pub(super) fn reach(&self) -> &Reach {
        &self.reach
    }

    pub(super) fn reach_mut(&mut self) -> &mut Reach {
        &mut self.reach
    }

    /// Whether the follower has acknowledged anything in this term within the time `fresh`.
    pub(super) fn is_fresh(&self, now: Instant, fresh: Duration) -> bool {
        self.heard.is_some_and(|heard| now.since(heard) <= fresh)
    }

    /// Whether the follower is in step, and has answered this leader within the time `fresh`.
    pub(super) fn keeps_up(&self, now: Instant, fresh: Duration) -> bool {
        self.in_step && self.is_fresh(now, fresh)
    }

    /// Whether the follower has missed the body of a long request, and has yet to fetch it from
    /// another node.
    fn is_fetching(&self) -> bool {
        self.fetched > self.matched
    }

    /// Returns the status report about this follower. `owed` is the number of log entries for which
    /// the follower must still send the reply to the client.
    pub(crate) fn status(&self, now: Instant, owed: usize) -> PeerStatus {
        PeerStatus {
            node: u32::from(self.member.node().0),
            matched: self.matched,
            applied: self.reported.applied(),
            in_step: self.in_step,
            without_multicast: self.reach.is_deaf(),
            needs_snapshot: self.needs_snapshot,
            owed: owed as u64,
            heard_us_ago: self.heard.map(|at| now.since(at).as_micros() as u64),
        }
    }

    /// Checks that the follower has nothing beyond the log, which ends at `last`, and that a loss
    /// of shared Appends would be noticed.
    pub(super) fn check(&self, last: LogIndex) -> Result<(), String> {
        invariant!(
            self.matched.max(self.sent) <= last,
            "the log ends at {last}, but a follower has more: {self:?}"
        );
        let is_forgotten = self.in_step && self.sent > self.matched && !self.timer.is_running();
        invariant!(
            !is_forgotten,
            "no timer watches the entries in flight to {self:?}"
        );
        Ok(())
    }
}

/// Acknowledgements, and other news of the follower.
impl Progress {
    /// Records that `ack` has arrived at the log time `time`, before Raft counts it. A follower
    /// that has not been heard yet counts as silent since `elected`.
    pub(super) fn note_ack(
        &mut self,
        now: Instant,
        time: Instant,
        elected: Instant,
        ack: &AppendAck,
        config: &NodeConfig,
    ) {
        let fresh = config.timing.fresh;
        // On a narrow link one long Append delays the heartbeats, and so their replies.
        let is_receiving = !self.in_step && self.catch_up.flying_after().is_some();
        let silence_max = if is_receiving {
            fresh.max(self.catch_up.timeout())
        } else {
            fresh
        };
        if now.since(self.heard.unwrap_or(elected)) > silence_max || self.present_since > now {
            self.present_since = now;
            // The window was made for a path that may have changed.
            if !self.in_step {
                self.fall_out_of_step();
                self.catch_up = CatchUp::new();
            }
        }

        self.heard = Some(now);
        if let Some(is_deaf) = self.reach.acknowledged(ack) {
            log_reach(config.me.node(), self.member.node(), is_deaf);
        }
        self.reported.update(time, ack);
    }

    /// Adopts the match index after Raft has counted `ack`. Where necessary, tells the follower
    /// that it needs a snapshot, or that its log matches the leader's. Repairs a gap that the
    /// follower has reported in its log. Returns whether the follower is in step.
    pub(super) fn follow_up_on_ack(
        &mut self,
        ack: &AppendAck,
        floor: &SnapshotFloor,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        let Some((matched, is_replicating)) = raft.peer(self.member) else {
            return false;
        };
        self.acknowledged(cx.now, matched, ack.arrived);

        let next = raft.next(self.member);
        let first = if next == Some(1) {
            floor.index(raft, None) + 1
        } else {
            raft.log().oldest()
        };
        // The log no longer has the entries that the follower needs next, or that the next probe
        // would need.
        let is_out_of_reach = next.is_some_and(|next| next < first);
        let needed_snapshot = self.needs_snapshot;
        self.needs_snapshot = matched + 1 < first && (is_out_of_reach || needed_snapshot);
        // The follower is told when it falls behind the log, and then once per heartbeat.
        let tells_behind = self.needs_snapshot && (ack.heartbeat || !needed_snapshot);

        // A restarted follower has the entries that it acknowledged, but it may commit them only
        // after it has heard in this term that its log matches. Without new entries only an empty
        // Append tells it. A single low acknowledgement is ignored, since it may have been
        // overtaken by a later one.
        let is_less =
            is_replicating && ack.heartbeat && ack.reject.is_none() && ack.matched < matched;
        let needs_append = is_less && self.acknowledged_less && matched + 1 >= first;
        self.acknowledged_less = is_less;

        if !is_replicating {
            self.fall_out_of_step();
        } else if let Some(gap) = ack.reject {
            self.repair(gap, config, cx);
        }
        if tells_behind {
            self.send_behind(floor, cx);
        }
        if needs_append {
            self.send(append_after(matched, raft), cx);
        }
        self.in_step
    }

    /// Notes that the follower has acknowledged the entries up to `matched`, and has received an
    /// Append that ends at `arrived`.
    pub(super) fn acknowledged(&mut self, now: Instant, matched: LogIndex, arrived: LogIndex) {
        self.timer.end_sample(now, matched);
        if self.catch_up.acknowledged(now, matched, arrived) || matched > self.matched {
            self.matched = self.matched.max(matched);
            if self.matched < self.sent {
                self.start_waiting(now);
            }
            // The follower was not away: a queue has only delayed its acknowledgements. Failure
            // that this prevents: the leader fills its link with bodies that the follower has.
            if !self.in_step && self.catch_up.is_overtaken() {
                self.present_since = Instant::ZERO;
            }
        }
        if self.matched >= self.sent {
            self.timer.stop();
        }
    }

    /// Records the indexes that the aggregator has relayed. Returns whether `matched` is new.
    pub(super) fn note_figures(&mut self, matched: LogIndex, applied: LogIndex) -> bool {
        self.reported.raise_applied(applied);
        matched > self.matched
    }

    /// Records that the follower's process has ended.
    pub(super) fn note_exit(&mut self) {
        self.heard = None;
        self.present_since = Instant::FAR_FUTURE;
        self.fall_out_of_step();
    }

    /// Keeps the log after `index`, because the follower is receiving the snapshot at that index.
    pub(super) fn hold(&mut self, index: LogIndex) {
        self.hold = Some(index);
    }
}

/// The entries in flight, and their timeout.
impl Progress {
    /// Notes that the entries up to `last` were sent.
    pub(super) fn was_sent(&mut self, now: Instant, last: LogIndex) {
        self.sent = self.sent.max(last);
        self.timer.begin_sample(now, last);
        if !self.timer.is_running() {
            self.start_waiting(now);
        }
    }

    /// Takes the follower out of step if it is silent, or too far behind the log's `last` index.
    pub(super) fn fall_out_if_lagging(
        &mut self,
        now: Instant,
        last: LogIndex,
        config: &NodeConfig,
    ) {
        if self.in_step
            && (!self.is_fresh(now, config.timing.fresh)
                || last - self.matched > config.limits.in_step_entries_max)
        {
            self.fall_out_of_step();
        }
    }

    /// Makes the unacknowledged entries overdue now.
    pub(super) fn expire_timer(&mut self, now: Instant) {
        self.timer.expire(now);
    }

    /// Returns the entries that the caller must retransmit, if the timer has expired.
    pub(super) fn take_overdue(
        &mut self,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) -> Option<Entries> {
        let now = cx.now;
        if self.timer.due().is_none_or(|at| now < at) {
            return None;
        }

        // A timeout retransmits only entries that are in memory, and catching up reads the others.
        let log = cx.raft.log();
        let needs_journal = self.in_step && log.is_only_in_journal(self.matched + 1);
        if !self.is_fresh(now, config.timing.fresh)
            || self.matched + 1 < log.oldest()
            || needs_journal
        {
            // A silent follower catches up after it is heard again.
            self.fall_out_of_step();
            return None;
        }

        cx.counters().appends_retransmitted += 1;
        let bytes_max = self.time_out(now);
        let range = self.matched + 1
            ..=self
                .sent
                .min(self.matched + config.limits.catch_up_entries_max);
        Some(Entries { range, bytes_max })
    }

    /// Notes that the follower has acknowledged nothing in time. Returns how many bytes of the
    /// unacknowledged entries to retransmit.
    fn time_out(&mut self, now: Instant) -> usize {
        self.timer.back_off(now);
        let is_catching_up = !self.in_step && self.catch_up.is_under_way();
        // The window sends the Appends in flight again. Of those that have arrived, one is enough
        // to make the follower ask for missing bodies again.
        if let Some(prev) = self.catch_up.timed_out(now).filter(|_| !self.in_step) {
            self.sent = prev.max(self.matched);
        }
        if is_catching_up { 1 } else { flow::INITIAL }
    }

    /// Marks the follower as lagging, so that it no longer gets the shared Append that the leader
    /// sends to all up-to-date followers. The leader instead catches it up individually from its
    /// last acknowledged entry, because later entries may have been lost.
    fn fall_out_of_step(&mut self) {
        self.in_step = false;
        self.sent = self.matched;
        self.timer.stop();
        self.timer.discard_sample();
        self.catch_up.go_back(self.matched);
    }

    /// Time in which the follower should acknowledge an Append.
    fn timeout(&self) -> Duration {
        let timeout = self.timer.round_trip().timeout();
        if self.catch_up.is_under_way() {
            timeout.max(self.catch_up.round_trip() * 5 / 4)
        } else {
            timeout
        }
    }

    /// Restarts the retransmission timer for this follower.
    fn start_waiting(&mut self, now: Instant) {
        let least = if self.in_step {
            Duration::ZERO
        } else {
            self.catch_up.timeout()
        };
        self.timer.start(now, self.timeout().max(least));
    }
}

/// Messages to this follower alone.
impl Progress {
    /// Makes a probe at `prev` due.
    pub(super) fn owe_probe(&mut self, prev: LogIndex) {
        self.probe_due = Some(prev);
    }

    /// Sends the probe that is due, if any, to find where the follower's log matches. A probe is an
    /// Append with as many entries after the probed index as fit one datagram.
    pub(super) fn send_probe(
        &mut self,
        floor: &SnapshotFloor,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) {
        let Some(prev) = self.probe_due.take() else {
            return;
        };
        let raft = cx.raft;
        if prev == 0 && floor.index(raft, None) > 0 {
            guard!("probe-before-needed-snapshot");
            return;
        }

        let entries = Entries {
            range: prev + 1..=raft.log().last(),
            bytes_max: 1,
        };
        let budget = entries_budget(config, cx.out);
        let appends = entries.into_appends(
            budget,
            |_, record| is_retransmitted_with(record, config),
            raft,
        );
        let append = appends
            .into_iter()
            .next()
            .unwrap_or_else(|| append_after(prev, raft));

        self.timer.discard_sample();
        self.sent = append.last();
        self.send(append, cx);
    }

    /// If the follower lags and was heard recently, sends it as many entries as its catch-up window
    /// allows.
    pub(super) fn catch_up(&mut self, config: &NodeConfig, cx: &mut Context<'_>) {
        let now = cx.now;
        if self.in_step || !self.is_fresh(now, config.timing.fresh) {
            return;
        }
        let Some((matched, true)) = cx.raft.peer(self.member) else {
            return;
        };
        let log = cx.raft.log();
        self.needs_snapshot = matched + 1 < log.oldest();
        if self.needs_snapshot {
            return;
        }

        if !self.timer.is_running() {
            // No timeout watches the entries of a probe, so they do not count as sent.
            self.fall_out_of_step();
        }
        self.sent = self.sent.max(matched);

        let last = log.last();
        let limits = &config.limits;
        let range = self.sent + 1..=last.min(matched + limits.catch_up_entries_max);
        let entries = Entries {
            range,
            bytes_max: self.catch_up.room(limits.held.bytes_max),
        };
        let appends = self.build_appends(entries, config, cx);

        let end = appends.last().map(Append::last);
        let is_near = last - matched <= limits.in_step_entries_max
            && !self.is_fetching()
            && !log.is_only_in_journal(matched + 1);
        if end.unwrap_or(self.sent) == last && is_near {
            self.in_step = true;
            self.hold = None;
        }

        if let Some(end) = end {
            self.was_sent(now, end);
        }
        for append in appends {
            self.catch_up
                .sent(now, &append, append.is_reported(config.mode.is_spread()));
            self.send(append, cx);
        }
    }

    /// Sends the follower the `entries` that it has not acknowledged in time.
    pub(super) fn retransmit(
        &mut self,
        entries: Entries,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) {
        for append in self.build_appends(entries, config, cx) {
            self.send(append, cx);
        }
    }

    /// Tells the follower that the log no longer has the entries that it needs.
    pub(super) fn send_behind(&mut self, floor: &SnapshotFloor, cx: &mut Context<'_>) {
        // A transfer may last long. Its snapshot stays useful while the journal continues it.
        let held = self.hold.filter(|held| held + 1 >= cx.raft.log().oldest());
        let min = floor.index(cx.raft, held);
        self.hold(min);

        cx.counters().snapshots_offered += 1;
        cx.send(self.member.node(), &Message::Behind(Behind { min }));
    }

    pub(super) fn send(&self, append: Append, cx: &mut Context<'_>) {
        cx.counters().appends_unicast += 1;
        cx.send(self.member.node(), &Message::Append(append));
    }

    /// Retransmits the entries that the follower reports as a gap in its log. If they exceed the
    /// congestion window, the leader instead resends the log from the follower's last
    /// acknowledgement on.
    fn repair(&mut self, gap: Reject, config: &NodeConfig, cx: &mut Context<'_>) {
        let now = cx.now;
        let log = cx.raft.log();
        let hint = if log.term_at(gap.hint) == Some(gap.hint_term) {
            gap.hint
        } else {
            0
        };
        let prev = hint.max(self.matched);
        self.catch_up.note_gap(gap.index);

        // A follower that catches up receives the shared Appends too. It takes the entries before
        // them for a gap, although they are in flight or not sent yet.
        let end = gap
            .index
            .min(self.catch_up.flying_after().unwrap_or(self.sent));
        // The lookup makes the node read the entry from its journal, for the next report of the
        // gap.
        let is_unread = || prev + 1 >= log.oldest() && log.read(prev + 1).is_none();
        if prev >= end || is_unread() {
            return;
        }

        let wait = self.timeout();
        let Some(repaired) = self.catch_up.begin_repair(now, prev, end, wait) else {
            return;
        };
        let range = repaired + 1..=end.min(prev + config.limits.catch_up_entries_max);
        let entries = Entries {
            range,
            bytes_max: self.catch_up.window(),
        };
        let appends = self.build_appends(entries, config, cx);

        if !self.in_step {
            appends
                .iter()
                .for_each(|append| self.catch_up.lost(now, append));
        }
        if prev + 1 < log.oldest() || appends.last().map(Append::last) != Some(end) {
            self.catch_up.note_restart(now);
            self.fall_out_of_step();
            return;
        }

        self.timer.note_retransmission();
        if repaired == self.matched {
            self.start_waiting(now);
        }
        appends.into_iter().for_each(|append| self.send(append, cx));
    }

    /// Builds the Appends with `entries` for this follower. Entries normally travel without their
    /// request bodies, but these Appends include the short bodies that the follower probably lacks.
    /// That saves the follower a round trip to fetch them.
    ///
    /// Long bodies are left for the follower to fetch in pieces, because only the follower knows
    /// which ones it lacks. Sending them needlessly would fill a link that may already be
    /// congested.
    fn build_appends(
        &mut self,
        entries: Entries,
        config: &NodeConfig,
        cx: &Context<'_>,
    ) -> Vec<Append> {
        let now = cx.now;
        let raft = cx.raft;
        let kept_for = config.bodies_kept_for();
        let brings_body = |index, record: &LogRecord| {
            let is_old = raft.log().is_only_in_journal(index);
            let is_missed =
                is_old || record.at < self.present_since || now.since(record.at) >= kept_for;
            if record.body.len() > PIECE_LEN {
                if is_missed {
                    self.fetched = self.fetched.max(index);
                }
                return false;
            }

            // The follower's own copy may expire while it fetches the bodies before this one.
            let is_waiting = self.is_fetching();
            let is_short = !self.in_step && record.body.len() <= SHORT_BODY_MAX;
            // Other nodes may have dropped the entries that are kept only for a follower with a
            // snapshot, so the follower would ask them in vain.
            is_retransmitted_with(record, config)
                || self.hold.is_some()
                || is_missed
                || is_waiting
                || is_short
        };
        entries.into_appends(entries_budget(config, cx.out), brings_body, raft)
    }
}

/// Tells the operator that the multicast of node `me` has stopped reaching `member`, or reaches it
/// again.
fn log_reach(me: NodeId, member: NodeId, is_deaf: bool) {
    if is_deaf {
        tracing::warn!(
            node = %me,
            %member,
            "multicast of this node does not reach a member, which gets copies instead; check \
             `interface`, firewalls and switches (IGMP snooping)"
        );
    } else {
        tracing::info!(node = %me, %member, "multicast reaches a member again");
    }
}
