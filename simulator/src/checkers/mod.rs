//! Invariants of the protocol, checked at every step of a run: one file for each invariant of
//! docs/internals/protocol/invariants.md.
//!
//! A checker receives plain facts and returns a [`Violation`] or nothing. It never panics and never
//! decides how to react to a violation. [`Checkers`] passes each fact to the checkers that need it;
//! [`crate::World`] supplies the facts when they arise.
//!
//! | docs/internals/protocol/invariants.md | invariant | checker |
//! |---|---|---|
//! | 1 | at most one leader per term | [`one_leader`] |
//! | 1 | one vote per node and term; a node's term never decreases | [`votes`] |
//! | 1, 2 | votes, entries and snapshots are on disk before they are sent or counted | [`persisted`] |
//! | 1 | log matching | [`log_matching`] |
//! | 1 | leader completeness | [`leader_completeness`] |
//! | 1 | a leader has the votes of a majority | [`elected`] |
//! | 1 | state-machine safety: all nodes execute the same entries in log order | [`same_log`] |
//! | 1 | nodes execute only committed entries | [`commit_index`], [`verified`] |
//! | 2 | an entry enters the log with its body; only persisted entries are acknowledged | [`bodies`] |
//! | 2 | a commit needs a majority that has persisted the entry | [`verified`] |
//! | 2 | a follower acknowledges only entries of its leader's log | [`matched`] |
//! | 2 | a follower keeps the entries that its leader has | [`matched`] |
//! | 2 | a leader counts a follower only for entries that this follower has persisted | [`verified`] |
//! | 3 | the service decides what is a read; a read runs on its replier only | [`read_only`] |
//! | 4 | an entry's replier is the same in every log | [`log_matching`] |
//! | 4 | an entry's replier is the same in every execution | [`same_log`] |
//! | 5 | a replier has at most B pending entries | [`replier_queue`] |
//! | 5 | at most P entries are announced and not applied | [`window`] |
//! | 6 | a follower commits the same entry as all other nodes | [`verified`] |
//! | 6 | a notice commits at most verified(T) | [`notices`] |
//! | 7 | the aggregator reports only what it received under its arm id | [`aggregated`] |
//! | 8 | every operation takes effect at most once | [`at_most_once`] |
//! | 8 | an operation that its client has abandoned takes no effect | [`fence`] |
//! | 8 | an entry states what its client has stated | [`stated`] |
//! | 8 | sessions open, execute, refuse and end as docs/internals/protocol/sessions.md says | [`session_model`] |
//! | 8 | a request without a session is ordered once while nodes remember it | [`plain_once`] |
//! | 8 | log time never decreases | [`log_time`] |
//! | 8 | session tables, cached replies and expiry depend only on the log: hashes | [`same_state`] |
//! | 8 | the same, for the decisions that they lead to | [`at_most_once`] |
//! | 9 | all replies to a write are equal, and all that name one entry to a read | [`same_reply`] |
//! | 9 | clients see a linearizable history (checked after a run) | [`history::linearizability`] |
//! | 10 | equal logs lead to equal states | [`same_state`] |
//! | 11 | everything is bounded | [`memory`] |
//! | 13 | timers fire once, in their order, and never before their time | [`calls`] |
//!
//! Other sections of protocol.md:
//!
//! | § | invariant | checker |
//! |---|---|---|
//! | 3.3 | a client reports only the outcomes that its packets justify | [`outcomes`] |
//! | 3.3, 5.11 | a client's seqs, fences and leases fit its packets | [`session_use`] |
//! | 3.5 | packet protectors pass on no copy and no altered packet, and repeat no nonce | [`sealed`] |
//! | 3.6, 3.7 | the service sees the agreed time of day, and the tokens of its timeline | [`calls`] |
//! | 3.8 | a node executes the operations that a bundle holds, each with its own number | [`bundled`] |
//! | 3.8 | a client keeps the deadline, the kind and the end of each operation | [`own_fate`] |
//! | 4 | no two processes answer each other forever | [`exchanges`] |
//! | 5.7 | the replier alone answers, with the reply of the service, which the session keeps | [`replies`] |
//! | 5.8 | the place of a direct read is proposed after the question | [`process::direct_reads`] |
//! | 5.8 | a direct read runs behind an entry that is proposed after it was sent | [`stated`] |
//! | 5.10, 5.11 | the service learns of each session and its end; nodes keep its messages | [`calls`] |
//! | 5.13 | a local read sees its position, never goes back, and ends in time | [`local_reads`] |
//! | 7.4 | a snapshot and a log hold the membership and the settings of their index | [`snapshots`] |
//! | 7.4 | a replica that continues from a snapshot behaves like its source | [`restored`] |
//! | 7.5 | a restart loads what was reported as safe | [`durable`] |
//! | 7.5 | an identity is never reused; a node with a known stale store does not vote | [`identities`] |
//! | 7.5 | only an operator begins a cluster | [`clusters`] |
//! | 7.6 | memberships change one step at a time, and their majorities overlap | [`changes`] |
//! | 7.6 | an epoch names one membership; nodes announce only committed ones | [`epochs`] |
//! | 7.7 | a node requests votes only after a majority of pre-votes | [`pre_vote`] |
//! | 7.21 | a replay of an archive gives the state that the cluster had | [`archived`] |
//! | 9 | a gateway keeps its limit and refuses nothing that it has admitted | [`admission`] |
//! | 9 | a router uses live workers within their bound, and never idles with work | [`routing`] |
//!
//! The checkers in [`process`] follow one process, by the messages that it receives and sends:
//!
//! | § | invariant | checker |
//! |---|---|---|
//! | 4 | a message states only what its sender has, and may say | [`process::statements`] |
//! | 3.3 | a leader continues log time from the last heartbeat | [`process::leader_time`] |
//! | 5.8 | a direct read runs behind a read index from after its arrival | [`process::direct_reads`] |
//! | 7.5, 7.13 | a new process waits for PeerHelloAcks, and for its replay | [`process::restart`] |
//! | 7.5 | a witness stores what it hears, and accepts no stale store | [`process::witness`] |
//! | 7.6 to 7.11 | a leader proposes only what its acknowledgements permit | [`process::proposals`] |
//!
//! A checker of executed entries gets each operation of a bundle as an entry of its own.
//!
//! [`self_check`] lets each core check the invariants of its own data.
//!
//! docs/internals/protocol/invariants.md#no-panics-on-network-input (no bytes from the network make
//! a node panic) has no checker. Every [`crate::NetworkConfig`] can corrupt datagrams, and a panic
//! ends a run of the [`crate::swarm`] with a verdict of its own.
//!
//! [`elected`], [`pre_vote`] and [`verified`] count majorities. They use the memberships in the log
//! of the node under test, and both halves of a joint membership. They count identities, so another
//! incarnation of a node does not count for it.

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
use hovercraft_core::log::Log;
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::node::{SnapshotMeta, StopReason};
use hovercraft_core::snapshot::SnapshotStoreWork;
use hovercraft_core::storage::Identity;
use hovercraft_core::{
    Class, ClusterId, Destination, Limits, LogIndex, MemberId, Membership, Mode, Node, NodeConfig,
    NodeId, Skip, Term,
};
use r2p2::{Address, DigestKey};

pub use violation::{Operation, Result, Violation};

use crate::probe::{Made, Probe};

/// A function that classifies a request as a read or a write, given the service version in force.
pub type Classifier = fn(u32, &[u8]) -> Class;

/// All checkers of a world.
#[derive(Debug)]
pub struct Checkers {
    are_on: bool,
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
    numbers: bundled::Numbers,
    archived: archived::Archived,
    /// See [`WorldConfig::records_states`](crate::WorldConfig::records_states).
    records_states: bool,
    /// For each node: the number of timer and session callbacks that its service has had so far,
    /// and the service version in force.
    callbacks: BTreeMap<NodeId, (u64, u32)>,
    /// For each node: how far the checkers have scanned its log.
    seen: BTreeMap<NodeId, Seen>,
}

impl Checkers {
    /// Creates checkers for a group that starts with the membership `first`. All its nodes share
    /// `config`, and `classifiers` has the version and the classifier of each program.
    pub fn new(
        config: &NodeConfig,
        first: &Membership,
        classifiers: Vec<(u32, Classifier)>,
    ) -> Self {
        Self {
            are_on: true,
            mode: config.mode,
            limits: config.limits,
            is_durable: config.durable,
            digest_key: config.digest_key,
            classifiers,
            probe: Probe::NONE,
            votes: votes::Votes::default(),
            pre_vote: pre_vote::PreVote::default(),
            elected: elected::Elected::default(),
            epochs: epochs::Epochs::new(first),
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
            snapshots: snapshots::Snapshots::new(config.limits.plain),
            replier_queue: replier_queue::ReplierQueue::default(),
            at_most_once: at_most_once::AtMostOnce::default(),
            fence: fence::Fence::default(),
            stated: stated::Stated::default(),
            session_model: session_model::SessionModel::default(),
            calls: calls::Calls::default(),
            // The checker uses half of these limits: clocks may differ, and nodes may receive a
            // request at different moments.
            plain_once: plain_once::PlainOnce::new(config.limits.plain),
            log_time: log_time::LogTime::default(),
            same_reply: same_reply::SameReply::default(),
            aggregated: aggregated::Aggregated::default(),
            numbers: bundled::Numbers::default(),
            archived: archived::Archived::default(),
            records_states: false,
            callbacks: BTreeMap::new(),
            seen: BTreeMap::new(),
        }
    }

    /// Switches the checkers on or off. The simulated world consults them only if `are_on` is set.
    pub(crate) fn switched(self, are_on: bool) -> Self {
        Self { are_on, ..self }
    }

    /// Lets the checkers look into the services of the nodes.
    pub(crate) fn with_probe(self, probe: Probe) -> Self {
        Self { probe, ..self }
    }

    /// Sets whether the checkers keep the states with which replays of an archive are compared.
    pub(crate) fn recording_states(self, records_states: bool) -> Self {
        Self {
            records_states,
            ..self
        }
    }

    pub(crate) fn probe(&self) -> Probe {
        self.probe
    }

    /// Returns whether the world checks the states, entries and packets of nodes.
    pub(crate) fn are_on(&self) -> bool {
        self.are_on
    }

    /// Records that a process starts as this node. With `remembers`, it has the storage of the
    /// previous process, so the term and vote of that process still bind it. Otherwise it is a
    /// different node that only has the same name.
    pub fn started(&mut self, member: MemberId, remembers: bool) {
        if remembers {
            self.votes.restarted(member);
        } else {
            self.votes.started(member);
        }
        let node = member.node();
        self.pre_vote.started(node);
        self.elected.started(node);
        self.seen.remove(&node);
        self.commit_index.started(node);
        self.same_log.started(node);
        self.read_only.started(node);
        self.replier_queue.started(node);
        self.same_state.settled(node, false);
    }

    /// Returns the checker of snapshots.
    pub(crate) fn snapshots(&self) -> &snapshots::Snapshots {
        &self.snapshots
    }

    /// Returns the recorded states of this cluster and of those that it has replaced.
    pub(crate) fn archived(&self) -> &archived::Archived {
        &self.archived
    }

    /// Returns the table that maps each executed operation to its number, which the service sees as
    /// its index.
    pub(crate) fn numbers(&self) -> &bundled::Numbers {
        &self.numbers
    }

    /// Records the time of the world.
    pub(crate) fn advance(&mut self, now: r2p2::Instant) {
        self.snapshots.advance(now);
    }

    /// Records work that a node gives to its snapshot store.
    pub(crate) fn snapshot_stores(&mut self, work: &SnapshotStoreWork) {
        if let SnapshotStoreWork::Read { id, .. } = work {
            self.snapshots.chunk_read(*id);
        }
    }

    /// Checks a node that gives work to its applier.
    pub(crate) fn gives_work(&self, node: &Node) -> Result {
        node.diverged_at()
            .map_or(Ok(()), |_| self.same_state.works_diverged(node.me().node()))
    }

    /// Records an entry that is scheduled for parallel execution. Workers may reply to it before
    /// any node has executed it in log order.
    pub(crate) fn scheduled(
        &mut self,
        Committed {
            index, entry, part, ..
        }: &Committed,
    ) {
        self.same_reply.ordered(entry);
        if !part.is_last {
            self.same_reply.precedes_others(*index, entry);
        }
    }

    /// Records that a node executes its log again from the beginning, to skip an entry.
    pub(crate) fn reset(&mut self, node: NodeId) {
        self.same_log.installed(node, 0);
        self.read_only.started(node);
    }

    /// Returns the term of the entry at `index`, if a node has executed it.
    pub(crate) fn committed_term(&self, index: LogIndex) -> Option<Term> {
        self.leader_completeness.term_at(index)
    }

    /// Returns the lowest term of a node that has executed the entry at `index`.
    pub(crate) fn committed_in(&self, index: LogIndex) -> Option<Term> {
        self.leader_completeness.committed_in(index)
    }

    /// Records that the state of a node may differ from that of the others.
    pub fn exempt_state(&mut self, node: NodeId) {
        self.same_state.exempt.insert(node);
    }

    /// Records that an operator has told `node` to take the state of its leader, in a dispute over
    /// differing state hashes.
    pub(crate) fn defers(&mut self, node: NodeId) {
        self.same_state.deferring.insert(node);
    }

    /// Checks a node that stops by itself.
    ///
    /// # Errors
    /// See [`same_state`].
    pub fn stopped(&self, node: NodeId, reason: &StopReason) -> Result {
        let StopReason::ChangedReplies(changed) = reason else {
            return Ok(());
        };
        self.same_state.distrusts(node, changed.index())
    }

    /// Checks the identity that a newly added node stores. Its process may die before the node
    /// runs, and the next process then takes the identity for an old one.
    ///
    /// # Errors
    /// See [`epochs`].
    pub(crate) fn stores_identity(&mut self, identity: &Identity) -> Result {
        self.epochs
            .joined(identity.member.node(), &identity.membership)
    }

    /// Checks the member identity that a starting process has chosen.
    ///
    /// # Errors
    /// See [`identities`].
    pub fn starts(&mut self, startup: &Startup) -> Result {
        // An unreplicated node promises nothing.
        if self.mode == Mode::Unreplicated {
            return Ok(());
        }
        if !startup.is_stored {
            self.epochs
                .joined(startup.identity.member.node(), &startup.identity.membership)?;
        }
        self.identities.starts(startup)
    }

    /// Returns the checker of identities, to tell it what has happened to the files of a node.
    pub(crate) fn identities(&mut self) -> &mut identities::Identities {
        &mut self.identities
    }

    /// Returns the newest membership that any node has known to be committed, if the checkers are
    /// on. No running node need know that: a commit index does not survive a restart.
    pub(crate) fn newest_membership(&self) -> &Membership {
        self.epochs.newest()
    }

    /// Returns the highest index that any node has executed.
    pub(crate) fn executed(&self) -> LogIndex {
        self.stated.executed()
    }

    /// Continues with `new` checkers, because a cluster from a backup at `index` replaces
    /// `cluster`. Returns the checkers of the replaced cluster.
    pub(crate) fn restore(&mut self, mut new: Self, cluster: ClusterId, index: LogIndex) -> Self {
        new.stated = self.stated.successor(cluster);
        new.archived = std::mem::take(&mut self.archived);
        new.archived.replace(cluster);
        new.verified = verified::Verified::after(index);
        new.session_model = session_model::SessionModel::after(index);
        std::mem::replace(self, new)
    }

    /// Records the first membership of a cluster that has replaced another one.
    pub(crate) fn restored_with(&mut self, first: &Membership) {
        self.epochs = epochs::Epochs::new(first);
    }

    /// Continues with `new` checkers, because a recovery makes `survivor` the only member of a new
    /// cluster. Returns the checkers of the replaced cluster.
    pub(crate) fn recover(&mut self, new: Self, survivor: &Node, applier: &Applier) -> Self {
        let id = survivor.me().node();
        let consensus = survivor.consensus();
        let mut old = self.restore(new, survivor.cluster(), consensus.commit());
        self.session_model = session_model::SessionModel::after(consensus.log().last());
        self.same_log.installed(id, applier.applied());
        // The new cluster has the memberships of the old one in its log.
        self.epochs = old.epochs.clone();
        std::mem::swap(&mut self.snapshots, &mut old.snapshots);
        self.snapshots.continue_from(applier.applied());
        // The survivor may still lead, or campaign, with the votes of the lost nodes.
        self.seen.entry(id).or_default().led = old.seen.get(&id).map_or(0, |seen| seen.led);
        std::mem::swap(&mut self.pre_vote, &mut old.pre_vote);
        old
    }

    /// Records that a node receives a message from another node.
    pub fn received(&mut self, to: NodeId, envelope: &Envelope, message: &Message) {
        let from = envelope.from;
        match message {
            Message::AppendAck(ack) => self.replier_queue.reported(to, from.node(), ack.applied),
            Message::AggCommit(said) => {
                for of in &said.members {
                    self.replier_queue.reported(to, of.id.node(), of.applied);
                }
            }
            Message::VoteReply(reply) if reply.pre && !reply.reject => {
                self.pre_vote.granted(to, envelope.term, from)
            }
            Message::VoteReply(reply) if !reply.pre && !reply.reject => {
                self.elected.granted(to, envelope.term, from)
            }
            _ => {}
        }
    }

    /// Checks a message that a node sends to other nodes.
    pub fn sent(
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
            Message::Members(membership) => self.epochs.told(id, membership),
            Message::Arm(arm) => {
                let membership = node.membership();
                let committed = node.committed_membership() == membership;
                self.aggregated
                    .requests_arming(id, arm, membership, committed)
            }
            // An acknowledgement of an earlier term refers to a log that may have been replaced
            // since.
            Message::AppendAck(ack) if term == node.consensus().term() => {
                self.matched.acknowledges(
                    id,
                    term,
                    ack.matched,
                    node.consensus().log().term_at(ack.matched),
                )?;
                bodies::acknowledged(id, ack.matched, node.consensus().persisted())
            }
            Message::Vote(vote) if !vote.pre => {
                self.votes.votes(me, term, id)?;
                let memberships = possible(node);
                if vote.transfer {
                    Ok(())
                } else {
                    self.pre_vote.requests_votes(me, term, memberships)
                }
            }
            Message::VoteReply(reply) if !reply.pre && !reply.reject => match to {
                Destination::Peer {
                    node: candidate, ..
                } => self.votes.votes(me, term, candidate),
                Destination::Group | Destination::Aggregator { .. } => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Returns whether [`Checkers::sent`] and [`Checkers::received`] need messages of the kind
    /// `what`, a name from [`crate::Flight::what`]. Other messages need not be parsed.
    pub fn inspects(what: &str) -> bool {
        matches!(
            what,
            "append_ack" | "vote" | "vote_reply" | "members" | "arm" | "agg_commit" | "installed"
        )
    }

    /// Records that an attacker sends a recorded packet from the address `from`.
    pub fn attacker_sends(&mut self, from: Address, packet: &Bytes) {
        self.stated.replayed(from, packet);
    }

    /// Records a packet that a client sends.
    pub fn client_sends(&mut self, from: Address, packet: &Bytes) {
        if self.are_on {
            self.stated.sends(from, packet);
        }
    }

    /// Records that a process starts as this aggregator.
    pub fn aggregator_started(&mut self, number: u16) {
        self.aggregated.started(number);
    }

    /// Records a datagram that reaches an aggregator.
    pub fn aggregator_received(&mut self, number: u16, packet: &Bytes) {
        self.aggregated.received(number, packet);
    }

    /// Checks a datagram that an aggregator sends.
    ///
    /// # Errors
    /// See [`aggregated`].
    pub fn aggregator_sent(&mut self, number: u16, packet: &Bytes) -> Result {
        self.aggregated.sends(number, packet)
    }

    /// Checks a packet that a node sends to a client.
    pub fn answered(&mut self, node: NodeId, packet: &Bytes) -> Result {
        self.same_reply.answered(node, packet)
    }

    /// Checks an entry that a node has executed, or one operation of a bundle.
    pub fn applied(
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
        let id = node.me().node();
        let place = (index, part.position);
        self.scan_log(node)?;
        self.same_log.applied(id, (index, part), entry)?;
        let consensus = node.consensus();
        let sessions = applier.sessions();
        consensus.log().get(index).map_or(Ok(()), |record| {
            bundled::is_of_record(id, operation, record)
        })?;
        if part != Part::WHOLE {
            self.numbers.applied(operation);
            self.check_class(
                (id, index),
                entry,
                body,
                applier.settings().service_version(),
            )?;
        }
        if let Some(term) = consensus.log().term_at(index) {
            // Check the commit index first: entries before it may be of earlier terms.
            for index in [consensus.commit(), index] {
                let log = consensus.log();
                self.verified
                    .commits(id, consensus.term(), index, from(log, index), |index| {
                        log.term_at(index)
                    })?;
            }
            self.leader_completeness
                .committed(id, index, term, node.consensus().term())?;
        }
        let hash = applier.service().state_hash();
        // Timers and callbacks of sessions may change the state at any entry, and so does a
        // migration.
        let counters = applier.counters();
        let callbacks = counters.timers_fired + counters.sessions_opened + counters.sessions_ended;
        let callbacks = (callbacks, applier.settings().service_version());
        if self.callbacks.insert(id, callbacks) != Some(callbacks) {
            self.read_only.started(id);
        }
        self.read_only.applied(id, index, entry, effect, hash)?;
        quota::applied(node, operation, effect, applier)?;
        if effect == Effect::Wrote && entry.request.only_reads {
            return Err(Violation::RightsExceeded {
                index,
                what: "an executed write of a key that permits only reads",
            });
        }
        self.at_most_once.applied(id, place, entry, effect)?;
        self.stated.applied(index, entry)?;
        self.fence.applied(place, entry, effect)?;

        self.session_model.start_with(&applier.settings().service);
        // The session of a skipped write keeps an error as its reply.
        let is_skipped = effect == Effect::Skipped
            && consensus
                .log()
                .settings()
                .skip(index)
                .covers(Skip::operation(part.position));
        let in_session = if is_skipped { Effect::Wrote } else { effect };
        self.session_model
            .applied(sessions.limits(), place, (entry, body), in_session)?;
        self.session_model.compare(place, entry, sessions)?;
        // Without a log, nodes do not remember sessionless requests.
        if self.mode != Mode::Unreplicated && part.is_last {
            self.plain_once.applied(index, entry)?;
            self.snapshots.applied(node, (entry, body), applier)?;
        }
        self.log_time.applied(index, entry)?;
        self.scheduled(operation);
        let limits = sessions.limits();
        memory::within(id, "sessions", sessions.len(), limits.sessions_max)?;
        memory::within(
            id,
            "bytes of cached replies",
            sessions.cached_bytes(),
            limits.cache_bytes_max,
        )?;
        if index.is_multiple_of(self_check::EVERY) {
            self_check::applier(id, applier)?;
        }
        if part.is_last {
            self.check_hash(id, index, applier)
        } else {
            Ok(())
        }
    }

    /// Records the state after an operation, if it completes its entry and the world has an
    /// archiver.
    pub(crate) fn record_state(
        &mut self,
        node: &Node,
        operation: &Committed,
        applier: &mut Applier,
    ) {
        if self.records_states && operation.part.is_last {
            let term = node.consensus().log().term_at(operation.index);
            let is_damaged = (self.probe.is_damaged)(applier);
            self.archived.applied(operation, term, applier, is_damaged);
        }
    }

    /// Checks the backup that a replay of the archive of `cluster` has written. It has the metadata
    /// `meta`, and `applier` has loaded it.
    pub(crate) fn replayed(
        &self,
        cluster: ClusterId,
        meta: &SnapshotMeta,
        applier: &mut Applier,
    ) -> Result {
        let is_damaged = (self.probe.is_damaged)(applier);
        self.archived.loaded(cluster, meta, applier, is_damaged)
    }

    /// Checks the `calls` of the service for an operation that [`applied`](Self::applied) has just
    /// checked.
    pub(crate) fn called(
        &mut self,
        node: &Node,
        (operation, effect): (&Committed, Effect),
        calls: &[Made],
        applier: &mut Applier,
    ) -> Result {
        // Without a log, each process has entries of its own.
        if self.mode == Mode::Unreplicated {
            return Ok(());
        }
        let skips_callbacks = node
            .consensus()
            .log()
            .settings()
            .skip(operation.index)
            .covers(Skip::CALLBACKS);
        let apply_report = applier.apply_report();
        let execution = calls::Execution {
            operation,
            effect,
            skips_callbacks,
            calls,
            applier,
            apply_report,
        };
        self.calls.applied(&execution, &self.session_model)
    }

    /// Checks the read-only flag of an entry or an operation, while `version` is in force.
    fn check_class(
        &self,
        (id, index): (NodeId, LogIndex),
        entry: &Entry,
        body: &[u8],
        version: u32,
    ) -> Result {
        let class = |classify: &Classifier| match entry.request.items(body) {
            Some(mut items) => {
                if items.all(|item| classify(version, &body[item.body]) == Class::Read) {
                    Class::Read
                } else {
                    Class::Write
                }
            }
            None => classify(version, body),
        };
        // An old program takes a read that it cannot decode for a write.
        let programs = self
            .classifiers
            .iter()
            .filter(|(program, _)| *program >= version);
        programs
            .map(|(_, classify)| read_only::marked(id, index, entry, class(classify)))
            .reduce(Result::or)
            .unwrap_or(Ok(()))
    }

    /// Checks a node that has replaced its state with a snapshot of everything up to `index`.
    pub fn installed(&mut self, node: &Node, index: LogIndex, applier: &Applier) -> Result {
        let id = node.me().node();
        self_check::applier(id, applier)?;
        self.same_log.installed(id, index);
        self.read_only.started(id);
        self.snapshots
            .check_log(id, node.consensus().log(), applier)?;
        self.check_hash(id, index, applier)
    }

    /// Checks an applier that has loaded the backup which `node` has taken at `index`.
    pub(crate) fn loaded_backup(
        &mut self,
        node: NodeId,
        index: LogIndex,
        applier: &Applier,
    ) -> Result {
        self_check::applier(node, applier)?;
        self.check_hash(node, index, applier)
    }

    fn check_hash(&mut self, id: NodeId, index: LogIndex, applier: &Applier) -> Result {
        if (self.probe.is_damaged)(applier) {
            self.same_state.damaged(id);
            return Ok(());
        }
        self.same_state.applied(
            (id, applier.service().version()),
            index,
            same_state::hash_of(applier),
        )
    }

    /// Checks a node that answers a read that has no log entry of its own.
    pub(crate) fn read_directly(
        &mut self,
        node: &Node,
        applied: LogIndex,
        request: &RequestHead,
    ) -> Result {
        self.same_reply.ordered(&Entry {
            read_only: true,
            request: *request,
            ..Entry::term_start()
        });
        self.stated.reads(
            node.me().node(),
            (node.consensus().log().term_at(applied), applied),
            request,
        )
    }
}

/// Returns the memberships in a log from `index` on.
fn from(log: &Log, index: LogIndex) -> impl Iterator<Item = &Membership> {
    log.memberships_from(index)
        .map(|(_, membership)| membership)
}

/// Returns the memberships that may be in force for a node: the latest that it knows to be
/// committed, and all later ones.
fn possible(node: &Node) -> impl Iterator<Item = &Membership> {
    let consensus = node.consensus();
    from(consensus.log(), consensus.commit())
}

#[cfg(test)]
mod samples;

/// How far the checkers have scanned a node's log, and the node's state at the last check.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    last: LogIndex,
    last_term: Term,
    persisted: LogIndex,
    /// Last term in which the node was seen as leader.
    led: Term,
    /// Index of the last membership that the node has proposed. `committed` is the index of the
    /// last one that it has committed.
    proposed: LogIndex,
    committed: LogIndex,
    /// Commit index at the last check, with the term of its entry.
    commit: (LogIndex, Option<Term>),
    /// The state at the last check. Most steps do not change it.
    summary: Option<Summary>,
}

/// A node's role, vote, terms and indices. [`Checkers::acted`] skips most of its checks while they
/// are unchanged.
type Summary = (Role, Option<MemberId>, [u64; 8]);

fn summary(node: &Node) -> Summary {
    let consensus = node.consensus();
    let log = node.consensus().log();
    let term = consensus.term();
    let commit = consensus.commit();
    let persisted = consensus.persisted();
    let last = log.last();
    let last_term = log.term_at(log.last()).unwrap_or(0);
    let numbers = [
        term,
        commit,
        persisted,
        node.applied(),
        log.first(),
        last,
        last_term,
        log.membership_since(),
    ];
    (consensus.role(), consensus.hard_state().vote, numbers)
}

/// Reads the state of a node after each step, and passes the new facts to the checkers.
impl Checkers {
    /// Checks a node that has finished its current work, or has crashed in the middle of it.
    pub fn acted(&mut self, node: &Node) -> Result {
        if self.mode == Mode::Unreplicated {
            return Ok(());
        }
        let me = node.me();
        let consensus = node.consensus();
        let id = me.node();
        node.diverged_at()
            .map_or(Ok(()), |index| self.same_state.distrusts(id, index))?;
        if consensus.is_leader() {
            self.check_followers(node)?;
        }
        let summary = summary(node);
        if self.seen.entry(id).or_default().summary.replace(summary) == Some(summary) {
            return Ok(());
        }
        let leads = consensus.role() == Role::Leader;
        self.votes.enters_term(me, consensus.term())?;
        if leads {
            self.one_leader.leads(me, consensus.term())?;
        }
        if consensus.role() == Role::Candidate && consensus.hard_state().vote == Some(me) {
            self.pre_vote
                .becomes_candidate(id, consensus.term(), possible(node));
        }
        let began_to_lead = {
            let seen = self.seen.entry(id).or_default();
            leads && std::mem::replace(&mut seen.led, consensus.term()) != consensus.term()
        };
        self.scan_log(node)?;
        let commit = consensus.commit();
        let log = consensus.log();
        self.commit_index
            .check(id, commit, node.applied(), log.last())?;
        let committed = (commit, log.term_at(commit));
        if std::mem::replace(&mut self.seen.entry(id).or_default().commit, committed) != committed {
            self.verified
                .commits(id, consensus.term(), commit, from(log, commit), |index| {
                    log.term_at(index)
                })?;
        }
        self.scan_memberships(node)?;
        if began_to_lead {
            let entries = (log.first() - 1..=log.last())
                .filter_map(|index| Some((index, log.term_at(index)?)));
            self.matched.leads(consensus.term(), entries);
            self.elected.leads(me, consensus.term(), possible(node))?;
            self.leader_completeness
                .leads(id, consensus.term(), log.first(), |index| {
                    log.term_at(index)
                })?;
        }
        if leads {
            self.check_queues(node)?;
        }
        Ok(())
    }

    /// Checks that the queues of a node are within their limits after it has finished its current
    /// work.
    pub fn settled(&mut self, node: &Node) -> Result {
        self.same_state
            .settled(node.me().node(), node.diverged_at().is_some());
        if self.mode == Mode::Unreplicated {
            Ok(())
        } else {
            self.check_memory(node)
        }
    }

    /// Checks a leader's match indices above its commit index: each follower must have persisted
    /// that entry.
    fn check_followers(&self, node: &Node) -> Result {
        let consensus = node.consensus();
        for &follower in consensus
            .membership()
            .members
            .keys()
            .filter(|id| **id != node.me())
        {
            if let Some((index, _)) = consensus
                .peer(follower)
                .filter(|(index, _)| *index > consensus.commit())
                && let Some(term) = self.matched.term_at(consensus.term(), index)
            {
                self.verified
                    .counts(node.me().node(), follower, (index, term))?;
            }
        }
        Ok(())
    }

    /// Checks the new part of a node's log.
    fn scan_log(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let consensus = node.consensus();
        let log = consensus.log();
        let persisted = consensus.persisted();
        let seen = self.seen.entry(id).or_default();
        let unchanged = log.last() >= seen.last
            && log
                .term_at(seen.last)
                .is_none_or(|term| term == seen.last_term);
        if !unchanged {
            self.matched
                .removes(id, consensus.term(), (seen.last, seen.last_term))?;
        }
        let after = |index: LogIndex| {
            if unchanged {
                (index + 1).max(log.first())
            } else {
                log.first()
            }
        };
        let from = after(seen.last);
        let persisted_from = after(seen.persisted);
        *seen = Seen {
            last: log.last(),
            last_term: log.term_at(log.last()).unwrap_or(0),
            persisted,
            ..*seen
        };
        for index in from..=log.last() {
            let Some(record) = log.get(index) else {
                continue;
            };
            self.log_matching.holds(
                id,
                index,
                record.term,
                log.term_at(index - 1),
                &record.entry,
            )?;
            bodies::holds(&self.digest_key, id, index, &record.entry, &record.body)?;
            self.snapshots.holds(&record.entry);
            self.stated.holds(record.term, index);
            if record.entry.is_request()
                && log
                    .settings_at(index)
                    .revoked
                    .contains(&record.entry.request.key)
            {
                return Err(Violation::RightsExceeded {
                    index,
                    what: "a request of a revoked key",
                });
            }
            self.check_class(
                (id, index),
                &record.entry,
                &record.body,
                log.settings_at(index).service_version(),
            )?;
            if record.entry.kind == EntryKind::Membership
                && log.membership_at(index).was_removed(node.me())
            {
                return Err(Violation::OwnRemovalStored { node: id, index });
            }
        }
        for index in persisted_from..=persisted {
            if let Some(term) = log.term_at(index) {
                self.verified.persisted(node.me(), index, term);
            }
        }
        Ok(())
    }

    /// Checks the memberships in the new part of a node's log.
    fn scan_memberships(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let consensus = node.consensus();
        let log = consensus.log();
        let commit = consensus.commit();
        let term = consensus.term();
        let seen = self.seen.entry(id).or_default();
        let since = log.membership_since();
        let is_one = |index| {
            log.get(index)
                .is_some_and(|record| record.entry.kind == EntryKind::Membership)
        };
        changes::check_in_force(id, since, (log.first(), log.last()), is_one)?;
        let leads = consensus.role() == Role::Leader;
        if since <= seen.committed && (!leads || since <= seen.proposed) {
            return Ok(());
        }
        let mut before = None;
        for (at, membership) in log.memberships_from(seen.committed.min(seen.proposed)) {
            if at <= commit && at >= seen.committed {
                seen.committed = at;
                self.epochs.committed(id, membership)?;
            }
            if let Some(before) = before
                && leads
                && at > seen.proposed
                && log.term_at(at) == Some(term)
            {
                changes::check_proposal(
                    id,
                    term,
                    before,
                    (at, membership),
                    (commit, log.term_at(commit)),
                )?;
            }
            before = Some((at, membership));
        }
        if leads {
            seen.proposed = since;
        }
        Ok(())
    }

    fn check_queues(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let consensus = node.consensus();
        let term = consensus.term();
        let log = consensus.log();
        self.replier_queue.reported(id, id, node.applied());
        self.replier_queue.leads(id, term);
        let mut from = self.replier_queue.looked_at(id);
        if from == 0 {
            from = log.last();
            while from > 0 && log.get(from).is_some_and(|record| record.term == term) {
                from -= 1;
            }
        }
        for index in from + 1..=log.last() {
            let Some(record) = log.get(index) else {
                continue;
            };
            let announced = record.entry.is_request();
            self.replier_queue.announced(
                id,
                index,
                announced.then_some((record.entry.replier, record.entry.request.operations())),
            );
        }
        let members = log.membership();
        self.replier_queue.retain_repliers(id, |node| {
            members.incoming().any(|member| member.node() == node)
        });
        if self.mode.is_spread() {
            self.replier_queue
                .check(id, self.limits.replier_queue_max)?;
        }
        let first = self.replier_queue.first(id);
        let is_request = |index| {
            log.get(index)
                .is_some_and(|record| record.entry.is_request())
        };
        window::check(
            id,
            term,
            first,
            node.applied(),
            log.last(),
            is_request,
            self.limits.window_entries_max,
        )
    }

    fn check_memory(&mut self, node: &Node) -> Result {
        let id = node.me().node();
        let log = node.consensus().log();
        let limits = &self.limits;
        // A node without a journal keeps more entries for nodes that receive a snapshot.
        let held = if self.is_durable {
            0
        } else {
            limits.snapshots.hold_entries_max
        };
        let ahead = log.last() - node.applied().min(log.last());
        // No snapshot can replace the entries before the first version of the service.
        let early = if log.may_compact(node.applied()) {
            0
        } else {
            node.applied() as usize
        };
        let kept = limits.retention.entries_max.max(held).max(early);
        memory::within(id, "log entries", log.len(), kept + ahead as usize)?;
        // Two things may exceed the bound. Bodies return from a replaced part of the log, by as
        // many as that part held. Fetched bodies that entries wait for are kept, by as many as may
        // be held back.
        let counters = node.counters();
        let returned = (counters.entries_replaced + counters.bodies_fetched) as usize;
        let unordered_max = limits.unordered.count_max + returned;
        memory::within(
            id,
            "unordered bodies",
            node.unordered().len(),
            unordered_max,
        )?;
        memory::within(id, "requests to order", node.pending(), unordered_max)?;
        if returned == 0 {
            memory::within(
                id,
                "bytes of unordered bodies",
                node.unordered().bytes(),
                limits.unordered.bytes_max,
            )?;
        }
        node.queues()
            .try_for_each(|queue| memory::within(id, queue.what, queue.len, queue.max))
    }
}
