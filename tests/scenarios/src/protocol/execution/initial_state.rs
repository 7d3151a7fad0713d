//! Nodes start from different initial states, which no reply to a write reveals.
//!
//! See docs/internals/protocol/divergence.md#replicas-that-differ.

use hovercraft_core::node::StopReason;
use hovercraft_core::service::{Migration, Typed, encode};
use hovercraft_core::{Class, Context, IntoStateMachine, LogIndex, QueryContext, Service};
use lab::Scenario;
use r2p2::client::Outcome;
use serde::{Deserialize, Serialize};
use simulator::Party;
use simulator::world::Program;

use crate::common::SECOND;

/// The build id that the simulator assigns to the first build.
const ORIGINAL_BUILD: u64 = 1;

// Indexes of the other builds.
const OTHER_INITIAL_STATE: usize = 1;
const NEW_FIELD: usize = 2;
const MIGRATION: usize = 3;

#[test]
fn a_founder_with_another_initial_state_is_repaired() {
    for founder in 1..=3 {
        let mut s = cluster();
        s.node_mut(founder).exempt_state();
        restart_with_other_data(&mut s, founder);
        s.elect();

        until_repaired(&mut s, founder);
        write(&mut s);
        assert_eq!([1, 2, 3].map(|id| done(&s, id)), [1, 1, 1]);
        assert_eq!(s.total(|counters| counters.states_diverged), 1);
    }
}

#[test]
fn the_same_build_is_repaired_after_a_restart_with_another_initial_state() {
    let mut s = cluster();
    let [_, follower, _] = s.cast();
    write(&mut s);

    s.node_mut(follower).exempt_state();
    restart_with_other_data(&mut s, follower);
    until_repaired(&mut s, follower);
    assert_eq!(done(&s, follower), 1);
}

#[test]
fn another_build_stops_after_a_restart_with_another_initial_state() {
    let mut s = cluster();
    let [_, follower, _] = s.cast();
    write(&mut s);

    s.node_mut(follower).exempt_state();
    s.node_mut(follower).restart_with(OTHER_INITIAL_STATE);
    s.until("the node stops", |world| {
        world.host(follower).stopped().is_some()
    });
    let Some(StopReason::ChangedReplies(changed)) = s.host(follower).stopped() else {
        panic!(
            "the node stopped because of {:?}",
            s.host(follower).stopped()
        );
    };
    assert!(
        changed.to_string().contains("same initial state"),
        "{changed}"
    );
}

#[test]
fn the_initial_state_does_not_matter_after_a_snapshot() {
    let mut s = cluster();
    let [_, follower, _] = s.cast();
    write(&mut s);
    assert!(s.node_mut(follower).take_snapshot());
    write(&mut s);

    s.node_mut(follower).restart_with(OTHER_INITIAL_STATE);
    let index = write(&mut s);
    assert_all_agree(&s, index);
    assert_eq!(done(&s, follower), 3);
}

/// A newer build replays the whole log, and must not mistake its new field for divergence.
#[test]
fn an_upgrade_that_replays_the_whole_log_raises_no_alarm() {
    for program in [NEW_FIELD, MIGRATION] {
        let mut s = cluster();
        s.elect();
        write(&mut s);

        for id in 1..=3 {
            s.node_mut(id).restart_with(program);
            s.run_for(SECOND);
            let index = write(&mut s);
            assert_all_agree(&s, index);
        }
        s.until("version 2 is active", |world| {
            (1..=3).all(|id| world.node(id).unwrap().service_version() == 2)
        });
    }
}

/// Starts three durable nodes with the original build.
fn cluster() -> Scenario {
    Scenario::cluster(3).durable().of_programs(vec![
        Program::new(|| Jobs::default().into_state_machine()),
        Program::new(|| Jobs { done: 1000 }.into_state_machine()),
        Program::new(|| LimitedJobs { limit: 50, done: 0 }.into_state_machine()),
        Program::new(|| SignedJobs { done: -1 }.into_state_machine()),
    ])
}

/// Restarts a node with a different initial state but the original build id, as if it had loaded a
/// different file.
fn restart_with_other_data(s: &mut Scenario, id: u16) {
    s.host_mut(id).settings_mut().build = ORIGINAL_BUILD;
    s.node_mut(id).restart_with(OTHER_INITIAL_STATE);
}

/// Executes a write, waits until the nodes have compared and stored its hash, and returns its
/// index.
fn write(s: &mut Scenario) -> LogIndex {
    let outcome = s.client(0).call((Class::Write, encode(&Request::Finish)));
    assert!(matches!(outcome, Outcome::Ok(_)), "{outcome:?}");
    let index = s.last(s.leader().expect("a leader has ordered the write"));
    s.run_for(SECOND);
    index
}

fn done(s: &Scenario, id: u16) -> u64 {
    s.service::<Typed<Jobs>>(id).service.done
}

fn until_repaired(s: &mut Scenario, id: u16) {
    s.until("the replica is repaired", |world| {
        world.node(id).unwrap().counters().states_repaired == 1
    });
}

#[track_caller]
fn assert_all_agree(s: &Scenario, index: LogIndex) {
    for id in 1..=3 {
        assert_eq!(s.host(id).stopped(), None, "n{id}");
        assert_eq!(s.counters(id).states_diverged, 0, "n{id}");
        let status = s.node(id).unwrap().status(s.local_now(Party::Node(id)));
        assert!(
            status.confirmed >= index,
            "n{id} has confirmed only {}",
            status.confirmed
        );
    }
}

#[derive(Serialize, Deserialize)]
enum Request {
    Finish,
}

/// Implements a service that counts its writes in `done`, but never reveals the count.
macro_rules! service {
    ($name:ident, $version:literal, $migration:expr) => {
        impl Service for $name {
            type Request = Request;
            type Reply = ();
            type Event = ();

            const VERSION: u32 = $version;

            fn classify(_: &Request) -> Class {
                Class::Write
            }

            fn apply(&mut self, _: Request, _: &mut Context<'_>) {
                self.done += 1;
            }

            fn query(&self, _: Request, _: &QueryContext) {}

            fn migration() -> Option<Migration<Self>> {
                $migration
            }
        }
    };
}

#[derive(Default, Serialize, Deserialize)]
struct Jobs {
    done: u64,
}

#[derive(Serialize, Deserialize)]
struct LimitedJobs {
    #[serde(default)]
    limit: u32,
    done: u64,
}

#[derive(Serialize, Deserialize)]
struct SignedJobs {
    done: i64,
}

service!(Jobs, 1, None);
service!(LimitedJobs, 2, None);
service!(
    SignedJobs,
    2,
    Some(Migration::new(Jobs::default, |old| SignedJobs {
        done: old.done as i64
    }))
);
