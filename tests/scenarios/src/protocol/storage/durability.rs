//! On durable nodes, acknowledged operations survive even if every process dies at any step.
//!
//! See docs/internals/protocol/restart.md and
//! docs/internals/protocol/invariants.md#rafts-guarantees.

use std::time::Duration;

use crate::common::{
    Cluster, MS, SECOND, US, begin, call, converge, counters, drain, durable, term_of, value,
};
use hovercraft_core::Mode;
use hovercraft_core::node::StopReason;
use prerequisites::sample;
use r2p2::client::Class;
use simulator::Party;
use simulator::registers::Request::{Add, Get};
use simulator::world::{DiskConfig, DiskFault};

fn restart_all(world: &mut Cluster, nodes: u16) {
    for id in 1..=nodes {
        if world.node(id).is_none() {
            world.node_mut(id).start();
        }
    }
}

#[test]
fn state_survives_a_restart_of_all_nodes_in_every_size_and_mode() {
    for mode in [Mode::Hovercraft, Mode::Raft] {
        for nodes in 1..=5 {
            let mut world = durable(1, nodes, |config| config.node.mode = mode);
            world.elect();
            for n in 1..=10 {
                assert_eq!(call(&mut world, 0, Add(1, 1)), n);
            }

            for id in 1..=nodes {
                world.node_mut(id).kill();
            }
            restart_all(&mut world, nodes);
            assert_eq!(
                call(&mut world, 0, Add(1, 1)),
                11,
                "{nodes} nodes, {mode:?}"
            );
            converge(&mut world);
        }
    }
}

/// All nodes lose power at once, four times, under load. No acknowledged write may be lost or
/// executed twice.
#[test]
fn no_write_is_lost_when_all_nodes_die_simultaneously() {
    for seed in sample(0..12, 2) {
        let mut world = durable(seed, 3, |config| {
            config.clients = 3;
            config.disk = DiskConfig {
                latency: 300 * US,
                jitter: 600 * US,
            };
            config.client.timeout = 1000 * SECOND;
        });
        world.elect();

        for round in 0..4 {
            for _ in 0..10 {
                for client in 0..3 {
                    begin(&mut world, client, Add(1, 1));
                }
                world.run_for(Duration::from_micros(200 + 37 * round));
            }
            for id in 1..=3 {
                world.node_mut(id).kill();
            }
            world.run_for(3 * MS);
            restart_all(&mut world, 3);
        }

        let mut replies: Vec<u64> = (0..3)
            .flat_map(|client| drain(&mut world, client, 40))
            .map(|c| value(&c))
            .collect();
        replies.sort_unstable();
        assert_eq!(replies, (1..=120).collect::<Vec<u64>>(), "seed {seed}");
        converge(&mut world);
    }
}

/// A process can die between any two of its outputs, such as between handing a batch to the disk
/// and acknowledging it, or between executing an entry and replying.
#[test]
fn writes_survive_a_crash_of_a_node_at_any_step() {
    for step in sample(0..60, 6) {
        for leads in [true, false] {
            let mut world = durable(u64::from(step), 3, |config| {
                config.clients = 2;
                config.client.timeout = 1000 * SECOND;
            });
            let leader = world.elect();
            let victim = if leads { leader } else { leader % 3 + 1 };
            call(&mut world, 0, Add(1, 1));
            call(&mut world, 1, Add(1, 1));

            world.host_mut(victim).crash_after(step);
            for _ in 0..14 {
                begin(&mut world, 0, Add(1, 1));
                begin(&mut world, 1, Add(1, 1));
                world.run_for(150 * US);
            }
            world.run_for(20 * MS);
            assert!(
                world.node(victim).is_none(),
                "the node reached step {step} and died"
            );

            restart_all(&mut world, 3);
            let mut replies: Vec<u64> = (0..2)
                .flat_map(|client| drain(&mut world, client, 14))
                .map(|c| value(&c))
                .collect();
            replies.sort_unstable();
            assert_eq!(
                replies,
                (3..=30).collect::<Vec<u64>>(),
                "step {step}, leader {leads}"
            );
            converge(&mut world);
        }
    }
}

/// A node that forgot its vote could vote twice in one term, so it must remember it even if it dies
/// right after voting.
#[test]
fn a_vote_survives_a_crash() {
    for seed in sample(0..20, 2) {
        let mut world = durable(seed, 5, |_| {});

        // No node hears a leader for long, so elections follow each other and voters die during
        // them.
        world
            .network_mut()
            .lose_when(|flight| matches!(flight.what, "append" | "heartbeat"));
        for round in 0..20u16 {
            world.run_for(17 * MS);
            let victim = round % 5 + 1;
            world.node_mut(victim).kill();
            world.run_for(MS);
            world.node_mut(victim).start();
        }

        world.network_mut().heal();
        world.elect();
        assert_eq!(call(&mut world, 0, Add(1, 1)), 1);
        converge(&mut world);
    }
}

#[test]
fn a_node_with_a_full_disk_stops_with_the_reason_and_the_group_continues() {
    for victim_leads in [false, true] {
        let mut world = durable(1, 3, |_| {});
        let leader = world.elect();
        let victim = if victim_leads { leader } else { leader % 3 + 1 };
        call(&mut world, 0, Add(1, 1));

        world.disk_mut(victim).set_fault(Some(DiskFault::Full));
        assert_eq!(call(&mut world, 0, Add(1, 1)), 2);
        assert_eq!(call(&mut world, 0, Add(1, 1)), 3);
        let reason = world
            .host(victim)
            .stopped()
            .expect("a node with a full disk stops");
        assert!(
            matches!(reason, StopReason::Storage(_)) && reason.to_string().contains("full"),
            "{reason}"
        );

        world.disk_mut(victim).set_fault(None);
        world.node_mut(victim).start();
        assert_eq!(call(&mut world, 0, Add(1, 1)), 4);
        converge(&mut world);
        assert_eq!(world.running().len(), 3);
    }
}

#[test]
fn a_majority_with_broken_disks_stops_the_group_without_losing_writes() {
    let mut world = durable(1, 3, |config| config.client.timeout = 1000 * SECOND);
    world.elect();
    call(&mut world, 0, Add(1, 1));

    for id in 1..=2 {
        world.disk_mut(id).set_fault(Some(DiskFault::Broken));
    }
    begin(&mut world, 0, Add(1, 1));
    world.run_for(500 * MS);
    assert!(
        world.client_mut(0).take_completions().is_empty(),
        "one node of three cannot commit"
    );

    for id in 1..=2 {
        world.disk_mut(id).set_fault(None);
    }
    restart_all(&mut world, 3);
    assert_eq!(value(&drain(&mut world, 0, 1)[0]), 2);
    converge(&mut world);
}

/// A node with a replaced disk has forgotten its votes and acknowledgements, and lost the file that
/// marks its identity as used. It must not carry on under that identity.
#[test]
fn a_replaced_disk_is_refused() {
    let mut world = durable(1, 3, |_| {});
    let leader = world.elect();
    let victim = leader % 3 + 1;
    call(&mut world, 0, Add(1, 1));

    world.node_mut(victim).kill();
    world.disk_mut(victim).replace();
    world.node_mut(victim).start();
    assert!(world.run_until(2 * SECOND, |world| world.host(victim).stopped().is_some()));
    assert!(matches!(
        world.host(victim).stopped(),
        Some(StopReason::OtherProcess { .. })
    ));
    assert_eq!(call(&mut world, 0, Add(1, 1)), 2);
}

/// A sessionless client may have reused an RPC id by now, so replaying the log must not send
/// replies.
#[test]
fn a_restarted_node_executes_its_log_without_answering() {
    let mut world = durable(1, 3, |_| {});
    world.elect();
    for _ in 0..30 {
        call(&mut world, 0, Add(1, 1));
        call(&mut world, 0, Get(1));
    }
    converge(&mut world);

    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    restart_all(&mut world, 3);

    let replies = std::rc::Rc::new(std::cell::Cell::new(0));
    let seen = std::rc::Rc::clone(&replies);
    world.network_mut().lose_when(move |flight| {
        if flight.what == "response" && flight.to == Party::Client(0) {
            seen.set(seen.get() + 1);
        }
        false
    });

    world.elect();
    converge(&mut world);
    assert!(
        world
            .running()
            .iter()
            .all(|id| world.node(*id).unwrap().applied() >= 60)
    );
    assert_eq!(replies.get(), 0);
    assert_eq!(call(&mut world, 0, Add(1, 1)), 31);
}

/// Heartbeats never wait for the disk, so the leader stays even if a sync takes longer than an
/// election timeout.
#[test]
fn slow_disks_cause_no_elections() {
    let mut world = durable(1, 3, |config| config.client.timeout = 1000 * SECOND);
    let leader = world.elect();
    world.cluster_mut().set_disks(DiskConfig {
        latency: 60 * MS,
        jitter: 40 * MS,
    });
    let term = term_of(&world, leader);

    for n in 1..=10 {
        assert_eq!(call(&mut world, 0, Add(1, 1)), n);
    }
    assert_eq!(term_of(&world, leader), term);
    converge(&mut world);
}

/// A leader whose disk hangs still sends heartbeats, so nobody replaces it. It must hand over by
/// itself, or the group would stall without any error. See
/// docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.
#[test]
fn a_leader_whose_disk_hangs_transfers_leadership() {
    let mut world = durable(1, 3, |config| {
        config.node.limits.window_entries_max = 4;
        config.client.timeout = 1000 * SECOND;
    });
    let leader = world.elect();
    call(&mut world, 0, Add(1, 1));

    world.host_mut(leader).volume_mut().set_speed(DiskConfig {
        latency: 10_000 * SECOND,
        jitter: Duration::ZERO,
    });
    for n in 2..=20 {
        assert_eq!(call(&mut world, 0, Add(1, 1)), n);
    }

    assert_ne!(world.leader(), Some(leader));
    assert_eq!(counters(&world, leader).leadership_transferred_hang, 1);
    assert!(
        world.now() < r2p2::Instant::ZERO + 5 * SECOND,
        "the transfer must succeed soon, not after many attempts: {:?}",
        world.now()
    );
}

/// A slow disk on the leader limits the group to one window per sync. If all disks are slow,
/// though, no other node would do better.
#[test]
fn a_leader_whose_disk_alone_is_slow_transfers_leadership() {
    let slow = DiskConfig {
        latency: 200 * MS,
        jitter: Duration::ZERO,
    };
    for is_alone in [true, false] {
        let mut world = durable(1, 3, |config| config.node.limits.window_entries_max = 1);
        let leader = world.elect();

        for id in (1..=3).filter(|id| *id == leader || !is_alone) {
            world.host_mut(id).volume_mut().set_speed(slow);
        }
        for n in 1..=10 {
            assert_eq!(call(&mut world, 0, Add(1, 1)), n);
        }

        assert_eq!(world.leader() != Some(leader), is_alone);
        assert_eq!(
            world.counter_totals()["leadership_transferred_hang"],
            u64::from(is_alone)
        );
    }
}

/// The rest of the group keeps going, but the follower's in-memory log must not grow with it. See
/// docs/internals/protocol/invariants.md#everything-is-bounded.
#[test]
fn a_follower_whose_disk_hangs_keeps_to_its_memory_limits() {
    const BYTES: usize = 20_000;
    let mut world = durable(1, 3, |config| {
        config.node.limits.retention.bytes_max = BYTES;
        config.node.limits.window_bytes_max = BYTES;
        config.client.timeout = 1000 * SECOND;
    });
    let leader = world.elect();
    let hangs = leader % 3 + 1;

    let large = |n: u64| {
        let mut body = Add(1, n).encode().to_vec();
        body.resize(1_000, 0);
        body
    };
    for _ in 0..30 {
        world.client_mut(0).submit(Class::Write, large(1));
        drain(&mut world, 0, 1);
    }

    world.host_mut(hangs).volume_mut().set_speed(DiskConfig {
        latency: 10_000 * SECOND,
        jitter: Duration::ZERO,
    });
    let mut most = 0;
    for _ in 0..200 {
        world.client_mut(0).submit(Class::Write, large(1));
        drain(&mut world, 0, 1);
        most = most.max(world.node(hangs).unwrap().consensus().log().bytes());
    }
    assert!(most <= BYTES + 2_000, "{most} bytes");
    assert!(counters(&world, hangs).appends_dropped_log_full > 0);
}
