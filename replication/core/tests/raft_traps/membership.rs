//! Membership changes.

use raft::prelude::*;
use raft::{INVALID_ID, StateRole};

use crate::helpers::*;

/// Otherwise it stays leader, and panics on the next acknowledgement or disk report that would
/// commit something.
#[test]
fn a_leader_that_has_removed_itself_must_step_down_immediately() {
    let excluded = || {
        let mut leader = leader_of(&[1, 2, 3]);
        acknowledge_all(&mut leader);
        leader.step(proposal(&[b"2"])).unwrap();
        let number = store_ready(&mut leader).0;
        leader
            .apply_conf_change(&conf_change(ConfChangeType::RemoveNode, 1))
            .unwrap();
        assert_eq!(leader.raft.state, StateRole::Leader);
        (leader, number)
    };

    let (mut by_ack, _) = excluded();
    by_ack.step(ack(2, 1, 2)).unwrap();
    assert!(panic_of(|| by_ack.step(ack(3, 1, 2)).unwrap()).contains("None"));

    let (mut by_disk, number) = excluded();
    assert!(panic_of(|| by_disk.on_persist_ready(number)).contains("None"));

    let (mut stepped_down, number) = excluded();
    stepped_down.raft.become_follower(1, INVALID_ID);
    stepped_down.on_persist_ready(number);
    stepped_down.step(ack(2, 1, 2)).unwrap();
    stepped_down.step(ack(3, 1, 2)).unwrap();
    for _ in 0..100 {
        stepped_down.tick();
    }
    settle(&mut stepped_down);
    assert_eq!(stepped_down.raft.state, StateRole::Follower);
}

/// Nothing is sent, so we must check the log and outgoing messages after `advance_apply` and
/// `Raft::commit_apply`, as after any other call.
#[test]
fn applying_a_joint_change_appends_the_entry_that_leaves_it() {
    let mut leader = leader_in_step();
    let mut change = ConfChangeV2::default();
    for (kind, node_id) in [
        (ConfChangeType::AddNode, 4),
        (ConfChangeType::RemoveNode, 3),
    ] {
        let mut single = ConfChangeSingle {
            node_id,
            ..ConfChangeSingle::default()
        };
        single.set_change_type(kind);
        change.mut_changes().push(single);
    }

    leader
        .propose_conf_change(Vec::new(), change.clone())
        .unwrap();
    let (number, _) = store_ready(&mut leader);
    leader.on_persist_ready(number);
    leader.step(ack(2, 1, 2)).unwrap();
    assert_eq!(store_ready(&mut leader).0, number + 1);
    leader.apply_conf_change(&change).unwrap();
    emitted(&mut leader);
    assert_eq!(leader.raft.raft_log.last_index(), 2);

    leader.advance_apply();
    assert_eq!(leader.raft.raft_log.last_index(), 3);
    assert_eq!(
        leader.raft.raft_log.unstable_entries()[0].get_entry_type(),
        EntryType::EntryConfChangeV2
    );
    assert!(emitted(&mut leader).is_empty());
}
