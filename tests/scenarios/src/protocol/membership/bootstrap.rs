//! Bootstrapping nodes over the network, and choosing between backups from different timelines.
//!
//! See docs/internals/protocol/restart.md.

use hovercraft_admin::operator::{ConfiguredNode, InitError};
use hovercraft_core::NodeId;
use hovercraft_core::admin::MembersReport;
use hovercraft_core::backup::{BackupMetadata, latest};
use hovercraft_core::membership::MemberRole;
use lab::{Scenario, Setup};
use simulator::swarm::terminal::{Purpose, Terminal};
use simulator::world::{Launch, Program, request_address};
use simulator::{Party, Registers, World};

use crate::common::{MS, SECOND, US};

fn has_voters(world: &World, count: usize) -> bool {
    world.nodes().members_settled()
        && world
            .nodes()
            .members()
            .is_some_and(|all| all.voters().count() == count)
        && world.running().len() == count
}

/// Restarts a node with its original options, so its configuration lists only the founding members.
fn restart(s: &mut Scenario, id: u16) {
    s.node_mut(id).kill();
    s.node_mut(id).start_with(Launch {
        knows_first_only: true,
        ..Launch::default()
    });
}

fn wipe(s: &mut Scenario, id: u16) {
    s.node_mut(id).kill();
    s.disk_mut(id).replace();
    restart(s, id);
}

/// Three nodes waiting for `cluster init`.
fn waiting() -> Scenario {
    waiting_setup().registers()
}

fn waiting_setup() -> Setup {
    Scenario::cluster(3).with(|config| {
        config.node.durable = true;
        config.waits_for_init = true;
        config.operators = 1;
    })
}

/// Runs `cluster init` with a configuration that lists the founding members.
fn init(s: &mut Scenario, without: &'static [NodeId]) -> Result<MembersReport, InitError> {
    let node = |id| ConfiguredNode {
        node: NodeId(id),
        address: request_address(id),
        joins: false,
        may_be_in_memory: true,
    };
    let nodes = Vec::from_iter((1..=s.config().nodes).map(node));

    let mut terminal = Terminal::new(Purpose::Members);
    terminal.start(s, "init", None, async move |operator| {
        operator.init(&nodes, without, 5 * SECOND).await
    });
    loop {
        if let Some(result) = terminal.poll(s) {
            return result;
        }
        s.run_for(MS);
    }
}

/// After a cluster has grown, founding members lose their disks while the other nodes are paused.
/// They must not found a second cluster.
#[test]
fn nodes_without_data_begin_no_cluster_while_the_others_pause() {
    for (first, all, wiped) in [(3, 3, &[2, 3][..]), (3, 5, &[2, 3]), (1, 3, &[1])] {
        let setup = Scenario::cluster(first).with(|config| {
            config.node.durable = true;
            config.spares = all - first;
            config.operators = 1;
        });
        let mut s = setup.registers();
        assert_eq!(s.add(1, 1), 1);
        for id in first + 1..=all {
            s.node_mut(id).start_with(Launch::default());
        }
        s.until("the cluster has grown", |world| {
            has_voters(world, all.into())
        });

        let others: Vec<u16> = (1..=all).filter(|id| !wiped.contains(id)).collect();
        for id in &others {
            s.node_mut(*id).pause();
        }
        for id in wiped {
            wipe(&mut s, *id);
        }
        s.run_for(2 * SECOND);
        assert_eq!(s.running(), others);

        for id in &others {
            s.node_mut(*id).resume();
        }
        if all > 3 || first == 1 {
            s.until("the nodes have returned", |world| {
                has_voters(world, all.into())
            });
            assert_eq!(s.get(1), 1);
        }

        assert!(matches!(
            init(&mut s, &[]),
            Err(InitError::HasData(NodeId(1)))
        ));
    }
}

/// Only the unreachable node 1 still has the entry, so `init` would lose it.
#[test]
fn init_fails_while_a_node_is_silent() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.operators = 1)
        .registers();
    assert_eq!(s.add(1, 1), 1);

    s.network_mut().isolate(1, &[]);
    for id in [2, 3] {
        restart(&mut s, id);
    }
    assert!(matches!(init(&mut s, &[]), Err(InitError::Silent(silent)) if silent == [NodeId(1)]));
    assert!(matches!(
        init(&mut s, &[NodeId(1), NodeId(2)]),
        Err(InitError::Mismatch(_))
    ));
    assert_eq!(s.running(), [1]);
}

/// The group has moved to nodes that the configuration doesn't list, for example from nodes 1 to 3
/// to nodes 4 to 6.
#[test]
fn init_fails_while_a_waiting_node_hears_a_member_that_is_not_configured() {
    let mut s = Scenario::cluster(1)
        .with(|config| {
            config.spares = 1;
            config.operators = 1;
        })
        .registers();
    s.node_mut(2).start_with(Launch::default());
    s.until("the cluster has grown", |world| has_voters(world, 2));

    restart(&mut s, 1);
    s.run_for(SECOND);
    assert!(matches!(
        init(&mut s, &[]),
        Err(InitError::HearsData(NodeId(1)))
    ));
}

/// A node that was left out of `init` takes its place in the cluster when it starts.
#[test]
fn init_begins_without_a_minority() {
    let mut s = waiting();
    s.node_mut(1).kill();

    s.cluster_mut().permit_founding();
    init(&mut s, &[NodeId(1)]).unwrap();
    assert_eq!(s.add(1, 1), 1);

    restart(&mut s, 1);
    s.until("the node runs", |world| has_voters(world, 3));
    assert_eq!(s.node(1).unwrap().me().incarnation().0, 1);
    s.converge();
}

#[test]
fn init_refuses_nodes_whose_formats_differ() {
    let program = || Program::new(Registers::default);
    let mut s = waiting_setup().of_programs(vec![program(), program().of_previous_release()]);
    let install = |s: &mut Scenario, program| {
        s.host_mut(2).settings_mut().program = program;
        restart(s, 2);
    };
    install(&mut s, 1);

    let error = init(&mut s, &[]).unwrap_err().to_string();
    assert!(
        error.contains("n2 runs a build of format 1, and n1 one of format 2"),
        "{error}"
    );
    assert!(s.running().is_empty());

    install(&mut s, 0);
    s.cluster_mut().permit_founding();
    init(&mut s, &[]).unwrap();
}

/// The command reaches only the first node before the operator disconnects.
#[test]
fn the_other_nodes_learn_an_interrupted_init_from_the_first() {
    let mut s = waiting();
    s.cluster_mut().permit_founding();

    let operator = Party::Client(1);
    let node = |id| ConfiguredNode {
        node: NodeId(id),
        address: request_address(id),
        joins: false,
        may_be_in_memory: true,
    };
    let mut terminal = Terminal::new(Purpose::Members);
    terminal.start(&mut s, "init", None, async move |operator| {
        operator.init(&[1, 2, 3].map(node), &[], 5 * SECOND).await
    });

    while s.running().is_empty() {
        terminal.poll(&mut s);
        s.run_for(100 * US);
    }

    for id in 1..=3 {
        s.network_mut().block(operator, Party::Node(id));
    }
    assert_eq!(s.running(), [1]);
    s.until("all nodes run", |world| has_voters(world, 3));
}

/// A permanent learner that loses its disk must not come back as a voter.
#[test]
fn a_learner_without_data_stays_a_learner() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.spares = 1)
        .registers();
    s.elect();
    s.repeat("the learner is admitted", |world| {
        world.cluster_mut().admit(4, false)
    });

    restart(&mut s, 4);
    s.until("the node runs", |world| world.node(4).is_some());
    let (id, member) = s.nodes().members().unwrap().member_of(NodeId(4)).unwrap();
    assert_eq!(
        (id.incarnation().0, member.role),
        (2, MemberRole::Learner { promote: false })
    );
}

/// If the node trusted the deposed leader, it would reuse the incarnation that was on its lost
/// disk.
#[test]
fn a_node_with_a_new_disk_does_not_believe_a_deposed_leader() {
    let mut s = Scenario::cluster(5).durable().registers();
    let [deposed, wiped, ..] = s.cast::<5>();
    assert_eq!(s.add(1, 1), 1);

    // Stop its clock, so that it still believes it leads while the others replace a member.
    s.clocks_mut().set_back(Party::Node(deposed), 100 * SECOND);
    s.network_mut().isolate(deposed, &[]);
    wipe(&mut s, wiped);
    s.until("the second incarnation votes", |world| {
        world.node(wiped).is_some() && world.nodes().members_settled()
    });

    s.network_mut().reconnect();
    let others: Vec<u16> = (1..=5)
        .filter(|id| ![deposed, wiped].contains(id))
        .collect();
    for id in &others {
        s.network_mut().isolate(*id, &others);
    }
    wipe(&mut s, wiped);
    s.run_for(100 * MS);

    s.network_mut().heal();
    s.clocks_mut().resume_stalled();
    s.until("the node runs", |world| world.node(wiped).is_some());
    assert_eq!(s.node(wiped).unwrap().me().incarnation().0, 3);
    assert_eq!(s.get(1), 1);
}

/// A backup from before an earlier restore can have the highest index, but that doesn't make it the
/// latest. See docs/internals/protocol/clusters.md#timelines.
#[test]
fn a_restore_does_not_choose_between_the_backups_of_two_timelines() {
    let backup = |s: &mut Scenario| {
        let leader = s.elect();
        let node = s.node(leader).unwrap();
        let written_us = Some(s.now().as_nanos() / 1000);
        BackupMetadata {
            cluster: node.cluster(),
            index: node.applied(),
            term: node.consensus().term(),
            written_us,
        }
    };

    let mut s = Scenario::cluster(3)
        .with(|config| config.operators = 1)
        .registers();
    let first = backup(&mut s);
    for n in 1..=20 {
        assert_eq!(s.add(1, 1), n);
    }
    let second = backup(&mut s);

    for id in 1..=3 {
        restart(&mut s, id);
    }
    s.cluster_mut().permit_founding();
    init(&mut s, &[]).unwrap();
    let third = backup(&mut s);

    assert!(third.index < second.index);
    assert_eq!(
        latest(&[first, second, third], |backup| *backup),
        [&second, &third]
    );
}
