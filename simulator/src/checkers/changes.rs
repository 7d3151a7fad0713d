//! Memberships change one step at a time (docs/internals/protocol/membership.md#membership). A
//! leader proposes a membership only when the previous one and an entry of its own term are
//! committed. The majorities before and after a step overlap, so two leaders can never decide
//! independently.

use std::collections::BTreeSet;

use hovercraft_core::membership::{MemberRole, UNCLAIMED};
use hovercraft_core::{Incarnation, LogIndex, MemberId, Membership, NodeId, Term};

use super::violation::{Result, Violation};

/// Checks that the membership in force on a node comes from its log. The log goes from `first` to
/// `last`, and the membership is the entry at `since`; `is_one` returns whether the entry at an
/// index is a membership.
///
/// # Errors
/// The entry has been truncated or overwritten, so its membership must not be in force. A compacted
/// entry is no error.
pub fn check_in_force(
    node: NodeId,
    since: LogIndex,
    (first, last): (LogIndex, LogIndex),
    is_one: impl Fn(LogIndex) -> bool,
) -> Result {
    if since < first || since <= last && is_one(since) {
        Ok(())
    } else {
        Err(Violation::MembershipNotInLog { node, since, last })
    }
}

/// Checks a membership that a leader of `term` has appended at `index`. The previous membership is
/// at `before_at`. The leader's commit index is `commit`, and the entry there has the term
/// `commit_term`.
///
/// # Errors
/// The leader proposed the membership too early, or the change is not a valid step.
pub fn check_proposal(
    leader: NodeId,
    term: Term,
    (before_at, before): (LogIndex, &Membership),
    (index, after): (LogIndex, &Membership),
    (commit, commit_term): (LogIndex, Option<Term>),
) -> Result {
    if before_at > commit || commit_term.is_some_and(|of| of != term) {
        let epoch = after.epoch;
        return Err(Violation::MembershipChangedTooEarly {
            leader,
            term,
            index,
            epoch,
            before_at,
            commit,
            commit_term,
        });
    }
    if is_step(before, after) {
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

/// Returns whether the members that satisfy `those` are a majority of both the old and the new
/// voters. It does not use [`Membership::is_quorum`], because a bug there would also blind the
/// checkers.
pub(super) fn is_quorum(membership: &Membership, those: impl Fn(MemberId) -> bool) -> bool {
    [MemberRole::Joining, MemberRole::Leaving]
        .into_iter()
        .all(|changing| {
            let half = membership
                .members
                .iter()
                .filter(|(_, of)| [MemberRole::Voter, changing].contains(&of.role));
            half.map(|(id, _)| if those(*id) { 1 } else { -1 })
                .sum::<i32>()
                > 0
        })
}

/// Returns the last incarnation of `node` that `membership` records, and whether it is still a
/// member (true) or was removed (false).
fn last_incarnation(membership: &Membership, node: NodeId) -> Option<(Incarnation, bool)> {
    let member = membership
        .members
        .keys()
        .find(|id| id.node() == node)
        .map(|id| (id.incarnation(), true));
    member.or_else(|| membership.removed.get(&node).map(|last| (*last, false)))
}

/// Returns whether a membership change keeps track of all incarnations. It must forget no node,
/// readmit no removed incarnation, and change no member's claimed boot id.
fn keeps_identities(before: &Membership, after: &Membership) -> bool {
    let mut nodes = before
        .members
        .keys()
        .map(|id| id.node())
        .chain(before.removed.keys().copied());
    let stay_known = nodes.all(|node| {
        match (
            last_incarnation(before, node),
            last_incarnation(after, node),
        ) {
            (Some((old, was_member)), Some((new, is_member))) => {
                new > old || new == old && (was_member || !is_member)
            }
            _ => false,
        }
    });
    let mut claimed = before
        .boot_ids
        .iter()
        .filter(|(id, boot_id)| **boot_id != UNCLAIMED && after.get(**id).is_some());
    stay_known && claimed.all(|(id, boot_id)| after.boot_ids.get(id) == Some(boot_id))
}

/// Returns whether a membership may follow another: either the voters stay the same, or a joint
/// membership begins or ends.
fn is_step(before: &Membership, after: &Membership) -> bool {
    let sorted = |ids: &mut dyn Iterator<Item = MemberId>| ids.collect::<BTreeSet<MemberId>>();
    let old = sorted(&mut before.incoming());
    let new = sorted(&mut after.incoming());
    let safe = match (before.is_joint(), after.is_joint()) {
        (false, true) => sorted(&mut after.outgoing()) == old,
        (true, false) | (false, false) => old == new,
        (true, true) => false,
    };
    // A removed member may return only as another incarnation.
    let returns = after.members.keys().any(|id| before.was_removed(*id));
    safe && !returns && keeps_identities(before, after) && after.epoch == before.epoch + 1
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
            (before_at, before),
            (9, after),
            (commit, Some(commit_term)),
        )
    }

    #[test]
    fn consecutive_valid_steps_are_accepted() {
        let two = group(2);
        let learning = next(&with_learner(2, 3));
        let joint = next(&next(&with_joining(2, 3)));
        assert_eq!(check(0, 5, 3, &two, &learning), Ok(()));
        assert_eq!(check(6, 6, 3, &learning, &joint), Ok(()));
        let three = joint.settled().unwrap();
        assert_eq!(check(8, 8, 3, &joint, &three), Ok(()));
        assert_eq!(
            check(8, 8, 3, &three, &three.without(M2.node()).unwrap()),
            Ok(())
        );
    }

    #[test]
    fn the_membership_in_force_comes_from_the_log() {
        assert_eq!(
            check_in_force(N1, 4, (5, 9), |_| false),
            Ok(()),
            "the entry is compacted"
        );
        assert_eq!(check_in_force(N1, 7, (5, 9), |index| index == 7), Ok(()));
        let replaced = Violation::MembershipNotInLog {
            node: N1,
            since: 7,
            last: 9,
        };
        assert_eq!(check_in_force(N1, 7, (5, 9), |_| false), Err(replaced));
        assert!(
            check_in_force(N1, 10, (5, 9), |_| true).is_err(),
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
