//! A restore or recovery advances log time by the time of day that has passed.
//!
//! See docs/internals/protocol/clusters.md#the-step-in-log-time.

use std::time::Duration;

use hovercraft_core::service::encode;
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotStore as _};
use r2p2::Instant;
use r2p2::client::Outcome;
use simulator::swarm::terminal::{Purpose, Terminal, UNLIMITED};
use simulator::world::Restoration;

use super::service::{DeskReply, Office, Request, call, desk, office, submit};
use crate::common::{MS, SECOND, US};

const HOUR: Duration = Duration::from_secs(3600);
const LEASE: Duration = Duration::from_secs(60);
/// More than any scenario takes to run.
const SLACK: Duration = Duration::from_secs(10);

/// A cluster with a session, and timers in 1 and 30 hours.
fn with_reminders(seed: u64) -> Office {
    let mut world = office(seed, |config| {
        config.node.durable = true;
        config.may_halt = true;
        config.client.direct_reads = true;
        config.clients = 2;
        config.operators = 1;
    });
    call(&mut world, 0, &Request::Remind(HOUR));
    call(&mut world, 0, &Request::Remind(30 * HOUR));
    world.run_for(100 * MS);
    world
}

/// Kills all nodes, and sets each clock this many hours ahead of the simulated time.
fn stop_until(world: &mut Office, hours: [i64; 3]) {
    for (id, hours) in (1..=3).zip(hours) {
        world.node_mut(id).kill();
        world.host_mut(id).settings_mut().time_of_day_error = hours * HOUR.as_nanos() as i64;
    }
    world.run_for(10 * MS);
}

fn start_all(world: &mut Office) {
    for id in 1..=3 {
        world.node_mut(id).start();
    }
}

/// Takes a backup, and restores it when the clocks show `hours`. The nodes aren't started.
fn restore_at(world: &mut Office, hours: [i64; 3]) {
    let mut terminal = Terminal::new(Purpose::Members);
    terminal.start(world, "backup", None, async |operator| {
        let mut store = MemorySnapshotStore::default();
        let copied = operator
            .backup(None, &mut store, UNLIMITED, &mut |_, _| {})
            .await;
        copied.map(|copied| (store, copied.info))
    });
    let (mut store, info) = loop {
        if let Some(result) = terminal.poll(world) {
            break result.unwrap();
        }
        world.run_for(MS);
    };

    let lost = world.node(1).unwrap().cluster();
    stop_until(world, hours);
    world.cluster_mut().begin_restore(lost, info.index);
    for id in 1..=3 {
        let backup = store.open(info.id).unwrap().unwrap();
        world.disk_mut(id).discard_data();
        let restoration = world.disk_mut(id).restore(&[1, 2, 3], backup, false);
        assert!(
            matches!(restoration, Restoration::Complete(..)),
            "{restoration:?}"
        );
    }
}

/// Asserts that the timeline started at `log_time`, and that the agreed time is `ahead` of the
/// simulated time.
#[track_caller]
fn assert_times(world: &mut Office, log_time: Duration, ahead: Duration) {
    let DeskReply::Time(agreed) = call(world, 1, &Request::Time) else {
        panic!("the reply is not a time")
    };
    let expected = world.true_time_of_day() + ahead;
    assert!(
        agreed.since(expected).max(expected.since(agreed)) < SECOND,
        "the agreed time is {agreed} instead of {expected}"
    );

    let DeskReply::Token(_, wait) = call(world, 1, &Request::Token(LEASE)) else {
        panic!("the reply is not a token")
    };
    assert!(wait > LEASE - SLACK, "earlier leases end in {wait:?}");

    world.run_for(500 * MS);
    let desk = desk(world);
    let &(ended_at, has_expired) = desk
        .ended
        .values()
        .next()
        .expect("the old session has ended");
    assert!(!has_expired, "the old session must be evicted");
    assert!(
        ended_at.since(Instant::ZERO).abs_diff(log_time) < SLACK,
        "the timeline started at {ended_at:?} instead of {log_time:?}"
    );
    assert_eq!(desk.fired.len(), usize::from(log_time > HOUR), "{desk:?}");
}

#[test]
fn a_restore_advances_log_time_and_a_later_restart_does_not() {
    let mut world = with_reminders(1);
    restore_at(&mut world, [24; 3]);
    start_all(&mut world);
    assert_times(&mut world, 24 * HOUR, 24 * HOUR);

    stop_until(&mut world, [48; 3]);
    start_all(&mut world);
    assert_times(&mut world, 24 * HOUR, 48 * HOUR);
}

#[test]
fn one_wrong_clock_does_not_decide_the_step() {
    for position in 0..3 {
        for wrong in [-1000, 2, 1000] {
            let mut hours = [24; 3];
            hours[position] = wrong;

            let mut world = with_reminders(2);
            restore_at(&mut world, hours);
            start_all(&mut world);
            assert_times(&mut world, 24 * HOUR, 24 * HOUR);
        }
    }
}

#[test]
fn clocks_from_before_the_backup_make_no_step() {
    let mut world = with_reminders(3);
    restore_at(&mut world, [-24; 3]);
    start_all(&mut world);
    assert_times(&mut world, Duration::ZERO, Duration::ZERO);
}

/// The first leader dies at various points after it has proposed the timeline's first entry.
#[test]
fn a_change_of_leader_neither_repeats_nor_loses_the_step() {
    for delay in [0, 20, 200, 5000] {
        let mut world = with_reminders(4);
        restore_at(&mut world, [24; 3]);
        start_all(&mut world);
        assert!(world.run_until(SLACK, |world| {
            let leader = world.leader().and_then(|id| world.node(id));
            leader.is_some_and(|node| node.consensus().log().settings().is_complete())
        }));

        let leader = world.leader().unwrap();
        world.run_for(delay * US);
        world.node_mut(leader).kill();
        assert_times(&mut world, 24 * HOUR, 24 * HOUR);
    }
}

/// The survivor's log ends with the correction for an outage, which log time didn't count. The node
/// leads before it has replayed that entry.
#[test]
fn a_recovery_steps_from_the_clock_at_the_end_of_the_log() {
    let mut world = with_reminders(5);
    stop_until(&mut world, [100; 3]);
    start_all(&mut world);
    call(&mut world, 0, &Request::Time);
    let survivor = world.elect();

    stop_until(&mut world, [124; 3]);
    world.host_mut(survivor).settings_mut().service_delay = 20 * MS;
    world.node_mut(survivor).start();
    world.node_mut(survivor).recover().unwrap();
    world.run_for(SECOND);
    assert_times(&mut world, 24 * HOUR, 124 * HOUR);
}

/// Two clocks disagree, so the leader delays the step while it waits for the third. Until then, the
/// backup's sessions are still open.
#[test]
fn a_direct_read_waits_for_the_step() {
    let read = Request::HasPassed(Instant::ZERO + HOUR);
    let mut early_reads = 0;
    for nodes in [[1, 2], [2, 3]] {
        let mut world = with_reminders(6);
        assert_eq!(call(&mut world, 0, &read), DeskReply::HasPassed(false));
        restore_at(&mut world, [24, 1000, 24]);
        for id in nodes {
            world.node_mut(id).start();
        }
        assert!(world.run_until(SLACK, |world| world.leader().is_some()));
        world.run_for(100 * MS);

        submit(&mut world, 0, &read);
        world.run_for(500 * MS);
        for id in nodes {
            let node = world.node(id).unwrap();
            let has_stepped = node.consensus().log().settings().is_complete();
            assert!(!has_stepped, "n{id} hasn't waited for the third clock");
            early_reads += node.counters().direct_reads_received;
        }

        world.run_for(SLACK);
        let done = world.client_mut(0).take_completions();
        let revived = encode(&DeskReply::HasPassed(false));
        assert!(
            !matches!(&done[0].1.outcome, Outcome::Ok(reply) if reply[..] == revived[..]),
            "{nodes:?} answered with the time of the backup"
        );
    }
    assert!(early_reads > 0, "no direct read arrived before the step");
}

/// The survivor can't execute its log without a verdict, which it can make only in the new
/// timeline.
#[test]
fn a_halted_survivor_recovers_without_a_step() {
    let mut world = with_reminders(7);
    let survivor = world.elect();
    world
        .network_mut()
        .lose_when(|flight| flight.what == "execution_report");
    submit(&mut world, 0, &Request::Panic);
    world.run_for(100 * MS);
    assert!(world.applier(survivor).unwrap().halted().is_some());

    stop_until(&mut world, [24; 3]);
    world.node_mut(survivor).start();
    world.node_mut(survivor).recover().unwrap();
    world.run_for(SECOND);
    assert_times(&mut world, Duration::ZERO, 24 * HOUR);
}
