//! Nodes that rejoin, and then encounter the data or log entries of an earlier incarnation.
//!
//! See docs/internals/protocol/restart.md.

use hovercraft_core::admin::Applicant;
use hovercraft_core::membership::UNCLAIMED;
use hovercraft_core::node::StopReason;
use hovercraft_core::{Incarnation, NodeId};
use lab::Scenario;
use r2p2::wire::{Header, Packet};
use simulator::registers::Request::Add;
use simulator::world::{Launch, addresses, client_address, request_address};
use simulator::{Flight, Party};

use crate::common::MS;
use crate::protocol::operator::{admit, remove, settle};

/// Returns a durable cluster with register 1 set to 1, and one of its followers.
fn cluster_and_follower() -> (Scenario, u16) {
    let mut s = Scenario::cluster(3).durable().registers();
    let [_, follower, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.converge();
    (s, follower)
}

/// Starts a node with an earlier incarnation's data, and waits until the group stops it.
#[track_caller]
fn start_superseded(s: &mut Scenario, id: u16) {
    s.node_mut(id).start();
    s.until("the node stops", |world| world.host(id).stopped().is_some());
    let reason = s.host(id).stopped();
    assert!(
        matches!(reason, Some(StopReason::OtherIncarnation { .. })),
        "{reason:?}"
    );
}

/// Waits until a starting node is a voter, and returns its incarnation.
#[track_caller]
fn await_vote(s: &mut Scenario, id: u16) -> Incarnation {
    s.until("the node votes", |world| {
        world.node(id).is_some() && world.nodes().members_settled()
    });
    s.converge();
    s.node(id).expect("the node runs").me().incarnation()
}

fn stores_set_aside(s: &Scenario) -> u64 {
    s.counter_totals()["stale_stores_set_aside"]
}

/// Whether a datagram is part of an operation, rather than a query or keep-alive.
fn is_of_operation(flight: &Flight<'_>) -> bool {
    let header = Header::parse(&Packet::new_checked(&flight.packet[..]).unwrap()).unwrap();
    header
        .extensions
        .session
        .is_some_and(|session| session.seq != 0)
}

#[test]
fn a_returned_volume_is_set_aside_and_its_node_admitted_again() {
    let (mut s, id) = cluster_and_follower();
    let volume = s.disk_mut(id).unmount();
    s.node_mut(id).start_with(Launch::default());
    assert_eq!(await_vote(&mut s, id), Incarnation(2));
    assert_eq!(s.add(1, 1), 2);

    s.disk_mut(id).mount(volume);
    start_superseded(&mut s, id);
    assert_eq!(
        stores_set_aside(&s),
        0,
        "the data stays until a leader has admitted the node"
    );

    s.node_mut(id).start();
    assert_eq!(await_vote(&mut s, id), Incarnation(3));
    assert_eq!(stores_set_aside(&s), 1);
    assert_eq!(s.get(1), 2);
}

/// The process without the volume dies after its predecessor's removal has started, but before it's
/// added itself.
#[test]
fn a_returned_volume_rejoins_if_its_successor_is_only_awaited() {
    let (mut s, id) = cluster_and_follower();
    let leader = s.first_leader();
    let volume = s.disk_mut(id).unmount();
    s.node_mut(id).start_with(Launch::default());
    s.until("the removal starts", |world| {
        world
            .node(leader)
            .unwrap()
            .membership()
            .awaited
            .contains(&NodeId(id))
    });
    s.node_mut(id).kill();
    settle(&mut s);
    assert!(s.nodes().members().unwrap().member_of(NodeId(id)).is_none());

    s.disk_mut(id).mount(volume);
    start_superseded(&mut s, id);
    s.node_mut(id).start();
    assert_eq!(await_vote(&mut s, id), Incarnation(2));
    assert_eq!(stores_set_aside(&s), 1);
}

#[test]
fn old_data_claims_a_member_announced_elsewhere_only_with_join() {
    let (mut s, id) = cluster_and_follower();
    s.node_mut(id).kill();
    remove(&mut s, id);
    let elsewhere = Applicant::announced(NodeId(id), addresses(9), false);
    let successor = s.repeat("the successor is announced", |world| {
        world
            .cluster_mut()
            .command(|node, now| node.admit(now, &elsewhere))
    });

    start_superseded(&mut s, id);
    s.node_mut(id).start();
    s.run_for(300 * MS);
    assert!(s.host(id).is_starting());
    assert_eq!(
        s.nodes().members().unwrap().boot_ids.get(&successor),
        Some(&UNCLAIMED)
    );
    assert_eq!(stores_set_aside(&s), 0);

    s.node_mut(id).kill();
    s.node_mut(id).join();
    assert_eq!(await_vote(&mut s, id), successor.incarnation());
}

#[test]
fn a_rejoined_node_answers_the_entries_of_its_predecessor_only_if_they_are_retransmitted() {
    let mut s = Scenario::cluster(3).clients_send_once().registers();
    let [_, id, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    // The client never acknowledges these replies, so they stay in its session's cache.
    let client = Party::Client(0);
    let replies = s
        .watch("response")
        .from(id)
        .to(client)
        .which(is_of_operation);
    s.lose("response").to(client);
    let (sender, requests) = std::sync::mpsc::channel();
    let capture = s
        .watch("request")
        .from(client)
        .to(id)
        .which(move |flight| sender.send(flight.packet.clone()).is_ok());
    s.client(0).begin_many(20, Add(1, 1));
    s.run_for(20 * MS);
    s.stop(&capture);
    let of_predecessor = replies.hits();
    assert!(of_predecessor > 0);

    s.node_mut(id).kill();
    admit(&mut s, id);
    assert_eq!(await_vote(&mut s, id), Incarnation(2));
    assert_eq!(replies.hits(), of_predecessor);

    for packet in requests.try_iter() {
        s.network_mut()
            .send_raw(client_address(0), request_address(id), packet);
    }
    s.until("the retransmissions are answered", |_| {
        replies.hits() >= 2 * of_predecessor
    });
}
