//! A directory with one file per snapshot, each written as `*.part` and then renamed.
//!
//! Snapshots are synced with any durability, because the log that they cover gets deleted.

pub(crate) mod format;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::BufMut;
use hovercraft_core::file_system::{Access, File, Files, Kind};
use hovercraft_core::id::{LogIndex, Term};
use hovercraft_core::service::SnapshotView;
use hovercraft_core::snapshot::reception::Reception;
use hovercraft_core::snapshot::stream::{ChunkReader, IdVerifier, write_chunks};
use hovercraft_core::snapshot::{
    Chunk, Opened, RECEIVED_SYNC_BYTES, Received, Refusal, Sealed, SnapshotInfo, SnapshotStore,
    chunk_checksum,
};
use hovercraft_core::storage::{StorageError, io_error};

use self::format::{
    CHECKSUM_LEN, HEADER_LEN, SLOT_LEN, SUFFIX, encode_header, encode_trailer, identify,
    identify_open, read_chunk, read_error,
};
pub use self::format::{SUFFIX as SNAPSHOT_SUFFIX, file_name};
use self::writer::GradualWriter;
use crate::Safety;
use crate::directory::{create_directory, is_volume_metadata, lock, names_in, parent};
use crate::space::{check_growth, check_reserve};

const TAKING_FILE: &str = "taking.part";
/// File name of a partly received snapshot.
pub const RECEIVING: &str = "receiving.part";

/// A file-backed [`SnapshotStore`].
#[derive(Debug)]
pub struct FileSnapshotStore {
    files: Files,
    path: PathBuf,
    snapshots: Vec<SnapshotInfo>,
    /// Files with a bad name, header or trailer. Kept until the node has another state to rely on.
    damaged: Vec<String>,
    last_read: Option<OpenSnapshot>,
    scrub_pass: Option<ScrubPass>,
    receiving: Option<Receiving>,
    /// Keep a partial download on disk, so that another process can resume it.
    keeps_partial: bool,
}

#[derive(Debug)]
struct OpenSnapshot {
    info: SnapshotInfo,
    file: Box<dyn File>,
}

/// A scrub that has verified all chunks before `next`.
#[derive(Debug)]
struct ScrubPass {
    next: u64,
    verifier: IdVerifier,
}

#[derive(Debug)]
struct Receiving {
    reception: Reception,
    file: Box<dyn File>,
    unsynced: usize,
}

impl FileSnapshotStore {
    /// Opens or creates a store, which no other process may be using.
    ///
    /// Files with a bad name, header or trailer are logged and skipped, until the next snapshot or
    /// [`remove_before`](SnapshotStore::remove_before) deletes them. Chunks are verified only when
    /// read. A snapshot from a newer release is an error.
    pub fn open(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Self::open_removing(&[TAKING_FILE, RECEIVING], files, path)
    }

    /// Opens the store after deleting the temporary files named in `unfinished`.
    fn open_removing(
        unfinished: &[&str],
        files: &Files,
        path: &Path,
    ) -> Result<Self, StorageError> {
        create_directory(files, path, Safety::Synced)?;
        files.check_trusted(path)?;

        let mut kept = Vec::new();
        let mut damaged = Vec::new();
        for name in files.list(path).map_err(io_error)? {
            let file = path.join(&name);
            if unfinished.contains(&&*name) {
                files.remove(&file).map_err(io_error)?;
            } else if name.ends_with(SUFFIX) && !is_volume_metadata(&name) {
                match identify_named(files, &file) {
                    Err(StorageError::Damaged(reason)) => {
                        tracing::warn!(reason, "a snapshot on the disk cannot be read");
                        damaged.push(name);
                    }
                    identified => kept.push(identified?),
                }
            }
        }

        let snapshot_store = Self {
            damaged,
            ..Self::new(files, path, kept)
        };
        // A killed process may have renamed a snapshot without syncing the directory, and we are
        // about to rely on it when compacting the WAL.
        snapshot_store.sync_directory()?;
        Ok(snapshot_store)
    }

    /// Creates and locks a backup directory, because two concurrent downloads would mix their
    /// chunks.
    pub fn lock_backups(files: &Files, path: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        create_directory(files, path, Safety::Synced)?;
        lock(files, path)
    }

    /// Like [`open`](Self::open), but leaves damaged files to the operator, and can resume an
    /// interrupted download.
    pub fn open_backups(
        files: &Files,
        path: &Path,
        should_resume: bool,
    ) -> Result<Self, StorageError> {
        let unfinished: &[&str] = if should_resume {
            &[TAKING_FILE]
        } else {
            &[TAKING_FILE, RECEIVING]
        };
        let snapshot_store = Self::open_removing(unfinished, files, path)?;

        Ok(Self {
            damaged: Vec::new(),
            receiving: snapshot_store.recover_partial_download(),
            keeps_partial: true,
            ..snapshot_store
        })
    }

    fn recover_partial_download(&self) -> Option<Receiving> {
        let path = self.path.join(RECEIVING);
        let info = identify(&self.files, &path).ok()?;
        let file = self.files.open(&path, Access::Write).ok()?;

        let mut reception = Reception::new(info);
        for number in 0..info.chunks() {
            if let Ok(chunk) = read_chunk(&*file, &info, number)
                && reception.validate(&chunk) == Received::New
            {
                reception.insert(chunk.number);
            }
        }

        Some(Receiving {
            reception,
            file,
            unsynced: 0,
        })
    }

    /// Opens a snapshot file or a directory of them read-only, so another process may be using it.
    /// Unlike [`open`](Self::open), fails on a damaged file.
    pub fn inspect(files: &Files, path: &Path) -> Result<Self, StorageError> {
        files.check_trusted(path)?;
        let (directory, names) = match path.file_name() {
            Some(name) if files.kind(path) == Some(Kind::File) => {
                (parent(path), vec![name.to_string_lossy().into_owned()])
            }
            _ => (path, names_in(files, path)?),
        };

        let names = names.iter().filter(|name| name.ends_with(SUFFIX));
        let kept = names
            .map(|name| identify_named(files, &directory.join(name)))
            .collect::<Result<_, _>>()?;
        Ok(Self::new(files, directory, kept))
    }

    fn new(files: &Files, path: &Path, mut kept: Vec<SnapshotInfo>) -> Self {
        kept.sort_by_key(|info| (info.index, info.id));
        Self {
            files: Arc::clone(files),
            path: path.to_owned(),
            snapshots: kept,
            damaged: Vec::new(),
            last_read: None,
            scrub_pass: None,
            receiving: None,
            keeps_partial: false,
        }
    }

    /// Path of a snapshot's file.
    pub fn path_of(&self, info: &SnapshotInfo) -> PathBuf {
        self.path.join(file_name(info))
    }

    fn write_file(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError> {
        let path = self.path.join(TAKING_FILE);
        let mut writer = GradualWriter::new(self.create(TAKING_FILE)?, &self.files, &self.path);
        writer.put(&encode_header(index, term))?;
        let info = write_chunks(index, term, meta, state, &mut |chunk| {
            writer.put(&chunk.bytes)?;
            writer.put(&chunk.checksum.to_be_bytes())
        })?;
        writer.put(&encode_trailer(&info))?;
        writer.flush()?;

        let file = writer.file;
        self.install_file(&path, &*file, info)?;
        Ok(info)
    }

    /// Replaces any earlier, possibly damaged, copy.
    fn install_file(
        &mut self,
        path: &Path,
        file: &dyn File,
        info: SnapshotInfo,
    ) -> Result<(), StorageError> {
        // Otherwise a power loss could leave the name without the contents, after the WAL that the
        // snapshot covers has been deleted.
        if !mutated!(SnapshotRenamedUnsynced) {
            file.sync_all().map_err(io_error)?;
        }

        self.files
            .rename(path, &self.path_of(&info))
            .map_err(io_error)?;

        // If the snapshot was already listed, only the cached handle is stale.
        if self.find(info.id).is_some() {
            self.close(&info);
            return self.sync_directory();
        }

        if let Err(error) = self.sync_directory() {
            _ = self.discard(&file_name(&info));
            return Err(error);
        }
        // The rename may have replaced a damaged file, whose name must then not be removed.
        self.damaged
            .retain(|name| !guard!("snapshot-file-replaces-damaged", *name == file_name(&info)));
        self.remove_damaged();
        self.snapshots.push(info);
        self.snapshots.sort_by_key(|info| (info.index, info.id));
        Ok(())
    }

    fn remove_damaged(&mut self) {
        for name in std::mem::take(&mut self.damaged) {
            // If this fails, the next startup finds the file and tries again.
            _ = self.discard(&name);
        }
    }

    fn sync_directory(&self) -> Result<(), StorageError> {
        self.files.sync_directory(&self.path)
    }

    fn create(&self, name: &str) -> Result<Box<dyn File>, StorageError> {
        self.files
            .open(&self.path.join(name), Access::Replace)
            .map_err(io_error)
    }

    fn find(&self, id: u64) -> Option<SnapshotInfo> {
        self.snapshots.iter().copied().find(|info| info.id == id)
    }

    fn close(&mut self, info: &SnapshotInfo) {
        self.last_read.take_if(|reading| reading.info == *info);
    }

    fn remove_snapshot(&mut self, info: SnapshotInfo) -> Result<(), StorageError> {
        self.close(&info);
        self.discard(&file_name(&info))?;
        self.snapshots.retain(|kept| *kept != info);
        Ok(())
    }

    fn open_file(&self, info: &SnapshotInfo) -> Result<Box<dyn File>, StorageError> {
        let path = self.path.join(file_name(info));
        self.files
            .open(&path, Access::Read)
            .map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => {
                    StorageError::Damaged(format!("the snapshot {} is missing", path.display()))
                }
                _ => io_error(error),
            })
    }

    fn matches_id(receiving: &Receiving) -> Result<bool, StorageError> {
        let info = receiving.reception.info();
        let mut verifier = IdVerifier::new(info);
        for number in 0..info.chunks() {
            let chunk = read_chunk(&*receiving.file, &info, number).map_err(io_error)?;
            if guard!(
                "snapshot-file-received-damaged",
                chunk_checksum(number, &chunk.bytes) != chunk.checksum
            ) {
                return Err(StorageError::Damaged(format!(
                    "chunk {number} of a received snapshot does not match its checksum"
                )));
            }
            verifier.add(chunk.checksum);
        }
        Ok(verifier.matches())
    }

    fn write_received_chunk(receiving: &mut Receiving, chunk: &Chunk) -> Result<(), StorageError> {
        let offset = HEADER_LEN as u64 + chunk.number * SLOT_LEN;
        let mut bytes = Vec::with_capacity(chunk.bytes.len() + CHECKSUM_LEN);
        bytes.put_slice(&chunk.bytes);
        bytes.put_u64(chunk.checksum);
        receiving
            .file
            .write_all_at(&bytes, offset)
            .map_err(io_error)?;

        receiving.unsynced += bytes.len();
        // One large sync at the end would stall the WAL's syncs behind the whole snapshot.
        if receiving.unsynced >= RECEIVED_SYNC_BYTES {
            receiving.unsynced = 0;
            receiving.file.sync_data().map_err(io_error)?;
        }
        Ok(())
    }

    fn seal_file(&mut self, receiving: &Receiving) -> Result<Sealed, StorageError> {
        // A chunk's checksum doesn't say which snapshot it belongs to. Only the id, which covers
        // all of them, shows that the file is the one that was announced.
        if !Self::matches_id(receiving)? {
            guard!("snapshot-file-not-as-announced");
            self.discard(RECEIVING)?;
            return Ok(Sealed::Invalid);
        }

        let info = receiving.reception.info();
        write_trailer(&*receiving.file, &info).map_err(io_error)?;
        self.install_file(&self.path.join(RECEIVING), &*receiving.file, info)?;
        Ok(Sealed::Complete(info))
    }

    fn discard(&self, name: &str) -> Result<(), StorageError> {
        match self.files.remove(&self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(error)),
            _ => Ok(()),
        }
    }
}

fn write_trailer(file: &dyn File, info: &SnapshotInfo) -> io::Result<()> {
    let checksums_len = CHECKSUM_LEN as u64 * info.chunks();
    let offset = info.len.saturating_add(HEADER_LEN as u64 + checksums_len);
    file.write_all_at(&encode_trailer(info), offset)
}

fn identify_named(files: &Files, file: &Path) -> Result<SnapshotInfo, StorageError> {
    check_name(identify(files, file)?, file)
}

fn check_name(info: SnapshotInfo, file: &Path) -> Result<SnapshotInfo, StorageError> {
    if !file.ends_with(file_name(&info)) {
        return Err(StorageError::Damaged(format!(
            "{} contains a snapshot that does not match its name",
            file.display()
        )));
    }
    Ok(info)
}

fn read_verified_chunk(
    file: &dyn File,
    info: &SnapshotInfo,
    number: u64,
) -> Result<Chunk, StorageError> {
    let chunk = read_chunk(file, info, number).map_err(|error| read_error(info, error))?;
    if chunk_checksum(number, &chunk.bytes) == chunk.checksum || mutated!(ChunkUnchecked) {
        return Ok(chunk);
    }

    guard!("snapshot-file-chunk-damaged");
    let name = file_name(info);
    Err(StorageError::Damaged(format!(
        "chunk {number} of the snapshot {name} does not match its checksum"
    )))
}

impl SnapshotStore for FileSnapshotStore {
    fn put(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError> {
        // The disk may be full, so free the space now. If that fails too, the next `open` removes
        // the file.
        self.write_file(index, term, meta, state).inspect_err(|_| {
            _ = self.discard(TAKING_FILE);
        })
    }

    fn list(&self) -> Vec<SnapshotInfo> {
        self.snapshots.clone()
    }

    fn read(&mut self, id: u64, number: u64) -> Result<Option<Chunk>, StorageError> {
        let Some(info) = self.find(id).filter(|info| number < info.chunks()) else {
            return Ok(None);
        };

        let file = match self.last_read.take().filter(|reading| reading.info == info) {
            Some(reading) => reading.file,
            None => self.open_file(&info)?,
        };
        let chunk = read_verified_chunk(&*file, &info, number)?;
        self.last_read = Some(OpenSnapshot { info, file });
        Ok(Some(chunk))
    }

    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError> {
        let Some(info) = self.find(id) else {
            return Ok(());
        };

        // Reopen, because a cached handle would hide that the file was unlinked.
        let file = self.open_file(&info)?;
        let start = first.min(info.chunks());
        let end = first.saturating_add(count).min(info.chunks());
        // The extra slot covers the pages shared with the header and trailer.
        file.bypass_cache(start * SLOT_LEN..(end + 1) * SLOT_LEN);

        if first == 0 {
            let path = self.path_of(&info);
            check_name(identify_open(&*file, &path)?, &path)?;
        }

        // Verifying the id takes all chunks, in order.
        let mut verifier = match self.scrub_pass.take() {
            _ if first == 0 => Some(IdVerifier::new(info)),
            Some(pass) if (pass.verifier.id(), pass.next) == (id, first) => Some(pass.verifier),
            _ => None,
        };
        for number in start..end {
            let chunk = read_verified_chunk(&*file, &info, number)?;
            if let Some(verifier) = &mut verifier {
                verifier.add(chunk.checksum);
            }
        }

        let Some(verifier) = verifier else {
            return Ok(());
        };
        if end < info.chunks() {
            let next = end;
            self.scrub_pass = Some(ScrubPass { next, verifier });
        } else if !verifier.matches() {
            return Err(StorageError::Damaged(format!(
                "the snapshot of entry {} contains a chunk of another snapshot",
                info.index
            )));
        }
        Ok(())
    }

    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError> {
        let Some(info) = self.find(id) else {
            return Ok(None);
        };
        let file = self.open_file(&info)?;
        let mut state = ChunkReader::new(info, move |number| read_chunk(&*file, &info, number));
        let meta = state
            .read_meta()
            .map_err(|error| read_error(&info, error))?;
        Ok(Some(Opened {
            info,
            meta,
            state: Box::new(state),
        }))
    }

    fn begin(&mut self, info: SnapshotInfo) -> Result<(), StorageError> {
        if self.receiving() == Some(info) {
            return Ok(());
        }

        self.abandon()?;
        if self.keeps_partial {
            self.discard(RECEIVING)?;
            check_reserve(&self.files, &self.path, info.len)?;
        }

        let file = self.create(RECEIVING)?;
        let mut result = file.write_all_at(&encode_header(info.index, info.term), 0);
        if result.is_ok() && self.keeps_partial {
            // The trailer tells a later process which snapshot this is.
            result = write_trailer(&*file, &info);
        }
        if let Err(error) = result {
            _ = self.discard(RECEIVING);
            return Err(io_error(error));
        }

        self.receiving = Some(Receiving {
            reception: Reception::new(info),
            file,
            unsynced: 0,
        });
        Ok(())
    }

    fn receive(&mut self, chunk: &Chunk) -> Result<Received, StorageError> {
        let Some(receiving) = &mut self.receiving else {
            return Ok(Received::Refused(Refusal::NotReceiving));
        };
        let received = receiving.reception.validate(chunk);
        if received == Received::New {
            let space_check = check_growth(&self.files, &self.path, chunk.bytes.len() as u64);
            if let Err(error) =
                space_check.and_then(|()| Self::write_received_chunk(receiving, chunk))
            {
                _ = self.abandon();
                return Err(error);
            }
            receiving.reception.insert(chunk.number);
        }
        Ok(received)
    }

    fn receiving(&self) -> Option<SnapshotInfo> {
        self.receiving
            .as_ref()
            .map(|receiving| receiving.reception.info())
    }

    fn next_missing(&self, from: u64) -> Option<u64> {
        self.receiving
            .as_ref()
            .and_then(|receiving| receiving.reception.next_missing(from))
    }

    fn seal(&mut self) -> Result<Sealed, StorageError> {
        let Some(receiving) = self.receiving.take() else {
            return Ok(Sealed::NotReceiving);
        };
        if let Some(missing) = receiving.reception.next_missing(0) {
            guard!("snapshot-file-incomplete");
            self.receiving = Some(receiving);
            return Ok(Sealed::Missing(missing));
        }

        self.seal_file(&receiving).inspect_err(|_| {
            _ = self.discard(RECEIVING);
        })
    }

    fn abandon(&mut self) -> Result<(), StorageError> {
        if self.receiving.is_some() && !self.keeps_partial {
            self.discard(RECEIVING)?;
        }
        self.receiving = None;
        Ok(())
    }

    fn remove(&mut self, id: u64) -> Result<(), StorageError> {
        let Some(info) = self.find(id) else {
            return Ok(());
        };
        self.remove_snapshot(info)?;
        self.sync_directory()
    }

    fn remove_before(&mut self, index: LogIndex) -> Result<(), StorageError> {
        while let Some(info) = self
            .snapshots
            .first()
            .copied()
            .filter(|info| info.index < index)
        {
            self.remove_snapshot(info)?;
        }
        self.remove_damaged();
        Ok(())
    }
}
