//! Nodes that run inside your own process: [`Node`].
//!
//! ```no_run
//! # use simulator::Registers;
//! use hovercraft::{ClusterConfig, Node, NodeId};
//!
//! # async fn serve_until_ctrl_c() {}
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let config = ClusterConfig::load("cluster.toml")?;
//! let node = Node::spawn(&config, NodeId(1), "registers", Registers::default)?;
//! node.ready().await?;
//!
//! tokio::select! {
//!     () = serve_until_ctrl_c() => node.shutdown().await?,
//!     // The node restarts itself after most failures. This is one that needs an operator.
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

/// A handle to a node that replicates the service `S` on threads of this process.
///
/// Cloning is cheap, and all clones refer to the same node. The futures work on any async runtime,
/// and are cancel safe. Each has a `blocking_` twin for synchronous code.
///
/// # Restarts
/// The node is supervised. After a failure it logs the reason and restarts with a new copy of the
/// service, while handles, [`role_changes`](Self::role_changes) and the metrics endpoint stay
/// valid.
///
/// | Failure | What the node does |
/// |---|---|
/// | Damaged or outdated data | Restarts immediately, and fetches the data from the other members |
/// | An [incompatible](NodeErrorKind::Incompatible) build, or [removal](NodeErrorKind::Removed) | Stops; [`stopped`](Self::stopped) returns the error |
/// | Any failure of a single node without a `data_dir` | Stops, because its state is lost |
/// | Anything else, such as a full disk | Restarts after a delay that doubles from 100 ms to 10 s |
///
/// # Dropping
/// Dropping the last clone stops the node, and blocks until it has stopped. In async code, await
/// [`shutdown`](Self::shutdown) first. The service itself must not own a clone.
#[must_use = "dropping the last clone stops the node"]
pub struct Node<S> {
    supervisor: Supervisor,
    service: PhantomData<fn() -> S>,
}

impl<S> Node<S> {
    /// Starts node `id` of the cluster that `config` describes.
    ///
    /// `new` creates the service, which implements [`Service`](crate::Service) or
    /// [`StateMachine`](crate::service::StateMachine). It is called for every start, and must
    /// return the same initial state each time and on every node. `name` is the service's name. The
    /// cluster stores it, and refuses a build with another one.
    ///
    /// This function blocks while the node reads its log, and returns with the node's sockets open.
    /// A node without data then waits until its cluster adds it, or until [`init`] creates the
    /// cluster.
    ///
    /// It raises the process's soft limit on open files to the hard limit, which matters only to
    /// code that calls `select(2)`. It installs no signal handler, panic hook or `tracing`
    /// subscriber, and the node never exits the process.
    ///
    /// # Errors
    /// Why the node cannot start. Unlike later starts, this first one is not retried.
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

    /// Returns the id of the node.
    pub fn id(&self) -> NodeId {
        self.supervisor.id()
    }

    /// Returns the address at which the node serves its metrics, if the configuration has one.
    pub fn metrics_address(&self) -> Option<Address> {
        self.supervisor.metrics_address()
    }

    /// Returns the metrics of this node and its service in the Prometheus text format, for an
    /// application that serves them itself. The configuration needs no `metrics` address.
    ///
    /// If the service's metrics are unavailable, `hovercraft_service_metrics_up` is 0 and a comment
    /// says why. A node that is not running reports only gauges, with `hovercraft_node_is_ready` 0.
    pub async fn metrics(&self) -> String {
        self.supervisor.metrics().await
    }

    /// Like [`metrics`](Self::metrics), but blocks the thread.
    pub fn blocking_metrics(&self) -> String {
        block_on(self.metrics())
    }

    /// Returns a clone whose local reads use the request and reply types of `I`.
    ///
    /// A [`StateMachine`](crate::service::StateMachine) has no such types, so read it through
    /// `with_interface::<Bytes>()`, as you would through a `Client<Bytes>`.
    pub fn with_interface<I: Interface>(&self) -> Node<I> {
        Node {
            supervisor: self.supervisor.clone(),
            service: PhantomData,
        }
    }

    /// Whether this node is the leader, as far as it knows.
    ///
    /// Use it to choose the node that does periodic work. A leader that is cut off from the others
    /// learns only later that they have elected another one, so two nodes may return `true` at the
    /// same time. If work must not be done twice, send it to the service as a write, and let the
    /// state decide.
    pub fn is_leader(&self) -> bool {
        self.supervisor.is_leader()
    }

    /// Subscribes to the Raft roles of this node: first the current role, then each later one.
    pub fn role_changes(&self) -> RoleChanges {
        self.supervisor.role_changes()
    }

    /// Whether this node is ready: it may vote, knows a leader, and has executed everything that
    /// was committed up to a second ago. Use it for a readiness probe.
    pub fn is_ready(&self) -> bool {
        self.supervisor.is_ready()
    }

    /// Says why this node is not ready, such as "it knows no leader". Returns `None` if it is
    /// ready.
    ///
    /// The text contains no paths and no data of the service, so a public health check can show it.
    pub fn unready_reason(&self) -> Option<String> {
        self.supervisor.unready_reason()
    }

    /// Whether this node has neither stopped for good nor hangs. Use it for a liveness probe.
    ///
    /// Each call pings the node's network thread without waiting for it. The node hangs if a ping
    /// has been unanswered for 30 s, so only repeated calls detect that. A node that waits for
    /// other nodes is live, and so is one whose restart has taken less than ten minutes.
    pub fn is_live(&self) -> bool {
        self.supervisor.is_live()
    }

    /// Returns the number of failures after which this node has restarted, or is about to.
    pub fn restarts(&self) -> u64 {
        self.supervisor.restarts()
    }

    /// Returns the most recent failure of this node, even if it has recovered since.
    pub fn last_error(&self) -> Option<NodeError> {
        self.supervisor.last_error()
    }

    /// Asks the node to stop, and returns immediately. A leader first hands over to another node.
    pub fn stop(&self) {
        self.supervisor.stop();
    }

    /// Waits until the node [is ready](Self::is_ready), for however many restarts that takes.
    ///
    /// # Errors
    /// The failure that stopped the node for good, or [`NodeErrorKind::Stopped`] if it was asked to
    /// stop.
    pub async fn ready(&self) -> Result<(), NodeError> {
        self.supervisor.ready().await
    }

    /// Waits until the node has stopped for good, and has closed its sockets and files.
    ///
    /// # Errors
    /// The failure that stopped it. Every caller gets the same error.
    pub async fn stopped(&self) -> Result<(), NodeError> {
        self.supervisor.stopped().await
    }

    /// Calls [`stop`](Self::stop), and waits until the node has [`stopped`](Self::stopped).
    ///
    /// # Errors
    /// If the node had already stopped because of a failure, or fails while it stops.
    pub async fn shutdown(&self) -> Result<(), NodeError> {
        self.stop();
        self.stopped().await
    }

    /// Blocks the thread until the node is ready. Do not call it from async code.
    ///
    /// # Errors
    /// See [`ready`](Self::ready).
    pub fn blocking_ready(&self) -> Result<(), NodeError> {
        block_on(self.ready())
    }

    /// Blocks the thread until the node has stopped for good. Do not call it from async code.
    ///
    /// # Errors
    /// See [`stopped`](Self::stopped).
    pub fn blocking_stopped(&self) -> Result<(), NodeError> {
        block_on(self.stopped())
    }

    /// Stops the node, and blocks the thread until it has stopped. Do not call it from async code.
    ///
    /// # Errors
    /// See [`shutdown`](Self::shutdown).
    pub fn blocking_shutdown(&self) -> Result<(), NodeError> {
        block_on(self.shutdown())
    }
}

/// Reads of this node's replica, which send no datagram. The futures work on any executor, and
/// dropping one cancels its read.
impl<S: Interface> Node<S> {
    /// Executes a read on this node's own replica, whose state may be stale.
    ///
    /// The read sees only committed writes. It sees no older state than the reads before it, unless
    /// the node has lost its log meanwhile. The replica is usually at most one heartbeat behind,
    /// but a node that is cut off keeps answering, so there is no bound.
    ///
    /// To see a client's own writes, use [`read_stale_after`](Self::read_stale_after).
    ///
    /// In `query`, the context has no client, and its time is that of the latest log entry.
    ///
    /// # Errors
    /// - [`Unavailable`](crate::client::CallErrorKind::Unavailable) if the node is not running, or
    ///   its replica is catching up after a start, loading a snapshot, halted, diverged or under
    ///   repair. A client can still read from the other nodes.
    /// - [`Misclassified`](crate::client::CallErrorKind::Misclassified) if the request is a write.
    /// - [`QueueFull`](crate::client::CallErrorKind::QueueFull) if 4096 local reads are pending.
    /// - [`Timeout`](crate::client::CallErrorKind::Timeout) if the service is busy for
    ///   `client.operation_timeout_ms`.
    /// - The errors that the service causes in a client's read, such as a panic in `query`.
    pub fn read_stale<'a>(
        &'a self,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<'a, S> {
        self.read_stale_after(Position::default(), request)
    }

    /// Like [`read_stale`](Self::read_stale), but first waits until the replica has reached
    /// `position`.
    ///
    /// Pass a client's `position()` to read that client's writes. Later writes of other clients may
    /// still be missing.
    ///
    /// # Errors
    /// As for [`read_stale`](Self::read_stale), and:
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
        let reply = self
            .supervisor
            .replica()
            .read(S::encode_request(request), position);
        async move { decode_reply::<S>(reply.await?) }
    }

    /// Like [`read_stale`](Self::read_stale), but blocks the thread.
    ///
    /// # Errors
    /// As for [`read_stale`](Self::read_stale).
    pub fn blocking_read_stale(&self, request: &S::Request) -> Result<S::Reply, CallError> {
        self.blocking_read_stale_after(Position::default(), request)
    }

    /// Like [`read_stale_after`](Self::read_stale_after), but blocks the thread.
    ///
    /// # Errors
    /// As for [`read_stale_after`](Self::read_stale_after).
    pub fn blocking_read_stale_after(
        &self,
        position: Position,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        decode_reply::<S>(
            self.supervisor
                .replica()
                .blocking_read(S::encode_request(request), position)?,
        )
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

/// Initializes a new, empty cluster with the nodes of `config`, as `hovercraft cluster init` does.
/// Returns when the cluster has a leader.
///
/// The nodes may run in this process or in others. All must answer within `timeout` that they have
/// no data; only those with `join` may be silent.
///
/// Call it once, on behalf of an operator or in a test. A program that calls it at every start
/// creates an empty cluster whenever all volumes fail to mount.
///
/// # Errors
/// If no cluster was initialized, or if the outcome is unknown.
pub fn init(config: &ClusterConfig, timeout: Duration) -> Result<(), InitError> {
    hovercraft_control::node::init(config, timeout)
}
