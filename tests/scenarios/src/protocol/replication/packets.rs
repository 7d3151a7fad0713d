//! Counts the datagrams that a pair of writes costs each node, for every mode and group size, and
//! compares them with numbers derived by hand.
//!
//! One client sends one pair at a time. A pair shares an Append, and is the smallest load that uses
//! the aggregator. See docs/internals/protocol/aggregator.md.
//!
//! `cargo test -p scenarios packets -- --include-ignored --nocapture` prints the table.

use std::fmt::Write as _;
use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::client::Route;
use simulator::registers::Request;
use simulator::{Registers, World, WorldConfig};

use crate::common::{call_pair, read_pairs_at_once};

/// Number of pairs of writes to measure.
const PAIRS: u64 = 1_000;

/// Datagrams sent and received per pair of writes, excluding replies to the client.
#[derive(Clone, Copy, Debug)]
struct Cost {
    leader_sent: f64,
    leader_received: f64,
    follower_sent: f64,
    follower_received: f64,
}

impl Cost {
    fn leader(&self) -> f64 {
        self.leader_sent + self.leader_received
    }
}

fn measure(mode: Mode, unicast: bool, nodes: u16) -> Cost {
    let mut config = WorldConfig::new(1, nodes);
    config.unicast = unicast;
    config.node.mode = mode;
    read_pairs_at_once(&mut config);
    config.aggregators = u16::from(mode == Mode::HovercraftPlusPlus);
    if mode == Mode::Raft {
        config.client.fan_out = Route::Sticky;
    }

    let mut world = World::new(config, Registers::default);
    let leader = world.elect();
    write(&mut world, 100);

    let counts = |world: &World| {
        let answers = |id| {
            world
                .applier(id)
                .expect("the node runs")
                .counters()
                .replies_sent
        };
        (1..=nodes)
            .map(|id| {
                (
                    world.host(id).packets().sent - answers(id),
                    world.host(id).packets().received,
                )
            })
            .collect::<Vec<_>>()
    };

    let before = counts(&world);
    let began = world.now();
    write(&mut world, PAIRS);
    let after = counts(&world);

    // Heartbeats and their replies depend on time rather than on operations, so subtract them.
    // Under load, followers answer every other one.
    let heartbeats =
        world.now().since(began).as_secs_f64() / Duration::from_millis(10).as_secs_f64();
    let others = f64::from(nodes - 1);
    // A unicast heartbeat goes to every other node, and to the aggregator if there is one.
    let copies = if unicast {
        others + f64::from(u8::from(mode == Mode::HovercraftPlusPlus))
    } else {
        1.0
    };

    let per_pair = |count: u64, rhythm: f64| (count as f64 - rhythm).max(0.0) / PAIRS as f64;
    let mut follower = (0.0, 0.0);
    let mut of_leader = (0.0, 0.0);
    for (at, (now, then)) in after.iter().zip(&before).enumerate() {
        let sent = now.0 - then.0;
        let received = now.1 - then.1;
        if at as u16 + 1 == leader {
            of_leader = (
                per_pair(sent, heartbeats * copies),
                per_pair(received, heartbeats * others / 2.0),
            );
        } else {
            follower.0 += per_pair(sent, heartbeats / 2.0) / others;
            follower.1 += per_pair(received, heartbeats) / others;
        }
    }

    Cost {
        leader_sent: of_leader.0,
        leader_received: of_leader.1,
        follower_sent: follower.0,
        follower_received: follower.1,
    }
}

fn write(world: &mut World, count: u64) {
    for _ in 0..count {
        call_pair(world, 0, Request::Add(1, 1));
        // Leave time for the messages that follow the replies.
        world.run_for(Duration::from_micros(300));
    }
}

/// Returns how many datagrams the leader should send and receive for a pair of writes.
///
/// With all replier queues empty, the replier needs no notice, and the other nodes learn the commit
/// index from the next Append.
fn by_hand(mode: Mode, unicast: bool, nodes: u16) -> (f64, f64) {
    let others = f64::from(nodes - 1);
    let (appends, acknowledgements) = match mode {
        // One Append for all, and an acknowledgement from each follower.
        Mode::Hovercraft if !unicast => (1.0, others),
        // One Append, which the aggregator copies if there is no multicast. One AggCommit for the
        // majority, and one for later acknowledgements.
        Mode::HovercraftPlusPlus => (1.0, 2.0),
        // An Append to each follower, and an acknowledgement from each.
        Mode::Hovercraft | Mode::Raft => (others, others),
        Mode::Unreplicated => (0.0, 0.0),
    };
    // The leader also receives two requests.
    (appends, acknowledgements + 2.0)
}

#[test]
#[ignore = "second tier"]
fn with_an_aggregator_the_leaders_datagrams_do_not_grow_with_the_group() {
    let mut table = String::from(
        "mode                   N  leader sent  by hand  received  by hand  follower sent  \
         received\n",
    );

    let mut leaders = Vec::new();
    let kinds = [
        (Mode::Raft, false),
        (Mode::Hovercraft, false),
        (Mode::HovercraftPlusPlus, false),
        (Mode::Hovercraft, true),
        (Mode::HovercraftPlusPlus, true),
    ];
    for (mode, unicast) in kinds {
        for nodes in [3, 5, 7, 9] {
            let cost = measure(mode, unicast, nodes);
            let (sent, received) = by_hand(mode, unicast, nodes);
            _ = writeln!(
                table,
                "{:<21} {nodes:>2} {:>12.2} {sent:>8.2} {:>9.2} {received:>8.2} {:>14.2} {:>9.2}",
                format!("{}{}", mode.name(), if unicast { ", unicast" } else { "" }),
                cost.leader_sent,
                cost.leader_received,
                cost.follower_sent,
                cost.follower_received,
            );
            leaders.push(((mode, unicast), nodes, cost));
        }
    }
    println!("{table}");

    for ((mode, unicast), nodes, cost) in &leaders {
        let (sent, received) = by_hand(*mode, *unicast, *nodes);
        let fits =
            (cost.leader_sent - sent).abs() < 0.1 && (cost.leader_received - received).abs() < 0.1;
        assert!(
            fits,
            "{mode:?} with {nodes} nodes: {cost:?}, by hand {sent} sent and {received} \
             received\n{table}"
        );
    }

    let of = |kind, nodes| {
        leaders
            .iter()
            .find(|(k, n, _)| (*k, *n) == (kind, nodes))
            .map(|(_, _, cost)| cost.leader())
    };
    let growth = |kind| {
        of(kind, 9)
            .zip(of(kind, 3))
            .map(|(nine, three)| nine / three)
            .expect("every combination has been measured")
    };
    for unicast in [false, true] {
        assert!(
            growth((Mode::HovercraftPlusPlus, unicast)) <= 1.1,
            "{table}"
        );
        assert!(growth((Mode::Hovercraft, unicast)) > 1.5, "{table}");
    }
    assert!(growth((Mode::Raft, false)) > 2.0, "{table}");
}
