//! The service classifies reads by their body. A read changes nothing and runs only on its replier.
//!
//! See docs/internals/protocol/invariants.md#the-service-classifies-requests.

use std::collections::BTreeMap;

use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::{Class, LogIndex, NodeId};

use super::violation::{Result, Violation};

/// The service's state hash on each node.
#[derive(Debug, Default)]
pub struct ReadOnly {
    hashes: BTreeMap<NodeId, u64>,
}

/// Checks an entry's read-only flag against the `class` that the service assigns to its body.
pub fn check_flag(node: NodeId, index: LogIndex, entry: &Entry, class: Class) -> Result {
    let is_read = entry.kind == EntryKind::Request && class == Class::Read;
    if entry.read_only == is_read {
        Ok(())
    } else {
        Err(Violation::ReadOnlyFlagWrong { node, index, class })
    }
}

impl ReadOnly {
    /// Forgets a node's hash after something other than a write may have changed its state.
    pub fn forget_hash(&mut self, node: NodeId) {
        self.hashes.remove(&node);
    }

    /// Checks an operation's effect. `hash` is the resulting state hash, if the service provides
    /// one.
    pub fn check_applied(
        &mut self,
        node: NodeId,
        index: LogIndex,
        entry: &Entry,
        effect: Effect,
        hash: Option<u64>,
    ) -> Result {
        let replier = entry.replier;
        // The replier isn't required to run the read, because it skips old reads after a restart.
        if effect == Effect::Queried && replier != node {
            return Err(Violation::ReadOnWrongNode {
                node,
                index,
                replier,
            });
        }

        let Some(hash) = hash else { return Ok(()) };
        let before = self.hashes.insert(node, hash).unwrap_or(hash);
        if effect == Effect::Wrote || before == hash {
            return Ok(());
        }

        Err(Violation::ReadChangesState {
            node,
            index,
            effect,
            before,
            after: hash,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2, write};
    use super::*;

    fn read() -> Entry {
        Entry {
            read_only: true,
            ..write(1)
        }
    }

    #[test]
    fn entries_marked_as_the_service_classifies_them_are_accepted() {
        assert_eq!(check_flag(N1, 1, &read(), Class::Read), Ok(()));
        assert_eq!(check_flag(N1, 1, &write(1), Class::Write), Ok(()));
        let open = Entry {
            kind: EntryKind::SessionOpen,
            ..write(1)
        };
        assert_eq!(
            check_flag(N1, 1, &open, Class::Read),
            Ok(()),
            "opening a session is never a read, whatever its body is"
        );
        assert_eq!(check_flag(N1, 1, &Entry::term_start(), Class::Read), Ok(()));
    }

    #[test]
    fn a_read_marked_as_a_write_and_the_reverse_are_found() {
        let mismarked = |class| {
            Err(Violation::ReadOnlyFlagWrong {
                node: N1,
                index: 7,
                class,
            })
        };
        assert_eq!(
            check_flag(N1, 7, &write(1), Class::Read),
            mismarked(Class::Read)
        );
        assert_eq!(
            check_flag(N1, 7, &read(), Class::Write),
            mismarked(Class::Write)
        );
        let open = Entry {
            kind: EntryKind::SessionOpen,
            ..read()
        };
        assert_eq!(
            check_flag(N1, 7, &open, Class::Read),
            mismarked(Class::Read)
        );
    }

    #[test]
    fn writes_may_change_the_state_and_reads_run_on_their_replier() {
        let mut checker = ReadOnly::default();
        for (node, effect) in [(N1, Effect::Queried), (N2, Effect::ReadElsewhere)] {
            assert_eq!(
                checker.check_applied(node, 1, &write(1), Effect::Wrote, Some(10)),
                Ok(())
            );
            assert_eq!(
                checker.check_applied(node, 2, &read(), effect, Some(10)),
                Ok(())
            );
            assert_eq!(
                checker.check_applied(node, 3, &write(1), Effect::Duplicate, Some(10)),
                Ok(())
            );
            assert_eq!(
                checker.check_applied(node, 4, &write(2), Effect::Wrote, Some(20)),
                Ok(())
            );
            assert_eq!(
                checker.check_applied(node, 5, &read(), effect, None),
                Ok(()),
                "a service without a hash"
            );
        }
        checker.forget_hash(N1);
        assert_eq!(
            checker.check_applied(N1, 1, &Entry::term_start(), Effect::TermStart, Some(0)),
            Ok(())
        );
    }

    #[test]
    fn a_read_that_changes_the_state_is_found() {
        let mut checker = ReadOnly::default();
        assert_eq!(
            checker.check_applied(N1, 1, &write(1), Effect::Wrote, Some(10)),
            Ok(())
        );
        let changes = Violation::ReadChangesState {
            node: N1,
            index: 2,
            effect: Effect::Queried,
            before: 10,
            after: 11,
        };
        assert_eq!(
            checker.check_applied(N1, 2, &read(), Effect::Queried, Some(11)),
            Err(changes)
        );
    }

    #[test]
    fn a_duplicate_that_changes_the_state_is_found() {
        let mut checker = ReadOnly::default();
        assert_eq!(
            checker.check_applied(N1, 1, &write(1), Effect::Wrote, Some(10)),
            Ok(())
        );
        let changes = Violation::ReadChangesState {
            node: N1,
            index: 2,
            effect: Effect::Duplicate,
            before: 10,
            after: 20,
        };
        assert_eq!(
            checker.check_applied(N1, 2, &write(1), Effect::Duplicate, Some(20)),
            Err(changes)
        );
    }

    #[test]
    fn a_read_on_a_node_that_is_not_its_replier_is_found() {
        let mut checker = ReadOnly::default();
        let misplaced = Violation::ReadOnWrongNode {
            node: N2,
            index: 1,
            replier: N1,
        };
        assert_eq!(
            checker.check_applied(N2, 1, &read(), Effect::Queried, None),
            Err(misplaced)
        );
        assert_eq!(
            checker.check_applied(N1, 1, &read(), Effect::ReadElsewhere, None),
            Ok(()),
            "its replier skips it after a restart"
        );
    }
}
