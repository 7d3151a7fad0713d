//! Membership changes that are interrupted by a fault, or that a node misses.
//!
//! See docs/internals/protocol/membership.md#membership.

use std::time::Duration;

use hovercraft_core::node::StopReason;
use prerequisites::sample;
use simulator::registers::Request::Add;
use simulator::world::DiskConfig;

use crate::common::{MS, SECOND};
use crate::protocol::operator::{
    admit, carries_joint, group, lead, outstanding, remove, removed, settle, start_if_down, voters,
};

/// The leader crashes after each of its outputs in turn while a node joins or leaves. The next
/// leader must complete the change or roll it back, and the operator retries until it's done.
#[test]
fn a_membership_change_survives_a_crash_of_the_leader_at_any_step() {
    for joins in [true, false] {
        for outputs in sample(0..60, 6) {
            let mut s = group(3, 1).durable().seed(u64::from(outputs)).registers();
            let [leader, other, _] = s.cast();
            assert_eq!(s.add(1, 1), 1);

            s.host_mut(leader).crash_after(outputs);
            s.client(0).begin_many(5, Add(1, 1));
            if joins {
                s.repeat("the node is admitted", |world| {
                    start_if_down(world, leader);
                    world.cluster_mut().admit(4, true)
                });
            } else {
                s.repeat("the node is removed", |world| {
                    start_if_down(world, leader);
                    removed(world, other)
                });
            }

            start_if_down(&mut s, leader);
            s.host_mut(leader).disarm_faults();
            settle(&mut s);
            s.client(0).end(5);
            assert_eq!(s.get(1), 6, "{outputs}");
            assert_eq!(voters(&s).len(), if joins { 4 } else { 2 });
        }
    }
}

/// Like the previous test, but in memory, so the leader never comes back. Either another leader
/// completes the change, or it never takes effect.
#[test]
fn a_new_leader_completes_or_discards_a_membership_change() {
    for outputs in 0..40 {
        let mut s = group(3, 1).seed(u64::from(outputs)).registers();
        let [leader, _, _] = s.cast();
        assert_eq!(s.add(1, 1), 1);

        s.host_mut(leader).crash_after(outputs);
        _ = s.cluster_mut().admit(4, true);
        s.run_for(MS);
        s.node_mut(leader).kill();
        s.until_another_leads(leader);

        s.client(0).begin_many(5, Add(1, 1));
        if s.host(4).member().is_none() {
            admit(&mut s, 4);
        }
        settle(&mut s);
        remove(&mut s, leader);

        s.client(0).end(5);
        s.converge();
        assert_eq!(voters(&s).len(), 3, "{outputs}");
    }
}

/// A voter that is being removed wins an election during joint consensus. It must transfer
/// leadership to complete the change.
#[test]
fn a_leaving_node_that_is_elected_transfers_leadership() {
    let mut s = group(5, 0).durable().registers();
    let [old, leaves, ..] = s.cast::<5>();
    assert_eq!(s.add(1, 1), 1);

    s.cluster_mut().remove(leaves).unwrap();
    s.until("all nodes have the joint membership", |world| {
        (1..=5).all(|id| {
            world
                .node(id)
                .is_some_and(|node| node.membership().is_joint())
        })
    });

    s.network_mut().isolate(old, &[]);
    // The remaining nodes may vote, but not campaign.
    s.lose("vote").not_from(leaves);
    s.until("the node that is leaving leads", |world| {
        world.leader() == Some(leaves)
    });

    s.network_mut().heal();
    s.until("another node leads, and the change is complete", |world| {
        world.leader() != Some(leaves) && world.nodes().members_settled()
    });
    assert_eq!(voters(&s).len(), 4);
    assert_eq!(s.add(1, 1), 2);
}

/// A change exists only in the leader's log, and the next leader overwrites it. The previous
/// membership must then apply again, even on the old leader.
#[test]
fn an_uncommitted_membership_change_is_rolled_back() {
    for is_durable in [false, true] {
        let mut s = if is_durable {
            group(3, 1).durable()
        } else {
            group(3, 1)
        }
        .registers();
        let [old, n2, n3] = s.cast();
        assert_eq!(s.add(1, 1), 1);

        s.network_mut().isolate(old, &[]);
        assert_eq!(
            s.cluster_mut().admit(4, true),
            Ok(None),
            "the leader does not know yet that it is cut off"
        );
        assert_eq!(s.node(old).unwrap().membership().members.len(), 4);

        s.until_another_leads(old);
        assert_eq!(s.add(1, 1), 2);
        s.network_mut().heal();
        s.converge();
        assert_eq!(
            s.node(old).unwrap().membership().members.len(),
            3,
            "the change was rolled back"
        );
        assert!(s.counters(old).entries_replaced > 0);

        // With the previous membership, two of three nodes are a quorum.
        lead(&mut s, old);
        s.node_mut(n2).kill();
        assert_eq!(s.add(1, 1), 3);
        s.node_mut(n3).kill();
        s.client(0).begin(Add(1, 1));
        s.run_for(100 * MS);
        assert_eq!(outstanding(&s), 1);
    }
}

/// A node restarts with an uncommitted change in its log. It must use that membership, even though
/// it can't tell whether the entry is committed.
#[test]
fn a_restarted_node_uses_the_latest_membership_in_its_log() {
    let mut s = group(1, 1).durable().registers();
    s.elect();
    admit(&mut s, 2);

    // The first half of the promotion reaches only node 1's disk.
    let appends = s.lose("append").which(carries_joint);
    s.until("the joint membership is on disk", |world| {
        let node = world.node(1).unwrap();
        node.membership().is_joint()
            && node.consensus().persisted() == node.consensus().log().last()
    });

    s.node_mut(2).kill();
    s.node_mut(1).kill();
    s.stop(&appends);
    s.node_mut(1).start();
    s.run_for(SECOND);
    assert_eq!(s.leader(), None, "both voters are needed, and one is down");

    s.node_mut(2).start();
    settle(&mut s);
    assert_eq!(voters(&s), [1, 2]);
    assert_eq!(s.add(1, 1), 1);
}

/// All other nodes are replaced while one is cut off. It knows none of the current members, but
/// must find its group again.
#[test]
fn a_node_finds_its_group_although_all_others_were_replaced() {
    for is_durable in [false, true] {
        let mut s = if is_durable {
            group(3, 2).durable()
        } else {
            group(3, 2)
        }
        .registers();
        let [n1, n2, absent] = s.cast();
        assert_eq!(s.add(1, 1), 1);

        s.network_mut().isolate(absent, &[]);
        for (old, new) in [(n1, 4), (n2, 5)] {
            admit(&mut s, new);
            settle(&mut s);
            remove(&mut s, old);
            s.node_mut(old).kill();
        }
        assert_eq!(s.add(1, 1), 2);
        let term = s.term(s.leader().unwrap());

        if is_durable {
            s.node_mut(absent).kill();
        }
        s.network_mut().heal();
        if is_durable {
            s.node_mut(absent).start();
        }
        s.converge();

        assert_eq!(
            s.term(absent),
            term,
            "the node found its group without an election"
        );
        assert_eq!(voters(&s), {
            let mut all = [4, 5, absent];
            all.sort_unstable();
            all
        });

        // The group needs this node's vote now.
        let follower = if s.leader() == Some(4) { 5 } else { 4 };
        s.node_mut(follower).kill();
        assert_eq!(s.add(1, 1), 3);
    }
}

/// A new node moves while it knows only the origin half of its cluster id, and then all other
/// members are replaced.
///
/// The log records the node's second address, but it may have a third by then. See
/// docs/internals/protocol/clusters.md#cluster-id.
#[test]
fn a_node_that_has_moved_before_it_knew_its_cluster_finds_its_group() {
    for moves_on in [false, true] {
        let mut s = group(3, 2).registers();
        let absent = 3;
        s.lose("vote").from(absent);
        s.lose("append").to(absent);
        s.until_another_leads(absent);
        s.node_mut(absent).move_host();
        s.until(
            "the log records the new address",
            super::address_changes::states_addresses,
        );

        s.network_mut().isolate(absent, &[]);
        if moves_on {
            s.node_mut(absent).move_host();
        }
        for (old, new) in [(1, 4), (2, 5)] {
            admit(&mut s, new);
            settle(&mut s);
            remove(&mut s, old);
            s.node_mut(old).kill();
        }
        assert!(
            s.node(absent)
                .is_some_and(|node| !node.cluster().is_complete())
        );

        s.network_mut().heal();
        s.cluster_mut().publish_addresses();
        s.converge();
    }
}

/// While a node is cut off, a peer is replaced by its next incarnation, which becomes the leader.
/// The node knows the leader's address but not its identity, and must accept it.
#[test]
fn a_node_accepts_the_next_incarnation_of_a_peer() {
    let mut s = group(5, 0).registers();
    let [_, replaced, absent, _, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.network_mut().isolate(absent, &[]);
    s.node_mut(replaced).kill();
    admit(&mut s, replaced);
    settle(&mut s);
    lead(&mut s, replaced);
    assert_eq!(s.add(1, 1), 2);
    let term = s.term(replaced);

    s.network_mut().heal();
    s.converge();
    assert_eq!(s.term(absent), term, "there was no election");
}

/// A node is removed while it's cut off, and it doesn't know the only member that can tell it so.
#[test]
fn a_removed_node_is_told_by_a_member_it_does_not_know() {
    let mut s = group(3, 0).registers();
    let [leader, other, leaves] = s.cast();

    s.network_mut().isolate(leaves, &[]);
    remove(&mut s, leaves);
    remove(&mut s, other);
    admit(&mut s, other);
    settle(&mut s);
    lead(&mut s, other);
    remove(&mut s, leader);
    s.node_mut(leader).kill();

    s.network_mut().heal();
    s.until("the removed node stops", |world| {
        matches!(
            world.host(leaves).stopped(),
            Some(StopReason::Removed { .. })
        )
    });
    assert_eq!(s.add(1, 1), 1);
}

/// While a new node catches up, it passes through memberships whose nodes are all gone. It must
/// fetch the bodies from the current members. See
/// docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.
#[test]
fn a_new_node_gets_the_bodies_although_their_nodes_are_gone() {
    let mut s = group(2, 2).registers();
    s.elect();
    remove(&mut s, 2);
    s.node_mut(2).kill();
    for round in 1..=10 {
        assert_eq!(s.add(1, 1), round);
    }

    admit(&mut s, 3);
    settle(&mut s);
    remove(&mut s, 1);
    s.node_mut(1).kill();

    admit(&mut s, 4);
    settle(&mut s);
    s.converge();
    assert_eq!(voters(&s), [3, 4]);
    assert_eq!(s.node(4).map(|node| node.applied()), Some(s.last(4)));
}

/// A leader whose disk hangs must hand over to a voter, not to a learner that has executed just as
/// many entries. See docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.
#[test]
fn a_leader_whose_disk_hangs_transfers_leadership_to_a_voter() {
    let mut s = group(3, 1).durable().registers();
    let [hangs, _, _] = s.cast();
    s.repeat("the node is admitted", |world| {
        world.cluster_mut().admit(4, false)
    });
    assert_eq!(s.add(1, 1), 1);
    s.converge();

    s.host_mut(hangs).volume_mut().set_speed(DiskConfig {
        latency: 60 * SECOND,
        jitter: Duration::ZERO,
    });
    s.client(0).begin_many(10, Add(1, 1));
    s.until_another_leads(hangs);
    s.client(0).end(10);
    assert!(s.counters(hangs).leadership_transferred_hang > 0);
}
