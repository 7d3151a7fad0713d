//! Direct reads, which are linearizable without a log entry.
//!
//! See docs/internals/protocol/normal-case.md#direct-reads.

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
use lab::Scenario;
use lab::scenario::{Rule, Setup};
use r2p2::Instant;
use r2p2::client::Outcome;
use simulator::registers::Request::{Get, Set};
use simulator::registers::decode_reply;
use simulator::{Party, World};

use crate::common::{MS, SECOND, US};

/// A cluster whose two clients spread direct reads across the nodes.
fn cluster(nodes: u16) -> Setup {
    Scenario::cluster(nodes)
        .clients(2)
        .with(|config| config.client.direct_reads = true)
}

/// A durable cluster whose clients send an unbatched read to all nodes, as the real clients do.
fn durable(nodes: u16) -> Setup {
    cluster(nodes)
        .durable()
        .with(|config| config.client.single_reads_to_group = true)
}

#[test]
fn single_reads_on_a_durable_cluster_cause_no_entry_and_no_sync() {
    for nodes in [1, 3, 5] {
        let mut s = durable(nodes).registers();
        let leader = s.elect();
        s.client(1).value(Set(1, 10));
        s.run_for(100 * MS);
        let entries = s.last(leader);
        let syncs = s.total(|counters| counters.batches_persisted);

        for _ in 0..200 {
            assert_eq!(s.client(1).value(Get(1)), 10);
        }
        assert_eq!(s.last(leader), entries);
        assert_eq!(s.total(|counters| counters.batches_persisted), syncs);
        assert_eq!(s.counters(leader).direct_reads_received, 200);
        assert_eq!(
            s.total(|counters| counters.direct_reads_received),
            200,
            "the followers leave them to the leader"
        );
    }
}

#[test]
fn a_single_read_in_memory_takes_the_shorter_path_through_the_log() {
    let mut s = cluster(3)
        .with(|config| config.client.single_reads_to_group = true)
        .registers();
    s.cast::<3>();
    s.client(1).value(Set(1, 10));
    assert_eq!(s.client(1).value(Get(1)), 10);
    assert_eq!(s.total(|counters| counters.direct_reads_received), 0);
}

/// The applier must report finished reads, because there is no entry to free their slots.
#[test]
fn a_hundred_thousand_reads_need_no_write() {
    let mut s = cluster(3)
        .with(|config| config.client.bundle_max = 32)
        .registers();
    let leader = s.elect();
    s.client(1).value(Set(1, 10));
    let entries = s.last(leader);

    for _ in 0..1000 {
        s.client(1).begin_together(vec![Get(1); 100]);
        assert_eq!(s.client(1).values(100), [10; 100]);
    }
    assert_eq!(s.last(leader), entries);
    assert_eq!(s.total(|counters| counters.direct_reads_dropped_full), 0);
}

/// Each round's confirmation starts the next round, and each read index triggers the follower's
/// next query. The endless exchange checker, which allows 76 datagrams here, must accept both
/// chains.
#[test]
fn a_steady_stream_of_reads_is_no_endless_exchange() {
    let setup = cluster(3).with(|config| {
        config.client.congestion_control = false;
        config.node.limits.request_max = 3_000;
        config.node.limits.reply_max = 3_000;
    });
    let mut s = setup.registers();
    let [leader, follower, _] = s.cast();
    s.client(1).value(Set(1, 10));

    for _ in 0..3000 {
        s.client(1).begin(Get(1));
        s.run_for(US);
    }
    assert_eq!(s.client(1).values(3000), [10; 3000]);
    assert!(s.counters(leader).read_rounds_started > 50);
    assert!(s.counters(follower).read_indexes_requested > 50);
}

/// A follower answers a write before the leader knows that it's committed. Later reads must still
/// see it.
#[test]
fn a_read_sees_a_write_that_the_leader_has_not_committed_yet() {
    let mut s = cluster(3).registers();
    let leader = s.elect();
    for client in [0, 1, 0, 1] {
        s.client(client).value(Set(1, 10));
        s.run_for(20 * MS);
    }

    let acknowledgements = s.hold("append_ack").to(leader);
    assert_eq!(s.client(0).value(Set(1, 11)), 10);
    assert!(s.commit(leader) < s.last(leader));
    s.client(1).begin_many(12, Get(1));
    s.run_for(MS);
    assert!(s.counters(leader).direct_reads_received > 0);
    s.release(&acknowledgements);
    assert_eq!(s.client(1).values(12), [11; 12]);
}

/// Delayed confirmations from an earlier round reach a deposed leader, and must not let it answer a
/// new read.
#[test]
fn a_late_confirmation_does_not_count_for_a_later_read() {
    let mut s = durable(3)
        .with(|config| config.client.retransmit_min = SECOND)
        .registers();
    let [old, n2, n3] = s.cast();
    s.client(0).value(Set(1, 10));
    s.client(1).value(Get(1));

    let confirmations = s.hold("read_ack").to(old);
    let first = s.client(1).begin(Get(1));
    s.run_for(MS);
    s.client(1).cancel(first);
    s.client(1).end(1);
    s.node_mut(old).pause();
    s.stop(&confirmations);
    let news = [n2, n3].map(|from| s.lose("*").from(from).to(old));
    s.until_another_leads(old);
    s.client(0).value(Set(1, 11));

    // The old leader receives the read first, and the new leader's reply arrives last.
    let replies = s.hold("response").not_from(old);
    s.client(0).begin(Get(1));
    s.run_for(MS);
    s.node_mut(old).resume();
    s.run_for(100 * US);
    s.release(&confirmations);
    s.run_for(MS);
    assert_eq!(s.counters(old).direct_reads_received, 3);
    s.release(&replies);
    assert_eq!(s.client(0).values(1), [11]);
    for rule in &news {
        s.stop(rule);
    }
}

#[test]
fn a_confirmation_does_not_wait_for_the_disk() {
    let mut s = durable(3).registers();
    let [leader, fast, slow] = s.cast();
    s.client(1).value(Get(1));
    s.set_sync_time(slow, SECOND);
    s.client(1).value(Set(1, 10));

    s.lose("read_ack").from(fast);
    assert_eq!(s.client(1).value_within(2 * MS, Get(1)), 10);
    assert_eq!(s.counters(leader).reads_ordered_again, 0);
}

const DEADLINE: Instant = Instant::from_nanos(2_000_000_000);

/// A service with one timer.
///
/// Reading `time` returns the log time, and `deadline` returns whether [`DEADLINE`] has passed. Any
/// other read returns whether the timer has fired.
#[derive(Default)]
struct Alarm {
    has_rung: bool,
}

impl StateMachine for Alarm {
    fn classify(request: &[u8]) -> Class {
        if request == b"set" {
            Class::Write
        } else {
            Class::Read
        }
    }

    fn apply(&mut self, _: &Bytes, context: &mut Context<'_>, _: &mut Reply) {
        context.set_timer(0, context.now() + MS).unwrap();
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        let value = match &request[..] {
            b"time" => context.now().as_nanos(),
            b"deadline" => context.has_passed(DEADLINE).into(),
            _ => self.has_rung.into(),
        };
        reply.write(&value.to_be_bytes());
    }

    fn timer(&mut self, _: u64, _: &mut Context<'_>) {
        self.has_rung = true;
    }

    fn snapshot(&self) -> Vec<u8> {
        vec![self.has_rung.into()]
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.has_rung = snapshot == [1];
        Ok(())
    }
}

fn read_alarm(s: &mut Scenario, request: &'static str) -> u64 {
    s.client(1).begin((Class::Read, request));
    s.client(1).values(1)[0]
}

#[test]
fn a_read_that_asks_for_the_time_gets_a_new_entry_without_a_retransmission() {
    for setup in [durable(3), cluster(3), cluster(5)] {
        let mut s = setup.of(Alarm::default);
        s.elect();
        let mut before = read_alarm(&mut s, "time");
        let timeouts = World::client(&s, 1).counters().timeouts;

        for _ in 0..10 {
            s.run_for(50 * MS);
            let now = read_alarm(&mut s, "time");
            assert!(now - before >= 49_000_000, "{before} {now}");
            before = now;
        }
        assert_eq!(s.total(|counters| counters.direct_reads_postponed), 11);
        assert_eq!(World::client(&s, 1).counters().timeouts, timeouts);
    }
}

#[test]
fn a_deadline_costs_one_entry_when_it_passes_and_none_before_or_after() {
    let mut s = durable(3).of(Alarm::default);
    let leader = s.elect();
    let mut now = Instant::from_nanos(read_alarm(&mut s, "time"));
    let postponed = s.counters(leader).direct_reads_postponed;

    for _ in 0..10 {
        s.run_for(330 * MS);
        now += 330 * MS;
        assert_eq!(
            read_alarm(&mut s, "deadline") == 1,
            now >= DEADLINE,
            "at {now:?}"
        );
    }
    assert_eq!(s.counters(leader).direct_reads_postponed, postponed + 1);
}

/// The leader only proposes tick entries for timers that it knows about, and it hasn't yet executed
/// the write that sets this one.
#[test]
fn a_read_is_not_postponed_for_an_overdue_timer() {
    let mut s = cluster(3)
        .with(|config| config.client.retransmit_min = SECOND)
        .of(Alarm::default);
    let leader = s.elect();
    for client in [0, 1] {
        s.client(client).call((Class::Read, "rung"));
    }

    let acknowledgements = s.hold("append_ack").to(leader);
    s.client(0).begin((Class::Write, "set"));
    s.run_for(5 * MS);
    s.client(1).begin_many(6, (Class::Read, "rung"));
    s.run_for(MS);
    s.release(&acknowledgements);
    s.client(1).values(6);
    assert_eq!(s.total(|counters| counters.direct_reads_postponed), 0);

    s.run_for(20 * MS);
    assert_eq!(read_alarm(&mut s, "rung"), 1);
}

#[test]
fn nodes_share_direct_reads_and_the_log_does_not_grow() {
    let mut s = cluster(3).registers();
    let [leader, ..] = s.cast::<3>();
    assert_eq!(s.client(0).value(Set(1, 10)), 0);
    s.client(1).value(Get(1));
    let before = s.last(leader);

    for _ in 0..10 {
        s.client(1).begin_many(48, Get(1));
        assert_eq!(s.client(1).values(48), [10; 48]);
    }

    assert_eq!(s.last(leader), before);
    for id in 1..=3 {
        let counters = s.counters(id);
        // The shares depend on response times, which vary a little.
        assert!(
            (130..=190).contains(&counters.direct_reads_received),
            "n{id}: {}",
            counters.direct_reads_received
        );
    }
    s.converge();
}

/// A direct read must see every write acknowledged before it, no matter how far its node lags.
#[test]
fn a_direct_read_waits_until_its_node_has_caught_up() {
    let mut s = cluster(3).registers();
    let [_, n2, n3] = s.cast();
    s.client(1).value(Get(1));

    let appends: Vec<Rule> = [n2, n3].map(|id| s.hold("append").to(id).every(3)).into();
    for value in 1..=20 {
        s.client(0).value(Set(1, value));
        s.client(1).begin_many(24, Get(1));
        assert_eq!(s.client(1).values(24), [value; 24]);
    }
    for rule in &appends {
        s.release(rule);
    }
    s.converge();
}

/// A deposed leader is asked for a read index, and another leader's entry ends up at that index.
///
/// 1. The old leader and node 2 pause. Acknowledgements for the old leader wait in its socket.
/// 2. Another leader is elected and commits writes.
/// 3. Client 1 starts reads. Some go to the two paused nodes.
/// 4. Both nodes resume, but don't hear the new leader at first. The old leader still believes that
///    it leads, and node 2 asks it for a read index.
/// 5. All reads must return the latest write.
#[test]
fn no_read_uses_a_log_position_from_a_deposed_leader() {
    let setup = cluster(5).with(|config| {
        // Lagging nodes catch up one entry at a time, so they pass through every index, and clients
        // don't retransmit in the meantime.
        config.node.limits.catch_up_entries_max = 1;
        config.client.retransmit_min = 300 * MS;
    });
    let mut s = setup.registers();
    let [old, n2, n3, n4, n5] = s.cast();
    assert_eq!(s.client(0).value(Set(1, 10)), 0);
    assert_eq!(s.client(1).value(Get(1)), 10);

    // A majority's acknowledgements wait in the old leader's socket, so it still hears from a
    // quorum when it resumes.
    let acknowledgements = s.hold("append_ack").to(old);
    s.client(0).begin(Set(1, 11));
    s.run_for(MS);
    s.node_mut(old).pause();
    s.node_mut(n2).pause();
    s.release(&acknowledgements);
    s.run_for(MS);

    let mut news = Vec::new();
    for id in [old, n2] {
        news.push(s.lose("request").from(Party::Client(0)).to(id));
        news.extend([n3, n4, n5].map(|from| s.lose("*").from(from).to(id)));
    }
    s.until_another_leads(old);
    assert_eq!(s.client(0).values(1), [10]);
    for value in 12..=30 {
        assert_eq!(s.client(0).value(Set(1, value)), value - 1);
    }

    s.client(1).begin_many(40, Get(1));
    s.run_for(100 * US);
    s.node_mut(old).resume();
    s.node_mut(n2).resume();
    s.run_for(MS);
    for rule in &news {
        s.stop(rule);
    }
    assert_eq!(s.client(1).values(40), [30; 40]);
    s.converge();
}

/// A node must not use a read index that it requested before it restarted.
///
/// 1. Node 2 asks the leader for a read index. The reply is delayed, and node 2 dies.
/// 2. Other writes commit. Node 2 restarts with a stale log, receives new reads and asks again.
/// 3. The delayed reply arrives. The new reads must wait for an index requested after the restart.
#[test]
fn a_restarted_node_ignores_positions_requested_before_the_restart() {
    let setup = cluster(3).with(|config| {
        config.node.durable = true;
        config.node.limits.catch_up_entries_max = 1;
        config.client.retransmit_min = 300 * MS;
    });
    let mut s = setup.registers();
    let [_, n2, _] = s.cast();
    assert_eq!(s.client(0).value(Set(1, 10)), 0);

    // Make node 2 request more read indexes before the restart than it will between the restart and
    // the delayed reply.
    for _ in 0..5 {
        s.client(1).begin_many(24, Get(1));
        assert_eq!(s.client(1).values(24), [10; 24]);
    }

    let places = s.hold("read_round").to(n2);
    s.client(1).begin_many(24, Get(1));
    s.run_for(2 * MS);
    s.node_mut(n2).kill();
    s.stop(&places);

    for value in 11..=30 {
        assert_eq!(s.client(0).value(Set(1, value)), value - 1);
    }

    let appends = s.hold("append").to(n2).not_from(Party::Raw);
    s.node_mut(n2).start();
    s.until("the node follows", |world| {
        world
            .node(n2)
            .is_some_and(|node| node.consensus().leader().is_some())
    });

    let later = s.client(1).begin_many(24, Get(1));
    s.run_for(MS);
    s.release(&places);
    s.run_for(200 * US);
    assert!(s.counters(n2).read_indexes_outdated > 0);
    s.release(&appends);

    let ended = s.client(1).end(48);
    let later: Vec<_> = ended
        .iter()
        .filter(|done| later.contains(&done.ticket))
        .collect();
    let is_new = |outcome: &Outcome| match outcome {
        Outcome::Ok(reply) => decode_reply(reply) == Some(30),
        _ => false,
    };
    assert!(
        later.len() == 24 && later.iter().all(|done| is_new(&done.outcome)),
        "{ended:?}"
    );
    s.converge();
}

/// The operation after an abandoned write fences it, which only a log entry can do, so this read
/// must go through the log. See docs/internals/protocol/sessions.md.
#[test]
fn a_read_fences_an_abandoned_write() {
    let mut s = cluster(3).registers();
    s.cast::<3>();
    assert_eq!(s.client(1).value(Get(1)), 0);

    let copies = s.hold("request").from(Party::Client(1));
    let ticket = s.client(1).begin(Set(1, 7));
    s.run_for(MS);
    s.client(1).cancel(ticket);
    s.stop(&copies);
    s.client(1).end(1);

    assert_eq!(s.client(1).value(Get(1)), 0);
    s.release(&copies);
    s.run_for(10 * MS);
    assert_eq!(
        s.client(1).value(Get(1)),
        0,
        "the late copies of the write must not be executed"
    );
}

/// An unresponsive node should cost one timeout in total, not one per read.
#[test]
fn an_unresponsive_node_is_sent_no_reads_for_a_while() {
    let mut s = cluster(3).registers();
    let [_, gone, _] = s.cast();
    s.client(1).value(Get(1));

    s.network_mut().block(Party::Client(1), Party::Node(gone));
    let requests = s.watch("request").from(Party::Client(1));
    for _ in 0..100 {
        s.client(1).value(Get(1));
    }
    // A retransmission goes to all three nodes.
    assert!(requests.hits() <= 100 + 3 * 3, "{}", requests.hits());
}

#[test]
fn an_idle_node_admits_a_read_after_a_burst_has_filled_its_queue() {
    let setup = cluster(1).with(|config| {
        config.node.limits.direct_reads_max = 4;
        config.client.bundle_max = 4;
    });
    let mut s = setup.registers();
    let [node] = s.cast();
    s.client(1).value(Get(1));

    for burst in [2, 4, 4, 4, 4] {
        s.client(1).begin_together(vec![Get(1); burst]);
        s.client(1).values(burst);

        let dropped = s.counters(node).direct_reads_dropped_full;
        s.client(1).value(Get(1));
        assert_eq!(s.counters(node).direct_reads_dropped_full, dropped);
    }
}
