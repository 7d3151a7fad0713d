//! All that a node has once for each replication group: the node core, the applier with the
//! service, and the snapshots.
//!
//! A [`Group`] has no socket, no key and no journal. It borrows the [`Process`] for those.

mod destinations;
mod execution;
mod snapshot_store;
mod status_requests;

use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use hovercraft_admin::start::Startup;
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::applier::{Applier, ApplierConfig};
use hovercraft_core::config::{Mode, NodeConfig};
use hovercraft_core::id::MemberId;
use hovercraft_core::node::{CounterValue, Destination, Node, Output, StatusReport, StopReason};
use hovercraft_core::service::{Machine, UnixTime, Versions};
use hovercraft_core::storage::{Identity, Journal, MemoryJournal};
use hovercraft_platform::entropy;
use hovercraft_platform::machine::uptime;
use hovercraft_platform::process::build_id;
use prost::Message as _;
use r2p2::Instant;
use r2p2::server::Via;
use r2p2_udp::datapath::ReceiveBatch;

use destinations::Destinations;
use execution::{Execution, Inline, OnPanic, Progress, Setup, Threaded, default_workers};
use snapshot_store::SnapshotThread;
use status_requests::StatusRequests;

use super::data::Data;
use super::error::{RunError, StartError};
use super::local::{Attachment, LocalReplica};
use super::process::{Endpoint, NetworkChange, Process, REQUESTS};
use super::role_watch::{Publisher, Unready};
use super::stale_store::StaleStoreMark;
use super::stamp::Stamp;
use crate::metrics::telemetry::{Recorder, Stopwatch};

/// Maximum age of the node core's wall-clock reading when a request arrives. Updating it only at
/// timeouts is not enough, because an unreplicated node may have none.
const TIME_OF_DAY_EVERY: Duration = Duration::from_millis(100);

/// This node's replica of one group.
pub(super) struct Group {
    /// Declared first, so that pending local reads fail before the service's memory is freed.
    local: Attachment,
    node: Node,
    execution: Box<dyn Execution>,
    snapshot_store: SnapshotThread,
    stale_store: StaleStoreMark,
    /// Tells the program that runs the node about the node's role and readiness.
    publisher: Publisher,
    ready_until: Option<Instant>,
    destinations: Destinations,
    status_requests: StatusRequests,
    stopwatch: Stopwatch,
    /// Name of the service, for status reports.
    service: String,
    /// The stamp file, which records that this program is compatible with the data of a durable
    /// node.
    stamp: Option<Stamp>,
    durability: Durability,
    /// Time that a stopping leader waits for another node to take over.
    resignation: Duration,
    /// Time at which the protocol state machine (the node core) must next be called to handle its
    /// timers.
    timeout: Instant,
    /// Latest time at which the protocol state machine must be given a new wall-clock reading. It
    /// also gets a reading whenever one of its timers fires.
    time_of_day_due: Instant,
}

impl Group {
    /// Creates the node core and the applier from what the node has `stored`, and starts their
    /// threads. `snapshot_store` has the snapshots.
    pub(super) fn start(
        config: &ClusterConfig,
        startup: Startup,
        (stored, snapshot_store, mut durable): Data,
        (mut service, versions, stamp): (Box<dyn Machine>, Arc<Versions>, Option<Stamp>),
        publisher: Publisher,
        local: LocalReplica,
        endpoint: &mut Endpoint,
    ) -> Result<Self, StartError> {
        let Startup {
            identity:
                Identity {
                    member,
                    boot_id,
                    membership,
                    cluster,
                    ..
                },
            stale_store,
            ..
        } = startup;
        let id = member.node();
        let clock = endpoint.clock();
        // The node core and the applier send feedback to gateways independently, so each has its
        // own epoch.
        let feedback_epoch = entropy::draw();
        let cluster_seed = entropy::draw();
        // Without a log, nothing else names the cluster.
        let cluster = if config.mode == Mode::Unreplicated {
            cluster.drawn(cluster_seed)
        } else {
            cluster
        };
        let mut node_config = NodeConfig {
            stale_store,
            build: build_id(),
            service: Arc::clone(&versions),
            has_partitions: service.partitions().is_some(),
            allow_over_quota: service.quota_filter(),
            cluster_seed,
            feedback_epoch,
            digest_key: endpoint.digest_key(),
            ..config.node_config(member, boot_id, membership)
        };
        let directory = (config.durability() != Durability::Memory)
            .then(|| config.node_dir(id))
            .transpose()?;
        if let Some(directory) = &directory
            && let Some(disk) = crate::storage::files().space(directory)
        {
            node_config.set_aside =
                crate::storage::describe_set_aside(directory, stored.has_lost_state());
            node_config.limits = node_config.limits.within_disk(disk);
        }
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let workers = config.workers.unwrap_or(default_workers(cores));
        node_config.workers = service.partitions().map_or(0, |_| workers);
        let mut applier_config = ApplierConfig {
            workers,
            feedback_epoch: !feedback_epoch,
            ..config.applier_config(id)
        };
        (
            node_config.settings.cluster,
            applier_config.settings.cluster,
        ) = (cluster, cluster);
        applier_config.settings.service = Arc::new(node_config.service.own().with_version(0));
        let resignation = node_config.timing.election_min();
        let records: &mut dyn Journal = match &mut durable {
            Some((journal, _)) => journal,
            None => &mut MemoryJournal::default(),
        };
        let mut node = Node::restart(
            clock.now(),
            node_config,
            service.classifier(),
            stored,
            records,
        )?;
        for entry in &config.nodes {
            node.handle_address(entry.node(), &[entry.addresses()]);
        }
        node.set_host_name(config.names.host_of(id));

        let store = durable
            .as_ref()
            .map(|(_, tables)| Arc::clone(tables.store()));
        let snapshot_store = SnapshotThread::spawn(snapshot_store, durable, endpoint.waker(), id)
            .map_err(StartError::Thread)?;
        // Without a group, there is no leader that could decide to skip an entry.
        let on_panic = if config.mode == Mode::Unreplicated {
            OnPanic::Stop
        } else {
            OnPanic::Halt
        };
        let recorder = Recorder::new(id, clock, config.telemetry.slow_operation_ms);
        let mut applier = Applier::new(service, applier_config);
        let waker = endpoint.waker();
        let reads_disk = store
            .as_ref()
            .is_some_and(|store| store.checkpoint().is_some() || applier.has_tables());
        if let Some(store) = store {
            applier = applier.with_store(store);
            let logged = Some(node.consensus().log().settings())
                .filter(|logged| logged.service_version() > 0);
            if let Some(warning) = config
                .limits
                .memory_warning(logged.unwrap_or(applier.settings()), reads_disk)
            {
                tracing::warn!(node = %id, "{warning}");
            }
        }
        // A slow read must not delay heartbeats.
        let has_apply_thread = reads_disk || config.threads.are_two(cores);
        let setup = Setup {
            applier,
            snapshot_store: snapshot_store.handle(),
            local: local.clone(),
            clock,
            waker,
            node: id,
            on_panic,
            recorder,
        };
        let execution: Box<dyn Execution> = if has_apply_thread {
            Box::new(
                Threaded::spawn(setup, endpoint.take_replies(config))
                    .map_err(StartError::Thread)?,
            )
        } else {
            Box::new(Inline::new(setup))
        };
        Ok(Self {
            local: local.attach(endpoint.waker(), config.client_options().timeout),
            node,
            execution,
            snapshot_store,
            stale_store: StaleStoreMark::new(directory, stale_store),
            publisher,
            ready_until: None,
            destinations: Destinations::new(config),
            status_requests: StatusRequests::new(),
            stopwatch: Stopwatch::new(config.telemetry.trace_one_in),
            service: versions.own().name().to_owned(),
            stamp,
            durability: config.durability(),
            resignation,
            timeout: Instant::ZERO,
            time_of_day_due: Instant::ZERO,
        })
    }

    /// The identity of this node in the group.
    pub(super) fn me(&self) -> MemberId {
        self.node.me()
    }

    /// Whether this node leads the group, as far as it knows.
    pub(super) fn is_leader(&self) -> bool {
        self.node.consensus().is_leader()
    }

    /// Passes new inputs to the node's state machine: first the progress of execution, then
    /// datagrams, then the members whose processes have `ended`. Datagrams of clients precede those
    /// of peers, so that a request that has arrived is not treated as missing.
    pub(super) fn deliver(
        &mut self,
        now: Instant,
        from_clients: &ReceiveBatch,
        from_peers: &ReceiveBatch,
        ended: Vec<(MemberId, u64)>,
    ) {
        if now >= self.timeout.min(self.time_of_day_due) {
            self.node.set_time_of_day(now, uptime(), time_of_day());
            self.time_of_day_due = now + TIME_OF_DAY_EVERY;
        }
        self.report_progress(now);
        for received in from_clients.iter() {
            let via = if received.socket == REQUESTS {
                Via::Unicast
            } else {
                Via::Group
            };
            self.node.handle_client_packet(
                now,
                received.arrived.unwrap_or(now),
                via,
                received.from,
                received.bytes,
            );
        }
        for received in from_peers.iter() {
            self.node
                .handle_peer_packet(now, received.from, received.bytes);
        }
        self.stale_store.follow(&self.node);
        for (member, boot_id) in ended {
            self.node.handle_peer_gone(now, member, boot_id);
        }
    }

    /// Passes timeouts and the events of other threads to the node's protocol state machine,
    /// carries out its outputs, and executes committed entries. Returns the current time after this
    /// work.
    ///
    /// If only datagrams have arrived since the last call, does only the work that they cause.
    pub(super) fn advance(
        &mut self,
        mut now: Instant,
        process: &mut Process,
    ) -> Result<Instant, RunError> {
        // This precedes the timers, so that a read that has finished does not time out.
        if self.local.has_events() {
            self.take_local_events(now);
        }
        // An unreplicated node may have no timeouts.
        let is_rare =
            process.has_news() || now >= self.timeout || process.is_network_check_due(now);
        if is_rare {
            self.report_news(now, process);
        }
        self.report_persisted(now, process);
        self.settle(now, process)?;
        if self
            .execution
            .advance(process.answers(), self.node.load())?
        {
            process.transmit(self.node.load())?;
            now = process.now();
            self.execution.answered(now);
            if self.report_progress(now) {
                self.settle(now, process)?;
            }
        }
        if is_rare || self.status_requests.deadline() < Instant::FAR_FUTURE {
            self.answer_status_requests(now, process)?;
        }
        if is_rare || !self.node.is_steady() {
            self.look_around(now, process)?;
        }
        self.publisher.publish(self.node.role(), self.ready_until);
        Ok(now)
    }

    /// Passes local reads to the node core, and queues a local request for the status.
    #[inline(never)]
    fn take_local_events(&mut self, now: Instant) {
        let wants_status = self.local.forward_events(now, &mut self.node);
        if wants_status && self.status_requests.expect_report(now) {
            self.execution.request_report();
        }
    }

    /// Passes the infrequent events to the node core: network changes, free disk space, timeouts,
    /// and results of the snapshot thread.
    #[inline(never)]
    fn report_news(&mut self, now: Instant, process: &mut Process) {
        if process.is_network_check_due(now) {
            self.follow_network(now, process);
        }
        if now >= self.timeout {
            process
                .take_disk_space()
                .into_iter()
                .for_each(|room| self.node.handle_disk_space(room));
            self.node.handle_timeout(now);
        }
        loop {
            match self.snapshot_store.next_event() {
                Ok(Some(event)) => self.node.handle_snapshot_store(now, event),
                Ok(None) => return,
                Err(error) => return self.node.handle_storage_error(error),
            }
        }
    }

    /// Answers the waiting status requests, once the applier has delivered its part of the status
    /// or the wait for it has timed out.
    #[inline(never)]
    fn answer_status_requests(
        &mut self,
        now: Instant,
        process: &mut Process,
    ) -> Result<(), RunError> {
        if !self
            .status_requests
            .are_due(now, self.execution.take_report())
        {
            return Ok(());
        }
        let status = self.status(now, process);
        self.local.answer_status(&status);

        let status = status.encode_to_vec();
        for request in self.status_requests.drain() {
            self.node.answer_admin(&request, &status);
        }
        self.settle(now, process)
    }

    /// Runs the checks that do not depend on operations. It reports addresses at which nothing
    /// arrives, probes network paths, and updates the node's readiness.
    #[inline(never)]
    fn look_around(&mut self, now: Instant, process: &mut Process) -> Result<(), RunError> {
        let fetched = self
            .node
            .consensus()
            .leader()
            .map(|_| self.node.counters().bodies_fetched);
        process.report_silent_addresses(now, fetched, self.is_leader());
        if self.node.probe_paths(now) {
            self.settle(now, process)?;
        }
        self.ready_until = self.node.ready_until();
        let not_ready = if self.ready_until.is_none() {
            self.node.not_ready()
        } else {
            None
        };
        self.publisher
            .explain(not_ready.map_or(Unready::Lagging, Unready::Protocol));
        Ok(())
    }

    /// Returns whether the network thread may block. If so, the thread must call [`Group::resume`]
    /// after it has blocked.
    pub(super) fn may_sleep(&self) -> bool {
        !self.execution.has_work() && self.execution.may_sleep(&|| self.node.awaits_applied())
    }

    /// Notes that the network thread no longer blocks.
    pub(super) fn resume(&self) {
        self.execution.resume();
    }

    /// Latest time at which the network loop must run this group again.
    pub(super) fn deadline(&self) -> Instant {
        self.timeout.min(self.status_requests.deadline())
    }

    /// Whether multicast client requests may stay in the socket without waking this node, because
    /// the leader's Append will follow and wake it.
    pub(super) fn can_bodies_wait(&mut self, now: Instant) -> bool {
        self.node.can_bodies_wait(now)
    }

    /// Prepares for shutdown: gets a quorum to confirm the latest hash of the replicated state, and
    /// stores that hash. After a restart, the node checks its log replay against the hash. Returns
    /// `true` if there is nothing left to wait for, because the hash is stored or cannot be
    /// confirmed.
    pub(super) fn store_last_hash(
        &mut self,
        now: Instant,
        process: &mut Process,
    ) -> Result<bool, RunError> {
        let is_done = self.node.store_last_hash();
        self.settle(now, process).map(|()| is_done)
    }

    /// Begins to transfer leadership, because the node stops. Returns the time until which the node
    /// should wait for a successor.
    pub(super) fn resign(&mut self, now: Instant, process: &mut Process) -> Instant {
        let until = if self.node.resign(now) {
            now + self.resignation
        } else {
            now
        };
        // Sends the remaining messages. A socket error does not matter, because the node stops
        // anyway.
        _ = self.settle(now, process);
        until
    }

    /// Ends the snapshot thread and the apply thread. Queued work is discarded.
    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        self.snapshot_store.finish().and(self.execution.finish())
    }

    /// Carries out all pending outputs of the node core. Work for the applier is only queued.
    fn settle(&mut self, now: Instant, process: &mut Process) -> Result<(), RunError> {
        loop {
            let output = self.node.poll_output(now);
            let is_urgent = output.is_urgent();
            match output {
                Output::Peers {
                    to: Destination::Group,
                    packet,
                } => {
                    process.send_to_peers(self.destinations.addresses(), packet, is_urgent);
                }
                Output::Peers {
                    to: Destination::Peer { at, .. } | Destination::Aggregator { at },
                    packet,
                } => {
                    process.send_to_peer(at, packet, is_urgent);
                }
                Output::Members(members) => {
                    self.destinations.set_members(self.node.me(), &members);
                    process.set_members(&members);
                }
                Output::Client { to, packet } => process.answers().push(REQUESTS, to, packet),
                Output::Apply(work) => {
                    let stage_times = self.stopwatch.time(now, &self.node, &work);
                    self.execution.push((work, stage_times));
                }
                Output::SnapshotStore(work) => self.snapshot_store.push(work),
                Output::Admin(request) => {
                    if self.node.serve_admin(now, &request).is_none() {
                        self.status_requests.count_answered_by_core();
                    } else if self.status_requests.push(now, request) {
                        self.execution.request_report();
                    }
                }
                Output::LocalReadFailed { id, error } => self.local.fail(id, error),
                Output::Persist(batch) => process.persist(batch),
                Output::Stop(reason) => {
                    self.stale_store.follow(&self.node);
                    if let (StopReason::Incompatible(_), Some(stamp)) = (&reason, &self.stamp) {
                        stamp.remove();
                    }
                    return Err(reason.into());
                }
                Output::Timeout(at, _) => {
                    self.timeout = at;
                    self.stopwatch
                        .note_log(now, self.node.consensus().log().last());
                    return process.transmit(self.node.load());
                }
            }
        }
    }

    /// Passes network changes to the node core: new addresses of other processes, and new limits on
    /// the packet size.
    fn follow_network(&mut self, now: Instant, process: &mut Process) {
        let misses_a_member = self.node.misses_a_member(now);
        for change in process.take_network_changes(
            now,
            (self.node.me(), self.node.membership()),
            misses_a_member,
        ) {
            match change {
                NetworkChange::PacketLimit {
                    packet_max,
                    seal_len,
                } => self.node.set_packet_limit(packet_max, seal_len),
                NetworkChange::Node { id, addresses } => self.node.handle_address(id, &addresses),
                NetworkChange::Roles {
                    aggregator,
                    forwarders,
                } => {
                    self.node.handle_role_addresses(aggregator, forwarders);
                    self.destinations.set_aggregator(aggregator);
                }
            }
        }
    }

    /// Reports the progress of the applier to the node core. Returns whether there was any.
    fn report_progress(&mut self, now: Instant) -> bool {
        let Some(Progress {
            applied,
            at,
            apply_report,
            reads,
            digest,
            halt,
        }) = self.execution.take_progress()
        else {
            return false;
        };
        self.node.handle_halted(halt);
        self.node.handle_apply_report(apply_report);
        self.node.handle_applied_at(now, at.min(now), applied);
        if let Some(reads) = reads {
            self.node.handle_executed_reads(now, at.min(now), reads);
        }
        if let Some(digest) = digest {
            self.node.handle_digest(now, digest);
        }
        true
    }

    /// Reports the progress of the journal to the node core.
    fn report_persisted(&mut self, now: Instant, process: &mut Process) {
        match process.take_persisted() {
            Ok(Some(number)) => self.node.handle_persisted(now, number),
            Ok(None) => {}
            Err(error) => self.node.handle_storage_error(error),
        }
    }

    /// Returns the status of the node core, the applier and the process.
    fn status(&mut self, now: Instant, process: &mut Process) -> StatusReport {
        let mut status = self.node.status(now);
        let report = self.status_requests.report();
        status.durability = self.durability.name().to_owned();
        status.service.clone_from(&self.service);
        status.premature_pair.clone_from(&report.premature_pair);
        if let Some(hash) = report.state_hash {
            // The hash is that of the state at this index, which may be lower than the current one.
            status.applied = report.applied;
            status.state_hash = Some(hash);
        }
        let mut counters = report.counters.clone();
        counters.extend(self.execution.counters());
        counters.extend(self.snapshot_store.counters());
        counters.extend(self.status_requests.counters());
        counters.extend(process.counters(now));
        status.counters.extend(
            counters
                .into_iter()
                .map(|(name, value)| CounterValue { name, value }),
        );
        status.histograms.clone_from(&report.histograms);
        status.histograms.extend(process.sync_durations());
        status
    }
}

/// Returns the wall-clock time of this machine. The members agree on a common time of day before
/// services see it.
#[expect(
    clippy::disallowed_methods,
    reason = "the node core alone decides what enters replicated state"
)]
fn time_of_day() -> UnixTime {
    // A clock that is set before 1970 counts as wrong, like any other that disagrees with the
    // members.
    SystemTime::now().try_into().unwrap_or(UnixTime::EPOCH)
}
