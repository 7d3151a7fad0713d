//! An operation that its client has abandoned takes no effect
//! (docs/internals/protocol/sessions.md). Each entry of a session names the lowest seq that the
//! client still waits for. A late copy of an operation below it must not undo later operations.

use std::collections::BTreeMap;

use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::Entry;

use super::bundled::Place;
use super::violation::{Result, Violation};

/// Lowest seq that the client of each session may still wait for, after the last entry that any
/// node has executed.
#[derive(Debug, Default)]
pub struct Fence {
    executed: Place,
    first_unacked: BTreeMap<u64, u64>,
}

impl Fence {
    /// Checks the effect of an entry that a node has executed. Only the first execution at each
    /// place counts; [`super::at_most_once`] checks that other nodes reach the same effect.
    ///
    /// # Errors
    /// The operation took effect although its client had abandoned it.
    pub fn applied(&mut self, place @ (index, _): Place, entry: &Entry, effect: Effect) -> Result {
        if place <= self.executed {
            return Ok(());
        }
        self.executed = place;
        let Some(session) = entry.request.session else {
            return Ok(());
        };
        if !matches!(
            effect,
            Effect::Wrote | Effect::Queried | Effect::ReadElsewhere | Effect::Refused
        ) {
            return Ok(());
        }
        let client = session.client;
        let seq = session.seq;
        let first_unacked = self.first_unacked.entry(client).or_default();
        *first_unacked = session.first_unacked.max(*first_unacked);
        let first_unacked = *first_unacked;
        if seq < first_unacked {
            Err(Violation::AbandonedOperationExecuted {
                client,
                seq,
                first_unacked,
                index,
            })
        } else {
            Ok(())
        }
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
            checker.applied((1, 0), &saying(1, 2), Effect::Wrote),
            Ok(())
        );
        assert_eq!(
            checker.applied((2, 0), &saying(0, 1), Effect::Wrote),
            Ok(())
        );
        assert_eq!(
            checker.applied((3, 0), &saying(2, 3), Effect::Wrote),
            Ok(())
        );
        assert_eq!(
            checker.applied((4, 0), &saying(0, 1), Effect::BelowWindow),
            Ok(())
        );
        assert_eq!(
            checker.applied((1, 0), &saying(1, 1), Effect::Wrote),
            Ok(()),
            "a slower node"
        );
    }

    #[test]
    fn an_effect_below_the_fence_is_found() {
        let mut checker = Fence::default();
        assert_eq!(
            checker.applied((1, 0), &saying(2, 3), Effect::Wrote),
            Ok(())
        );
        let fenced = Violation::AbandonedOperationExecuted {
            client: 5,
            seq: 1,
            first_unacked: 2,
            index: 2,
        };
        assert_eq!(
            checker.applied((2, 0), &saying(0, 1), Effect::Wrote),
            Err(fenced)
        );
    }
}
