//! Runs each core's own `check` method, which verifies its internal invariants.

use hovercraft_core::NodeId;
use hovercraft_core::applier::Applier;

use super::violation::{Result, Violation};
use crate::flight::Party;

/// Steps (or entries, for an applier) between checks. Each one reads the whole state, so checking
/// at every step would be too slow.
pub const CHECK_INTERVAL: u64 = 32;

/// Checks the internal invariants of a node's applier.
pub fn check_applier(node: NodeId, applier: &Applier) -> Result {
    let explain = |invariant| {
        format!(
            "{invariant} (violated in the applier after entry {})",
            applier.applied()
        )
    };
    run_check(Party::Node(node.0), || applier.check().map_err(explain))
}

/// Periodically checks the invariants of a node, client or network role.
#[derive(Debug)]
pub struct SelfCheck {
    party: Party,
    steps: u64,
}

impl SelfCheck {
    /// Creates a checker for a new core of `party`.
    pub fn new(party: Party) -> Self {
        Self { party, steps: 0 }
    }

    /// Counts a step, calling `check` once per [`CHECK_INTERVAL`] steps.
    pub fn run(&mut self, check: impl FnOnce() -> std::result::Result<(), String>) -> Result {
        self.steps = (self.steps + 1) % CHECK_INTERVAL;
        if self.steps != 0 {
            return Ok(());
        }
        run_check(self.party, check)
    }
}

/// Runs `check`, attributing any failure to `party`.
pub fn run_check(party: Party, check: impl FnOnce() -> std::result::Result<(), String>) -> Result {
    // A mutant must be caught by its effects, not by the core noticing it.
    #[cfg(feature = "mutations")]
    if hovercraft_core::mutation::active().is_some() {
        return Ok(());
    }
    check().map_err(|what| Violation::InconsistentState { party, what })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_state_is_found_within_the_interval() {
        let mut checker = SelfCheck::new(Party::Client(0));
        assert!((0..2 * CHECK_INTERVAL).all(|_| checker.run(|| Ok(())).is_ok()));
        let found: Vec<Violation> = (0..CHECK_INTERVAL)
            .filter_map(|_| checker.run(|| Err("a leak".into())).err())
            .collect();
        assert_eq!(
            found,
            [Violation::InconsistentState {
                party: Party::Client(0),
                what: "a leak".into()
            }]
        );
    }
}
