//! Service checks that are too slow for production. The simulator enables them when it re-executes
//! a call.

use std::cell::{Cell, RefCell};

thread_local! {
    static IS_ENABLED: Cell<bool> = const { Cell::new(false) };
    static FIRST_MISTAKE: RefCell<Option<Mistake>> = const { RefCell::new(None) };
}

/// A service bug that affects all replicas alike, so comparing them can't reveal it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// A table key's encoding sorts differently from its `Ord`. The message names the type and a
    /// fix.
    KeyOrder(String),
    /// A [transaction](super::Context::transaction) failed after changing state other than table
    /// rows, which can't be rolled back.
    NotUndone,
}

/// Runs `call` with the checks enabled, and returns its result and the first bug found.
pub fn audited<R>(call: impl FnOnce() -> R) -> (R, Option<Mistake>) {
    struct DisableOnDrop;
    impl Drop for DisableOnDrop {
        fn drop(&mut self) {
            IS_ENABLED.set(false);
        }
    }

    FIRST_MISTAKE.set(None);
    IS_ENABLED.set(true);
    let _guard = DisableOnDrop;
    (call(), FIRST_MISTAKE.take())
}

#[inline]
pub(crate) fn is_enabled() -> bool {
    IS_ENABLED.get()
}

pub(crate) fn report(mistake: Mistake) {
    FIRST_MISTAKE.with_borrow_mut(|found| _ = found.get_or_insert(mistake));
}
