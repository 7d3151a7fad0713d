//! The `bookmark` file, which lets a node start without reading its whole WAL.
//!
//! At startup, a node replays the WAL to rebuild its state and the WAL's index. A *bookmark* saves
//! the result of that replay up to some batch, so that the next startup only has to read the later
//! batches. It is written after each checkpoint. It is never synced, because startup can always
//! fall back to reading the whole WAL.
//!
//! All integers are 8 bytes, big-endian.
//!
//! - WAL version, boot id
//! - next batch, offset of the previous one in the last segment
//! - segment count, then for each: number, first batch, salt, end, highest entry
//! - seek point count, then for each: entry, segment, offset
//! - a summary ([`codec`])
//! - a checksum of all the above

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::id::LogIndex;

use crate::codec::{self, Payload};
use crate::index::{Extent, SeekPoint};
use crate::record::{SegmentHeader, VERSION};

/// Enough for a WAL of about 160 GiB.
const LEN_MAX: u64 = 64 << 20;

/// Covers the batches before `next_batch`, all of which are persisted.
pub(crate) struct Bookmark {
    pub(crate) next_batch: u64,
    pub(crate) last_batch_offset: u64,
    pub(crate) segments: Vec<BookmarkedSegment>,
    pub(crate) seek_points: Vec<SeekPoint>,
    pub(crate) summary: Payload<'static>,
}

pub(crate) struct BookmarkedSegment {
    pub(crate) extent: Extent,
    pub(crate) highest_index: LogIndex,
}

pub(crate) fn bookmark_path(path: &Path) -> PathBuf {
    path.join("bookmark")
}

impl Bookmark {
    pub(crate) fn write(&self, files: &Files, path: &Path, boot_id: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        let mut put_words = |words: &[u64]| {
            for word in words {
                bytes.put_u64(*word);
            }
        };
        put_words(&[
            VERSION.into(),
            boot_id,
            self.next_batch,
            self.last_batch_offset,
            self.segments.len() as u64,
        ]);
        for &BookmarkedSegment {
            extent,
            highest_index: highest,
        } in &self.segments
        {
            let Extent { header, end } = extent;
            put_words(&[header.number, header.first_batch, header.salt, end, highest]);
        }
        put_words(&[self.seek_points.len() as u64]);
        for point in &self.seek_points {
            put_words(&[point.first, point.segment, point.offset]);
        }
        codec::encode(&self.summary, &mut bytes);
        bytes.put_u64(codec::checksum(&bytes));

        let temporary = bookmark_path(path).with_extension("part");
        files
            .open(&temporary, Access::Replace)?
            .write_all_at(&bytes, 0)?;
        files.rename(&temporary, &bookmark_path(path))
    }

    /// Returns `None` if the bookmark is missing, corrupt, or from another store.
    pub(crate) fn read(files: &Files, path: &Path, boot_id: u64) -> Option<Self> {
        let file = files.open(&bookmark_path(path), Access::Read).ok()?;
        let len = file.size().ok().filter(|len| *len <= LEN_MAX)?;
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, 0).ok()?;

        let (mut rest, checksum) = bytes.split_last_chunk()?;
        // The file is never synced, so a power loss can leave any part of it.
        if guard!(
            "bookmark-damaged",
            codec::checksum(rest).to_be_bytes() != *checksum
        ) {
            return None;
        }

        let from = &mut rest;
        let [version, found_boot_id, next, last_at, segment_count] = read_words(from)?;
        if version != u64::from(VERSION) || found_boot_id != boot_id {
            return None;
        }

        let to_segment = |[number, first, salt, end, highest_index]: [u64; 5]| {
            let header = SegmentHeader {
                number,
                first_batch: first,
                boot_id,
                salt,
            };
            BookmarkedSegment {
                extent: Extent { header, end },
                highest_index,
            }
        };
        let segments = (0..segment_count)
            .map(|_| read_words(from).map(to_segment))
            .collect::<Option<_>>()?;

        let [point_count] = read_words(from)?;
        let to_point = |[first, segment, at]: [u64; 3]| SeekPoint {
            first,
            segment,
            offset: at,
        };
        let seek_points = (0..point_count)
            .map(|_| read_words(from).map(to_point))
            .collect::<Option<_>>()?;

        let (summary, _) = codec::parse(next, Bytes::copy_from_slice(from)).ok()?;
        Some(Self {
            next_batch: next,
            last_batch_offset: last_at,
            segments,
            seek_points,
            summary,
        })
    }
}

fn read_words<const COUNT: usize>(from: &mut &[u8]) -> Option<[u64; COUNT]> {
    if from.len() < 8 * COUNT {
        return None;
    }
    Some(std::array::from_fn(|_| from.get_u64()))
}
