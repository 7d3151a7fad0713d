//! The start of a node over the network (protocol.md §7.5), and the backups of several histories.

use std::time::Duration;

use hovercraft_core::node::StopReason;
use hovercraft_core::start::restore::{BackupPlace, latest};
use lab::Scenario;
use simulator::registers::Request::{Add, Get};
use simulator::world::Launch;
use simulator::{Party, World};

fn has_three_voters(world: &World) -> bool {
    world.members_settled()
        && world.members().is_some_and(|members| members.has_three_voters())
        && world.running().len() == 3
}

fn restart(s: &mut Scenario, id: u16) {
    s.kill(id);
    s.start_with(id, Launch::default());
}

/// §7.5 [only node 1 knows the entry]
#[test]
fn nodes_without_state_wait_for_a_member_that_is_cut_off() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, first, second] = s.cast();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    s.isolate(leader, &[]);
    [first, second].into_iter().for_each(|id| restart(&mut s, id));
    s.run_for(Duration::from_secs(2));
    assert_eq!(s.running(), [leader]);
    assert!(s.counter_totals()["starts_refused"] > 0);
    s.heal();
    restart(&mut s, leader);
    s.until("the cluster has started empty", has_three_voters);
    assert_eq!(s.counter_totals()["clusters_started_empty"], 1);
}

/// §7.5 [the node takes the identity that its lost disk had]
#[test]
pub(crate) fn a_node_with_a_new_disk_does_not_believe_a_deposed_leader() {
    let mut s = Scenario::cluster(5).with(|config| config.node.durable = true).registers();
    let [deposed, wiped, ..] = s.cast::<5>();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    // Its clock stands still, so it leads for itself while the others replace a member.
    s.set_clock_back(Party::Node(deposed), Duration::from_secs(100));
    s.isolate(deposed, &[]);
    let wipe = |s: &mut Scenario| {
        s.kill(wiped);
        s.replace_disk(wiped);
        s.start_with(wiped, Launch { join: true, ..Launch::default() });
    };
    wipe(&mut s);
    s.until("the second incarnation votes", |world| world.node(wiped).is_some() && world.members_settled());
    s.reconnect();
    let others: Vec<u16> = (1..=5).filter(|id| ![deposed, wiped].contains(id)).collect();
    others.iter().for_each(|id| s.isolate(*id, &others));
    wipe(&mut s);
    s.run_for(Duration::from_millis(100));
    s.heal();
    s.let_clocks_run();
    s.until("the node runs", |world| world.node(wiped).is_some());
    assert_eq!(s.node(wiped).unwrap().me().incarnation().0, 3);
    assert_eq!(s.client(0).value(Get(1)), 1);
}

/// §3.4 [they know no incarnation of the running group, ignore its refusals, and elect each other]
#[test]
pub(crate) fn nodes_without_data_are_refused_by_a_group_of_later_incarnations() {
    let mut s = Scenario::cluster(3).with(|config| config.node.durable = true).registers();
    assert_eq!(s.client(0).value(Add(1, 1)), 1);
    let wipe = |s: &mut Scenario, id, join| {
        s.kill(id);
        s.replace_disk(id);
        s.start_with(id, Launch { join, ..Launch::default() });
    };
    for id in 1..=3 {
        wipe(&mut s, id, true);
        s.until("the second incarnation votes", |world| world.node(id).is_some() && has_three_voters(world));
    }
    [2, 3].into_iter().for_each(|id| wipe(&mut s, id, false));
    let is_refused = |world: &World, id| matches!(world.host(id).stopped(), Some(StopReason::OtherIncarnation { .. }));
    s.until("both nodes stop", |world| is_refused(world, 2) && is_refused(world, 3));
}

/// §3.7 [a restore takes a backup from before an earlier restore, because its index is higher]
#[test]
pub(crate) fn a_restore_does_not_choose_between_the_backups_of_two_histories() {
    let backup = |s: &mut Scenario| {
        let leader = s.elect();
        let (node, written_us) = (s.node(leader).unwrap(), Some(s.now().as_nanos() / 1000));
        BackupPlace { cluster: node.cluster(), index: node.applied(), term: node.consensus().term(), written_us }
    };
    let mut s = Scenario::cluster(3).registers();
    let first = backup(&mut s);
    (1..=20).for_each(|n| assert_eq!(s.client(0).value(Add(1, 1)), n));
    let second = backup(&mut s);
    (1..=3).for_each(|id| restart(&mut s, id));
    s.until("the cluster has started empty", has_three_voters);
    let third = backup(&mut s);
    assert!(third.index < second.index);
    assert_eq!(latest(&[first, second, third], |backup| *backup), [&second, &third]);
}
