//! Calls that hang or kill their process. See docs/internals/protocol/hangs.md.

#[path = "../src/bin/jobs/hangs.rs"]
mod service;

use std::process::Command;
use std::time::Duration;

use hovercraft::{CallError, Client, ClusterConfig};
use hovercraft_config::Threads;
use system_tests::nodes::Nodes;
use system_tests::{HANG, Scratch, Up, cheapest_disk_durability, local_config, until};

use self::service::{Hangs, Request};

const LIMIT: Duration = Duration::from_secs(3);
const BRIEFLY: Duration = Duration::from_millis(300);
const IDS: [u16; 3] = [1, 2, 3];

#[test]
fn an_endless_write_is_dropped_with_one_thread() {
    check_endless_write("hangs", Threads::One);
}

#[test]
fn an_endless_write_is_dropped_with_two_threads() {
    check_endless_write("hangs", Threads::Two);
}

#[test]
fn an_endless_write_is_dropped_on_a_worker() {
    check_endless_write("hangs-parallel", Threads::One);
}

#[test]
fn embedded_nodes_restart_without_their_hung_threads() {
    for threads in [Threads::One, Threads::Two] {
        check_endless_write("hangs-embedded", threads);
    }
}

fn check_endless_write(program: &str, threads: Threads) {
    let mut nodes = start(program, threads, true);
    // This puts the table into files, which the hung thread keeps open.
    for id in IDS {
        nodes.cluster(&["snapshot", &id.to_string()]).good();
    }

    let error = call(&nodes.config, HANG, &Request::Spin).unwrap_err();
    assert_eq!(error.executed(), hovercraft::Executed::No, "{error}");
    assert_eq!(call(&nodes.config, HANG, &Request::Add).unwrap(), 2);
    for id in IDS {
        assert!(nodes.is_running(id) && is_logged(&nodes, id, "in this call for", "Spin"));
    }
}

#[test]
fn an_embedded_node_stops_with_an_error_once_three_threads_hang() {
    let mut config = local_config(1);
    config.durability = Some(cheapest_disk_durability());
    let mut nodes = Nodes::new(config);
    nodes.start_program(1, command("hangs-embedded"), &[]);

    for count in 1..=3 {
        assert_eq!(call(&nodes.config, HANG, &Request::Add).unwrap(), count);
        call(&nodes.config, BRIEFLY, &Request::Report(u64::MAX)).unwrap_err();
    }
    assert_eq!(nodes.wait_for_exit(1), Some(1));
    assert!(is_logged(&nodes, 1, "has not returned", "Report"));
}

#[test]
fn an_endless_timer_is_given_up() {
    let nodes = start("hangs", Threads::One, true);
    call(&nodes.config, HANG, &Request::SpinLater).unwrap();
    until("the nodes have given up", || {
        IDS.iter().all(|id| nodes.log(*id).contains("has given up"))
    });
    assert_eq!(call(&nodes.config, HANG, &Request::Add).unwrap(), 2);
}

#[test]
fn up_survives_calls_that_end_the_process() {
    let data = Scratch::new();
    let up = Up::start_program(command("hangs"), &["--data", &data.path("data")]);
    let config = up.config();

    for (count, request) in (1..).zip([Request::Recurse, Request::Exit, Request::RecurseInRead]) {
        call(&config, LIMIT, &request).unwrap_err();
        assert_eq!(call(&config, HANG, &Request::Add).unwrap(), count);
    }
    let log = std::fs::read_to_string(up.config_path().with_file_name("node-1.log")).unwrap();
    let is_named = |line: &str| line.contains("died") && line.contains("Recurse");
    assert!(log.lines().any(is_named), "{log}");
}

#[test]
#[ignore = "second tier"]
fn up_survives_the_attempts_of_a_timer_that_ends_the_process() {
    let data = Scratch::new();
    let up = Up::start_program(command("hangs"), &["--data", &data.path("data")]);
    let config = up.config();
    _ = call(&config, LIMIT, &Request::RecurseLater);

    let log = up.config_path().with_file_name("node-1.log");
    for deaths in 1..=12 {
        until("the node has been started again", || {
            let log = std::fs::read_to_string(&log).unwrap();
            log.matches("previous process died").count() >= deaths
        });
    }
    assert_eq!(call(&config, HANG, &Request::Add).unwrap(), 1);
}

#[test]
fn a_read_is_given_up_only_when_its_client_has_stopped_waiting() {
    let nodes = start("hangs", Threads::One, true);
    let report = Request::Report(2 * LIMIT.as_millis() as u64);
    assert_eq!(call(&nodes.config, HANG, &report).unwrap(), 1);
    let restarts = || IDS.map(|id| nodes.log(id).matches("restarting the program,").count());
    assert_eq!(restarts(), [0; 3]);

    call(&nodes.config, LIMIT, &Request::Report(u64::MAX)).unwrap_err();
    assert_eq!(call(&nodes.config, HANG, &Request::Add).unwrap(), 2);
    until("a node has given up", || restarts() != [0; 3]);
    nodes.cluster(&["wait"]).good();
}

#[test]
fn nodes_without_a_disk_log_the_method_and_wait_until_sigterm() {
    for threads in [Threads::One, Threads::Two] {
        let mut nodes = start("hangs", threads, false);
        call(&nodes.config, BRIEFLY, &Request::Spin).unwrap_err();
        until("the calls are overdue", || {
            let micros = IDS.map(|id| nodes.counter(id, "runtime.longest_call_us"));
            micros.iter().all(|it| u128::from(*it) > LIMIT.as_micros())
        });

        for id in IDS {
            assert!(is_logged(&nodes, id, "in this call for", "Spin"));
            nodes.signal(id, libc::SIGTERM);
        }
        assert_eq!(IDS.map(|id| nodes.wait_for_exit(id)), [Some(0); 3]);
    }
}

fn command(program: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
    command.env("JOBS_PROGRAM", program).env(
        "HOVERCRAFT_TEST_CALL_LIMIT_MS",
        LIMIT.as_millis().to_string(),
    );
    command
}

/// Starts three nodes, and counts to 1.
fn start(program: &str, threads: Threads, is_durable: bool) -> Nodes {
    let mut config = local_config(3);
    config.threads = threads;
    config.durability = is_durable.then(cheapest_disk_durability);
    let mut nodes = Nodes::new(config);
    for id in IDS {
        nodes.start_program(id, command(program), &[]);
    }
    assert_eq!(call(&nodes.config, HANG, &Request::Add).unwrap(), 1);
    nodes.cluster(&["wait"]).good();
    nodes
}

fn call(config: &ClusterConfig, timeout: Duration, request: &Request) -> Result<u64, CallError> {
    let mut options = config.client_options();
    options.timeout = timeout;
    Client::<Hangs>::connect(&options).unwrap().call(request)
}

fn is_logged(nodes: &Nodes, id: u16, text: &str, method: &str) -> bool {
    let log = nodes.log(id);
    log.lines()
        .any(|line| line.contains(text) && line.contains(method))
}
