//! Checks that a node's files contain everything that its store reported as durable.
//!
//! The store writes in batches. Loading the files must return every batch that was reported as
//! durable. It may also return some of the batches that were still pending, as long as it skips
//! none.
//!
//! If the simulator has flipped a bit in the files, the loaded data may lack log records, hashes
//! and information about peers. The node must store the lost records again before it relies on
//! them. See docs/internals/protocol/restart.md.

use std::collections::{BTreeSet, VecDeque};

use hovercraft_core::LogIndex;
use hovercraft_core::storage::{MemoryWal, PeerStorage, Persist, Stored, Wal};

const READ_BYTES_MAX: usize = 1 << 20;

/// The expected contents of a store.
#[derive(Clone, Debug, Default)]
pub struct ExpectedStore {
    stored: Stored,
    /// The expected log records; `stored` has only their terms.
    wal: MemoryWal,
    /// Batches written but not yet reported as durable.
    pending: VecDeque<Persist>,
    lost: BTreeSet<LogIndex>,
    /// The state as of the last [write-back](Self::mark_written_back), with all later batches
    /// pending.
    on_disk: Option<Box<Self>>,
    has_lost_unsynced: bool,
}

impl ExpectedStore {
    /// Returns the expected state after all durable batches.
    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    /// Returns the indexes of records lost to disk damage and not yet repaired.
    pub fn lost(&self) -> &BTreeSet<LogIndex> {
        &self.lost
    }

    /// Returns batches that store the lost records again.
    pub fn repairs(&mut self) -> Vec<Persist> {
        let repair = |&first| {
            let records = self
                .wal
                .read(first, 0)
                .expect("reading an in-memory WAL cannot fail");
            Persist {
                number: self.stored.number,
                is_repair: true,
                first,
                records,
                ..Persist::default()
            }
        };
        self.lost.iter().map(repair).collect()
    }

    /// Records batches that are written but not yet durable.
    pub fn record_written(&mut self, batches: Vec<Persist>) {
        self.pending.extend(batches);
    }

    /// Marks all pending batches as durable.
    pub fn mark_synced(&mut self) {
        while let Some(batch) = self.pending.pop_front() {
            self.apply(batch);
        }
    }

    /// Records that the OS has flushed the files of a store that doesn't sync.
    pub fn mark_written_back(&mut self) {
        // Drop the previous copy first, so that the clone doesn't nest it.
        self.on_disk = None;
        self.on_disk = Some(Box::new(Self {
            pending: VecDeque::new(),
            ..self.clone()
        }));
    }

    /// Records that an unsynced store has lost power. It must report that, and still have the last
    /// write-back, plus possibly a prefix of the later batches.
    pub fn lose_unsynced(&mut self) {
        if let Some(mut on_disk) = self.on_disk.take() {
            on_disk.pending.append(&mut self.pending);
            *self = *on_disk;
        }
        self.has_lost_unsynced = true;
    }

    /// Returns whether no process has loaded the store since [`Self::lose_unsynced`].
    pub fn has_lost_unsynced(&self) -> bool {
        self.has_lost_unsynced
    }

    /// Records that only the pending batches that were `found` survived a crash.
    pub fn crashed_after(&mut self, found: &Stored) {
        let pending = std::mem::take(&mut self.pending).into_iter();
        for mut batch in pending.take_while(|batch| batch.number <= found.number) {
            // The crash may have come between writing the batch and clearing the verdict.
            batch.is_by_sole_member &= !found.may_have_lost_writes;
            self.apply(batch);
        }
    }

    /// Checks what a new process has loaded, and expects that from now on.
    ///
    /// `is_damaged` means that a bit has flipped in the files, which excuses some losses.
    pub fn check_loaded(
        &mut self,
        found: &Stored,
        wal: &mut dyn Wal,
        is_damaged: bool,
    ) -> Result<(), String> {
        self.crashed_after(found);
        self.stored.may_have_lost_writes |= std::mem::take(&mut self.has_lost_unsynced);

        if is_damaged {
            self.stored.peers = found.peers.clone();
            self.stored.hashes = found.hashes.clone();
            self.find_lost(wal);
        }
        self.check(found, wal)
    }

    /// Rebuilds the set of records that a damaged `wal` can't return, or returns with the wrong
    /// term.
    fn find_lost(&mut self, wal: &mut dyn Wal) {
        self.lost.clear();

        let log = &self.stored.log;
        let mut next = log.base().0 + 1;
        while next <= log.last() {
            let records = wal.read(next, READ_BYTES_MAX).into_iter().flatten();
            let intact = records
                .zip(next..)
                .take_while(|(record, index)| log.term_at(*index) == Some(record.term))
                .count();
            if intact == 0 {
                self.lost.insert(next);
            }
            next += intact.max(1) as u64;
        }
    }

    /// Checks that a load returned exactly the durable batches, and that every undamaged record is
    /// readable.
    pub fn check(&mut self, found: &Stored, wal: &mut dyn Wal) -> Result<(), String> {
        if *found != self.stored {
            return Err(format!(
                "it loaded {}, but {} was durable",
                summary(found),
                summary(&self.stored)
            ));
        }

        let mut next = found.log.base().0 + 1;
        while next <= found.log.last() {
            if self.lost.contains(&next) {
                next += 1;
                continue;
            }
            next += self
                .check_read(wal, next, READ_BYTES_MAX)?
                .map_err(|why| format!("entry {next} cannot be read: {why}"))?;
        }
        Ok(())
    }

    /// Reads records starting at `first`, and fails if they differ from those written.
    ///
    /// The inner result is the number of records, or the reason why the read failed.
    pub fn check_read(
        &mut self,
        wal: &mut dyn Wal,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Result<u64, String>, String> {
        let mut records = match wal.read(first, bytes_max) {
            Ok(records) if records.is_empty() => return Ok(Err("it is missing".to_owned())),
            Ok(records) => records,
            Err(error) => return Ok(Err(error.detail())),
        };

        // Ignore a lost record and all after it, because the WAL may return an older one at its
        // index.
        if let Some(lost) = self.lost.range(first..).next() {
            records.truncate((lost - first) as usize);
        }

        let written = self.wal.read(first, READ_BYTES_MAX);
        if !written.is_ok_and(|written| written.starts_with(&records)) {
            return Err(format!(
                "the records read from entry {first} on differ from those written"
            ));
        }
        Ok(Ok(records.len() as u64))
    }

    /// Updates the expected contents with a batch that has become durable.
    fn apply(&mut self, batch: Persist) {
        if let Some(on_disk) = &mut self.on_disk {
            on_disk.pending.push_back(batch.clone());
        }

        let stored = &mut self.stored;
        let is_truncation = batch.is_truncation();
        stored.number = batch.number;
        stored.may_have_lost_writes &= !batch.is_by_sole_member;
        stored.hard_state = batch.hard_state.unwrap_or(stored.hard_state);
        for boot_id in batch.boot_ids {
            if !stored.boot_ids.contains(&boot_id) {
                stored.boot_ids.push(boot_id);
            }
        }
        PeerStorage::update(&mut stored.peers, &batch.peers);
        stored.starts.update(&batch.starts);
        stored.hashes.update(&batch.hashes);

        if let Some(compacted) = batch.compacted {
            stored.log.compact(compacted);
            self.wal.put_compacted(compacted);
            self.lost
                .retain(|lost| (stored.log.base().0 + 1..=stored.log.last()).contains(lost));
        }
        stored.hashes.remove_up_to(stored.log.base().0);

        if is_truncation {
            stored.log.truncate(batch.first);
            stored.hashes.remove_from(batch.first);
            self.wal.truncate(batch.first);
            self.lost.retain(|lost| *lost < batch.first);
        }

        for (record, index) in batch.records.into_iter().zip(batch.first..) {
            if batch.is_repair {
                self.lost.remove(&index);
                continue;
            }
            self.lost.retain(|lost| *lost < index);
            stored.hashes.remove_from(index);
            stored.log.put(index, [record.term]);
            self.wal.put_record(index, record);
        }
    }
}

/// Formats a store's contents briefly, for error messages.
fn summary(stored: &Stored) -> String {
    let Stored {
        number,
        hard_state,
        log,
        ..
    } = stored;
    let counts = (
        stored.boot_ids.len(),
        stored.peers.len(),
        stored.starts.iter().len(),
        stored.hashes.iter().len(),
    );
    let start = stored.starts.iter().last();
    format!(
        "batch {number} ({hard_state:?}, {log:?}, {start:?}; boot ids, peers, starts and hashes: \
         {counts:?}; may have lost writes: {})",
        stored.may_have_lost_writes
    )
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hovercraft_core::log::entry::ENTRY_LEN;
    use hovercraft_core::storage::StoredRecord;

    use super::*;

    /// Returns the contents after `safe` durable and `pending` further batches of one record each.
    fn after(safe: u64, pending: u64, body: &'static [u8]) -> ExpectedStore {
        let records = vec![StoredRecord {
            term: 1,
            entry: [0; ENTRY_LEN],
            body: Bytes::from_static(body),
        }];
        let batch = |number| Persist {
            number,
            first: number,
            records: records.clone(),
            ..Persist::default()
        };
        let mut all = ExpectedStore::default();
        all.record_written((1..=safe).map(batch).collect());
        all.mark_synced();
        all.record_written((safe + 1..=safe + pending).map(batch).collect());
        all
    }

    #[test]
    fn a_load_returns_the_safe_batches_and_a_prefix_of_the_others() {
        let accepts = |mut found: ExpectedStore| {
            after(2, 2, b"a")
                .check_loaded(&found.stored, &mut found.wal, false)
                .is_ok()
        };
        assert_eq!(
            [1, 2, 3, 4, 5].map(|count| accepts(after(count, 0, b"a"))),
            [false, true, true, true, false]
        );
        assert!(!accepts(after(2, 0, b"b")), "another body");
    }
}
