//! Sends the leader's log to its followers, and follows their acknowledgements (protocol.md §5.4 to
//! §5.6, §7.2).
//!
//! A follower is *in step* while it has been sent every entry of the log. All followers in step
//! receive new entries by one shared Append. Any other follower is brought into step by unicast:
//! Raft first finds the last entry that both logs share, then entries follow as fast as the window
//! of [`CatchUp`] allows. A follower reports the gaps in what it receives, and gets only those again.
//! Entries that only the journal has are sent when the node has read them back.

mod catch_up;
mod reach;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::Extensions;
use r2p2::{Digest, Instant};

use self::catch_up::CatchUp;
use self::reach::Reach;
use super::aggregation::Aggregation;
use super::upgrade::Offer;
use crate::config::{Mode, NodeConfig, Timing};
use crate::consensus::Consensus;
use crate::flow::{self, RoundTrip};
use crate::id::{LogIndex, MemberId, NodeId};
use crate::log::LogRecord;
use crate::log::entry::ENTRY_LEN;
use crate::message::{
    APPEND_LEN, Append, AppendAck, AppendEntries, AppendEntry, Behind, CommitNotice, ENVELOPE_LEN, Heartbeat, Message,
    PIECE_LEN, READ_INDEX_LEN, ReadIndex, Reject,
};
use crate::node::context::Context;
use crate::node::output::status::PeerStatus;
use crate::node::output::{Destination, Outbox};
use crate::node::replica::Replica;
use crate::node::roles::clocks::Reading;
use crate::node::roles::election::Election;

/// Maximum length in bytes of a body that always travels with its entry to a follower that is
/// catching up. Fetching such a short body would cost about as much as sending it.
const SHORT_BODY_MAX: usize = 128;

/// The followers of a leader, and what each of them has been sent.
#[derive(Debug)]
pub(crate) struct Replicator {
    config: Arc<NodeConfig>,
    /// Time of the election.
    elected: Instant,
    /// When the last follower was added, or the time of the election if none was added since.
    changed_at: Instant,
    followers: Vec<Progress>,
    /// First index that has not been sent in the shared Append, which goes to all followers that
    /// are in step (caught up).
    next: LogIndex,
    /// Highest index that this node has executed.
    applied: LogIndex,
    /// Whether the replicated service has panicked on this node. After a panic the node takes no
    /// snapshots.
    is_halted: bool,
    /// Highest commit index announced to the followers that are in step (caught up).
    commit_told: LogIndex,
    /// Highest persisted index of this leader announced to the followers that are in step (caught
    /// up).
    persisted_told: LogIndex,
    /// Whether the leader sends a heartbeat after the current batch of inputs.
    heartbeat_due: bool,
    /// The commit index in the last heartbeat, if all followers had to answer that heartbeat;
    /// `None` if replies were optional.
    answered_at_commit: Option<LogIndex>,
    /// When this leader last noted that it had heard a quorum.
    quorum_at: Instant,
    /// Whether this leader has not heard a quorum for too long, so that it must not keep followers
    /// from electing another leader.
    is_cut_off: bool,
}

/// Queries about the followers.
impl Replicator {
    /// The progress of a follower; `None` if it is no member.
    pub(crate) fn follower(&self, member: MemberId) -> Option<&Progress> {
        self.followers.iter().find(|follower| follower.member == member)
    }

    /// Members that have acknowledged anything in this term within the time `within`.
    pub(crate) fn acknowledging(&self, now: Instant, within: Duration) -> impl Iterator<Item = MemberId> {
        self.followers.iter().filter(move |follower| follower.is_fresh(now, within)).map(|follower| follower.member)
    }

    /// Whether a quorum, this leader included, was heard within the time `within`. Followers that
    /// have not acknowledged anything yet count as heard at the election, because a majority has
    /// voted then.
    pub(crate) fn heard_quorum(&self, now: Instant, within: Duration, raft: &Consensus) -> bool {
        let is_heard = |follower: &Progress| now.since(follower.heard.unwrap_or(self.elected)) <= within;
        raft.membership().is_quorum(|id| id == self.config.me || self.follower(id).is_some_and(is_heard))
    }

    /// Whether the process of a follower may still be running: it was heard within an election
    /// timeout, or this leader has not known it for long enough to tell.
    pub(crate) fn may_run(&self, now: Instant, member: MemberId) -> bool {
        let heard = self.follower(member).and_then(Progress::heard).unwrap_or(self.changed_at);
        now.since(heard) <= self.config.timing.election_min()
    }

    /// Iterates over the followers, each with the service version and data format that its binary
    /// supports. The value is `None` for a follower that has reported none within an election
    /// timeout, because it may restart with another binary.
    pub(super) fn programs(&self, now: Instant) -> impl Iterator<Item = (NodeId, Option<Offer>)> + Clone {
        let within = self.config.timing.election_min();
        self.followers.iter().map(move |follower| {
            let is_fresh = follower.is_fresh(now, within);
            (follower.member.node(), follower.program.filter(|_| !guard!("offer-of-silent-member", !is_fresh)))
        })
    }

    /// Returns whether the follower `member` has caught up with the log index `last`. It must have
    /// been heard from recently, and be at most one batch of entries behind. It must also be
    /// receiving the Appends shared by all followers, rather than separate ones for catching up.
    pub(crate) fn has_caught_up(&self, now: Instant, member: MemberId, last: LogIndex) -> bool {
        let follower = self.keeping_up(now).find(|follower| follower.member == member);
        follower.is_some_and(|follower| follower.matched + self.config.limits.batch_entries_max as u64 >= last)
    }

    /// Returns the best target for a leader transfer: the follower with the longest log among those
    /// that keep up and may lead.
    pub(crate) fn successor(&self, now: Instant, raft: &Consensus) -> Option<MemberId> {
        self.able_to_lead(now, raft).max_by_key(|follower| follower.matched).map(|follower| follower.member)
    }

    /// Among the followers that keep up and may lead, returns the one with the highest applied
    /// index, and that index.
    pub(crate) fn most_applied(&self, now: Instant, raft: &Consensus) -> Option<(MemberId, LogIndex)> {
        let best = self.able_to_lead(now, raft).max_by_key(|follower| follower.applied);
        best.map(|follower| (follower.member, follower.applied))
    }

    /// Whether the follower `node` can be chosen to answer the client of the log entry after
    /// `last`. It must keep up, and have fewer than `window_entries_max` entries to apply (§5.3).
    pub(crate) fn can_reply(&self, now: Instant, node: NodeId, last: LogIndex) -> bool {
        self.followers.iter().any(|follower| {
            follower.member.node() == node
                && (follower.keeps_up(now, self.config.timing.fresh) || mutated!(SilentReplierChosen))
                && last.saturating_sub(follower.applied) < self.config.limits.window_entries_max as u64
        })
    }

    /// Returns the node whose reply would reach the client first in an idle group (§5.3). `before`
    /// is the previous choice, which is slightly favoured. `service_wait` is how long entries wait
    /// for execution on this leader, which would delay its own reply.
    ///
    /// With three voters, a follower can commit an entry as soon as the Append arrives, half a
    /// round trip before the leader. With durable nodes the leader is always chosen, because a
    /// follower would first have to learn that the leader has persisted the entry.
    pub(super) fn first_to_answer(
        &self,
        now: Instant,
        before: NodeId,
        service_wait: Duration,
        raft: &Consensus,
    ) -> NodeId {
        let me = self.config.me.node();
        if !self.config.mode.is_spread() || self.config.durable || !raft.membership().has_three_voters() {
            return me;
        }
        let voters = self.keeping_up(now).filter(|follower| raft.membership().may_lead(follower.member));
        let measured = voters.filter_map(|follower| Some((follower, follower.round_trip.smoothed()?)));
        let own = measured.clone().map(|(_, round_trip)| round_trip + service_wait).min();
        let others =
            measured.map(|(follower, round_trip)| (follower.member.node(), round_trip / 2 + follower.service_wait));
        // Each change would wake a node whose path for replies is cold.
        let favoured = |(node, delay): &(NodeId, Duration)| if *node == before { *delay * 7 / 8 } else { *delay };
        own.map(|delay| (me, delay)).into_iter().chain(others).min_by_key(favoured).map_or(me, |(node, _)| node)
    }

    /// Returns the index after which the leader must keep its log, so that followers that are
    /// receiving a snapshot can catch up afterwards. `None` if no follower needs that. Only
    /// followers that were heard within an election timeout count.
    pub(crate) fn held(&self, now: Instant) -> Option<LogIndex> {
        let heard = self.followers.iter().filter(|follower| follower.is_fresh(now, self.config.timing.election_min()));
        heard.filter_map(|follower| follower.hold).min()
    }

    /// Number of followers that are in step: the leader has sent them its whole log, and sends new
    /// entries to all of them in one Append.
    pub(crate) fn in_step(&self) -> usize {
        self.followers.iter().filter(|follower| follower.in_step).count()
    }

    /// Whether multicast has persistently failed to reach a follower.
    pub(crate) fn has_deaf_follower(&self) -> bool {
        self.followers.iter().any(|follower| follower.reach.is_deaf())
    }

    /// Earliest time at which unacknowledged entries are retransmitted.
    pub(crate) fn next_retransmission(&self) -> Option<Instant> {
        self.followers.iter().filter_map(|follower| follower.retransmit_at).min()
    }

    /// The followers that have answered recently and are up to date, so that they receive the one
    /// Append that the leader sends to all.
    fn keeping_up(&self, now: Instant) -> impl Iterator<Item = &Progress> + Clone {
        self.followers.iter().filter(move |follower| follower.keeps_up(now, self.config.timing.fresh))
    }

    /// The possible targets of a leader transfer: the followers that keep up and may lead.
    fn able_to_lead(&self, now: Instant, raft: &Consensus) -> impl Iterator<Item = &Progress> {
        self.keeping_up(now).filter(|follower| raft.membership().may_lead(follower.member))
    }
}

/// Methods that update the leader's set of followers, and process the followers' acknowledgements.
impl Replicator {
    /// Creates the replication state of a newly elected leader, whose followers are `members`.
    /// `last` is the index of the leader's last log entry, which is the first entry of its term.
    /// The leader has executed the log up to `applied`.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        members: &[MemberId],
        last: LogIndex,
        applied: LogIndex,
    ) -> Self {
        // Raft's own first Appends were dropped, because they came before this state existed. So
        // each follower is probed just before the new entry.
        let probed =
            |member: &MemberId| Progress { probe_due: Some(last - 1), ..Progress::new(*member, &config.timing) };
        Self {
            config: Arc::clone(config),
            elected: now,
            changed_at: now,
            followers: members.iter().map(probed).collect(),
            next: last + 1,
            applied,
            is_halted: false,
            commit_told: 0,
            persisted_told: 0,
            heartbeat_due: true,
            answered_at_commit: None,
            quorum_at: now,
            is_cut_off: false,
        }
    }

    /// Adopts a changed membership: `members` are the followers from now on.
    pub(crate) fn set_members(&mut self, now: Instant, members: &[MemberId]) {
        self.followers.retain(|follower| members.contains(&follower.member));
        for member in members {
            if self.followers.iter().all(|follower| follower.member != *member) {
                self.followers.push(Progress::new(*member, &self.config.timing));
                self.changed_at = now;
            }
        }
    }

    /// Notes that this node has executed the entries up to `index`.
    pub(crate) fn handle_applied(&mut self, index: LogIndex) {
        self.applied = index;
    }

    /// Notes whether the service has panicked on this node.
    pub(crate) fn set_halted(&mut self, is_halted: bool) {
        self.is_halted = is_halted;
    }

    /// Records that the process of a follower has ended. Until that member is heard again, nothing
    /// is retransmitted to it, and it is not chosen to reply to clients.
    pub(crate) fn note_exit(&mut self, member: MemberId) {
        if let Some(follower) = self.follower_mut(member) {
            (follower.heard, follower.answered, follower.present_since) = (None, None, Instant::FAR_FUTURE);
            follower.fall_out_of_step();
        }
    }

    /// Updates the count of how long this leader has gone without hearing from a quorum. Called at
    /// every tick of Raft's clock.
    pub(crate) fn count_silence(&mut self, now: Instant, election: &mut Election, replica: &mut Replica) {
        let is_heard = |id| self.follower(id).and_then(|follower| follower.heard).is_some_and(|at| at > self.quorum_at);
        let has_acknowledged = |id| id == self.config.me || is_heard(id);
        let has_heard_quorum = replica.raft().membership().is_quorum(has_acknowledged);
        self.is_cut_off = election.is_quorum_silent(has_acknowledged, replica);
        if has_heard_quorum {
            self.quorum_at = now;
        }
    }

    /// Records the applied index, wall-clock reading and service version that the follower `from`
    /// reports in `ack`. `time` is the arrival time on the clock with which the leader timestamps
    /// log entries. Returns the acknowledgement to pass to Raft, or `None` if `from` is not a
    /// follower.
    pub(crate) fn note_ack(
        &mut self,
        now: Instant,
        time: Instant,
        from: MemberId,
        ack: &AppendAck,
        raft: &Consensus,
    ) -> Option<AppendAck> {
        let (me, elected, fresh) = (self.config.me.node(), self.elected, self.config.timing.fresh);
        let follower = self.follower_mut(from)?;
        // On a narrow link one long Append delays the heartbeats, and so their replies.
        let is_receiving = !follower.in_step && follower.catch_up.flying_after().is_some();
        let silence_max = if is_receiving { fresh.max(follower.catch_up.timeout()) } else { fresh };
        if now.since(follower.heard.unwrap_or(elected)) > silence_max || follower.present_since > now {
            follower.present_since = now;
            // The window was made for a path that may have changed.
            if !follower.in_step {
                follower.fall_out_of_step();
                follower.catch_up = CatchUp::new();
            }
        }
        follower.heard = Some(now);
        // A client's direct read makes a follower ask for a read index, even if it does not hear this
        // leader. Failure that this prevents: it is chosen to answer an entry that never reaches it.
        // Nor does a higher `matched` count: it may be old news, whose first acknowledgement was lost.
        if ack.read_question == 0 || ack.heartbeat || ack.arrived > 0 {
            follower.answered = Some(now);
        }
        if ack.clock > 0 && (ack.heartbeat || follower.clock.is_none()) {
            follower.clock = Some(Reading::new(ack.clock, time));
        }
        if ack.heartbeat {
            follower.service_wait = Duration::from_micros(ack.service_wait_us.into());
            follower.disk_size = ack.disk_size;
        }
        let is_deaf = follower.reach.acknowledged(ack);
        if is_deaf == Some(false) {
            tracing::info!(node = %me, member = %from.node(), "multicast reaches a member again");
        } else if is_deaf == Some(true) {
            tracing::warn!(
                node = %me,
                member = %from.node(),
                "multicast of this node does not reach a member, which gets copies instead; check `interface`, \
                 firewalls and switches (IGMP snooping)"
            );
        }
        // The applied index may go back: a restarted node executes its log again, and is not a good
        // replier meanwhile.
        follower.applied = ack.applied;
        if ack.version > 0 {
            follower.program = Some(Offer { version: ack.version, format: ack.format, fingerprint: ack.fingerprint });
        }
        // Once a follower's log is known to match up to some index, a rejection only means that
        // entries behind that index are missing. The leader retransmits them from there. If Raft
        // saw the rejection, it would probe again, with one datagram per round trip.
        let is_replicating = raft.peer(from).is_some_and(|(_, replicating)| replicating);
        let is_gap = is_replicating && ack.reject.is_some();
        Some(AppendAck { reject: ack.reject.filter(|_| !is_gap), ..*ack })
    }

    /// Updates the leader's record of the follower `from`, after Raft has counted `ack`. Where
    /// necessary, tells the follower that it needs a snapshot, or that its log matches the
    /// leader's. Repairs a gap that the follower has reported in its log. Returns whether the
    /// follower is in step, that is, receives the shared Appends.
    pub(crate) fn follow_up_on_ack(&mut self, from: MemberId, ack: &AppendAck, cx: &mut Context<'_>) -> bool {
        let raft = cx.raft;
        let Some((matched, is_replicating)) = raft.peer(from) else { return false };
        let next = raft.next(from);
        let first = if next == Some(1) { self.snapshot_min(raft, None) + 1 } else { raft.log().oldest() };
        // The log no longer has the entries that the follower needs next, or that the next probe
        // would need.
        let is_out_of_reach = next.is_some_and(|next| next < first);
        let Some(follower) = self.follower_mut(from) else { return false };
        follower.acknowledged(cx.now, matched, ack.arrived);
        let needed_snapshot = follower.needs_snapshot;
        follower.needs_snapshot = matched + 1 < first && (is_out_of_reach || needed_snapshot);
        // The follower is told when it falls behind the log, and then once per heartbeat.
        let tells_behind = follower.needs_snapshot && (ack.heartbeat || !needed_snapshot);
        // A restarted follower has the entries that it acknowledged, but it may commit them only
        // after it has heard in this term that its log matches. Without new entries only an empty
        // Append tells it. A single low acknowledgement is ignored, since it may have been
        // overtaken by a later one.
        let is_less = is_replicating && ack.heartbeat && ack.reject.is_none() && ack.matched < matched;
        let needs_append = is_less && follower.acknowledged_less && matched + 1 >= first;
        follower.acknowledged_less = is_less;
        if !is_replicating {
            follower.fall_out_of_step();
        } else if let Some(gap) = ack.reject {
            self.repair(from, gap, cx);
        }
        if tells_behind {
            self.send_behind(from, cx);
        }
        if needs_append {
            send_append_to(from.node(), append_after(matched, raft), cx);
        }
        self.follower(from).is_some_and(|follower| follower.in_step)
    }

    /// Records the `applied` index of the follower `from`, as relayed by the aggregator (the
    /// process that merges acknowledgements). Returns whether `matched` exceeds the follower's
    /// known match index, so that Raft must count it. Returns `None` if `from` is not a follower.
    /// The relayed indices may be old, so they do not show that the follower is alive.
    pub(crate) fn note_figures(&mut self, from: MemberId, matched: LogIndex, applied: LogIndex) -> Option<bool> {
        let follower = self.follower_mut(from)?;
        follower.applied = follower.applied.max(applied);
        Some(matched > follower.matched)
    }

    /// Updates the progress of the follower `from` to the match index that Raft has recorded for
    /// it.
    pub(crate) fn follow_raft(&mut self, now: Instant, from: MemberId, raft: &Consensus) {
        if let Some(((matched, _), follower)) = raft.peer(from).zip(self.follower_mut(from)) {
            follower.acknowledged(now, matched, 0);
        }
    }

    /// Keeps the log after `index` for a follower that is receiving the snapshot at that index.
    pub(crate) fn hold(&mut self, member: MemberId, index: LogIndex) {
        if let Some(follower) = self.follower_mut(member) {
            follower.hold = Some(index);
        }
    }

    /// Tells a follower that the log no longer has the entries that it needs.
    pub(crate) fn send_behind(&mut self, to: MemberId, cx: &mut Context<'_>) {
        // A transfer may last long. Its snapshot stays useful while the journal continues it.
        let held =
            self.follower(to).and_then(|follower| follower.hold).filter(|held| held + 1 >= cx.raft.log().oldest());
        let min = self.snapshot_min(cx.raft, held);
        self.hold(to, min);
        cx.counters().snapshots_offered += 1;
        cx.send(to.node(), &Message::Behind(Behind { min }));
    }

    /// Returns the lowest log index that a snapshot must cover for a follower to catch up from it.
    /// 0 means that even a follower with an empty log needs no snapshot. The leader retains the
    /// entries after `held` for this follower.
    ///
    /// The snapshot must also include the last upgrade of the service, because the follower's
    /// program may no longer support the previous version. This applies only if this node has
    /// executed the upgrade and the service has not panicked. After a failed upgrade or a panic, no
    /// node could take such a snapshot.
    fn snapshot_min(&self, raft: &Consensus, held: Option<LogIndex>) -> LogIndex {
        let log = raft.log();
        let changed = if self.is_halted { 0 } else { log.settings_at(self.applied).version_since };
        changed.max(held.unwrap_or(LogIndex::MAX).min(log.first() - 1))
    }

    fn follower_mut(&mut self, member: MemberId) -> Option<&mut Progress> {
        self.followers.iter_mut().find(|follower| follower.member == member)
    }

    /// Checks the invariants of the leader's replication state. The tracked followers must be
    /// exactly `members`. No follower's sent or acknowledged index may exceed the leader's last log
    /// index.
    pub(crate) fn check(&self, members: &[MemberId], raft: &Consensus) -> Result<(), String> {
        let are_members =
            self.followers.len() == members.len() && members.iter().all(|id| self.follower(*id).is_some());
        invariant!(are_members, "the followers are not the members {members:?}");
        let last = raft.log().last();
        invariant!(self.next <= last + 1, "entry {} is next, but the log ends at {last}", self.next);
        invariant!(self.commit_told <= raft.commit(), "the followers were told that {} is committed", self.commit_told);
        let beyond = self.followers.iter().find(|follower| follower.matched.max(follower.sent) > last);
        invariant!(beyond.is_none(), "the log ends at {last}, but a follower has more: {beyond:?}");
        let mut in_step = self.followers.iter().filter(|follower| follower.in_step);
        let forgotten = in_step.find(|follower| follower.sent > follower.matched && follower.retransmit_at.is_none());
        invariant!(forgotten.is_none(), "no timer watches the entries in flight to {forgotten:?}");
        Ok(())
    }
}

/// Methods that send Appends and heartbeats to the followers.
impl Replicator {
    /// Makes the leader send a heartbeat after it has handled the current batch of inputs.
    pub(crate) fn owe_heartbeat(&mut self) {
        self.heartbeat_due = true;
    }

    /// Makes a probe due with the next batch: an Append that shows whether the log of a follower
    /// matches at `prev`.
    pub(crate) fn owe_probe(&mut self, to: MemberId, prev: LogIndex) {
        if let Some(follower) = self.follower_mut(to) {
            follower.probe_due = Some(prev);
        }
    }

    /// Sends the followers any new entries, the commit index, and a heartbeat if one is due. The
    /// heartbeat carries `time`, the leader's timestamp for log entries. Followers that are caught
    /// up share one Append. Each other follower gets as many entries as its send window allows.
    ///
    /// The shared Append that contains the last entry also carries the `answers` to read index
    /// requests.
    ///
    /// A separate message with the commit index is sent only if `is_awaited(told, commit)` returns
    /// true. That means that a node waits for entries between the last announced commit index and
    /// the current one.
    pub(crate) fn replicate(
        &mut self,
        time: Instant,
        answers: Vec<ReadIndex>,
        is_awaited: impl FnOnce(LogIndex, LogIndex) -> bool,
        aggregation: &mut Aggregation,
        cx: &mut Context<'_>,
    ) {
        let (now, raft) = (cx.now, cx.raft);
        let (last, commit, persisted) = (raft.log().last(), raft.commit(), raft.persisted());
        let fresh = self.config.timing.fresh;
        let in_step_max = self.config.limits.in_step_entries_max;
        self.send_probes(cx);
        for follower in &mut self.followers {
            if follower.in_step && (!follower.is_fresh(now, fresh) || last - follower.matched > in_step_max) {
                follower.fall_out_of_step();
            }
        }
        let from = self.next;
        let mut told = false;
        if from <= last && self.in_step() > 0 {
            for follower in self.followers.iter_mut().filter(|follower| follower.in_step) {
                follower.was_sent(now, last);
            }
            self.persisted_told = persisted;
            // Settings may need several datagrams, and the aggregator reads only single ones. Followers
            // with reads acknowledge directly, because they ask their next question with it.
            let is_direct = raft.log().settings_since() >= from || !answers.is_empty();
            let arm = aggregation.arm_for(last, is_direct, now, raft);
            let entries = Entries { range: from..=last, bytes_max: usize::MAX };
            self.send_entries(|follower| follower.in_step, entries, Shared { arm, answers }, aggregation, cx);
            told = true;
        }
        self.next = last + 1;
        self.catch_up(cx);
        // Every follower has received what the aggregator has announced.
        self.commit_told = self.commit_told.max(aggregation.announced().min(commit));
        if commit > self.commit_told && self.in_step() > 0 {
            self.announce_commit(told, is_awaited, cx);
        }
        self.send_heartbeat(time, cx);
    }

    /// Sends the commit index to the followers in a separate message, if any node is waiting for
    /// it. Sends nothing if `told` is true, which means that an Append has just carried the commit
    /// index.
    fn announce_commit(
        &mut self,
        told: bool,
        is_awaited: impl FnOnce(LogIndex, LogIndex) -> bool,
        cx: &mut Context<'_>,
    ) {
        let commit = cx.raft.commit();
        let is_known = told || commit <= self.persisted_told && self.all_commit_early(cx.raft);
        let is_awaited = !is_known && is_awaited(self.commit_told, commit);
        if is_known || is_awaited {
            self.commit_told = commit;
        }
        if is_awaited {
            cx.counters().commit_notices_sent += 1;
            self.send_to_group(&Message::CommitNotice(CommitNotice { commit }), cx);
        }
    }

    /// Whether the group is exactly three voters. Each follower then commits the entries that it
    /// and the leader have persisted, without a commit notice (§5.6).
    fn all_commit_early(&self, raft: &Consensus) -> bool {
        let membership = raft.membership();
        membership.members.len() == 3 && membership.has_three_voters()
    }

    /// Sends a heartbeat to the followers, if one is due. It carries `time`, the current time on
    /// the clock with which the leader timestamps log entries.
    fn send_heartbeat(&mut self, time: Instant, cx: &mut Context<'_>) {
        // Heartbeats that reach some followers, but bring back no acknowledgements, would keep
        // these followers from electing a leader that does have a quorum (§7.7).
        if !std::mem::take(&mut self.heartbeat_due) || self.followers.is_empty() || self.is_cut_off {
            return;
        }
        cx.counters().heartbeats_sent += 1;
        // Under load, every second heartbeat needs no reply of a follower that acknowledges
        // entries. A lost reply must not make that follower look silent. After a lost Append,
        // multicast may have failed, and only unanswered heartbeats show that.
        let is_prompt = |of: &Progress| {
            of.reach.has_answered() && of.timed.is_none_or(|(.., was_retransmitted)| !was_retransmitted)
        };
        let (commit, timing) = (cx.raft.commit(), &self.config.timing);
        let is_optional = self.answered_at_commit.is_some_and(|before| before < commit)
            && self.followers.iter().all(|follower| !follower.in_step || is_prompt(follower))
            && timing.fresh > timing.tick * 4 * Timing::HEARTBEAT_TICKS as u32;
        self.answered_at_commit = (!is_optional).then_some(commit);
        let heartbeat = Heartbeat { is_copy: false, is_optional, last: cx.raft.log().last(), commit, time };
        cx.out.send_to(Destination::Group, cx.raft.term(), &Message::Heartbeat(heartbeat));
        if self.config.unicast {
            return;
        }
        // Each follower that may not receive the heartbeats to the group gets a copy.
        let copy = Message::Heartbeat(Heartbeat { is_copy: true, is_optional: false, ..heartbeat });
        for follower in self.followers.iter_mut().filter(|follower| !(is_optional && follower.in_step)) {
            if follower.reach.heartbeat() {
                cx.counters().multicast_copies_sent += 1;
                cx.send(follower.member.node(), &copy);
            }
        }
    }

    /// Sends a message to the group, and a copy to each follower that multicast does not reach.
    fn send_to_group(&self, message: &Message, cx: &mut Context<'_>) {
        cx.out.send_to(Destination::Group, cx.raft.term(), message);
        for follower in self.followers.iter().filter(|follower| follower.reach.needs_copies()) {
            cx.counters().multicast_copies_sent += 1;
            cx.send(follower.member.node(), message);
        }
    }

    /// Sends the probes that are due, to find where each follower's log matches. A probe is an
    /// Append with as many entries after the probed index as fit one datagram.
    fn send_probes(&mut self, cx: &mut Context<'_>) {
        let raft = cx.raft;
        for at in 0..self.followers.len() {
            let Some(prev) = self.followers[at].probe_due.take() else { continue };
            if prev == 0 && self.snapshot_min(raft, None) > 0 {
                guard!("probe-before-needed-snapshot");
                continue;
            }
            let appends = appends(
                prev + 1..=raft.log().last(),
                1,
                entries_budget(&self.config, cx.out),
                |_, record| self.is_retransmitted_with(record),
                raft,
            );
            let append = appends.into_iter().next().unwrap_or_else(|| append_after(prev, raft));
            let follower = &mut self.followers[at];
            (follower.timed, follower.sent) = (None, append.last());
            send_append_to(follower.member.node(), append, cx);
        }
    }

    /// Sends each lagging follower that was heard recently as many entries as its catch-up window
    /// allows.
    fn catch_up(&mut self, cx: &mut Context<'_>) {
        let (now, raft) = (cx.now, cx.raft);
        let (first, last) = (raft.log().oldest(), raft.log().last());
        for at in 0..self.followers.len() {
            let (follower, limits) = (&mut self.followers[at], &self.config.limits);
            if follower.in_step || !follower.is_fresh(now, self.config.timing.fresh) {
                continue;
            }
            let Some((matched, true)) = raft.peer(follower.member) else { continue };
            follower.needs_snapshot = matched + 1 < first;
            if follower.needs_snapshot {
                continue;
            }
            if follower.retransmit_at.is_none() {
                // No timeout watches the entries of a probe, so they do not count as sent.
                follower.fall_out_of_step();
            }
            follower.sent = follower.sent.max(matched);
            let range = follower.sent + 1..=last.min(matched + limits.catch_up_entries_max);
            let entries = Entries { range, bytes_max: follower.catch_up.room(limits.held.bytes_max) };
            let appends = self.appends_for(now, at, entries, raft, cx.out);
            let follower = &mut self.followers[at];
            let end = appends.last().map(Append::last);
            let is_near = last - matched <= self.config.limits.in_step_entries_max
                && !follower.is_fetching()
                && !raft.log().is_only_in_journal(matched + 1);
            if end.unwrap_or(follower.sent) == last && is_near {
                follower.in_step = true;
                follower.hold = None;
            }
            if let Some(end) = end {
                follower.was_sent(now, end);
            }
            for append in appends {
                follower.catch_up.sent(now, &append, append.is_reported(self.config.mode.is_spread()));
                send_append_to(follower.member.node(), append, cx);
            }
        }
    }

    /// Retransmits the entries that the follower `to` reports as a gap in its log. If they exceed
    /// the congestion window for that follower, the leader instead resends the log from the
    /// follower's last acknowledgement on.
    fn repair(&mut self, to: MemberId, gap: Reject, cx: &mut Context<'_>) {
        let now = cx.now;
        let Some(at) = self.followers.iter().position(|follower| follower.member == to) else { return };
        let (follower, log) = (&mut self.followers[at], cx.raft.log());
        let hint = if log.term_at(gap.hint) == Some(gap.hint_term) { gap.hint } else { 0 };
        let prev = hint.max(follower.matched);
        follower.catch_up.note_gap(gap.index);
        // A follower that catches up receives the shared Appends too. It takes the entries before
        // them for a gap, although they are in flight or not sent yet.
        let end = gap.index.min(follower.catch_up.flying_after().unwrap_or(follower.sent));
        // The lookup makes the node read the entry from its journal, for the next report of the gap.
        let is_unread = || prev + 1 >= log.oldest() && log.read(prev + 1).is_none();
        if prev >= end || is_unread() {
            return;
        }
        let wait = follower.timeout();
        let Some(repaired) = follower.catch_up.begin_repair(now, prev, end, wait) else { return };
        let range = repaired + 1..=end.min(prev + self.config.limits.catch_up_entries_max);
        let entries = Entries { range, bytes_max: follower.catch_up.window() };
        let appends = self.appends_for(now, at, entries, cx.raft, cx.out);
        let follower = &mut self.followers[at];
        if !follower.in_step {
            appends.iter().for_each(|append| follower.catch_up.lost(now, append));
        }
        if prev + 1 < log.oldest() || appends.last().map(Append::last) != Some(end) {
            follower.catch_up.note_restart(now);
            return follower.fall_out_of_step();
        }
        if repaired == follower.matched {
            follower.start_waiting(now);
        }
        appends.into_iter().for_each(|append| send_append_to(to.node(), append, cx));
    }

    /// Retransmits the entries that were not acknowledged in time: by one Append for all if several
    /// followers miss them, else by unicast.
    pub(crate) fn retransmit_unacknowledged(&mut self, aggregation: &Aggregation, cx: &mut Context<'_>) {
        let (now, raft) = (cx.now, cx.raft);
        let (first, count_max) = (raft.log().oldest(), self.config.limits.catch_up_entries_max);
        let fresh = self.config.timing.fresh;
        let mut due = Vec::new();
        for (position, follower) in self.followers.iter_mut().enumerate() {
            if follower.retransmit_at.is_none_or(|at| now < at) {
                continue;
            }
            // A timeout retransmits only entries that are in memory, and catching up reads the
            // others.
            let needs_journal = follower.in_step && raft.log().is_only_in_journal(follower.matched + 1);
            if !follower.is_fresh(now, fresh) || follower.matched + 1 < first || needs_journal {
                // A silent follower catches up after it is heard again.
                follower.fall_out_of_step();
                continue;
            }
            cx.counters().appends_retransmitted += 1;
            let bytes_max = follower.time_out(now);
            let range = follower.matched + 1..=follower.sent.min(follower.matched + count_max);
            due.push((position, Entries { range, bytes_max }));
        }
        let is_shared = |(at, _): &(usize, Entries)| self.followers[*at].in_step;
        let (mut shared, mut single): (Vec<_>, Vec<_>) = due.into_iter().partition(is_shared);
        if shared.len() == 1 {
            single.append(&mut shared);
        }
        for (at, entries) in single {
            for append in self.appends_for(now, at, entries, raft, cx.out) {
                send_append_to(self.followers[at].member.node(), append, cx);
            }
        }
        let members: Vec<MemberId> = shared.iter().map(|(at, _)| self.followers[*at].member).collect();
        if let Some(entries) = shared.into_iter().map(|(_, entries)| entries).reduce(Entries::merge) {
            // Retransmissions carry no arm id, so that they never depend on the aggregator.
            self.send_entries(
                |follower| members.contains(&follower.member),
                entries,
                Shared::default(),
                aggregation,
                cx,
            );
        }
    }

    /// Retransmits unacknowledged entries now, as if every running retransmission timer had
    /// expired.
    pub(crate) fn retransmit_now(&mut self, aggregation: &Aggregation, cx: &mut Context<'_>) {
        for follower in self.followers.iter_mut().filter(|follower| follower.retransmit_at.is_some()) {
            follower.retransmit_at = Some(cx.now);
        }
        self.retransmit_unacknowledged(aggregation, cx);
    }

    /// Sends the log entries in `range` to the followers for which `is_receiver` returns true.
    /// Normally all of them share each Append. In mode `raft`, the baseline without multicast, each
    /// follower gets its own copy.
    fn send_entries(
        &self,
        is_receiver: impl Fn(&Progress) -> bool,
        Entries { range, bytes_max }: Entries,
        Shared { arm, answers }: Shared,
        aggregation: &Aggregation,
        cx: &mut Context<'_>,
    ) {
        let is_spread = self.config.mode.is_spread();
        let brings_body =
            |index, record: &LogRecord| !is_spread && (index >= self.next || self.is_retransmitted_with(record));
        let budget = entries_budget(&self.config, cx.out).saturating_sub(answers.len() * READ_INDEX_LEN);
        let mut appends = appends(range, bytes_max, budget, brings_body, cx.raft);
        if let Some(last) = appends.last_mut() {
            last.read_indexes = answers;
        }
        if !is_spread {
            for follower in self.followers.iter().filter(|follower| is_receiver(follower)) {
                appends.iter().for_each(|append| send_append_to(follower.member.node(), append.clone(), cx));
            }
            return;
        }
        for append in appends {
            cx.counters().appends_shared += 1;
            let message = Message::Append(Append { arm, ..append });
            // Without multicast an armed aggregator makes the copies.
            if arm != 0 && aggregation.makes_copies() {
                cx.out.send_to_aggregator(cx.raft.term(), &message);
            } else {
                self.send_to_group(&message, cx);
            }
        }
    }

    /// Builds the Append messages with the entries in `range` for the follower at position `at` of
    /// `followers`. Entries normally travel without their request bodies, but these Appends include
    /// the short bodies that the follower probably lacks. That saves the follower a round trip to
    /// fetch them.
    ///
    /// Long bodies are left for the follower to fetch in pieces, because only the follower knows
    /// which ones it lacks. Sending them needlessly would fill a link that may already be
    /// congested.
    fn appends_for(
        &mut self,
        now: Instant,
        at: usize,
        Entries { range, bytes_max }: Entries,
        raft: &Consensus,
        out: &Outbox,
    ) -> Vec<Append> {
        let (follower, kept_for) = (&self.followers[at], self.config.bodies_kept_for());
        let mut fetched = follower.fetched;
        let brings_body = |index, record: &LogRecord| {
            let is_old = raft.log().is_only_in_journal(index);
            let is_missed = is_old || record.at < follower.present_since || now.since(record.at) >= kept_for;
            if record.body.len() > PIECE_LEN {
                fetched = if is_missed { fetched.max(index) } else { fetched };
                return false;
            }
            // The follower's own copy may expire while it fetches the bodies before this one.
            let is_waiting = fetched > follower.matched;
            let is_short = !follower.in_step && record.body.len() <= SHORT_BODY_MAX;
            // Other nodes may have dropped the entries that are kept only for a follower with a
            // snapshot, so the follower would ask them in vain.
            self.is_retransmitted_with(record) || follower.hold.is_some() || is_missed || is_waiting || is_short
        };
        let appends = appends(range, bytes_max, entries_budget(&self.config, out), brings_body, raft);
        self.followers[at].fetched = fetched;
        appends
    }

    /// Whether every retransmission of this log entry includes its request body. That is so only in
    /// the replication mode `raft`, and only for bodies of at most `PIECE_LEN` bytes.
    fn is_retransmitted_with(&self, record: &LogRecord) -> bool {
        self.config.mode == Mode::Raft && record.body.len() <= PIECE_LEN
    }
}

/// Splits a range of the log into Appends with up to `budget` bytes of entries each. Stops once
/// they total `bytes_max` bytes. The bodies of requests travel with their entries if `brings_body`
/// says so.
fn appends(
    range: RangeInclusive<LogIndex>,
    bytes_max: usize,
    budget: usize,
    mut brings_body: impl FnMut(LogIndex, &LogRecord) -> bool,
    raft: &Consensus,
) -> Vec<Append> {
    let log = raft.log();
    let mut appends: Vec<Append> = Vec::with_capacity(1);
    let (mut len, mut total) = (0, 0);
    for index in log.oldest().max(*range.start())..=*range.end() {
        let Some(record) = log.read(index) else { break };
        let has_body = record.entry.needs_body() && brings_body(index, record) || record.entry.brings_body();
        let body = has_body.then(|| record.body.clone());
        let item_len = ENTRY_LEN + 1 + body.as_ref().map_or(0, Bytes::len);
        let fits = appends.last().is_some_and(|append| append.entries_term == record.term) && len + item_len <= budget;
        if !fits {
            if total >= bytes_max {
                break;
            }
            let mut append = append_after(index - 1, raft);
            append.entries_term = record.term;
            append.entries.0.reserve((budget / item_len).min((range.end() - index + 1) as usize));
            appends.push(append);
            (len, total) = (0, total + APPEND_LEN);
        }
        (len, total) = (len + item_len, total + item_len);
        if let Some(append) = appends.last_mut() {
            append.entries.0.push(AppendEntry { entry: record.entry, body });
        }
    }
    appends
}

/// The fields of an Append that are set only in the first transmission of new entries.
#[derive(Default)]
struct Shared {
    /// The id under which the aggregator is set up (armed) to receive the acknowledgements; 0 if
    /// they go to the leader.
    arm: u64,
    answers: Vec<ReadIndex>,
}

/// Entries to send: a range of the log, or as much of its beginning as fills `bytes_max` bytes.
struct Entries {
    range: RangeInclusive<LogIndex>,
    bytes_max: usize,
}

impl Entries {
    /// Merges two ranges of log entries to send. The result covers both ranges, and has the lower
    /// of the two byte limits.
    fn merge(self, other: Self) -> Self {
        let range = *self.range.start().min(other.range.start())..=*self.range.end().max(other.range.end());
        Self { range, bytes_max: self.bytes_max.min(other.bytes_max) }
    }
}

fn send_append_to(node: NodeId, append: Append, cx: &mut Context<'_>) {
    cx.counters().appends_unicast += 1;
    cx.send(node, &Message::Append(append));
}

/// Builds an Append message without entries, whose previous log index is `prev`.
fn append_after(prev: LogIndex, raft: &Consensus) -> Append {
    let prev_term = raft.log().term_at(prev).unwrap_or(0);
    Append {
        prev,
        prev_term,
        commit: raft.commit(),
        persisted: raft.persisted(),
        arm: 0,
        entries_term: prev_term,
        entries: AppendEntries::default(),
        read_indexes: Vec::new(),
    }
}

/// Number of bytes of entries that fit one datagram between nodes.
fn entries_budget(config: &NodeConfig, out: &Outbox) -> usize {
    let digest = (config.mode == Mode::HovercraftPlusPlus && config.has_keys()).then_some(Digest(0));
    let header_len = Extensions { digest, ..Extensions::default() }.header_len();
    out.packet_max().saturating_sub(header_len + ENVELOPE_LEN + APPEND_LEN)
}

/// A follower as its leader sees it. Everything is forgotten when the term ends.
#[derive(Debug)]
pub(crate) struct Progress {
    member: MemberId,
    /// Whether multicast reaches the follower, or it needs unicast copies.
    reach: Reach,
    /// Time of the follower's last acknowledgement in this term.
    heard: Option<Instant>,
    /// Like `heard`, but without the acknowledgements that only ask for a read index. They show
    /// that the follower runs, but not that it hears this leader.
    answered: Option<Instant>,
    /// Time since which the follower has been heard without interruption. It has probably missed
    /// the requests from before that time.
    present_since: Instant,
    /// Highest index that the follower has acknowledged.
    matched: LogIndex,
    /// Highest index that the follower has reported applied.
    applied: LogIndex,
    /// Highest index that was sent to the follower.
    sent: LogIndex,
    /// Highest index of an entry whose request body the follower must fetch separately. The body is
    /// too long to go in an Append, and the follower has probably missed the client's multicast.
    fetched: LogIndex,
    /// Whether the leader has sent this follower all entries so far. All such followers receive new
    /// entries in one shared Append, instead of in an Append of their own.
    in_step: bool,
    /// When to retransmit the entries that the follower has not acknowledged.
    retransmit_at: Option<Instant>,
    /// The current retransmission timeout, which ends at `retransmit_at`.
    wait: Duration,
    /// Time from an Append to its acknowledgement, which includes the follower's disk.
    round_trip: RoundTrip,
    /// The index whose acknowledgement is being timed, when it was sent, and whether it was
    /// retransmitted.
    timed: Option<(LogIndex, Instant, bool)>,
    /// Mean time for which log entries wait to be executed on this follower, as the follower last
    /// reported.
    service_wait: Duration,
    disk_size: Option<u64>,
    catch_up: CatchUp,
    /// Whether the follower needs entries that the log no longer has.
    needs_snapshot: bool,
    /// Index of the snapshot that the follower is receiving, or has just received. The leader keeps
    /// the log after that index.
    hold: Option<LogIndex>,
    /// Whether the follower's last acknowledgement was a heartbeat reply with a lower match index
    /// than it had acknowledged before.
    acknowledged_less: bool,
    /// The follower's time of day, as it last reported.
    clock: Option<Reading>,
    /// The versions that the follower's executable could upgrade to, as it last reported: a version
    /// of the service, and a version of the message and file format.
    program: Option<Offer>,
    /// Log index at which Raft wants to check whether the follower's log matches the leader's. The
    /// Append for this probe is sent with the leader's next batch of messages.
    probe_due: Option<LogIndex>,
}

impl Progress {
    /// Time of the follower's last acknowledgement in this term.
    pub(crate) fn heard(&self) -> Option<Instant> {
        self.heard
    }

    /// Size of the follower's file system in bytes, if it has reported one in this term.
    pub(crate) fn disk_size(&self) -> Option<u64> {
        self.disk_size
    }

    /// Highest index that the follower has reported applied.
    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The follower's time of day, as it last reported.
    pub(crate) fn clock(&self) -> Option<Reading> {
        self.clock
    }

    /// Returns the status report about this follower. `owed` is the number of log entries for which
    /// the follower must still send the reply to the client.
    pub(super) fn status(&self, now: Instant, owed: usize) -> PeerStatus {
        PeerStatus {
            node: u32::from(self.member.node().0),
            matched: self.matched,
            applied: self.applied,
            in_step: self.in_step,
            without_multicast: self.reach.is_deaf(),
            needs_snapshot: self.needs_snapshot,
            owed: owed as u64,
            heard_us_ago: self.heard.map(|at| now.since(at).as_micros() as u64),
        }
    }

    fn new(member: MemberId, timing: &Timing) -> Self {
        let min = timing.append_retry_min;
        Self {
            member,
            reach: Reach::new(),
            heard: None,
            answered: None,
            present_since: Instant::ZERO,
            matched: 0,
            applied: 0,
            sent: 0,
            fetched: 0,
            in_step: false,
            retransmit_at: None,
            wait: min,
            round_trip: RoundTrip::new(min * 4, min, timing.append_retry_max),
            timed: None,
            service_wait: Duration::ZERO,
            disk_size: None,
            catch_up: CatchUp::new(),
            needs_snapshot: false,
            hold: None,
            acknowledged_less: false,
            clock: None,
            program: None,
            probe_due: None,
        }
    }

    /// Whether the follower has acknowledged anything in this term within the time `fresh`.
    fn is_fresh(&self, now: Instant, fresh: Duration) -> bool {
        self.heard.is_some_and(|heard| now.since(heard) <= fresh)
    }

    /// Whether the follower is in step, and has answered this leader within the time `fresh`.
    fn keeps_up(&self, now: Instant, fresh: Duration) -> bool {
        self.in_step && self.answered.is_some_and(|answered| now.since(answered) <= fresh)
    }

    /// Whether the follower has missed the body of a long request, and has yet to fetch it from
    /// another node.
    fn is_fetching(&self) -> bool {
        self.fetched > self.matched
    }

    /// Marks the follower as lagging, so that it no longer gets the shared Append that the leader
    /// sends to all up-to-date followers. The leader instead catches it up individually from its
    /// last acknowledged entry, because later entries may have been lost.
    fn fall_out_of_step(&mut self) {
        (self.in_step, self.sent) = (false, self.matched);
        (self.retransmit_at, self.timed) = (None, None);
        self.catch_up.go_back(self.matched);
    }

    /// Notes that the entries up to `last` were sent.
    fn was_sent(&mut self, now: Instant, last: LogIndex) {
        self.sent = self.sent.max(last);
        if self.timed.is_none() {
            self.timed = Some((last, now, false));
        }
        if self.retransmit_at.is_none() {
            self.start_waiting(now);
        }
    }

    /// Time in which the follower should acknowledge an Append.
    fn timeout(&self) -> Duration {
        let timeout = self.round_trip.timeout();
        if self.catch_up.is_under_way() { timeout.max(self.catch_up.round_trip() * 5 / 4) } else { timeout }
    }

    /// Restarts the retransmission timer for this follower.
    fn start_waiting(&mut self, now: Instant) {
        let least = if self.in_step { Duration::ZERO } else { self.catch_up.timeout() };
        self.wait = self.timeout().max(least);
        self.retransmit_at = Some(now + self.wait);
    }

    /// Notes that the follower has acknowledged nothing in time. Returns how many bytes of the
    /// unacknowledged entries to retransmit.
    fn time_out(&mut self, now: Instant) -> usize {
        if let Some((.., was_retransmitted)) = &mut self.timed {
            *was_retransmitted = true;
        }
        self.wait = self.round_trip.timed_out(self.wait);
        self.retransmit_at = Some(now + self.wait);
        let is_catching_up = !self.in_step && self.catch_up.is_under_way();
        // The window sends the Appends in flight again. Of those that have arrived, one is enough to
        // make the follower ask for missing bodies again.
        if let Some(prev) = self.catch_up.timed_out(now).filter(|_| !self.in_step) {
            self.sent = prev.max(self.matched);
        }
        if is_catching_up { 1 } else { flow::INITIAL }
    }

    /// Notes that the follower has acknowledged the entries up to `matched`, and has received an
    /// Append that ends at `arrived`.
    fn acknowledged(&mut self, now: Instant, matched: LogIndex, arrived: LogIndex) {
        if let Some((index, at, was_retransmitted)) = self.timed
            && matched >= index
        {
            self.round_trip.answered(now.since(at), was_retransmitted);
            self.timed = None;
        }
        if self.catch_up.acknowledged(now, matched, arrived) || matched > self.matched {
            self.matched = self.matched.max(matched);
            if self.matched < self.sent {
                self.start_waiting(now);
            }
            // The follower was not away: a queue has only delayed its acknowledgements. Failure that
            // this prevents: the leader fills its link with bodies that the follower has.
            if !self.in_step && self.catch_up.is_overtaken() {
                self.present_since = Instant::ZERO;
            }
        }
        if self.matched >= self.sent {
            self.retransmit_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;
    use crate::node::roles::leader::Leader;

    /// Receiver, previous index and last index of each message, which must be an Append.
    fn appends(sent: Vec<(To, Message)>) -> Vec<(To, LogIndex, LogIndex)> {
        let range = |(to, message)| match message {
            Message::Append(append) => (to, append.prev, append.last()),
            other => panic!("{other:?}"),
        };
        sent.into_iter().map(range).collect()
    }

    #[test]
    fn followers_in_step_share_one_append_except_in_mode_raft() {
        let copies = vec![(To::Member(2), 1, 3), (To::Member(3), 1, 3)];
        for (mode, expected) in [(Mode::Hovercraft, vec![(To::Group, 1, 3)]), (Mode::Raft, copies)] {
            let (mut parts, mut leader) = Parts::leading(|config| config.mode = mode);
            parts.extend(blanks(2));
            assert_eq!(appends(parts.replicate(START, &mut leader)), expected);
        }
    }

    #[test]
    fn entries_are_repeated_by_unicast_if_only_one_follower_misses_them() {
        for (acknowledging, to) in [(None, To::Group), (Some(2), To::Member(3))] {
            let (mut parts, mut leader) = Parts::leading(|_| {});
            parts.extend(blanks(1));
            parts.replicate(START, &mut leader);
            acknowledging.into_iter().for_each(|from| parts.acknowledge(START, &mut leader, from));
            let due = leader.replicator.next_retransmission().unwrap();
            for (now, expected) in [(due - Duration::from_nanos(1), vec![]), (due, vec![(to, 1, 2)])] {
                leader.retransmit_unacknowledged(context!(parts, now));
                assert_eq!(appends(parts.sent()), expected);
            }
        }
    }

    /// A leader that has just sent `count` uncommitted entries to member 3, which is not in step.
    /// Also returns these Appends.
    fn catching_up(count: usize) -> (Parts, Leader, Vec<(To, LogIndex, LogIndex)>) {
        let (mut parts, mut leader) = Parts::leading(|config| config.limits.in_step_entries_max = 10);
        leader.replicator.note_exit(member(2));
        parts.extend(blanks(count));
        let sent = appends(parts.replicate(START, &mut leader));
        (parts, leader, sent)
    }

    /// Hands the leader an acknowledgement of member 3 for entry 1, and returns the Appends that follow.
    fn answer(parts: &mut Parts, leader: &mut Leader, now: Instant, ack: AppendAck) -> Vec<(To, LogIndex, LogIndex)> {
        let (ack, raft) = (AppendAck { matched: 1, ..ack }, parts.replica.raft());
        leader.replicator.note_ack(now, now, member(3), &ack, raft);
        leader.replicator.follow_up_on_ack(member(3), &ack, &mut Context::new(now, raft, &mut parts.out));
        appends(parts.replicate(now, leader))
    }

    #[test]
    fn a_silence_that_the_appends_in_flight_explain_repeats_nothing() {
        for (millis, is_retransmitted) in [(250, false), (251, true)] {
            let (mut parts, mut leader, sent) = catching_up(100);
            let again = answer(&mut parts, &mut leader, at(millis), AppendAck::default());
            assert_eq!(again, if is_retransmitted { sent } else { Vec::new() });
        }
    }

    #[test]
    fn a_gap_among_uncommitted_entries_in_flight_is_repaired_at_once() {
        let (mut parts, mut leader, sent) = catching_up(100);
        let reject = Some(Reject { index: sent[1].1, hint: 1, hint_term: 1 });
        assert_eq!(answer(&mut parts, &mut leader, at(2), AppendAck { reject, ..AppendAck::default() }), sent[..1]);
    }

    #[test]
    fn a_timeout_repeats_one_append_if_all_have_arrived_and_wait_for_the_disk() {
        let (mut parts, mut leader, sent) = catching_up(100);
        answer(&mut parts, &mut leader, at(1), AppendAck { arrived: 101, ..AppendAck::default() });
        leader.retransmit_unacknowledged(&mut Context::new(
            leader.replicator.next_retransmission().unwrap(),
            parts.replica.raft(),
            &mut parts.out,
        ));
        assert_eq!(appends(parts.sent()), sent[..1]);
    }

    #[test]
    fn a_replier_was_heard_lately_and_has_less_than_a_window_to_apply() {
        let (_, leader) = Parts::leading(|config| config.limits.window_entries_max = 4);
        let can_reply = |(millis, last)| leader.replicator.can_reply(at(millis), NodeId(2), last);
        assert_eq!([(50, 3), (51, 3), (50, 4)].map(can_reply), [true, false, false]);
    }

    #[test]
    fn a_question_for_a_read_index_alone_makes_no_follower_a_replier() {
        let question = AppendAck { matched: 1, read_question: 1, ..AppendAck::default() };
        for (ack, can_reply) in [
            (question, false),
            (AppendAck { read_question: 0, ..question }, true),
            (AppendAck { heartbeat: true, ..question }, true),
            (AppendAck { arrived: 2, ..question }, true),
            (AppendAck { matched: 2, ..question }, false),
        ] {
            let (parts, mut leader) = Parts::leading(|_| {});
            leader.replicator.note_ack(at(60), at(60), member(2), &ack, parts.replica.raft());
            assert_eq!(leader.replicator.can_reply(at(60), NodeId(2), 1), can_reply, "{ack:?}");
        }
    }

    #[test]
    fn a_question_for_a_read_index_alone_makes_no_follower_a_successor() {
        for (heartbeat, successor) in [(false, None), (true, Some(member(2)))] {
            let (parts, mut leader) = Parts::leading(|_| {});
            let ack = AppendAck { matched: 1, read_question: 1, heartbeat, ..AppendAck::default() };
            leader.replicator.note_ack(at(60), at(60), member(2), &ack, parts.replica.raft());
            assert_eq!(leader.replicator.successor(at(60), parts.replica.raft()), successor);
        }
    }

    #[test]
    fn a_commit_notice_is_sent_only_if_a_follower_waits_for_it() {
        let notice = (To::Group, Message::CommitNotice(CommitNotice { commit: 2 }));
        for (knows_persisted, is_awaited, expected) in
            [(false, true, vec![notice]), (false, false, vec![]), (true, true, vec![])]
        {
            let (mut parts, mut leader) = Parts::leading(|_| {});
            parts.extend(blanks(1));
            parts.replicate(START, &mut leader);
            parts.acknowledge(START, &mut leader, 2);
            // Followers commit early only what the Append has stated as persisted by the leader.
            leader.replicator.persisted_told = if knows_persisted { 2 } else { 1 };
            let raft = parts.replica.raft();
            leader.replicator.replicate(
                START,
                Vec::new(),
                |_, _| is_awaited,
                &mut leader.aggregation,
                &mut Context::new(START, raft, &mut parts.out),
            );
            assert_eq!(parts.sent(), expected);
        }
    }

    #[test]
    fn a_leader_that_hears_no_quorum_for_an_election_timeout_stops_its_heartbeats() {
        for (ticks, heartbeats) in [(Timing::ELECTION_TICKS - 1, 1), (Timing::ELECTION_TICKS, 0)] {
            let (mut parts, mut leader) = Parts::leading(|_| {});
            let mut election = Election::new(&parts.config);
            (0..ticks).for_each(|_| leader.replicator.count_silence(START, &mut election, &mut parts.replica));
            leader.replicator.owe_heartbeat();
            assert_eq!(parts.replicate(START, &mut leader).len(), heartbeats);
        }
    }

    #[test]
    fn check_finds_a_follower_that_was_sent_more_than_the_log_has() {
        let (parts, mut leader) = Parts::leading(|_| {});
        assert_eq!(leader.replicator.check(parts.peers.members(), parts.replica.raft()), Ok(()));
        leader.replicator.followers[0].was_sent(START, 2);
        assert_broken(leader.replicator.check(parts.peers.members(), parts.replica.raft()), "a follower has more");
    }
}
