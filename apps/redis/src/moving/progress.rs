//! Progress and errors of an import.

use std::time::Duration;

/// The current stage of an [`Importer`](super::Importer).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ImportProgress {
    /// The source hasn't started sending its RDB file.
    Waiting,
    /// The RDB file is being uploaded to the nodes.
    Uploading {
        /// Bytes uploaded so far.
        sent: u64,
        /// The file's size in bytes, if known.
        len: Option<u64>,
    },
    /// One node is test-loading the file.
    Checking,
    /// All nodes are loading the file.
    Loading {
        /// Number of keys in the file, including expired ones.
        keys: u64,
    },
    /// The cluster is applying the source's replication stream.
    Following {
        /// Bytes that the cluster hasn't applied yet.
        bytes: u64,
        /// Time since the importer first saw the oldest of them.
        delay: Duration,
    },
    /// Reconnecting to the source or the cluster, for the given reason.
    Retrying(String),
}

/// Watches and interrupts an [`Importer`](super::Importer).
pub trait Observer {
    /// Receives a progress update, up to thousands of times per second.
    fn report(&mut self, progress: ImportProgress);

    /// Returns whether the user has asked to stop since the last call.
    fn take_interrupt(&mut self) -> bool;
}

/// Why an import stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The source or the cluster is unreachable or busy. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The source or the cluster rejected the import, or the data is invalid.
    #[error("{0}")]
    Failed(String),
    /// The [`Observer`] asked to stop.
    #[error("the import was interrupted")]
    Interrupted,
}
