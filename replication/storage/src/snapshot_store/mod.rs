//! Snapshots in files, one per snapshot, in a directory of their own.
//!
//! A file is written under a name that ends in `.part` and then synced. Only then does it get its
//! final name, which consists of index and id, and the directory is synced after that. Opening a
//! snapshot store removes such unfinished files.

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
use hovercraft_core::snapshot::stream::{Joined, SnapshotHasher, cut};
use hovercraft_core::snapshot::{
    Chunk, Opened, Received, Refusal, Sealed, SnapshotInfo, SnapshotStore, chunk_checksum,
};
use hovercraft_core::storage::{StorageError, io_error};

use self::format::{
    HEADER_LEN, SLOT_LEN, SUFFIX, header, identify, read_chunk, read_error, trailer,
};
pub use self::format::{SUFFIX as SNAPSHOT_SUFFIX, file_name};
use self::writer::{GradualWriter, SYNC_EVERY};
use crate::Safety;
use crate::directory::{create_directory, is_of_volume, lock, names_in, parent};
use crate::space::{check_growth, check_reserve};

const TAKING: &str = "taking.part";
/// Name of a partly received snapshot.
pub const RECEIVING: &str = "receiving.part";

/// A snapshot store in a directory. See the [module](self).
#[derive(Debug)]
pub struct FileSnapshotStore {
    files: Files,
    path: PathBuf,
    safety: Safety,
    /// The complete snapshots, ordered by index.
    kept: Vec<SnapshotInfo>,
    /// Names of snapshot files with a damaged name, header or trailer. They are removed once the
    /// node has another state: when it stores a snapshot, or starts from a saved state.
    damaged: Vec<String>,
    /// The snapshot that was read last, with its open file.
    reading: Option<(SnapshotInfo, Box<dyn File>)>,
    receiving: Option<Receiving>,
    /// Whether a partly received snapshot stays on the disk, so that another process can continue
    /// it.
    keeps_part: bool,
}

#[derive(Debug)]
struct Receiving {
    reception: Reception,
    file: Box<dyn File>,
    unsynced: usize,
}

impl FileSnapshotStore {
    /// Opens the snapshot store in `path`, or creates one. The caller ensures that no other process
    /// uses it. A file with a damaged name, header or trailer is logged and left out, until the
    /// next snapshot or [`remove_before`](SnapshotStore::remove_before) removes it. Chunks are
    /// checked only when they are read.
    ///
    /// # Errors
    /// [`StorageError::Version`] if a newer version has written a snapshot, otherwise the error
    /// from the operating system.
    pub fn open(files: &Files, path: &Path, safety: Safety) -> Result<Self, StorageError> {
        Self::open_without(&[TAKING, RECEIVING], files, path, safety)
    }

    /// Opens a snapshot store, and removes the `unfinished` files.
    fn open_without(
        unfinished: &[&str],
        files: &Files,
        path: &Path,
        safety: Safety,
    ) -> Result<Self, StorageError> {
        create_directory(files, path, safety)?;
        files.check_trusted(path)?;
        let mut kept = Vec::new();
        let mut damaged = Vec::new();
        for name in files.list(path).map_err(io_error)? {
            let file = path.join(&name);
            if unfinished.contains(&&*name) {
                files.remove(&file).map_err(io_error)?;
            } else if name.ends_with(SUFFIX) && !is_of_volume(&name) {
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
            ..Self::new(files, path, safety, kept)
        };
        // A killed process may have renamed a snapshot without syncing the directory. From now on
        // the node relies on that snapshot, and removes the entries in it from its journal.
        snapshot_store.sync_directory()?;
        Ok(snapshot_store)
    }

    /// Locks a directory of backups until the result is dropped, and creates it if necessary. Two
    /// processes that receive into one directory would mix their chunks.
    ///
    /// # Errors
    /// [`StorageError::InUse`] if another process holds the lock, and as for [`open`](Self::open).
    pub fn lock_backups(files: &Files, path: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        create_directory(files, path, Safety::Synced)?;
        lock(files, path)
    }

    /// Opens a directory of backups, or creates one. The files in it belong to the operator, so
    /// damaged files are not removed as they are after [`open`](Self::open).
    ///
    /// With `resumes`, the snapshot store continues to receive the snapshot of an interrupted
    /// process.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn open_backups(files: &Files, path: &Path, resumes: bool) -> Result<Self, StorageError> {
        let unfinished: &[&str] = if resumes {
            &[TAKING]
        } else {
            &[TAKING, RECEIVING]
        };
        let snapshot_store = Self::open_without(unfinished, files, path, Safety::Synced)?;
        Ok(Self {
            damaged: Vec::new(),
            receiving: snapshot_store.find_part(),
            keeps_part: true,
            ..snapshot_store
        })
    }

    /// Finds the intact chunks of a partly received snapshot; `None` if there is no such file.
    fn find_part(&self) -> Option<Receiving> {
        let path = self.path.join(RECEIVING);
        let info = identify(&self.files, &path).ok()?;
        let file = self.files.open(&path, Access::Write).ok()?;
        let mut reception = Reception::new(info);
        for chunk in (0..info.chunks()).filter_map(|number| read_chunk(&*file, &info, number).ok())
        {
            if reception.judge(&chunk) == Received::New {
                reception.insert(chunk.number);
            }
        }
        Some(Receiving {
            reception,
            file,
            unsynced: 0,
        })
    }

    /// Opens the snapshot in the file `path`, or all in the directory `path`, for reading. Changes
    /// no file, so another process may use the directory meanwhile.
    ///
    /// # Errors
    /// As for [`open`](Self::open), and [`StorageError::Damaged`] for a file that it would leave
    /// out.
    pub fn inspect(files: &Files, path: &Path) -> Result<Self, StorageError> {
        files.check_trusted(path)?;
        let (directory, names) = match path
            .file_name()
            .filter(|_| files.kind(path) == Some(Kind::File))
        {
            Some(name) => (parent(path), vec![name.to_string_lossy().into_owned()]),
            None => (path, names_in(files, path)?),
        };
        let names = names.iter().filter(|name| name.ends_with(SUFFIX));
        let kept = names
            .map(|name| identify_named(files, &directory.join(name)))
            .collect::<Result<_, _>>()?;
        Ok(Self::new(files, directory, Safety::Written, kept))
    }

    fn new(files: &Files, path: &Path, safety: Safety, mut kept: Vec<SnapshotInfo>) -> Self {
        kept.sort_by_key(|info| (info.index, info.id));
        Self {
            files: Arc::clone(files),
            path: path.to_owned(),
            safety,
            kept,
            damaged: Vec::new(),
            reading: None,
            receiving: None,
            keeps_part: false,
        }
    }

    /// Path of the file of a snapshot.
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
        let path = self.path.join(TAKING);
        let mut to = GradualWriter::new(self.create(TAKING)?, &self.files, &self.path);
        to.put(&header(index, term))?;
        let info = cut(index, term, meta, state, &mut |chunk| {
            to.put(&chunk.bytes)?;
            to.put(&chunk.checksum.to_be_bytes())
        })?;
        to.put(&trailer(&info))?;
        to.flush()?;
        let file = to.file;
        self.keep(&path, &*file, info)?;
        Ok(info)
    }

    /// Moves a complete file to its final name. It replaces an earlier copy of that snapshot, which
    /// may be damaged.
    fn keep(
        &mut self,
        path: &Path,
        file: &dyn File,
        info: SnapshotInfo,
    ) -> Result<(), StorageError> {
        if self.safety == Safety::Synced && !mutated!(SnapshotRenamedUnsynced) {
            file.sync_all().map_err(io_error)?;
        }
        self.files
            .rename(path, &self.path_of(&info))
            .map_err(io_error)?;
        if self.find(info.id).is_some() {
            self.close(&info);
            return self.sync_directory();
        }
        self.sync_directory().inspect_err(|_| {
            _ = self.discard(&file_name(&info));
        })?;
        self.damaged
            .retain(|name| !guard!("snapshot-file-replaces-damaged", *name == file_name(&info)));
        self.remove_damaged();
        self.kept.push(info);
        self.kept.sort_by_key(|info| (info.index, info.id));
        Ok(())
    }

    fn remove_damaged(&mut self) {
        for name in std::mem::take(&mut self.damaged) {
            // After a failure, the next process tries again.
            _ = self.discard(&name);
        }
    }

    fn sync_directory(&self) -> Result<(), StorageError> {
        if self.safety == Safety::Synced {
            self.files.sync_directory(&self.path)
        } else {
            Ok(())
        }
    }

    /// Creates an empty file that only this user can access.
    fn create(&self, name: &str) -> Result<Box<dyn File>, StorageError> {
        self.files
            .open(&self.path.join(name), Access::Replace)
            .map_err(io_error)
    }

    fn find(&self, id: u64) -> Option<SnapshotInfo> {
        self.kept.iter().copied().find(|info| info.id == id)
    }

    /// Closes the file of a snapshot if it is open for reading.
    fn close(&mut self, info: &SnapshotInfo) {
        self.reading.take_if(|(read, _)| read == info);
    }

    fn remove_kept(&mut self, info: SnapshotInfo) -> Result<(), StorageError> {
        self.close(&info);
        self.discard(&file_name(&info))?;
        self.kept.retain(|kept| *kept != info);
        Ok(())
    }

    fn file(&self, info: &SnapshotInfo) -> Result<Box<dyn File>, StorageError> {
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

    /// Reads a received snapshot back from its file. Returns whether its contents match its id.
    fn is_as_announced(receiving: &Receiving) -> Result<bool, StorageError> {
        let info = receiving.reception.info();
        let mut identity = SnapshotHasher::new(info.index, info.term);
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
            identity.add(chunk.checksum);
        }
        Ok(identity.finish(info.len) == info.id)
    }

    fn receive_into(receiving: &mut Receiving, chunk: &Chunk) -> Result<(), StorageError> {
        let offset = HEADER_LEN as u64 + chunk.number * SLOT_LEN;
        let mut bytes = Vec::with_capacity(chunk.bytes.len() + 8);
        bytes.put_slice(&chunk.bytes);
        bytes.put_u64(chunk.checksum);
        receiving
            .file
            .write_all_at(&bytes, offset)
            .map_err(io_error)?;
        receiving.unsynced += bytes.len();
        if receiving.unsynced >= SYNC_EVERY {
            receiving.unsynced = 0;
            receiving.file.sync_data().map_err(io_error)?;
        }
        Ok(())
    }

    fn seal_file(&mut self, receiving: &Receiving) -> Result<Sealed, StorageError> {
        if !Self::is_as_announced(receiving)? {
            guard!("snapshot-file-not-as-announced");
            self.discard(RECEIVING)?;
            return Ok(Sealed::Another);
        }
        let info = receiving.reception.info();
        write_trailer(&*receiving.file, &info).map_err(io_error)?;
        self.keep(&self.path.join(RECEIVING), &*receiving.file, info)?;
        Ok(Sealed::Whole(info))
    }

    fn discard(&self, name: &str) -> Result<(), StorageError> {
        match self.files.remove(&self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(error)),
            _ => Ok(()),
        }
    }
}

fn write_trailer(file: &dyn File, info: &SnapshotInfo) -> io::Result<()> {
    let end = info
        .len
        .saturating_add(HEADER_LEN as u64 + 8 * info.chunks());
    file.write_all_at(&trailer(info), end)
}

/// Reads which snapshot `file` contains. Returns an error if the file's name does not match that
/// snapshot.
fn identify_named(files: &Files, file: &Path) -> Result<SnapshotInfo, StorageError> {
    let info = identify(files, file)?;
    if file.ends_with(file_name(&info)) {
        Ok(info)
    } else {
        Err(StorageError::Damaged(format!(
            "{} contains another snapshot than its name says",
            file.display()
        )))
    }
}

/// Reads a chunk and compares it with its checksum.
fn checked_chunk(file: &dyn File, info: &SnapshotInfo, number: u64) -> Result<Chunk, StorageError> {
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
        self.write_file(index, term, meta, state).inspect_err(|_| {
            // The result is an error in any case. If this fails too, the next process that opens
            // the snapshot store removes the file.
            _ = self.discard(TAKING);
        })
    }

    fn list(&self) -> Vec<SnapshotInfo> {
        self.kept.clone()
    }

    fn read(&mut self, id: u64, number: u64) -> Result<Option<Chunk>, StorageError> {
        let Some(info) = self.find(id).filter(|info| number < info.chunks()) else {
            return Ok(None);
        };
        let file = match self.reading.take().filter(|(read, _)| *read == info) {
            Some((_, file)) => file,
            None => self.file(&info)?,
        };
        let chunk = checked_chunk(&*file, &info, number)?;
        self.reading = Some((info, file));
        Ok(Some(chunk))
    }

    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError> {
        let Some(info) = self.find(id) else {
            return Ok(());
        };
        // A file that is still open would hide that its name is gone.
        let file = self.file(&info)?;
        let first_read = first.min(info.chunks());
        let end = first.saturating_add(count).min(info.chunks());
        // One slot more covers the pages that the chunks share with the header and the trailer.
        file.bypass_cache(first_read * SLOT_LEN..(end + 1) * SLOT_LEN);
        if first == 0 {
            identify_named(&self.files, &self.path_of(&info))?;
        }
        (first_read..end).try_for_each(|number| checked_chunk(&*file, &info, number).map(drop))
    }

    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError> {
        let Some(info) = self.find(id) else {
            return Ok(None);
        };
        let file = self.file(&info)?;
        let mut state = Joined::new(info, move |number| read_chunk(&*file, &info, number));
        let meta = state.meta().map_err(|error| read_error(&info, error))?;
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
        if self.keeps_part {
            self.discard(RECEIVING)?;
            check_reserve(&self.files, &self.path, info.len)?;
        }
        let file = self.create(RECEIVING)?;
        let begun = file.write_all_at(&header(info.index, info.term), 0);
        // The trailer tells a later process which snapshot this is.
        if let Err(error) = begun.and_then(|()| {
            if self.keeps_part {
                write_trailer(&*file, &info)
            } else {
                Ok(())
            }
        }) {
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
            return Ok(Received::Refused(Refusal::NothingBegun));
        };
        let received = receiving.reception.judge(chunk);
        if received == Received::New {
            let has_space = check_growth(&self.files, &self.path, chunk.bytes.len() as u64);
            if let Err(error) = has_space.and_then(|()| Self::receive_into(receiving, chunk)) {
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

    fn missing(&self, from: u64) -> Option<u64> {
        self.receiving
            .as_ref()
            .and_then(|receiving| receiving.reception.missing(from))
    }

    fn seal(&mut self) -> Result<Sealed, StorageError> {
        let Some(receiving) = self.receiving.take() else {
            return Ok(Sealed::NothingBegun);
        };
        if let Some(missing) = receiving.reception.missing(0) {
            guard!("snapshot-file-incomplete");
            self.receiving = Some(receiving);
            return Ok(Sealed::Missing(missing));
        }
        self.seal_file(&receiving).inspect_err(|_| {
            _ = self.discard(RECEIVING);
        })
    }

    fn abandon(&mut self) -> Result<(), StorageError> {
        if self.receiving.is_some() && !self.keeps_part {
            self.discard(RECEIVING)?;
        }
        self.receiving = None;
        Ok(())
    }

    fn remove(&mut self, id: u64) -> Result<(), StorageError> {
        let Some(info) = self.find(id) else {
            return Ok(());
        };
        self.remove_kept(info)?;
        self.sync_directory()
    }

    fn remove_before(&mut self, index: LogIndex) -> Result<(), StorageError> {
        while let Some(info) = self.kept.first().copied().filter(|info| info.index < index) {
            self.remove_kept(info)?;
        }
        self.remove_damaged();
        Ok(())
    }
}
