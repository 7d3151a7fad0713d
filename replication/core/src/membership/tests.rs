use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use proptest::prelude::*;
use r2p2::Address;

use super::*;

fn addresses(node: u16) -> Addresses {
    let at = |port| Address::v4(Ipv4Addr::new(10, 0, 0, node as u8), port);
    Addresses {
        peers: at(1),
        requests: at(2),
        group_requests: node.is_multiple_of(2).then(|| at(3)),
    }
}

fn id(node: u16, incarnation: u32) -> MemberId {
    MemberId::new(NodeId(node), Incarnation(incarnation))
}

fn three() -> Membership {
    Membership::from_voters((1..=3).map(|node| (id(node, 1), addresses(node))))
}

fn quorum(membership: &Membership, nodes: &[u16]) -> bool {
    membership.is_quorum(|id| nodes.contains(&id.node().0))
}

#[test]
fn a_node_is_replaced_step_by_step() {
    let joint = three().without(NodeId(3)).unwrap();
    assert!(joint.is_joint());
    assert_eq!(joint.outgoing().count(), 3);
    assert_eq!(joint.incoming().count(), 2);
    assert_eq!(joint.without(NodeId(2)), Err(ChangeError::InProgress));

    let two = joint.leave_joint().unwrap();
    assert_eq!(
        (two.epoch, two.is_joint(), two.leave_joint()),
        (3, false, None)
    );
    assert!(two.was_removed(id(3, 1)) && !two.was_removed(id(3, 2)) && !two.was_removed(id(1, 1)));

    let (new, learning) = two
        .with_learner(NodeId(3), addresses(3), true, Incarnation(0))
        .unwrap();
    assert_eq!(new, id(3, 2), "the same node as a new member");
    assert!(learning.was_removed(id(3, 1)));
    assert_eq!(learning.voters().count(), 2, "a learner is not a voter");
    assert!(
        !quorum(&learning, &[1, 3]),
        "a learner does not count towards the quorum"
    );

    let joint = learning.with_promoted(new).unwrap();
    assert!(
        quorum(&joint, &[1, 2]) && !quorum(&joint, &[1, 3]),
        "both majorities are needed"
    );

    let done = joint.leave_joint().unwrap();
    assert!(quorum(&done, &[1, 3]) && done.has_three_voters());
    assert_eq!(done.epoch, 6);
}

#[test]
fn a_learner_gets_a_later_incarnation_than_both_it_and_the_group_know() {
    let two = three().without(NodeId(3)).unwrap().leave_joint().unwrap();
    for (node, after, expected) in [(3, 0, 2), (3, 5, 6), (4, 5, 6)] {
        let (new, _) = two
            .with_learner(NodeId(node), addresses(node), true, Incarnation(after))
            .unwrap();
        assert_eq!(new, id(node, expected));
    }
}

#[test]
fn two_majorities_decide_while_a_voter_leaves() {
    let joint = three().without(NodeId(3)).unwrap();
    assert!(quorum(&joint, &[1, 2]));
    assert!(
        !quorum(&joint, &[1, 3]),
        "n1 alone is not a majority of the two remaining voters"
    );
    assert!(!joint.has_three_voters());
}

#[test]
fn invalid_changes_are_refused() {
    let three = three();
    assert_eq!(
        three.without(NodeId(9)),
        Err(ChangeError::Unknown(NodeId(9)))
    );
    assert_eq!(
        three.with_learner(NodeId(1), addresses(8), true, Incarnation(0)),
        Err(ChangeError::AlreadyMember(id(1, 1)))
    );
    assert_eq!(
        three.with_learner(NodeId(8), addresses(1), true, Incarnation(0)),
        Err(ChangeError::AddressTaken(id(1, 1)))
    );
    assert_eq!(
        three.with_promoted(id(1, 1)),
        Err(ChangeError::AlreadyMember(id(1, 1)))
    );
    assert_eq!(
        three.with_promoted(id(1, 2)),
        Err(ChangeError::Unknown(NodeId(1)))
    );

    let one = Membership::from_voters([(id(1, 1), addresses(1))]);
    assert_eq!(
        one.without(NodeId(1)),
        Err(ChangeError::LastVoter(id(1, 1)))
    );
    let (_, one_and_learner) = one
        .with_learner(NodeId(2), addresses(2), false, Incarnation(0))
        .unwrap();
    assert_eq!(
        one_and_learner.without(NodeId(1)),
        Err(ChangeError::LastVoter(id(1, 1))),
        "a learner is not a voter"
    );
}

#[test]
fn a_node_that_continues_alone_has_removed_the_others() {
    let alone = three()
        .without(NodeId(1))
        .unwrap()
        .with_sole_member(id(1, 1), [])
        .unwrap();
    assert_eq!(alone.voters().collect::<Vec<_>>(), [id(1, 1)]);
    assert!(!alone.is_joint() && alone.was_removed(id(2, 1)) && alone.was_removed(id(3, 1)));
    assert!(alone.epoch > 1 << 32);
    assert_eq!(Membership::parse(&alone.emit()), Some(alone));
    assert_eq!(three().with_sole_member(id(9, 1), []), None);

    let lagging = three()
        .with_sole_member(id(1, 1), [id(2, 3), id(2, 2), id(4, 1)])
        .unwrap();
    assert!(
        [id(2, 3), id(3, 1), id(4, 1)]
            .into_iter()
            .all(|lost| lagging.was_removed(lost))
    );
}

#[test]
fn a_new_group_accepts_no_member_of_the_old_one() {
    let old = three().without(NodeId(3)).unwrap().leave_joint().unwrap();
    let new = old.for_new_group([1, 3, 4].map(|node| (NodeId(node), addresses(node))));
    assert_eq!(
        new.voters().collect::<Vec<_>>(),
        [id(1, 65_537), id(3, 65_537), id(4, 65_536)]
    );
    assert!((1..=3).all(|node| new.was_removed(id(node, 1))) && !new.was_removed(id(4, 65_536)));
    assert!(
        old.for_new_group([(NodeId(1), addresses(1))])
            .was_removed(id(3, 1)),
        "an earlier removal still counts"
    );
    assert_eq!(Membership::parse(&new.emit()), Some(new));
}

#[test]
fn boot_ids_are_encoded_and_end_with_their_members() {
    let boot_ids = |nodes: &[u16]| {
        nodes
            .iter()
            .map(|node| (NodeId(*node), u64::from(*node - 1)))
            .collect()
    };
    assert_eq!(
        [&[1, 2][..], &[1, 2, 4]].map(|nodes| three().with_boot_ids(&boot_ids(nodes))),
        [None, None]
    );

    let first = three().with_boot_ids(&boot_ids(&[1, 2, 3])).unwrap();
    assert_eq!(
        (first.boot_ids[&id(1, 1)], first.boot_ids[&id(3, 1)]),
        (UNCLAIMED, 2)
    );
    assert_eq!(Membership::parse(&first.emit()), Some(first.clone()));

    let two = first.without(NodeId(3)).unwrap().leave_joint().unwrap();
    assert_eq!(two.boot_ids.len(), 2);
}

#[test]
fn members_at_the_limit_and_one_past_it() {
    let mut full = Membership::from_voters([(id(1, 1), addresses(1))]);
    for node in 2..=MEMBERS_MAX as u16 {
        full = full
            .with_learner(NodeId(node), addresses(node), false, Incarnation(0))
            .unwrap()
            .1;
    }
    assert_eq!(Membership::parse(&full.emit()).as_ref(), Some(&full));
    assert_eq!(
        full.with_learner(NodeId(99), addresses(99), false, Incarnation(0)),
        Err(ChangeError::Full)
    );
}

/// Generates memberships reachable by random transitions.
fn memberships() -> impl Strategy<Value = Membership> {
    proptest::collection::vec((0..4u8, 1..9u16), 0..40).prop_map(|steps| {
        let mut membership = three();
        for (step, node) in steps {
            let next = match step {
                0 => membership
                    .with_learner(NodeId(node), addresses(node), node % 3 == 0, Incarnation(0))
                    .map(|(_, next)| next)
                    .ok(),
                1 => membership.without(NodeId(node)).ok(),
                2 => membership
                    .member_of(NodeId(node))
                    .and_then(|(id, _)| membership.with_promoted(id).ok()),
                _ => membership.leave_joint(),
            };
            membership = next.unwrap_or(membership);
        }
        membership
    })
}

proptest! {
    #[test]
    fn a_membership_is_decoded_unchanged(membership in memberships()) {
        prop_assert_eq!(Membership::parse(&membership.emit()), Some(membership));
    }

    #[test]
    fn bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Some(membership) = Membership::parse(&bytes) {
            prop_assert!(membership.voters().next().is_some());
        }
    }

    #[test]
    fn damaged_bytes_never_panic(
        membership in memberships(),
        at in any::<prop::sample::Index>(),
        bit in 0..8u32,
    ) {
        let mut bytes = membership.emit();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        let _ = Membership::parse(&bytes);
    }

    /// This overlap is what makes membership changes safe.
    #[test]
    fn quorums_before_and_after_a_step_overlap(
        membership in memberships(),
        step in 0..4u8,
        node in 1..9u16,
    ) {
        let next = match step {
            0 => membership
                .with_learner(NodeId(node), addresses(node), false, Incarnation(0))
                .map(|(_, next)| next)
                .ok(),
            1 => membership.without(NodeId(node)).ok(),
            2 => membership.member_of(NodeId(node)).and_then(|(id, _)| membership.with_promoted(id).ok()),
            _ => membership.leave_joint(),
        };
        let Some(next) = next else { return Ok(()) };
        prop_assert_eq!(next.epoch, membership.epoch + 1);

        let all: BTreeSet<MemberId> =
            membership.members.keys().chain(next.members.keys()).copied().collect();
        for set in 0..1u32 << all.len() {
            let is_in_set = |(at, id)| (set >> at & 1 == 1).then_some(id);
            let those: BTreeSet<MemberId> =
                all.iter().copied().enumerate().filter_map(is_in_set).collect();
            let others: BTreeSet<MemberId> =
                all.iter().copied().filter(|id| !those.contains(id)).collect();
            let both_decide = membership.is_quorum(|id| those.contains(&id))
                && next.is_quorum(|id| others.contains(&id));
            prop_assert!(!both_decide, "{:?} and {:?} could decide independently", those, others);
        }
    }
}
