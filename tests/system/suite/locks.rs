//! `hovercraft lock` provides mutual exclusion between commands, even while nodes die.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use hovercraft_config::Durability;
use rand::RngExt;
use simulator::streams::stream;
use system_tests::nodes::Nodes;
use system_tests::{Finished, Scratch, Up, alive, local_config, program, run, signal, until};

/// Ten shell loops increment a number in a file under the lock. Each spawns a process between
/// reading and writing, so overlapping increments would lose one.
#[test]
fn no_increment_under_the_lock_is_lost_when_the_leader_dies() {
    const LOOPS: usize = 10;
    const INCREMENTS: usize = 15;
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    let file = scratch.path("count");
    fs::write(&file, "0\n").expect("the file can be written");
    let script = format!(
        "i=0; while [ $i -lt {INCREMENTS} ]; do \"$1\" lock --config \"$2\" --lease 4 count -- sh \
         -c 'read n < \"$0\"; sleep 0.002; echo $((n + 1)) > \"$0\"' \"$3\" || exit 1; i=$((i + \
         1)); done"
    );
    let mut loops: Vec<Child> = (0..LOOPS)
        .map(|_| {
            let mut shell = Command::new("sh");
            shell
                .args(["-c", &script, "sh"])
                .arg(program())
                .arg(up.config_path())
                .arg(&file);
            shell
                .stdin(Stdio::null())
                .spawn()
                .expect("a shell can be started")
        })
        .collect();

    let count = || {
        fs::read_to_string(&file)
            .ok()
            .and_then(|text| text.trim().parse::<usize>().ok())
            .unwrap_or(0)
    };
    until("a third of the increments is done", || {
        count() >= LOOPS * INCREMENTS / 3
    });
    up.kill(up.leader());

    for shell in &mut loops {
        assert!(wait(shell).success());
    }
    assert_eq!(count(), LOOPS * INCREMENTS);
}

/// Nodes drop and duplicate datagrams, and are paused, killed and restarted, sometimes all at once.
/// Each command writes its token twice, so overlapping holders would put the tokens out of order. A
/// forgotten waiter would hang.
#[test]
#[ignore = "second tier"]
fn the_lock_has_one_holder_and_forgets_no_client_under_chaos() {
    let mut config = local_config(3);
    config.durability = Some(Durability::Os);
    config.faults.loss = 0.05;
    config.faults.duplicate = 0.05;
    let mut nodes = Nodes::new(config);
    let start = |nodes: &mut Nodes, id| nodes.start_with_options(id, "--app locks");
    for id in 1..=3 {
        start(&mut nodes, id);
    }

    let file = nodes.directory().join("tokens");
    let stop = nodes.directory().join("stop");
    let command =
        "echo $HOVERCRAFT_LOCK_TOKEN >> \"$0\"; sleep 0.02; echo $HOVERCRAFT_LOCK_TOKEN >> \"$0\"";
    let lock = format!("\"$1\" lock --config \"$2\" --lease 2 a -- sh -c '{command}' \"$3\"");
    let script = format!("until {lock} && [ -e \"$4\" ]; do [ -e \"$2\" ] || exit 1; done");
    let mut loops = [(); 5].map(|()| {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &script, "sh"])
            .arg(program())
            .arg(nodes.path())
            .arg(&file)
            .arg(&stop);
        shell
            .stdin(Stdio::null())
            .spawn()
            .expect("a shell can be started")
    });

    let tokens = || -> Vec<u64> {
        fs::read_to_string(&file)
            .unwrap_or_default()
            .lines()
            .flat_map(str::parse)
            .collect()
    };
    let progress = || {
        let before = tokens().len();
        until("the lock has passed on", || tokens().len() >= before + 4);
    };

    let mut rng = stream(1, "faults", 0);
    for round in 0..9 {
        progress();
        let id = rng.random_range(1..=3);
        match round % 3 {
            0 => {
                nodes.signal(id, libc::SIGSTOP);
                progress();
                nodes.signal(id, libc::SIGCONT);
            }
            1 => {
                nodes.signal(id, libc::SIGKILL);
                nodes.wait_for_exit(id);
                progress();
                start(&mut nodes, id);
            }
            _ => {
                nodes.kill_all();
                for id in 1..=3 {
                    start(&mut nodes, id);
                }
            }
        }
    }

    fs::write(&stop, "").expect("the file can be written");
    assert!(loops.iter_mut().all(|shell| wait(shell).success()));
    assert!(tokens().is_sorted(), "{:?}", tokens());
}

#[test]
fn a_command_that_gives_up_with_its_lease_is_no_success() {
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    let pid = scratch.path("pid");
    let script = "trap 'exit 0' TERM; echo $$ > \"$0\"; while :; do sleep 0.01; done";
    let mut holder = start(&up, &["--lease", "4", "a", "--", "sh", "-c", script, &pid]);
    read_pid(&pid);

    for id in &up.ids()[1..] {
        up.kill(*id);
    }
    assert_eq!(wait(&mut holder).code(), Some(125));
}

/// Without a majority, the lease can't be renewed. The command ignores SIGTERM and has a child, and
/// both must be killed. The tests of `Claim` check the exact timing in virtual time.
#[test]
fn a_command_is_killed_when_its_lease_ends() {
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    let file = scratch.path("alive");
    let pid = scratch.path("pid");
    let child = "echo $$ > \"$1\"; while :; do echo > \"$0\"; sleep 0.01; done";
    let script = format!("trap '' TERM; sh -c '{child}' \"$0\" \"$1\" & wait");
    let mut holder = start(
        &up,
        &["--lease", "4", "a", "--", "sh", "-c", &script, &file, &pid],
    );
    until("the command runs", || {
        fs::exists(&file).expect("the path can be checked")
    });
    let pid = read_pid(&pid);

    for id in &up.ids()[1..] {
        up.kill(*id);
    }
    assert_eq!(wait(&mut holder).code(), Some(125));
    assert!(!alive(pid), "the child of the command is dead");
}

/// The command is a script that dies from the signal, but its child survives.
#[test]
fn no_signal_lets_a_process_of_the_command_outlive_the_lock() {
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    for number in [
        libc::SIGUSR1,
        libc::SIGUSR2,
        libc::SIGALRM,
        libc::SIGTERM,
        libc::SIGXCPU,
        libc::SIGPROF,
    ] {
        let [pid, got, end] =
            ["pid", "got", "end"].map(|name| scratch.path(&format!("{name}-{number}")));
        let program = format!(
            "trap \"echo > {got}\" {number}; echo $$ > {pid}; until [ -e {end} ]; do sleep 0.01; \
             done"
        );
        let script = format!("ulimit -c 0; sh -c '{program}'; true");
        let mut holder = start(&up, &["--lease", "4", "a", "--", "sh", "-c", &script]);
        read_pid(&pid);
        assert!(signal(holder.id(), number));
        until("the program gets the signal", || {
            fs::exists(&got).expect("the path can be checked")
        });
        assert!(
            lock(&up, &["--wait", "0", "a", "--", "true"])
                .bad(124)
                .contains("not free")
        );
        fs::write(&end, "").expect("the directory is writable");
        assert_eq!(wait(&mut holder).code(), Some(128 + number));
    }
}

#[test]
fn the_exit_code_is_that_of_the_command_and_tokens_grow() {
    let up = Up::start(&["--app", "locks"]);
    let under_lock =
        |command: &[&str]| lock(&up, &[&["--lease", "4", "a", "--"], command].concat());
    let token = || {
        under_lock(&["sh", "-c", "echo $HOVERCRAFT_LOCK_TOKEN"])
            .good()
            .parse::<u64>()
            .expect("a token")
    };
    let first = token();
    assert!(token() > first);
    assert_eq!(under_lock(&["sh", "-c", "exit 7"]).code, Some(7));
    assert_eq!(under_lock(&["sh", "-c", "kill -9 $$"]).code, Some(128 + 9));
    under_lock(&["/no/such/program"]).bad(127);
}

#[test]
fn a_taken_lock_is_listed_and_passes_on_when_its_holder_ends() {
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    let file = scratch.path("runs");
    let mut holder = start(
        &up,
        &[
            "--lease",
            "4",
            "a",
            "--",
            "sh",
            "-c",
            "echo > \"$0\"; exec sleep 1000",
            &file,
        ],
    );
    until("the command runs", || {
        fs::exists(&file).expect("the path can be checked")
    });

    assert!(
        lock(&up, &["--wait", "0", "a", "--", "true"])
            .bad(124)
            .contains("not free")
    );
    // `--wait` also bounds the cluster's reply, which can take longer on a busy machine.
    until("the cluster replies within the wait", || {
        let waited = lock(&up, &["--wait", "0.1", "a", "--", "true"]);
        if waited.code == Some(125) {
            assert!(waited.bad(125).contains("does not answer"), "{waited:?}");
            return false;
        }
        assert!(waited.bad(124).contains("not free"), "{waited:?}");
        true
    });

    lock(&up, &["--lease", "4", "--wait", "0", "b", "--", "true"]).good();
    let list = lock(&up, &["--list"]);
    let held: Vec<&str> = list.good().lines().skip(1).collect();
    assert!(
        matches!(held[..], [lock] if lock.contains(&format!("pid {}", holder.id()))),
        "{list:?}"
    );

    let mut next = start(&up, &["--lease", "4", "a", "--", "true"]);
    until("another process waits", || {
        lock(&up, &["--list"])
            .good()
            .lines()
            .any(|line| line.ends_with(" 1"))
    });
    assert!(signal(holder.id(), libc::SIGTERM));
    assert_eq!(wait(&mut holder).code(), Some(128 + libc::SIGTERM));
    assert!(wait(&mut next).success());
}

/// The command dies with the process that holds its lock.
#[test]
fn the_lock_of_a_killed_process_is_free_after_its_lease() {
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    let file = scratch.path("pid");
    let script = "echo $$ > \"$0\"; exec sleep 1000";
    let mut holder = start(&up, &["--lease", "4", "a", "--", "sh", "-c", script, &file]);
    let pid = read_pid(&file);
    holder.kill().expect("the process runs");
    holder.wait().expect("the process can be waited for");
    until("the command has exited", || !alive(pid));
    lock(&up, &["--lease", "4", "a", "--", "true"]).good();
}

/// The command has one process in the background, and an orphan in another session.
#[test]
fn no_process_of_the_command_outlives_a_killed_or_stopped_holder() {
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    lock(&up, &["--end-wait", "--all"]).good();
    for victim in ["holder", "group", "keeper", "stopped"] {
        let files = ["keeper", "child", "orphan"].map(|it| scratch.path(&format!("{victim}-{it}")));
        let script = "echo $PPID > \"$0\"; sleep 1000 & echo $! > \"$1\"; (setsid sh -c 'echo $$ > \
                      \"$0\"; exec sleep 1000' \"$2\" &); wait";
        // Only the stopped holder may have to wait for the end of its lease.
        let lease = if victim == "stopped" { "4" } else { "3600" };
        let mut holder = command(&up, &["--lease", lease, victim, "--", "sh", "-c", script])
            .args(&files)
            .process_group(0)
            .spawn()
            .expect("the process can be started");
        let pids = files.map(|file| read_pid(&file));

        assert!(match victim {
            "holder" => signal(holder.id(), libc::SIGKILL),
            "group" => signal(holder.id().wrapping_neg(), libc::SIGKILL),
            "keeper" => signal(pids[0], libc::SIGKILL),
            _ => signal(holder.id(), libc::SIGSTOP),
        });
        until("all processes have exited", || !pids.into_iter().any(alive));
        signal(holder.id(), libc::SIGCONT);
        let code = match victim {
            "keeper" => Some(128 + libc::SIGKILL),
            "stopped" => Some(125),
            _ => None,
        };
        assert_eq!(wait(&mut holder).code(), code, "{victim}");
    }
}

#[test]
fn a_command_that_succeeds_can_leave_a_process_in_the_background() {
    let up = Up::start(&["--app", "locks"]);
    let scratch = Scratch::new();
    let [go, done] = ["go", "done"].map(|name| scratch.path(name));
    let script = "(until [ -e \"$0\" ]; do sleep 0.01; done; echo $$ > \"$1\") > /dev/null 2>&1 &";
    lock(&up, &["--end-wait", "a"]).good();
    lock(&up, &["a", "--", "sh", "-c", script, &go, &done]).good();
    fs::write(&go, "").expect("the directory is writable");
    read_pid(&done);
}

#[test]
fn an_operator_ends_the_wait_of_one_lock() {
    let up = Up::start(&["--app", "locks"]);
    let try_lock = |name| lock(&up, &["--lease", "3600", "--wait", "0", name, "--", "true"]);
    assert!(try_lock("a").bad(124).contains("--end-wait"));
    lock(&up, &["--end-wait"]).bad(2);
    lock(&up, &["--end-wait", "a"]).good();
    try_lock("a").good();
    try_lock("b").bad(124);
}

/// Restores the same backup twice, and then starts an empty cluster.
#[test]
#[ignore = "second tier"]
fn tokens_rise_and_claims_wait_whenever_the_cluster_loses_data() {
    let mut config = local_config(1);
    config.durability = Some(Durability::Os);
    let mut nodes = Nodes::new(config);
    let path = nodes.path().display().to_string();
    let backup = nodes.directory().join("backup").display().to_string();
    let data = nodes
        .config
        .node_dir(nodes.config.nodes[0].node())
        .expect("the node is durable");
    let lock = |args: &[&str]| run(["lock", "--config", &path].iter().chain(args));

    let mut tokens = Vec::new();
    for round in 0..4 {
        nodes.start_with_options(1, "--app locks");
        if round == 3 {
            nodes.init(&["--timeout", "60"]).good();
        }
        nodes.cluster(&["wait", "--timeout", "60"]).good();
        let early = lock(&["--lease", "3600", "--wait", "0", "b", "--", "true"]);
        assert!(
            early.bad(124).contains("restored or recovered"),
            "{early:?}"
        );
        if round == 0 {
            nodes.cluster(&["backup", &backup]).good();
        }
        let held = lock(&[
            "--lease",
            "2",
            "a",
            "--",
            "sh",
            "-c",
            "echo $HOVERCRAFT_LOCK_TOKEN",
        ]);
        tokens.push(held.good().parse::<u64>().expect("a token"));
        nodes.stop(1);
        fs::remove_dir_all(&data).expect("the node has data");
        if round < 2 {
            run([
                "cluster", "restore", &backup, "--app", "locks", "--config", &path,
            ])
            .good();
        }
    }
    assert!(
        tokens.is_sorted_by(|a, b| a < b) && tokens[3] < 1 << 53,
        "{tokens:?}"
    );
}

#[test]
fn another_service_is_named_as_the_reason() {
    let up = Up::start(&[]);
    assert!(
        lock(&up, &["a", "--", "true"])
            .bad(125)
            .contains("--app locks")
    );
}

/// Waits until a command has written its process id into the file.
#[track_caller]
fn read_pid(file: &str) -> u32 {
    let mut pid = None;
    until("the command has written its process id", || {
        pid = fs::read_to_string(file)
            .ok()
            .and_then(|text| text.strip_suffix('\n')?.parse().ok());
        pid.is_some()
    });
    pid.expect("the loop ends with a process id")
}

/// Runs `hovercraft lock` to completion.
fn lock(up: &Up, args: &[&str]) -> Finished {
    let config = up
        .config_path()
        .to_str()
        .expect("the path is valid UTF-8")
        .to_owned();
    run(["lock", "--config", &config].iter().chain(args))
}

/// Starts `hovercraft lock`.
fn start(up: &Up, args: &[&str]) -> Child {
    let child = command(up, args).spawn();
    child.expect("the process can be started")
}

fn command(up: &Up, args: &[&str]) -> Command {
    let mut command = Command::new(program());
    command
        .arg("lock")
        .arg("--config")
        .arg(up.config_path())
        .args(args)
        .stdin(Stdio::null());
    command
}

#[track_caller]
fn wait(child: &mut Child) -> std::process::ExitStatus {
    until("the process has exited", || {
        child
            .try_wait()
            .expect("the process state can be read")
            .is_some()
    });
    child.wait().expect("the process can be waited for")
}
