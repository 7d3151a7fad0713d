//! Hosts on a bridge, their processes, and their counters.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::{fs, panic, thread};

use ::chaos::links::Links;
use ::chaos::namespaces::{Namespaces, check_xdp, output, sh};
use ::chaos::setup::{Host, Network, address};
use hovercraft_commands::processes::{Process, Role, wrapped_command};
use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::create_cluster;
use serde_json::Value;
use system_tests::load::Load;
use system_tests::{Finished, finish, items, program, until};

use crate::networks::{is_in_namespaces, nodes};

/// The configuration with `datapath = "xdp"`. Commands read it too, but must still use sockets.
pub(super) const XDP: &str = "/run/xdp.toml";
/// The same configuration with the default datapath.
pub(super) const SOCKETS: &str = "/run/sockets.toml";
pub(super) const KEY: &str = "/run/key";

/// A command prefix that drops the capabilities that the datapath needs.
pub(super) const WITHOUT_CAPABILITIES: [&str; 2] = [
    "setpriv",
    "--bounding-set=-net_raw,-net_admin,-bpf,-sys_admin",
];

/// Three hosts for nodes, two for network roles, and one for the clients.
pub(super) struct Site {
    namespaces: Namespaces,
    /// Keyed by role name.
    processes: BTreeMap<String, Process>,
}

impl Site {
    /// Sets up the hosts if called inside the namespaces. Otherwise reruns the calling test in them
    /// and returns `None`.
    ///
    /// `keys` are extra configuration lines.
    pub(super) fn enter(network: Network, keys: &str) -> Option<Self> {
        if !is_in_namespaces("xdp") {
            return None;
        }
        prerequisites::check("xdp", check_xdp())?;

        let hosts = [
            Host::Node(1),
            Host::Node(2),
            Host::Node(3),
            Host::Aggregator,
            Host::Gateway,
            Host::Clients,
        ];
        let namespaces = Namespaces::new(&hosts, network).unwrap();
        create_cluster(Path::new(KEY)).unwrap();

        let nodes = nodes(|id| format!("advertise = '{}:7400'", address(Host::Node(id))));
        let common = "durability = 'memory'\nclient.operation_timeout_ms = 60000";
        let text = format!("key_file = '{KEY}'\n{common}\n{keys}{nodes}");
        fs::write(XDP, format!("datapath = 'xdp'\n{text}")).unwrap();
        fs::write(SOCKETS, text).unwrap();
        Some(Self {
            namespaces,
            processes: BTreeMap::new(),
        })
    }

    pub(super) fn launch(&mut self, role: Role, mut command: Command, config: &str) {
        command.args(role.arguments(Path::new(config)));
        let process = Process::launch(role, &mut command, Path::new("/run")).unwrap();
        self.processes.insert(role.to_string(), process);
    }

    pub(super) fn start(&mut self, role: Role, host: Host, config: &str) {
        self.launch(role, command_on(host, &[], program()), config);
    }

    /// Starts these nodes with the `xdp` datapath.
    pub(super) fn start_nodes(&mut self, ids: impl IntoIterator<Item = u16>) {
        for id in ids {
            self.start(Role::Node(id), Host::Node(id), XDP);
        }
    }

    /// Initializes the cluster, and starts clients on sockets.
    pub(super) fn init_with_load(&self) -> Load {
        self.init();
        let load = load(SOCKETS);
        load.answered(50);
        load
    }

    pub(super) fn init(&self) {
        run_on(
            Host::Clients,
            &[],
            &["cluster", "init", "--timeout", "50", "--config", XDP],
        )
        .good();
        self.leader();
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub(super) fn kill(&mut self, id: u16) {
        self.processes
            .remove(&Role::Node(id).to_string())
            .expect("the node runs")
            .kill();
    }

    pub(super) fn process(&self, role: Role) -> &Process {
        &self.processes[&role.to_string()]
    }

    pub(super) fn filter(&self, links: &Links) {
        self.namespaces.filter(links).unwrap();
    }

    /// Polls `status --json` until all processes answer.
    pub(super) fn status(&self) -> Value {
        let mut status = Value::Null;
        until("all processes answer", || {
            let finished = run_on(Host::Clients, &[], &["status", "--json", "--config", XDP]);
            status =
                serde_json::from_str(&finished.stdout).unwrap_or_else(|_| panic!("{finished:?}"));
            reports(&status)
                .filter(|report| report["reachable"] == true)
                .count()
                == self.processes.len()
        });
        status
    }

    pub(super) fn leader(&self) -> u16 {
        let mut leader = None;
        until("a node leads", || {
            leader = self.status()["leader"].as_u64();
            leader.is_some()
        });
        leader.expect("the loop ends with a leader") as u16
    }

    /// Sums a process's counters that start with `prefix`. A node still waiting for its cluster may
    /// have none, which counts as 0.
    pub(super) fn counter(&self, role: Role, prefix: &str) -> u64 {
        try_sum(report(&self.status(), role), prefix).unwrap_or(0)
    }

    /// Waits until a [counter](Self::counter) has risen by `amount`.
    #[track_caller]
    pub(super) fn wait_for_rise(&self, role: Role, prefix: &str, amount: u64) {
        let before = self.counter(role, prefix);
        until(&format!("{prefix} of {role} rises"), || {
            self.counter(role, prefix) >= before + amount
        });
    }

    /// Waits until more datagrams have passed through a process's rings in both directions.
    #[track_caller]
    pub(super) fn wait_for_rings(&self, role: Role) {
        self.wait_for_rise(role, "socket.ring_received_datagrams.", 100);
        self.wait_for_rise(role, "socket.ring_transmitted_datagrams.", 100);
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if thread::panicking() {
            for (role, process) in &self.processes {
                eprintln!("log of {role}:\n{}", process.log_tail());
            }
        }
    }
}

fn reports(status: &Value) -> impl Iterator<Item = &Value> {
    items(&status["nodes"])
        .iter()
        .chain(items(&status["roles"]))
}

/// Returns the part of a status that describes one process.
pub(super) fn report(status: &Value, role: Role) -> &Value {
    let is_wanted = |report: &&Value| match role {
        Role::Node(id) => report["node"] == id,
        Role::Aggregator => report["role"] == "aggregator",
        Role::Gateway => report["role"] == "gateway",
        Role::FrontEnd(name) => report["role"] == name,
    };
    reports(status)
        .find(is_wanted)
        .expect("the configuration has this process")
}

/// Returns the sum of the counters whose names start with `prefix`. At least one must exist.
pub(super) fn sum(report: &Value, prefix: &str) -> u64 {
    try_sum(report, prefix).unwrap_or_else(|| panic!("no counter starts with {prefix}: {report}"))
}

fn try_sum(report: &Value, prefix: &str) -> Option<u64> {
    let counters = report["counters"].as_object()?;
    let values = counters
        .iter()
        .filter(|(name, _)| name.starts_with(prefix))
        .filter_map(|(_, value)| value.as_u64());
    values.reduce(|sum, value| sum + value)
}

/// Starts two clients with one operation in flight each, so that the nodes send single datagrams.
pub(super) fn load(config: &str) -> Load {
    on(Host::Clients, || {
        Load::start(&ClusterConfig::load(config).unwrap().client_options(), 2)
    })
}

/// Runs `work` in a host's namespace, which its threads and sockets inherit.
pub(super) fn on<T: Send>(host: Host, work: impl FnOnce() -> T + Send) -> T {
    let visit = || {
        Namespaces::move_thread(host).unwrap();
        work()
    };
    thread::scope(|scope| scope.spawn(visit).join())
        .unwrap_or_else(|panic| panic::resume_unwind(panic))
}

/// Returns the command that starts `binary` on a host, behind a prefix such as `setpriv`.
pub(super) fn command_on(host: Host, prefix: &[&str], binary: &Path) -> Command {
    let mut words = Namespaces::enter(host);
    words.extend(prefix.iter().map(Into::into));
    wrapped_command(&words, binary)
}

/// Runs `hovercraft` on a host until it exits.
pub(super) fn run_on(host: Host, prefix: &[&str], arguments: &[&str]) -> Finished {
    let mut command = command_on(host, prefix, program());
    command.args(arguments);
    finish(command, b"")
}

/// Whether an XDP program is attached to the interface of a host.
pub(super) fn is_attached(host: Host) -> bool {
    output(&format!("ip -n {} link show eth0", host.name()))
        .unwrap()
        .contains("xdp")
}

/// Recreates a host's interface with the same IP address and the given number of queues.
pub(super) fn recreate_interface(host: Host, queues: u32) {
    let name = host.name();
    let queues = format!("numtxqueues {queues} numrxqueues {queues}");
    sh(&format!(
        "ip link del v-{name} && ip link add v-{name} up master eth0 {queues} type veth peer name \
         eth0 {queues} netns {name} && ip -n {name} addr add {}/16 dev eth0 && ip -n {name} link \
         set eth0 up",
        address(host)
    ))
    .unwrap();
}

/// The kernel's counters for a host, which are independent of the datapath's own.
#[derive(Clone, Copy, Debug)]
pub(super) struct KernelCounters {
    /// Datagrams that were read from UDP sockets. A run that is one buffer counts once.
    pub(super) socket_received: u64,
    /// Datagrams that were written to UDP sockets, counted likewise.
    pub(super) socket_transmitted: u64,
    /// Frames that have arrived at the interface, including those for the rings.
    pub(super) frames_received: u64,
    pub(super) frames_transmitted: u64,
}

impl KernelCounters {
    pub(super) fn of(host: Host) -> Self {
        let snmp = on(host, || fs::read_to_string("/proc/thread-self/net/snmp")).unwrap();
        let lines: Vec<_> = snmp
            .lines()
            .filter(|line| line.starts_with("Udp:"))
            .collect();
        let udp: BTreeMap<_, _> = lines[0].split(' ').zip(lines[1].split(' ')).collect();

        let links = output(&format!(
            "ip -n {} -json -stats link show eth0",
            host.name()
        ))
        .unwrap();
        let links: Value = serde_json::from_str(&links).unwrap();
        let frames = |direction: &str| links[0]["stats64"][direction]["packets"].as_u64().unwrap();

        Self {
            socket_received: udp["InDatagrams"].parse().unwrap(),
            socket_transmitted: udp["OutDatagrams"].parse().unwrap(),
            frames_received: frames("rx"),
            frames_transmitted: frames("tx"),
        }
    }
}
