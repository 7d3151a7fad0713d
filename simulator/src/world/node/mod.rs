//! Simulated nodes, each a series of processes on a [`Host`](host::Host).
//!
//! [`NodeMut`](handle::NodeMut) feeds input to a host. Outputs are handled by `Launcher` during
//! startup, and by `Driver` afterwards.

pub(super) mod backlog;
pub(super) mod disk;
mod driver;
pub(super) mod exits;
pub(super) mod fatal_writes;
pub(super) mod handle;
pub(super) mod host;
pub(super) mod hosts;
mod launcher;
pub(super) mod process;
mod service_thread;
pub(super) mod starter;
mod startup_files;
