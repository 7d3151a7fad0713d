//! Tracks which format's rules apply to the service code on this thread.
//!
//! Format 2 refuses rows and requests that format 1 accepted, and stores NaN differently. An entry
//! must have the same effect whenever it is replayed, so it follows the format that was active at
//! the time. The format is thread-local because [`Table::put`](crate::service::table::Table::put)
//! and [`encode`](super::encode) take no context.

use std::cell::Cell;

use crate::Format;

thread_local! {
    /// The format's number, or 0 outside of calls, such as in a client, a constructor or a restore.
    static FORMAT: Cell<u8> = const { Cell::new(0) };
}

/// Restores the previous rules when dropped.
pub(crate) struct Rules(u8);

impl Rules {
    #[inline]
    #[must_use]
    pub(crate) fn enter(format: Format) -> Self {
        Self(FORMAT.replace(format.number()))
    }

    /// Whether this thread must behave exactly like a build that has only format 1.
    #[inline]
    pub(crate) fn are_of_format_1() -> bool {
        FORMAT.get() == Format::FIRST.number()
    }

    /// Whether rows are checked and normalized. Those of the initial state aren't, because it is
    /// created before the format is known, and must be equal in all builds.
    #[inline]
    pub(crate) fn guard_rows() -> bool {
        FORMAT.get() > Format::FIRST.number()
    }
}

impl Drop for Rules {
    #[inline]
    fn drop(&mut self) {
        FORMAT.set(self.0);
    }
}
