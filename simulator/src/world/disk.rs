//! A simulated disk. It is slow, and after a crash it holds what it synced and a part of what was
//! written since.
//!
//! It keeps exactly what [`hovercraft_core::storage`] promises, and nothing beyond that. A batch is
//! written in parts: term and vote, then the compaction, then the records one by one. A crash can
//! cut between any two parts that are not synced. A full or broken disk still takes one part before
//! it reports the error.

use std::collections::VecDeque;
use std::time::Duration;

use hovercraft_core::storage::hashes::ConfirmedHashes;
use hovercraft_core::storage::starts::Starts;
use hovercraft_core::storage::{
    HardState, MemoryJournal, PeerStorage, Persist, Storage, StorageError, Stored, StoredRecord,
};
use hovercraft_core::{LogIndex, MemberId, Term};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::Latency;
use crate::event::DiskFault;

/// Speed of the disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskConfig {
    /// Minimum duration of a sync.
    pub latency: Duration,
    /// Maximum random addition to the duration of a sync.
    pub jitter: Duration,
}

impl Default for DiskConfig {
    fn default() -> Self {
        Self { latency: Duration::from_micros(100), jitter: Duration::from_micros(100) }
    }
}

impl DiskConfig {
    /// Draws the duration of a sync.
    pub(super) fn draw_duration(self, rng: &mut SmallRng) -> Duration {
        Latency::jittered(self.latency, self.jitter).draw(rng)
    }
}

/// A node's disk.
#[derive(Debug)]
pub(super) struct Disk {
    config: DiskConfig,
    rng: SmallRng,
    /// Boot id of this storage. Every process that starts on it has the same boot id for its peers.
    boot_id: u64,
    synced: Stored,
    /// The records whose terms are in `synced`.
    journal: MemoryJournal,
    written: VecDeque<Part>,
    /// Batches that wait for the current sync to end.
    queue: VecDeque<Persist>,
    /// Last batch that the current sync covers.
    syncing: Option<u64>,
    fault: Option<DiskFault>,
}

#[derive(Debug)]
enum Part {
    HardState(HardState),
    BootIds(Vec<(MemberId, u64)>),
    Peers(Vec<PeerStorage>),
    Starts(Starts),
    Hashes(ConfirmedHashes),
    Compacted((LogIndex, Term)),
    Record(LogIndex, StoredRecord),
    /// The batch of this number is complete.
    End(u64),
}

impl Disk {
    /// Creates an empty disk.
    pub(super) fn new(config: DiskConfig, boot_id: u64) -> Self {
        Self {
            config,
            rng: SmallRng::seed_from_u64(boot_id ^ 0xd15c),
            boot_id,
            synced: Stored::default(),
            journal: MemoryJournal::default(),
            written: VecDeque::new(),
            queue: VecDeque::new(),
            syncing: None,
            fault: None,
        }
    }

    /// Adds a batch. If a sync begins, returns its duration; the caller then calls
    /// [`Disk::end_sync`].
    pub(super) fn submit(&mut self, batch: Persist) -> Result<Option<Duration>, StorageError> {
        self.queue.push_back(batch);
        if self.syncing.is_some() { Ok(None) } else { self.begin_sync() }
    }

    /// Ends the current sync. Returns the last persisted batch, and the duration of the next sync
    /// if one begins.
    pub(super) fn end_sync(&mut self) -> Result<(u64, Option<Duration>), StorageError> {
        let safe = self.syncing.take().expect("a sync is in progress");
        self.sync()?;
        Ok((safe, self.begin_sync()?))
    }

    /// Starts one sync for all waiting batches.
    fn begin_sync(&mut self) -> Result<Option<Duration>, StorageError> {
        while let Some(batch) = self.queue.pop_front() {
            self.write(&batch)?;
            self.syncing = Some(batch.number);
        }
        let duration = self.config.draw_duration(&mut self.rng);
        Ok(self.syncing.map(|_| duration))
    }

    /// Handles a crash of the process or of the machine. All, some or none of the data that is not
    /// synced is lost.
    pub(super) fn crash(&mut self) {
        let kept = self.rng.random_range(0..=self.written.len());
        self.written.truncate(kept);
        self.take_written();
        self.queue.clear();
        self.syncing = None;
    }

    /// Returns the boot id that every process on this disk has for its peers.
    pub(super) fn boot_id(&self) -> u64 {
        self.boot_id
    }

    /// Returns everything that survives any crash now.
    pub(super) fn synced(&self) -> &Stored {
        &self.synced
    }

    /// Returns the records that survive any crash now.
    pub(super) fn journal(&self) -> &MemoryJournal {
        &self.journal
    }

    /// Returns the same records, to read or to damage them.
    pub(super) fn journal_mut(&mut self) -> &mut MemoryJournal {
        &mut self.journal
    }

    /// Replaces the contents by a copy.
    pub(super) fn put_back(&mut self, copy: Stored, journal: MemoryJournal) {
        (self.synced, self.journal) = (copy, journal);
        self.written.clear();
    }

    /// Changes the disk's speed, from the next sync on.
    pub(super) fn set_config(&mut self, config: DiskConfig) {
        self.config = config;
    }

    /// Sets or repairs a fault. Returns the previous fault.
    pub(super) fn set_fault(&mut self, fault: Option<DiskFault>) -> Option<DiskFault> {
        std::mem::replace(&mut self.fault, fault)
    }

    /// Returns the current fault.
    pub(super) fn fault(&self) -> Option<DiskFault> {
        self.fault
    }

    fn take_written(&mut self) {
        for part in self.written.drain(..) {
            match part {
                Part::HardState(hard_state) => self.synced.hard_state = hard_state,
                Part::BootIds(boot_ids) => self.synced.boot_ids.extend(boot_ids),
                Part::Peers(peers) => PeerStorage::update(&mut self.synced.peers, &peers),
                Part::Starts(starts) => self.synced.starts = starts,
                Part::Hashes(hashes) => self.synced.hashes.update(&hashes),
                Part::End(number) => self.synced.number = number,
                Part::Compacted(compacted) => {
                    self.synced.hashes.remove_up_to(compacted.0);
                    self.synced.log.compact(compacted);
                    self.journal.put_compacted(compacted);
                }
                Part::Record(index, record) => {
                    self.synced.log.put(index, [record.term]);
                    self.journal.put_record(index, record);
                }
            }
        }
    }

    fn works(&self) -> Result<(), StorageError> {
        match self.fault {
            None => Ok(()),
            Some(DiskFault::Full) => Err(StorageError::Full("no space left on the simulated device".to_owned())),
            Some(DiskFault::Broken) => Err(StorageError::Io("simulated I/O error".to_owned())),
        }
    }
}

impl Storage for Disk {
    fn write(&mut self, batch: &Persist) -> Result<(), StorageError> {
        let hard_state = batch.hard_state.map(Part::HardState).into_iter();
        let boot_ids = (!batch.boot_ids.is_empty()).then(|| Part::BootIds(batch.boot_ids.clone())).into_iter();
        let peers = (!batch.peers.is_empty()).then(|| Part::Peers(batch.peers.clone()));
        let starts = (!batch.starts.is_empty()).then(|| Part::Starts(batch.starts.clone()));
        let hashes = (!batch.hashes.is_empty()).then(|| Part::Hashes(batch.hashes.clone()));
        let compacted = batch.compacted.map(Part::Compacted);
        let records = batch.records.iter().zip(batch.first..).map(|(record, at)| Part::Record(at, record.clone()));
        let works = self.works();
        let parts = if works.is_ok() { usize::MAX } else { 1 };
        let all = hard_state.chain(boot_ids).chain(peers).chain(starts).chain(hashes).chain(compacted).chain(records);
        self.written.extend(all.chain([Part::End(batch.number)]).take(parts));
        works
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.works()?;
        self.take_written();
        Ok(())
    }

    fn load(&mut self) -> Result<Stored, StorageError> {
        Ok(self.synced.clone())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn record(term: Term) -> StoredRecord {
        StoredRecord { term, entry: [0; hovercraft_core::log::entry::ENTRY_LEN], body: Bytes::new() }
    }

    fn batch(number: u64, first: LogIndex, terms: &[Term]) -> Persist {
        let hard_state = Some(HardState { term: number, vote: None });
        Persist {
            number,
            hard_state,
            boot_ids: Vec::new(),
            peers: Vec::new(),
            starts: Default::default(),
            hashes: Default::default(),
            compacted: None,
            starts_afresh: false,
            first,
            records: terms.iter().map(|term| record(*term)).collect(),
        }
    }

    fn disk(boot_id: u64) -> Disk {
        Disk::new(DiskConfig { latency: Duration::from_micros(100), jitter: Duration::ZERO }, boot_id)
    }

    #[test]
    fn one_sync_serves_all_waiting_batches() {
        let mut disk = disk(1);
        let sync = Some(Duration::from_micros(100));
        assert_eq!(disk.submit(batch(1, 1, &[1])), Ok(sync));
        assert_eq!(disk.submit(batch(2, 2, &[1])), Ok(None));
        assert_eq!(disk.submit(batch(3, 3, &[1])), Ok(None));
        assert_eq!(disk.synced().log.term_at(1), None, "nothing is synced yet");
        assert_eq!(disk.end_sync(), Ok((1, sync)));
        assert_eq!((disk.synced().log.term_at(1), disk.synced().log.term_at(2)), (Some(1), None));
        assert_eq!(disk.end_sync(), Ok((3, None)));
        assert_eq!((disk.synced().log.term_at(3), disk.synced().hard_state.term), (Some(1), 3));
    }

    #[test]
    fn a_crash_keeps_synced_data_and_any_prefix_of_the_rest() {
        let mut kept = std::collections::BTreeSet::new();
        for boot_id in 0..64 {
            let mut disk = disk(boot_id);
            disk.submit(batch(1, 1, &[1, 1, 1])).unwrap();
            disk.end_sync().unwrap();
            disk.submit(batch(2, 2, &[2, 2])).unwrap();
            disk.submit(batch(3, 4, &[2])).unwrap();
            disk.crash();
            let stored = disk.load().unwrap();
            kept.insert((
                stored.hard_state.term,
                (1..=stored.log.last()).filter_map(|at| stored.log.term_at(at)).collect::<Vec<_>>(),
            ));
        }
        let expected =
            [(1, vec![1, 1, 1]), (2, vec![1, 1, 1]), (2, vec![1, 2]), (2, vec![1, 2, 2])].into_iter().collect();
        assert_eq!(kept, expected, "a crash cuts anywhere, and batches that waited for the sync were never written");
    }

    #[test]
    fn a_full_disk_writes_one_part_and_reports_an_error() {
        let mut disk = disk(1);
        disk.set_fault(Some(DiskFault::Full));
        assert!(matches!(disk.submit(batch(1, 1, &[1])), Err(StorageError::Full(_))));
        assert_eq!(disk.written.len(), 1);
        disk.set_fault(Some(DiskFault::Broken));
        assert!(matches!(disk.sync(), Err(StorageError::Io(_))));
        disk.set_fault(None);
        disk.crash();
        assert_eq!(disk.submit(batch(1, 1, &[1])), Ok(Some(Duration::from_micros(100))));
        assert_eq!(disk.end_sync(), Ok((1, None)));
    }
}
