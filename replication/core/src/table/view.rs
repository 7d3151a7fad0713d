//! A checkpoint that can be read as a snapshot, without a copy: [`View`]
//! (docs/internals/protocol/snapshots.md#tables).
//!
//! The stream of a view has the bytes that a snapshot of the same state would have. They are
//! generated in *blocks* of whole chunks. A view remembers the keys at which some blocks begin, so
//! any chunk costs only a short scan.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::saved::Saved;
use super::{Scan, Version, stream};
use crate::service::table::layers::Totals;
use crate::snapshot::stream::SnapshotHasher;
use crate::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo, chunk_checksum};
use crate::storage::StorageError;

/// Maximum number of snapshot chunks in a block; that many chunks are 1 MiB. A block is the unit in
/// which a snapshot's bytes are generated from the on-disk tables. A small snapshot is divided into
/// about 64 shorter blocks, each of at least one chunk.
const BLOCK_CHUNKS_MAX: u64 = 128;
/// Number of generated blocks of a snapshot's byte stream that stay in memory, for retransmissions
/// and for several readers.
const BLOCKS_KEPT: usize = 6;
/// Maximum number of seek points that are remembered when the on-disk tables are streamed as a
/// snapshot. Each is a position in the snapshot's byte stream from which a table scan can resume.
const PLACES_MAX: u64 = 4096;
/// Number of blocks read in one step of an [`Export`], which presents the saved on-disk tables as a
/// snapshot. Reads of snapshot chunks for other nodes wait during a step.
const STEP_BLOCKS: usize = 4;

/// A position in a snapshot's stream at which an item begins: a header, a key-value pair or a piece
/// of the remaining state.
#[derive(Clone, Debug, Default)]
struct Place {
    offset: u64,
    /// Index of the section of the serialized snapshot in which this position lies. The header is
    /// section 0. One section follows for each table, and then one for each piece of the state
    /// outside the tables.
    section: usize,
    /// Key of the table's key-value pair that begins at this position of the snapshot stream;
    /// `None` at the beginning of a section.
    key: Option<Vec<u8>>,
}

/// A sequence of consecutive, complete chunks of a snapshot, generated on demand from the key-value
/// tables on disk.
struct Block {
    number: u64,
    bytes: Bytes,
    /// The position of the item that contains the first byte of the next block.
    next: Place,
}

/// Presents a checkpoint (the replicated state as saved in the tables' file) as a snapshot that can
/// be read chunk by chunk, without a copy. See the [module](self).
pub(super) struct View {
    info: SnapshotInfo,
    /// A fixed version of the tables' file, as it was when the state was saved. This field is
    /// declared before `saved`, which holds the file, so that it is dropped first.
    version: Arc<dyn Version>,
    saved: Arc<Saved>,
    /// Known positions in the snapshot's byte stream, at about equal distances and in ascending
    /// order. To generate a block of the stream, the tables are scanned from the nearest preceding
    /// one.
    places: Vec<Place>,
    /// Cache of the most recently generated blocks (runs of chunks) of the snapshot's byte stream,
    /// the newest first.
    blocks: VecDeque<Block>,
}

impl View {
    /// Presents a checkpoint (the state saved in the table file) as a snapshot with the id `id`,
    /// without copying it. The checkpoint must be the last commit of its file, and no other commit
    /// may be under way.
    pub(super) fn new(saved: Arc<Saved>, id: u64) -> Self {
        let record = saved.record();
        let tables: u64 = record
            .tables()
            .iter()
            .map(|(_, totals)| stream::len_of(*totals))
            .sum();
        let info = SnapshotInfo {
            id,
            len: head(&saved).len() as u64 + tables + record.state_len(),
            ..record.info()
        };
        let version = saved.file().engine().version();
        Self {
            info,
            version,
            saved,
            places: vec![Place::default()],
            blocks: VecDeque::new(),
        }
    }

    /// Returns a second, independent reader that streams the same saved state as a snapshot. The
    /// new reader starts at the beginning.
    pub(super) fn reopen(&self) -> Self {
        let version = Arc::clone(&self.version);
        let saved = Arc::clone(&self.saved);
        Self {
            info: self.info,
            version,
            saved,
            places: vec![Place::default()],
            blocks: VecDeque::new(),
        }
    }

    pub(super) fn info(&self) -> SnapshotInfo {
        self.info
    }

    pub(super) fn saved(&self) -> &Arc<Saved> {
        &self.saved
    }

    /// Returns the chunk `number` of the snapshot that this view generates on demand from the
    /// tables on disk.
    ///
    /// # Errors
    /// The tables cannot be read, and the node must stop.
    pub(super) fn chunk(&mut self, number: u64) -> Result<Chunk, StorageError> {
        let block = number / self.block_chunks();
        let at = (number % self.block_chunks()) as usize * CHUNK_LEN;
        let kept = self
            .blocks
            .iter()
            .find(|kept| kept.number == block)
            .map(|kept| kept.bytes.clone());
        let bytes = kept.map_or_else(|| self.make_block(block, |_, _, _| ()), Ok)?;
        let bytes = bytes.slice(at..at + self.info.chunk_len(number));
        Ok(Chunk {
            number,
            checksum: chunk_checksum(number, &bytes),
            bytes,
        })
    }

    fn block_chunks(&self) -> u64 {
        (self.info.chunks() / 64).clamp(1, BLOCK_CHUNKS_MAX)
    }

    /// Generates the block `number` of the snapshot's byte stream from the on-disk tables, and
    /// caches it. Calls `see` for each key-value pair that begins in the block, with the index of
    /// the pair's table, the key and the value.
    fn make_block(
        &mut self,
        number: u64,
        mut see: impl FnMut(usize, &[u8], &[u8]),
    ) -> Result<Bytes, StorageError> {
        let block_len = self.block_chunks() * CHUNK_LEN as u64;
        let wanted = number * block_len..self.info.len.min((number + 1) * block_len);
        let known = &self.places[self
            .places
            .partition_point(|place| place.offset <= wanted.start)
            - 1];
        let recent = self
            .blocks
            .iter()
            .map(|block| &block.next)
            .filter(|place| place.offset <= wanted.start);
        let from = recent
            .fold(known, |best, place| {
                if place.offset > best.offset {
                    place
                } else {
                    best
                }
            })
            .clone();

        let distance = block_len.max(self.info.len / PLACES_MAX);
        let places = &mut self.places;
        let mut bytes = Vec::with_capacity((wanted.end - wanted.start) as usize);
        let mut offset = from.offset;
        let mut next = None;
        let walked = walk(
            (&self.saved, &*self.version),
            &from,
            &mut |section, pair, parts| {
                let place = |offset| Place {
                    offset,
                    section,
                    key: pair.map(|(key, _)| key.to_vec()),
                };
                if places
                    .last()
                    .is_some_and(|last| offset >= last.offset + distance)
                {
                    places.push(place(offset));
                }
                let begin = offset;
                pair.filter(|_| wanted.contains(&begin))
                    .into_iter()
                    .for_each(|(key, value)| see(section - 1, key, value));
                for part in parts {
                    let cut = |at: u64| at.saturating_sub(offset).min(part.len() as u64) as usize;
                    bytes.extend_from_slice(&part[cut(wanted.start)..cut(wanted.end)]);
                    offset += part.len() as u64;
                }
                next = (offset > wanted.end).then(|| place(begin));
                next.is_none()
            },
        );
        walked.map_err(|error| self.saved.file().fail(&error))?;
        if bytes.len() as u64 != wanted.end - wanted.start
            || next.is_some() == (wanted.end == self.info.len)
        {
            return Err(self.contradiction());
        }
        let bytes = Bytes::from(bytes);
        self.blocks.truncate(BLOCKS_KEPT - 1);
        self.blocks.push_front(Block {
            number,
            bytes: bytes.clone(),
            next: next.unwrap_or_default(),
        });
        Ok(bytes)
    }

    fn contradiction(&self) -> StorageError {
        self.saved.file().fail(&StorageError::Damaged(
            "its pairs do not match their hash and their number".to_owned(),
        ))
    }
}

/// Returns the first bytes of the snapshot for `saved`, a state stored in the on-disk key-value
/// tables. These bytes are the snapshot's metadata, followed by the header that precedes the first
/// table.
fn head(saved: &Saved) -> Vec<u8> {
    let meta = saved.record().wanted().meta;
    let tables = saved.record().tables().len();
    [
        &(meta.len() as u32).to_be_bytes()[..],
        &meta,
        &stream::head(tables),
    ]
    .concat()
}

/// Callback for each item of a checkpoint that is serialized as a snapshot. It gets the number of
/// the item's section, such as the header or one table. It also gets the key and value if the item
/// is a table row, and the item's encoded bytes. It returns whether to continue.
type ItemCallback<'a> = dyn FnMut(usize, Option<(&[u8], &[u8])>, &[&[u8]]) -> bool + 'a;

/// Serializes a checkpoint in the snapshot format, starting at the position `from`. Passes each
/// header, each key-value pair and each piece of the remaining state to `each`, until that returns
/// false.
fn walk(
    (saved, version): (&Saved, &dyn Version),
    from: &Place,
    each: &mut ItemCallback<'_>,
) -> Result<(), StorageError> {
    let record = saved.record();
    let mut goes_on = from.section > 0 || each(0, None, &[&head(saved)]);
    for (section, (id, totals)) in (1..)
        .zip(record.tables())
        .skip(from.section.saturating_sub(1))
    {
        let first = from.key.as_deref().filter(|_| section == from.section);
        goes_on = goes_on && (first.is_some() || each(section, None, &[&totals.len.to_be_bytes()]));
        if !goes_on {
            return Ok(());
        }
        version.scan(*id, Scan::from(first), &mut |key, value| {
            let Some(value) = value else { return true };
            let [key_len, value_len] = [key, value].map(stream::len_prefix);
            goes_on = each(
                section,
                Some((key, value)),
                &[&key_len, key, &value_len, value],
            );
            goes_on
        })?;
    }
    let first_piece = record.tables().len() + 1;
    for piece in from.section.saturating_sub(first_piece)..record.pieces().len() {
        goes_on = goes_on && each(first_piece + piece, None, &[&record.piece(version, piece)?]);
    }
    Ok(())
}

/// A running conversion of a checkpoint (the state saved in the service's on-disk tables) into a
/// snapshot. It reads the checkpoint once, in steps, to compute the snapshot's id. It also checks
/// the key-value pairs against the hashes of their tables.
pub(super) struct Export {
    view: View,
    hasher: SnapshotHasher,
    /// For each table, the count, size and hash of the key-value pairs read so far while the saved
    /// tables are exported as a snapshot.
    totals: Vec<Totals>,
    next_chunk: u64,
}

/// The result of one step of an [`Export`], the incremental job that makes a saved state of the
/// on-disk tables readable as a snapshot.
pub(super) enum Step {
    /// More steps are needed before the saved on-disk tables can be read as a snapshot. Holds the
    /// state with which to continue, and the number of bytes read so far.
    Partial(Box<Export>, u64),
    Complete(View),
}

impl Export {
    /// Begins to turn `saved`, the state that was saved in the table file, into a snapshot that
    /// other nodes can read; see [`View::new`].
    pub(super) fn new(saved: Arc<Saved>) -> Box<Self> {
        let totals = vec![Totals::default(); saved.record().tables().len()];
        let view = View::new(saved, 0);
        Box::new(Self {
            hasher: SnapshotHasher::new(view.info.index, view.info.term),
            view,
            totals,
            next_chunk: 0,
        })
    }

    /// Reads and hashes the next few blocks of the saved state that is being turned into a
    /// snapshot. The result says whether the snapshot is complete.
    ///
    /// # Errors
    /// As for [`View::chunk`].
    pub(super) fn step(mut self: Box<Self>) -> Result<Step, StorageError> {
        let Self {
            view,
            hasher,
            totals,
            next_chunk,
        } = &mut *self;
        for _ in 0..STEP_BLOCKS {
            let see = |table: usize, key: &[u8], value: &[u8]| _ = totals[table].add(key, value);
            for chunk in view
                .make_block(*next_chunk / view.block_chunks(), see)?
                .chunks(CHUNK_LEN)
            {
                hasher.add(chunk_checksum(*next_chunk, chunk));
                *next_chunk += 1;
            }
            if *next_chunk == view.info.chunks() {
                return self.finish().map(Step::Complete);
            }
        }
        let read = *next_chunk * CHUNK_LEN as u64;
        Ok(Step::Partial(self, read))
    }

    fn finish(self) -> Result<View, StorageError> {
        let Self {
            mut view,
            hasher,
            totals,
            ..
        } = self;
        if !view
            .saved
            .record()
            .tables()
            .iter()
            .map(|(_, stated)| stated)
            .eq(&totals)
        {
            return Err(view.contradiction());
        }
        view.info.id = hasher.finish(view.info.len);
        Ok(view)
    }
}
