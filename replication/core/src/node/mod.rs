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
//!   first. Otherwise the node would take a body for lost although it has arrived
//!   (docs/internals/protocol/normal-case.md#acknowledgement).
//! - The driver states when each datagram of a client has arrived in its socket, and
//!   [stamps](r2p2::wire::stamp) the applier's replies when they leave.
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
//!   another thread. Entries are reported to [`Node::handle_applied`] and
//!   [`Node::handle_apply_report`] after their replies have been sent, at once if the node
//!   [awaits](Node::awaits_applied) them. Direct reads are reported to
//!   [`Node::handle_executed_reads`], hashes of the state to [`Node::handle_digest`], and snapshots
//!   to [`Node::handle_snapshot_store`].
//! - [`Output::SnapshotStore`] is work for a [`SnapshotStore`](crate::snapshot::SnapshotStore) or
//!   for the [`Journal`], which may be slow and must not block the network. It is reported to
//!   [`Node::handle_snapshot_store`].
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
//! A `Node` is in one of three states: unreplicated, repairing or running. It matches that once for
//! each input, and calls a handler, which has the control flow between the parts. **The path of a
//! write is in `handlers/replication.rs`.**
//!
//! Each part owns its state, borrows a `Context` and the parts that it needs as arguments, and
//! returns what has to happen next. No part knows a handler. The parts are grouped by subject, and
//! a group imports only groups above it in this table.
//!
//! | Group | Has |
//! |---|---|
//! | `output`, `context` | the outbox, and the types of outputs, counters and reports; the `Context` |
//! | `requests` | intake, bodies, direct and local reads, the progress of execution, load |
//! | `replica` | Raft, its log, and their persistence |
//! | `snapshots` | saving, serving and receiving snapshots; disk space |
//! | `peers` | which processes may speak, their addresses, the id of the cluster |
//! | `recovery` | restoring the log at the start; finding and repairing damage |
//! | `roles` | elections, the leader, timekeeping, the follower |
//! | `admin` | decisions on membership and settings, and reports; both only read the parts |
//! | `parts`, `handlers` | the struct with all parts; the control flow between them |
//!
//! A node is *steady* while no change is under way. An input of an operation then causes only the
//! work of that operation, and the earliest of the other timers is kept. Every other input, and
//! each tick, makes the node ask all its parts.
//!
//! Only a handler lets Raft take a step, whose results are carried out at once (`Parts::step`).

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
use std::sync::Arc;
use std::time::Duration;

use r2p2::server::Via;
use r2p2::wire::Mark;
use r2p2::{Address, Instant};

use self::admin::changes::{Change, Changes};
use self::admin::report::Report;
use self::context::context;
use self::handlers::{
    commands, direct_reads, elections, messages, repairing, replication, snapshot_store, timeouts,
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
    AdminCommand, AdminMessage, AdminReply, Applicant, Chunk, MembersReport, Query, RefusalReason,
    SnapshotsReport,
};
use crate::applier::digests::StateDigest;
use crate::applier::{ApplyReport, ExecutedReads, Halt, LocalReadId};
use crate::config::{Mode, NodeConfig, StaleStore};
use crate::consensus::{Consensus, Role};
use crate::id::{ClusterId, LogIndex, MemberId, NodeId};
use crate::membership::{Addresses, HostName, Membership};
use crate::requests::unordered::UnorderedSet;
use crate::service::{Class, UnixTime};
use crate::snapshot::{SnapshotInfo, SnapshotStoreEvent};
use crate::storage::{DiskSpace, Journal, MemoryJournal, StorageError, Stored};

pub use hovercraft_multicast::CounterValue;
pub use output::histogram::Histogram;
pub use output::status::{
    Damage, Difference, ElectionStatus, LAG_MAX, MissingRoom, NotReady, PeerStatus, Queue,
    QuotaStatus, STALL_MAX, StatusReport, Waits,
};
pub use output::{
    AdminRequest, ChangedReplies, CommandError, Counters, Destination, Output, StopReason,
};
pub use requests::local_reads::{LOCAL_READS_MAX, LocalRead};
pub use roles::clocks::CLOCK_JUMP_MAX;
pub use snapshots::{
    Meta as SnapshotMeta, cluster_of_snapshot, for_new_group, service_of_snapshot,
};

/// A client request counts as stale once it has waited this long in the socket's receive queue.
/// Such a request may have been appended to the log and executed long before this node reads it.
const STALE_AFTER: Duration = Duration::from_millis(20);

/// One member of a group. The [module](self) describes how to drive it.
pub struct Node {
    state: State,
    parts: Parts,
}

/// The node's operating state: unreplicated, repairing its storage, or running normally. It decides
/// which handlers get the node's inputs.
enum State {
    /// The node runs as a single server, without replication and without a log. It never leaves
    /// this state.
    Unreplicated,
    /// The node found its storage damaged when it started. It changes to `Running` when its log is
    /// complete again.
    Repairing(Box<Repair>),
    Running,
}

/// Construction, and the cycle of inputs and outputs.
impl Node {
    /// Creates a node with an empty log that has not heard any other node. `classify` is the
    /// [classifier](crate::service::Machine::classifier) of the service.
    pub fn new(now: Instant, config: NodeConfig, classify: fn(u32, &[u8]) -> Class) -> Self {
        Self::restart(
            now,
            config,
            classify,
            Stored::default(),
            &mut MemoryJournal::default(),
        )
        .expect("an empty store is valid")
    }

    /// Creates a node that continues from its storage, whose records it reads from `journal`.
    ///
    /// The applier must begin with an empty service. If there is a snapshot, the applier first
    /// installs it ([`Work::Install`]). Then it replays the log. Entries up to the last stored
    /// state hash are replayed at once, later ones when the node learns that they are committed.
    /// The node answers no client until the replay has reproduced the stored hashes. If a hash
    /// differs, it stops with [`StopReason::ChangedReplies`].
    ///
    /// If the program is incompatible with a service version in the snapshot or in the log, the
    /// first output is [`Output::Stop`]. The node has then neither voted nor stored anything.
    ///
    /// If the journal cannot be read, or the snapshot before it is missing, the node first fetches
    /// the lost part from other members ([`Self::damaged_at`]).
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
        let is_complete = restoration.needed().is_none();
        let (restored, state) = match config.mode {
            _ if !is_complete => (
                restoration.interim(),
                State::Repairing(Box::new(Repair::new(config, restoration, &mut out)?)),
            ),
            Mode::Unreplicated => (restoration.finish().0, State::Unreplicated),
            _ => (restoration.finish().0, State::Running),
        };
        Ok(Self {
            state,
            parts: Parts::new(now, config, classify, stored, restored, is_complete, out),
        })
    }

    /// The next output for the driver; [`Output::Timeout`] if there is nothing to do at present.
    pub fn poll_output(&mut self, now: Instant) -> Output {
        loop {
            if let Some(output) = self.parts.out.pop() {
                return output;
            }
            if self.is_stopped() {
                return Output::Timeout(Instant::FAR_FUTURE, "stopped");
            }
            if !std::mem::take(&mut self.parts.is_unsettled) {
                let Deadline(at, why) = self.deadline();
                return Output::Timeout(at, why);
            }
            self.settle(now);
        }
    }

    /// Makes the next [`Self::poll_output`] check every component of the node for pending work and
    /// timers. Normally it skips the components that the latest inputs cannot have affected.
    ///
    /// Only the simulator needs this, to verify that the skipping loses no work. The only work that
    /// may be delayed until the next input or tick is client probes, snapshots, checkpoints,
    /// compaction, and refusing requests that are too old.
    pub fn unsettle(&mut self) {
        self.parts.unsettle();
    }

    /// Prepares for an input other than an ordinary client operation, and returns whether the node
    /// accepts it. The result is false if the node has stopped. Such an input may cause work
    /// anywhere, so the node will check all its components instead of taking its fast path.
    fn takes_input(&mut self, now: Instant) -> bool {
        self.parts.unsettle();
        self.takes_routine_input(now)
    }

    /// Advances the node's clock to `now` before the node handles an input that may be part of an
    /// ordinary client operation. Returns `false` if the node has stopped.
    ///
    /// Unless the node is in a steady state, this also schedules the checks for rare work, such as
    /// membership changes. In a steady state, the code that handles the input decides whether those
    /// checks are needed.
    fn takes_routine_input(&mut self, now: Instant) -> bool {
        self.parts.now = now;
        self.parts.is_unsettled |= self.parts.steady.is_none();
        !self.is_stopped()
    }

    /// Acts on all inputs since the last call, as one batch.
    fn settle(&mut self, now: Instant) {
        let parts = &mut self.parts;
        parts.now = now;
        let has_become_steady = match &mut self.state {
            State::Running => replication::settle(parts),
            State::Unreplicated => unreplicated::settle(parts),
            State::Repairing(repair) => {
                if repairing::settle(parts, repair)
                    && let State::Repairing(repair) =
                        std::mem::replace(&mut self.state, State::Running)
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
        if has_become_steady && !parts.is_unsettled {
            self.parts.steady = Some(self.rare_deadline());
        }
    }

    /// Returns the earliest timer among all components of the node.
    fn deadline(&self) -> Deadline {
        let rare = self.parts.steady.unwrap_or_else(|| self.rare_deadline());
        let deadline = rare.or(
            self.parts.intake.server().next_timeout(),
            "forget incomplete requests",
        );
        timeouts::next_of_operations(&self.parts, deadline)
    }

    /// Returns the earliest deadline among the timers that do not depend on ordinary client
    /// operations, such as Raft's periodic tick.
    #[inline(never)]
    fn rare_deadline(&self) -> Deadline {
        self.parts.with_local_reads(match &self.state {
            State::Running => timeouts::next_rare(&self.parts),
            State::Unreplicated => unreplicated::next_timeout(&self.parts),
            State::Repairing(repair) => repairing::next_timeout(&self.parts, repair),
        })
    }

    /// Handles all timers that are due. The driver calls this when the time of the last
    /// [`Output::Timeout`] has come.
    pub fn handle_timeout(&mut self, now: Instant) {
        if !self.takes_input(now) {
            return;
        }
        self.parts.intake.handle_timeout(now);
        match self.state {
            State::Running => timeouts::handle(&mut self.parts),
            State::Unreplicated => unreplicated::handle_timeout(&mut self.parts),
            State::Repairing(_) => repairing::handle_timeout(&mut self.parts),
        }
    }
}

/// Handling of received datagrams and of news about other processes.
impl Node {
    /// Handles a datagram from a socket to which clients send requests. `arrived` is the time at
    /// which the datagram reached the socket; the node measures the socket's queueing delay from
    /// it. `via` says whether the datagram came by unicast or to the group's address.
    pub fn handle_client_packet(
        &mut self,
        now: Instant,
        arrived: Instant,
        via: Via,
        from: Address,
        packet: &[u8],
    ) {
        if !self.takes_routine_input(now) {
            return;
        }
        if now >= arrived + STALE_AFTER {
            self.parts.follower.note_behind(now);
        }
        self.parts.is_unsettled = true;
        // A follower may leave multicast requests in the socket until an Append arrives
        // (`can_bodies_wait`), so their wait is no sign of load.
        let is_load = via == Via::Unicast || self.parts.raft().other_leader().is_none();
        self.parts
            .load
            .note_socket_wait(now, now.since(arrived), is_load);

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
            // A repairing node serves only operators, whose requests the intake has passed on.
            (Some(_), State::Repairing(_)) | (None, _) => false,
        };
        if let Some(misdirected) = parts.intake.flush(&mut parts.out) {
            parts.peers.report_misdirected(misdirected);
        }

        let is_for_all = via == Via::Group || parts.config.unicast;
        if is_for_all && (is_new || Intake::is_part_for_log(packet)) {
            parts.out.counters_mut().client_packets_for_all += 1;
        }
    }

    /// Whether the I/O loop may postpone reading client requests from their socket until some other
    /// input arrives.
    ///
    /// A follower needs a request's body only when the leader's Append refers to it, so it can wait
    /// if it expects an Append soon. This holds if the leader has sent entries within the last Raft
    /// tick, and no request body is missing or partly received.
    pub fn can_bodies_wait(&self, now: Instant) -> bool {
        self.parts.follower.expects_append(now)
            && self.consensus().other_leader().is_some()
            && self.parts.bodies.missing() == 0
            && self.parts.intake.server().reassembler().held_messages() == 0
    }

    /// Handles a datagram received on the socket for cluster-internal messages. These come from
    /// other nodes, and from the aggregator that merges the followers' acknowledgements.
    pub fn handle_peer_packet(&mut self, now: Instant, from: Address, packet: &[u8]) {
        if !self.takes_routine_input(now) {
            return;
        }
        let parts = &mut self.parts;
        match (
            parts
                .peers
                .receive(now, from, packet, &mut parts.replica, &mut parts.out),
            &mut self.state,
        ) {
            (Received::Member(from, term, message), State::Running) => {
                messages::handle(parts, from, term, message)
            }
            (Received::Aggregator(term, message), State::Running) => {
                messages::handle_aggregator(parts, term, message)
            }
            (Received::PeerHelloAck, State::Running) => {
                parts
                    .follower
                    .commit_early(&mut parts.replica, &parts.peers, &mut parts.out);
                parts.unsettle();
            }
            (Received::Member(from, _, message), State::Repairing(repair)) => {
                repairing::handle_message(parts, repair, from, message)
            }
            // No message may replace the state of a node that has no group.
            (Received::Member(..) | Received::Aggregator(..), _) => {
                parts.out.counters_mut().peer_messages_ignored_unexpected += 1
            }
            (Received::Part, _) => {
                if let Some(member) = parts.peers.member_at(from) {
                    parts.election.note_packet(now, member, &mut parts.replica);
                }
            }
            (Received::News, _) => {
                parts.unsettle();
                parts.advance();
            }
            (Received::Nothing | Received::PeerHelloAck, _) => parts.unsettle(),
            (Received::Own, _) => {}
        }
    }

    /// Handles a report that the process of `member` has exited, according to the operating system
    /// of its machine. `boot_id` is the random id that the process puts in its messages. The caller
    /// must first pass in all datagrams that it has received from that process.
    ///
    /// The report is only a hint, which makes this node suspect that this particular process has
    /// failed. If the process is alive after all, this node will hear from it again.
    pub fn handle_peer_gone(&mut self, now: Instant, member: MemberId, boot_id: u64) {
        let has_group = !self.is_stopped() && !matches!(self.state, State::Unreplicated);
        if has_group
            && self
                .parts
                .peers
                .accepts_exit(member, boot_id, &mut self.parts.out)
            && self.takes_input(now)
        {
            elections::handle_exit(&mut self.parts, member);
        }
    }
}

/// Reads of this node's replica by its own process
/// (docs/internals/protocol/services.md#local-reads).
impl Node {
    /// Starts a local read. It ends with [`Output::LocalReadFailed`], or with a
    /// [`LocalReply`](crate::applier::LocalReply) of the applier, whichever comes first. If the
    /// node stops, the driver must fail all pending reads.
    pub fn read_locally(&mut self, now: Instant, read: LocalRead) {
        if self.takes_routine_input(now) {
            self.parts.read_locally(read);
        }
    }

    /// Frees the slots of local reads whose callers have gone. The reads may still produce results.
    ///
    /// Each call scans all pending reads, so pass as many ids as are known.
    pub fn cancel_local_reads(&mut self, ids: &BTreeSet<LocalReadId>) {
        self.parts.local_reads.cancel(ids);
    }

    /// Handles the report that the applier has produced the result of a local read.
    pub fn handle_local_read_finished(&mut self, now: Instant, id: LocalReadId) {
        if self.takes_routine_input(now) {
            self.parts.local_reads.finish(id);
            self.parts.advance_local_reads();
        }
    }
}

/// The beginning and the end of leadership.
impl Node {
    /// Starts an election now, without waiting for the election timeout. Used by tests and
    /// benchmarks.
    pub fn campaign(&mut self, now: Instant) {
        if self.repair().is_none() && self.takes_input(now) {
            self.parts.step(Consensus::campaign);
        }
    }

    /// Before a shutdown, asks a quorum to confirm the hash of the state after all entries so far,
    /// and stores that hash. The next start can then detect if the service executes even the last
    /// requests differently (docs/internals/protocol/divergence.md#replicas-that-differ).
    ///
    /// Returns `true` if the hash is stored or cannot be stored, and `false` while the work is in
    /// progress. The caller repeats the call for a short time, and drains the node's outputs after
    /// each. Then it calls [`Self::resign`].
    pub fn store_last_hash(&mut self) -> bool {
        if !self.parts.config.durable
            || self.repair().is_some()
            || !self.takes_input(self.parts.now)
        {
            return true;
        }
        self.parts.replica.hurry_hashes();
        self.parts
            .execution
            .confirm_before_stop(context!(self.parts))
    }

    /// Prepares this node for being stopped. A leader hands leadership to the follower with the
    /// longest log, so that clients wait for a round trip and not for an election timeout.
    ///
    /// Returns whether a transfer has begun. The driver should then go on until this node no longer
    /// leads, but at most for an election timeout, after which the transfer has failed. In any case
    /// it must drain the outputs: the node may have to tell routers that it leaves.
    pub fn resign(&mut self, now: Instant) -> bool {
        self.parts
            .intake
            .forwarders()
            .leave_routers(&mut self.parts.out);
        let Some(to) = self.changes(now).successor() else {
            return false;
        };
        tracing::info!(node = %self.me().node(), to = %to.node(), "stopping; transferring leadership");
        self.carry_out(Change::Transfer(to)).is_ok()
    }
}

/// Handlers for reports that work has completed: writes to disk, execution of committed entries,
/// and jobs of the snapshot store.
impl Node {
    /// Handles the report that the batches up to this number are persisted, as the durability
    /// policy demands; see [`crate::storage`].
    pub fn handle_persisted(&mut self, now: Instant, number: u64) {
        if self.takes_routine_input(now) {
            self.parts.is_unsettled = true;
            replication::handle_persisted(&mut self.parts, number);
        }
    }

    /// Handles the report that a batch cannot be persisted. The node stops, because it could forget
    /// promises that it has made.
    pub fn handle_storage_error(&mut self, error: StorageError) {
        if !self.parts.out.is_stopped() {
            self.parts.out.stop(error.into());
        }
    }

    /// Handles the report that the applier has executed all entries up to `index`, and has sent the
    /// replies.
    pub fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        self.handle_applied_at(now, now, index);
    }

    /// Handles a delayed report that the applier executed all entries up to `index` at the earlier
    /// time `at`; see [`Self::awaits_applied`].
    pub fn handle_applied_at(&mut self, now: Instant, at: Instant, index: LogIndex) {
        if index <= self.applied() || !self.takes_routine_input(now) {
            return;
        }
        self.parts.load.note_applied(at, index);
        match self.state {
            State::Running => replication::handle_applied(&mut self.parts, at, index),
            State::Unreplicated | State::Repairing(_) => {
                _ = self.parts.execution.handle_applied(at, index)
            }
        }
    }

    /// Handles a result of
    /// [`Applier::take_executed_reads`](crate::applier::Applier::take_executed_reads), whose
    /// replies were sent at the time `at`.
    ///
    /// The report may wait for the next input, unless it [is urgent](ExecutedReads::is_urgent).
    pub fn handle_executed_reads(&mut self, now: Instant, at: Instant, executed: ExecutedReads) {
        if self.takes_routine_input(now) {
            direct_reads::handle_executed(&mut self.parts, at, executed);
        }
    }

    /// Whether the node is waiting for the applier to execute log entries.
    ///
    /// If not, an applier on another thread need not wake the node's I/O loop for ordinary
    /// progress. The loop then passes the progress to the node before the next input. A wake-up is
    /// still needed for a new state hash, a panic of the service, or an apply report that [is
    /// urgent](ApplyReport::is_urgent_after).
    pub fn awaits_applied(&self) -> bool {
        self.parts.steady.is_none()
            || matches!(self.state, State::Running) && replication::awaits_applied(&self.parts)
    }

    /// Handles the result of [`Applier::apply_report`](crate::applier::Applier::apply_report). The
    /// driver passes it together with the applied index.
    pub fn handle_apply_report(&mut self, apply_report: ApplyReport) {
        self.parts
            .snapshots
            .handle_table_growth(apply_report.table_growth);
        self.parts
            .execution
            .backlog_mut()
            .set_cold(apply_report.is_cold);
        self.parts
            .intake
            .quota_mut()
            .set_used(apply_report.table_usage);
        let before = self.parts.time.set_apply_report(apply_report);
        if apply_report.is_urgent_after(&before)
            || apply_report != before && self.parts.steady.is_none()
        {
            self.parts.unsettle();
        }
    }

    /// Handles the report that the service has panicked while executing an entry (`Some`), or that
    /// its state has since been restored (`None`).
    ///
    /// After a panic, the node continues to vote and to store entries. The service panics on every
    /// replica, so if the nodes stopped, no leader could commit the decision to skip the entry
    /// (docs/internals/protocol/divergence.md#panics).
    pub fn handle_halted(&mut self, halt: Option<Halt>) {
        if self
            .parts
            .execution
            .handle_halted(halt, &mut self.parts.out)
        {
            self.parts.unsettle();
            if let Some(leader) = &mut self.parts.leader {
                leader.set_halted(halt.is_some());
            }
        }
    }

    /// Handles a result of [`Applier::take_digest`](crate::applier::Applier::take_digest).
    pub fn handle_digest(&mut self, now: Instant, digest: StateDigest) {
        if self.takes_input(now) {
            snapshot_store::handle_digest(&mut self.parts, digest);
        }
    }

    /// Handles a report of the snapshot store about work of [`Output::SnapshotStore`], or of the
    /// applier about [`Work::Snapshot`] and [`Work::Install`].
    ///
    /// [`Work::Snapshot`]: crate::applier::Work::Snapshot
    /// [`Work::Install`]: crate::applier::Work::Install
    pub fn handle_snapshot_store(&mut self, now: Instant, event: SnapshotStoreEvent) {
        if !self.takes_input(now) {
            return;
        }
        match &mut self.state {
            State::Repairing(repair) => {
                repairing::handle_snapshot_store(&mut self.parts, repair, event)
            }
            State::Running | State::Unreplicated => snapshot_store::handle(&mut self.parts, event),
        }
    }
}

/// Commands of operators. Each method fails with a [`CommandError`] if this node cannot carry the
/// command out now.
impl Node {
    /// Answers a request about the node or its group. If only the driver can answer it, returns the
    /// query; the driver then calls [`Node::answer_admin`].
    pub fn serve_admin(&mut self, now: Instant, request: &AdminRequest) -> Option<Query> {
        let reply = match Intake::decode_admin(request, context!(self.parts)) {
            Ok(AdminMessage::Query(Query::Status)) => return Some(Query::Status),
            Ok(AdminMessage::Query(Query::Members)) => self.members_report().encode(),
            Ok(AdminMessage::Query(Query::Service)) => self.report().service().encode(),
            Ok(AdminMessage::Query(Query::Snapshots)) => SnapshotsReport {
                snapshots: self.snapshots().collect(),
            }
            .encode(),
            // Without its whole log, the node may not know that this operator's key is revoked.
            Ok(AdminMessage::Command(AdminCommand::Chunk(_) | AdminCommand::Entries(_), _))
                if self.repair().is_some() =>
            {
                AdminReply::refused(
                    RefusalReason::Busy,
                    "this node is repairing its data; choose another one",
                )
                .encode()
            }
            Ok(AdminMessage::Command(AdminCommand::Chunk(Chunk { id, number }), _)) => {
                self.parts.snapshots.read_for_operator(
                    now,
                    request,
                    id,
                    number,
                    &mut self.parts.out,
                );
                return None;
            }
            Ok(AdminMessage::Command(AdminCommand::Entries(query), _)) => {
                commands::read_entries(&mut self.parts, query)
            }
            Ok(AdminMessage::Command(command, seen)) => {
                let done = self
                    .changes(now)
                    .command(&command, seen)
                    .and_then(|change| self.carry_out(change));
                let reply = self.changes(now).reply(done);
                tracing::info!(node = %self.me().node(), from = %request.from, ?command, ?reply, "admin");
                reply.encode()
            }
            Err(refusal) => refusal.encode(),
        };
        self.answer_admin(request, &reply);
        None
    }

    /// Sends `report` as the reply to an operator's request from [`Output::Admin`]. Use it for
    /// requests that [`Node::serve_admin`] does not answer itself, but leaves to the caller.
    pub fn answer_admin(&mut self, request: &AdminRequest, report: &[u8]) {
        self.parts
            .out
            .respond_to_admin(request, self.committed_membership().epoch, report);
    }

    /// Adds a node to the group as a learner. Call it repeatedly until it returns the identity of
    /// the new member, which is known when the change is committed.
    ///
    /// An earlier incarnation of the node is removed first, if the leader no longer hears it
    /// (docs/internals/protocol/restart.md).
    pub fn admit(
        &mut self,
        now: Instant,
        applicant: &Applicant,
    ) -> Result<Option<MemberId>, CommandError> {
        let change = self.changes(now).admit(applicant)?;
        self.carry_out(change)
    }

    /// Removes a node from the group. A leader does not remove itself: it transfers leadership and
    /// returns [`CommandError::NotNow`]; the next leader must be told again.
    pub fn remove(&mut self, now: Instant, node: NodeId) -> Result<(), CommandError> {
        self.change(now, |changes| changes.remove(node))
    }

    /// Makes this node the only member of the group, after a majority of the members has been lost
    /// permanently (docs/internals/protocol/restart.md).
    ///
    /// All entries in this node's log count as committed. Requests that the other members
    /// acknowledged, but that never reached this node's log, are lost. All other members are
    /// removed. This node begins a new cluster, and ignores them if they come back.
    ///
    /// # Errors
    /// [`CommandError::NotLost`] if this node knows a leader, or is the leader itself.
    pub fn recover(&mut self, now: Instant) -> Result<(), CommandError> {
        self.change(now, |changes| changes.recover())
    }

    /// Transfers leadership to a voter: to the node `to`, or to the follower with the longest log.
    pub fn request_transfer(
        &mut self,
        now: Instant,
        to: Option<NodeId>,
    ) -> Result<(), CommandError> {
        self.change(now, |changes| changes.transfer(to))
    }

    /// Changes the setting with this name for the whole cluster.
    pub fn change_setting(
        &mut self,
        now: Instant,
        name: &str,
        value: u64,
    ) -> Result<(), CommandError> {
        self.change(now, |changes| changes.set(name, value))
    }

    /// Sets the cluster's quota in bytes, or with `None` returns to the default.
    pub fn set_quota(&mut self, now: Instant, bytes: Option<u64>) -> Result<(), CommandError> {
        self.change(now, |changes| changes.set_quota(bytes))
    }

    /// Keeps the cluster on its current version of the service, even after all members have been
    /// updated to a newer executable.
    pub fn hold_upgrade(&mut self, now: Instant) -> Result<(), CommandError> {
        self.change(now, |changes| changes.hold_upgrade())
    }

    /// Allows upgrades of the service again after an operator has put them on hold. If `without` is
    /// not empty, a pending upgrade takes place at once, without waiting for these unresponsive
    /// nodes.
    ///
    /// # Errors
    /// [`CommandError::CannotRelease`] if the service's version cannot change even without these
    /// nodes, or if one of them responds while an upgrade is pending.
    pub fn release_upgrade(
        &mut self,
        now: Instant,
        without: &[NodeId],
    ) -> Result<(), CommandError> {
        self.change(now, |changes| changes.release_upgrade(without))
    }

    /// Decides that no node executes an operation on which the service panics. `position` is the
    /// operation's position within the entry at `index`: 0 unless the entry is a bundle of several
    /// operations.
    ///
    /// # Errors
    /// [`CommandError::CannotSkip`] if a member has executed the entry or may have done so, or if
    /// there is no such request.
    pub fn skip_entry(
        &mut self,
        now: Instant,
        index: LogIndex,
        position: u8,
    ) -> Result<(), CommandError> {
        self.change(now, |changes| changes.skip(index, position))
    }

    /// Handles an operator's confirmation that the members' wall clocks are correct after they have
    /// jumped, so that the cluster accepts the new time.
    pub fn accept_time(&mut self, now: Instant) {
        _ = self.change(now, |_| Ok(Change::AcceptTime));
    }

    /// Accepts the leader's state as correct when the replicas' state hashes differ and none has a
    /// majority ([`StatusReport::disputed_at`]). If this node was preserving its own diverged
    /// state, a snapshot may now replace that state. In all other cases the call has no effect.
    pub fn accept_state_of_leader(&mut self) {
        self.parts.execution.defer_to_leader();
    }

    /// Takes a snapshot as soon as possible. Returns false if it would contain nothing new, or if
    /// the node is unreplicated or is repairing its storage.
    pub fn take_snapshot(&mut self) -> bool {
        matches!(self.state, State::Running)
            && commands::want_snapshot(&mut self.parts, LogIndex::MAX)
    }

    /// Describes the data that this node could not read when it started. `None` if there is none,
    /// or once the node has fetched it from other members.
    pub fn lost_data(&self) -> Option<String> {
        self.repair().and_then(Repair::lost_data)
    }

    /// Returns a helper with read-only access to the node. The helper decides whether to accept an
    /// operator's command that has arrived at `now`.
    fn changes(&mut self, now: Instant) -> Changes<'_> {
        // Even a refused command may have asked for an entry from the journal.
        (self.parts.now, self.parts.is_unsettled) = (now, true);
        self.parts.changes()
    }

    /// Carries out an operator's change to the cluster. `decide` checks the operator's command, and
    /// returns the change or the reason to refuse it.
    fn change(
        &mut self,
        now: Instant,
        decide: impl FnOnce(Changes<'_>) -> Result<Change, CommandError>,
    ) -> Result<(), CommandError> {
        let change = decide(self.changes(now))?;
        self.carry_out(change).map(drop)
    }

    /// Carries out a change that an operator has requested, such as a membership change. If it adds
    /// a member, returns that member's id once the addition is committed.
    fn carry_out(&mut self, change: Change) -> Result<Option<MemberId>, CommandError> {
        match (&mut self.state, change) {
            (State::Repairing(repair), change) => {
                repairing::carry_out(&mut self.parts, repair, &change)?
            }
            (State::Unreplicated, Change::AcceptTime) => unreplicated::accept_time(&mut self.parts),
            (_, change) => return commands::carry_out(&mut self.parts, change),
        }
        Ok(None)
    }
}

/// Methods by which the driver (the code that does this node's I/O) reports facts about the machine
/// and the network.
impl Node {
    /// Tells the node the current reading `time` of its machine's wall clock. The code that does
    /// the node's I/O calls this at least once per second.
    ///
    /// `uptime` is the reading of a monotonic clock that keeps running while the machine is
    /// suspended. If `time` makes a large jump relative to `uptime`, the node does not follow the
    /// jump (docs/internals/protocol/clusters.md#time-of-day).
    pub fn set_time_of_day(&mut self, now: Instant, uptime: Duration, time: UnixTime) {
        self.parts.time.set_time_of_day(
            now,
            uptime,
            time,
            self.parts.leader.as_ref(),
            &mut self.parts.out,
        );
    }

    /// Handles a measurement of a durable node's disk
    /// (docs/internals/protocol/snapshots.md#disk-space). Below the floor, the node stops with
    /// [`StorageError::Full`].
    ///
    /// The driver calls this about ten times a second, and counts the working space of checkpoints
    /// and merges as available. Without any call, the node assumes unlimited space.
    pub fn handle_disk_space(&mut self, space: DiskSpace) {
        self.parts.intake.quota_mut().set_disk(space);
        if !self.is_stopped() {
            self.parts
                .snapshots
                .handle_disk_space(self.parts.now, space, &mut self.parts.out);
        }
    }

    /// Number of bytes of disk space that this node lacks for a snapshot that it must receive.
    pub fn missing_for_snapshot(&self) -> u64 {
        self.parts
            .transfer
            .missing_room(self.parts.snapshots.disk())
    }

    /// Handles the addresses that the configuration or a name server currently gives for a node.
    /// The driver calls this at the start for each configured node, and whenever an address
    /// changes. A name may have several addresses.
    ///
    /// If `node` is this node, the group adopts the first entry of `addresses`. The addresses of
    /// another node are only hints, which this node tries while that node is silent.
    pub fn handle_address(&mut self, node: NodeId, addresses: &[Addresses]) {
        self.parts.peers.handle_address(node, addresses);
    }

    /// Sets this node's host name, which the cluster records in its membership. The caller should
    /// also resolve the other members' [names](crate::Membership::names), and pass the results to
    /// [`Self::handle_address`].
    pub fn set_host_name(&mut self, name: Option<HostName>) {
        self.parts.peers.set_host_name(name);
    }

    /// Sets the current addresses of the aggregator, and of the gateways and routers
    /// (`forwarders`), as a name server has resolved them.
    pub fn handle_role_addresses(&mut self, aggregator: Option<Address>, forwarders: Vec<Address>) {
        self.parts.out.set_aggregator(aggregator);
        self.parts
            .intake
            .set_forwarders(forwarders, &mut self.parts.out);
        self.parts.unsettle();
    }

    /// Sets `limit`, the longest UDP payload that this machine can send to all members without IP
    /// fragmentation. `seal_len` is the number of bytes that encryption and authentication add to
    /// each packet. The first call also starts path MTU probing.
    pub fn set_packet_limit(&mut self, limit: usize, seal_len: usize) {
        self.parts
            .peers
            .set_packet_limit(limit, seal_len, &mut self.parts.out);
    }

    /// Sends the next round of path MTU probes, if it is due. Returns whether it was due.
    ///
    /// The driver calls this after timeouts, when it has sent all other outputs. Otherwise the
    /// kernel could merge a probe and a following shorter datagram into one buffer. Virtual devices
    /// pass such buffers regardless of their MTU, so the probe would prove nothing.
    pub fn probe_paths(&mut self, now: Instant) -> bool {
        !self.parts.out.is_stopped() && self.parts.peers.probe_paths(now, &mut self.parts.out)
    }
}

/// Methods that expose the node's state to the code that runs the node, and to tests.
impl Node {
    /// The identity of this node.
    pub fn me(&self) -> MemberId {
        self.parts.config.me
    }

    /// The Raft state of this node: term, role, log and commit index.
    pub fn consensus(&self) -> &Consensus {
        self.parts.raft()
    }

    /// Role of this node in its term. An unreplicated node leads itself.
    pub fn role(&self) -> Role {
        if matches!(self.state, State::Unreplicated) {
            Role::Leader
        } else {
            self.consensus().role()
        }
    }

    /// The cluster to which this node belongs, as far as it is known.
    pub fn cluster(&self) -> ClusterId {
        self.parts.peers.cluster()
    }

    /// Returns the latest cluster membership in this node's log, whether or not it is committed.
    pub fn membership(&self) -> &Membership {
        self.consensus().membership()
    }

    /// Returns the latest committed membership in this node's log.
    pub fn committed_membership(&self) -> &Membership {
        self.consensus().committed_membership()
    }

    /// The version of the service in the latest settings entry of the log; 0 if there is none.
    pub fn service_version(&self) -> u32 {
        self.consensus().settings().service_version()
    }

    /// Whether this node has received a message from `member`. If so, this node remembers the
    /// sender's boot id, a random id of its process or stored data. It rejects a process that
    /// claims to be the same member with another boot id (docs/internals/protocol/restart.md).
    pub fn has_heard(&self, member: MemberId) -> bool {
        self.parts.peers.boot_id(member).is_some()
    }

    /// Whether this node is out of contact with some member, so that the driver should resolve host
    /// names more often. It is if it knows no leader, has never heard a member, or leads and has a
    /// silent follower.
    pub fn misses_a_member(&self, now: Instant) -> bool {
        self.report().misses_a_member(now)
    }

    /// Whether the node has stopped, so that it ignores all input.
    pub fn is_stopped(&self) -> bool {
        self.parts.out.is_stopped()
    }

    /// Returns the evidence, if any, that this node's data directory has been rolled back to an
    /// earlier state. The caller keeps the evidence, and passes it to the node after a restart
    /// ([`NodeConfig::stale_store`](crate::NodeConfig::stale_store)).
    pub fn stale_store(&self) -> Option<StaleStore> {
        self.parts
            .peers
            .stale_store_on_disk(self.parts.replica.persisted_batch())
    }

    /// Index of the damaged entry that this node is repairing; `None` once its log is complete.
    /// Meanwhile the node neither votes nor executes, and [`Self::consensus`] has only an empty
    /// log.
    pub fn damaged_at(&self) -> Option<LogIndex> {
        self.repair().map(Repair::position)
    }

    /// The requests that wait to be ordered.
    pub fn unordered(&self) -> &UnorderedSet {
        self.parts.bodies.unordered()
    }

    /// Number of requests that wait for the leader to order them; 0 on other nodes. It may include
    /// requests whose bodies have been removed meanwhile.
    pub fn pending(&self) -> usize {
        self.parts.leader.as_ref().map_or(0, Leader::pending)
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.parts.execution.applied()
    }

    /// The index from which the replicas' states differ, if no majority has agreed on a state for a
    /// while.
    pub fn disputed_at(&self) -> Option<LogIndex> {
        self.parts.execution.divergence().disputed_at()
    }

    /// The log index at which this replica's state hash differed from that of a quorum. `None` if
    /// the state has not diverged, or has been replaced since.
    pub fn diverged_at(&self) -> Option<LogIndex> {
        self.parts.execution.divergence().diverged_at()
    }

    /// The snapshots in the snapshot store, by index, without those that may contain a diverged
    /// state.
    pub fn snapshots(&self) -> impl Iterator<Item = SnapshotInfo> {
        self.parts.execution.trusted(self.parts.snapshots.kept())
    }

    /// Whether the node is on its fast path, where it does only the work of ordinary client
    /// operations. It enters that path when it finds no change in progress, and leaves it on any
    /// other input. Meanwhile its Raft role, the membership and the members' addresses stay the
    /// same.
    pub fn is_steady(&self) -> bool {
        self.parts.steady.is_some()
    }

    /// The load of this node: the geometric mean of the times that datagrams have recently waited
    /// in its sockets, encoded in 6 bits. The code that does the node's I/O
    /// [writes](r2p2::wire::stamp) it into the replies to clients.
    pub fn load(&self) -> Mark {
        self.parts.load.stated()
    }

    /// The counters since the start.
    pub fn counters(&self) -> &Counters {
        self.parts.out.counters()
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

    /// Returns the time until which this node counts as ready, unless something changes. A ready
    /// node is healthy, knows a leader, and has recently executed everything that was committed.
    /// `None` if it is not ready. An unreplicated node is always ready.
    pub fn ready_until(&self) -> Option<Instant> {
        self.report().ready_until()
    }

    /// Returns why this node is not ready, unless it only lags in executing the log.
    pub fn not_ready(&self) -> Option<NotReady> {
        self.report().not_ready()
    }

    fn report(&self) -> Report<'_> {
        self.parts.report(self.repair())
    }

    fn repair(&self) -> Option<&Repair> {
        if let State::Repairing(repair) = &self.state {
            Some(repair)
        } else {
            None
        }
    }

    /// Returns the length and the limit of each queue of this node. The call is cheap, because all
    /// lengths are known already.
    ///
    /// Three queues are left out, because they can legitimately exceed their configured limits:
    ///
    /// - The log, which keeps unapplied entries on top of its limit.
    /// - The buffer of requests without a log entry. Even when full, it accepts requests that an
    ///   entry needs, or whose entry was removed from the log.
    /// - The leader's queue of requests without a log entry, for the same reason.
    pub fn queues(&self) -> impl Iterator<Item = Queue> {
        self.parts.queues()
    }

    /// Checks the invariants of all parts. They hold between any two calls of other methods. The
    /// simulator calls this; it takes time in proportion to the queues.
    ///
    /// # Errors
    /// The first invariant that does not hold, as a sentence.
    pub fn check(&self) -> Result<(), String> {
        self.parts.out.check()?;
        if self.is_stopped() {
            return Ok(());
        }
        self.repair().map_or(Ok(()), Repair::check)?;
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
