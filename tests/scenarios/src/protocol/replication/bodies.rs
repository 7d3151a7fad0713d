//! Request bodies that are missing from the nodes that need them.
//!
//! See docs/internals/protocol/loss.md#missing-body.

use lab::Scenario;
use simulator::registers::Request::Add;

use crate::common::{MS, SECOND};

/// A request reaches only the leader. The followers must fetch its body without the client
/// retransmitting.
#[test]
fn followers_fetch_a_body_that_only_the_leader_received() {
    let mut s = Scenario::cluster(3).clients_send_once().registers();
    let [leader, n2, n3] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    let requests = s.lose("request").not_to(leader);
    assert_eq!(s.add(1, 1), 2);
    assert_eq!(requests.hits(), 2);
    s.converge();
    assert_eq!([n2, n3].map(|id| s.counters(id).bodies_fetched), [1, 1]);
}

/// A follower that is far behind gets small bodies along with their entries. It only fetches those
/// for entries that were sent while it was still in step. See
/// docs/internals/protocol/loss.md#lost-or-reordered-append.
#[test]
fn a_follower_that_is_far_behind_gets_bodies_with_its_entries() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.limits.in_step_entries_max = 16)
        .registers();
    let [_, _, away] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.lose("request").to(away);
    let appends = s.lose("append").to(away);
    s.client(0).begin_many(100, Add(1, 1));
    s.client(0).end(100);

    s.stop(&appends);
    s.converge();
    assert!(
        s.counters(away).bodies_fetched <= 16,
        "{}",
        s.counters(away).bodies_fetched
    );
}

/// Under overload, bodies expire on the followers while their requests are still queued at the
/// leader.
///
/// 1. The leader receives no acknowledgements for 180 ms, so most of 100 requests queue up there.
/// 2. Requests may be ordered for 60 ms, and followers keep bodies for 120 ms.
/// 3. The leader must drop the requests that are too old, so that followers have every entry's
///    body.
#[test]
fn the_leader_orders_no_request_whose_body_followers_have_dropped() {
    let setup = Scenario::cluster(3).with(|config| {
        config.client.retransmit_initial = 250 * MS;
        config.client.retransmit_min = 250 * MS;
        config.client.retransmit_max = 250 * MS;
        config.node.timing.tick = 20 * MS;
        config.node.timing.fresh = 100 * MS;
        config.node.timing.order_age_max = 60 * MS;
        config.node.limits.unordered.age_max = 120 * MS;
        config.node.limits.window_entries_max = 16;
    });
    let mut s = setup.registers();
    let [leader, n2, n3] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    let acks = s.lose("append_ack");
    s.client(0).begin_many(100, Add(1, 1));
    s.run_for(180 * MS);
    s.stop(&acks);

    assert_eq!(s.client(0).values(100), (2..=101).collect::<Vec<u64>>());
    assert_eq!(s.leader(), Some(leader));
    assert_eq!([n2, n3].map(|id| s.counters(id).bodies_missing), [0, 0]);
    s.converge();
}

/// The body of a truncated entry must not disappear from all nodes. See
/// docs/internals/protocol/elections.md#leader-dies.
///
/// 1. A request reaches only the leader and follower F. The leader orders it, and only F receives
///    the entry.
/// 2. The leader dies. Another leader replaces the entry in F's log.
/// 3. Now only F has the body, and no log refers to it. The request must still be ordered, without
///    a retransmission.
#[test]
fn the_request_of_a_replaced_entry_is_ordered_again() {
    let mut s = Scenario::cluster(5).clients_send_once().registers();
    let [old, f, _, _, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.lose("request").not_to(old).not_to(f);
    s.lose("append").from(old).not_to(f);
    let last = s.last(f);
    s.client(0).begin(Add(1, 10));
    s.until("F has the entry in its log", |world| {
        world.node(f).unwrap().consensus().log().last() > last
    });

    s.network_mut().isolate(f, &[]);
    s.node_mut(old).kill();
    s.until_another_leads(old);
    s.network_mut().heal();

    assert_eq!(s.client(0).values(1), [11]);
    assert_eq!(s.counters(f).entries_replaced, 1);
    s.converge();
}

/// Requests that were ordered long ago must not be ordered again.
///
/// 1. A follower receives all requests, but no Appends, while the group executes 10,000 requests.
/// 2. The follower catches up.
/// 3. It must not send ForwardIds for these requests, or the leader would order them again.
#[test]
fn a_follower_that_is_behind_sends_no_forward_ids_for_old_requests() {
    const MANY: u64 = 10_000;
    let mut s = Scenario::cluster(3).registers();
    let [leader, f, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    let before = s.counters(leader).requests_ordered;

    let appends = s.lose("append").to(f);
    for _ in 0..MANY / 50 {
        s.client(0).begin_many(50, Add(1, 1));
        s.client(0).end(50);
    }

    // Wait longer than a follower does before it sends ForwardIds.
    s.run_for(200 * MS);
    assert_eq!(s.leader(), Some(leader));
    assert_eq!(s.counters(leader).requests_ordered - before, MANY);

    s.stop(&appends);
    s.converge();
    assert_eq!(s.counters(leader).requests_ordered - before, MANY);
}

/// A lagging follower's ForwardIds must not keep advancing the log, or every snapshot would be too
/// old by the time it arrives.
///
/// 1. The leader retains 10 entries. A follower receives 40 requests, but none of their entries.
/// 2. While the follower waits for a snapshot, ForwardIds would make the leader order those
///    requests again and again.
#[test]
fn a_follower_behind_a_short_log_sends_no_forward_ids() {
    let setup = Scenario::cluster(3).with(|config| {
        config.node.limits.retention.entries_max = 10;
        config.node.limits.snapshots.hold_entries_max = 10;
    });
    let mut s = setup.registers();
    let [leader, f, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    // The other follower may forward the id of a retransmission that arrives after its entry has
    // left the log.
    s.lose("forward_ids").not_from(f);
    let appends = s.lose("append").to(f);
    s.client(0).begin_many(40, Add(1, 1));
    s.client(0).end(40);
    let ordered = s.counters(leader).requests_ordered;

    s.stop(&appends);
    let chunks = s.lose("snapshot_chunk");
    s.run_for(100 * MS);
    s.stop(&chunks);
    s.converge();

    assert_eq!(
        (
            s.counters(f).snapshots_installed,
            s.counters(leader).requests_ordered
        ),
        (1, ordered)
    );
    assert_eq!(s.node(f).map(|node| node.unordered().len()), Some(0));
}

/// Fetches for stale ForwardIds must not tie up every slot in flight.
#[test]
fn outdated_forward_ids_do_not_delay_a_deaf_leader() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.limits.fetch.in_flight_max = 1)
        .registers();
    let leader = s.elect();
    assert_eq!(s.add(1, 1), 1);

    s.lose("request").to(leader);
    let forward_ids = s.hold("forward_ids");
    for _ in 0..10 {
        let ticket = s
            .client_mut(0)
            .submit(r2p2::client::Class::Write, Add(1, 1).encode());
        s.client_mut(0).cancel(ticket);
    }

    // Wait until the requests have expired from the unordered sets.
    s.run_for(4 * SECOND);
    s.client_mut(0).take_completions();

    s.release(&forward_ids);
    let released = s.now();
    assert_eq!(s.add(1, 1), 2);
    assert!(s.counters(leader).bodies_missing > 10);
    assert!(
        s.now().since(released) < 100 * MS,
        "{:?}",
        s.now().since(released)
    );
}

/// Delivers a follower's copies of `client`'s requests long after they were executed.
///
/// The follower learns of the operation through a snapshot, so its log doesn't have the entry.
/// Returns the scenario, the leader and the follower.
fn old_copies_reach_a_follower(client: usize) -> (Scenario, u16, u16) {
    let setup = Scenario::cluster(3).clients(2).with(|config| {
        config.node.limits.retention.entries_max = 10;
        config.node.limits.snapshots.hold_entries_max = 10;
    });
    let mut s = setup.registers();
    let [leader, f, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    let entries = s.lose("append|behind").to(f);
    let requests = s.lose("request").to(f);
    s.client(0).begin_many(40, Add(1, 1));
    s.client(0).end(40);

    s.stop(&requests);
    let copy = s.hold("request").to(f);
    s.client(client).begin(Add(1, 1));
    assert_eq!(s.client(client).values(1), [42]);

    s.stop(&entries);
    s.converge();
    // Wait longer than `order_age_max`.
    s.run_for(1100 * MS);
    s.release(&copy);
    (s, leader, f)
}

/// The leader must not fetch the whole body again for every ForwardIds message.
#[test]
fn the_leader_fetches_a_copy_of_an_old_request_for_a_session_only_twice() {
    let (mut s, leader, f) = old_copies_reach_a_follower(1);
    let answered = s.counters(leader).requests_answered_from_cache;
    let bodies = s.watch("bodies").from(f);
    s.run_for(3 * SECOND);
    assert_eq!(
        (
            bodies.hits(),
            s.counters(leader).requests_answered_from_cache - answered
        ),
        (2, 2)
    );
}

/// If a deaf leader replied from its cache, it would never hear the client pull the rest of a large
/// reply. See docs/internals/protocol/loss.md#retransmission.
#[test]
fn a_follower_answers_an_old_write_that_the_leader_knows_only_by_forward_ids() {
    let (mut s, leader, _) = old_copies_reach_a_follower(0);
    let of_leader = s.watch("response").from(leader);
    let of_all = s.watch("response");
    s.run_for(3 * SECOND);
    assert_eq!((of_leader.hits(), of_all.hits()), (0, 1));
    assert_eq!(s.add(1, 1), 43, "the write took effect once");
}

/// The follower has stopped sending ForwardIds for a request, but its body never reached the
/// leader.
#[test]
fn forward_ids_begin_again_after_a_retransmission() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, f, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.lose("request").not_to(f);
    // The leader abandons the body once both its fetches and the ForwardIds have stopped.
    let bodies = s.lose("bodies").to(leader);
    s.client(0).begin(Add(1, 1));
    s.run_for(400 * MS);

    s.stop(&bodies);
    // After a second, a retransmission would replace the request in the unordered set.
    s.run_for(550 * MS);
    assert_eq!(s.client(0).outstanding(), 0);
}

/// Like the previous test, but the leader changes instead of the client retransmitting.
#[test]
fn forward_ids_begin_again_for_a_new_leader() {
    let mut s = Scenario::cluster(3).clients_send_once().registers();
    let [leader, f, successor] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.lose("request").not_to(f);
    s.lose("bodies").to(leader);
    s.lose("vote").from(f);
    s.client(0).begin(Add(1, 1));
    s.run_for(400 * MS);

    s.node_mut(leader).kill();
    assert_eq!(s.until_another_leads(leader), successor);
    assert_eq!(s.client(0).values(1), [2]);
}

/// The endless exchange checker must count abandoning a body as progress. The swarm raised a false
/// alarm with seed 18442242497156279496.
///
/// 1. Only one follower receives 200 requests. Its ForwardIds arrive after it has dropped them.
/// 2. The leader fetches one body at a time, so each reply triggers the next Fetch. The checker
///    allows 76 datagrams per exchange here.
#[test]
fn a_leader_that_gives_up_one_forwarded_id_after_the_other_is_in_no_endless_exchange() {
    let setup = Scenario::cluster(3).clients_send_once().with(|config| {
        config.client.congestion_control = false;
        config.node.limits.fetch.in_flight_max = 1;
        config.node.limits.request_max = 3_000;
        config.node.limits.reply_max = 3_000;
        config.node.timing.order_age_max = 200 * MS;
        config.node.limits.unordered.age_max = 600 * MS;
    });
    let mut s = setup.registers();
    let [leader, follower, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);

    s.lose("request").not_to(follower);
    let forward_ids = s.hold("forward_ids");
    s.client(0).begin_many(200, Add(1, 1));
    s.run_for(SECOND);

    s.release(&forward_ids);
    s.run_for(100 * MS);
    let given_up = s.counters(leader).forwarded_bodies_abandoned;
    assert!(
        given_up >= 40,
        "{given_up} bodies are too few for a long exchange"
    );
}
