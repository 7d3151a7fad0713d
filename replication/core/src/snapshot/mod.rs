//! Snapshots: their format, the store in which a node keeps them, and their transfer between nodes
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
//!
//! # Format
//! A snapshot is a stream: the length of the metadata (u32, network byte order), the metadata, the
//! state. The node core defines the metadata, and [`crate::applier::Frozen`] the state. The stream
//! is divided into chunks of [`CHUNK_LEN`] bytes; the last one may be shorter. Each chunk has a
//! checksum that also covers its number.
//!
//! A [`SnapshotInfo`] identifies the whole. Its `id` is a hash over index, term, length and all
//! checksums. Equal snapshots of different nodes have equal ids, so a transfer from one node can
//! continue from another.
//!
//! Chunks are the same in messages, on disk and in a backup. The checksums detect accidental
//! damage, not attacks.
//!
//! # Contract of a [`SnapshotStore`]
//! - A snapshot in [`SnapshotStore::list`] is complete, and stays so until it is removed. When
//!   [`SnapshotStore::put`] or [`SnapshotStore::seal`] returns, the snapshot is as safe as the
//!   node's durability policy demands. After a crash during either call, the snapshot is there
//!   completely or not at all.
//! - The snapshot store receives at most one snapshot at a time. Its chunks may arrive in any order
//!   and repeatedly. However, a [`DurableSnapshotStore`](crate::table::DurableSnapshotStore) takes
//!   none that is 1024 or more chunks past the first missing one. A chunk that does not match its
//!   checksum or does not fit is refused at once. [`SnapshotStore::seal`] checks whether all chunks
//!   together are the announced snapshot. Until then the snapshot is not listed, and a restart
//!   discards it.
//! - Reading checks each chunk, and the whole at the end. Damage that has occurred meanwhile is an
//!   error.
//! - A snapshot that is served from a checkpoint (the tables saved on disk) is listed only until
//!   the process ends. After a restart, a received snapshot with tables is such a checkpoint.
//! - The memory used does not depend on the size of a snapshot, except for [`MemorySnapshotStore`],
//!   and for one bit per chunk while receiving.

pub(crate) mod blocks;
mod memory;
pub mod reception;
pub mod stream;
mod window;
mod work;

use std::io::{self, Read, Write};

use bytes::Bytes;

use crate::id::{LogIndex, Term};
use crate::storage::error::StorageError;

pub use crate::storage::snapshot_info::{CHUNK_LEN, SnapshotInfo, chunks_of};
pub use memory::MemorySnapshotStore;
pub use stream::chunk_checksum;
pub use window::ChunkWindow;
pub use work::{
    Reader, SCRUB_STEP_CHUNKS, SnapshotStoreEvent, SnapshotStoreWork, SnapshotWanted, keep,
};

/// A part of a snapshot's stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// Number of the chunk, from 0.
    pub number: u64,
    /// Checksum of the chunk, see [`chunk_checksum`].
    pub checksum: u64,
    /// This chunk's part of the serialized snapshot.
    pub bytes: Bytes,
}

/// The state of a service at one moment, returned by
/// [`StateMachine::view`](crate::StateMachine::view).
pub trait SnapshotView: Send {
    /// Writes the whole state, from which
    /// [`StateMachine::restore_from`](crate::StateMachine::restore_from) makes an equal state.
    ///
    /// Equal states must give equal bytes: a node that receives a snapshot can then continue the
    /// transfer from another node.
    ///
    /// # Errors
    /// Returns the errors of `to`.
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()>;
}

/// Lets a state that is already serialized serve as a snapshot: its bytes are written unchanged.
impl SnapshotView for Vec<u8> {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self)
    }
}

/// A snapshot opened for reading.
pub struct Opened {
    /// The snapshot's identification.
    pub info: SnapshotInfo,
    /// The snapshot's metadata, which the node core defines: the membership, the settings and more.
    pub meta: Bytes,
    /// The state. An error of the kind [`io::ErrorKind::InvalidData`] means that it is damaged.
    pub state: Box<dyn Read + Send>,
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opened")
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

/// Result of receiving a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Received {
    /// The snapshot chunk had not been received before, and is now stored.
    New,
    /// The chunk had been stored before.
    Known,
    /// The chunk was refused.
    Refused(Refusal),
}

/// Reason why a chunk was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// No snapshot is being received.
    NothingBegun,
    /// The snapshot has no chunk with this number, or that chunk has another length. Also used if
    /// the snapshot is too long, or the chunk is too far past the first missing one.
    Mismatch,
    /// The chunk does not match its checksum.
    Checksum,
}

/// Result of [`SnapshotStore::seal`], which tries to complete a snapshot from the chunks received
/// so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sealed {
    /// The snapshot is complete and in the snapshot store.
    Whole(SnapshotInfo),
    /// Chunks are missing, and the value is the number of the first of them. The snapshot store
    /// continues to receive.
    Missing(u64),
    /// All chunks have arrived, but their hash does not match the id of the expected snapshot, or
    /// its tables are malformed. The chunks were discarded.
    Another,
    /// No snapshot is being received.
    NothingBegun,
}

/// Stores snapshots. See the module documentation for the contract.
///
/// After an error, the snapshot that was being written or received is lost, and the listed ones are
/// unchanged. The node must stop after every error but [`StorageError::Full`] and
/// [`StorageError::State`], and those of [`SnapshotStore::read`] and [`SnapshotStore::scrub`].
pub trait SnapshotStore: Send {
    /// Writes a snapshot and returns its identification. It blocks until the snapshot is safe. If
    /// the snapshot store already has the same snapshot, this copy replaces it, because it may be
    /// damaged.
    ///
    /// # Errors
    /// See the trait. An error of `state`, which writes the state, is returned too.
    fn put(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError>;

    /// All snapshots in the snapshot store, by ascending index.
    fn list(&self) -> Vec<SnapshotInfo>;

    /// Reads a chunk; `None` if there is no such snapshot or chunk.
    ///
    /// # Errors
    /// See the trait.
    fn read(&mut self, id: u64, number: u64) -> Result<Option<Chunk>, StorageError>;

    /// Verifies `count` chunks of a snapshot on the disk, from the number `first` on. With the
    /// first chunk it also verifies all other parts that a restart would read. A missing snapshot,
    /// or chunks beyond its end, are not an error.
    ///
    /// # Errors
    /// See the trait.
    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError>;

    /// Opens a snapshot; `None` if there is no such snapshot. Reading its state does not need the
    /// snapshot store any longer.
    ///
    /// # Errors
    /// See the trait.
    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError>;

    /// Starts to receive a snapshot. Chunks already received of the same snapshot are kept, those
    /// of another one are discarded.
    ///
    /// # Errors
    /// See the trait.
    fn begin(&mut self, info: SnapshotInfo) -> Result<(), StorageError>;

    /// Stores a chunk of the snapshot that is being received.
    ///
    /// # Errors
    /// See the trait. A refused chunk is not an error.
    fn receive(&mut self, chunk: &Chunk) -> Result<Received, StorageError>;

    /// The snapshot that is being received.
    fn receiving(&self) -> Option<SnapshotInfo>;

    /// Returns the number of the first chunk at or after `from` that is still missing from the
    /// snapshot being received.
    fn missing(&self, from: u64) -> Option<u64>;

    /// Finishes receiving a snapshot. Adds it to the store if all chunks have arrived and their
    /// contents match the snapshot that the sender announced.
    ///
    /// # Errors
    /// See the trait.
    fn seal(&mut self) -> Result<Sealed, StorageError>;

    /// Discards the snapshot that is being received.
    ///
    /// # Errors
    /// See the trait.
    fn abandon(&mut self) -> Result<(), StorageError>;

    /// Removes a snapshot, if the snapshot store has it.
    ///
    /// # Errors
    /// See the trait.
    fn remove(&mut self, id: u64) -> Result<(), StorageError>;

    /// Removes all snapshots with an index below `index`, and those too damaged to have one.
    ///
    /// # Errors
    /// See the trait.
    fn remove_before(&mut self, index: LogIndex) -> Result<(), StorageError>;
}
