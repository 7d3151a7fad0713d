//! Guarantees about time and tokens when an idle cluster restarts, all clocks jump, or the end of
//! the log is lost.
//!
//! See docs/internals/protocol/clusters.md#time-of-day and
//! docs/internals/protocol/clusters.md#timelines.

use std::time::Duration;

use hovercraft_core::UnixTime;
use hovercraft_core::service::encode;
use r2p2::client::Class;
use simulator::Party;

use super::service::{DeskReply, Office, Request, call, desk, last_index, office, submit};
use crate::common::{MS, SECOND};

const YEAR_S: i64 = 365 * 24 * 3600;

fn durable(seed: u64) -> Office {
    office(seed, |config| {
        config.node.durable = true;
        config.clients = 2;
    })
}

/// Returns a running cluster that has agreed on a time, with clocks `error_s` seconds ahead.
fn started(seed: u64, error_s: i64) -> Office {
    let mut world = durable(seed);
    set_clocks(&mut world, error_s);
    // The first processes have already read their clocks, and would see this as a jump.
    restart_all(&mut world, Duration::ZERO);
    assert_agreed(&mut world, error_s);
    world
}

fn set_clocks(world: &mut Office, error_s: i64) {
    for id in 1..=3 {
        world.host_mut(id).settings_mut().time_of_day_error = error_s * 1_000_000_000;
    }
}

fn restart_all(world: &mut Office, down: Duration) {
    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    world.run_for(down);
    for id in 1..=3 {
        world.node_mut(id).start();
    }

    // `elect` waits until all nodes have applied the latest commit at the same moment. That never
    // happens if keep-alives commit faster than slow services report, so take the first commit.
    let mut first_commit = None;
    assert!(world.run_until(10 * SECOND, |world| {
        let leader = world.leader().and_then(|id| world.node(id));
        if let Some(leader) = leader.filter(|node| node.consensus().has_committed_in_term()) {
            first_commit.get_or_insert(leader.consensus().commit());
        }
        let has_applied = |id| Some(world.node(id).unwrap().applied()) >= first_commit;
        first_commit.is_some() && (1..=3).all(has_applied)
    }));
}

fn restart(world: &mut Office, id: u16) {
    world.node_mut(id).kill();
    world.node_mut(id).start();
    world.elect();
    world.run_for(200 * MS);
}

fn accept(world: &mut Office) {
    for id in world.running() {
        world.node_mut(id).accept_time();
    }
    world.run_for(200 * MS);
}

/// Asserts that the agreed time is `error_s` seconds ahead of the true time.
#[track_caller]
fn assert_agreed(world: &mut Office, error_s: i64) {
    let DeskReply::Time(agreed) = call(world, 0, &Request::Time) else {
        panic!("the reply is not a time")
    };
    let nanos = world
        .true_time_of_day()
        .as_nanos()
        .saturating_add_signed(error_s * 1_000_000_000);
    let expected = UnixTime::from_nanos(nanos);
    assert!(
        agreed.since(expected).max(expected.since(agreed)) < SECOND,
        "{agreed:?} instead of {expected:?}"
    );
}

/// Returns how many nodes report that they refuse their clock.
fn refusing(world: &Office) -> usize {
    let refuses = |id: &u16| {
        world
            .node(*id)
            .unwrap()
            .status(world.local_now(Party::Node(*id)))
            .refuses_clock()
    };
    world.running().iter().copied().filter(refuses).count()
}

/// Returns a token, and how long until earlier 5 s leases have expired.
fn token(world: &mut Office, client: usize) -> (u64, Duration) {
    let DeskReply::Token(token, wait) = call(world, client, &Request::Token(5 * SECOND)) else {
        panic!("no token")
    };
    (token, wait)
}

/// Kills all nodes, and recovers the cluster from the leader alone.
fn recover(world: &mut Office) {
    let survivor = world.elect();
    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    world.node_mut(survivor).start();
    world.node_mut(survivor).recover().unwrap();
    world.run_for(100 * MS);
}

/// When an idle cluster restarts, a timer must not lose all the time since the last entry. See
/// docs/internals/protocol/sessions.md.
#[test]
fn idle_time_before_a_restart_counts_for_timers() {
    let mut world = started(1, 0);
    call(&mut world, 0, &Request::Remind(6 * SECOND));
    world.run_for(4900 * MS);

    restart_all(&mut world, 60 * SECOND);
    world.run_for(900 * MS);
    assert_eq!(
        desk(&world).fired,
        [],
        "the time during which the cluster was down does not count"
    );

    world.run_for(1300 * MS);
    assert_eq!(desk(&world).fired.len(), 1, "at most one second is lost");
}

#[test]
fn idle_time_before_a_restart_counts_for_sessions_and_then_the_writes_end() {
    let mut world = office(2, |config| {
        config.node.durable = true;
        config.client.session_expiry = Some(14 * SECOND);
    });
    call(&mut world, 0, &Request::Time);

    for id in 1..=3 {
        world.network_mut().block(Party::Client(0), Party::Node(id));
    }
    world.run_for(11 * SECOND);
    restart_all(&mut world, SECOND);
    world.run_for(5 * SECOND);
    assert_eq!(desk(&world).ended.len(), 1);

    let last = last_index(&world);
    world.run_for(11 * SECOND);
    assert_eq!(
        last_index(&world),
        last,
        "without timers and sessions an idle cluster writes nothing"
    );
}

#[test]
fn a_long_jump_of_all_clocks_is_refused_also_by_the_next_leader() {
    for error_s in [YEAR_S, -YEAR_S] {
        let mut world = started(3, 0);
        set_clocks(&mut world, error_s);
        world.run_for(100 * MS);
        assert_agreed(&mut world, 0);
        assert_eq!(refusing(&world), 3);

        let leader = world.elect();
        restart(&mut world, leader);
        assert_agreed(&mut world, 0);

        set_clocks(&mut world, 0);
        world.run_for(100 * MS);
        assert_agreed(&mut world, 0);
    }
}

/// Two of three nodes restart in turn while the clocks are wrong. They must not outvote the node
/// that saw the jump.
#[test]
fn one_node_that_has_seen_a_jump_outweighs_restarted_ones() {
    for witness in 1..=3 {
        let mut world = started(4, 0);
        set_clocks(&mut world, YEAR_S);
        world.run_for(100 * MS);

        for id in (1..=3).filter(|id| *id != witness) {
            restart(&mut world, id);
            assert_agreed(&mut world, 0);
        }

        accept(&mut world);
        assert_agreed(&mut world, YEAR_S);
    }
}

/// A node that starts with a wrong clock must not stick to that time forever.
#[test]
fn a_node_that_has_started_with_a_wrong_clock_accepts_its_repair() {
    let mut world = started(5, 0);
    world.host_mut(2).settings_mut().time_of_day_error = YEAR_S * 1_000_000_000;
    restart(&mut world, 2);

    set_clocks(&mut world, 0);
    world.run_for(100 * MS);
    assert_eq!(refusing(&world), 0);
}

#[test]
fn a_confirmed_jump_is_followed_in_both_directions_and_fires_no_timer() {
    let mut world = started(6, 0);
    call(&mut world, 0, &Request::Remind(60 * SECOND));
    let mut last = token(&mut world, 0).0;

    for error_s in [YEAR_S, 0] {
        set_clocks(&mut world, error_s);
        world.run_for(100 * MS);
        accept(&mut world);
        assert_agreed(&mut world, error_s);
        let next = token(&mut world, 0).0;
        assert_eq!(
            (refusing(&world), desk(&world).fired.len(), next > last),
            (0, 0, true)
        );
        last = next;
    }
}

#[test]
fn time_during_which_the_cluster_was_down_needs_no_confirmation() {
    let mut world = started(7, 0);
    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    set_clocks(&mut world, YEAR_S);
    for id in 1..=3 {
        world.node_mut(id).start();
    }
    assert_agreed(&mut world, YEAR_S);
    assert_eq!(refusing(&world), 0);
}

/// Log time stands still during an outage, and no write follows that would correct the time of day.
#[test]
fn a_direct_read_sees_the_right_time_of_day_after_an_outage() {
    let mut world = office(7, |config| {
        config.node.durable = true;
        config.client.direct_reads = true;
    });
    assert_agreed(&mut world, 0);
    restart_all(&mut world, 12 * SECOND);
    world.run_for(100 * MS);

    let asked_at = world.true_time_of_day();
    let DeskReply::Time(seen) = call(&mut world, 0, &Request::ReadTime) else {
        panic!("the reply is not a time")
    };
    assert!(asked_at.since(seen) < 200 * MS, "{seen} at {asked_at}");
    let leader = world.elect();
    let counters = world.node(leader).unwrap().counters();
    assert_eq!(counters.entries_proposed_for_reads, 1);
    assert_eq!(counters.requests_ordered, 0);
}

/// The timer is due right after the election, or later. With a slow service, the leader has to
/// order keep-alives before it has replayed its log and knows the agreed time.
#[test]
fn a_timer_sees_the_right_time_of_day_after_an_outage() {
    for (delay, service_delay) in [(2, 0), (500, 0), (2, 400), (500, 400)] {
        let mut world = office(7, |config| {
            config.node.durable = true;
            config.client.session_expiry = Some(SECOND);
        });
        call(&mut world, 0, &Request::Remind(delay * MS));
        for id in 1..=3 {
            world.host_mut(id).settings_mut().service_delay = service_delay * MS;
        }
        let restarted_at = world.true_time_of_day() + 12 * SECOND;
        restart_all(&mut world, 12 * SECOND);

        assert!(world.run_until(20 * SECOND, |world| !desk(world).fired.is_empty()));
        let seen = desk(&world).fired_on;
        assert!(
            restarted_at.since(seen) < 200 * MS,
            "{seen} after {restarted_at}"
        );
        assert!(desk(&world).ended.is_empty(), "the session has expired");
    }
}

/// All nodes once started with clocks a year ahead. After the clocks are corrected, the agreed time
/// must not stand still.
#[test]
fn a_wrong_time_that_got_in_runs_on_until_an_operator_takes_it_back() {
    let mut world = started(8, YEAR_S);
    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    set_clocks(&mut world, 0);

    // Make the next leader learn the clocks before it learns the agreed time.
    for id in 1..=3 {
        world.host_mut(id).settings_mut().service_delay = 20 * MS;
    }
    for id in 1..=3 {
        world.node_mut(id).start();
    }

    call(&mut world, 0, &Request::Time);
    world.run_for(3 * SECOND);
    assert_agreed(&mut world, YEAR_S);
    assert_eq!(refusing(&world), 1, "the leader reports it");

    accept(&mut world);
    assert_agreed(&mut world, 0);
    assert_eq!(refusing(&world), 0);
}

#[test]
fn a_new_timeline_has_greater_tokens_than_a_lost_end_can_have() {
    let mut world = started(9, 0);
    let before = token(&mut world, 0).0;
    world.run_for(2 * SECOND);

    recover(&mut world);
    let recovered = token(&mut world, 1).0;
    assert!(recovered > before + 1_000_000, "{recovered} after {before}");

    let empty = token(&mut started(10, 3), 0).0;
    assert!(
        empty > recovered && empty < 1 << 53,
        "{empty} after {recovered}"
    );
}

/// After the time is set back, the next recovery must not reissue lost tokens.
#[test]
fn tokens_of_a_wrong_time_still_rise_after_it_was_taken_back() {
    let mut world = started(11, YEAR_S);
    set_clocks(&mut world, 0);
    world.run_for(100 * MS);
    accept(&mut world);
    assert_agreed(&mut world, 0);

    let before = token(&mut world, 0).0;
    world.run_for(2 * SECOND);

    recover(&mut world);
    let after = token(&mut world, 1).0;
    assert!(after > before + 1_000_000, "{after} after {before}");
}

#[test]
fn tokens_rise_behind_bundles_although_the_clocks_of_a_new_timeline_are_behind() {
    let mut world = office(13, |config| {
        config.node.durable = true;
        config.clients = 2;
        config.client.bundle_max = 32;
    });
    token(&mut world, 0);

    world
        .client_mut(0)
        .submit_together(vec![(Class::Write, encode(&Request::Time)); 60]);
    world.run_for(100 * MS);
    world.client_mut(0).take_completions();
    let before = token(&mut world, 0).0;

    set_clocks(&mut world, -10);
    recover(&mut world);
    let after = token(&mut world, 1).0;
    assert!(
        (before + 1..before + 1_000).contains(&after),
        "{after} after {before}"
    );
}

#[test]
fn one_wrong_clock_does_not_decide_the_first_token() {
    let right = token(&mut started(12, 0), 0).0;
    for (id, error_s) in (1..=3).flat_map(|id| [(id, YEAR_S), (id, -YEAR_S)]) {
        let mut world = durable(12);
        world.host_mut(id).settings_mut().time_of_day_error = error_s * 1_000_000_000;
        restart_all(&mut world, Duration::ZERO);
        assert!(
            token(&mut world, 0).0.abs_diff(right) < 1_000_000,
            "n{id} is {error_s} s ahead"
        );
    }
}

#[test]
fn a_new_timeline_waits_for_earlier_leases_and_a_restart_does_not() {
    let mut world = started(13, 0);
    assert!(token(&mut world, 0).1 > 4 * SECOND);

    world.run_for(5 * SECOND);
    assert_eq!(token(&mut world, 0).1, Duration::ZERO);

    restart_all(&mut world, SECOND);
    assert_eq!(token(&mut world, 0).1, Duration::ZERO);

    recover(&mut world);
    assert!((4 * SECOND..5 * SECOND).contains(&token(&mut world, 1).1));

    world
        .cluster_mut()
        .command(|node, now| node.change_setting(now, "timing.lease_wait_s", 60))
        .unwrap();
    assert!((59 * SECOND..60 * SECOND).contains(&token(&mut world, 1).1));
}

#[test]
fn a_new_timeline_ends_all_sessions() {
    let mut world = started(14, 0);
    submit(&mut world, 1, &Request::Time);
    world.run_for(100 * MS);
    recover(&mut world);
    assert_eq!(desk(&world).ended.len(), 2);
}
