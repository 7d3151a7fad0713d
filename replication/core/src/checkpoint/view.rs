//! Presents a checkpoint as a snapshot without copying it.
//!
//! A *view* generates the snapshot's bytes from the checkpoint on demand, in *blocks* of whole
//! chunks. It remembers points in the byte stream from which it can resume, so reading any chunk
//! takes only a short scan.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::saved::Checkpoint;
use super::stream;
use crate::service::table::Version;
use crate::service::table::layers::Totals;
use crate::snapshot::stream::SnapshotHasher;
use crate::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo, chunk_checksum};
use crate::storage::StorageError;

/// 1 MiB. Smaller snapshots are split into about 64 blocks of at least one chunk.
const BLOCK_CHUNKS_MAX: u64 = 128;
/// Blocks cached for retransmissions and concurrent readers.
const CACHED_BLOCKS_MAX: usize = 6;
const SEEK_POINTS_MAX: u64 = 4096;
/// Blocks per [`Export`] step. Peers' chunk reads wait while a step runs.
const STEP_BLOCKS: usize = 4;

/// The start of an [`Item`] in the stream.
#[derive(Clone, Debug, Default)]
struct SeekPoint {
    offset: u64,
    /// 0 for the header, followed by one section per table and then one per piece.
    section: usize,
    /// The row's key, or `None` at the start of a section.
    key: Option<Vec<u8>>,
}

struct Block {
    number: u64,
    bytes: Bytes,
    /// The item that contains the next block's first byte.
    next: SeekPoint,
}

pub(super) struct View {
    info: SnapshotInfo,
    /// Declared before `saved` so that it's dropped before the file.
    version: Arc<dyn Version>,
    saved: Arc<Checkpoint>,
    /// Ascending, and roughly evenly spaced.
    seek_points: Vec<SeekPoint>,
    /// Most recently generated first.
    blocks: VecDeque<Block>,
}

impl View {
    /// `saved` must be the last commit of its file, with no other commit in progress.
    pub(super) fn new(saved: Arc<Checkpoint>, id: u64) -> Self {
        let record = saved.record();
        let tables_len: u64 = record
            .tables()
            .iter()
            .map(|table| stream::encoded_len(table.totals))
            .sum();
        let info = SnapshotInfo {
            id,
            len: encode_header(&saved).len() as u64 + tables_len + record.state_len(),
            ..record.info()
        };

        let version = saved.file().engine().version();
        Self {
            info,
            version,
            saved,
            seek_points: vec![SeekPoint::default()],
            blocks: VecDeque::new(),
        }
    }

    pub(super) fn reopen(&self) -> Self {
        Self {
            info: self.info,
            version: Arc::clone(&self.version),
            saved: Arc::clone(&self.saved),
            seek_points: vec![SeekPoint::default()],
            blocks: VecDeque::new(),
        }
    }

    pub(super) fn info(&self) -> SnapshotInfo {
        self.info
    }

    pub(super) fn saved(&self) -> &Arc<Checkpoint> {
        &self.saved
    }

    /// Generates the chunk's block if it isn't cached. Errors are fatal.
    pub(super) fn chunk(&mut self, number: u64) -> Result<Chunk, StorageError> {
        let block_number = number / self.chunks_per_block();
        let cached = self
            .blocks
            .iter()
            .find(|block| block.number == block_number);
        let block = match cached {
            Some(cached) => cached.bytes.clone(),
            None => self.generate_block(block_number, |_, _, _| ())?,
        };

        let start = (number % self.chunks_per_block()) as usize * CHUNK_LEN;
        let bytes = block.slice(start..start + self.info.chunk_len(number));
        Ok(Chunk {
            number,
            checksum: chunk_checksum(number, &bytes),
            bytes,
        })
    }

    fn chunks_per_block(&self) -> u64 {
        (self.info.chunks() / 64).clamp(1, BLOCK_CHUNKS_MAX)
    }

    /// Generates and caches a block.
    ///
    /// Calls `visit_row` with the table's position, key and value for each row that starts in the
    /// block.
    fn generate_block(
        &mut self,
        number: u64,
        mut visit_row: impl FnMut(usize, &[u8], &[u8]),
    ) -> Result<Bytes, StorageError> {
        let block_len = self.chunks_per_block() * CHUNK_LEN as u64;
        let range = number * block_len..self.info.len.min((number + 1) * block_len);
        let from = self.seek(range.start).clone();

        let spacing = block_len.max(self.info.len / SEEK_POINTS_MAX);
        let seek_points = &mut self.seek_points;
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        let mut offset = from.offset;
        let mut next_block_start = None;

        let walked = visit_items(&self.saved, &*self.version, &from, &mut |item| {
            let start = offset;
            if seek_points
                .last()
                .is_some_and(|last| start >= last.offset + spacing)
            {
                seek_points.push(item.seek_point(start));
            }
            if let Some((key, value)) = item.row
                && range.contains(&start)
            {
                visit_row(item.section - 1, key, value);
            }

            for part in item.parts {
                bytes.extend_from_slice(overlap(part, offset, &range));
                offset += part.len() as u64;
            }

            if offset > range.end {
                next_block_start = Some(item.seek_point(start));
                return false;
            }
            true
        });
        walked.map_err(|error| self.saved.file().record_failure(&error))?;

        // Exactly the last block must reach the end of the stream.
        let is_last = range.end == self.info.len;
        let has_expected_len = bytes.len() as u64 == range.end - range.start;
        let has_more = next_block_start.is_some();
        if !has_expected_len || has_more == is_last {
            return Err(self.totals_mismatch());
        }

        let bytes = Bytes::from(bytes);
        self.blocks.truncate(CACHED_BLOCKS_MAX - 1);
        self.blocks.push_front(Block {
            number,
            bytes: bytes.clone(),
            next: next_block_start.unwrap_or_default(),
        });
        Ok(bytes)
    }

    fn seek(&self, offset: u64) -> &SeekPoint {
        let preceding = self
            .seek_points
            .partition_point(|point| point.offset <= offset);
        let mut best = &self.seek_points[preceding - 1];
        for Block { next, .. } in &self.blocks {
            if next.offset <= offset && next.offset > best.offset {
                best = next;
            }
        }
        best
    }

    fn totals_mismatch(&self) -> StorageError {
        self.saved.file().record_failure(&StorageError::Damaged(
            "its rows do not match their recorded hash and count".to_owned(),
        ))
    }
}

fn overlap<'a>(part: &'a [u8], offset: u64, range: &Range<u64>) -> &'a [u8] {
    let clamp = |bound: u64| bound.saturating_sub(offset).min(part.len() as u64) as usize;
    &part[clamp(range.start)..clamp(range.end)]
}

fn encode_header(saved: &Checkpoint) -> Vec<u8> {
    let meta = saved.record().wanted().meta;
    let tables = saved.record().tables().len();
    [
        &(meta.len() as u32).to_be_bytes()[..],
        &meta,
        &stream::encode_header(tables),
    ]
    .concat()
}

/// A unit of the stream: a header, a row or a piece.
struct Item<'a> {
    section: usize,
    row: Option<(&'a [u8], &'a [u8])>,
    parts: &'a [&'a [u8]],
}

impl<'a> Item<'a> {
    fn raw(section: usize, parts: &'a [&'a [u8]]) -> Self {
        Self {
            section,
            row: None,
            parts,
        }
    }

    fn seek_point(&self, offset: u64) -> SeekPoint {
        SeekPoint {
            offset,
            section: self.section,
            key: self.row.map(|(key, _)| key.to_vec()),
        }
    }
}

/// Stops once `visit` returns `false`.
fn visit_items(
    saved: &Checkpoint,
    version: &dyn Version,
    from: &SeekPoint,
    visit: &mut dyn FnMut(Item<'_>) -> bool,
) -> Result<(), StorageError> {
    let record = saved.record();
    if from.section == 0 && !visit(Item::raw(0, &[&encode_header(saved)])) {
        return Ok(());
    }

    let tables = (1..).zip(record.tables());
    for (section, table) in tables.skip(from.section.saturating_sub(1)) {
        // Resume in the middle of a table, or start with its row count.
        let first_key = if section == from.section {
            from.key.as_deref()
        } else {
            None
        };
        if first_key.is_none() && !visit(Item::raw(section, &[&table.totals.len.to_be_bytes()])) {
            return Ok(());
        }

        let mut wants_more = true;
        version.export(table.id, first_key, &mut |key, value| {
            let Some(value) = value else { return true };
            let [key_len, value_len] = [key, value].map(stream::len_prefix);
            wants_more = visit(Item {
                section,
                row: Some((key, value)),
                parts: &[&key_len, key, &value_len, value],
            });
            wants_more
        })?;
        if !wants_more {
            return Ok(());
        }
    }

    let first_piece_section = record.tables().len() + 1;
    for position in from.section.saturating_sub(first_piece_section)..record.pieces().len() {
        let piece = record.piece(version, position)?;
        if !visit(Item::raw(first_piece_section + position, &[&piece])) {
            break;
        }
    }
    Ok(())
}

/// An incremental pass over a checkpoint that computes its snapshot id and verifies the tables'
/// hashes.
pub(super) struct Export {
    view: View,
    hasher: SnapshotHasher,
    totals: Vec<Totals>,
    next_chunk: u64,
}

pub(super) enum ExportStep {
    Partial {
        export: Box<Export>,
        bytes_read: u64,
    },
    Complete(View),
}

impl Export {
    pub(super) fn new(saved: Arc<Checkpoint>) -> Box<Self> {
        let totals = vec![Totals::default(); saved.record().tables().len()];
        let view = View::new(saved, 0);
        Box::new(Self {
            hasher: SnapshotHasher::new(view.info.index, view.info.term),
            view,
            totals,
            next_chunk: 0,
        })
    }

    /// Hashes the next few blocks. Errors are fatal to the node.
    pub(super) fn step(mut self: Box<Self>) -> Result<ExportStep, StorageError> {
        for _ in 0..STEP_BLOCKS {
            let number = self.next_chunk / self.view.chunks_per_block();
            let block = self.view.generate_block(number, |table, key, value| {
                self.totals[table].add(key, value);
            })?;

            for chunk in block.chunks(CHUNK_LEN) {
                self.hasher.add(chunk_checksum(self.next_chunk, chunk));
                self.next_chunk += 1;
            }
            if self.next_chunk == self.view.info.chunks() {
                return self.finish().map(ExportStep::Complete);
            }
        }

        let bytes_read = self.next_chunk * CHUNK_LEN as u64;
        Ok(ExportStep::Partial {
            export: self,
            bytes_read,
        })
    }

    /// Checks the rows read against the recorded totals, and returns the view with its id set.
    fn finish(self) -> Result<View, StorageError> {
        let Self {
            mut view,
            hasher,
            totals,
            ..
        } = self;

        let recorded = view
            .saved
            .record()
            .tables()
            .iter()
            .map(|table| &table.totals);
        if !recorded.eq(&totals) {
            return Err(view.totals_mismatch());
        }
        view.info.id = hasher.finish(view.info.len);
        Ok(view)
    }
}
