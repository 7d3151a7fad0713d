//! Checks that are too slow for a node, and that the simulator turns on while it repeats a call.

use std::cell::{Cell, RefCell};

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(false) };
    static FOUND: RefCell<Option<Mistake>> = const { RefCell::new(None) };
}

/// A mistake of a service that replicas make alike, so that no comparison shows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// A table has got a key whose stored form sorts otherwise than its `Ord`. The text names the type,
    /// and a remedy.
    KeyOrder(String),
    /// A [transaction](super::Context::transaction) has failed after it had changed more than the pairs of
    /// tables.
    NotUndone,
}

/// Makes a call of a service, and returns its first mistake.
pub fn audited<R>(call: impl FnOnce() -> R) -> (R, Option<Mistake>) {
    /// Ends the checks, also after a panic of the service.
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
