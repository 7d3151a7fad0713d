//! The leader of a term (docs/internals/protocol/normal-case.md#order-and-replier to
//! docs/internals/protocol/normal-case.md#commit). It exists from the election until term or role
//! change, and nothing of it outlasts that.
//!
//! | part | decides |
//! |---|---|
//! | [`Orderer`] | which requests get the next entries, and which node answers each |
//! | [`Replicator`] | what each follower is sent, and when it is sent again |
//! | [`ReadIndexes`] | when a read index is safe to release |
//! | [`Aggregation`] | whether followers acknowledge through the aggregator |
//! | [`Health`] | whether another node should lead |
//! | [`Upgrade`] | whether the version of the service can change |
//!
//! The leader never steps Raft. It returns entries to propose, acknowledgements to count and
//! members to transfer leadership to.

mod aggregation;
mod health;
mod orderer;
mod read_indexes;
mod replicator;
mod upgrade;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::Mark;
use r2p2::{Digest, Instant};

use self::aggregation::Aggregation;
use self::health::{Health, Standstill};
use self::orderer::{Orderer, Position};
use self::read_indexes::ReadIndexes;
use self::replicator::{Followers, Replicator};
use self::upgrade::{Offer, Upgrade};
use super::election::Election;
use crate::config::{NodeConfig, Timing};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, MemberId, NodeId};
use crate::log::Log;
use crate::log::entry::RequestHead;
use crate::message::{
    AppendAck, AppendEntry, Figures, ForwardIds, Installed, ReadIndex, ReadQuery,
};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::{PeerStatus, Queue};
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;
use crate::node::requests::intake::Intake;
use crate::requests::fetcher::Missing;
use crate::requests::repliers::QUEUE_MIN;

/// Minimum time between two log lines about a pending upgrade of the service's version. It also
/// gives a new leader time to hear from its followers.
const UPGRADE_LOG_PAUSE: Duration = Duration::from_secs(1);

/// How long a leader whose service state is diverged or lost waits for a follower that has applied
/// more entries. After this time, it may transfer leadership even to a follower that has not.
const UNSOUND_LEADS_FOR: Duration = Duration::from_secs(2);

/// State of a leader in its term.
#[derive(Debug)]
pub(crate) struct Leader {
    config: Arc<NodeConfig>,
    /// Time of the election.
    elected: Instant,
    /// Value of the clock that timestamps log entries, at the moment when this leader was elected.
    /// It continues from the timestamp in the last received heartbeat, plus the time elapsed since.
    /// It is never earlier than the last entry's timestamp.
    log_time: Instant,
    orderer: Orderer,
    replicator: Replicator,
    read_indexes: ReadIndexes,
    aggregation: Aggregation,
    health: Health,
    /// Requests that a failed node was supposed to answer, by log index. This leader sends their
    /// replies instead.
    inherited: BTreeMap<LogIndex, (RequestHead, Bytes)>,
    /// What this node's executable could upgrade the cluster to: a version of the service, with its
    /// hash, and a version of the message and file format.
    program: Offer,
    /// The pending upgrade of the service's version that was logged last, and when it was logged.
    logged_upgrade: (Option<Upgrade>, Instant),
}

/// Methods for beginning the leader's term and tracking the group's members during it.
impl Leader {
    /// Creates the state of a newly elected leader. `log_time` is the current value of the clock
    /// with which leaders timestamp log entries. The first entry of the new term is already in the
    /// log.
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
            elected: now,
            log_time,
            orderer: Orderer::new(config, raft, applied, bodies),
            replicator: Replicator::new(now, config, peers.members(), last, applied),
            read_indexes: ReadIndexes::new(config.me),
            aggregation: Aggregation::new(now, config, last),
            health: Health::default(),
            inherited: BTreeMap::new(),
            program: Offer::of(config.service.own()),
            logged_upgrade: (None, now),
        }
    }

    /// Returns the current log time, which the leader writes into entries. It never follows the
    /// wall clock and never goes back (docs/internals/protocol/sessions.md).
    pub(crate) fn time(&self, now: Instant) -> Instant {
        self.log_time + now.since(self.elected)
    }

    /// The followers and their progress.
    pub(crate) fn followers(&self) -> &Followers {
        self.replicator.followers()
    }

    /// Returns the leader's record of each follower's replication progress, so that the caller can
    /// record events that affect only replication.
    pub(crate) fn replicator_mut(&mut self) -> &mut Replicator {
        &mut self.replicator
    }

    /// The queue of requests that wait for an entry, and the assignment of replies to nodes.
    pub(crate) fn orderer_mut(&mut self) -> &mut Orderer {
        &mut self.orderer
    }

    /// Whether a quorum was heard within an election timeout.
    pub(crate) fn has_quorum(&self, now: Instant, raft: &Consensus) -> bool {
        self.followers()
            .heard_quorum(now, self.config.timing.election_min(), raft)
    }

    /// Whether a quorum was heard within three heartbeats. That makes it unlikely that another node
    /// leads too, because followers wait for longer before they suspect their leader.
    pub(crate) fn is_unrivalled(&self, now: Instant, raft: &Consensus) -> bool {
        let within = self.config.timing.tick * 3 * Timing::HEARTBEAT_TICKS as u32;
        self.followers().heard_quorum(now, within, raft)
    }

    /// Returns a predicate that says whether a follower has acknowledged nothing for an election
    /// timeout. If `leader` is `None` (this node does not lead), the predicate is always false.
    pub(crate) fn silence(leader: Option<&Self>, now: Instant) -> impl Fn(MemberId) -> bool {
        move |member| {
            leader.is_some_and(|leader| {
                leader
                    .followers()
                    .acknowledging(now, leader.config.timing.election_min())
                    .all(|id| id != member)
            })
        }
    }

    /// Whether the leader may propose anything: it has a quorum, and its term is persisted.
    ///
    /// A node that is alone in its group waits for no votes, so it leads before its term is
    /// persisted. If it crashed then, it would lead the same term again, with other entries at the
    /// same indices.
    pub(crate) fn may_propose(&self, now: Instant, replica: &Replica) -> bool {
        !guard!("propose-before-term-persisted", !replica.is_term_safe())
            && self.has_quorum(now, replica.raft())
    }

    /// Whether the leader may propose an entry that is not a client request, and the window of
    /// unapplied entries has room for it. The node has executed the log up to `applied`.
    pub(crate) fn may_propose_entry(
        &self,
        now: Instant,
        replica: &Replica,
        applied: LogIndex,
    ) -> bool {
        let has_room =
            replica.raft().log().last() - applied < self.config.limits.window_entries_max as u64;
        has_room && self.may_propose(now, replica)
    }

    /// Whether the leader may append client requests to the log. Its term must be persisted.
    ///
    /// The leader must classify each request as a read or a write, using the service version that
    /// the log has set. So the result is false until the log has this cluster's own settings. It is
    /// also false if the log has set a newer service version or data format than this program
    /// knows. In that case the node stops when it executes the entry with that setting.
    pub(crate) fn may_order(&self, replica: &Replica, peers: &Peers) -> bool {
        let settings = replica.raft().settings();
        let service = &self.config.service;
        !guard!(
            "order-before-founding",
            !peers.has_own_settings(replica.raft())
        ) && !guard!(
            "order-for-later-version",
            settings.service_version() > service.version()
        ) && !guard!(
            "order-for-later-format",
            settings.service.format() > service.own().format()
        ) && !guard!("order-before-term-persisted", !replica.is_term_safe())
    }

    /// Updates the leader after a membership change. It now replicates its log to `members`, and
    /// chooses among the voters in `raft` when it assigns a node to answer a client.
    pub(crate) fn set_members(&mut self, now: Instant, members: &[MemberId], raft: &Consensus) {
        let voters: Vec<NodeId> = raft.membership().incoming().map(MemberId::node).collect();
        self.replicator.set_members(now, members);
        self.read_indexes.set_members(members);
        self.orderer.repliers_mut().set_nodes(&voters);
    }

    /// Returns the status report about the follower `member`; `None` if it is not a follower.
    pub(crate) fn status_of(&self, now: Instant, member: MemberId) -> Option<PeerStatus> {
        Some(
            self.followers()
                .get(member)?
                .status(now, self.orderer.repliers().owed(member.node())),
        )
    }

    /// Returns the length and the limit of each queue that can grow in a leader.
    pub(crate) fn queues(&self) -> impl Iterator<Item = Queue> {
        self.orderer
            .queues()
            .into_iter()
            .chain([self.read_indexes.queue()])
    }

    /// Checks the invariants of the leader's components for ordering requests, replicating the log
    /// and using the aggregator. `members` are the members of the group other than this leader.
    pub(crate) fn check(&self, members: &[MemberId], raft: &Consensus) -> Result<(), String> {
        self.orderer.check(raft.log().last())?;
        self.replicator.check(members, raft)?;
        self.aggregation.check()
    }
}

/// Methods that put client requests into the order of the log.
impl Leader {
    /// Number of requests that wait to be ordered. It may include requests whose bodies have been
    /// removed meanwhile.
    pub(crate) fn pending(&self) -> usize {
        self.orderer.pending()
    }

    /// Returns log entries for the next waiting client requests, to be proposed to Raft. Their
    /// number is bounded by the limits on each node's outstanding replies and on the leader's
    /// unapplied entries.
    ///
    /// Each returned entry is already assigned to the node that will reply to the client. So the
    /// caller must call [`Self::ordered`] if Raft appends the entries, or `Orderer::retract` if
    /// Raft refuses them.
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
        // A restarted node does not know the size of its tables yet, so it cannot enforce the
        // quota.
        let is_replaying = execution.is_replaying()
            && !self.orderer.has_applied_earlier_terms(execution.applied());
        if is_replaying || !self.has_quorum(now, raft) {
            cx.counters().ordering_stalls += 1;
            return None;
        }
        let at = Position {
            last: raft.log().last(),
            applied: execution.applied(),
            time: self.time(now),
        };
        let (entries, is_stalled) = self.orderer.next_batch(
            at,
            self.replicator.followers(),
            intake,
            execution.backlog_mut(),
            bodies,
            cx,
        );
        let unapplied = execution.operations_until(at.last + entries.len() as u64);
        self.orderer
            .follow_service(execution.backlog_mut(), unapplied);
        cx.counters().ordering_stalls += u64::from(is_stalled);
        (!entries.is_empty()).then_some(entries)
    }

    /// Updates the leader's queue of waiting requests and its counters after its latest batch of
    /// requests was appended to `log`, from the index `first` on.
    pub(crate) fn ordered(&mut self, first: LogIndex, log: &Log, out: &mut Outbox) {
        out.counters_mut().batches_proposed += 1;
        for index in first..=log.last() {
            let is_by_forward_ids = self.orderer.pop();
            self.health.ordered(
                is_by_forward_ids
                    .then(|| log.get(index))
                    .flatten()
                    .map(|record| &record.entry.request),
            );
            let is_marked = log
                .get(index)
                .is_some_and(|record| record.entry.mark != Mark::NONE);
            out.counters_mut().requests_marked += u64::from(is_marked);
            out.counters_mut().requests_ordered += 1;
            out.counters_mut().requests_ordered_by_forward_ids += u64::from(is_by_forward_ids);
        }
    }

    /// Chooses the node that will answer clients for the next log entry. That entry holds no
    /// request, only a timestamp and session updates such as keep-alives. Returns `None` if every
    /// node already owes the maximum number of replies.
    pub(crate) fn announce_replier(
        &mut self,
        now: Instant,
        raft: &Consensus,
        applied: LogIndex,
    ) -> Option<NodeId> {
        let at = Position {
            last: raft.log().last(),
            applied,
            time: self.time(now),
        };
        self.orderer.announce(
            now,
            orderer::Need::TICK_ENTRY,
            at,
            self.replicator.followers(),
        )
    }

    /// Notes that this node has executed the entries up to `index`, and has sent its replies.
    pub(crate) fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        self.orderer
            .repliers_mut()
            .applied(now, self.config.me.node(), index);
        self.replicator.handle_applied(index);
    }

    /// Notes whether the service has panicked on this node.
    pub(crate) fn set_halted(&mut self, is_halted: bool) {
        self.replicator.set_halted(is_halted);
    }

    /// Handles a follower's list of client requests that it has received but that still have no log
    /// entry. The leader fetches the ones that it lacks, which were lost on their way to the
    /// leader.
    pub(crate) fn handle_forward_ids(
        &mut self,
        from: MemberId,
        forward_ids: &ForwardIds,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        cx.counters().forward_ids_received += 1;
        for identity in &forward_ids.identities {
            if self.wants_forwarded_id(cx.now, from, identity, cx.raft, bodies) {
                bodies.note_missing(cx.now, Missing::of_forward_ids(*identity, from), cx.out);
                if cx.raft.membership().may_lead(from) {
                    self.health
                        .note_forward_ids(from, cx.out.counters().client_packets_for_all);
                }
            }
        }
    }

    /// Whether the leader should fetch a client request from the follower `by`, which has reported
    /// the request's id, `identity`. This may be needed even if the request is in the leader's log,
    /// because the follower's copy has the client's current address.
    fn wants_forwarded_id(
        &self,
        now: Instant,
        by: MemberId,
        identity: &Digest,
        raft: &Consensus,
        bodies: &mut Bodies,
    ) -> bool {
        if bodies.unordered().contains(identity) {
            return false;
        }
        let log = raft.log();
        let Some((index, record)) = log
            .find(identity)
            .and_then(|index| Some((index, log.get(index)?)))
        else {
            return true;
        };
        let has_applied = self
            .followers()
            .get(by)
            .is_some_and(|follower| follower.reported().applied() >= index);
        if record.entry.request.session.is_none() {
            // When no node remembers a sessionless request any more, the same bytes are a new one.
            // No node remembers a read, but the ForwardIds may be older than the follower's entry.
            let is_copy = bodies.was_ordered(now, &record.entry.request);
            return !guard!("forwarded-id-was-ordered", is_copy)
                && (has_applied || !record.entry.read_only);
        }
        // The entry has left the follower's log, and its client still retransmits. A ForwardIds
        // message about a young entry does not show that: the follower may have sent it just before
        // the Append arrived.
        has_applied && bodies.is_old(now, record.at)
    }

    /// Takes over the client replies that the failed member `gone` was assigned to send, and may
    /// not have sent.
    ///
    /// Only its newest entries are considered, because a node can owe only a limited number of
    /// replies. A reply is skipped if the client has acknowledged it in a later request. Entries
    /// written before a disaster recovery are skipped too; their cluster id differs from `cluster`
    /// (docs/internals/protocol/clusters.md#timelines).
    pub(crate) fn inherit_from(&mut self, gone: MemberId, log: &Log, cluster: ClusterId) {
        if !self.config.mode.is_spread() {
            return;
        }
        let window = self.config.limits.window_entries_max as u64;
        let recent = (log.first().max(log.last().saturating_sub(window))..=log.last()).rev();
        let mut room = self.config.limits.replier_queue_max;
        let mut unacknowledged = BTreeMap::new();
        for (index, record) in recent.filter_map(|index| Some((index, log.get(index)?))) {
            let entry = &record.entry;
            let head = record.entry.request;
            if room == 0
                || guard!(
                    "inherit-from-earlier-cluster",
                    !log.settings_at(index).cluster.agrees_with(cluster)
                )
            {
                break;
            }
            let is_answered = head
                .session
                .filter(|_| entry.is_request() && !head.opens_session())
                .is_some_and(|session| {
                    session.seq
                        < *unacknowledged
                            .entry(session.client)
                            .or_insert(session.first_unacked)
                });
            if entry.is_request() && entry.replier == gone.node() {
                room -= 1;
                // A short log may drop the entry as soon as it is applied. An old request for a
                // session shows no sign of its reply, so it counts only among the last entries.
                let is_old_opening =
                    head.opens_session() && self.config.limits.replier_queue_max - room > QUEUE_MIN;
                if !is_answered && !is_old_opening {
                    self.inherited.insert(index, (head, record.body.clone()));
                }
            }
        }
    }

    /// Removes and returns a request whose reply the leader has taken over from a failed member.
    /// Only requests with a log index up to `applied` are returned. The leader answers as if the
    /// client had retransmitted the request, which it would do later anyway. A client that already
    /// has its reply ignores the duplicate.
    pub(crate) fn take_inherited(
        &mut self,
        applied: LogIndex,
        out: &mut Outbox,
    ) -> Option<(RequestHead, Bytes)> {
        loop {
            let (head, body) = self
                .inherited
                .first_entry()
                .filter(|first| *first.key() <= applied)?
                .remove();
            // A sessionless client could take the reply for that to another request.
            if !guard!("inherit-sessionless", head.session.is_none()) {
                out.counters_mut().replies_taken_over += 1;
                return Some((head, body));
            }
        }
    }
}

/// Replication of the leader's log to the followers.
impl Leader {
    /// Sends the followers what is new since the last call, such as log entries and the commit
    /// index. Also reports this leader's persisted index and `applied` index to the aggregator (a
    /// process that merges acknowledgements), if necessary.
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
        orderer
            .repliers_mut()
            .measure(cx.now, cx.raft.commit(), replicator.followers().in_step());
        let is_awaited = |told, commit| {
            orderer.pending() > 0
                || orderer
                    .repliers()
                    .others_owe(config.me.node(), told, commit)
                || read_indexes.is_commit_awaited(told, commit)
        };
        replicator.replicate(time, is_awaited, aggregation, cx);
        aggregation.report_persisted(applied, peers, cx);
    }

    /// Sets up (arms) the aggregator if there is one, or continues without it if it does not
    /// answer.
    pub(crate) fn maintain_aggregator(&mut self, peers: &Peers, cx: &mut Context<'_>) {
        if cx.out.aggregator().is_some()
            && self
                .aggregation
                .maintain(self.followers().has_deaf_follower(), peers, cx)
        {
            self.replicator.retransmit_now(&self.aggregation, cx);
        }
    }

    /// Whether this leader has committed an entry of its term and is not transferring leadership.
    /// It must also owe clients no replies that it has taken over from a failed member.
    pub(crate) fn is_steady(&self, raft: &Consensus) -> bool {
        raft.commit_is_current() && !raft.is_transferring() && self.inherited.is_empty()
    }

    /// Chooses the node that replies to a request that arrives while the group is idle. It is
    /// called at every Raft tick. `service_wait` is the time for which entries wait to be executed
    /// on this node.
    pub(crate) fn choose_first_replier(
        &mut self,
        now: Instant,
        service_wait: Duration,
        raft: &Consensus,
    ) {
        let first = self.followers().first_to_answer(
            now,
            self.orderer.repliers().first(),
            service_wait,
            raft,
        );
        self.orderer.repliers_mut().set_first(first);
    }

    /// Retransmits the entries that were not acknowledged in time.
    pub(crate) fn retransmit_unacknowledged(&mut self, cx: &mut Context<'_>) {
        self.replicator
            .retransmit_unacknowledged(&self.aggregation, cx);
    }

    /// Records an Append acknowledgement that `from` has sent in the current term. Returns the
    /// acknowledgement to pass on to Raft. `None` if `ack` names an index beyond the leader's log,
    /// or `from` is not a follower.
    pub(crate) fn note_ack(
        &mut self,
        from: MemberId,
        ack: &AppendAck,
        cx: &mut Context<'_>,
    ) -> Option<AppendAck> {
        let now = cx.now;
        if ack.matched.max(ack.applied) > cx.raft.log().last() {
            guard!("ack-beyond-log");
            cx.counters().acks_ignored_beyond_log += 1;
            return None;
        }
        let counted = self
            .replicator
            .note_ack(now, self.time(now), from, ack, cx.raft)?;
        let repliers = self.orderer.repliers_mut();
        repliers.applied(now, from.node(), ack.applied);
        repliers.acknowledged(
            from.node(),
            ack.matched,
            now + self.config.timing.applied_report,
        );
        if ack.heartbeat {
            self.health
                .note_disk_wait(now, from, Duration::from_micros(ack.disk_wait_us.into()));
        }
        Some(counted)
    }

    /// Records that a follower is receiving the snapshot at `index`, so that the leader keeps the
    /// log after that index. If the log begins later, the follower will be told to fetch a newer
    /// snapshot.
    pub(crate) fn handle_receiving(&mut self, from: MemberId, index: LogIndex, raft: &Consensus) {
        if index + 1 >= raft.log().oldest()
            && raft.peer(from).is_some_and(|(matched, _)| matched < index)
        {
            self.replicator.hold(from, index);
        }
    }

    /// Handles a follower's report that its snapshot or log covers all entries up to a given one.
    /// Returns an equivalent acknowledgement of an Append, but only if the leader's own log
    /// contains that entry. The check is needed because the follower's snapshot may come from a
    /// later term.
    pub(crate) fn handle_installed(
        &mut self,
        from: MemberId,
        installed: Installed,
        cx: &mut Context<'_>,
    ) -> Option<AppendAck> {
        let applied = self.followers().get(from)?.reported().applied();
        if cx.raft.log().term_at(installed.index) == Some(installed.term)
            || mutated!(InstalledBelieved)
        {
            return Some(AppendAck {
                matched: installed.index,
                applied,
                ..AppendAck::default()
            });
        }
        if installed.index < cx.raft.log().oldest() {
            guard!("installed-before-log");
            self.replicator.send_behind(from, cx);
        } else {
            guard!("installed-of-other-entry");
            cx.counters().snapshot_reports_ignored += 1;
        }
        None
    }

    /// When the leader must next try to set up (arm) the aggregator, or when the awaited AggCommit
    /// is overdue.
    pub(crate) fn aggregator_due(&self, raft: &Consensus) -> Option<Instant> {
        self.aggregation.next_due(raft)
    }

    /// Returns the leader's state for using the aggregator, the process that merges the followers'
    /// acknowledgements. The caller passes the aggregator's messages and the related timeouts to
    /// it.
    pub(crate) fn aggregation_mut(&mut self) -> &mut Aggregation {
        &mut self.aggregation
    }

    /// Records a member's match index and applied index (`figures`), as reported by the aggregator,
    /// the process that merges the followers' acknowledgements. The aggregator assigns a new id
    /// each time the leader sets it up; `arm` is the id in the report. Returns whether the caller
    /// must pass the indexes to Raft as an acknowledgement.
    pub(crate) fn note_figures(
        &mut self,
        arm: u64,
        figures: &Figures,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        if figures.id == self.config.me || !self.aggregation.takes_figures(arm, figures, peers, cx)
        {
            return false;
        }
        let Some(is_new) =
            self.replicator
                .note_figures(figures.id, figures.matched, figures.applied)
        else {
            return false;
        };
        self.orderer
            .repliers_mut()
            .applied(cx.now, figures.id.node(), figures.applied);
        is_new
    }
}

/// Read indexes for direct reads.
impl Leader {
    pub(crate) fn read_indexes(&self) -> &ReadIndexes {
        &self.read_indexes
    }

    pub(crate) fn read_indexes_mut(&mut self) -> &mut ReadIndexes {
        &mut self.read_indexes
    }

    /// Accepts a query that the `process` of `from` has made in this term. `from` may be this node.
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

    /// Sends the confirmed read indexes, and the next round. Returns the reply to this node's own
    /// query.
    pub(crate) fn advance_reads(&mut self, cx: &mut Context<'_>) -> Option<ReadIndex> {
        let followers = self.replicator.followers();
        let Context { now, raft, .. } = *cx;
        // Rounds that bring back no confirmations would keep the followers from electing a leader
        // that does have a quorum
        // (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss).
        let has_quorum = || followers.heard_quorum(now, self.config.timing.election_min(), raft);
        self.read_indexes.advance(has_quorum, followers, cx)
    }
}

/// Methods for upgrading the version of the service that the cluster runs.
impl Leader {
    /// Returns the pending upgrade to a newer service version or data format, based on what the
    /// members' executables support. Returns `None` if no member is known to support anything newer
    /// than the cluster runs. `agrees` is whether this leader itself agrees to upgrade; if not, it
    /// counts as not ready.
    pub(crate) fn upgrade(&self, now: Instant, agrees: bool, raft: &Consensus) -> Option<Upgrade> {
        let settings = Some(raft.settings()).filter(|settings| settings.service_version() > 0)?;
        let fingerprint = if agrees { self.program.fingerprint } else { 0 };
        let own = (
            self.config.me.node(),
            Some(Offer {
                fingerprint,
                ..self.program
            }),
        );
        let awaited = raft.membership().awaited.iter();
        let members = [own]
            .into_iter()
            .chain(self.followers().programs(now))
            .chain(awaited.map(|node| (*node, None)));
        Upgrade::find(&settings.service, settings.is_upgrade_held, members)
    }

    /// Returns whether the service's version can be upgraded now. Otherwise logs what the upgrade
    /// waits for, if that has changed. `agrees` is whether this node itself agrees to an upgrade.
    /// The node calls this at every tick.
    pub(crate) fn watch_upgrade(&mut self, now: Instant, agrees: bool, raft: &Consensus) -> bool {
        let Some(upgrade) = self.upgrade(now, agrees, raft) else {
            return false;
        };
        if upgrade.is_ready() {
            return true;
        }
        let (logged, at) = &self.logged_upgrade;
        if now.since(*at) >= UPGRADE_LOG_PAUSE && logged.as_ref() != Some(&upgrade) {
            tracing::info!(node = %self.config.me.node(), "{upgrade}");
            self.logged_upgrade = (Some(upgrade), now);
        }
        false
    }
}

/// Reasons for a leader transfer. Each method returns the member that should lead instead.
impl Leader {
    /// Returns a follower to transfer leadership to, if this leader misses the clients' multicast
    /// and learns of most requests only from followers.
    pub(crate) fn watch_for_deafness(
        &mut self,
        election: &mut Election,
        cx: &mut Context<'_>,
    ) -> Option<MemberId> {
        self.health.watch_for_deafness(&self.config, election, cx)
    }

    /// Checks whether this leader's disk or service hangs, or its disk is much slower than those of
    /// its followers. If so, returns a follower that should take over leadership. That follower
    /// must have applied the log beyond `applied`, the leader's applied index.
    pub(crate) fn watch_for_standstill(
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
        let ahead = followers
            .map(|follower| follower.reported().applied())
            .max()
            .unwrap_or(0);
        let time = self.time(now);
        let best = self.followers().most_applied(now, raft);
        let successor = best.map(|(member, _)| member);
        let standstill =
            self.health
                .standstill(time, &self.config.timing, applied, ahead, successor, cx)?;
        let (to, _) = best.filter(|(_, theirs)| *theirs > applied)?;
        if self.health.begin_transfer(now) {
            let what = match standstill {
                Standstill::Hang => "the disk or the service of this leader hangs",
                Standstill::SlowDisk => {
                    "the disk of this leader is much slower than those of its followers"
                }
            };
            tracing::warn!(
                node = %self.config.me.node(),
                to = %to.node(),
                applied,
                commit = raft.commit(),
                "{what}; transferring leadership"
            );
        }
        cx.counters().leadership_transferred_hang += 1;
        Some(to)
    }

    /// Chooses a successor for this leader, whose service state has diverged. Returns the follower
    /// with the highest applied index, or `None` if no transfer should start now. `own` is this
    /// leader's applied index.
    ///
    /// A leader that diverged during its own term hands over at once. A leader that was elected
    /// without a usable state waits until a follower has applied more than `own`. Otherwise, if all
    /// nodes had diverged, they would pass leadership around on every tick.
    ///
    /// The wait ends after [`UNSOUND_LEADS_FOR`], because the followers may be stuck at an entry on
    /// which the service panics. An operator can skip that entry only if the leader is stuck at it
    /// too.
    pub(crate) fn abdicate(
        &self,
        now: Instant,
        own: LogIndex,
        raft: &Consensus,
    ) -> Option<MemberId> {
        let (to, applied) = self.followers().most_applied(now, raft)?;
        let was_sound = raft.log().term_at(own) == Some(raft.term());
        let has_waited = now >= self.elected + UNSOUND_LEADS_FOR;
        (!raft.is_transferring() && (was_sound || applied > own || has_waited)).then_some(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Format;
    use crate::log::entry::Entry;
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
            let body = Settings {
                service,
                ..settings()
            }
            .emit();
            parts.extend(vec![AppendEntry {
                entry: Entry::settings(body.len(), START),
                body: Some(body),
            }]);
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
        // No follower has executed more than entry 99, which is not of this term.
        for (millis, own, successor) in [
            (1999, 99, None),
            (2000, 0, Some(member(3))),
            (2000, 99, Some(member(3))),
        ] {
            parts.acknowledge(at(millis), &mut leader, 3);
            assert_eq!(
                leader.abdicate(at(millis), own, parts.replica.raft()),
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
                    .note_ack(member(2), &ack, context!(parts, START))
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
        leader.inherit_from(member(2), parts.replica.raft().log(), parts.out.cluster());
        let taken = [1, 3, 3].map(|applied| leader.take_inherited(applied, &mut parts.out));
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
