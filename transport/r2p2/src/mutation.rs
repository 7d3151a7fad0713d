//! Switches on mutants in the endpoints and network roles. Requires the `mutations` feature.
//!
//! `hovercraft-core` defines and activates all mutants. Crates below it can't use its enum, so they
//! refer to variants by name. A misspelled name is never active, which fails that mutant's test.

use std::cell::Cell;

thread_local! {
    static ACTIVE: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Sets the active mutant for this thread.
pub fn set(name: Option<&'static str>) {
    ACTIVE.set(name);
}

/// Returns whether the named mutant is active on this thread.
#[inline]
pub fn is_active(name: &str) -> bool {
    ACTIVE.get() == Some(name)
}

#[inline]
pub(crate) fn is_any_active() -> bool {
    ACTIVE.get().is_some()
}
