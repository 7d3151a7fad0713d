//! Nodes that run in this process: [`start`] returns a [`Pulse, RunningNode`].

#[doc(inline)]
pub use hovercraft_runtime::node::{NodeError, Role, RoleChanges, RunningNode, StartError, Stopper, start};
