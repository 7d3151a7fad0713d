//! Records which safety guards have decided, so that the simulator can measure its own reach.
//!
//! A *guard* is a condition whose removal could lose, duplicate, reorder or leak something. It
//! *decides* when it changes the outcome, typically by refusing or delaying an action. A simulation
//! in which a guard never decides would also pass without it, so it says nothing about that guard.
//!
//! The [`guard!`](crate::guard!) macro marks guards, like FoundationDB's `CODE_PROBE`. This module
//! only exists with the `mutations` feature; in other builds a mark is just its condition.

use std::cell::RefCell;
use std::sync::LazyLock;

#[doc(hidden)]
pub use inventory;

/// A marked guard.
#[derive(Debug)]
pub struct Guard {
    name: &'static str,
    file: &'static str,
    line: u32,
}

/// An entry in the list of all guards, which the linker assembles.
#[doc(hidden)]
#[derive(Debug)]
pub struct Registration(pub &'static Guard);

inventory::collect!(Registration);

thread_local! {
    static DECIDED: RefCell<Vec<&'static Guard>> = const { RefCell::new(Vec::new()) };
}

/// With this environment variable, each thread prints the guards that decide in it. Tests run in
/// threads that are named after them, so this shows which test reaches which guard.
#[expect(
    clippy::disallowed_methods,
    reason = "only test builds have this module, and no decision depends on it"
)]
static IS_TRACED: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("HOVERCRAFT_TRACE_GUARDS").is_some());

impl Guard {
    #[doc(hidden)]
    pub const fn new(name: &'static str, file: &'static str, line: u32) -> Self {
        Self { name, file, line }
    }

    /// Returns the name, which says what the guard prevents.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the source location of the mark, as `file:line`.
    pub fn location(&self) -> String {
        format!("{}:{}", self.file, self.line)
    }

    #[doc(hidden)]
    #[expect(clippy::print_stderr, reason = "only on request, in test builds")]
    pub fn record(&'static self) {
        DECIDED.with_borrow_mut(|decided| {
            if decided.iter().any(|known| std::ptr::eq(*known, self)) {
                return;
            }
            decided.push(self);
            if *IS_TRACED {
                // A single write, which the output of other threads cannot split.
                let line = format!(
                    "guard {} decides in {}\n",
                    self.name,
                    std::thread::current().name().unwrap_or("a thread")
                );
                eprint!("{line}");
            }
        });
    }
}

/// Returns every guard that is linked into this binary, in no particular order.
pub fn all() -> impl Iterator<Item = &'static Guard> {
    inventory::iter::<Registration>
        .into_iter()
        .map(|registration| registration.0)
}

/// Returns the guards that have decided in this thread since the previous call.
pub fn take_decided() -> Vec<&'static Guard> {
    DECIDED.take()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(value: u8) -> bool {
        !guard!("example-too-large", value > 9)
    }

    #[test]
    fn a_guard_is_listed_always_and_recorded_only_when_it_decides() {
        assert!(all().any(|guard| guard.name() == "example-too-large"));

        assert!(admits(3));
        assert!(take_decided().is_empty());

        assert!(!admits(10) && !admits(11));
        assert_eq!(
            take_decided()
                .iter()
                .map(|guard| guard.name())
                .collect::<Vec<_>>(),
            ["example-too-large"]
        );
        assert!(take_decided().is_empty());
    }
}
