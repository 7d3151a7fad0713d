//! Nodes that join, leave, are replaced, or come back without their state.
//!
//! See docs/internals/protocol/membership.md#membership and docs/internals/protocol/restart.md.

use std::time::Duration;

use hovercraft_admin::operator::Overview;
use hovercraft_core::admin::Applicant;
use hovercraft_core::membership::{ChangeError, MemberRole};
use hovercraft_core::node::{CommandError, StopReason};
use hovercraft_core::{Incarnation, MemberId, NodeId};
use lab::Scenario;
use prerequisites::sample;
use simulator::registers::Request::Add;
use simulator::world::{DiskConfig, addresses};
use simulator::{Party, World};

use crate::common::{MS, SECOND, US};
use crate::protocol::operator::{
    Load, admit, group, lead, outstanding, remove, settle, settle_except, voters,
};

/// A new node replays the log from the first entry while the group keeps working, and then becomes
/// a voter. See docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.
#[test]
fn a_learner_catches_up_from_the_log_and_becomes_a_voter() {
    let mut s = group(3, 1).registers();
    let [leader, n2, n3] = s.cast();
    for round in 1..=300 {
        assert_eq!(s.add(1, 1), round);
    }

    let me = admit(&mut s, 4);
    assert_eq!(me, MemberId::new(NodeId(4), Incarnation(1)));
    s.client(0).begin_many(100, Add(1, 1));
    settle(&mut s);
    s.client(0).end(100);
    s.converge();
    assert_eq!(voters(&s), [1, 2, 3, 4]);

    // Node 4 now counts, so two nodes are no longer a majority.
    s.node_mut(leader).kill();
    s.until_another_leads(leader);
    assert_eq!(s.get(1), 400);

    let follower = if s.leader() == Some(n2) { n3 } else { n2 };
    s.node_mut(follower).kill();
    s.run_for(500 * MS);
    s.client(0).begin(Add(1, 1));
    s.run_for(100 * MS);
    assert_eq!(outstanding(&s), 1, "two of four nodes cannot commit");
}

/// A permanent learner receives the whole log, but its acknowledgements don't count and it never
/// leads.
#[test]
fn learners_neither_vote_nor_lead() {
    let mut s = group(2, 2).registers();
    let [leader, other] = s.cast();
    for spare in [3, 4] {
        s.repeat("the node is admitted", |world| {
            world.cluster_mut().admit(spare, false)
        });
    }
    assert_eq!(s.add(1, 1), 1);
    settle(&mut s);
    s.converge();
    assert_eq!(voters(&s), [1, 2]);

    s.node_mut(other).kill();
    s.client(0).begin(Add(1, 1));
    s.run_for(300 * MS);
    assert_eq!(
        outstanding(&s),
        1,
        "one of two voters cannot commit, whatever learners acknowledge"
    );

    s.node_mut(leader).kill();
    s.run_for(500 * MS);
    assert_eq!(s.leader(), None, "learners do not lead");
}

/// A removed follower is notified and stops, without disturbing the other nodes.
#[test]
fn a_removed_follower_is_told_and_stops() {
    let mut s = group(3, 0).registers();
    let [leader, leaves, _] = s.cast();
    s.client(0).begin_many(20, Add(1, 1));
    remove(&mut s, leaves);
    s.client(0).end(20);

    s.until("the removed node stops", |world| {
        matches!(
            world.host(leaves).stopped(),
            Some(StopReason::Removed { .. })
        )
    });

    let term = s.term(leader);
    s.run_for(SECOND);
    assert_eq!(
        (s.leader(), s.term(leader)),
        (Some(leader), term),
        "there was no election"
    );
    assert_eq!(s.get(1), 20);
    s.converge();
}

/// A node is removed while it's cut off, and asks for votes when it comes back. It must be told
/// that it was removed, without causing an election.
#[test]
fn a_node_removed_while_cut_off_causes_no_election() {
    for is_durable in [false, true] {
        let mut s = if is_durable {
            group(3, 0).durable()
        } else {
            group(3, 0)
        }
        .registers();
        let [leader, leaves, _] = s.cast();

        s.network_mut().isolate(leaves, &[]);
        remove(&mut s, leaves);
        assert_eq!(s.add(1, 1), 1);
        s.run_for(300 * MS);
        let term = s.term(leader);

        s.network_mut().heal();
        s.until("the removed node stops", |world| {
            matches!(
                world.host(leaves).stopped(),
                Some(StopReason::Removed { .. })
            )
        });
        s.run_for(300 * MS);
        assert_eq!(
            (s.leader(), s.term(leader)),
            (Some(leader), term),
            "there was no election"
        );

        if is_durable {
            s.node_mut(leaves).start();
            s.until("the removed node stops again", |world| {
                world.host(leaves).stopped().is_some()
            });
        }
        assert_eq!(s.get(1), 1);
    }
}

/// A removed voter has the longest log. If it refused its vote, the remaining node could never
/// lead.
///
/// 1. One of two voters is removed. The leader crashes before the last step of the change reaches
///    its disk.
/// 2. After restarting, the leader needs the removed node's vote.
/// 3. It must get the vote and complete the removal.
#[test]
fn a_leader_that_forgot_a_removal_can_complete_it() {
    let mut forgotten = 0;
    for seed in 0..10 {
        let mut s = group(2, 1).durable().seed(seed).registers();
        let [leader, leaves] = s.cast();
        // The learner keeps the leader sending its Appends to all nodes.
        s.repeat("a learner is admitted", |world| {
            world.cluster_mut().admit(3, false)
        });
        assert_eq!(s.add(1, 1), 1);
        s.converge();

        s.host_mut(leader).volume_mut().set_speed(DiskConfig {
            latency: 20 * MS,
            jitter: Duration::ZERO,
        });
        s.repeat("the removal is in the leader's log", |world| {
            _ = world.cluster_mut().remove(leaves);
            let members = world.node(leader).expect("the node runs").membership();
            Ok(members.member_of(NodeId(leaves)).is_none().then_some(()))
        });
        s.run_for(MS);

        s.node_mut(leader).kill();
        s.node_mut(leader).start();
        let membership = s.node(leader).expect("the node runs").membership();
        if membership.member_of(NodeId(leaves)).is_some() {
            forgotten += 1;
        }

        assert_eq!(s.add(1, 1), 2);
        s.until("the removal is complete", |world| {
            world.nodes().members_settled()
        });
        assert_eq!(voters(&s), [leader]);
    }

    // An unsynced entry may still reach the disk, so not every seed loses it.
    assert!((1..10).contains(&forgotten), "{forgotten}");
}

/// A leader that is asked to remove itself hands over first. The operator retries until the removal
/// is done.
#[test]
fn a_leader_transfers_leadership_before_it_is_removed() {
    let mut s = group(3, 0).registers();
    let [old, n2, n3] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    assert_eq!(s.cluster_mut().remove(old), Err(CommandError::NotNow));
    s.client(0).begin_many(20, Add(1, 1));
    remove(&mut s, old);
    s.client(0).end(20);

    assert_eq!(voters(&s), [n2, n3]);
    s.until("the removed node stops", |world| {
        world.host(old).stopped().is_some()
    });
    assert_eq!(s.get(1), 21);
    assert_eq!(
        s.counters(s.leader().unwrap()).elections_won,
        1,
        "the only election is the requested one"
    );
}

/// One of three nodes is dead. It's removed, and a new node takes its place.
#[test]
fn a_dead_node_can_be_replaced() {
    let mut s = group(3, 1).registers();
    let [_, dead, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.node_mut(dead).kill();
    remove(&mut s, dead);
    admit(&mut s, 4);
    settle(&mut s);

    assert_eq!(voters(&s).len(), 3);
    assert_eq!(s.add(1, 1), 2);
    s.converge();
}

/// All three nodes are replaced in turn, under load. No operation may be lost or executed twice.
#[test]
fn all_nodes_can_be_replaced_under_load() {
    for seed in sample(0..5, 1) {
        for is_durable in [false, true] {
            let setup = group(3, 3)
                .seed(seed)
                .clients(2)
                .with(|config| config.network.loss = 0.01);
            let mut s = if is_durable { setup.durable() } else { setup }.registers();
            s.elect();

            let mut load = Load::default();
            for old in 1..=3 {
                load.more(&mut s);
                admit(&mut s, old + 3);
                load.more(&mut s);
                settle(&mut s);
                load.more(&mut s);
                remove(&mut s, old);
                s.node_mut(old).kill();
            }

            load.finish(&mut s);
            settle(&mut s);
            assert_eq!(voters(&s), [4, 5, 6], "seed {seed}");
            s.converge();
        }
    }
}

/// A restarted in-memory node joins as its next incarnation, catches up and votes. The group
/// doesn't rely on what the earlier incarnation promised.
#[test]
fn a_restarted_in_memory_node_joins_as_its_next_incarnation() {
    let mut s = group(3, 0).registers();
    let [_, forgets, other] = s.cast();
    for round in 1..=3u32 {
        assert_eq!(s.add(1, 1), u64::from(round));
        s.node_mut(forgets).kill();
        let me = admit(&mut s, forgets);
        assert_eq!(me, MemberId::new(NodeId(forgets), Incarnation(round + 1)));
        settle(&mut s);
        s.converge();
    }

    // The group needs this node's vote now.
    s.node_mut(other).kill();
    assert_eq!(s.add(1, 1), 4);
}

/// An operator must not stop the next node in the middle of a replacement, so the group never
/// reports itself ready until the new node is a voter.
#[test]
fn a_group_is_not_ready_before_a_replaced_node_has_its_vote() {
    let mut s = group(3, 0).registers();
    let [leader, forgets, other] = s.cast();
    let overview = |world: &World| {
        let statuses = (1..=3).filter_map(|id| Some(world.node(id)?.status(world.now())));
        Overview::new(
            world
                .node(leader)
                .expect("the leader runs")
                .members_report(),
            statuses.collect(),
        )
    };
    s.until("all members are ready", |world| {
        overview(world).unready_reasons(None).is_empty()
    });

    s.node_mut(forgets).kill();
    for step in 0.. {
        assert!(step < 100_000, "the node becomes ready");
        if s.node(forgets).is_none() && step % 2000 == 0 {
            _ = s.cluster_mut().admit(forgets, true);
        }
        s.run_for(5 * US);

        let has_vote = s.node(forgets).is_some_and(|node| {
            node.committed_membership()
                .get(node.me())
                .is_some_and(|member| member.role == MemberRole::Voter)
        });
        let is_ready = overview(&s).unready_reasons(None).is_empty();
        let verdict = overview(&s).stop_verdict(NodeId(other));
        assert!(
            has_vote || !is_ready && !verdict.reasons.is_empty(),
            "step {step}"
        );
        if is_ready {
            assert_eq!(verdict.reasons, [""; 0]);
            break;
        }
    }

    s.node_mut(other).kill();
    assert_eq!(s.add(1, 1), 1);
}

/// A new node that has caught up still isn't ready until it has been promoted. A permanent learner
/// needs no promotion.
#[test]
fn a_node_that_waits_for_its_vote_is_not_ready() {
    let mut s = group(3, 2).registers();
    let [_, n2, n3] = s.cast();
    s.repeat("the learner is admitted", |world| {
        world.cluster_mut().admit(4, false)
    });
    s.until("the learner is ready", |world| {
        world
            .node(4)
            .is_some_and(|node| node.ready_until().is_some())
    });

    admit(&mut s, 5);
    // Without a majority, the leader can't commit the promotion, but it still sends heartbeats.
    let held = [n2, n3].map(|voter| s.hold("append_ack").from(voter));
    let status = |world: &World| world.node(5).expect("the node runs").status(world.now());
    s.until("the new node has executed the log", |world| {
        status(world).behind_us.is_some()
    });
    assert_eq!(status(&s).unready().as_deref(), Some("it has no vote yet"));
    assert_eq!(s.node(5).expect("the node runs").ready_until(), None);

    for rule in &held {
        s.release(rule);
    }
    s.until("the new node is ready", |world| {
        status(world).unready().is_none()
    });
    assert_eq!(voters(&s), [1, 2, 3, 5]);
}

/// A leader loses its state, because it ran in memory or its disk was replaced. It must be able to
/// rejoin and lead again.
#[test]
fn a_leader_that_lost_its_state_can_rejoin_and_lead() {
    for is_durable in [false, true] {
        let mut s = if is_durable {
            group(3, 0).durable()
        } else {
            group(3, 0)
        }
        .registers();
        let [old, _, _] = s.cast();
        assert_eq!(s.add(1, 1), 1);

        s.node_mut(old).kill();
        if is_durable {
            s.disk_mut(old).replace();
        }
        s.until_another_leads(old);

        admit(&mut s, old);
        settle(&mut s);
        assert_eq!(s.add(1, 1), 2);
        s.converge();
        assert_eq!(voters(&s), [1, 2, 3]);

        lead(&mut s, old);
        assert_eq!(s.add(1, 1), 3, "the node leads as its next incarnation");
        s.converge();
    }
}

/// Two of three nodes lose their state. The third must not commit anything alone, nor the other two
/// without it.
#[test]
fn a_majority_that_lost_its_state_decides_nothing() {
    let mut s = group(3, 0).registers();
    let [remembers, n2, n3] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.node_mut(n2).kill();
    s.node_mut(n3).kill();
    s.client(0).begin(Add(1, 1));
    for _ in 0..100 {
        for id in [n2, n3] {
            assert!(
                !s.cluster_mut().admit(id, true).is_ok_and(|me| me.is_some()),
                "without a majority no node can be admitted"
            );
        }
        s.run_for(10 * MS);
    }
    assert_eq!(outstanding(&s), 1, "nothing can be committed");
    assert_eq!(s.commit(remembers), s.node(remembers).unwrap().applied());

    // The two nodes start with their old identities, which the third must refuse.
    s.node_mut(n2).start();
    s.node_mut(n3).start();
    s.until("both nodes are refused and stop", |world| {
        world.host(n2).stopped().is_some() && world.host(n3).stopped().is_some()
    });
    assert_eq!(outstanding(&s), 1);
}

/// A group grows from one node to five and shrinks back to one, under load.
#[test]
fn a_group_grows_to_five_nodes_and_shrinks_to_one() {
    let mut s = group(1, 4).clients(2).registers();
    s.elect();

    let mut load = Load::default();
    for id in 2..=5 {
        load.more(&mut s);
        admit(&mut s, id);
        settle(&mut s);
        assert_eq!(voters(&s).len(), usize::from(id));
    }

    load.more(&mut s);
    for id in 1..=4 {
        remove(&mut s, id);
        load.more(&mut s);
    }

    load.finish(&mut s);
    assert_eq!((voters(&s), s.leader()), (vec![5], Some(5)));
}

/// A change would remove the last voter, refers to an unknown node or an address in use, or
/// overlaps another change. Each error must say why.
#[test]
fn impossible_changes_are_refused_with_a_reason() {
    let mut s = group(1, 2).registers();
    s.elect();
    let because = |error: ChangeError| CommandError::Change(error);
    let [n1, n2] = [1, 2].map(|id| MemberId::new(NodeId(id), Incarnation(1)));

    assert_eq!(
        s.cluster_mut().remove(1),
        Err(because(ChangeError::LastVoter(n1)))
    );
    assert_eq!(
        s.cluster_mut().remove(9),
        Err(because(ChangeError::Unknown(NodeId(9))))
    );
    assert_eq!(
        s.cluster_mut().request_transfer(Some(9)),
        Err(because(ChangeError::Unknown(NodeId(9))))
    );

    s.repeat("the node is admitted", |world| {
        world.cluster_mut().admit(2, false)
    });
    assert_eq!(
        s.cluster_mut().request_transfer(Some(2)),
        Err(because(ChangeError::NotVoter(n2)))
    );
    let there = s.cluster_mut().command(|node, now| {
        node.admit(now, &Applicant::announced(NodeId(3), addresses(2), false))
    });
    assert_eq!(there, Err(because(ChangeError::AddressTaken(n2))));
    assert_eq!(
        s.cluster_mut().remove(1),
        Err(because(ChangeError::LastVoter(n1))),
        "a learner does not count as a voter"
    );

    remove(&mut s, 2);
    s.node_mut(2).kill();
    admit(&mut s, 2);
    settle(&mut s);

    // Other changes are refused while one is in progress. This one can't commit without node 2's
    // acknowledgements.
    let acks = s.lose("append_ack").from(2);
    assert_eq!(s.cluster_mut().admit(3, true), Ok(None));
    assert_eq!(
        s.cluster_mut().admit(3, true),
        Err(because(ChangeError::InProgress))
    );
    assert_eq!(
        s.cluster_mut().remove(2),
        Err(because(ChangeError::InProgress))
    );
    s.stop(&acks);
    settle_except(&mut s, 3);
}

/// With one of three nodes dead, removing another would leave no working majority.
#[test]
fn a_removal_that_would_leave_no_majority_is_refused() {
    let mut s = group(3, 0).registers();
    let [leader, dead, other] = s.cast();
    s.node_mut(dead).kill();
    s.run_for(200 * MS);

    let refused = s.cluster_mut().remove(other);
    assert!(
        matches!(
            refused,
            Err(CommandError::Change(ChangeError::NoQuorum(id, 1, 2))) if id.node() == NodeId(other)
        ),
        "{refused:?}"
    );
    assert_eq!(s.add(1, 1), 1, "the group still works");

    // The same applies to a new leader that hasn't yet noticed the dead node.
    s.cluster_mut().request_transfer(Some(other)).unwrap();
    let new = s.until_another_leads(leader);
    assert!(s.cluster_mut().remove(leader).is_err());
    assert_eq!(s.leader(), Some(new));
    assert_eq!(s.add(1, 1), 2);
}

/// A backup taken from a deposed leader would miss its successor's writes. See
/// docs/internals/protocol/membership.md#clients-and-a-group-that-changes.
#[test]
fn a_leader_that_is_cut_off_is_no_source_for_a_backup() {
    let mut s = group(3, 0).registers();
    let [old, ..] = s.cast::<3>();
    let seen_at = |s: &Scenario, leader: u16, heard: &[u16]| {
        let node = |id| s.node(id).expect("the node runs");
        let statuses = heard
            .iter()
            .map(|id| node(*id).status(s.local_now(Party::Node(*id))));
        Overview::new(node(leader).members_report(), statuses.collect())
    };
    assert!(seen_at(&s, old, &[1, 2, 3]).confirmed_leader().is_ok());

    // Broken connections look like the leader exited, so the followers elect another immediately.
    s.network_mut().isolate(old, &[]);
    for id in (1..=3).filter(|id| *id != old) {
        s.node_mut(id).break_connection(old);
    }
    s.until_another_leads(old);
    assert_eq!(s.add(1, 1), 1);

    let overview = seen_at(&s, old, &[old]);
    let status = overview
        .leader()
        .expect("the old leader has not noticed its successor");
    assert!(
        status.applied == status.last
            && status.last < s.commit(s.leader().expect("another node leads"))
    );
    assert!(overview.confirmed_leader().is_err());
}
