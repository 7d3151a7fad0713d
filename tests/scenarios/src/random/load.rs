//! The load of random scenarios, and the promises about its replies.

use std::time::Duration;

use hovercraft_core::node::StatusReport;
use r2p2::client::Outcome;
use r2p2::wire::{Header, Packet};

use lab::Scenario;
use lab::scenario::Rule;
use simulator::registers::Request::Add;
use simulator::{Party, World};

/// Time within which an undisturbed cluster answers. An operation needs a few hops of 20 µs and two
/// syncs of 200 µs. One that waits for a heartbeat needs up to 10 ms.
pub(super) const PROMPT: Duration = Duration::from_millis(3);
/// Interval between two operations of a load that shows each stall of the leader to its followers.
pub(super) const BUSY: Duration = Duration::from_micros(2_500);
/// The client that sends the load.
pub(super) const LOADER: usize = 0;
/// The client for single operations.
pub(super) const CALLER: usize = 1;

/// Submits so many writes of the [`LOADER`] at once.
pub(super) fn burst(s: &mut Scenario, count: usize) {
    s.client(LOADER).begin_many(count, Add(1, 1));
}

/// Runs for `time`, and submits a write of the [`LOADER`] in each interval of `every`.
pub(super) fn load(s: &mut Scenario, every: Duration, time: Duration) {
    load_until(s, every, time, |_| false);
}

/// Sends a [`load`] until `is_done`, for `limit` at most. Returns whether it is done.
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

/// Checks that each operation of the [`LOADER`] since the last call is answered within `limit`.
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
            "an operation ends as {outcome:?} after {took:?}, but may take {limit:?}"
        );
    }
}

/// Checks that the first leader is in office, and that the load is answered within `limit`.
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

/// Returns a rule that counts the replies to operations, without those to admin requests.
pub(super) fn watch_replies(s: &mut Scenario) -> Rule {
    s.watch("response").which(|flight| {
        let header =
            Packet::new_checked(&flight.packet[..]).and_then(|packet| Header::parse(&packet));
        header.is_ok_and(|header| !header.extensions.admin)
    })
}

/// Returns the status of a node, if it runs.
pub(super) fn status(world: &World, id: u16) -> Option<StatusReport> {
    world
        .node(id)
        .map(|node| node.status(world.local_now(Party::Node(id))))
}
