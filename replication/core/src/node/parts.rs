//! The parts of a node, and the steps of Raft, whose results concern many of them.

use std::sync::Arc;

use r2p2::Instant;

use crate::applier::Unavailable;
use crate::config::{Mode, NodeConfig};
use crate::consensus::{Consensus, Role};
use crate::id::Term;
use crate::message::{AppendAck, AppendEntry, Message};
use crate::node::admin::changes::Changes;
use crate::node::admin::entries::EntrySource;
use crate::node::admin::report::Report;
use crate::node::context::context;
use crate::node::output::Outbox;
use crate::node::output::deadline::Deadline;
use crate::node::output::status::{MissingRoom, Queue};
use crate::node::peers::Peers;
use crate::node::recovery::repair::{Repair, RepairSource};
use crate::node::recovery::restore::Restored;
use crate::node::recovery::scrubber::Scrubber;
use crate::node::replica::log_reader::LogReader;
use crate::node::replica::wal::Wal;
use crate::node::replica::{Duty, Replica};
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;
use crate::node::requests::intake::Intake;
use crate::node::requests::load::{Load, Progress};
use crate::node::requests::local_reads::{LocalRead, LocalReads};
use crate::node::requests::reads::Reads;
use crate::node::roles::election::Election;
use crate::node::roles::follower::Follower;
use crate::node::roles::leader::Leader;
use crate::node::roles::time::Timekeeper;
use crate::node::snapshots::{Snapshots, Transfer};
use crate::service::Class;
use crate::storage::Stored;
use crate::storage::starts::{Start, Starts};

/// The components of a node, which it has in each of its states. The [handlers](super::handlers)
/// borrow the fields one by one.
pub(super) struct Parts {
    pub(super) config: Arc<NodeConfig>,
    /// Time of the input that is being handled.
    pub(super) now: Instant,
    pub(super) next_tick: Instant,
    /// Whether inputs have arrived that the node has not acted on yet. It acts on them as one batch
    /// when the driver polls for output.
    pub(super) is_unsettled: bool,
    /// Caches the earliest deadline among the timers that ordinary client operations never set. It
    /// is `None` unless the node is *steady*.
    ///
    /// A node is steady if it has found no change in progress, and has received only ordinary
    /// client operations since then. A steady node does only the work that these operations
    /// require; see [`Self::unsettle`].
    pub(super) steady: Option<Deadline>,
    /// Whether the log is intact. False while the node repairs a damaged storage.
    is_log_complete: bool,
    pub(super) follower: Follower,
    pub(super) time: Timekeeper,
    /// State as the leader; `None` in any other role.
    pub(super) leader: Option<Leader>,
    pub(super) election: Election,
    pub(super) repair_source: RepairSource,
    pub(super) peers: Peers,
    pub(super) log_reader: LogReader,
    pub(super) scrubber: Scrubber,
    pub(super) replica: Replica,
    pub(super) snapshots: Snapshots,
    pub(super) transfer: Transfer,
    pub(super) intake: Intake,
    pub(super) execution: Execution,
    pub(super) reads: Reads,
    pub(super) local_reads: LocalReads,
    pub(super) bodies: Bodies,
    pub(super) load: Load,
    pub(super) out: Outbox,
}

/// Creation of a node's components when the node starts.
impl Parts {
    /// Creates a node's components from its `stored` data and the log restored from that data. If
    /// `is_log_complete` is false, the node executes no entries until [`Self::resume`] is called.
    pub(super) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        classify: fn(u32, &[u8]) -> Class,
        stored: Stored,
        Restored {
            log,
            sessionless,
            wal,
        }: Restored,
        is_log_complete: bool,
        mut out: Outbox,
    ) -> Self {
        let snapshot = stored.snapshot.as_ref().map(|(info, _)| *info);
        let start = Start {
            process: config.process(),
            loaded: stored.number,
        };
        let starts: Starts = stored
            .starts
            .iter()
            .chain([start])
            .filter(|_| config.durable)
            .collect();
        let execution = Execution::new(config, is_log_complete.then_some(&log));
        let mut replica = Replica::new(
            config,
            log,
            stored.hard_state,
            stored.number,
            starts.clone(),
        );
        let mut parts = Self {
            config: Arc::clone(config),
            now,
            next_tick: now + config.timing.tick,
            // The first output of a durable node is the batch with its start.
            is_unsettled: config.durable || snapshot.is_some(),
            steady: None,
            is_log_complete,
            follower: Follower::new(config),
            time: Timekeeper::new(config),
            leader: None,
            election: Election::new(config),
            repair_source: RepairSource::new(config),
            peers: Peers::new(now, config, &stored, starts, &mut replica, &mut out),
            log_reader: LogReader::new(now, config),
            scrubber: Scrubber::new(now, config),
            snapshots: Snapshots::new(now, config, snapshot),
            transfer: Transfer::new(config),
            intake: Intake::new(now, config, classify),
            execution,
            reads: Reads::new(config),
            local_reads: LocalReads::new(config, classify),
            bodies: Bodies::new(config, sessionless),
            load: Load::new(now),
            replica,
            out,
        };
        stored
            .damaged_snapshots
            .iter()
            .for_each(|info| parts.snapshots.replace(*info, &mut parts.out));
        parts.begin(stored, wal);
        parts
    }

    /// Resumes normal operation after this node has repaired its damaged storage. Reinitializes the
    /// node's components from the restored log and from `stored`.
    pub(super) fn resume(
        &mut self,
        Restored {
            log,
            sessionless,
            wal,
        }: Restored,
        stored: Stored,
    ) {
        self.execution = Execution::new(&self.config, Some(&log));
        self.bodies = Bodies::new(&self.config, sessionless);
        self.replica.resume(log);
        (self.is_log_complete, self.is_unsettled) = (true, true);
        self.begin(stored, wal);
    }

    /// Initialises all components from the restored log. Execution begins only if the log is
    /// complete.
    fn begin(&mut self, stored: Stored, wal: Wal) {
        if stored
            .snapshot
            .as_ref()
            .is_some_and(|(info, _)| stored.log.is_replaced_by((info.index, info.term)))
        {
            self.replica.await_snapshot_in_journal();
        }
        let log = self.replica.raft().log();
        let fits = self.execution.can_execute_all(log, &mut self.out);
        if self.is_log_complete {
            self.execution
                .expect_hashes(stored.hashes, log, &mut self.out);
            self.snapshots.resume(wal);
            if fits && let Some((info, _)) = stored.snapshot {
                self.snapshots.remove_leftovers(info, &mut self.out);
                self.execution.install(info, log, &mut self.out);
            }
        } else {
            self.out.withhold_replies(true);
        }
        self.peers
            .follow_request_max(self.replica.raft().settings());
        self.intake
            .follow_settings(self.peers.cluster(), self.replica.raft().settings());
        self.follow_membership();
    }
}

/// Methods that advance the Raft state machine, and pass its results on to the node's other
/// components.
impl Parts {
    /// The Raft state: term, role, log and commit index.
    pub(super) fn raft(&self) -> &Consensus {
        self.replica.raft()
    }

    /// Makes the node check all its components for work, instead of taking the fast path for
    /// ordinary client operations. Call it after an input that may cause other work or set a timer.
    pub(super) fn unsettle(&mut self) {
        (self.is_unsettled, self.steady) = (true, None);
    }

    /// Lets Raft take a step, and carries out its results.
    pub(super) fn step(&mut self, step: impl FnOnce(&mut Consensus)) {
        verify!(
            self.is_log_complete,
            "Raft takes no step with an incomplete log"
        );
        self.replica.step(step);
        self.advance();
    }

    /// Proposes entries. Returns whether Raft has taken them; it does not during a leader transfer.
    pub(super) fn propose(&mut self, entries: Vec<AppendEntry>) -> bool {
        let is_taken = self.replica.propose(entries);
        assert!(
            !is_taken || self.replica.is_term_safe(),
            "a leader proposes only in a persisted term"
        );
        if is_taken {
            self.advance();
        }
        is_taken
    }

    /// Processes Raft's output: stores the new log entries and sends the messages. Then reacts to
    /// any change of the cluster settings, this node's role or the membership.
    pub(super) fn advance(&mut self) {
        let mut messages = self.replica.store(
            self.now,
            &mut self.bodies,
            &mut self.execution,
            &mut self.out,
        );
        for message in messages.drain(..) {
            match (
                self.replica
                    .translate(message, |id| self.peers.process_of(id), &mut self.out),
                &mut self.leader,
            ) {
                (Some(Duty::Probe { to, prev }), Some(leader)) => {
                    leader.replicator_mut().owe_probe(to, prev)
                }
                (Some(Duty::Heartbeat), Some(leader)) => leader.replicator_mut().owe_heartbeat(),
                (Some(Duty::Acknowledge), _) => self.follower.owe_ack(),
                (Some(Duty::AnswerHeartbeat), _) => self.follower.owe_heartbeat_ack(),
                (Some(Duty::Reject { to, term, reject }), _) => {
                    let ack = self.follower.make_ack(
                        &self.replica,
                        &self.execution,
                        &self.time,
                        context!(self),
                    );
                    self.out.send(
                        to,
                        term,
                        &Message::AppendAck(AppendAck {
                            reject: Some(reject),
                            ..ack
                        }),
                    );
                }
                (Some(Duty::Probe { .. } | Duty::Heartbeat), None) | (None, _) => {}
            }
        }
        self.replica.reuse(messages);
        if self.steady.is_none() || self.replica.has_changed() {
            self.follow_changes();
        }
    }

    /// Updates the node's components after the cluster settings, the Raft role or the membership
    /// have changed.
    fn follow_changes(&mut self) {
        if self.steady.is_some() {
            self.unsettle();
        }
        self.peers.follow_settings(&mut self.replica, &mut self.out);
        self.intake
            .follow_settings(self.peers.cluster(), self.replica.raft().settings());
        if let Some(before) = self.replica.take_role_change(&mut self.out) {
            self.follow_role(before);
        }
        if self.replica.take_membership_change() || self.peers.is_outdated(self.raft()) {
            self.follow_membership();
        }
    }

    /// Updates all components after the term or role has changed from `before`. Drops or creates
    /// the leader state as needed.
    fn follow_role(&mut self, before: (Term, Role)) {
        let now = self.now;
        let raft = self.replica.raft();
        let applied = self.execution.applied();
        self.election.follow_role(before, context!(self));
        self.follower.reset();
        self.bodies.forget_missing();
        self.reads.restart_queries();
        verify!(
            self.follower.is_reset()
                && self.bodies.missing() == 0
                && !self.reads.depends_on_leader(),
            "no statement of the last leader, and no query to it, outlasts its term"
        );
        if let Some(leader) = self.leader.take() {
            self.time.step_down(now, before.0, leader.time(now));
            self.election
                .note_stall_as_leader(now.since(self.next_tick));
        }
        if raft.is_leader() {
            self.follower.drop_pending();
            self.bodies.expire(now, true, &mut self.out);
            let time = self.time.begin_to_lead(now, raft.log(), applied);
            let leader = self.leader.insert(Leader::new(
                now,
                &self.config,
                time,
                raft,
                applied,
                &self.peers,
                &self.bodies,
            ));
            leader.set_halted(self.execution.halted().is_some());
            if let Some(gone) = self.election.suspected_leader() {
                leader.inherit_from(gone, raft.log(), self.out.cluster());
            }
        }
        self.follow_holds();
        self.intake
            .set_acknowledging(self.acknowledges_handshakes());
    }

    /// If this node leads, tells its log replication which snapshot each follower is currently
    /// downloading. The leader then does not require such a follower to fetch a newer snapshot.
    pub(super) fn follow_holds(&mut self) {
        if let Some(leader) = &mut self.leader {
            let raft = self.replica.raft();
            self.snapshots
                .disk()
                .holds()
                .for_each(|(member, index)| leader.handle_receiving(member, index, raft));
        }
    }

    /// Passes membership changes from the log on to the components of this node that depend on the
    /// membership, such as the peer list and the leader's state.
    fn follow_membership(&mut self) {
        self.intake.forwarders_mut().announce_now(self.now);
        if !self.peers.follow_membership(context!(self)) {
            return;
        }
        if let Some(leader) = &mut self.leader {
            leader.set_members(self.now, self.peers.members(), self.replica.raft());
        }
        self.intake
            .set_acknowledging(self.acknowledges_handshakes());
    }

    /// Whether this node is responsible for acknowledging the first packet of a multi-packet
    /// request from a client without a session. Exactly one node of a group must do so: a leader
    /// that has recently heard from a quorum
    /// (docs/internals/protocol/wire.md#multi-packet-messages).
    pub(super) fn acknowledges_handshakes(&self) -> bool {
        let is_unrivalled = |leader: &Leader| leader.is_unrivalled(self.now, self.raft());
        self.config.mode == Mode::Unreplicated || self.leader.as_ref().is_some_and(is_unrivalled)
    }

    /// Tells the overload detector how far the execution of log entries has come. `pending` is the
    /// number of requests that wait for a log entry. It is `None` unless this node is the leader or
    /// runs unreplicated.
    pub(super) fn observe_load(&mut self, pending: Option<usize>) {
        let dispatched = self.execution.dispatched();
        let last = if self.config.mode == Mode::Unreplicated {
            dispatched
        } else {
            self.raft().log().last()
        };
        let at = Progress {
            last,
            dispatched,
            applied: self.execution.applied(),
            pending,
        };
        self.load
            .observe(self.now, at, self.replica.raft(), self.out.counters());
    }
}

/// Local reads, which every state of the node handles alike.
impl Parts {
    /// Takes a new local read, and acts on it immediately.
    pub(super) fn read_locally(&mut self, read: LocalRead) {
        let readable = self.check_readable();
        self.local_reads
            .add(read, readable, &self.execution, context!(self));
        self.advance_local_reads();
    }

    /// Executes or fails the local reads that need not wait any longer. A steady node stays steady.
    #[inline(never)]
    pub(super) fn advance_local_reads(&mut self) {
        let readable = self.check_readable();
        self.local_reads
            .advance(readable, &self.execution, context!(self));
        self.steady = self.steady.map(|deadline| self.with_local_reads(deadline));
    }

    /// Returns the earlier of `deadline` and the time at which a local read may expire.
    pub(super) fn with_local_reads(&self, deadline: Deadline) -> Deadline {
        deadline.or(self.local_reads.next_deadline(), "time out a local read")
    }

    fn check_readable(&self) -> Result<(), Unavailable> {
        if !self.is_log_complete || self.peers.stale_store().is_some() {
            return Err(Unavailable::Repairing);
        }
        self.execution
            .check_readable(self.raft().log(), self.peers.cluster())
    }
}

/// Read-only views of the node's components.
impl Parts {
    /// Returns a read-only view of this node, used to decide whether the membership, the settings
    /// or the leader may change. Operators' commands are one source of such changes.
    pub(super) fn changes(&self) -> Changes<'_> {
        let Self {
            config,
            replica,
            leader,
            peers,
            execution,
            snapshots,
            ..
        } = self;
        Changes {
            now: self.now,
            config,
            replica,
            leader: leader.as_ref(),
            peers,
            execution,
            snapshots,
        }
    }

    /// Returns the view from which an archiver's queries are answered.
    pub(super) fn entry_source(&self) -> EntrySource<'_> {
        EntrySource {
            config: &self.config,
            raft: self.raft(),
            execution: &self.execution,
            cluster: self.peers.cluster(),
            clock: self.time.agreed_clock(),
        }
    }

    /// Returns a read-only view of this node's components, from which its status report is built.
    pub(super) fn report<'a>(&'a self, repair: Option<&'a Repair>) -> Report<'a> {
        let Self {
            config,
            election,
            peers,
            intake,
            bodies,
            execution,
            time,
            load,
            out,
            ..
        } = self;
        let raft = self.raft();
        let leader = self.leader.as_ref();
        let snapshot = self
            .execution
            .trusted(self.snapshots.restorable())
            .last()
            .map_or(0, |info| info.index);
        let disk = self.snapshots.disk();
        let missing_room = MissingRoom::find(
            self.transfer.missing_room(disk),
            self.snapshots.missing_for_file(),
            disk.missing_for_others(),
        );
        Report {
            snapshot,
            missing_room,
            repair,
            config,
            raft,
            leader,
            election,
            peers,
            intake,
            bodies,
            execution,
            time,
            load,
            out,
        }
    }

    /// Returns the length and the limit of each of the node's bounded queues; see
    /// [`Node::queues`](super::Node::queues).
    pub(super) fn queues(&self) -> impl Iterator<Item = Queue> {
        [
            self.replica.queue(),
            self.transfer.queue(),
            self.reads.queue(),
            self.time.queue(),
        ]
        .into_iter()
        .chain([
            LogReader::queue(self.raft().log()),
            self.local_reads.queue(),
        ])
        .chain(self.follower.queues())
        .chain(self.bodies.queues())
        .chain(self.intake.queues())
        .chain(self.peers.queues())
        .chain(self.execution.queues())
        .chain(self.snapshots.queues())
        .chain(self.leader.iter().flat_map(Leader::queues))
    }

    /// Checks the invariants of all parts.
    pub(super) fn check(&self) -> Result<(), String> {
        let raft = self.raft();
        invariant!(
            self.leader.is_some() == raft.is_leader(),
            "the leader's state does not fit the role {:?}",
            raft.role()
        );
        self.leader
            .iter()
            .try_for_each(|leader| leader.check(self.peers.members(), raft))?;
        self.replica.check()?;
        self.follower.check(raft)?;
        self.election.check(raft)?;
        self.peers.check(raft, &self.out)?;
        self.intake.check(self.peers.cluster(), raft.settings())?;
        self.bodies.check()?;
        self.execution.check(raft)?;
        self.reads.check()?;
        self.snapshots.check(raft)?;
        self.transfer.check()?;
        self.time.check(raft)
    }
}
