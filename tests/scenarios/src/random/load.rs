//! The load for random scenarios, and assertions about its replies.

use std::time::Duration;

use hovercraft_core::node::StatusReport;
use r2p2::client::Outcome;
use r2p2::wire::{Header, Packet};

use lab::Scenario;
use lab::scenario::Rule;
use simulator::registers::Request::Add;
use simulator::{Party, World};

/// How quickly an undisturbed cluster answers.
///
/// An operation needs a few 20 µs hops and two 200 µs syncs. Waiting for a heartbeat would take up
/// to 10 ms.
pub(super) const PROMPT: Duration = Duration::from_millis(3);
/// Interval between operations that is short enough for followers to notice every stall of the
/// leader.
pub(super) const BUSY: Duration = Duration::from_micros(2_500);
/// The client that sends the load.
pub(super) const LOADER: usize = 0;
/// The client for single operations.
pub(super) const CALLER: usize = 1;

/// Submits `count` writes on the [`LOADER`] at once.
pub(super) fn burst(s: &mut Scenario, count: usize) {
    s.client(LOADER).begin_many(count, Add(1, 1));
}

/// Runs for `time`, submitting a write on the [`LOADER`] at intervals of `every`.
pub(super) fn load(s: &mut Scenario, every: Duration, time: Duration) {
    load_until(s, every, time, |_| false);
}

/// Runs a [`load`] until `is_done`, or for at most `limit`. Returns whether it finished.
pub(super) fn load_until(
    s: &mut Scenario,
    every: Duration,
    limit: Duration,
    is_done: impl Fn(&World) -> bool,
) -> bool {
    let end = s.now() + limit;
    while s.now() < end && !is_done(s) {
        burst(s, 1);
        let pause = every.min(end.since(s.now()));
        s.run_for(pause);
    }
    is_done(s)
}

/// Asserts that each of the [`LOADER`]'s operations since the last call is answered within `limit`.
#[track_caller]
pub(super) fn answers_within(s: &mut Scenario, limit: Duration) {
    s.within(limit, "the load is answered", |world| {
        world.client(LOADER).outstanding() == 0
    });

    let now = s.now();
    let local = s.local_now(Party::Client(LOADER));
    for (at, completion) in s.client_mut(LOADER).take_completions() {
        let took = local
            .since(completion.submitted)
            .saturating_sub(now.since(at));
        let outcome = completion.outcome;
        let is_in_time = matches!(outcome, Outcome::Ok(_)) && took <= limit;
        assert!(
            is_in_time,
            "an operation completed as {outcome:?} after {took:?}; the limit is {limit:?}"
        );
    }
}

/// Asserts that the first leader still leads, and that the load is answered within `limit`.
#[track_caller]
pub(super) fn tolerates(s: &mut Scenario, limit: Duration) {
    s.assert_elections_at_most(0);
    answers_within(s, limit);
    assert_eq!(
        s.leader(),
        Some(s.first_leader()),
        "the leader has resigned"
    );
}

/// Returns a rule that counts replies to operations, but not to admin requests.
pub(super) fn watch_replies(s: &mut Scenario) -> Rule {
    s.watch("response").which(|flight| {
        let header =
            Packet::new_checked(&flight.packet[..]).and_then(|packet| Header::parse(&packet));
        header.is_ok_and(|header| !header.extensions.admin)
    })
}

pub(super) fn status(world: &World, id: u16) -> Option<StatusReport> {
    world
        .node(id)
        .map(|node| node.status(world.local_now(Party::Node(id))))
}
