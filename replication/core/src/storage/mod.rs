//! A node's durable state (docs/internals/protocol/restart.md).
//!
//! # Contract
//! The driver writes [`Persist`] batches to a [`Storage`] in order. Once one is as durable as the
//! policy requires, it calls [`crate::Node::handle_persisted`], which covers all earlier batches
//! too.
//!
//! Batches are numbered from 1, and the numbering continues across restarts. This lets peers detect
//! a *stale store*: a data directory that was rolled back to an earlier state.
//!
//! Votes and vote requests wait until the term and vote are persisted. Acknowledgements, the
//! leader's own match index and execution cover only persisted entries. Nothing else waits for the
//! disk.
//!
//! After a crash, [`Storage::load`] returns everything synced, plus any *prefix* of the later
//! batches. Batches are atomic, except that a compaction which replaces the whole log may be stored
//! first, along with the hard state and boot ids.
//!
//! # Damage
//! If a persisted batch is corrupted, loading either fails or returns the correct hard state and
//! terms. In the latter case the node fetches the lost records from its peers and rewrites them
//! ([`Persist::is_repair`]).

mod disk_space;
pub(crate) mod error;
pub mod hashes;
mod identity;
mod record;
pub(crate) mod snapshot_info;
pub mod starts;
mod terms;
pub mod wal;

use bytes::Bytes;

use crate::id::{LogIndex, MemberId, Term};
pub use crate::storage::disk_space::DiskSpace;
pub(crate) use crate::storage::error::wrapped_open_files;
pub use crate::storage::error::{
    Fault, StorageError, io_error, io_error_at, io_error_in, is_out_of_descriptors,
};
use crate::storage::hashes::ConfirmedHashes;
pub use crate::storage::identity::{Data, Identity};
pub use crate::storage::record::{ENTRY_LEN, MESSAGE_LEN_MAX, StoredRecord};
use crate::storage::snapshot_info::SnapshotInfo;
use crate::storage::starts::Starts;
pub use crate::storage::terms::{TermRun, Terms};
pub use crate::storage::wal::{MemoryWal, Wal};

/// The term and vote, which Raft must never forget and which are always written together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The current term.
    pub term: Term,
    /// The candidate voted for in this term.
    pub vote: Option<MemberId>,
}

/// How much a peer is known to have persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerStorage {
    /// The peer.
    pub member: MemberId,
    /// The random process id in the peer's latest message.
    pub process: u32,
    /// Number of the last batch that the peer persisted.
    pub stored: u64,
}

impl PeerStorage {
    /// Merges `updates` into `all`, replacing existing records for the same member.
    pub fn update(all: &mut Vec<Self>, updates: &[Self]) {
        for new in updates {
            match all.iter_mut().find(|known| known.member == new.member) {
                Some(known) => *known = *new,
                None => all.push(*new),
            }
        }
    }
}

/// A batch of changes to a node's durable state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Persist {
    /// The batch's sequence number.
    pub number: u64,
    /// Term and vote, if they have changed.
    pub hard_state: Option<HardState>,
    /// Boot ids of members heard from for the first time.
    pub boot_ids: Vec<(MemberId, u64)>,
    /// Updates to [`Stored::peers`].
    pub peers: Vec<PeerStorage>,
    /// Replaces [`Stored::starts`]. Empty except in a process's first batch.
    pub starts: Starts,
    /// State hashes confirmed since the last batch. Each is dropped when its entry is compacted.
    pub hashes: ConfirmedHashes,
    /// Index and term of a persisted snapshot, up to which the log may be removed. If the stored
    /// entry there has a different term, the whole log must be removed.
    pub compacted: Option<(LogIndex, Term)>,
    /// Set when the WAL is damaged, to keep this and later batches apart from earlier ones. Once
    /// the earlier records are compacted, a restart never reads those batches. Not stored.
    pub isolates_damage: bool,
    /// Hints that a checkpoint was just taken, so the storage may index the earlier records to
    /// avoid reading them at startup. Not stored.
    pub follows_checkpoint: bool,
    /// Set when the node becomes or stops being its group's only member, or continues as such after
    /// a possible loss. The storage must sync everything up to this batch, whatever its policy, and
    /// then clear [`Stored::may_have_lost_writes`]. Not stored.
    pub is_by_sole_member: bool,
    /// Whether the batch rewrites lost records, without changing any term or removing any record. A
    /// repair without records instead truncates the log at `first`.
    pub is_repair: bool,
    /// Index of the first record. Except in a repair, everything from there on is replaced.
    pub first: LogIndex,
    /// The records, in log order.
    pub records: Vec<StoredRecord>,
}

impl Persist {
    /// Whether the batch discards the entries from [`Self::first`] on.
    pub fn is_truncation(&self) -> bool {
        self.is_repair && self.records.is_empty()
    }
}

/// The durable state of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stored {
    /// Number of the last complete batch, or 0.
    pub number: u64,
    /// Term and vote.
    pub hard_state: HardState,
    /// Each member's boot id, from its first message.
    pub boot_ids: Vec<(MemberId, u64)>,
    /// How much each peer is known to have persisted.
    pub peers: Vec<PeerStorage>,
    /// Recent process starts, which identify the writer of each batch.
    pub starts: Starts,
    /// Confirmed state hashes, against which the replay is checked.
    pub hashes: ConfirmedHashes,
    /// Terms of the entries after the base.
    pub log: Terms,
    /// The newest intact snapshot and its metadata, from [`crate::checkpoint::load_newest`].
    pub snapshot: Option<(SnapshotInfo, Bytes)>,
    /// Newer snapshots that are unreadable.
    pub damaged_snapshots: Vec<SnapshotInfo>,
    /// Whether batches that were reported as persisted may be missing, because they weren't synced
    /// when the machine stopped or a sync failed. Stays set across restarts; see
    /// [`Persist::is_by_sole_member`].
    pub may_have_lost_writes: bool,
}

impl Stored {
    /// Whether there is a gap between the newest intact snapshot or checkpoint and the log.
    pub fn has_lost_state(&self) -> bool {
        self.snapshot_index() < self.log.base().0
    }

    /// The snapshot's index, or 0 if there is none.
    pub fn snapshot_index(&self) -> LogIndex {
        self.snapshot.as_ref().map_or(0, |(info, _)| info.index)
    }
}

/// Persists a node's durable state under the [module's contract](self).
pub trait Storage {
    /// Writes a batch, which may stay buffered in this process until the next sync. Any error is
    /// fatal, and leaves the state after the last sync unspecified.
    fn write(&mut self, batch: &Persist) -> Result<(), StorageError>;

    /// Makes all writes survive a machine crash. Never retry a failed sync, because the OS may have
    /// dropped the unwritten data.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Records on disk that the last sync succeeded, so later corruption isn't mistaken for a torn
    /// write. The marker itself is not synced.
    ///
    /// Called after a sync unless another batch follows immediately, which implies the same.
    fn mark_safe(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Does background work. Called when the storage has been idle for a while after a sync.
    fn on_idle(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns the stored state, after syncing anything that a crashed process left unsynced.
    /// Damage is reported, never repaired by guessing.
    fn load(&mut self) -> Result<Stored, StorageError>;
}
