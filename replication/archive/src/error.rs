//! Archive errors.

use std::path::PathBuf;

use hovercraft_core::applier::RestoreError;
use hovercraft_core::service::Incompatibility;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, UnixTime};

/// An error writing, reading or replaying an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A file cannot be read or written.
    #[error("{}", .0.detail())]
    Storage(#[from] StorageError),
    /// A key is unusable, or a base has an invalid signature.
    #[error(transparent)]
    Key(Box<dyn std::error::Error + Send + Sync>),
    /// A segment is corrupt.
    #[error("{} is damaged: {detail}", path.display())]
    Damaged {
        /// The segment.
        path: PathBuf,
        /// What is wrong with it.
        detail: String,
    },
    /// A file was written by another release.
    #[error("another release of HovercRaft wrote {}; use that release", .0.display())]
    Format(PathBuf),
    /// The backup comes from a restored cluster that has no id yet.
    #[error("the restored cluster has no id yet; take the backup again once it has a leader")]
    ClusterWithoutId,
    /// A segment has no valid signature.
    #[error(
        "{} is not signed with this key; use --key to pass the key file that the cluster had at \
         the time. If nobody else could write to the archive, --trust checks only for damage",
        .0.display()
    )]
    Unsigned(PathBuf),
    /// A segment is in the wrong cluster's directory.
    #[error("{} belongs to another cluster ({found})", path.display())]
    Foreign {
        /// The segment.
        path: PathBuf,
        /// The cluster in its header.
        found: ClusterId,
    },
    /// Two files disagree about an entry.
    #[error("{} and {} differ at entry {index}", one.display(), other.display())]
    Conflict {
        /// A segment.
        one: PathBuf,
        /// An overlapping segment, or the preceding file.
        other: PathBuf,
        /// The entry.
        index: LogIndex,
    },
    /// A range of entries is missing.
    #[error("entries {first} to {last} are missing from {}", directory.display())]
    Gap {
        /// The cluster's segment directory.
        directory: PathBuf,
        /// The first missing entry.
        first: LogIndex,
        /// The last missing entry.
        last: LogIndex,
    },
    /// The target precedes all bases.
    #[error("the archive has no base backup from that point or earlier")]
    NoBase,
    /// The base that an archiver relied on is no longer listed.
    #[error("the base backup at entry {0} is missing or cannot be read")]
    BaseLost(LogIndex),
    /// The target is after the last archived entry.
    #[error(
            "the archive ends with entry {last}{}",
            time.map(|time| format!(" at {time}")).unwrap_or_default()
        )]
    AfterEnd {
        /// The last archived entry.
        last: LogIndex,
        /// Its time, if known.
        time: Option<UnixTime>,
    },
    /// The cluster's clock was set back across the target time.
    #[error(
        "the cluster's clock was set back at entry {0}, so that time occurs twice; specify an \
                 entry instead"
    )]
    AmbiguousTime(LogIndex),
    /// This build can't run an archived version of the service.
    #[error("{0}")]
    Incompatible(Incompatibility),
    /// The service cannot load the base.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The service panicked on an entry that the cluster had executed.
    #[error(
        "the service panicked on entry {index}: {message}. Use the binary that the nodes ran at \
         the time"
    )]
    Panic {
        /// The entry.
        index: LogIndex,
        /// The panic message.
        message: String,
    },
    /// The replayed state differs from the cluster's.
    #[error(
        "the state after entry {index} differs from the hash in {}. Use the binary that the nodes \
         ran at the time",
        path.display()
    )]
    HashMismatch {
        /// The segment with the hash.
        path: PathBuf,
        /// The entry.
        index: LogIndex,
    },
    /// The [`Observer`](crate::Observer) stopped the replay.
    #[error("interrupted")]
    Interrupted,
}
