//! The switch for deliberate bugs in the endpoints and in the network roles, which show that the
//! simulator finds such bugs. This module exists only with the cargo feature `mutations`. Only test
//! builds enable it.
//!
//! Crate `hovercraft-core` lists and describes these bugs together with those of the nodes, and
//! activates them. The crates below it cannot use its enum, so they know a bug by the name of its
//! variant. A misspelt name is never active, which fails the test that looks for that bug.

use std::cell::Cell;

thread_local! {
    static ACTIVE: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Activates the bug with this name in this thread, or none.
pub fn set(name: Option<&'static str>) {
    ACTIVE.set(name);
}

/// Returns whether the bug with this name is active in this thread.
#[inline]
pub fn is_active(name: &str) -> bool {
    ACTIVE.get() == Some(name)
}

/// Returns whether any bug is active in this thread.
#[inline]
pub(crate) fn is_any_active() -> bool {
    ACTIVE.get().is_some()
}
