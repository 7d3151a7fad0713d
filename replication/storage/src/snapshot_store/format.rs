//! The snapshot file format. Integers are big-endian.
//!
//! | Bytes | Contents |
//! |---|---|
//! | 8, 2, 2, 4 | `hcraftsn`, version, 0, [`CHUNK_LEN`] |
//! | 8, 8 | index, term |
//! | 8 | header checksum |
//! | [`CHUNK_LEN`], 8 each | chunk and checksum; the last chunk may be shorter |
//! | 32, 8 | [`SnapshotInfo::emit`] and checksum |
//!
//! Chunks have fixed offsets, so they can be received in any order.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::file_system::{Access, File, Files};
use hovercraft_core::id::{LogIndex, Term};
use hovercraft_core::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo};
use hovercraft_core::storage::{StorageError, io_error};

use crate::codec::checksum;

const MAGIC: &[u8; 8] = b"hcraftsn";
pub(crate) const VERSION: u16 = 1;

pub(super) const HEADER_LEN: usize = 40;
pub(super) const CHECKSUM_LEN: usize = 8;
const TRAILER_LEN: usize = SnapshotInfo::LEN + CHECKSUM_LEN;
pub(super) const SLOT_LEN: u64 = (CHUNK_LEN + CHECKSUM_LEN) as u64;

/// The extension of snapshot files.
pub const SUFFIX: &str = ".snapshot";

/// A snapshot's file name.
pub fn file_name(info: &SnapshotInfo) -> String {
    format!("{:020}-{:016x}{SUFFIX}", info.index, info.id)
}

pub(super) fn encode_header(index: LogIndex, term: Term) -> Vec<u8> {
    let mut to = Vec::with_capacity(HEADER_LEN);
    to.put_slice(MAGIC);
    to.put_u16(VERSION);
    to.put_u16(0);
    to.put_u32(CHUNK_LEN as u32);
    to.put_u64(index);
    to.put_u64(term);

    let header_checksum = checksum(&to);
    to.put_u64(header_checksum);
    verify!(
        to.len() == HEADER_LEN,
        "the header of a snapshot has a fixed length"
    );
    to
}

pub(super) fn encode_trailer(info: &SnapshotInfo) -> [u8; TRAILER_LEN] {
    let mut bytes = [0; TRAILER_LEN];
    let encoded_info = info.emit();
    bytes[..SnapshotInfo::LEN].copy_from_slice(&encoded_info);
    bytes[SnapshotInfo::LEN..].copy_from_slice(&checksum(&encoded_info).to_be_bytes());
    bytes
}

/// Verifies the file's header, trailer and length, but not its chunks.
pub(super) fn identify(files: &Files, path: &Path) -> Result<SnapshotInfo, StorageError> {
    identify_open(&*files.open(path, Access::Read).map_err(io_error)?, path)
}

pub(super) fn identify_open(file: &dyn File, path: &Path) -> Result<SnapshotInfo, StorageError> {
    let damaged =
        |what: &str| StorageError::Damaged(format!("the snapshot {} {what}", path.display()));
    let len = file.size().map_err(io_error)?;
    if len < (HEADER_LEN + TRAILER_LEN) as u64 {
        return Err(damaged("is too short"));
    }

    let mut head = [0; HEADER_LEN];
    let unreadable = |error: io::Error| damaged(&format!("cannot be read: {error}"));
    file.read_exact_at(&mut head, 0).map_err(unreadable)?;
    let (fields, mut stored_checksum) = head.split_at(HEADER_LEN - CHECKSUM_LEN);
    if !head.starts_with(MAGIC) || stored_checksum.get_u64() != checksum(fields) {
        guard!("snapshot-file-header-damaged");
        return Err(damaged("has an invalid header"));
    }
    let version = (&head[MAGIC.len()..]).get_u16();
    if version != VERSION {
        return Err(StorageError::Version {
            found: version,
            known: VERSION,
        });
    }

    let mut tail = [0; TRAILER_LEN];
    file.read_exact_at(&mut tail, len - TRAILER_LEN as u64)
        .map_err(unreadable)?;
    let (encoded_info, mut stored_checksum) = tail
        .split_first_chunk::<{ SnapshotInfo::LEN }>()
        .ok_or_else(|| damaged("is too short"))?;
    if stored_checksum.get_u64() != checksum(encoded_info) {
        guard!("snapshot-file-trailer-damaged");
        return Err(damaged("has an invalid trailer"));
    }

    let info = SnapshotInfo::parse(encoded_info);
    if encode_header(info.index, info.term) != head {
        return Err(damaged("has a header and trailer from different snapshots"));
    }
    let expected_len = info
        .len
        .checked_add(CHECKSUM_LEN as u64 * info.chunks())
        .and_then(|len| len.checked_add((HEADER_LEN + TRAILER_LEN) as u64));
    if expected_len != Some(len) {
        return Err(damaged("does not have the length that its trailer states"));
    }
    Ok(info)
}

pub(super) fn read_chunk(file: &dyn File, info: &SnapshotInfo, number: u64) -> io::Result<Chunk> {
    let len = info.chunk_len(number);
    let mut bytes = vec![0; len + CHECKSUM_LEN];
    file.read_exact_at(&mut bytes, HEADER_LEN as u64 + number * SLOT_LEN)?;

    let checksum = (&bytes[len..]).get_u64();
    bytes.truncate(len);
    Ok(Chunk {
        number,
        checksum,
        bytes: Bytes::from(bytes),
    })
}

pub(super) fn read_error(info: &SnapshotInfo, error: io::Error) -> StorageError {
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            StorageError::Damaged(format!("the snapshot {}: {error}", file_name(info)))
        }
        _ => io_error(error),
    }
}
