//! [`ArchiveError`].

use std::path::PathBuf;

use hovercraft_core::applier::RestoreError;
use hovercraft_core::service::Incompatibility;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, UnixTime};

/// The reason why an archive cannot be written, read or replayed.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A file cannot be read or written.
    #[error("{}", .0.detail())]
    Storage(#[from] StorageError),
    /// A key cannot be used, or the signature of a base is invalid.
    #[error(transparent)]
    Key(Box<dyn std::error::Error + Send + Sync>),
    /// A segment differs from what was written.
    #[error("{} is damaged: {detail}", path.display())]
    Damaged {
        /// The segment.
        path: PathBuf,
        /// A description of the problem.
        detail: String,
    },
    /// A file has the format of another release.
    #[error("another release of HovercRaft wrote {}; use that release", .0.display())]
    Format(PathBuf),
    /// A backup is of a restored cluster that has not chosen its id yet.
    #[error("the restored cluster has no id yet; take the backup again once it has a leader")]
    ClusterWithoutId,
    /// A segment has no valid signature.
    #[error(
        "{} is not signed with this key; name the key file that the cluster had at the time with \
         --key. If nobody else could write to the archive, --trust checks only for damage",
        .0.display()
    )]
    Unsigned(PathBuf),
    /// A segment is in the directory of another cluster.
    #[error("{} belongs to another cluster ({found})", path.display())]
    Foreign {
        /// The segment.
        path: PathBuf,
        /// The cluster that the segment names.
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
    /// No segment has these entries.
    #[error("entries {first} to {last} are missing from {}", directory.display())]
    Gap {
        /// The directory of the cluster's segments.
        directory: PathBuf,
        /// The first missing entry.
        first: LogIndex,
        /// The last missing entry.
        last: LogIndex,
    },
    /// The target precedes all bases.
    #[error("the archive has no base backup from that point or earlier")]
    NoBase,
    /// The target is after the last archived entry.
    #[error("the archive ends with entry {last}{}", time.map(|time| format!(" at {time}")).unwrap_or_default())]
    AfterEnd {
        /// The last archived entry.
        last: LogIndex,
        /// Its time, if that is known.
        time: Option<UnixTime>,
    },
    /// An operator has set the cluster's clock back across the target.
    #[error(
        "the cluster's clock was set back at entry {0}, so that time occurs twice; name an entry \
         instead"
    )]
    AmbiguousTime(LogIndex),
    /// This build cannot execute a version of the service in the archive.
    #[error("{0}")]
    Incompatible(Incompatibility),
    /// The service cannot load the base.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The service has panicked on an entry that the cluster executed.
    #[error(
        "the service panicked on entry {index}: {message}. Use the binary that the nodes ran at \
         the time"
    )]
    Panic {
        /// The entry.
        index: LogIndex,
        /// The message of the panic.
        message: String,
    },
    /// The replayed state is not the one that the cluster had.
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
    /// The [`Observer`](crate::Observer) has stopped the replay.
    #[error("interrupted")]
    Interrupted,
}
