//! Nodes that run in this process: [`start`] returns a [`RunningNode`].

#[doc(inline)]
pub use hovercraft_runtime::node::{NodeError, Role, RoleChanges, RunningNode, StartError, Stopper, start};
