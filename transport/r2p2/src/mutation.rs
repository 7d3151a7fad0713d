//! Switches on *mutants*, the bugs that we inject to test the simulator, in the endpoints and
//! network roles. Requires the `mutations` feature.
//!
//! `hovercraft-core` defines all mutants in an enum and activates them. The crates that it depends
//! on can't use that enum, so they refer to a mutant by its name. A misspelled name is never
//! active, which makes that mutant's test fail.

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
