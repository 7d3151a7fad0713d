//! The nodes. Each has a [`Host`](host::Host), on which one process after another runs.
//!
//! [`NodeMut`](handle::NodeMut) passes input to a host. Its `Launcher` executes the actions of a
//! process that is starting up, and its `Driver` executes the outputs of a running node.

mod backlog;
pub(super) mod disk;
mod driver;
pub(super) mod exits;
pub(super) mod handle;
pub(super) mod host;
pub(super) mod hosts;
mod launcher;
pub(super) mod process;
mod service_thread;
pub(super) mod starter;
mod traces;
