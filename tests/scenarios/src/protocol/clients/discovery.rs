//! Clients follow their group through membership changes.
//!
//! See docs/internals/protocol/membership.md#clients-and-a-group-that-changes.

use hovercraft_core::{Mode, NodeId};
use lab::Scenario;
use lab::scenario::Setup;
use prerequisites::sample;
use r2p2::client::Route;
use simulator::World;
use simulator::flight::Party;
use simulator::registers::Request::{Add, Get};

use crate::common::{MS, SECOND};
use crate::protocol::operator::{Load, admit, group, lead, remove, settle};

/// A cluster with two clients that know only the first three nodes, and route requests as `mode`
/// requires.
fn clients(mode: Mode, unicast: bool) -> Setup {
    group(3, 3).clients(2).with(|config| {
        config.unicast = unicast;
        config.node.mode = mode;
        config.client.fan_out = if mode == Mode::Raft {
            Route::Sticky
        } else {
            Route::Group
        };
    })
}

fn nodes(s: &Scenario, client: usize) -> Vec<NodeId> {
    let world: &World = s;
    world
        .client(client)
        .nodes()
        .iter()
        .map(|(node, _)| *node)
        .collect()
}

const NEW: [NodeId; 3] = [NodeId(4), NodeId(5), NodeId(6)];

/// All three nodes that the clients know are replaced in turn, under load. Every operation must
/// succeed and take effect exactly once.
#[test]
fn clients_follow_a_group_whose_nodes_are_all_replaced() {
    for mode in [Mode::Hovercraft, Mode::Raft] {
        for unicast in [true, false] {
            for seed in sample(0..10, 1) {
                let setup = clients(mode, unicast).seed(seed).with(|config| {
                    config.network.loss = 0.01;
                    config.node.durable = seed % 2 == 1;
                });
                let mut s = setup.registers();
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
                    load.more(&mut s);
                    load.rest(&mut s);
                }

                load.finish(&mut s);
                settle(&mut s);
                for client in 0..2 {
                    s.client(client).value(Get(1));
                    s.run_for(500 * MS);
                    assert_eq!(
                        nodes(&s, client),
                        NEW,
                        "{mode:?} unicast {unicast} seed {seed}"
                    );
                }
                s.converge();
            }
        }
    }
}

/// A client that was idle while two of three nodes were replaced must find the group through the
/// remaining one.
///
/// 1. Client 1 is idle while nodes 1 and 2 are replaced by 4 and 5. Node 4 becomes the leader.
/// 2. Client 1 sends an operation. The only current member it knows is node 3, a follower, which in
///    `raft` mode even ignores requests.
/// 3. Node 3 must report the members, and the operation must succeed.
#[test]
fn an_idle_client_finds_the_group_through_one_known_node() {
    for mode in [Mode::Hovercraft, Mode::Raft] {
        let mut s = clients(mode, true).registers();
        s.elect();
        assert_eq!(s.add(1, 1), 1);
        assert_eq!(s.client(1).value(Add(1, 1)), 2);

        for old in [1, 2] {
            admit(&mut s, old + 3);
            settle(&mut s);
            remove(&mut s, old);
            s.node_mut(old).kill();
            s.add(1, 1);
        }
        lead(&mut s, 4);
        assert_eq!(
            nodes(&s, 1),
            [1, 2, 3].map(NodeId),
            "client 1 does not know the new nodes yet"
        );

        assert_eq!(s.client(1).value(Add(1, 1)), 5);
        s.run_for(500 * MS);
        assert_eq!(nodes(&s, 1), [3, 4, 5].map(NodeId));
        let world: &World = &s;
        let asked = world.client(1).search_counters().asked_in_silence;
        assert_eq!(
            asked > 0,
            mode == Mode::Raft,
            "requests go unanswered only in raft mode"
        );

        // The client now knows the new members, so it no longer needs any of its configured nodes.
        admit(&mut s, 6);
        settle(&mut s);
        remove(&mut s, 3);
        s.node_mut(3).kill();
        assert_eq!(s.client(1).value(Add(1, 1)), 6);
    }
}

/// A client learns of a newer epoch from a node that dies before it can report the members, so the
/// client must ask another node.
#[test]
fn a_client_asks_another_node_for_the_members_if_the_first_one_dies() {
    let mut s = clients(Mode::Raft, true).registers();
    s.elect();
    s.add(1, 1);
    lead(&mut s, 1);

    let queries = s
        .hold("request")
        .from(Party::Client(0))
        .to(Party::Node(1))
        .which(|flight| flight.packet.ends_with(b"members"));
    admit(&mut s, 4);
    settle(&mut s);
    s.add(1, 1);
    s.run_for(MS);
    assert!(queries.hits() > 0, "the query to node 1 is held");

    s.node_mut(1).kill();
    s.until_another_leads(1);
    assert_eq!(s.add(1, 1), 3);
    s.run_for(SECOND);
    assert_eq!(
        nodes(&s, 0),
        [1, 2, 3, 4].map(NodeId),
        "a dead node is still a member"
    );
}

/// A node that starts from a snapshot never executed the membership entries. Its replies must still
/// carry the current epoch, both after joining and after a restart.
#[test]
fn a_node_started_from_a_snapshot_names_the_current_epoch() {
    let setup = clients(Mode::Hovercraft, true).with(|config| {
        config.node.durable = true;
        config.node.limits.retention.entries_max = 20;
        config.node.limits.snapshots.after_entries = 50;
    });
    let mut s = setup.registers();
    s.elect();
    admit(&mut s, 4);
    settle(&mut s);

    for register in 0..300 {
        s.add(1000 + register, 1);
    }
    s.converge();

    admit(&mut s, 5);
    settle(&mut s);
    s.converge();

    let epoch = s.nodes().members().expect("there is a leader").epoch;
    let named = |s: &Scenario, id| {
        let world: &World = s;
        world.applier(id).map(|applier| {
            (
                applier.membership_epoch(),
                applier.counters().writes_applied < 250,
            )
        })
    };
    assert_eq!(
        named(&s, 5),
        Some((epoch, true)),
        "after it joined from a snapshot"
    );

    for register in 0..100 {
        s.add(1000 + register, 1);
    }
    s.converge();
    s.node_mut(5).kill();
    s.node_mut(5).start();
    assert_eq!(
        named(&s, 5),
        Some((epoch, true)),
        "after it restarted from its own snapshot"
    );
}
