//! An [`Engine`] for tables on a simulated disk. It meets the same crashes and faults as the
//! journal.
//!
//! Like a copy-on-write tree, it appends and syncs the changes of a commit, and then syncs a header
//! that names them. The header has the length and the checksum of all changes. It lies within one
//! sector, so it is never torn.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::file_system::{Access, File, Files};
use hovercraft_core::storage::{StorageError, io_error};
use hovercraft_core::table::{
    Batch, Engine, EngineFiles, MemoryVersion, Scan, TableId, TableSize, Version, Visit,
};
use hovercraft_storage::space::check_growth;
use hovercraft_storage::tables::TableFiles;

const HEADER_LEN: usize = 16;
/// Marker that is encoded in place of a length. As the length of a value it means a deleted key. As
/// the length of a key it means that the value lists all tables.
const NONE: u32 = u32::MAX;

/// A switch that makes the next lookup or scrub in a table engine on one disk fail, as a bad sector
/// does. Scans never fail, because checkers read whole tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadFault(Arc<AtomicBool>);

impl ReadFault {
    /// Sets whether the next lookup or scrub fails.
    pub(crate) fn set(&self, fails: bool) {
        self.0.store(fails, Ordering::Relaxed);
    }

    fn check(&self) -> Result<(), StorageError> {
        if self.0.swap(false, Ordering::Relaxed) {
            Err(StorageError::Damaged("a sector is bad".to_owned()))
        } else {
            Ok(())
        }
    }
}

/// Returns the files of simulated engines in a directory.
pub(crate) fn table_files(
    files: &Files,
    directory: &Path,
    fault: &ReadFault,
) -> Box<dyn EngineFiles> {
    let own = Arc::clone(files);
    let fault = fault.clone();
    TableFiles::new(files, directory, move |path| {
        Ok(Arc::new(SimulatedEngine::open(&own, path, &fault)?))
    })
}

#[derive(Debug)]
struct SimulatedEngine {
    /// The file, with the length and the checksum of its changes.
    file: Mutex<(Box<dyn File>, u64, u32)>,
    contents: Mutex<Arc<Contents>>,
    /// The file system and the path of the file.
    place: (Files, PathBuf),
}

#[derive(Clone, Debug)]
struct Contents {
    pairs: MemoryVersion,
    has_checkpoint: bool,
    fault: ReadFault,
}

impl SimulatedEngine {
    fn open(files: &Files, path: &Path, fault: &ReadFault) -> Result<Self, StorageError> {
        let read = || {
            let file = files.open(path, Access::Write)?;
            // A killed process may have written the header without syncing it.
            file.sync_data()?;
            let mut bytes = vec![0; file.size()? as usize];
            file.read_exact_at(&mut bytes, 0).map(|()| (file, bytes))
        };
        let (file, mut bytes) = read().map_err(io_error)?;
        bytes.resize(bytes.len().max(HEADER_LEN), 0);
        let mut rest = Bytes::from(bytes);
        let len = rest.get_u64();
        let sum = rest.get_u64();
        rest.truncate(len as usize);
        if rest.len() as u64 != len || u64::from(crc32fast::hash(&rest)) != sum {
            return Err(StorageError::Damaged(format!(
                "{} does not match its checksum",
                path.display()
            )));
        }
        let mut pairs = MemoryVersion::default();
        let mut has_checkpoint = false;
        while rest.has_remaining() {
            let table = rest.get_u64();
            let mut part = || {
                Some(rest.get_u32())
                    .filter(|len| *len != NONE)
                    .map(|len| rest.split_to(len as usize))
            };
            match (part(), part()) {
                (Some(key), value) => {
                    pairs.write(table, &mut std::iter::once((key.into(), value)))?
                }
                (None, ids) => {
                    has_checkpoint = true;
                    let size = |mut id: &[u8]| TableSize {
                        id: id.get_u64(),
                        len: 0,
                        bytes: 0,
                    };
                    pairs.retain(&Vec::from_iter(
                        ids.unwrap_or_default()
                            .chunks(size_of::<TableId>())
                            .map(size),
                    ));
                }
            }
        }
        let contents = Mutex::new(Arc::new(Contents {
            pairs,
            has_checkpoint,
            fault: fault.clone(),
        }));
        Ok(Self {
            file: Mutex::new((file, len, sum as u32)),
            contents,
            place: (Arc::clone(files), path.to_owned()),
        })
    }
}

impl Engine for SimulatedEngine {
    fn version(&self) -> Arc<dyn Version> {
        self.contents
            .lock()
            .expect("no panic holds the lock")
            .clone()
    }

    fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let contents = Contents::clone(&self.contents.lock().expect("no panic holds the lock"));
        let had_checkpoint = contents.has_checkpoint;
        let mut batch = Changes {
            contents,
            encoded: Vec::new(),
            last: None,
        };
        write(&mut batch)?;
        let (file, len, sum) = &mut *self.file.lock().expect("no panic holds the lock");
        let (files, path) = &self.place;
        let bytes = batch.encoded.len() as u64;
        let is_checkpoint = had_checkpoint || batch.contents.has_checkpoint && *len == 0;
        if !is_checkpoint {
            check_growth(files, path, HEADER_LEN as u64 + bytes)?;
        } else if files
            .space(path)
            .is_some_and(|space| space.available < space.floor() / 2 + bytes)
        {
            // The other half of the floor stands for the working space of a merge.
            return Err(StorageError::Full(
                "there is no space for the tables".into(),
            ));
        }
        let mut hasher = crc32fast::Hasher::new_with_initial(*sum);
        hasher.update(&batch.encoded);
        let next = (*len + batch.encoded.len() as u64, hasher.finalize());
        let append = || {
            file.write_all_at(&batch.encoded, HEADER_LEN as u64 + *len)?;
            file.sync_data()?;
            file.write_all_at(
                [next.0, next.1.into()].map(u64::to_be_bytes).as_flattened(),
                0,
            )
        };
        append().map_err(io_error)?;
        // The header is visible by now, so the commit must not be repeated.
        file.sync_data()
            .map_err(|error| StorageError::Io(error.to_string().into()))?;
        (*len, *sum) = next;
        *self.contents.lock().expect("no panic holds the lock") = Arc::new(batch.contents);
        Ok(())
    }

    fn is_unfinished_import(&self) -> bool {
        let (_, len, _) = *self.file.lock().expect("no panic holds the lock");
        len > 0
            && !self
                .contents
                .lock()
                .expect("no panic holds the lock")
                .has_checkpoint
    }

    fn scrub(&self) -> Result<bool, StorageError> {
        self.contents
            .lock()
            .expect("no panic holds the lock")
            .fault
            .check()?;
        let (file, len, sum) = &*self.file.lock().expect("no panic holds the lock");
        let mut bytes = vec![0; HEADER_LEN + *len as usize];
        file.bypass_cache(0..bytes.len() as u64);
        file.read_exact_at(&mut bytes, 0).map_err(io_error)?;
        let (header, changes) = bytes.split_at(HEADER_LEN);
        let is_intact = header == [*len, (*sum).into()].map(u64::to_be_bytes).as_flattened()
            && crc32fast::hash(changes) == *sum;
        is_intact
            .then_some(true)
            .ok_or_else(|| StorageError::Damaged("it does not match its checksum".to_owned()))
    }

    /// Always returns true, so that the simulator exercises the services' prefetch code as often as
    /// possible.
    fn is_cold(&self) -> bool {
        true
    }
}

impl Version for Contents {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.fault.check().and_then(|()| self.pairs.get(table, key))
    }

    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        self.pairs.scan(table, scan, each)
    }
}

struct Changes {
    contents: Contents,
    encoded: Vec<u8>,
    last: Option<(TableId, Vec<u8>)>,
}

fn encode(to: &mut Vec<u8>, table: TableId, parts: [Option<&[u8]>; 2]) {
    to.put_u64(table);
    for part in parts {
        to.put_u32(part.map_or(NONE, |part| part.len() as u32));
        to.put_slice(part.unwrap_or_default());
    }
}

impl Batch for Changes {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Result<(), StorageError> {
        let mut changes = changes.inspect(|(key, value)| {
            assert!(
                self.last.replace((table, key.clone())) < self.last,
                "the tables and keys of a commit ascend"
            );
            encode(&mut self.encoded, table, [Some(key), value.as_deref()]);
        });
        self.contents.pairs.write(table, &mut changes)
    }

    fn retain(&mut self, tables: &[TableSize]) {
        let ids = Vec::from_iter(tables.iter().flat_map(|table| table.id.to_be_bytes()));
        encode(&mut self.encoded, 0, [None, Some(&ids)]);
        self.contents.pairs.retain(tables);
        self.contents.has_checkpoint = true;
    }
}
