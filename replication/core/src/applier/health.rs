use super::Halt;
use crate::id::LogIndex;
use crate::log::settings::Skip;

#[derive(Debug, Default)]
pub(super) struct Health {
    condition: Condition,
    /// The entry that an operator last chose to skip, or 0.
    skipped_index: LogIndex,
    skipped_parts: Skip,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Condition {
    #[default]
    Healthy,
    Halted(Halt),
    RestoreFailed,
}

impl Health {
    pub(super) fn is_healthy(&self) -> bool {
        self.condition == Condition::Healthy
    }

    pub(super) fn is_broken(&self) -> bool {
        self.condition == Condition::RestoreFailed
    }

    pub(super) fn halt(&self) -> Option<Halt> {
        match self.condition {
            Condition::Halted(halt) => Some(halt),
            _ => None,
        }
    }

    pub(super) fn record_panic(&mut self, halt: Halt) {
        self.condition = Condition::Halted(halt);
    }

    /// Records the outcome of a restore that got as far as modifying the state.
    pub(super) fn record_restore(&mut self, succeeded: bool) {
        self.condition = if succeeded {
            Condition::Healthy
        } else {
            Condition::RestoreFailed
        };
    }

    pub(super) fn skip(&mut self, index: LogIndex, parts: Skip) {
        self.skipped_index = index;
        self.skipped_parts = parts;
    }

    pub(super) fn is_skipped(&self, index: LogIndex) -> bool {
        self.skipped_index == index
    }

    pub(super) fn skip_at(&self, index: LogIndex) -> Skip {
        if self.is_skipped(index) {
            self.skipped_parts
        } else {
            Skip::default()
        }
    }

    pub(super) fn should_skip_callbacks(&self, index: LogIndex) -> bool {
        self.is_skipped(index) && self.skipped_parts.contains(Skip::CALLBACKS)
    }

    pub(super) fn should_skip_operation(&self, index: LogIndex, position: u8) -> bool {
        self.is_skipped(index) && self.skipped_parts.contains(Skip::operation(position))
    }

    pub(super) fn check(&self, applied: LogIndex) -> Result<(), String> {
        let is_at_next_entry = self.halt().is_none_or(|halt| halt.index == applied + 1);
        invariant!(
            is_at_next_entry,
            "a service halts at the entry after the applied one"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::applier::Cause;

    #[test]
    fn a_restore_ends_a_halt_and_keeps_the_decision_to_skip() {
        let mut health = Health::default();
        let halt = Halt {
            index: 5,
            position: 0,
            cause: Cause::SessionEnd,
        };

        health.record_panic(halt);
        assert!(health.halt() == Some(halt) && !health.is_healthy() && !health.is_broken());
        assert!(health.check(4).is_ok() && health.check(5).is_err());

        health.skip(5, Skip::CALLBACKS);
        health.record_restore(true);
        assert!(
            health.is_healthy()
                && health.should_skip_callbacks(5)
                && !health.should_skip_operation(5, 0)
        );

        health.skip(6, Skip::FIRST);
        assert!(health.should_skip_operation(6, 0) && !health.should_skip_callbacks(5));

        health.skip(7, Skip::operation(2));
        assert!(
            health.should_skip_operation(7, 2)
                && !health.should_skip_operation(7, 0)
                && !health.should_skip_callbacks(7)
        );

        health.record_restore(false);
        assert!(health.is_broken() && health.halt().is_none());
    }
}
