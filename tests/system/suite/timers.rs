//! A backlog of timers. See docs/guide/timers.md#late-timers.

#[path = "../src/bin/jobs/alarms.rs"]
mod alarms;

use std::collections::BTreeSet;
use std::process::Command;

use hovercraft::Client;
use hovercraft_config::Threads;
use system_tests::nodes::Nodes;
use system_tests::{HANG, Up, local_config, until};

use self::alarms::Alarms;

fn command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
    command.env("JOBS_PROGRAM", "alarms");
    command
}

#[test]
fn writes_run_during_a_backlog_and_each_timer_fires_once_although_the_leader_dies() {
    const TIMERS: u64 = 4000;
    let up = Up::start_program(command(), &[]);
    let mut config = up.config();
    config.client.operation_timeout_ms = HANG.as_millis() as u64;
    let mut client = Client::<Alarms>::connect(&config.client_options()).unwrap();
    let leader = up.leader();

    client.call(&(TIMERS, 1)).unwrap();
    let mut counts_seen = BTreeSet::new();
    let mut write = || {
        let alarms = client.call(&(0, 1)).unwrap();
        assert_eq!(alarms.out_of_order, 0, "{alarms:?}");
        counts_seen.insert(alarms.fired);
        alarms.fired
    };
    until("a quarter of the timers have fired", || {
        write() >= TIMERS / 4
    });
    up.kill(leader);
    until("all timers have fired", || write() >= TIMERS);

    assert_eq!(write(), TIMERS);
    assert!(
        counts_seen.range(1..TIMERS).count() >= 5,
        "writes ran only after these numbers of timers: {counts_seen:?}"
    );
}

/// The first 16 timers of each term outlast the election timeout.
#[test]
fn a_spare_thread_takes_over_the_network_from_slow_timers() {
    let mut config = local_config(3);
    config.threads = Threads::One;
    config.client.operation_timeout_ms = HANG.as_millis() as u64;
    let mut nodes = Nodes::new(config);
    for id in 1..=3 {
        nodes.start_program(id, command(), &[]);
    }

    let mut client = Client::<Alarms>::connect(&nodes.config.client_options()).unwrap();
    client.call(&(40, 30)).unwrap();
    until("all timers have fired", || {
        client.call(&(0, 30)).unwrap().fired == 40
    });
    until("each node has had a takeover", || {
        (1..=3).all(|id| nodes.counter(id, "runtime.takeovers") > 0)
    });
}
