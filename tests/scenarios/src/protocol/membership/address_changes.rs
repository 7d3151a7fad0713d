//! Members whose addresses change.
//!
//! See docs/internals/protocol/networks.md#members-that-move.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::rc::Rc;

use lab::Scenario;
use r2p2::Address;
use r2p2::client::Outcome;
use simulator::registers::Request::{Add, Get};
use simulator::world::peer_address;
use simulator::{Flight, World};

use crate::common::MS;

/// Each node moves to a new address in turn, under load. No request may fail, and the log must
/// record the new addresses.
#[test]
fn all_nodes_move_one_after_the_other_and_no_request_fails() {
    for is_durable in [false, true] {
        let mut s = Scenario::cluster(3)
            .with(|config| config.node.durable = is_durable)
            .clients(2)
            .registers();
        s.elect();

        let mut count = 0;
        for id in 1..=3 {
            s.node_mut(id).move_host();
            for _ in 0..20 {
                s.client(0).begin(Add(1, 1));
                s.client(1).begin(Get(1));
                count += 1;
                assert!(matches!(
                    s.client(0).end(1).remove(0).outcome,
                    Outcome::Ok(_)
                ));
                assert!(matches!(
                    s.client(1).end(1).remove(0).outcome,
                    Outcome::Ok(_)
                ));
            }
            s.until("the log records the new address", states_addresses);
        }

        assert_eq!(s.get(1), count);
        s.converge();
    }
}

/// All nodes restart at new addresses, and can only find each other through their configuration.
#[test]
fn a_restarted_group_finds_itself_at_new_addresses() {
    let mut s = Scenario::cluster(3).durable().registers();
    s.elect();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(300 * MS);

    for id in 1..=3 {
        s.node_mut(id).kill();
        s.node_mut(id).move_host();
    }
    for id in 1..=3 {
        s.node_mut(id).start();
    }
    for to in 1..=3 {
        for of in 1..=3 {
            s.node_mut(to).announce_address(of);
        }
    }

    s.until("a node leads", |world| world.leader().is_some());
    s.until("the log records the new addresses", states_addresses);
    assert_eq!(s.add(1, 1), 2);
}

/// An attacker replays a member's datagram from its own address. The group must not redirect that
/// member's traffic to it.
#[test]
fn a_repeated_datagram_does_not_move_a_member() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, follower, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(100 * MS);

    let thief = Address::v4(Ipv4Addr::new(10, 9, 0, 9), 9100);
    let seen = Rc::new(RefCell::new(None));
    let there = Rc::clone(&seen);
    let keep = move |flight: &Flight<'_>| {
        *there.borrow_mut() = Some(flight.packet.clone());
        true
    };
    s.watch("append_ack").from(follower).to(leader).which(keep);
    s.run_for(100 * MS);
    let packet = seen.take().expect("a follower acknowledges heartbeats");

    let to = peer_address(leader);
    s.network_mut().send_raw(thief, to, packet);
    s.run_for(100 * MS);
    assert_eq!(
        s.network_mut().take_received(thief).len(),
        1,
        "the attacker gets one challenge"
    );
    assert_eq!(s.add(1, 1), 2);
    s.run_for(100 * MS);
    assert_eq!(
        s.network_mut().take_received(thief).len(),
        0,
        "and nothing else"
    );
}

/// A NAT gives each of a member's replies a different source port.
#[test]
fn a_member_that_always_answers_from_elsewhere_is_asked_only_twice() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, follower, _] = s.cast();
    let seen = Rc::new(RefCell::new(None));
    let there = Rc::clone(&seen);
    s.watch("located")
        .from(follower)
        .to(leader)
        .which(move |flight: &Flight<'_>| {
            *there.borrow_mut() = Some(flight.packet.to_vec());
            true
        });

    s.node_mut(follower).move_host();
    s.until("the log records the new address", states_addresses);
    let mut located = seen.take().expect("the member has proved its address");

    let mut challenges = 0;
    for port in 9100..9110 {
        let source = Address::v4(Ipv4Addr::new(10, 9, 0, 9), port);
        s.network_mut()
            .send_raw(source, peer_address(leader), located.clone().into());
        s.run_for(MS);
        let Some(locate) = s.network_mut().take_received(source).pop() else {
            break;
        };
        challenges += 1;
        // The number is the last field of a Locate, and is at the same offset in a Located.
        let number = locate.len() - 8..locate.len();
        located[number.clone()].copy_from_slice(&locate[number]);
    }
    assert_eq!(
        challenges, 1,
        "only the first wrong number causes another challenge"
    );
}

/// All running nodes move at the same time, in a network without multicast. Only the name server
/// knows where they are, and the gateway doesn't query it.
#[test]
fn nodes_clients_and_the_gateway_follow_when_all_nodes_move_simultaneously() {
    let mut s = Scenario::cluster(3)
        .with(|config| {
            config.unicast = true;
            config.gateway = Some(Default::default());
        })
        .registers();
    s.elect();
    assert_eq!(s.add(1, 1), 1);

    for id in 1..=3 {
        s.node_mut(id).move_host();
    }
    s.run_for(500 * MS);
    s.cluster_mut().publish_addresses();
    assert_eq!(s.add(1, 1), 2);
    s.until("the log records the new addresses", states_addresses);
    s.until("the gateway knows them", |world| {
        world.gateway().is_some_and(|gateway| gateway.epoch() > 1)
    });
}

/// A new container has a member's name, but not its state. See docs/internals/protocol/restart.md.
#[test]
fn a_process_without_state_is_refused_at_a_new_address() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, follower, _] = s.cast();
    s.run_for(300 * MS);

    s.node_mut(follower).kill();
    s.node_mut(follower).move_host();
    s.node_mut(follower).start();
    s.cluster_mut().publish_addresses();
    s.until("the process is refused", |world| {
        world.host(follower).stopped().is_some()
    });
    assert_eq!(s.node(leader).expect("it runs").membership().epoch, 1);
}

pub(super) fn states_addresses(world: &World) -> bool {
    let Some(leader) = world.leader().and_then(|leader| world.node(leader)) else {
        return false;
    };
    let members = &leader.committed_membership().members;
    members
        .iter()
        .all(|(id, member)| member.addresses == world.host(id.node().0).addresses())
}
