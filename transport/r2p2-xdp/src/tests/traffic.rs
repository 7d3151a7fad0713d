//! Which path datagrams take, and that the kernel accepts our frames.

use std::net::{Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use r2p2::Address;
use r2p2_udp::{Provider, ReceiveBatch, SocketId, TransmitBatch};

use super::{FIRST, GROUP, PORT, Peer, address, at, bind, clock, join, network, until, xdp};
use crate::sys::xsk::RECEIVE_RING;

const SECOND: SocketId = SocketId(1);

/// The kernel verifies both checksums of a frame that comes from a ring.
#[test]
fn datagrams_of_every_length_use_the_rings_in_both_directions() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let mut node = Peer::xdp(&host);
    let mut client = Peer::kernel(&other);
    let start = clock().now();
    node.warm_up(at(2), &mut client, FIRST);

    let mut interruptions = 0;
    for len in 0..=1472 {
        let payload: Vec<u8> = (0..len).map(|at| (at * 31 + len) as u8).collect();
        client.send(at(1), &[&payload]);
        assert_eq!(node.expect(FIRST, &payload), at(2));

        // A datagram uses the socket if it refreshes its route, or if the route has expired during
        // a pause of this process.
        let before = node.counters().ring_transmitted_datagrams;
        let mut sent = 0;
        until("a datagram of this length uses the ring", || {
            sent += 1;
            node.send(at(2), &[&payload]);
            assert_eq!(client.expect(FIRST, &payload), at(1));
            node.counters().ring_transmitted_datagrams > before
        });
        interruptions += u128::from(sent > 1);
    }
    assert_eq!(node.counters().ring_received_datagrams, 1473);

    // The route is refreshed once a second. The monitor also drops it if the kernel has reported a
    // change, as it may on a new link, but only looks every 100 ms. A pause raises this allowance,
    // so it can't fail the test. How long an interruption lasts depends on the monitor's thread,
    // which is why we don't count datagrams.
    let elapsed = clock().now().since(start).as_millis();
    let allowance = (elapsed / 1000 + 1) + (elapsed / 100 + 1);
    assert!(
        interruptions <= allowance,
        "{interruptions} lengths first used the socket, but at most {allowance} may"
    );
}

#[test]
fn the_socket_carries_runs_fragments_local_peers_and_ipv6() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let any = if host.ip("-6 address").is_empty() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        std::net::IpAddr::from(Ipv6Addr::UNSPECIFIED)
    };
    let mut node = host.run(|| Peer::open(&xdp(), [bind((any, PORT))]));
    let mut client = Peer::kernel(&other);
    node.warm_up(at(2), &mut client, FIRST);
    let before = node.counters();

    node.send(at(2), &[&[1; 1400], &[2; 1400], &[3; 200]]);
    client.expect(FIRST, &[3; 200]);
    node.send(at(2), &[b"stays before the large one", &[4; 5000]]);
    client.expect(FIRST, &[4; 5000]);
    client.send(at(1), &[&[5; 5000]]);
    node.expect(FIRST, &[5; 5000]);
    let loopback = if any.is_ipv6() {
        Address::v6(Ipv6Addr::LOCALHOST, PORT)
    } else {
        at(1)
    };
    for local in [
        at(1),
        at(1),
        Address::v4(Ipv4Addr::LOCALHOST, PORT),
        loopback,
    ] {
        node.send(local, &[b"local"]);
        node.expect(FIRST, b"local");
    }

    assert_eq!(
        node.counters().ring_transmitted_datagrams,
        before.ring_transmitted_datagrams
    );
    assert_eq!(node.counters().ring_received_datagrams, 0);
    client.send(at(1), &[b"small"]);
    node.expect(FIRST, b"small");
    assert_eq!(node.counters().ring_received_datagrams, 1);
}

#[test]
fn a_batch_may_have_more_datagrams_than_the_ring() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let mut node = Peer::xdp(&host);
    let mut receiver = Peer::xdp(&other);
    node.warm_up(at(2), &mut receiver, FIRST);
    let before = node.counters();

    // Growing lengths form no run.
    let payloads: Vec<_> = (9..1000).map(|len| vec![0; len]).collect();
    node.send(
        at(2),
        &payloads.iter().map(Vec::as_slice).collect::<Vec<_>>(),
    );

    let mut lengths = Vec::new();
    until("all datagrams arrive", || {
        lengths.extend(
            receiver
                .poll(FIRST)
                .iter()
                .map(|received| received.bytes.len())
                .filter(|len| *len > 8),
        );
        lengths.len() >= payloads.len()
    });
    assert!(lengths.into_iter().eq(9..1000));
    assert_eq!(
        node.counters().transmitted_datagrams - before.transmitted_datagrams,
        991
    );
}

#[test]
fn all_receive_queues_are_redirected() {
    let Some((_switch, [host, other])) = network(4) else {
        return;
    };
    let mut node = Peer::xdp(&host);

    for port in 0..64_u16 {
        other.run(|| {
            bind((address(2), 9000 + port))
                .send_to(&port.to_be_bytes(), at(1))
                .unwrap()
        });
        node.expect(FIRST, &port.to_be_bytes());
    }
    assert_eq!(node.counters().ring_received_datagrams, 64);
}

#[test]
fn a_flood_of_one_port_takes_no_frames_from_another() {
    const FLOOD: u64 = 12_000;
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let mut node = host.run(|| {
        Peer::open(
            &xdp(),
            (PORT..PORT + 4).map(|port| bind((address(1), port))),
        )
    });
    let mut attacker = Peer::xdp(&other);
    attacker.warm_up(at(1), &mut node, FIRST);
    let before = node.counters().ring_received_datagrams;

    for port in [PORT, PORT + 2, PORT + 3] {
        for _ in 0..FLOOD {
            attacker.send(Address::v4(address(1), port), &[b"flood"]);
        }
    }
    attacker.send(Address::v4(address(1), PORT + 1), &[b"heartbeat"]);
    node.expect(SECOND, b"heartbeat");

    assert_eq!(node.poll(FIRST).len(), RECEIVE_RING as usize);
    assert_eq!(
        node.counters().ring_received_datagrams - before,
        u64::from(RECEIVE_RING)
    );
    assert!(node.counters().datagrams_dropped_kernel > FLOOD / 2);
}

#[test]
fn a_socket_and_its_ring_share_the_budget() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let mut node = Peer::xdp(&host);
    let mut remote = Peer::kernel(&other);
    let mut local = host.run(|| Peer::open(&Provider::default(), [bind((address(1), 0))]));
    remote.send(at(1), &[b"resolves the neighbour"]);
    node.expect(FIRST, b"resolves the neighbour");

    for _ in 0..100 {
        remote.send(at(1), &[b"remote"]);
        local.send(at(1), &[b"local"]);
    }
    let mut batch = ReceiveBatch::new();
    assert_eq!(node.0.receive(FIRST, 20, &mut batch).unwrap(), 20);
    assert_eq!(
        batch
            .iter()
            .filter(|received| received.bytes == b"remote")
            .count(),
        10
    );
}

#[test]
fn a_group_goes_to_the_kernel_while_the_host_has_another_member() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let group = Address::v4(GROUP, PORT + 1);
    let mut node = host.run(|| Peer::open(&xdp(), [bind(at(1)), join()]));
    let mut sender = Peer::xdp(&other);
    sender.warm_up(group, &mut node, SECOND);
    assert!(node.0.counters(SECOND).ring_received_datagrams > 0);

    let mut aggregator = host.run(|| Peer::open(&Provider::default(), [join()]));
    sender.warm_up(group, &mut aggregator, FIRST);
    sender.send(group, &[b"for both"]);
    node.expect(SECOND, b"for both");
    for number in 0..20 {
        node.send(group, &[&[number]]);
        aggregator.expect(FIRST, &[number]);
    }
    assert_eq!(node.counters().ring_transmitted_datagrams, 0);

    drop(aggregator);
    let before = node.0.counters(SECOND).ring_received_datagrams;
    until("the group is redirected again", || {
        sender.warm_up(group, &mut node, SECOND);
        node.0.counters(SECOND).ring_received_datagrams > before
    });
}

#[test]
fn frames_go_through_a_router_and_have_the_chosen_source() {
    let Some((_switch, [host, router, remote])) = network(1) else {
        return;
    };
    let far = Ipv4Addr::new(10, 8, 0, 3);
    router
        .run(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1"))
        .unwrap();
    router.ip("address add 10.8.0.2/24 dev eth0");
    remote.ip("address flush dev eth0");
    remote.ip("address add 10.8.0.3/24 dev eth0");
    remote.ip("route add default via 10.8.0.2");
    let mut node = Peer::xdp(&host);
    let mut client = Peer::kernel(&remote);

    host.ip("route add 10.8.0.0/24 via 10.9.0.2 mtu 1000");
    host.ip("address add 10.9.0.11/24 dev eth0");
    node.0.sender().set_source(FIRST, Some(address(11).into()));
    node.warm_up(Address::v4(far, PORT), &mut client, FIRST);
    node.send(Address::v4(far, PORT), &[b"from the second address"]);
    assert_eq!(client.expect(FIRST, b"from the second address"), at(11));

    let before = node.counters().ring_transmitted_datagrams;
    node.send(Address::v4(far, PORT), &[&[1; 1200]]);
    client.expect(FIRST, &[1; 1200]);
    assert_eq!(
        node.counters().ring_transmitted_datagrams,
        before,
        "the kernel has to fragment it"
    );

    until("the new address is redirected", || {
        client.send(at(11), &[b"request"]);
        node.expect(FIRST, b"request");
        node.counters().ring_received_datagrams > 0
    });
}

/// The receiver is silent, so only the kernel's own probes can discover the change.
#[test]
#[ignore = "second tier"]
fn a_new_mac_address_of_a_neighbour_is_discovered() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    host.ip("ntable change name arp_cache dev eth0 base_reachable 200 delay_probe 200 retrans 100");
    let mut node = Peer::xdp(&host);
    let mut client = Peer::kernel(&other);
    node.warm_up(at(2), &mut client, FIRST);

    other.ip("link set eth0 address 02:00:00:00:00:99");
    client.poll(FIRST);
    node.warm_up(at(2), &mut client, FIRST);
}

#[test]
fn two_threads_share_the_transmit_ring() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let mut node = Peer::xdp(&host);
    let mut receiver = Peer::xdp(&other);
    node.warm_up(at(2), &mut receiver, FIRST);

    std::thread::scope(|scope| {
        for thread in 0..2 {
            let sender = node.0.sender();
            scope.spawn(move || {
                let mut batch = TransmitBatch::new();
                for number in 0..=u8::MAX {
                    batch.push(FIRST, at(2), Bytes::from(vec![thread, number]));
                    sender.transmit(&mut batch).unwrap();
                }
            });
        }
    });

    let mut payloads = Vec::new();
    until("all datagrams arrive", || {
        let batch = receiver.poll(FIRST);
        payloads.extend(
            batch
                .iter()
                .filter_map(|received| <[u8; 2]>::try_from(received.bytes).ok()),
        );
        payloads.len() >= 512
    });
    payloads.sort_unstable();
    assert!(payloads.into_iter().map(u16::from_be_bytes).eq(0..512));
}
