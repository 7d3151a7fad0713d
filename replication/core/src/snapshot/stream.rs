//! Division of a snapshot's stream into chunks, and the reverse.

use std::hash::Hasher;
use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use siphasher::sip::SipHasher13;

use super::SnapshotView;
use super::{CHUNK_LEN, Chunk, SnapshotInfo};
use crate::id::{LogIndex, Term};
use crate::storage::error::StorageError;

/// Maximum length in bytes of the metadata at the start of a snapshot.
pub(crate) const META_MAX: usize = 4 << 20;

/// Checksum of a chunk, over its number and its bytes.
pub fn chunk_checksum(number: u64, bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(&number.to_be_bytes());
    hasher.write(bytes);
    hasher.finish()
}

/// Computes the id of a snapshot.
pub struct SnapshotHasher(SipHasher13);

impl SnapshotHasher {
    /// Creates the hasher for a snapshot whose last entry has this index and term.
    pub fn new(index: LogIndex, term: Term) -> Self {
        let mut hasher = SipHasher13::new();
        hasher.write(&index.to_be_bytes());
        hasher.write(&term.to_be_bytes());
        Self(hasher)
    }

    /// Adds the checksum of the next chunk.
    pub fn add(&mut self, checksum: u64) {
        self.0.write(&checksum.to_be_bytes());
    }

    /// Returns the snapshot's id. `len` is the length of the stream in bytes.
    pub fn finish(mut self, len: u64) -> u64 {
        self.0.write(&len.to_be_bytes());
        self.0.finish().max(1)
    }
}

/// Writes metadata and state as chunks, and passes each chunk to `keep`. Returns the snapshot's
/// identification.
pub fn cut(
    index: LogIndex,
    term: Term,
    meta: &[u8],
    state: Box<dyn SnapshotView>,
    keep: &mut dyn FnMut(Chunk) -> Result<(), StorageError>,
) -> Result<SnapshotInfo, StorageError> {
    assert!(
        meta.len() <= META_MAX,
        "the metadata is {} bytes long",
        meta.len()
    );
    let mut cutter = Cutter {
        chunk: Vec::with_capacity(CHUNK_LEN),
        number: 0,
        identity: SnapshotHasher::new(index, term),
        keep,
        error: None,
    };
    let len = (meta.len() as u32).to_be_bytes();
    let written = cutter
        .write_all(&len)
        .and_then(|()| cutter.write_all(meta))
        .and_then(|()| state.write(&mut cutter));
    let rest = cutter.chunk.len() as u64;
    let len = cutter.number * CHUNK_LEN as u64 + rest;
    let written = written.and_then(|()| if rest > 0 { cutter.put() } else { Ok(()) });
    match (cutter.error, written) {
        (Some(error), _) => Err(error),
        (None, Err(error)) => Err(StorageError::State(error.to_string())),
        (None, Ok(())) => Ok(SnapshotInfo {
            id: cutter.identity.finish(len),
            index,
            term,
            len,
        }),
    }
}

struct Cutter<'a> {
    chunk: Vec<u8>,
    number: u64,
    identity: SnapshotHasher,
    keep: &'a mut dyn FnMut(Chunk) -> Result<(), StorageError>,
    /// The first error from `keep`, the callback that stores each chunk. It is saved here because
    /// the service that writes the snapshot may wrap or swallow the error.
    error: Option<StorageError>,
}

impl Cutter<'_> {
    fn put(&mut self) -> io::Result<()> {
        let bytes = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_LEN));
        let checksum = chunk_checksum(self.number, &bytes);
        self.identity.add(checksum);
        let kept = (self.keep)(Chunk {
            number: self.number,
            checksum,
            bytes: bytes.into(),
        });
        self.number += 1;
        kept.map_err(|error| {
            let said = io::Error::other(error.to_string());
            self.error.get_or_insert(error);
            said
        })
    }
}

impl Write for Cutter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let fits = bytes.len().min(CHUNK_LEN - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..fits]);
        if self.chunk.len() == CHUNK_LEN {
            self.put()?;
        }
        Ok(fits)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a snapshot's stream from its chunks. It checks each chunk, and the whole at the end.
pub struct Joined<F> {
    info: SnapshotInfo,
    /// Returns a chunk by its number.
    read: F,
    next: u64,
    bytes: Bytes,
    /// Computes the snapshot's id from the chunks read so far. `None` once all chunks have been
    /// read and checked.
    identity: Option<SnapshotHasher>,
}

impl<F: FnMut(u64) -> io::Result<Chunk>> Joined<F> {
    /// Creates a reader of the snapshot `info`. `read` returns its chunks by number.
    pub fn new(info: SnapshotInfo, read: F) -> Self {
        let identity = Some(SnapshotHasher::new(info.index, info.term));
        Self {
            info,
            read,
            next: 0,
            bytes: Bytes::new(),
            identity,
        }
    }

    /// Reads the metadata. Must be called first.
    pub fn meta(&mut self) -> io::Result<Bytes> {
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

    fn next_chunk(&mut self) -> io::Result<()> {
        let Chunk {
            number,
            checksum,
            bytes,
        } = (self.read)(self.next)?;
        if number != self.next
            || bytes.len() != self.info.chunk_len(number)
            || chunk_checksum(number, &bytes) != checksum
        {
            return Err(damaged(&format!(
                "chunk {} does not match its checksum",
                self.next
            )));
        }
        self.next += 1;
        if let Some(identity) = &mut self.identity {
            identity.add(checksum);
        }
        if self.next == self.info.chunks()
            && let Some(identity) = self.identity.take()
            && identity.finish(self.info.len) != self.info.id
        {
            guard!("snapshot-content-not-its-id");
            return Err(damaged("its chunks belong to another snapshot"));
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl<F: FnMut(u64) -> io::Result<Chunk>> Read for Joined<F> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if self.bytes.is_empty() && self.next < self.info.chunks() {
            self.next_chunk()?;
        }
        let len = to.len().min(self.bytes.len());
        self.bytes.copy_to_slice(&mut to[..len]);
        Ok(len)
    }
}

/// The error of a reader when a snapshot is damaged.
pub fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_and_ids_never_change() {
        // Nodes of different versions compare these values. They must never change.
        assert_eq!(chunk_checksum(0, b""), FIXED[0]);
        assert_eq!(chunk_checksum(1, b"HovercRaft"), FIXED[1]);
        let mut kept = Vec::new();
        let info = cut(7, 2, b"meta", Box::new(b"state".to_vec()), &mut |chunk| {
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
        let own = cut(7, 2, b"meta", Box::new(b"state".to_vec()), &mut keep).unwrap();
        let other = cut(7, 2, b"meta", Box::new(b"other".to_vec()), &mut |_| Ok(())).unwrap();

        let is_read = |info| {
            Joined::new(info, |number: u64| Ok(kept[number as usize].clone()))
                .meta()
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
