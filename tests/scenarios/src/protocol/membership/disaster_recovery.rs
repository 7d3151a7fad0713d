//! `cluster recover` arrives late, or while the group still has a leader.
//!
//! See docs/internals/protocol/membership.md#clients-and-a-group-that-changes.

use hovercraft_admin::operator::OperatorError;
use hovercraft_core::NodeId;
use hovercraft_core::admin::{AdminCommand, MembersReport};
use lab::Scenario;
use simulator::Party;
use simulator::swarm::operators::late_commands::LateCommands;
use simulator::swarm::terminal::{Purpose, Terminal};
use simulator::world::request_address;

use crate::common::{MS, SECOND};
use crate::protocol::operator::group;

/// Three durable voters, a spare host and an operator.
fn cluster() -> Scenario {
    group(3, 1)
        .durable()
        .with(|config| config.operators = 1)
        .registers()
}

/// Runs `cluster recover` for a node.
fn recover(s: &mut Scenario, id: u16) -> Result<Option<MembersReport>, OperatorError> {
    let mut terminal = Terminal::new(Purpose::Members);
    terminal.start(s, "recover", Some(id), async move |operator| {
        operator
            .recover(NodeId(id), request_address(id), 5 * SECOND)
            .await
    });
    loop {
        if let Some(result) = terminal.poll(s) {
            return result;
        }
        s.run_for(MS);
    }
}

#[track_caller]
fn await_no_leader(s: &mut Scenario, id: u16) {
    s.until("the node knows no leader", |world| {
        world.node(id).unwrap().consensus().leader().is_none()
    });
}

/// A delayed copy of `recover` arrives during a later partition. If it took effect, two clusters
/// would acknowledge writes.
#[test]
fn a_late_copy_of_recover_does_nothing_in_a_later_partition() {
    let mut s = Scenario::cluster(3).durable().registers();
    let [survivor, first, second] = s.cast();
    s.node_mut(first).kill();
    s.node_mut(second).kill();
    await_no_leader(&mut s, survivor);

    let mut copies = LateCommands::default();
    copies.withhold(&s, survivor, AdminCommand::Recover(survivor.into()));
    s.node_mut(survivor).recover().unwrap();

    for id in [first, second] {
        s.disk_mut(id).replace();
        s.node_mut(id).join();
        s.until("the node has joined", |world| {
            world.node(id).is_some() && world.nodes().members_settled()
        });
    }
    s.converge();

    s.network_mut().isolate(survivor, &[]);
    await_no_leader(&mut s, survivor);
    copies.act(&mut s);
    assert_eq!(
        s.counter_totals()["late_commands"],
        1,
        "the copy was delivered"
    );
    assert_eq!(s.counters(survivor).recoveries, 1);
    assert_eq!(
        s.node(survivor).unwrap().cluster(),
        s.node(first).unwrap().cluster()
    );
}

/// The supposed survivor is merely cut off, so recovering it would create a second cluster next to
/// the majority. See docs/internals/protocol/restart.md.
#[test]
fn recover_is_refused_while_another_node_reports_a_leader() {
    let mut s = cluster();
    let [leader, cut_off, third] = s.cast();
    for other in [leader, third] {
        s.network_mut()
            .block(Party::Node(cut_off), Party::Node(other));
        s.network_mut()
            .block(Party::Node(other), Party::Node(cut_off));
    }
    await_no_leader(&mut s, cut_off);

    let result = recover(&mut s, cut_off);
    assert!(
        matches!(result, Err(OperatorError::HasLeader { .. })),
        "{result:?}"
    );
    assert_eq!(s.counters(cut_off).recoveries, 0);
}

#[test]
fn a_learner_forgets_a_silent_leader_and_does_not_block_recover() {
    let mut s = cluster();
    let [leader, follower, survivor] = s.cast();
    s.repeat("the learner is admitted", |world| {
        world.cluster_mut().admit(4, false)
    });
    s.converge();
    assert!(s.node(4).unwrap().consensus().leader().is_some());

    // Nobody notices when an isolated process exits, so the learner can only go by its silence.
    for id in [leader, follower] {
        s.network_mut().isolate(id, &[]);
        s.node_mut(id).kill();
    }
    await_no_leader(&mut s, survivor);
    await_no_leader(&mut s, 4);

    s.cluster_mut().permit_founding();
    let report = recover(&mut s, survivor)
        .unwrap()
        .expect("the survivor leads");
    assert_eq!(report.leader, Some(NodeId(survivor)));
    assert_eq!(report.membership.members.len(), 1);
}
