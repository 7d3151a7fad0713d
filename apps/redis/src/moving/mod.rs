//! Moves data into a cluster and out of it (docs/guide/redis/moving.md).
//!
//! An [`Importer`] sends an RDB file, and perhaps the replication stream of a running Redis,
//! through the log in steps. An [`Export`] is the RDB file in a snapshot of one node. This program
//! parses no RDB file: only Redis reads and writes them, so they may have any type of value.

mod export;
mod follow;
mod importer;
mod progress;
mod session;
mod source;
pub(crate) mod step;

pub use export::Export;
pub use importer::Importer;
pub use progress::{Error, Observer, Progress};
pub use source::Source;

pub use crate::server::Directory;
