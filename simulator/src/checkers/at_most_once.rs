//! Each (client, seq) takes effect at most once, and has the same effect on every replica.
//!
//! See docs/internals/protocol/invariants.md#at-most-once.

use std::collections::BTreeMap;

use hovercraft_core::NodeId;
use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::Entry;

use super::bundled::{OperationIndex, SessionSeq};
use super::recent::{HISTORY_MAX, Recent, trim_history};
use super::violation::{Result, Violation};

/// Tracks the effect of each operation, and where each write took effect.
#[derive(Debug, Default)]
pub struct AtMostOnce {
    effects: BTreeMap<OperationIndex, Effect>,
    written: Recent<SessionSeq, OperationIndex, HISTORY_MAX>,
}

impl AtMostOnce {
    /// Checks an executed operation's effect.
    pub fn check_applied(
        &mut self,
        node: NodeId,
        operation_id @ (index, _): OperationIndex,
        entry: &Entry,
        effect: Effect,
    ) -> Result {
        if effect == Effect::Wrote
            && let Some(session) = entry.request.session
        {
            let client = session.client;
            let seq = session.seq;
            let first = *self
                .written
                .get_or_insert_with(session.into(), || operation_id);
            if first != operation_id {
                return Err(Violation::ExecutedTwice {
                    node,
                    client,
                    seq,
                    first: first.0,
                    second: index,
                });
            }
        }

        // Replicas may differ only in which of them executes a read.
        let found = if effect == Effect::Queried {
            Effect::ReadElsewhere
        } else {
            effect
        };
        let known = *self.effects.entry(operation_id).or_insert(found);
        trim_history(&mut self.effects);
        if known == found {
            Ok(())
        } else {
            Err(Violation::EffectsDiffer {
                node,
                index,
                found,
                known,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2, write};
    use super::*;

    #[test]
    fn one_effect_on_every_node_is_accepted() {
        let mut checker = AtMostOnce::default();
        for node in [N1, N2] {
            assert_eq!(
                checker.check_applied(node, (1, 0), &write(1), Effect::Wrote),
                Ok(())
            );
            assert_eq!(
                checker.check_applied(node, (2, 0), &write(1), Effect::Duplicate),
                Ok(())
            );
            assert_eq!(
                checker.check_applied(node, (3, 0), &write(2), Effect::Wrote),
                Ok(())
            );
        }
        assert_eq!(
            checker.check_applied(N1, (4, 0), &write(3), Effect::Queried),
            Ok(())
        );
        assert_eq!(
            checker.check_applied(N2, (4, 0), &write(3), Effect::ReadElsewhere),
            Ok(())
        );
    }

    #[test]
    fn a_second_effect_is_found_on_the_same_node_and_on_another() {
        for node in [N1, N2] {
            let mut checker = AtMostOnce::default();
            assert_eq!(
                checker.check_applied(N1, (1, 0), &write(1), Effect::Wrote),
                Ok(())
            );
            let twice = Violation::ExecutedTwice {
                node,
                client: 5,
                seq: 1,
                first: 1,
                second: 2,
            };
            assert_eq!(
                checker.check_applied(node, (2, 0), &write(1), Effect::Wrote),
                Err(twice)
            );
        }
    }

    #[test]
    fn a_different_effect_on_another_node_is_found() {
        let mut checker = AtMostOnce::default();
        assert_eq!(
            checker.check_applied(N1, (1, 0), &write(1), Effect::Wrote),
            Ok(())
        );
        let found = Effect::Expired;
        let known = Effect::Wrote;
        let differ = Violation::EffectsDiffer {
            node: N2,
            index: 1,
            found,
            known,
        };
        assert_eq!(
            checker.check_applied(N2, (1, 0), &write(1), Effect::Expired),
            Err(differ)
        );
    }
}
