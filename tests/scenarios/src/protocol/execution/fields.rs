//! A typed service without a `state_hash` stores different values in a plain field, and no reply to
//! a write reveals that.
//!
//! See docs/internals/protocol/divergence.md#plain-fields.

use std::cell::Cell;

use hovercraft_core::node::{NotReady, StatusReport, StopReason};
use hovercraft_core::service::{Typed, decode, encode};
use hovercraft_core::{Class, Context, Format, IntoStateMachine, QueryContext, Service};
use lab::Scenario;
use r2p2::client::Outcome;
use serde::{Deserialize, Serialize};
use simulator::Party;
use simulator::world::Program;

use crate::common::{MS, SECOND};

// Indexes of the builds.
const ORIGINAL: usize = 0;
const CHANGED: usize = 1;

/// Makes the state large enough to be hashed only every 16 s.
const LARGE: usize = 1 << 20;

#[test]
fn an_outvoted_replica_is_repaired_and_the_others_stay_quiet() {
    for padding in [0, LARGE] {
        let mut s = cluster(padding);
        let [_, bad, _] = s.cast();
        write(&mut s);
        spoil(&mut s, &[bad]);

        // A busy group compares a large state only at the entries that the log time selects.
        for _ in 0..200 {
            write(&mut s);
            s.run_for(100 * MS);
        }
        assert_eq!(s.counters(bad).states_repaired, 1, "{padding}");
        assert_eq!(s.total(|counters| counters.states_diverged), 1);
        assert_eq!(totals(&s), [202; 3]);
    }
}

#[test]
fn replicas_that_all_differ_keep_the_value_of_the_leader_across_a_restart() {
    for padding in [0, LARGE] {
        let mut s = cluster(padding);
        let all @ [leader, ..] = s.cast::<3>();
        spoil(&mut s, &all);
        s.run_for(5 * SECOND);
        let expected = [1 + u64::from(leader); 3];
        assert_eq!(totals(&s), expected);

        s.restart_all(SECOND);
        s.run_for(5 * SECOND);
        assert_eq!(totals(&s), expected);
        assert!(all.iter().all(|id| status(&s, *id).unready().is_none()));
    }
}

#[test]
fn a_changed_build_stops_at_its_replay() {
    let mut s = cluster(0);
    let [_, follower, _] = s.cast();
    write(&mut s);
    s.run_for(SECOND);

    s.node_mut(follower).restart_with(CHANGED);
    until_stopped(&mut s, follower);
    s.node_mut(follower).restart_with(ORIGINAL);
    s.run_for(SECOND);
    assert_eq!(totals(&s), [1; 3]);
}

/// The other members have moved on, so none of them confirms the hash.
#[test]
fn a_clean_stop_stores_the_hash_of_a_large_state() {
    let mut s = cluster(LARGE);
    let [_, follower, _] = s.cast();
    s.run_for(2 * SECOND);
    write(&mut s);
    s.run_for(5 * MS);

    let hashes = s.lose("state_hash");
    for _ in 0..5 {
        s.node_mut(follower).store_last_hash();
        s.run_for(20 * MS);
    }
    s.stop(&hashes);

    s.node_mut(follower).restart_with(CHANGED);
    until_stopped(&mut s, follower);
}

#[test]
fn a_changed_build_keeps_its_outvoted_fields_across_a_restart() {
    let mut s = cluster(0);
    let [_, follower, _] = s.cast();
    s.node_mut(follower).restart_with(CHANGED);
    s.run_for(SECOND);
    write(&mut s);

    for _ in 0..2 {
        s.run_for(2 * SECOND);
        let node = s.node(follower).unwrap();
        assert_eq!(node.not_ready(), Some(NotReady::RepairHeld));
        s.node_mut(follower).restart_with(CHANGED);
    }
}

#[test]
fn in_format_1_a_difference_is_only_reported_and_delays_the_switch() {
    let mut s = launch(vec![program::<1>(0).of_previous_release(), program::<1>(0)]);
    let [_, bad, _] = s.cast();
    write(&mut s);
    s.node_mut(bad).exempt_state();
    // The snapshot keeps the wrong value across the upgrade.
    spoil(&mut s, &[bad]);
    assert!(s.node_mut(bad).take_snapshot());
    s.run_for(SECOND);

    for id in s.all() {
        s.node_mut(id).restart_with(1);
        s.run_for(SECOND);
    }
    s.run_for(5 * SECOND);
    write(&mut s);
    let format = |s: &Scenario| s.node(bad).unwrap().consensus().settings().service.format();
    assert_eq!(format(&s), Format::FIRST);
    assert_eq!(s.total(|counters| counters.states_diverged), 0);
    for id in s.all() {
        assert_eq!(status(&s, id).fields_differ_at.is_some(), id == bad);
        assert_eq!(status(&s, id).unready(), None);
    }

    if s.leader() == Some(bad) {
        s.cluster_mut().request_transfer(None).unwrap();
        s.until_another_leads(bad);
    }
    s.node_mut(bad).accept_state_of_leader();
    s.run_for(5 * SECOND);
    assert_eq!((totals(&s), format(&s)), ([3; 3], Format::NEWEST));
}

#[test]
fn without_the_third_voter_only_the_leader_answers() {
    let mut s = cluster(0);
    let [leader, follower, absent] = s.cast();
    s.node_mut(absent).kill();
    spoil(&mut s, &[follower]);
    s.run_for(3 * SECOND);
    assert!(status(&s, follower).disputed_at.is_some());

    for count in 2..50 {
        write(&mut s);
        let outcome = s.client(0).call((Class::Read, encode(&Request::Total)));
        let Outcome::Ok(reply) = outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!(decode(&reply), Ok::<u64, _>(count));
    }
    assert_eq!(s.total(|counters| counters.states_diverged), 0);

    s.node_mut(absent).start();
    s.run_for(3 * SECOND);
    assert_eq!(totals(&s), [49; 3]);
    assert_eq!(status(&s, leader).disputed_at, None);
}

fn program<const STEP: u64>(padding: usize) -> Program {
    Program::new(move || {
        let till = Till::<STEP> {
            padding: "x".repeat(padding),
            ..Till::default()
        };
        till.into_state_machine()
    })
}

fn cluster(padding: usize) -> Scenario {
    launch(vec![program::<1>(padding), program::<2>(padding)])
}

fn launch(programs: Vec<Program>) -> Scenario {
    let mut s = Scenario::cluster(3).durable().of_programs(programs);
    for id in s.all() {
        s.node_mut(id).exempt_state();
    }
    s
}

fn write(s: &mut Scenario) {
    let outcome = s.client(0).call((Class::Write, encode(&Request::Ring)));
    assert!(matches!(outcome, Outcome::Ok(_)), "{outcome:?}");
}

/// Executes a write to which each of `replicas` adds its own id.
fn spoil(s: &mut Scenario, replicas: &[u16]) {
    for id in replicas {
        let till = &s.service::<Typed<Till<1>>>(*id).service;
        till.error.set(u64::from(*id));
    }
    write(s);
}

fn totals(s: &Scenario) -> [u64; 3] {
    [1, 2, 3].map(|id| s.service::<Typed<Till<1>>>(id).service.total)
}

fn status(s: &Scenario, id: u16) -> StatusReport {
    s.node(id).unwrap().status(s.local_now(Party::Node(id)))
}

fn until_stopped(s: &mut Scenario, id: u16) {
    s.until("the replay stops the node", |world| {
        matches!(
            world.host(id).stopped(),
            Some(StopReason::ChangedReplies(_))
        )
    });
}

#[derive(Serialize, Deserialize)]
enum Request {
    Ring,
    Total,
}

#[derive(Default, Serialize, Deserialize)]
struct Till<const STEP: u64> {
    total: u64,
    padding: String,
    /// What the next write adds by mistake.
    #[serde(skip)]
    error: Cell<u64>,
}

impl<const STEP: u64> Service for Till<STEP> {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Request::Ring => Class::Write,
            Request::Total => Class::Read,
        }
    }

    fn apply(&mut self, _: Request, _: &mut Context<'_>) -> u64 {
        self.total += STEP + self.error.take();
        0
    }

    fn query(&self, _: Request, _: &QueryContext) -> u64 {
        self.total
    }
}
