//! Running a node inside your own process.
//!
//! Start a [`Node`], wait until it's ready, and shut it down with the rest of your application:
//!
//! ```no_run
//! # #[derive(Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter { count: u64 }
//! # #[hovercraft::service]
//! # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
//! use hovercraft::{ClusterConfig, Node, NodeId};
//!
//! # async fn serve_until_ctrl_c() {}
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let config = ClusterConfig::load("cluster.toml")?;
//! let node = Node::spawn(&config, NodeId(1), "counter", Counter::default)?;
//! node.ready().await?;
//!
//! tokio::select! {
//!     () = serve_until_ctrl_c() => node.shutdown().await?,
//!     // The node restarts after most failures, so this means that it needs an operator.
//!     stopped = node.stopped() => stopped?,
//! }
//! # Ok(()) }
//! ```

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

#[doc(inline)]
pub use hovercraft_control::node::{InitError, InitErrorKind, NodeError, NodeErrorKind};
use hovercraft_control::node::{OnFailure, ServiceFactory, Supervisor};
use hovercraft_core::service::{Interface, IntoStateMachine};
use hovercraft_core::{NodeId, Position};
use hovercraft_runtime::client::{CallError, decode_reply};
use hovercraft_runtime::node::block_on;
#[doc(inline)]
pub use hovercraft_runtime::node::{Role, RoleChanges};

use crate::ClusterConfig;
use crate::config::Address;
use crate::methods::{Methods, Stale};

/// A handle to a node that replicates the service `S` on background threads.
///
/// Handles are cheap to clone, and all clones refer to the same node. The async methods work on any
/// runtime and are cancel safe. Each has a `blocking_` counterpart, which async code must not call.
///
/// # Restarts
/// When the node fails, it logs the reason and restarts with a new instance of the service.
/// Handles, [`role_changes`](Self::role_changes) and the metrics endpoint remain valid.
///
/// | Failure | Response |
/// |---|---|
/// | Corrupt or outdated data | Restarts immediately, and fetches the data from other members |
/// | An [incompatible](NodeErrorKind::Incompatible) build, or [removal](NodeErrorKind::Removed) | Stops, and [`stopped`](Self::stopped) returns the error |
/// | Any failure of a single node without a `data_dir` | Stops, because its state is lost |
/// | Anything else, such as a full disk | Restarts with exponential backoff from 100 ms to 10 s |
///
/// # Dropping
/// Dropping the last clone stops the node and blocks until it has stopped, so async code should
/// await [`shutdown`](Self::shutdown) first. The service itself must not own a clone.
#[must_use = "dropping the last clone stops the node"]
pub struct Node<S> {
    supervisor: Supervisor,
    service: PhantomData<fn() -> S>,
}

impl<S> Node<S> {
    /// Starts node `id` of the cluster described by `config`.
    ///
    /// `new` creates the service, which implements [`Service`](crate::Service) or
    /// [`StateMachine`](crate::service::StateMachine). It's called on every start, and must return
    /// the same initial state every time and on every node. The cluster records the service's
    /// `name`, and rejects builds with a different one.
    ///
    /// This blocks while the node reads its log, and returns once its sockets are open. A node
    /// without data then waits to be added to a cluster, or for [`init`] to create one.
    ///
    /// The process's soft limit on open files is raised to the hard limit, which only matters to
    /// code that uses `select(2)`. The node installs no signal handler, panic hook or `tracing`
    /// subscriber, and never exits the process.
    ///
    /// # Errors
    /// Fails if the node can't start. Unlike restarts, this first attempt isn't retried.
    pub fn spawn<Kind>(
        config: &ClusterConfig,
        id: NodeId,
        name: &str,
        new: impl Fn() -> S + Send + Sync + 'static,
    ) -> Result<Self, NodeError>
    where
        S: IntoStateMachine<Kind>,
    {
        hovercraft_engines::install();
        #[cfg(feature = "xdp")]
        crate::datapath::register_xdp();

        let supervisor = Supervisor::spawn(
            config,
            id,
            name,
            ServiceFactory::new(new),
            OnFailure::Restart,
        )?;
        Ok(Self {
            supervisor,
            service: PhantomData,
        })
    }

    /// Returns the node's id.
    pub fn id(&self) -> NodeId {
        self.supervisor.id()
    }

    /// Returns the address of the node's metrics endpoint, if one is configured.
    pub fn metrics_address(&self) -> Option<Address> {
        self.supervisor.metrics_address()
    }

    /// Returns the node's and the service's metrics in the Prometheus text format.
    ///
    /// This needs no `metrics` address. If the service's metrics are unavailable,
    /// `hovercraft_service_metrics_up` is 0 and a comment says why. A node that isn't running
    /// reports only gauges, with `hovercraft_node_is_ready` at 0.
    pub async fn metrics(&self) -> String {
        self.supervisor.metrics().await
    }

    /// Like [`metrics`](Self::metrics), but blocks the thread.
    pub fn blocking_metrics(&self) -> String {
        block_on(self.metrics())
    }

    /// Returns a handle whose local reads use the request and reply types of `I`.
    ///
    /// A [`StateMachine`](crate::service::StateMachine) has no such types, so read it through
    /// `with_interface::<Bytes>()`, just as you would use a `Client<Bytes>`.
    pub fn with_interface<I: Interface>(&self) -> Node<I> {
        Node {
            supervisor: self.supervisor.clone(),
            service: PhantomData,
        }
    }

    /// Returns `true` if this node believes that it's the leader.
    ///
    /// This isn't a lock: a partitioned leader takes a while to learn that it has been replaced, so
    /// two nodes may return `true` at once. If work must not happen twice, send it to the service
    /// as a write.
    pub fn is_leader(&self) -> bool {
        self.supervisor.is_leader()
    }

    /// Subscribes to this node's Raft role, starting with the current one.
    pub fn role_changes(&self) -> RoleChanges {
        self.supervisor.role_changes()
    }

    /// Returns `true` if this node is ready, as for a readiness probe.
    ///
    /// A ready node is allowed to vote, knows a leader, and has executed everything that was
    /// committed up to a second ago.
    pub fn is_ready(&self) -> bool {
        self.supervisor.is_ready()
    }

    /// Explains why this node isn't ready, such as "it knows no leader", or returns `None` if it
    /// is.
    ///
    /// The text contains no paths or service data, so it's safe to show in a public health check.
    pub fn unready_reason(&self) -> Option<String> {
        self.supervisor.unready_reason()
    }

    /// Returns `true` unless this node is hung or has stopped permanently, as for a liveness probe.
    ///
    /// Each call pings the node's network thread without waiting for an answer. The node counts as
    /// hung once a ping has gone unanswered for 30 s, so it takes repeated calls to detect that. A
    /// node that is waiting for its peers is live, as is one that has been restarting for less than
    /// ten minutes.
    pub fn is_live(&self) -> bool {
        self.supervisor.is_live()
    }

    /// Returns how many times this node has restarted after a failure, including a pending restart.
    pub fn restarts(&self) -> u64 {
        self.supervisor.restarts()
    }

    /// Returns this node's most recent failure, even if it has since recovered.
    pub fn last_error(&self) -> Option<NodeError> {
        self.supervisor.last_error()
    }

    /// Asks the node to stop, without waiting. A leader first hands over to another node.
    pub fn stop(&self) {
        self.supervisor.stop();
    }

    /// Waits until the node [is ready](Self::is_ready), across any number of restarts.
    ///
    /// # Errors
    /// Returns the failure that stopped the node permanently, or [`NodeErrorKind::Stopped`] if it
    /// was asked to stop.
    pub async fn ready(&self) -> Result<(), NodeError> {
        self.supervisor.ready().await
    }

    /// Waits until the node has stopped permanently, and closed its sockets and files.
    ///
    /// # Errors
    /// Returns the failure that stopped the node, if any. Every caller gets the same error.
    pub async fn stopped(&self) -> Result<(), NodeError> {
        self.supervisor.stopped().await
    }

    /// Calls [`stop`](Self::stop), and waits until the node has [`stopped`](Self::stopped).
    ///
    /// # Errors
    /// Fails if the node had already stopped because of a failure, or fails while stopping.
    pub async fn shutdown(&self) -> Result<(), NodeError> {
        self.stop();
        self.stopped().await
    }

    /// Like [`ready`](Self::ready), but blocks the thread.
    pub fn blocking_ready(&self) -> Result<(), NodeError> {
        block_on(self.ready())
    }

    /// Like [`stopped`](Self::stopped), but blocks the thread.
    pub fn blocking_stopped(&self) -> Result<(), NodeError> {
        block_on(self.stopped())
    }

    /// Like [`shutdown`](Self::shutdown), but blocks the thread.
    pub fn blocking_shutdown(&self) -> Result<(), NodeError> {
        block_on(self.shutdown())
    }
}

/// Local reads, which don't use the network. The futures work on any executor, and dropping one
/// cancels its read.
impl<S: Interface> Node<S> {
    /// Executes a read against this node's own replica, which may be stale.
    ///
    /// The read sees only committed writes, and never an older state than earlier reads did, unless
    /// the node has lost its log in between. The replica is usually at most one heartbeat behind,
    /// but staleness is unbounded because a partitioned node keeps answering. To see a client's own
    /// writes, use [`read_stale_after`](Self::read_stale_after).
    ///
    /// The context passed to `query` has no client, and carries the time of the latest log entry.
    ///
    /// # Errors
    /// - [`Unavailable`](crate::client::CallErrorKind::Unavailable) if the node isn't running, or
    ///   its replica is catching up after a start, loading a snapshot, halted, diverged or under
    ///   repair. A client can still read from the other nodes.
    /// - [`Misclassified`](crate::client::CallErrorKind::Misclassified) if the request is a write.
    /// - [`QueueFull`](crate::client::CallErrorKind::QueueFull) if 4,096 local reads are pending.
    /// - [`Timeout`](crate::client::CallErrorKind::Timeout) if the service stays busy for
    ///   `client.operation_timeout_ms`.
    /// - Any error that the service can cause for a client's read, such as a panic in `query`.
    pub fn read_stale<'a>(
        &'a self,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<'a, S> {
        self.read_stale_after(Position::default(), request)
    }

    /// Like [`read_stale`](Self::read_stale), but first waits until the replica has reached
    /// `position`.
    ///
    /// Pass a client's `position()` to read that client's writes. Later writes by other clients may
    /// still be missing.
    ///
    /// # Errors
    /// The same as for [`read_stale`](Self::read_stale), plus:
    ///
    /// - [`Timeout`](crate::client::CallErrorKind::Timeout) if the position is not reached within
    ///   `client.operation_timeout_ms`.
    /// - [`ClusterReplaced`](crate::client::CallErrorKind::ClusterReplaced), immediately, if the
    ///   position belongs to another cluster, as it does after a restore.
    pub fn read_stale_after<'a>(
        &'a self,
        position: Position,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<'a, S> {
        let replica = self.supervisor.replica();
        let reply = S::try_encode_request(request).map(|request| replica.read(request, position));
        async move { decode_reply::<S>(reply?.await?) }
    }

    /// Like [`read_stale`](Self::read_stale), but blocks the thread.
    pub fn blocking_read_stale(&self, request: &S::Request) -> Result<S::Reply, CallError> {
        self.blocking_read_stale_after(Position::default(), request)
    }

    /// Like [`read_stale_after`](Self::read_stale_after), but blocks the thread.
    pub fn blocking_read_stale_after(
        &self,
        position: Position,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        let replica = self.supervisor.replica();
        let reply = replica.blocking_read(S::try_encode_request(request)?, position)?;
        decode_reply::<S>(reply)
    }
}

/// Local reads through the clients that [`#[service]`](macro@crate::service) generates.
impl<S: Methods> Node<S> {
    /// Returns a client whose reads work like [`read_stale`](Self::read_stale), as in
    /// `node.stale().get().await`.
    pub fn stale(&self) -> S::AsyncClient<Stale<'_, S>> {
        self.stale_after(Position::default())
    }

    /// Returns a client whose reads work like [`read_stale_after`](Self::read_stale_after).
    pub fn stale_after(&self, position: Position) -> S::AsyncClient<Stale<'_, S>> {
        Stale::new(self, position).into()
    }

    /// Like [`stale`](Self::stale), but the reads block the thread.
    pub fn blocking_stale(&self) -> S::Client<Stale<'_, S>> {
        self.blocking_stale_after(Position::default())
    }

    /// Like [`stale_after`](Self::stale_after), but the reads block the thread.
    pub fn blocking_stale_after(&self, position: Position) -> S::Client<Stale<'_, S>> {
        Stale::new(self, position).into()
    }
}

impl<S> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self {
            supervisor: self.supervisor.clone(),
            service: PhantomData,
        }
    }
}

impl<S> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id())
            .field("is_leader", &self.is_leader())
            .field("is_ready", &self.is_ready())
            .field("restarts", &self.restarts())
            .finish_non_exhaustive()
    }
}

/// Initializes a new, empty cluster, like `hovercraft cluster init`, and waits for a leader.
///
/// The nodes in `config` may run in any process. Each must confirm within `timeout` that it has no
/// data, although nodes with `join` set don't have to answer. They need a `data_dir`, unless
/// `config` sets [`durability`](ClusterConfig#structfield.durability) to `memory`.
///
/// Call this once, not on every start, or you would get an empty cluster whenever all data volumes
/// failed to mount. After an error, the outcome may be unknown.
pub fn init(config: &ClusterConfig, timeout: Duration) -> Result<(), InitError> {
    hovercraft_control::node::init(config, timeout)
}
