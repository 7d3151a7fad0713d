//! Operations that are retransmitted, abandoned or answered twice.
//!
//! See docs/internals/protocol/sessions.md and docs/internals/protocol/loss.md#retransmission.

use std::collections::BTreeSet;

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
use lab::Scenario;
use lab::scenario::Rule;
use prerequisites::sample;
use r2p2::client::Outcome;
use simulator::registers::Request::{self, Add, Get, Set};
use simulator::registers::decode_reply;
use simulator::{Party, Registers};

use crate::common::{MS, SECOND};

const CLIENT: Party = Party::Client(0);

/// Concurrent operations can be ordered either way, so seq 7 may overtake seq 6. Executing the
/// later one must not fence the earlier one.
#[test]
fn a_later_operation_may_overtake_an_earlier_one() {
    let mut s = Scenario::cluster(3).clients_send_once().registers();
    s.elect();
    assert_eq!(s.add(1, 1), 1);

    let six = s.hold("request").from(CLIENT);
    s.client(0).begin(Add(1, 10));
    s.stop(&six);
    assert_eq!(s.add(1, 100), 101);

    s.release(&six);
    assert_eq!(s.client(0).values(1), [111]);
    s.converge();
}

/// Returns a scenario in which the client has sent and abandoned SET 1, along with the leader and
/// the rule that holds all copies of the request.
fn after_an_abandoned_write() -> (Scenario, u16, Rule) {
    let mut s = Scenario::cluster(3).registers();
    let [leader, _, _] = s.cast();
    s.client(0).value(Set(1, 0));

    let late = s.hold("request").from(CLIENT);
    let ticket = s.client(0).begin(Set(1, 1));
    s.run_for(5 * MS);
    s.client(0).cancel(ticket);
    assert_eq!(s.client(0).end(1)[0].outcome, Outcome::Unknown);
    s.stop(&late);
    (s, leader, late)
}

/// A SET 1 that timed out must not be executed after SET 2.
///
/// 1. The client sends SET 1. The network delays all copies, and the client abandons it.
/// 2. The client sends SET 2 and gets the reply.
/// 3. The copies of SET 1 arrive. They must not be executed.
#[test]
fn an_abandoned_write_is_fenced_by_the_next_one() {
    let (mut s, leader, late) = after_an_abandoned_write();
    assert_eq!(s.client(0).value(Set(1, 2)), 0);
    s.release(&late);
    s.run_for(100 * MS);
    assert_eq!(s.service::<Registers>(leader).value(1), 2);
    s.converge();
}

/// Like the previous test, but the leader only gets SET 2 by fetching it from a follower. The
/// fetched request must also say that SET 1 was abandoned.
#[test]
fn a_given_up_write_is_fenced_by_one_that_the_leader_fetches() {
    let (mut s, leader, late) = after_an_abandoned_write();
    let deaf = s.lose("request").from(CLIENT).to(leader);
    assert_eq!(s.client(0).value(Set(1, 2)), 0);
    assert!(deaf.hits() > 0);

    s.stop(&deaf);
    s.release(&late);
    s.run_for(100 * MS);
    assert_eq!(
        s.service::<Registers>(leader).value(1),
        2,
        "SET 1 was abandoned, and SET 2 was answered"
    );
    s.converge();
}

/// A client abandons SET 1 while SET 2 is waiting to be ordered. The next copy of SET 2 says so,
/// and its entry must say so too.
///
/// 1. An increment from client 1 fills the leader's window, because its Appends are lost.
/// 2. Client 0 sends SET 1, which the network delays, and SET 2, which waits at the leader.
/// 3. Client 0 abandons SET 1 and retransmits SET 2.
/// 4. SET 2 is executed. When SET 1 arrives, it must not be.
#[test]
fn a_write_is_fenced_by_a_later_copy_of_a_waiting_one() {
    let setup = Scenario::cluster(3)
        .clients(2)
        .with(|config| config.node.limits.window_entries_max = 1);
    let mut s = setup.registers();
    let [leader, _, _] = s.cast();
    s.client(0).value(Set(1, 0));
    s.client(1).value(Add(2, 1));

    let lost = s.lose("append").from(leader);
    s.client(1).begin(Add(2, 1));
    s.run_for(MS);

    let late = s
        .hold("request")
        .from(CLIENT)
        .which(|flight| flight.packet.ends_with(&Set(1, 1).encode()));
    let ticket = s.client(0).begin(Set(1, 1));
    s.client(0).begin(Set(1, 2));

    s.run_for(MS);
    s.client(0).cancel(ticket);
    s.run_for(15 * MS);
    s.stop(&late);
    s.stop(&lost);

    s.client(0).end(2);
    s.release(&late);
    s.run_for(100 * MS);
    assert_eq!(
        s.service::<Registers>(leader).value(1),
        2,
        "SET 1 was abandoned, and SET 2 was answered"
    );
    s.converge();
}

/// A client retransmits an increment after its session has expired.
///
/// 1. An increment is executed, but its reply is lost.
/// 2. The session expires after being idle for 600 s.
/// 3. The client retransmits after 700 s. The increment must not be executed again, and the client
///    must be told that its session has expired.
///
/// The request may or may not still be in the leader's log. That changes which part of the node
/// detects the duplicate, but not the result.
#[test]
fn a_retransmission_in_an_expired_session_is_not_executed() {
    for entries_kept in sample([1, 1000], 1) {
        let setup = Scenario::cluster(3).clients(2).with(|config| {
            config.client.retransmit_initial = 700 * SECOND;
            config.client.retransmit_min = 700 * SECOND;
            config.client.retransmit_max = 800 * SECOND;
            config.client.timeout = 3000 * SECOND;
            config.node.timing.tick = 50 * MS;
            config.node.timing.fresh = 500 * MS;
            config.node.limits.retention.entries_max = entries_kept;
        });
        let mut s = setup.registers();
        s.elect();
        assert_eq!(s.add(1, 1), 1);

        let replies = s.lose("response").to(CLIENT);
        s.client(0).begin(Add(1, 1));
        s.run_for(650 * SECOND);
        assert_eq!(
            s.client(1).value(Get(1)),
            2,
            "the write was executed, and this read advances log time"
        );

        s.stop(&replies);
        assert_eq!(
            s.client(0).end_within(1000 * SECOND, 1)[0].outcome,
            Outcome::Expired
        );

        assert_eq!(s.client(1).value(Get(1)), 2);
        assert_eq!(s.add(1, 1), 3, "a new session serves the next operation");
        s.converge();
    }
}

/// When there are too many sessions, the least recently used one is evicted.
#[test]
fn a_session_too_many_ends_the_one_that_was_unused_for_longest() {
    let mut s = Scenario::cluster(3)
        .clients(3)
        .with(|config| config.sessions.sessions_max = 2)
        .registers();
    s.elect();
    for (client, value) in [(0, 1), (1, 2), (0, 3), (2, 4), (0, 5)] {
        assert_eq!(s.client(client).value(Add(1, 1)), value, "client {client}");
    }
    assert_eq!(s.client(1).call(Add(1, 1)), Outcome::Expired);
    s.converge();
}

/// Log time continues from the last entry, and only advances while there is a leader. Otherwise, a
/// leader elected after an hour's outage would expire every session.
#[test]
fn an_hour_without_a_leader_expires_no_session() {
    let setup = Scenario::cluster(3).clients_send_once().with(|config| {
        config.node.timing.tick = 100 * MS;
        config.node.timing.fresh = SECOND;
    });
    let mut s = setup.registers();
    let [old, n2, n3] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.node_mut(old).kill();
    s.network_mut().isolate(n2, &[]);
    s.network_mut().isolate(n3, &[]);
    s.run_for(3600 * SECOND);

    s.network_mut().heal();
    let new = s.until_another_leads(old);
    assert_eq!(s.add(1, 1), 2, "the session is still valid");

    let sessions = s.applier(new).unwrap().sessions();
    assert_eq!(sessions.counters().opened, 1);
    assert!(
        sessions.time() < r2p2::Instant::ZERO + 60 * SECOND,
        "{:?}",
        sessions.time()
    );
    s.converge();
}

/// The replier dies after the entry commits, but before its reply arrives. The leader must answer
/// the retransmission from the session's cache. See
/// docs/internals/protocol/normal-case.md#apply-and-reply.
#[test]
fn the_leader_answers_again_after_the_replier_crashed() {
    for seed in 0..10 {
        let mut s = Scenario::cluster(3).seed(seed).registers();
        let [_, replier, _] = s.cast();
        for n in 1..=5 {
            assert_eq!(s.add(1, 1), n);
        }

        let replies = s.lose("response").from(replier);
        s.client(0).begin_many(12, Add(1, 1));
        s.until("a reply from the replier is lost", |_| replies.hits() > 0);
        s.node_mut(replier).kill();

        assert_eq!(
            s.client(0).values(12),
            (6..=17).collect::<Vec<u64>>(),
            "seed {seed}"
        );
        s.converge();
    }
}

/// A read is answered again by another replica at a later index, and both multi-packet replies lose
/// packets. The second reply must not fill the gaps in the first. See
/// docs/internals/protocol/wire.md#multi-packet-messages.
#[test]
fn fragments_of_two_replies_are_not_mixed() {
    for seed in sample(0..20, 3) {
        let mut s = Scenario::cluster(3).seed(seed).clients(2).of(Wide::default);
        s.elect();
        s.lose("response")
            .to(CLIENT)
            .which(|flight| flight.packet.len() > 1000)
            .every(3)
            .first(20);

        for round in 1..=10 {
            s.client(0).begin(Get(1));
            s.client(1).begin(Add(1, 1));
            let Outcome::Ok(body) = s.client(0).end(1).remove(0).outcome else {
                panic!("seed {seed} round {round}")
            };
            assert_eq!(body.len(), 16_000);
            let words: BTreeSet<&[u8]> = body.chunks(8).collect();
            assert_eq!(
                words.len(),
                1,
                "seed {seed} round {round}: the reply mixes two responses"
            );
        }
    }
}

/// Answers every read with 2,000 copies of register 1, so that a mix of two replies is visible.
#[derive(Default)]
struct Wide(Registers);

impl StateMachine for Wide {
    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.0.apply(request, context, reply);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.write(&self.0.value(1).to_be_bytes().repeat(2000));
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
}

/// A sessionless client reuses a rid after 65,536 requests. That's a new request, even if the body
/// is the same.
#[test]
fn a_reused_rid_names_a_new_request() {
    let mut s = Scenario::cluster(3).registers();
    s.elect();

    let me = "10.9.9.9:777".parse().unwrap();
    let mut send = |rid: u16, request: Request| {
        let [high, low] = rid.to_be_bytes();
        let mut packet = vec![0xcc, 8, 2, 0xc0, high, low, 0, 1];
        packet.extend_from_slice(&request.encode());
        s.network_mut().send_raw_to_group(me, packet.into());
        let mut replies = Vec::new();
        s.run_until(20 * MS, |world| {
            replies.extend(world.network_mut().take_received(me));
            !replies.is_empty()
        });
        replies.first().and_then(|reply| decode_reply(&reply[8..]))
    };

    assert_eq!(send(7, Add(1, 1)), Some(1));
    assert_eq!(
        send(7, Add(1, 2)),
        Some(3),
        "the same rid with another body is a new request"
    );
    assert_eq!(
        send(7, Add(1, 1)),
        None,
        "the same rid with the same body is a duplicate"
    );

    // The documented limit: a request is remembered for 6 s, or until 16,384 newer ones arrive from
    // the same address and port.
    for rid in 1000..17_400 {
        assert!(send(rid, Get(1)).is_some(), "{rid}");
    }
    assert_eq!(
        send(7, Add(1, 1)),
        Some(4),
        "after 16,384 newer requests it is a new request"
    );
    s.converge();
}
