//! Sessions that their clients keep alive.
//!
//! See docs/internals/protocol/services.md#session-updates.

use std::time::Duration;

use hovercraft_core::client::GATEWAY_BYPASS_TIMEOUTS;
use hovercraft_multicast::gateway::GatewayConfig;
use lab::Scenario;
use simulator::Party;
use simulator::registers::Request::{Add, Get};

use crate::common::MS;

const EXPIRY: Duration = Duration::from_secs(2);

fn cluster() -> Scenario {
    let cluster = Scenario::cluster(3);
    cluster
        .with(|config| {
            config.client.session_expiry = Some(EXPIRY);
            config.client.direct_reads = true;
        })
        .registers()
}

/// Slow replies raise the client's retransmission timeout, and it must still retransmit a
/// keep-alive before the session expires. The swarm found this with seed 18442243200650684355.
#[test]
fn a_short_session_survives_a_deaf_leader_after_slow_answers() {
    let expiry = 120 * MS;
    let cluster = Scenario::cluster(5).with(|config| {
        config.client.session_expiry = Some(expiry);
        // This is the timeout that a client ends up with after replies this slow.
        config.client.retransmit_min = expiry;
    });
    let mut s = cluster.registers();
    let leader = s.elect();

    s.network_mut().block(Party::Client(0), Party::Node(leader));
    assert_eq!(s.add(1, 1), 1);
    let session = |s: &Scenario| {
        s.clients()
            .iter()
            .next()
            .and_then(|client| client.core().session())
    };
    let first = session(&s);

    s.run_for(expiry * 10);
    assert_eq!(s.add(1, 1), 2);
    assert_eq!((session(&s), s.leader()), (first, Some(leader)));
}

/// Two clients with open sessions that expire after 200 ms, behind a gateway with one credit.
fn behind_a_gateway() -> Scenario {
    let cluster = Scenario::cluster(3).clients(2).with(|config| {
        config.gateway = Some(GatewayConfig {
            in_flight_max: 1,
            ..GatewayConfig::default()
        });
        config.client.session_expiry = Some(EXPIRY / 10);
        config.client.unicast_after = GATEWAY_BYPASS_TIMEOUTS;
    });
    let mut s = cluster.registers();
    s.elect();
    assert_eq!(
        [0, 1].map(|client| s.client(client).value(Add(1, 1))),
        [1, 2]
    );
    s
}

/// An overloaded gateway must not make all idle sessions expire. See
/// docs/internals/protocol/flow-control.md.
#[test]
fn idle_sessions_survive_a_gateway_without_credits() {
    let mut s = behind_a_gateway();
    s.run_for(MS);

    s.lose("feedback");
    assert_eq!(s.add(1, 1), 3);
    s.run_for(EXPIRY / 4);
    assert_eq!(s.gateway().map(|gateway| gateway.in_flight()), Some(1));
    assert_eq!(
        s.applier(1).map(|applier| applier.sessions().len()),
        Some(2)
    );
}

/// The reply to a direct read arrives after the read was retransmitted. If it extended the lease,
/// the client could rely on a lease that has expired.
#[test]
fn a_late_reply_to_a_direct_read_does_not_extend_a_lease() {
    let mut s = cluster();
    s.elect();
    assert_eq!(s.add(1, 1), 1);
    s.run_for(EXPIRY / 20);

    let until = |s: &Scenario| {
        s.clients()
            .iter()
            .next()
            .and_then(|client| client.session_until())
    };
    let before = until(&s);

    let replies = s.hold("response");
    s.client(0).begin(Get(1));
    s.lose("request");
    s.run_for(EXPIRY / 20);

    s.release(&replies);
    assert!(s.client(0).end(1)[0].attempts > 1);
    assert_eq!(until(&s), before);
}
