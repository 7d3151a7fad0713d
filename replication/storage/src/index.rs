//! A sparse index of the journal, which its writer shares with its readers.
//!
//! It contains only batches that are safe and segments that are in the manifest. Its lock is never
//! held during a system call.
//!
//! A point names a batch with records. From there on, the batches of the same segment have the
//! entries up to the next point, in order and each once. So there is a point at the first records
//! of a segment and wherever entries are replaced. Further points limit what a reader must skip.
//!
//! Damage is the exception: the entries of a lost batch are missing, or are those that it has
//! replaced. A reader skips that batch, and a repair puts its own point in between.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hovercraft_core::id::LogIndex;
use hovercraft_core::storage::{Persist, Terms};

use super::record::SegmentHeader;

/// Number of journal bytes after which the sparse index gets another point (the position of a
/// batch).
pub(super) const POINT_EVERY: u64 = 64 << 10;

/// A shared handle of the sparse index that maps log indexes to positions in the journal. See the
/// [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct Index(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    /// The journal's segment files, oldest first. Their numbers are consecutive.
    segments: VecDeque<Extent>,
    /// The indexed positions of batches in the journal, ordered by log index.
    points: VecDeque<Point>,
    /// Index of the last log entry that compaction has removed. The next field, `last`, is the
    /// index of the last entry in the log.
    base: LogIndex,
    last: LogIndex,
}

/// A segment file of the write-ahead log, and the offset at which its last persisted batch of
/// records ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) header: SegmentHeader,
    pub(super) end: u64,
}

/// An element of the sparse index: the segment and byte offset of a batch whose first entry has the
/// log index `first`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) first: LogIndex,
    pub(super) segment: u64,
    pub(super) at: u64,
}

/// A range of consecutive log entries that one segment stores in order, in the batches from the
/// offset `at` on.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) entries: RangeInclusive<LogIndex>,
    pub(super) segment: Extent,
    pub(super) at: u64,
}

impl Index {
    /// Returns where the journal stores the log from the entry `first` on, as at most `count`
    /// consecutive spans of entries.
    pub(super) fn spans(&self, first: LogIndex, count: usize) -> Vec<Span> {
        let mut spans = Vec::with_capacity(count);
        let contents = self.lock();
        let Contents {
            points, base, last, ..
        } = &*contents;
        let start = points
            .partition_point(|point| point.first <= first)
            .checked_sub(1);
        let Some(start) = start.filter(|_| first > *base) else {
            return spans;
        };
        spans.extend((start..points.len()).take(count).map_while(|n| {
            let until = points
                .get(n + 1)
                .map_or(*last, |next| (next.first - 1).min(*last));
            let entries = points[n].first.max(first)..=until;
            let segment = contents.segment(points[n].segment)?;
            (!entries.is_empty()).then_some(Span {
                entries,
                segment,
                at: points[n].at,
            })
        }));
        spans
    }

    /// Returns segment `number`, unless it is removed.
    pub(super) fn segment(&self, number: u64) -> Option<Extent> {
        self.lock().segment(number)
    }

    /// Returns the first and the last segment.
    pub(super) fn ends(&self) -> Option<(Extent, Extent)> {
        let contents = self.lock();
        contents
            .segments
            .front()
            .copied()
            .zip(contents.segments.back().copied())
    }

    /// Number of persisted bytes from the first point after the entry `index` on.
    pub(super) fn size_after(&self, index: LogIndex) -> u64 {
        let contents = self.lock();
        let Some(point) = contents.points.iter().find(|point| point.first > index) else {
            return 0;
        };
        let segments = contents
            .segments
            .iter()
            .filter(|segment| segment.header.number >= point.segment);
        segments
            .map(|segment| segment.end)
            .sum::<u64>()
            .saturating_sub(point.at)
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Contents {
    fn segment(&self, number: u64) -> Option<Extent> {
        let at = number.checked_sub(self.segments.front()?.header.number)?;
        self.segments.get(usize::try_from(at).ok()?).copied()
    }
}

/// The journal writer's handle for updating the sparse index, which tells readers where log entries
/// are in the segment files.
#[derive(Debug, Default)]
pub(super) struct IndexWriter {
    index: Index,
    /// Index entries for the journal batches that are not persisted yet. If a batch repairs damaged
    /// log entries, the `Option` holds the log index after its last entry.
    pending: Vec<(Point, Option<LogIndex>)>,
    /// Number of the journal's last segment file. The next field, `pointed`, is the offset in that
    /// file of the last batch that has an index entry.
    segment: u64,
    pointed: Option<u64>,
    /// Log index that follows the last entry added so far.
    next: LogIndex,
}

impl IndexWriter {
    pub(super) fn index(&self) -> Index {
        self.index.clone()
    }

    /// Returns the contents of the journal's sparse index that readers can see: the segment files,
    /// and the points that map log indexes to file offsets.
    pub(super) fn to_parts(&self) -> (Vec<Extent>, Vec<Point>) {
        let contents = self.index.lock();
        (
            contents.segments.iter().copied().collect(),
            contents.points.iter().copied().collect(),
        )
    }

    /// Replaces the points of the sparse index, which map log indexes to file positions, with those
    /// that an earlier process has saved.
    pub(super) fn set_points(&mut self, points: Vec<Point>) {
        self.index.lock().points = points.into();
    }

    /// Adds a segment that is persisted up to the offset `end`. Batches that are added from now on
    /// belong to this segment.
    pub(super) fn add_segment(&mut self, header: SegmentHeader, end: u64) {
        (self.segment, self.pointed) = (header.number, None);
        self.index.lock().segments.push_back(Extent { header, end });
    }

    /// Adds a batch of log entries to the journal's sparse index. `offsets` is the batch's byte
    /// range in the current segment. Readers of the journal find it after the next
    /// [`Self::publish`].
    pub(super) fn add_batch(&mut self, batch: &Persist, offsets: Range<u64>) {
        if batch.records.is_empty() {
            return;
        }
        let point = Point {
            first: batch.first,
            segment: self.segment,
            at: offsets.start,
        };
        let end = batch.first + batch.records.len() as u64;
        if batch.is_repair {
            self.pending.push((point, Some(end)));
            return self.interrupt();
        }
        if batch.first != self.next || self.pointed.is_none_or(|at| offsets.end - at > POINT_EVERY)
        {
            self.pending.push((point, None));
            self.pointed = Some(offsets.start);
        }
        self.next = end;
    }

    /// Records that a reader of the journal cannot continue sequentially from the last batch to the
    /// next one. The next batch therefore gets its own entry in the sparse index.
    pub(super) fn interrupt(&mut self) {
        self.pointed = None;
    }

    /// Makes the added batches visible to readers, after all of them are persisted. `end` is the
    /// offset at which they end, and `log` is the resulting log.
    pub(super) fn publish(&mut self, end: u64, log: &Terms) {
        let mut contents = self.index.lock();
        let Contents {
            segments,
            points,
            base,
            last,
        } = &mut *contents;
        for (point, repair_end) in self.pending.drain(..) {
            if let Some(end) = repair_end {
                insert(points, point, end);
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
        (*base, *last) = (log.base().0, log.last());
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

    /// Removes the first `count` segments. Call it before their files change.
    pub(super) fn remove_segments(&self, count: usize) {
        self.index.lock().segments.drain(..count);
    }
}

/// Inserts `point` as the position of the entries `point.first..end`. Entries from `end` on keep
/// their previous position.
fn insert(points: &mut VecDeque<Point>, point: Point, end: LogIndex) {
    let from = points.partition_point(|other| other.first < point.first);
    let to = points.partition_point(|other| other.first <= end);
    let behind = to.checked_sub(1).map(|at| Point {
        first: end,
        ..points[at]
    });
    points.drain(from..to);
    behind
        .into_iter()
        .chain([point])
        .for_each(|point| points.insert(from, point));
}
