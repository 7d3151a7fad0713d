//! The file `bookmark`: all that a start would learn by reading the journal up to one batch.
//!
//! A store writes it after each checkpoint, so that a start reads only what follows. It is never
//! synced. A start without an intact one reads the whole journal, and has the same result unless
//! that is damaged.
//!
//! All numbers are big-endian, and have 8 bytes.
//!
//! | contents |
//! |---|
//! | version of the journal, and boot id of the store |
//! | number of the next batch, and offset of the one before it in the last segment |
//! | number of segments; of each its number, first batch, salt, end and highest entry |
//! | number of points of the index; of each its entry, segment and offset |
//! | a summary ([`codec`]), and the checksum of everything before |

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::id::LogIndex;

use crate::codec::{self, Payload};
use crate::index::{Extent, Point};
use crate::record::{SegmentHeader, VERSION};

/// Maximum length in bytes of the file `bookmark`, which lets a starting node skip part of its
/// journal. It suffices for a journal of about 160 GiB.
const LEN_MAX: u64 = 64 << 20;

/// The result of reading the journal up to the batch `next`, saved so that a start can skip that
/// part. All batches before `next` are persisted. See the [module](self).
pub(crate) struct Bookmark {
    pub(crate) next: u64,
    /// Byte offset, within the last segment file of the write-ahead log, of the last batch of
    /// records that the bookmark covers. That is the batch before `next`.
    pub(crate) last_at: u64,
    /// The consecutive segment files of the journal, each with the highest log index that it
    /// contains.
    pub(crate) segments: Vec<(Extent, LogIndex)>,
    pub(crate) points: Vec<Point>,
    pub(crate) summary: Payload<'static>,
}

/// Path of the bookmark file of the store in the directory `path`. The bookmark summarizes the
/// journal up to one batch, so that a start reads only the rest.
pub(crate) fn bookmark_path(path: &Path) -> PathBuf {
    path.join("bookmark")
}

impl Bookmark {
    /// Writes this bookmark, a summary of the journal that speeds up a restart, to the store in the
    /// directory `path`. It replaces the previous bookmark. `boot_id` is the random id that
    /// identifies the store.
    pub(crate) fn write(&self, files: &Files, path: &Path, boot_id: u64) -> io::Result<()> {
        let mut to = Vec::new();
        let mut put = |words: &[u64]| words.iter().for_each(|word| to.put_u64(*word));
        put(&[
            VERSION.into(),
            boot_id,
            self.next,
            self.last_at,
            self.segments.len() as u64,
        ]);
        for &(Extent { header, end }, highest) in &self.segments {
            put(&[header.number, header.first, header.salt, end, highest]);
        }
        put(&[self.points.len() as u64]);
        self.points
            .iter()
            .for_each(|point| put(&[point.first, point.segment, point.at]));
        codec::put(&self.summary, &mut to);
        to.put_u64(codec::checksum(&to));
        let part = bookmark_path(path).with_extension("part");
        files.open(&part, Access::Replace)?.write_all_at(&to, 0)?;
        files.rename(&part, &bookmark_path(path))
    }

    /// Reads the bookmark of the store in `path`: a file that lets a starting node skip reading the
    /// older part of its journal. `None` if it is missing or damaged, or belongs to a store with
    /// another `boot_id`.
    pub(crate) fn read(files: &Files, path: &Path, boot_id: u64) -> Option<Self> {
        let file = files.open(&bookmark_path(path), Access::Read).ok()?;
        let mut bytes = vec![0; file.size().ok().filter(|len| *len <= LEN_MAX)? as usize];
        file.read_exact_at(&mut bytes, 0).ok()?;
        let (from, _) = bytes.split_last_chunk().filter(|(rest, sum)| {
            !guard!(
                "bookmark-damaged",
                codec::checksum(rest).to_be_bytes() != **sum
            )
        })?;
        let from = &mut &*from;
        let [_, _, next, last_at, count] =
            words(from).filter(|head| head[..2] == [VERSION.into(), boot_id])?;
        let segment = |[number, first, salt, end, highest]: [u64; 5]| {
            (
                Extent {
                    header: SegmentHeader {
                        number,
                        first,
                        boot_id,
                        salt,
                    },
                    end,
                },
                highest,
            )
        };
        let segments = (0..count)
            .map(|_| words(from).map(segment))
            .collect::<Option<_>>()?;
        let [count] = words(from)?;
        let point = |[first, segment, at]: [u64; 3]| Point { first, segment, at };
        let points = (0..count)
            .map(|_| words(from).map(point))
            .collect::<Option<_>>()?;
        let (summary, _) = codec::parse(next, Bytes::copy_from_slice(from)).ok()?;
        Some(Self {
            next,
            last_at,
            segments,
            points,
            summary,
        })
    }
}

fn words<const COUNT: usize>(from: &mut &[u8]) -> Option<[u64; COUNT]> {
    (from.len() >= 8 * COUNT).then(|| std::array::from_fn(|_| from.get_u64()))
}
