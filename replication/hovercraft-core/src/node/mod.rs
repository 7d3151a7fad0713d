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
//! - If requests may have waited in a socket, because the process did not run for a while, the
//!   driver reports that before it hands them in ([`Node::note_delayed`]).
//! - Outputs of the same kind are carried out in the order in which they were returned.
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
//!   [`Node::handle_checkpoint`], and snapshots to [`Node::handle_archive`].
//! - [`Output::Archive`] is work for an [`Archive`](crate::snapshot::Archive), which may be slow
//!   and must not block the network. It is reported to [`Node::handle_archive`]. Only nodes with
//!   [`NodeConfig::archive`] return it.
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
//! `Node` holds the state and the control flow. Each part of the state that has a name is a type of
//! its own, which does not know `Node`. The methods of `Node` are in the module of the protocol
//! step to which they belong:
//!
//! | modules | contents |
//! |---|---|
//! | `peers`, `requests`, `admin`, `timeouts` | inputs from nodes, clients, operators and the clock |
//! | `leading`, `following`, `election` | the roles of a replica |
//! | `raft_output`, `persistence`, `execution`, `outbox` | from Raft's decisions to outputs |
//! | `bodies`, `reads`, `snapshots`, `aggregation` | protocols beside the replicated log |
//! | `upkeep` | log time, the time of day, timers, sessions, and messages to clients |
//! | `cluster`, `members`, `membership_changes`, `settings` | the cluster, and its changes |
//! | `roster`, `inquiries`, `patience`, `lag` | knowledge about the other members |
//! | `introductions`, `old_copies` | detection of processes that have forgotten promises |
//! | `divergence` | detection of a state that differs |
//! | `feedback`, `status`, `queues`, `counters` | reports to gateways, routers and operators |
//! | `restore` | the state after a restart |

mod ack_tags;
mod admin;
mod aggregation;
mod bodies;
mod clocks;
mod cluster;
mod counters;
mod divergence;
mod election;
mod execution;
mod feedback;
mod following;
mod histogram;
mod inquiries;
mod introductions;
mod lag;
mod leading;
mod members;
mod membership_changes;
mod moves;
mod old_copies;
mod outbox;
mod output;
mod path_mtu;
mod patience;
mod peers;
mod persistence;
mod queues;
mod raft_output;
mod readiness;
mod reads;
mod requests;
mod restore;
mod return_paths;
mod revocation;
mod roster;
mod settings;
mod snapshots;
mod status;
mod timeouts;
mod transfer_pause;
mod upkeep;

use std::collections::BTreeSet;

use r2p2::reassembly::Reassembler;
use r2p2::server::{Server, Via};
use r2p2::{Address, Instant};

use self::cluster::Belonging;
use self::divergence::Divergence;
use self::election::Election;
use self::execution::Execution;
use self::feedback::Forwarders;
use self::following::Following;
use self::inquiries::Inquiries;
use self::introductions::Introductions;
use self::lag::Lag;
use self::leading::Leading;
use self::old_copies::OldCopies;
use self::outbox::Outbox;
use self::persistence::Persistence;
use self::reads::DirectReads;
use self::restore::Restored;
use self::roster::Roster;
use self::snapshots::Snapshots;
use self::upkeep::Timekeeper;
use crate::config::{Mode, NodeConfig};
use crate::consensus::{Consensus, Role};
use crate::fetcher::Fetcher;
use crate::id::{LogIndex, MemberId, Term};
use crate::pending_appends::PendingAppends;
use crate::service::Class;
use crate::sessionless_dedup::SessionlessDedup;
use crate::starts::{Start, Starts};
use crate::storage::{StorageError, Stored};
use crate::unordered::UnorderedSet;

pub use clocks::CLOCK_JUMP_MAX;
pub use counters::Counters;
pub use histogram::Histogram;
pub use membership_changes::CommandError;
pub use output::{AdminRequest, Destination, Output, StopReason};
pub use queues::Queue;
pub use readiness::LAG_MAX;
pub use requests::ONLY_READS;
pub use snapshots::{cluster_of_snapshot, for_new_group};
pub use status::{CounterValue, ElectionStatus, PeerStatus, StatusReport};

/// A replica. The [module](self) describes how to drive it.
pub struct Node {
    config: NodeConfig,
    classify: fn(&[u8]) -> Class,
    outbox: Outbox,
    belonging: Belonging,
    /// Whether inputs have come that were not acted upon yet.
    is_unsettled: bool,
    is_stopped: bool,
    next_tick: Instant,

    /// Raft, with the log.
    consensus: Consensus,
    /// Term and role at the last change of either.
    last_role: (Term, Role),
    election: Election,
    /// State as the leader; `None` in any other role.
    leading: Option<Leading>,
    following: Following,
    transfer_pause: transfer_pause::TransferPause,
    /// Appends that wait for an earlier one or for a body.
    pending_appends: PendingAppends,
    persistence: Persistence,
    execution: Execution,
    lag: Lag,
    snapshots: Snapshots,
    timekeeper: Timekeeper,

    /// Maximum length of a request in bytes, by the latest settings in the log.
    request_max: usize,
    /// The endpoint for clients.
    server: Server,
    /// Bodies that no log entry names yet.
    unordered: UnorderedSet,
    /// Bodies that are missing here.
    fetcher: Fetcher,
    /// Sessionless requests that were ordered lately.
    sessionless: SessionlessDedup,
    reads: DirectReads,
    forwarders: Forwarders,

    /// Incomplete messages of other nodes.
    peer_packets: Reassembler,
    refused: peers::Refused,
    roster: Roster,
    inquiries: Inquiries,
    introductions: Introductions,
    moves: moves::Moves,
    path_mtu: path_mtu::PathMtu,
    return_paths: return_paths::ReturnPaths,
    old_copies: OldCopies,
    divergence: Divergence,

    counters: Counters,
}

/// Construction, inputs and outputs.
impl Node {
    /// Makes a node with an empty log that has not heard any other node. `classify` is
    /// [`crate::StateMachine::classify`].
    pub fn new(now: Instant, config: NodeConfig, classify: fn(&[u8]) -> Class) -> Self {
        Self::restart(now, config, classify, Stored::default()).expect("an empty store is valid")
    }

    /// Makes a node that continues from its storage.
    ///
    /// The applier must begin with an empty service. If there is a snapshot, the first work for it
    /// is to install that ([`Work::Install`](crate::applier::Work::Install)). Then it executes the
    /// entries of the log again, as soon as the node learns that they are committed.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if no node can have written this storage, or if the snapshot is
    /// missing that covers the entries before its log.
    pub fn restart(
        now: Instant,
        config: NodeConfig,
        classify: fn(&[u8]) -> Class,
        stored: Stored,
    ) -> Result<Self, StorageError> {
        let Restored { log, sessionless } = restore::restore(now, &config, &stored)?;
        let execution = Execution {
            dispatched: log.first() - 1,
            applied: 0,
            restored: log.last(),
            reached: 0,
            halted: None,
            revived: None,
            skipped: BTreeSet::new(),
            may_be_answered: false,
        };
        let consensus = Consensus::new(&config, log);
        let snapshot = stored.snapshot.as_ref().map(|(info, _)| *info);
        let cluster = cluster::stored(&stored);
        let start = Start { process: config.process(), loaded: stored.number };
        let starts: Starts = stored.starts.iter().chain([start]).filter(|_| config.durable).collect();
        let mut node = Self {
            classify,
            outbox: Outbox::new(&config),
            belonging: Belonging::default(),
            // The first output of a durable node is the batch with its start.
            is_unsettled: config.durable,
            is_stopped: false,
            next_tick: now + config.timing.tick,
            last_role: (consensus.term(), Role::Follower),
            consensus,
            election: Election::default(),
            leading: None,
            following: Following::new(config.timing.applied_report),
            transfer_pause: Default::default(),
            pending_appends: PendingAppends::new(config.limits.held),
            persistence: Persistence::new(config.durable, stored.hard_state, stored.number, starts.clone()),
            execution,
            lag: Lag::default(),
            snapshots: Snapshots::new(now, snapshot, stored.base.0),
            timekeeper: Timekeeper::default(),
            request_max: config.limits.request_max,
            server: Server::new(requests::server_config(&config)),
            unordered: UnorderedSet::new(config.limits.unordered),
            fetcher: Fetcher::new(config.limits.fetch, config.seed ^ 0xf37c),
            sessionless,
            reads: DirectReads::default(),
            forwarders: Forwarders::new(now, &config),
            peer_packets: Reassembler::new(peers::reassembly_limits(&config), config.digest_key),
            refused: peers::Refused::default(),
            roster: Roster::new(config.me, config.membership.clone(), stored.boot_ids, &stored.peers),
            inquiries: Inquiries::new(now),
            introductions: Introductions::new(now, starts),
            moves: Default::default(),
            path_mtu: Default::default(),
            return_paths: Default::default(),
            old_copies: OldCopies::new(now, stored.number, config.old_copy),
            divergence: Divergence::default(),
            counters: Counters::default(),
            config,
        };
        if node.config.durable {
            // The term of the snapshot may be later than the stored one.
            node.persistence.hard_state_is(node.consensus.hard_state());
        }
        node.resume_cluster(cluster);
        node.resume_snapshots(snapshot);
        node.follow_request_max();
        node.update_roster(now);
        Ok(node)
    }

    /// Notes that the datagrams of clients that are handed in at this time may have waited in a
    /// socket. Their requests may have been ordered and executed long ago.
    ///
    /// After a pause, the driver calls this until it has read the sockets of clients empty.
    pub fn note_delayed(&mut self, now: Instant) {
        self.following.note_behind(now);
    }

    /// Handles a datagram that arrived where clients send requests.
    pub fn handle_client_packet(&mut self, now: Instant, via: Via, from: Address, packet: &[u8]) {
        if self.is_stopped {
            return;
        }
        if via == Via::Group {
            self.forwarders.received_shared(from);
        }
        self.server.handle_datagram(now, via, from, packet);
        self.drain_server(now);
        self.is_unsettled = true;
    }

    /// Handles a datagram that arrived where other nodes and the aggregator send their messages.
    pub fn handle_peer_packet(&mut self, now: Instant, from: Address, packet: &[u8]) {
        if self.is_stopped {
            return;
        }
        self.receive_from_peer(now, from, packet);
        self.is_unsettled = true;
    }

    /// Handles the report that the applier has executed all entries up to `index`, and has sent the
    /// answers.
    pub fn handle_applied(&mut self, now: Instant, index: LogIndex) {
        if self.is_stopped || index <= self.execution.applied {
            return;
        }
        assert!(index <= self.execution.dispatched, "the applier executes only entries that it was given");
        self.execution.applied = index;
        self.is_unsettled = true;
        if self.config.mode == Mode::Unreplicated {
            return;
        }
        self.consensus.applied(index);
        self.following.applied(now, index, self.config.limits.replier_queue_max);
        if let Some(leading) = &mut self.leading {
            leading.repliers.applied(self.config.me.node(), index);
        }
        self.snapshot_installed(index);
        self.compact_log(now);
    }

    /// Handles the report that the batches up to this number are persisted, as the durability
    /// policy demands; see [`crate::storage`].
    pub fn handle_persisted(&mut self, now: Instant, number: u64) {
        if self.is_stopped {
            return;
        }
        self.take_persisted(now, number);
        self.is_unsettled = true;
    }

    /// Handles the report that a batch cannot be persisted. The node stops, because it could forget
    /// promises that it has made.
    pub fn handle_storage_error(&mut self, error: StorageError) {
        if !self.is_stopped {
            self.stop(error.into());
        }
    }

    /// The next output for the driver; [`Output::Timeout`] if there is nothing to do at present.
    pub fn poll_output(&mut self, now: Instant) -> Output {
        loop {
            if let Some(output) = self.outbox.pop() {
                return output;
            }
            if !self.is_unsettled || self.is_stopped {
                return self.next_timeout();
            }
            self.is_unsettled = false;
            self.settle(now);
            self.forwarders.flush(&mut self.outbox);
        }
    }

    /// Whether datagrams of clients may wait until another input comes.
    ///
    /// That is so if this node expects an Append soon, which is early enough to read the bodies
    /// that it names. The node then follows a leader that has sent entries within the last tick,
    /// and neither a body nor a part of a request is missing.
    pub fn can_bodies_wait(&self, now: Instant) -> bool {
        let expects_append = self.following.appended_at.is_some_and(|at| now.since(at) < self.config.timing.tick);
        expects_append
            && self.consensus.leader().is_some_and(|leader| leader != self.config.me)
            && self.fetcher.is_empty()
            && self.server.reassembler().held_messages() == 0
    }
}

/// State for drivers and tests.
impl Node {
    /// The identity of this node.
    pub fn me(&self) -> MemberId {
        self.config.me
    }

    /// Raft, as this node sees it.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// The requests that wait to be ordered.
    pub fn unordered(&self) -> &UnorderedSet {
        &self.unordered
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.execution.applied
    }

    /// The counters since the start.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}

/// Control flow.
impl Node {
    /// Acts on all inputs since the last call, as one batch.
    fn settle(&mut self, now: Instant) {
        if self.config.mode == Mode::Unreplicated {
            self.keep_up_alone(now);
            return;
        }
        if self.leading.is_some() {
            let last = self.consensus.log().last();
            self.following.forget_reports();
            self.answer_inherited(now);
            self.advance_settings(now);
            self.advance_membership(now);
            self.keep_up(now);
            self.order(now);
            self.assign_places(now, last);
            if self.maintain_aggregator(now) {
                self.repeat_now(now);
            }
            self.replicate(now);
            self.report_persisted();
            self.note_first_commit(now);
        } else {
            self.acknowledge(now);
            self.request_place(now);
        }
        self.dispatch();
        self.dispatch_reads();
        self.take_snapshot_if_due(now);
        self.persist();
    }

    /// Stops this node. The reason is its last output.
    fn stop(&mut self, reason: StopReason) {
        self.is_stopped = true;
        self.outbox.stop(reason);
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("me", &self.config.me)
            .field("consensus", &self.consensus)
            .field("applied", &self.execution.applied)
            .finish_non_exhaustive()
    }
}
