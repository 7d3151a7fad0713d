use std::sync::Arc;

use r2p2::Instant;

use crate::applier::Unavailable;
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::message::{AppendEntry, Message};
use crate::node::admin::changes::ChangePlanner;
use crate::node::admin::entries::EntrySource;
use crate::node::admin::report::Report;
use crate::node::context::context;
use crate::node::output::Outbox;
use crate::node::output::deadline::Deadline;
use crate::node::output::status::{DiskShortage, Queue};
use crate::node::peers::Peers;
use crate::node::recovery::repair::{Repair, RepairSource};
use crate::node::recovery::restore::Restored;
use crate::node::recovery::scrubber::Scrubber;
use crate::node::replica::log_reader::LogReader;
use crate::node::replica::wal::WalTracker;
use crate::node::replica::{Duty, Replica, RoleInTerm};
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;
use crate::node::requests::intake::Intake;
use crate::node::requests::load::{ExecutionCursors, Load};
use crate::node::requests::local_reads::{LocalRead, LocalReads};
use crate::node::requests::reads::Reads;
use crate::node::requests::refusals::RefusalLog;
use crate::node::requests::retried_reads::RetriedReads;
use crate::node::requests::stuck_reads::StuckReads;
use crate::node::requests::waiting_reads::WaitingReads;
use crate::node::roles::election::Election;
use crate::node::roles::follower::Follower;
use crate::node::roles::leader::Leader;
use crate::node::roles::time::Timekeeper;
use crate::node::snapshots::{Snapshots, Transfer};
use crate::service::Class;
use crate::storage::Stored;
use crate::storage::starts::{Start, Starts};

pub(super) struct Parts {
    pub(super) config: Arc<NodeConfig>,
    pub(super) now: Instant,
    /// When the latest datagram from a peer reached the socket.
    pub(super) peer_packet_arrived_at: Instant,
    pub(super) next_tick: Instant,
    /// Whether the next poll has a batch of inputs to process.
    pub(super) has_work: bool,
    /// `Some` while the node is on the fast path, caching the earliest slow-path timer.
    pub(super) steady_deadline: Option<Deadline>,
    is_log_complete: bool,
    pub(super) follower: Follower,
    pub(super) time: Timekeeper,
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
    pub(super) waiting_reads: WaitingReads,
    pub(super) retried_reads: RetriedReads,
    pub(super) stuck_reads: StuckReads,
    pub(super) local_reads: LocalReads,
    pub(super) bodies: Bodies,
    pub(super) load: Load,
    refusals: RefusalLog,
    pub(super) out: Outbox,
}

impl Parts {
    /// Builds the parts from the restored state. If the log is incomplete, nothing is executed
    /// until [`Self::resume`].
    pub(super) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        classify: fn(u32, &[u8]) -> Class,
        stored: Stored,
        restored: Restored,
        is_log_complete: bool,
        mut out: Outbox,
    ) -> Self {
        let Restored {
            log,
            sessionless,
            wal,
        } = restored;
        let snapshot = stored.snapshot.as_ref().map(|(info, _)| *info);
        let start = Start {
            process: config.process(),
            last_loaded_batch: stored.number,
        };
        let starts: Starts = if config.durable {
            stored.starts.iter().chain([start]).collect()
        } else {
            Starts::default()
        };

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
            peer_packet_arrived_at: now,
            next_tick: now + config.timing.tick,
            // A durable node's first output is the batch that records its start.
            has_work: config.durable || snapshot.is_some(),
            steady_deadline: None,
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
            waiting_reads: WaitingReads::default(),
            retried_reads: RetriedReads::default(),
            stuck_reads: StuckReads::new(config.me),
            local_reads: LocalReads::new(config, classify),
            bodies: Bodies::new(config, sessionless),
            load: Load::new(now),
            refusals: RefusalLog::new(config.me.node()),
            replica,
            out,
        };

        // An incomplete log may be missing later members.
        if is_log_complete {
            parts.peers.continue_if_alone(&mut parts.replica);
        }
        for info in &stored.damaged_snapshots {
            parts.snapshots.replace_damaged(*info, &mut parts.out);
        }
        parts.load_stored_state(stored, wal);
        parts
    }

    pub(super) fn resume(&mut self, restored: Restored, stored: Stored) {
        let Restored {
            log,
            sessionless,
            wal,
        } = restored;
        self.execution = Execution::new(&self.config, Some(&log));
        self.bodies = Bodies::new(&self.config, sessionless);
        self.replica.resume(log);
        self.is_log_complete = true;
        self.has_work = true;
        self.load_stored_state(stored, wal);
    }

    /// Loads the stored snapshot, state hashes, settings and membership into the parts.
    fn load_stored_state(&mut self, stored: Stored, wal: WalTracker) {
        // The WAL doesn't know this snapshot yet, for example because we crashed right after
        // receiving it. As after an install, acknowledge nothing until it does.
        if let Some((info, _)) = &stored.snapshot
            && stored.log.is_replaced_by((info.index, info.term))
        {
            self.replica.await_snapshot_in_wal();
        }

        let log = self.replica.raft().log();
        // Check the whole log now rather than during the replay, so that a wrong build stops before
        // it has voted or written anything.
        let is_compatible = self.execution.can_execute_all(log, &mut self.out);
        if self.is_log_complete {
            self.execution
                .expect_hashes(stored.hashes, log, &mut self.out);
            self.snapshots.resume(wal);
            if is_compatible && let Some((info, _)) = stored.snapshot {
                self.snapshots.remove_leftovers(info, &mut self.out);
                self.execution.install(info, log, &mut self.out);
            }
        } else {
            self.out.withhold_replies(true);
        }

        self.peers
            .update_message_limit(self.replica.raft().settings());
        self.intake
            .apply_settings(self.peers.cluster(), self.replica.raft().settings());
        self.handle_membership_change();
    }
}

impl Parts {
    pub(super) fn raft(&self) -> &Consensus {
        self.replica.raft()
    }

    /// Makes the next poll take the slow path. Call this after any input that may set a timer or
    /// cause non-routine work.
    pub(super) fn leave_fast_path(&mut self) {
        self.has_work = true;
        self.steady_deadline = None;
    }

    pub(super) fn step(&mut self, step: impl FnOnce(&mut Consensus)) {
        verify!(
            self.is_log_complete,
            "Raft is never stepped with an incomplete log"
        );
        self.replica.step(step);
        self.process_raft_output();
    }

    /// Proposes entries and returns whether Raft accepted them, which it won't during a leadership
    /// transfer.
    pub(super) fn propose(&mut self, entries: Vec<AppendEntry>) -> bool {
        let is_accepted = self.replica.propose(entries);
        assert!(
            !is_accepted || self.replica.is_term_persisted(),
            "a leader proposes only in a persisted term"
        );
        if is_accepted {
            self.process_raft_output();
        }
        is_accepted
    }

    /// Processes Raft's output: new entries, messages, and changes of settings, role or membership.
    pub(super) fn process_raft_output(&mut self) {
        // Store before translating. A vote is held back only if its term is already queued for the
        // disk.
        let mut messages = self.replica.store(
            self.now,
            &mut self.bodies,
            &mut self.execution,
            &mut self.out,
        );
        for message in messages.drain(..) {
            let process_of = |id| self.peers.process_of(id);
            if let Some(duty) = self.replica.translate(message, process_of, &mut self.out) {
                self.handle_duty(duty);
            }
        }
        self.replica.recycle_messages(messages);

        if self.steady_deadline.is_none() || self.replica.has_pending_change() {
            self.propagate_changes();
        }
    }

    /// Passes a message that Raft wants to send to the role that builds it.
    #[inline]
    fn handle_duty(&mut self, duty: Duty) {
        match (duty, &mut self.leader) {
            (Duty::Probe { to, prev }, Some(leader)) => {
                leader.replicator_mut().schedule_probe(to, prev)
            }
            (Duty::Heartbeat, Some(leader)) => leader.replicator_mut().schedule_heartbeat(),
            // A node that has just won has no `Leader` yet. That will schedule its own probes and
            // heartbeat.
            (Duty::Probe { .. } | Duty::Heartbeat, None) => {}
            (Duty::Acknowledge, _) => self.follower.schedule_ack(),
            (Duty::AnswerHeartbeat, _) => self.follower.schedule_heartbeat_ack(),
            (Duty::Reject { to, term, reject }, _) => {
                let mut ack = self.follower.make_ack(
                    &self.replica,
                    &self.execution,
                    &self.time,
                    context!(self),
                );
                ack.reject = Some(reject);
                self.out.send(to, term, &Message::AppendAck(ack));
            }
        }
    }

    /// Tells the other parts about changes of settings, role or membership.
    fn propagate_changes(&mut self) {
        if self.steady_deadline.is_some() {
            self.leave_fast_path();
        }

        self.peers.adopt_settings(&mut self.replica, &mut self.out);
        self.intake
            .apply_settings(self.peers.cluster(), self.replica.raft().settings());
        if let Some(previous) = self.replica.take_role_change(&mut self.out) {
            self.handle_role_change(previous);
        }
        if self.replica.take_membership_change() || self.peers.is_outdated(self.raft()) {
            self.handle_membership_change();
        }
    }

    /// Resets per-term state, and drops or creates the [`Leader`].
    fn handle_role_change(&mut self, previous: RoleInTerm) {
        let now = self.now;
        let raft = self.replica.raft();
        let applied = self.execution.applied();

        self.election.on_role_change(previous, context!(self));
        self.follower.reset();
        // A follower asks for pre-votes if heartbeats are queued behind the pieces that it fetches.
        // If it forgot those, it would request them again.
        let keeps_fetches =
            previous.term == raft.term() && self.leader.is_none() && !raft.is_leader();
        if !keeps_fetches {
            self.bodies.cancel_fetches();
        }
        self.reads.restart_queries();
        verify!(
            self.follower.is_reset()
                && (keeps_fetches || self.bodies.missing_count() == 0)
                && !self.reads.depends_on_leader(),
            "no state from the previous leader, nor any query to it, outlives its term"
        );

        if let Some(leader) = self.leader.take() {
            self.time.step_down(now, previous.term, leader.time(now));
            // If we were deposed during a pause, only we know how long it lasted. We'll tolerate as
            // much from our successor, which may be just as busy.
            self.election
                .record_stall_as_leader(now.since(self.next_tick));
        }

        if raft.is_leader() {
            self.follower.drop_pending();
            if raft.term() > 1 {
                self.retried_reads.record_takeover(now);
            }
            // Followers keep bodies for longer than a leader may order them. Drop those before
            // `Leader::new` queues the rest, so that a retransmission can take their place.
            let is_leader = true;
            self.bodies.expire(now, is_leader, &mut self.out);
            let time = self.time.become_leader(now, raft.log(), applied);
            let leader = self.leader.insert(Leader::new(
                now,
                &self.config,
                time,
                raft,
                applied,
                &self.peers,
                &self.bodies,
            ));
            leader.set_last_saved(self.snapshots.last_saved(raft.log(), &self.execution));
            if let Some(suspected) = self.election.suspected_leader() {
                leader.inherit_replies_from(now, suspected, raft.log(), self.out.cluster());
            }
        }

        // A new leader must know about the downloads that began under its predecessor.
        self.sync_holds();
        self.intake.set_acknowledging(self.should_ack_handshakes());
    }

    /// Tells the leader which snapshot each follower is downloading, so it doesn't demand a newer
    /// one.
    pub(super) fn sync_holds(&mut self) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        for (member, index) in self.snapshots.disk().requested_holds() {
            leader.handle_snapshot_download(member, index, self.replica.raft());
        }
    }

    fn handle_membership_change(&mut self) {
        self.intake.forwarders_mut().announce_now(self.now);
        let has_changed = self.peers.sync_membership(context!(self));
        if !has_changed {
            return;
        }

        if let Some(leader) = &mut self.leader {
            leader.set_members(self.now, self.peers.members(), self.replica.raft());
        }
        self.intake.set_acknowledging(self.should_ack_handshakes());
    }

    /// Whether this node acknowledges the first packet of a sessionless multi-packet request.
    ///
    /// Exactly one node must send that acknowledgement, so only a leader that has recently heard
    /// from a quorum does (docs/internals/protocol/wire.md#multi-packet-messages).
    pub(super) fn should_ack_handshakes(&self) -> bool {
        let is_unrivalled = |leader: &Leader| leader.is_unrivalled(self.now, self.raft());
        self.config.mode == Mode::Unreplicated || self.leader.as_ref().is_some_and(is_unrivalled)
    }

    /// Feeds the overload detector and the log of refusals. `pending` is the length of the ordering
    /// queue, or `None` on a follower.
    pub(super) fn observe_load(&mut self, pending: Option<usize>) {
        let dispatched = self.execution.dispatched();
        let last = if self.config.mode == Mode::Unreplicated {
            dispatched
        } else {
            self.raft().log().last()
        };

        let progress = ExecutionCursors {
            last,
            dispatched,
            applied: self.execution.applied(),
            pending,
        };
        let counters = self.out.counters();
        let has_period_ended = self
            .load
            .observe(self.now, progress, self.replica.raft(), counters);
        // Not on a tick, because an unreplicated node has none.
        if has_period_ended {
            let is_over_quota = self.intake.quota().is_exceeded();
            self.refusals.update(self.now, counters, is_over_quota);
        }
    }
}

impl Parts {
    pub(super) fn read_locally(&mut self, read: LocalRead) {
        let readable = self.check_readable();
        self.local_reads
            .add(read, readable, &self.execution, context!(self));
        self.advance_local_reads();
    }

    #[inline(never)]
    pub(super) fn advance_local_reads(&mut self) {
        let readable = self.check_readable();
        self.local_reads
            .advance(readable, &self.execution, context!(self));
        if let Some(deadline) = self.steady_deadline {
            self.steady_deadline = Some(self.with_local_read_deadline(deadline));
        }
    }

    pub(super) fn with_local_read_deadline(&self, deadline: Deadline) -> Deadline {
        deadline.or_earlier(self.local_reads.next_deadline(), "time out a local read")
    }

    fn check_readable(&self) -> Result<(), Unavailable> {
        if !self.is_log_complete || self.peers.stale_store().is_some() {
            return Err(Unavailable::Repairing);
        }
        self.execution
            .check_readable(self.raft().log(), self.peers.cluster())
    }
}

impl Parts {
    pub(super) fn changes(&self) -> ChangePlanner<'_> {
        ChangePlanner {
            now: self.now,
            config: &self.config,
            replica: &self.replica,
            leader: self.leader.as_ref(),
            peers: &self.peers,
            execution: &self.execution,
            snapshots: &self.snapshots,
        }
    }

    pub(super) fn entry_source(&self) -> EntrySource<'_> {
        EntrySource {
            config: &self.config,
            raft: self.raft(),
            execution: &self.execution,
            cluster: self.peers.cluster(),
            clock: self.time.agreed_clock(),
        }
    }

    pub(super) fn report<'a>(&'a self, repair: Option<&'a Repair>) -> Report<'a> {
        let snapshot = self
            .execution
            .trusted_snapshots(self.snapshots.restorable())
            .last()
            .map_or(0, |info| info.index);
        let disk = self.snapshots.disk();
        let missing_space = DiskShortage::most_serious(
            self.transfer.space_shortfall(disk),
            self.snapshots.shortfall_for_file(),
            disk.shortfall_for_readers(),
        );

        Report {
            snapshot_index: snapshot,
            missing_space,
            repair,
            config: &self.config,
            raft: self.raft(),
            leader: self.leader.as_ref(),
            election: &self.election,
            peers: &self.peers,
            intake: &self.intake,
            bodies: &self.bodies,
            execution: &self.execution,
            time: &self.time,
            load: &self.load,
            out: &self.out,
        }
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = Queue> {
        [
            self.replica.queue(),
            self.transfer.queue(),
            self.reads.queue(),
            self.waiting_reads.queue(),
            self.retried_reads.queue(),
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

    pub(super) fn check(&self) -> Result<(), String> {
        let raft = self.raft();
        invariant!(
            self.leader.is_some() == raft.is_leader(),
            "the leader state does not match the role {:?}",
            raft.role()
        );

        if let Some(leader) = &self.leader {
            leader.check(self.peers.members(), raft)?;
        }
        self.replica.check()?;
        self.follower.check(raft)?;
        self.election.check(raft)?;
        self.peers.check(raft, &self.out)?;
        self.intake.check(self.peers.cluster(), raft.settings())?;
        self.bodies.check()?;
        self.execution.check(raft)?;
        self.reads.check()?;
        self.waiting_reads.check()?;
        self.snapshots.check(raft)?;
        self.transfer.check()?;
        self.time.check(raft)
    }
}
