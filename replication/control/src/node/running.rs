//! The handle of a node that runs in this process.

use std::thread::JoinHandle;

use hovercraft_core::id::NodeId;
use hovercraft_runtime::node::role_watch::RoleWatch;
use hovercraft_runtime::node::{NodeError, Pulse, RoleChanges, Stopper};
use r2p2::Address;

use crate::metrics::MetricsServer;

/// A node that runs on threads of this process. Dropping it stops the node and waits for its
/// threads.
#[derive(Debug)]
pub struct RunningNode {
    node: NodeId,
    stopper: Stopper,
    role_watch: RoleWatch,
    /// The network thread, until it has been joined.
    thread: Option<JoinHandle<Result<(), NodeError>>>,
    metrics: Option<MetricsServer>,
}

impl RunningNode {
    /// Takes charge of a node whose network thread is `thread`.
    pub(super) fn new(
        node: NodeId,
        stopper: Stopper,
        role_watch: RoleWatch,
        thread: JoinHandle<Result<(), NodeError>>,
    ) -> Self {
        Self { node, stopper, role_watch, thread: Some(thread), metrics: None }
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
    pub fn metrics(&self) -> Option<Address> {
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
