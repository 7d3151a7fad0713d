//! Nodes whose data was replaced by an old copy (protocol.md §7.5).

use std::time::Duration;

use hovercraft_core::node::StopReason;
use simulator::registers::Request::{Add, Get};
use simulator::{Registers, Scenario};

fn cluster() -> Scenario<Registers> {
    Scenario::cluster(3).with(|config| config.node.durable = true).registers()
}

fn is_outdated(s: &Scenario<Registers>, id: u16) -> bool {
    s.node(id).is_some_and(|node| node.old_copy().is_some())
        || matches!(s.stopped(id), Some(StopReason::OldCopy { .. }))
}

/// An old copy under a running cluster: the node joins as a new member and receives everything.
#[test]
fn a_node_with_an_old_copy_joins_as_a_new_member() {
    let mut s = cluster();
    let [_, other, _] = s.cast();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    s.converge();
    s.kill(other);
    let copy = s.copy_data(other);
    s.start(other);
    // The copy lacks this one write.
    assert_eq!(s.client(0).value(Add(1, 1)), 2);
    s.converge();
    s.kill(other);
    s.put_back_data(other, copy);
    s.start(other);
    s.until("the node stops", |world| matches!(world.stopped(other), Some(StopReason::OldCopy { .. })));
    let me = s.repeat("the node is admitted", |world| world.admit(other, true));
    assert_eq!(me.incarnation().0, 2);
    s.until("it votes again", |world| {
        world.members_settled() && world.members().is_some_and(|all| all.voters().count() == 3)
    });
    s.converge();
    assert_eq!(s.client(0).value(Get(1)), 2);
}

/// Nodes 1 and 2 have a write that node 3 lacks, and node 2 forgets it. Its vote would let node 3
/// lead.
#[test]
pub(crate) fn a_node_with_an_old_copy_elects_no_leader() {
    let mut s = cluster();
    let [leader, forgets, absent] = s.cast();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    s.converge();
    let copy = s.copy_data(forgets);
    s.kill(absent);
    assert_eq!(s.client(0).value(Add(1, 1)), 2);
    s.kill(forgets);
    s.put_back_data(forgets, copy);
    s.start(forgets);
    s.run_for(Duration::from_millis(5));
    s.kill(leader);
    s.start(absent);
    s.run_for(Duration::from_secs(2));
    assert!(is_outdated(&s, forgets));
    assert_eq!(s.leader(), None, "nodes without the write must not lead");
    s.start(leader);
    assert_eq!(s.client(0).value(Get(1)), 2);
}

/// §7.5 [late votes elect the second process in the term of the first]: both have the same boot id.
#[test]
pub(crate) fn a_node_with_an_old_copy_inherits_no_votes() {
    let mut s = cluster();
    let copy = s.copy_data(1);
    s.lose("vote").not_from(1);
    s.lose("refused");
    let votes = s.hold("vote_reply").to(1);
    s.until("a pre-vote for n1 is on its way", |_| votes.hits() > 0);
    s.kill(1);
    s.put_back_data(1, copy);
    s.start(1);
    let asked = s.lose("vote").from(1);
    s.until("the second process asks for pre-votes", |_| asked.hits() > 0);
    s.release(&votes);
    s.run_for(Duration::from_millis(1));
    assert_eq!(s.term(1), 0, "the second process must not become a candidate");
}

/// The members keep what they know about each other on disk, and followers know it about followers.
#[test]
fn an_old_copy_is_found_after_a_restart_of_all_nodes() {
    let mut s = cluster();
    let [leader, forgets, witness] = s.cast();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    s.converge();
    let copy = s.copy_data(forgets);
    // The witness learns how much the other follower has stored, but not the write itself.
    let appends = s.lose("append|bodies").to(witness);
    assert_eq!(s.client(0).value(Add(1, 1)), 2);
    s.run_for(Duration::from_millis(300));
    for id in 1..=3 {
        s.kill(id);
    }
    s.stop(&appends);
    s.put_back_data(forgets, copy);
    s.start(witness);
    s.start(forgets);
    s.run_for(Duration::from_secs(2));
    assert!(is_outdated(&s, forgets) && s.leader().is_none());
    s.start(leader);
    assert_eq!(s.client(0).value(Get(1)), 2);
    s.until("the old copy is given up", |world| world.stopped(forgets).is_some());
}

/// With durability `os`, a power failure takes the end of every log. If no majority is beyond
/// doubt, the operator lets the newest node continue alone.
#[test]
fn after_a_power_failure_an_operator_decides() {
    let mut s = cluster();
    let all = s.cast::<3>();
    let mut copies = Vec::new();
    for (id, n) in all.into_iter().zip(1..) {
        assert_eq!(s.client(0).value(Add(1, 1)), n);
        s.run_for(Duration::from_millis(300));
        copies.push((id, s.copy_data(id)));
    }
    for (id, copy) in copies {
        s.kill(id);
        s.put_back_data(id, copy);
    }
    for id in all {
        s.start(id);
    }
    s.run_for(Duration::from_secs(5));
    let [oldest, older, newest] = all;
    assert_eq!([oldest, older, newest].map(|id| is_outdated(&s, id)), [true, true, false]);
    assert_eq!(s.leader(), None);
    s.recover(newest).unwrap();
    // The sessions end with the earlier history.
    assert_eq!(s.client(0).call(Get(1)), r2p2::client::Outcome::Expired);
    assert_eq!(s.client(0).value(Get(1)), 3);
}

/// Late messages of an earlier process are no evidence against the present one.
#[test]
fn late_messages_of_an_earlier_process_stop_no_node() {
    let mut s = cluster();
    let [leader, other, _] = s.cast();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    let held = s.hold("append_ack|members_query|state_hash").from(other);
    for n in 2..=5 {
        assert_eq!(s.client(0).value(Add(1, 1)), n);
    }
    s.stop(&held);
    s.kill(other);
    s.start(other);
    for n in 6..=9 {
        assert_eq!(s.client(0).value(Add(1, 1)), n);
    }
    s.run_for(Duration::from_millis(300));
    s.release(&held);
    s.run_for(Duration::from_millis(300));
    assert!(s.counters(leader).peer_messages_ignored_old_copy > 0);
    assert_eq!((s.stopped(other), is_outdated(&s, other)), (None, false));
    s.converge();
}

/// The member that knows of the later data may answer late.
#[test]
fn a_restarted_node_votes_when_all_members_have_confirmed_its_data() {
    let mut s = cluster();
    let [leader, other, third] = s.cast();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    s.kill(leader);
    s.kill(other);
    let answers = s.lose("members").to(other);
    s.start(other);
    s.run_for(Duration::from_millis(10));
    let early = s.counters(other);
    s.stop(&answers);
    s.until("the others elect a leader", |world| world.leader().is_some());
    assert!(early.votes_unconfirmed > 0, "n{third} has asked for a vote");
    assert_eq!(s.client(0).value(Get(1)), 1);
}
