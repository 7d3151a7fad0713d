//! Networks that drop multicast.
//!
//! See docs/internals/protocol/networks.md#networks-without-multicast.

use hovercraft_core::Mode;
use hovercraft_multicast::gateway::GatewayConfig;
use lab::Scenario;
use r2p2::server::Via;
use simulator::Party;
use simulator::registers::Request::Add;

use crate::common::{MS, SECOND, call_pair, read_pairs_at_once};

/// Multicast reaches no node, either from the start or from some point on. The leader stays, and
/// only the first operations are slower.
#[test]
fn a_group_works_without_multicast() {
    for is_lost_later in [false, true] {
        let mut s = Scenario::cluster(3).registers();
        if is_lost_later {
            s.elect();
            assert_eq!(s.add(1, 1), 1);
        }

        let rule = s.network_mut().lose_when(|flight| flight.via == Via::Group);
        s.until("a node leads", |world| world.leader().is_some());
        s.run_for(SECOND);
        let leader = s.leader().expect("a node leads");
        let term = s.term(leader);

        let done = u64::from(is_lost_later);
        s.add(1, 1);
        let began = s.now();
        for count in 2..=50 {
            assert_eq!(s.add(1, 1), count + done);
        }
        assert!(
            s.now().since(began) < 50 * MS,
            "the client waits for retransmissions"
        );

        s.run_for(5 * SECOND);
        assert_eq!(
            (s.leader(), s.term(leader)),
            (Some(leader), term),
            "there was no election"
        );

        // Once multicast works again, the unicast copies stop.
        s.network_mut().remove_rule(rule);
        s.run_for(SECOND);
        let copies = s.counters(leader).multicast_copies_sent;
        assert!(copies > 0);
        assert_eq!(s.get(1), 50 + done);
        s.run_for(SECOND);
        assert_eq!(s.counters(leader).multicast_copies_sent, copies);
    }
}

/// Runs one operation every 10 ms for `seconds`.
fn work(s: &mut Scenario, seconds: u32) {
    for _ in 0..seconds * 100 {
        s.add(1, 1);
        s.run_for(10 * MS);
    }
}

/// Multicast fails for one follower. Within a second, that follower, and no other node, gets
/// unicast copies of requests.
#[test]
fn clients_and_gateways_send_copies_only_while_a_node_needs_them() {
    for (sender, gateway) in [
        (Party::Client(0), None),
        (Party::Gateway, Some(GatewayConfig::default())),
    ] {
        let mut s = Scenario::cluster(3)
            .with(|config| {
                config.client.remote = true;
                config.gateway = gateway;
            })
            .registers();
        let [_, deaf, other] = s.cast();
        work(&mut s, 1);

        let rule = s.network_mut().lose_when(move |flight| {
            (flight.from, flight.to, flight.via) == (sender, Party::Node(deaf), Via::Group)
        });
        work(&mut s, 1);

        let waste = |s: &Scenario| {
            [deaf, other].map(|id| {
                (
                    s.counters(id).bodies_fetched,
                    s.counters(id).requests_duplicate,
                )
            })
        };
        let before = waste(&s);
        work(&mut s, 1);
        assert!(before[0].0 > 0);
        assert_eq!(waste(&s), before, "{sender:?}: each request arrives once");

        s.network_mut().remove_rule(rule);
        work(&mut s, 1);
        let before = waste(&s);
        work(&mut s, 1);
        assert_eq!(waste(&s), before, "{sender:?}: the copies have stopped");
    }
}

/// Multicast fails only for the aggregator, and later recovers.
#[test]
fn an_aggregator_works_without_multicast() {
    let mut s = Scenario::cluster(5)
        .with(|config| {
            config.node.mode = Mode::HovercraftPlusPlus;
            config.aggregators = 1;
            read_pairs_at_once(config);
        })
        .registers();
    let [leader, ..] = s.cast::<5>();
    let work = |s: &mut Scenario, seconds: u32| {
        for _ in 0..seconds * 100 {
            call_pair(s, 0, Add(1, 1));
            s.run_for(10 * MS);
        }
    };

    let rule = s
        .network_mut()
        .lose_when(|flight| (flight.to, flight.via) == (Party::Aggregator(0), Via::Group));
    work(&mut s, 1);
    let before = s.counters(leader).agg_commits_received;
    work(&mut s, 1);
    assert!(s.counters(leader).agg_commits_received >= before + 100);

    s.network_mut().remove_rule(rule);
    work(&mut s, 5);
    let copied = |s: &Scenario| s.aggregator(0).expect("it runs").totals().appends_forwarded;
    let before = copied(&s);
    work(&mut s, 1);
    assert_eq!(copied(&s), before);
}
