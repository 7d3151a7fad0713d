//! Remembers *gaps*: key ranges in which scans found only tombstones.
//!
//! Deleting a row leaves a tombstone until the next compaction. In a table used as a queue,
//! tombstones pile up at the front, and a gap lets later scans skip them. A gap only says that a
//! range has no rows, so it stays valid across checkpoints and compactions. Gaps aren't replicated.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::Scan;

/// Memory limit per table. Beyond it, all gaps are dropped and scans rediscover them.
const BYTES_MAX: usize = 128 << 10;
const GAP_OVERHEAD: usize = 96;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Span {
    start: Vec<u8>,
    /// `None` if unbounded.
    end: Option<Vec<u8>>,
}

impl Span {
    pub(super) fn from_scan(scan: Scan<'_>) -> Self {
        let (lower, upper) = scan.keys;
        let start = match lower {
            Bound::Included(key) => key.to_vec(),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Vec::new(),
        };
        let end = match upper {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(key.to_vec()),
            Bound::Unbounded => None,
        };
        Self { start, end }
    }

    pub(super) fn to_scan(&self, is_reversed: bool) -> Scan<'_> {
        let end = self
            .end
            .as_deref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        Scan {
            keys: (Bound::Included(&self.start), end),
            is_reversed,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    /// Truncates the span after `key`, in the direction of the scan.
    ///
    /// Ends a gap at its last tombstone `key`, so that appending to an empty queue doesn't split
    /// it.
    pub(super) fn truncate_after(self, key: &[u8], is_reversed: bool) -> Self {
        if is_reversed {
            Self {
                start: key.to_vec(),
                ..self
            }
        } else {
            Self {
                end: Some(successor(key)),
                ..self
            }
        }
    }

    pub(super) fn remainder_after(&self, inner: &Self, is_reversed: bool) -> Self {
        if is_reversed {
            self.below(inner)
        } else {
            self.above(inner)
        }
    }

    fn below(&self, inner: &Self) -> Self {
        Self {
            start: self.start.clone(),
            end: Some(inner.start.clone()),
        }
    }

    fn above(&self, inner: &Self) -> Self {
        match &inner.end {
            Some(end) => Self {
                start: end.clone(),
                end: self.end.clone(),
            },
            None => Self {
                start: Vec::new(),
                end: Some(Vec::new()),
            },
        }
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }

    fn memory_usage(&self) -> usize {
        2 * self.start.len() + self.end.as_ref().map_or(0, Vec::len) + GAP_OVERHEAD
    }
}

fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Disjoint spans that contain no rows.
#[derive(Clone, Debug, Default)]
pub(super) struct Gaps {
    by_start: BTreeMap<Vec<u8>, Span>,
    bytes: usize,
}

impl Gaps {
    pub(super) fn at_start_of(&self, span: &Span, is_reversed: bool) -> Option<&Span> {
        if !is_reversed {
            return self.containing(&span.start);
        }

        // A reverse scan starts at the span's end, so the last gap before the end must reach it.
        let (_, end) = span.to_scan(true).keys;
        let (_, last_gap) = self
            .by_start
            .range::<[u8], _>((Bound::Unbounded, end))
            .next_back()?;
        span.above(last_gap).is_empty().then_some(last_gap)
    }

    pub(super) fn containing(&self, key: &[u8]) -> Option<&Span> {
        let (_, gap) = self
            .by_start
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back()?;
        gap.ends_after(key).then_some(gap)
    }

    pub(super) fn insert(&mut self, mut span: Span) {
        while let Some(old) = self.overlapping(&span).cloned() {
            self.remove(&old);
            span.start = span.start.min(old.start);
            span.end = span.end.zip(old.end).map(|(new, old)| new.max(old));
        }

        self.insert_disjoint(span);
        self.enforce_limit();
    }

    pub(super) fn split_around(&mut self, key: &[u8]) {
        let Some(gap) = self.containing(key).cloned() else {
            return;
        };
        self.remove(&gap);

        let row = Span {
            start: key.to_vec(),
            end: Some(successor(key)),
        };
        for part in [gap.below(&row), gap.above(&row)] {
            if !part.is_empty() {
                self.insert_disjoint(part);
            }
        }
        self.enforce_limit();
    }

    fn overlapping(&self, span: &Span) -> Option<&Span> {
        if let Some(gap) = self.containing(&span.start) {
            return Some(gap);
        }

        let (_, gap) = self
            .by_start
            .range::<[u8], _>(span.to_scan(false).keys)
            .next()?;
        Some(gap)
    }

    fn enforce_limit(&mut self) {
        if self.bytes > BYTES_MAX {
            *self = Self::default();
        }
    }

    fn insert_disjoint(&mut self, gap: Span) {
        self.bytes += gap.memory_usage();
        self.by_start.insert(gap.start.clone(), gap);
    }

    fn remove(&mut self, gap: &Span) {
        self.by_start.remove(&gap.start);
        self.bytes -= gap.memory_usage();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_refill_a_gap_split_it_only_up_to_the_limit() {
        let mut gaps = Gaps::default();
        gaps.insert(Span {
            start: Vec::new(),
            end: None,
        });
        gaps.split_around(b"b");
        assert_eq!(
            [b"a", b"b", b"c"].map(|key| gaps.containing(key).is_some()),
            [true, false, true]
        );

        for number in 0..5000_u32 {
            gaps.split_around(&number.to_be_bytes());
            assert!(gaps.bytes <= BYTES_MAX && gaps.containing(&number.to_be_bytes()).is_none());
        }
        assert!(
            gaps.by_start.is_empty(),
            "further rows would pay for splitting it"
        );
    }
}
