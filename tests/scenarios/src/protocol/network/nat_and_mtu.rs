//! Clients behind NAT, and paths with a small MTU.
//!
//! See docs/internals/protocol/networks.md#clients-behind-nat and
//! docs/internals/protocol/networks.md#length-of-datagrams.

use hovercraft_core::client::GATEWAY_BYPASS_TIMEOUTS;
use hovercraft_multicast::gateway::GatewayConfig;
use lab::Scenario;
use r2p2::client::{Class, Outcome};
use simulator::Party;
use simulator::registers::Request::{Add, Get};
use simulator::world::Nat;

use crate::common::MS;

/// No request from behind NAT may time out, not even the first, and whichever node answers.
#[test]
fn a_client_behind_nat_never_waits_for_a_timeout() {
    for (nat, has_gateway) in [
        (Nat::Cone, false),
        (Nat::Symmetric, false),
        (Nat::Cone, true),
    ] {
        let mut s = Scenario::cluster(3)
            .clients(4)
            .with(|config| {
                config.client.remote = true;
                config.client.direct_reads = false;
                config.gateway = has_gateway.then(GatewayConfig::default);
            })
            .registers();
        let [leader, follower, _] = s.cast();
        s.run_for(300 * MS);

        for client in 0..4 {
            s.network_mut().set_nat(client, Some(nat));
            s.client(client).begin_many(20, Add(1, 1));
            s.client(client).begin_many(20, Get(1));
        }
        for client in 0..4 {
            s.client(client).values(40);
        }
        assert!(
            s.clients()
                .iter()
                .all(|client| client.counters().timeouts == 0),
            "{nat:?}, gateway: {has_gateway}"
        );
        assert!(s.counters(follower).replies_assigned > 0);
        s.run_for(300 * MS);
        assert_eq!(
            s.counters(leader).requests_ordered,
            4 * 41,
            "each client has opened one session"
        );
    }
}

/// The NAT forgets its mappings, so the first reply is lost, and the client can't bypass the
/// gateway.
#[test]
fn answers_follow_a_client_behind_a_gateway_to_new_ports() {
    let mut s = Scenario::cluster(3)
        .with(|config| {
            config.client.remote = true;
            config.gateway = Some(GatewayConfig::default());
        })
        .registers();
    s.elect();
    s.lose("request")
        .from(Party::Client(0))
        .not_to(Party::Gateway)
        .which(|flight| !flight.packet.ends_with(b"members"));

    for (count, nat) in (1..).zip([Some(Nat::Cone), Some(Nat::Cone), None]) {
        s.network_mut().set_nat(0, nat);
        assert_eq!(s.add(1, 1), count);
    }
}

/// The NAT forgets its mappings while operations are in flight.
#[test]
fn a_client_that_moves_keeps_its_session() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.client.remote = true)
        .registers();
    s.elect();
    s.add(1, 1);
    let session = s
        .clients()
        .iter()
        .next()
        .and_then(|client| client.core().session());

    for nat in [Some(Nat::Cone), Some(Nat::Symmetric), None] {
        s.client(0).begin_many(5, Add(1, 1));
        s.network_mut().set_nat(0, nat);
        s.client(0).values(5);
    }

    assert_eq!(s.get(1), 16);
    assert_eq!(
        s.clients()
            .iter()
            .next()
            .and_then(|client| client.core().session()),
        session
    );
}

/// A tunnel silently drops large datagrams. Heartbeats still get through, so unless datagrams
/// shrink, the follower never catches up.
#[test]
fn datagrams_shrink_and_grow_with_the_path() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, follower, _] = s.cast();
    s.cluster_mut().set_packet_limit(1472);

    for (path, expected) in [(1472, 1472), (1400, 1372), (600, 512), (1472, 1472)] {
        // Make the follower lag, so that it needs full-sized Appends.
        s.network_mut().isolate(follower, &[]);
        s.client(0).begin_many(100, Add(1, 1));
        s.client(0).values(100);
        s.network_mut().heal();

        s.network_mut().lose_when(move |flight| {
            flight.to == Party::Node(follower) && flight.packet.len() > path
        });
        s.run_for(1500 * MS);
        assert_eq!(s.commit(follower), s.commit(leader));
        assert_eq!(
            s.node(leader).expect("it runs").status(s.now()).packet_max,
            expected
        );
    }
}

/// Replies to requests sent through a gateway can't pass a symmetric NAT, so the client only gets
/// an answer once it bypasses the gateway.
#[test]
fn a_client_behind_a_symmetric_nat_goes_around_the_gateway() {
    let mut s = Scenario::cluster(3)
        .with(|config| {
            config.client.remote = true;
            config.client.unicast_after = GATEWAY_BYPASS_TIMEOUTS;
            config.gateway = Some(GatewayConfig::default());
        })
        .registers();
    s.elect();
    assert_eq!(s.add(1, 1), 1);

    s.network_mut().set_nat(0, Some(Nat::Symmetric));
    s.client(0).begin(Add(1, 1));
    let attempts = s.client(0).end(1)[0].attempts;
    assert!(attempts > GATEWAY_BYPASS_TIMEOUTS, "{attempts} attempts");
    assert_eq!(s.get(1), 2);
}

/// The followers have already refused the multicast copy by the time they get a unicast one. See
/// docs/internals/protocol/normal-case.md#unordered-set.
#[test]
fn followers_of_a_deaf_leader_refuse_a_long_request_soon() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.limits.request_max = 3_000)
        .registers();
    let leader = s.elect();
    assert_eq!(s.add(1, 1), 1);

    s.lose("request").to(leader);
    s.client_mut(0).submit(Class::Write, vec![0; 3_001]);
    s.run_for(500 * MS);
    assert_eq!(
        s.client_mut(0)
            .take_completions()
            .pop()
            .map(|(_, done)| done.outcome),
        Some(Outcome::TooLarge { limit: 3_000 })
    );
}
