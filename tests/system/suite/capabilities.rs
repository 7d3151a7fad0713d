//! Servers whose binary was granted network capabilities, without kernel bypass.

use std::fs::{self, File, Permissions};
use std::net::UdpSocket;
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;
use std::time::Duration;

use hovercraft::config::{ClusterConfig, Mode, RouterChoice, RouterSection};
use hovercraft_commands::processes::Process;
use system_tests::{Scratch, program, unicast_config, until};

const NOBODY: u32 = 65_534;
/// The documented capabilities for a router's raw socket, and for kernel bypass.
const GRANTS: [&str; 2] = ["+net_raw", "+net_raw,+net_admin,+bpf"];

#[test]
fn a_router_with_plain_servers_and_its_nodes_keep_no_capabilities() {
    for grant in GRANTS {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut config = unicast_config(2);
        let address = config.nodes.pop().unwrap().requests;
        config.mode = Mode::Unreplicated;
        config.router = Some(RouterSection {
            address,
            servers: vec![server.local_addr().unwrap().into()],
            choice: RouterChoice::RoundRobin,
            ..RouterSection::default()
        });
        let Some(host) = Host::new(grant, config) else {
            return;
        };

        let router = host.start("router");
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        server
            .set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();
        until(
            "the raw socket forwards a request from the client's address",
            || {
                client
                    .send_to(b"\xcc\x08\x00\xc0\x00\x01\x00\x01x", address)
                    .unwrap();
                server
                    .recv_from(&mut [0; 64])
                    .is_ok_and(|(_, from)| from == client.local_addr().unwrap())
            },
        );
        assert_no_capabilities(&router);
        assert_no_capabilities(&host.start("node --id 1"));
    }
}

#[test]
fn front_ends_and_the_archiver_keep_no_capabilities() {
    let Some(host) = Host::new(GRANTS[1], unicast_config(1)) else {
        return;
    };
    for command in [
        "http --listen 127.0.0.1:0",
        "redis --listen 127.0.0.1:0",
        "cluster backup --follow archive",
    ] {
        assert_no_capabilities(&host.start(command));
    }
}

/// The files of an ordinary user whose processes start with capabilities.
struct Host {
    grant: &'static str,
    directory: Scratch,
}

impl Host {
    fn new(grant: &'static str, mut config: ClusterConfig) -> Option<Self> {
        let can_grant = as_nobody(grant)
            .arg("true")
            .output()
            .is_ok_and(|output| output.status.success());
        let why = "the test needs setpriv, and the capabilities that it grants";
        prerequisites::check("root", prerequisites::holds(can_grant, why))?;

        let directory = Scratch::new();
        config.insecure = true;
        config.runtime_dir = Some(directory.path("run").into());
        fs::write(directory.path("cluster.toml"), config.to_toml()).unwrap();
        // That user may not have access to the build directory. `cp` keeps the open file out of the
        // processes that other tests fork, which would prevent its execution.
        let copied = Command::new("cp")
            .arg(program())
            .arg(directory.path("hovercraft"))
            .status();
        assert!(copied.unwrap().success());
        for path in ["", "cluster.toml", "hovercraft"].map(|name| directory.path(name)) {
            fs::set_permissions(&path, Permissions::from_mode(0o700)).unwrap();
            chown(&path, Some(NOBODY), None).unwrap();
        }
        Some(Self { grant, directory })
    }

    /// Starts a server, and waits for its signal thread, which is among the last that it spawns.
    fn start(&self, arguments: &str) -> Process {
        let log = self.directory.path("log");
        let output = File::create(&log).unwrap();
        let mut command = as_nobody(self.grant);
        command
            .arg("./hovercraft")
            .args(arguments.split(' '))
            .args(["--config", "cluster.toml"])
            .current_dir(self.directory.path(""))
            .stdout(output.try_clone().unwrap())
            .stderr(output);

        let mut process = Process::spawn(&mut command).unwrap();
        until(&format!("`{arguments}` has started"), || {
            assert!(
                process.status().is_none(),
                "{arguments}: {:?}",
                fs::read_to_string(&log)
            );
            threads(&process)
                .iter()
                .any(|status| status.starts_with("Name:\tsignals"))
        });
        process
    }
}

fn as_nobody(grant: &str) -> Command {
    let options = format!(
        "--reuid={NOBODY} --regid={NOBODY} --clear-groups --pdeathsig=keep --inh-caps={grant} \
         --ambient-caps={grant}"
    );
    let mut command = Command::new("setpriv");
    command.args(options.split(' '));
    command
}

/// Returns the status file of each thread.
fn threads(process: &Process) -> Vec<String> {
    fs::read_dir(format!("/proc/{}/task", process.pid()))
        .unwrap()
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok())
        .collect()
}

#[track_caller]
fn assert_no_capabilities(process: &Process) {
    // The logging thread drops its own, and may not have run yet. The effective and ambient sets
    // are subsets of the permitted one.
    until("no thread has a capability", || {
        threads(process)
            .iter()
            .all(|status| status.contains("CapPrm:\t0000000000000000"))
    });
}
