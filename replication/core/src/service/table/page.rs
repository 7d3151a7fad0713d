//! [`Page`]: the next rows of a range scan, and the deleted rows that the scan has passed.

use std::ops::ControlFlow;

use bytes::Bytes;

/// Number of consecutive deleted rows that are worth a [gap](super::gaps). Jumping over one takes a
/// seek, which costs about as much as visiting this many.
const GAP_ROWS_MIN: usize = 16;

/// Bytes per requested row at which a page ends early, so that large rows are not read ahead.
const BYTES_PER_ROW_MAX: usize = 4 << 10;

/// Collects the first rows of a range, in the direction of the scan.
///
/// The caller may need only one row. So a page that has any ends where deleted rows begin, and the
/// cost of passing them falls on the caller that asks for more.
#[derive(Debug)]
pub(super) struct Page {
    rows: Vec<(Bytes, Bytes)>,
    rows_max: usize,
    bytes: usize,
    /// Whether the range may have more rows.
    is_cut: bool,
    /// Number of deleted rows since the last row.
    deleted: usize,
    /// Number of deleted rows before the first row, and the key of the last one.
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

    /// Adds the next key, whose `value` is `None` if its row is deleted. Breaks if the page is
    /// complete.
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

    /// Whether the scan has just passed enough deleted rows to look for a known gap.
    pub(super) fn should_jump(&self) -> bool {
        self.rows.is_empty() && self.skipped.is_multiple_of(GAP_ROWS_MIN)
    }

    /// The last deleted key before the first row, if those rows are worth a gap.
    pub(super) fn gap_end(&self) -> Option<&[u8]> {
        (self.skipped >= GAP_ROWS_MIN).then_some(&self.last_skipped)
    }

    /// The key after which the scan continues, or `None` if this page completes the range.
    pub(super) fn last_key(&self) -> Option<&[u8]> {
        let (key, _) = self.rows.last()?;
        self.is_cut.then_some(&key[..])
    }

    pub(super) fn into_rows(self) -> Vec<(Bytes, Bytes)> {
        self.rows
    }
}
