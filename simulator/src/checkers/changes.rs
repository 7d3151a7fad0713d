//! Checks that a group's membership changes one step at a time (see
//! docs/internals/protocol/membership.md#membership).
//!
//! A leader may propose a new membership only after it has committed both the previous membership
//! and an entry from its own term. Any majority from before a step then overlaps any majority from
//! after it, so two leaders can never make decisions independently.

use hovercraft_core::membership::{MemberRole, UNCLAIMED};
use hovercraft_core::{Incarnation, LogIndex, MemberId, Membership, NodeId, Term};

use super::violation::{Result, Violation};

/// Checks that a node's active membership, stored at `since`, hasn't been truncated or overwritten.
pub fn check_active(
    node: NodeId,
    since: LogIndex,
    first: LogIndex,
    last: LogIndex,
    is_membership: impl Fn(LogIndex) -> bool,
) -> Result {
    let is_compacted = since < first;
    if is_compacted || (since <= last && is_membership(since)) {
        Ok(())
    } else {
        Err(Violation::MembershipNotInLog { node, since, last })
    }
}

/// A membership and its position in the log.
#[derive(Clone, Copy, Debug)]
pub struct LoggedMembership<'a> {
    /// The index of the entry that holds the membership.
    pub index: LogIndex,
    /// The membership.
    pub membership: &'a Membership,
}

/// Checks that a membership change is a valid step and isn't proposed too early.
pub fn check_proposal(
    leader: NodeId,
    term: Term,
    previous: LoggedMembership<'_>,
    proposed: LoggedMembership<'_>,
    commit: LogIndex,
    commit_term: Option<Term>,
) -> Result {
    let LoggedMembership {
        index: before_at,
        membership: before,
    } = previous;
    let LoggedMembership {
        index,
        membership: after,
    } = proposed;

    if before_at > commit || commit_term.is_some_and(|commit_term| commit_term != term) {
        return Err(Violation::MembershipChangedTooEarly {
            leader,
            term,
            index,
            epoch: after.epoch,
            before_at,
            commit,
            commit_term,
        });
    }

    if is_valid_step(before, after) {
        Ok(())
    } else {
        Err(Violation::InvalidMembershipStep {
            leader,
            index,
            before: Box::new(before.clone()),
            after: Box::new(after.clone()),
        })
    }
}

/// Returns whether `includes` selects a majority of both the old and the new voters.
///
/// This doesn't use [`Membership::is_quorum`], so that a bug there can't hide from the checkers.
pub(super) fn is_quorum(membership: &Membership, includes: impl Fn(MemberId) -> bool) -> bool {
    let has_majority = |changing_role: MemberRole| {
        let margin: i32 = membership
            .members
            .iter()
            .filter(|(_, member)| member.role == MemberRole::Voter || member.role == changing_role)
            .map(|(id, _)| if includes(*id) { 1 } else { -1 })
            .sum();
        margin > 0
    };
    has_majority(MemberRole::Joining) && has_majority(MemberRole::Leaving)
}

struct LastIncarnation {
    incarnation: Incarnation,
    is_member: bool,
}

/// Returns the latest incarnation of `node` in `membership`, whether current or removed.
fn last_incarnation(membership: &Membership, node: NodeId) -> Option<LastIncarnation> {
    if let Some(id) = membership.members.keys().find(|id| id.node() == node) {
        return Some(LastIncarnation {
            incarnation: id.incarnation(),
            is_member: true,
        });
    }

    let incarnation = *membership.removed.get(&node)?;
    Some(LastIncarnation {
        incarnation,
        is_member: false,
    })
}

/// Returns `false` if a change forgets a node, readmits a removed incarnation, or alters a claimed
/// boot id.
fn keeps_identities(before: &Membership, after: &Membership) -> bool {
    let members = before.members.keys().map(|id| id.node());
    for node in members.chain(before.removed.keys().copied()) {
        let Some(old) = last_incarnation(before, node) else {
            return false;
        };
        let Some(new) = last_incarnation(after, node) else {
            return false;
        };

        let is_readmitted = new.incarnation == old.incarnation && new.is_member && !old.is_member;
        if new.incarnation < old.incarnation || is_readmitted {
            return false;
        }
    }

    before
        .boot_ids
        .iter()
        .filter(|(id, boot_id)| **boot_id != UNCLAIMED && after.get(**id).is_some())
        .all(|(id, boot_id)| after.boot_ids.get(id) == Some(boot_id))
}

/// Returns whether `after` may follow `before`. A node joins as a learner, and the voters change
/// only through a joint membership, which the next step completes.
fn is_valid_step(before: &Membership, after: &Membership) -> bool {
    use MemberRole::{Joining, Learner, Leaving, Voter};

    let has_role = |membership: &Membership, role| {
        membership
            .members
            .values()
            .any(|member| member.role == role)
    };
    let was_joint = has_role(before, Joining) || has_role(before, Leaving);
    let is_valid_change = |id| {
        let [old, new] = [before, after].map(|it| it.members.get(id).map(|member| member.role));
        match (old, new) {
            (Some(Joining), _) => new == Some(Voter),
            (Some(Leaving), _) => new.is_none(),
            (None, Some(Learner { .. }))
            | (Some(Learner { .. }), None)
            | (Some(Learner { promote: true }), Some(Joining))
            | (Some(Voter), Some(Leaving)) => !was_joint,
            _ => old == new,
        }
    };

    let mut members = before.members.keys().chain(after.members.keys());
    members.all(is_valid_change)
        && (has_role(after, Voter) || has_role(after, Joining))
        && keeps_identities(before, after)
        && after.epoch == before.epoch + 1
}

#[cfg(test)]
mod tests {
    use super::super::samples::{M2, N1, group, with_joining, with_learner};
    use super::*;

    fn next(membership: &Membership) -> Membership {
        Membership {
            epoch: membership.epoch + 1,
            ..membership.clone()
        }
    }

    fn check(
        before_at: LogIndex,
        commit: LogIndex,
        commit_term: Term,
        before: &Membership,
        after: &Membership,
    ) -> Result {
        check_proposal(
            N1,
            3,
            LoggedMembership {
                index: before_at,
                membership: before,
            },
            LoggedMembership {
                index: 9,
                membership: after,
            },
            commit,
            Some(commit_term),
        )
    }

    #[test]
    fn consecutive_valid_steps_are_accepted() {
        let two = group(2);
        let learning = next(&with_learner(2, 3));
        let joint = next(&next(&with_joining(2, 3)));
        assert_eq!(check(0, 5, 3, &two, &learning), Ok(()));
        assert_eq!(check(6, 6, 3, &learning, &joint), Ok(()));
        let three = joint.leave_joint().unwrap();
        assert_eq!(check(8, 8, 3, &joint, &three), Ok(()));
        assert_eq!(
            check(8, 8, 3, &three, &three.without(M2.node()).unwrap()),
            Ok(())
        );
    }

    #[test]
    fn the_active_membership_comes_from_the_log() {
        assert_eq!(
            check_active(N1, 4, 5, 9, |_| false),
            Ok(()),
            "the entry is compacted"
        );
        assert_eq!(check_active(N1, 7, 5, 9, |index| index == 7), Ok(()));
        let replaced = Violation::MembershipNotInLog {
            node: N1,
            since: 7,
            last: 9,
        };
        assert_eq!(check_active(N1, 7, 5, 9, |_| false), Err(replaced));
        assert!(
            check_active(N1, 10, 5, 9, |_| true).is_err(),
            "the entry was truncated"
        );
    }

    #[test]
    fn a_proposal_during_an_uncommitted_change_or_term_is_found() {
        let two = group(2);
        let learning = next(&with_learner(2, 3));
        assert!(matches!(
            check(7, 6, 3, &two, &learning),
            Err(Violation::MembershipChangedTooEarly { before_at: 7, .. })
        ));
        assert!(matches!(
            check(6, 6, 2, &two, &learning),
            Err(Violation::MembershipChangedTooEarly { .. })
        ));
    }

    #[test]
    fn invalid_steps_are_found() {
        let two = group(2);
        let three = next(&group(3));
        assert!(matches!(
            check(0, 5, 3, &two, &three),
            Err(Violation::InvalidMembershipStep { .. })
        ));
        assert!(matches!(
            check(0, 5, 3, &two, &next(&three)),
            Err(Violation::InvalidMembershipStep { .. })
        ));
        assert!(
            matches!(
                check(0, 5, 3, &two, &next(&next(&two))),
                Err(Violation::InvalidMembershipStep { .. })
            ),
            "a skipped epoch"
        );

        let mut without = two.clone();
        without.members.remove(&M2);
        without.removed.insert(M2.node(), M2.incarnation());
        let back = Membership {
            epoch: 2,
            ..with_learner(1, 2)
        };
        assert!(
            matches!(
                check(0, 5, 3, &without, &back),
                Err(Violation::InvalidMembershipStep { .. })
            ),
            "n2.1 was removed"
        );
    }
}
