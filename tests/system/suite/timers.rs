//! A backlog of timers. See docs/guide/services.md#late-timers.

#[path = "../src/bin/jobs/alarms.rs"]
mod alarms;

use std::collections::BTreeSet;
use std::process::Command;

use hovercraft::Client;
use system_tests::{HANG, Up, until};

use self::alarms::Alarms;

#[test]
fn writes_run_during_a_backlog_and_each_timer_fires_once_although_the_leader_dies() {
    const TIMERS: u64 = 4000;
    let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
    command.env("JOBS_PROGRAM", "alarms");
    let up = Up::start_program(command, &[]);
    let mut config = up.config();
    config.client.operation_timeout_ms = HANG.as_millis() as u64;
    let mut client = Client::<Alarms>::connect(&config.client_options()).unwrap();
    let leader = up.leader();

    client.call(&TIMERS).unwrap();
    let mut counts_seen = BTreeSet::new();
    let mut write = || {
        let alarms = client.call(&0).unwrap();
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
