//! Starts a node: checks its program, determines its identity, and hands it to the
//! [runtime](hovercraft_runtime::node). This module also has the dry run of a start, and the restore from
//! a backup.
//!
//! ```no_run
//! use hovercraft_config::ClusterConfig;
//! use hovercraft_control::node;
//! use hovercraft_core::NodeId;
//! # use bytes::Bytes;
//! # use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
//! # struct Counter(u64);
//! # impl StateMachine for Counter {
//! #     fn classify(_: &[u8]) -> Class { Class::Write }
//! #     fn apply(&mut self, _: &Bytes, _: &mut Context, _: &mut Reply) { self.0 += 1 }
//! #     fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}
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
//! # Files
//! A durable node keeps its data in [`ClusterConfig::node_dir`] and continues from there. A node
//! without data waits on its network thread until its group adds it, or until [`init`] begins a
//! cluster (protocol.md §7.5). So does a node whose store is stale or cannot be loaded; it keeps
//! those files aside.
//!
//! A node whose program does not fit its data or its cluster changes none of these files.

mod fit;
mod identity;
mod rehearsal;
mod restore;
mod running;
mod stored_state;

use std::time::Duration;

pub use hovercraft_admin::operator::InitError;
use hovercraft_admin::operator::OperatorError;
use hovercraft_admin::start::Startup;
use hovercraft_config::ClusterConfig;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::service::{IntoStateMachine, Machine};
use hovercraft_platform::thread::may_be_realtime;
use hovercraft_runtime::node::{
    Driver, Endpoint, LocalReplica, Parts, Role, Stamp, StartError, Stopper, role_watch, service_thread,
};

pub use rehearsal::rehearse;
pub use restore::{RestoreNodeError, check_restore, restore};
pub use running::RunningNode;
pub use stored_state::{StoredState, TrialService};

use identity::Unidentified;

use crate::admin::Operator;
use crate::log_output;
use crate::metrics::{MetricsListener, Subject};

/// Starts node `node` of the group that `config` describes, on threads of this process.
///
/// A node that keeps its data on disk needs the [storage engines](hovercraft_runtime::storage::Engines)
/// to be installed. `hovercraft::start` installs them, and its documentation explains the arguments.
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
    let entry = fit::own_entry(config, node)?;
    if let Some(warning) = config.memory_warning() {
        tracing::warn!(%node, "{warning}");
    }
    let versions = fit::versions_of(name, &*service)?;
    let stamp = Stamp::new(config, node, &versions)?;
    // No socket is open yet, so no datagram grows old during this check.
    let service = fit::check_data(config, node, stamp.as_ref(), (service, &versions))?;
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
    let local = LocalReplica::new();
    let parts = Parts {
        config: config.clone(),
        service,
        versions,
        stamp,
        endpoint,
        publisher,
        local: local.clone(),
        stopper: stopper.clone(),
        process_counters: log_output::named_counters,
    };
    let starting = Starting { unidentified, parts };
    let thread = service_thread(format!("{node}-network"));
    let thread = match resumed {
        Some(startup) => starting.assemble(startup).map(|driver| thread.spawn(move || driver.run(realtime)))?,
        None => thread.spawn(move || starting.wait()?.map_or(Ok(()), |driver| driver.run(realtime))),
    };
    let mut running = RunningNode::new(
        GroupId(config.group),
        node,
        stopper,
        role_watch,
        local.clone(),
        thread.map_err(StartError::Thread)?,
    );
    if let Some(metrics) = metrics {
        running.keep(metrics.serve(Subject::Node(node), Some(local), config.client_options())?);
    }
    tracing::info!(%node, service = name, requests = %entry.requests, peers = %entry.peers, datapath, "node started");
    Ok(running)
}

/// A node that has its parts, but no event loop yet.
struct Starting {
    unidentified: Unidentified,
    parts: Parts,
}

impl Starting {
    /// Waits until the node has an identity as a cluster member, and then builds its event loop.
    /// Returns `None` if the node is asked to stop first.
    fn wait(mut self) -> Result<Option<Driver>, StartError> {
        let Parts { config, endpoint, publisher, stopper, .. } = &mut self.parts;
        let mut keeps_waiting = || {
            // A watchdog must not take the wait for a hang.
            publisher.publish(Role::Follower, None);
            !stopper.is_requested()
        };
        let startup = self.unidentified.wait(config, endpoint, &mut keeps_waiting)?;
        startup.map(|startup| self.assemble(startup)).transpose()
    }

    fn assemble(self, startup: Startup) -> Result<Driver, StartError> {
        let store = self.unidentified.into_store()?;
        Driver::new(self.parts, startup, store)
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

/// Tests of a node for which no database engines are available, as is the case in all unit tests of
/// this crate.
#[cfg(test)]
mod tests {
    use hovercraft_config::Durability;
    use hovercraft_core::{Class, Context, QueryContext, Service};
    use hovercraft_platform::entropy;
    use hovercraft_runtime::storage::NoEngines;

    use super::*;

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Idle;

    impl Service for Idle {
        type Request = ();
        type Reply = ();
        type Event = ();

        fn classify((): &()) -> Class {
            Class::Write
        }
        fn apply(&mut self, (): (), _: &mut Context<'_>) {}
        fn query(&self, (): (), _: &QueryContext) {}
    }

    #[test]
    fn without_engines_a_start_and_a_restore_fail_before_they_write() {
        let directory = std::env::temp_dir().join(format!("hovercraft-engines-{:016x}", entropy::draw()));
        let mut config = ClusterConfig::default();
        (config.durability, config.data_dir) = (Some(Durability::Os), Some(directory.clone()));
        let start = start(&config, NodeId(1), "idle", Idle).unwrap_err().to_string();
        let restore = check_restore(&config, NodeId(1)).unwrap_err().to_string();
        assert_eq!([start, restore], [NoEngines.to_string(), NoEngines.to_string()]);
        assert!(!directory.exists());
    }
}
