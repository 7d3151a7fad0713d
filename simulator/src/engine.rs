//! An [`Engine`] that stores a service's tables on a simulated disk, so that they suffer the same
//! crashes and faults as the write-ahead log.
//!
//! Commits are atomic in the same way as in a copy-on-write tree. A commit first appends its
//! changes and syncs them. It then updates a header that holds the length and checksum of all
//! changes. The header fits in one sector, so a crash can't leave it half written.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::file_system::{Access, File, Files};
use hovercraft_core::service::table::{
    Batch, Engine, EngineFiles, MemoryVersion, Scan, TableId, TableSize, Version, Visit,
};
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_storage::space::check_growth;
use hovercraft_storage::tables::TableFiles;

const HEADER_LEN: usize = 16;
/// Encodes an absent key or value. A change without a value is a deletion, and one without a key is
/// a checkpoint.
const ABSENT_LEN: u32 = u32::MAX;

/// Fails the next lookup or scrub on one disk, like a bad sector. Scans never fail, because the
/// checkers read whole tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadFault(Arc<AtomicBool>);

impl ReadFault {
    pub(crate) fn set(&self, should_fail: bool) {
        self.0.store(should_fail, Ordering::Relaxed);
    }

    fn check(&self) -> Result<(), StorageError> {
        if self.0.swap(false, Ordering::Relaxed) {
            Err(StorageError::Damaged("a sector is bad".to_owned()))
        } else {
            Ok(())
        }
    }
}

pub(crate) fn table_files(
    files: &Files,
    directory: &Path,
    fault: &ReadFault,
) -> Box<dyn EngineFiles> {
    let engine_files = Arc::clone(files);
    let fault = fault.clone();
    TableFiles::new(files, directory, move |path| {
        Ok(Arc::new(SimulatedEngine::open(
            &engine_files,
            path,
            &fault,
        )?))
    })
}

#[derive(Debug)]
struct SimulatedEngine {
    log: Mutex<ChangeLog>,
    contents: Mutex<Arc<Contents>>,
    files: Files,
    path: PathBuf,
}

#[derive(Debug)]
struct ChangeLog {
    file: Box<dyn File>,
    header: LogHeader,
}

#[derive(Clone, Copy, Debug)]
struct LogHeader {
    len: u64,
    checksum: u32,
}

impl LogHeader {
    fn encode_change(self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[..8].copy_from_slice(&self.len.to_be_bytes());
        bytes[8..].copy_from_slice(&u64::from(self.checksum).to_be_bytes());
        bytes
    }
}

#[derive(Clone, Debug)]
struct Contents {
    rows: MemoryVersion,
    has_checkpoint: bool,
    fault: ReadFault,
}

impl Contents {
    fn replay(mut changes: Bytes, fault: &ReadFault) -> Result<Self, StorageError> {
        let mut rows = MemoryVersion::default();
        let mut has_checkpoint = false;
        while changes.has_remaining() {
            let table = changes.get_u64();
            let key = decode_key_or_value(&mut changes);
            let value = decode_key_or_value(&mut changes);
            if let Some(key) = key {
                rows.write(table, &mut std::iter::once((key.into(), value)))?;
                continue;
            }

            // A checkpoint lists the tables to retain.
            let ids = value.unwrap_or_default();
            let tables = ids.chunks(size_of::<TableId>()).map(|mut id| TableSize {
                id: id.get_u64(),
                len: 0,
                bytes: 0,
            });
            rows.retain(&Vec::from_iter(tables));
            has_checkpoint = true;
        }

        Ok(Self {
            rows,
            has_checkpoint,
            fault: fault.clone(),
        })
    }
}

impl SimulatedEngine {
    /// Reads the change log at `path`, verifies its checksum and replays it into memory.
    fn open(files: &Files, path: &Path, fault: &ReadFault) -> Result<Self, StorageError> {
        let read = || {
            let file = files.open(path, Access::Write)?;
            // A killed process may have written the header without syncing it.
            file.sync_data()?;
            let mut bytes = vec![0; file.size()? as usize];
            file.read_exact_at(&mut bytes, 0).map(|()| (file, bytes))
        };
        let (file, mut bytes) = read().map_err(io_error)?;
        // A file that nothing was committed to has no header yet.
        bytes.resize(bytes.len().max(HEADER_LEN), 0);

        let mut changes = Bytes::from(bytes);
        let len = changes.get_u64();
        let checksum = changes.get_u64();
        changes.truncate(len as usize);
        if changes.len() as u64 != len || u64::from(crc32fast::hash(&changes)) != checksum {
            return Err(StorageError::Damaged(format!(
                "{} does not match its checksum",
                path.display()
            )));
        }

        let contents = Contents::replay(changes, fault)?;
        let header = LogHeader {
            len,
            checksum: checksum as u32,
        };
        Ok(Self {
            log: Mutex::new(ChangeLog { file, header }),
            contents: Mutex::new(Arc::new(contents)),
            files: Arc::clone(files),
            path: path.to_owned(),
        })
    }

    fn log(&self) -> MutexGuard<'_, ChangeLog> {
        self.log.lock().expect("the lock is not poisoned")
    }

    fn contents(&self) -> MutexGuard<'_, Arc<Contents>> {
        self.contents.lock().expect("the lock is not poisoned")
    }

    fn check_checkpoint_space(&self, bytes: u64) -> Result<(), StorageError> {
        // Half of the floor is held back to model the working space of a merge.
        if let Some(space) = self.files.space(&self.path)
            && space.available < space.floor() / 2 + bytes
        {
            return Err(StorageError::Full(
                "there is no space for the tables".into(),
            ));
        }
        Ok(())
    }
}

impl Engine for SimulatedEngine {
    fn version(&self) -> Arc<dyn Version> {
        self.contents().clone()
    }

    fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let contents = Contents::clone(&self.contents());
        let had_checkpoint = contents.has_checkpoint;
        let mut batch = Changes {
            contents,
            encoded: Vec::new(),
            last_key: None,
        };
        write(&mut batch)?;

        let ChangeLog { file, header } = &mut *self.log();
        let bytes = batch.encoded.len() as u64;
        // A batch is a checkpoint unless it's part of a snapshot import, which fills a new file
        // over several commits.
        let is_checkpoint = had_checkpoint || (batch.contents.has_checkpoint && header.len == 0);
        if is_checkpoint {
            self.check_checkpoint_space(bytes)?;
        } else {
            check_growth(&self.files, &self.path, HEADER_LEN as u64 + bytes)?;
        }

        let mut hasher = crc32fast::Hasher::new_with_initial(header.checksum);
        hasher.update(&batch.encoded);
        let next = LogHeader {
            len: header.len + bytes,
            checksum: hasher.finalize(),
        };
        // Sync the changes first, so that the header never covers data that isn't durable.
        let append = || {
            file.write_all_at(&batch.encoded, HEADER_LEN as u64 + header.len)?;
            file.sync_data()?;
            file.write_all_at(&next.encode_change(), 0)
        };
        append().map_err(io_error)?;

        // The new header is already visible, so the caller must not retry the commit.
        file.sync_data()
            .map_err(|error| StorageError::Io(error.to_string().into()))?;
        *header = next;
        *self.contents() = Arc::new(batch.contents);
        Ok(())
    }

    fn is_unfinished_import(&self) -> bool {
        let len = self.log().header.len;
        len > 0 && !self.contents().has_checkpoint
    }

    fn scrub(&self) -> Result<bool, StorageError> {
        self.contents().fault.check()?;

        let ChangeLog { file, header } = &*self.log();
        let mut bytes = vec![0; HEADER_LEN + header.len as usize];
        file.bypass_cache(0..bytes.len() as u64);
        file.read_exact_at(&mut bytes, 0).map_err(io_error)?;

        let (stored_header, changes) = bytes.split_at(HEADER_LEN);
        if stored_header != header.encode_change() || crc32fast::hash(changes) != header.checksum {
            return Err(StorageError::Damaged(
                "it does not match its checksum".to_owned(),
            ));
        }
        Ok(true)
    }

    /// Always cold, to exercise the services' prefetch code as often as possible.
    fn is_cold(&self) -> bool {
        true
    }
}

impl Version for Contents {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.fault.check()?;
        self.rows.get(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        self.rows.scan(table, scan, each)
    }
}

struct Changes {
    contents: Contents,
    encoded: Vec<u8>,
    last_key: Option<(TableId, Vec<u8>)>,
}

fn encode(to: &mut Vec<u8>, table: TableId, key_and_value: [Option<&[u8]>; 2]) {
    to.put_u64(table);
    for part in key_and_value {
        to.put_u32(part.map_or(ABSENT_LEN, |part| part.len() as u32));
        to.put_slice(part.unwrap_or_default());
    }
}

fn decode_key_or_value(from: &mut Bytes) -> Option<Bytes> {
    match from.get_u32() {
        ABSENT_LEN => None,
        len => Some(from.split_to(len as usize)),
    }
}

impl Batch for Changes {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        let mut changes = changes.inspect(|(key, value)| {
            let previous = self.last_key.replace((table, key.clone()));
            assert!(
                previous < self.last_key,
                "a commit must write its tables and keys in ascending order"
            );
            encode(&mut self.encoded, table, [Some(key), value.as_deref()]);
        });
        self.contents.rows.write(table, &mut changes)
    }

    fn retain(&mut self, tables: &[TableSize]) {
        let ids = Vec::from_iter(tables.iter().flat_map(|table| table.id.to_be_bytes()));
        encode(&mut self.encoded, 0, [None, Some(&ids)]);
        self.contents.rows.retain(tables);
        self.contents.has_checkpoint = true;
    }
}
