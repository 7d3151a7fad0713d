use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::import::Import;
use super::{Store, stream};
use crate::id::{LogIndex, Term};
use crate::service::SnapshotView;
use crate::snapshot::reception::Reception;
use crate::snapshot::stream::{ChunkReader, IdVerifier, META_MAX};
use crate::snapshot::{
    Chunk, Opened, Received, Refusal, Sealed, SnapshotInfo, SnapshotRequest, SnapshotStore,
};
use crate::storage::{StorageError, wrapped_open_files};

/// Size of the reorder buffer: chunks must be less than this far past the first gap.
pub(crate) const EARLY_CHUNKS_MAX: u64 = 1024;

/// Keeps snapshots without tables as files, and those with tables in a [`Store`].
pub struct DurableSnapshotStore {
    files: Box<dyn SnapshotStore>,
    store: Arc<Store>,
    /// Becomes `None` if the snapshot turns out to have no tables, and `files` takes over.
    incoming: Option<Incoming>,
}

struct Incoming {
    reception: Reception,
    unparsed_chunks: BTreeMap<u64, Chunk>,
    next_chunk: u64,
    verifier: IdVerifier,
    target: Target,
}

enum Target {
    /// The bytes so far, which don't yet reveal whether there are tables.
    Unknown(Vec<u8>),
    Tables {
        meta: Bytes,
        import: Box<Import>,
    },
    /// The checksums match, but the contents are invalid.
    Malformed,
}

impl DurableSnapshotStore {
    /// Combines a file-based snapshot store with the node's table store.
    pub fn new(files: impl SnapshotStore + 'static, store: &Arc<Store>) -> Self {
        Self {
            files: Box::new(files),
            store: Arc::clone(store),
            incoming: None,
        }
    }

    /// Imports the chunks up to the first gap, or passes them to `files` if there are no tables.
    fn parse_chunks(&mut self, mut incoming: Incoming) -> Result<(), StorageError> {
        while let Some(chunk) = incoming.unparsed_chunks.get(&incoming.next_chunk).cloned() {
            incoming.next_chunk += 1;
            incoming.verifier.add(chunk.checksum);

            let pushed = match &mut incoming.target {
                Target::Malformed => Ok(()),
                Target::Tables { import, .. } => import.push(&chunk.bytes),
                Target::Unknown(prefix) => {
                    prefix.extend_from_slice(&chunk.bytes);
                    let is_last_chunk = incoming.next_chunk == incoming.reception.info().chunks();
                    // The format version after the metadata tells whether there are tables.
                    let parts =
                        split_meta(prefix).filter(|(_, state)| state.len() >= size_of::<u16>());
                    match parts {
                        Some((meta, state)) if stream::has_tables(state) => {
                            let meta = Bytes::copy_from_slice(meta);
                            let mut import = self.store.begin_import()?;
                            let pushed = import.push(state);
                            incoming.target = Target::Tables {
                                meta,
                                import: Box::new(import),
                            };
                            pushed
                        }
                        None if !is_last_chunk && prefix.len() < 2 * META_MAX => continue,
                        _ => return self.hand_over_to_files(&incoming),
                    }
                }
            };

            match pushed {
                Err(StorageError::Damaged(_)) => incoming.target = Target::Malformed,
                pushed => pushed?,
            }
            incoming.unparsed_chunks = incoming.unparsed_chunks.split_off(&incoming.next_chunk);
        }

        self.incoming = Some(incoming);
        Ok(())
    }

    fn hand_over_to_files(&mut self, incoming: &Incoming) -> Result<(), StorageError> {
        self.files.begin(incoming.reception.info())?;
        for chunk in incoming.unparsed_chunks.values() {
            self.files.receive(chunk)?;
        }
        Ok(())
    }
}

fn split_meta(prefix: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = prefix.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*len) as usize)
}

impl SnapshotStore for DurableSnapshotStore {
    fn put(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError> {
        self.files.put(index, term, meta, state)
    }

    fn list(&self) -> Vec<SnapshotInfo> {
        let mut all = self.files.list();
        all.extend(self.store.views());
        all.sort_by_key(|info| (info.index, info.id));
        all.dedup();
        all
    }

    fn read(&mut self, id: u64, number: u64) -> Result<Option<Chunk>, StorageError> {
        let from_view = self.store.with_view(id, |view| {
            if number >= view.info().chunks() {
                return Ok(None);
            }
            view.chunk(number).map(Some)
        });
        from_view.unwrap_or_else(|| self.files.read(id, number))
    }

    /// Only covers snapshot files, since the tables are scrubbed separately.
    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError> {
        self.files.scrub(id, first, count)
    }

    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError> {
        let Some(mut view) = self.store.with_view(id, |view| view.reopen()) else {
            return self.files.open(id);
        };

        let info = view.info();
        let mut state = ChunkReader::new(info, move |number| {
            view.chunk(number).map_err(io::Error::other)
        });

        let meta = state.read_meta().map_err(|error| {
            wrapped_open_files(&error)
                .cloned()
                .unwrap_or_else(|| StorageError::Damaged(error.to_string()))
        })?;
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
        self.incoming = Some(Incoming {
            reception: Reception::new(info),
            unparsed_chunks: BTreeMap::new(),
            next_chunk: 0,
            verifier: IdVerifier::new(info),
            target: Target::Unknown(Vec::new()),
        });
        Ok(())
    }

    fn receive(&mut self, chunk: &Chunk) -> Result<Received, StorageError> {
        let Some(mut incoming) = self.incoming.take() else {
            return self.files.receive(chunk);
        };

        let received = if chunk.number < incoming.next_chunk + EARLY_CHUNKS_MAX {
            incoming.reception.validate(chunk)
        } else {
            Received::Refused(Refusal::Mismatch)
        };

        if received == Received::New {
            incoming.reception.insert(chunk.number);
            incoming.unparsed_chunks.insert(chunk.number, chunk.clone());
        }

        self.parse_chunks(incoming)?;
        Ok(received)
    }

    fn receiving(&self) -> Option<SnapshotInfo> {
        match &self.incoming {
            Some(incoming) => Some(incoming.reception.info()),
            None => self.files.receiving(),
        }
    }

    fn next_missing(&self, from: u64) -> Option<u64> {
        match &self.incoming {
            Some(incoming) => incoming.reception.next_missing(from),
            None => self.files.next_missing(from),
        }
    }

    fn seal(&mut self) -> Result<Sealed, StorageError> {
        if let Some(first) = self.next_missing(0) {
            return Ok(Sealed::Missing(first));
        }
        let Some(incoming) = self.incoming.take() else {
            return self.files.seal();
        };

        let info = incoming.reception.info();
        let is_id_wrong = !incoming.verifier.matches();
        if guard!("tables-not-as-announced", is_id_wrong) {
            return Ok(Sealed::Invalid);
        }
        let Target::Tables { meta, import } = incoming.target else {
            return Ok(Sealed::Invalid);
        };

        let wanted = SnapshotRequest {
            index: info.index,
            term: info.term,
            meta,
        };
        match self.store.finish_import(*import, &wanted, info.id) {
            Ok(()) => Ok(Sealed::Complete(info)),
            Err(StorageError::Damaged(_)) => Ok(Sealed::Invalid),
            Err(error) => Err(error),
        }
    }

    fn abandon(&mut self) -> Result<(), StorageError> {
        self.incoming = None;
        self.files.abandon()
    }

    fn remove(&mut self, id: u64) -> Result<(), StorageError> {
        self.store.remove_views(|info| info.id == id);
        self.files.remove(id)
    }

    fn remove_before(&mut self, index: LogIndex) -> Result<(), StorageError> {
        self.store.remove_views(|info| info.index < index);
        self.files.remove_before(index)
    }
}

impl std::fmt::Debug for DurableSnapshotStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DurableSnapshotStore")
            .field("snapshots", &self.list())
            .finish_non_exhaustive()
    }
}
