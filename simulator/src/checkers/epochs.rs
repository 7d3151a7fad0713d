//! Checks that each committed membership has its own epoch number, and that nodes announce only
//! committed memberships.
//!
//! A joining node starts from a membership that the leader reports to it. The checker allows the
//! reported membership to differ from the committed one in two ways: it may omit host names, and it
//! may contain verified addresses that aren't in the log yet (see
//! docs/internals/protocol/networks.md#members-that-move).

use std::collections::BTreeMap;

use hovercraft_core::{Membership, NodeId};

use super::violation::{Result, Violation};

/// All committed memberships.
#[derive(Clone, Debug)]
pub struct Epochs {
    committed: BTreeMap<u64, Membership>,
    /// Memberships that nodes joined with, where they differ from the committed ones.
    reported: Vec<Membership>,
}

impl Epochs {
    /// Creates a checker for a new group.
    pub fn new(initial: &Membership) -> Self {
        Self {
            committed: [(initial.epoch, initial.clone())].into(),
            reported: Vec::new(),
        }
    }

    pub(super) fn newest(&self) -> &Membership {
        self.committed
            .values()
            .next_back()
            .expect("the first membership is committed")
    }

    /// Records a committed membership, and fails if a different one has the same epoch.
    pub fn check_committed(&mut self, node: NodeId, membership: &Membership) -> Result {
        let known = self
            .committed
            .entry(membership.epoch)
            .or_insert_with(|| membership.clone());
        if known == membership || self.reported.contains(membership) {
            return Ok(());
        }

        let found = Box::new(membership.clone());
        let known = Box::new(known.clone());
        Err(Violation::EpochReused { node, found, known })
    }

    /// Checks that a joining node starts with the members and roles that were committed for its
    /// epoch.
    pub fn check_joined(&mut self, node: NodeId, membership: &Membership) -> Result {
        let roles = |membership: &Membership| {
            membership
                .members
                .iter()
                .map(|(id, member)| (*id, member.role))
                .collect::<Vec<_>>()
        };

        match self.committed.get(&membership.epoch) {
            Some(known) if known != membership && roles(known) == roles(membership) => {
                self.reported.push(membership.clone());
                Ok(())
            }
            _ => self.check_committed(node, membership),
        }
    }

    /// Checks that a membership that `node` sends to a peer has been committed.
    pub fn check_sent(&self, node: NodeId, membership: &Membership) -> Result {
        // The message may omit removed members other than the receiver.
        let matches = |committed: &Membership| {
            let mut removed = membership.removed.iter();
            committed.members == membership.members
                && removed.all(|(node, last)| committed.removed.get(node) == Some(last))
        };

        let reported = self
            .reported
            .iter()
            .filter(|reported| reported.epoch == membership.epoch);
        let committed = self.committed.get(&membership.epoch);
        if committed.into_iter().chain(reported).any(matches) {
            return Ok(());
        }
        Err(Violation::UncommittedMembershipSent {
            node,
            told: Box::new(membership.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::Incarnation;

    use super::super::samples::{N1, N2, group};
    use super::*;

    #[test]
    fn committed_memberships_may_be_sent() {
        let mut checker = Epochs::new(&group(3));
        assert_eq!(checker.check_sent(N1, &group(3)), Ok(()));
        let next = Membership {
            epoch: 2,
            ..group(2)
        };
        assert_eq!(checker.check_committed(N1, &next), Ok(()));
        assert_eq!(checker.check_committed(N2, &next), Ok(()));
        assert_eq!(checker.check_sent(N2, &next), Ok(()));

        let left = |node| Membership {
            epoch: 3,
            removed: [(node, Incarnation(1))].into(),
            ..group(2)
        };
        assert_eq!(checker.check_committed(N1, &left(N1)), Ok(()));
        assert_eq!(
            checker.check_sent(
                N1,
                &Membership {
                    epoch: 3,
                    ..group(2)
                }
            ),
            Ok(()),
            "removed members may be left out"
        );
        assert!(checker.check_sent(N1, &left(N2)).is_err());
    }

    #[test]
    fn the_newest_membership_stays_when_its_node_forgets_the_commit() {
        let mut checker = Epochs::new(&group(3));
        assert_eq!(checker.newest(), &group(3));
        let next = Membership {
            epoch: 2,
            ..group(2)
        };
        assert_eq!(checker.check_committed(N1, &next), Ok(()));
        assert_eq!(checker.check_committed(N1, &group(3)), Ok(()));
        assert_eq!(checker.newest(), &next);
    }

    #[test]
    fn a_node_may_join_with_other_addresses_but_not_with_other_members() {
        let mut checker = Epochs::new(&group(3));
        let mut moved = group(3);
        for member in moved.members.values_mut() {
            member.addresses.peers = member.addresses.requests;
        }
        assert!(checker.check_sent(N2, &moved).is_err());
        assert_eq!(checker.check_joined(N2, &moved), Ok(()));
        assert_eq!(
            checker
                .check_sent(N2, &moved)
                .and(checker.check_committed(N2, &moved)),
            Ok(())
        );
        assert!(checker.check_joined(N2, &group(2)).is_err());
    }

    #[test]
    fn a_reused_epoch_and_uncommitted_memberships_are_found() {
        let mut checker = Epochs::new(&group(3));
        assert!(matches!(
            checker.check_committed(N2, &group(2)),
            Err(Violation::EpochReused { node: N2, .. })
        ));
        assert!(matches!(
            checker.check_sent(N1, &group(2)),
            Err(Violation::UncommittedMembershipSent { node: N1, .. })
        ));
        let next = Membership {
            epoch: 2,
            ..group(3)
        };
        assert!(matches!(
            checker.check_sent(N1, &next),
            Err(Violation::UncommittedMembershipSent { .. })
        ));
    }
}
