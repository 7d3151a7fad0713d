//! Imports data into a cluster, and exports it.
//!
//! An [`Importer`] sends an RDB file through the log, optionally followed by the replication stream
//! of a running Redis. An [`Export`] is the RDB file from one node's snapshot. Only Redis itself
//! parses these files, so they can contain any type of value. See docs/guide/redis/moving.md.

mod export;
mod follow;
mod importer;
mod progress;
mod session;
mod source;
pub(crate) mod step;

pub use export::Export;
pub use importer::Importer;
pub use progress::{Error, ImportProgress, Observer};
pub use source::Source;

pub use crate::server::Directory;
