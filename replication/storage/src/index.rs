//! An in-memory index that tells readers where to find a log entry in the WAL.
//!
//! The WAL's writer shares the index with all readers. The index covers only persisted batches in
//! segments that the manifest lists, and its lock is never held across a system call.
//!
//! The index doesn't record every entry. It stores the positions of some batches, called *seek
//! points*. To find an entry, a reader goes to the closest seek point at or before it and scans
//! forward.
//!
//! For that to work, the entries between two seek points must be stored in one segment, in order
//! and exactly once. The writer therefore adds a seek point at the start of each segment and
//! wherever entries are replaced. It also adds them at regular intervals to keep the scans short.
//!
//! A corrupt batch breaks this rule, because its entries are missing or stale. Readers skip such a
//! batch. When its entries are repaired, the batch with the new copies gets its own seek point. So
//! does a batch that follows a record in the wrong place, which a misdirected write can leave.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hovercraft_core::id::LogIndex;
use hovercraft_core::storage::{Persist, Terms};

use super::record::SegmentHeader;

/// A batch gets a seek point if it ends more than this far beyond the previous seek point.
pub(super) const SEEK_POINT_INTERVAL_BYTES: u64 = 64 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Index(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    segments: VecDeque<Extent>,
    points: VecDeque<SeekPoint>,
    base: LogIndex,
    last: LogIndex,
}

/// A segment and the end of its persisted batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) header: SegmentHeader,
    pub(super) end: u64,
}

/// A position in the WAL from which a reader can scan forward to find entry `first` and later ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeekPoint {
    pub(super) first: LogIndex,
    pub(super) segment: u64,
    pub(super) offset: u64,
}

/// Consecutive entries that a reader finds by scanning `segment` from the seek point at `offset`.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) entries: RangeInclusive<LogIndex>,
    pub(super) segment: Extent,
    pub(super) offset: u64,
}

impl Index {
    /// Returns up to `count` consecutive spans, starting at entry `first`.
    pub(super) fn spans(&self, first: LogIndex, count: usize) -> Vec<Span> {
        let mut spans = Vec::with_capacity(count);
        let contents = self.lock();
        let Contents {
            points, base, last, ..
        } = &*contents;
        let points_up_to_first = points.partition_point(|point| point.first <= first);
        // A compacted entry may still be in a file, but it need not be the committed one: a
        // snapshot can replace a log that conflicts with it.
        if points_up_to_first == 0 || first <= *base {
            return spans;
        }

        for position in (points_up_to_first - 1..points.len()).take(count) {
            let point = points[position];
            let span_last = match points.get(position + 1) {
                Some(next) => (next.first - 1).min(*last),
                None => *last,
            };
            let entries = point.first.max(first)..=span_last;
            let Some(segment) = contents.segment(point.segment) else {
                break;
            };
            if entries.is_empty() {
                break;
            }
            spans.push(Span {
                entries,
                segment,
                offset: point.offset,
            });
        }
        spans
    }

    pub(super) fn segment(&self, number: u64) -> Option<Extent> {
        self.lock().segment(number)
    }

    pub(super) fn first_and_last_segments(&self) -> Option<(Extent, Extent)> {
        let contents = self.lock();
        Some((*contents.segments.front()?, *contents.segments.back()?))
    }

    /// Persisted bytes from the first seek point after entry `index`.
    pub(super) fn size_after(&self, index: LogIndex) -> u64 {
        let contents = self.lock();
        let Some(point) = contents.points.iter().find(|point| point.first > index) else {
            return 0;
        };

        let total: u64 = contents
            .segments
            .iter()
            .filter(|segment| segment.header.number >= point.segment)
            .map(|segment| segment.end)
            .sum();
        total.saturating_sub(point.offset)
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Contents {
    fn segment(&self, number: u64) -> Option<Extent> {
        let position = number.checked_sub(self.segments.front()?.header.number)?;
        self.segments.get(usize::try_from(position).ok()?).copied()
    }
}

#[derive(Debug, Default)]
pub(super) struct IndexWriter {
    index: Index,
    pending: Vec<PendingSeekPoint>,
    segment: u64,
    /// Offset of the latest seek point, or `None` if the next batch needs a new one.
    last_point_offset: Option<u64>,
    next_index: LogIndex,
}

#[derive(Debug)]
struct PendingSeekPoint {
    point: SeekPoint,
    /// For a repair, the index after its last entry.
    repair_end: Option<LogIndex>,
}

/// A copy of the index, to be saved for the next startup.
pub(super) struct IndexParts {
    pub(super) extents: Vec<Extent>,
    pub(super) seek_points: Vec<SeekPoint>,
}

impl IndexWriter {
    pub(super) fn index(&self) -> Index {
        self.index.clone()
    }

    pub(super) fn to_parts(&self) -> IndexParts {
        let contents = self.index.lock();
        IndexParts {
            extents: contents.segments.iter().copied().collect(),
            seek_points: contents.points.iter().copied().collect(),
        }
    }

    pub(super) fn set_seek_points(&mut self, points: Vec<SeekPoint>) {
        self.index.lock().points = points.into();
    }

    pub(super) fn add_segment(&mut self, header: SegmentHeader, end: u64) {
        self.segment = header.number;
        self.last_point_offset = None;
        self.index.lock().segments.push_back(Extent { header, end });
    }

    /// Adds a batch at `offsets` in the current segment.
    ///
    /// Readers see the batch only after [`Self::publish`].
    pub(super) fn add_batch(&mut self, batch: &Persist, offsets: Range<u64>) {
        if batch.records.is_empty() {
            return;
        }

        let point = SeekPoint {
            first: batch.first,
            segment: self.segment,
            offset: offsets.start,
        };
        let end = batch.first + batch.records.len() as u64;
        if batch.is_repair {
            self.pending.push(PendingSeekPoint {
                point,
                repair_end: Some(end),
            });
            // A span's entries must be in order, so no span may continue across a repair.
            self.force_next_seek_point();
            return;
        }

        // A scan must never meet two versions of an entry, so a batch that replaces entries starts
        // a new span.
        let needs_point = batch.first != self.next_index
            || self
                .last_point_offset
                .is_none_or(|previous| offsets.end - previous > SEEK_POINT_INTERVAL_BYTES);
        if needs_point {
            self.pending.push(PendingSeekPoint {
                point,
                repair_end: None,
            });
            self.last_point_offset = Some(offsets.start);
        }
        self.next_index = end;
    }

    pub(super) fn force_next_seek_point(&mut self) {
        self.last_point_offset = None;
    }

    /// Exposes the added batches, which are persisted up to `end`.
    pub(super) fn publish(&mut self, end: u64, log: &Terms) {
        let mut contents = self.index.lock();
        let Contents {
            segments,
            points,
            base,
            last,
        } = &mut *contents;

        for PendingSeekPoint { point, repair_end } in self.pending.drain(..) {
            if let Some(end) = repair_end {
                insert_repair_point(points, point, end);
                continue;
            }

            while points
                .back()
                .is_some_and(|replaced| replaced.first >= point.first)
            {
                guard!("wal-index-of-replaced-entries");
                points.pop_back();
            }
            points.push_back(point);
        }

        *base = log.base().0;
        *last = log.last();

        // The last point at or before the first live entry has to stay, because readers reach that
        // entry from there.
        while points
            .get(1)
            .is_some_and(|second| second.first <= *base + 1)
        {
            points.pop_front();
        }

        verify!(
            points.iter().is_sorted_by(|a, b| a.first < b.first),
            "the points are in the order of the log"
        );
        if let Some(segment) = segments.back_mut() {
            segment.end = end;
        }
    }

    /// Removes the oldest `count` segments. Call before touching their files.
    pub(super) fn remove_segments(&self, count: usize) {
        self.index.lock().segments.drain(..count);
    }
}

/// Redirects the entries `point.first..end` to `point`, leaving later ones where they were.
fn insert_repair_point(points: &mut VecDeque<SeekPoint>, point: SeekPoint, end: LogIndex) {
    let replaced_start = points.partition_point(|other| other.first < point.first);
    let replaced_end = points.partition_point(|other| other.first <= end);
    // Suppose that a span holds entries 1 to 100, and 40 to 49 are repaired. Entries 50 to 100 are
    // still in the old place, so they get a copy of the old point.
    let continuation = replaced_end.checked_sub(1).map(|position| SeekPoint {
        first: end,
        ..points[position]
    });

    points.drain(replaced_start..replaced_end);
    if let Some(continuation) = continuation {
        points.insert(replaced_start, continuation);
    }
    points.insert(replaced_start, point);
}
