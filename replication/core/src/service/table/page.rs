use std::ops::ControlFlow;

use bytes::Bytes;

/// The number of consecutive tombstones that justifies a [gap](super::gaps). Skipping a gap takes a
/// seek, which costs about as much as visiting this many.
const GAP_ROWS_MIN: usize = 16;

/// Ends a page early at this many bytes per requested row, to avoid reading large rows ahead.
const BYTES_PER_ROW_MAX: usize = 4 << 10;

/// Collects the next rows of a range scan.
///
/// The caller may need only one row, so a nonempty page stops at a run of tombstones rather than
/// paying to skip it.
#[derive(Debug)]
pub(super) struct Page {
    rows: Vec<(Bytes, Bytes)>,
    rows_max: usize,
    bytes: usize,
    /// Whether the range may have more rows.
    is_cut: bool,
    deleted: usize,
    skipped: usize,
    last_skipped: Vec<u8>,
}

impl Page {
    pub(super) fn new(rows_max: usize) -> Self {
        Self {
            rows: Vec::new(),
            rows_max,
            bytes: 0,
            is_cut: false,
            deleted: 0,
            skipped: 0,
            last_skipped: Vec::new(),
        }
    }

    /// Adds a row, or a tombstone if `value` is `None`. Breaks once the page is complete.
    pub(super) fn visit(&mut self, key: &[u8], value: Option<&[u8]>) -> ControlFlow<()> {
        match value {
            Some(value) => {
                self.rows
                    .push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                self.bytes += key.len() + value.len();
                self.deleted = 0;
                self.is_cut = self.rows.len() >= self.rows_max
                    || self.bytes >= self.rows_max * BYTES_PER_ROW_MAX;
            }
            None if self.rows.is_empty() => {
                self.skipped += 1;
                key.clone_into(&mut self.last_skipped);
            }
            None => {
                self.deleted += 1;
                self.is_cut = self.deleted >= GAP_ROWS_MIN;
            }
        }

        if self.is_cut {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    pub(super) fn should_jump(&self) -> bool {
        self.rows.is_empty() && self.skipped.is_multiple_of(GAP_ROWS_MIN)
    }

    /// Returns the last tombstone before the first row, if there were enough for a gap.
    pub(super) fn gap_end(&self) -> Option<&[u8]> {
        if self.skipped < GAP_ROWS_MIN {
            return None;
        }
        Some(&self.last_skipped)
    }

    pub(super) fn last_key(&self) -> Option<&[u8]> {
        if !self.is_cut {
            return None;
        }
        self.rows.last().map(|(key, _)| &key[..])
    }

    pub(super) fn into_rows(self) -> Vec<(Bytes, Bytes)> {
        self.rows
    }
}
