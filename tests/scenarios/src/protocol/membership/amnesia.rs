//! Processes that have forgotten their promises.
//!
//! Their copies of entries must not count towards a commit, either directly or through the
//! aggregator, and they must learn that they're refused even if the members have moved. See
//! docs/internals/protocol/restart.md.

use std::cell::RefCell;
use std::rc::Rc;

use hovercraft_core::Mode;
use hovercraft_core::node::StopReason;
use lab::Scenario;
use simulator::registers::Request::Add;
use simulator::world::peer_address;
use simulator::{Flight, Party};

use super::address_changes::states_addresses;
use crate::common::{MS, begin_pair, call_pair, read_pairs_at_once};

/// A process that lost its predecessor's state receives delayed Appends from a deposed leader, and
/// must not commit them. See docs/internals/protocol/normal-case.md#commit.
///
/// 1. The leader is cut off, and appends an entry that no follower receives.
/// 2. The followers elect another leader, and commit a different entry at that index.
/// 3. One of them restarts without its state, or with a stale store.
/// 4. Everything that the first leader ever sent to that node arrives again, including its
///    PeerHelloAck.
#[test]
fn a_forgetful_process_commits_nothing_with_a_deposed_leader() {
    for is_durable in [false, true] {
        // In this mode Appends carry the bodies, so replaying them is enough.
        let setup = Scenario::cluster(3).with(|config| {
            config.node.mode = Mode::Raft;
            config.node.durable = is_durable;
        });
        let mut s = setup.registers();
        let sent = Rc::new(RefCell::new(Vec::new()));
        let recorded = Rc::clone(&sent);
        s.watch("append|peer_hello_ack")
            .which(move |flight: &Flight<'_>| {
                recorded
                    .borrow_mut()
                    .push((flight.from, flight.to, flight.packet.clone()));
                true
            });
        let [deposed, forgets, other] = s.cast();
        s.run_for(100 * MS);
        let shared = s.last(deposed);
        let copy = is_durable.then(|| s.host(forgets).volume().copy());

        for id in [forgets, other] {
            s.lose("*").from(deposed).to(id);
            s.lose("*").from(id).to(deposed);
        }
        s.client(0).begin(Add(1, 1));
        s.until_another_leads(deposed);
        assert!(s.last(deposed) > shared);

        s.node_mut(forgets).kill();
        if let Some(copy) = copy {
            s.disk_mut(forgets).roll_back(copy);
        }
        s.network_mut().isolate(forgets, &[]);
        // The new leader's last messages must not reach the next process.
        s.run_for(MS);
        s.node_mut(forgets).start();
        for (_, _, packet) in sent
            .take()
            .into_iter()
            .filter(|sent| (sent.0, sent.1) == (deposed.into(), forgets.into()))
        {
            s.network_mut()
                .send_raw(peer_address(deposed), peer_address(forgets), packet);
        }

        s.run_for(5 * MS);
        assert!(
            s.last(forgets) > shared,
            "the process has the entry of the deposed leader"
        );
        assert!(s.commit(forgets) <= shared);
    }
}

/// A stale store still has the boot id that the aggregator expects. See
/// docs/internals/protocol/aggregator.md.
#[test]
fn a_stale_store_does_not_count_through_the_aggregator() {
    let setup = Scenario::cluster(3).with(|config| {
        config.node.mode = Mode::HovercraftPlusPlus;
        config.aggregators = 1;
        config.node.durable = true;
        read_pairs_at_once(config);
    });
    let mut s = setup.registers();
    let [leader, forgets, other] = s.cast();
    assert_eq!(call_pair(&mut s, 0, Add(1, 1)), 1);

    s.node_mut(forgets).kill();
    s.node_mut(forgets).start();
    s.run_for(100 * MS);
    s.node_mut(forgets).kill();
    let copy = s.host(forgets).volume().copy();
    s.node_mut(forgets).start();
    s.run_for(100 * MS);
    s.node_mut(forgets).kill();
    s.disk_mut(forgets).roll_back(copy);

    // Only the aggregator hears the stale store, and no other follower gets the entry.
    s.lose("*").from(forgets).not_to(Party::Aggregator(0));
    s.lose("append").to(other);
    s.node_mut(forgets).start();

    let before = s.last(leader);
    begin_pair(&mut s, 0, Add(1, 1));
    s.run_for(10 * MS);
    assert!(s.last(forgets) > before, "the stale store has the entry");
    assert_eq!((s.commit(leader), s.commit(forgets)), (before, before));
}

/// Moves the leader and one follower, then kills the third node and makes it forget that.
///
/// It either loses its state or is rolled back to a copy from before the moves. Returns that node,
/// still stopped.
fn forget_moves(is_durable: bool) -> (Scenario, u16) {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.durable = is_durable)
        .registers();
    let [leader, forgets, other] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    let copy = is_durable.then(|| s.host(forgets).volume().copy());

    for id in [other, leader] {
        s.node_mut(id).move_host();
        s.until("the log records the new address", states_addresses);
    }
    s.run_for(100 * MS);

    s.node_mut(forgets).kill();
    if let Some(copy) = copy {
        s.disk_mut(forgets).roll_back(copy);
    }
    (s, forgets)
}

/// The members have moved, so their refusals come from addresses that the process doesn't know.
#[test]
fn a_forgetful_process_learns_from_moved_members_that_it_is_refused() {
    for is_durable in [true, false] {
        let (mut s, forgets) = forget_moves(is_durable);
        s.node_mut(forgets).start();
        s.until("the process stops", |world| {
            world.host(forgets).stopped().is_some()
        });
        match s.host(forgets).stopped() {
            Some(StopReason::StaleStore { .. }) => assert!(is_durable),
            reason => assert!(
                matches!(reason, Some(StopReason::OtherProcess { .. })) && !is_durable,
                "{reason:?}"
            ),
        }
    }
}

/// A query is refused, and the refusal must not trigger the same query again. See
/// docs/internals/protocol/messages.md.
#[test]
fn refusals_of_non_members_cause_no_endless_exchange() {
    for is_durable in [true, false] {
        let (mut s, forgets) = forget_moves(is_durable);
        s.lose("located|members").to(forgets);
        let heartbeats = s.watch("heartbeat").to(forgets);
        let refusals = s.watch("refused").to(forgets);

        s.node_mut(forgets).start();
        s.run_for(200 * MS);
        // Each heartbeat from an unknown address causes one query, which is refused.
        assert!(
            (1..2 * heartbeats.hits()).contains(&refusals.hits()),
            "{refusals:?} for {heartbeats:?}"
        );
    }
}
