use super::Store;
use crate::snapshot::stream::IdVerifier;
use crate::snapshot::{
    ChunkRequester, SCRUB_STEP_CHUNKS, Sealed, SnapshotInfo, SnapshotStore, SnapshotStoreEvent,
    SnapshotStoreWork,
};
use crate::storage::{StorageError, Stored, Wal};

/// Executes one command and returns the event to report, if any. `store` is `None` on a diskless
/// node.
///
/// # Errors
/// Every error is fatal. A full disk while receiving a snapshot, or a failed read or scrub, is
/// reported as an event instead.
pub fn execute_work(
    snapshot_store: &mut dyn SnapshotStore,
    (wal, store): (&mut dyn Wal, Option<&Store>),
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
            let completed_pass = store().scrub()?;
            return Ok(Some(SnapshotStoreEvent::TablesScrubbed(completed_pass)));
        }
        SnapshotStoreWork::Read { to, id, number } => {
            Ok(Some(read_chunk(snapshot_store, to, id, number)))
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
        SnapshotStoreWork::Scrub { id, first } => {
            let result = snapshot_store.scrub(id, first, SCRUB_STEP_CHUNKS);
            Ok(Some(SnapshotStoreEvent::Scrubbed(id, result)))
        }
        SnapshotStoreWork::ReadWal { first, bytes_max } => {
            let result = wal.read(first, bytes_max);
            Ok(Some(SnapshotStoreEvent::WalRead(first, result)))
        }
        SnapshotStoreWork::ScrubWal => Ok(Some(SnapshotStoreEvent::WalScrubbed(wal.scrub()))),
    };

    if let Err(StorageError::Full(_)) = event
        && let Some(info) = receiving
    {
        return Ok(Some(SnapshotStoreEvent::NotReceived(info)));
    }

    // Running out of file descriptors is an error, because the node would mistake the event for
    // damage.
    match event? {
        Some(
            SnapshotStoreEvent::Unreadable { error, .. }
            | SnapshotStoreEvent::Scrubbed(_, Err(error))
            | SnapshotStoreEvent::WalRead(_, Err(error))
            | SnapshotStoreEvent::WalScrubbed(Err(error)),
        ) if matches!(error, StorageError::OpenFiles(_)) => Err(error),
        event => Ok(event),
    }
}

/// Records the newest intact snapshot or checkpoint in `stored`, along with any newer damaged
/// snapshots. A checkpoint supersedes all snapshots up to its index.
pub fn load_newest(
    snapshot_store: &mut dyn SnapshotStore,
    store: &Store,
    stored: &mut Stored,
) -> Result<(), StorageError> {
    stored.snapshot = store.checkpoint();
    let checkpoint_index = stored.snapshot.as_ref().map(|(info, _)| info.index);

    let newest_first = snapshot_store.list().into_iter().rev();
    for info in newest_first.take_while(|info| Some(info.index) > checkpoint_index) {
        match verify_chunks(snapshot_store, &info).and_then(|()| snapshot_store.open(info.id)) {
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

/// Unlike scrubbing, this warms the cache for the service, which loads the file next.
fn verify_chunks(
    snapshot_store: &mut dyn SnapshotStore,
    info: &SnapshotInfo,
) -> Result<(), StorageError> {
    let mut verifier = IdVerifier::new(*info);
    for number in 0..info.chunks() {
        if let Some(chunk) = snapshot_store.read(info.id, number)? {
            verifier.add(chunk.checksum);
        }
    }
    // If only the install noticed this, the node would restart and choose the file again, forever.
    if !verifier.matches() {
        let what = "its chunks belong to another snapshot";
        return Err(StorageError::Damaged(what.to_owned()));
    }
    Ok(())
}

fn read_chunk(
    snapshot_store: &mut dyn SnapshotStore,
    to: ChunkRequester,
    id: u64,
    number: u64,
) -> SnapshotStoreEvent {
    let Some(info) = snapshot_store.list().into_iter().find(|info| info.id == id) else {
        return SnapshotStoreEvent::NotFound { to, id, number };
    };

    match snapshot_store.read(id, number) {
        Ok(Some(chunk)) => SnapshotStoreEvent::Read { to, info, chunk },
        Ok(None) => SnapshotStoreEvent::NotFound { to, id, number },
        Err(error) => SnapshotStoreEvent::Unreadable {
            to,
            id,
            number,
            error,
        },
    }
}

fn seal(snapshot_store: &mut dyn SnapshotStore) -> Result<SnapshotStoreEvent, StorageError> {
    let sealed = snapshot_store.seal()?;
    let meta = match sealed {
        Sealed::Complete(info) => snapshot_store.open(info.id)?.map(|opened| opened.meta),
        Sealed::Missing(_) | Sealed::Invalid | Sealed::NotReceiving => None,
    };
    Ok(SnapshotStoreEvent::Sealed { sealed, meta })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::LogIndex;
    use crate::snapshot::MemorySnapshotStore;
    use crate::storage::StoredRecord;

    struct FailingWal(StorageError);

    impl Wal for FailingWal {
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
            execute_work(
                &mut MemorySnapshotStore::new(),
                (&mut FailingWal(error.clone()), None),
                work,
            )
            .err()
        };
        let read = || SnapshotStoreWork::ReadWal {
            first: 1,
            bytes_max: 1,
        };

        let open_files = StorageError::OpenFiles("a segment".into());
        assert_eq!(fails_with(&open_files, read()), Some(open_files.clone()));
        assert_eq!(
            fails_with(&open_files, SnapshotStoreWork::ScrubWal),
            Some(open_files.clone())
        );

        let bad_sector = StorageError::Io("a segment".into());
        assert_eq!(fails_with(&bad_sector, read()), None);
        assert_eq!(fails_with(&bad_sector, SnapshotStoreWork::ScrubWal), None);
    }
}
