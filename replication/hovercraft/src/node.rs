//! Nodes that run in this process: [`start`] returns a [`RunningNode`].
//!
//! ```no_run
//! # use simulator::Registers;
//! use hovercraft::node::{self, Role};
//! use hovercraft::{ClusterConfig, NodeId};
//!
//! let config = ClusterConfig::load("cluster.toml".as_ref())?;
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

use hovercraft_core::NodeId;
use hovercraft_core::service::IntoStateMachine;
#[doc(inline)]
pub use hovercraft_runtime::node::{NodeError, Role, RoleChanges, RunningNode, StartError, Stopper};

use crate::ClusterConfig;

/// Starts node `node` of the group that `config` describes, on threads of this process.
///
/// `service` is the node's copy of the replicated service. It implements
/// [`Service`](crate::Service) or [`StateMachine`](crate::service::StateMachine).
/// `name` is the service's name. The cluster keeps it, and refuses a program with another one.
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
    hovercraft_engines::install();
    hovercraft_runtime::node::start(config, node, name, service)
}
