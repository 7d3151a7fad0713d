//! The conditions for a change of the version, how an operator holds and releases it, and how the
//! members leave the previous version behind (docs/internals/protocol/upgrades.md#rolling-upgrade).

use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::node::{CommandError, StatusReport, StopReason};
use hovercraft_core::service::{
    BoxError, DESCRIPTOR_LEN_MAX, Message, Migration, Versions, decode, encode,
};
use hovercraft_core::{
    Class, Context, IntoStateMachine, Mode, NodeId, QueryContext, Reply, Service, StateMachine,
};
use prerequisites::sample;
use r2p2::client::Outcome;
use serde::{Deserialize, Serialize};
use simulator::world::Program;
use simulator::{Party, Registers, World};

use crate::common::{call_pair, config_of, converge, drain, read_pairs_at_once};

/// Version 1: a sum. A request is the number to add, and its reply is the sum.
#[derive(Default, Serialize, Deserialize)]
struct Sum(u64);

impl Service for Sum {
    type Request = u64;
    type Reply = u64;
    type Event = ();

    fn classify(_: &u64) -> Class {
        Class::Write
    }

    fn apply(&mut self, amount: u64, _: &mut Context<'_>) -> u64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, _: u64, _: &QueryContext) -> u64 {
        self.0
    }
}

/// Later versions keep the amounts. Version 2 migrates from [`Sum`], and version 3 has dropped it.
#[derive(Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct Amounts<const VERSION: u32, const MIGRATION_FAILS: bool = false, Event = ()> {
    amounts: Vec<u64>,
    #[serde(skip)]
    event: PhantomData<fn() -> Event>,
}

impl<const VERSION: u32, const FAILS: bool, Event: Message> Service
    for Amounts<VERSION, FAILS, Event>
{
    type Request = u64;
    type Reply = u64;
    type Event = Event;

    const VERSION: u32 = VERSION;

    fn classify(_: &u64) -> Class {
        Class::Write
    }

    fn apply(&mut self, amount: u64, _: &mut Context<'_, Event>) -> u64 {
        self.amounts.push(amount);
        self.amounts.iter().sum()
    }

    fn query(&self, _: u64, _: &QueryContext) -> u64 {
        self.amounts.iter().sum()
    }

    fn migration() -> Option<Migration<Self>> {
        let migrate = |Sum(sum)| {
            assert!(!FAILS, "this migration fails");
            Self {
                amounts: vec![sum],
                event: PhantomData,
            }
        };
        (VERSION == 2).then(|| Migration::new(Sum::default, migrate))
    }
}

// The numbers of the programs.
const V1: usize = 0;
const V2_WITH_OTHER_EVENTS: usize = 1;
const V2_THAT_FAILS: usize = 2;
const V2: usize = 3;
const V3: usize = 4;
const V1_OF_NEXT_RELEASE: usize = 5;
const V2_OF_NEXT_RELEASE: usize = 6;

/// Several election timeouts, and many ticks in which a leader could change the version.
const A_WHILE: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_secs(5);

/// Three nodes that have begun with version 1, and the sum of the amounts that they have added.
struct Cluster {
    world: World,
    durable: bool,
    sum: u64,
}

impl Cluster {
    fn new(seed: u64, durable: bool) -> Self {
        fn program<S: Service + Default>() -> Program {
            Program::new(|| S::default().into_state_machine())
        }
        let mut config = config_of(seed, 3);
        config.node.durable = durable;
        let programs = vec![
            program::<Sum>(),
            program::<Amounts<2, false, u8>>(),
            program::<Amounts<2, true>>(),
            program::<Amounts<2>>(),
            program::<Amounts<3>>(),
            program::<Sum>().with_next_format(),
            program::<Amounts<2>>().with_next_format(),
        ];
        let mut cluster = Self {
            world: World::with_programs(config, programs),
            durable,
            sum: 0,
        };
        cluster.world.elect();
        cluster.add();
        cluster
    }

    /// Executes a write, and checks its reply.
    fn add(&mut self) {
        self.sum += 7;
        self.world
            .client_mut(0)
            .submit(Class::Write, encode(&7_u64));
        let Outcome::Ok(reply) = drain(&mut self.world, 0, 1).remove(0).outcome else {
            panic!("{:?}", self.world)
        };
        assert_eq!(decode(&reply), Ok(self.sum));
    }

    #[track_caller]
    fn wait_until(&mut self, done: impl FnMut(&mut World) -> bool) {
        assert!(self.world.run_until(LIMIT, done), "{:?}", self.world);
    }

    /// Repeats a command until a leader accepts it, and lets it take effect.
    fn command(
        &mut self,
        command: impl Fn(&mut hovercraft_core::Node, r2p2::Instant) -> Result<(), CommandError>,
    ) {
        self.wait_until(|world| world.cluster_mut().command(&command).is_ok());
        self.world.run_for(A_WHILE);
    }

    /// Restarts nodes with a program, one after the other. A node without a disk joins again.
    fn install(&mut self, nodes: &[u16], program: usize) {
        for &id in nodes {
            if self.durable {
                self.world.node_mut(id).restart_with(program);
                self.world.run_for(A_WHILE);
            } else {
                self.rejoin(id, program);
            }
            self.leader();
        }
    }

    /// Replaces a node by its next incarnation, which has no data.
    fn rejoin(&mut self, id: u16, program: usize) {
        self.world.node_mut(id).kill();
        self.world.host_mut(id).settings_mut().program = program;
        self.wait_until(|world| matches!(world.cluster_mut().admit(id, true), Ok(Some(_))));
        self.world.run_for(A_WHILE);
    }

    fn status(&self, id: u16) -> StatusReport {
        self.world
            .node(id)
            .expect("the node runs")
            .status(self.world.local_now(Party::Node(id)))
    }

    /// Waits for a leader, which may have halted, and returns its status.
    fn leader(&mut self) -> StatusReport {
        self.wait_until(|world| world.leader().is_some());
        self.status(self.world.leader().expect("a node leads"))
    }

    /// Requires that version 1 stays in force, and that the leader names this reason.
    #[track_caller]
    fn assert_waits(&mut self, reason: &str) {
        self.world.run_for(A_WHILE);
        let status = self.leader();
        assert_eq!(status.version_in_force, 1);
        assert!(
            status
                .upgrade_waits
                .as_ref()
                .is_some_and(|text| text.contains(reason)),
            "{:?}",
            status.upgrade_waits
        );
        self.add();
    }

    /// Requires that all running nodes reach this version with the right state.
    #[track_caller]
    fn assert_reaches(&mut self, version: u32) {
        let has_reached =
            |world: &World, id| world.applier(id).unwrap().settings().service_version() == version;
        self.wait_until(|world| world.running().into_iter().all(|id| has_reached(world, id)));
        self.add();
        converge(&mut self.world);
        assert_eq!(self.world.nodes().stopped(), [0_u16; 0]);
    }

    fn has_incompatibility(&self, id: u16) -> bool {
        matches!(
            self.world.host(id).stopped(),
            Some(StopReason::Incompatible(_))
        )
    }
}

/// Two builds claim version 2.
pub(super) fn other_schemas(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    cluster.install(&[1, 2], V2);
    cluster.assert_waits("n3 has a program of version 1");
    cluster.install(&[3], V2_WITH_OTHER_EVENTS);
    cluster.assert_waits("with other schemas");
    cluster.install(&[3], V2);
    cluster.assert_reaches(2);
}

#[test]
fn the_change_waits_until_all_members_have_the_same_schemas() {
    (0..2).for_each(other_schemas);
}

/// A follower has stated version 2, and is stopped to go back. Then the last node is upgraded.
pub(super) fn silent_member(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    cluster.install(&[1, 2], V2);
    cluster.command(|node, now| node.request_transfer(now, Some(NodeId(1))));
    assert_eq!(cluster.world.leader(), Some(1));
    cluster.world.node_mut(2).kill();
    cluster.world.run_for(A_WHILE);
    cluster.install(&[3], V2);
    cluster.assert_waits("n2 does not answer");
    cluster.install(&[2], V1);
    cluster.assert_waits("n2 has a program of version 1");
}

#[test]
fn a_member_that_was_stopped_to_go_back_can_do_so() {
    (0..2).for_each(silent_member);
}

/// The last node with the old program has lost its state, and its incarnation is removed.
pub(super) fn awaited_node(seed: u64) {
    let mut cluster = Cluster::new(seed, false);
    cluster.install(&[1, 2], V2);
    cluster.world.node_mut(3).kill();
    cluster.wait_until(|world| world.cluster_mut().admit(3, true).is_ok());
    cluster.assert_waits("n3 does not answer");
    assert_eq!(
        cluster
            .world
            .nodes()
            .members()
            .map(|members| members.members.len()),
        Some(2)
    );
    cluster.rejoin(3, V2);
    cluster.assert_reaches(2);
}

/// docs/internals/protocol/upgrades.md#rolling-upgrade Without the rule: the last node with the old
/// build restarts in memory mode. For a moment it is no member, and the version changes without it.
#[test]
fn the_change_waits_for_a_node_that_joins_again() {
    (0..2).for_each(awaited_node);
}

/// The hold outlasts restarts from snapshots, and ends with the release.
pub(super) fn hold(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    cluster.command(|node, now| node.hold_upgrade(now));
    (1..=3).for_each(|id| assert!(cluster.world.node_mut(id).take_snapshot()));
    cluster.world.run_for(A_WHILE);
    cluster.install(&[1, 2, 3], V2);
    cluster.assert_waits("an operator holds it");
    cluster.install(&[2], V1);
    cluster.command(|node, now| node.release_upgrade(now, &[]));
    cluster.assert_waits("waits: n2 has a program of version 1");
    cluster.install(&[2], V2);
    cluster.assert_reaches(2);
    assert!(!cluster.leader().is_upgrade_held);
}

#[test]
fn a_hold_keeps_the_version_until_it_is_released() {
    sample(0..2, 1).for_each(hold);
}

/// The member that was left out stops with the old program, and then does not start with it.
pub(super) fn release_without(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    let release = |cluster: &mut Cluster| {
        cluster
            .world
            .cluster_mut()
            .command(|node, now| node.release_upgrade(now, &[NodeId(3)]))
    };
    cluster.install(&[1, 2], V2);
    assert!(
        matches!(release(&mut cluster), Err(CommandError::CannotRelease(_))),
        "n3 runs"
    );
    cluster.world.node_mut(3).kill();
    cluster.assert_waits("n3 does not answer");
    assert_eq!(release(&mut cluster), Ok(()));
    cluster.assert_reaches(2);
    assert_eq!(
        release(&mut cluster),
        Ok(()),
        "a repeated command is accepted"
    );
    cluster.install(&[3], V1);
    assert!(cluster.has_incompatibility(3));
    cluster.world.node_mut(3).start();
    assert!(
        cluster.has_incompatibility(3),
        "the node stops before it has heard or sent anything"
    );
    cluster.install(&[3], V2);
    cluster.assert_reaches(2);
    assert_eq!(
        cluster
            .world
            .node(3)
            .unwrap()
            .counters()
            .snapshots_installed,
        0,
        "n3 lacked only a few entries"
    );
}

#[test]
fn an_operator_releases_the_change_without_a_member_that_is_down() {
    (0..2).for_each(release_without);
}

#[test]
fn a_release_does_not_leave_out_a_member_that_runs_the_new_program() {
    let mut cluster = Cluster::new(0, true);
    cluster.command(|node, now| node.hold_upgrade(now));
    cluster.install(&[1, 2, 3], V2);
    cluster.assert_waits("an operator holds it");
    let refused = cluster
        .world
        .cluster_mut()
        .command(|node, now| node.release_upgrade(now, &[NodeId(3)]));
    assert!(
        matches!(&refused, Err(CommandError::CannotRelease(why)) if why.contains("n3 answers")),
        "{refused:?}"
    );
    cluster.command(|node, now| node.release_upgrade(now, &[]));
    cluster.assert_reaches(2);
}

/// Version 3 lacks version 1, and starts on the data of all nodes.
pub(super) fn restart_without_previous(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    cluster.install(&[1, 2, 3], V2);
    cluster.assert_reaches(2);
    cluster.world.run_for(A_WHILE);
    let needed_snapshot = (1..=3).any(|id| cluster.status(id).needs_previous_version);
    cluster.install(&[1, 2, 3], V3);
    cluster.assert_reaches(3);
    assert!(!needed_snapshot);
}

#[test]
fn the_next_program_restarts_without_the_previous_service() {
    (0..2).for_each(restart_without_previous);
}

/// Version 3 lacks version 1, and joins a leader that has the whole log, or an old snapshot.
pub(super) fn join_without_previous(seed: u64) {
    let mut cluster = Cluster::new(seed, seed % 2 == 1);
    cluster.command(|node, now| node.hold_upgrade(now));
    cluster.install(&[1, 2, 3], V2);
    (1..=3).for_each(|id| _ = cluster.world.node_mut(id).take_snapshot());
    cluster.command(|node, now| node.release_upgrade(now, &[]));
    cluster.assert_reaches(2);
    let leader = cluster.leader();
    assert_eq!(leader.first, 1);
    cluster.rejoin(leader.node as u16 % 3 + 1, V3);
    cluster.assert_reaches(2);
}

#[test]
fn the_next_program_joins_without_the_previous_service() {
    sample(0..4, 1).for_each(join_without_previous);
}

/// The migration fails on all nodes, which keep their logs in memory.
pub(super) fn failed_migration(seed: u64) {
    let mut cluster = Cluster::new(seed, false);
    (1..=3).for_each(|id| cluster.world.host_mut(id).settings_mut().may_halt = true);
    cluster.install(&[1, 2, 3], V2_THAT_FAILS);
    assert!((1..=3).all(|id| cluster.status(id).has_upgrade_failed()));
    let index = cluster.leader().version_since;
    let refused = cluster
        .world
        .cluster_mut()
        .command(|node, now| node.skip_entry(now, index, 0));
    assert!(
        refused
            .as_ref()
            .is_err_and(|error| error.to_string().contains("a corrected program")),
        "{refused:?}"
    );
    cluster.install(&[1, 2, 3], V2);
    cluster.assert_reaches(2);
}

#[test]
fn a_failed_migration_is_not_skipped_and_a_corrected_program_continues() {
    sample(0..2, 1).for_each(failed_migration);
}

/// Registers with a descriptor of the greatest length.
#[derive(Default)]
struct Verbose(Registers);

impl StateMachine for Verbose {
    fn versions(_: &str) -> Result<Versions, String> {
        Ok(Versions::bytewise(&"x".repeat(DESCRIPTOR_LEN_MAX - 7), 1))
    }

    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.0.apply(request, context, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.0.query(request, context, reply);
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
}

#[test]
fn the_longest_descriptor_is_replicated_whatever_the_limit_on_requests_is() {
    for mode in [Mode::Raft, Mode::HovercraftPlusPlus] {
        let mut config = config_of(1, 3);
        read_pairs_at_once(&mut config);
        (config.node.mode, config.node.durable) = (mode, true);
        (
            config.node.limits.request_max,
            config.node.limits.window_bytes_max,
        ) = (100, 100);
        let mut world = World::new(config, Verbose::default);
        let leader = world.elect();
        assert_eq!(
            call_pair(&mut world, 0, simulator::registers::Request::Add(1, 1)),
            1
        );
        assert_eq!(
            world
                .cluster_mut()
                .command(|node, now| node.hold_upgrade(now)),
            Ok(())
        );
        converge(&mut world);
        let follower = leader % 3 + 1;
        assert!(world.node_mut(follower).take_snapshot());
        world.run_for(A_WHILE);
        world.node_mut(follower).restart_with(0);
        assert!(
            world
                .node(follower)
                .unwrap()
                .consensus()
                .settings()
                .is_upgrade_held
        );
    }
}

/// The formats in force on all nodes.
fn formats(cluster: &mut Cluster) -> [u32; 3] {
    cluster.world.run_for(A_WHILE);
    cluster.add();
    [1, 2, 3].map(|id| cluster.status(id).format_in_force)
}

/// The nodes have disks if the seed is even.
pub(super) fn next_format(seed: u64) {
    let mut cluster = Cluster::new(seed, seed.is_multiple_of(2));
    cluster.install(&[1, 2], V1_OF_NEXT_RELEASE);
    cluster.assert_waits("format 2 waits: n3 has a program of format 1");
    cluster.command(|node, now| node.hold_upgrade(now));
    cluster.install(&[3], V1_OF_NEXT_RELEASE);
    cluster.assert_waits("format 2 waits: an operator holds it");
    (1..=3).for_each(|id| _ = cluster.world.node_mut(id).take_snapshot());
    cluster.install(&[1, 2, 3], V1);
    assert_eq!(formats(&mut cluster), [1; 3]);

    cluster.install(&[3, 2, 1], V1_OF_NEXT_RELEASE);
    cluster.command(|node, now| node.release_upgrade(now, &[]));
    assert_eq!(formats(&mut cluster), [2; 3]);
    cluster.wait_until(|world| {
        (1..=3).all(|id| {
            !world
                .node(id)
                .unwrap()
                .status(world.now())
                .needs_previous_version
        })
    });
    cluster.install(&[1, 2, 3], V2_OF_NEXT_RELEASE);
    cluster.assert_reaches(2);
    assert_eq!(formats(&mut cluster), [2; 3]);
}

#[test]
fn the_format_changes_when_all_members_know_the_next_one_and_each_can_go_back_until_then() {
    sample(0..2, 1).for_each(next_format);
}

pub(super) fn earlier_release(seed: u64) {
    use hovercraft_core::Format;
    use hovercraft_core::node::StopReason;
    use hovercraft_core::service::Incompatibility;

    let mut cluster = Cluster::new(seed, true);
    cluster.install(&[1, 2, 3], V1_OF_NEXT_RELEASE);
    assert_eq!(formats(&mut cluster), [2; 3]);
    let incompatibility = Incompatibility::UnknownFormat {
        has: Format::NEWEST,
        needed: Format::NEWEST.next(),
    };
    for program in [V1, V2] {
        cluster.world.node_mut(3).restart_with(program);
        cluster.wait_until(|world| world.host(3).stopped().is_some());
        assert_eq!(
            cluster.world.host(3).stopped(),
            Some(&StopReason::Incompatible(incompatibility.clone()))
        );
    }
    cluster.install(&[3], V1_OF_NEXT_RELEASE);
    assert_eq!(formats(&mut cluster), [2; 3]);
}

#[test]
fn a_program_of_an_earlier_release_refuses_the_next_format() {
    earlier_release(2);
}

#[test]
fn the_format_changes_without_a_member_that_the_operator_names() {
    let mut cluster = Cluster::new(3, true);
    cluster.install(&[1, 2], V1_OF_NEXT_RELEASE);
    cluster.world.node_mut(3).kill();
    cluster.leader();
    cluster.command(|node, now| node.release_upgrade(now, &[NodeId(3)]));
    assert_eq!(cluster.leader().format_in_force, 2);
    cluster.world.node_mut(3).restart_with(V1);
    cluster.wait_until(|world| world.host(3).stopped().is_some());
    cluster.install(&[3], V1_OF_NEXT_RELEASE);
    assert_eq!(formats(&mut cluster), [2; 3]);
}

/// Founds a cluster in which n1 and n2 run the next release. Returns its first leader.
pub(super) fn mixed_founders(seed: u64) -> u16 {
    let mut config = config_of(seed, 3);
    config.node.durable = true;
    let program = || Program::new(|| Sum::default().into_state_machine());
    let mut world = World::with_programs(config, vec![program(), program().with_next_format()]);
    (1..=2).for_each(|id| world.node_mut(id).restart_with(1));
    let leader = world.elect();
    assert_eq!(
        formats(&mut Cluster {
            world,
            durable: true,
            sum: 0
        }),
        [1; 3]
    );
    leader
}

#[test]
fn a_leader_of_the_next_release_founds_a_cluster_that_earlier_programs_can_use() {
    assert!(
        (0..4).map(mixed_founders).min() < Some(3),
        "no leader had the next release"
    );
}
