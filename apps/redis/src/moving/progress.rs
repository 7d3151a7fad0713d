//! What an import reports to its user: its progress, and why it has stopped.

use std::time::Duration;

/// The current stage of an [`Importer`](super::Importer).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The source Redis has not started to send its RDB file yet.
    Waiting,
    /// The RDB file is being uploaded to the nodes.
    Uploading {
        /// Bytes of the RDB file that were uploaded to the nodes so far.
        sent: u64,
        /// Size of the file in bytes, if it is known.
        len: Option<u64>,
    },
    /// One node loads the RDB file as a test, to check that the file is valid.
    Checking,
    /// All nodes load the imported RDB file.
    Loading {
        /// Number of keys in the imported RDB file, including expired ones.
        keys: u64,
    },
    /// The cluster applies the replication stream of the source Redis.
    Following {
        /// Bytes of the source's replication stream that the cluster has not applied yet.
        bytes: u64,
        /// Replication lag: the time since the importer first saw that the source Redis had data
        /// that the cluster has not applied yet.
        delay: Duration,
    },
    /// The importer has lost its connection to the source or the cluster, and is retrying. Contains
    /// the reason.
    Retrying(String),
}

/// Receives the progress of an [`Importer`](super::Importer), and passes the user's interrupts to
/// it.
pub trait Observer {
    /// Receives the current stage and progress of the import, up to thousands of times per second.
    fn report(&mut self, progress: Progress);

    /// Returns whether the user has asked to stop the import since the last call.
    fn take_interrupt(&mut self) -> bool;
}

/// The reason why an import has stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The source or the cluster is unreachable or busy. Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The source or the cluster has refused the import, or the data is invalid.
    #[error("{0}")]
    Failed(String),
    /// The [`Observer`] has asked to stop the import.
    #[error("the import was interrupted")]
    Interrupted,
}
