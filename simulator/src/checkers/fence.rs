//! Checks that an operation never takes effect after its client has abandoned it.
//!
//! A delayed copy of an abandoned operation could undo the client's later writes. To prevent this,
//! each entry in a session carries the lowest sequence number that the client is still waiting for.
//! From then on, nodes must ignore operations with a lower number. See
//! docs/internals/protocol/sessions.md.

use std::collections::BTreeMap;

use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::Entry;

use super::bundled::OperationIndex;
use super::violation::{Result, Violation};

/// The lowest seq that each session may still be waiting for.
#[derive(Debug, Default)]
pub struct Fence {
    last_checked: OperationIndex,
    first_unacked: BTreeMap<u64, u64>,
}

impl Fence {
    /// Checks an operation's first execution; [`super::at_most_once`] covers the other replicas.
    pub fn check_applied(
        &mut self,
        operation_id @ (index, _): OperationIndex,
        entry: &Entry,
        effect: Effect,
    ) -> Result {
        if operation_id <= self.last_checked {
            return Ok(());
        }
        self.last_checked = operation_id;

        let Some(session) = entry.request.session else {
            return Ok(());
        };
        let took_effect = matches!(
            effect,
            Effect::Wrote | Effect::Queried | Effect::ReadElsewhere | Effect::Refused
        );
        if !took_effect {
            return Ok(());
        }

        let first_unacked = self.first_unacked.entry(session.client).or_default();
        *first_unacked = session.first_unacked.max(*first_unacked);
        if session.seq < *first_unacked {
            return Err(Violation::AbandonedOperationExecuted {
                client: session.client,
                seq: session.seq,
                first_unacked: *first_unacked,
                index,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use r2p2::wire::Session;

    use super::super::samples::write;
    use super::*;

    fn saying(first_unacked: u64, seq: u64) -> Entry {
        let mut entry = write(seq);
        entry.request.session = Some(Session {
            client: 5,
            seq,
            first_unacked,
        });
        entry
    }

    #[test]
    fn effects_at_the_fence_and_rejected_copies_below_it_are_accepted() {
        let mut checker = Fence::default();
        assert_eq!(
            checker.check_applied((1, 0), &saying(1, 2), Effect::Wrote),
            Ok(())
        );
        assert_eq!(
            checker.check_applied((2, 0), &saying(0, 1), Effect::Wrote),
            Ok(())
        );
        assert_eq!(
            checker.check_applied((3, 0), &saying(2, 3), Effect::Wrote),
            Ok(())
        );
        assert_eq!(
            checker.check_applied((4, 0), &saying(0, 1), Effect::BelowWindow),
            Ok(())
        );
        assert_eq!(
            checker.check_applied((1, 0), &saying(1, 1), Effect::Wrote),
            Ok(()),
            "a slower node"
        );
    }

    #[test]
    fn an_effect_below_the_fence_is_found() {
        let mut checker = Fence::default();
        assert_eq!(
            checker.check_applied((1, 0), &saying(2, 3), Effect::Wrote),
            Ok(())
        );
        let fenced = Violation::AbandonedOperationExecuted {
            client: 5,
            seq: 1,
            first_unacked: 2,
            index: 2,
        };
        assert_eq!(
            checker.check_applied((2, 0), &saying(0, 1), Effect::Wrote),
            Err(fenced)
        );
    }
}
