//! Clusters with mixed datapaths, and the errors when Linux or a system call is unavailable.

use std::ffi::OsString;
use std::fs;
use std::process::Command;

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_platform::FALLBACKS;
use prerequisites::{require, runs};
use system_tests::nodes::Nodes;
use system_tests::{Finished, finish, local_config, program, run, until};

fn three_nodes() -> Nodes {
    let config = local_config(3);
    Nodes::new(ClusterConfig {
        durability: Some(Durability::Os),
        ..config
    })
}

/// Writes the configuration of `nodes` with another datapath, and returns its path.
fn with_datapath(nodes: &Nodes, name: &str) -> String {
    let path = nodes.directory().join(format!("{name}.toml"));
    let config = ClusterConfig {
        datapath: name.to_owned(),
        ..nodes.config.clone()
    };
    fs::write(&path, config.to_toml()).expect("the file can be written");
    path.to_str().expect("the path is valid UTF-8").to_owned()
}

fn increment(config: &str) -> String {
    run(["kv", "--config", config, "--timeout=30", "incr", "n"])
        .good()
        .to_owned()
}

fn with_fallbacks(line: &str) -> Finished {
    let mut command = Command::new(program());
    command.args(line.split(' ')).env(FALLBACKS, "1");
    finish(command, b"")
}

#[test]
fn nodes_and_clients_with_different_datapaths_form_one_cluster() {
    require!("linux", hovercraft_platform::require_linux("this test"));
    let mut nodes = three_nodes();
    let [linux, portable] = ["linux", "portable"].map(|name| with_datapath(&nodes, name));
    nodes.start_by(1, &[], linux.as_ref());
    nodes.start_by(2, &[], portable.as_ref());
    nodes.init(&["--without", "3"]).good();
    // Each write needs both nodes.
    assert_eq!([increment(&linux), increment(&portable)], ["1", "2"]);
    assert!(nodes.log(1).contains("linux") && nodes.log(2).contains("portable"));

    // Swap the datapaths, keeping the data.
    nodes.kill_all();
    nodes.start_by(1, &[], portable.as_ref());
    nodes.start_by(2, &[], linux.as_ref());
    assert_eq!([increment(&linux), increment(&portable)], ["3", "4"]);
}

#[test]
fn a_sandbox_without_batched_calls_leads_to_the_portable_datapath() {
    require!("linux", hovercraft_platform::require_linux("this test"));
    require!("strace", runs("strace -o /dev/null true"));
    let sandbox =
        "strace -D -f --seccomp-bpf -o /dev/null -e trace=sendmmsg -e inject=sendmmsg:error=EPERM";
    let sandbox: Vec<OsString> = sandbox.split(' ').map(OsString::from).collect();
    let mut nodes = three_nodes();
    let linux = with_datapath(&nodes, "linux");

    nodes.start_by(1, &sandbox, linux.as_ref());
    assert_eq!(nodes.wait_for_exit(1), Some(1));
    nodes.start_by(2, &sandbox, &nodes.path());
    nodes.start(3);
    nodes.init(&["--without", "1"]).good();
    assert_eq!(increment(&linux), "1");

    for id in [1, 2] {
        until("the log suggests the portable datapath", || {
            let log = nodes.log(id);
            log.contains("sendmmsg") && log.contains("datapath = \"portable\"")
        });
    }
}

#[test]
fn an_unknown_datapath_is_refused_with_the_known_ones() {
    let nodes = three_nodes();
    let refused = run([
        "node",
        "--id",
        "1",
        "--config",
        &with_datapath(&nodes, "dpdk"),
    ]);
    assert!(
        ["\"dpdk\"", "auto", "portable"]
            .iter()
            .all(|part| refused.bad(2).contains(part)),
        "{refused:?}"
    );
}

#[test]
fn without_linux_http_demands_tokens() {
    let nodes = three_nodes();
    let refused = with_fallbacks(&format!(
        "http --listen 127.0.0.1:0 --config {}",
        nodes.path().display()
    ));
    assert!(refused.bad(2).contains("--tokens"), "{refused:?}");
}

#[test]
fn without_a_kernel_boot_id_durability_os_is_refused() {
    let nodes = three_nodes();
    let refused = with_fallbacks(&format!("node --id 1 --config {}", nodes.path().display()));
    assert!(refused.bad(2).contains("boot id"), "{refused:?}");
}

#[test]
fn commands_that_need_linux_say_so() {
    let nodes = Nodes::new(local_config(3));
    let node = format!(
        "node --app redis --id 1 --config {}",
        nodes.path().display()
    );
    for (line, code) in [
        ("redis --listen 127.0.0.1:0", 2),
        (&node, 1),
        ("bench scale", 2),
        ("lock name -- true", 2),
    ] {
        let refused = with_fallbacks(line);
        assert!(
            refused.bad(code).contains("needs Linux"),
            "{line}: {refused:?}"
        );
    }
}
