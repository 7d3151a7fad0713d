//! Checks that a node's files contain everything that its store has reported as durable
//! (docs/internals/protocol/restart.md).
//!
//! [`Acknowledged`] follows the write batches of one store, and knows nothing of files. A load must
//! return all batches that were reported as durable, and may add a prefix of the others. The check
//! runs at each start, and now and then on a copy of the disk of a running node.
//!
//! After a flipped bit, a load may lack log records, hashes and information about other members.
//! The node must store those records again before it relies on them.

use std::collections::{BTreeSet, VecDeque};

use hovercraft_core::LogIndex;
use hovercraft_core::storage::{Journal, MemoryJournal, PeerStorage, Persist, Stored};

/// Maximum number of bytes that the checker reads from a journal at a time.
const BYTES_MAX: usize = 1 << 20;

/// The contents that a store must have. See the [module](self).
#[derive(Clone, Debug, Default)]
pub struct Acknowledged {
    stored: Stored,
    /// The expected log records. `stored` has only their terms.
    journal: MemoryJournal,
    /// Write batches that the store has received, but has not yet reported as durable.
    pending: VecDeque<Persist>,
    /// Indexes of the log records that were lost to disk damage.
    lost: BTreeSet<LogIndex>,
    /// A copy of this state from the last [write-back](Self::written_back) of the files to the
    /// disk. All later batches are `pending` in that copy.
    on_disk: Option<Box<Self>>,
    /// Whether a power loss has followed a compaction that was not synced. The removal of a segment
    /// may then have reached the disk without anything that replaces it, so the log may end
    /// earlier.
    may_be_shorter: bool,
}

impl Acknowledged {
    /// Returns what the store must contain after all batches that it has reported as durable.
    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    /// Returns the indexes of the log records that were lost to disk damage and have not been
    /// stored again.
    pub fn lost(&self) -> &BTreeSet<LogIndex> {
        &self.lost
    }

    /// Returns batches that store the lost records again.
    pub fn repairs(&mut self) -> Vec<Persist> {
        let repair = |&first| {
            let records = self
                .journal
                .read(first, 0)
                .expect("a journal in memory can be read");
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

    /// Records that the store has received these write batches. They are not durable yet.
    pub fn written(&mut self, batches: Vec<Persist>) {
        self.pending.extend(batches);
    }

    /// Records that the store has reported all its write batches as durable.
    pub fn synced(&mut self) {
        while let Some(batch) = self.pending.pop_front() {
            self.apply(batch);
        }
    }

    /// Records that the operating system has written all files back to the disk, although the store
    /// never syncs them.
    pub fn written_back(&mut self) {
        self.on_disk = None;
        self.on_disk = Some(Box::new(Self {
            pending: VecDeque::new(),
            ..self.clone()
        }));
    }

    /// Takes the contents that the store must have after a power loss without syncs: those of the
    /// last write-back, and perhaps a prefix of the later batches.
    pub fn take_on_disk(&mut self) -> Option<Self> {
        let mut on_disk = *self.on_disk.take()?;
        on_disk.pending.extend(self.pending.iter().cloned());
        on_disk.may_be_shorter = on_disk
            .pending
            .iter()
            .any(|batch| batch.compacted.is_some());
        Some(on_disk)
    }

    /// Records that a crash has kept the pending batches up to `number`, and none after it.
    pub fn crashed_after(&mut self, number: u64) {
        for batch in std::mem::take(&mut self.pending)
            .into_iter()
            .take_while(|batch| batch.number <= number)
        {
            self.apply(batch);
        }
    }

    /// Checks what a new process has loaded from its store. From now on the store must keep all of
    /// that. `is_damaged` says that a bit has flipped in the files.
    ///
    /// # Errors
    /// A description of what is lost or changed.
    pub fn loaded(
        &mut self,
        found: &Stored,
        journal: &mut dyn Journal,
        is_damaged: bool,
    ) -> Result<(), String> {
        self.crashed_after(found.number);
        if std::mem::take(&mut self.may_be_shorter) && found.number < self.stored.number {
            self.stored = found.clone();
            self.journal.truncate(found.log.last() + 1);
        }
        if is_damaged {
            (self.stored.peers, self.stored.hashes) = (found.peers.clone(), found.hashes.clone());
            let log = &self.stored.log;
            let mut next = self.stored.log.base().0 + 1;
            self.lost.clear();
            while next <= log.last() {
                let read = journal
                    .read(next, BYTES_MAX)
                    .into_iter()
                    .flatten()
                    .zip(next..);
                let intact = read
                    .take_while(|(record, index)| log.term_at(*index) == Some(record.term))
                    .count();
                self.lost.extend((intact == 0).then_some(next));
                next += intact.max(1) as u64;
            }
        }
        self.check(found, journal)
    }

    /// Checks that a load has returned exactly the batches that were reported as durable.
    ///
    /// # Errors
    /// A description of what is lost or changed.
    pub fn check(&mut self, found: &Stored, journal: &mut dyn Journal) -> Result<(), String> {
        if *found != self.stored {
            return Err(format!(
                "it loads {}, but {} was safe",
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
                .check_read(journal, next, BYTES_MAX)?
                .map_err(|why| format!("entry {next} cannot be read: {why}"))?;
        }
        Ok(())
    }

    /// Reads records from the index `first` on. Returns their number, or why the read has failed.
    ///
    /// # Errors
    /// The read has returned a record that was not written.
    pub fn check_read(
        &mut self,
        journal: &mut dyn Journal,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Result<u64, String>, String> {
        let mut records = match journal.read(first, bytes_max) {
            Ok(records) if records.is_empty() => return Ok(Err("it is missing".to_owned())),
            Ok(records) => records,
            Err(error) => return Ok(Err(error.detail())),
        };
        // In place of a lost record, the journal may have the one that it has replaced.
        records.truncate(
            self.lost
                .range(first..)
                .next()
                .map_or(usize::MAX, |lost| (lost - first) as usize),
        );
        if self
            .journal
            .read(first, BYTES_MAX)
            .is_ok_and(|written| written.starts_with(&records))
        {
            Ok(Ok(records.len() as u64))
        } else {
            Err(format!(
                "it reads other records from entry {first} on than it has written"
            ))
        }
    }

    fn apply(&mut self, batch: Persist) {
        self.on_disk
            .iter_mut()
            .for_each(|on_disk| on_disk.pending.push_back(batch.clone()));
        let stored = &mut self.stored;
        let is_truncation = batch.is_truncation();
        stored.number = batch.number;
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
            self.journal.put_compacted(compacted);
            self.lost
                .retain(|lost| (stored.log.base().0 + 1..=stored.log.last()).contains(lost));
        }
        stored.hashes.remove_up_to(stored.log.base().0);
        if is_truncation {
            stored.log.truncate(batch.first);
            stored.hashes.remove_from(batch.first);
            self.journal.truncate(batch.first);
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
            self.journal.put_record(index, record);
        }
    }
}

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
         {counts:?})"
    )
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hovercraft_core::log::entry::ENTRY_LEN;
    use hovercraft_core::storage::StoredRecord;

    use super::*;

    /// Returns the contents after `safe` batches, and `pending` further ones. Each has one record.
    fn after(safe: u64, pending: u64, body: &'static [u8]) -> Acknowledged {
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
        let mut all = Acknowledged::default();
        all.written((1..=safe).map(batch).collect());
        all.synced();
        all.written((safe + 1..=safe + pending).map(batch).collect());
        all
    }

    #[test]
    fn a_load_returns_the_safe_batches_and_a_prefix_of_the_others() {
        let accepts = |mut found: Acknowledged| {
            after(2, 2, b"a")
                .loaded(&found.stored, &mut found.journal, false)
                .is_ok()
        };
        assert_eq!(
            [1, 2, 3, 4, 5].map(|count| accepts(after(count, 0, b"a"))),
            [false, true, true, true, false]
        );
        assert!(!accepts(after(2, 0, b"b")), "another body");
    }
}
