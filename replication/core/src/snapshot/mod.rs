//! Snapshot format, storage and transfer (docs/internals/protocol/snapshots.md).
//!
//! # Who does what
//! | Step | Where |
//! |---|---|
//! | Decide when to take one, and how long to keep it | `node::snapshots` |
//! | Produce the state | [`crate::applier::Frozen`] |
//! | Cut it into chunks | [`stream`] |
//! | Ask a peer for chunks, and check them | `node::snapshots::transfer`, [`reception`] |
//! | Store it | A [`SnapshotStore`]: in files (`hovercraft-storage`), as `checkpoint::transfer`, or in memory |
//! | Run the store | `snapshot_thread` in the runtime and in the simulator |
//! | Install it | `node::handlers::stored_state` |
//!
//! # Format
//! A snapshot is a big-endian `u32` length, that much metadata, and the state
//! ([`crate::applier::Frozen`]). Its chunks are identical on the wire, on disk and in backups.
//! Their checksums detect corruption, not tampering.
//!
//! A snapshot's `id` is a hash of its index, term, length and all chunk checksums. An interrupted
//! transfer can therefore resume from any peer that has a snapshot with the same `id`.
//!
//! # Contract of a [`SnapshotStore`]
//! - Listed snapshots are complete. `put` and `seal` are atomic across crashes, and return once the
//!   snapshot is as durable as the node's policy requires.
//! - One snapshot is received at a time, and a restart discards it until it's sealed. Chunks may be
//!   reordered or duplicated, though a durable store refuses those 1,024 or more past the first
//!   gap. Bad chunks are refused immediately.
//! - Reads verify each chunk and finally the id, and report corruption as an error.
//! - A snapshot served from a checkpoint is only listed until the process exits. After a restart,
//!   that includes received snapshots with tables.
//! - Memory use is independent of snapshot size, apart from one bit per chunk while receiving (and
//!   [`MemorySnapshotStore`]).

pub(crate) mod blocks;
mod memory;
pub mod reception;
pub mod stream;
mod window;
mod work;

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;

use crate::id::{LogIndex, Term};
use crate::storage::error::StorageError;

pub use crate::storage::snapshot_info::{CHUNK_LEN, SnapshotInfo, chunk_count};
pub use memory::MemorySnapshotStore;
pub use stream::chunk_checksum;
pub use window::ChunkWindow;
pub use work::{
    ChunkRequester, SCRUB_STEP_CHUNKS, SnapshotRequest, SnapshotStoreEvent, SnapshotStoreWork,
    save_snapshot,
};

/// Bytes between syncs while a received snapshot or a backup is written.
///
/// A sync costs a cloud disk about 3 ms on top of the data, so much smaller steps would waste most
/// of its bandwidth. Much larger ones would stall a WAL on the same disk.
pub const RECEIVED_SYNC_BYTES: usize = 2 << 20;

/// A part of a snapshot's stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// Zero-based position in the stream.
    pub number: u64,
    /// See [`chunk_checksum`].
    pub checksum: u64,
    /// The payload.
    pub bytes: Bytes,
}

/// Encodes how long a source had the request for a chunk. Saturates after about an hour.
pub(crate) fn held_micros(held: Duration) -> u32 {
    held.as_micros().try_into().unwrap_or(u32::MAX)
}

/// A point-in-time view of a service's state, returned by
/// [`StateMachine::view`](crate::StateMachine::view).
pub trait SnapshotView: Send {
    /// Serializes the entire state, so that
    /// [`StateMachine::restore_from`](crate::StateMachine::restore_from) can rebuild it.
    ///
    /// Equal states must produce identical bytes, so that an interrupted transfer can resume from
    /// another node.
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()>;
}

impl SnapshotView for Vec<u8> {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self)
    }
}

/// A snapshot opened for reading.
pub struct Opened {
    /// Identifies the snapshot.
    pub info: SnapshotInfo,
    /// The node core's metadata, such as the membership and settings.
    pub meta: Bytes,
    /// The state. Corruption is reported as [`io::ErrorKind::InvalidData`].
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
    /// The chunk was stored.
    New,
    /// The chunk was a duplicate.
    Duplicate,
    /// The chunk was refused.
    Refused(Refusal),
}

/// Why a chunk was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// No snapshot is being received.
    NotReceiving,
    /// The chunk's number or length is wrong, the snapshot is too large, or the chunk is too far
    /// past the first gap.
    Mismatch,
    /// The chunk does not match its checksum.
    Checksum,
}

/// Result of [`SnapshotStore::seal`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sealed {
    /// The snapshot is complete and stored.
    Complete(SnapshotInfo),
    /// This is the first missing chunk. Reception continues.
    Missing(u64),
    /// The chunks don't hash to the expected id or contain malformed tables, and were discarded.
    Invalid,
    /// No snapshot is being received.
    NotReceiving,
}

/// Stores snapshots under the [module's contract](self).
///
/// # Errors
/// An error discards the snapshot being written or received, but leaves listed ones intact. It's
/// fatal unless it is `Full` or `State`, or comes from `read` or `scrub`.
pub trait SnapshotStore: Send {
    /// Writes a snapshot, blocking until it's durable. An existing copy is replaced, since it may
    /// be corrupt. Errors from `state` are passed on.
    fn put(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError>;

    /// All snapshots, by ascending index.
    fn list(&self) -> Vec<SnapshotInfo>;

    /// Reads a chunk, if it exists.
    fn read(&mut self, id: u64, number: u64) -> Result<Option<Chunk>, StorageError>;

    /// Verifies `count` chunks starting at `first`, ignoring any that don't exist. Along with chunk
    /// 0, it verifies everything else that a restart would read. If consecutive calls cover all
    /// chunks, the last one also verifies the snapshot's id.
    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError>;

    /// Opens a snapshot, if it exists. The reader is independent of the store.
    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError>;

    /// Starts or resumes receiving a snapshot, discarding the chunks of any other.
    fn begin(&mut self, info: SnapshotInfo) -> Result<(), StorageError>;

    /// Stores a received chunk. Refusing it is not an error.
    fn receive(&mut self, chunk: &Chunk) -> Result<Received, StorageError>;

    /// The snapshot being received.
    fn receiving(&self) -> Option<SnapshotInfo>;

    /// The first chunk at or after `from` that hasn't been received.
    fn next_missing(&self, from: u64) -> Option<u64>;

    /// Adds the received snapshot to the store, if it's complete and matches its id.
    fn seal(&mut self) -> Result<Sealed, StorageError>;

    /// Discards the snapshot being received.
    fn abandon(&mut self) -> Result<(), StorageError>;

    /// Removes a snapshot, if it exists.
    fn remove(&mut self, id: u64) -> Result<(), StorageError>;

    /// Removes all snapshots before `index`, and any whose index is unreadable.
    fn remove_before(&mut self, index: LogIndex) -> Result<(), StorageError>;
}
