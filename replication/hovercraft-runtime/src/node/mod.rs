//! Runs a node: sockets, threads and a clock around the protocol cores, which make all decisions.
//!
//! ```no_run
//! use hovercraft_runtime::config::ClusterConfig;
//! use hovercraft_core::NodeId;
//! use hovercraft_runtime::node;
//! # use bytes::Bytes;
//! # use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
//! # struct Counter(u64);
//! # impl StateMachine for Counter {
//! #     fn classify(_: &[u8]) -> Class { Class::Write }
//! #     fn apply(&mut self, _: &mut Context, _: &Bytes, _: &mut Reply) { self.0 += 1 }
//! #     fn query(&self, _: &QueryContext, _: &Bytes, _: &mut Reply) {}
//! #     fn snapshot(&self) -> Vec<u8> { Vec::new() }
//! #     fn restore(&mut self, _: &[u8]) -> Result<(), String> { Ok(()) }
//! # }
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = ClusterConfig::default();
//! let node = node::start(&config, NodeId(1), "counter", Counter(0))?;
//! let stopper = node.stopper(); // for example for a signal handler
//! # stopper.stop();
//! node.wait()?;
//! # Ok(()) }
//! ```
//!
//! # Threads
//! With one thread, the node executes requests on its network thread. It returns to the network
//! after 50 µs, or after a single operation that takes longer. Under overload both get equal time.
//! With two threads, the second
//! one executes requests and answers clients itself. The network thread never waits for it, so
//! heartbeats go out however long an operation takes. An idle node blocks in the kernel until its
//! next timer.
//!
//! In both cases, workers execute the long requests of a service with partitions.
//!
//! Some helper threads never delay the network thread: one watches the processes of other members,
//! one keeps snapshots ([`hovercraft_core::snapshot`]), and a durable node has one that writes its
//! log ([`hovercraft_core::storage`]). A node in memory mode has one that records the membership.
//!
//! # Files
//! A node with memory durability creates a boot marker in [`ClusterConfig::runtime_dir`]. If a
//! marker of an earlier process is there, the node asks the group to add it as its next incarnation
//! (protocol.md §7.5). It keeps the newest membership beside the marker. An unreplicated node has
//! no group, so it needs no marker. Any other node keeps its data in [`ClusterConfig::node_dir`]
//! and continues from there. If that data is an old copy, the node marks it, joins as its next
//! incarnation and keeps the copy aside.

mod archive;
mod arrivals;
mod boot_marker;
mod disk;
mod driver;
mod error;
mod execution;
mod identity;
mod inline;
mod membership_record;
mod network_changes;
mod old_copy;
mod priority;
mod rehearsal;
mod restore;
mod role_watch;
mod running;
mod sockets;
mod survey;
mod threaded;
mod vitals;
mod watch;
mod workers;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread;

use hovercraft_core::applier::{Applier, ApplierConfig};
use hovercraft_core::config::{Mode, NodeConfig};
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::node::Node;
use hovercraft_core::service::{IntoStateMachine, Machine};
use hovercraft_core::snapshot::{Archive, MemoryArchive};
use hovercraft_core::storage::{Storage, Stored};
use r2p2_udp::Clock;

pub use boot_marker::BootMarkerError;
pub use hovercraft_core::consensus::Role;

pub use error::{JoinGroupError, NodeError, StartError};
pub use priority::may_be_realtime;
pub use rehearsal::{StoredState, TrialService, rehearse};
pub use restore::{RestoreNodeError, check_restore, restore};
pub use role_watch::RoleChanges;
pub use running::{Pulse, RunningNode, Stopper};
pub use vitals::disk_space;

use archive::ArchiveThread;
use disk::Disk;
use driver::{Driver, Helpers, Settings};
use execution::{Execution, OnPanic};
use identity::Startup;
use inline::Inline;
use membership_record::MembershipRecord;
use network_changes::NetworkChanges;
use old_copy::Mark;
use restore::SNAPSHOTS;
use threaded::Threaded;
use vitals::Vitals;
use watch::Watch;

use crate::archive::FileArchive;
use crate::config::{ClusterConfig, Durability, NodeEntry, Threads};
use crate::entropy;
use crate::keys::Keys;
use crate::metrics::{MetricsListener, Subject};
use crate::telemetry::Recorder;

/// Starts node `node` of the group that `config` describes, on threads of this process.
///
/// `service` is the node's copy of the replicated service. It implements
/// [`Service`](hovercraft_core::Service) or [`StateMachine`](hovercraft_core::StateMachine).
/// `name` is the service's name in status reports ([`crate::client::status`]).
///
/// The node's sockets are open when this function returns, so it receives everything that is sent
/// to it from then on.
///
/// # Errors
/// Why the node cannot start, and what to do about it.
pub fn start<Kind, S: IntoStateMachine<Kind>>(
    config: &ClusterConfig,
    node: NodeId,
    name: &str,
    service: S,
) -> Result<RunningNode, StartError> {
    start_machine(config, node, name, service.into_state_machine().into())
}

/// Checks the configuration for the start of `node`, and returns its entry.
fn own_entry(config: &ClusterConfig, node: NodeId) -> Result<NodeEntry, StartError> {
    config.validate()?;
    config.check_own_name(node)?;
    Ok(*config.entry(node).ok_or_else(|| config.no_such_node(node))?)
}

/// Adds the newest snapshot of a node to the contents of its journal.
fn with_snapshot(mut stored: Stored, archive: &mut FileArchive) -> Result<Stored, StartError> {
    if let Some(newest) = archive.list().last() {
        stored.snapshot = archive.open(newest.id)?.map(|opened| (opened.info, opened.meta));
    }
    Ok(stored)
}

fn start_machine(
    config: &ClusterConfig,
    node: NodeId,
    name: &str,
    mut service: Box<dyn Machine>,
) -> Result<RunningNode, StartError> {
    // `rehearsal` repeats the steps that can fail, so a new one belongs there too.
    let entry = own_entry(config, node)?;
    let clock = Clock::new();
    let keys = config.key_source().load()?;
    if keys.is_none() {
        tracing::warn!(
            %node,
            "insecure = true: nothing is authenticated or encrypted, so every process that can reach this node can read \
             and change everything"
        );
    }
    let [guard, answers_guard] = match &keys {
        Some(keys) => sockets::guards(config, &entry, keys)?.map(Some),
        None => [None, None],
    };
    let (sockets, attached) = sockets::open(config, &entry, clock, guard)?;
    let metrics = entry.metrics.map(MetricsListener::bind).transpose()?;
    // This creates the boot marker, so it comes after everything else that may fail: a node that
    // did not start must be able to start later under the same identity.
    let secrets = keys.as_ref().map(Keys::connections).unwrap_or_default();
    let Startup { member, boot_id, membership, cluster, old_copy, mut storage, markers } =
        identity::determine(config, &entry, &secrets)?;
    let (stored, archive): (_, Box<dyn Archive>) = match &mut storage {
        None => (Stored::default(), Box::new(MemoryArchive::new())),
        Some(storage) => {
            let mut archive = FileArchive::open(&config.node_dir(node)?.join(SNAPSHOTS), storage.safety())?;
            let stored = with_snapshot(storage.load()?, &mut archive)?;
            let snapshot = stored.snapshot.as_ref().map_or(0, |(info, _)| info.index);
            tracing::info!(%node, entries = stored.records.len(), snapshot, "loaded the stored log");
            (stored, Box::new(archive))
        }
    };
    if config.realtime && !may_be_realtime() {
        tracing::warn!(
            %node,
            "realtime = true has no effect, because the system does not permit real-time priority; run the node as \
             root, give the program the capability (`setcap cap_sys_nice+ep`), or raise the limit (`ulimit -r 1`)"
        );
    }

    // The node core and the applier send feedback to gateways independently, so each has its own
    // epoch.
    let feedback_epoch = entropy::draw();
    let cluster_seed = entropy::draw();
    // Without a log, nothing else names the cluster.
    let cluster = if config.mode == Mode::Unreplicated { cluster.drawn(cluster_seed) } else { cluster };
    let mut node_config = NodeConfig {
        old_copy,
        service_version: service.version(),
        has_partitions: service.partitions().is_some(),
        cluster_seed,
        feedback_epoch,
        digest_key: keys.as_ref().map(Keys::digest_key).unwrap_or_default(),
        ..config.node_config(member, boot_id, membership)
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let workers = config.workers.unwrap_or(workers::default_count(cores));
    let mut applier_config = ApplierConfig { workers, feedback_epoch: !feedback_epoch, ..config.applier_config(node) };
    (node_config.settings.cluster, applier_config.settings.cluster) = (cluster, cluster);
    let mut core = Node::restart(clock.now(), node_config, service.classifier(), stored)?;
    for entry in &config.nodes {
        core.handle_address(entry.node(), &[entry.addresses()]);
    }
    core.set_host_name(config.names.host_of(node));
    let network_changes = NetworkChanges::spawn(config, entry, attached).map_err(StartError::Thread)?;
    let disk = storage
        .map(|storage| Disk::spawn(storage, sockets.waker(), node, config.realtime))
        .transpose()
        .map_err(StartError::Thread)?;
    let archive = ArchiveThread::spawn(archive, sockets.waker(), node).map_err(StartError::Thread)?;
    let archive_handle = archive.handle();
    let watch = Watch::spawn(
        (GroupId(config.group), member, boot_id),
        (secrets, entry.peers),
        entry.local(entry.peers),
        clock,
        sockets.waker(),
        config.realtime,
    );
    let watch = watch.map_err(StartError::Thread)?;
    let record =
        markers.map(|markers| MembershipRecord::spawn(markers, node)).transpose().map_err(StartError::Thread)?;
    let data = config.durability != Durability::Memory;
    let directory = data.then(|| config.node_dir(node)).transpose()?;
    let vitals = Vitals::spawn(directory.clone()).map_err(StartError::Thread)?;
    let old_copy = Mark::new(directory, old_copy);
    let (publisher, role_watch) = role_watch::channel(clock);
    let helpers = Helpers { disk, archive, watch, record, network_changes, old_copy, publisher, vitals };
    let has_apply_thread = match config.threads {
        Threads::Auto => cores >= 4,
        Threads::One => false,
        Threads::Two => true,
    };

    let settings = Settings::new(config, name);
    let stopper = Stopper { stop: Arc::new(AtomicBool::new(false)), waker: sockets.waker() };
    let stop = Arc::clone(&stopper.stop);
    let network = thread::Builder::new().name(format!("{node}-network"));
    // Without a group, there is no leader that could decide to skip an entry.
    let on_panic = if config.mode == Mode::Unreplicated { OnPanic::Stop } else { OnPanic::Halt };
    let recorder = Recorder::new(node, clock, config.telemetry.slow_operation_ms);
    let (applier, waker, on_panic) = (Applier::new(service, applier_config), sockets.waker(), (node, on_panic));
    let execution: Box<dyn Execution> = if has_apply_thread {
        let answers = sockets.answers(config, &entry, answers_guard);
        let threaded = Threaded::spawn(applier, archive_handle, answers, clock, waker, on_panic, recorder);
        Box::new(threaded.map_err(StartError::Thread)?)
    } else {
        Box::new(Inline::new(applier, archive_handle, clock, waker, on_panic, recorder))
    };
    let driver = Driver::new(core, sockets, execution, helpers, settings, stop);
    let thread = network.spawn(move || driver.run()).map_err(StartError::Thread)?;
    let mut running = RunningNode { node, stopper, role_watch, thread: Some(thread), metrics: None };
    if let Some(metrics) = metrics {
        running.metrics = Some(metrics.serve(Subject::Node(node), config.client_options())?);
    }
    tracing::info!(%node, service = name, requests = %entry.requests, peers = %entry.peers, "node started");
    Ok(running)
}
