//! Checks of a service that are too slow for a real node. The simulator turns them on while it
//! executes a call a second time.

use std::cell::{Cell, RefCell};

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(false) };
    static FOUND: RefCell<Option<Mistake>> = const { RefCell::new(None) };
}

/// A bug in a service that affects all replicas in the same way, so that comparing replicas cannot
/// reveal it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// A table was given a key whose encoded form sorts differently from its `Ord`. The text names
    /// the type and a remedy.
    KeyOrder(String),
    /// A [transaction](super::Context::transaction) has failed after changing state that cannot be
    /// rolled back. Only changes to the key-value pairs in tables are rolled back.
    NotUndone,
}

/// Runs `call`, a call of a service, with the slow checks turned on. Returns its result, and the
/// first mistake that the checks found.
pub fn audited<R>(call: impl FnOnce() -> R) -> (R, Option<Mistake>) {
    /// Guard that turns the slow checks of the service off when it is dropped, also after a panic
    /// of the service.
    struct On;
    impl Drop for On {
        fn drop(&mut self) {
            IS_ON.set(false);
        }
    }
    FOUND.set(None);
    IS_ON.set(true);
    let _on = On;
    (call(), FOUND.take())
}

#[inline]
pub(crate) fn is_on() -> bool {
    IS_ON.get()
}

pub(crate) fn report(mistake: Mistake) {
    FOUND.with_borrow_mut(|found| _ = found.get_or_insert(mistake));
}
