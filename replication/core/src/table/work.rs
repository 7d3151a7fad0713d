//! Carries out the node core's work for the snapshot store, the journal and the [`Store`] of the
//! tables.

use super::Store;
use crate::snapshot::{
    Reader, SCRUB_STEP_CHUNKS, Sealed, SnapshotStore, SnapshotStoreEvent, SnapshotStoreWork,
};
use crate::storage::{Journal, StorageError, Stored};

/// Performs one storage operation that the node has requested, and returns the event to report
/// back, if any. `store` holds the service's on-disk tables, and is `None` unless the node keeps
/// its data on disk.
///
/// # Errors
/// The node must stop after any error. A full disk while receiving a snapshot is an event, not an
/// error. So is a failure to read a requested chunk or the journal, or to scrub a snapshot or the
/// journal, unless the process is out of file descriptors: the node would take that event for
/// damage.
pub fn carry_out(
    snapshot_store: &mut dyn SnapshotStore,
    (journal, store): (&mut dyn Journal, Option<&Store>),
    work: SnapshotStoreWork,
) -> Result<Option<SnapshotStoreEvent>, StorageError> {
    let receiving = snapshot_store.receiving();
    let store = || store.expect("only a durable node has checkpoints");
    let event = match work {
        SnapshotStoreWork::Export => return store().export().map(Some),
        SnapshotStoreWork::CancelExport => {
            store().cancel_export();
            Ok(None)
        }
        SnapshotStoreWork::ScrubTables => {
            return store()
                .scrub()
                .map(|ends_pass| Some(SnapshotStoreEvent::TablesScrubbed(ends_pass)));
        }
        SnapshotStoreWork::Read { to, id, number } => {
            Ok(Some(read(snapshot_store, to, id, number)))
        }
        SnapshotStoreWork::Begin(info) => match snapshot_store.begin(info) {
            Err(StorageError::Full(_)) => Ok(Some(SnapshotStoreEvent::NotReceived(info))),
            begun => begun.map(|()| None),
        },
        SnapshotStoreWork::Receive(chunk) => snapshot_store.receive(&chunk).map(|received| {
            Some(SnapshotStoreEvent::Received {
                number: chunk.number,
                received,
            })
        }),
        SnapshotStoreWork::Seal => seal(snapshot_store).map(Some),
        SnapshotStoreWork::Abandon => snapshot_store.abandon().map(|()| None),
        SnapshotStoreWork::RemoveBefore(index) => {
            snapshot_store.remove_before(index).map(|()| None)
        }
        SnapshotStoreWork::Remove(id) => snapshot_store.remove(id).map(|()| None),
        SnapshotStoreWork::Scrub { id, first } => Ok(Some(SnapshotStoreEvent::Scrubbed(
            id,
            snapshot_store.scrub(id, first, SCRUB_STEP_CHUNKS),
        ))),
        SnapshotStoreWork::ReadJournal { first, bytes_max } => Ok(Some(
            SnapshotStoreEvent::JournalRead(first, journal.read(first, bytes_max)),
        )),
        SnapshotStoreWork::ScrubJournal => {
            Ok(Some(SnapshotStoreEvent::JournalScrubbed(journal.scrub())))
        }
    };
    match (event, receiving) {
        (Err(StorageError::Full(_)), Some(info)) => Ok(Some(SnapshotStoreEvent::NotReceived(info))),
        (
            Ok(Some(
                SnapshotStoreEvent::Unreadable {
                    error: error @ StorageError::OpenFiles(_),
                    ..
                }
                | SnapshotStoreEvent::Scrubbed(_, Err(error @ StorageError::OpenFiles(_)))
                | SnapshotStoreEvent::JournalRead(_, Err(error @ StorageError::OpenFiles(_)))
                | SnapshotStoreEvent::JournalScrubbed(Err(error @ StorageError::OpenFiles(_))),
            )),
            _,
        ) => Err(error),
        (event, _) => event,
    }
}

/// Finds the newest intact saved state, and records it in `stored`, along with any newer snapshots
/// that are damaged. That state is either a snapshot or the checkpoint, which is the state last
/// committed to the on-disk tables in `store`. The checkpoint supersedes all snapshots up to its
/// index.
///
/// # Errors
/// [`StorageError::Version`] if another version has written a snapshot.
pub fn load_newest(
    snapshot_store: &mut dyn SnapshotStore,
    store: &Store,
    stored: &mut Stored,
) -> Result<(), StorageError> {
    stored.snapshot = store.checkpoint();
    let saved = stored.snapshot.as_ref().map(|(info, _)| info.index);
    for info in snapshot_store
        .list()
        .into_iter()
        .rev()
        .take_while(|info| Some(info.index) > saved)
    {
        // A scrub would bypass the cache and the read-ahead, and the service reads the file next.
        let checked = (0..info.chunks())
            .try_for_each(|number| snapshot_store.read(info.id, number).map(drop));
        match checked.and_then(|()| snapshot_store.open(info.id)) {
            Err(error @ (StorageError::Damaged(_) | StorageError::Io(_))) => {
                tracing::warn!(
                    index = info.index,
                    reason = error.detail(),
                    "a snapshot on the disk cannot be read"
                );
                stored.damaged_snapshots.push(info);
            }
            opened => {
                stored.snapshot = opened?.map(|opened| (opened.info, opened.meta));
                break;
            }
        }
    }
    Ok(())
}

fn read(
    snapshot_store: &mut dyn SnapshotStore,
    to: Reader,
    id: u64,
    number: u64,
) -> SnapshotStoreEvent {
    let info = snapshot_store.list().into_iter().find(|info| info.id == id);
    match info.map(|info| (info, snapshot_store.read(id, number))) {
        Some((info, Ok(Some(chunk)))) => SnapshotStoreEvent::Read { to, info, chunk },
        Some((_, Err(error))) => SnapshotStoreEvent::Unreadable { to, id, error },
        Some((_, Ok(None))) | None => SnapshotStoreEvent::NotHere { to, id, number },
    }
}

fn seal(snapshot_store: &mut dyn SnapshotStore) -> Result<SnapshotStoreEvent, StorageError> {
    let sealed = snapshot_store.seal()?;
    let meta = match sealed {
        Sealed::Whole(info) => snapshot_store.open(info.id)?.map(|opened| opened.meta),
        Sealed::Missing(_) | Sealed::Another | Sealed::NothingBegun => None,
    };
    Ok(SnapshotStoreEvent::Sealed { sealed, meta })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::LogIndex;
    use crate::snapshot::MemorySnapshotStore;
    use crate::storage::StoredRecord;

    struct FailingJournal(StorageError);

    impl Journal for FailingJournal {
        fn read(&mut self, _: LogIndex, _: usize) -> Result<Vec<StoredRecord>, StorageError> {
            Err(self.0.clone())
        }

        fn scrub(&mut self) -> Result<bool, StorageError> {
            Err(self.0.clone())
        }

        fn size_after(&self, _: LogIndex) -> u64 {
            0
        }
    }

    #[test]
    fn a_failed_read_is_reported_as_damage_unless_the_process_is_out_of_descriptors() {
        let fails_with = |error: &StorageError, work| {
            carry_out(
                &mut MemorySnapshotStore::new(),
                (&mut FailingJournal(error.clone()), None),
                work,
            )
            .err()
        };
        let read = || SnapshotStoreWork::ReadJournal {
            first: 1,
            bytes_max: 1,
        };

        let open_files = StorageError::OpenFiles("a segment".into());
        assert_eq!(fails_with(&open_files, read()), Some(open_files.clone()));
        assert_eq!(
            fails_with(&open_files, SnapshotStoreWork::ScrubJournal),
            Some(open_files.clone())
        );

        let bad_sector = StorageError::Io("a segment".into());
        assert_eq!(fails_with(&bad_sector, read()), None);
        assert_eq!(
            fails_with(&bad_sector, SnapshotStoreWork::ScrubJournal),
            None
        );
    }
}
