//! Work for the snapshot store and WAL reader. The driver executes it in order and reports every
//! event. It may block indefinitely, so it must stay off the network thread.

use bytes::Bytes;
use r2p2::Address;
use r2p2::wire::ClientKey;

use super::SnapshotView;
use super::{CHUNK_LEN, Chunk, Received, Sealed, SnapshotInfo, SnapshotStore};
use crate::id::{LogIndex, NodeId, Term};
use crate::storage::wal::SCRUB_STEP_BYTES;
use crate::storage::{StorageError, StoredRecord};

/// Number of chunks that one [`SnapshotStoreWork::Scrub`] checks.
pub const SCRUB_STEP_CHUNKS: u64 = (SCRUB_STEP_BYTES / CHUNK_LEN) as u64;

/// Who requested a snapshot chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChunkRequester {
    /// Another node.
    Peer(NodeId),
    /// An admin client downloading a backup.
    Operator {
        /// The client's address.
        from: Address,
        /// The request id.
        rid: u16,
        /// The client key, if authenticated.
        key: Option<ClientKey>,
        /// The nonce to echo in the reply.
        nonce: Option<u64>,
    },
}

/// Work for a snapshot store.
///
/// Taking and installing snapshots are [`crate::applier::Work`], to order them with execution.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotStoreWork {
    /// Read a chunk. Results in `Read`, `NotFound` or `Unreadable`.
    Read {
        /// The requester.
        to: ChunkRequester,
        /// Id of the snapshot.
        id: u64,
        /// Number of the chunk.
        number: u64,
    },
    /// Call [`SnapshotStore::begin`]. No result.
    Begin(SnapshotInfo),
    /// Store a received chunk. Results in `Received`.
    Receive(Chunk),
    /// Verify and store the received snapshot. Results in `Sealed`.
    Seal,
    /// Discard the snapshot being received. No result.
    Abandon,
    /// Remove all snapshots before this index. No result.
    RemoveBefore(LogIndex),
    /// Remove the snapshot with this id. No result.
    Remove(u64),
    /// Check [`SCRUB_STEP_CHUNKS`] chunks. Results in `Scrubbed`.
    Scrub {
        /// Id of the snapshot.
        id: u64,
        /// The first chunk to check.
        first: u64,
    },
    /// Do one step of exporting the newest checkpoint as a snapshot. Results in `Exporting`, or
    /// finally `Exported`.
    Export,
    /// Cancel the running export. No result.
    CancelExport,
    /// Check the next part of the tables. Results in `TablesScrubbed`.
    ScrubTables,
    /// Read the WAL. Results in `WalRead`.
    ReadWal {
        /// Index of the first record.
        first: LogIndex,
        /// Stop once this many bytes have been read.
        bytes_max: usize,
    },
    /// Check the next part of the WAL. Results in `WalScrubbed`.
    ScrubWal,
}

/// Result of a snapshot store's work.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotStoreEvent {
    /// Optional progress report: the bytes of state saved so far.
    Saving(u64),
    /// The state is as durable as the node's policy requires.
    Saved {
        /// The snapshot or checkpoint.
        info: SnapshotInfo,
        /// A checkpoint's [`table_growth`](crate::applier::ApplyReport::table_growth), or 0 for a
        /// snapshot.
        growth: u64,
        /// The size of a checkpoint's state outside tables in bytes, or 0 for a snapshot.
        state_len: u64,
    },
    /// The save failed and left nothing behind. The error is `None` if the service had panicked or
    /// a snapshot has since replaced the state.
    NotSaved(Option<StorageError>),
    /// An export step finished, with this many bytes done in total.
    Exporting(u64),
    /// A checkpoint can now be read as this snapshot.
    Exported(SnapshotInfo),
    /// A chunk was read.
    Read {
        /// The requester.
        to: ChunkRequester,
        /// The chunk's snapshot.
        info: SnapshotInfo,
        /// The chunk.
        chunk: Chunk,
    },
    /// There is no such snapshot or chunk.
    NotFound {
        /// The requester.
        to: ChunkRequester,
        /// Id of the snapshot.
        id: u64,
        /// Number of the chunk.
        number: u64,
    },
    /// Reading a chunk failed.
    Unreadable {
        /// The requester.
        to: ChunkRequester,
        /// Id of the snapshot.
        id: u64,
        /// Number of the chunk.
        number: u64,
        /// The reason.
        error: StorageError,
    },
    /// The result of scrubbing part of the snapshot with this id.
    Scrubbed(u64, Result<(), StorageError>),
    /// Part of the tables was scrubbed; `true` if that completed a pass.
    TablesScrubbed(bool),
    /// The result of reading the WAL from this index.
    WalRead(LogIndex, Result<Vec<StoredRecord>, StorageError>),
    /// The result of [`Wal::scrub`](crate::storage::Wal::scrub).
    WalScrubbed(Result<bool, StorageError>),
    /// A received chunk was stored or refused.
    Received {
        /// Number of the chunk.
        number: u64,
        /// The outcome.
        received: Received,
    },
    /// Verification of a received snapshot has finished.
    Sealed {
        /// The outcome.
        sealed: Sealed,
        /// The metadata, if the snapshot is complete.
        meta: Option<Bytes>,
    },
    /// A snapshot has replaced the applier's state.
    Installed(SnapshotInfo),
    /// The disk filled up while receiving, and the partial snapshot was discarded.
    NotReceived(SnapshotInfo),
}

impl SnapshotStoreEvent {
    pub(crate) fn from_save_error(error: StorageError) -> Result<Self, StorageError> {
        match error {
            // A service fails the same way on every replica, so stopping would destroy a diskless
            // cluster.
            StorageError::Full(_) | StorageError::State(_) => Ok(Self::NotSaved(Some(error))),
            _ => Err(error),
        }
    }
}

/// Request to take a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotRequest {
    /// Index of the last entry to include.
    pub index: LogIndex,
    /// Term of that entry.
    pub term: Term,
    /// Encoded metadata, such as the membership and settings.
    pub meta: Bytes,
}

/// Saves `state` as the `wanted` snapshot. Any error is fatal.
pub fn save_snapshot(
    snapshot_store: &mut dyn SnapshotStore,
    wanted: &SnapshotRequest,
    state: Box<dyn SnapshotView>,
) -> Result<SnapshotStoreEvent, StorageError> {
    match snapshot_store.put(wanted.index, wanted.term, &wanted.meta, state) {
        Ok(info) => Ok(SnapshotStoreEvent::Saved {
            info,
            growth: 0,
            state_len: 0,
        }),
        Err(error) => SnapshotStoreEvent::from_save_error(error),
    }
}
