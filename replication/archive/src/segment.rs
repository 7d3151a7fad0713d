//! The segment file format. Integers are big-endian.
//!
//! | Bytes | Contents |
//! |---|---|
//! | 8, 2 | [`MAGIC`] and [`VERSION`] |
//! | 4, n | length and bytes of the [`Header`], as protobuf |
//! | any | the [records](StoredRecord) |
//! | 4 | CRC-32 of all preceding bytes |
//! | 32 | [`Signature`] of all preceding bytes |

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::admin::ConfirmedHash;
use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::log::LogRecord;
use hovercraft_core::log::clock::LogClock;
use hovercraft_core::storage::{StoredRecord, io_error_at};
use hovercraft_core::{ClusterId, Instant, LogIndex, Revocation, Term, UnixTime};
use hovercraft_storage::Safety;
use hovercraft_storage::directory::create_directory;
use hovercraft_storage::space::check_reserve;
use prost::Message as _;

use crate::{ArchiveError, Signature, Signer, Verifier};

const MAGIC: &[u8; 8] = b"hcraftlg";
const VERSION: u16 = 4;
const PREFIX_LEN: usize = MAGIC.len() + 2 + 4;
const SUFFIX: &str = ".log";
const SET_ASIDE_SUFFIX: &str = ".unusable";
const TEMPORARY_NAME: &str = ".part";

/// Soft limit on a segment's records; the last one may overshoot it.
pub(crate) const RECORDS_LEN_MAX: usize = 16 << 20;
const HEADER_LEN_MAX: usize = 1 << 20;
const FILE_LEN_MAX: usize = HEADER_LEN_MAX + RECORDS_LEN_MAX + StoredRecord::LEN_MAX + 1024;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Header {
    #[prost(fixed64, tag = "1")]
    pub(crate) cluster: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) first: LogIndex,
    #[prost(uint64, tag = "3")]
    pub(crate) last: LogIndex,
    #[prost(uint64, tag = "4")]
    pub(crate) previous_term: Term,
    /// Time of the first entry. Times never decrease within a segment.
    ///
    /// Header times only guide searches; a replay uses the replicated clock.
    #[prost(uint64, tag = "5")]
    pub(crate) first_time_ns: u64,
    /// The clock after the last entry.
    #[prost(message, required, tag = "6")]
    pub(crate) clock: LogClock,
    #[prost(message, repeated, tag = "7")]
    pub(crate) hashes: Vec<ConfirmedHash>,
    #[prost(btree_map = "uint64, uint64", tag = "8")]
    pub(crate) skips: BTreeMap<LogIndex, u64>,
    #[prost(message, repeated, tag = "9")]
    pub(crate) revoked: Vec<Revocation>,
}

impl Header {
    pub(crate) fn first_time(&self) -> UnixTime {
        UnixTime::from_nanos(self.first_time_ns)
    }

    pub(crate) fn last_time(&self) -> UnixTime {
        self.clock.now()
    }

    pub(crate) fn compare_with(&self, times: &RangeInclusive<UnixTime>) -> Ordering {
        if self.last_time() < *times.start() {
            Ordering::Less
        } else if self.first_time() > *times.end() {
            Ordering::Greater
        } else {
            Ordering::Equal
        }
    }
}

/// An unopened segment, described by its file name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SegmentFile {
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    pub(crate) path: PathBuf,
}

impl SegmentFile {
    pub(crate) fn from_name(directory: &Path, name: &str) -> Option<Self> {
        let (first, last) = name.strip_suffix(SUFFIX)?.split_once('-')?;
        let file = Self {
            first: first.parse().ok()?,
            last: last.parse().ok()?,
            path: directory.join(name),
        };

        if file.first == 0 || file.first > file.last || file.last == LogIndex::MAX {
            return None;
        }
        Some(file)
    }

    pub(crate) fn from_set_aside_name(directory: &Path, name: &str) -> Option<Self> {
        let original = Self::from_name(directory, name.strip_suffix(SET_ASIDE_SUFFIX)?)?;
        Some(Self {
            path: directory.join(name),
            ..original
        })
    }

    /// Renames the file so that replays ignore it, and returns its new path.
    pub(crate) fn set_aside(&self, files: &Files) -> Result<PathBuf, ArchiveError> {
        let mut path = self.path.clone();
        path.as_mut_os_string().push(SET_ASIDE_SUFFIX);
        files
            .rename(&self.path, &path)
            .map_err(|error| io_error_at(&self.path, error))?;
        Ok(path)
    }

    pub(crate) fn write(
        files: &Files,
        directory: &Path,
        header: &Header,
        records: &[u8],
        signer: &dyn Signer,
    ) -> Result<(), ArchiveError> {
        let mut bytes = Vec::with_capacity(header.encoded_len() + records.len() + 64);
        bytes.put_slice(MAGIC);
        bytes.put_u16(VERSION);
        bytes.put_u32(header.encoded_len() as u32);
        header.encode(&mut bytes).expect("a vector grows as needed");
        bytes.put_slice(records);
        bytes.put_u32(crc32fast::hash(&bytes));
        bytes.extend(signer.sign_segment(&bytes)?);

        if files.kind(directory).is_none() {
            create_directory(files, directory, Safety::Synced)?;
        }
        let unfinished = directory.join(TEMPORARY_NAME);
        // Deleting a killed archiver's unfinished segment may free enough space for a retry.
        check_reserve(files, directory, bytes.len() as u64)
            .inspect_err(|_| _ = files.remove(&unfinished))?;

        let path = directory.join(format!("{:020}-{:020}{SUFFIX}", header.first, header.last));
        let write = || {
            let file = files.open(&unfinished, Access::Replace)?;
            file.write_all_at(&bytes, 0)?;
            file.sync_all()?;
            files.rename(&unfinished, &path)
        };
        if let Err(error) = write() {
            _ = files.remove(&unfinished);
            return Err(io_error_at(&path, error).into());
        }
        Ok(files.sync_directory(directory)?)
    }

    pub(crate) fn peek_header(&self, files: &Files) -> Option<Header> {
        let file = files.open(&self.path, Access::Read).ok()?;
        let mut prefix = [0; PREFIX_LEN];
        file.read_exact_at(&mut prefix, 0).ok()?;

        let mut header = vec![0; self.parse_header_len(&prefix).ok()?];
        file.read_exact_at(&mut header, PREFIX_LEN as u64).ok()?;
        Header::decode(&header[..]).ok()
    }

    pub(crate) fn len(&self, files: &Files) -> u64 {
        files
            .open(&self.path, Access::Read)
            .and_then(|file| file.size())
            .unwrap_or(0)
    }

    pub(crate) fn read(
        &self,
        files: &Files,
        cluster: ClusterId,
        verifier: &dyn Verifier,
    ) -> Result<Segment, ArchiveError> {
        let read = || {
            let file = files.open(&self.path, Access::Read)?;
            // An oversized file gets cut off and fails its checksum.
            let mut bytes = vec![0; file.size()?.min(FILE_LEN_MAX as u64) as usize];
            file.read_exact_at(&mut bytes, 0)?;
            io::Result::Ok(Bytes::from(bytes))
        };
        let bytes = read().map_err(|error| io_error_at(&self.path, error))?;
        self.parse(&bytes, cluster, verifier)
    }

    /// Parses a segment file, verifying its checksum, signature, cluster and entry range.
    pub(crate) fn parse(
        &self,
        bytes: &Bytes,
        cluster: ClusterId,
        verifier: &dyn Verifier,
    ) -> Result<Segment, ArchiveError> {
        let header_len = self.parse_header_len(bytes)?;
        let truncated = || self.damaged("it is truncated");
        let (signed, signature) = bytes
            .split_last_chunk::<{ size_of::<Signature>() }>()
            .ok_or_else(truncated)?;
        let (contents, checksum) = signed.split_last_chunk().ok_or_else(truncated)?;
        if crc32fast::hash(contents) != u32::from_be_bytes(*checksum) {
            return Err(self.damaged("it does not match its checksum"));
        }
        if !verifier.accepts_segment(signed, signature) {
            return Err(ArchiveError::Unsigned(self.path.clone()));
        }

        let header_end = PREFIX_LEN + header_len;
        let header = contents.get(PREFIX_LEN..header_end).ok_or_else(truncated)?;
        let header =
            Header::decode(header).map_err(|_| self.damaged("its header cannot be decoded"))?;
        if header.cluster != cluster.0 {
            return Err(ArchiveError::Foreign {
                path: self.path.clone(),
                found: ClusterId(header.cluster),
            });
        }
        if header.first != self.first || header.last != self.last {
            return Err(self.damaged(format!(
                "it contains entries {} to {}",
                header.first, header.last
            )));
        }

        let mut rest = bytes.slice(header_end..contents.len());
        let mut records = Vec::new();
        for index in self.first..=self.last {
            let stored = StoredRecord::parse(&mut rest).ok_or_else(truncated)?;
            let record = LogRecord::from_stored(Instant::ZERO, index, stored)
                .map_err(|error| self.damaged(error.detail()))?;
            records.push(record);
        }
        if rest.has_remaining() {
            return Err(self.damaged("it has data after its last entry"));
        }

        Ok(Segment {
            path: self.path.clone(),
            header,
            records,
        })
    }

    fn parse_header_len(&self, mut prefix: &[u8]) -> Result<usize, ArchiveError> {
        if prefix.len() < PREFIX_LEN || !prefix.starts_with(MAGIC) {
            return Err(self.damaged("it does not start like a segment"));
        }

        prefix.advance(MAGIC.len());
        if prefix.get_u16() != VERSION {
            return Err(ArchiveError::Format(self.path.clone()));
        }
        Ok((prefix.get_u32() as usize).min(HEADER_LEN_MAX))
    }

    fn damaged(&self, detail: impl Into<String>) -> ArchiveError {
        ArchiveError::Damaged {
            path: self.path.clone(),
            detail: detail.into(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Segment {
    path: PathBuf,
    header: Header,
    records: Vec<LogRecord>,
}

impl Segment {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn header(&self) -> &Header {
        &self.header
    }

    /// `index` must not precede the segment.
    pub(crate) fn records_from(&self, index: LogIndex) -> &[LogRecord] {
        self.records
            .get((index - self.header.first) as usize..)
            .unwrap_or_default()
    }

    /// `index` may also be the entry just before the segment.
    pub(crate) fn term_at(&self, index: LogIndex) -> Term {
        if index < self.header.first {
            self.header.previous_term
        } else {
            self.records_from(index)[0].term
        }
    }

    pub(crate) fn check_overlap(&self, later: &Self) -> Result<(), ArchiveError> {
        let first = later.header.first;
        let mut shared = self.records_from(first).iter().zip(&later.records);
        match shared.position(|(one, other)| one != other) {
            Some(position) => Err(ArchiveError::Conflict {
                one: self.path.clone(),
                other: later.path.clone(),
                index: first + position as u64,
            }),
            None => Ok(()),
        }
    }
}
