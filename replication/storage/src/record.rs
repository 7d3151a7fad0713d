//! The WAL's segment and record format. Integers are big-endian.
//!
//! A segment starts with a header:
//!
//! | Bytes | Contents |
//! |---|---|
//! | 8 | `hvrcraft` |
//! | 2, 2 | [`VERSION`], zeros |
//! | 8 | segment number |
//! | 8 | first batch number |
//! | 8 | the store's boot id |
//! | 8 | salt, unique per segment and unguessable by clients |
//! | 16 | zeros |
//! | 4 | CRC-32 of the above |
//!
//! One record per batch follows:
//!
//! | Bytes | Contents |
//! |---|---|
//! | 8 | salt, which rules out stale records in a reused file |
//! | 4 | CRC-32 of the rest of the record, including the salt |
//! | 4 | padded batch length |
//! | 8 | batch number |
//! | 8 | first batch not yet known to be persisted |
//! | n | the batch ([`codec`]), zero-padded to a multiple of 8 bytes |

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::message::NUMBER_MAX;
use hovercraft_core::storage::StorageError;

use super::codec::{self, Payload};

pub(super) const VERSION: u16 = 12;

/// Batch number of a trailing record that only says which batches are persisted. The next batch
/// overwrites it.
pub(super) const SAFETY_MARKER: u64 = u64::MAX;

const MAGIC: [u8; 8] = *b"hvrcraft";

pub(super) const SEGMENT_HEADER_LEN: usize = 64;
const BOOT_ID_OFFSET: usize = 28;
pub(super) const RECORD_HEADER_LEN: usize = 32;
pub(super) const ALIGNMENT: usize = 8;
const SEGMENT_CHECKSUM_OFFSET: usize = SEGMENT_HEADER_LEN - 4;
const RECORD_CHECKSUM_OFFSET: usize = 8;
const RECORD_LEN_OFFSET: usize = 12;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    pub(super) first_batch: u64,
    pub(super) boot_id: u64,
    pub(super) salt: u64,
}

impl SegmentHeader {
    /// Checks the version of an [intact](Self::is_intact) header.
    pub(super) fn check_version(bytes: &[u8]) -> Result<(), StorageError> {
        let mut from = &bytes[MAGIC.len()..];
        match from.get_u16() {
            VERSION => Ok(()),
            found => Err(StorageError::Version {
                found,
                known: VERSION,
            }),
        }
    }

    pub(super) fn emit(&self) -> [u8; SEGMENT_HEADER_LEN] {
        let mut bytes = [0; SEGMENT_HEADER_LEN];
        let mut to = &mut bytes[..];
        to.put_slice(&MAGIC);
        to.put_u16(VERSION);
        to.put_u16(0);
        for word in [self.number, self.first_batch, self.boot_id, self.salt] {
            to.put_u64(word);
        }

        let checksum = crc32fast::hash(&bytes[..SEGMENT_CHECKSUM_OFFSET]);
        bytes[SEGMENT_CHECKSUM_OFFSET..].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    pub(super) fn peek_boot_id(bytes: &[u8]) -> Option<u64> {
        Some(bytes.get(BOOT_ID_OFFSET..BOOT_ID_OFFSET + 8)?.get_u64())
    }

    pub(super) fn is_intact(bytes: &[u8]) -> bool {
        let Some(header) = bytes.get(..SEGMENT_HEADER_LEN) else {
            return false;
        };
        let (fields, mut checksum) = header.split_at(SEGMENT_CHECKSUM_OFFSET);
        crc32fast::hash(fields) == checksum.get_u32() && fields.starts_with(&MAGIC)
    }

    pub(super) fn parse(bytes: &[u8], number: u64, boot_id: u64) -> Result<Self, StorageError> {
        let damaged = || {
            StorageError::Damaged(format!(
                "the header of segment {number} does not match its checksum"
            ))
        };
        if !Self::is_intact(bytes) {
            return Err(damaged());
        }

        // Only after the checksum, so that a flipped bit in the version counts as damage, which can
        // be repaired, rather than as another release's store.
        Self::check_version(bytes)?;

        let mut from = &bytes[MAGIC.len()..];
        let _version_and_padding = from.get_u32();
        let header = Self {
            number: from.get_u64(),
            first_batch: from.get_u64(),
            boot_id: from.get_u64(),
            salt: from.get_u64(),
        };
        if guard!("wal-segment-of-another-store", header.boot_id != boot_id) {
            return Err(StorageError::Damaged(format!(
                "segment {number} belongs to another store"
            )));
        }
        if header.number != number {
            return Err(damaged());
        }
        Ok(header)
    }
}

/// Appends a record for batch `number`, stating that all batches before `safe` are persisted.
pub(super) fn append(
    to: &mut Vec<u8>,
    salt: u64,
    number: u64,
    safe: u64,
    batch: &Payload<'_>,
) -> Result<(), StorageError> {
    let start = to.len();
    to.put_u64(salt);
    to.put_u64(0); // The checksum and length, filled in below.
    to.put_u64(number);
    to.put_u64(safe);
    codec::encode(batch, to);
    let padded_len = (to.len() - start).next_multiple_of(ALIGNMENT);
    to.resize(start + padded_len, 0);

    let record = &mut to[start..];
    let len = record.len() - RECORD_HEADER_LEN;
    let len = u32::try_from(len).map_err(|_| {
        StorageError::Io(
            format!("a batch of {len} bytes exceeds the maximum length of a WAL record").into(),
        )
    })?;

    record[RECORD_LEN_OFFSET..RECORD_LEN_OFFSET + 4].copy_from_slice(&len.to_be_bytes());
    let crc = checksum(record);
    record[RECORD_CHECKSUM_OFFSET..RECORD_LEN_OFFSET].copy_from_slice(&crc.to_be_bytes());
    Ok(())
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub(super) number: u64,
    /// All earlier batches were persisted when this record was written.
    pub(super) persisted_before: u64,
    pub(super) batch: &'a [u8],
}

impl<'a> Record<'a> {
    /// The record's length according to its unverified header, if that has the right salt.
    pub(super) fn stated_len(bytes: &[u8], salt: u64) -> Option<usize> {
        let mut head = bytes.get(..RECORD_HEADER_LEN)?;
        if head.get_u64() != salt {
            return None;
        }
        let _crc = head.get_u32();
        let len = head.get_u32();
        RECORD_HEADER_LEN.checked_add(len as usize)
    }

    pub(super) fn parse(bytes: &'a [u8], salt: u64) -> Option<Self> {
        let mut head = bytes.get(..RECORD_HEADER_LEN)?;
        if head.get_u64() != salt {
            return None;
        }

        let crc = head.get_u32();
        let len = head.get_u32() as usize;
        let record = bytes.get(..RECORD_HEADER_LEN.checked_add(len)?)?;
        if !len.is_multiple_of(ALIGNMENT) {
            return None;
        }
        if guard!("wal-checksum-mismatch", checksum(record) != crc) && !mutated!(RecordUnchecked) {
            return None;
        }

        Some(Self {
            number: head.get_u64(),
            persisted_before: head.get_u64(),
            batch: &record[RECORD_HEADER_LEN..],
        })
    }

    /// The batch number, or for a safety marker, that of the next batch.
    pub(super) fn sequence_position(&self) -> u64 {
        if self.number == SAFETY_MARKER {
            self.persisted_before
        } else {
            self.number
        }
    }

    pub(super) fn len(&self) -> usize {
        RECORD_HEADER_LEN + self.batch.len()
    }

    /// Decodes a copy of the batch, so that a long-lived part of it can't pin the read buffer.
    pub(super) fn payload(&self) -> Result<Payload<'static>, StorageError> {
        let (batch, rest) = codec::parse(self.number, Bytes::copy_from_slice(self.batch))?;
        let is_padding = rest.len() < ALIGNMENT && rest.iter().all(|byte| *byte == 0);
        if self.sequence_position() > NUMBER_MAX || !is_padding {
            return Err(StorageError::Damaged(format!(
                "batch {} has an invalid format",
                self.number
            )));
        }
        Ok(batch)
    }
}

fn checksum(record: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&record[..RECORD_CHECKSUM_OFFSET]);
    hasher.update(&record[RECORD_LEN_OFFSET..]);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::tests::batches;
    use crate::cursor::Cursor;
    use crate::directory::segment_path;
    use hovercraft_core::file_system::Access;
    use hovercraft_simulated_disk::SimulatedDisk;

    fn header() -> SegmentHeader {
        SegmentHeader {
            number: 3,
            first_batch: 40,
            boot_id: 0x0102_0304_0506_0708,
            salt: 99,
        }
    }

    #[test]
    fn any_flipped_bit_in_a_segment_header_is_detected() {
        let bytes = header().emit();
        assert_eq!(
            SegmentHeader::parse(&bytes, 3, header().boot_id),
            Ok(header())
        );
        for bit in 0..8 * bytes.len() {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            let found = SegmentHeader::parse(&bytes, 3, header().boot_id);
            assert!(
                matches!(found, Err(StorageError::Damaged(_))),
                "bit {bit}: {found:?}"
            );
        }
        for (number, boot_id) in [(2, header().boot_id), (3, 1)] {
            assert!(matches!(
                SegmentHeader::parse(&bytes, number, boot_id),
                Err(StorageError::Damaged(_))
            ));
        }
    }

    #[test]
    fn a_segment_header_of_a_newer_version_is_reported() {
        let mut bytes = header().emit();
        bytes[9] = VERSION as u8 + 1;
        let sum = crc32fast::hash(&bytes[..SEGMENT_HEADER_LEN - 4]);
        bytes[SEGMENT_HEADER_LEN - 4..].copy_from_slice(&sum.to_be_bytes());
        let found = SegmentHeader::parse(&bytes, 3, header().boot_id);
        assert_eq!(
            found,
            Err(StorageError::Version {
                found: VERSION + 1,
                known: VERSION
            })
        );
    }

    proptest! {
        #[test]
        fn records_are_found_between_other_data(
            batches in prop::collection::vec(batches(), 0..5),
            gaps in prop::collection::vec(0..5usize, 5),
        ) {
            let mut bytes = Vec::new();
            for ((batch, gap), number) in batches.iter().zip(gaps).zip(7..) {
                bytes.resize(bytes.len() + gap * ALIGNMENT, 0xa5);
                append(&mut bytes, 99, number, number - 1, batch).unwrap();
            }
            let files = SimulatedDisk::new(0).files();
            let path = std::path::Path::new("/");
            let file = files.open(&segment_path(path, 1), Access::Write).unwrap();
            file.write_all_at(&bytes, 0).unwrap();
            let find = |salt| {
                let mut cursor = Cursor::open(&files, path, 1, 0..u64::MAX).unwrap();
                let mut found = Vec::new();
                while let Some(record) = cursor.find_next_record(salt).unwrap() {
                    found.push((record.number, record.persisted_before, record.payload()));
                }
                found
            };
            let expected = batches
                .into_iter()
                .zip(7..)
                .map(|(batch, number)| (number, number - 1, Ok(batch)));
            prop_assert_eq!(find(99), expected.collect::<Vec<_>>());
            prop_assert!(find(98).is_empty());
        }

        #[test]
        fn any_flipped_bit_and_any_truncation_is_detected(
            batch in batches(),
            at in any::<prop::sample::Index>(),
            bit in 0..8u32,
        ) {
            let mut bytes = Vec::new();
            append(&mut bytes, 99, 7, 6, &batch).unwrap();
            let at = at.index(bytes.len());
            prop_assert!(Record::parse(&bytes[..at], 99).is_none());
            bytes[at] ^= 1u8 << bit;
            prop_assert!(Record::parse(&bytes, 99).is_none());
        }
    }
}
