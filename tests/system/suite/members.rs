//! Membership changes with `hovercraft cluster`.

use std::ffi::OsStr;

use hovercraft_config::ClusterConfig;
use hovercraft_config::{Durability, FanOut};
use serde_json::Value;
use system_tests::nodes::Nodes;
use system_tests::{Process, Up, fresh_directory, items, local_config, run, unicast_config, until};

fn nodes(members: &Value) -> Vec<u64> {
    let members = items(&members["members"]);
    members
        .iter()
        .map(|member| member["node"].as_u64().expect("`node` is a number"))
        .collect()
}

#[test]
fn members_and_status_list_roles_addresses_and_dead_nodes() {
    let up = Up::with_stable_leader(FanOut::Unicast);
    let leader = u64::from(up.leader());
    let members = up.members();
    assert_eq!(
        (members["epoch"].as_u64(), members["leader"].as_u64()),
        (Some(1), Some(leader))
    );
    assert_eq!(nodes(&members), [1, 2, 3]);
    let config = up.config();
    for (member, entry) in items(&members["members"]).iter().zip(&config.nodes) {
        assert_eq!(member["requests"], entry.requests.to_string());
        assert_eq!(member["peers"], entry.peers.to_string());
        assert_eq!(member["role"], "voter");
    }

    let path = up.config_path();
    let status_text = |timeout: &str| {
        run([
            "status".as_ref(),
            timeout.as_ref(),
            "--config".as_ref(),
            path.as_os_str(),
        ])
    };
    let text = status_text("--timeout=30");
    let cluster = members["cluster"].as_str().expect("`cluster` is a string");
    assert!(
        text.good()
            .starts_with(&format!("cluster {cluster}, epoch 1, leader n{leader}\n")),
        "{text:?}"
    );

    // One node is enough to find the others.
    let first = up.directory.join("first.toml");
    let only_first = ClusterConfig {
        nodes: config.nodes[..1].to_vec(),
        ..config.clone()
    };
    std::fs::write(&first, only_first.to_toml()).expect("the file can be written");
    let found = run([
        "status",
        "--json",
        "--timeout=30",
        "--config",
        first.to_str().expect("the path is valid UTF-8"),
    ]);
    let found = found.json();
    assert_eq!(
        items(&found["nodes"])
            .iter()
            .filter(|node| node["reachable"] == true)
            .count(),
        3,
        "{found}"
    );

    let victim = up
        .ids()
        .into_iter()
        .find(|id| u64::from(*id) != leader)
        .expect("there is a follower");
    up.kill(victim);
    let mut status = Value::Null;
    until("both running members answer", || {
        status = up.members();
        let members = items(&status["members"]);
        members
            .iter()
            .all(|member| member["node"] == victim || member["reachable"] == true)
    });
    for member in items(&status["members"]) {
        let is_dead = member["node"] == victim;
        assert_eq!(member["reachable"], !is_dead, "{member}");
        assert_eq!(
            member["state"] == "leader",
            member["node"] == leader,
            "{member}"
        );
    }
    let text = status_text("--timeout=3");
    assert!(text.good().contains("unreachable"), "{text:?}");
}

#[test]
fn leadership_can_be_transferred_to_any_node() {
    let up = Up::with_stable_leader(FanOut::Unicast);
    for to in [2, 3, 1] {
        let led = up.cluster(&["transfer", &to.to_string(), "--json"]).json();
        assert_eq!(led["leader"], to);
        up.incr("visits");
    }

    let elsewhere = up.cluster(&["transfer", "--json"]).json();
    assert_ne!(elsewhere["leader"], 1);
    assert_eq!(up.get("visits"), "3");

    let refused = up.cluster(&["transfer", "n9"]);
    assert!(refused.bad(1).contains("no node n9"), "{refused:?}");
    up.cluster(&["transfer", "n0"]).bad(2);
}

#[test]
fn all_nodes_but_the_last_voter_can_be_removed() {
    let up = Up::with_stable_leader(FanOut::Unicast);
    up.set("a", "1");

    // The leader can be removed too.
    let first = up.leader().to_string();
    assert_eq!(
        nodes(&up.cluster(&["remove", &first, "--json"]).json()).len(),
        2
    );
    assert_eq!(up.get("a"), "1");
    let left = up.cluster(&["remove", &first, "--json"]).json();
    assert_eq!(
        left["removed"][0]["node"].to_string(),
        first,
        "repeating the command changes nothing"
    );

    let left = nodes(&left);
    assert_eq!(
        nodes(
            &up.cluster(&["remove", &left[0].to_string(), "--json"])
                .json()
        ),
        [left[1]]
    );

    assert_eq!(up.incr("n"), "1");
    let refused = up.cluster(&["remove", &left[1].to_string()]);
    assert!(refused.bad(1).contains("last voter"), "{refused:?}");
    assert_eq!(up.get("a"), "1");
}

#[test]
fn a_node_that_is_needed_for_a_majority_cannot_be_removed() {
    let up = Up::with_stable_leader(FanOut::Unicast);
    let leader = up.leader();
    let others: Vec<u16> = up.ids().into_iter().filter(|id| *id != leader).collect();
    up.kill(others[0]);
    // The leader considers the killed node alive for one election timeout, here 2 s.
    until("the leader has noticed the death of the node", || {
        let status = up.status();
        let nodes = items(&status["nodes"]);
        let peers = nodes
            .iter()
            .find(|node| node["node"] == leader)
            .map(|node| &node["peers"]);
        let peers = peers.and_then(Value::as_array).expect("the leader runs");
        let dead = peers
            .iter()
            .find(|peer| peer["node"] == others[0])
            .expect("the killed node is still a member");
        dead["heard_us_ago"]
            .as_u64()
            .is_none_or(|us| us > 2_500_000)
    });

    let refused = up.cluster(&["remove", &others[1].to_string()]);
    assert!(refused.bad(1).contains("not a majority"), "{refused:?}");

    // The killed node can be removed.
    assert_eq!(
        nodes(
            &up.cluster(&["remove", &others[0].to_string(), "--json"])
                .json()
        )
        .len(),
        2
    );
    assert_eq!(up.incr("n"), "1");
}

#[test]
fn commands_fail_if_no_node_answers() {
    let directory = fresh_directory();
    std::fs::create_dir(&directory).expect("the directory can be created");
    let path = directory.join("nobody.toml");
    std::fs::write(&path, local_config(3).to_toml()).expect("the file can be written");
    let ask = |command: &[&str]| {
        let arguments = command
            .iter()
            .chain(&["--timeout", "0.5", "--config"])
            .map(OsStr::new);
        run(arguments.chain([path.as_os_str()]))
    };

    let gone = ask(&["cluster", "transfer"]);
    assert!(gone.bad(1).contains("no node answers"), "{gone:?}");
    let gone = ask(&["status"]);
    assert!(
        gone.code == Some(1) && gone.stdout.contains("no node answers"),
        "{gone:?}"
    );
    _ = std::fs::remove_dir_all(&directory);
}

#[test]
fn one_node_recovers_the_group_after_the_loss_of_a_majority() {
    for data in [false, true] {
        let directory = fresh_directory();
        let path = directory
            .to_str()
            .expect("the path is valid UTF-8")
            .to_owned();
        let durable = ["--fan-out", "unicast", "--data", &path];
        let up = Up::start(if data { &durable } else { &durable[..2] });
        up.set("kept", "yes");

        let refused = up.cluster(&["recover", "1", "--lose-what-others-acknowledged"]);
        assert!(refused.bad(1).contains("nothing to recover"), "{refused:?}");
        up.cluster(&["recover", "1"]).bad(2);

        until("all nodes have applied the write", || {
            let status = up.status();
            let nodes = items(&status["nodes"]).clone();
            nodes
                .iter()
                .all(|node| node["applied"] == nodes[0]["applied"] && !node["applied"].is_null())
        });

        let leader = up.leader();
        let left = up
            .ids()
            .into_iter()
            .find(|id| *id != leader)
            .expect("there is a follower");
        for id in up.ids().into_iter().filter(|id| *id != left) {
            up.kill(id);
        }

        let recovered = || {
            up.cluster(&[
                "recover",
                &left.to_string(),
                "--lose-what-others-acknowledged",
                "--json",
            ])
        };
        // The node may need an election timeout to notice that there is no leader.
        until("the node has recovered the group", || {
            recovered().code == Some(0)
        });

        let members = recovered().json();
        assert_eq!(
            nodes(&members),
            [u64::from(left)],
            "repeating the command changes nothing"
        );
        assert_eq!(up.get("kept"), "yes");
        assert_eq!(up.incr("visits"), "1");
        drop(up);
        _ = std::fs::remove_dir_all(&directory);
    }
}

#[test]
fn a_node_with_another_key_is_not_recovered_next_to_the_running_majority() {
    let mut config = unicast_config(3);
    config.durability = Some(Durability::Sync);
    let mut nodes = Nodes::new(config);
    nodes.start_each(1..=3);
    nodes.cluster(&["wait", "--timeout", "60"]).good();

    // This leaves n3 with a key file that the others don't accept, as a missed rotation does.
    let key = nodes.directory().join("other.key");
    std::fs::copy(nodes.config.key_file.as_ref().unwrap(), &key).unwrap();
    for step in ["add", "use", "drop"] {
        run(["key", "replace", step, "--cluster", key.to_str().unwrap()]).good();
    }
    let other = ClusterConfig {
        key_file: Some(key),
        ..nodes.config.clone()
    };
    let path = nodes.directory().join("other.toml");
    std::fs::write(&path, other.to_toml()).unwrap();
    nodes.stop(3);
    nodes.start_by(3, &[], &path);

    let on_n3 = |words: &[&str]| run([words, &["--config", path.to_str().unwrap()]].concat());
    let recover = ["cluster", "recover", "3", "--lose-what-others-acknowledged"];
    let refused = on_n3(&recover);
    assert!(
        refused.bad(1).contains("may be serving: n1 ("),
        "{refused:?}"
    );
    for command in [&["status"][..], &["doctor", "--json", "--watch=0.1"]] {
        let advice = on_n3(command).stdout;
        assert!(advice.contains("may be serving: n1 ("), "{advice}");
        assert!(!advice.contains("cluster recover"), "{advice}");
    }

    nodes.stop(1);
    let refused = on_n3(&recover);
    assert!(
        refused.bad(1).contains("may be serving: n2 ("),
        "{refused:?}"
    );
    let forced = on_n3(&[&recover[..], &["--ignore-unreadable"]].concat());
    assert!(forced.good().contains("n3 continues alone"), "{forced:?}");
}

#[test]
fn doctor_reports_a_node_that_a_recovery_has_left_behind() {
    let mut config = unicast_config(3);
    config.durability = Some(Durability::Sync);
    let mut nodes = Nodes::new(config);
    nodes.start_each(1..=3);
    nodes.cluster(&["wait", "--timeout", "60"]).good();
    nodes.kill_all();

    nodes.start(3);
    until("n3 continues alone", || {
        nodes
            .cluster(&["recover", "3", "--lose-what-others-acknowledged"])
            .code
            == Some(0)
    });
    nodes.start(1);
    until("doctor reports both clusters", || {
        run([
            "doctor".as_ref(),
            "--config".as_ref(),
            nodes.path().as_os_str(),
        ])
        .stdout
        .contains("TwoClusters")
    });
}

/// Node 4 is added before it starts and becomes a voter. Node 5 stays a learner.
#[test]
fn a_voter_and_a_learner_can_be_added() {
    let up = Up::start(&["--fan-out", "unicast"]);
    up.set("a", "1");
    let five = local_config(5);
    let mut config = up.config();
    for (at, learner) in [(3, false), (4, true)] {
        let mut entry = five.nodes[at];
        entry.join = true;
        entry.learner = learner;
        config.nodes.push(entry);
    }
    let path = up.directory.join("five.toml");
    std::fs::write(&path, config.to_toml()).expect("the file can be written");
    let file = path.to_str().expect("the path is valid UTF-8");

    let missing = up.cluster(&["add", "7"]);
    assert!(missing.bad(2).contains("no node n7"), "{missing:?}");
    let added = run(["cluster", "add", "4", "--json", "--config", file]).json();
    assert_eq!(added["members"][3]["role"], "learner");

    let mut started: Vec<_> = [4, 5]
        .map(|id: u16| {
            let mut node = std::process::Command::new(system_tests::program());
            node.args(["node", "--config", file, "--id", &id.to_string()])
                .stderr(std::process::Stdio::null());
            Process::spawn(&mut node).expect("the process can be started")
        })
        .into();
    until("node 4 is a voter and node 5 a learner", || {
        let members = up.members();
        let role = |node: u64| {
            let members = items(&members["members"]);
            members
                .iter()
                .find(|member| member["node"] == node)
                .map(|member| member["role"].clone())
        };
        role(4) == Some("voter".into()) && role(5) == Some("learner".into())
    });

    up.set("a", "2");
    for node in &mut started {
        node.kill();
    }
    assert_eq!(up.get("a"), "2", "three of four voters still run");
}
