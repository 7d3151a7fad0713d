//! The leader role, whose state lives only for one term.
//!
//! | Component | Decides |
//! |---|---|
//! | [`Orderer`] | Which requests are ordered next, and which node replies to each |
//! | [`Replicator`] | What to send to each follower, and when to retransmit |
//! | [`ReadIndexes`] | When a read index is safe to release |
//! | [`Aggregation`] | Whether followers acknowledge through the aggregator |
//! | [`Health`] | Whether another node should lead |
//! | [`Upgrade`] | Whether the service version can change |
//!
//! The leader never steps Raft itself. Instead it returns entries to propose, acknowledgements to
//! count and targets for leadership transfer. See
//! docs/internals/protocol/normal-case.md#order-and-replier.

mod aggregation;
mod health;
mod orderer;
mod read_indexes;
mod replicator;
mod throttle;
mod upgrade;
mod verdicts;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::Mark;
use r2p2::{Digest, Instant};

use self::aggregation::Aggregation;
use self::health::{Health, Standstill};
use self::orderer::{LogPosition, Orderer};
use self::read_indexes::ReadIndexes;
use self::replicator::{Followers, Replicator};
use self::upgrade::{Offer, Upgrade};
use self::verdicts::Verdicts;
use super::election::Election;
use crate::Format;
use crate::config::{NodeConfig, Timing};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, MemberId, NodeId};
use crate::in_flight::fetcher::Missing;
use crate::in_flight::repliers::QUEUE_MIN;
use crate::log::Log;
use crate::log::entry::RequestHead;
use crate::log::settings::Skip;
use crate::message::{
    AppendAck, AppendEntry, FailedCalls, ForwardIds, Installed, MemberProgress, ReadIndex,
    ReadQuery,
};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::{PeerStatus, Queue};
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;
use crate::node::requests::intake::Intake;

/// Also gives a new leader time to hear from its followers.
const UPGRADE_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// How long a leader with diverged or lost state waits for a follower to get ahead before handing
/// over anyway.
const DIVERGED_HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Leader {
    config: Arc<NodeConfig>,
    elected_at: Instant,
    /// Log time at the election: extrapolated from the last heartbeat, and never before the last
    /// entry's timestamp. It includes any later [step](Self::step_time).
    log_time_at_election: Instant,
    orderer: Orderer,
    replicator: Replicator,
    read_indexes: ReadIndexes,
    aggregation: Aggregation,
    health: Health,
    verdicts: Verdicts,
    /// Client packets for all nodes received in this term, to tell overload from deafness.
    client_packets: u64,
    /// Requests whose replies were taken over from a failed node.
    inherited_requests: BTreeMap<LogIndex, (RequestHead, Bytes)>,
    offer: Offer,
    logged_upgrade: Option<Upgrade>,
    upgrade_logged_at: Instant,
}

impl Leader {
    /// The term's first entry must already be in the log.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        log_time: Instant,
        raft: &Consensus,
        applied: LogIndex,
        peers: &Peers,
        bodies: &Bodies,
    ) -> Self {
        let last = raft.log().last();
        Self {
            config: Arc::clone(config),
            elected_at: now,
            log_time_at_election: log_time,
            orderer: Orderer::new(config, raft, applied, bodies),
            replicator: Replicator::new(now, config, peers.members(), last, applied),
            read_indexes: ReadIndexes::new(config.me),
            aggregation: Aggregation::new(now, config, last),
            health: Health::default(),
            verdicts: Verdicts::new(now, config.me),
            client_packets: 0,
            inherited_requests: BTreeMap::new(),
            offer: Offer::of(config.service.own()),
            logged_upgrade: None,
            upgrade_logged_at: now,
        }
    }

    pub(crate) fn time(&self, now: Instant) -> Instant {
        self.log_time_at_election + now.since(self.elected_at)
    }

    /// Advances log time by `step`, at the start of a timeline.
    pub(crate) fn step_time(&mut self, step: Duration) {
        self.log_time_at_election += step;
    }

    pub(crate) fn followers(&self) -> &Followers {
        self.replicator.followers()
    }

    pub(crate) fn replicator_mut(&mut self) -> &mut Replicator {
        &mut self.replicator
    }

    pub(crate) fn orderer_mut(&mut self) -> &mut Orderer {
        &mut self.orderer
    }

    pub(crate) fn verdicts_mut(&mut self) -> &mut Verdicts {
        &mut self.verdicts
    }

    /// See [`Verdicts::stands`].
    pub(crate) fn stands(
        &self,
        reporter: MemberId,
        failed: &FailedCalls,
        applied: Option<LogIndex>,
        raft: &Consensus,
    ) -> bool {
        self.verdicts
            .stands(reporter, failed, applied, self.followers(), raft)
    }

    /// See [`Verdicts::decide`].
    pub(crate) fn verdict(&self, now: Instant, raft: &Consensus) -> Option<(LogIndex, Skip)> {
        let window = self.config.limits.window_entries_max as u64;
        self.verdicts.decide(now, window, self.followers(), raft)
    }

    pub(crate) fn has_quorum(&self, now: Instant, raft: &Consensus) -> bool {
        self.followers()
            .has_heard_quorum(now, self.config.timing.election_min(), raft)
    }

    /// Whether a quorum was heard within three heartbeats. Followers wait longer to suspect their
    /// leader, so a rival is unlikely.
    pub(crate) fn is_unrivalled(&self, now: Instant, raft: &Consensus) -> bool {
        let timeout = self.config.timing.tick * 3 * Timing::HEARTBEAT_TICKS as u32;
        self.followers().has_heard_quorum(now, timeout, raft)
    }

    /// Returns a predicate for followers that haven't acknowledged within an election timeout.
    pub(crate) fn silence_predicate(
        leader: Option<&Self>,
        now: Instant,
    ) -> impl Fn(MemberId) -> bool {
        move |member| {
            let Some(leader) = leader else {
                return false;
            };
            let timeout = leader.config.timing.election_min();
            leader
                .followers()
                .recently_heard(now, timeout)
                .all(|id| id != member)
        }
    }

    /// The term must be persisted, because a sole voter wins before it is. After a crash it would
    /// lead the same term again, with different entries at the same indices.
    pub(crate) fn may_propose(&self, now: Instant, replica: &Replica) -> bool {
        !guard!(
            "propose-before-term-persisted",
            !replica.is_term_persisted()
        ) && self.has_quorum(now, replica.raft())
    }

    /// Like [`Self::may_propose`], but also requires space in the window for one more entry.
    pub(crate) fn may_propose_entry(
        &self,
        now: Instant,
        replica: &Replica,
        applied: LogIndex,
    ) -> bool {
        let unapplied = replica.raft().log().last() - applied;
        unapplied < self.config.limits.window_entries_max as u64 && self.may_propose(now, replica)
    }

    /// Whether the leader may order client requests.
    ///
    /// Requests are classified by the service version set in the log, so the log must contain this
    /// cluster's settings, and this build must support their version and format. If it doesn't, the
    /// node stops once it executes those settings.
    pub(crate) fn may_order(&self, replica: &Replica, peers: &Peers) -> bool {
        let settings = replica.raft().settings();
        let service = &self.config.service;
        if guard!(
            "order-before-founding",
            !peers.has_own_settings(replica.raft())
        ) {
            return false;
        }

        let is_later_version = settings.service_version() > service.version();
        if guard!("order-for-later-version", is_later_version) {
            return false;
        }

        let is_later_format = settings.service.format() > service.own().format();
        if guard!("order-for-later-format", is_later_format) {
            return false;
        }

        !guard!("order-before-term-persisted", !replica.is_term_persisted())
    }

    pub(crate) fn set_members(&mut self, now: Instant, members: &[MemberId], raft: &Consensus) {
        let voters: Vec<NodeId> = raft.membership().incoming().map(MemberId::node).collect();
        self.replicator.set_members(now, members);
        self.read_indexes.set_members(members);
        self.orderer.repliers_mut().set_nodes(&voters);
    }

    pub(crate) fn status_of(&self, now: Instant, member: MemberId) -> Option<PeerStatus> {
        let progress = self.followers().get(member)?;
        let owed = self.orderer.repliers().owed(member.node());
        Some(progress.status(now, owed))
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = Queue> {
        self.orderer
            .queues()
            .into_iter()
            .chain([self.read_indexes.queue()])
    }

    pub(crate) fn check(&self, members: &[MemberId], raft: &Consensus) -> Result<(), String> {
        self.orderer.check(raft.log().last())?;
        self.replicator.check(members, raft)?;
        self.aggregation.check()
    }
}

impl Leader {
    /// Number of requests waiting to be ordered, including any whose bodies have since been
    /// evicted.
    pub(crate) fn pending_requests(&self) -> usize {
        self.orderer.pending()
    }

    /// Returns the next entries to propose, as far as the replier queues and the window allow.
    ///
    /// Repliers are already assigned, so the caller must call [`Self::finish_batch`] if Raft
    /// appends the entries, or `Orderer::retract` if it refuses them.
    pub(crate) fn next_batch(
        &mut self,
        intake: &Intake,
        execution: &mut Execution,
        bodies: &Bodies,
        cx: &mut Context<'_>,
    ) -> Option<Vec<AppendEntry>> {
        let now = cx.now;
        let raft = cx.raft;
        if self.orderer.pending() == 0 {
            return None;
        }

        // A restarted node can't enforce the quota until it knows the size of its tables.
        let is_replaying = execution.is_replaying()
            && !self.orderer.has_applied_earlier_terms(execution.applied());
        // Without a quorum, new entries couldn't commit, and their Appends would keep the followers
        // that still hear us from electing a better leader.
        if is_replaying || !self.has_quorum(now, raft) {
            cx.counters().ordering_stalls += 1;
            return None;
        }

        let position = LogPosition {
            last: raft.log().last(),
            applied: execution.applied(),
            time: self.time(now),
        };
        let batch = self.orderer.next_batch(
            position,
            self.replicator.followers(),
            intake,
            execution.backlog_mut(),
            bodies,
            cx,
        );

        let unapplied = execution.operations_until(position.last + batch.entries.len() as u64);
        self.orderer
            .adapt_to_service(execution.backlog_mut(), unapplied);

        if batch.is_stalled {
            cx.counters().ordering_stalls += 1;
        }
        if batch.entries.is_empty() {
            return None;
        }
        Some(batch.entries)
    }

    /// Dequeues the requests that Raft has appended from index `first` on.
    pub(crate) fn finish_batch(&mut self, first: LogIndex, log: &Log, out: &mut Outbox) {
        let counters = out.counters_mut();
        counters.batches_proposed += 1;

        for index in first..=log.last() {
            let entry = log.get(index).map(|record| &record.entry);
            counters.requests_ordered += 1;
            if entry.is_some_and(|entry| entry.mark != Mark::NONE) {
                counters.requests_marked += 1;
            }

            let was_forwarded = self.orderer.pop();
            if was_forwarded {
                counters.requests_ordered_by_forward_ids += 1;
                self.health.ordered(entry.map(|entry| &entry.request));
            } else {
                self.health.ordered(None);
            }
        }
    }

    /// Chooses the replier for a tick entry. Returns `None` if every replier's queue is full.
    pub(crate) fn assign_tick_replier(
        &mut self,
        now: Instant,
        raft: &Consensus,
        applied: LogIndex,
    ) -> Option<NodeId> {
        let position = LogPosition {
            last: raft.log().last(),
            applied,
            time: self.time(now),
        };
        self.orderer.assign_replier(
            now,
            orderer::ReplierNeeds::TICK_ENTRY,
            position,
            self.replicator.followers(),
        )
    }

    pub(crate) fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        self.orderer
            .repliers_mut()
            .handle_applied(now, self.config.me.node(), index);
        self.replicator.handle_applied(index);
    }

    /// Names our newest saved state while we can't save another, or else `None`.
    pub(crate) fn set_last_saved(&mut self, index: Option<LogIndex>) {
        self.replicator.set_last_saved(index);
    }

    /// Counts a client packet that was addressed to all nodes and is meant for the log.
    pub(crate) fn record_client_packet(&mut self) {
        self.client_packets += 1;
    }

    /// Fetches the requests reported by a follower that never reached the leader.
    pub(crate) fn handle_forward_ids(
        &mut self,
        from: MemberId,
        forward_ids: &ForwardIds,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        cx.counters().forward_ids_received += 1;

        for identity in &forward_ids.identities {
            if !self.wants_forwarded_id(cx.now, from, identity, cx.raft, bodies) {
                continue;
            }

            bodies.schedule_fetch(cx.now, Missing::from_forward_ids(*identity, from), cx.out);
            // If we turn out to be deaf, the last reporter becomes our successor.
            if cx.raft.membership().can_lead(from) {
                self.health.record_miss(from, self.client_packets);
            }
        }
    }

    /// Whether to fetch a request that `from` reported in ForwardIds.
    ///
    /// A request may be worth fetching even if it is in the log, because the follower's copy
    /// carries the client's current address.
    fn wants_forwarded_id(
        &self,
        now: Instant,
        from: MemberId,
        identity: &Digest,
        raft: &Consensus,
        bodies: &mut Bodies,
    ) -> bool {
        // We haven't missed it. It's only waiting for its turn.
        if bodies.unordered().contains(identity) {
            return false;
        }

        let log = raft.log();
        let Some(index) = log.find(identity) else {
            return true;
        };
        let Some(record) = log.get(index) else {
            return true;
        };

        let has_applied = self
            .followers()
            .get(from)
            .is_some_and(|follower| follower.reported().applied() >= index);
        if record.entry.request.session.is_none() {
            // The same bytes count as a new sessionless request once the old one is forgotten.
            // Reads are never remembered, so they count as new only if the follower has applied the
            // entry.
            let is_copy = bodies.was_ordered(now, &record.entry.request);
            return !guard!("forwarded-id-was-ordered", is_copy)
                && (has_applied || !record.entry.read_only);
        }

        // The client is still retransmitting after the entry left the follower's log. A recent
        // entry proves nothing, because its Append may have crossed the ForwardIds.
        has_applied && bodies.is_too_old(now, record.arrived_at)
    }

    /// Takes over the replies that a failed member may not have sent.
    ///
    /// Only its newest entries matter, because replier queues are bounded. Replies that the client
    /// has since acknowledged are skipped, as are entries from before a disaster recovery (see
    /// docs/internals/protocol/clusters.md#timelines).
    pub(crate) fn inherit_replies_from(
        &mut self,
        now: Instant,
        failed: MemberId,
        log: &Log,
        cluster: ClusterId,
    ) {
        /// Covers the time that it takes to replace a silent leader.
        const READ_AGE_MAX: Duration = Duration::from_millis(200);

        if !self.config.mode.is_spread() {
            return;
        }

        let window = self.config.limits.window_entries_max as u64;
        let queue_max = self.config.limits.replier_queue_max;
        let oldest = log.first().max(log.last().saturating_sub(window));
        let mut assigned_count = 0;
        let mut first_unacked_by_client = BTreeMap::new();

        for index in (oldest..=log.last()).rev() {
            let Some(record) = log.get(index) else {
                continue;
            };
            if assigned_count == queue_max
                || guard!(
                    "inherit-from-earlier-cluster",
                    !log.settings_at(index).cluster.agrees_with(cluster)
                )
            {
                break;
            }
            if !record.entry.is_request() {
                continue;
            }

            let head = record.entry.request;
            // We iterate newest first, so each client's latest `first_unacked` is the one recorded.
            let is_answered = match head.session {
                Some(session) if !head.opens_session() => {
                    let first_unacked = first_unacked_by_client
                        .entry(session.client)
                        .or_insert(session.first_unacked);
                    session.seq < *first_unacked
                }
                _ => false,
            };
            if record.entry.replier != failed.node() {
                continue;
            }
            assigned_count += 1;

            // We can't tell whether a request to open a session was answered, so take over only the
            // most recent ones.
            let is_old_opening = head.opens_session() && assigned_count > QUEUE_MIN;
            // The log doesn't show that a client's last reads were answered, and they may be slow.
            // A client that is still waiting retransmits.
            let is_old_read =
                record.entry.read_only && self.time(now).since(record.entry.time) > READ_AGE_MAX;
            if !is_answered && !is_old_opening && !is_old_read {
                // Keep the body, as a short log may drop the entry as soon as it's applied.
                self.inherited_requests
                    .insert(index, (head, record.body.clone()));
            }
        }
    }

    /// Removes an inherited request whose entry has been applied, for the caller to handle like a
    /// client retransmission.
    pub(crate) fn pop_inherited(
        &mut self,
        applied: LogIndex,
        out: &mut Outbox,
    ) -> Option<(RequestHead, Bytes)> {
        while let Some(first) = self.inherited_requests.first_entry()
            && *first.key() <= applied
        {
            let (head, body) = first.remove();
            // A sessionless client could mistake the reply for that of another request.
            if !guard!("inherit-sessionless", head.session.is_none()) {
                out.counters_mut().replies_taken_over += 1;
                return Some((head, body));
            }
        }

        None
    }
}

impl Leader {
    /// Sends new entries and commit indexes to the followers, and reports the leader's own progress
    /// to the aggregator.
    pub(crate) fn replicate(&mut self, applied: LogIndex, peers: &Peers, cx: &mut Context<'_>) {
        let time = self.time(cx.now);
        let Self {
            config,
            orderer,
            replicator,
            read_indexes,
            aggregation,
            ..
        } = self;

        orderer.repliers_mut().measure(
            cx.now,
            cx.raft.commit(),
            replicator.followers().in_step_count(),
        );

        let now = cx.now;
        let is_commit_awaited = |notified, commit| {
            orderer.pending() > 0
                || orderer
                    .repliers()
                    .is_reply_owed_by_others(config.me.node(), notified, commit)
                || read_indexes.is_commit_awaited(now, notified, commit)
        };
        replicator.replicate(time, is_commit_awaited, aggregation, cx);
        aggregation.report_persisted(applied, peers, cx);
    }

    pub(crate) fn maintain_aggregator(&mut self, peers: &Peers, cx: &mut Context<'_>) {
        if cx.out.aggregator().is_none() {
            return;
        }

        let has_deaf_follower = self.followers().has_deaf_follower();
        let must_retransmit = self.aggregation.maintain(has_deaf_follower, peers, cx);
        if must_retransmit {
            self.replicator.retransmit_now(&self.aggregation, cx);
        }
    }

    pub(crate) fn is_steady(&self, raft: &Consensus) -> bool {
        raft.has_committed_in_term()
            && !raft.is_transferring()
            && self.inherited_requests.is_empty()
    }

    /// Chooses the replier for requests that arrive while the group is idle. `service_wait` is how
    /// long entries wait for execution on this node.
    pub(crate) fn choose_first_replier(
        &mut self,
        now: Instant,
        service_wait: Duration,
        raft: &Consensus,
    ) {
        let current = self.orderer.repliers().idle_replier();
        let replier = self
            .followers()
            .fastest_replier(now, current, service_wait, raft);
        self.orderer.repliers_mut().set_idle_replier(replier);
    }

    pub(crate) fn retransmit_unacknowledged(&mut self, cx: &mut Context<'_>) {
        self.replicator
            .retransmit_unacknowledged(&self.aggregation, cx);
    }

    /// Returns the acknowledgement to pass on to Raft, unless it is invalid. `ack` must be from the
    /// current term.
    pub(crate) fn record_ack(
        &mut self,
        from: MemberId,
        ack: &AppendAck,
        cx: &mut Context<'_>,
    ) -> Option<AppendAck> {
        let now = cx.now;
        // No follower can have more of our log than we do. Raft wouldn't check, and would count the
        // follower for entries that we have yet to append.
        if ack.matched.max(ack.applied) > cx.raft.log().last() {
            guard!("ack-beyond-log");
            cx.counters().acks_ignored_beyond_log += 1;
            return None;
        }

        let ack_for_raft = self.replicator.record_ack(now, from, ack, cx.raft)?;

        let repliers = self.orderer.repliers_mut();
        repliers.handle_applied(now, from.node(), ack.applied);
        repliers.handle_ack(
            from.node(),
            ack.matched,
            now + self.config.timing.applied_report,
        );

        if ack.heartbeat {
            self.health
                .record_disk_wait(now, from, Duration::from_micros(ack.disk_wait_us.into()));
        }

        Some(ack_for_raft)
    }

    /// Retains the log after `index`, if it still exists, while a follower receives the snapshot at
    /// that index.
    pub(crate) fn handle_snapshot_download(
        &mut self,
        from: MemberId,
        index: LogIndex,
        raft: &Consensus,
    ) {
        let has_later_entries = index + 1 >= raft.log().oldest();
        if has_later_entries
            && raft
                .peer_progress(from)
                .is_some_and(|(matched, _)| matched < index)
        {
            self.replicator.retain_log_for_snapshot(from, index);
        }
    }

    /// Converts a follower's Installed report into an acknowledgement.
    ///
    /// The entry must be in the leader's own log, because the follower's snapshot may come from a
    /// later term.
    pub(crate) fn handle_installed(
        &mut self,
        from: MemberId,
        installed: Installed,
        cx: &mut Context<'_>,
    ) -> Option<AppendAck> {
        let applied = self.followers().get(from)?.reported().applied();
        let matches_log = cx.raft.log().term_at(installed.index) == Some(installed.term);
        if matches_log || mutated!(InstalledBelieved) {
            return Some(AppendAck {
                matched: installed.index,
                applied,
                ..AppendAck::default()
            });
        }

        // We have compacted the entry since, so we can't check it. Tell the follower what we need
        // now.
        if installed.index < cx.raft.log().oldest() {
            guard!("installed-before-log");
            self.replicator.send_behind(from, cx);
        } else {
            guard!("installed-of-other-entry");
            cx.counters().snapshot_reports_ignored += 1;
        }
        None
    }

    pub(crate) fn aggregator_deadline(&self, raft: &Consensus) -> Option<Instant> {
        self.aggregation.next_due(raft)
    }

    pub(crate) fn aggregation_mut(&mut self) -> &mut Aggregation {
        &mut self.aggregation
    }

    /// Records a member's progress as reported by the aggregator.
    ///
    /// Returns whether the caller must pass `progress` to Raft as an acknowledgement.
    pub(crate) fn record_aggregated_progress(
        &mut self,
        arm: u64,
        progress: &MemberProgress,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        if progress.id == self.config.me
            || !self.aggregation.accept_progress(arm, progress, peers, cx)
        {
            return false;
        }

        let Some(is_new) = self.replicator.record_aggregated_progress(
            progress.id,
            progress.matched,
            progress.applied,
        ) else {
            return false;
        };

        self.orderer
            .repliers_mut()
            .handle_applied(cx.now, progress.id.node(), progress.applied);
        is_new
    }
}

impl Leader {
    pub(crate) fn read_indexes(&self) -> &ReadIndexes {
        &self.read_indexes
    }

    pub(crate) fn read_indexes_mut(&mut self) -> &mut ReadIndexes {
        &mut self.read_indexes
    }

    pub(crate) fn handle_read_query(
        &mut self,
        from: MemberId,
        process: u32,
        query: ReadQuery,
        cx: &mut Context<'_>,
    ) {
        self.read_indexes
            .handle_query(from, process, query, self.time(cx.now), cx);
    }

    /// Releases confirmed read indexes and starts the next round. Returns the answer to this node's
    /// own query.
    pub(crate) fn advance_reads(&mut self, cx: &mut Context<'_>) -> Option<ReadIndex> {
        let followers = self.replicator.followers();
        let Context { now, raft, .. } = *cx;
        // Don't start rounds without a quorum, because they would keep the followers from electing
        // another leader. See docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.
        let has_quorum =
            || followers.has_heard_quorum(now, self.config.timing.election_min(), raft);
        self.read_indexes.advance(has_quorum, followers, cx)
    }
}

impl Leader {
    /// Returns the pending upgrade, if any member supports a newer service version or format.
    pub(crate) fn pending_upgrade(
        &self,
        now: Instant,
        leader_agrees: bool,
        raft: &Consensus,
    ) -> Option<Upgrade> {
        let settings = raft.settings();
        if settings.service_version() == 0 {
            return None;
        }

        let own_offer = Offer {
            fingerprint: if leader_agrees {
                self.offer.fingerprint
            } else {
                0
            },
            ..self.offer
        };
        // A node that is being replaced may come back with the old build, so it blocks the upgrade
        // like a silent member.
        let awaited_nodes = raft.membership().awaited.iter();
        let offers = std::iter::once((self.config.me.node(), Some(own_offer)))
            .chain(self.followers().offers(now))
            .chain(awaited_nodes.map(|node| (*node, None)));
        Upgrade::find(&settings.service, settings.is_upgrade_held, offers)
    }

    /// The newest format that this node and the followers that have answered it support. A silent
    /// founder doesn't count, or a slow disk would start the cluster with older rules.
    pub(crate) fn founding_format(&self) -> Format {
        // One that has exited since still counts, like its clock reading in the leader's quorum.
        let offers = self.followers().last_offers();
        offers.fold(self.offer.format, |format, offer| format.min(offer.format))
    }

    /// Returns whether an upgrade is ready, and otherwise logs any change in what blocks it.
    pub(crate) fn poll_upgrade(
        &mut self,
        now: Instant,
        leader_agrees: bool,
        raft: &Consensus,
    ) -> bool {
        let Some(upgrade) = self.pending_upgrade(now, leader_agrees, raft) else {
            return false;
        };
        if upgrade.is_ready() {
            return true;
        }

        let has_changed = self.logged_upgrade.as_ref() != Some(&upgrade);
        if has_changed && now.since(self.upgrade_logged_at) >= UPGRADE_LOG_INTERVAL {
            tracing::info!(node = %self.config.me.node(), "{upgrade}");
            self.logged_upgrade = Some(upgrade);
            self.upgrade_logged_at = now;
        }
        false
    }
}

/// Leadership transfer. Each method returns the member that should take over, if any.
impl Leader {
    pub(crate) fn successor_if_deaf(
        &mut self,
        election: &mut Election,
        cx: &mut Context<'_>,
    ) -> Option<MemberId> {
        self.health
            .successor_if_deaf(&self.config, self.client_packets, election, cx)
    }

    /// Returns a successor that has applied more than `applied`, if this leader's disk or service
    /// hangs or its disk is much slower than its followers'.
    pub(crate) fn successor_if_stalled(
        &mut self,
        applied: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<MemberId> {
        let now = cx.now;
        let raft = cx.raft;
        let followers = raft
            .membership()
            .voters()
            .filter_map(|id| self.followers().get(id));
        let follower_applied = followers
            .map(|follower| follower.reported().applied())
            .max()
            .unwrap_or(0);

        let time = self.time(now);
        let candidate = self.followers().most_applied_successor(now, raft);
        let candidate_id = candidate.map(|candidate| candidate.member);
        let standstill = self.health.detect_standstill(
            time,
            &self.config.timing,
            applied,
            follower_applied,
            candidate_id,
            cx,
        )?;

        // A successor that is no further than we are may be stuck on the same entry.
        let successor = candidate.filter(|candidate| candidate.applied > applied)?;
        let should_log = self.health.begin_transfer();
        if should_log {
            let what = match standstill {
                Standstill::Hang => "the leader's disk or service is stalled",
                Standstill::SlowDisk => {
                    "the leader's disk is much slower than its followers' disks"
                }
            };
            tracing::warn!(
                node = %self.config.me.node(),
                to = %successor.member.node(),
                applied,
                commit = raft.commit(),
                "{what}; transferring leadership"
            );
        }

        cx.counters().leadership_transferred_hang += 1;
        Some(successor.member)
    }

    /// Whether no follower has executed more than `applied`, although they have had time to.
    pub(crate) fn has_no_follower_ahead(
        &self,
        now: Instant,
        applied: LogIndex,
        raft: &Consensus,
    ) -> bool {
        let successor = self.followers().most_applied_successor(now, raft);
        now >= self.elected_at + DIVERGED_HANDOVER_TIMEOUT
            && successor.is_none_or(|successor| successor.applied <= applied)
    }

    /// Chooses a successor because this leader's service state has diverged.
    ///
    /// A leader that diverged during its term hands over immediately. One that was elected without
    /// usable state waits for a follower to get ahead of `applied`, or else a fully diverged
    /// cluster would change leaders on every tick.
    ///
    /// The wait ends after [`DIVERGED_HANDOVER_TIMEOUT`], because the followers may be stuck on an
    /// entry that panics, which an operator can skip only if the leader is stuck on it too.
    pub(crate) fn successor_after_divergence(
        &self,
        now: Instant,
        applied: LogIndex,
        raft: &Consensus,
    ) -> Option<MemberId> {
        let successor = self.followers().most_applied_successor(now, raft)?;
        if raft.is_transferring() {
            return None;
        }

        let has_applied_in_term = raft.log().term_at(applied) == Some(raft.term());
        let has_waited = now >= self.elected_at + DIVERGED_HANDOVER_TIMEOUT;
        if has_applied_in_term || successor.applied > applied || has_waited {
            Some(successor.member)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::settings::Settings;
    use crate::node::context::context;
    use crate::node::fixture::*;

    #[test]
    fn a_leader_proposes_only_within_an_election_timeout_after_it_has_heard_a_quorum() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        assert_eq!(
            [100, 101].map(|millis| leader.may_propose(at(millis), &parts.replica)),
            [true, false]
        );
        parts.acknowledge(at(101), &mut leader, 3);
        assert!(leader.may_propose(at(101), &parts.replica));
    }

    #[test]
    fn a_leader_orders_no_requests_for_a_later_version_or_format_than_its_own() {
        let newest = Format::NEWEST;
        for (version, format, may_order) in [
            (1, newest, true),
            (2, newest, false),
            (1, newest.next(), false),
        ] {
            let (mut parts, leader) = Parts::leading(|_| {});
            let service = Arc::new(settings().service.with_version(version).with_format(format));
            parts.extend(vec![settings_entry(&Settings {
                service,
                ..settings()
            })]);

            assert_eq!(
                leader.may_order(&parts.replica, &parts.peers),
                may_order,
                "{version} {format:?}"
            );
        }
    }

    #[test]
    fn a_leader_that_was_elected_with_a_diverged_state_hands_over_after_a_pause() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        // No follower has applied past entry 99, which isn't from this term.
        for (millis, own, successor) in [
            (1999, 99, None),
            (2000, 0, Some(member(3))),
            (2000, 99, Some(member(3))),
        ] {
            parts.acknowledge(at(millis), &mut leader, 3);
            assert_eq!(
                leader.successor_after_divergence(at(millis), own, parts.replica.raft()),
                successor
            );
        }
    }

    #[test]
    fn an_acknowledgement_beyond_the_log_is_not_counted() {
        let (mut parts, mut leader) = Parts::elected(|_| {});
        for (matched, applied, is_counted) in [(1, 1, true), (2, 1, false), (1, 2, false)] {
            let ack = AppendAck {
                matched,
                applied,
                ..AppendAck::default()
            };
            assert_eq!(
                leader
                    .record_ack(member(2), &ack, context!(parts, START))
                    .is_some(),
                is_counted
            );
        }
    }

    #[test]
    fn the_leader_answers_for_a_failed_replier_once_it_has_applied_the_entry() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        parts.log_request(1, 2);
        parts.log_request(2, 3);
        leader.inherit_replies_from(
            START,
            member(2),
            parts.replica.raft().log(),
            parts.out.cluster(),
        );
        let taken = [1, 3, 3].map(|applied| leader.pop_inherited(applied, &mut parts.out));
        assert_eq!(taken, [None, Some(request(1)), None]);
    }

    #[test]
    fn a_forward_ids_message_makes_the_leader_fetch_only_unknown_requests() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        parts.log_request(1, 2);
        parts.insert_request(2);
        let identities = [1, 2, 3].map(|seq| request(seq).0.identity);
        let forward_ids = ForwardIds {
            identities: identities.into(),
        };

        leader.handle_forward_ids(
            member(2),
            &forward_ids,
            &mut parts.bodies,
            context!(parts, START),
        );
        assert_eq!(
            identities.map(|identity| parts.bodies.stop_fetching(&identity)),
            [false, false, true]
        );
    }

    #[test]
    fn check_finds_followers_that_are_not_the_members() {
        let (parts, mut leader) = Parts::leading(|_| {});
        assert_eq!(
            leader.check(parts.peers.members(), parts.replica.raft()),
            Ok(())
        );
        leader.set_members(START, &[member(2)], parts.replica.raft());
        assert_broken(
            leader.check(parts.peers.members(), parts.replica.raft()),
            "not the members",
        );
    }
}
