//! The node core: the deterministic state machine behind a single replica.
//!
//! A [`Node`] performs no I/O, reads no clock and spawns no threads. Its *driver*, either the
//! runtime or the simulator, feeds it inputs and executes the [`Output`]s it returns.
//!
//! # Driving a node
//!
//! The driver runs a loop with three steps:
//!
//! 1. Pass in any number of inputs: datagrams ([`Node::handle_client_packet`],
//!    [`Node::handle_peer_packet`]), process exits ([`Node::handle_peer_exit`]), timeouts
//!    ([`Node::handle_timeout`]) and [completions](#completions).
//! 2. Call [`Node::poll_output`] and execute the outputs until it returns [`Output::Timeout`]. The
//!    inputs are processed as a batch, with one proposal, one Append and one acknowledgement.
//! 3. Wait for more input or for the timeout.
//!
//! It must uphold these rules:
//!
//! - `now` never goes backwards, and [`Node::set_time_of_day`] is called regularly.
//! - Pending client datagrams are passed in before peer datagrams. Otherwise a body that has
//!   already arrived would be considered lost
//!   (docs/internals/protocol/normal-case.md#acknowledgement).
//! - Client datagrams come with their arrival time, and the applier's replies are
//!   [stamped](r2p2::wire::stamp) as they are sent.
//! - Outputs of the same kind are executed in order, except that [urgent](Output::is_urgent)
//!   datagrams are sent ahead of the others in their batch. Different kinds need no ordering,
//!   because the node itself holds back any message that has to wait for a disk write.
//! - [`Output::Stop`] is final. A stopped node ignores all input.
//!
//! # Completions
//!
//! Three outputs are asynchronous, and the driver reports when they complete:
//!
//! - [`Output::Persist`] goes to the [`Storage`](crate::storage::Storage) of a
//!   [durable](NodeConfig::durable) node, and completes with [`Node::handle_persisted`] or
//!   [`Node::handle_storage_error`].
//! - [`Output::Apply`] goes to an [`Applier`](crate::applier::Applier), which may run on another
//!   thread. Entries complete with [`Node::handle_applied`] and [`Node::handle_apply_report`] once
//!   their replies are sent; report them immediately if the node [awaits](Node::awaits_applied)
//!   them. Direct reads complete with [`Node::handle_executed_reads`], state hashes with
//!   [`Node::handle_digest`] and snapshots with [`Node::handle_snapshot_store`].
//! - [`Output::SnapshotStore`] goes to a [`SnapshotStore`](crate::snapshot::SnapshotStore) or the
//!   [`Wal`], and completes with [`Node::handle_snapshot_store`]. It may be slow and must not block
//!   the network.
//!
//! # Invariants
//!
//! - The same inputs at the same times produce the same outputs. All randomness derives from the
//!   seed in [`NodeConfig`].
//! - Network input never causes a panic. Malformed and unexpected messages are counted and dropped.
//! - Every [queue](Node::queues) is bounded by [`Limits`](crate::config::Limits) and counts what it
//!   rejects.
//! - A node acknowledges, counts and executes only persisted entries, and votes only in a persisted
//!   term.
//!
//! # Logging
//!
//! The debug level reports changes of state, such as a new leader or a follower that falls behind,
//! so a steady load logs nothing. It never shows a request's body or a key. State that can change
//! with each request is sampled on a timer, which keeps it off the fast path and bounds the rate.
//! See docs/operations/operating.md#logs.
//!
//! # Structure
//!
//! A node is made up of *parts*, each of which has one responsibility. `Node` passes each input to
//! a *handler*, a function that calls the parts involved in the right order. **The write path is in
//! `handlers/replication.rs`.** Only handlers advance the Raft state machine, and they do so
//! through `Parts::step`, which processes Raft's results immediately.
//!
//! Each part owns its state, borrows a `Context` and any other parts it needs, and returns what
//! should happen next. Parts never call handlers, and each module imports only those above it:
//!
//! | Module | Contents |
//! |---|---|
//! | `output`, `context` | Outbox, outputs, counters, reports; `Context` |
//! | `requests` | Intake, bodies, direct and local reads, execution progress, load |
//! | `replica` | Raft, the log and their persistence |
//! | `snapshots` | Saving, serving and receiving snapshots; disk space |
//! | `peers` | Accepted processes, their addresses, the cluster id |
//! | `recovery` | Restoring the log at startup; finding and repairing damage |
//! | `roles` | Elections, leader, follower, timekeeping |
//! | `admin` | Membership and settings decisions, and reports (both read-only) |
//! | `parts`, `handlers` | The struct that owns the parts; control flow |
//!
//! A node is *steady* while no change is in progress. A steady node handles client operations on a
//! *fast path*, which skips all work that is unrelated to them. Any other input, including a tick,
//! takes the *slow path*, which polls every part.

mod admin;
mod context;
#[cfg(test)]
mod fixture;
mod handlers;
mod output;
mod parts;
mod peers;
mod recovery;
mod replica;
mod requests;
mod roles;
mod snapshots;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use r2p2::server::Via;
use r2p2::wire::Mark;
use r2p2::{Address, Instant};

use self::admin::changes::{Change, ChangePlanner};
use self::admin::report::Report;
use self::context::context;
use self::handlers::{
    commands, direct_reads, elections, messages, repairing, replication, stored_state, timeouts,
    unreplicated,
};
use self::output::Outbox;
use self::output::deadline::Deadline;
use self::parts::Parts;
use self::peers::Received;
use self::recovery::repair::Repair;
use self::recovery::restore::Restoration;
use self::requests::intake::Intake;
use self::roles::leader::Leader;
use crate::admin::{
    AdminCommand, AdminMessage, AdminReply, Applicant, Chunk, KeyReport, MembersReport, Query,
    RefusalReason, SnapshotsReport,
};
use crate::applier::digests::StateDigest;
use crate::applier::{ApplyReport, ExecutedReads, Halt, LocalReadId, RunningReads};
use crate::config::{Mode, NodeConfig, StaleStore};
use crate::consensus::{Consensus, Role};
use crate::id::{ClusterId, LogIndex, MemberId, NodeId};
use crate::in_flight::unordered::UnorderedSet;
use crate::membership::{Addresses, HostName, Membership};
use crate::service::{Class, UnixTime};
use crate::snapshot::{SnapshotInfo, SnapshotStoreEvent};
use crate::storage::{DiskSpace, MemoryWal, StorageError, Stored, Wal};

pub use hovercraft_multicast::CounterValue;
pub use output::histogram::Histogram;
pub use output::status::{
    Damage, DiskShortage, DivergenceReport, ElectionStatus, LAG_MAX, NotReady, PeerStatus, Queue,
    QuotaStatus, STALL_MAX, StatusReport, Waits,
};
pub use output::{
    AdminRequest, ChangedReplies, CommandError, Counters, Destination, Output, StopReason,
};
pub use requests::local_reads::{LOCAL_READS_MAX, LocalRead};
pub use snapshots::{
    Meta as SnapshotMeta, SessionlessWrite, cluster_of_snapshot, for_new_group, service_of_snapshot,
};

/// If a request waited this long in the socket, the group may already have executed it.
const STALE_REQUEST_AGE: Duration = Duration::from_millis(20);

/// A member of a replication group.
///
/// See the [module documentation](self) for how to drive it.
pub struct Node {
    state: State,
    parts: Parts,
}

enum State {
    Unreplicated,
    Repairing(Box<Repair>),
    Running,
}

impl Node {
    /// Creates a node with an empty log.
    ///
    /// `classify` is the service's [classifier](crate::service::Machine::classifier).
    pub fn new(now: Instant, config: NodeConfig, classify: fn(u32, &[u8]) -> Class) -> Self {
        Self::restart(
            now,
            config,
            classify,
            Stored::default(),
            &mut MemoryWal::default(),
        )
        .expect("an empty store is valid")
    }

    /// Creates a node from its stored state, reading log records from `wal`.
    ///
    /// The applier must start with an empty service. It installs the snapshot, if any
    /// ([`Work::Install`]), and replays the log: immediately up to the last stored state hash, and
    /// then as entries are known to be committed. Clients get no replies until the replay has
    /// reproduced the stored hashes. A mismatch stops the node with [`StopReason::ChangedReplies`].
    ///
    /// If this build is incompatible with a service version in the snapshot or log, the first
    /// output is [`Output::Stop`], before the node has voted or written anything.
    ///
    /// If the WAL is unreadable or the snapshot preceding it is missing, the node first fetches the
    /// lost data from other members ([`Self::damaged_at`]).
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Damaged`] if the stored data is invalid, or if some of it is lost
    /// and there is no other member.
    ///
    /// [`Work::Install`]: crate::applier::Work::Install
    pub fn restart(
        now: Instant,
        config: NodeConfig,
        classify: fn(u32, &[u8]) -> Class,
        stored: Stored,
        wal: &mut dyn Wal,
    ) -> Result<Self, StorageError> {
        let config = &Arc::new(config);
        let mut out = Outbox::new(config);
        let mut restoration = Restoration::new(now, config, stored.clone())?;
        restoration.read_wal(now, wal)?;

        let is_complete = restoration.needed().is_none();
        let (restored, state) = if is_complete {
            let (restored, _) = restoration.finish();
            if config.mode == Mode::Unreplicated {
                (restored, State::Unreplicated)
            } else {
                (restored, State::Running)
            }
        } else {
            // The node has to talk to the members to repair its log, but Raft must not run on a
            // partial one. It could vote for a candidate that is missing a committed entry.
            let interim = restoration.placeholder();
            let repair = Repair::new(config, restoration, &mut out)?;
            (interim, State::Repairing(Box::new(repair)))
        };

        Ok(Self {
            state,
            parts: Parts::new(now, config, classify, stored, restored, is_complete, out),
        })
    }

    /// Returns the next output, or [`Output::Timeout`] if there is nothing to do.
    pub fn poll_output(&mut self, now: Instant) -> Output {
        loop {
            // Before checking for a stop, because the Stop is an output too.
            if let Some(output) = self.parts.out.pop() {
                return output;
            }
            if self.is_stopped() {
                return Output::Timeout(Instant::FAR_FUTURE, "stopped");
            }

            let has_work = mem::take(&mut self.parts.has_work);
            if !has_work {
                let Deadline { at, reason } = self.next_deadline();
                return Output::Timeout(at, reason);
            }
            self.process_batch(now);
        }
    }

    /// Forces the next [`Self::poll_output`] to take the slow path.
    ///
    /// The simulator uses this to verify that the fast path loses no work. Only client probes,
    /// snapshots, checkpoints, compaction and the rejection of expired requests may be deferred
    /// until the next input or tick.
    pub fn leave_fast_path(&mut self) {
        self.parts.leave_fast_path();
    }

    /// Prepares for a slow-path input.
    ///
    /// Returns `false` if the node has stopped.
    fn begin_slow_path_input(&mut self, now: Instant) -> bool {
        self.parts.leave_fast_path();
        self.begin_input(now)
    }

    /// Prepares for an input that may stay on the fast path.
    ///
    /// Returns `false` if the node has stopped. On a steady node, the handler must flag any work
    /// that the input causes.
    fn begin_input(&mut self, now: Instant) -> bool {
        self.parts.now = now;
        self.parts.has_work |= self.parts.steady_deadline.is_none();
        !self.is_stopped()
    }

    fn process_batch(&mut self, now: Instant) {
        let parts = &mut self.parts;
        parts.now = now;

        let became_steady = match &mut self.state {
            State::Running => replication::process_batch(parts),
            State::Unreplicated => unreplicated::process_batch(parts),
            State::Repairing(repair) => {
                let is_complete = repairing::process_batch(parts, repair);
                if is_complete
                    && let State::Repairing(repair) = mem::replace(&mut self.state, State::Running)
                {
                    repairing::finish(parts, *repair);
                }
                false
            }
        };

        parts.intake.forwarders_mut().flush(&mut parts.out);
        if parts.local_reads.is_active() && !parts.out.is_stopped() {
            parts.advance_local_reads();
        }
        // The fast path can't change this deadline, so it is cached while the node is steady.
        if became_steady && !parts.has_work {
            self.parts.steady_deadline = Some(self.slow_path_deadline());
        }
    }

    fn next_deadline(&self) -> Deadline {
        let slow_path = self
            .parts
            .steady_deadline
            .unwrap_or_else(|| self.slow_path_deadline());
        let reassembly = self.parts.intake.server().next_timeout();
        let deadline = slow_path.or_earlier(reassembly, "expire incomplete requests");
        timeouts::fast_path_deadline(&self.parts, deadline)
    }

    #[inline(never)]
    fn slow_path_deadline(&self) -> Deadline {
        let deadline = match &self.state {
            State::Running => timeouts::slow_path_deadline(&self.parts),
            State::Unreplicated => unreplicated::next_timeout(&self.parts),
            State::Repairing(repair) => repairing::next_timeout(&self.parts, repair),
        };
        self.parts.with_local_read_deadline(deadline)
    }

    /// Handles expired timers. Call this when the last [`Output::Timeout`] elapses.
    pub fn handle_timeout(&mut self, now: Instant) {
        if !self.begin_slow_path_input(now) {
            return;
        }

        self.parts.intake.handle_timeout(now);

        match self.state {
            State::Running => timeouts::handle_timeout(&mut self.parts),
            State::Unreplicated => unreplicated::handle_timeout(&mut self.parts),
            State::Repairing(_) => repairing::handle_timeout(&mut self.parts),
        }
    }
}

impl Node {
    /// Handles a datagram from a client socket.
    ///
    /// `arrived` is when it reached the socket, and is used to measure queueing delay.
    pub fn handle_client_packet(
        &mut self,
        now: Instant,
        arrived: Instant,
        via: Via,
        from: Address,
        packet: &[u8],
    ) {
        if !self.begin_input(now) {
            return;
        }

        // After a pause of this process, the socket holds requests that the group may have executed
        // long ago. If we reported them in ForwardIds, the leader could order them again.
        if now >= arrived + STALE_REQUEST_AGE {
            self.parts.follower.mark_lagging(now);
        }
        self.parts.has_work = true;

        // A follower may leave multicast requests unread until an Append arrives (see
        // `can_bodies_wait`), so their delay doesn't indicate load.
        let indicates_load = via == Via::Unicast || self.parts.raft().other_leader().is_none();
        self.parts
            .load
            .record_socket_wait(now, now.since(arrived), indicates_load);

        let parts = &mut self.parts;
        let mut incoming = parts.intake.handle_packet(
            arrived.min(now),
            via,
            from,
            packet,
            &parts.bodies,
            context!(parts),
        );
        let is_new = match (&mut incoming, &self.state) {
            (Some(incoming), State::Running) => replication::handle_incoming(parts, incoming),
            (Some(incoming), State::Unreplicated) => {
                unreplicated::handle_incoming(parts, incoming);
                false
            }
            // A repairing node serves only admin requests, which the intake has already passed on.
            (Some(_), State::Repairing(_)) | (None, _) => false,
        };

        if let Some(misdirected) = parts.intake.flush(&mut parts.out) {
            parts.peers.report_misdirected(misdirected);
        }

        // The leader compares this count with the requests that it misses, to tell overload from
        // deafness. Unicast copies reach even a deaf leader, so they must not count.
        let is_sent_to_all_nodes = via == Via::Group || parts.config.unicast;
        if is_sent_to_all_nodes && (is_new || Intake::is_fragment_for_log(packet)) {
            parts.out.counters_mut().client_packets_for_all += 1;
            if let Some(leader) = &mut parts.leader {
                leader.record_client_packet();
            }
        }
    }

    /// Whether the driver may defer reading client requests until some other input arrives.
    ///
    /// A follower doesn't need a body until an Append refers to it. It can therefore wait if the
    /// leader sent entries within the last tick and no body is missing or partially received.
    pub fn can_bodies_wait(&self, now: Instant) -> bool {
        self.parts.follower.expects_append(now)
            && self.consensus().other_leader().is_some()
            && self.parts.bodies.missing_count() == 0
            && self.parts.intake.server().reassembler().held_messages() == 0
    }

    /// Handles a datagram from another node or the aggregator.
    ///
    /// It has waited in the socket since `arrived`, which a snapshot transfer must not mistake for
    /// a queue in the network.
    pub fn handle_peer_packet(
        &mut self,
        now: Instant,
        arrived: Instant,
        from: Address,
        packet: &[u8],
    ) {
        if !self.begin_input(now) {
            return;
        }

        let parts = &mut self.parts;
        parts.peer_packet_arrived_at = arrived;
        let received = parts
            .peers
            .receive(now, from, packet, &mut parts.replica, &mut parts.out);
        match (received, &mut self.state) {
            (Received::Member(from, term, message), State::Running) => {
                messages::handle(parts, from, term, message)
            }
            (Received::Aggregator(term, message), State::Running) => {
                messages::handle_aggregator(parts, term, message)
            }
            // Entries may have been waiting only for the leader to accept this process.
            (Received::PeerHelloAck, State::Running) => {
                parts
                    .follower
                    .commit_early(&mut parts.replica, &parts.peers, &mut parts.out);
                parts.leave_fast_path();
            }
            (Received::Member(from, _, message), State::Repairing(repair)) => {
                repairing::handle_message(parts, repair, from, message)
            }
            // In particular, no message may replace the state of an unreplicated node.
            (Received::Member(..) | Received::Aggregator(..), _) => {
                parts.out.counters_mut().peer_messages_ignored_unexpected += 1
            }
            // On a slow link, heartbeats queue behind the fragments of a large message, so each
            // fragment counts as a sign of life.
            (Received::Fragment, _) => {
                if let Some(member) = parts.peers.member_at(from) {
                    parts
                        .election
                        .record_packet(now, member, &mut parts.replica);
                }
            }
            (Received::RosterUpdate, _) => {
                parts.leave_fast_path();
                parts.process_raft_output();
            }
            // New messages are now ignored, and so must be those that we have saved for later.
            (Received::StaleStore, _) => {
                parts.follower.drop_pending();
                parts.election.drop_early_pre_votes();
                parts.leave_fast_path();
            }
            (Received::Nothing | Received::PeerHelloAck, _) => parts.leave_fast_path(),
            (Received::Own, _) => {}
        }
    }

    /// Handles an OS notification that the process of `member` with `boot_id` has exited.
    ///
    /// Pass in all datagrams received from that process first. The notification is only a hint: the
    /// node suspects the process until it hears from it again.
    pub fn handle_peer_exit(&mut self, now: Instant, member: MemberId, boot_id: u64) {
        if self.is_stopped() || matches!(self.state, State::Unreplicated) {
            return;
        }

        let parts = &mut self.parts;
        if !parts
            .peers
            .should_accept_exit(member, boot_id, &mut parts.out)
        {
            return;
        }

        if self.begin_slow_path_input(now) {
            elections::handle_exit(&mut self.parts, member);
        }
    }
}

impl Node {
    /// Starts a local read.
    ///
    /// The read completes with [`Output::LocalReadFailed`] or a
    /// [`LocalReply`](crate::applier::LocalReply) from the applier, whichever comes first. If the
    /// node stops, the driver must fail all pending reads.
    pub fn read_locally(&mut self, now: Instant, read: LocalRead) {
        if self.begin_input(now) {
            self.parts.read_locally(read);
        }
    }

    /// Frees the slots of abandoned local reads, which may still produce results.
    ///
    /// Each call scans all pending reads, so batch the ids where possible.
    pub fn cancel_local_reads(&mut self, ids: &BTreeSet<LocalReadId>) {
        self.parts.local_reads.cancel(ids);
    }

    /// Records that the applier has finished a local read.
    pub fn handle_local_read_finished(&mut self, now: Instant, id: LocalReadId) {
        if self.begin_input(now) {
            self.parts.local_reads.finish(id);
            self.parts.advance_local_reads();
        }
    }
}

impl Node {
    /// Starts an election immediately. Intended for tests and benchmarks.
    pub fn campaign(&mut self, now: Instant) {
        if self.active_repair().is_none() && self.begin_slow_path_input(now) {
            self.parts.step(Consensus::campaign);
        }
    }

    /// Gets the final state hash confirmed by a quorum and stores it, ahead of a shutdown.
    ///
    /// This lets the next replay verify even the most recent requests
    /// (docs/internals/protocol/divergence.md#replicas-that-differ).
    ///
    /// Returns `true` once the hash is stored, or if it can't be. Retry for a short while, draining
    /// the outputs after each call, and then call [`Self::resign`].
    pub fn store_last_hash(&mut self) -> bool {
        if !self.parts.config.durable || self.active_repair().is_some() {
            return true;
        }
        if !self.begin_slow_path_input(self.parts.now) {
            return true;
        }

        self.parts.replica.flush_hashes();
        self.parts
            .execution
            .confirm_before_stop(context!(self.parts))
    }

    /// Whether [`Self::store_last_hash`] is waiting for our own applier to hash the service's plain
    /// fields, which takes longer than a confirmation if they are large.
    pub fn is_hashing_fields(&self) -> bool {
        self.parts.execution.divergence().is_hashing_for_stop()
    }

    /// Prepares for shutdown, and returns whether a leadership transfer has started.
    ///
    /// A leader hands over to the follower with the longest log, so clients wait for a round trip
    /// instead of an election timeout. Keep driving the node until it has stepped down, for at most
    /// an election timeout. Drain the outputs in any case, since they may include notices to
    /// routers.
    pub fn resign(&mut self, now: Instant) -> bool {
        self.parts
            .intake
            .forwarders()
            .leave_routers(&mut self.parts.out);

        let Some(successor) = self.changes(now).successor() else {
            return false;
        };

        let node = self.me().node();
        tracing::info!(%node, to = %successor.node(), "stopping; transferring leadership");
        self.apply_change(Change::Transfer(successor)).is_ok()
    }
}

impl Node {
    /// Records that all batches up to `number` are persisted. See [`crate::storage`].
    pub fn handle_persisted(&mut self, now: Instant, number: u64) {
        if self.begin_input(now) {
            self.parts.has_work = true;
            replication::handle_persisted(&mut self.parts, number);
        }
    }

    /// Stops the node after a failed write, because it could otherwise forget a vote or an
    /// acknowledged entry.
    pub fn handle_storage_error(&mut self, error: StorageError) {
        if !self.parts.out.is_stopped() {
            self.parts.out.stop(error.into());
        }
    }

    /// Records that the applier has executed and answered all entries up to `index`.
    pub fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        self.handle_applied_at(now, now, index);
    }

    /// Like [`Self::handle_applied`], but for progress made at `applied_at` and [reported
    /// later](Self::awaits_applied).
    pub fn handle_applied_at(&mut self, now: Instant, applied_at: Instant, index: LogIndex) {
        if index <= self.applied() || !self.begin_input(now) {
            return;
        }

        self.parts.load.record_applied(applied_at, index);
        match self.state {
            State::Running => replication::handle_applied(&mut self.parts, applied_at, index),
            State::Unreplicated | State::Repairing(_) => {
                _ = self.parts.execution.handle_applied(applied_at, index)
            }
        }
    }

    /// Handles the result of
    /// [`Applier::take_executed_reads`](crate::applier::Applier::take_executed_reads), whose
    /// replies were sent at `sent_at`.
    ///
    /// The call may be deferred until the next input unless the result [is
    /// urgent](ExecutedReads::is_urgent).
    pub fn handle_executed_reads(
        &mut self,
        now: Instant,
        sent_at: Instant,
        executed: ExecutedReads,
    ) {
        if self.begin_input(now) {
            direct_reads::handle_executed(&mut self.parts, sent_at, executed);
        }
    }

    /// Where the node looks for the reads that its service is executing. Pass this to
    /// [`Applier::with_running_reads`](crate::applier::Applier::with_running_reads).
    pub fn running_reads(&self) -> &RunningReads {
        self.parts.retried_reads.running()
    }

    /// Tells the node that a read has been running for longer than `limit`, and returns whether to
    /// give up on it now by restarting. Otherwise, call this again at least twice a second.
    ///
    /// The node stays while a client waits for a long read, and lets the members restart in turn.
    pub fn handle_overdue_read(&mut self, now: Instant, limit: Duration) -> bool {
        let parts = &mut self.parts;
        // A client that has waited all along began to ask a few milliseconds after the start.
        !parts.retried_reads.is_any_awaited(now, limit / 2)
            && parts
                .stuck_reads
                .request_restart(now, limit, parts.replica.raft())
    }

    /// Drops clients' reads of `method` for a while, because they have been killing this node.
    pub fn quarantine_reads(&mut self, now: Instant, method: &str) {
        let running = self.parts.retried_reads.running();
        self.parts.stuck_reads.quarantine(now, method, running);
    }

    /// Whether the node is waiting for the applier to make progress.
    ///
    /// If not, an applier thread can skip waking the driver, which then reports the progress before
    /// the next input. It must still wake it for a new state hash, a service panic or an
    /// [urgent](ApplyReport::is_urgent_after) report.
    pub fn awaits_applied(&self) -> bool {
        self.parts.steady_deadline.is_none()
            || (matches!(self.state, State::Running) && replication::awaits_applied(&self.parts))
    }

    /// Handles the result of [`Applier::apply_report`](crate::applier::Applier::apply_report),
    /// which accompanies the applied index.
    pub fn handle_apply_report(&mut self, report: ApplyReport) {
        let parts = &mut self.parts;
        parts
            .snapshots
            .handle_table_growth(report.table_growth, report.table_usage);
        parts.execution.backlog_mut().set_cold(report.is_cold);
        parts.intake.quota_mut().set_used(report.table_usage);

        let previous = parts.time.set_apply_report(report);
        if report.is_urgent_after(&previous)
            || (report != previous && parts.steady_deadline.is_none())
        {
            parts.leave_fast_path();
        }
    }

    /// Records that the service has panicked on an entry (`Some`) or has since resumed (`None`).
    ///
    /// A halted node keeps voting and storing entries. The service panics on every replica, so if
    /// the nodes stopped, no leader could commit the decision to skip the entry
    /// (docs/internals/protocol/panics.md#halting).
    #[inline]
    pub fn handle_halted(&mut self, halt: Option<Halt>) {
        if halt != self.parts.execution.halt() && !self.parts.out.is_stopped() {
            self.change_halt(halt);
        }
    }

    #[cold]
    fn change_halt(&mut self, halt: Option<Halt>) {
        let parts = &mut self.parts;
        handlers::verdicts::throttle_culprit(parts);
        parts.execution.handle_halted(halt, &mut parts.out);
        parts.leave_fast_path();
        if halt.is_some() {
            handlers::verdicts::report(parts);
        }
    }

    /// Handles a result of [`Applier::take_digest`](crate::applier::Applier::take_digest).
    pub fn handle_digest(&mut self, now: Instant, digest: StateDigest) {
        if self.begin_slow_path_input(now) {
            stored_state::handle_digest(&mut self.parts, digest);
        }
    }

    /// Handles the completion of an [`Output::SnapshotStore`], [`Work::Snapshot`] or
    /// [`Work::Install`].
    ///
    /// [`Work::Snapshot`]: crate::applier::Work::Snapshot
    /// [`Work::Install`]: crate::applier::Work::Install
    pub fn handle_snapshot_store(&mut self, now: Instant, event: SnapshotStoreEvent) {
        if !self.begin_slow_path_input(now) {
            return;
        }

        match &mut self.state {
            State::Repairing(repair) => {
                repairing::handle_snapshot_store(&mut self.parts, repair, event)
            }
            State::Running | State::Unreplicated => {
                stored_state::handle_event(&mut self.parts, event)
            }
        }
    }
}

/// Operator commands, which fail with a [`CommandError`] if this node can't execute them now.
impl Node {
    /// Serves an admin request.
    ///
    /// Returns the query if only the driver can answer it, which it does with
    /// [`Node::answer_admin`].
    pub fn serve_admin(&mut self, now: Instant, request: &AdminRequest) -> Option<Query> {
        if let Some(key) = request.key {
            self.parts.replica.note_key(key.number);
        }

        let reply = match Intake::decode_admin(request, context!(self.parts)) {
            Ok(AdminMessage::Query(Query::Status)) => return Some(Query::Status),
            Ok(AdminMessage::Query(Query::Members)) => self.members_report().encode(),
            Ok(AdminMessage::Query(Query::Service)) => self.report().service().encode(),
            Ok(AdminMessage::Query(Query::Snapshots)) => {
                let snapshots = self.snapshots().collect();
                SnapshotsReport { snapshots }.encode()
            }
            // With an incomplete log, we could miss that the operator's key was revoked.
            Ok(AdminMessage::Command(
                AdminCommand::Chunk(_) | AdminCommand::Entries(_) | AdminCommand::Data(_),
                _,
            )) if self.active_repair().is_some() => {
                let text = "this node is repairing its data; choose another one";
                AdminReply::refused(RefusalReason::Busy, text).encode()
            }
            Ok(AdminMessage::Command(AdminCommand::Chunk(Chunk { id, number }), _)) => {
                let Parts { snapshots, out, .. } = &mut self.parts;
                snapshots.read_for_operator(now, request, id, number, out);
                return None;
            }
            Ok(AdminMessage::Command(AdminCommand::Entries(query), _)) => {
                commands::read_entries(&mut self.parts, query)
            }
            Ok(AdminMessage::Command(AdminCommand::Data(query), _)) => {
                let epoch = self.committed_membership().epoch;
                self.parts.out.inspect(request, epoch, query);
                return None;
            }
            Ok(AdminMessage::Command(AdminCommand::KeyUse(key), _)) => {
                let is_used = self.parts.replica.raft().log().used_keys().contains(key);
                KeyReport { is_used }.encode()
            }
            Ok(AdminMessage::Command(command, precondition)) => {
                let result = self
                    .changes(now)
                    .plan_command(&command, precondition)
                    .and_then(|change| self.apply_change(change));
                let reply = self.changes(now).build_reply(result);
                let node = self.me().node();
                let from = request.from;
                match &reply {
                    // The operator sees a refusal, and may repeat the command many times.
                    AdminReply::Refused(refusal) => {
                        let why = &refusal.text;
                        tracing::debug!(%node, %from, ?command, why, "refused an admin command");
                    }
                    AdminReply::Accepted { .. } => {
                        tracing::info!(%node, %from, ?command, ?reply, "accepted an admin command")
                    }
                }
                reply.encode()
            }
            Err(refusal) => refusal.encode(),
        };

        self.answer_admin(request, &reply);
        None
    }

    /// Replies to a query that [`Node::serve_admin`] left to the driver.
    pub fn answer_admin(&mut self, request: &AdminRequest, report: &[u8]) {
        let epoch = self.committed_membership().epoch;
        self.parts.out.respond_to_admin(request, epoch, report);
    }

    /// Adds a node to the group as a learner.
    ///
    /// Call this repeatedly until the change is committed and it returns the new member's id. An
    /// earlier incarnation of the node is removed first, provided the leader no longer hears from
    /// it (docs/internals/protocol/restart.md).
    pub fn admit(
        &mut self,
        now: Instant,
        applicant: &Applicant,
    ) -> Result<Option<MemberId>, CommandError> {
        let change = self.changes(now).admit(applicant)?;
        self.apply_change(change)
    }

    /// Removes a node from the group.
    ///
    /// Instead of removing itself, a leader transfers leadership and returns
    /// [`CommandError::NotNow`]. Repeat the command on the new leader.
    pub fn remove(&mut self, now: Instant, node: NodeId) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.remove(node))
    }

    /// Makes this node the sole member of a new cluster after a majority was lost for good.
    ///
    /// The whole local log becomes committed, and acknowledged requests that never reached it are
    /// lost. The former members are ignored if they return. See docs/internals/protocol/restart.md.
    ///
    /// # Errors
    ///
    /// Returns [`CommandError::NotLost`] if the group has a known leader.
    pub fn recover(&mut self, now: Instant) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.recover())
    }

    /// Transfers leadership to the voter `to`, or by default to the one with the longest log.
    pub fn request_transfer(
        &mut self,
        now: Instant,
        to: Option<NodeId>,
    ) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.transfer_leadership(to))
    }

    /// Changes a cluster-wide setting.
    pub fn change_setting(
        &mut self,
        now: Instant,
        name: &str,
        value: u64,
    ) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.change_setting(name, value))
    }

    /// Revokes a client key in every epoch that a member accepts.
    pub fn revoke_key(&mut self, now: Instant, key: u64) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.revoke_key(key))
    }

    /// Sets the cluster's quota in bytes. `None` restores the default.
    pub fn set_quota(&mut self, now: Instant, bytes: Option<u64>) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.set_quota(bytes))
    }

    /// Pins the active service version, even once all members run a newer build.
    pub fn hold_upgrade(&mut self, now: Instant) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.hold_upgrade())
    }

    /// Undoes [`Self::hold_upgrade`].
    ///
    /// If `without` lists unresponsive nodes, a pending upgrade proceeds without waiting for them.
    ///
    /// # Errors
    ///
    /// Returns [`CommandError::CannotRelease`] if the version can't change even without these
    /// nodes, or if one of them responds while an upgrade is pending.
    pub fn release_upgrade(
        &mut self,
        now: Instant,
        without: &[NodeId],
    ) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.release_upgrade(without))
    }

    /// Makes all nodes skip an operation that panics the service.
    ///
    /// `position` selects the operation if the entry at `index` is a bundle, and is 0 otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`CommandError::CannotSkip`] if there is no such request or a member may have
    /// executed it.
    pub fn skip_entry(
        &mut self,
        now: Instant,
        index: LogIndex,
        position: u8,
    ) -> Result<(), CommandError> {
        self.decide_and_apply(now, |changes| changes.skip_operation(index, position))
    }

    /// Confirms that the members' wall clocks are correct after a jump.
    pub fn accept_time(&mut self, now: Instant) {
        _ = self.decide_and_apply(now, |_| Ok(Change::AcceptTime));
    }

    /// Resolves a [dispute](StatusReport::disputed_at) between replicas in favor of the leader.
    ///
    /// This also allows a snapshot to replace a diverged state that this node was preserving. It is
    /// a no-op otherwise.
    pub fn accept_state_of_leader(&mut self) {
        self.parts.execution.defer_to_leader();
    }

    /// Requests a snapshot.
    ///
    /// Returns `false` if there is nothing new to save, or if the node is unreplicated or
    /// repairing.
    pub fn take_snapshot(&mut self) -> bool {
        matches!(self.state, State::Running)
            && commands::request_snapshot(&mut self.parts, LogIndex::MAX)
    }

    /// Describes the data that was unreadable at startup and hasn't been repaired yet.
    pub fn lost_data(&self) -> Option<String> {
        self.active_repair().and_then(Repair::lost_data)
    }

    fn changes(&mut self, now: Instant) -> ChangePlanner<'_> {
        // Even a rejected command may have requested a WAL read.
        self.parts.now = now;
        self.parts.has_work = true;
        self.parts.changes()
    }

    fn decide_and_apply(
        &mut self,
        now: Instant,
        decide: impl FnOnce(ChangePlanner<'_>) -> Result<Change, CommandError>,
    ) -> Result<(), CommandError> {
        let change = decide(self.changes(now))?;
        self.apply_change(change)?;
        Ok(())
    }

    fn apply_change(&mut self, change: Change) -> Result<Option<MemberId>, CommandError> {
        match (&mut self.state, change) {
            (State::Repairing(repair), change) => {
                repairing::apply_change(&mut self.parts, repair, &change)?
            }
            (State::Unreplicated, Change::AcceptTime) => unreplicated::accept_time(&mut self.parts),
            (_, change) => return commands::apply_change(&mut self.parts, change),
        }
        Ok(None)
    }
}

impl Node {
    /// Reports the wall clock time. Call this at least once per second.
    ///
    /// `uptime` must come from a monotonic clock that keeps running during suspend. The node
    /// ignores large jumps of `time` relative to it
    /// (docs/internals/protocol/clusters.md#time-of-day).
    pub fn set_time_of_day(&mut self, now: Instant, uptime: Duration, time: UnixTime) {
        let parts = &mut self.parts;
        let leader = parts.leader.as_ref();
        parts
            .time
            .set_time_of_day(now, uptime, time, leader, &mut parts.out);
    }

    /// Reports the disk space of a durable node. Call this about ten times per second.
    ///
    /// The working space of checkpoints and merges counts as available. Space is assumed to be
    /// unlimited until the first call, and the node stops with [`StorageError::Full`] if it falls
    /// below the floor (docs/internals/protocol/snapshots.md#disk-space).
    pub fn handle_disk_space(&mut self, space: DiskSpace) {
        self.parts.intake.quota_mut().set_disk(space);
        if !self.is_stopped() {
            self.parts
                .snapshots
                .handle_disk_space(self.parts.now, space, &mut self.parts.out);
        }
    }

    /// Returns how many more bytes of disk space are needed to receive a required snapshot.
    pub fn snapshot_space_shortfall(&self) -> u64 {
        self.parts
            .transfer
            .space_shortfall(self.parts.snapshots.disk())
    }

    /// Sets the configured or resolved addresses of `node`.
    ///
    /// Call this for each configured node at startup, and whenever an address changes. For this
    /// node, the group adopts the first address. For other nodes, the addresses are hints to try
    /// when the node is unresponsive.
    pub fn handle_address(&mut self, node: NodeId, addresses: &[Addresses]) {
        self.parts.peers.handle_address(node, addresses);
    }

    /// Sets the host name to record for this node in the membership.
    ///
    /// The driver should also resolve the other members' [names](crate::Membership::names) and pass
    /// the results to [`Self::handle_address`].
    pub fn set_host_name(&mut self, name: Option<HostName>) {
        self.parts.peers.set_host_name(name);
    }

    /// Sets the resolved addresses of the aggregator, and of gateways and routers (`forwarders`).
    pub fn handle_role_addresses(&mut self, aggregator: Option<Address>, forwarders: Vec<Address>) {
        self.parts.out.set_aggregator(aggregator);
        self.parts
            .intake
            .set_forwarders(forwarders, &mut self.parts.out);
        self.parts.leave_fast_path();
    }

    /// Sets the largest UDP payload this machine can send to all members without fragmentation.
    ///
    /// `seal_len` is the per-packet overhead of sealing, in bytes. The first call starts path MTU
    /// discovery.
    pub fn set_packet_limit(&mut self, limit: usize, seal_len: usize) {
        self.parts
            .peers
            .set_packet_limit(limit, seal_len, &mut self.parts.out);
    }

    /// Sends a round of path MTU probes if one is due, and returns whether it was.
    ///
    /// Call this after a timeout, once all other outputs are sent. Otherwise the kernel could
    /// coalesce a probe with a smaller datagram that follows it. Virtual devices forward such
    /// buffers regardless of their MTU, so the probe would prove nothing.
    pub fn probe_paths(&mut self, now: Instant) -> bool {
        !self.parts.out.is_stopped() && self.parts.peers.probe_paths(now, &mut self.parts.out)
    }
}

impl Node {
    /// Returns this node's member id.
    pub fn me(&self) -> MemberId {
        self.parts.config.me
    }

    /// Returns the Raft state.
    pub fn consensus(&self) -> &Consensus {
        self.parts.raft()
    }

    /// Returns the Raft role. An unreplicated node is always the leader.
    pub fn role(&self) -> Role {
        if matches!(self.state, State::Unreplicated) {
            Role::Leader
        } else {
            self.consensus().role()
        }
    }

    /// Returns the cluster id, which may still be incomplete.
    pub fn cluster(&self) -> ClusterId {
        self.parts.peers.cluster()
    }

    /// Returns the latest membership in the log, committed or not.
    pub fn membership(&self) -> &Membership {
        self.consensus().membership()
    }

    /// Returns the latest committed membership in the log.
    pub fn committed_membership(&self) -> &Membership {
        self.consensus().committed_membership()
    }

    /// Returns the latest membership known to be committed, which may be ahead of the log.
    pub fn learned_membership(&self) -> &Membership {
        self.parts.peers.shareable_membership(self.consensus())
    }

    /// Returns the service version in the latest settings entry, or 0 if there is none.
    pub fn service_version(&self) -> u32 {
        self.consensus().settings().service_version()
    }

    /// Whether this node has heard from `member`, and so rejects any process that claims its id
    /// with a different boot id.
    pub fn has_heard_from(&self, member: MemberId) -> bool {
        self.parts.peers.boot_id(member).is_some()
    }

    /// Whether contact with a member is lost, in which case the driver should resolve host names
    /// more often.
    ///
    /// This is the case if no leader is known, a member was never heard from, or this node leads
    /// and a follower is silent.
    pub fn has_unreachable_member(&self, now: Instant) -> bool {
        self.report().has_unreachable_member(now)
    }

    /// Whether the node has stopped.
    pub fn is_stopped(&self) -> bool {
        self.parts.out.is_stopped()
    }

    /// Returns evidence that this node's data directory was rolled back, if any.
    ///
    /// The driver must persist it and pass it back as
    /// [`NodeConfig::stale_store`](crate::NodeConfig::stale_store) after a restart.
    pub fn stale_store(&self) -> Option<StaleStore> {
        self.parts
            .peers
            .stale_store_on_disk(self.parts.replica.persisted_batch())
    }

    /// Returns the index of the entry under repair, or `None` if the log is complete.
    ///
    /// During a repair the node neither votes nor executes, and [`Self::consensus`] has an empty
    /// log.
    pub fn damaged_at(&self) -> Option<LogIndex> {
        self.active_repair().map(Repair::needed_index)
    }

    /// Returns the requests that have no log entry yet.
    pub fn unordered(&self) -> &UnorderedSet {
        self.parts.bodies.unordered()
    }

    /// Returns the number of requests queued for ordering, or 0 if this node isn't the leader.
    ///
    /// The count may include requests whose bodies have since been dropped.
    pub fn pending_requests(&self) -> usize {
        self.parts
            .leader
            .as_ref()
            .map_or(0, Leader::pending_requests)
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.parts.execution.applied()
    }

    /// Returns the index from which the replicas differ, if no state has had a majority for a
    /// while.
    pub fn disputed_at(&self) -> Option<LogIndex> {
        self.parts.execution.divergence().disputed_at()
    }

    /// Returns the index at which this replica diverged from a quorum, until it is repaired.
    pub fn diverged_at(&self) -> Option<LogIndex> {
        self.parts.execution.divergence().diverged_at()
    }

    /// Returns the stored snapshots in index order, except any that may hold a diverged state.
    pub fn snapshots(&self) -> impl Iterator<Item = SnapshotInfo> {
        self.parts
            .execution
            .trusted_snapshots(self.parts.snapshots.fetchable())
    }

    /// Whether the node is on the fast path, which implies that its role, the membership and the
    /// members' addresses are unchanged.
    pub fn is_steady(&self) -> bool {
        self.parts.steady_deadline.is_some()
    }

    /// Returns the load signal to [stamp](r2p2::wire::stamp) on replies: the geometric mean of
    /// recent socket delays, encoded in 6 bits.
    pub fn load(&self) -> Mark {
        self.parts.load.reported_load()
    }

    /// Returns the counters accumulated since startup.
    pub fn counters(&self) -> &Counters {
        self.parts.out.counters()
    }

    /// Builds a status report. The driver fills in durability, service, state hash and its own
    /// counters.
    pub fn status(&self, now: Instant) -> StatusReport {
        self.report().status(now)
    }

    /// Builds a report of the latest committed membership.
    pub fn members_report(&self) -> MembersReport {
        self.report().members()
    }

    /// Returns when this node's readiness expires unless it makes further progress.
    ///
    /// A node is ready if it is healthy, knows a leader and has recently caught up with the commit
    /// index, or if it is unreplicated. Returns `None` if it isn't ready.
    pub fn ready_until(&self) -> Option<Instant> {
        self.report().ready_until()
    }

    /// Returns why this node isn't ready, not counting execution lag.
    pub fn not_ready(&self) -> Option<NotReady> {
        self.report().not_ready()
    }

    fn report(&self) -> Report<'_> {
        self.parts.report(self.active_repair())
    }

    fn active_repair(&self) -> Option<&Repair> {
        match &self.state {
            State::Repairing(repair) => Some(repair),
            State::Running | State::Unreplicated => None,
        }
    }

    /// Returns the length and limit of each queue. This is cheap.
    ///
    /// Three queues are omitted because they may legitimately exceed their limits. The log retains
    /// all unapplied entries, while the unordered set and the leader's ordering queue always accept
    /// requests that an entry needs or whose entry was truncated.
    pub fn queues(&self) -> impl Iterator<Item = Queue> {
        self.parts.queues()
    }

    /// Checks the node's invariants for the simulator, in time linear in the queue lengths, and
    /// describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        self.parts.out.check()?;
        if self.is_stopped() {
            return Ok(());
        }

        if let Some(repair) = self.active_repair() {
            repair.check()?;
        }
        self.parts.check()
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("me", &self.me())
            .field("consensus", self.consensus())
            .field("applied", &self.applied())
            .finish_non_exhaustive()
    }
}
