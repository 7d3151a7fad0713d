//! Coverage tracking for safety guards in the simulator.
//!
//! A *guard* is a check in the code that keeps something from being lost, duplicated, reordered or
//! leaked. A guard *decides* when it changes the outcome, typically by refusing or delaying an
//! action. If a guard never decides during a simulation, the simulation would also pass without the
//! guard, and so doesn't test it.
//!
//! Guards are marked with [`guard!`](crate::guard!). Requires the `mutations` feature.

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

/// An entry in the link-time list of guards.
#[doc(hidden)]
#[derive(Debug)]
pub struct Registration(pub &'static Guard);

inventory::collect!(Registration);

thread_local! {
    static DECIDED: RefCell<Vec<&'static Guard>> = const { RefCell::new(Vec::new()) };
}

/// Whether to print guards as they decide. Test threads are named after their tests, so this shows
/// which test reaches which guard.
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

    /// Returns the source location as `file:line`.
    pub fn location(&self) -> String {
        format!("{}:{}", self.file, self.line)
    }

    #[doc(hidden)]
    #[expect(clippy::print_stderr, reason = "only on request, in test builds")]
    pub fn record(&'static self) {
        DECIDED.with_borrow_mut(|decided| {
            if decided.iter().any(|guard| std::ptr::eq(*guard, self)) {
                return;
            }

            decided.push(self);
            if *IS_TRACED {
                // Use a single write so that other threads can't interleave their output.
                let line = format!(
                    "guard {} triggered in {}\n",
                    self.name,
                    std::thread::current().name().unwrap_or("a thread")
                );
                eprint!("{line}");
            }
        });
    }
}

/// Returns all guards linked into this binary, in no particular order.
pub fn all() -> impl Iterator<Item = &'static Guard> {
    inventory::iter::<Registration>
        .into_iter()
        .map(|registration| registration.0)
}

/// Returns the guards that have decided on this thread since the last call.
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
