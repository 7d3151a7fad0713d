//! Replication state and unicast messages for one follower.

use std::time::Duration;

use r2p2::Instant;

use super::appends::{
    EntryRange, empty_append_after, entries_budget, is_body_always_retransmitted,
};
use super::catch_up::CatchUp;
use super::reach::MulticastReach;
use super::reported::Reported;
use super::snapshot_floor::SnapshotFloor;
use super::timer::RetransmitTimer;
use crate::config::{NodeConfig, Timing};
use crate::consensus::Consensus;
use crate::flow;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::log::LogRecord;
use crate::message::{Append, AppendAck, Behind, Message, PIECE_LEN, Reject};
use crate::node::context::Context;
use crate::node::output::status::PeerStatus;

/// Bodies up to this size are always sent inline during catch-up, as fetching them would cost about
/// as much.
const ALWAYS_INLINE_BODY_MAX: usize = 128;

/// A byte limit that allows exactly one Append, because the limit is only checked between Appends.
const SINGLE_APPEND: usize = 1;

/// Silence after which a catch-up starts over. Heartbeats queue behind entries and fetched bodies,
/// and the initial window alone takes a second at 500 kbit/s.
const CATCH_UP_SILENCE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct FollowerProgress {
    member: MemberId,
    reach: MulticastReach,
    heard: Option<Instant>,
    /// Start of the current period of uninterrupted contact. The follower has probably missed
    /// earlier requests.
    present_since: Instant,
    matched: LogIndex,
    sent: LogIndex,
    /// Highest index whose body is too large to send inline, and was probably missed by the
    /// follower.
    highest_to_fetch: LogIndex,
    in_step: bool,
    timer: RetransmitTimer,
    catch_up: CatchUp,
    needs_snapshot: bool,
    /// Index of the snapshot being transferred, after which the log is retained.
    hold: Option<LogIndex>,
    /// Whether the last acknowledgement was a heartbeat reply with a regressed match index.
    last_ack_regressed: bool,
    /// Index at which to probe the follower's log with the next batch of messages.
    probe_due: Option<LogIndex>,
    reported: Reported,
    logged_state: FollowerState,
}

/// A summary of a follower's replication, for the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FollowerState {
    /// Raft is searching for the last entry that both logs have in common.
    Probing,
    CatchingUp,
    NeedsSnapshot,
    InStep,
    Silent,
}

impl FollowerProgress {
    pub(super) fn new(member: MemberId, timing: &Timing) -> Self {
        Self {
            member,
            reach: MulticastReach::new(),
            heard: None,
            present_since: Instant::ZERO,
            matched: 0,
            sent: 0,
            highest_to_fetch: 0,
            in_step: false,
            timer: RetransmitTimer::new(timing),
            catch_up: CatchUp::new(),
            needs_snapshot: false,
            hold: None,
            last_ack_regressed: false,
            probe_due: None,
            reported: Reported::default(),
            logged_state: FollowerState::Probing,
        }
    }

    pub(super) fn member(&self) -> MemberId {
        self.member
    }

    pub(crate) fn heard(&self) -> Option<Instant> {
        self.heard
    }

    pub(crate) fn reported(&self) -> &Reported {
        &self.reported
    }

    /// Whether it needs a snapshot to catch up, and has answered within `timeout`.
    pub(crate) fn awaits_snapshot(&self, now: Instant, timeout: Duration) -> bool {
        self.needs_snapshot && self.was_heard_within(now, timeout)
    }

    pub(super) fn matched(&self) -> LogIndex {
        self.matched
    }

    pub(super) fn is_in_step(&self) -> bool {
        self.in_step
    }

    pub(super) fn retained_after(&self) -> Option<LogIndex> {
        self.hold
    }

    pub(super) fn timer(&self) -> &RetransmitTimer {
        &self.timer
    }

    pub(super) fn reach(&self) -> &MulticastReach {
        &self.reach
    }

    pub(super) fn reach_mut(&mut self) -> &mut MulticastReach {
        &mut self.reach
    }

    pub(super) fn was_heard_within(&self, now: Instant, timeout: Duration) -> bool {
        self.heard.is_some_and(|heard| now.since(heard) <= timeout)
    }

    pub(super) fn is_keeping_up(&self, now: Instant, timeout: Duration) -> bool {
        self.in_step && self.was_heard_within(now, timeout)
    }

    /// Silence after which everything that the follower hasn't acknowledged counts as lost.
    fn silence_max(&self, config: &NodeConfig) -> Duration {
        if self.catch_up.has_unacknowledged() {
            CATCH_UP_SILENCE_MAX
        } else {
            config.timing.fresh
        }
    }

    fn is_fetching_bodies(&self) -> bool {
        self.highest_to_fetch > self.matched
    }

    /// `owed` is the number of replies that the follower still has to send.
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

    pub(super) fn log_change(
        &mut self,
        now: Instant,
        elected_at: Instant,
        config: &NodeConfig,
        raft: &Consensus,
    ) {
        let silence = now.since(self.heard.unwrap_or(elected_at));
        let state = if silence > self.silence_max(config).max(config.timing.election_min()) {
            FollowerState::Silent
        } else if self.needs_snapshot {
            FollowerState::NeedsSnapshot
        } else if self.in_step {
            FollowerState::InStep
        } else if matches!(raft.peer_progress(self.member), Some((_, true))) {
            FollowerState::CatchingUp
        } else {
            FollowerState::Probing
        };
        if std::mem::replace(&mut self.logged_state, state) == state {
            return;
        }

        let what = match state {
            FollowerState::Probing => "searching for where a follower's log matches",
            FollowerState::CatchingUp => "a follower is catching up",
            FollowerState::NeedsSnapshot => "a follower needs a snapshot",
            FollowerState::InStep => "a follower is in step",
            FollowerState::Silent => "a follower is silent",
        };
        tracing::debug!(
            node = %config.me.node(),
            follower = %self.member.node(),
            matched = self.matched,
            last = raft.log().last(),
            "{what}"
        );
    }

    pub(super) fn check(&self, last: LogIndex) -> Result<(), String> {
        invariant!(
            self.matched.max(self.sent) <= last,
            "the log ends at {last}, but a follower has more: {self:?}"
        );
        let is_forgotten = self.in_step && self.sent > self.matched && !self.timer.is_running();
        invariant!(
            !is_forgotten,
            "no retransmission timer is running for the entries in flight to {self:?}"
        );
        Ok(())
    }
}

impl FollowerProgress {
    /// Records an acknowledgement before Raft counts it.
    pub(super) fn record_ack(
        &mut self,
        now: Instant,
        elected_at: Instant,
        ack: &AppendAck,
        config: &NodeConfig,
    ) {
        let was_silent = now.since(self.heard.unwrap_or(elected_at)) > self.silence_max(config);
        // Only `record_exit` puts this in the future.
        let had_exited = self.present_since > now;
        if was_silent || had_exited {
            self.present_since = now;
            // The path may have changed, so the congestion window no longer applies.
            if !self.in_step {
                self.fall_out_of_step();
                self.catch_up = CatchUp::new();
            }
        }

        self.heard = Some(now);
        if let Some(is_deaf) = self.reach.record_ack(ack) {
            log_multicast_change(config.me.node(), self.member.node(), is_deaf);
        }
        self.reported.update(now, ack);
    }

    /// Call this after Raft has counted `ack`. Returns whether the follower is in step.
    pub(super) fn follow_up_on_ack(
        &mut self,
        ack: &AppendAck,
        floor: &SnapshotFloor,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        let Some((matched, is_replicating)) = raft.peer_progress(self.member) else {
            return false;
        };
        self.advance_match_index(cx.now, matched, ack.arrived);

        let next = raft.next_index(self.member);
        // A follower with an empty log needs a snapshot unless it can replay everything.
        let first_sendable = if next == Some(1) {
            floor.min_snapshot_index(raft, None) + 1
        } else {
            raft.log().oldest()
        };

        let is_next_compacted = next.is_some_and(|next| next < first_sendable);
        let already_needed_snapshot = self.needs_snapshot;
        // A low match index alone proves nothing. A new leader starts with 0 for every follower,
        // until a probe succeeds.
        self.needs_snapshot =
            matched + 1 < first_sendable && (is_next_compacted || already_needed_snapshot);

        // Notify the follower when it first falls behind, and then once per heartbeat.
        let must_send_behind = self.needs_snapshot && (ack.heartbeat || !already_needed_snapshot);

        // A restarted follower can't commit until an Append, even an empty one, shows that its log
        // matches. Wait for a second low acknowledgement, as the first may just have been
        // reordered.
        let has_regressed =
            is_replicating && ack.heartbeat && ack.reject.is_none() && ack.matched < matched;
        let needs_append =
            has_regressed && self.last_ack_regressed && matched + 1 >= first_sendable;
        self.last_ack_regressed = has_regressed;

        if !is_replicating {
            self.fall_out_of_step();
        } else if let Some(gap) = ack.reject {
            self.repair_gap(gap, config, cx);
        }
        if must_send_behind {
            self.send_behind(floor, cx);
        }
        if needs_append {
            self.send(empty_append_after(matched, raft), cx);
        }

        self.in_step
    }

    /// Records that the follower has acknowledged up to `matched` and received an Append ending at
    /// `arrived`.
    pub(super) fn advance_match_index(
        &mut self,
        now: Instant,
        matched: LogIndex,
        arrived: LogIndex,
    ) {
        self.timer.end_sample(now, matched);
        let has_window_advanced = self.catch_up.record_ack(now, matched, arrived);
        if has_window_advanced || matched > self.matched {
            self.matched = self.matched.max(matched);
            if self.matched < self.sent {
                self.restart_timer(now);
            }

            // The follower was never away; queueing just delayed its acknowledgements. Don't fill
            // the link with bodies that it already has.
            if !self.in_step && self.catch_up.is_overtaken() {
                self.present_since = Instant::ZERO;
            }
        }

        if self.matched >= self.sent {
            self.timer.stop();
        }
    }

    /// Returns whether `matched` is new.
    pub(super) fn record_aggregated_progress(
        &mut self,
        matched: LogIndex,
        applied: LogIndex,
    ) -> bool {
        self.reported.raise_applied(applied);
        matched > self.matched
    }

    pub(super) fn record_exit(&mut self) {
        self.heard = None;
        self.present_since = Instant::FAR_FUTURE;
        self.fall_out_of_step();
    }

    pub(super) fn hold(&mut self, index: LogIndex) {
        self.hold = Some(index);
    }
}

impl FollowerProgress {
    pub(super) fn record_sent(&mut self, now: Instant, last: LogIndex) {
        self.sent = self.sent.max(last);
        self.timer.begin_sample(now, last);
        if !self.timer.is_running() {
            self.restart_timer(now);
        }
    }

    /// Takes the follower out of step if it is silent or too far behind `last`.
    pub(super) fn fall_out_if_lagging(
        &mut self,
        now: Instant,
        last: LogIndex,
        config: &NodeConfig,
    ) {
        if !self.in_step {
            return;
        }

        let is_silent = !self.was_heard_within(now, config.timing.fresh);
        if is_silent || last - self.matched > config.limits.in_step_entries_max {
            match self.catch_up.last_unacknowledged() {
                // The end of the last catch-up may still be on its way, so continue after it.
                Some(sent) => {
                    self.in_step = false;
                    self.sent = sent;
                }
                None => self.fall_out_of_step(),
            }
        }
    }

    pub(super) fn expire_timer(&mut self, now: Instant) {
        self.timer.expire(now);
    }

    /// Handles the timer if it has expired, and returns any entries to retransmit.
    pub(super) fn take_overdue(
        &mut self,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) -> Option<EntryRange> {
        let now = cx.now;
        if self.timer.due().is_none_or(|at| now < at) {
            return None;
        }

        // Timeouts retransmit only from memory. Older entries are left to catch-up.
        let log = cx.raft.log();
        let needs_wal = self.in_step && log.is_only_in_wal(self.matched + 1);
        let is_silent = !self.was_heard_within(now, self.silence_max(config));
        if is_silent || self.matched + 1 < log.oldest() || needs_wal {
            // Catch-up resumes once a silent follower is heard again.
            self.fall_out_of_step();
            return None;
        }

        cx.counters().appends_retransmitted += 1;
        self.timer.back_off(now, self.retransmit_timeout());
        // The Appends may be queued on a slow link rather than lost, and copies would only lengthen
        // that queue.
        if self.catch_up.has_unacknowledged() {
            self.ask_for_arrival_report(config, cx);
            return None;
        }

        let end = self
            .sent
            .min(self.matched + config.limits.catch_up_entries_max);
        Some(EntryRange {
            range: self.matched + 1..=end,
            bytes_max: flow::INITIAL_WINDOW,
        })
    }

    /// Sends an empty Append after those of a catch-up that has timed out. It makes the follower
    /// report any gaps, and fetch again the bodies that it has abandoned.
    fn ask_for_arrival_report(&mut self, config: &NodeConfig, cx: &mut Context<'_>) {
        // A follower with a full log reports no arrivals, but may accept the very next entries.
        let is_next_in_flight = self
            .catch_up
            .in_flight_after()
            .is_some_and(|prev| prev <= self.matched);
        if is_next_in_flight && self.was_heard_within(cx.now, config.timing.fresh) {
            let next = EntryRange {
                range: self.matched + 1..=self.sent,
                bytes_max: SINGLE_APPEND,
            };
            self.retransmit(next, config, cx);
        }

        let last = self.catch_up.handle_timeout(cx.now).unwrap_or(self.sent);
        self.send(empty_append_after(last, cx.raft), cx);
    }

    /// Switches the follower to catch-up, starting from its last acknowledged entry because later
    /// ones may have been lost.
    fn fall_out_of_step(&mut self) {
        self.in_step = false;
        self.sent = self.matched;
        self.timer.stop();
        self.timer.discard_sample();
        self.catch_up.rewind_to(self.matched);
    }

    fn retransmit_timeout(&self) -> Duration {
        let timeout = self.timer.round_trip().timeout();
        if self.catch_up.has_unacknowledged() {
            timeout.max(self.catch_up.round_trip() * 5 / 4)
        } else {
            timeout
        }
    }

    fn restart_timer(&mut self, now: Instant) {
        let timeout_min = if self.in_step {
            Duration::ZERO
        } else {
            self.catch_up.timeout()
        };
        self.timer
            .start(now, self.retransmit_timeout().max(timeout_min));
    }
}

impl FollowerProgress {
    pub(super) fn schedule_probe(&mut self, prev: LogIndex) {
        self.probe_due = Some(prev);
    }

    /// Sends the scheduled probe, if any, with as many entries as fit in one datagram.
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
        // Every follower accepts a probe at index 0, and this one would then replay the whole log
        // although it has to start from a snapshot.
        if prev == 0 && floor.min_snapshot_index(raft, None) > 0 {
            guard!("probe-before-needed-snapshot");
            return;
        }

        let entries = EntryRange {
            range: prev + 1..=raft.log().last(),
            bytes_max: SINGLE_APPEND,
        };
        let budget = entries_budget(config, cx.out);
        let appends = entries.into_appends(
            budget,
            |_, record| is_body_always_retransmitted(record, config),
            raft,
        );
        let append = appends
            .into_iter()
            .next()
            .unwrap_or_else(|| empty_append_after(prev, raft));

        self.timer.discard_sample();
        self.sent = append.last();
        self.send(append, cx);
    }

    /// Sends a lagging but responsive follower as many entries as its window allows.
    pub(super) fn catch_up(&mut self, config: &NodeConfig, cx: &mut Context<'_>) {
        let now = cx.now;
        if self.in_step || !self.was_heard_within(now, config.timing.fresh) {
            return;
        }
        // Wait until Raft has found where the logs match.
        let Some((matched, true)) = cx.raft.peer_progress(self.member) else {
            return;
        };

        let log = cx.raft.log();
        self.needs_snapshot = matched + 1 < log.oldest();
        if self.needs_snapshot {
            return;
        }

        if !self.timer.is_running() {
            // No timer covers the entries in a probe, so they don't count as sent.
            self.fall_out_of_step();
        }
        self.sent = self.sent.max(matched);

        let last = log.last();
        let limits = &config.limits;
        let range = self.sent + 1..=last.min(matched + limits.catch_up_entries_max);
        let entries = EntryRange {
            range,
            bytes_max: self
                .catch_up
                .available_bytes(limits.pending_appends.bytes_max),
        };
        let appends = self.build_appends(entries, config, cx);

        let last_to_send = appends.last().map(Append::last);
        // A follower in step is chosen as a replier, so clients would wait for the bodies that it's
        // still fetching. It also gets retransmissions only from memory.
        let is_nearly_caught_up = last - matched <= limits.in_step_entries_max
            && !self.is_fetching_bodies()
            && !log.is_only_in_wal(matched + 1);
        if last_to_send.unwrap_or(self.sent) == last && is_nearly_caught_up {
            self.in_step = true;
            self.hold = None;
        }

        if let Some(last_to_send) = last_to_send {
            self.record_sent(now, last_to_send);
        }
        for append in appends {
            self.catch_up
                .record_sent(now, &append, append.is_catch_up(config.mode.is_spread()));
            self.send(append, cx);
        }
    }

    pub(super) fn retransmit(
        &mut self,
        entries: EntryRange,
        config: &NodeConfig,
        cx: &mut Context<'_>,
    ) {
        for append in self.build_appends(entries, config, cx) {
            self.send(append, cx);
        }
    }

    /// Tells the follower that the entries it needs have been compacted.
    pub(super) fn send_behind(&mut self, floor: &SnapshotFloor, cx: &mut Context<'_>) {
        // A transfer can take a long time. Its snapshot stays useful as long as the WAL continues
        // from it.
        let retained_after = self
            .hold
            .filter(|index| index + 1 >= cx.raft.log().oldest());
        let min_index = floor.min_snapshot_index(cx.raft, retained_after);
        // Don't lower the hold to entries that are only in memory. Once they are evicted, the hold
        // would look lost, and we would reject the snapshot that the follower is receiving.
        self.hold(min_index.max(retained_after.unwrap_or(0)));

        cx.counters().snapshots_offered += 1;
        cx.send(
            self.member.node(),
            &Message::Behind(Behind { min: min_index }),
        );
    }

    pub(super) fn send(&self, append: Append, cx: &mut Context<'_>) {
        cx.counters().appends_unicast += 1;
        cx.send(self.member.node(), &Message::Append(append));
    }

    /// Retransmits a reported gap. If it exceeds the congestion window, restarts catch-up from the
    /// last acknowledged entry instead.
    fn repair_gap(&mut self, gap: Reject, config: &NodeConfig, cx: &mut Context<'_>) {
        let now = cx.now;
        let log = cx.raft.log();
        // The follower's entry at the hint may come from a deposed leader, and then we can rely
        // only on what it has acknowledged.
        let hint = if log.term_at(gap.hint) == Some(gap.hint_term) {
            gap.hint
        } else {
            0
        };
        let prev = hint.max(self.matched);
        self.catch_up.record_gap(gap.index);

        // A follower that is catching up also receives the shared Appends, and reports everything
        // before them as a gap, even entries that are in flight or unsent.
        let gap_end = gap
            .index
            .min(self.catch_up.in_flight_after().unwrap_or(self.sent));

        // A failed lookup starts reading the entry from the WAL, in time for the next report.
        let is_awaiting_wal = || prev + 1 >= log.oldest() && log.read(prev + 1).is_none();
        if prev >= gap_end || is_awaiting_wal() {
            return;
        }

        let timeout = self.retransmit_timeout();
        let Some(repaired_up_to) = self.catch_up.begin_repair(now, prev, gap_end, timeout) else {
            return;
        };
        let range = repaired_up_to + 1..=gap_end.min(prev + config.limits.catch_up_entries_max);
        let entries = EntryRange {
            range,
            bytes_max: self.catch_up.window_bytes(),
        };
        let appends = self.build_appends(entries, config, cx);

        // The window doesn't limit shared Appends, so their loss shouldn't shrink it.
        if !self.in_step {
            for append in &appends {
                self.catch_up.record_loss(now, append);
            }
        }

        let covers_gap =
            prev + 1 >= log.oldest() && appends.last().map(Append::last) == Some(gap_end);
        if !covers_gap {
            self.catch_up.record_restart(now);
            self.fall_out_of_step();
            return;
        }

        self.timer.record_retransmission();
        if repaired_up_to == self.matched {
            self.restart_timer(now);
        }
        for append in appends {
            self.send(append, cx);
        }
    }

    /// Builds unicast Appends, inlining the small bodies that the follower has probably missed to
    /// save it a round trip.
    ///
    /// Large bodies are left for the follower to fetch, because only it knows which ones it needs,
    /// and the link may already be congested.
    fn build_appends(
        &mut self,
        entries: EntryRange,
        config: &NodeConfig,
        cx: &Context<'_>,
    ) -> Vec<Append> {
        let now = cx.now;
        let raft = cx.raft;
        let kept_for = config.body_retention();

        let has_inline_body = |index, record: &LogRecord| {
            let is_only_in_wal = raft.log().is_only_in_wal(index);
            let is_missed = is_only_in_wal
                || record.arrived_at < self.present_since
                || now.since(record.arrived_at) >= kept_for;
            if record.body.len() > PIECE_LEN {
                if is_missed {
                    self.highest_to_fetch = self.highest_to_fetch.max(index);
                }
                return false;
            }

            // The follower's own copy may expire while it fetches earlier bodies.
            let may_expire = self.is_fetching_bodies();
            let is_small = !self.in_step && record.body.len() <= ALWAYS_INLINE_BODY_MAX;

            // Other nodes may have dropped the entries retained for a snapshot transfer, so the
            // follower couldn't fetch those bodies from them.
            is_body_always_retransmitted(record, config)
                || self.hold.is_some()
                || is_missed
                || may_expire
                || is_small
        };

        entries.into_appends(entries_budget(config, cx.out), has_inline_body, raft)
    }
}

fn log_multicast_change(me: NodeId, member: NodeId, is_deaf: bool) {
    if is_deaf {
        tracing::warn!(
            node = %me,
            %member,
            "multicast from this node does not reach a member, falling back to unicast; check \
             `interface`, firewalls and switches (IGMP snooping)"
        );
    } else {
        tracing::info!(node = %me, %member, "multicast reaches a member again");
    }
}
