//! A snapshot's stream of chunks.

use std::hash::Hasher;
use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use siphasher::sip::SipHasher13;

use super::SnapshotView;
use super::{CHUNK_LEN, Chunk, SnapshotInfo};
use crate::id::{LogIndex, Term};
use crate::storage::error::StorageError;

pub(crate) const META_MAX: usize = 4 << 20;

/// Checksum over a chunk's number and payload.
pub fn chunk_checksum(number: u64, bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(&number.to_be_bytes());
    hasher.write(bytes);
    hasher.finish()
}

/// Computes the id of a snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotHasher(SipHasher13);

impl SnapshotHasher {
    /// Starts hashing a snapshot that ends at this index and term.
    pub(crate) fn new(index: LogIndex, term: Term) -> Self {
        let mut hasher = SipHasher13::new();
        hasher.write(&index.to_be_bytes());
        hasher.write(&term.to_be_bytes());
        Self(hasher)
    }

    /// Adds the checksum of the next chunk.
    pub(crate) fn add(&mut self, checksum: u64) {
        self.0.write(&checksum.to_be_bytes());
    }

    /// Returns the id of a stream of `len` bytes.
    pub(crate) fn finish(mut self, len: u64) -> u64 {
        self.0.write(&len.to_be_bytes());
        self.0.finish().max(1)
    }
}

/// Checks that chunks belong to a given snapshot. A chunk of another snapshot matches its own
/// checksum, so only the id reveals it.
#[derive(Debug)]
pub struct IdVerifier {
    info: SnapshotInfo,
    hasher: SnapshotHasher,
}

impl IdVerifier {
    /// Starts at the first chunk of this snapshot.
    pub fn new(info: SnapshotInfo) -> Self {
        let hasher = SnapshotHasher::new(info.index, info.term);
        Self { info, hasher }
    }

    /// The id that the chunks must add up to.
    pub fn id(&self) -> u64 {
        self.info.id
    }

    /// Adds the checksum of the next chunk. The caller verifies the chunk's bytes.
    pub fn add(&mut self, checksum: u64) {
        self.hasher.add(checksum);
    }

    /// Returns whether these were all of the snapshot's chunks, in order.
    pub fn matches(self) -> bool {
        self.hasher.finish(self.info.len) == self.info.id
    }
}

/// Splits metadata and state into chunks, and passes each one to `sink`.
pub fn write_chunks(
    index: LogIndex,
    term: Term,
    meta: &[u8],
    state: Box<dyn SnapshotView>,
    sink: &mut dyn FnMut(Chunk) -> Result<(), StorageError>,
) -> Result<SnapshotInfo, StorageError> {
    assert!(
        meta.len() <= META_MAX,
        "snapshot metadata is too large: {} bytes",
        meta.len()
    );

    let mut writer = ChunkWriter {
        chunk: Vec::with_capacity(CHUNK_LEN),
        number: 0,
        hasher: SnapshotHasher::new(index, term),
        sink,
        error: None,
    };
    let written = writer.write_snapshot(meta, state);
    if let Some(error) = writer.error {
        return Err(error);
    }

    let len = written.map_err(|error| StorageError::State(error.to_string()))?;
    Ok(SnapshotInfo {
        id: writer.hasher.finish(len),
        index,
        term,
        len,
    })
}

struct ChunkWriter<'a> {
    chunk: Vec<u8>,
    number: u64,
    hasher: SnapshotHasher,
    sink: &'a mut dyn FnMut(Chunk) -> Result<(), StorageError>,
    /// Kept because the service may wrap or swallow it.
    error: Option<StorageError>,
}

impl ChunkWriter<'_> {
    fn write_snapshot(&mut self, meta: &[u8], state: Box<dyn SnapshotView>) -> io::Result<u64> {
        self.write_all(&(meta.len() as u32).to_be_bytes())?;
        self.write_all(meta)?;
        state.write(self)?;

        let len = self.number * CHUNK_LEN as u64 + self.chunk.len() as u64;
        if !self.chunk.is_empty() {
            self.emit_chunk()?;
        }
        Ok(len)
    }

    fn emit_chunk(&mut self) -> io::Result<()> {
        let bytes = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_LEN));
        let number = self.number;
        let checksum = chunk_checksum(number, &bytes);
        self.hasher.add(checksum);
        self.number += 1;

        let chunk = Chunk {
            number,
            checksum,
            bytes: bytes.into(),
        };
        if let Err(error) = (self.sink)(chunk) {
            let io_error = io::Error::other(error.to_string());
            self.error.get_or_insert(error);
            return Err(io_error);
        }
        Ok(())
    }
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_LEN - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        if self.chunk.len() == CHUNK_LEN {
            self.emit_chunk()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reassembles a snapshot's stream, verifying each chunk and finally the id.
pub struct ChunkReader<F> {
    info: SnapshotInfo,
    read_chunk: F,
    next_number: u64,
    bytes: Bytes,
    /// `None` once the id has been verified.
    verifier: Option<IdVerifier>,
}

impl<F: FnMut(u64) -> io::Result<Chunk>> ChunkReader<F> {
    /// Creates a reader that gets its chunks, by number, from `read`.
    pub fn new(info: SnapshotInfo, read: F) -> Self {
        Self {
            info,
            read_chunk: read,
            next_number: 0,
            bytes: Bytes::new(),
            verifier: Some(IdVerifier::new(info)),
        }
    }

    /// Reads the metadata. Must be called first.
    pub fn read_meta(&mut self) -> io::Result<Bytes> {
        let mut len = [0; 4];
        self.read_exact(&mut len)?;
        let len = u32::from_be_bytes(len) as usize;
        if len > META_MAX {
            return Err(damaged("its metadata is too long"));
        }

        let mut meta = vec![0; len];
        self.read_exact(&mut meta)?;
        Ok(meta.into())
    }

    /// Loads and verifies the next chunk.
    fn load_next_chunk(&mut self) -> io::Result<()> {
        let Chunk {
            number,
            checksum,
            bytes,
        } = (self.read_chunk)(self.next_number)?;
        if number != self.next_number
            || bytes.len() != self.info.chunk_len(number)
            || chunk_checksum(number, &bytes) != checksum
        {
            return Err(damaged(&format!(
                "chunk {} does not match its checksum",
                self.next_number
            )));
        }

        self.next_number += 1;
        if let Some(verifier) = &mut self.verifier {
            verifier.add(checksum);
        }
        if self.next_number == self.info.chunks()
            && let Some(verifier) = self.verifier.take()
            && !verifier.matches()
        {
            guard!("snapshot-content-not-its-id");
            return Err(damaged("its chunks belong to another snapshot"));
        }

        self.bytes = bytes;
        Ok(())
    }
}

impl<F: FnMut(u64) -> io::Result<Chunk>> Read for ChunkReader<F> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.bytes.is_empty() && self.next_number < self.info.chunks() {
            self.load_next_chunk()?;
        }

        let len = buf.len().min(self.bytes.len());
        self.bytes.copy_to_slice(&mut buf[..len]);
        Ok(len)
    }
}

/// The error that readers return for a corrupt snapshot.
pub fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_and_ids_never_change() {
        // Nodes running different versions compare these values.
        assert_eq!(chunk_checksum(0, b""), FIXED[0]);
        assert_eq!(chunk_checksum(1, b"HovercRaft"), FIXED[1]);

        let mut kept = Vec::new();
        let info = write_chunks(7, 2, b"meta", Box::new(b"state".to_vec()), &mut |chunk| {
            kept.push(chunk);
            Ok(())
        });
        assert_eq!(
            info,
            Ok(SnapshotInfo {
                id: FIXED[2],
                index: 7,
                term: 2,
                len: 13
            })
        );
        assert_eq!(&kept[0].bytes[..], b"\0\0\0\x04metastate");
    }

    #[test]
    fn intact_chunks_of_another_snapshot_cannot_be_read() {
        let mut kept = Vec::new();
        let mut keep = |chunk: Chunk| {
            kept.push(chunk);
            Ok(())
        };
        let own = write_chunks(7, 2, b"meta", Box::new(b"state".to_vec()), &mut keep).unwrap();
        let other =
            write_chunks(7, 2, b"meta", Box::new(b"other".to_vec()), &mut |_| Ok(())).unwrap();

        let is_read = |info| {
            ChunkReader::new(info, |number: u64| Ok(kept[number as usize].clone()))
                .read_meta()
                .is_ok()
        };
        assert_eq!([own, other].map(is_read), [true, false]);
    }

    const FIXED: [u64; 3] = [
        0xbd60_acb6_58c7_9e45,
        0xabeb_e8bc_1303_bbd2,
        0x94a4_5831_397a_0651,
    ];
}
