//! Clients without sessions, such as the published C implementation.
//!
//! See docs/internals/protocol/sessions.md.

use std::time::Duration;

use bytes::Bytes;
use lab::Scenario;
use r2p2::Address;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, MessageType, Policy, write_ack};
use simulator::Registers;
use simulator::registers::Request::{self, Add, Get};
use simulator::world::{gateway_address, request_address};

use crate::common::{MS, SECOND};
use crate::protocol::network::routers;

const SOON: Duration = Duration::from_millis(1);

pub(crate) fn port(number: u16) -> Address {
    Address::new([10, 9, 9, 9], 33_000 + number)
}

/// Returns the packets of a request whose body is padded to at least `len` bytes.
pub(crate) fn packets(policy: Policy, rid: u16, request: Request, len: usize) -> Vec<Bytes> {
    let mut body = request.encode().to_vec();
    body.resize(body.len().max(len), 0);
    let head = MessageHead {
        kind: MessageType::Request,
        policy,
        rid,
        extensions: Extensions::default(),
    };
    let mut packets = Vec::new();
    write_packets(&head, &body, 1472, &mut |packet| packets.push(packet))
        .expect("the request is short");
    packets
}

fn packet(rid: u16, request: Request) -> Bytes {
    packets(Policy::Replicated, rid, request, 0).remove(0)
}

/// Sends a request to the group, and returns the number of replies.
fn ask(s: &mut Scenario, from: Address, rid: u16, request: Request) -> usize {
    s.network_mut()
        .send_raw_to_group(from, packet(rid, request));
    s.run_for(SOON);
    s.network_mut().take_received(from).len()
}

/// A restarted client counts rids from 1 again. If its reads were treated as duplicates, it would
/// get no reply for 6 s.
#[test]
fn a_restarted_client_gets_answers_to_the_same_reads() {
    let mut s = Scenario::cluster(3).registers();
    let [_, follower, _] = s.cast();
    for rid in [1, 2, 3, 1, 2, 3, 3] {
        assert_eq!(ask(&mut s, port(0), rid, Get(1)), 1, "request {rid}");
    }

    for _ in 0..2 {
        s.network_mut()
            .send_raw(port(0), request_address(follower), packet(1, Get(1)));
        s.run_for(60 * MS);
        assert_eq!(
            s.network_mut().take_received(port(0)).len(),
            1,
            "only a follower has received the request"
        );
    }
}

/// Multicast is slower than the Append, so a follower receives the read after it has been ordered.
#[test]
fn a_read_that_reaches_a_follower_late_is_answered_once() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, follower, _] = s.cast();
    for node in [leader, follower] {
        s.network_mut()
            .send_raw(port(0), request_address(node), packet(1, Get(1)));
        s.run_for(SOON * 5);
    }

    s.run_for(200 * MS);
    assert_eq!(s.network_mut().take_received(port(0)).len(), 1);
}

/// The C client shares one rid counter among 128 ports, so it wraps before any single port has sent
/// enough newer requests.
#[test]
fn a_write_is_new_when_the_ids_of_its_host_have_wrapped() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.limits.sessionless.newer_max = 16)
        .registers();
    let leader = s.elect();
    for round in 1..=3 {
        assert_eq!(
            [(); 2].map(|()| ask(&mut s, port(0), 0, Add(1, 1))),
            [1, 0],
            "a write and its duplicate"
        );
        assert_eq!(s.service::<Registers>(leader).value(1), round);
        for rid in 1..32 {
            assert_eq!(ask(&mut s, port(rid % 8), rid, Get(1)), 1);
        }
    }
}

/// A client that reuses a rid within 20 ms needs another ACK, or it waits forever. See
/// docs/internals/protocol/wire.md#multi-packet-messages.
#[test]
fn long_requests_with_the_same_ids_are_acknowledged_again() {
    let mut s = Scenario::cluster(3).registers();
    let leader = s.elect();
    s.run_for(SOON * 5);

    for rid in [1, 2, 1, 2] {
        let mut packets = packets(Policy::Replicated, rid, Get(1), 2000).into_iter();
        s.network_mut()
            .send_raw_to_group(port(0), packets.next().expect("there are three packets"));
        s.run_for(SOON);
        assert_eq!(s.network_mut().take_received(port(0)), [write_ack(rid)]);

        for packet in packets {
            s.network_mut()
                .send_raw(port(0), request_address(leader), packet);
        }
        s.run_for(SOON * 3);
        assert_eq!(s.network_mut().take_received(port(0)).len(), 1);
    }
}

/// A restarted client must not receive the reply to a request from its previous process. See
/// docs/internals/protocol/flow-control.md.
#[test]
fn a_new_request_replaces_one_with_its_id_that_waits_in_the_router() {
    let mut s = routers::one_worker().registers();
    routers::await_worker(&mut s);
    s.node_mut(1).resign();
    s.node_mut(1).kill();

    for amount in [1, 5, 5] {
        s.run_for(SOON);
        s.network_mut().send_raw(
            port(0),
            gateway_address(),
            packets(Policy::LoadBalanced, 1, Add(1, amount), 0).remove(0),
        );
    }

    s.run_for(SOON);
    s.node_mut(1).start();
    s.run_for(SOON * 5);
    assert_eq!(
        (
            s.network_mut().take_received(port(0)).len(),
            s.service::<Registers>(1).value(1)
        ),
        (1, 5)
    );
}

/// A restarted C client sends the same bytes with the same RPC id. They count as a duplicate for 6
/// s and as a new request after that, whichever node receives them.
#[test]
fn the_same_bytes_are_a_new_request_later_at_every_node() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, follower, _] = s.cast();
    let client: Address = "10.9.9.9:33000".parse().unwrap();
    let packet: Bytes = [&[0xcc, 8, 1, 0xc0, 0, 1, 0, 1][..], &Add(1, 1).encode()]
        .concat()
        .into();

    for (value, node) in [(1, follower), (2, leader), (3, follower)] {
        s.network_mut()
            .send_raw(client, request_address(node), packet.clone());
        s.run_for(100 * MS);
        assert_eq!(
            s.network_mut().take_received(client).len(),
            1,
            "the request to n{node} is answered"
        );
        assert_eq!(s.service::<Registers>(leader).value(1), value);
        s.run_for(7 * SECOND);
    }
    s.converge();
}
