//! When a new version becomes active, how an operator holds and releases it, and how members drop
//! the previous version.
//!
//! See docs/internals/protocol/upgrades.md#rolling-upgrade.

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
use lab::Scenario;
use prerequisites::sample;
use r2p2::client::Outcome;
use serde::{Deserialize, Serialize};
use simulator::world::Program;
use simulator::{Party, Registers, World};

use crate::common::{call_pair, config_of, converge, drain, read_pairs_at_once};

/// Version 1 keeps a sum. A request is the number to add, and the reply is the new sum.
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

/// Later versions keep the individual amounts. Version 2 migrates from [`Sum`], and version 3 no
/// longer supports it.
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

// Indexes of the builds.
const V1: usize = 0;
const V2_WITH_OTHER_EVENTS: usize = 1;
const V2_THAT_FAILS: usize = 2;
const V2: usize = 3;
const V3: usize = 4;
const V1_OF_NEXT_RELEASE: usize = 5;
const V2_OF_NEXT_RELEASE: usize = 6;

/// Long enough for several election timeouts, and for a leader to activate a version.
const A_WHILE: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_secs(5);

/// Three nodes that started with version 1, and the sum that they should have.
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
            program::<Sum>().of_previous_release(),
            program::<Amounts<2, false, u8>>().of_previous_release(),
            program::<Amounts<2, true>>().of_previous_release(),
            program::<Amounts<2>>().of_previous_release(),
            program::<Amounts<3>>().of_previous_release(),
            program::<Sum>(),
            program::<Amounts<2>>(),
        ];

        let mut cluster = Self {
            world: World::with_builds(config, programs),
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

    /// Retries a command until a leader accepts it, and waits for it to take effect.
    fn command(
        &mut self,
        command: impl Fn(&mut hovercraft_core::Node, r2p2::Instant) -> Result<(), CommandError>,
    ) {
        self.wait_until(|world| world.cluster_mut().command(&command).is_ok());
        self.world.run_for(A_WHILE);
    }

    /// Restarts `nodes` in turn with a build. A node without a disk has to rejoin.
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

    /// Replaces a node with its next incarnation, which has no data.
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

    /// Asserts that version 1 stays active, and that the leader gives `reason` for it.
    #[track_caller]
    fn assert_waits(&mut self, reason: &str) {
        self.world.run_for(A_WHILE);
        let status = self.leader();
        assert_eq!(status.active_version, 1);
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

    /// Asserts that all running nodes reach `version` with the correct state.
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

/// Two different builds both claim to be version 2.
pub(super) fn other_schemas(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    cluster.install(&[1, 2], V2);

    cluster.assert_waits("n3 runs a build of version 1");

    cluster.install(&[3], V2_WITH_OTHER_EVENTS);
    cluster.assert_waits("have different schemas");

    cluster.install(&[3], V2);
    cluster.assert_reaches(2);
}

#[test]
fn the_change_waits_until_all_members_have_the_same_schemas() {
    for seed in 0..2 {
        other_schemas(seed);
    }
}

/// A follower has announced version 2, and is stopped in order to roll it back. Then the last node
/// is upgraded.
pub(super) fn silent_member(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    cluster.install(&[1, 2], V2);
    cluster.command(|node, now| node.request_transfer(now, Some(NodeId(1))));
    assert_eq!(cluster.world.leader(), Some(1));

    cluster.world.node_mut(2).kill();
    cluster.world.run_for(A_WHILE);
    cluster.install(&[3], V2);
    cluster.assert_waits("n2 is not responding");

    cluster.install(&[2], V1);
    cluster.assert_waits("n2 runs a build of version 1");
}

#[test]
fn a_member_that_was_stopped_to_go_back_can_do_so() {
    for seed in 0..2 {
        silent_member(seed);
    }
}

/// The last node with the old build loses its state, and its incarnation is removed.
pub(super) fn awaited_node(seed: u64) {
    let mut cluster = Cluster::new(seed, false);
    cluster.install(&[1, 2], V2);

    cluster.world.node_mut(3).kill();
    cluster.wait_until(|world| world.cluster_mut().admit(3, true).is_ok());
    cluster.assert_waits("n3 is not responding");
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

/// The last node with the old build restarts in memory mode, so for a moment it isn't a member. The
/// version must not change without it.
#[test]
fn the_change_waits_for_a_node_that_joins_again() {
    for seed in 0..2 {
        awaited_node(seed);
    }
}

/// A hold survives restarts from snapshots, and lasts until it's released.
pub(super) fn hold(seed: u64) {
    let mut cluster = Cluster::new(seed, true);
    cluster.command(|node, now| node.hold_upgrade(now));

    for id in 1..=3 {
        assert!(cluster.world.node_mut(id).take_snapshot());
    }
    cluster.world.run_for(A_WHILE);
    cluster.install(&[1, 2, 3], V2);
    cluster.assert_waits("held by an operator");

    cluster.install(&[2], V1);
    cluster.command(|node, now| node.release_upgrade(now, &[]));
    cluster.assert_waits("is waiting: n2 runs a build of version 1");

    cluster.install(&[2], V2);
    cluster.assert_reaches(2);
    assert!(!cluster.leader().is_upgrade_held);
}

#[test]
fn a_hold_keeps_the_version_until_it_is_released() {
    for seed in sample(0..2, 1) {
        hold(seed);
    }
}

/// The member that was left out stops if it runs the old build, and then refuses to start with it.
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
    cluster.assert_waits("n3 is not responding");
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
        "n3 missed only a few entries"
    );
}

#[test]
fn an_operator_releases_the_change_without_a_member_that_is_down() {
    for seed in 0..2 {
        release_without(seed);
    }
}

#[test]
fn a_release_does_not_leave_out_a_member_that_runs_the_new_build() {
    let mut cluster = Cluster::new(0, true);
    cluster.command(|node, now| node.hold_upgrade(now));
    cluster.install(&[1, 2, 3], V2);
    cluster.assert_waits("held by an operator");

    let refused = cluster
        .world
        .cluster_mut()
        .command(|node, now| node.release_upgrade(now, &[NodeId(3)]));
    assert!(
        matches!(
            &refused,
            Err(CommandError::CannotRelease(why)) if why.contains("n3 is responding")
        ),
        "{refused:?}"
    );

    cluster.command(|node, now| node.release_upgrade(now, &[]));
    cluster.assert_reaches(2);
}

/// Version 3 doesn't support version 1, and starts on every node's existing data.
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
fn the_next_build_restarts_without_the_previous_service() {
    for seed in 0..2 {
        restart_without_previous(seed);
    }
}

/// Version 3 doesn't support version 1, and joins a leader that has the whole log or an old
/// snapshot.
pub(super) fn join_without_previous(seed: u64) {
    let mut cluster = Cluster::new(seed, seed % 2 == 1);
    cluster.command(|node, now| node.hold_upgrade(now));
    cluster.install(&[1, 2, 3], V2);
    for id in 1..=3 {
        _ = cluster.world.node_mut(id).take_snapshot();
    }

    cluster.command(|node, now| node.release_upgrade(now, &[]));
    cluster.assert_reaches(2);

    let leader = cluster.leader();
    assert_eq!(leader.first, 1);
    cluster.rejoin(leader.node as u16 % 3 + 1, V3);
    cluster.assert_reaches(2);
}

#[test]
fn the_next_build_joins_without_the_previous_service() {
    for seed in sample(0..4, 1) {
        join_without_previous(seed);
    }
}

/// The migration fails on all nodes, whose logs are in memory.
pub(super) fn failed_migration(seed: u64) {
    let mut cluster = Cluster::new(seed, false);
    for id in 1..=3 {
        cluster.world.host_mut(id).settings_mut().may_halt = true;
    }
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
            .is_err_and(|error| error.to_string().contains("a fixed build")),
        "{refused:?}"
    );

    cluster.install(&[1, 2, 3], V2);
    cluster.assert_reaches(2);
}

#[test]
fn a_failed_migration_is_not_skipped_and_a_corrected_build_continues() {
    for seed in sample(0..2, 1) {
        failed_migration(seed);
    }
}

/// Registers with a descriptor of the maximum length.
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
        config.node.mode = mode;
        config.node.durable = true;
        config.node.limits.request_max = 100;
        config.node.limits.window_bytes_max = 100;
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

/// Time for a quorum to confirm a member's fields, without which it declines format 2.
const COMPARISON: Duration = Duration::from_secs(1);

/// Returns each node's active format.
fn formats(cluster: &mut Cluster) -> [u32; 3] {
    cluster.world.run_for(COMPARISON);
    cluster.add();
    [1, 2, 3].map(|id| cluster.status(id).active_format)
}

/// The nodes have disks if the seed is even.
pub(super) fn next_format(seed: u64) {
    let mut cluster = Cluster::new(seed, seed.is_multiple_of(2));
    cluster.install(&[1, 2], V1_OF_NEXT_RELEASE);
    cluster.world.run_for(COMPARISON);
    cluster.assert_waits("format 2 is waiting: n3 runs a build of format 1");

    cluster.command(|node, now| node.hold_upgrade(now));
    cluster.install(&[3], V1_OF_NEXT_RELEASE);
    cluster.world.run_for(COMPARISON);
    cluster.assert_waits("format 2 is waiting: held by an operator");

    for id in 1..=3 {
        _ = cluster.world.node_mut(id).take_snapshot();
    }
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
    for seed in sample(0..2, 1) {
        next_format(seed);
    }
}

pub(super) fn earlier_release(seed: u64) {
    use hovercraft_core::Format;
    use hovercraft_core::node::StopReason;
    use hovercraft_core::service::Incompatibility;

    let mut cluster = Cluster::new(seed, true);
    cluster.install(&[1, 2, 3], V1_OF_NEXT_RELEASE);
    assert_eq!(formats(&mut cluster), [2; 3]);

    let incompatibility = Incompatibility::UnknownFormat {
        has: Format::FIRST,
        needed: Format::NEWEST,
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
fn a_build_of_an_earlier_release_refuses_the_next_format() {
    earlier_release(2);
}

#[test]
fn the_format_changes_without_a_member_that_the_operator_names() {
    let mut cluster = Cluster::new(3, true);
    cluster.install(&[1, 2], V1_OF_NEXT_RELEASE);
    cluster.world.node_mut(3).kill();
    cluster.leader();

    cluster.command(|node, now| node.release_upgrade(now, &[NodeId(3)]));
    assert_eq!(cluster.leader().active_format, 2);

    cluster.world.node_mut(3).restart_with(V1);
    cluster.wait_until(|world| world.host(3).stopped().is_some());
    cluster.install(&[3], V1_OF_NEXT_RELEASE);
    assert_eq!(formats(&mut cluster), [2; 3]);
}

/// The previous release's `cluster init` accepts a mix of builds.
#[test]
fn a_leader_of_the_next_release_founds_a_cluster_that_a_majority_of_earlier_builds_can_use() {
    let leaders = (0..8).map(|seed| {
        let mut config = config_of(seed, 3);
        config.node.durable = true;
        let program = || Program::new(|| Sum::default().into_state_machine());
        let mut world =
            World::with_builds(config, vec![program().of_previous_release(), program()]);
        world.node_mut(1).restart_with(1);

        let leader = world.elect();
        let mut cluster = Cluster {
            world,
            durable: true,
            sum: 0,
        };
        assert_eq!(formats(&mut cluster), [1; 3]);
        leader
    });
    assert_eq!(leaders.min(), Some(1), "no leader had the next release");
}

/// The exited founder's clock reading completes the leader's quorum, so its format must count too.
#[test]
fn an_earlier_build_that_answers_and_then_exits_still_limits_the_founding_format() {
    let program = || Program::new(|| Sum::default().into_state_machine());
    let programs = vec![program().of_previous_release(), program()];
    let mut s = Scenario::cluster(5).durable().of_programs(programs);
    s.node_mut(1).restart_with(1);
    s.node_mut(3).restart_with(1);

    s.lose("vote").not_from(1);
    let [n3_is_mute, ..] = [3, 4, 5].map(|id| s.lose("append_ack").from(id));
    s.within(Duration::from_secs(5), "n1 leads", |world| {
        world.leader() == Some(1)
    });
    s.run_for(Duration::from_millis(5));
    s.node_mut(2).kill();
    s.run_for(Duration::from_millis(1));
    s.stop(&n3_is_mute);

    let service = |world: &World| {
        let settings = world.node(1).unwrap().consensus().settings();
        settings
            .is_complete()
            .then(|| settings.service.format().number())
    };
    s.within(Duration::from_secs(1), "the cluster is founded", |world| {
        service(world).is_some()
    });
    assert_eq!(service(&s), Some(1));
}

/// Founds a cluster of this release, and returns the format of its first settings.
fn founding_format(seed: u64, is_n3_down: bool) -> u8 {
    let program = Program::new(|| Sum::default().into_state_machine());
    let mut world = World::with_builds(config_of(seed, 3), vec![program]);
    if is_n3_down {
        world.node_mut(3).kill();
    }
    let leader = world.elect();
    world.run_for(Duration::from_secs(2));

    let settings = world.node(leader).unwrap().consensus().settings();
    assert!(settings.is_complete() && settings.version_since == 0);
    settings.service.format().number()
}

#[test]
fn a_cluster_starts_in_the_newest_format_even_if_a_founder_is_silent() {
    for seed in 0..3 {
        assert_eq!(founding_format(seed, false), 2);
        assert_eq!(founding_format(seed, true), 2);
    }
}
