//! Capabilities, and what `doctor` reports when a node couldn't attach.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;

use ::chaos::setup::{Host, Network};
use hovercraft_commands::processes::Role;
use serde_json::Value;
use system_tests::{items, program};

use super::site::{KEY, SOCKETS, Site, WITHOUT_CAPABILITIES, XDP, command_on, run_on};

const NOBODY: u32 = 65_534;
/// The bits of `CAP_NET_ADMIN`, `CAP_NET_RAW` and `CAP_BPF`.
const CAPABILITIES: u64 = 1 << 12 | 1 << 13 | 1 << 39;

#[test]
#[ignore = "second tier"]
fn no_thread_keeps_the_capabilities() {
    let keys = "threads = 'two'\nmode = 'hovercraft++'\naggregator.address = \
                '10.77.0.101:7400'\ngateway.address = '10.77.0.102:7400'";
    let Some(mut site) = Site::enter(Network::Bridge, keys) else {
        return;
    };
    site.start_nodes([1]);
    start_unprivileged(&mut site, 2, SOCKETS);
    start_unprivileged(&mut site, 3, XDP);
    site.start(Role::Aggregator, Host::Aggregator, XDP);
    site.start(Role::Gateway, Host::Gateway, XDP);
    let load = site.init_with_load();
    site.wait_for_rings(Role::Node(3));

    for role in [
        Role::Node(1),
        Role::Node(2),
        Role::Node(3),
        Role::Aggregator,
        Role::Gateway,
    ] {
        let threads = fs::read_dir(format!("/proc/{}/task", site.process(role).pid())).unwrap();
        // A thread may exit meanwhile.
        let threads: Vec<_> = threads
            .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok())
            .collect();
        let uses_xdp = threads.iter().any(|status| status.contains("xdp-monitor"));
        assert_eq!(uses_xdp, role != Role::Node(2), "{role}");

        for status in &threads {
            for set in ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"] {
                let bits = status
                    .lines()
                    .find_map(|line| line.strip_prefix(set))
                    .unwrap();
                let kept = u64::from_str_radix(bits.trim(), 16).unwrap() & CAPABILITIES;
                assert_eq!(kept, 0, "{set} of a thread of {role}:\n{status}");
            }
        }
    }
    load.finish();
}

/// Starts a node as systemd would: as an ordinary user with ambient capabilities.
fn start_unprivileged(site: &mut Site, id: u16, template: &str) {
    // That user may not have access to the build directory, and only trusts a key file it owns.
    let binary = &PathBuf::from(format!("/run/hovercraft-{id}"));
    let key = &format!("/run/nobody-{id}.key");
    let config = &format!("/run/nobody-{id}.toml");
    fs::copy(program(), binary).unwrap();
    fs::copy(KEY, key).unwrap();
    fs::write(
        config,
        fs::read_to_string(template).unwrap().replace(KEY, key),
    )
    .unwrap();
    fs::set_permissions(binary, Permissions::from_mode(0o755)).unwrap();
    for path in [key, config] {
        chown(path, Some(NOBODY), None).unwrap();
    }

    // CAP_IPC_LOCK stands in for `LimitMEMLOCK=`, which root cannot raise in every container.
    let capabilities = "+net_raw,+net_admin,+bpf,+ipc_lock";
    let prefix = format!(
        "setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups --inh-caps={capabilities} \
         --ambient-caps={capabilities}"
    );
    let prefix: Vec<_> = prefix.split(' ').collect();
    site.launch(
        Role::Node(id),
        command_on(Host::Node(id), &prefix, binary),
        config,
    );
}

#[test]
#[ignore = "second tier"]
fn doctor_names_missing_capabilities_and_a_busy_interface() {
    let Some(mut site) = Site::enter(Network::Bridge, "") else {
        return;
    };
    assert_eq!(critical_findings(&[]), "");

    let findings = critical_findings(&WITHOUT_CAPABILITIES);
    assert!(
        findings.contains("CAP_NET_RAW, CAP_NET_ADMIN, CAP_BPF") && findings.contains("setcap"),
        "{findings}"
    );

    site.start_nodes(1..=3);
    site.init();
    let findings = critical_findings(&[]);
    assert!(
        findings.contains("another process has an XDP program"),
        "{findings}"
    );
}

/// Runs `doctor --before-start` on the host of node 1, and returns one line for each critical
/// finding.
fn critical_findings(prefix: &[&str]) -> String {
    let finished = run_on(
        Host::Node(1),
        prefix,
        &[
            "doctor",
            "--before-start",
            "--id",
            "1",
            "--json",
            "--config",
            XDP,
        ],
    );
    let report: Value =
        serde_json::from_str(&finished.stdout).unwrap_or_else(|_| panic!("{finished:?}"));
    let critical = items(&report["machine"])
        .iter()
        .filter(|finding| finding["severity"] == "critical");
    critical
        .map(Value::to_string)
        .collect::<Vec<_>>()
        .join("\n")
}
