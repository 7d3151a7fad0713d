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
//! #     fn restore(&mut self, _: &[u8]) -> Result<(), hovercraft_core::service::BoxError> { Ok(()) }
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
//! # Parts
//! A node consists of a *process* and a *group*. The process has the keys, the sockets and the
//! journal. The group has the node core, the service and the snapshots. The network thread takes
//! turns, in each of which it lends the process to the group.
//!
//! # Threads
//! With one thread, the node executes requests on its network thread. It returns to the network
//! after 50 µs, or after 500 µs of bundled writes. Within a bundle of writes it notices the time only
//! when a coarse clock ticks. Under overload both get equal time.
//! With two threads, the second one executes requests and answers clients itself. The network
//! thread never waits for it, so heartbeats go out however long an operation takes. An idle node
//! blocks in the kernel until its next timer.
//!
//! In both cases, workers execute the long requests of a service with partitions.
//!
//! Some helper threads never delay the network thread: one watches the processes of other members,
//! one keeps snapshots ([`hovercraft_core::snapshot`]), and a durable node has one that writes its
//! log ([`hovercraft_core::storage`]).
//!
//! # Files
//! A durable node keeps its data in [`ClusterConfig::node_dir`] and continues from there. A node
//! without data waits on its network thread until its group adds it, or until [`init`] begins a
//! cluster (protocol.md §7.5). So does a node whose store is stale or cannot be loaded; it keeps
//! those files aside.
//!
//! A node whose program does not fit its data or its cluster changes none of these files.

mod driver;
mod error;
mod failure;
mod group;
pub mod handoff;
mod process;
mod role_watch;
mod running;
mod startup;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

pub use hovercraft_admin::operator::InitError;
use hovercraft_admin::operator::OperatorError;
use hovercraft_admin::start::Startup;
pub use hovercraft_core::consensus::Role;
use hovercraft_core::id::NodeId;
use hovercraft_core::service::{IntoStateMachine, Machine, Versions};
use hovercraft_platform::thread::may_be_realtime;

pub use error::{NodeError, StartError};
pub use role_watch::RoleChanges;
pub use running::{Pulse, RunningNode, Stopper};
pub use startup::{DataIncompatibility, RestoreNodeError, StoredState, TrialService, check_restore, rehearse, restore};

use driver::Driver;
use group::Group;
use process::{Endpoint, Process};
use role_watch::Publisher;
use startup::{Stamp, Unidentified};

use crate::client::Operator;
use crate::config::ClusterConfig;
use crate::metrics::{MetricsListener, Subject};

/// Size in bytes of the stack of a thread that runs the service. Serde recurses once for each level
/// of a state, whose nesting has no limit. Pages that are never used take no memory.
const SERVICE_STACK: usize = 64 << 20;

/// Prepares a thread that runs code of the service.
fn service_thread(name: String) -> thread::Builder {
    thread::Builder::new().name(name).stack_size(SERVICE_STACK)
}

/// Runs `work` on a new thread with the large stack that code of the service needs, and waits for
/// the result.
fn on_service_stack<T: Send>(work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
    thread::scope(|scope| {
        let thread = service_thread("trial".to_owned()).spawn_scoped(scope, work)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Starts node `node` of the group that `config` describes, on threads of this process.
///
/// A node that keeps its data on disk needs the [storage engines](crate::storage::Engines) to be
/// installed. `hovercraft::start` installs them, and its documentation explains the arguments.
///
/// The node's sockets are open when this function returns, so the node receives everything that is
/// sent to it from then on. A node without data then waits until its group adds it, or until
/// [`init`] creates the cluster.
///
/// # Errors
/// The error says why the node cannot start, and what to do about it.
pub fn start<Kind, S: IntoStateMachine<Kind>>(
    config: &ClusterConfig,
    node: NodeId,
    name: &str,
    service: S,
) -> Result<RunningNode, StartError> {
    start_machine(config, node, name, service.into_state_machine().into())
}

/// Does the work of [`start`], and is compiled once for all services.
fn start_machine(
    config: &ClusterConfig,
    node: NodeId,
    name: &str,
    service: Box<dyn Machine>,
) -> Result<RunningNode, StartError> {
    // `rehearse` repeats the steps that can fail, so a new one belongs there too.
    let entry = startup::own_entry(config, node)?;
    if let Some(warning) = config.memory_warning() {
        tracing::warn!(%node, "{warning}");
    }
    let versions = startup::versions_of(name, &*service)?;
    let stamp = Stamp::new(config, node, &versions)?;
    // No socket is open yet, so no datagram grows old during this check.
    let service = startup::check_data(config, node, stamp.as_ref(), (service, &versions))?;
    let endpoint = Endpoint::open(config, entry)?;
    let datapath = endpoint.datapath();
    let metrics = entry.metrics.map(MetricsListener::bind).transpose()?;
    let unidentified = Unidentified::read(config, &entry, &versions)?;
    let realtime = config.realtime;
    if realtime && !may_be_realtime() {
        tracing::warn!(
            %node,
            "realtime = true has no effect, because the system does not permit real-time priority; on Linux, run the node as \
             root, give the program the capability (`setcap cap_sys_nice+ep`), or raise the limit (`ulimit -r 1`)"
        );
    }

    let stopper = Stopper::new(endpoint.waker());
    let (publisher, role_watch) = role_watch::channel(endpoint.clock());
    let resumed = unidentified.resume()?;
    let service = (service, versions, stamp);
    let parts = Parts { config: config.clone(), unidentified, service, endpoint, publisher, stopper: stopper.clone() };
    let thread = service_thread(format!("{node}-network"));
    let thread = match resumed {
        Some(startup) => parts.assemble(startup).map(|driver| thread.spawn(move || driver.run(realtime)))?,
        None => thread.spawn(move || parts.wait()?.map_or(Ok(()), |driver| driver.run(realtime))),
    };
    let mut running = RunningNode::new(node, stopper, role_watch, thread.map_err(StartError::Thread)?);
    if let Some(metrics) = metrics {
        running.keep(metrics.serve(Subject::Node(node), config.client_options())?);
    }
    tracing::info!(%node, service = name, requests = %entry.requests, peers = %entry.peers, datapath, "node started");
    Ok(running)
}

/// The parts of a starting node that exist before it knows its identity as a cluster member.
struct Parts {
    config: ClusterConfig,
    unidentified: Unidentified,
    service: (Box<dyn Machine>, Arc<Versions>, Option<Stamp>),
    endpoint: Endpoint,
    publisher: Publisher,
    stopper: Stopper,
}

impl Parts {
    /// Waits until the node has an identity as a cluster member, and then builds its event loop.
    /// Returns `None` if the node is asked to stop first.
    fn wait(mut self) -> Result<Option<Driver>, StartError> {
        let mut keeps_waiting = || {
            // A watchdog must not take the wait for a hang.
            self.publisher.publish(Role::Follower, None);
            !self.stopper.is_requested()
        };
        let startup = self.unidentified.wait(&self.config, &mut self.endpoint, &mut keeps_waiting)?;
        startup.map(|startup| self.assemble(startup)).transpose()
    }

    /// Loads the node's data, and starts all its threads but the network thread.
    fn assemble(self, startup: Startup) -> Result<Driver, StartError> {
        let Self { config, unidentified, service, mut endpoint, publisher, stopper } = self;
        let (member, boot_id) = (startup.identity.member, startup.identity.boot_id);
        let (data, journal) = startup::load(&config, member.node(), unidentified.into_store()?)?;
        service.2.iter().for_each(Stamp::write);
        let tables = data.2.as_ref().map(|(_, tables)| Arc::clone(tables.activity()));
        let group = Group::start(&config, startup, data, service, publisher, &mut endpoint)?;
        Ok(Driver::new(Process::start(endpoint, &config, member, boot_id, journal, tables)?, group, stopper))
    }
}

/// Initializes the cluster that `config` describes, as `hovercraft cluster init` does. See
/// `hovercraft::init` for details.
///
/// # Errors
/// If the cluster was not initialized within `timeout`, or if the outcome is unknown.
pub fn init(config: &ClusterConfig, timeout: Duration) -> Result<(), InitError> {
    let connected = Operator::connect(&config.client_options());
    let mut operator = connected.map_err(|error| OperatorError::Socket(std::io::Error::other(error)))?;
    operator.init(config, &[], timeout).map(drop)
}

/// Opens a datapath with one socket on loopback, for tests of the parts of a node.
#[cfg(test)]
fn loopback_datapath(clock: r2p2_udp::Clock) -> Box<dyn r2p2_udp::Datapath> {
    use std::net::{Ipv4Addr, UdpSocket};

    use r2p2_udp::{Provider, Setup, SocketOptions};

    let mut setup = Setup::new(clock);
    setup.add_socket(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), SocketOptions::default());
    Provider::default().open(setup).unwrap()
}
