//! Service checks that are too slow for production. The simulator enables them when it re-executes
//! a call.

use std::cell::{Cell, RefCell};

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(false) };
    static FOUND: RefCell<Option<Mistake>> = const { RefCell::new(None) };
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
    /// Disables the checks on drop, even if the service panics.
    struct DisableOnDrop;
    impl Drop for DisableOnDrop {
        fn drop(&mut self) {
            IS_ON.set(false);
        }
    }

    FOUND.set(None);
    IS_ON.set(true);
    let _guard = DisableOnDrop;
    (call(), FOUND.take())
}

#[inline]
pub(crate) fn is_on() -> bool {
    IS_ON.get()
}

pub(crate) fn report(mistake: Mistake) {
    FOUND.with_borrow_mut(|found| _ = found.get_or_insert(mistake));
}
