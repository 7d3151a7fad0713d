//! Work that the node core has for a snapshot store and for the reader of its journal, and the
//! results, as plain data.
//!
//! The driver does the work in the order in which it was handed out, and reports every
//! [`SnapshotStoreEvent`]. The work may take any time, so it must not run on the network thread.

use bytes::Bytes;
use r2p2::Address;
use r2p2::wire::ClientKey;

use super::SnapshotView;
use super::{CHUNK_LEN, Chunk, Received, Sealed, SnapshotInfo, SnapshotStore};
use crate::id::{LogIndex, NodeId, Term};
use crate::storage::journal::SCRUB_STEP_BYTES;
use crate::storage::{StorageError, StoredRecord};

/// Number of chunks that one [`SnapshotStoreWork::Scrub`] checks.
pub const SCRUB_STEP_CHUNKS: u64 = (SCRUB_STEP_BYTES / CHUNK_LEN) as u64;

/// The receiver of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reader {
    /// Another node.
    Peer(NodeId),
    /// An operator, for a backup.
    Operator {
        /// Address of the operator.
        from: Address,
        /// Request id of the operator's request.
        rid: u16,
        /// The operator's key, if it has one.
        key: Option<ClientKey>,
        /// The number that the reply repeats.
        nonce: Option<u64>,
    },
}

/// Work for a snapshot store.
///
/// Taking and installing snapshots are missing here, because they have a place in the order of
/// execution. See [`crate::applier::Work`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotStoreWork {
    /// Read a chunk. Results in [`SnapshotStoreEvent::Read`], [`SnapshotStoreEvent::NotHere`] or
    /// [`SnapshotStoreEvent::Unreadable`].
    Read {
        /// Receiver of the chunk.
        to: Reader,
        /// Id of the snapshot.
        id: u64,
        /// Number of the chunk.
        number: u64,
    },
    /// Start to receive a snapshot; see [`SnapshotStore::begin`]. Has no result.
    Begin(SnapshotInfo),
    /// Store a received chunk. Results in [`SnapshotStoreEvent::Received`].
    Receive(Chunk),
    /// Check and store the received snapshot. Results in [`SnapshotStoreEvent::Sealed`].
    Seal,
    /// Discard the snapshot that is being received. Has no result.
    Abandon,
    /// Remove all snapshots with a smaller index. Has no result.
    RemoveBefore(LogIndex),
    /// Remove the snapshot with this id. Has no result.
    Remove(u64),
    /// Check [`SCRUB_STEP_CHUNKS`] chunks of a snapshot. Results in
    /// [`SnapshotStoreEvent::Scrubbed`].
    Scrub {
        /// Id of the snapshot.
        id: u64,
        /// Number of the first chunk.
        first: u64,
    },
    /// Take the next step towards a view of the newest checkpoint. Results in
    /// [`SnapshotStoreEvent::Taking`], or after the last step in [`SnapshotStoreEvent::Taken`].
    Export,
    /// Drop the steps of an export so far. Has no result.
    CancelExport,
    /// Remove the tables to make room for newer ones. If they are intact, this fails, and the next
    /// process finds them damaged. Has no result.
    DiscardTables,
    /// Check the next part of the tables. Results in [`SnapshotStoreEvent::TablesScrubbed`].
    ScrubTables,
    /// Read records; see [`Journal::read`](crate::storage::Journal::read). Results in
    /// [`SnapshotStoreEvent::JournalRead`].
    ReadJournal {
        /// Index of the first record.
        first: LogIndex,
        /// Length in bytes after which no further record is wanted.
        bytes_max: usize,
    },
    /// Check the next part of the journal. Results in [`SnapshotStoreEvent::JournalScrubbed`].
    ScrubJournal,
}

/// Result of a snapshot store's work.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotStoreEvent {
    /// A snapshot was taken and is safe.
    Taken(SnapshotInfo),
    /// The snapshot that is being taken has this many bytes so far. A driver may omit this event,
    /// except for an export.
    Taking(u64),
    /// A checkpoint is safe.
    Saved {
        /// The checkpoint.
        info: SnapshotInfo,
        /// Bytes of changes to the tables, from the start of this node up to the checkpoint; see
        /// [`table_growth`](crate::applier::ApplyReport::table_growth).
        growth: u64,
    },
    /// No checkpoint was written: for this reason, or because a snapshot has replaced its state.
    NotSaved(Option<StorageError>),
    /// A chunk was read.
    Read {
        /// Receiver of the chunk.
        to: Reader,
        /// The snapshot.
        info: SnapshotInfo,
        /// The chunk.
        chunk: Chunk,
    },
    /// There is no such snapshot or chunk.
    NotHere {
        /// The node or operator that requested the chunk.
        to: Reader,
        /// Id of the requested snapshot.
        id: u64,
        /// Number of the requested chunk.
        number: u64,
    },
    /// A chunk could not be read.
    Unreadable {
        /// The node or operator that requested the chunk.
        to: Reader,
        /// Id of the snapshot.
        id: u64,
        /// The reason.
        error: StorageError,
    },
    /// Chunks of the snapshot with this id were checked.
    Scrubbed(u64, Result<(), StorageError>),
    /// A part of the tables was checked, and whether that has ended a pass.
    TablesScrubbed(bool),
    /// The records from this index on were read.
    JournalRead(LogIndex, Result<Vec<StoredRecord>, StorageError>),
    /// A part of the journal was checked; see [`Journal::scrub`](crate::storage::Journal::scrub).
    JournalScrubbed(Result<bool, StorageError>),
    /// A received chunk was stored or refused.
    Received {
        /// Number of the chunk.
        number: u64,
        /// Result for the chunk.
        received: Received,
    },
    /// The received snapshot was checked.
    Sealed {
        /// Result of the check.
        sealed: Sealed,
        /// The snapshot's metadata, if the snapshot is complete.
        meta: Option<Bytes>,
    },
    /// A snapshot has replaced the state of the applier.
    Installed(SnapshotInfo),
    /// A snapshot at this index could not be taken, because the disk is full. Nothing of it is
    /// left.
    NotTaken(LogIndex),
    /// A snapshot at this index could not be taken, because the service has failed to write its
    /// state, for this reason. Nothing of it is left.
    NotWritten(LogIndex, String),
    /// The snapshot could not be received, because the disk is full. Nothing of it is left.
    NotReceived(SnapshotInfo),
}

/// Request to take a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotWanted {
    /// Index of the last entry that the snapshot is to contain.
    pub index: LogIndex,
    /// Term of that entry.
    pub term: Term,
    /// The node core's metadata.
    pub meta: Bytes,
}

/// Writes a state into the snapshot store. The caller has frozen it at [`SnapshotWanted::index`].
///
/// # Errors
/// As for [`carry_out`](crate::table::carry_out).
pub fn keep(
    snapshot_store: &mut dyn SnapshotStore,
    wanted: &SnapshotWanted,
    state: Box<dyn SnapshotView>,
) -> Result<SnapshotStoreEvent, StorageError> {
    let SnapshotWanted { index, term, ref meta } = *wanted;
    match snapshot_store.put(index, term, meta, state) {
        Ok(info) => Ok(SnapshotStoreEvent::Taken(info)),
        Err(StorageError::Full(_)) => Ok(SnapshotStoreEvent::NotTaken(index)),
        // Every replica would fail alike, so a stop would lose a cluster that has no disks.
        Err(StorageError::State(reason)) => Ok(SnapshotStoreEvent::NotWritten(index, reason)),
        Err(error) => Err(error),
    }
}
