//! Injects faults into a running cluster, and checks the alerts that fire and the findings of
//! `doctor`.
//!
//! Every test starts from a cluster with no alerts or findings. The fault must then trigger its own
//! alert and no others, apart from its known consequences.

mod harness;
mod prometheus;

use std::ffi::OsString;
use std::fs;
use std::process::Command;

use hovercraft_config::keys::create_cluster;
use hovercraft_platform::file::disk_space;
use system_tests::disks::Disks;
use system_tests::multicast_works;

use self::harness::{Fault, MonitoredCluster};

/// Splits a wrapper command into words, or returns `None` if `tool` doesn't work on this machine.
pub(crate) fn wrapper(tool: &str, command: &str) -> Option<Vec<OsString>> {
    let words: Vec<OsString> = command.split(' ').map(OsString::from).collect();
    let trial = Command::new(&words[0])
        .args(&words[1..])
        .arg("true")
        .output();
    // A failed preload only prints a warning.
    let works = trial.is_ok_and(|output| output.status.success() && output.stderr.is_empty());
    let why = format!("`{command}` does not work here");
    prerequisites::check(tool, prerequisites::holds(works, &why))?;
    Some(words)
}

#[test]
#[ignore = "second tier"]
fn a_dead_node_and_then_a_lost_majority() {
    let cluster = MonitoredCluster::of_processes();
    cluster.nodes.signal(3, libc::SIGKILL);
    cluster.expect_finding("NodeDown", "n3", &[]);
    cluster.nodes.signal(2, libc::SIGKILL);
    cluster.expect_finding("NotServing", "1 of 3", &[]);
    cluster.nodes.signal(1, libc::SIGKILL);
    cluster.expect_finding("NotServing", "no node answers", &[]);
}

#[test]
#[ignore = "second tier"]
fn a_slow_disk() {
    let strace = "strace -D -f --seccomp-bpf -o /dev/null -e trace=fdatasync -e \
                  inject=fdatasync:delay_exit=70000";
    let Some(strace) = wrapper("strace", strace) else {
        return;
    };
    let mut cluster = MonitoredCluster::of_processes();
    cluster.restart_n3(&strace, |_| {});
    cluster.expect_finding("DiskSlow", "n3", &["OperationsSlow"]);
}

#[test]
#[ignore = "second tier"]
fn a_nearly_full_disk() {
    let Some(disks) = Disks::new() else { return };
    let mut cluster = MonitoredCluster::of_processes();
    cluster.nodes.cluster(&["quota", "32MiB"]).good();
    let small = cluster.nodes.directory().join("small");
    disks.mount(&small, 256 << 20);
    cluster.restart_n3(&disks.enter(), |config| {
        config.data_dir = Some(small.clone());
        config.nodes[2].join = true;
    });
    cluster.wait_until_healthy();

    let (available, _) = disk_space(&disks.inside(&small)).unwrap();
    fs::write(
        disks.inside(&small).join("ballast"),
        vec![0; available as usize - (20 << 20)],
    )
    .unwrap();
    cluster.expect_finding("DiskNearlyFull", "n3", &["OutOfDiskSpace"]);
    cluster.expect_finding("OutOfDiskSpace", "n3", &["DiskNearlyFull"]);
}

#[test]
#[ignore = "second tier"]
fn a_deaf_node() {
    if !multicast_works() {
        return;
    }
    let mut cluster = MonitoredCluster::of_processes();
    cluster.restart_n3(&[], |config| {
        config.request_group = format!("239.192.255.253:{}", config.request_group.port())
            .parse()
            .unwrap();
    });
    cluster.expect_finding("NodeDeaf", "n3", &[]);
}

#[test]
#[ignore = "second tier"]
fn a_lossy_link() {
    let mut cluster = MonitoredCluster::of_processes();
    cluster.restart_n3(&[], |config| config.faults.loss = 0.1);
    cluster.expect_finding("PacketLoss", "n3", &["OperationsSlow"]);
}

#[test]
#[ignore = "second tier"]
fn a_wrong_clock() {
    let faketime =
        "env LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME=+20 DONT_FAKE_MONOTONIC=1";
    let Some(faketime) = wrapper("faketime", faketime) else {
        return;
    };
    let mut cluster = MonitoredCluster::of_processes();
    cluster.restart_n3(&faketime, |_| {});
    cluster.expect_finding("ClockSkew", "n3 is 20.0 s ahead", &[]);
}

/// n3's clock jumps by a day at runtime, and the node rejects that until an operator accepts it.
#[test]
#[ignore = "second tier"]
fn a_clock_that_jumps() {
    let faketime = "env LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME_NO_CACHE=1 \
                    DONT_FAKE_MONOTONIC=1";
    let Some(mut faketime) = wrapper("faketime", faketime) else {
        return;
    };
    let mut cluster = MonitoredCluster::of_processes();
    let file = cluster.nodes.directory().join("offset");
    let next = cluster.nodes.directory().join("next");
    let set_clock = |offset| {
        fs::write(&next, offset)
            .and_then(|()| fs::rename(&next, &file))
            .unwrap()
    };

    set_clock("+0");
    faketime.push(format!("FAKETIME_TIMESTAMP_FILE={}", file.display()).into());
    cluster.restart_n3(&faketime, |_| {});
    cluster.wait_until_healthy();

    set_clock("+1d");
    cluster.expect_finding(
        "ClockJumped",
        "n3 has jumped ahead by 86400 s",
        &["ClockSkew"],
    );
    assert!(
        cluster
            .nodes
            .log(3)
            .contains("the system clock has jumped; ignoring the jump")
    );

    cluster
        .nodes
        .cluster(&["accept-time", "--timeout", "60"])
        .good();
    cluster.expect_finding("ClockSkew", "n3 is 86400.0 s ahead", &[]);
}

#[test]
#[ignore = "second tier"]
fn a_wrong_key() {
    let mut cluster = MonitoredCluster::of_processes();
    let key = cluster.nodes.directory().join("other-key");
    create_cluster(&key).unwrap();
    cluster.restart_n3(&[], |config| config.key_file = Some(key));
    cluster.expect_finding(
        "WrongKey",
        "wrong or expired key",
        &["NodeDown", "NodeBehind"],
    );
}

#[test]
#[ignore = "second tier"]
fn overload() {
    let cluster = MonitoredCluster::of_threads();
    cluster.inject(&[1, 2, 3], Fault::Slow);
    cluster.keep_in_flight(500);
    cluster.expect_finding("Overloaded", "n3 waits: socket", &[]);
}

#[test]
#[ignore = "second tier"]
fn a_diverged_replica() {
    let cluster = MonitoredCluster::of_threads();
    cluster.inject(&[3], Fault::Miscounts);
    cluster.expect_finding("ReplicaDiverged", "n3", &[]);
}

#[test]
#[ignore = "second tier"]
fn a_service_that_panics() {
    let cluster = MonitoredCluster::of_threads();
    // The reload after the first verdict panics on entries that stand.
    cluster.inject(&[1, 2, 3], Fault::Panics);
    cluster.expect_finding("NotServing", "start a fixed build", &["ReplicaDiverged"]);
}

#[test]
#[ignore = "second tier"]
fn a_service_that_hangs_on_all_nodes() {
    let cluster = MonitoredCluster::of_threads();
    let hang = cluster.hang();
    cluster.expect_finding("NotServing", "The service has been in one call for", &[]);
    drop(hang);
    cluster.wait_until_healthy();
}

#[test]
fn alerts_dashboard_and_runbook_agree() {
    let read = |path: &str| {
        fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    };
    let alerts = read("deploy/prometheus/alerts.yml");
    let dashboard = read("deploy/grafana/hovercraft.json");
    let runbook = read("docs/operations/runbook.md");

    let rules: Vec<&str> = alerts.split("- alert: Hovercraft").skip(1).collect();
    assert_eq!(rules.len(), runbook.matches("\n## ").count());
    for rule in rules {
        let name = rule.lines().next().unwrap();
        assert!(
            rule.contains(&format!("/runbook.md#{}'", name.to_lowercase())),
            "{name} has no link"
        );
        assert!(
            runbook.contains(&format!("\n## {name}\n")),
            "{name} is not in the runbook"
        );
        assert!(
            read("deploy/prometheus/alerts.test.yml").contains(&format!("name: {name}\n")),
            "{name} has no test"
        );
    }

    serde_json::from_str::<serde_json::Value>(&dashboard).expect("the dashboard is JSON");
    let metrics = read("docs/reference/metrics.md");
    let both = alerts + &dashboard;
    let words = both.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    for name in words.filter(|word| word.starts_with("hovercraft_") && *word != "hovercraft_docs") {
        let name = name.trim_end_matches("_bucket").trim_end_matches("_count");
        assert!(
            metrics.contains(&format!("`{name}`")),
            "there is no metric {name}"
        );
    }
}
