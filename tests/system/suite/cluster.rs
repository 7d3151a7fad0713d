//! Clusters operated the way a user would, with `up`, `kv`, `status` and kill -9.

use hovercraft_config::FanOut;
use system_tests::{
    Process, Up, alive, counter, fresh_directory, items, run, run_in, signal, until,
};

/// Runs every `kv` command against a cluster of `nodes` nodes.
fn run_kv_commands(nodes: &str) {
    let up = Up::start(&["--nodes", nodes]);
    assert_eq!(up.ids().len().to_string(), nodes);

    up.set("greeting", "hello");
    assert_eq!(up.get("greeting"), "hello");
    assert!(up.kv(&["get", "nothing"]).bad(1).contains("no value"));

    up.kv(&["cas", "greeting", "hello", "good day"]).good();
    let refused = up.kv(&["cas", "greeting", "hello", "moin"]);
    assert!(refused.bad(1).contains("good day"), "{refused:?}");

    assert!(
        up.kv(&["cas", "--absent", "greeting", "hello"])
            .bad(1)
            .contains("good day")
    );
    up.kv(&["cas", "--absent", "farewell", "bye"]).good();
    assert_eq!(up.get("farewell"), "bye");

    assert_eq!(up.incr("visits"), "1");
    assert_eq!(up.kv(&["incr", "visits", "41"]).good(), "42");

    up.set("grief", "none");
    let scan = up.kv(&["scan", "--prefix", "gr"]);
    let lines: Vec<&str> = scan.good().lines().collect();
    assert_eq!(lines, ["greeting\tgood day", "grief\tnone"]);

    up.kv(&["del", "grief"]).good();
    assert!(up.kv(&["del", "grief"]).bad(1).contains("no value"));

    let status = up.status();
    for id in up.ids() {
        let node = status["nodes"]
            .as_array()
            .expect("`nodes` is a list")
            .iter()
            .find(|node| node["node"] == id)
            .expect("the node is listed");
        assert_eq!(node["reachable"], true, "{node}");
    }
    assert!(
        up.more_lines().is_empty(),
        "`up` prints exactly one line when it is ready"
    );
}

#[test]
fn kv_commands_work_with_three_nodes() {
    run_kv_commands("3");
}

#[test]
fn kv_commands_work_with_five_nodes() {
    run_kv_commands("5");
}

#[test]
#[ignore = "second tier"]
fn kv_commands_work_with_seven_nodes() {
    run_kv_commands("7");
}

#[test]
#[ignore = "second tier"]
fn kv_commands_work_with_nine_nodes() {
    run_kv_commands("9");
}

#[test]
fn mode_unreplicated_runs_a_single_node() {
    let up = Up::start(&["--nodes", "1", "--mode", "unreplicated"]);
    up.set("a", "1");
    assert_eq!(up.get("a"), "1");
}

#[test]
fn mode_raft_survives_the_death_of_the_leader() {
    let up = Up::start(&["--mode", "raft"]);
    up.set("a", "1");
    up.kill(up.leader());
    assert_eq!(up.get("a"), "1");
    assert_eq!(up.incr("n"), "1");
}

#[test]
fn unicast_fan_out_survives_the_death_of_the_leader() {
    let up = Up::start(&["--fan-out", "unicast"]);
    up.set("a", "1");
    up.kill(up.leader());
    assert_eq!(up.get("a"), "1");
    assert_eq!(up.incr("n"), "1");
}

#[test]
fn a_killed_gateway_is_replaced_immediately() {
    let up = Up::start(&["--gateway"]);
    up.set("a", "1");
    let gateway = up.ready["gateway"]
        .as_u64()
        .expect("`gateway` is a process id") as u32;
    assert!(signal(gateway, libc::SIGKILL), "the gateway is not running");
    assert_eq!(up.get("a"), "1", "`up` starts a new gateway at once");
}

#[test]
fn clients_bypass_a_stopped_gateway() {
    let up = Up::start(&["--gateway"]);
    up.set("a", "1");
    let gateway = up.ready["gateway"]
        .as_u64()
        .expect("`gateway` is a process id") as u32;
    assert!(signal(gateway, libc::SIGTERM), "the gateway is not running");
    assert_eq!(
        up.kv(&["--timeout", "60", "get", "a"]).good(),
        "1",
        "clients send directly to the nodes"
    );
}

#[test]
fn keys_and_values_may_contain_any_bytes() {
    let up = Up::start(&[]);
    let value = [b'a', 0, 0xff, b'\n', b'\n'];
    up.kv_with_input(&["set", "binary", "-"], &value).good();
    assert_eq!(
        up.kv(&["--hex", "get", "62696e617279"]).good(),
        "6100ff0a0a"
    );
    up.kv(&["--hex", "set", "00ff", ""]).good();
    assert_eq!(up.kv(&["--hex", "get", "00ff"]).good(), "");
    let json = up.kv(&["--json", "--hex", "scan", "--prefix", "00"]).json();
    assert_eq!(json["pairs"], serde_json::json!([["00ff", ""]]));
}

#[test]
fn keys_and_values_beyond_the_limit_are_refused() {
    use hovercraft_kv::{KEY_MAX, VALUE_MAX};

    let up = Up::start(&[]);
    up.kv_with_input(&["set", "big", "-"], &vec![b'x'; VALUE_MAX])
        .good();
    assert_eq!(up.kv(&["get", "big"]).stdout.len(), VALUE_MAX);
    for too_long in [VALUE_MAX + 1, 3 << 20] {
        let why = up.kv_with_input(&["set", "big", "-"], &vec![b'y'; too_long]);
        assert!(
            why.bad(1)
                .contains(&format!("{too_long} bytes long, the limit is {VALUE_MAX}")),
            "{why:?}"
        );
    }
    assert!(
        up.kv(&["get", &"k".repeat(KEY_MAX + 1)])
            .bad(1)
            .contains("the limit is")
    );
    assert!(up.kv(&["get", "big"]).good().starts_with('x'));
}

#[test]
fn incr_refuses_a_value_that_is_not_a_number() {
    let up = Up::start(&[]);
    up.set("word", "abc");
    assert!(up.kv(&["incr", "word"]).bad(1).contains("integer"));
    assert_eq!(up.get("word"), "abc");
}

#[test]
fn commands_succeed_after_a_leader_and_a_follower_were_killed() {
    let up = Up::start(&["--nodes", "5"]);
    up.set("kept", "1");
    up.kill(up.leader());
    assert_eq!(up.incr("n"), "1");
    assert_eq!(up.get("kept"), "1");

    let leader = up.leader();
    let follower = up
        .ids()
        .into_iter()
        .find(|&id| id != leader && alive(up.pid(id)))
        .expect("there is a follower");
    up.kill(follower);
    assert_eq!(up.incr("n"), "2");
    assert_eq!(up.get("kept"), "1");

    let status = up.status();
    let reachable = items(&status["nodes"])
        .iter()
        .filter(|node| node["reachable"] == true)
        .count();
    assert_eq!(reachable, 3, "{status}");
}

#[test]
fn without_a_majority_commands_are_not_executed() {
    let up = Up::start(&[]);
    up.set("a", "1");
    let leader = up.leader();
    let other = up
        .ids()
        .into_iter()
        .find(|&id| id != leader)
        .expect("there is a follower");
    up.kill(leader);
    up.kill(other);

    for command in [
        &["--timeout", "1", "get", "a"][..],
        &["--timeout", "1", "set", "a", "2"],
    ] {
        // No session can be opened, so the command is never sent.
        let failed = up.kv(command);
        assert!(
            failed.bad(1).contains("not executed") && !failed.stderr.contains("unknown"),
            "{failed:?}"
        );
        assert_eq!(failed.stdout, "", "a failure prints no value");
    }

    let config = up.config_path();
    let status = run([
        "status".as_ref(),
        "--timeout=3".as_ref(),
        "--config".as_ref(),
        config.as_os_str(),
    ]);
    assert_eq!(status.code, Some(1));
    assert_eq!(
        status.stdout.matches("unreachable").count(),
        2,
        "{status:?}"
    );

    // `up` reports the dead nodes and still shuts down cleanly.
    signal(up.own_pid(), libc::SIGINT);
    let (ended, complaints) = up.wait_for_exit();
    assert_eq!(ended.code(), Some(0));
    assert!(complaints.contains("fewer than a majority"), "{complaints}");
}

#[test]
fn a_node_that_lost_its_state_rejoins_as_a_new_incarnation() {
    let up = Up::start(&[]);
    let leader = up.leader();
    let victim = up
        .ids()
        .into_iter()
        .find(|&id| id != leader)
        .expect("there is a follower");
    up.kill(victim);

    for incarnation in [2, 3] {
        let mut again =
            Process::spawn(&mut up.node_command(victim)).expect("the process can be started");
        until("the node is a voter again", || {
            let members = up.members();
            let members = items(&members["members"]);
            let back = members.iter().find(|member| member["node"] == victim);
            back.is_some_and(|member| {
                member["incarnation"] == incarnation && member["role"] == "voter"
            })
        });
        up.set("still", "here");
        again.kill();
    }
}

#[test]
fn all_nodes_send_replies_and_each_read_is_executed_once() {
    use std::time::Duration;

    use hovercraft_kv::{Request, Response};
    use hovercraft_runtime::client::{Class, PipelinedClient};

    const OPERATIONS: u64 = 3000;
    let up = Up::with_stable_leader(FanOut::Auto);
    let executed = |name: &str| -> Vec<u64> {
        let status = up.status();
        up.ids()
            .into_iter()
            .map(|id| counter(&status, id, name))
            .collect()
    };
    for (class, share_of_reads) in [(Class::Write, 0), (Class::Read, OPERATIONS)] {
        let replies_before = executed("applier.replies_sent");
        let queries_before = executed("applier.reads_executed");
        let mut client: PipelinedClient = PipelinedClient::connect(&up.config().client_options())
            .expect("a client socket can be opened");
        let mut submitted = 0;
        let mut done = 0;

        while done < OPERATIONS {
            while submitted < OPERATIONS && client.outstanding() < 64 {
                let request = match class {
                    Class::Write => Request::Set {
                        key: "k".into(),
                        value: submitted.to_string().into(),
                    },
                    Class::Read => Request::Get { key: "k".into() },
                };
                client
                    .submit_as(class, &request.encode())
                    .expect("the window is not full");
                submitted += 1;
            }
            for completion in client
                .wait(Duration::from_secs(1))
                .expect("the socket works")
            {
                let Ok(reply) = completion.result else {
                    panic!("{completion:?}")
                };
                Response::decode(&reply).expect("the reply is valid");
                done += 1;
            }
        }

        let replies = executed("applier.replies_sent");
        for (node, (after, before)) in replies.iter().zip(&replies_before).enumerate() {
            // A node with less CPU time rightly answers less, so only the simulator checks that the
            // shares are even.
            assert!(
                after > before,
                "{class:?}: node {} sent none of the replies",
                node + 1
            );
        }

        let queries: u64 = executed("applier.reads_executed").iter().sum::<u64>()
            - queries_before.iter().sum::<u64>();
        let retransmitted = client
            .counters()
            .iter()
            .find(|(name, _)| *name == "retransmissions")
            .map_or(0, |(_, n)| n);
        // A retransmission of a bundle repeats all its reads.
        let expected =
            share_of_reads..=share_of_reads + retransmitted * u64::from(r2p2::wire::BUNDLE_MAX);
        assert!(
            expected.contains(&queries),
            "{queries} reads executed, with {retransmitted} retransmissions"
        );
    }
}

#[test]
fn up_removes_its_processes_and_files_when_stopped() {
    for stop in [libc::SIGINT, libc::SIGTERM] {
        let up = Up::start(&[]);
        let directory = up.directory.clone();
        let pids = up
            .ids()
            .into_iter()
            .map(|id| up.pid(id))
            .collect::<Vec<_>>();
        assert!(directory.exists() && pids.iter().all(|&pid| alive(pid)));
        signal(up.own_pid(), stop);
        until("`up` has removed its files", || !directory.exists());
        let (ended, complaints) = up_ended(up);
        assert_eq!((ended, complaints.as_str()), (Some(0), ""));
        assert!(
            !pids.into_iter().any(alive),
            "some processes are still running"
        );
    }
}

/// Waits for `up` to exit, and returns its exit code and stderr.
fn up_ended(up: Up) -> (Option<i32>, String) {
    let (ended, complaints) = up.wait_for_exit();
    (ended.code(), complaints)
}

#[test]
fn commands_find_the_running_cluster_without_options() {
    let temporary = fresh_directory();
    std::fs::create_dir(&temporary).expect("the directory can be created");
    let up = Up::start_in(&temporary);
    run_in(
        &temporary,
        ["kv", "--timeout=30", "set", "greeting", "hello"],
    )
    .good();
    assert_eq!(
        run_in(&temporary, ["kv", "--timeout=30", "get", "greeting"]).good(),
        "hello"
    );
    until("`status` shows a leader", || {
        let status = run_in(&temporary, ["status"]);
        status.code == Some(0) && status.stdout.contains("leader")
    });

    // Files left by a killed `up` must not prevent the next one from starting.
    signal(up.own_pid(), libc::SIGKILL);
    let pids: Vec<u32> = up.ids().into_iter().map(|id| up.pid(id)).collect();
    until("the nodes have exited", || {
        !pids.iter().any(|&pid| alive(pid))
    });
    let directory = up.directory.clone();
    std::mem::forget(up);
    assert!(directory.exists());

    let up = Up::start_in(&temporary);
    assert!(
        run_in(&temporary, ["kv", "--timeout=30", "get", "greeting"])
            .bad(1)
            .contains("no value"),
        "a new cluster is empty"
    );

    signal(up.own_pid(), libc::SIGTERM);
    assert_eq!(up_ended(up).0, Some(0));
    assert_eq!(
        std::fs::read_dir(&temporary)
            .expect("the directory can be read")
            .count(),
        0,
        "some files were not removed"
    );
    std::fs::remove_dir(temporary).expect("the directory is empty");
}

#[test]
fn nodes_end_when_up_is_killed() {
    let up = Up::start(&[]);
    let pids: Vec<u32> = up.ids().into_iter().map(|id| up.pid(id)).collect();
    signal(up.own_pid(), libc::SIGKILL);
    until("the nodes have exited", || {
        !pids.iter().any(|&pid| alive(pid))
    });
}

#[test]
fn up_reports_the_death_of_a_node() {
    let up = Up::start(&[]);
    let victim = up.ids()[0];
    up.kill(victim);
    // This write gives `up` time to notice the death before it is stopped.
    up.set("a", "1");
    signal(up.own_pid(), libc::SIGINT);
    let (code, complaints) = up_ended(up);
    assert_eq!(code, Some(0));
    assert!(
        complaints.contains(&format!("node {victim}")) && complaints.contains("signal 9"),
        "{complaints}"
    );
    assert!(complaints.contains("2 of 3 nodes are left"), "{complaints}");
}

#[test]
#[ignore = "second tier"]
fn replicas_recover_from_losses_without_further_load() {
    // 20% of datagrams are dropped, and the only load is one operation at a time.
    let up = Up::start(&["--drop", "0.2"]);
    for n in 1..=20 {
        assert_eq!(
            up.kv(&["--timeout", "30", "incr", "n"]).good(),
            n.to_string()
        );
    }
    // Status reports get lost too, so keep the latest one from each node.
    let mut states = [None, None, None];
    until("all replicas have applied everything", || {
        let status = up.status();
        for (state, node) in states.iter_mut().zip(items(&status["nodes"])) {
            if let Some(applied) = node["applied"].as_u64() {
                *state = Some((applied, node["state_hash"].clone()));
            }
        }
        states
            .iter()
            .all(|state| state.is_some() && *state == states[0])
    });
}
