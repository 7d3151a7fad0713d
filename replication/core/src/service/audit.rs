//! Service checks that are too slow for production. The harness enables them for every call, and
//! the simulator when it re-executes one.

use std::cell::{Cell, RefCell};

thread_local! {
    static IS_ENABLED: Cell<bool> = const { Cell::new(false) };
    static FIRST_MISTAKE: RefCell<Option<Mistake>> = const { RefCell::new(None) };
}

/// A service bug that affects all replicas alike, so comparing them can't reveal it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// A table key's encoding sorts differently from its `Ord`, or a row can't be decoded. The
    /// message names the type and a fix.
    Table(String),
    /// A failed call or [transaction](super::Context::transaction) has changed a field that could
    /// not be rolled back.
    NotUndone,
}

/// Reports [`Mistake::NotUndone`] in `method`, or in a timer or session callback if that is `None`.
///
/// A method that returns a `Result` runs in a transaction without its author asking for one, so
/// the message doesn't use that word for it.
pub fn describe_not_undone(method: Option<&str>) -> String {
    let culprit = match method {
        Some(name) => format!("`{name}`"),
        None => "a transaction in a callback".to_owned(),
    };
    format!("{culprit} returned `Err` after changing a field that is not rolled back")
}

/// How to fix [`Mistake::NotUndone`].
pub const NOT_UNDONE_ADVICE: &str = "Pass `self` to `transaction`, and call it in a method of the \
    `#[service]` block or as the last change of a call. A type must not change itself through \
    `&self`. Otherwise keep the data in a table.";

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

/// Forgets `mistake`, because the call that made it is about to be undone.
pub(crate) fn retract(mistake: &Mistake) {
    FIRST_MISTAKE.with_borrow_mut(|found| _ = found.take_if(|found| found == mistake));
}
