use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;

/// Skipping a gap takes a seek, which costs about as much as visiting this many tombstones.
const GAP_TOMBSTONES_MIN: usize = 16;

/// Ends a page early at this many bytes per requested row, to avoid reading large rows ahead.
const BYTES_PER_ROW_MAX: usize = 4 << 10;

/// Most ranges are small, or aren't read to the end.
const PAGE_MIN: usize = 4;
/// Pages grow quickly because each one costs a seek in every run on disk.
const PAGE_GROWTH: usize = 4;
const PAGE_MAX: usize = 256;

/// Limits the guess at a page's size, because the range may end after its first row.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// Sizes the pages of one range: to fit the rows that the caller expects, or else by guessing.
#[derive(Debug)]
pub(super) struct ReadAhead {
    /// Expected rows that haven't been read yet.
    expected: usize,
    guess: usize,
}

impl ReadAhead {
    pub(super) fn new() -> Self {
        Self {
            expected: 0,
            guess: PAGE_MIN,
        }
    }

    pub(super) fn expect(&mut self, rows: usize) {
        self.expected = rows;
    }

    pub(super) fn next_page(&self) -> Page {
        if self.expected == 0 {
            return Page::new(self.guess);
        }
        // The caller wants these rows even if they are large, so only memory limits their size.
        Page {
            rows_max: self.expected.min(PAGE_MAX),
            ..Page::new(PAGE_MAX)
        }
    }

    /// Records that the last page had this many rows.
    pub(super) fn advance(&mut self, rows: usize) {
        self.expected = self.expected.saturating_sub(rows);
        self.guess = (self.guess * PAGE_GROWTH).min(PAGE_MAX);
    }
}

/// The next rows of a range scan. The caller may need only one, so a nonempty page stops at a run
/// of tombstones.
#[derive(Debug)]
pub(super) struct Page {
    /// Each row's key, followed by its value.
    bytes: Vec<u8>,
    rows: Vec<Row>,
    rows_max: usize,
    bytes_max: usize,
    /// Whether the range may have more rows.
    is_truncated: bool,
    trailing_tombstones: usize,
    leading_tombstones: usize,
    last_leading_tombstone: Vec<u8>,
}

impl Page {
    pub(super) fn new(rows_max: usize) -> Self {
        Self {
            rows: Vec::new(),
            rows_max,
            bytes: Vec::new(),
            bytes_max: rows_max * BYTES_PER_ROW_MAX,
            is_truncated: false,
            trailing_tombstones: 0,
            leading_tombstones: 0,
            last_leading_tombstone: Vec::new(),
        }
    }

    /// Adds a row, or a tombstone if `value` is `None`.
    pub(super) fn visit(&mut self, key: &[u8], value: Option<&[u8]>) -> ControlFlow<()> {
        match value {
            Some(value) => {
                let start = self.bytes.len();
                if self.rows.is_empty() {
                    // The rows of a table tend to have similar sizes.
                    let len = (key.len() + value.len()) * self.rows_max;
                    self.bytes.reserve(len.min(RESERVED_BYTES_MAX));
                    self.rows.reserve(self.rows_max);
                }
                self.bytes.extend_from_slice(key);
                self.bytes.extend_from_slice(value);
                self.rows.push(Row {
                    start,
                    key_end: start + key.len(),
                    end: self.bytes.len(),
                });
                self.trailing_tombstones = 0;
                self.is_truncated =
                    self.rows.len() >= self.rows_max || self.bytes.len() >= self.bytes_max;
            }
            None if self.rows.is_empty() => {
                self.leading_tombstones += 1;
                key.clone_into(&mut self.last_leading_tombstone);
            }
            None => {
                self.trailing_tombstones += 1;
                self.is_truncated = self.trailing_tombstones >= GAP_TOMBSTONES_MIN;
            }
        }

        if self.is_truncated {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    pub(super) fn should_look_for_gap(&self) -> bool {
        self.rows.is_empty() && self.leading_tombstones.is_multiple_of(GAP_TOMBSTONES_MIN)
    }

    pub(super) fn gap_end(&self) -> Option<&[u8]> {
        if self.leading_tombstones < GAP_TOMBSTONES_MIN {
            return None;
        }
        Some(&self.last_leading_tombstone)
    }

    pub(super) fn resume_key(&self) -> Option<&[u8]> {
        if !self.is_truncated {
            return None;
        }
        self.rows.last().map(|row| row.key(&self.bytes))
    }

    pub(super) fn into_rows(self) -> Rows {
        Rows {
            bytes: self.bytes.into(),
            rows: self.rows.into(),
        }
    }
}

/// Where a row lies in its page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    start: usize,
    key_end: usize,
    end: usize,
}

impl Row {
    #[inline]
    pub(super) fn key(self, page: &[u8]) -> &[u8] {
        &page[self.start..self.key_end]
    }

    #[inline]
    pub(super) fn value(self, page: &[u8]) -> &[u8] {
        &page[self.key_end..self.end]
    }
}

/// The rows of a page that haven't been consumed yet, in the order of its scan.
#[derive(Debug, Default)]
pub(super) struct Rows {
    pub(super) bytes: Bytes,
    pub(super) rows: VecDeque<Row>,
}
