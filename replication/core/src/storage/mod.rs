//! Durable state of a node, and the [`Storage`] trait that keeps it
//! (docs/internals/protocol/invariants.md#rafts-guarantees,
//! docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body,
//! docs/internals/protocol/restart.md).
//!
//! # Contract
//! With a durable policy the node core hands out [`crate::Output::Persist`] batches, numbered from
//! 1 without gaps. The driver passes them to a [`Storage`] in this order. When a batch is as safe
//! as the policy demands, the driver reports it with [`crate::Node::handle_persisted`]. A report
//! covers all earlier batches, so one [`Storage::sync`] can serve many of them (group commit).
//!
//! The numbers continue when the node restarts. The other members remember them, and so recognise a
//! node whose data was replaced by an old copy (docs/internals/protocol/restart.md).
//!
//! Until the report arrives, the core lets no other node rely on the contents of the batch:
//!
//! - it holds back votes and vote requests until term and vote are safe;
//! - acknowledgements, and the leader's own count, cover only entries that are safe;
//! - only such entries are executed.
//!
//! The core waits for nothing else.
//!
//! After a crash [`Storage::load`] returns everything up to the last sync. Of the batches written
//! later it may return any *prefix*. Each batch is complete or absent, with one exception. If its
//! compaction replaces the whole log, that may be stored first, with the hard state and the boot
//! ids.
//!
//! Loading returns only the terms of the records. The node reads the records from a [`Journal`].
//!
//! # Damage
//! If the disk has damaged a safe batch, loading either fails or returns the same term, vote and
//! terms as without the damage. The journal then lacks the records of that batch. The node fetches
//! them from other members, and stores them again ([`Persist::is_repair`]).

mod disk_space;
pub(crate) mod error;
pub mod hashes;
mod identity;
pub mod journal;
mod record;
pub(crate) mod snapshot_info;
pub mod starts;
mod terms;

use bytes::Bytes;

use crate::id::{LogIndex, MemberId, Term};
pub use crate::storage::disk_space::DiskSpace;
pub(crate) use crate::storage::error::wrapped_open_files;
pub use crate::storage::error::{
    Fault, StorageError, io_error, io_error_at, io_error_in, is_out_of_descriptors,
};
use crate::storage::hashes::ConfirmedHashes;
pub use crate::storage::identity::{Data, Identity};
pub use crate::storage::journal::{Journal, MemoryJournal};
pub use crate::storage::record::{ENTRY_LEN, MESSAGE_LEN_MAX, StoredRecord};
use crate::storage::snapshot_info::SnapshotInfo;
use crate::storage::starts::Starts;
pub use crate::storage::terms::Terms;

/// Term and vote, which Raft must never forget. They always change together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The current term.
    pub term: Term,
    /// The candidate for which this node has voted in this term.
    pub vote: Option<MemberId>,
}

/// Progress of another member's storage, as far as a node knows
/// (docs/internals/protocol/restart.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerStorage {
    /// The member whose storage progress this is.
    pub member: MemberId,
    /// Identifies the run of the member that sent the latest message. A node draws this random id
    /// each time its process starts.
    pub process: u32,
    /// Sequence number of the last journal write (batch) that the member is known to have
    /// persisted.
    pub stored: u64,
}

impl PeerStorage {
    /// Merges `news` into `all`, which records for each member how much it has written to its disk.
    /// A new record replaces the old record of the same member.
    pub fn update(all: &mut Vec<Self>, news: &[Self]) {
        for new in news {
            match all.iter_mut().find(|known| known.member == new.member) {
                Some(known) => *known = *new,
                None => all.push(*new),
            }
        }
    }
}

/// One batch of changes to a node's durable state, such as term, vote and log entries, that the
/// storage must persist next.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Persist {
    /// Sequence number of this batch: the previous batch's number plus one.
    pub number: u64,
    /// Term and vote, if they have changed.
    pub hard_state: Option<HardState>,
    /// The members that this node has heard from for the first time, each with the random id that
    /// identifies that member's stored data (docs/internals/protocol/restart.md).
    pub boot_ids: Vec<(MemberId, u64)>,
    /// For other members, the last write that each is known to have persisted. Each item replaces
    /// the stored item for the same member.
    pub peers: Vec<PeerStorage>,
    /// The record of this node's process starts, which replaces the stored one. It is empty except
    /// in the first batch of a process.
    pub starts: Starts,
    /// Hashes of the replicated state that a quorum has confirmed since the last batch
    /// (docs/internals/protocol/divergence.md#replicas-that-differ). Each hash belongs to a log
    /// entry, and is removed from storage when that entry is compacted.
    pub hashes: ConfirmedHashes,
    /// Index and term of the last entry of a persisted snapshot. The log up to there may be
    /// removed. If the stored entry at this index has another term, the whole log must be removed.
    pub compacted: Option<(LogIndex, Term)>,
    /// Whether this batch begins a fresh part of the journal, because the earlier part is damaged.
    /// The storage keeps this batch and all later ones apart from the earlier ones. Once their
    /// records are compacted, a restart reads nothing of the earlier batches. The flag itself is
    /// not stored.
    pub starts_afresh: bool,
    /// Whether the node has saved its replicated state to disk (a checkpoint) since the previous
    /// batch. A restart then needs few of the earlier log records. The storage may note where those
    /// records are, so that it need not read them at a restart. This flag itself is not stored.
    pub follows_checkpoint: bool,
    /// Whether this batch is a repair, which rewrites log records that the storage has lost. A
    /// repair changes no term. A repair with records removes none. A repair without records
    /// truncates the log so that it ends before the index `first`.
    pub is_repair: bool,
    /// Index of the first record. Except in a repair, the records replace everything stored from
    /// there on.
    pub first: LogIndex,
    /// The log entries to persist, in log order. If there are none, the batch leaves the stored log
    /// unchanged, unless it is a repair (`is_repair`).
    pub records: Vec<StoredRecord>,
}

impl Persist {
    /// Whether this batch truncates the log, discarding the entries from [`Self::first`] on. Such a
    /// batch has `is_repair` set and contains no records.
    pub fn is_truncation(&self) -> bool {
        self.is_repair && self.records.is_empty()
    }
}

/// The durable state of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stored {
    /// Sequence number of the last batch of changes that was completely written to storage; 0 if
    /// there is none.
    pub number: u64,
    /// Term and vote.
    pub hard_state: HardState,
    /// Boot id of each member, as received in its first message. It is a random number that a node
    /// draws when it starts without data.
    pub boot_ids: Vec<(MemberId, u64)>,
    /// For each other member, the last write to its write-ahead log that this node knows to be
    /// persisted.
    pub peers: Vec<PeerStorage>,
    /// Records of the most recent starts of this node's process. They show which process has
    /// written each batch of the write-ahead log.
    pub starts: Starts,
    /// Hashes of the replicated state that a quorum has confirmed. After a restart, the replay of
    /// the log is checked against them.
    pub hashes: ConfirmedHashes,
    /// The Raft terms of the stored log entries. They begin after the last compacted entry; a
    /// snapshot contains the state up to that entry.
    pub log: Terms,
    /// The newest intact snapshot and its metadata. The storage leaves this empty, and the driver
    /// fills it in ([`crate::table::load_newest`]).
    pub snapshot: Option<(SnapshotInfo, Bytes)>,
    /// Newer snapshots in the snapshot store that cannot be read.
    pub damaged_snapshots: Vec<SnapshotInfo>,
}

impl Stored {
    /// Whether no intact snapshot or checkpoint reaches the start of the log.
    pub fn has_lost_state(&self) -> bool {
        self.snapshot_index() < self.log.base().0
    }

    /// Index of the last entry in the snapshot; 0 if there is none.
    pub fn snapshot_index(&self) -> LogIndex {
        self.snapshot.as_ref().map_or(0, |(info, _)| info.index)
    }
}

/// Keeps the durable state of a node. See the module documentation for the contract.
pub trait Storage {
    /// Writes a batch. Until the next sync it may exist only in the memory of this process.
    ///
    /// # Errors
    /// See [`StorageError`]. The node must stop. The stored state is then unspecified beyond the
    /// last sync.
    fn write(&mut self, batch: &Persist) -> Result<(), StorageError>;

    /// Makes everything written survive a crash of the machine.
    ///
    /// # Errors
    /// See [`StorageError`]. A failed sync must not be repeated: the operating system may have
    /// dropped the data that it could not write.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Notes on the disk that the last sync has succeeded, so that later damage to its batches is
    /// not mistaken for an incomplete write. Called after a sync, unless the next batch follows
    /// immediately and so makes the same statement. The note itself is not synced.
    ///
    /// # Errors
    /// See [`StorageError`].
    fn mark_safe(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Does background work that no write waits for. Called when no batch has arrived for a while
    /// after a sync.
    ///
    /// # Errors
    /// See [`StorageError`].
    fn rest(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns the stored state, which must be as safe as after [`Storage::sync`], because the node
    /// relies on all of it at once. So data that a crash of the process has left unsynced must be
    /// synced first.
    ///
    /// # Errors
    /// See [`StorageError`]. Damaged data is never repaired by guessing.
    fn load(&mut self) -> Result<Stored, StorageError>;
}
