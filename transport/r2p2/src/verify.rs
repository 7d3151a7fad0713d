//! Runtime switch for the `verify!` assertions.
//!
//! The simulator needs these assertions and a production node doesn't, but one binary contains
//! both, so the switch can't be set at compile time. The assertions are on in debug builds and on
//! threads that have created a simulated world. Elsewhere they cost a load and a branch.
//!
//! Use `verify!` for a core's own preconditions and invariants. It must be impossible for an
//! incoming datagram to violate them. Use `assert!` where carrying on in production would store or
//! return wrong data.

use std::cell::Cell;

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(cfg!(debug_assertions)) };
}

/// Enables the `verify!` assertions for the calling thread.
pub fn switch_on() {
    IS_ON.set(true);
}

/// Returns whether `verify!` is enabled on this thread.
#[inline]
pub fn is_on() -> bool {
    // Mutants exist to test the checkers, so assertions must not catch them first.
    #[cfg(feature = "mutations")]
    if crate::mutation::is_any_active() {
        return false;
    }
    IS_ON.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_evaluated_only_while_the_switch_is_on() {
        let mut evaluated = 0;
        let mut holds = || {
            evaluated += 1;
            true
        };
        IS_ON.set(false);
        crate::verify!(holds(), "off");
        switch_on();
        crate::verify!(holds(), "on");
        assert_eq!(evaluated, 1);
    }

    #[test]
    #[should_panic(expected = "entry 7 is stored")]
    fn a_false_condition_panics_with_the_message() {
        switch_on();
        let stored = Vec::<u64>::new();
        crate::verify!(stored.contains(&7), "entry {} is stored", 7);
    }
}
