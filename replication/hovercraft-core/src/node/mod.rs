//! The node core: a deterministic state machine that makes all decisions of one replica.
//!
//! A [`Node`] reads no clock, opens no socket or file, and starts no thread. That is the job of its
//! *driver*: the runtime, or the simulator. The driver reports what has happened, and carries out
//! the [`Output`]s that the node returns.
//!
//! # Driving a node
//! The driver repeats three steps:
//!
//! 1. Report inputs, in any number: received datagrams ([`Node::handle_client_packet`],
//!    [`Node::handle_peer_packet`]), the end of another member's process
//!    ([`Node::handle_peer_gone`]), a timeout that is due ([`Node::handle_timeout`]), and completed
//!    work (see below).
//! 2. Call [`Node::poll_output`] and carry out each output, until one is [`Output::Timeout`]. The
//!    node answers all inputs since the last such timeout as one batch: with one proposal, one
//!    Append, and one acknowledgement.
//! 3. Wait for the next input, at most until the time in that timeout.
//!
//! The driver must observe these rules:
//!
//! - `now` never goes backwards.
//! - The driver states the time of day now and then ([`Node::set_time_of_day`]).
//! - If datagrams of clients and of nodes are waiting at the same time, those of clients go in
//!   first. Otherwise the node would take a body for lost although it has arrived (protocol.md
//!   §5.5).
//! - The driver states when each datagram of a client has arrived in its socket, and
//!   [stamps](r2p2::wire::stamp) the applier's answers when they leave.
//! - Outputs of the same kind are carried out in the order in which they were returned.
//! - As an exception, urgent datagrams ([`Output::is_urgent`]) leave before all other datagrams of
//!   their batch.
//! - Outputs of different kinds do not wait for each other. If a message must not leave before a
//!   batch is persisted, it stays inside the node until the driver has reported that batch.
//! - [`Output::Stop`] is final. A stopped node ignores all inputs.
//!
//! # Completed work
//! Three outputs take time. The driver reports when they are done:
//!
//! - [`Output::Persist`] is a batch for a [`Storage`](crate::storage::Storage). It is reported to
//!   [`Node::handle_persisted`] or [`Node::handle_storage_error`]. Only nodes with
//!   [`NodeConfig::durable`] return it.
//! - [`Output::Apply`] is work for an [`Applier`](crate::applier::Applier), which may run on
//!   another thread. Entries are reported to [`Node::handle_applied`] and [`Node::handle_agenda`]
//!   after their answers have been sent. Hashes of the state are reported to
//!   [`Node::handle_digest`], and snapshots to [`Node::handle_archive`].
//! - [`Output::Archive`] is work for an [`Archive`](crate::snapshot::Archive) or for the
//!   [`Journal`], which may be slow and must not block the network. It is reported
//!   to [`Node::handle_archive`].
//!
//! # Invariants
//! - Equal inputs at equal times lead to equal outputs. All randomness comes from the seed in the
//!   [`NodeConfig`].
//! - Bytes from the network never cause a panic. Malformed and unexpected messages are counted and
//!   dropped.
//! - Every queue has a limit in [`Limits`](crate::config::Limits), and a counter for what it has
//!   refused. [`Node::queues`] lists them.
//! - A node acknowledges, counts and executes only entries that it has persisted. It votes only in
//!   a term that it has persisted.
//!
//! # Structure
//! `Node` holds its parts and the control flow between them. Each part owns its state, borrows the
//! parts that it needs as arguments, and returns what has to happen next. No part knows `Node`. A
//! part uses only parts that come later in this table.
//!
//! | part | owns |
//! |---|---|
//! | `follower` | Appends that wait, acknowledgements, commit notices, hints |
//! | `time` | log time, the time of day, timers, session updates |
//! | `leader` | ordering, replication, the aggregator; exists only while the node leads |
//! | `election` | suspicion of the leader, and turns to stand for election |
//! | `repair` | the search for what the disk has lost, and the answers to other members that search |
//! | `peers` | which processes may speak, their addresses, the id of the cluster |
//! | `recall` | reads of old entries from the journal |
//! | `scrubber` | the search for damage on the disk |
//! | `replica` | Raft, its log, and their persistence |
//! | `snapshots` | taking, keeping, serving and receiving snapshots |
//! | `intake` | requests of clients, refusals, reports to gateways |
//! | `execution` | the progress of the applier, panics, comparison of states |
//! | `reads` | reads without an entry of their own |
//! | `bodies` | bodies that wait for an entry, and missing ones |
//! | `load` | whether the group is overloaded, and which resource limits it |
//! | `output` | outputs for the driver, and the counters |
//!
//! `changes` and `report` only read the parts. Only `Node` lets Raft take a step, and it carries
//! out the results at once (`Node::step`).

mod bodies;
mod changes;
mod clocks;
mod election;
mod execution;
#[cfg(test)]
mod fixture;
mod follower;
mod histogram;
mod intake;
mod leader;
mod load;
mod output;
mod peers;
mod reads;
mod recall;
mod repair;
mod replica;
mod report;
mod scrubber;
mod snapshots;
mod status;
#[cfg(test)]
mod tests;
mod time;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::wire::Mark;
use r2p2::{Address, Instant};

use self::bodies::{Bodies, Queued};
use self::changes::{Change, Changes};
use self::election::{Election, Rivalry, SuspicionReason};
use self::execution::Execution;
use self::follower::Follower;
use self::intake::{Incoming, Intake};
use self::leader::Leader;
use self::load::{Load, Progress};
use self::output::Outbox;
use self::peers::{Peers, Received};
use self::reads::{PlaceNeed, Reads};
use self::recall::Recall;
use self::repair::{Repair, RepairSource};
use self::replica::{Duty, Replica, Restoration, Restored};
use self::report::Report;
use self::scrubber::Scrubber;
use self::snapshots::{Meta, Snapshots, Transfer};
use self::time::Timekeeper;
use crate::admin::{AdminCommand, Applicant, MembersReport, SnapshotsReport};
use crate::applier::digests::StateDigest;
use crate::applier::{Agenda, Halt};
use crate::config::{Mode, NodeConfig, OldCopy};
use crate::consensus::{Consensus, Role};
use crate::id::{ClusterId, LogIndex, MemberId, NodeId, Term};
use crate::log::LogRecord;
use crate::log::entry::{Entry, EntryKind, RequestHead};
use crate::membership::{Addresses, HostName, Membership};
use crate::message::{
    self, AggCommit, Append, AppendAck, AppendEntry, Behind, Heartbeat, Message, RepairFetch, SnapshotFetch, Vote,
};
use crate::requests::unordered::{Arrival, UnorderedSet};
use crate::service::{Class, UnixTime};
use crate::snapshot::{ArchiveEvent, Sealed, SnapshotInfo};
use crate::storage::starts::{Start, Starts};
use crate::storage::{Journal, MemoryJournal, StorageError, Stored, StoredRecord};

pub use changes::CommandError;
pub use clocks::CLOCK_JUMP_MAX;
pub use histogram::Histogram;
pub use hovercraft_multicast::CounterValue;
pub use output::{AdminRequest, ChangedReplies, Counters, Destination, Output, StopReason};
pub use snapshots::{Meta as SnapshotMeta, cluster_of_snapshot, for_new_group, service_of_snapshot};
pub use status::{Bottleneck, Difference, ElectionStatus, LAG_MAX, PeerStatus, Queue, StatusReport};

/// Wait in a socket from which a request may have been ordered and executed long ago.
const STALE_AFTER: Duration = Duration::from_millis(20);

/// One member of a group. The [module](self) describes how to drive it.
pub struct Node {
    config: Arc<NodeConfig>,
    /// Whether inputs have come since the last [`Self::settle`].
    is_unsettled: bool,
    next_tick: Instant,
    follower: Follower,
    time: Timekeeper,
    /// State as the leader; `None` in any other role.
    leader: Option<Leader>,
    election: Election,
    /// Exists from the start of a node with a damaged storage until its log is complete.
    repair: Option<Box<Repair>>,
    repair_source: RepairSource,
    peers: Peers,
    recall: Recall,
    scrubber: Scrubber,
    replica: Replica,
    snapshots: Snapshots,
    transfer: Transfer,
    intake: Intake,
    execution: Execution,
    reads: Reads,
    bodies: Bodies,
    load: Load,
    out: Outbox,
}

/// Construction, and the cycle of inputs and outputs.
impl Node {
    /// Creates a node with an empty log that has not heard any other node. `classify` is
    /// the [classifier](crate::service::Machine::classifier) of the service.
    pub fn new(now: Instant, config: NodeConfig, classify: fn(u32, &[u8]) -> Class) -> Self {
        Self::restart(now, config, classify, Stored::default(), &mut MemoryJournal::default())
            .expect("an empty store is valid")
    }

    /// Creates a node that continues from its storage, whose records it reads from `journal`.
    ///
    /// The applier must begin with an empty service. If there is a snapshot, the first work for it
    /// is to install that ([`Work::Install`]). Then the applier executes the entries of the log
    /// again: at once up to the last stored hash, and the others when the node learns that they are
    /// committed. The node answers no client before the replay has given the stored hashes, and
    /// otherwise stops with [`StopReason::ChangedReplies`].
    ///
    /// If the program does not fit a version of the service in the snapshot or in the log, the
    /// first output is [`Output::Stop`]. The node has then neither voted nor stored anything.
    ///
    /// If the journal cannot be read, or the snapshot before it is missing, the node first asks the
    /// other members for that ([`Self::damaged_at`]).
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if no node can have written this storage, or if a part is lost and
    /// there is no other member.
    ///
    /// [`Work::Install`]: crate::applier::Work::Install
    pub fn restart(
        now: Instant,
        config: NodeConfig,
        classify: fn(u32, &[u8]) -> Class,
        stored: Stored,
        journal: &mut dyn Journal,
    ) -> Result<Self, StorageError> {
        let config = &Arc::new(config);
        let mut out = Outbox::new(config);
        let mut restoration = Restoration::new(now, config, stored.clone())?;
        restoration.read(now, journal)?;
        let (Restored { log, sessionless, written }, repair) = match restoration.needed() {
            Some(_) => (restoration.interim(), Some(Box::new(Repair::new(config, restoration, &mut out)?))),
            None => (restoration.finish().0, None),
        };
        let snapshot = stored.snapshot.as_ref().map(|(info, _)| *info);
        let start = Start { process: config.process(), loaded: stored.number };
        let starts: Starts = stored.starts.iter().chain([start]).filter(|_| config.durable).collect();
        // The applier gets nothing before the log is complete.
        let execution = Execution::new(config, Some(&log).filter(|_| repair.is_none()));
        let mut replica = Replica::new(config, log, (stored.hard_state, stored.number), starts.clone());
        let mut node = Self {
            config: Arc::clone(config),
            // The first output of a durable node is the batch with its start.
            is_unsettled: config.durable || snapshot.is_some(),
            next_tick: now + config.timing.tick,
            follower: Follower::new(config),
            time: Timekeeper::new(config),
            leader: None,
            election: Election::new(config),
            repair,
            repair_source: RepairSource::new(config),
            peers: Peers::new(now, config, &stored, starts, &mut replica, &mut out),
            recall: Recall::new(now, config),
            scrubber: Scrubber::new(now, config),
            snapshots: Snapshots::new(now, config, snapshot, stored.log.base().0, written),
            transfer: Transfer::new(config),
            intake: Intake::new(now, config, classify),
            execution,
            reads: Reads::new(config),
            bodies: Bodies::new(config, sessionless),
            load: Load::new(now, config.me),
            replica,
            out,
        };
        stored.damaged_snapshots.iter().for_each(|info| node.snapshots.replace(*info, &mut node.out));
        node.begin(now, stored);
        Ok(node)
    }

    /// Lets all parts begin with the restored log. Execution begins only if that is complete.
    fn begin(&mut self, now: Instant, stored: Stored) {
        if stored.snapshot.as_ref().is_some_and(|(info, _)| stored.log.is_replaced_by((info.index, info.term))) {
            self.replica.await_snapshot_in_journal();
        }
        let log = self.replica.raft().log();
        let fits = self.execution.can_execute_all(log, &mut self.out);
        if self.repair.is_some() {
            self.snapshots.suspend();
            self.out.withhold_answers(true);
        } else {
            self.execution.expect_hashes(stored.hashes, log, &mut self.out);
            if let Some((info, _)) = stored.snapshot.filter(|_| fits) {
                self.snapshots.remove_leftovers(info, &mut self.out);
                self.execution.install(info, log, &mut self.out);
            }
        }
        self.peers.follow_request_max(self.replica.raft().settings());
        self.intake.follow_settings(self.peers.cluster(), self.replica.raft().settings());
        self.follow_membership(now);
    }

    /// The next output for the driver; [`Output::Timeout`] if there is nothing to do at present.
    pub fn poll_output(&mut self, now: Instant) -> Output {
        loop {
            if let Some(output) = self.out.pop() {
                return output;
            }
            if !self.is_unsettled || self.out.is_stopped() {
                return self.next_timeout();
            }
            self.is_unsettled = false;
            self.settle(now);
            self.observe_load(now);
            self.intake.forwarders_mut().flush(&mut self.out);
        }
    }

    /// Notes that an input has come. Returns false if the node has stopped, and must ignore it.
    fn takes_input(&mut self) -> bool {
        self.is_unsettled = true;
        !self.out.is_stopped()
    }

    fn is_unreplicated(&self) -> bool {
        self.config.mode == Mode::Unreplicated
    }

    /// Acts on all inputs since the last call, as one batch.
    fn settle(&mut self, now: Instant) {
        if self.is_unreplicated() {
            return self.time.keep_up_alone(now, &mut self.execution, &mut self.out);
        }
        if self.repair.is_some() {
            return self.advance_repair(now);
        }
        if self.leader.is_some() {
            self.lead(now);
        } else {
            self.follower.acknowledge(
                now,
                &self.replica,
                &self.peers,
                &self.execution,
                &self.time,
                &self.load,
                &mut self.out,
            );
            self.reads.request_place(now, self.replica.raft(), &mut self.out);
        }
        let raft = self.replica.raft();
        if self.snapshots.permits_execution(&self.execution, &mut self.out) {
            self.execution.dispatch(raft, self.snapshots.restorable(), &mut self.bodies, &mut self.out);
        }
        let reads = if self.execution.is_verified() {
            self.reads.dispatch(self.execution.dispatched(), raft, &mut self.out)
        } else {
            0
        };
        self.execution.end_round(now, reads);
        self.snapshots.take_if_due(now, raft, &self.execution, &self.bodies, &mut self.out);
        self.replica.persist(&mut self.snapshots, &self.execution, &mut self.out);
        self.recall.read_if_wished(&mut self.replica, &mut self.out);
    }

    /// Tells the part `load` how far entries and requests have come with the last batch.
    fn observe_load(&mut self, now: Instant) {
        let pending = self.leader.as_ref().map(Leader::pending).or(self.is_unreplicated().then_some(0));
        let at = Progress { dispatched: self.execution.dispatched(), applied: self.execution.applied(), pending };
        self.load.observe(now, at, self.replica.raft(), self.out.counters());
    }

    /// Handles all timers that are due. The driver calls this when the time of the last
    /// [`Output::Timeout`] has come.
    pub fn handle_timeout(&mut self, now: Instant) {
        if !self.takes_input() {
            return;
        }
        self.intake.handle_timeout(now);
        self.take_requests(now);
        if self.repair.is_some() {
            return self.handle_timeout_in_repair(now);
        }
        let members = || self.peers.located(self.peers.shareable_membership(self.replica.raft()));
        self.intake.forwarders_mut().announce(now, self.peers.cluster(), members, &mut self.out);
        if self.is_unreplicated() {
            return self.time.keep_up_alone(now, &mut self.execution, &mut self.out);
        }
        if let Some(leader) = &mut self.leader {
            leader.aggregation_mut().check_deadline(now);
        }
        if now >= self.next_tick {
            // A process that was paused does not make up for the ticks that it has missed. It would
            // conclude from its own absence that the leader has failed, although datagrams of the
            // leader may be waiting in its sockets.
            if now.since(self.next_tick) >= self.config.timing.tick {
                self.election.note_missed_tick();
                if self.leader.is_some() {
                    self.election.note_stall_as_leader(now.since(self.next_tick));
                }
            }
            self.next_tick = now + self.config.timing.tick;
            self.tick(now);
        }
        if self.election.take_overdue(now) {
            self.suspect_leader(now, SuspicionReason::Silence);
        }
        if let Some(append) = self.follower.take_overdue(now, self.replica.raft())
            && let Some(leader) = self.replica.raft().leader()
        {
            self.step(now, |raft| raft.step_append(leader, raft.term(), append));
        }
        self.stand_in_turn(now);
        self.fetch_bodies(now);
        if let Some(leader) = &mut self.leader {
            leader.repeat_unacknowledged(now, self.replica.raft(), &mut self.out);
        }
        self.transfer.advance(now, self.replica.raft(), &self.execution, &mut self.out);
    }

    /// Advances Raft's clock by one tick, and lets each part do its periodic work.
    fn tick(&mut self, now: Instant) {
        if let Some(leader) = &mut self.leader {
            leader.replicator_mut().count_silence(now, &mut self.election, &mut self.replica);
        } else if self.election.is_leader_silent(self.replica.raft()) {
            self.suspect_leader(now, SuspicionReason::Silence);
        }
        if self.peers.may_stand(now) {
            self.replica.step(Consensus::tick);
        }
        self.advance(now);
        self.bodies.expire(now, self.leader.is_some(), &mut self.out);
        self.reads.tick(now, self.execution.applied());
        if self.leader.is_some() {
            self.tick_as_leader(now);
        } else {
            self.follower.send_hint(now, self.replica.raft(), &self.bodies, &mut self.out);
        }
        self.peers.tick(now, Leader::silence(self.leader.as_ref(), now), &mut self.replica, &mut self.out);
        self.execution.repeat_state_hash(now, self.peers.members(), self.replica.raft(), &mut self.out);
        if self.diverged_at().is_some() && !self.out.is_stopped() {
            self.repair_state(now);
        }
        self.snapshots.tick(now, &self.execution, &mut self.out);
        self.scrubber.tick(now, self.snapshots.restorable().last(), &mut self.out);
        self.recall.tick(now, &mut self.replica);
        self.repair_source.tick(now);
        self.intake.set_acknowledging(self.acknowledges_handshakes(now));
    }

    /// The earliest timer of all parts, as an output.
    fn next_timeout(&self) -> Output {
        if self.out.is_stopped() {
            return Output::Timeout(Instant::FAR_FUTURE, "stopped");
        }
        let mut next = (Instant::FAR_FUTURE, "nothing");
        let mut at = |candidate: Option<Instant>, why: &'static str| {
            if let Some(candidate) = candidate.filter(|candidate| *candidate < next.0) {
                next = (candidate, why);
            }
        };
        at(self.intake.server().next_timeout(), "forget incomplete requests");
        if let Some(repair) = &self.repair {
            at(Some(self.next_tick), "tick");
            at(repair.next_due(), "ask again for a damaged entry");
            at(self.transfer.next_due(), "ask again for a snapshot");
            return Output::Timeout(next.0, next.1);
        }
        at(self.intake.forwarders().next_announcement(), "report to gateways or routers");
        at(self.time.wake_at(), "fire timers, or keep sessions alive");
        if !self.is_unreplicated() {
            at(Some(self.next_tick), "tick");
            at(self.election.next_due(), "suspect the leader, or stand for election");
            at(self.bodies.next_due(), "ask for missing bodies");
            at(self.follower.next_overdue(self.replica.raft()), "give up on a missing Append");
            at(self.follower.report_at(), "report applied entries");
            if let Some(leader) = &self.leader {
                at(leader.replicator().next_repeat(), "repeat an unacknowledged Append");
                let due = self.out.aggregator().and_then(|_| leader.aggregator_due(self.replica.raft()));
                at(due, "arm the aggregator, or continue without it");
            }
            at(self.transfer.next_due(), "ask again for a snapshot");
        }
        Output::Timeout(next.0, next.1)
    }
}

/// Steps of Raft, and their results.
impl Node {
    /// Lets Raft take a step, and carries out its results.
    fn step(&mut self, now: Instant, step: impl FnOnce(&mut Consensus)) {
        verify!(self.repair.is_none(), "Raft takes no step with an incomplete log");
        self.replica.step(step);
        self.advance(now);
    }

    /// Proposes entries. Returns whether Raft has taken them; it does not during a leader transfer.
    fn propose(&mut self, now: Instant, entries: Vec<AppendEntry>) -> bool {
        let is_taken = self.replica.propose(entries);
        assert!(!is_taken || self.replica.is_term_safe(), "a leader proposes only in a persisted term");
        if is_taken {
            self.advance(now);
        }
        is_taken
    }

    /// Stores Raft's new entries, sends its messages, and follows changes of settings, role and
    /// membership.
    fn advance(&mut self, now: Instant) {
        for message in self.replica.store(now, &mut self.bodies, &mut self.execution, &mut self.out) {
            match (self.replica.translate(message, |id| self.peers.process_of(id), &mut self.out), &mut self.leader) {
                (Some(Duty::Probe { to, prev }), Some(leader)) => leader.replicator_mut().owe_probe(to, prev),
                (Some(Duty::Heartbeat), Some(leader)) => leader.replicator_mut().owe_heartbeat(),
                (Some(Duty::Acknowledge), _) => self.follower.owe_ack(),
                (Some(Duty::AnswerHeartbeat), _) => self.follower.owe_heartbeat_ack(),
                (Some(Duty::Reject { to, term, reject }), _) => {
                    let ack = self.follower.make_ack(now, &self.replica, &self.execution, &self.time, &mut self.out);
                    self.out.send(to, term, &Message::AppendAck(AppendAck { reject: Some(reject), ..ack }));
                }
                (Some(Duty::Probe { .. } | Duty::Heartbeat), None) | (None, _) => {}
            }
        }
        self.peers.follow_settings(&mut self.replica, &mut self.out);
        self.intake.follow_settings(self.peers.cluster(), self.replica.raft().settings());
        if let Some(before) = self.replica.take_role_change(&mut self.out) {
            self.follow_role(now, before);
        }
        if self.replica.take_membership_change() || self.peers.is_outdated(self.replica.raft()) {
            self.follow_membership(now);
        }
    }

    /// Ends what belongs to the term and role `before`, and begins the new ones.
    fn follow_role(&mut self, now: Instant, before: (Term, Role)) {
        let (raft, applied) = (self.replica.raft(), self.execution.applied());
        self.election.follow_role(now, before, raft, &mut self.out);
        self.follower.reset();
        self.bodies.forget_missing();
        self.reads.forget_questions();
        verify!(
            self.follower.is_reset() && self.bodies.missing() == 0 && !self.reads.has_questions(),
            "no statement of the last leader, and no question to it, outlasts its term"
        );
        if let Some(leader) = self.leader.take() {
            self.time.step_down(now, before.0, leader.time(now));
            self.election.note_stall_as_leader(now.since(self.next_tick));
        }
        if raft.is_leader() {
            self.follower.drop_pending();
            self.bodies.expire(now, true, &mut self.out);
            let time = self.time.begin_to_lead(now, raft.log(), applied);
            let leader =
                self.leader.insert(Leader::new(now, &self.config, time, raft, applied, &self.peers, &self.bodies));
            leader.set_halted(self.execution.halted().is_some());
            if let Some(gone) = self.election.suspected_leader() {
                leader.inherit_from(gone, raft.log(), self.out.cluster());
            }
        }
        self.intake.set_acknowledging(self.acknowledges_handshakes(now));
    }

    /// Adopts the latest memberships of the log in all parts that depend on them.
    fn follow_membership(&mut self, now: Instant) {
        self.intake.forwarders_mut().announce_now(now);
        if !self.peers.follow_membership(self.replica.raft(), &mut self.out) {
            return;
        }
        if let Some(leader) = &mut self.leader {
            leader.set_members(now, self.peers.members(), self.replica.raft());
        }
        self.intake.set_acknowledging(self.acknowledges_handshakes(now));
    }
}

/// Datagrams of clients.
impl Node {
    /// Handles a datagram that has `arrived` in a socket to which clients send requests. Without
    /// that time the node cannot see the queue in its socket.
    pub fn handle_client_packet(&mut self, now: Instant, arrived: Instant, via: Via, from: Address, packet: &[u8]) {
        if self.takes_input() {
            if now >= arrived + STALE_AFTER {
                self.follower.note_behind(now);
            }
            self.load.note_socket_wait(now.since(arrived));
            self.intake.handle_packet(now, arrived.min(now), via, from, packet);
            let is_for_log = self.take_requests(now) || Intake::is_part_for_log(packet);
            let is_for_all = via == Via::Group || self.config.unicast;
            self.out.counters_mut().client_packets_for_all += u64::from(is_for_log && is_for_all);
        }
    }

    /// Whether datagrams of clients may wait until another input comes.
    ///
    /// That is so if this node expects an Append soon, which is early enough to read the bodies
    /// that it names. The node then follows a leader that has sent entries within the last tick,
    /// and neither a body nor a part of a request is missing.
    pub fn can_bodies_wait(&self, now: Instant) -> bool {
        self.follower.expects_append(now)
            && self.replica.raft().other_leader().is_some()
            && self.bodies.missing() == 0
            && self.intake.server().reassembler().held_messages() == 0
    }

    /// Hands each complete request of a client to the part that handles it. Returns whether one
    /// was for the log, and no copy of a known one.
    fn take_requests(&mut self, now: Instant) -> bool {
        let (mut is_for_log, copies) = (false, self.out.counters().requests_duplicate);
        while let Some(incoming) = self.intake.poll(self.replica.raft(), &self.bodies, &mut self.out) {
            match incoming {
                // To clients, a node that repairs its storage is down.
                _ if self.repair.is_some() => {}
                Incoming::Request { arrival, ref head, body, .. } if self.is_unreplicated() => {
                    self.execute_alone(now, arrival, head, body)
                }
                Incoming::Request { via, arrival, ref head, body } => {
                    is_for_log = true;
                    self.handle_request(now, via, arrival, head, body);
                }
                Incoming::DirectRead { arrival, head, body } => self.take_direct_read(now, arrival, head, body),
                Incoming::SessionUpdate { head, body, .. } if self.is_unreplicated() => {
                    self.time.update_alone(now, &head, &body, &mut self.execution, &mut self.out);
                }
                Incoming::SessionUpdate { via, head, body } => {
                    self.time.take_update(now, via, head, body, self.replica.raft(), &mut self.out)
                }
                Incoming::Handshake { from, rid, extensions } if self.acknowledges_handshakes(now) => {
                    self.intake.acknowledge(from, rid, &extensions);
                }
                Incoming::Handshake { .. } => self.out.counters_mut().handshakes_unacknowledged += 1,
            }
        }
        if let Some(misdirected) = self.intake.flush(self.replica.raft(), &mut self.out) {
            self.peers.report_misdirected(misdirected);
        }
        is_for_log && self.out.counters().requests_duplicate == copies
    }

    /// Handles a request for the log. A follower answers a retransmission to itself alone, if it
    /// has applied the request.
    fn handle_request(&mut self, now: Instant, via: Via, arrival: Arrival, head: &RequestHead, body: Bytes) {
        let (raft, applied) = (self.replica.raft(), self.execution.applied());
        if via == Via::Unicast
            && let Some(index) = Intake::applied_as_follower(head, raft, applied)
        {
            self.out.counters_mut().requests_duplicate += 1;
            if now < arrival.deadline && self.intake.answer_again(head, &body, index, raft, &mut self.out) {
                self.take_direct_read(now, arrival, *head, body);
            }
        } else {
            self.take_request(now, arrival, head, body);
        }
    }

    /// Takes a read that this node answers without an entry, and marks it by this node's queue.
    fn take_direct_read(&mut self, now: Instant, arrival: Arrival, head: RequestHead, body: Bytes) {
        let has_passed = self.leader.as_ref().is_some_and(|leader| leader.pending() > 0);
        let mark = self.execution.backlog_mut().mark(now, &head, arrival.queued, has_passed);
        self.out.counters_mut().requests_marked += u64::from(mark != Mark::NONE);
        let capacity = self.execution.backlog_mut().capacity(reads::WORK_MAX);
        let limits = (self.execution.applied(), capacity);
        head.for_each_operation(body, |head, body| {
            self.reads.take((arrival.began, mark), head, body, limits, &mut self.out)
        });
    }

    /// Takes a request into the unordered set, unless it is a copy of one that this node knows.
    fn take_request(&mut self, now: Instant, arrival: Arrival, head: &RequestHead, body: Bytes) {
        let queued = self.intake.take(
            now,
            (arrival, head, body),
            self.replica.raft(),
            self.execution.applied(),
            &mut self.bodies,
            &mut self.out,
        );
        if self.leader.is_none() && (queued.is_some() || self.bodies.unordered().contains(&head.identity)) {
            self.election.note_request();
        }
        self.enqueue(now, queued, false);
    }

    /// Queues a request that the unordered set has taken, if this node leads. A follower retries
    /// the Appends that have waited for its body.
    fn enqueue(&mut self, now: Instant, queued: Option<Queued>, is_by_hint: bool) {
        let Some(queued) = queued else { return };
        if let Some(leader) = &mut self.leader {
            leader.orderer_mut().push(queued, is_by_hint);
        }
        if self.bodies.stop_fetching(&queued.identity) {
            self.retry_pending_appends(now);
        }
    }

    /// Executes a request in mode `unreplicated`, unless it is a copy of a waiting read, or the
    /// applier has too much work.
    fn execute_alone(&mut self, now: Instant, arrival: Arrival, head: &RequestHead, body: Bytes) {
        if now >= arrival.deadline {
            self.out.counters_mut().requests_refused_given_up += 1;
            return self.intake.forwarders_mut().finished(head);
        }
        if self.execution.has_read(head) {
            return self.out.counters_mut().requests_duplicate += 1;
        }
        if self.execution.is_window_full()
            || now < arrival.deadline && !self.execution.is_in_time(now, arrival.deadline)
        {
            self.out.counters_mut().requests_refused_full += 1;
            return self.intake.refuse(head, &mut self.out);
        }
        self.time.set_time_alone(now, &mut self.execution, &mut self.out);
        self.intake.execute_alone(now, arrival, head, body, &mut self.execution, &mut self.out);
    }

    /// Whether this node acknowledges the first packet of a sessionless request of several packets.
    /// Exactly one node of a group must do so: a leader that has lately heard a quorum (§3.2).
    fn acknowledges_handshakes(&self, now: Instant) -> bool {
        let is_unrivalled = |leader: &Leader| leader.is_unrivalled(now, self.replica.raft());
        self.is_unreplicated() || self.leader.as_ref().is_some_and(is_unrivalled)
    }
}

/// Datagrams of other nodes.
impl Node {
    /// Handles a datagram that arrived where other nodes and the aggregator send their messages.
    pub fn handle_peer_packet(&mut self, now: Instant, from: Address, packet: &[u8]) {
        if !self.takes_input() {
            return;
        }
        match self.peers.receive(now, from, packet, &mut self.replica, &mut self.out) {
            Received::Nothing => {}
            Received::Part => {
                if let Some(member) = self.peers.member_at(from) {
                    self.election.note_packet(now, member, &mut self.replica);
                }
            }
            // No message may replace the state of a node that has no group.
            Received::Member(..) if self.is_unreplicated() => {
                self.out.counters_mut().peer_messages_ignored_unexpected += 1
            }
            Received::News => self.advance(now),
            Received::Member(.., ref message) | Received::Aggregator(_, ref message)
                if self.repair.is_some() && !Repair::permits(message) =>
            {
                self.out.counters_mut().peer_messages_ignored_unexpected += 1
            }
            Received::Welcome => self.follower.commit_early(&mut self.replica, &self.peers, &mut self.out),
            Received::Aggregator(term, message) => self.handle_aggregator(now, term, message),
            Received::Member(from, term, message) => self.handle_message(now, from, term, message),
        }
    }

    /// Hands the message of a member to the part that handles it.
    fn handle_message(&mut self, now: Instant, from: MemberId, term: Term, message: Message) {
        // Replication has its own signs of life, and a node that takes part in an election neither
        // leads nor follows.
        let is_replication = matches!(message, Message::Append(_) | Message::AppendAck(_) | Message::Heartbeat(_));
        let is_election = matches!(message, Message::Vote(_) | Message::VoteReply(_));
        if !is_replication && !is_election && term == self.replica.raft().term() {
            self.election.note_packet(now, from, &mut self.replica);
        }
        let (raft, out) = (self.replica.raft(), &mut self.out);
        let leader = self.leader.as_mut().filter(|_| term == raft.term());
        match (message, leader) {
            (Message::Append(append), _) => self.handle_append(now, from, term, append),
            (Message::AppendAck(ack), _) => self.handle_ack(now, from, term, &ack),
            (Message::Heartbeat(heartbeat), _) => self.handle_heartbeat(now, from, term, &heartbeat),
            (Message::CommitNotice(notice), _) => {
                self.follower.handle_notice(from, term, notice.commit, &mut self.replica, out)
            }
            (Message::Vote(vote), _) => self.handle_vote(now, from, term, &vote),
            (Message::VoteReply(reply), _) => {
                if self.election.accepts_vote(&reply, out) {
                    self.step(now, |raft| raft.step_vote_reply(from, term, &reply));
                }
            }
            (Message::TimeoutNow, _) if raft.obeys_timeout_now(from, term) => {
                self.election.note_suspicion(now, SuspicionReason::AskedTo, out);
                self.step(now, |raft| raft.step_timeout_now(from, term));
            }
            (Message::Deaf(count), _) => self.election.note_deaf_leader(now, count),
            (Message::Fetch(fetch), _) => self.bodies.handle_fetch(from, &fetch, raft, out),
            (Message::Bodies(bodies), _) => self.handle_bodies(now, from, bodies),
            // The requests are probably in the socket. Fetched ones would pass them, without a mark.
            (Message::Hint(_), Some(_)) if self.follower.was_just_behind(now) => out.counters_mut().hints_ignored += 1,
            (Message::Hint(hint), Some(leader)) => {
                leader.handle_hint(now, from, &hint, raft, &mut self.bodies, out);
                self.fetch_bodies(now);
            }
            (Message::ReadIndex(question), Some(_)) => self.reads.handle_question(from, question),
            (Message::ReadPlace(place), _) => self.reads.handle_place(&place, out),
            (Message::Behind(Behind { min }), _) => {
                if self.follower.handle_behind(now, from, term, min, &self.replica, out) {
                    self.transfer.catch_up(now, min, self.peers.sources(), raft, &self.execution, out);
                }
            }
            (Message::SnapshotFetch(fetch), _) => self.handle_snapshot_fetch(now, from, &fetch),
            (Message::SnapshotChunk(chunk), _) => {
                self.transfer.handle_chunk(now, from, chunk, raft, &self.execution, out)
            }
            (Message::SnapshotMissing(missing), _) => {
                self.transfer.handle_missing(now, from, missing, raft, &self.execution, out)
            }
            (Message::RepairFetch(fetch), _) => self.handle_repair_fetch(now, from, term, fetch),
            (Message::RepairReply(reply), _) => match &mut self.repair {
                Some(repair) => repair.handle_reply(now, (from, reply), &mut self.replica, out),
                None => out.counters_mut().repair_replies_ignored += 1,
            },
            (Message::Receiving(receiving), Some(leader)) => leader.handle_receiving(from, receiving.index, raft),
            (Message::Installed(installed), Some(leader)) => {
                if let Some(ack) = leader.handle_installed(from, installed, raft, out) {
                    self.handle_ack(now, from, term, &ack);
                }
            }
            (Message::StateHash(state), _) => {
                if self.execution.note_state_hash(from, state) {
                    self.judge_state(now);
                }
            }
            // The message is for the leader of another term, or only an aggregator may send it.
            _ => out.counters_mut().peer_messages_ignored_unexpected += 1,
        }
    }

    /// Hands a message of the aggregator to the leader or the follower.
    fn handle_aggregator(&mut self, now: Instant, term: Term, message: Message) {
        let out = &mut self.out;
        match (message, &mut self.leader) {
            (Message::Armed(armed), Some(leader)) => {
                leader.aggregation_mut().handle_armed(term, armed, self.replica.raft(), out)
            }
            (Message::Armed(_), None) => out.counters_mut().aggregator_arms_confirmed_late += 1,
            (Message::AggCommit(commit), Some(leader)) => {
                if leader.aggregation_mut().accepts(now, term, &commit, self.replica.raft(), out) {
                    self.count_agg_commit(now, &commit);
                }
            }
            (Message::AggCommit(commit), None) => {
                self.follower.handle_agg_commit(term, &commit, &mut self.replica, &self.peers, out)
            }
            _ => out.counters_mut().peer_messages_ignored_unexpected += 1,
        }
        self.advance(now);
    }

    /// Takes the bodies in the answer to a Fetch, or a session update that a follower passes on.
    fn handle_bodies(&mut self, now: Instant, from: MemberId, bodies: message::Bodies) {
        self.bodies.note_unavailable(now, from, &bodies.missing, &mut self.out);
        let mut is_any_new = false;
        for piece in bodies.found {
            let head = piece.head;
            if !head.updates_session() {
                if let Some(body) = self.bodies.take_piece(now, from, piece, &mut self.out) {
                    is_any_new = true;
                    self.take_fetched(now, head, body);
                }
            } else if !self.bodies.is_genuine(&head, &piece.bytes) {
                self.out.counters_mut().bodies_unexpected += 1;
            } else if self.leader.is_some() {
                self.time.take_update(now, Via::Group, head, piece.bytes, self.replica.raft(), &mut self.out);
            } else {
                // A node that no longer leads must not pass the update on again.
                self.out.counters_mut().session_updates_ignored_not_leader += 1;
            }
        }
        if is_any_new {
            self.retry_pending_appends(now);
        }
        self.fetch_bodies(now);
    }

    /// Takes a body that this node has asked for.
    ///
    /// On the leader it may belong to a request that only a follower has received, and is then
    /// treated like any other request. On a follower an entry waits for it, so it is taken even if
    /// the unordered set is full. The number of bodies asked for is limited anyway.
    fn take_fetched(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        let is_known = self.bodies.has(&head.identity, self.replica.raft().log());
        match self.leader {
            None if !is_known => self.bodies.insert_needed(now, head, body),
            Some(_) if is_known => self.take_request(now, Arrival::at(now), &head, body),
            Some(_) if !self.bodies.was_ordered(now, &head) => {
                let request = (Arrival::at(now), &head, body);
                let queued = self.intake.insert(now, request, self.replica.raft(), &mut self.bodies, &mut self.out);
                self.enqueue(now, queued, true);
            }
            _ => {}
        }
    }

    fn fetch_bodies(&mut self, now: Instant) {
        self.bodies.fetch(now, self.peers.sources(), self.replica.raft(), &mut self.out);
    }
}

/// The repair of damage that this node or another member has found at its start.
impl Node {
    /// Does all that a node does while it repairs its storage, and ends that state when it can.
    fn advance_repair(&mut self, now: Instant) {
        let Self { repair, peers, replica, transfer, out, .. } = self;
        let Some(repair) = repair.take_if(|repair| repair.advance(now, peers, replica, transfer, out)) else {
            self.snapshots.export_if_wanted(now, &self.execution, &mut self.out);
            return self.replica.persist_without_compaction(&mut self.snapshots, &mut self.out);
        };
        let continues_alone = repair.is_given_up();
        let (Restored { log, sessionless, written }, stored) = repair.finish();
        self.execution = Execution::new(&self.config, Some(&log));
        self.bodies = Bodies::new(&self.config, sessionless);
        self.snapshots.resume(written);
        self.replica.resume(log);
        self.begin(now, stored);
        self.is_unsettled = true;
        if continues_alone {
            // The operator waits until this node reports itself as the only member.
            _ = self.recover(now);
        }
    }

    fn handle_timeout_in_repair(&mut self, now: Instant) {
        if now >= self.next_tick {
            self.next_tick = now + self.config.timing.tick;
            self.peers.tick(now, |_| false, &mut self.replica, &mut self.out);
            self.repair_source.tick(now);
            self.advance(now);
        }
        self.transfer.advance(now, self.replica.raft(), &self.execution, &mut self.out);
    }

    /// Answers a member that repairs its storage, and is in `term`.
    fn handle_repair_fetch(&mut self, now: Instant, from: MemberId, term: Term, fetch: RepairFetch) {
        let raft = self.replica.raft();
        let has_entry = self.repair.is_none() && raft.log().term_at(fetch.index) == Some(fetch.term);
        if raft.is_leader() && term > raft.term() {
            // The member drops an entry only for the log of a leader that is not behind its term.
            self.step(now, |raft| raft.step_ack(from, term, &AppendAck::default()));
        } else if fetch.ends_snapshot && has_entry && raft.leader().is_none() && fetch.index > raft.commit() {
            // Otherwise this node could take no snapshot for the member, whose vote a leader may need.
            self.step(now, |raft| raft.commit_known(fetch.index, term));
        }
        let damaged = self.repair.as_deref().map(Repair::stored);
        self.repair_source.handle_fetch(now, (from, fetch), self.replica.raft(), damaged, &mut self.out);
    }

    /// Hands records from the journal to the part that has asked for them.
    fn handle_journal_read(&mut self, now: Instant, first: LogIndex, read: Result<Vec<StoredRecord>, StorageError>) {
        let out = &mut self.out;
        let taken = if self.repair_source.awaits(first) {
            self.repair_source.handle_read(now, read, self.replica.raft(), out)
        } else if let Some(repair) = &mut self.repair {
            return repair.handle_read(now, (first, read), out);
        } else {
            self.recall.handle_read(now, (first, read), &mut self.replica, &self.execution, out)
        };
        if self.repair.is_none() {
            taken.unwrap_or_else(|error| self.replace_journal(&error));
            self.bodies.answer_deferred(self.replica.raft(), &mut self.out);
        }
    }
}

/// The follower.
impl Node {
    /// Follows `from` as the leader of `term`, and returns whether its message may be handled.
    ///
    /// The message of an earlier term may not. Raft answers it with the present term, so that its
    /// sender steps down.
    fn accepts_leader(&mut self, now: Instant, from: MemberId, term: Term) -> bool {
        let ours = self.replica.raft().term();
        if !self.election.may_be_alive(now, from, term, &mut self.out) {
            return false;
        }
        if term == ours && self.leader.is_some() {
            self.out.counters_mut().peer_messages_ignored_unexpected += 1;
            return false;
        }
        if term != ours || self.replica.raft().leader() != Some(from) {
            self.step(now, |raft| raft.step_heartbeat(from, term));
        }
        let is_accepted = term >= ours && self.replica.raft().leader() == Some(from);
        if is_accepted {
            self.peers.heard_leader(now);
            self.election.note_leader_alive(now, from, term, &mut self.out);
        }
        is_accepted
    }

    fn handle_heartbeat(&mut self, now: Instant, from: MemberId, term: Term, heartbeat: &Heartbeat) {
        if self.accepts_leader(now, from, term) {
            self.step(now, |raft| raft.step_heartbeat(from, term));
            self.time.follow(now, term, heartbeat.time);
            self.follower.handle_heartbeat(now, heartbeat, &mut self.replica);
            self.execution.note_commit_of_leader(now, heartbeat.commit, self.replica.raft());
        }
    }

    fn handle_append(&mut self, now: Instant, from: MemberId, term: Term, append: Append) {
        if Follower::admits(term, &append, &mut self.out) && self.accepts_leader(now, from, term) {
            self.follower.note_arrival(&append, self.replica.raft(), &self.execution);
            self.take_append(now, from, append);
            self.retry_pending_appends(now);
        }
    }

    /// Takes the pending Appends that fit now, because an earlier Append or a body has come.
    fn retry_pending_appends(&mut self, now: Instant) {
        let Some(leader) = self.replica.raft().leader() else { return };
        while let Some(append) = self.follower.take_ready(self.replica.raft()) {
            if !self.take_append(now, leader, append) {
                break;
            }
        }
    }

    /// Appends the longest prefix of `append` whose bodies this node has. Returns whether Raft was
    /// given anything.
    fn take_append(&mut self, now: Instant, from: MemberId, append: Append) -> bool {
        // The log is compacted here too, and not only after entries were applied: a service that
        // hangs must not keep old entries.
        self.replica.compact(self.execution.applied(), None);
        let prepared =
            self.follower.prepare(now, append, self.replica.raft(), &self.execution, &mut self.bodies, &mut self.out);
        let Some((prefix, receipt)) = prepared else { return false };
        self.step(now, |raft| raft.step_append(from, raft.term(), prefix));
        self.follower.appended(receipt, &mut self.replica, &self.peers, &mut self.bodies, &mut self.out);
        true
    }
}

/// The leader.
impl Node {
    /// Proposes and sends everything that has become possible since the last batch of inputs.
    fn lead(&mut self, now: Instant) {
        let (before, applied) = (self.replica.raft().log().last(), self.execution.applied());
        self.follower.forget_reports();
        while let Some((head, body)) =
            self.leader.as_mut().and_then(|leader| leader.take_inherited(applied, &mut self.out))
        {
            self.take_request(now, Arrival::at(now), &head, body);
        }
        if let Some(change) = self.changes(now).founding_settings(&self.time) {
            _ = self.carry_out(now, change);
        }
        if let Some(change) = self.changes(now).next_step() {
            _ = self.carry_out(now, change);
        }
        self.keep_up(now);
        self.order(now);
        let need = self.reads.need(before, self.replica.raft());
        if need == PlaceNeed::Ready || need == PlaceNeed::Entry && self.propose_place(now) {
            self.reads.assign_places(self.replica.raft(), &mut self.out);
        }
        if let Some(leader) = &mut self.leader {
            leader.replicate(now, self.replica.raft(), applied, &self.peers, &self.reads, &mut self.out);
        }
        self.election.note_first_commit(now, self.replica.raft());
    }

    /// Does the periodic work of a leader: it checks the clocks, its own health, and the addresses
    /// and programs of the members.
    fn tick_as_leader(&mut self, now: Instant) {
        if self.leader.as_ref().is_some_and(|leader| leader.has_quorum(now, self.replica.raft())) {
            self.execution.note_commit_of_leader(now, self.replica.raft().commit(), self.replica.raft());
        }
        self.check_time_of_day(now);
        let Some(leader) = &mut self.leader else { return };
        leader.watch_catching_up(now, self.replica.raft());
        let successor = leader.watch_for_deafness(now, &mut self.election, self.replica.raft(), &mut self.out);
        self.hand_over(now, successor);
        let Some(leader) = &mut self.leader else { return };
        let successor = leader.watch_for_standstill(now, self.replica.raft(), self.execution.applied(), &mut self.out);
        self.hand_over(now, successor);
        let may_change = self.changes(now).may_change().is_ok();
        if let Some(next) = self.peers.moved_membership(now, may_change, self.replica.raft()) {
            _ = self.change(now, |changes| changes.membership(&next));
        }
        let agrees = self.execution.agrees_to_upgrade();
        if self.leader.as_mut().is_some_and(|leader| leader.watch_upgrade(now, agrees, self.replica.raft())) {
            // If the settings cannot change now, the next tick tries again.
            _ = self.change(now, |changes| changes.upgrade());
        }
    }

    /// Appends the pending requests to the log, with one proposal per batch.
    fn order(&mut self, now: Instant) {
        loop {
            let (raft, out) = (self.replica.raft(), &mut self.out);
            let Some(leader) = &mut self.leader else { return };
            let may_order = leader.may_order(&self.replica, &self.peers) && self.time.knows_time_of_day();
            leader.orderer_mut().drop_unorderable(now, raft, &mut self.intake, &mut self.bodies, out);
            let batch =
                may_order.then(|| leader.next_batch(now, raft, &self.intake, &mut self.execution, &self.bodies, out));
            let (Some(batch), first) = (batch.flatten(), raft.log().last() + 1) else { return };
            let is_taken = self.propose(now, batch);
            let Some(leader) = &mut self.leader else { return };
            if !is_taken {
                // The bodies stay in the unordered set, and the next leader orders them.
                self.out.counters_mut().proposals_dropped += 1;
                return leader.orderer_mut().retract(first);
            }
            leader.ordered(first, self.replica.raft().log(), &mut self.out);
        }
    }

    /// Proposes an entry without contents, behind which reads or a snapshot can take place. Returns
    /// whether Raft has taken it.
    fn propose_place(&mut self, now: Instant) -> bool {
        let may_propose = |leader: &&Leader| leader.may_propose_entry(now, &self.replica, self.execution.applied());
        let Some(leader) = self.leader.as_ref().filter(may_propose) else { return false };
        let entry = Entry { time: leader.time(now), ..Entry::term_start() };
        let is_taken = self.propose(now, vec![AppendEntry { entry, body: None }]);
        if is_taken {
            self.reads.note_proposed(self.replica.raft().log().last(), &mut self.out);
        }
        is_taken
    }

    /// Probes clients with unacknowledged messages, and orders an upkeep entry if one is due.
    fn keep_up(&mut self, now: Instant) {
        self.time.probe_clients(now, self.execution.applied(), &mut self.out);
        if !self.time.knows_time_of_day() {
            self.check_time_of_day(now);
        }
        let Some(leader) = &mut self.leader else { return };
        let Some(entry) = self.time.next_entry(now, leader, &self.replica, &self.peers, &self.execution) else {
            return;
        };
        if self.propose(now, vec![entry]) {
            self.out.counters_mut().upkeep_entries_proposed += 1;
        } else if let Some(leader) = &mut self.leader {
            leader.orderer_mut().retract(self.replica.raft().log().last() + 1);
        }
    }

    /// As the leader, compares the agreed time of day with the members' clocks.
    fn check_time_of_day(&mut self, now: Instant) {
        let Some(leader) = &self.leader else { return };
        if let Some(next) =
            self.time.check_time_of_day(now, leader, self.replica.raft(), self.execution.applied(), &mut self.out)
        {
            // If the settings cannot change now, the next tick tries again.
            _ = self.change(now, |changes| changes.settings(&next));
        }
    }

    /// Lets the leader and Raft count a follower's acknowledgement.
    fn handle_ack(&mut self, now: Instant, from: MemberId, term: Term, ack: &AppendAck) {
        self.out.counters_mut().acks_received += 1;
        if term > self.replica.raft().term() {
            // This node's term has ended. The numbers in the acknowledgement are about another
            // leader's log.
            return self.step(now, |raft| raft.step_ack(from, term, &AppendAck::default()));
        }
        let Some(leader) = self.leader.as_mut().filter(|_| term == self.replica.raft().term()) else { return };
        let Some(counted) = leader.note_ack(now, from, ack, self.replica.raft(), &mut self.out) else { return };
        if ack.heartbeat {
            self.load.note_waits(from, ack);
        }
        self.step(now, |raft| raft.step_ack(from, term, &counted));
        if ack.reject.is_none() {
            self.replica.confirm(from, ack.matched);
        }
        if ack.heartbeat && self.replica.raft().peer(from).is_some_and(|(_, is_replicating)| !is_replicating) {
            self.step(now, |raft| raft.step_heartbeat_ack(from, term));
        }
        if let Some(leader) = &mut self.leader {
            leader.replicator_mut().follow_up_on_ack(now, from, ack, self.replica.raft(), &mut self.out);
        }
    }

    /// Counts the figures in an accepted AggCommit as acknowledgements.
    fn count_agg_commit(&mut self, now: Instant, commit: &AggCommit) {
        for figures in &commit.members {
            let Some(leader) = &mut self.leader else { return };
            if leader.note_figures(commit.arm, figures, self.replica.raft(), &self.peers, &mut self.out) {
                let ack = AppendAck { matched: figures.matched, ..AppendAck::default() };
                self.step(now, |raft| raft.step_ack(figures.id, raft.term(), &ack));
                let Some(leader) = &mut self.leader else { return };
                leader.replicator_mut().follow_raft(now, figures.id, self.replica.raft());
            }
        }
        if let Some(leader) = &mut self.leader {
            leader.aggregation_mut().counted(now, commit, self.replica.raft());
        }
    }

    /// Begins a leader transfer to `successor`, if there is one. Raft completes it as soon as that
    /// member has the whole log.
    fn hand_over(&mut self, now: Instant, successor: Option<MemberId>) {
        if let Some(to) = successor {
            self.step(now, |raft| raft.transfer(to));
        }
    }
}

/// Elections.
impl Node {
    /// Handles the end of another member's process, as reported by the operating system of its
    /// machine. `boot_id` is that of the process. The driver must first hand in everything that it
    /// has received from that process.
    ///
    /// The report is evidence against this one process only, and causes only a suspicion. If the
    /// process is alive after all, this node will hear it again.
    pub fn handle_peer_gone(&mut self, now: Instant, member: MemberId, boot_id: u64) {
        if self.out.is_stopped() || self.is_unreplicated() || !self.peers.accepts_exit(member, boot_id, &mut self.out) {
            return;
        }
        self.is_unsettled = true;
        let raft = self.replica.raft();
        if let Some(leader) = &mut self.leader {
            leader.replicator_mut().note_exit(member);
            leader.inherit_from(member, raft.log(), self.out.cluster());
            self.time.note_failure(raft.log().last());
        } else if raft.leader() == Some(member) {
            self.suspect_leader(now, SuspicionReason::ConnectionEnded);
        }
    }

    /// Stands for election now, without waiting for a timeout. This is for tests, and for a node
    /// that continues alone.
    pub fn campaign(&mut self, now: Instant) {
        if self.repair.is_none() {
            self.step(now, Consensus::campaign);
            self.is_unsettled = true;
        }
    }

    /// Lets a quorum confirm the hash of all entries so far, and stores it. The next start then
    /// notices changed behaviour in the last requests too (protocol.md §7.13).
    ///
    /// Returns whether that is done, or impossible. A driver that stops this node repeats the call
    /// for a short time, and drains the outputs after each. Then it calls [`Self::resign`].
    pub fn store_last_hash(&mut self) -> bool {
        if !self.config.durable || self.repair.is_some() || !self.takes_input() {
            return true;
        }
        self.replica.hurry_hashes();
        self.execution.confirm_before_stop(self.replica.raft(), &mut self.out)
    }

    /// Prepares this node for being stopped. A leader hands leadership to the follower with the
    /// longest log, so that clients wait for a round trip and not for an election timeout.
    ///
    /// Returns whether a transfer has begun. The driver should then go on until this node no longer
    /// leads, but at most for an election timeout, after which the transfer has failed. In any case
    /// it must drain the outputs: the node may have to tell routers that it leaves.
    pub fn resign(&mut self, now: Instant) -> bool {
        self.intake.forwarders().leave_routers(&mut self.out);
        let Some(to) = self.changes(now).successor() else { return false };
        tracing::info!(node = %self.config.me.node(), to = %to.node(), "stopping; transferring leadership");
        self.carry_out(now, Change::Transfer(to)).is_ok()
    }

    /// Gives up the leader, answers the pre-votes that were refused because of it, and waits for
    /// the turn to stand for election.
    fn suspect_leader(&mut self, now: Instant, reason: SuspicionReason) {
        for (from, term, vote) in self.election.suspect(now, reason, &mut self.replica, &mut self.out) {
            self.handle_vote(now, from, term, &vote);
        }
        self.stand_in_turn(now);
    }

    /// Handles a request for this node's vote, or the question whether it would vote for the
    /// sender.
    fn handle_vote(&mut self, now: Instant, from: MemberId, term: Term, vote: &Vote) {
        match self.election.rivalry(now, from, term, vote, self.replica.raft()) {
            Rivalry::Answer => {}
            Rivalry::GiveWay => self.step(now, Consensus::give_way),
            Rivalry::Withhold => return self.out.counters_mut().votes_withheld += 1,
        }
        self.step(now, |raft| raft.step_vote(from, term, vote));
        self.election.note_vote(now, from, term, vote, self.replica.raft());
    }

    /// Stands for election if it is this node's turn, and repeats requests for votes that may have
    /// been lost.
    fn stand_in_turn(&mut self, now: Instant) {
        if self.election.take_turn(now, self.replica.raft()) && self.peers.may_stand(now) {
            self.step(now, Consensus::campaign);
        }
        self.election.repeat_requests(now, &self.replica, &mut self.out);
    }
}

/// Completed work of disk, applier and archive.
impl Node {
    /// Handles the report that the batches up to this number are persisted, as the durability
    /// policy demands; see [`crate::storage`].
    pub fn handle_persisted(&mut self, now: Instant, number: u64) {
        if !self.takes_input() {
            return;
        }
        let (was_term_safe, before) = (self.replica.is_term_safe(), self.replica.raft().persisted());
        let reached = self.replica.persisted_up_to(number, &mut self.out);
        self.peers.handle_persisted(now, &self.replica, &mut self.out);
        if let Some((index, term)) = reached {
            self.step(now, |raft| raft.persisted_up_to(index, term));
        }
        if self.replica.raft().persisted() > before {
            self.follower.owe_ack();
            self.follower.commit_early(&mut self.replica, &self.peers, &mut self.out);
        }
        if !was_term_safe && self.replica.is_term_safe() {
            self.follower.owe_ack();
        }
        self.replica.release_promises(self.peers.old_copy().is_none(), &mut self.out);
    }

    /// Handles the report that a batch cannot be persisted. The node stops, because it could forget
    /// promises that it has made.
    pub fn handle_storage_error(&mut self, error: StorageError) {
        if !self.out.is_stopped() {
            self.out.stop(error.into());
        }
    }

    /// Handles the report that the applier has executed all entries up to `index`, and has sent the
    /// answers.
    pub fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        if index <= self.execution.applied() || !self.takes_input() {
            return;
        }
        let answered = self.execution.handle_applied(now, index);
        if self.is_unreplicated() {
            return;
        }
        self.replica.applied(index);
        self.follower.note_replies(now, answered);
        if let Some(leader) = &mut self.leader {
            leader.handle_applied(index);
        }
        let held = self.leader.as_ref().and_then(|leader| leader.replicator().held(now));
        self.replica.compact(index, self.snapshots.hold_in_journal(held));
    }

    /// Handles the report of [`Applier::agenda`](crate::applier::Applier::agenda). The driver
    /// passes it together with the applied index.
    pub fn handle_agenda(&mut self, agenda: Agenda) {
        self.snapshots.handle_table_growth(agenda.table_growth);
        self.is_unsettled |= self.time.set_agenda(agenda);
    }

    /// Handles the applier's report that the service has panicked on an entry, or that its state
    /// was restored since then.
    ///
    /// The node goes on to vote and to store entries. Otherwise no leader could order that the
    /// entry is skipped, because the service panics on every replica (protocol.md §7.9).
    pub fn handle_halted(&mut self, halt: Option<Halt>) {
        if self.execution.handle_halted(halt, &mut self.out) {
            self.is_unsettled = true;
            if let Some(leader) = &mut self.leader {
                leader.set_halted(halt.is_some());
            }
            if let Some(halt) = halt {
                self.snapshots.forget_taking(halt.index);
            }
        }
    }

    /// Handles a result of [`Applier::take_digest`](crate::applier::Applier::take_digest).
    pub fn handle_digest(&mut self, now: Instant, digest: StateDigest) {
        if !self.takes_input() {
            return;
        }
        let (raft, out) = (self.replica.raft(), &mut self.out);
        if let Some(index) = self.execution.check_replay(now, digest, self.snapshots.newest_begun(), out) {
            self.snapshots.want(index);
        }
        if self.execution.share_digest(now, digest, self.peers.members(), raft, out) {
            self.judge_state(now);
        }
    }

    /// Compares the hashes of all members, and stores one that a quorum has confirmed.
    fn judge_state(&mut self, now: Instant) {
        let newest = self.snapshots.newest_begun();
        if let Some(hash) = self.execution.judge_state(now, newest, self.replica.raft(), &mut self.out) {
            self.replica.store_hash(hash, &self.peers.take_storage_news());
        }
    }

    /// Hands over leadership and fetches a fresh state, because this replica's has diverged.
    fn repair_state(&mut self, now: Instant) {
        self.hand_over(now, self.leader.as_ref().and_then(|leader| leader.abdicate(now, self.replica.raft())));
        if let Some(min) = self.execution.repair_state(now, self.replica.raft(), self.snapshots.kept(), &mut self.out) {
            let followers = if self.execution.divergence().defers() { &[] } else { self.peers.sources() };
            self.transfer.fetch(now, min, followers, self.replica.raft());
        }
    }

    /// Handles a report of the archive about work of [`Output::Archive`], or of the applier about
    /// [`Work::Snapshot`] and [`Work::Install`].
    ///
    /// [`Work::Snapshot`]: crate::applier::Work::Snapshot
    /// [`Work::Install`]: crate::applier::Work::Install
    pub fn handle_archive(&mut self, now: Instant, event: ArchiveEvent) {
        if !self.takes_input() {
            return;
        }
        let (raft, execution, out) = (self.replica.raft(), &self.execution, &mut self.out);
        match event {
            ArchiveEvent::Taken(info) => self.snapshots.handle_taken(now, info, execution, out),
            ArchiveEvent::Taking(written) => self.snapshots.handle_progress(written),
            ArchiveEvent::Saved { info, growth } => self.snapshots.handle_saved(now, (info, growth), execution, out),
            ArchiveEvent::NotSaved(error) => self.snapshots.handle_not_saved(now, error.as_ref(), out),
            ArchiveEvent::NotTaken(index) => self.snapshots.handle_not_taken(now, index, out),
            ArchiveEvent::NotWritten(index, reason) => self.snapshots.handle_not_written(now, index, &reason, out),
            ArchiveEvent::Read { to, info, chunk } => self.snapshots.send_chunk(to, info, chunk, raft, execution, out),
            ArchiveEvent::NotHere { to, id, .. } => self.snapshots.refuse_chunk(to, id, raft, out),
            ArchiveEvent::Unreadable { to, id, error } => {
                self.snapshots.handle_damaged(id, &error, out);
                self.snapshots.refuse_chunk(to, id, raft, out);
            }
            ArchiveEvent::Scrubbed(id, result) => {
                self.scrubber.handle_step(now, false, out);
                result.unwrap_or_else(|error| self.snapshots.handle_damaged(id, &error, out));
            }
            ArchiveEvent::JournalScrubbed(result) => {
                self.scrubber.handle_step(now, result != Ok(false), out);
                result.map(drop).unwrap_or_else(|error| self.replace_journal(&error));
            }
            ArchiveEvent::JournalRead(first, read) => self.handle_journal_read(now, first, read),
            ArchiveEvent::Received { number, received } => {
                self.transfer.handle_written(now, number, received, raft, execution, out)
            }
            ArchiveEvent::NotReceived(info) => self.transfer.handle_no_room(now, info, out),
            ArchiveEvent::Sealed { sealed: Sealed::Whole(info), meta } => {
                self.transfer.finish(out);
                self.snapshots.keep(now, info);
                if let Some(repair) = &mut self.repair {
                    let taken = repair.handle_snapshot(now, info, meta.unwrap_or_default());
                    taken.unwrap_or_else(|error| out.stop(error.into()));
                    return self.snapshots.remove_unused(now, execution, out);
                }
                match Meta::of(&info, meta.as_deref()) {
                    Ok(meta) => self.continue_from(now, info, &meta),
                    Err(error) => out.stop(error.into()),
                }
                self.snapshots.remove_unused(now, &self.execution, &mut self.out);
            }
            ArchiveEvent::Sealed { sealed, .. } => self.transfer.handle_not_sealed(now, sealed, raft, execution, out),
            ArchiveEvent::Installed(info) => {
                self.execution.handle_installed(info.index);
                self.handle_applied(now, info.index);
            }
        }
    }

    /// Replaces all that a damaged journal has so far by a snapshot.
    fn replace_journal(&mut self, error: &StorageError) {
        if self.snapshots.handle_damaged_journal(self.replica.raft().log().last(), error, &mut self.out) {
            self.replica.start_journal_afresh();
        }
    }

    /// Continues from a received snapshot, if it goes beyond the commit index of this node.
    fn continue_from(&mut self, now: Instant, info: SnapshotInfo, meta: &Meta) {
        let (SnapshotInfo { index, term, .. }, raft, out) = (info, self.replica.raft(), &mut self.out);
        let divergence = self.execution.divergence();
        let is_usable = !divergence.is_repair_held() && index >= divergence.trusted_from();
        if raft.is_leader() || index <= raft.commit() || !is_usable {
            return out.counters_mut().snapshots_outdated += 1;
        }
        if raft.log().term_at(index) == Some(term) {
            // The log has the last entry of the snapshot already, so it stays as it is. The entries
            // behind that may have been acknowledged and counted, and must not be lost.
            out.counters_mut().snapshots_outdated += 1;
            return self.step(now, |raft| raft.commit_known(index, meta.known_in));
        }
        if !self.execution.can_execute(&meta.settings.service, out) {
            return;
        }
        tracing::info!(node = %self.config.me.node(), index, term, len = info.len, "goes on from a snapshot");
        out.counters_mut().snapshots_installed += 1;
        // Entries from before this process started were mostly executed long ago. They may be older
        // than anything that a leader remembers, so ordering them again could execute them twice.
        let own = raft.log().last().saturating_sub(self.execution.replace_log(index));
        let replaced = self.replica.restore(meta.log_after(&self.config.membership), meta.known_in);
        out.counters_mut().entries_replaced += replaced.len() as u64;
        let remembered = meta.remembered(now, self.config.limits.plain);
        self.bodies.restore(now, remembered, replaced.into_iter().take(own as usize), out);
        self.follower.drop_pending();
        self.snapshots.log_replaced();
        verify!(
            self.bodies.unordered().len() as u64 <= own && self.bodies.missing() == 0,
            "after a snapshot, which may contain any request, only those of replaced entries wait"
        );
        self.execution.install(info, self.replica.raft().log(), out);
        self.advance(now);
        if let Some((leader, installed)) = Follower::installed(self.replica.raft()) {
            self.replica.promise(leader, installed, &mut self.out);
        }
    }

    fn handle_snapshot_fetch(&mut self, now: Instant, from: MemberId, fetch: &SnapshotFetch) {
        if self.snapshots.needs_entry(fetch, self.replica.raft(), &self.execution) {
            self.propose_place(now);
        }
        self.snapshots.handle_fetch(now, from, fetch, self.replica.raft(), &self.execution, &mut self.out);
    }
}

/// Commands of operators. Each method fails with a [`CommandError`] if this node cannot carry the
/// command out now.
impl Node {
    /// Answers a request about the node or its group. If only the driver can answer it, returns the
    /// command; the driver then calls [`Node::answer_admin`].
    pub fn serve_admin(&mut self, now: Instant, request: &AdminRequest) -> Option<AdminCommand> {
        let reply = match Intake::decode_admin(request, self.replica.raft(), &mut self.out) {
            Ok(AdminCommand::Status) => return Some(AdminCommand::Status),
            Ok(AdminCommand::Members) => self.members_report().encode(),
            Ok(AdminCommand::Service) => self.report().service().encode(),
            Ok(AdminCommand::Snapshots) => SnapshotsReport { snapshots: self.snapshots().collect() }.encode(),
            Ok(AdminCommand::Chunk { id, number }) => {
                self.snapshots.read_for_operator(now, request, id, number, &mut self.out);
                return None;
            }
            Ok(command) => {
                let done = self.changes(now).command(&command).map(|change| self.carry_out(now, change));
                let reply = done.map_or_else(|refusal| refusal, |done| self.changes(now).reply(done));
                tracing::info!(node = %self.config.me.node(), from = %request.from, ?command, ?reply, "admin");
                reply.encode()
            }
            Err(refusal) => refusal.encode(),
        };
        self.answer_admin(request, &reply);
        None
    }

    /// Sends the answer to an [`Output::Admin`] request that [`Node::serve_admin`] has left to the
    /// driver.
    pub fn answer_admin(&mut self, request: &AdminRequest, report: &[u8]) {
        self.out.respond_to_admin(request, self.replica.raft().committed_membership().epoch, report);
    }

    /// Adds a node to the group as a learner. Call it repeatedly until it returns the identity of the
    /// new member, which is known when the change is committed.
    ///
    /// An earlier incarnation of the node is removed first, if the leader no longer hears it
    /// (protocol.md §7.5).
    pub fn admit(&mut self, now: Instant, applicant: &Applicant) -> Result<Option<MemberId>, CommandError> {
        self.carry_out(now, self.changes(now).admit(applicant)?)
    }

    /// Removes a node from the group. A leader does not remove itself: it transfers leadership and
    /// returns [`CommandError::NotNow`]; the next leader must be told again.
    pub fn remove(&mut self, now: Instant, node: NodeId) -> Result<(), CommandError> {
        self.change(now, |changes| changes.remove(node))
    }

    /// Continues alone, because the majority of the group is lost forever (protocol.md §7.5).
    ///
    /// Everything in this node's log counts as committed. Requests that the other members have
    /// acknowledged without this node are lost. All other members are removed, and are told so if
    /// they come back.
    ///
    /// # Errors
    /// [`CommandError::NotLost`] if this node follows a leader.
    pub fn recover(&mut self, now: Instant) -> Result<(), CommandError> {
        self.change(now, |changes| changes.recover())
    }

    /// Transfers leadership to a voter: to the node `to`, or to the follower with the longest log.
    pub fn request_transfer(&mut self, now: Instant, to: Option<NodeId>) -> Result<(), CommandError> {
        self.change(now, |changes| changes.transfer(to))
    }

    /// Changes the setting with this name for the whole cluster.
    pub fn change_setting(&mut self, now: Instant, name: &str, value: u64) -> Result<(), CommandError> {
        self.change(now, |changes| changes.set(name, value))
    }

    /// Keeps the version of the service, even if all members have a newer program.
    pub fn hold_upgrade(&mut self, now: Instant) -> Result<(), CommandError> {
        self.change(now, |changes| changes.hold_upgrade())
    }

    /// Ends a hold. If `without` names nodes, changes the version at once although they are silent.
    ///
    /// # Errors
    /// [`CommandError::CannotRelease`] if the version cannot change without these nodes either, or
    /// if one of them answers while a change waits.
    pub fn release_upgrade(&mut self, now: Instant, without: &[NodeId]) -> Result<(), CommandError> {
        self.change(now, |changes| changes.release_upgrade(without))
    }

    /// Decides that no node executes an operation on which the service panics. `position` is its place
    /// in the entry at `index`, which is 0 unless that is a bundle.
    ///
    /// # Errors
    /// [`CommandError::CannotSkip`] if a member has executed the entry or may have done so, or if
    /// there is no such request.
    pub fn skip_entry(&mut self, now: Instant, index: LogIndex, position: u8) -> Result<(), CommandError> {
        self.change(now, |changes| changes.skip(index, position))
    }

    /// Confirms that the clocks are right, although they have jumped.
    pub fn accept_time(&mut self, now: Instant) {
        self.time.accept_time(now);
        if self.is_unreplicated() {
            self.time.set_time_alone(now, &mut self.execution, &mut self.out);
        }
        self.is_unsettled = true;
    }

    /// Lets the state of the leader end a dispute between the replicas. It has no effect unless
    /// this node reports one ([`StatusReport::disputed_at`]).
    pub fn accept_state_of_leader(&mut self) {
        self.execution.defer_to_leader();
    }

    /// Takes a snapshot as soon as possible. Returns false if it would contain nothing new.
    pub fn take_snapshot(&mut self) -> bool {
        self.want_snapshot(LogIndex::MAX)
    }

    /// Names the data that this node could not read at its start, until it has fetched that from
    /// other members.
    pub fn lost_data(&self) -> Option<String> {
        self.repair.as_ref()?.lost_data()
    }

    fn want_snapshot(&mut self, enough: LogIndex) -> bool {
        let index = self.execution.dispatched().min(enough);
        let is_new = !self.is_unreplicated() && self.repair.is_none() && self.snapshots.want(index);
        self.is_unsettled |= is_new;
        is_new
    }

    /// The view of the parts that decides on commands and other changes.
    fn changes(&self, now: Instant) -> Changes<'_> {
        let Self { config, replica, leader, peers, execution, snapshots, .. } = self;
        Changes { now, config, replica, leader: leader.as_ref(), peers, execution, snapshots }
    }

    /// Carries out the change that `decide` returns.
    fn change(
        &mut self,
        now: Instant,
        decide: impl FnOnce(Changes<'_>) -> Result<Change, CommandError>,
    ) -> Result<(), CommandError> {
        self.carry_out(now, decide(self.changes(now))?).map(drop)
    }

    /// Carries out a change. Returns the identity of an added member, once it is committed.
    fn carry_out(&mut self, now: Instant, change: Change) -> Result<Option<MemberId>, CommandError> {
        if let Some(repair) = &mut self.repair {
            self.is_unsettled = true;
            return match change {
                Change::Recover(_) => repair.give_up(&mut self.replica, &mut self.out).map(|()| None),
                _ => Err(CommandError::Damaged(repair.position())),
            };
        }
        match change {
            Change::None => {}
            Change::Admitted(member) => return Ok(Some(member)),
            Change::Propose(entry) => {
                let (is_membership, from) = (entry.entry.kind == EntryKind::Membership, self.service_version());
                if !self.propose(now, vec![entry]) {
                    return Err(CommandError::NotNow);
                }
                self.out.counters_mut().memberships_proposed += u64::from(is_membership);
                let to = self.service_version();
                if to > from {
                    tracing::info!(node = %self.config.me.node(), from, to, "service version");
                    self.out.counters_mut().versions_proposed += 1;
                }
                self.is_unsettled = true;
            }
            Change::Transfer(to) => {
                self.hand_over(now, Some(to));
                self.is_unsettled = true;
            }
            Change::StepDown(successor) => {
                self.hand_over(now, successor);
                self.is_unsettled |= successor.is_some();
                return Err(CommandError::NotNow);
            }
            Change::Recover(record) => self.continue_alone(now, record),
            Change::AcceptTime => self.accept_time(now),
            Change::AcceptState => self.accept_state_of_leader(),
            Change::Snapshot(enough) => _ = self.want_snapshot(enough),
        }
        Ok(None)
    }

    /// Appends a membership without other members, and begins a new cluster with the present state.
    fn continue_alone(&mut self, now: Instant, membership: LogRecord) {
        let raft = self.replica.raft();
        tracing::warn!(
            node = %self.config.me.node(), last = raft.log().last(), members = ?raft.membership().members.keys(),
            "continuing alone, as commanded; requests that other nodes acknowledged without this node are lost"
        );
        self.replica.append_alone(membership);
        self.out.counters_mut().recoveries += 1;
        self.peers.continue_alone(&mut self.replica, &mut self.out);
        if self.execution.accept_state(&mut self.out) {
            // A replay of the log would not give this state again.
            self.snapshots.want(self.replica.raft().log().last());
        }
        self.advance(now);
        self.campaign(now);
    }
}

/// Facts about the machine and the network, which the driver reports.
impl Node {
    /// Sets the time of day that this node's machine shows. The driver calls this at least once per
    /// second.
    ///
    /// `uptime` is a monotonic clock that also runs while the machine is suspended. The node
    /// refuses a long jump of `time` against it (protocol.md §3.6).
    pub fn set_time_of_day(&mut self, now: Instant, uptime: Duration, time: UnixTime) {
        self.time.set_time_of_day(now, uptime, time, self.leader.as_ref(), &mut self.out);
    }

    /// Handles the addresses that the configuration or a name server states now for a node. The
    /// driver calls this at the start for each configured node, and whenever an address changes. A
    /// name may have several addresses.
    ///
    /// If `node` is this node, the group adopts the first entry of `addresses`. The addresses of
    /// another node are only hints, which this node tries while that node is silent.
    pub fn handle_address(&mut self, node: NodeId, addresses: &[Addresses]) {
        self.peers.handle_address(node, addresses);
    }

    /// Sets the host name of this node, which the group writes into its membership. The driver
    /// should look up the [names](crate::Membership::names) of the other members for
    /// [`Self::handle_address`].
    pub fn set_host_name(&mut self, name: Option<HostName>) {
        self.peers.set_host_name(name);
    }

    /// Handles the addresses that a name server states now for the aggregator, and for gateway and
    /// router.
    pub fn handle_role_addresses(&mut self, aggregator: Option<Address>, forwarders: Vec<Address>) {
        self.out.set_aggregator(aggregator);
        self.intake.set_forwarders(forwarders, &mut self.out);
    }

    /// Sets the longest UDP payload that this machine can send to all members without IP fragments,
    /// and the bytes that the driver adds to each packet. From the first call on, the node probes
    /// the paths.
    pub fn set_packet_limit(&mut self, limit: usize, seal_len: usize) {
        self.peers.set_packet_limit(limit, seal_len, &mut self.out);
    }

    /// Sends the next round of probes for the longest datagram, if it is due. Returns whether it
    /// was.
    ///
    /// The driver calls this after timeouts, when it has sent all other outputs. Otherwise the
    /// kernel could merge a probe and a shorter datagram behind it into one buffer. Virtual devices
    /// pass such buffers regardless of their MTU, so the probe would prove nothing.
    pub fn probe_paths(&mut self, now: Instant) -> bool {
        !self.out.is_stopped() && self.peers.probe_paths(now, &mut self.out)
    }
}

/// State for drivers and tests.
impl Node {
    /// The identity of this node.
    pub fn me(&self) -> MemberId {
        self.config.me
    }

    /// The Raft state of this node: term, role, log and commit index.
    pub fn consensus(&self) -> &Consensus {
        self.replica.raft()
    }

    /// Role of this node in its term. An unreplicated node leads itself.
    pub fn role(&self) -> Role {
        if self.is_unreplicated() { Role::Leader } else { self.replica.raft().role() }
    }

    /// The cluster to which this node belongs, as far as it is known.
    pub fn cluster(&self) -> ClusterId {
        self.peers.cluster()
    }

    /// The members by the latest entry of this node's log, committed or not.
    pub fn membership(&self) -> &Membership {
        self.replica.raft().membership()
    }

    /// The members by the latest committed entry of this node's log.
    pub fn committed_membership(&self) -> &Membership {
        self.replica.raft().committed_membership()
    }

    /// The version of the service in the latest settings entry of the log; 0 if there is none.
    pub fn service_version(&self) -> u32 {
        self.replica.raft().settings().service_version()
    }

    /// Whether this node has heard a member. It then remembers that member's boot id, and refuses
    /// any other process with the same identity (protocol.md §7.5).
    pub fn has_heard(&self, member: MemberId) -> bool {
        self.peers.boot_id(member).is_some()
    }

    /// Whether this node misses a member, so that the driver should look up names more often.
    pub fn misses_a_member(&self, now: Instant) -> bool {
        self.report().misses_a_member(now)
    }

    /// Whether the node has stopped, so that it ignores all input.
    pub fn is_stopped(&self) -> bool {
        self.out.is_stopped()
    }

    /// The proof that this node continues from an old copy of its data, if there is one. The driver
    /// keeps it for the next process ([`NodeConfig::old_copy`](crate::NodeConfig::old_copy)).
    pub fn old_copy(&self) -> Option<OldCopy> {
        self.peers.old_copy()
    }

    /// The entry at which this node repairs its storage, until its log is complete. Meanwhile it
    /// neither votes nor executes, and [`Self::consensus`] has only an empty log.
    pub fn damaged_at(&self) -> Option<LogIndex> {
        self.repair.as_deref().map(Repair::position)
    }

    /// The requests that wait to be ordered.
    pub fn unordered(&self) -> &UnorderedSet {
        self.bodies.unordered()
    }

    /// Number of requests in the leader's queue; 0 on other nodes. Some of them may have left the
    /// unordered set already.
    pub fn pending(&self) -> usize {
        self.leader.as_ref().map_or(0, Leader::pending)
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.execution.applied()
    }

    /// The index from which on the replicas differ, if no majority has agreed for a while.
    pub fn disputed_at(&self) -> Option<LogIndex> {
        self.execution.divergence().disputed_at()
    }

    /// The index at which this replica differs from a majority, until it has a fresh state.
    pub fn diverged_at(&self) -> Option<LogIndex> {
        self.execution.divergence().diverged_at()
    }

    /// The snapshots in the archive, by index, without those that may contain a diverged state.
    pub fn snapshots(&self) -> impl Iterator<Item = SnapshotInfo> {
        self.execution.trusted(self.snapshots.kept())
    }

    /// The counters since the start.
    pub fn counters(&self) -> &Counters {
        self.out.counters()
    }

    /// The report of this node about itself. The driver adds what only it knows: durability,
    /// service, state hash and its own counters.
    pub fn status(&self, now: Instant) -> StatusReport {
        self.report().status(now)
    }

    /// The members of the group, by the latest committed membership in this node's log.
    pub fn members_report(&self) -> MembersReport {
        self.report().members()
    }

    /// The time until which this node is ready, unless something changes. `None` if it is not ready
    /// at any time. An unreplicated node is always ready.
    pub fn ready_until(&self) -> Option<Instant> {
        self.report().ready_until()
    }

    fn report(&self) -> Report<'_> {
        let Self { config, election, peers, intake, bodies, execution, time, load, out, .. } = self;
        let (raft, leader) = (self.replica.raft(), self.leader.as_ref());
        let snapshot = self.execution.trusted(self.snapshots.restorable()).last().map_or(0, |info| info.index);
        let repair = self.repair.as_deref();
        Report { snapshot, repair, config, raft, leader, election, peers, intake, bodies, execution, time, load, out }
    }

    /// Everything that can accumulate in this node. The call is cheap, because all amounts are
    /// known already.
    ///
    /// Three queues are left out, because their limits depend on the past. The log keeps unapplied
    /// entries in addition to its limit. The unordered set accepts bodies that entries need, and
    /// those that return from the log, regardless of its limits. The same is true of the leader's
    /// queue of these requests.
    pub fn queues(&self) -> impl Iterator<Item = Queue> {
        [self.replica.queue(), self.transfer.queue(), self.reads.queue(), self.time.queue()]
            .into_iter()
            .chain([Recall::queue(self.replica.raft().log())])
            .chain(self.follower.queues())
            .chain(self.bodies.queues())
            .chain(self.intake.queues())
            .chain(self.peers.queues())
            .chain(self.execution.queues())
            .chain(self.snapshots.queues())
            .chain(self.leader.iter().flat_map(Leader::queues))
    }

    /// Checks the invariants of all parts. They hold between any two calls of other methods. The
    /// simulator calls this; it takes time in proportion to the queues.
    ///
    /// # Errors
    /// The first invariant that does not hold, as a sentence.
    pub fn check(&self) -> Result<(), String> {
        let raft = self.replica.raft();
        self.out.check()?;
        if self.out.is_stopped() {
            return Ok(());
        }
        invariant!(
            self.leader.is_some() == raft.is_leader(),
            "the leader's state does not fit the role {:?}",
            raft.role()
        );
        self.leader.iter().try_for_each(|leader| leader.check(self.peers.members(), raft))?;
        self.repair.iter().try_for_each(|repair| repair.check())?;
        self.replica.check()?;
        self.follower.check(raft)?;
        self.election.check(raft)?;
        self.peers.check(raft, &self.out)?;
        self.intake.check(self.cluster(), raft.settings())?;
        self.bodies.check()?;
        self.execution.check(raft)?;
        self.reads.check(raft)?;
        self.snapshots.check(raft)?;
        self.transfer.check()?;
        self.time.check(raft)
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("me", &self.config.me)
            .field("consensus", self.replica.raft())
            .field("applied", &self.execution.applied())
            .finish_non_exhaustive()
    }
}
