//! The handle of a node that runs in this process.

use std::thread::JoinHandle;

use hovercraft_core::Position;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::service::Interface;
use hovercraft_runtime::client::{CallError, decode_reply};
use hovercraft_runtime::node::role_watch::RoleWatch;
use hovercraft_runtime::node::{LocalReplica, NodeError, Pulse, RoleChanges, Stopper, block_on};
use r2p2::Address;

use crate::metrics::{self, MetricsServer};

/// A node that runs on threads of this process. Dropping it stops the node and waits for its
/// threads.
#[derive(Debug)]
pub struct RunningNode {
    group: GroupId,
    node: NodeId,
    stopper: Stopper,
    role_watch: RoleWatch,
    local: LocalReplica,
    /// The network thread, until it has been joined.
    thread: Option<JoinHandle<Result<(), NodeError>>>,
    metrics: Option<MetricsServer>,
}

impl RunningNode {
    /// Takes charge of a node whose network thread is `thread`.
    pub(super) fn new(
        group: GroupId,
        node: NodeId,
        stopper: Stopper,
        role_watch: RoleWatch,
        local: LocalReplica,
        thread: JoinHandle<Result<(), NodeError>>,
    ) -> Self {
        Self { group, node, stopper, role_watch, local, thread: Some(thread), metrics: None }
    }

    /// Keeps the server of the node's metrics running as long as this handle exists.
    pub(super) fn keep(&mut self, metrics: MetricsServer) {
        self.metrics = Some(metrics);
    }

    /// Id of the node.
    pub fn id(&self) -> NodeId {
        self.node
    }

    /// Address at which the node serves its metrics, if the configuration has one.
    pub fn metrics_address(&self) -> Option<Address> {
        self.metrics.as_ref().map(MetricsServer::address)
    }

    /// Whether this node is the leader, as far as it knows.
    ///
    /// Use it to choose the node that does periodic work, and to report the state. A leader that is
    /// cut off from the others learns only after a while that they have elected another one. So two
    /// nodes may return true at the same time. If work must not be done twice, send it to the
    /// service as a write, and let the state decide.
    pub fn is_leader(&self) -> bool {
        self.role_watch.is_leader()
    }

    /// Returns an iterator over the Raft roles of this node: first the current role, then each
    /// later one.
    pub fn role_changes(&self) -> RoleChanges {
        self.role_watch.role_changes()
    }

    /// Whether this node is ready: it may vote, knows a leader, and has executed everything that
    /// was committed up to a second ago. `hovercraft cluster wait` waits for the same condition.
    pub fn caught_up(&self) -> bool {
        self.role_watch.caught_up()
    }

    /// Returns a handle that tells a watchdog whether the node hangs.
    #[doc(hidden)]
    pub fn pulse(&self) -> Pulse {
        Pulse::new(self.role_watch.clone(), self.stopper())
    }

    /// Asks the node to stop, and returns at once.
    pub fn stop(&self) {
        self.stopper.stop();
    }

    /// Returns a handle that can stop the node from any thread.
    pub fn stopper(&self) -> Stopper {
        self.stopper.clone()
    }

    /// Whether the node has stopped, for whatever reason. If so, [`RunningNode::wait`] does not
    /// block.
    pub fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits until the node has stopped, its threads have ended and its sockets are closed.
    ///
    /// # Errors
    /// Why the node stopped, if it was not asked to.
    pub fn wait(mut self) -> Result<(), NodeError> {
        self.join()
    }

    fn join(&mut self) -> Result<(), NodeError> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().unwrap_or(Err(NodeError::Panicked { node: self.node, thread: "network" }))
    }
}

/// Reads of this node's replica, which send no datagram. The futures work on any executor, and
/// dropping one cancels its read.
impl RunningNode {
    /// Executes a read on this node's own replica, whose state may be stale.
    ///
    /// The read sees only committed writes, and never an older state than the reads before it. It is
    /// usually at most one heartbeat behind. But a node that is cut off keeps answering, so there
    /// is no bound. To see a client's own writes, use [`read_stale_after`](Self::read_stale_after).
    ///
    /// In `query`, the context has no client, and its time is that of the latest log entry.
    ///
    /// # Errors
    /// - [`Unavailable`](hovercraft_core::client::CallErrorKind::Unavailable) if the node is not
    ///   running, or its replica is catching up after a start, loading a snapshot, halted, diverged
    ///   or under repair. A client can still read from the other nodes.
    /// - [`Misclassified`](hovercraft_core::client::CallErrorKind::Misclassified) if the request is a
    ///   write.
    /// - [`QueueFull`](hovercraft_core::client::CallErrorKind::QueueFull) if 4096 local reads are
    ///   pending.
    /// - [`Timeout`](hovercraft_core::client::CallErrorKind::Timeout) if the service is busy for
    ///   `client.operation_timeout_ms`.
    /// - The errors that the service causes in a client's read, such as a panic in `query`.
    pub fn read_stale<'a, S: Interface>(
        &'a self,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<'a, S> {
        self.read_stale_after::<S>(Position::default(), request)
    }

    /// Like [`read_stale`](Self::read_stale), but first waits until the replica has reached `position`.
    ///
    /// Pass a client's `position()` to read that client's writes. Later writes of other clients may
    /// still be missing.
    ///
    /// # Errors
    /// As for [`read_stale`](Self::read_stale), and:
    ///
    /// - [`Timeout`](hovercraft_core::client::CallErrorKind::Timeout) if the position is not reached
    ///   within `client.operation_timeout_ms`.
    /// - [`ClusterReplaced`](hovercraft_core::client::CallErrorKind::ClusterReplaced), immediately,
    ///   if the position belongs to another cluster, as it does after a restore.
    pub fn read_stale_after<'a, S: Interface>(
        &'a self,
        position: Position,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<'a, S> {
        let reply = self.local.read(S::encode_request(request), position);
        async move { decode_reply::<S>(reply.await?) }
    }

    /// Returns the metrics of this node and its service in the Prometheus text format, for an
    /// application that serves them itself. The configuration needs no `metrics` address.
    ///
    /// If the service's metrics are unavailable, `hovercraft_service_metrics_up` is 0 and a comment
    /// says why. A node that is not running reports only gauges, with `hovercraft_node_is_ready` 0.
    pub async fn metrics(&self) -> String {
        metrics::collect(self.group, self.node, &self.local).await
    }

    /// Like [`read_stale`](Self::read_stale), but blocks the thread.
    ///
    /// # Errors
    /// As for [`read_stale`](Self::read_stale).
    pub fn blocking_read_stale<S: Interface>(&self, request: &S::Request) -> Result<S::Reply, CallError> {
        self.blocking_read_stale_after::<S>(Position::default(), request)
    }

    /// Like [`read_stale_after`](Self::read_stale_after), but blocks the thread.
    ///
    /// # Errors
    /// As for [`read_stale_after`](Self::read_stale_after).
    pub fn blocking_read_stale_after<S: Interface>(
        &self,
        position: Position,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        decode_reply::<S>(self.local.blocking_read(S::encode_request(request), position)?)
    }

    /// Like [`metrics`](Self::metrics), but blocks the thread.
    pub fn blocking_metrics(&self) -> String {
        block_on(self.metrics())
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        if self.thread.is_some() {
            self.stop();
            if let Err(error) = self.join() {
                tracing::warn!(node = %self.node, %error, "the node had already stopped with an error");
            }
        }
    }
}
