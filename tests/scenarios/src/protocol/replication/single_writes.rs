//! Which node answers a client that has one operation in flight.
//!
//! See docs/internals/protocol/normal-case.md#order-and-replier.

use std::time::Duration;

use lab::Scenario;
use prerequisites::sample;
use r2p2::client::Completion;
use simulator::Party;
use simulator::network::Latency;
use simulator::registers::Request::Add;
use simulator::world::request_address;

const HOP: Duration = Duration::from_micros(200);

/// A group whose leader has measured the round trips to its followers.
fn cluster(nodes: u16, durable: bool) -> Scenario {
    let setup = Scenario::cluster(nodes).with(|config| {
        config.network.latency = Latency::Constant(HOP);
        config.node.durable = durable;
    });
    let mut s = setup.registers();
    s.elect();
    writes(&mut s, 50);
    s
}

/// Runs `count` writes in sequence, and returns the latency and completion of each.
fn writes(s: &mut Scenario, count: usize) -> Vec<(Duration, Completion)> {
    let write = |_| {
        s.client(0).begin(Add(1, 1));
        s.until("the write has completed", |world| {
            world.clients().has_completions_of(0)
        });
        let (at, completion) = s.client_mut(0).take_completions().remove(0);
        (at.since(completion.submitted), completion)
    };
    (0..count).map(write).collect()
}

/// Returns the one node that answers all of the next writes, and the most hops that any of them
/// takes.
#[track_caller]
fn replier(s: &mut Scenario) -> (u16, u128) {
    let writes = writes(s, 50);
    let answers_all = |id: &u16| {
        writes
            .iter()
            .all(|(_, done)| done.from == Some(request_address(*id)))
    };
    let node = s
        .all()
        .into_iter()
        .find(answers_all)
        .unwrap_or_else(|| panic!("{writes:?}"));
    let hops = writes
        .iter()
        .map(|(took, _)| took.as_nanos() / HOP.as_nanos())
        .max()
        .unwrap();
    (node, hops)
}

#[test]
fn a_follower_of_three_answers_in_three_hops_and_otherwise_the_leader_in_four() {
    for (nodes, hops) in [(3, 3), (5, 4)] {
        let mut s = cluster(nodes, false);
        let (node, taken) = replier(&mut s);
        assert_eq!(
            (node == s.first_leader(), taken),
            (hops == 4, hops),
            "{nodes} nodes"
        );
    }

    let mut s = cluster(3, true);
    assert_eq!(
        replier(&mut s).0,
        s.first_leader(),
        "a follower would wait for the leader's disk"
    );
}

#[test]
fn a_distant_follower_loses_the_tie() {
    let mut s = cluster(3, false);
    let (far, _) = replier(&mut s);

    s.network_mut().set_distance(Party::Node(far), 2 * HOP);
    writes(&mut s, 200);
    let (node, hops) = replier(&mut s);
    assert!(node != far && hops == 3, "n{node} answers in {hops} hops");
}

/// If a paused replier kept being chosen, eight of a sequential client's writes would each cost a
/// timeout.
#[test]
fn a_replier_that_dies_or_pauses_costs_one_timeout_at_most() {
    for dies in [false, true] {
        for delay in sample((0..8).map(|step| HOP * step / 2), 2) {
            let mut s = cluster(3, false);
            let (node, _) = replier(&mut s);

            s.client(0).begin(Add(1, 1));
            s.run_for(delay);
            if dies {
                s.node_mut(node).kill()
            } else {
                s.node_mut(node).pause()
            }

            let first = s.client(0).end(1)[0].attempts - 1;
            let later: u32 = writes(&mut s, 200)
                .iter()
                .map(|(_, done)| done.attempts - 1)
                .sum();
            assert!(
                first + later <= 1,
                "dies: {dies}, after {delay:?}: {first} and {later} retransmissions"
            );
        }
    }
}
