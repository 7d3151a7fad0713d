//! A bug in the service corrupts the state of one replica, or of all of them.
//!
//! See docs/internals/protocol/divergence.md#replicas-that-differ.

use std::cell::Cell;

use bytes::Bytes;
use hovercraft_core::node::NotReady;
use hovercraft_core::{Context, Reply, StateMachine};
use lab::Scenario;
use simulator::Registers;
use simulator::registers::Request::{Add, Get};
use simulator::world::Program;

use crate::common::{Hooked, Hooks, MS, SECOND};

/// The register that the bug corrupts.
const DAMAGED: u64 = 9;

#[test]
fn a_diverged_follower_fetches_a_fresh_state() {
    for (durable, loss) in [(false, 0.0), (true, 0.0), (false, 0.1), (true, 0.1)] {
        let setup = Scenario::cluster(3).with(|config| {
            config.node.durable = durable;
            config.network.loss = loss;
        });
        let mut s = setup.of(Hooked::<Buggy>::default);
        let [leader, bad, good] = s.cast();

        damage(&mut s, &[bad]);
        until_repaired(&mut s, bad);
        if durable {
            s.node_mut(bad).kill();
            s.node_mut(bad).start();
        }

        assert_eq!(s.add(DAMAGED, 1), 1);
        s.converge();
        assert_eq!(
            [leader, good].map(|id| s.counters(id).states_diverged),
            [0, 0]
        );
    }
}

#[test]
fn a_busy_group_repairs_two_replicas_of_five_and_loses_no_write() {
    let mut s = Scenario::cluster(5).of(Hooked::<Buggy>::default);
    let [leader, follower, ..] = s.cast::<5>();

    damage(&mut s, &[leader, follower]);
    for count in 1..=500 {
        assert_eq!(s.add(2, 1), count);
        s.run_for(2 * MS);
    }
    assert_eq!(
        [leader, follower].map(|id| s.counters(id).states_repaired),
        [1, 1]
    );
    s.converge();
}

#[test]
fn a_wrong_reply_is_found_without_a_state_hash() {
    let mut s = Scenario::cluster(3).of(|| {
        Hooked::new(Buggy {
            has_no_hash: true,
            ..Buggy::default()
        })
    });
    let [_, bad, _] = s.cast();

    damage(&mut s, &[bad]);
    s.run_for(SECOND);
    assert_eq!(
        s.counters(bad).states_diverged,
        0,
        "no reply has differed yet"
    );

    // The first write starts a hash period, and the last one evicts the wrong reply from the cache.
    for register in [1, DAMAGED, 1] {
        s.add(register, 0);
    }
    until_repaired(&mut s, bad);
}

#[test]
fn a_diverged_leader_transfers_leadership() {
    let mut s = Scenario::cluster(3).of(Hooked::<Buggy>::default);
    let leader = s.elect();
    damage(&mut s, &[leader]);
    s.until_another_leads(leader);
    until_repaired(&mut s, leader);
}

#[test]
fn a_diverged_replica_answers_nothing() {
    let mut s = Scenario::cluster(3).of(Hooked::<Buggy>::default);
    let [leader, _, _] = s.cast();
    s.add(1, 1);

    // The client retransmits an executed write, which the leader would normally answer from its
    // cache.
    let lost = s.lose("response");
    let transfers = s.lose("timeout_now");
    s.node_mut(leader).exempt_state();
    s.service::<Hooked<Buggy>>(leader).hooks.error.set(1);
    s.client(0).begin(Add(1, 1));
    until_diverged(&mut s, leader);

    s.stop(&lost);
    let replies = s
        .watch("response")
        .from(leader)
        .which(|flight| flight.packet.ends_with(&2_u64.to_be_bytes()));
    s.run_for(SECOND);
    assert_eq!(replies.hits(), 0);

    s.stop(&transfers);
    s.client(0).end(1);
    assert_eq!(s.get(DAMAGED), 0);
}

#[test]
fn a_diverged_replica_still_counts_for_the_quorum() {
    let mut s = Scenario::cluster(3).of(Hooked::<Buggy>::default);
    let [leader, bad, _] = s.cast();

    let chunks = s.lose("snapshot_chunk");
    damage(&mut s, &[bad]);
    until_diverged(&mut s, bad);
    s.node_mut(leader).kill();
    assert_eq!(s.add(DAMAGED, 0), 0);

    s.stop(&chunks);
    until_repaired(&mut s, bad);
}

#[test]
fn a_diverged_replica_serves_no_snapshot() {
    let mut s = Scenario::cluster(5).durable().of(Hooked::<Buggy>::default);
    let [_, bad, worse, ..] = s.cast::<5>();

    let hashes = s.lose("state_hash");
    damage(&mut s, &[bad, worse]);
    s.run_for(SECOND);
    assert!(s.node_mut(worse).take_snapshot());

    let fetches = s.lose("snapshot_fetch");
    s.stop(&hashes);
    until_diverged(&mut s, bad);
    until_diverged(&mut s, worse);

    s.stop(&fetches);
    let others = s.lose("snapshot_fetch").not_to(worse);
    let asked = s.watch("snapshot_fetch").to(worse);
    let served = s.watch("snapshot_chunk").from(worse);
    s.until("the diverged replica is asked", |_| asked.hits() > 0);
    s.run_for(SECOND);
    assert_eq!(served.hits(), 0);

    s.stop(&others);
    until_repaired(&mut s, bad);
    until_repaired(&mut s, worse);
}

#[test]
fn followers_adopt_the_state_of_the_leader_once_every_voter_has_reported() {
    let mut s = Scenario::cluster(3).of(Hooked::<Buggy>::default);
    let all @ [leader, one, two] = s.cast::<3>();
    let late = s.lose("state_hash").from(two);
    damage(&mut s, &all);
    s.run_for(5 * SECOND);
    assert!(s.node(one).unwrap().disputed_at().is_some());
    assert_eq!(s.counters(one).states_diverged, 0);

    s.stop(&late);
    s.run_for(2 * SECOND);
    assert_eq!(s.counters(leader).states_diverged, 0);
    assert_all_have_state_of(&s, leader);
}

#[test]
fn a_transfer_during_an_adoption_does_not_change_the_chosen_state() {
    let mut s = Scenario::cluster(3).of(Hooked::<Buggy>::default);
    let all @ [leader, one, two] = s.cast::<3>();
    let fetches = s.lose("snapshot_fetch");
    damage(&mut s, &all);
    until_diverged(&mut s, one);
    until_diverged(&mut s, two);

    s.cluster_mut().request_transfer(None).unwrap();
    s.until_another_leads(leader);
    s.run_for(3 * SECOND);
    s.stop(&fetches);
    s.run_for(5 * SECOND);
    assert_all_have_state_of(&s, leader);
}

/// If both followers stayed in quarantine, no replica would ever have a state to offer.
#[test]
fn a_follower_that_is_elected_while_it_adopts_keeps_its_own_state() {
    let mut s = Scenario::cluster(3).of(Hooked::<Buggy>::default);
    let all @ [leader, one, two] = s.cast::<3>();
    let fetches = s.lose("snapshot_fetch");
    damage(&mut s, &all);
    until_diverged(&mut s, one);
    until_diverged(&mut s, two);

    s.node_mut(leader).kill();
    s.stop(&fetches);
    s.run_for(8 * SECOND);
    let successor = s.leader().unwrap();
    assert_eq!(s.get(DAMAGED), u64::from(successor));
    for id in [one, two] {
        let node = s.node(id).unwrap();
        assert_eq!((node.disputed_at(), node.diverged_at()), (None, None));
    }
}

#[test]
fn an_operator_ends_a_dispute_between_builds_with_the_state_of_the_leader() {
    let mut s = Scenario::cluster(3).durable().of(Hooked::<Buggy>::default);
    let all @ [leader, one, two] = s.cast::<3>();
    s.node_mut(one).kill();
    s.host_mut(one).settings_mut().build = 77;
    s.node_mut(one).start();
    s.run_for(SECOND);

    damage(&mut s, &all);
    s.run_for(5 * SECOND);
    for id in all {
        let disputed_at = s.node(id).unwrap().disputed_at();
        assert_eq!(
            (disputed_at, s.counters(id).states_diverged),
            (Some(s.last(id)), 0)
        );
    }
    for _ in 0..20 {
        assert_eq!(
            (s.add(DAMAGED, 0), s.get(DAMAGED)),
            (leader.into(), leader.into())
        );
    }

    // After the first repair, there is a majority against the other follower.
    s.node_mut(one).accept_state_of_leader();
    s.run_for(2 * SECOND);

    assert_all_have_state_of(&s, leader);
    assert_eq!(
        [leader, one, two].map(|id| s.counters(id).states_repaired),
        [0, 1, 1]
    );
}

/// The followers give up their state for the leader's, and their late hashes then outvote it.
#[test]
fn a_recovery_helps_if_the_chosen_state_is_outvoted() {
    let mut s = Scenario::cluster(3).clients(2).of(Hooked::<Buggy>::default);
    let all @ [leader, one, two] = s.cast::<3>();
    let late = [
        s.lose("state_hash").from(two),
        s.lose("state_hash").from(one).to(two),
        s.lose("snapshot_fetch"),
    ];
    damage(&mut s, &[leader]);
    s.run_for(3 * SECOND);
    for id in [one, two] {
        s.node_mut(id).accept_state_of_leader();
        until_diverged(&mut s, id);
    }

    s.stop(&late[0]);
    until_diverged(&mut s, leader);
    for rule in &late[1..] {
        s.stop(rule);
    }
    s.run_for(15 * SECOND);
    for id in all {
        assert_eq!(s.node(id).unwrap().not_ready(), Some(NotReady::Diverged));
    }

    for id in [leader, two] {
        s.node_mut(id).kill();
    }
    s.run_for(SECOND);
    s.cluster_mut().begin_recovery(one);
    s.node_mut(one).recover().unwrap();
    // A recovery ends all sessions, so use a client that has had none.
    assert_eq!(
        [1, DAMAGED].map(|register| s.client(1).value(Get(register))),
        [1, 0]
    );
}

#[test]
fn the_states_of_other_versions_of_the_service_are_not_compared() {
    let setup = Scenario::cluster(3).durable();
    let mut s = setup.of_programs(vec![
        Program::new(Registers::default),
        Program::new(Hooked::<Buggy>::default),
    ]);
    let [_, upgraded, _] = s.cast();

    s.node_mut(upgraded).restart_with(1);
    damage(&mut s, &[upgraded]);
    s.run_for(3 * SECOND);
    assert_eq!(s.counters(upgraded).states_diverged, 0);
    assert_eq!(
        s.node(upgraded).unwrap().status(s.now()).confirmed,
        s.last(upgraded)
    );
}

/// Executes a write that corrupts each of `replicas` in a different way.
fn damage(s: &mut Scenario, replicas: &[u16]) {
    for id in replicas {
        s.node_mut(*id).exempt_state();
        s.service::<Hooked<Buggy>>(*id)
            .hooks
            .error
            .set(u64::from(*id));
    }
    s.add(1, 1);
}

#[track_caller]
fn assert_all_have_state_of(s: &Scenario, chosen: u16) {
    for id in s.all() {
        let node = s.node(id).unwrap();
        assert_eq!((node.disputed_at(), node.diverged_at()), (None, None));
        let registers = &s.service::<Hooked<Buggy>>(id).registers;
        assert_eq!(registers.value(DAMAGED), u64::from(chosen));
    }
}

fn until_diverged(s: &mut Scenario, id: u16) {
    s.until("the replica knows that it has diverged", |world| {
        world.node(id).unwrap().diverged_at().is_some()
    });
}

fn until_repaired(s: &mut Scenario, id: u16) {
    s.until("the replica is repaired", |world| {
        world.node(id).unwrap().counters().states_repaired == 1
    });
    assert_eq!(s.service::<Hooked<Buggy>>(id).registers.value(DAMAGED), 0);
}

/// Registers whose next write also adds `error` to [`DAMAGED`].
#[derive(Default)]
struct Buggy {
    error: Cell<u64>,
    has_no_hash: bool,
}

impl Hooks for Buggy {
    const VERSION: u32 = 2;

    fn apply(
        &self,
        registers: &mut Registers,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        registers.apply(
            &Add(DAMAGED, self.error.take()).encode(),
            context,
            &mut Reply::new(8),
        );
        registers.apply(request, context, reply);
    }

    fn state_hash(&self, registers: &Registers) -> Option<u64> {
        if self.has_no_hash {
            return None;
        }
        registers.state_hash()
    }
}
