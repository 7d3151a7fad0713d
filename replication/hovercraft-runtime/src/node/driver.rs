//! The loop of the network thread. It fulfils the driver's part of the contract in
//! [`hovercraft_core::node`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use hovercraft_core::id::MemberId;
use hovercraft_core::membership::Membership;
use hovercraft_core::node::{AdminRequest, CounterValue, Destination, Node, Output, StatusReport};
use hovercraft_core::service::UnixTime;
use prost::Message as _;
use r2p2::server::Via;
use r2p2::{Address, Instant};
use r2p2_udp::Clock;
use r2p2_udp::datapath::{Datapath, ReceiveBatch, TransmitBatch};

use super::NodeError;
use super::archive::ArchiveThread;
use super::arrivals::Arrivals;
use super::disk::Disk;
use super::execution::{Execution, Report};
use super::membership_record::MembershipRecord;
use super::network_changes::NetworkChanges;
use super::old_copy::Mark;
use super::priority::run_soon;
use super::role_watch::Publisher;
use super::sockets::{GROUP_REQUESTS, PEER_GROUP, PEERS, REQUESTS, Sockets};
use super::vitals::Vitals;
use super::watch::Watch;
use crate::config::{ClusterConfig, FanOut};
use crate::log_output;
use crate::metrics::{RuntimeCounters, of_part};
use crate::storage::DiskStorage;
use crate::telemetry::Stopwatch;

/// Maximum age of the time of day when a request arrives. An unreplicated node may have no
/// timeouts.
const TIME_OF_DAY_EVERY: Duration = Duration::from_millis(100);

/// Maximum number of datagrams read from one client socket before the other sockets have their
/// turn. It exceeds [`PEER_BUDGET`] because the node must read request bodies before it reports
/// them as missing (protocol.md §5.5).
const CLIENT_BUDGET: usize = 512;
/// Maximum number of datagrams read from one peer socket before the other sockets have their turn.
const PEER_BUDGET: usize = 256;
/// Time without a turn after which datagrams count as delayed.
const DELAY_MIN: Duration = Duration::from_millis(20);
/// Maximum number of admin requests that wait for an answer.
const ADMIN_MAX: usize = 64;
/// Time that an admin request waits for a report of a busy apply thread. After that, the node
/// answers without the report.
const REPORT_PATIENCE: Duration = Duration::from_millis(100);

/// Facts from the configuration that the driver needs and the node core does not have.
pub(super) struct Settings {
    service: String,
    durability: &'static str,
    /// Time that a stopping leader waits for another node to take over.
    resignation: Duration,
    realtime: bool,
    trace_one_in: u64,
    fan_out: FanOut,
    /// Destinations of messages for all other members.
    peer_group: Vec<Address>,
    /// Address of the aggregator. With unicast, it receives a copy of these messages.
    aggregator: Option<Address>,
}

impl Settings {
    pub(super) fn new(config: &ClusterConfig, service: &str) -> Self {
        Self {
            service: service.to_owned(),
            durability: config.durability.name(),
            resignation: config.timing.timing().election_min(),
            realtime: config.realtime,
            trace_one_in: config.telemetry.trace_one_in,
            fan_out: config.fan_out,
            peer_group: match config.fan_out {
                FanOut::Auto => vec![config.peer_group],
                // Filled in when the node core reports the members.
                FanOut::Unicast => Vec::new(),
            },
            aggregator: config.aggregator(),
        }
    }

    fn set_aggregator(&mut self, aggregator: Option<Address>) {
        if let (FanOut::Unicast, Some(last), Some(aggregator)) = (self.fan_out, self.peer_group.last_mut(), aggregator)
        {
            *last = aggregator;
        }
        self.aggregator = aggregator;
    }

    /// Updates the destinations after a change of the membership.
    fn set_members(&mut self, me: MemberId, members: &Membership) {
        if self.fan_out == FanOut::Unicast {
            let others = members.members.iter().filter(|(id, _)| **id != me);
            let others = others.map(|(_, member)| member.addresses.peers);
            self.peer_group = others.chain(self.aggregator).collect();
        }
    }
}

/// Helper threads of the network thread, except the one that executes requests.
pub(super) struct Helpers {
    pub(super) disk: Option<Disk<DiskStorage>>,
    pub(super) archive: ArchiveThread,
    pub(super) watch: Watch,
    /// Only a node in memory mode has it.
    pub(super) record: Option<MembershipRecord>,
    pub(super) network_changes: NetworkChanges,
    pub(super) old_copy: Mark,
    pub(super) publisher: Publisher,
    pub(super) vitals: Vitals,
}

/// Connects the node core with sockets, threads and the clock.
pub(super) struct Driver {
    /// Declared before the sockets, because its thread uses their wake-up descriptor until it is
    /// dropped.
    watch: Watch,
    node: Node,
    sockets: Sockets,
    execution: Box<dyn Execution>,
    /// Writes the log of a durable node.
    disk: Option<Disk<DiskStorage>>,
    archive: ArchiveThread,
    /// Keeps the membership beside the boot marker of a memory-mode node.
    record: Option<MembershipRecord>,
    network_changes: NetworkChanges,
    old_copy: Mark,
    /// Tells the process about the role and the progress of the node.
    publisher: Publisher,
    vitals: Vitals,
    stopwatch: Stopwatch,
    settings: Settings,
    stop: Arc<AtomicBool>,
    clock: Clock,
    /// Time at which the node core needs its next timeout.
    timeout: Instant,
    /// Time at which the node core needs the time of day, if no timeout comes before.
    time_of_day_due: Instant,
    /// End of the time that a stopping leader waits for a successor; far in the future until the
    /// node is asked to stop.
    resigned_until: Instant,
    from_clients: ReceiveBatch,
    from_peers: ReceiveBatch,
    consensus: TransmitBatch,
    answers: TransmitBatch,
    admin: VecDeque<AdminRequest>,
    /// Latest time at which the requests in `admin` are answered.
    admin_deadline: Instant,
    last_report: Report,
    arrivals: Arrivals,
    /// Latest time that this thread has read from the clock while it was awake.
    awake_at: Instant,
    /// Whether datagrams of clients may have waited in their sockets, which are not empty yet.
    is_delayed: bool,
    /// Whether the last turn has left datagrams of clients in their sockets.
    leaves_requests: bool,
    counters: RuntimeCounters,
}

impl Driver {
    pub(super) fn new(
        node: Node,
        sockets: Sockets,
        execution: Box<dyn Execution>,
        helpers: Helpers,
        settings: Settings,
        stop: Arc<AtomicBool>,
    ) -> Self {
        let Helpers { disk, archive, watch, record, network_changes, old_copy, publisher, vitals } = helpers;
        Self {
            clock: sockets.clock(),
            watch,
            node,
            sockets,
            execution,
            disk,
            archive,
            record,
            network_changes,
            old_copy,
            publisher,
            vitals,
            stopwatch: Stopwatch::new(settings.trace_one_in),
            settings,
            stop,
            timeout: Instant::ZERO,
            time_of_day_due: Instant::ZERO,
            resigned_until: Instant::FAR_FUTURE,
            from_clients: ReceiveBatch::new(),
            from_peers: ReceiveBatch::new(),
            consensus: TransmitBatch::new(),
            answers: TransmitBatch::new(),
            admin: VecDeque::new(),
            admin_deadline: Instant::FAR_FUTURE,
            last_report: Report::default(),
            arrivals: Arrivals::default(),
            awake_at: Instant::FAR_FUTURE,
            is_delayed: false,
            leaves_requests: false,
            counters: RuntimeCounters::default(),
        }
    }

    /// Runs until the node is asked to stop or fails.
    pub(super) fn run(mut self) -> Result<(), NodeError> {
        // Other nodes wait for this thread's votes and acknowledgements.
        run_soon(self.settings.realtime);
        let result = self.turns();
        if let Err(error) = &result {
            tracing::error!(node = %self.node.me().node(), %error, "the node stops because of an error");
        }
        let written = self.disk.as_mut().map_or(Ok(()), Disk::finish);
        let kept = self.archive.finish();
        result.and(written).and(kept).and(self.execution.finish())
    }

    fn turns(&mut self) -> Result<(), NodeError> {
        while !self.may_stop() {
            self.counters.iterations += 1;
            // Poll process exits before reading the sockets, but deliver them after the packets.
            // This way, everything that a process sent is handled before its exit.
            let ended: Vec<_> = self.watch.ended().collect();
            let reads_everything = !ended.is_empty() || self.is_delayed;
            let more = self.receive(reads_everything)?;
            let now = self.clock.now();
            self.note_delay(now, reads_everything);
            if now >= self.timeout.min(self.time_of_day_due) {
                self.node.set_time_of_day(now, uptime(), time_of_day());
                self.time_of_day_due = now + TIME_OF_DAY_EVERY;
            }
            self.deliver(now);
            self.old_copy.follow(&self.node);
            for (member, boot_id) in ended {
                self.node.handle_peer_gone(now, member, boot_id);
            }
            if self.network_changes.follow(now, &mut self.node, &mut self.sockets) {
                self.settings.set_aggregator(self.network_changes.aggregator());
            }
            if now >= self.timeout {
                self.node.handle_timeout(now);
            }
            self.report_applied(now);
            self.take_persisted(now);
            self.take_archived(now);
            self.settle(now)?;

            self.execution.advance(&mut self.answers)?;
            self.transmit()?;

            // Requests also wait during a long operation, and if the process is stopped in this
            // turn.
            let turn_began = now;
            let now = self.clock.now();
            self.execution.answered(now);
            self.is_delayed |= now.since(turn_began) >= DELAY_MIN;
            self.node.handle_halted(self.execution.halted());
            self.answer_admin(now);
            self.arrivals.report(now, &self.sockets, self.node.counters());
            self.report_applied(now);
            self.settle(now)?;
            if self.node.probe_paths(now) {
                self.settle(now)?;
            }
            self.publisher.publish(self.node.role(), self.node.ready_until());

            // With a deadline in the past, `wait` returns at once and still reports which sockets
            // are readable.
            let mut deadline = Instant::ZERO;
            if !more && !self.execution.has_work() && self.execution.may_sleep() {
                self.counters.sleeps += 1;
                deadline = self.timeout.min(self.admin_deadline).min(self.resigned_until);
            }
            // An idle thread wakes up at the deadline at the latest.
            self.awake_at = if deadline == Instant::FAR_FUTURE { deadline } else { now.max(deadline) };
            self.sockets.defer(GROUP_REQUESTS, self.node.can_bodies_wait(now));
            let waited = self.sockets.wait(Some(deadline));
            self.execution.resume();
            waited.map_err(NodeError::Sockets)?;
        }
        Ok(())
    }

    /// Tells the node core if the datagrams of clients may have waited in their sockets, because
    /// this thread did not run: the process was stopped, or the machine is overloaded.
    fn note_delay(&mut self, now: Instant, has_read_everything: bool) {
        let has_paused = now.since(self.awake_at) >= DELAY_MIN;
        self.is_delayed |= has_paused;
        if self.is_delayed {
            self.node.note_delayed(now);
            self.is_delayed = has_paused || !has_read_everything || self.leaves_requests;
        }
    }

    /// Whether the node was asked to stop and has either transferred its leadership or waited long
    /// enough for that.
    fn may_stop(&mut self) -> bool {
        if !self.stop.load(Ordering::Acquire) {
            return false;
        }
        let now = self.clock.now();
        if self.resigned_until == Instant::FAR_FUTURE {
            self.resigned_until = if self.node.resign(now) { now + self.settings.resignation } else { now };
            // Sends the remaining messages. A socket error does not matter, because the node stops
            // anyway.
            _ = self.settle(now);
        }
        !self.node.consensus().is_leader() || now >= self.resigned_until
    }

    /// Reads datagrams into the batches, peer sockets first, so that every body that arrived before
    /// an Append is read with it.
    ///
    /// Reads only sockets that the last wait reported as readable, or all of them with
    /// `everything`. Returns whether more datagrams may be waiting.
    fn receive(&mut self, everything: bool) -> Result<bool, NodeError> {
        let sockets = &self.sockets;
        let [peers, peer_group, group_requests, requests] = [PEERS, PEER_GROUP, GROUP_REQUESTS, REQUESTS]
            .map(|socket| sockets.has(socket) && (everything || sockets.udp().readable(socket)));
        let (mut more, mut leaves_requests) = (false, false);
        let mut take = |socket, budget, batch: &mut ReceiveBatch| {
            let taken = self.sockets.receive(socket, budget, batch).map_err(NodeError::Sockets)?;
            more |= taken >= budget;
            leaves_requests |= taken >= budget && [GROUP_REQUESTS, REQUESTS].contains(&socket);
            Ok::<_, NodeError>(())
        };
        self.from_peers.clear();
        if peers {
            take(PEERS, PEER_BUDGET, &mut self.from_peers)?;
        }
        if peer_group {
            take(PEER_GROUP, PEER_BUDGET, &mut self.from_peers)?;
        }
        self.from_clients.clear();
        // An Append may refer to a body that has arrived only after the wait.
        if group_requests || !self.from_peers.is_empty() && !self.node.consensus().is_leader() {
            take(GROUP_REQUESTS, CLIENT_BUDGET, &mut self.from_clients)?;
        }
        if requests {
            take(REQUESTS, CLIENT_BUDGET, &mut self.from_clients)?;
        }
        self.leaves_requests = leaves_requests;
        Ok(more)
    }

    /// Hands the datagrams to the node core, those of clients first, so that the core does not
    /// treat a received body as missing.
    fn deliver(&mut self, now: Instant) {
        for received in self.from_clients.iter() {
            let via = if received.socket == REQUESTS { Via::Unicast } else { Via::Group };
            self.node.handle_client_packet(now, via, received.from, received.bytes);
        }
        for received in self.from_peers.iter() {
            self.node.handle_peer_packet(now, received.from, received.bytes);
        }
    }

    /// Carries out all pending outputs of the node core. Work for the applier is only queued.
    fn settle(&mut self, now: Instant) -> Result<(), NodeError> {
        loop {
            match self.node.poll_output(now) {
                Output::Peers { to: Destination::Group, packet } => {
                    self.consensus.push_many(PEERS, &self.settings.peer_group, packet);
                }
                Output::Peers { to: Destination::Peer { at, .. } | Destination::Aggregator { at }, packet } => {
                    self.consensus.push(PEERS, at, packet);
                }
                Output::Members(members) => {
                    self.settings.set_members(self.node.me(), &members);
                    self.watch.set_members(&members);
                    self.sockets.set_members(members.members.len());
                    if let Some(record) = &self.record {
                        record.set(members);
                    }
                }
                Output::Client { to, packet } => self.answers.push(REQUESTS, to, packet),
                Output::Apply(work) => {
                    let timeline = self.stopwatch.time(now, &self.node, &work);
                    self.execution.push((work, timeline));
                }
                Output::Archive(work) => self.archive.push(work),
                Output::Admin(request) => self.handle_admin(now, request),
                Output::Persist(batch) => {
                    if let Some(disk) = &mut self.disk {
                        disk.push(batch);
                        // The batch may be safe already. Then the node can acknowledge it in the
                        // same turn.
                        self.take_persisted(now);
                    }
                }
                Output::Stop(reason) => return Err(reason.into()),
                Output::Timeout(at, _) => {
                    self.timeout = at;
                    self.stopwatch.note_log(now, self.node.consensus().log().last());
                    return self.transmit();
                }
            }
        }
    }

    /// Reports the applied index and the agenda to the node core. The index is read first, so that
    /// the agenda is not older.
    fn report_applied(&mut self, now: Instant) {
        let applied = self.execution.applied();
        self.node.handle_agenda(self.execution.agenda());
        self.node.handle_applied(now, applied);
        if let Some(checkpoint) = self.execution.take_checkpoint() {
            self.node.handle_checkpoint(now, checkpoint);
        }
    }

    fn take_persisted(&mut self, now: Instant) {
        match self.disk.as_mut().map_or(Ok(None), Disk::progress) {
            Ok(Some(number)) => self.node.handle_persisted(now, number),
            Ok(None) => {}
            Err(error) => self.node.handle_storage_error(error),
        }
    }

    fn take_archived(&mut self, now: Instant) {
        loop {
            match self.archive.next_event() {
                Ok(Some(event)) => self.node.handle_archive(now, event),
                Ok(None) => return,
                Err(error) => return self.node.handle_storage_error(error),
            }
        }
    }

    fn transmit(&mut self) -> Result<(), NodeError> {
        for batch in [&mut self.consensus, &mut self.answers] {
            if !batch.is_empty() {
                self.sockets.transmit(batch).map_err(NodeError::Sockets)?;
            }
        }
        Ok(())
    }

    fn handle_admin(&mut self, now: Instant, request: AdminRequest) {
        if self.node.serve_admin(now, &request).is_none() {
            self.counters.admin_requests_answered += 1;
        } else if self.admin.len() >= ADMIN_MAX {
            self.counters.admin_requests_dropped_full += 1;
        } else {
            if self.admin.is_empty() {
                self.execution.request_report();
                self.admin_deadline = now + REPORT_PATIENCE;
            }
            self.admin.push_back(request);
        }
    }

    /// Answers the waiting admin requests once the applier's report is available or
    /// [`REPORT_PATIENCE`] has passed.
    fn answer_admin(&mut self, now: Instant) {
        if let Some(report) = self.execution.take_report() {
            self.last_report = report;
        } else if now >= self.admin_deadline {
            self.counters.admin_requests_without_report += self.admin.len() as u64;
            self.last_report.state_hash = None;
        } else {
            return;
        }
        self.admin_deadline = Instant::FAR_FUTURE;
        self.counters.admin_requests_answered += self.admin.len() as u64;
        let report = self.status(now).encode_to_vec();
        while let Some(request) = self.admin.pop_front() {
            self.node.answer_admin(&request, &report);
        }
    }

    fn status(&mut self, now: Instant) -> StatusReport {
        let mut status = self.node.status(now);
        status.durability = self.settings.durability.to_owned();
        status.service.clone_from(&self.settings.service);
        if let Some(hash) = self.last_report.state_hash {
            // The hash is that of the state at this index, which may be lower than the current one.
            status.applied = self.last_report.applied;
            status.state_hash = Some(hash);
        }
        let mut counters = of_part("runtime", self.counters.iter()).collect::<Vec<_>>();
        counters.extend(self.last_report.counters.iter().cloned());
        counters.extend(self.execution.counters());
        counters.extend(self.sockets.counters());
        counters.extend(self.disk.iter().flat_map(Disk::counters));
        counters.extend(self.archive.counters());
        counters.extend(self.watch.counters());
        counters.extend(self.vitals.counters(now));
        counters.extend(of_part("log", log_output::counters().iter()));
        status.counters.extend(counters.into_iter().map(|(name, value)| CounterValue { name, value }));
        status.histograms.clone_from(&self.last_report.histograms);
        status.histograms.extend(self.disk.iter().map(Disk::sync_durations));
        status
    }
}

/// The time of day of this machine. The members agree on one before services see it.
#[expect(clippy::disallowed_methods, reason = "the node core alone decides what enters replicated state")]
fn time_of_day() -> UnixTime {
    SystemTime::now().into()
}

/// Time since this machine has started. Unlike the node's monotonic clock it includes suspensions,
/// so a laptop that wakes up sees no jump of the time of day.
fn uptime() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes to `time`. It cannot fail, because every Linux has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
