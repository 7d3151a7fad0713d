//! Schedules found in reviews and sweeps, each of which once lost, duplicated or stalled an
//! operation.

mod follower;

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::common::{
    MS, SECOND, US, begin, call, cluster_of, converge, converged, counters, drain, jitter,
};
use bytes::Bytes;
use hovercraft_core::config::Mode;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
use prerequisites::sample;
use r2p2::client::{Outcome, Ticket};
use r2p2::wire::{Extensions, Header, MessageType, Policy, Session};
use r2p2::{Address, MessageHead};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use simulator::Registers;
use simulator::registers::Request::Add;
use simulator::world::{peer_address, request_address};
use simulator::{Party, World, WorldConfig};

/// A follower misses more bodies than it may fetch at once, and the replies to its first fetches
/// are lost. Once the network heals, it must fetch all of them.
#[test]
fn fetching_continues_after_lost_replies() {
    let mut world = cluster_of(1, 3, |_| {});
    let leader = world.elect();
    let deaf = (1..=3).find(|id| *id != leader).unwrap();

    world.network_mut().lose_when(move |flight| {
        flight.to == Party::Node(deaf)
            && (flight.what == "request" || flight.what == "bodies" || flight.what == "fragment")
    });
    for round in 0..20 {
        for _ in 0..30 {
            begin(&mut world, 0, Add(1, 1));
        }
        world.run_for(Duration::from_micros(if round == 0 { 2000 } else { 200 }));
    }
    drain(&mut world, 0, 600);

    world.network_mut().heal();
    converge(&mut world);
}

/// Bodies that no node has any more must not use up all the fetches that may be in flight. See
/// docs/internals/protocol/loss.md#missing-body.
///
/// 1. Requests reach only the leader, which is cut off before any follower can fetch a body. This
///    happens twice.
/// 2. The bodies expire, and the network heals.
/// 3. Requests still reach only the leader. The followers must fetch the body of the next one.
#[test]
fn lost_bodies_do_not_block_the_fetching_of_others() {
    let mut world = cluster_of(1, 3, |config| {
        config.clients = 2;
        config.node.limits.fetch.in_flight_max = 16;
    });
    world.elect();
    call(&mut world, 0, Add(1, 1));

    for _ in 0..2 {
        let leader = world.elect();
        world.network_mut().lose_when(move |flight| {
            (flight.what == "request" && flight.to != Party::Node(leader))
                || (flight.what == "bodies" && flight.from == Party::Node(leader))
        });
        let tickets: Vec<Ticket> = (0..200).map(|_| begin(&mut world, 0, Add(2, 1))).collect();
        world.run_for(2 * MS);
        world.network_mut().isolate(leader, &[]);
        for ticket in tickets {
            world.client_mut(0).cancel(ticket);
        }

        // After 5 s, the leader has dropped the bodies too.
        world.run_for(5 * SECOND);
        world.network_mut().heal();
        world.elect();
        world.run_for(200 * MS);
    }
    world.client_mut(0).take_completions();

    // From now on, followers can only get bodies by fetching them.
    let leader = world.elect();
    world
        .network_mut()
        .lose_when(move |flight| flight.what == "request" && flight.to != Party::Node(leader));
    begin(&mut world, 1, Add(1, 1));
    let done = world.run_until(2 * SECOND, |world| {
        !world.client_mut(1).take_completions().is_empty()
    });
    assert!(
        done,
        "the body of the last request is never fetched; {world:?}"
    );
}

/// A follower's unordered set is full of requests that are never ordered.
#[test]
fn followers_with_a_full_unordered_set_accept_bodies_that_the_log_needs() {
    let mut world = cluster_of(1, 3, |config| config.node.limits.unordered.count_max = 64);
    let leader = world.elect();
    call(&mut world, 0, Add(1, 1));

    let mut rid = 0;
    let mut junk = 0;
    let mut done = 0;
    for _ in 0..2000 {
        // Any client could send these to the followers only, so that the leader never sees them.
        for id in (1..=3).filter(|id| *id != leader) {
            rid += 1;
            junk += 1;
            let from = Address::v4(Ipv4Addr::new(10, 9, 0, 1), 1000 + (rid >> 12) as u16);
            let packet = sessionless_request(rid as u16, &Add(1_000 + junk, 1).encode());
            world
                .network_mut()
                .send_raw(from, request_address(id), packet);
        }

        if world.client(0).outstanding() == 0 {
            begin(&mut world, 0, Add(1, 1));
        }
        world.run_for(500 * US);
        let completions = world.client_mut(0).take_completions();
        done += completions
            .iter()
            .filter(|(_, completion)| matches!(completion.outcome, Outcome::Ok(_)))
            .count();
    }

    let full: u64 = world
        .running()
        .iter()
        .map(|id| counters(&world, *id).requests_refused_full)
        .sum();
    assert!(
        done > 100,
        "{done} operations in one second, {full} requests refused because a set was full; {world:?}"
    );
}

/// A request that is too old to be ordered must not block its own retransmission.
///
/// 1. All nodes are cut off from each other, so there is no leader.
/// 2. A client sends a request, which waits for 1.1 s but may only be ordered within 1 s.
/// 3. The network heals, and a leader is elected.
/// 4. The leader must order the client's next retransmission.
#[test]
fn a_request_that_is_too_old_is_ordered_when_it_is_retransmitted() {
    let mut world = cluster_of(1, 3, |_| {});
    world.elect();
    call(&mut world, 0, Add(1, 1));

    for a in 1..=3 {
        for b in 1..=3 {
            if a != b {
                world.network_mut().block(Party::Node(a), Party::Node(b));
            }
        }
    }
    world.run_for(200 * MS);
    begin(&mut world, 0, Add(1, 1));
    world.run_for(1100 * MS);

    world.network_mut().heal();
    world.elect();
    let healed = world.now();
    drain(&mut world, 0, 1);
    let took = world.now().since(healed);
    assert!(
        took < 300 * MS,
        "there is a leader and the client retransmits every 100 ms, but the reply took {took:?}"
    );
}

/// A sessionless request is executed, but its reply is too large to send. The client must not be
/// told that the request definitely wasn't executed.
#[test]
fn an_executed_sessionless_request_is_never_reported_as_not_executed() {
    let mut config = WorldConfig::new(1, 3);
    config.client.sessions = false;
    let mut world: World = World::new(config, Verbose::default);
    world.elect();

    world.client_mut(0).submit(Class::Write, &b"x"[..]);
    world.run_for(SECOND);

    let executed = world.service::<Verbose>(1).0;
    let completions = world.client_mut(0).take_completions();
    for (_, completion) in completions {
        assert!(
            executed == 0 || !matches!(completion.outcome, Outcome::NotExecuted(_)),
            "executed {executed} times, the client was told {:?}",
            completion.outcome
        );
    }
}

/// Counts its writes, and answers each with a reply that exceeds the limit.
#[derive(Default)]
struct Verbose(u64);

impl StateMachine for Verbose {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        self.0 += 1;
        reply.write(&[0; 70_000]);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// A full leader must not answer a sessionless request with DROP, which promises that it won't be
/// executed. A follower may still hold the request, and get it executed later through ForwardIds.
#[test]
fn a_sessionless_request_dropped_by_a_full_leader_is_not_executed_later() {
    let mut consistent = true;
    for seed in sample(0..10, 2) {
        let mut world = cluster_of(seed, 3, |config| {
            config.client.sessions = false;
            config.node.limits.unordered.count_max = 4;
            config.node.limits.window_entries_max = 1;
            config.network.latency = jitter(200);
        });
        world.elect();

        for key in 0..40 {
            begin(&mut world, 0, Add(key, 1));
        }
        let mut dropped = Vec::new();
        world.run_until(3 * SECOND, |world| {
            for (_, completion) in world.client_mut(0).take_completions() {
                if matches!(completion.outcome, Outcome::NotExecuted(_)) {
                    dropped.push(completion.ticket);
                }
            }
            false
        });

        // Each operation adds 1 to its own key, so the sum counts the executed operations.
        let id = world.leader().unwrap();
        let executed: u64 = (0..40)
            .map(|key| world.service::<Registers>(id).value(key))
            .sum();
        if executed + dropped.len() as u64 > 40 {
            eprintln!(
                "seed {seed}: of 40 requests {executed} were executed and {} reported as not \
                 executed",
                dropped.len()
            );
            consistent = false;
        }
    }
    assert!(
        consistent,
        "some executed requests were reported as not executed"
    );
}

#[test]
fn a_session_opens_although_its_first_reply_was_lost_and_its_entry_is_gone() {
    let mut world = cluster_of(1, 3, |config| {
        config.clients = 2;
        config.node.limits.retention.entries_max = 8;
    });
    world.elect();
    call(&mut world, 0, Add(1, 1));

    world
        .network_mut()
        .lose_when(|flight| flight.what == "response" && flight.to == Party::Client(1));
    begin(&mut world, 1, Add(2, 1));
    world.run_for(500 * US);
    for _ in 0..30 {
        call(&mut world, 0, Add(1, 1));
    }

    world.network_mut().heal();
    let healed = world.now();
    drain(&mut world, 1, 1);
    let took = world.now().since(healed);
    assert!(took < 500 * MS, "it took {took:?}");
}

/// The log ends up holding only entries without a time. An assertion in the applier checks that log
/// time doesn't go back.
#[test]
fn log_time_never_goes_back_after_compaction_and_elections() {
    let mut world = cluster_of(1, 5, |config| config.node.limits.retention.entries_max = 1);
    world.elect();
    world.run_for(5 * SECOND);
    call(&mut world, 0, Add(1, 1));
    world.run_for(100 * MS);

    for _ in 0..2 {
        let leader = world.elect();
        world.node_mut(leader).kill();
        world.elect();
    }
    assert_eq!(call(&mut world, 0, Add(1, 1)), 2);
}

/// A delayed duplicate of a sessionless request must not be executed again.
///
/// 1. The request is executed, and its entry leaves the log.
/// 2. The network delivers a late copy to all nodes.
/// 3. The leader is killed. The new leader must not order the copy in its unordered set.
#[test]
fn a_new_leader_does_not_execute_a_late_copy_of_a_sessionless_request() {
    let mut world = cluster_of(1, 3, |config| {
        config.clients = 1;
        config.node.limits.retention.entries_max = 8;
    });
    let leader = world.elect();

    let from = Address::v4(Ipv4Addr::new(10, 9, 0, 1), 1000);
    let packet = sessionless_request(7, &Add(5, 1).encode());
    for id in 1..=3 {
        world
            .network_mut()
            .send_raw(from, request_address(id), packet.clone());
    }
    world.run_for(5 * MS);
    assert_eq!(world.service::<Registers>(leader).value(5), 1);

    for _ in 0..30 {
        call(&mut world, 0, Add(1, 1));
    }

    // The network delivers a late copy to all nodes.
    for id in 1..=3 {
        world
            .network_mut()
            .send_raw(from, request_address(id), packet.clone());
    }
    world.run_for(MS);

    world.node_mut(leader).kill();
    world.elect();
    world.run_for(SECOND);
    let id = world.running()[0];
    assert_eq!(
        world.service::<Registers>(id).value(5),
        1,
        "the late copy must not be executed"
    );
}

fn sessionless_request(rid: u16, body: &[u8]) -> Bytes {
    let head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid,
        extensions: Extensions::default(),
    };
    head.packets(body, 1472).unwrap().remove(0)
}

/// Arbitrary packets from clients must not make a node panic or stall the group.
#[test]
fn arbitrary_client_packets_do_not_stop_the_group() {
    for seed in sample(0..20, 2) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut world = cluster_of(seed, 3, |config| {
            config.node.mode = if seed % 4 == 0 {
                Mode::Raft
            } else {
                Mode::Hovercraft
            };
            config.network.latency = jitter(100);
        });
        world.elect();

        for round in 0..600 {
            let numbers = [
                0,
                1,
                2,
                7,
                40,
                1023,
                1024,
                1025,
                (1 << 62) - 1,
                1 << 62,
                u64::MAX,
            ];
            let mut number = || numbers[rng.random_range(0..numbers.len())];
            let session = Session {
                client: number(),
                seq: number(),
                first_unacked: number(),
            };
            let digest = r2p2::Digest(u128::from(number()));
            let kinds = [
                MessageType::Request,
                MessageType::Request,
                MessageType::Feedback,
                MessageType::Response,
            ];
            let header = Header {
                kind: kinds[rng.random_range(0..4)],
                policy: Policy::Replicated,
                first: rng.random_bool(0.7),
                last: rng.random_bool(0.7),
                rid: rng.random_range(0..8),
                order: [0, 1, 2, 3, u16::MAX][rng.random_range(0..5)],
                extensions: Extensions {
                    session: rng.random_bool(0.6).then_some(session),
                    entry_index: rng.random_bool(0.1).then_some(3),
                    digest: rng.random_bool(0.1).then_some(digest),
                    no_handshake: rng.random_bool(0.3),
                    admin: rng.random_bool(0.1),
                    ..Extensions::default()
                },
            };

            let body_len = [0, 1, 16, 24, 900][rng.random_range(0..5)];
            let mut body = Add(3, 1).encode().to_vec();
            body.resize(body_len, rng.random());
            let mut packet = vec![0; header.header_len()];
            header.emit(&mut packet);
            packet.extend_from_slice(&body);
            if rng.random_bool(0.2) {
                let at = rng.random_range(0..packet.len());
                packet[at] = rng.random();
            }

            let from = Address::v4(
                Ipv4Addr::new(10, 9, 0, rng.random_range(0..3)),
                rng.random_range(0..3),
            );
            let packet = Bytes::from(packet);
            for id in 1..=3 {
                if rng.random_bool(0.7) {
                    world
                        .network_mut()
                        .send_raw(from, request_address(id), packet.clone());
                }
                if rng.random_bool(0.1) {
                    world
                        .network_mut()
                        .send_raw(from, peer_address(id), packet.clone());
                }
            }
            world.run_for(Duration::from_micros(rng.random_range(1..300)));
            if round == 300 {
                let leader = world.leader().unwrap();
                world.node_mut(leader).kill();
            }
        }

        world.run_for(4 * SECOND);
        assert!(converged(&mut world), "seed {seed}: {world:?}");
        assert_eq!(call(&mut world, 0, Add(900, 1)), 1, "seed {seed}");
    }
}

/// A follower that missed 20,000 entries and their bodies catches up from the log within 2 s.
#[test]
fn a_follower_far_behind_catches_up_from_the_log() {
    let mut world = cluster_of(1, 3, |config| config.network.loss = 0.01);
    let leader = world.elect();
    let lagging = (1..=3).find(|id| *id != leader).unwrap();

    world.network_mut().isolate(lagging, &[]);
    let mut done = 0;
    while done < 20_000 {
        for _ in 0..100 {
            begin(&mut world, 0, Add(1, 1));
        }
        done += drain(&mut world, 0, 100).len();
    }

    world.network_mut().heal();
    let healed = world.now();
    converge(&mut world);
    let took = world.now().since(healed);
    assert!(took < 2 * SECOND, "{took:?}");
}
