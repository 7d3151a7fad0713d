use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::SnapshotView;
use super::reception::Reception;
use super::stream::{ChunkReader, IdVerifier, write_chunks};
use super::{Chunk, Opened, Received, Refusal, Sealed, SnapshotInfo, SnapshotStore};
use crate::id::{LogIndex, Term};
use crate::storage::error::StorageError;

/// Keeps all snapshots in memory. To simulate a crash, clone it and call
/// [`SnapshotStore::abandon`].
#[derive(Clone, Debug, Default)]
pub struct MemorySnapshotStore {
    snapshots: BTreeMap<(LogIndex, u64), Arc<Snapshot>>,
    receiving: Option<Incoming>,
}

#[derive(Clone, Debug)]
struct Incoming {
    reception: Reception,
    chunks: BTreeMap<u64, Chunk>,
}

#[derive(Debug)]
struct Snapshot {
    info: SnapshotInfo,
    chunks: Vec<Chunk>,
}

impl MemorySnapshotStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Flips a bit in an existing chunk, to simulate disk corruption.
    pub fn damage(&mut self, id: u64, number: u64, offset: usize) {
        let snapshot = self.find(id).expect("no such snapshot");
        let info = snapshot.info;
        let mut chunks = snapshot.chunks.clone();

        let chunk = &mut chunks[number as usize];
        let mut bytes = chunk.bytes.to_vec();
        bytes[offset] ^= 1;
        chunk.bytes = bytes.into();

        self.insert(info, chunks);
    }

    fn insert(&mut self, info: SnapshotInfo, chunks: Vec<Chunk>) {
        let snapshot = Arc::new(Snapshot { info, chunks });
        self.snapshots.insert((info.index, info.id), snapshot);
    }

    fn find(&self, id: u64) -> Option<&Arc<Snapshot>> {
        self.snapshots
            .values()
            .find(|snapshot| snapshot.info.id == id)
    }
}

impl SnapshotStore for MemorySnapshotStore {
    fn put(
        &mut self,
        index: LogIndex,
        term: Term,
        meta: &[u8],
        state: Box<dyn SnapshotView>,
    ) -> Result<SnapshotInfo, StorageError> {
        let mut chunks = Vec::new();
        let info = write_chunks(index, term, meta, state, &mut |chunk| {
            chunks.push(chunk);
            Ok(())
        })?;
        self.insert(info, chunks);
        Ok(info)
    }

    fn list(&self) -> Vec<SnapshotInfo> {
        self.snapshots
            .values()
            .map(|snapshot| snapshot.info)
            .collect()
    }

    fn read(&mut self, id: u64, number: u64) -> Result<Option<Chunk>, StorageError> {
        let chunk = self
            .find(id)
            .and_then(|snapshot| snapshot.chunks.get(usize::try_from(number).ok()?));
        let Some(chunk) = chunk else {
            return Ok(None);
        };

        if super::chunk_checksum(number, &chunk.bytes) != chunk.checksum {
            return Err(StorageError::Damaged(format!(
                "chunk {number} of snapshot {id:016x} does not match its checksum"
            )));
        }
        Ok(Some(chunk.clone()))
    }

    fn scrub(&mut self, id: u64, first: u64, count: u64) -> Result<(), StorageError> {
        for number in first..first + count {
            self.read(id, number)?;
        }
        Ok(())
    }

    fn open(&mut self, id: u64) -> Result<Option<Opened>, StorageError> {
        let Some(snapshot) = self.find(id).cloned() else {
            return Ok(None);
        };
        let info = snapshot.info;
        let read_chunk = move |number| {
            snapshot
                .chunks
                .get(number as usize)
                .cloned()
                .ok_or(io::ErrorKind::UnexpectedEof.into())
        };

        let mut state = ChunkReader::new(info, read_chunk);
        let meta = state
            .read_meta()
            .map_err(|error| StorageError::Damaged(format!("snapshot {id:016x}: {error}")))?;
        Ok(Some(Opened {
            info,
            meta,
            state: Box::new(state),
        }))
    }

    fn begin(&mut self, info: SnapshotInfo) -> Result<(), StorageError> {
        if self.receiving() != Some(info) {
            self.receiving = Some(Incoming {
                reception: Reception::new(info),
                chunks: BTreeMap::new(),
            });
        }
        Ok(())
    }

    fn receive(&mut self, chunk: &Chunk) -> Result<Received, StorageError> {
        let Some(Incoming { reception, chunks }) = &mut self.receiving else {
            return Ok(Received::Refused(Refusal::NotReceiving));
        };

        let received = reception.validate(chunk);
        if received == Received::New {
            reception.insert(chunk.number);
            // Copy the payload so that we don't keep the whole datagram's buffer alive.
            let bytes = bytes::Bytes::copy_from_slice(&chunk.bytes);
            chunks.insert(chunk.number, Chunk { bytes, ..*chunk });
        }
        Ok(received)
    }

    fn receiving(&self) -> Option<SnapshotInfo> {
        Some(self.receiving.as_ref()?.reception.info())
    }

    fn next_missing(&self, from: u64) -> Option<u64> {
        self.receiving.as_ref()?.reception.next_missing(from)
    }

    fn seal(&mut self) -> Result<Sealed, StorageError> {
        let Some(incoming) = self.receiving.take() else {
            return Ok(Sealed::NotReceiving);
        };
        if let Some(missing) = incoming.reception.next_missing(0) {
            self.receiving = Some(incoming);
            return Ok(Sealed::Missing(missing));
        }

        let info = incoming.reception.info();
        let mut verifier = IdVerifier::new(info);
        for chunk in incoming.chunks.values() {
            verifier.add(chunk.checksum);
        }
        if !verifier.matches() {
            return Ok(Sealed::Invalid);
        }

        self.insert(info, incoming.chunks.into_values().collect());
        Ok(Sealed::Complete(info))
    }

    fn abandon(&mut self) -> Result<(), StorageError> {
        self.receiving = None;
        Ok(())
    }

    fn remove(&mut self, id: u64) -> Result<(), StorageError> {
        self.snapshots.retain(|(_, other), _| *other != id);
        Ok(())
    }

    fn remove_before(&mut self, index: LogIndex) -> Result<(), StorageError> {
        self.snapshots = self.snapshots.split_off(&(index, 0));
        Ok(())
    }
}
