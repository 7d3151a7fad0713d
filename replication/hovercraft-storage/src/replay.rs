//! Reconstruction of a store's contents from its journal.

use hovercraft_core::id::{LogIndex, MemberId, Term};
use hovercraft_core::storage::hashes::ConfirmedHashes;
use hovercraft_core::storage::starts::Starts;
use hovercraft_core::storage::{HardState, PeerStorage, Persist, StorageError, Stored, Terms};

/// Contents of the journal as far as it has been read.
///
/// At the start of the journal, entries may be missing between the last compacted one and the first
/// record. They were in segments that have been removed, because a later batch in the journal
/// compacts them.
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// Number of the last batch of the node core.
    number: u64,
    hard_state: HardState,
    boot_ids: Vec<(MemberId, u64)>,
    peers: Vec<PeerStorage>,
    starts: Starts,
    hashes: ConfirmedHashes,
    base: (LogIndex, Term),
    /// Terms of the records. Their base is the entry before the first record, with any term.
    records: Terms,
    has_records: bool,
}

impl Replay {
    /// Starts the next segment. With `resets_log`, earlier records are obsolete.
    pub(super) fn start_segment(&mut self, resets_log: bool) {
        if resets_log {
            self.records = Terms::default();
        }
        self.has_records = self.has_records && !resets_log;
    }

    /// Applies the next batch. Returns the highest log index in it, or 0 without records.
    pub(super) fn apply(&mut self, batch: &Persist) -> Result<LogIndex, StorageError> {
        let Persist { number, hard_state, boot_ids, peers, starts, hashes, compacted, first, records, .. } = batch;
        self.number = self.number.max(*number);
        PeerStorage::update(&mut self.peers, peers);
        self.starts.update(starts);
        self.hashes.update(hashes);
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        for boot_id in boot_ids {
            if !self.boot_ids.contains(boot_id) {
                self.boot_ids.push(*boot_id);
            }
        }
        if let Some(compacted) = *compacted {
            self.compact(compacted);
        }
        // A quorum may confirm the hash of an entry after its compaction.
        self.hashes.remove_up_to(self.base.0);
        if records.is_empty() {
            return Ok(0);
        }
        self.continue_at(*first, *number)?;
        self.records.put(*first, records.iter().map(|record| record.term));
        Ok(self.records.last())
    }

    /// Returns the contents after the last batch.
    pub(super) fn finish(self) -> Result<Stored, StorageError> {
        let (first, mut log) = (self.first(), Terms::after(self.base));
        let Self { number, hard_state, boot_ids, peers, starts, hashes, base, records, .. } = self;
        if let Some(first) = first {
            if first != base.0 + 1 {
                return Err(StorageError::Damaged(format!("entries {} to {} are missing", base.0 + 1, first - 1)));
            }
            log.put(first, (first..).map_while(|index| records.term_at(index)));
        }
        Ok(Stored { number, hard_state, boot_ids, peers, starts, hashes, log, snapshot: None })
    }

    /// Log index of the first record, if there is one.
    fn first(&self) -> Option<LogIndex> {
        Some(self.records.base().0 + 1).filter(|first| *first <= self.records.last())
    }

    fn compact(&mut self, compacted: (LogIndex, Term)) {
        if compacted.0 > self.base.0 {
            self.base = compacted;
            self.records.compact(compacted);
        }
    }

    /// Prepares for the records of batch `number`, which begin at `index`.
    fn continue_at(&mut self, index: LogIndex, number: u64) -> Result<(), StorageError> {
        let follows = match self.first() {
            Some(_) => index <= self.records.last() + 1,
            // Only the start of the journal may have a gap.
            None => !self.has_records || index == self.base.0 + 1,
        };
        if index <= self.base.0 || !follows {
            return Err(StorageError::Damaged(format!(
                "batch {number} continues at entry {index}, but the entries before it are missing"
            )));
        }
        // A record that replaces entries in the gap makes all later records obsolete.
        if self.first().is_none_or(|first| index < first) {
            self.records = Terms::after((index - 1, 0));
        }
        self.has_records = true;
        Ok(())
    }
}
