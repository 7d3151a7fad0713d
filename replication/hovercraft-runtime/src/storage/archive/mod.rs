//! Snapshots in files, one per snapshot, in a directory of their own.
//!
//! A file is written under a name that ends in `.part` and then synced. Only then does it get its
//! final name, which consists of index and id, and the directory is synced after that. Opening an
//! archive removes all files that end in `.part`.

mod format;
#[cfg(test)]
mod tests;
mod writer;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::BufMut;
use hovercraft_core::id::{LogIndex, Term};
use hovercraft_core::service::SnapshotView;
use hovercraft_core::snapshot::reception::Reception;
use hovercraft_core::snapshot::stream::{Joined, SnapshotHasher, cut};
use hovercraft_core::snapshot::{Archive, Chunk, Opened, Received, Refusal, Sealed, SnapshotInfo, chunk_checksum};
use hovercraft_core::storage::{StorageError, io_error};

use self::format::{HEADER_LEN, SLOT_LEN, SUFFIX, header, identify, read_chunk, read_error, trailer};
pub(crate) use self::format::{SUFFIX as SNAPSHOT_SUFFIX, file_name};
use self::writer::{GradualWriter, SYNC_EVERY};
use crate::storage::directory::bypass_cache;
use crate::storage::{Safety, create_directory, data_in, parent};

const PART_SUFFIX: &str = ".part";
const TAKING: &str = "taking.part";
const RECEIVING: &str = "receiving.part";

/// An archive of snapshots in a directory. See the [module](self).
#[derive(Debug)]
pub struct FileArchive {
    path: PathBuf,
    safety: Safety,
    /// The complete snapshots, ordered by index.
    kept: Vec<SnapshotInfo>,
    /// The snapshot that was read last, with its open file.
    reading: Option<(SnapshotInfo, File)>,
    receiving: Option<Receiving>,
    steps: Steps,
}

#[derive(Debug)]
struct Receiving {
    reception: Reception,
    file: File,
    unsynced: usize,
}

impl FileArchive {
    /// Opens the archive in `path`, or creates one. The caller ensures that no other process uses
    /// it.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if a snapshot file is damaged, [`StorageError::Version`] if a
    /// newer version has written it, otherwise the error from the operating system. Chunks are
    /// checked only when they are read.
    pub fn open(path: &Path, safety: Safety) -> Result<Self, StorageError> {
        Self::open_with(path, safety, Steps::default())
    }

    /// Opens the snapshot in the file `path`, or all in the directory `path`, for reading. Changes
    /// no file, so another process may use the directory meanwhile.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn inspect(path: &Path) -> Result<Self, StorageError> {
        crate::storage::check_trusted(path)?;
        let (directory, names) = match path.file_name().filter(|_| path.is_file()) {
            Some(name) => (parent(path), vec![name.to_string_lossy().into_owned()]),
            None => (path, data_in(path)?),
        };
        let files = names.iter().filter(|name| name.ends_with(SUFFIX)).map(|name| directory.join(name));
        let mut kept = files.map(|file| identify_named(&file)).collect::<Result<Vec<_>, _>>()?;
        kept.sort_by_key(|info| (info.index, info.id));
        let (path, steps) = (directory.to_owned(), Steps::default());
        Ok(Self { path, safety: Safety::Written, kept, reading: None, receiving: None, steps })
    }

    /// Path of the file of a snapshot.
    pub fn path_of(&self, info: &SnapshotInfo) -> PathBuf {
        self.path.join(file_name(info))
    }

    fn open_with(path: &Path, safety: Safety, steps: Steps) -> Result<Self, StorageError> {
        create_directory(path, safety)?;
        crate::storage::check_trusted(path)?;
        let mut archive =
            Self { path: path.to_owned(), safety, kept: Vec::new(), reading: None, receiving: None, steps };
        let mut is_changed = false;
        for entry in fs::read_dir(path).map_err(|error| io_error(&error))? {
            let name = entry.map_err(|error| io_error(&error))?.file_name();
            let file = path.join(&name);
            let name = name.to_string_lossy();
            if name.ends_with(PART_SUFFIX) {
                archive.steps.step()?;
                fs::remove_file(&file).map_err(|error| io_error(&error))?;
                is_changed = true;
            } else if name.ends_with(SUFFIX) && !crate::storage::is_of_volume(&name) {
                archive.kept.push(identify_named(&file)?);
            }
        }
        archive.kept.sort_by_key(|info| (info.index, info.id));
        if is_changed {
            archive.sync_directory(path)?;
        }
        Ok(archive)
    }

    fn write_file(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError> {
        let path = self.path.join(TAKING);
        self.steps.step()?;
        let mut to = GradualWriter::new(create_private(&path)?);
        to.put(&header(index, term))?;
        let steps = &mut self.steps;
        let info = cut(index, term, meta, state, &mut |chunk| {
            steps.step()?;
            to.put(&chunk.bytes)?;
            to.put(&chunk.checksum.to_be_bytes())
        })?;
        to.put(&trailer(&info))?;
        self.steps.step()?;
        to.flush()?;
        self.keep(&path, &to.file, info)?;
        Ok(info)
    }

    /// Moves a complete file to its final name. It replaces an earlier copy of that snapshot, which
    /// may be damaged.
    fn keep(&mut self, path: &Path, file: &File, info: SnapshotInfo) -> Result<(), StorageError> {
        if self.safety == Safety::Synced {
            self.steps.step()?;
            file.sync_all().map_err(|error| io_error(&error))?;
        }
        self.steps.step()?;
        fs::rename(path, self.path.join(file_name(&info))).map_err(|error| io_error(&error))?;
        let path = self.path.clone();
        if self.find(info.id).is_some() {
            self.close(&info);
            return self.sync_directory(&path);
        }
        self.sync_directory(&path).inspect_err(|_| {
            _ = self.discard(&file_name(&info));
        })?;
        self.kept.push(info);
        self.kept.sort_by_key(|info| (info.index, info.id));
        Ok(())
    }

    fn sync_directory(&mut self, path: &Path) -> Result<(), StorageError> {
        if self.safety == Safety::Synced {
            self.steps.step()?;
            File::open(path).and_then(|directory| directory.sync_all()).map_err(|error| io_error(&error))?;
        }
        Ok(())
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

    fn file(&self, info: &SnapshotInfo) -> Result<File, StorageError> {
        let path = self.path.join(file_name(info));
        File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => StorageError::Damaged(format!("the snapshot {} is missing", path.display())),
            _ => io_error(&error),
        })
    }

    /// Reads a received snapshot back from its file. Returns whether its contents match its id.
    fn is_as_announced(receiving: &Receiving) -> Result<bool, StorageError> {
        let info = receiving.reception.info();
        let mut identity = SnapshotHasher::new(info.index, info.term);
        for number in 0..info.chunks() {
            let chunk = read_chunk(&receiving.file, &info, number).map_err(|error| io_error(&error))?;
            if chunk_checksum(number, &chunk.bytes) != chunk.checksum {
                return Err(StorageError::Damaged(format!(
                    "chunk {number} of a received snapshot does not match its checksum"
                )));
            }
            identity.add(chunk.checksum);
        }
        Ok(identity.finish(info.len) == info.id)
    }

    fn receive_into(steps: &mut Steps, receiving: &mut Receiving, chunk: &Chunk) -> Result<(), StorageError> {
        let offset = HEADER_LEN as u64 + chunk.number * SLOT_LEN;
        let mut bytes = Vec::with_capacity(chunk.bytes.len() + 8);
        bytes.put_slice(&chunk.bytes);
        bytes.put_u64(chunk.checksum);
        steps.step()?;
        receiving.file.write_all_at(&bytes, offset).map_err(|error| io_error(&error))?;
        receiving.unsynced += bytes.len();
        if receiving.unsynced >= SYNC_EVERY {
            receiving.unsynced = 0;
            receiving.file.sync_data().map_err(|error| io_error(&error))?;
        }
        Ok(())
    }

    fn seal_file(&mut self, receiving: &Receiving) -> Result<Sealed, StorageError> {
        if !Self::is_as_announced(receiving)? {
            self.discard(RECEIVING)?;
            return Ok(Sealed::Another);
        }
        let info = receiving.reception.info();
        let end = HEADER_LEN as u64 + info.len + 8 * info.chunks();
        self.steps.step()?;
        receiving.file.write_all_at(&trailer(&info), end).map_err(|error| io_error(&error))?;
        self.keep(&self.path.join(RECEIVING), &receiving.file, info)?;
        Ok(Sealed::Whole(info))
    }

    fn discard(&mut self, name: &str) -> Result<(), StorageError> {
        self.steps.step()?;
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&error)),
            _ => Ok(()),
        }
    }
}

/// Identifies the snapshot in a file, which must have the name of that snapshot.
fn identify_named(file: &Path) -> Result<SnapshotInfo, StorageError> {
    let info = identify(file)?;
    if file.ends_with(file_name(&info)) {
        Ok(info)
    } else {
        Err(StorageError::Damaged(format!("{} contains another snapshot than its name says", file.display())))
    }
}

/// Reads a chunk and compares it with its checksum.
fn checked_chunk(file: &File, info: &SnapshotInfo, number: u64) -> Result<Chunk, StorageError> {
    let chunk = read_chunk(file, info, number).map_err(|error| read_error(info, &error))?;
    if chunk_checksum(number, &chunk.bytes) == chunk.checksum {
        return Ok(chunk);
    }
    let name = file_name(info);
    Err(StorageError::Damaged(format!("chunk {number} of the snapshot {name} does not match its checksum")))
}

impl Archive for FileArchive {
    fn put(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError> {
        self.write_file(index, term, meta, state).inspect_err(|_| {
            // The result is an error in any case. If this fails too, the next process that opens
            // the archive removes the file.
            _ = self.discard(TAKING);
        })
    }

    fn list(&self) -> Vec<SnapshotInfo> {
        self.kept.clone()
    }

    fn read(&mut self, id: u64, number: u64) -> Result<Option<Chunk>, StorageError> {
        let Some(info) = self.find(id).filter(|info| number < info.chunks()) else { return Ok(None) };
        let file = match self.reading.take().filter(|(read, _)| *read == info) {
            Some((_, file)) => file,
            None => self.file(&info)?,
        };
        let chunk = checked_chunk(&file, &info, number)?;
        self.reading = Some((info, file));
        Ok(Some(chunk))
    }

    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError> {
        let Some(info) = self.find(id) else { return Ok(()) };
        // A file that is still open would hide that its name is gone.
        let file = self.file(&info)?;
        let (first_read, end) = (first.min(info.chunks()), first.saturating_add(count).min(info.chunks()));
        // One slot more covers the pages that the chunks share with the header and the trailer.
        bypass_cache(&file, first_read * SLOT_LEN..(end + 1) * SLOT_LEN);
        if first == 0 {
            identify_named(&self.path_of(&info))?;
        }
        (first_read..end).try_for_each(|number| checked_chunk(&file, &info, number).map(drop))
    }

    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError> {
        let Some(info) = self.find(id) else { return Ok(None) };
        let file = self.file(&info)?;
        let mut state = Joined::new(info, move |number| read_chunk(&file, &info, number));
        let meta = state.meta().map_err(|error| read_error(&info, &error))?;
        Ok(Some(Opened { info, meta, state: Box::new(state) }))
    }

    fn begin(&mut self, info: SnapshotInfo) -> Result<(), StorageError> {
        if self.receiving() == Some(info) {
            return Ok(());
        }
        self.abandon()?;
        self.steps.step()?;
        let file = create_private(&self.path.join(RECEIVING))?;
        let mut to = &file;
        to.write_all(&header(info.index, info.term)).map_err(|error| io_error(&error))?;
        self.receiving = Some(Receiving { reception: Reception::new(info), file, unsynced: 0 });
        Ok(())
    }

    fn receive(&mut self, chunk: &Chunk) -> Result<Received, StorageError> {
        let Some(receiving) = &mut self.receiving else { return Ok(Received::Refused(Refusal::NothingBegun)) };
        let received = receiving.reception.judge(chunk);
        if received == Received::New {
            if let Err(error) = Self::receive_into(&mut self.steps, receiving, chunk) {
                _ = self.abandon();
                return Err(error);
            }
            receiving.reception.insert(chunk.number);
        }
        Ok(received)
    }

    fn receiving(&self) -> Option<SnapshotInfo> {
        self.receiving.as_ref().map(|receiving| receiving.reception.info())
    }

    fn missing(&self, from: u64) -> Option<u64> {
        self.receiving.as_ref().and_then(|receiving| receiving.reception.missing(from))
    }

    fn seal(&mut self) -> Result<Sealed, StorageError> {
        let Some(receiving) = self.receiving.take() else { return Ok(Sealed::NothingBegun) };
        if let Some(missing) = receiving.reception.missing(0) {
            self.receiving = Some(receiving);
            return Ok(Sealed::Missing(missing));
        }
        self.seal_file(&receiving).inspect_err(|_| {
            _ = self.discard(RECEIVING);
        })
    }

    fn abandon(&mut self) -> Result<(), StorageError> {
        if self.receiving.is_some() {
            self.discard(RECEIVING)?;
            self.receiving = None;
        }
        Ok(())
    }

    fn remove(&mut self, id: u64) -> Result<(), StorageError> {
        let Some(info) = self.find(id) else { return Ok(()) };
        self.remove_kept(info)?;
        // A damaged file that came back after a power loss would stop the next start.
        self.sync_directory(&self.path.clone())
    }

    fn remove_before(&mut self, index: LogIndex) -> Result<(), StorageError> {
        while let Some(info) = self.kept.first().copied().filter(|info| info.index < index) {
            self.remove_kept(info)?;
        }
        Ok(())
    }
}

/// Lets tests inject an error before each change to the files.
#[derive(Debug, Default)]
struct Steps {
    /// Number of changes before the error, the error, and whether all later changes fail too.
    #[cfg(test)]
    failing: Option<(u32, StorageError, bool)>,
}

#[cfg_attr(not(test), expect(clippy::unnecessary_wraps, clippy::unused_self, clippy::needless_pass_by_ref_mut))]
impl Steps {
    #[inline]
    fn step(&mut self) -> Result<(), StorageError> {
        #[cfg(test)]
        if let Some((left, error, _)) = &mut self.failing {
            if *left == 0 {
                let error = error.clone();
                self.failing = self.failing.take().filter(|(_, _, for_ever)| *for_ever);
                return Err(error);
            }
            *left -= 1;
        }
        Ok(())
    }
}

/// Creates an empty file that only this user can access, whatever the umask.
fn create_private(path: &Path) -> Result<File, StorageError> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path);
    file.map_err(|error| io_error(&error))
}
