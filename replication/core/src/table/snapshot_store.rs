//! The [`SnapshotStore`] of a durable node: snapshots without tables are files, and those with
//! tables are [views](super::view) of its [`Store`] (docs/internals/protocol/snapshots.md#tables).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::import::Import;
use super::view::View;
use super::{Store, stream};
use crate::id::{LogIndex, Term};
use crate::service::SnapshotView;
use crate::snapshot::reception::Reception;
use crate::snapshot::stream::{Joined, META_MAX, SnapshotHasher};
use crate::snapshot::{
    Chunk, Opened, Received, Refusal, Sealed, SnapshotInfo, SnapshotStore, SnapshotWanted,
};
use crate::storage::{StorageError, wrapped_open_files};

/// Size in chunks of the reorder buffer of a received snapshot. A chunk is accepted only if it is
/// less than this far ahead of the first missing chunk.
pub(crate) const EARLY_CHUNKS_MAX: u64 = 1024;

/// The snapshot store of a durable node. Besides snapshot files, it serves the key-value tables of
/// a [`Store`] as snapshots. When it receives a snapshot with tables, it writes them into that
/// `Store`.
pub struct DurableSnapshotStore {
    files: Box<dyn SnapshotStore>,
    store: Arc<Store>,
    /// The snapshot that is being received from another node. It becomes `None` if the snapshot
    /// turns out to contain no key-value tables, because `files` then receives it.
    incoming: Option<Incoming>,
}

/// A snapshot that is parsed in order while it arrives.
struct Incoming {
    reception: Reception,
    /// The received chunks of the snapshot that are not parsed yet, by chunk number.
    waiting: BTreeMap<u64, Chunk>,
    /// Number of the next chunk of the incoming snapshot to parse.
    next: u64,
    hasher: SnapshotHasher,
    target: Target,
}

enum Target {
    /// The bytes received so far, which do not show yet whether the snapshot has tables.
    Unknown(Vec<u8>),
    /// The incoming snapshot contains key-value tables of the service. Holds the snapshot's
    /// metadata, and the importer that writes the tables into a new file.
    Tables(Bytes, Box<Import>),
    /// The received chunks match their checksums, but do not form a valid snapshot.
    Malformed,
}

impl DurableSnapshotStore {
    /// Creates a snapshot store that keeps snapshots without tables in `files`, and serves those
    /// with tables from the node's table storage `store`.
    pub fn new(files: impl SnapshotStore + 'static, store: &Arc<Store>) -> Self {
        Self {
            files: Box::new(files),
            store: Arc::clone(store),
            incoming: None,
        }
    }

    /// Parses the buffered chunks in order, up to the first missing one.
    fn parse(&mut self, mut incoming: Incoming) -> Result<(), StorageError> {
        while let Some(chunk) = incoming.waiting.get(&incoming.next).cloned() {
            incoming.next += 1;
            incoming.hasher.add(chunk.checksum);
            let pushed = match &mut incoming.target {
                Target::Malformed => Ok(()),
                Target::Tables(_, import) => import.push(&chunk.bytes),
                Target::Unknown(start) => {
                    start.extend_from_slice(&chunk.bytes);
                    let is_whole = incoming.next == incoming.reception.info().chunks();
                    match split_meta(start).filter(|(_, state)| state.len() >= size_of::<u16>()) {
                        Some((meta, state)) if stream::has_tables(state) => {
                            let meta = Bytes::copy_from_slice(meta);
                            let mut import = self.store.begin_import()?;
                            let pushed = import.push(state);
                            incoming.target = Target::Tables(meta, Box::new(import));
                            pushed
                        }
                        None if !is_whole && start.len() < 2 * META_MAX => continue,
                        _ => {
                            self.files.begin(incoming.reception.info())?;
                            return incoming
                                .waiting
                                .values()
                                .try_for_each(|chunk| self.files.receive(chunk).map(drop));
                        }
                    }
                }
            };
            match pushed {
                Err(StorageError::Damaged(_)) => incoming.target = Target::Malformed,
                pushed => pushed?,
            }
            incoming.waiting = incoming.waiting.split_off(&incoming.next);
        }
        self.incoming = Some(incoming);
        Ok(())
    }
}

/// Splits the first bytes of a snapshot into its length-prefixed metadata and the beginning of the
/// serialized state. `None` if the metadata is incomplete.
fn split_meta(start: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = start.split_first_chunk()?;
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
        let read = |view: &mut View| {
            (number < view.info().chunks())
                .then(|| view.chunk(number))
                .transpose()
        };
        self.store
            .with_view(id, read)
            .unwrap_or_else(|| self.files.read(id, number))
    }

    /// Checks the snapshot `id` for damage, if it is stored in its own file. Other snapshots are
    /// generated from the file of the key-value tables, which is checked separately.
    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError> {
        self.files.scrub(id, first, count)
    }

    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError> {
        let Some(mut view) = self.store.with_view(id, |view| view.reopen()) else {
            return self.files.open(id);
        };
        let info = view.info();
        let mut state = Joined::new(info, move |number| {
            view.chunk(number).map_err(io::Error::other)
        });
        let meta = state.meta().map_err(|error| {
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
        if self.receiving() != Some(info) {
            self.abandon()?;
            let reception = Reception::new(info);
            let hasher = SnapshotHasher::new(info.index, info.term);
            let target = Target::Unknown(Vec::new());
            self.incoming = Some(Incoming {
                reception,
                waiting: BTreeMap::new(),
                next: 0,
                hasher,
                target,
            });
        }
        Ok(())
    }

    fn receive(&mut self, chunk: &Chunk) -> Result<Received, StorageError> {
        let Some(mut incoming) = self.incoming.take() else {
            return self.files.receive(chunk);
        };
        let is_near = chunk.number < incoming.next + EARLY_CHUNKS_MAX;
        let received = if is_near {
            incoming.reception.judge(chunk)
        } else {
            Received::Refused(Refusal::Mismatch)
        };
        if received == Received::New {
            incoming.reception.insert(chunk.number);
            incoming.waiting.insert(chunk.number, chunk.clone());
        }
        self.parse(incoming).map(|()| received)
    }

    fn receiving(&self) -> Option<SnapshotInfo> {
        self.incoming
            .as_ref()
            .map(|incoming| incoming.reception.info())
            .or_else(|| self.files.receiving())
    }

    fn missing(&self, from: u64) -> Option<u64> {
        self.incoming.as_ref().map_or_else(
            || self.files.missing(from),
            |incoming| incoming.reception.missing(from),
        )
    }

    fn seal(&mut self) -> Result<Sealed, StorageError> {
        if let Some(first) = self.missing(0) {
            return Ok(Sealed::Missing(first));
        }
        let Some(Incoming {
            reception,
            hasher,
            target,
            ..
        }) = self.incoming.take()
        else {
            return self.files.seal();
        };
        let info = reception.info();
        let is_announced = !guard!(
            "tables-not-as-announced",
            hasher.finish(info.len) != info.id
        );
        let (Target::Tables(meta, import), true) = (target, is_announced) else {
            return Ok(Sealed::Another);
        };
        match self.store.finish_import(
            *import,
            &SnapshotWanted {
                index: info.index,
                term: info.term,
                meta,
            },
            info.id,
        ) {
            Err(StorageError::Damaged(_)) => Ok(Sealed::Another),
            finished => finished.map(|()| Sealed::Whole(info)),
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
