//! The per-group parts of a node: the node core, the applier with its service, and snapshots.

mod destinations;
mod execution;
mod snapshot_thread;
mod status_requests;
mod watchdog;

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
use hovercraft_core::storage::{Identity, MemoryWal, Wal};
use hovercraft_platform::entropy;
use hovercraft_platform::machine::uptime;
use hovercraft_platform::process::build_id;
use prost::Message as _;
use r2p2::Instant;
use r2p2::server::Via;
use r2p2_udp::datapath::ReceiveBatch;

use destinations::Destinations;
pub(super) use execution::Executor;
use execution::{
    ApplyProgress, Execution, ExecutionSetup, Job, Lending, OnPanic, Threaded, default_workers,
};
use snapshot_thread::SnapshotThread;
use status_requests::StatusRequests;
use watchdog::Watchdog;
pub use watchdog::{HungCall, has_died_in_call, longest_call};

use super::data::LoadedData;
use super::error::{RunError, StartError};
use super::local::{Attachment, LocalReplica};
use super::process::{Endpoint, NetworkChange, PeerProcess, Process, REQUESTS};
use super::role_watch::{Publisher, Unready};
use super::stale_store::StaleStoreMark;
use super::stamp::Stamp;
use crate::metrics::telemetry::{Recorder, Stopwatch};

/// Bounds the age of the core's wall-clock reading. Refreshing it only on timeouts isn't enough,
/// because an unreplicated node may have none.
const TIME_OF_DAY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Group {
    /// Declared first so that pending local reads fail before the service's memory is freed.
    local: Attachment,
    node: Node,
    execution: Box<dyn Execution>,
    snapshot_store: SnapshotThread,
    /// Dropped after `execution` has dismissed the workers, and the tables are no longer written.
    watchdog: Watchdog,
    stale_store: StaleStoreMark,
    publisher: Publisher,
    ready_until: Option<Instant>,
    destinations: Destinations,
    status_requests: StatusRequests,
    stopwatch: Stopwatch,
    service_name: String,
    stamp: Option<Stamp>,
    durability: Durability,
    resign_timeout: Duration,
    /// Whether this turn has infrequent events to handle.
    is_slow_path: bool,
    next_timer_at: Instant,
    next_time_of_day_at: Instant,
}

impl Group {
    /// Creates the node core and the applier, and starts their threads.
    pub(super) fn start(
        config: &ClusterConfig,
        startup: Startup,
        LoadedData {
            stored,
            snapshot_store,
            mut durable,
        }: LoadedData,
        (mut service, versions, stamp): (Box<dyn Machine>, Arc<Versions>, Option<Stamp>),
        publisher: Publisher,
        local: LocalReplica,
        endpoint: &mut Endpoint,
    ) -> Result<Self, StartError> {
        let Startup {
            identity,
            stale_store,
            ..
        } = startup;
        let Identity {
            member,
            boot_id,
            membership,
            cluster,
            ..
        } = identity;
        let id = member.node();
        let clock = endpoint.clock();

        // The core and the applier send feedback to gateways independently, so each gets its own
        // epoch.
        let feedback_epoch = entropy::random_u64();
        let cluster_seed = entropy::random_u64();
        // Without a log, nothing else assigns a cluster id.
        let cluster = if config.mode == Mode::Unreplicated {
            cluster.complete_with(cluster_seed)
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
            key_epochs: endpoint.key_epochs(),
            ..config.node_config(member, boot_id, membership)
        };

        let directory = if config.durability() == Durability::Memory {
            None
        } else {
            Some(config.node_dir(id)?)
        };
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
        node_config.settings.cluster = cluster;
        applier_config.settings.cluster = cluster;
        applier_config.settings.service = Arc::new(node_config.service.own().with_version(0));

        let (watchdog, verdicts) = Watchdog::start(
            member,
            clock,
            watchdog::Threads {
                workers,
                has_partitions: node_config.workers > 0,
                is_pipelined: service.in_flight_max() > 0,
            },
            directory
                .as_deref()
                .map(|directory| (directory, boot_id, &stored)),
            durable.as_ref().map(|durable| durable.tables.clone()),
        )?;

        let resignation = node_config.timing.election_min();
        let wal: &mut dyn Wal = match &mut durable {
            Some(durable) => &mut durable.wal,
            None => &mut MemoryWal::default(),
        };
        let mut node = Node::restart(clock.now(), node_config, service.classifier(), stored, wal)?;
        for entry in &config.nodes {
            node.handle_address(entry.node(), entry.resolved_addresses().as_slice());
        }
        if let Some(method) = &verdicts.fatal_read {
            node.quarantine_reads(clock.now(), method);
        }
        node.set_host_name(config.names.host_of(id));

        let table_store = durable
            .as_ref()
            .map(|durable| Arc::clone(durable.tables.store()));
        let snapshot_store = SnapshotThread::spawn(snapshot_store, durable, endpoint.waker(), id)
            .map_err(StartError::Thread)?;

        // An unreplicated node has no leader that could decide to skip the entry.
        let on_panic = if config.mode == Mode::Unreplicated {
            OnPanic::Stop
        } else {
            OnPanic::Halt
        };
        let recorder = Recorder::new(id, clock, config.telemetry.slow_operation_ms);
        let mut applier = Applier::new(service, applier_config)
            .with_running_reads(node.running_reads())
            .with_beacon(watchdog.beacon())
            .with_given_up(verdicts.given_up);
        let waker = endpoint.waker();
        if let Some(store) = table_store {
            let reads_disk = store.checkpoint().is_some() || applier.has_tables();
            applier = applier.with_store(store);
            let logged_settings = node.consensus().log().settings();
            let settings = if logged_settings.service_version() > 0 {
                logged_settings
            } else {
                applier.settings()
            };
            if let Some(warning) = config.limits.memory_warning(settings, reads_disk) {
                tracing::warn!(node = %id, "{warning}");
            }
        }

        let has_apply_thread = config.threads.uses_two_threads(cores, config.realtime);
        let setup = ExecutionSetup {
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
            let replies = endpoint.take_reply_sender(config);
            Box::new(Threaded::spawn(setup, replies).map_err(StartError::Thread)?)
        } else {
            Box::new(Lending::new(setup))
        };

        Ok(Self {
            local: local.attach(endpoint.waker(), config.client_options().timeout),
            node,
            execution,
            watchdog,
            snapshot_store,
            stale_store: StaleStoreMark::new(directory, stale_store),
            publisher,
            ready_until: None,
            destinations: Destinations::new(config),
            status_requests: StatusRequests::new(),
            stopwatch: Stopwatch::new(config.telemetry.trace_one_in),
            service_name: versions.own().name().to_owned(),
            stamp,
            durability: config.durability(),
            resign_timeout: resignation,
            is_slow_path: false,
            next_timer_at: Instant::ZERO,
            next_time_of_day_at: Instant::ZERO,
        })
    }

    pub(super) fn me(&self) -> MemberId {
        self.node.me()
    }

    /// Whether [`Group::advance`] can return an executor.
    pub(super) fn lends_executor(&self) -> bool {
        self.execution.lends_executor()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.consensus().is_leader()
    }

    /// Passes the core the applier's progress, the received datagrams and the exits of peers, in
    /// that order.
    ///
    /// Delivers client datagrams before peer datagrams, so that a body that has arrived isn't
    /// treated as missing.
    pub(super) fn deliver(
        &mut self,
        now: Instant,
        from_clients: &ReceiveBatch,
        from_peers: &ReceiveBatch,
        exited_peers: Vec<PeerProcess>,
    ) {
        if now >= self.next_timer_at.min(self.next_time_of_day_at) {
            self.node.set_time_of_day(now, uptime(), time_of_day());
            self.next_time_of_day_at = now + TIME_OF_DAY_INTERVAL;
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
            let arrived = received.arrived.unwrap_or(now);
            self.node
                .handle_peer_packet(now, arrived, received.from, received.bytes);
        }

        self.stale_store.sync_with(&self.node);
        for PeerProcess { member, boot_id } in exited_peers {
            self.node.handle_peer_exit(now, member, boot_id);
        }
    }

    /// Handles timeouts and other threads' events, and drains the core's outputs.
    ///
    /// Returns the executor if the caller should run it, before it calls [`Group::conclude`].
    pub(super) fn advance(
        &mut self,
        now: Instant,
        process: &mut Process,
    ) -> Result<Option<Box<Executor>>, RunError> {
        // Handle these before the timers, so that a finished read doesn't time out.
        if self.local.has_events() {
            self.forward_local_events(now);
        }

        // An unreplicated node may have no timers, so the network check is tested separately.
        self.is_slow_path =
            process.has_events() || now >= self.next_timer_at || process.is_network_check_due(now);
        if self.is_slow_path {
            self.handle_slow_events(now, process);
            self.watchdog.look(now, &mut self.node, &self.local)?;
        }
        self.report_persisted(now, process);
        self.flush_outputs(now, process)?;
        self.execution.advance(self.node.load())
    }

    /// Sends the replies of a finished run, and publishes the node's state. Returns the time
    /// afterwards.
    pub(super) fn conclude(
        &mut self,
        mut now: Instant,
        executor: Option<Box<Executor>>,
        process: &mut Process,
    ) -> Result<Instant, RunError> {
        if self.execution.take_back(executor, process.client_batch())? {
            process.transmit(self.node.load())?;
            now = process.now();
            self.execution.on_replies_sent(now);
            if self.report_progress(now) {
                self.flush_outputs(now, process)?;
            }
        }

        let has_status_requests = self.status_requests.deadline() < Instant::FAR_FUTURE;
        if self.is_slow_path || has_status_requests {
            self.answer_status_requests(now, process)?;
        }
        if self.is_slow_path || !self.node.is_steady() {
            self.run_housekeeping(now, process)?;
        }
        self.publisher.publish(self.node.role(), self.ready_until);
        Ok(now)
    }

    #[inline(never)]
    fn forward_local_events(&mut self, now: Instant) {
        let wants_status = self.local.forward_events(now, &mut self.node);
        if wants_status && self.status_requests.expect_report(now) {
            self.execution.request_report();
        }
    }

    /// Feeds the core infrequent events: network changes, disk space, timeouts and snapshot
    /// results.
    #[inline(never)]
    fn handle_slow_events(&mut self, now: Instant, process: &mut Process) {
        if process.is_network_check_due(now) {
            self.apply_network_changes(now, process);
        }

        if now >= self.next_timer_at {
            if let Some(space) = process.take_disk_space() {
                self.node.handle_disk_space(space);
            }
            self.node.handle_timeout(now);
        }

        loop {
            match self.snapshot_store.next_event() {
                Ok(Some(event)) => self.node.handle_snapshot_store(now, event),
                Ok(None) => return,
                Err(error) => {
                    self.node.handle_storage_error(error);
                    return;
                }
            }
        }
    }

    /// Answers pending status requests once the applier has reported, or has timed out.
    #[inline(never)]
    fn answer_status_requests(
        &mut self,
        now: Instant,
        process: &mut Process,
    ) -> Result<(), RunError> {
        let report = self.execution.take_report();
        if !self.status_requests.poll_due(now, report) {
            return Ok(());
        }

        let status = self.status(now, process);
        self.local.answer_status(&status);

        let status = status.encode_to_vec();
        for request in self.status_requests.drain() {
            self.node.answer_admin(&request, &status);
        }
        self.flush_outputs(now, process)
    }

    #[inline(never)]
    fn run_housekeeping(&mut self, now: Instant, process: &mut Process) -> Result<(), RunError> {
        let bodies_fetched = self
            .node
            .consensus()
            .leader()
            .map(|_| self.node.counters().bodies_fetched);
        let is_ready = self.ready_until.is_some_and(|until| now <= until);
        process.report_silent_addresses(now, bodies_fetched, self.is_leader(), is_ready);
        if self.node.probe_paths(now) {
            self.flush_outputs(now, process)?;
        }

        self.ready_until = self.node.ready_until();
        let not_ready = if self.ready_until.is_none() {
            self.node.not_ready()
        } else {
            None
        };
        self.publisher
            .set_unready_reason(not_ready.map_or(Unready::Lagging, Unready::Protocol));
        Ok(())
    }

    /// Whether the network thread may block. If so, it must call [`Group::resume`] afterwards.
    pub(super) fn may_sleep(&self) -> bool {
        !self.execution.has_work() && self.execution.may_sleep(&|| self.node.awaits_applied())
    }

    pub(super) fn resume(&self) {
        self.execution.resume();
    }

    pub(super) fn deadline(&self) -> Instant {
        self.next_timer_at.min(self.status_requests.deadline())
    }

    /// Whether multicast requests needn't wake this node, because the leader's Append will.
    pub(super) fn can_bodies_wait(&mut self, now: Instant) -> bool {
        self.node.can_bodies_wait(now)
    }

    /// Tries to store the latest state hash, which a quorum must first confirm. Returns `true` once
    /// the hash is stored or can't be confirmed.
    pub(super) fn store_last_hash(
        &mut self,
        now: Instant,
        process: &mut Process,
    ) -> Result<bool, RunError> {
        let is_done = self.node.store_last_hash();
        self.flush_outputs(now, process)?;
        Ok(is_done)
    }

    pub(super) fn is_hashing_fields(&self) -> bool {
        self.node.is_hashing_fields()
    }

    /// Starts handing over leadership, and returns the deadline for a successor.
    pub(super) fn resign(&mut self, now: Instant, process: &mut Process) -> Instant {
        let deadline = if self.node.resign(now) {
            now + self.resign_timeout
        } else {
            now
        };
        // Socket errors don't matter, since we're stopping anyway.
        _ = self.flush_outputs(now, process);
        deadline
    }

    /// Records that the node is stopping, so that a death from now on isn't blamed on a call.
    pub(super) fn begin_stop(&self) {
        self.watchdog.begin_stop();
    }

    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        self.begin_stop();
        let stored = self.snapshot_store.finish();
        let executed = self.execution.finish(self.watchdog.patience());
        if matches!(executed, Ok(false)) {
            self.watchdog.leave_thread_behind();
        }
        stored.and(executed.map(drop))
    }

    /// Whether [`Group::finish`] has stopped waiting for the thread that executes the log.
    pub(super) fn has_left_thread_behind(&self) -> bool {
        self.watchdog.has_left_thread_behind()
    }

    /// Handles all pending outputs of the core. Work for the applier is only queued.
    fn flush_outputs(&mut self, now: Instant, process: &mut Process) -> Result<(), RunError> {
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
                Output::Client { to, packet } => process.client_batch().push(REQUESTS, to, packet),
                Output::Apply(work) => {
                    let tag = self.stopwatch.stage_times(now, &self.node, &work);
                    self.execution.push(Job { work, tag });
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
                    self.stale_store.sync_with(&self.node);
                    if let (StopReason::Incompatible(_), Some(stamp)) = (&reason, &self.stamp) {
                        stamp.remove();
                    }
                    return Err(reason.into());
                }
                Output::Timeout(deadline, _) => {
                    self.next_timer_at = deadline.min(self.watchdog.next_look());
                    self.stopwatch
                        .record_log_end(now, self.node.consensus().log().last());
                    return process.transmit(self.node.load());
                }
            }
        }
    }

    /// Passes changes of the packet size limit and of addresses to the core.
    fn apply_network_changes(&mut self, now: Instant, process: &mut Process) {
        let has_unreachable_member = self.node.has_unreachable_member(now);
        let changes = process.take_network_changes(
            now,
            self.node.me(),
            self.node.membership(),
            has_unreachable_member,
        );
        for change in changes {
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

    /// Returns `false` if the applier made no progress.
    fn report_progress(&mut self, now: Instant) -> bool {
        let Some(progress) = self.execution.take_progress() else {
            return false;
        };
        let ApplyProgress {
            applied,
            at,
            apply_report,
            reads,
            digest,
            halt,
        } = progress;
        let replied_at = at.min(now);

        self.node.handle_halted(halt.map(|halt| *halt));
        self.node.handle_apply_report(apply_report);
        self.node.handle_applied_at(now, replied_at, applied);
        if let Some(reads) = reads {
            self.node.handle_executed_reads(now, replied_at, reads);
        }
        if let Some(digest) = digest {
            self.node.handle_digest(now, *digest);
        }
        true
    }

    fn report_persisted(&mut self, now: Instant, process: &mut Process) {
        match process.take_persisted() {
            Ok(Some(number)) => self.node.handle_persisted(now, number),
            Ok(None) => {}
            Err(error) => self.node.handle_storage_error(error),
        }
    }

    /// Combines the core's status with the applier's latest report and the runtime's counters.
    fn status(&mut self, now: Instant, process: &mut Process) -> StatusReport {
        let mut status = self.node.status(now);
        let report = self.status_requests.report();
        status.durability = self.durability.name().to_owned();
        status.service.clone_from(&self.service_name);
        status.premature_pair.clone_from(&report.premature_pair);
        if let Some(hash) = report.state_hash {
            // Report the index that the hash belongs to, which may lag the current one.
            status.applied = report.applied;
            status.state_hash = Some(hash);
        }

        let mut counters = report.counters.clone();
        counters.extend(self.execution.counters());
        counters.extend(self.snapshot_store.counters());
        counters.extend(self.status_requests.counters());
        counters.extend(self.watchdog.counters());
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

/// Returns this machine's wall-clock time. Members agree on a common time before services see it.
#[expect(
    clippy::disallowed_methods,
    reason = "the node core alone decides what enters replicated state"
)]
fn time_of_day() -> UnixTime {
    // A clock set before 1970 is just another clock that disagrees with the members.
    SystemTime::now().try_into().unwrap_or(UnixTime::EPOCH)
}
