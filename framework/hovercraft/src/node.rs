//! Nodes that run in this process: [`start`] returns a [`RunningNode`].
//!
//! ```no_run
//! # use simulator::Registers;
//! use hovercraft::node::{self, Role};
//! use hovercraft::{ClusterConfig, NodeId};
//!
//! let config = ClusterConfig::load("cluster.toml")?;
//! let node = node::start(&config, NodeId(1), "registers", Registers::default())?;
//!
//! // The iterator ends when the node stops. Any thread can stop it.
//! let stopper = node.stopper();
//! for role in node.role_changes() {
//!     if role == Role::Leader {
//!         stopper.stop();
//!     }
//! }
//! node.wait()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::time::Duration;

#[doc(inline)]
pub use hovercraft_control::node::{InitError, RunningNode};
use hovercraft_core::NodeId;
use hovercraft_core::service::IntoStateMachine;
#[doc(inline)]
pub use hovercraft_runtime::node::{NodeError, Role, RoleChanges, StartError, Stopper};

use crate::ClusterConfig;

/// Starts node `node` of the group that `config` describes, on threads of this process.
///
/// `service` is the node's copy of the replicated service. It implements
/// [`Service`](crate::Service) or [`StateMachine`](crate::service::StateMachine).
/// `name` is the service's name. The cluster keeps it, and refuses a program with another one.
///
/// The node's sockets are open when this function returns, so it receives everything that is sent
/// to it from then on. A node without data waits until its cluster adds it, or until [`init`] begins
/// the cluster. If it cannot start then, [`RunningNode::wait`] returns the reason.
///
/// # Errors
/// Why the node cannot start, and what to do about it.
pub fn start<Kind, S: IntoStateMachine<Kind>>(
    config: &ClusterConfig,
    node: NodeId,
    name: &str,
    service: S,
) -> Result<RunningNode, StartError> {
    hovercraft_engines::install();
    hovercraft_control::node::start(config, node, name, service)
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
