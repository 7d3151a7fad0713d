//! The invariants that a core states about its own data, in its method `check`.

use hovercraft_core::NodeId;
use hovercraft_core::applier::Applier;

use super::violation::{Result, Violation};
use crate::flight::Party;

/// Interval between two self-checks: in steps for a node or client, in entries for an applier. A
/// check reads all of the core's state, so running it at every step would slow the simulation down.
pub const EVERY: u64 = 32;

/// Runs the applier's check of its own invariants, for the applier of `node`.
///
/// # Errors
/// An invariant of the applier does not hold.
pub fn applier(node: NodeId, applier: &Applier) -> Result {
    let explain = |invariant| {
        format!(
            "{invariant}: not so in the applier after entry {}",
            applier.applied()
        )
    };
    judge(Party::Node(node.0), || applier.check().map_err(explain))
}

/// Counts the steps of one node, client or network role, and runs its invariant check at regular
/// intervals.
#[derive(Debug)]
pub struct SelfCheck {
    party: Party,
    steps: u64,
}

impl SelfCheck {
    /// Creates the checker for a new core of `party`.
    pub fn new(party: Party) -> Self {
        Self { party, steps: 0 }
    }

    /// Counts a step of the core, and calls `check` if that is due.
    ///
    /// # Errors
    /// `check` has found an invariant that does not hold.
    pub fn run(&mut self, check: impl FnOnce() -> std::result::Result<(), String>) -> Result {
        self.steps = (self.steps + 1) % EVERY;
        if self.steps != 0 {
            return Ok(());
        }
        judge(self.party, check)
    }
}

/// Runs `check`, the invariant check of a core of `party`, and turns a failure into a violation.
///
/// # Errors
/// `check` has found an invariant that does not hold.
pub fn judge(party: Party, check: impl FnOnce() -> std::result::Result<(), String>) -> Result {
    // A deliberate mistake must be found by its effect, not by a core that notices it.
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
        assert!((0..2 * EVERY).all(|_| checker.run(|| Ok(())).is_ok()));
        let found: Vec<Violation> = (0..EVERY)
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
