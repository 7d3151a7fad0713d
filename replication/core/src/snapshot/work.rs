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

/// The party for which a snapshot chunk is read: another node, or an operator who takes a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reader {
    /// The snapshot chunk is read for another node.
    Peer(NodeId),
    /// The snapshot chunk goes to an administration client that is downloading a backup.
    Operator {
        /// Address of the administration client that is downloading the snapshot as a backup.
        from: Address,
        /// Request id of the operator's request.
        rid: u16,
        /// The client key with which the operator has authenticated its request for the snapshot
        /// chunk, if any.
        key: Option<ClientKey>,
        /// The nonce of the operator's request, which the reply echoes.
        nonce: Option<u64>,
    },
}

/// Work for a snapshot store.
///
/// Taking and installing snapshots are not here, because they must happen at a specific point in
/// the order of execution. See [`crate::applier::Work`].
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
        /// Number of the first snapshot chunk to check for damage.
        first: u64,
    },
    /// Take the next step in converting the newest checkpoint (the incrementally saved state on
    /// disk) into a snapshot that other nodes and backups can read. Results in
    /// [`SnapshotStoreEvent::Exporting`], or after the last step in
    /// [`SnapshotStoreEvent::Exported`].
    Export,
    /// Cancel the running conversion of a checkpoint (the incrementally saved state on disk) into a
    /// snapshot, and drop its progress. No event reports a result.
    CancelExport,
    /// Check the next part of the service's on-disk tables for damage. Results in
    /// [`SnapshotStoreEvent::TablesScrubbed`].
    ScrubTables,
    /// Read log entries from the on-disk journal; see
    /// [`Journal::read`](crate::storage::Journal::read). Results in
    /// [`SnapshotStoreEvent::JournalRead`].
    ReadJournal {
        /// Log index of the first record to read from the journal.
        first: LogIndex,
        /// Size limit in bytes. Reading stops once the records read so far have reached it.
        bytes_max: usize,
    },
    /// Check the next part of the journal. Results in [`SnapshotStoreEvent::JournalScrubbed`].
    ScrubJournal,
}

/// Result of a snapshot store's work.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotStoreEvent {
    /// This many bytes of the state have been saved so far. The store may omit this event.
    Saving(u64),
    /// The state was saved, as durably as the node's policy demands.
    Saved {
        /// The snapshot or checkpoint.
        info: SnapshotInfo,
        /// The [`table_growth`](crate::applier::ApplyReport::table_growth) that a checkpoint
        /// contains; 0 for a snapshot.
        growth: u64,
    },
    /// The state was not saved, and nothing of the attempt is left.
    ///
    /// The error is [`StorageError::Full`] or [`StorageError::State`]. There is none if the service
    /// had panicked, or if a snapshot has replaced the state meanwhile.
    NotSaved(Option<StorageError>),
    /// A step of [`SnapshotStoreWork::Export`] has ended, after this many bytes in total.
    Exporting(u64),
    /// A checkpoint can now be read as this snapshot.
    Exported(SnapshotInfo),
    /// A chunk was read.
    Read {
        /// The node or operator that has asked for this snapshot chunk.
        to: Reader,
        /// The snapshot to which the chunk belongs.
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
        /// Number of the requested chunk within the snapshot.
        number: u64,
    },
    /// The snapshot store could not read a requested chunk of a snapshot.
    Unreadable {
        /// The node or operator that requested the chunk.
        to: Reader,
        /// Id of the snapshot.
        id: u64,
        /// The reason.
        error: StorageError,
    },
    /// The result of checking some chunks of a stored snapshot for damage. The number is the
    /// snapshot's id.
    Scrubbed(u64, Result<(), StorageError>),
    /// A part of the tables was checked for damage. The value says whether that has completed a
    /// pass over all tables.
    TablesScrubbed(bool),
    /// The result of reading journal records, with the index of the first requested one.
    JournalRead(LogIndex, Result<Vec<StoredRecord>, StorageError>),
    /// A part of the on-disk journal was checked for damage; see
    /// [`Journal::scrub`](crate::storage::Journal::scrub).
    JournalScrubbed(Result<bool, StorageError>),
    /// A received chunk was stored or refused.
    Received {
        /// Number of the chunk.
        number: u64,
        /// Whether the snapshot store has stored the received chunk, already had it, or has refused
        /// it.
        received: Received,
    },
    /// The snapshot store has finished verifying a snapshot received from another node. `sealed`
    /// says whether the snapshot is complete and is the one that the sender announced.
    Sealed {
        /// Result of verifying the snapshot that was received from another node.
        sealed: Sealed,
        /// The snapshot's metadata, if the snapshot is complete.
        meta: Option<Bytes>,
    },
    /// A snapshot has replaced the state of the applier.
    Installed(SnapshotInfo),
    /// The snapshot could not be received, because the disk is full. Nothing of it is left.
    NotReceived(SnapshotInfo),
}

impl SnapshotStoreEvent {
    /// Returns the event for a save that can be retried, or else the error that stops the node.
    pub(crate) fn of_failed_save(error: StorageError) -> Result<Self, StorageError> {
        match error {
            // A service fails alike on every replica, so a stop would lose a cluster without disks.
            StorageError::Full(_) | StorageError::State(_) => Ok(Self::NotSaved(Some(error))),
            _ => Err(error),
        }
    }
}

/// Request to take a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotWanted {
    /// Index of the last entry that the snapshot is to contain.
    pub index: LogIndex,
    /// Term of the last entry that the snapshot is to contain.
    pub term: Term,
    /// The encoded metadata to store with the snapshot, such as the membership and the settings.
    pub meta: Bytes,
}

/// Saves `state` as a snapshot in `snapshot_store`, and returns an event that reports the outcome.
/// `state` must be the state as of the log index [`SnapshotWanted::index`].
///
/// # Errors
/// As for [`carry_out`](crate::table::carry_out).
pub fn keep(
    snapshot_store: &mut dyn SnapshotStore,
    wanted: &SnapshotWanted,
    state: Box<dyn SnapshotView>,
) -> Result<SnapshotStoreEvent, StorageError> {
    let SnapshotWanted {
        index,
        term,
        ref meta,
    } = *wanted;
    let saved = snapshot_store.put(index, term, meta, state);
    saved
        .map(|info| SnapshotStoreEvent::Saved { info, growth: 0 })
        .or_else(SnapshotStoreEvent::of_failed_save)
}
