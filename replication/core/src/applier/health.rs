use super::Halt;
use crate::id::LogIndex;
use crate::log::settings::Skip;

#[derive(Debug, Default)]
pub(super) struct Health {
    condition: Condition,
    /// The entry that an operator last chose to skip, or 0.
    skipped: LogIndex,
    parts: Skip,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Condition {
    #[default]
    Healthy,
    Halted(Halt),
    Broken,
}

impl Health {
    pub(super) fn is_healthy(&self) -> bool {
        self.condition == Condition::Healthy
    }

    pub(super) fn is_broken(&self) -> bool {
        self.condition == Condition::Broken
    }

    pub(super) fn halt(&self) -> Option<Halt> {
        match self.condition {
            Condition::Halted(halt) => Some(halt),
            _ => None,
        }
    }

    pub(super) fn panicked(&mut self, halt: Halt) {
        self.condition = Condition::Halted(halt);
    }

    /// Records the outcome of a restore that got as far as modifying the state.
    pub(super) fn restored(&mut self, succeeded: bool) {
        self.condition = if succeeded {
            Condition::Healthy
        } else {
            Condition::Broken
        };
    }

    pub(super) fn skip(&mut self, index: LogIndex, parts: Skip) {
        self.skipped = index;
        self.parts = parts;
    }

    pub(super) fn skips(&self, index: LogIndex) -> bool {
        self.skipped == index
    }

    pub(super) fn skips_callbacks(&self, index: LogIndex) -> bool {
        self.skips(index) && self.parts.covers(Skip::CALLBACKS)
    }

    pub(super) fn skips_operation(&self, index: LogIndex, position: u8) -> bool {
        self.skips(index) && self.parts.covers(Skip::operation(position))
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

    #[test]
    fn a_restore_ends_a_halt_and_keeps_the_decision_to_skip() {
        let mut health = Health::default();
        let halt = Halt {
            index: 5,
            position: 0,
            is_in_timer: true,
        };

        health.panicked(halt);
        assert!(health.halt() == Some(halt) && !health.is_healthy() && !health.is_broken());
        assert!(health.check(4).is_ok() && health.check(5).is_err());

        health.skip(5, Skip::CALLBACKS);
        health.restored(true);
        assert!(health.is_healthy() && health.skips_callbacks(5) && !health.skips_operation(5, 0));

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
