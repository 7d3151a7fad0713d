//! Request bodies that are missing where they are needed
//! (docs/internals/protocol/loss.md#missing-body,
//! docs/internals/protocol/elections.md#leader-dies).

use lab::Scenario;
use simulator::registers::Request::Add;

use crate::common::{MS, SECOND};

/// docs/internals/protocol/loss.md#missing-body: a request reaches only the leader. The followers
/// must fetch its body, without a retransmission by the client.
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

/// docs/internals/protocol/loss.md#lost-or-reordered-append: a follower that is far behind gets
/// short bodies with their entries. It fetches only those of the entries that it was sent while it
/// was in step.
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

/// docs/internals/protocol/loss.md#missing-body [overload: bodies expire on followers while still
/// queued at the leader]
///
/// 1. The leader receives no acknowledgements for 180 ms, so most of 100 requests wait there.
/// 2. Requests may be ordered for 60 ms, and followers keep bodies for 120 ms.
/// 3. The leader must drop the requests that are too old. So followers have the body of every
///    entry.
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

/// docs/internals/protocol/elections.md#leader-dies [the body of a truncated entry is gone
/// everywhere]
///
/// 1. A request reaches only the leader and follower F. The leader orders it, and only F receives
///    the entry.
/// 2. The leader dies. Another leader replaces the entry in F's log.
/// 3. Now only F has the body, and no log names it. The request must still be ordered, without a
///    retransmission.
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

/// docs/internals/protocol/loss.md#missing-body [requests that were ordered long ago are ordered
/// again]
///
/// 1. A follower receives all requests, but no Appends, while the group executes 10 000 requests.
/// 2. The follower catches up.
/// 3. It must send no ForwardIds messages for these requests, or the leader would order them again.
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
    // Longer than the time after which a follower sends ForwardIds messages.
    s.run_for(200 * MS);
    assert_eq!(s.leader(), Some(leader));
    assert_eq!(s.counters(leader).requests_ordered - before, MANY);
    s.stop(&appends);
    s.converge();
    assert_eq!(s.counters(leader).requests_ordered - before, MANY);
}

/// docs/internals/protocol/loss.md#missing-body [its ForwardIds messages move the log on, so that
/// each snapshot is too old]
///
/// 1. The leader keeps 10 entries. A follower receives 40 requests, and none of their entries.
/// 2. The follower waits for a snapshot. Its ForwardIds messages would make the leader order the
///    requests again and again.
#[test]
fn a_follower_behind_a_short_log_sends_no_forward_ids() {
    let setup = Scenario::cluster(3).with(|config| {
        (
            config.node.limits.retention.entries_max,
            config.node.limits.snapshots.hold_entries_max,
        ) = (10, 10);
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

/// docs/internals/protocol/loss.md#missing-body [outdated ForwardIds messages occupy all places in
/// flight]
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
    // Longer than requests stay in an unordered set.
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

/// Lets a follower learn of the next operation of `client` through a snapshot, so that its log does
/// not have the entry. Much later it receives its copies of that client's requests. Returns the
/// scenario at that moment, with the leader and the follower.
fn old_copies_reach_a_follower(client: usize) -> (Scenario, u16, u16) {
    let setup = Scenario::cluster(3).clients(2).with(|config| {
        (
            config.node.limits.retention.entries_max,
            config.node.limits.snapshots.hold_entries_max,
        ) = (10, 10);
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
    // Longer than `order_age_max`.
    s.run_for(1100 * MS);
    s.release(&copy);
    (s, leader, f)
}

/// docs/internals/protocol/loss.md#missing-body [each ForwardIds message moves the whole body]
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

/// docs/internals/protocol/loss.md#retransmission [a deaf leader replies from its cache, and never
/// hears the client pull the long reply]
#[test]
fn a_follower_answers_an_old_write_that_the_leader_knows_only_by_forward_ids() {
    let (mut s, leader, _) = old_copies_reach_a_follower(0);
    let of_leader = s.watch("response").from(leader);
    let of_all = s.watch("response");
    s.run_for(3 * SECOND);
    assert_eq!((of_leader.hits(), of_all.hits()), (0, 1));
    assert_eq!(s.add(1, 1), 43, "the write has taken effect once");
}

/// docs/internals/protocol/loss.md#missing-body: the ForwardIds messages about a request have
/// ended, but no body has reached the leader.
#[test]
fn forward_ids_begin_again_after_a_retransmission() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, f, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    s.lose("request").not_to(f);
    // The leader gives the body up when both its fetches and the ForwardIds messages have ended.
    let bodies = s.lose("bodies").to(leader);
    s.client(0).begin(Add(1, 1));
    s.run_for(400 * MS);
    s.stop(&bodies);
    // After a second, a retransmission would replace the request in the unordered set.
    s.run_for(550 * MS);
    assert_eq!(s.client(0).outstanding(), 0);
}

/// docs/internals/protocol/loss.md#missing-body: the same without a retransmission, when another
/// node becomes the leader.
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

/// The checker of exchanges must take it for progress that a leader gives a body up. The swarm
/// raised a false alarm with seed 18442242497156279496.
///
/// 1. Only one follower receives 200 requests. Its ForwardIds messages arrive after it has
///    forgotten them.
/// 2. The leader asks for one body at a time, so each reply causes its next Fetch. An exchange may
///    have 76 datagrams here.
#[test]
fn a_leader_that_gives_up_one_forwarded_id_after_the_other_is_in_no_endless_exchange() {
    let setup = Scenario::cluster(3).clients_send_once().with(|config| {
        (
            config.client.congestion_control,
            config.node.limits.fetch.in_flight_max,
        ) = (false, 1);
        (config.node.limits.request_max, config.node.limits.reply_max) = (3_000, 3_000);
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
    let given_up = s.counters(leader).bodies_of_forward_ids_given_up;
    assert!(
        given_up >= 40,
        "{given_up} bodies are too few for a long exchange"
    );
}
