//! Whether the service's state can be used, and which entry an operator skips: [`Health`]
//! (docs/internals/protocol/divergence.md#panics).

use super::Halt;
use crate::id::LogIndex;
use crate::log::settings::Skip;

/// Tracks panics of the service, failed restores, and the operator's decision to skip an entry.
#[derive(Debug, Default)]
pub(super) struct Health {
    condition: Condition,
    /// Index of the entry that an operator has most recently chosen to skip; 0 if there is none.
    skipped: LogIndex,
    /// Which parts of the log entry at index `skipped` an operator has excluded from execution:
    /// client operations, or the service's timer and session callbacks.
    parts: Skip,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Condition {
    /// The service's state is valid, and reflects the log up to the applied index.
    #[default]
    Sound,
    /// The service has panicked. All work is ignored until a reset or a snapshot replaces the
    /// state.
    Halted(Halt),
    /// A restore has failed after it began to replace the state. The node must stop.
    Broken,
}

impl Health {
    /// Whether the service has neither panicked nor failed to restore a snapshot.
    pub(super) fn is_sound(&self) -> bool {
        self.condition == Condition::Sound
    }

    /// Whether restoring a snapshot has failed midway, which leaves the service's state
    /// unspecified.
    pub(super) fn is_broken(&self) -> bool {
        self.condition == Condition::Broken
    }

    /// Returns the position in the log at which the service has panicked. `None` if it has not
    /// panicked, or its state has been replaced since.
    pub(super) fn halt(&self) -> Option<Halt> {
        if let Condition::Halted(halt) = self.condition {
            Some(halt)
        } else {
            None
        }
    }

    /// Records a panic of the service.
    pub(super) fn panicked(&mut self, halt: Halt) {
        self.condition = Condition::Halted(halt);
    }

    /// Records the result of a restore that has begun to replace the service's state.
    pub(super) fn restored(&mut self, has_succeeded: bool) {
        self.condition = if has_succeeded {
            Condition::Sound
        } else {
            Condition::Broken
        };
    }

    /// Records that `parts` of the log entry at `index` must not be executed. A part is one
    /// operation, or the entry's timer and session callbacks.
    pub(super) fn skip(&mut self, index: LogIndex, parts: Skip) {
        (self.skipped, self.parts) = (index, parts);
    }

    /// Returns whether an operator has told the replicas to skip all or part of the entry at
    /// `index`, to get past a panic of the service.
    pub(super) fn skips(&self, index: LogIndex) -> bool {
        self.skipped == index
    }

    /// Whether an operator has chosen to skip the service's timer and session callbacks that would
    /// run with the log entry at `index`.
    pub(super) fn skips_callbacks(&self, index: LogIndex) -> bool {
        self.skips(index) && self.parts.covers(Skip::CALLBACKS)
    }

    /// Whether the operation at `position` of the entry at `index` is skipped.
    pub(super) fn skips_operation(&self, index: LogIndex, position: u8) -> bool {
        self.skips(index) && self.parts.covers(Skip::operation(position))
    }

    /// Checks the invariant that a panic of the service, if any, occurred at the log entry directly
    /// after the last applied index `applied`. The error names the violated invariant.
    pub(super) fn check(&self, applied: LogIndex) -> Result<(), String> {
        let is_next = self.halt().is_none_or(|halt| halt.index == applied + 1);
        invariant!(
            is_next,
            "a service halts at the entry after the applied one"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_ends_a_halt_and_keeps_the_decision_to_skip() {
        let mut health = Health::default();
        let halt = Halt {
            index: 5,
            position: 0,
            is_in_timer: true,
        };
        health.panicked(halt);
        assert!(health.halt() == Some(halt) && !health.is_sound() && !health.is_broken());
        assert!(health.check(4).is_ok() && health.check(5).is_err());
        health.skip(5, Skip::CALLBACKS);
        health.restored(true);
        assert!(health.is_sound() && health.skips_callbacks(5) && !health.skips_operation(5, 0));
        health.skip(6, Skip::FIRST);
        assert!(health.skips_operation(6, 0) && !health.skips_callbacks(5));
        health.skip(7, Skip::operation(2));
        assert!(
            health.skips_operation(7, 2)
                && !health.skips_operation(7, 0)
                && !health.skips_callbacks(7)
        );
        health.restored(false);
        assert!(health.is_broken() && health.halt().is_none());
    }
}
