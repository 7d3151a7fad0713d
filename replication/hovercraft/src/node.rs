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

#[doc(inline)]
pub use hovercraft_runtime::node::{NodeError, Role, RoleChanges, RunningNode, StartError, Stopper, start};
