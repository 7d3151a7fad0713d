//! The work of a driver that needs the [`Store`] beside the archive.

use super::Store;
use crate::snapshot::{Archive, ArchiveEvent, ArchiveWork, Reader, SCRUB_STEP_CHUNKS, Sealed};
use crate::storage::{Journal, StorageError, Stored};

/// Does a piece of work. Only a durable node has a `store`.
///
/// # Errors
/// The node must stop after any error. A full disk and a failed read are not errors here, but
/// events.
pub fn carry_out(
    archive: &mut dyn Archive,
    (journal, store): (&mut dyn Journal, Option<&Store>),
    work: ArchiveWork,
) -> Result<Option<ArchiveEvent>, StorageError> {
    let receiving = archive.receiving();
    let store = || store.expect("only a durable node has checkpoints");
    let event = match work {
        ArchiveWork::Export => return store().export().map(Some),
        ArchiveWork::CancelExport => {
            store().cancel_export();
            Ok(None)
        }
        ArchiveWork::DiscardTables => return store().discard().map(|()| None),
        ArchiveWork::ScrubTables => {
            return store().scrub().map(|ends_pass| Some(ArchiveEvent::TablesScrubbed(ends_pass)));
        }
        ArchiveWork::Read { to, id, number } => Ok(Some(read(archive, to, id, number))),
        ArchiveWork::Begin(info) => match archive.begin(info) {
            Err(StorageError::Full(_)) => Ok(Some(ArchiveEvent::NotReceived(info))),
            begun => begun.map(|()| None),
        },
        ArchiveWork::Receive(chunk) => {
            archive.receive(&chunk).map(|received| Some(ArchiveEvent::Received { number: chunk.number, received }))
        }
        ArchiveWork::Seal => seal(archive).map(Some),
        ArchiveWork::Abandon => archive.abandon().map(|()| None),
        ArchiveWork::RemoveBefore(index) => archive.remove_before(index).map(|()| None),
        ArchiveWork::Remove(id) => archive.remove(id).map(|()| None),
        ArchiveWork::Scrub { id, first } => {
            Ok(Some(ArchiveEvent::Scrubbed(id, archive.scrub(id, first, SCRUB_STEP_CHUNKS))))
        }
        ArchiveWork::ReadJournal { first, bytes_max } => {
            Ok(Some(ArchiveEvent::JournalRead(first, journal.read(first, bytes_max))))
        }
        ArchiveWork::ScrubJournal => Ok(Some(ArchiveEvent::JournalScrubbed(journal.scrub()))),
    };
    match (event, receiving) {
        (Err(StorageError::Full(_)), Some(info)) => Ok(Some(ArchiveEvent::NotReceived(info))),
        (event, _) => event,
    }
}

/// Reads the snapshots from the newest one on, until one is intact, and notes them in `stored`.
/// The checkpoint in `store` takes the place of all snapshots up to its index.
///
/// If none of them reaches the beginning of the journal, the label of a lost checkpoint may.
///
/// # Errors
/// [`StorageError::Version`] if another version has written a snapshot.
pub fn load_newest(archive: &mut dyn Archive, store: &Store, stored: &mut Stored) -> Result<(), StorageError> {
    stored.snapshot = store.checkpoint();
    let saved = stored.snapshot.as_ref().map(|(info, _)| info.index);
    for info in archive.list().into_iter().rev().take_while(|info| Some(info.index) > saved) {
        // A scrub would bypass the cache and the read-ahead, and the service reads the file next.
        let checked = (0..info.chunks()).try_for_each(|number| archive.read(info.id, number).map(drop));
        match checked.and_then(|()| archive.open(info.id)) {
            Err(error @ (StorageError::Damaged(_) | StorageError::Io(_))) => {
                tracing::warn!(index = info.index, reason = error.detail(), "a snapshot on the disk cannot be read");
                stored.damaged_snapshots.push(info);
            }
            opened => {
                stored.snapshot = opened?.map(|opened| (opened.info, opened.meta));
                break;
            }
        }
    }
    if stored.snapshot_index() < stored.log.base().0 {
        let label = store.labelled_checkpoint().filter(|(info, _)| stored.log.term_at(info.index) == Some(info.term));
        stored.are_tables_lost = label.is_some();
        stored.snapshot = label.or(stored.snapshot.take());
    }
    Ok(())
}

fn read(archive: &mut dyn Archive, to: Reader, id: u64, number: u64) -> ArchiveEvent {
    let info = archive.list().into_iter().find(|info| info.id == id);
    match info.map(|info| (info, archive.read(id, number))) {
        Some((info, Ok(Some(chunk)))) => ArchiveEvent::Read { to, info, chunk },
        Some((_, Err(error))) => ArchiveEvent::Unreadable { to, id, error },
        Some((_, Ok(None))) | None => ArchiveEvent::NotHere { to, id, number },
    }
}

fn seal(archive: &mut dyn Archive) -> Result<ArchiveEvent, StorageError> {
    let sealed = archive.seal()?;
    let meta = match sealed {
        Sealed::Whole(info) => archive.open(info.id)?.map(|opened| opened.meta),
        Sealed::Missing(_) | Sealed::Another | Sealed::NothingBegun => None,
    };
    Ok(ArchiveEvent::Sealed { sealed, meta })
}
