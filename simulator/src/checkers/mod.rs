//! Protocol invariants, checked at every step of a run.
//!
//! [`crate::World`] reports what happens to [`Checkers`]. A checker never panics: it returns a
//! [`Violation`]. The operations of a bundle are checked as if they were separate entries.
//!
//! docs/internals/protocol/invariants.md specifies the main invariants.
//!
//! - **Consensus:** [`one_leader`], [`votes`], [`pre_vote`], [`elected`], [`log_matching`],
//!   [`leader_completeness`], [`bodies`], [`matched`], [`verified`], [`commit_index`], [`notices`],
//!   [`changes`], [`epochs`].
//! - **Execution:** [`same_log`], [`same_state`], [`read_only`], [`replies`], [`same_reply`],
//!   [`bundled`], [`calls`], [`log_time`], [`local_reads`].
//! - **Sessions and clients:** [`at_most_once`], [`plain_once`], [`fence`], [`stated`],
//!   [`session_model`], [`session_use`], [`outcomes`], [`own_fate`], and after the run
//!   [`history::linearizability`].
//! - **Storage and recovery:** [`persisted`], [`durable`], [`snapshots`], [`restored`],
//!   [`archived`], [`identities`], [`clusters`].
//! - **Network roles:** [`aggregated`], [`admission`], [`routing`], [`sealed`], [`exchanges`].
//! - **Limits:** [`replier_queue`], [`window`], [`memory`].
//! - **Single processes:** [`process`], including the rules for leadership and for replacing
//!   members in [`process::roles`], and [`self_check`].
//!
//! Majorities are counted in the memberships of the checked node's log, including both halves of a
//! joint membership. Each incarnation of a node counts as a different member.
//!
//! Panics on network input need no checker, because every [`crate::NetworkConfig`] can corrupt
//! datagrams and the [`crate::swarm`] reports any panic.

pub mod admission;
pub mod aggregated;
pub mod archived;
pub mod at_most_once;
pub mod bodies;
pub mod bundled;
pub mod calls;
pub mod changes;
pub mod clusters;
pub mod commit_index;
pub mod durable;
pub mod elected;
pub mod epochs;
pub mod exchanges;
pub mod fence;
pub mod identities;
pub mod leader_completeness;
pub mod local_reads;
pub mod log_matching;
pub mod log_time;
pub mod matched;
pub mod memory;
pub mod notices;
pub mod one_leader;
pub mod outcomes;
pub mod own_fate;
pub mod persisted;
pub mod plain_once;
pub mod pre_vote;
pub mod process;
mod quota;
pub mod read_only;
pub mod recent;
pub mod replier_queue;
pub mod replies;
pub mod restored;
pub mod routing;
pub mod same_log;
pub mod same_reply;
pub mod same_state;
pub mod sealed;
pub mod self_check;
pub mod session_model;
pub mod session_use;
pub mod snapshots;
pub mod stated;
pub mod verified;
mod violation;
pub mod votes;
pub mod window;

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_admin::start::Startup;
use hovercraft_core::applier::{Applier, Committed, Effect, Part};
use hovercraft_core::consensus::Role;
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::log::{Log, LogRecord};
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::node::{SnapshotMeta, StopReason};
use hovercraft_core::snapshot::SnapshotStoreWork;
use hovercraft_core::storage::Identity;
use hovercraft_core::{
    Class, ClusterId, Destination, Limits, LogIndex, MemberId, Membership, Mode, Node, NodeConfig,
    NodeId, Skip, Term,
};
use r2p2::wire::KeyEpochs;
use r2p2::{Address, DigestKey};

pub use violation::{Operation, Result, Violation};

use crate::probe::{Probe, RecordedCall};

/// Classifies a request as a read or a write, given the active version.
pub type Classifier = fn(u32, &[u8]) -> Class;

/// All checkers of a world.
#[derive(Debug)]
pub struct Checkers {
    is_enabled: bool,
    mode: Mode,
    limits: Limits,
    is_durable: bool,
    digest_key: DigestKey,
    classifiers: Vec<(u32, Classifier)>,
    probe: Probe,
    votes: votes::Votes,
    pre_vote: pre_vote::PreVote,
    elected: elected::Elected,
    epochs: epochs::Epochs,
    identities: identities::Identities,
    one_leader: one_leader::OneLeader,
    log_matching: log_matching::LogMatching,
    leader_completeness: leader_completeness::LeaderCompleteness,
    commit_index: commit_index::CommitIndex,
    verified: verified::Verified,
    matched: matched::Matched,
    same_log: same_log::SameLog,
    read_only: read_only::ReadOnly,
    same_state: same_state::SameState,
    snapshots: snapshots::Snapshots,
    replier_queue: replier_queue::ReplierQueue,
    at_most_once: at_most_once::AtMostOnce,
    fence: fence::Fence,
    stated: stated::Stated,
    session_model: session_model::SessionModel,
    calls: calls::Calls,
    plain_once: plain_once::PlainOnce,
    log_time: log_time::LogTime,
    same_reply: same_reply::SameReply,
    aggregated: aggregated::Aggregated,
    numbers: bundled::OperationNumbers,
    archived: archived::Archived,
    records_states: bool,
    service_activity: BTreeMap<NodeId, ServiceActivity>,
    observed: BTreeMap<NodeId, ObservedState>,
}

/// Tracks what can change a service's state without a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ServiceActivity {
    callbacks: u64,
    /// The active version. Changing it runs a migration.
    version: u32,
}

impl Checkers {
    /// Creates checkers for a group with the `initial` membership.
    ///
    /// All nodes share `config`. `classifiers` holds the version and classifier of each build.
    pub fn new(
        config: &NodeConfig,
        initial: &Membership,
        classifiers: Vec<(u32, Classifier)>,
    ) -> Self {
        Self {
            is_enabled: true,
            mode: config.mode,
            limits: config.limits,
            is_durable: config.durable,
            digest_key: config.digest_key,
            classifiers,
            probe: Probe::NONE,
            votes: votes::Votes::default(),
            pre_vote: pre_vote::PreVote::default(),
            elected: elected::Elected::default(),
            epochs: epochs::Epochs::new(initial),
            identities: identities::Identities::default(),
            one_leader: one_leader::OneLeader::default(),
            log_matching: log_matching::LogMatching::default(),
            leader_completeness: leader_completeness::LeaderCompleteness::default(),
            commit_index: commit_index::CommitIndex::default(),
            verified: verified::Verified::default(),
            matched: matched::Matched::default(),
            same_log: same_log::SameLog::default(),
            read_only: read_only::ReadOnly::default(),
            same_state: same_state::SameState::default(),
            snapshots: snapshots::Snapshots::new(config.limits.sessionless),
            replier_queue: replier_queue::ReplierQueue::default(),
            at_most_once: at_most_once::AtMostOnce::default(),
            fence: fence::Fence::default(),
            stated: stated::Stated::default(),
            session_model: session_model::SessionModel::default(),
            calls: calls::Calls::default(),
            plain_once: plain_once::PlainOnce::new(config.limits.sessionless),
            log_time: log_time::LogTime::default(),
            same_reply: same_reply::SameReply::default(),
            aggregated: aggregated::Aggregated::default(),
            numbers: bundled::OperationNumbers::default(),
            archived: archived::Archived::default(),
            records_states: false,
            service_activity: BTreeMap::new(),
            observed: BTreeMap::new(),
        }
    }

    /// It's up to the world to skip the checkers while they are off.
    pub(crate) fn with_enabled(self, is_enabled: bool) -> Self {
        Self { is_enabled, ..self }
    }

    pub(crate) fn with_probe(self, probe: Probe) -> Self {
        Self { probe, ..self }
    }

    pub(crate) fn recording_states(self, records_states: bool) -> Self {
        Self {
            records_states,
            ..self
        }
    }

    pub(crate) fn probe(&self) -> Probe {
        self.probe
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Records that a new process starts as `member`.
    ///
    /// A process that inherits its predecessor's storage is bound by that process's term and vote.
    pub fn on_start(&mut self, member: MemberId, has_storage: bool) {
        if has_storage {
            self.votes.on_restart(member);
        } else {
            self.votes.on_fresh_start(member);
        }

        let node = member.node();
        self.pre_vote.on_start(node);
        self.elected.on_start(node);
        self.observed.remove(&node);
        self.commit_index.on_start(node);
        self.same_log.on_start(node);
        self.read_only.forget_hash(node);
        self.replier_queue.on_start(node);
    }

    pub(crate) fn snapshots(&self) -> &snapshots::Snapshots {
        &self.snapshots
    }

    pub(crate) fn archived(&self) -> &archived::Archived {
        &self.archived
    }

    pub(crate) fn numbers(&self) -> &bundled::OperationNumbers {
        &self.numbers
    }

    pub(crate) fn advance(&mut self, now: r2p2::Instant) {
        self.snapshots.advance(now);
    }

    pub(crate) fn on_snapshot_work(&mut self, work: &SnapshotStoreWork) {
        if let SnapshotStoreWork::Read { id, .. } = work {
            self.snapshots.record_chunk_read(*id);
        }
    }

    /// Records an entry scheduled for parallel execution, because workers may reply to it before
    /// any node has executed it in log order.
    pub(crate) fn record_scheduled(&mut self, operation: &Committed) {
        self.same_reply.record_ordered(&operation.entry);
        if !operation.part.is_last {
            self.same_reply
                .record_mid_bundle(operation.index, &operation.entry);
        }
    }

    /// Records that a node re-executes its log from the start in order to skip an entry.
    pub(crate) fn on_replay_from_start(&mut self, node: NodeId) {
        self.same_log.on_install(node, 0);
        self.read_only.forget_hash(node);
    }

    pub(crate) fn committed_term(&self, index: LogIndex) -> Option<Term> {
        self.leader_completeness.term_at(index)
    }

    pub(crate) fn committed_in(&self, index: LogIndex) -> Option<Term> {
        self.leader_completeness.committed_in(index)
    }

    /// Allows the state of `node`, and so its replies, to differ from the other replicas'.
    pub fn exempt_state(&mut self, node: NodeId) {
        self.same_state.exempt.insert(node);
    }

    /// An operator has resolved a hash mismatch in favour of the leader.
    pub(crate) fn on_adopt_leader_state(&mut self, node: NodeId) {
        self.same_state.adopting.insert(node);
    }

    /// Checks that a node that stops because its replies changed has a reason to distrust its
    /// state.
    pub fn check_stop(&self, node: NodeId, reason: &StopReason) -> Result {
        let StopReason::ChangedReplies(changed) = reason else {
            return Ok(());
        };
        self.same_state.check_distrust(node, changed.index())
    }

    /// Checks a newly added node's identity before the node runs. The process may die first, and
    /// its successor's identity would no longer count as new.
    pub(crate) fn check_stored_identity(&mut self, identity: &Identity) -> Result {
        self.epochs
            .check_joined(identity.member.node(), &identity.membership)
    }

    /// Checks that a starting process may use the member identity that it has chosen.
    pub fn check_startup(&mut self, startup: &Startup) -> Result {
        // An unreplicated node never votes or acknowledges, so it may reuse an identity.
        if self.mode == Mode::Unreplicated {
            return Ok(());
        }

        if !startup.is_stored {
            self.epochs
                .check_joined(startup.identity.member.node(), &startup.identity.membership)?;
        }
        self.identities.check_startup(startup)
    }

    pub(crate) fn identities(&mut self) -> &mut identities::Identities {
        &mut self.identities
    }

    /// The newest committed membership, if the checkers are on. The running nodes may not know that
    /// it's committed, because a restart loses the commit index.
    pub(crate) fn newest_membership(&self) -> &Membership {
        self.epochs.newest()
    }

    pub(crate) fn highest_executed(&self) -> LogIndex {
        self.stated.highest_executed()
    }

    /// Switches to `new` checkers after a restore from a backup at `index`, and returns the old
    /// ones.
    pub(crate) fn restore(&mut self, mut new: Self, cluster: ClusterId, index: LogIndex) -> Self {
        new.stated = self.stated.successor(cluster);
        new.archived = std::mem::take(&mut self.archived);
        new.archived.mark_replaced(cluster);
        new.verified = verified::Verified::inheriting(index);
        new.session_model = session_model::SessionModel::inheriting(index);
        std::mem::replace(self, new)
    }

    pub(crate) fn set_initial_membership(&mut self, initial: &Membership) {
        self.epochs = epochs::Epochs::new(initial);
    }

    /// Like `restore`, for a recovery that made `survivor` the sole member.
    pub(crate) fn recover(&mut self, new: Self, survivor: &Node, applier: &Applier) -> Self {
        let id = survivor.me().node();
        let consensus = survivor.consensus();
        let mut old = self.restore(new, survivor.cluster(), consensus.commit());

        self.session_model = session_model::SessionModel::inheriting(consensus.log().last());
        self.same_log.on_install(id, applier.applied());

        // The new cluster's log still contains the old memberships.
        self.epochs = old.epochs.clone();
        std::mem::swap(&mut self.snapshots, &mut old.snapshots);
        self.snapshots.continue_from(applier.applied());

        // The survivor may still lead or campaign with votes from the lost nodes.
        let last_term_led = old.observed.get(&id).map_or(0, |seen| seen.last_term_led);
        self.observed.entry(id).or_default().last_term_led = last_term_led;
        std::mem::swap(&mut self.pre_vote, &mut old.pre_vote);

        old
    }

    /// Records the votes and applied indexes in a message that node `to` receives.
    pub fn on_peer_message(&mut self, to: NodeId, envelope: &Envelope, message: &Message) {
        let from = envelope.from;
        match message {
            Message::AppendAck(ack) => {
                self.replier_queue
                    .record_applied(to, from.node(), ack.applied)
            }
            Message::AggCommit(commit) => {
                for member in &commit.members {
                    self.replier_queue
                        .record_applied(to, member.id.node(), member.applied);
                }
            }
            Message::VoteReply(reply) if reply.pre && !reply.reject => {
                self.pre_vote.record_pre_vote(to, envelope.term, from)
            }
            Message::VoteReply(reply) if !reply.pre && !reply.reject => {
                self.elected.record_vote(to, envelope.term, from)
            }
            _ => {}
        }
    }

    /// Checks a message that a node sends to other nodes.
    pub fn check_sent(
        &mut self,
        node: &Node,
        to: Destination,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        let me = node.me();
        let term = envelope.term;
        let id = me.node();

        match message {
            Message::Members(membership) => self.epochs.check_sent(id, membership),
            Message::Arm(arm) => {
                let membership = node.membership();
                let is_committed = node.committed_membership() == membership;
                self.aggregated
                    .check_arm_request(id, arm, membership, is_committed)
            }
            // An acknowledgement from an earlier term may refer to a log that has since been
            // replaced.
            Message::AppendAck(ack) if term == node.consensus().term() => {
                let consensus = node.consensus();
                let matched_term = consensus.log().term_at(ack.matched);
                self.matched
                    .check_ack(id, term, ack.matched, matched_term)?;
                bodies::check_ack(id, ack.matched, consensus.persisted())
            }
            Message::Vote(vote) if !vote.pre => {
                self.votes.check_vote(me, term, id)?;
                let memberships = possible_memberships(node);
                if vote.transfer {
                    // A leader transfer skips the pre-vote.
                    Ok(())
                } else {
                    self.pre_vote.check_vote_request(me, term, memberships)
                }
            }
            Message::VoteReply(reply) if !reply.pre && !reply.reject => match to {
                Destination::Peer {
                    node: candidate, ..
                } => self.votes.check_vote(me, term, candidate),
                Destination::Group | Destination::Aggregator { .. } => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Returns whether messages of this [kind](crate::Flight::what) need to be parsed for the
    /// checkers.
    pub fn should_inspect(what: &str) -> bool {
        matches!(
            what,
            "append_ack" | "vote" | "vote_reply" | "members" | "arm" | "agg_commit" | "installed"
        )
    }

    /// Records that an attacker replays a packet with the source address `from`.
    pub fn on_attacker_send(&mut self, from: Address, packet: &Bytes) {
        self.stated.record_replayed(from, packet);
    }

    /// Records a packet that a client sends.
    pub fn on_client_send(&mut self, from: Address, packet: &Bytes) {
        if self.is_enabled {
            self.stated.record_sent(from, packet);
        }
    }

    /// Records that a new process starts as aggregator `number`.
    pub fn on_aggregator_start(&mut self, number: u16) {
        self.aggregated.on_start(number);
    }

    /// Records a datagram that reaches an aggregator.
    pub fn on_aggregator_receive(&mut self, number: u16, packet: &Bytes) {
        self.aggregated.on_receive(number, packet);
    }

    /// Checks a datagram that an aggregator sends.
    pub fn check_aggregator_sent(&mut self, number: u16, packet: &Bytes) -> Result {
        self.aggregated.check_sent(number, packet)
    }

    /// Checks a packet that a node sends to a client.
    pub fn check_reply(&mut self, node: NodeId, packet: &Bytes) -> Result {
        if self.same_state.exempt.contains(&node) {
            return Ok(());
        }
        self.same_reply.check_packet(node, packet)
    }

    /// Runs all checks on an operation that a node has just executed.
    pub fn check_applied(
        &mut self,
        node: &Node,
        operation: &Committed,
        effect: Effect,
        applier: &Applier,
    ) -> Result {
        let id = node.me().node();
        let Committed {
            index,
            ref entry,
            part,
            ..
        } = *operation;
        let operation_id = (index, part.position);

        self.check_against_log(node, operation, applier)?;
        self.check_effect(node, operation, effect, applier)?;
        match self
            .at_most_once
            .check_applied(id, operation_id, entry, effect)
        {
            // A node with another build may execute an entry that the others skip, or the reverse.
            Err(Violation::EffectsDiffer { found, known, .. })
                if [found, known].contains(&Effect::Skipped)
                    && self.same_state.exempt.contains(&id) => {}
            result => result?,
        }
        self.stated.check_applied(index, entry)?;
        self.fence.check_applied(operation_id, entry, effect)?;
        self.check_sessions(node, operation, effect, applier)?;

        // Without a log, nodes don't remember sessionless requests.
        if self.mode != Mode::Unreplicated && part.is_last {
            self.plain_once.check_applied(index, entry)?;
            self.snapshots
                .check_applied(node, (entry, &operation.body), applier)?;
        }
        self.log_time.check_applied(index, entry)?;
        self.record_scheduled(operation);

        let sessions = applier.sessions();
        let limits = sessions.limits();
        memory::check_limit(id, "sessions", sessions.len(), limits.sessions_max)?;
        memory::check_limit(
            id,
            "bytes of cached replies",
            sessions.cached_bytes(),
            limits.cache_bytes_max,
        )?;

        if index.is_multiple_of(self_check::CHECK_INTERVAL) && !applier.has_failed_calls() {
            self_check::check_applier(id, applier)?;
        }
        if part.is_last && !applier.has_failed_calls() {
            self.check_hash(id, index, applier)?;
        }
        Ok(())
    }

    /// Checks the state after an entry with failed calls, once their replies are recorded.
    pub(crate) fn check_settled(
        &mut self,
        node: &Node,
        last: &Committed,
        applier: &mut Applier,
    ) -> Result {
        self.record_state(node, last, applier);
        self.check_hash(node.me().node(), last.index, applier)
    }

    /// Checks that an executed operation is committed and matches the log.
    fn check_against_log(
        &mut self,
        node: &Node,
        operation: &Committed,
        applier: &Applier,
    ) -> Result {
        let id = node.me().node();
        let Committed {
            index,
            ref entry,
            ref body,
            part,
            ..
        } = *operation;
        let consensus = node.consensus();
        let log = consensus.log();

        self.scan_log(node)?;
        self.same_log.check_applied(id, (index, part), entry)?;
        if let Some(record) = log.get(index) {
            bundled::check_record(id, operation, record)?;
        }
        if part != Part::WHOLE {
            self.numbers.record_applied(operation);
            let version = applier.settings().service_version();
            self.check_class(id, index, entry, body, version)?;
        }

        let Some(term) = log.term_at(index) else {
            return Ok(());
        };
        // Check the commit index before `index`, because an entry from an earlier term commits only
        // through a later one.
        self.check_commit(node, consensus.commit())?;
        self.check_commit(node, index)?;
        self.leader_completeness
            .check_committed(id, index, term, consensus.term())
    }

    fn check_commit(&mut self, node: &Node, index: LogIndex) -> Result {
        let consensus = node.consensus();
        let log = consensus.log();
        self.verified.check_commit(
            node.me().node(),
            consensus.term(),
            index,
            memberships_from(log, index),
            |index| log.term_at(index),
        )
    }

    /// Checks an operation's `effect` against its read-only flag, the quota and its client key's
    /// permissions.
    fn check_effect(
        &mut self,
        node: &Node,
        operation: &Committed,
        effect: Effect,
        applier: &Applier,
    ) -> Result {
        let id = node.me().node();
        let Committed {
            index, ref entry, ..
        } = *operation;
        let hash = applier.service().state_hash();

        // Timers, session callbacks and migrations change the state without a write.
        let counters = applier.counters();
        let activity = ServiceActivity {
            callbacks: counters.timers_fired + counters.sessions_opened + counters.sessions_ended,
            version: applier.settings().service_version(),
        };
        let previous_activity = self.service_activity.insert(id, activity);
        // No counter shows that a tick has retried a session callback.
        let may_retry = entry.kind == EntryKind::Tick
            && TickEntry::parse(&operation.body).is_some_and(|tick| tick.timers_max > 0);
        if previous_activity != Some(activity) || may_retry {
            self.read_only.forget_hash(id);
        }
        self.read_only
            .check_applied(id, index, entry, effect, hash)?;

        quota::check_applied(node, operation, effect, applier)?;
        if effect == Effect::Wrote && entry.request.credential.is_read_only() {
            return Err(Violation::RightsExceeded {
                index,
                what: "an executed write from a read-only key",
            });
        }
        Ok(())
    }

    /// Applies an operation to the session model and compares the result with the applier's
    /// sessions.
    fn check_sessions(
        &mut self,
        node: &Node,
        operation: &Committed,
        effect: Effect,
        applier: &Applier,
    ) -> Result {
        let Committed {
            index,
            ref entry,
            ref body,
            part,
            ..
        } = *operation;
        let operation_id = (index, part.position);
        let sessions = applier.sessions();
        self.session_model.init_service(&applier.settings().service);

        // A skipped write counts as executed, because its session caches an error as the reply.
        let skip = node.consensus().log().skip_at(index, LogIndex::MAX);
        let is_skipped = effect == Effect::Skipped
            && (skip.contains(Skip::operation(part.position)) || applier.is_undecided());
        let effect = if is_skipped { Effect::Wrote } else { effect };

        self.session_model
            .check_applied(sessions.limits(), operation_id, (entry, body), effect)?;
        // The reply to a failed write is cached only at the end of its entry.
        if applier.has_failed_calls() {
            return Ok(());
        }
        self.session_model.compare(operation_id, entry, sessions)
    }

    pub(crate) fn record_state(
        &mut self,
        node: &Node,
        operation: &Committed,
        applier: &mut Applier,
    ) {
        if self.records_states && operation.part.is_last && !applier.has_failed_calls() {
            let term = node.consensus().log().term_at(operation.index);
            let is_damaged = (self.probe.is_damaged)(applier);
            self.archived
                .record_applied(operation, term, applier, is_damaged);
        }
    }

    /// Checks a backup produced by replaying the archive of `cluster`, once `applier` has loaded
    /// it.
    pub(crate) fn check_archive_replay(
        &self,
        cluster: ClusterId,
        meta: &SnapshotMeta,
        applier: &mut Applier,
    ) -> Result {
        let is_damaged = (self.probe.is_damaged)(applier);
        self.archived
            .check_loaded(cluster, meta, applier, is_damaged)
    }

    /// Call this after [`check_applied`](Self::check_applied).
    pub(crate) fn check_service_calls(
        &mut self,
        node: &Node,
        operation: &Committed,
        effect: Effect,
        calls: &[RecordedCall],
        applier: &mut Applier,
    ) -> Result {
        // Without a log, each process has its own entries.
        if self.mode == Mode::Unreplicated {
            return Ok(());
        }

        let log = node.consensus().log();
        let skip = log.skip_at(operation.index, LogIndex::MAX);
        let apply_report = applier.apply_report();
        let execution = calls::Execution {
            operation,
            effect,
            skip,
            calls,
            applier,
            apply_report,
        };
        self.calls.check_applied(&execution, &self.session_model)
    }

    /// Checks an entry's read-only flag against the service's classification. A bundle is a read
    /// only if all of its operations are.
    fn check_class(
        &self,
        id: NodeId,
        index: LogIndex,
        entry: &Entry,
        body: &[u8],
        version: u32,
    ) -> Result {
        let class_by = |classify: &Classifier| match entry.request.items(body) {
            Some(mut items) => {
                if items.all(|item| classify(version, &body[item.body]) == Class::Read) {
                    Class::Read
                } else {
                    Class::Write
                }
            }
            None => classify(version, body),
        };

        // An older build classifies a read that it can't decode as a write, so one matching build
        // is enough.
        self.classifiers
            .iter()
            .filter(|(build, _)| *build >= version)
            .map(|(_, classify)| read_only::check_flag(id, index, entry, class_by(classify)))
            .reduce(Result::or)
            .unwrap_or(Ok(()))
    }

    /// Checks a node's state and log after it has installed a snapshot at `index`.
    pub fn check_installed(&mut self, node: &Node, index: LogIndex, applier: &Applier) -> Result {
        let id = node.me().node();
        self_check::check_applier(id, applier)?;
        self.same_log.on_install(id, index);
        self.read_only.forget_hash(id);
        self.snapshots
            .check_log(id, node.consensus().log(), applier)?;
        self.check_hash(id, index, applier)
    }

    pub(crate) fn check_loaded_backup(
        &mut self,
        node: NodeId,
        index: LogIndex,
        applier: &Applier,
    ) -> Result {
        self_check::check_applier(node, applier)?;
        self.check_hash(node, index, applier)
    }

    /// Compares a state hash with the other replicas', unless an injected fault has corrupted the
    /// state.
    fn check_hash(&mut self, id: NodeId, index: LogIndex, applier: &Applier) -> Result {
        if (self.probe.is_damaged)(applier) {
            self.same_state.mark_damaged(id);
            return Ok(());
        }

        let version = applier.service().version();
        self.same_state
            .check_hash(id, version, index, same_state::hash_of(applier))
    }

    /// Checks a direct read that a node answers after executing the log up to `applied`.
    pub(crate) fn check_direct_read(
        &mut self,
        node: &Node,
        applied: LogIndex,
        request: &RequestHead,
    ) -> Result {
        // A direct read has no entry, so register a synthetic one to have its replies treated as a
        // read's.
        self.same_reply.record_ordered(&Entry {
            read_only: true,
            request: *request,
            ..Entry::term_start()
        });

        let term = node.consensus().log().term_at(applied);
        self.stated
            .check_direct_read(node.me().node(), (term, applied), request)
    }
}

fn memberships_from(log: &Log, index: LogIndex) -> impl Iterator<Item = &Membership> {
    log.memberships_from(index)
        .map(|(_, membership)| membership)
}

/// Returns the memberships that a node may be acting on: its last committed one and all later ones.
fn possible_memberships(node: &Node) -> impl Iterator<Item = &Membership> {
    let consensus = node.consensus();
    memberships_from(consensus.log(), consensus.commit())
}

#[cfg(test)]
mod samples;

/// A node's state as of the last check.
#[derive(Clone, Copy, Debug, Default)]
struct ObservedState {
    last: LogIndex,
    last_term: Term,
    persisted: LogIndex,
    last_term_led: Term,
    proposed_membership_index: LogIndex,
    committed_membership_index: LogIndex,
    /// The commit index and the term of its entry.
    commit: (LogIndex, Option<Term>),
    summary: Option<Summary>,
}

/// Detects whether a step changed anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Summary {
    role: Role,
    vote: Option<MemberId>,
    term: Term,
    commit: LogIndex,
    persisted: LogIndex,
    applied: LogIndex,
    first: LogIndex,
    last: LogIndex,
    last_term: Term,
    membership_since: LogIndex,
}

impl Summary {
    fn of(node: &Node) -> Self {
        let consensus = node.consensus();
        let log = consensus.log();
        Self {
            role: consensus.role(),
            vote: consensus.hard_state().vote,
            term: consensus.term(),
            commit: consensus.commit(),
            persisted: consensus.persisted(),
            applied: node.applied(),
            first: log.first(),
            last: log.last(),
            last_term: log.term_at(log.last()).unwrap_or(0),
            membership_since: log.membership_since(),
        }
    }
}

impl Checkers {
    /// Checks a node's consensus state after it has finished a step or crashed partway through it.
    pub fn check_step(&mut self, node: &Node) -> Result {
        if self.mode == Mode::Unreplicated {
            return Ok(());
        }

        let me = node.me();
        let id = me.node();
        let consensus = node.consensus();
        if let Some(index) = node.diverged_at() {
            // Without a quorum of intact states, followers adopt the leader's by themselves.
            let is_intact = |member: MemberId| !self.same_state.is_damaged(member.node());
            if !changes::is_quorum(node.consensus().membership(), is_intact) {
                self.on_adopt_leader_state(id);
            }
            // If it can't roll the call back and has no earlier state, it fetches the leader's.
            if !self.is_durable && consensus.log().skip_at(index, LogIndex::MAX) != Skip::default()
            {
                self.same_state.abandoned.insert((id, index));
            }
            self.same_state.check_distrust(id, index)?;
        }
        if consensus.is_leader() {
            self.check_followers(node)?;
        }

        // Fast path: most steps change nothing that the remaining checks look at.
        let summary = Summary::of(node);
        let previous = self
            .observed
            .entry(id)
            .or_default()
            .summary
            .replace(summary);
        if previous == Some(summary) {
            return Ok(());
        }

        let term = consensus.term();
        let is_leader = consensus.role() == Role::Leader;
        self.votes.check_term(me, term)?;
        if is_leader {
            self.one_leader.check_leader(me, term)?;
        }
        if consensus.role() == Role::Candidate && consensus.hard_state().vote == Some(me) {
            self.pre_vote
                .record_candidacy(id, term, possible_memberships(node));
        }
        let seen = self.observed.entry(id).or_default();
        let is_new_leader = is_leader && std::mem::replace(&mut seen.last_term_led, term) != term;

        self.scan_log(node)?;
        let commit = consensus.commit();
        let log = consensus.log();
        self.commit_index
            .check(id, commit, node.applied(), log.last())?;

        let committed = (commit, log.term_at(commit));
        let seen = self.observed.entry(id).or_default();
        let previously_committed = std::mem::replace(&mut seen.commit, committed);
        if previously_committed != committed {
            self.check_commit(node, commit)?;
        }
        self.scan_memberships(node)?;

        if is_new_leader {
            self.check_new_leader(node)?;
        }
        if is_leader {
            self.check_queues(node)?;
        }
        Ok(())
    }

    fn check_new_leader(&mut self, node: &Node) -> Result {
        let me = node.me();
        let term = node.consensus().term();
        let log = node.consensus().log();

        let entries =
            (log.first() - 1..=log.last()).filter_map(|index| Some((index, log.term_at(index)?)));
        self.matched.record_leader_log(term, entries);
        self.elected
            .check_elected(me, term, possible_memberships(node))?;
        self.leader_completeness
            .check_new_leader(me.node(), term, log.first(), |index| log.term_at(index))
    }

    /// Checks that an idle node's queues are within their limits.
    pub fn check_idle(&mut self, node: &Node) -> Result {
        if self.mode == Mode::Unreplicated {
            Ok(())
        } else {
            self.check_memory(node)
        }
    }

    /// Checks that followers have persisted the match indexes that their leader records.
    fn check_followers(&self, node: &Node) -> Result {
        let consensus = node.consensus();
        let members = consensus.membership().members.keys();
        for &follower in members.filter(|id| **id != node.me()) {
            if let Some((index, _)) = consensus.peer_progress(follower)
                && index > consensus.commit()
                && let Some(term) = self.matched.term_at(consensus.term(), index)
            {
                self.verified
                    .check_counted(node.me().node(), follower, (index, term))?;
            }
        }
        Ok(())
    }

    /// Checks the entries that a node has appended since the last scan, and records those it has
    /// persisted.
    fn scan_log(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let consensus = node.consensus();
        let log = consensus.log();
        let persisted = consensus.persisted();

        let seen = self.observed.entry(id).or_default();
        let is_append_only = log.last() >= seen.last
            && log
                .term_at(seen.last)
                .is_none_or(|term| term == seen.last_term);
        if !is_append_only {
            self.matched
                .check_truncation(id, consensus.term(), (seen.last, seen.last_term))?;
        }

        // After a truncation, the whole log is scanned again.
        let resume_after = |index: LogIndex| {
            if is_append_only {
                (index + 1).max(log.first())
            } else {
                log.first()
            }
        };
        let appended_from = resume_after(seen.last);
        let persisted_from = resume_after(seen.persisted);
        *seen = ObservedState {
            last: log.last(),
            last_term: log.term_at(log.last()).unwrap_or(0),
            persisted,
            ..*seen
        };

        for index in appended_from..=log.last() {
            if let Some(record) = log.get(index) {
                self.check_record(node, index, record)?;
            }
        }

        for index in persisted_from..=persisted {
            if let Some(term) = log.term_at(index) {
                self.verified.record_persisted(node.me(), index, term);
            }
        }
        Ok(())
    }

    /// Runs all checks on an entry that has just appeared in a node's log.
    fn check_record(&mut self, node: &Node, index: LogIndex, record: &LogRecord) -> Result {
        let id = node.me().node();
        let log = node.consensus().log();
        let entry = &record.entry;

        self.log_matching
            .check_entry(id, index, record.term, log.term_at(index - 1), entry)?;
        bodies::check_body(&self.digest_key, id, index, entry, &record.body)?;
        self.snapshots.record_appended(entry);
        self.stated.record_appended(record.term, index);

        let settings = log.settings_at(index);
        let epoch = KeyEpochs::only(entry.request.credential.epoch());
        let is_revoked = settings.revoked.iter().any(|revocation| {
            revocation.key() == entry.request.key && revocation.epochs().contains(epoch)
        });
        if entry.is_request() && is_revoked {
            return Err(Violation::RightsExceeded {
                index,
                what: "a request from a revoked key",
            });
        }
        self.check_class(id, index, entry, &record.body, settings.service_version())?;

        if entry.kind == EntryKind::Membership && log.membership_at(index).was_removed(node.me()) {
            return Err(Violation::OwnRemovalStored { node: id, index });
        }
        Ok(())
    }

    /// Checks the memberships that a node has committed or proposed since the last scan.
    fn scan_memberships(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let consensus = node.consensus();
        let log = consensus.log();
        let commit = consensus.commit();
        let term = consensus.term();
        let seen = self.observed.entry(id).or_default();

        let active_index = log.membership_since();
        let is_membership = |index| {
            log.get(index)
                .is_some_and(|record| record.entry.kind == EntryKind::Membership)
        };
        changes::check_active(id, active_index, log.first(), log.last(), is_membership)?;

        let is_leader = consensus.role() == Role::Leader;
        let has_unchecked_proposal = is_leader && active_index > seen.proposed_membership_index;
        if active_index <= seen.committed_membership_index && !has_unchecked_proposal {
            return Ok(());
        }

        let mut previous = None;
        for (index, membership) in log.memberships_from(
            seen.committed_membership_index
                .min(seen.proposed_membership_index),
        ) {
            if (seen.committed_membership_index..=commit).contains(&index) {
                seen.committed_membership_index = index;
                self.epochs.check_committed(id, membership)?;
            }

            let current = changes::LoggedMembership { index, membership };
            let is_new_proposal = is_leader
                && index > seen.proposed_membership_index
                && log.term_at(index) == Some(term);
            if is_new_proposal && let Some(previous) = previous {
                changes::check_proposal(id, term, previous, current, commit, log.term_at(commit))?;
            }
            previous = Some(current);
        }

        if is_leader {
            seen.proposed_membership_index = active_index;
        }
        Ok(())
    }

    /// Checks that a leader's replier queues and window are within their limits.
    fn check_queues(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let consensus = node.consensus();
        let term = consensus.term();
        let log = consensus.log();
        self.replier_queue.record_applied(id, id, node.applied());
        self.replier_queue.record_leader(id, term);

        let mut scanned = self.replier_queue.last_scanned(id);
        if scanned == 0 {
            // This is the term's first scan, so skip the entries inherited from earlier terms.
            scanned = log.last();
            while scanned > 0 && log.get(scanned).is_some_and(|record| record.term == term) {
                scanned -= 1;
            }
        }
        for index in scanned + 1..=log.last() {
            let Some(record) = log.get(index) else {
                continue;
            };
            let entry = &record.entry;
            let request = if entry.is_request() {
                Some((entry.replier, entry.request.operations()))
            } else {
                None
            };
            self.replier_queue.record_proposal(id, index, request);
        }

        let members = log.membership();
        self.replier_queue.retain_repliers(id, |node| {
            members.incoming().any(|member| member.node() == node)
        });
        if self.mode.is_spread() {
            self.replier_queue
                .check(id, self.limits.replier_queue_max)?;
        }

        let first_request = self.replier_queue.first_request(id);
        let is_request = |index| {
            log.get(index)
                .is_some_and(|record| record.entry.is_request())
        };
        window::check(
            id,
            term,
            first_request,
            node.applied(),
            log.last(),
            is_request,
            self.limits.window_entries_max,
        )
    }

    /// Checks the sizes of a node's log, unordered set and queues against its limits.
    fn check_memory(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let log = node.consensus().log();
        let limits = &self.limits;

        // Without a WAL, a node retains extra entries for peers that are receiving a snapshot.
        let held_for_peers = if self.is_durable {
            0
        } else {
            limits.snapshots.hold_entries_max
        };
        let unapplied = log.last() - node.applied().min(log.last());
        // Entries before the service's first version can't be compacted.
        let uncompactable = if log.can_compact(node.applied()) {
            0
        } else {
            node.applied() as usize
        };
        let retained_max = limits
            .retention
            .entries_max
            .max(held_for_peers)
            .max(uncompactable);
        memory::check_limit(
            id,
            "log entries",
            log.len(),
            retained_max + unapplied as usize,
        )?;

        // The limit may be exceeded by bodies returned from a truncated log suffix, and by fetched
        // bodies that entries are waiting for.
        let counters = node.counters();
        let excess_allowed = (counters.entries_replaced + counters.bodies_fetched) as usize;
        let unordered_max = limits.unordered.count_max + excess_allowed;
        memory::check_limit(
            id,
            "unordered bodies",
            node.unordered().len(),
            unordered_max,
        )?;
        memory::check_limit(
            id,
            "requests to order",
            node.pending_requests(),
            unordered_max,
        )?;
        if excess_allowed == 0 {
            memory::check_limit(
                id,
                "bytes of unordered bodies",
                node.unordered().bytes(),
                limits.unordered.bytes_max,
            )?;
        }

        for queue in node.queues() {
            memory::check_limit(id, queue.what, queue.len, queue.max)?;
        }
        Ok(())
    }
}
