use super::Halt;
use crate::id::LogIndex;
use crate::log::settings::Skip;

#[derive(Debug, Default)]
pub(super) struct Health {
    condition: Condition,
    /// The entry that the cluster last chose to skip, or 0.
    skipped_index: LogIndex,
    skipped_parts: Skip,
    given_up: Vec<LogIndex>,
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

    pub(super) fn resume(&mut self) {
        self.condition = Condition::Healthy;
    }

    /// Makes the entry at `index` wait for all earlier ones, as a skipped one does.
    pub(super) fn give_up_in(&mut self, index: LogIndex) {
        self.given_up.push(index);
    }

    /// Whether some call of the entry at `index` must not run, so that none may start early.
    pub(super) fn has_omissions(&self, index: LogIndex) -> bool {
        self.is_skipped(index) || self.given_up.contains(&index)
    }

    #[inline]
    pub(super) fn has_given_up(&self) -> bool {
        !self.given_up.is_empty()
    }

    /// Forgets all but the calls that were given up.
    pub(super) fn reset(&mut self) {
        *self = Self {
            given_up: std::mem::take(&mut self.given_up),
            ..Self::default()
        };
    }

    pub(super) fn skip(&mut self, index: LogIndex, parts: Skip) {
        self.skipped_index = index;
        self.skipped_parts = parts;
    }

    fn is_skipped(&self, index: LogIndex) -> bool {
        self.skipped_index == index
    }

    pub(super) fn skip_at(&self, index: LogIndex) -> Skip {
        if self.is_skipped(index) {
            self.skipped_parts
        } else {
            Skip::default()
        }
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
            failure: None,
        };

        health.record_panic(halt);
        assert!(health.halt() == Some(halt) && !health.is_healthy() && !health.is_broken());
        assert!(health.check(4).is_ok() && health.check(5).is_err());

        health.skip(5, Skip::CALLBACKS);
        health.record_restore(true);
        assert!(
            health.is_healthy()
                && health.skip_at(5).contains(Skip::CALLBACKS)
                && !health.should_skip_operation(5, 0)
        );

        health.skip(6, Skip::FIRST);
        assert!(health.should_skip_operation(6, 0) && !health.skip_at(5).contains(Skip::CALLBACKS));

        health.skip(7, Skip::operation(2));
        assert!(
            health.should_skip_operation(7, 2)
                && !health.should_skip_operation(7, 0)
                && !health.skip_at(7).contains(Skip::CALLBACKS)
        );

        health.record_restore(false);
        assert!(health.is_broken() && health.halt().is_none());
    }
}
