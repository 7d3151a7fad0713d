//! Nodes restart with a build that executes the stored requests differently.
//!
//! See docs/internals/protocol/divergence.md#replicas-that-differ.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::Overview;
use hovercraft_core::node::{ChangedReplies, StatusReport, StopReason};
use hovercraft_core::{Context, LogIndex, NodeId, Reply, StateMachine};
use lab::{Scenario, Setup};
use prerequisites::sample;
use r2p2::wire::{Header, Packet};
use simulator::registers::Request::Add;
use simulator::world::Program;
use simulator::{Party, Registers, World, WorldConfig};

use crate::common::{Hooked, Hooks, MS, SECOND, halts_in_format_1};

/// The register whose behaviour differs between builds.
const CHANGED: u64 = 9;

/// The build that panics when adding to [`CHANGED`].
const PANICKING: u64 = 13;

#[test]
fn nodes_that_all_get_a_changed_build_stop_and_can_go_back() {
    for nodes in [1, 3] {
        let mut c = Cluster::new(nodes, |_| {});
        c.write(1);
        let index = c.write(CHANGED);
        c.write(1);

        c.restart_all(2, None);
        let changed = c.until_one_stops();
        assert!(changed.is_by_upgrade());
        assert_eq!((changed.equal_at() + 1, changed.index()), (index, index));

        c.restart_all(1, None);
        assert_eq!(c.s.add(CHANGED, 1), 2);
        c.s.converge();
    }
}

#[test]
fn one_node_with_changed_behaviour_stops_and_a_build_with_the_same_behaviour_does_not() {
    let mut c = Cluster::new(3, |_| {});
    let [_, changed, rebuilt] = c.s.cast();
    c.write(CHANGED);

    c.restart(changed, 2, None);
    c.until_one_stops();
    c.restart(changed, 1, None);

    c.s.node_mut(rebuilt).kill();
    c.s.host_mut(rebuilt).settings_mut().build = 77;
    c.s.node_mut(rebuilt).start();
    c.write(CHANGED);
    c.until_healthy();
    assert_eq!(
        c.all()
            .map(|id| c.s.counters(id).states_diverged + c.s.counters(id).states_abandoned)
            .sum::<u64>(),
        0
    );
}

/// All nodes restart with a build that panics on an acknowledged write. Skipping that write would
/// lose it. See docs/internals/protocol/panics.md#the-verdict.
#[test]
fn an_acknowledged_write_on_which_a_changed_build_panics_is_not_skipped() {
    let mut c = Cluster::new(3, |_| {});
    let index = c.write(CHANGED);

    for id in c.all() {
        c.s.host_mut(id).settings_mut().may_halt = true;
    }
    c.restart_all(PANICKING, None);
    c.s.run_for(2 * SECOND);

    let refused =
        c.s.cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0))
            .unwrap_err()
            .to_string();
    assert!(refused.contains("a majority executed it"), "{refused}");

    c.restart_all(1, None);
    assert_eq!(c.s.get(CHANGED), 1);
}

/// The decision to skip a write comes later in the log. A new member that replayed the log with a
/// fixed build would execute the write before it got that far, and would have to stop.
#[test]
fn a_new_member_with_a_fixed_build_does_not_execute_a_skipped_write() {
    let mut c = Cluster::after_a_skip();
    let [_, joiner, _] = c.s.cast();
    c.rejoin(joiner, 1);
    c.until_healthy();
}

/// No snapshot from after the first skip exists, and the halted nodes can't take one.
#[test]
fn a_new_member_with_a_fixed_build_joins_a_halted_cluster_after_a_skip() {
    let mut c = Cluster::after_a_skip();
    let [_, joiner, _] = c.s.cast();
    c.halt();
    c.rejoin(joiner, 1);
    assert_eq!(c.s.node(joiner).unwrap().applied(), c.s.commit(joiner));
}

/// In memory mode, only the log from its start gives a node a state from before the second write.
#[test]
fn members_that_joined_after_a_skip_survive_the_next_one_in_memory_mode() {
    let mut c = Cluster::panicking(Cluster::setup(3));
    c.halt_and_skip();
    let [_, first, second] = c.s.cast();
    for id in [first, second] {
        c.rejoin(id, PANICKING);
    }
    // A node would have dropped any snapshot by then.
    c.s.run_for(40 * SECOND);

    c.halt_and_skip();
    assert!(c.s.nodes().stopped().is_empty());
    c.until_healthy();
}

/// The follower that the leader needs to commit the setting may need a snapshot first.
#[test]
fn after_a_skip_an_uncommitted_setting_does_not_prevent_a_snapshot() {
    let mut c = Cluster::after_a_skip();
    let [leader, ..] = c.s.cast::<3>();
    let _appends = c.s.lose("append").from(leader);
    c.s.cluster_mut()
        .command(|node, now| node.change_setting(now, "timing.lease_wait_s", 60))
        .unwrap();

    assert!(c.s.node_mut(leader).take_snapshot());
    c.s.run_for(20 * MS);
    assert!(c.s.commit(leader) < c.s.last(leader));
    assert_eq!(c.s.node(leader).unwrap().snapshots().count(), 1);
}

#[test]
fn a_changed_build_stops_also_while_no_other_node_runs() {
    let mut c = Cluster::new(3, |_| {});
    c.write(CHANGED);
    c.kill_all();
    c.restart(1, 2, None);
    c.until_one_stops();
}

#[test]
fn a_node_that_is_asked_to_stop_stores_the_hash_of_its_last_reply() {
    let mut c = Cluster::new(3, |_| {});
    let [leader, ..] = c.s.cast::<3>();

    // The first write starts a hash period, so the second one doesn't get its own hash.
    c.s.add(1, 1);
    c.s.add(CHANGED, 1);
    assert!(!c.s.node_mut(leader).store_last_hash());
    assert!(c.s.run_until(20 * MS, |world| world.node_mut(leader).store_last_hash()));
    c.s.run_for(20 * MS);

    c.restart(leader, 2, None);
    c.until_one_stops();
}

/// The replay is slow, which gives clients, operators and the leader time to use the wrong state.
#[test]
fn an_unverified_state_causes_no_reply_no_snapshot_and_no_new_version() {
    let mut c = Cluster::new(3, |config| config.node.limits.window_entries_max = 4);
    c.s.add(1, 1);
    c.s.client(1).value(Add(1, 1));
    let lost = c.s.lose("response").to(Party::Client(1));
    c.s.client(1).begin(Add(CHANGED, 1));
    for _ in 0..40 {
        c.s.add(1, 1);
    }
    c.s.run_for(SECOND);

    for id in c.all() {
        let settings = c.s.host_mut(id).settings_mut();
        settings.program = 1;
        settings.service_delay = SECOND / 4;
    }
    c.restart_all(2, None);
    c.s.stop(&lost);

    // Ignore replies to the client's membership queries.
    let replies = c.s.watch("response").to(Party::Client(1));
    let replies = replies.which(|flight| {
        !Packet::new_checked(&flight.packet[..])
            .and_then(|packet| Header::parse(&packet))
            .unwrap()
            .extensions
            .admin
    });
    c.s.run_for(SECOND);
    for id in c.all() {
        assert!(c.s.node_mut(id).take_snapshot());
        assert_eq!(c.s.node(id).unwrap().ready_until(), None);
    }

    c.until_one_stops();
    assert_eq!(replies.hits(), 0);

    for id in c.all() {
        let settings = c.s.host_mut(id).settings_mut();
        settings.program = 0;
        settings.service_delay = Duration::ZERO;
    }
    c.restart_all(1, None);
    assert_eq!(c.s.get(CHANGED), 1);
    c.until_healthy();
}

#[test]
fn an_accepted_change_is_not_asked_again_and_hides_no_later_one() {
    for nodes in [1, 3] {
        let mut c = Cluster::new(nodes, |_| {});
        c.write(CHANGED);
        c.restart_all(2, None);
        let index = c.until_one_stops().index();

        c.restart_all(2, Some(index));
        assert_eq!(c.s.get(CHANGED), 2);
        c.until_healthy();

        c.restart_all(2, None);
        c.until_healthy();

        let later = c.write(CHANGED);
        c.restart_all(3, Some(index));
        assert_eq!(c.until_one_stops().index(), later);
    }
}

/// The nodes replay from different snapshots, so no two of them end up with the same state.
#[test]
fn replicas_that_accept_from_different_snapshots_end_with_the_state_of_the_leader() {
    let mut c = Cluster::new(3, |_| {});
    let mut indices = Vec::new();
    for id in c.all() {
        assert!(c.s.node_mut(id).take_snapshot());
        indices.push(c.write(CHANGED));
    }

    c.kill_all();
    for (id, index) in c.all().zip(indices) {
        c.restart(id, 2, Some(index));
    }
    let leader = c.s.elect();
    c.s.until("a dispute", |world| {
        status(world, leader).unwrap().disputed_at.is_some()
    });
    c.until_healthy();

    // Node 1 doubled all three writes, and node 3 only the last one.
    assert_eq!(c.s.get(CHANGED), 7 - u64::from(leader));
    c.restart_all(2, None);
    c.until_healthy();
}

#[test]
fn nodes_that_accept_one_after_the_other_end_with_equal_states() {
    let mut c = Cluster::new(3, |_| {});
    let index = c.write(CHANGED);
    for id in c.all() {
        c.restart(id, 2, Some(index));
        c.s.run_for(SECOND);
        // A node hashes each index only once, so a repaired state needs another entry.
        c.write(1);
        c.until_healthy();
    }
    c.write(CHANGED);
    c.restart_all(2, None);
    c.until_healthy();
}

#[test]
fn the_same_build_fetches_a_fresh_state_if_a_member_has_one_and_stops_otherwise() {
    let mut c = Cluster::new(3, |_| {});
    let [_, follower, _] = c.s.cast();
    c.write(CHANGED);

    c.factor.set(2);
    c.s.node_mut(follower).kill();
    c.s.node_mut(follower).start();
    c.s.until("the repair", |world| {
        world.node(follower).unwrap().counters().states_repaired == 1
    });
    c.until_healthy();
    assert_eq!(
        c.s.service::<Hooked<Scaling<1>>>(follower)
            .registers
            .value(CHANGED),
        1
    );

    for nodes in [1, 3] {
        let mut c = Cluster::new(nodes, |_| {});
        c.write(CHANGED);
        c.factor.set(2);

        c.kill_all();
        for id in c.all() {
            c.s.node_mut(id).start();
        }
        let term = c.s.term(1);
        c.s.run_for(SECOND);

        // No replica has a better state, so transferring leadership wouldn't help.
        assert!(
            nodes == 1 || c.s.term(1) <= term + 3,
            "from term {term} to {}",
            c.s.term(1)
        );
        assert!(!c.until_one_stops().is_by_upgrade());
    }
}

/// A version 2 build misbehaves while version 1 is still active, which must not go unnoticed.
#[test]
fn a_later_version_that_breaks_the_old_behaviour_is_blamed_within_a_second() {
    let mut c = Cluster::new(3, |_| {});
    let [_, upgraded, _] = c.s.cast();
    c.write(1);

    c.s.host_mut(upgraded).settings_mut().program = 1;
    c.restart(upgraded, 2, None);
    c.until_healthy();
    let equal_at = c.s.last(upgraded);
    c.write(CHANGED);

    let difference = status(&c.s, upgraded)
        .unwrap()
        .difference
        .expect("the replica has diverged");
    assert_eq!(difference.affected_from, equal_at + 1);
    assert!(
        difference
            .upgrade
            .unwrap()
            .contains("runs version 2 (build 0000000000000002)")
    );
}

/// Returns a cluster, and the one node whose build has just executed a write differently.
fn with_changed_node(nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> (Cluster, u16) {
    let mut c = Cluster::new(nodes, change);
    let upgraded = c.s.elect() % nodes + 1;
    c.write(1);
    c.restart(upgraded, 2, None);
    c.until_healthy();
    c.write(CHANGED);
    (c, upgraded)
}

#[test]
fn no_node_can_stop_until_an_operator_decides_between_two_builds() {
    for goes_back in sample([false, true], 1) {
        let (mut c, upgraded) = with_changed_node(5, |_| {});
        let leader = c.s.leader().unwrap();
        c.restart(leader, 1, None);
        c.write(1);
        c.s.run_for(20 * SECOND);

        let members = c.s.node(leader).unwrap().members_report();
        let overview = Overview::new(members, c.all().filter_map(|id| status(&c.s, id)).collect());
        for id in c.all() {
            assert!(
                overview
                    .stop_verdict(NodeId(id))
                    .reasons
                    .concat()
                    .contains("roll it back"),
                "n{id}"
            );
            assert_eq!(
                overview.unready_reasons(Some(NodeId(id))).is_empty(),
                id != upgraded,
                "n{id}"
            );
        }

        if goes_back {
            c.restart(upgraded, 1, None);
        } else {
            c.s.node_mut(upgraded).accept_state_of_leader();
        }
        c.until_healthy();
        assert_eq!(
            c.s.service::<Hooked<Scaling<1>>>(upgraded)
                .registers
                .value(CHANGED),
            1
        );
    }
}

/// Only one replica runs a certain build. Its state may be the correct one, so it must not be
/// overwritten with the other build's.
#[test]
fn the_last_state_of_a_build_outlasts_a_backlog_and_a_restart() {
    let (mut c, kept) = with_changed_node(3, |config| {
        let limits = &mut config.node.limits;
        limits.window_entries_max = 4;
        limits.retention.entries_max = 4;
    });
    for _ in 0..3 {
        for _ in 0..40 {
            c.s.add(1, 1);
        }
        for id in c.all().filter(|id| *id != kept) {
            _ = c.s.node_mut(id).take_snapshot();
        }
        c.s.run_for(SECOND);
    }
    assert_eq!(
        c.s.service::<Hooked<Scaling<1>>>(kept)
            .registers
            .value(CHANGED),
        2
    );

    c.restart(kept, 2, None);
    c.s.run_for(3 * SECOND);
    assert!(status(&c.s, kept).unwrap().is_repair_held);

    // The operator decides that only this node is right.
    for id in c.all().filter(|id| *id != kept) {
        c.s.node_mut(id).kill();
    }
    c.s.run_for(SECOND);

    c.s.cluster_mut().begin_recovery(kept);
    c.s.node_mut(kept).recover().unwrap();
    c.s.run_for(3 * SECOND);
    assert!(status(&c.s, kept).unwrap().unready().is_none());
    assert_eq!(
        c.s.service::<Hooked<Scaling<1>>>(kept)
            .registers
            .value(CHANGED),
        2
    );
}

#[test]
fn a_node_that_continues_alone_still_compares_its_replay() {
    for (build, stops) in [(1, false), (2, true)] {
        // The replay is slow enough that the operator acts before it finishes.
        let mut c = Cluster::new(3, |config| config.node.limits.window_entries_max = 2);
        c.write(CHANGED);

        c.kill_all();
        c.s.host_mut(1).settings_mut().service_delay = SECOND / 10;
        c.restart(1, build, None);
        c.s.node_mut(1).recover().unwrap();
        c.s.run_for(SECOND);
        assert_eq!(c.s.host(1).stopped().is_some(), stops);
    }
}

/// A durable cluster whose nodes start with version 1 and build 1.
struct Cluster {
    s: Scenario,
    /// The factor for the next service that starts.
    factor: Rc<Cell<u64>>,
}

impl Cluster {
    fn setup(nodes: u16) -> Setup {
        Scenario::cluster(nodes)
            .clients(2)
            .with(|config| config.client.timeout = 60 * SECOND)
    }

    fn start(setup: Setup, build: u64) -> Self {
        let factor = Rc::new(Cell::new(1));
        let s = setup.of_programs(vec![
            Scaling::<1>::program(&factor),
            Scaling::<2>::program(&factor),
        ]);

        let mut cluster = Self { s, factor };
        for id in cluster.all() {
            cluster.s.node_mut(id).exempt_state();
            cluster.s.host_mut(id).settings_mut().may_halt = build == PANICKING;
        }
        cluster.restart_all(build, None);
        cluster.s.elect();
        cluster
    }

    fn new(nodes: u16, change: impl FnOnce(&mut WorldConfig)) -> Self {
        Self::start(Self::setup(nodes).with(change).durable(), 1)
    }

    /// Starts nodes that panic when they add to [`CHANGED`], and opens the clients' sessions.
    fn panicking(setup: Setup) -> Self {
        let setup = setup
            .with(halts_in_format_1)
            .with(|config| config.node.limits.catch_up_entries_max = 4);
        let mut c = Self::start(setup, PANICKING);
        c.s.add(1, 1);
        c.s.client(1).value(Add(1, 1));
        c
    }

    /// Three durable nodes with the panicking build, which have skipped a write.
    fn after_a_skip() -> Self {
        let mut c = Self::panicking(Self::setup(3).durable());
        c.halt_and_skip();
        c
    }

    /// Sends a write that panics, and returns its index.
    fn halt(&mut self) -> LogIndex {
        let [leader, _, _] = self.s.cast();
        self.s.client(0).begin(Add(CHANGED, 1));
        self.s.run_for(SECOND);
        let halt = self.s.applier(leader).and_then(|applier| applier.halt());
        halt.expect("the write has panicked").index
    }

    fn halt_and_skip(&mut self) {
        let index = self.halt();
        // These put the decision into a later Append.
        for _ in 0..20 {
            self.s.client(1).begin(Add(1, 1));
            self.s.run_for(MS);
        }
        self.s
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0))
            .unwrap();
        self.s.run_for(SECOND);
    }

    /// Replaces a node with one that has no data and runs `build`, and checks that it stays up.
    #[track_caller]
    fn rejoin(&mut self, id: u16, build: u64) {
        self.s.node_mut(id).kill();
        self.s.disk_mut(id).replace();
        self.factor.set(build);
        self.s.host_mut(id).settings_mut().build = build;
        self.s.node_mut(id).join();
        self.s.run_for(2 * SECOND);
        assert_eq!(self.s.host(id).stopped(), None);
    }

    fn all(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.s.hosts()
    }

    /// Adds 1 to a register, waits until the entry's hash is stored, and returns its index.
    fn write(&mut self, register: u64) -> LogIndex {
        self.s.add(register, 1);
        let index = self
            .s
            .last(self.s.leader().expect("a leader has ordered the write"));
        self.s.run_for(SECOND);
        index
    }

    /// Restarts a node with `build`, which is also its factor.
    fn restart(&mut self, id: u16, build: u64, accepts: Option<LogIndex>) {
        self.s.node_mut(id).kill();
        self.factor.set(build);
        let settings = self.s.host_mut(id).settings_mut();
        settings.build = build;
        settings.accept_changed_replies = accepts;
        self.s.node_mut(id).start();
    }

    fn kill_all(&mut self) {
        for id in self.all() {
            self.s.node_mut(id).kill();
        }
    }

    fn restart_all(&mut self, build: u64, accepts: Option<LogIndex>) {
        self.kill_all();
        for id in self.all() {
            self.restart(id, build, accepts);
        }
    }

    #[track_caller]
    fn until_one_stops(&mut self) -> ChangedReplies {
        self.s
            .until("a node stops", |world| !world.nodes().stopped().is_empty());
        match self.s.host(self.s.nodes().stopped()[0]).stopped() {
            Some(StopReason::ChangedReplies(changed)) => *changed,
            other => panic!("the node stopped because of {other:?}"),
        }
    }

    /// Waits until all nodes are ready and a quorum has confirmed each state, then gives them time
    /// to store that.
    #[track_caller]
    fn until_healthy(&mut self) {
        let all = self.all();
        self.s.repeat("all nodes agree", |world| {
            let is_healthy = |id| {
                status(world, id).is_some_and(|of| {
                    of.unready().is_none() && of.disputed_at.is_none() && of.confirmed == of.last
                })
            };
            let is_done = all.clone().all(is_healthy);
            world.run_for(SECOND / 10);
            Ok(is_done.then_some(()))
        });
    }
}

fn status(world: &World, id: u16) -> Option<StatusReport> {
    world
        .node(id)
        .map(|node| node.status(world.local_now(Party::Node(id))))
}

/// Registers that multiply each addition to [`CHANGED`] by `factor`. They have no state hash.
struct Scaling<const VERSION: u32> {
    factor: u64,
}

impl<const VERSION: u32> Scaling<VERSION> {
    /// Returns a build whose nodes read `factor` at startup.
    fn program(factor: &Rc<Cell<u64>>) -> Program {
        let factor = Rc::clone(factor);
        Program::new(move || {
            Hooked::new(Self {
                factor: factor.get(),
            })
        })
    }
}

impl<const VERSION: u32> Hooks for Scaling<VERSION> {
    const VERSION: u32 = VERSION;

    fn apply(
        &self,
        registers: &mut Registers,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        let is_changed = *request == Add(CHANGED, 1).encode();
        assert!(
            !is_changed || self.factor != PANICKING,
            "a bug in the new build"
        );
        let request = if is_changed {
            Add(CHANGED, self.factor).encode()
        } else {
            request.clone()
        };
        registers.apply(&request, context, reply);
    }

    fn state_hash(&self, _: &Registers) -> Option<u64> {
        None
    }
}
