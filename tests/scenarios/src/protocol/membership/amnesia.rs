//! Processes that have forgotten their promises: where their copies of entries could count without
//! a check, and how they learn that they are refused (docs/internals/protocol/restart.md).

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

/// docs/internals/protocol/normal-case.md#commit [a process without the state of its predecessor
/// receives late Appends of a deposed leader]
///
/// 1. The leader is cut off, and appends an entry that no follower receives.
/// 2. The followers elect another leader, and commit another entry at that index.
/// 3. One of them restarts without its state, or with a stale store.
/// 4. All that the first leader has ever sent to that node arrives again, also its PeerHelloAck.
#[test]
fn a_forgetful_process_commits_nothing_with_a_deposed_leader() {
    for is_durable in [false, true] {
        // In this mode the bodies are in the Appends, so these alone are enough.
        let setup = Scenario::cluster(3)
            .with(|config| (config.node.mode, config.node.durable) = (Mode::Raft, is_durable));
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
            s.disk_mut(forgets).put_back(copy);
        }
        s.network_mut().isolate(forgets, &[]);
        // The last messages of the new leader must not reach the next process.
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

/// docs/internals/protocol/aggregator.md [a stale store has the boot id that the aggregator
/// expects]
#[test]
fn a_stale_store_does_not_count_through_the_aggregator() {
    let setup = Scenario::cluster(3).with(|config| {
        (config.node.mode, config.aggregators) = (Mode::HovercraftPlusPlus, 1);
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
    s.disk_mut(forgets).put_back(copy);
    // Only the aggregator hears the stale store, and the entry is on no other follower.
    s.lose("*").from(forgets).not_to(Party::Aggregator(0));
    s.lose("append").to(other);
    s.node_mut(forgets).start();
    let before = s.last(leader);
    begin_pair(&mut s, 0, Add(1, 1));
    s.run_for(10 * MS);
    assert!(s.last(forgets) > before, "the stale store has the entry");
    assert_eq!((s.commit(leader), s.commit(forgets)), (before, before));
}

/// Moves the leader and a follower. Then the third node returns without its state, or with a copy
/// of its data from before the moves. Returns that node, which is not started yet.
fn forget_moves(is_durable: bool) -> (Scenario, u16) {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.durable = is_durable)
        .registers();
    let [leader, forgets, other] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    let copy = is_durable.then(|| s.host(forgets).volume().copy());
    for id in [other, leader] {
        s.node_mut(id).move_host();
        s.until("the log states the new address", states_addresses);
    }
    s.run_for(100 * MS);
    s.node_mut(forgets).kill();
    if let Some(copy) = copy {
        s.disk_mut(forgets).put_back(copy);
    }
    (s, forgets)
}

/// docs/internals/protocol/restart.md [the members have moved, so their refusals come from
/// strangers]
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

/// docs/internals/protocol/messages.md [a question is refused, and the refusal is answered with the
/// same question]
#[test]
fn refusals_of_strangers_cause_no_endless_exchange() {
    for is_durable in [true, false] {
        let (mut s, forgets) = forget_moves(is_durable);
        s.lose("located|members").to(forgets);
        let heartbeats = s.watch("heartbeat").to(forgets);
        let refusals = s.watch("refused").to(forgets);
        s.node_mut(forgets).start();
        s.run_for(200 * MS);
        // Each heartbeat of a stranger causes one question, which is refused.
        assert!(
            (1..2 * heartbeats.hits()).contains(&refusals.hits()),
            "{refusals:?} for {heartbeats:?}"
        );
    }
}
