//! The switch for the assertions of the cores, which the macro `verify!` states.
//!
//! One program contains both the node and the simulator, so the switch works at run time. The
//! assertions are on in unoptimised builds, and in each thread that has created a simulated world.
//! Elsewhere an assertion costs one load and one branch, and its condition is not evaluated.
//!
//! An assertion states a precondition or an invariant of the core's own decisions. No datagram may
//! make one fail. A condition that also has to hold in production, because the node would otherwise
//! store or answer something wrong, is an `assert!`.

use std::cell::Cell;

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(cfg!(debug_assertions)) };
}

/// Enables the `verify!` assertions for the calling thread.
pub fn switch_on() {
    IS_ON.set(true);
}

/// Returns whether this thread evaluates the assertions of the macro `verify!`, which can be
/// switched at run time.
#[inline]
pub fn is_on() -> bool {
    // A deliberate mistake proves that a checker can fail, so no assertion may find it first.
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
