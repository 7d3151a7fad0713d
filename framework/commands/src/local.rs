//! A whole cluster on this machine: its directory, its configuration, and one process per node.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::{ClusterConfig, FanOut, LocalPorts};
use hovercraft_control::admin;
use hovercraft_control::node;
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use r2p2::Address;
use r2p2_udp::Clock;

use crate::naming::short_name;
use crate::output::{Failure, tell};
use crate::place::{self, ClusterFiles};
use crate::processes::{self, Event, Events, NodeCommand, Process, Role};

/// Time limit for a new cluster to elect a leader.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval between two status requests while waiting for the nodes of a local cluster.
const PACE: Duration = Duration::from_millis(5);

/// A running cluster. Dropping it kills all processes and removes all files.
#[derive(Debug)]
pub struct LocalCluster {
    // Fields are dropped in this order: the processes before the directory.
    /// The processes of the nodes by their ids, including those that have ended.
    pub nodes: BTreeMap<u16, Process>,
    /// The process of the aggregator. `None` unless the mode is `hovercraft++`.
    pub aggregator: Option<Process>,
    /// The process of the gateway. `None` unless the configuration has a gateway.
    pub(crate) gateway: Option<Process>,
    pub(crate) files: ClusterFiles,
    /// The configuration that all processes have read.
    pub config: ClusterConfig,
    node: NodeCommand,
    /// Whether `wait_ready` may still initialise a new cluster, if no node has data. `false` after
    /// its first call.
    may_be_new: bool,
    _ports: Option<PortBlock>,
}

impl LocalCluster {
    /// Returns the options for a client of this cluster. If the nodes run this program, the options
    /// include the name of their service.
    pub fn client_options(&self) -> ClientOptions {
        let service = match self.node {
            NodeCommand::Own(name) | NodeCommand::Recording(name) => Some(name.to_owned()),
            NodeCommand::Other(_) => None,
        };
        ClientOptions {
            service,
            ..self.config.client_options()
        }
    }

    /// Starts all processes of `config`. `node` starts each node.
    pub fn start(
        mut config: ClusterConfig,
        ports: Option<PortBlock>,
        files: ClusterFiles,
        node: NodeCommand,
    ) -> Result<Self, Failure> {
        config
            .runtime_dir
            .get_or_insert_with(|| files.runtime_dir());
        config.validate().map_err(|error| {
            Failure::usage(format!(
                "these options do not make a valid cluster: {error}"
            ))
        })?;
        let path = files.config();
        place::create_private(&path)
            .and_then(|mut file| file.write_all(config.to_toml().as_bytes()))
            .map_err(|error| {
                Failure::new(format!(
                    "cannot write the cluster's configuration {}: {error}",
                    path.display()
                ))
                .todo("Free some disk space, or choose another directory with --dir DIRECTORY.")
            })?;
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            aggregator: None,
            gateway: None,
            files,
            config,
            node,
            may_be_new: true,
            _ports: ports,
        };
        cluster.start_roles()?;
        cluster.start_missing()?;
        Ok(cluster)
    }

    /// Starts a process for every node that has no running process. With durability `memory` the
    /// node has lost its data, so it rejoins under a new identity (its next incarnation).
    pub fn start_missing(&mut self) -> Result<(), Failure> {
        for id in self.config.nodes.iter().map(|entry| entry.id) {
            if !self.nodes.get(&id).is_some_and(Process::alive) {
                let node = launch(
                    Role::Node(id),
                    &mut self.node.command(id, &self.files.config()),
                    &self.files,
                );
                let stopped = |failure: Failure| {
                    failure.means("The processes that were already running are stopped.")
                };
                self.nodes.insert(id, node.map_err(stopped)?);
            }
        }
        Ok(())
    }

    /// Starts the aggregator and the gateway, if the configuration has them and they are not
    /// running. They keep no durable state, so a new process can replace an old one.
    pub fn start_roles(&mut self) -> Result<(), Failure> {
        self.start_roles_among(&[Role::Aggregator, Role::Gateway])
    }

    /// Like [`start_roles`](Self::start_roles), but only for the roles in `wanted`.
    pub(crate) fn start_roles_among(&mut self, wanted: &[Role]) -> Result<(), Failure> {
        let aggregator = self
            .config
            .aggregator()
            .map(|_| (Role::Aggregator, &mut self.aggregator));
        let gateway = self
            .config
            .gateway
            .as_ref()
            .map(|_| (Role::Gateway, &mut self.gateway));
        for (role, process) in aggregator.into_iter().chain(gateway) {
            if wanted.contains(&role) && !process.as_ref().is_some_and(Process::alive) {
                let mut command = processes::this_program();
                *process = Some(launch(
                    role,
                    command.args(role.arguments(&self.files.config())),
                    &self.files,
                )?);
            }
        }
        Ok(())
    }

    /// Waits until every node is ready and there is a leader. The first call initializes a new
    /// cluster if no node has data. Returns the leader's id, or `None` if this program is asked to
    /// shut down while it waits.
    pub fn wait_ready(&mut self, events: &Events) -> Result<Option<u16>, Failure> {
        let clock = Clock::new();
        let mut deadline = clock.now() + START_TIMEOUT;
        let ids: Vec<u16> = self.nodes.keys().copied().collect();
        // The newest report of each node. A report has many packets, so with loss all of them
        // rarely arrive in the same round.
        let mut reports: Vec<StatusReport> = Vec::new();
        // After the first call, nodes without data have lost it.
        let mut may_be_new = std::mem::take(&mut self.may_be_new);
        loop {
            self.expect_all_alive("while the cluster was starting")?;
            for report in self.reports() {
                let older = reports.iter().find(|older| older.node == report.node);
                if let Some(index) = report
                    .halted
                    .filter(|_| older.is_none_or(|older| older.halted.is_none()))
                {
                    tell(format_args!(
                        "n{} is not ready: its service has panicked on entry {index}; see \
                         `hovercraft cluster skip`",
                        report.node
                    ));
                }
                // A long log takes its time, and only running nodes can skip an entry.
                if report.halted.is_some()
                    || older.is_some_and(|older| older.applied < report.applied)
                {
                    deadline = clock.now() + START_TIMEOUT;
                }
                reports.retain(|older| older.node != report.node);
                reports.push(report);
            }
            if may_be_new
                && reports.len() == ids.len()
                && reports.iter().all(|report| report.boot_id.is_some())
            {
                may_be_new = false;
                node::init(&self.config, START_TIMEOUT).or_else(|error| {
                    self.expect_all_alive("while the cluster was starting")?;
                    Err(Failure::new(format!("cannot begin the cluster: {error}")))
                })?;
            }
            let unready =
                |report: &StatusReport| Some(format!("n{}: {}", report.node, report.unready()?));
            let unready: Vec<String> = reports.iter().filter_map(unready).collect();
            if let (Some(leader), true) = (
                leader_of(&reports),
                reports.len() == ids.len() && unready.is_empty(),
            ) {
                return Ok(Some(leader));
            }
            if clock.now() >= deadline {
                let silent: Vec<_> = ids
                    .iter()
                    .filter(|id| !reports.iter().any(|report| report.node == u32::from(**id)))
                    .collect();
                let why = if silent.is_empty() {
                    format!(
                        "All nodes answer, but are not ready: {}.",
                        unready.join("; ")
                    )
                } else {
                    format!("These nodes do not answer: {silent:?}.")
                };
                let logs: Vec<_> = self.nodes.values().map(Process::log_tail).collect();
                return Err(Failure::new(format!(
                    "the cluster was not ready within {START_TIMEOUT:?}"
                ))
                .means(format!(
                    "{why} The nodes' logs end with:\n{}",
                    logs.join("\n")
                ))
                .todo(
                    "Try again if this machine is very busy. Try --fan-out unicast if a firewall \
                     filters multicast on loopback.",
                ));
            }
            if events.wait(PACE) == Some(Event::Stop) {
                return Ok(None);
            }
        }
    }

    /// Fails if a node or the aggregator has ended since the last call. `when` completes the
    /// sentence of the error.
    pub fn expect_all_alive(&mut self, when: &str) -> Result<(), Failure> {
        for (role, node) in self.processes().filter(|(role, _)| *role != Role::Gateway) {
            if let Some(status) = node.just_ended() {
                return Err(
                    Failure::new(format!("{role} {} {when}", processes::describe(status)))
                        .means(format!("Its log ends with:\n{}", node.log_tail()))
                        .todo("The whole cluster is stopped. Fix the cause, then start it again."),
                );
            }
        }
        Ok(())
    }

    /// Status reports of the nodes that are not known to have ended, and that answer in time.
    pub fn reports(&self) -> Vec<StatusReport> {
        let alive: Vec<u16> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.alive())
            .map(|(id, _)| *id)
            .collect();
        self.ask(&alive)
    }

    /// Status reports of those nodes of `ids` that answer in time.
    pub(crate) fn ask(&self, ids: &[u16]) -> Vec<StatusReport> {
        let options = ClientOptions {
            timeout: STATUS_TIMEOUT,
            ..self.config.client_options()
        };
        ask_all(&options, ids)
            .into_iter()
            .filter_map(Result::ok)
            .collect()
    }

    /// The current leader. `None` if no running node reports itself as the leader.
    pub fn leader(&self) -> Option<u16> {
        leader_of(&self.reports())
    }

    /// All processes with their roles, including those that have ended.
    pub fn processes(&mut self) -> impl Iterator<Item = (Role, &mut Process)> {
        let nodes = self
            .nodes
            .iter_mut()
            .map(|(id, node)| (Role::Node(*id), node));
        let aggregator = self
            .aggregator
            .as_mut()
            .map(|process| (Role::Aggregator, process));
        nodes.chain(aggregator).chain(
            self.gateway
                .as_mut()
                .map(|process| (Role::Gateway, process)),
        )
    }

    /// Stops all processes gracefully. Returns the roles of those that had to be killed.
    pub fn stop(&mut self, events: &Events) -> Vec<Role> {
        processes::stop_all(self.processes().collect(), events)
    }
}

/// Starts the process for `role` with `command`, and appends its output to a log in the cluster's
/// directory.
pub(crate) fn launch(
    role: Role,
    command: &mut Command,
    files: &ClusterFiles,
) -> Result<Process, Failure> {
    Process::launch(role, command, files.directory())
        .map_err(|error| Failure::new(format!("cannot start the process of {role}: {error}")))
}

/// Requests the status of several nodes in parallel.
pub fn ask_all(
    options: &ClientOptions,
    ids: &[u16],
) -> Vec<Result<StatusReport, admin::StatusError>> {
    std::thread::scope(|scope| {
        let ask = |id: &u16| {
            let node = NodeId(*id);
            scope.spawn(move || admin::status(options, node))
        };
        let asked: Vec<_> = ids.iter().map(ask).collect();
        asked
            .into_iter()
            .map(|asked| {
                asked
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
            .collect()
    })
}

/// The leader with the highest term, or the node of an unreplicated service.
pub fn leader_of<'a>(reports: impl IntoIterator<Item = &'a StatusReport>) -> Option<u16> {
    let leads = |report: &&StatusReport| report.role == "leader" || report.role == "unreplicated";
    let leader = reports
        .into_iter()
        .filter(leads)
        .max_by_key(|report| report.term)?;
    u16::try_from(leader.node).ok()
}

/// Creates the configuration of a new local cluster. Returns it with a reservation that holds its
/// ports until it is dropped, and an optional note for the user.
///
/// If `fan_out` is `None`, multicast is used if it works here. Otherwise unicast is used, and the
/// note says why.
pub fn new_config(
    nodes: usize,
    fan_out: Option<FanOut>,
) -> Result<(ClusterConfig, PortBlock, Option<String>), Failure> {
    let ports = PortBlock::reserve()?;
    let mut config = ClusterConfig::local(nodes, &ports.ports);
    config.fan_out = fan_out.unwrap_or_default();
    match (config.fan_out_works(), fan_out) {
        (Ok(()), _) => Ok((config, ports, None)),
        (Err(error), None) => {
            config.fan_out = FanOut::Unicast;
            Ok((
                config,
                ports,
                Some(format!(
                    "IP multicast does not work here, so clients send each request to every node \
                     by unicast: {error}"
                )),
            ))
        }
        (Err(error), Some(_)) => Err(Failure::new(format!(
            "IP multicast does not work here: {error}"
        ))
        .means("Requests would not reach the nodes.")
        .todo("Use --fan-out unicast, or leave out --fan-out.")),
    }
}

/// The ports and multicast addresses of one local cluster. The ports are reserved, so that other
/// clusters on this machine do not use them.
#[derive(Debug)]
pub struct PortBlock {
    ports: LocalPorts,
    /// Listener on the first port of this cluster's range of ports. It accepts no connections: it
    /// reserves the range, because only one process can bind the TCP port.
    _reserved: TcpListener,
}

impl PortBlock {
    /// Returns the address in this block of ports that is reserved for the local cluster's gateway.
    pub(crate) fn gateway(&self) -> Address {
        self.ports.gateway()
    }

    fn reserve() -> Result<Self, Failure> {
        // Stays below the range from which Linux assigns ephemeral ports.
        let bases = (LocalPorts::BASE_DEFAULT..32_768 - LocalPorts::SPAN)
            .step_by(usize::from(LocalPorts::SPAN));
        for base in bases {
            let Ok(reserved) = TcpListener::bind((Ipv4Addr::LOCALHOST, base)) else {
                continue;
            };
            let free = |port| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok();
            if (base..base + LocalPorts::SPAN).all(free) {
                return Ok(Self {
                    ports: LocalPorts::from_base(base).with_own_groups(),
                    _reserved: reserved,
                });
            }
        }
        Err(
            Failure::new("no block of ports is free for a cluster on this machine")
                .means(format!(
                    "Every block of {} UDP ports from {} to 32767 has a port in use.",
                    LocalPorts::SPAN,
                    LocalPorts::BASE_DEFAULT
                ))
                .todo(
                    "Stop other clusters (`ss -ulnp` lists the processes), or choose the ports in \
                     a configuration and start it with --config FILE.",
                ),
        )
    }
}

/// Number of running nodes and what it means, such as "2 of 3 nodes are left, the cluster continues
/// (a majority is 2)".
pub(crate) fn majority_note(alive: usize, nodes: usize) -> String {
    let majority = nodes / 2 + 1;
    let are = if alive == 1 { "is" } else { "are" };
    match (alive, alive >= majority) {
        (0, _) => format!("none of {nodes} nodes is left"),
        (_, true) => format!(
            "{alive} of {nodes} nodes {are} left, the cluster continues (a majority is {majority})"
        ),
        (_, false) => format!(
            "{alive} of {nodes} nodes {are} left, fewer than a majority ({majority}): requests \
             get no reply. Stop with Ctrl-C"
        ),
    }
}

/// Returns the default directory for the report of a demo. It is new for each process, and is not
/// removed at the end.
pub(crate) fn report_directory() -> PathBuf {
    std::env::temp_dir().join(format!("{}-demo-{}", short_name(), std::process::id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_clusters_reserve_different_ports() {
        let one = PortBlock::reserve().expect("ports");
        let two = PortBlock::reserve().expect("ports");
        assert_ne!(one.ports, two.ports);
    }

    #[test]
    fn the_note_says_whether_a_majority_is_left() {
        assert!(majority_note(2, 3).contains("continues"));
        assert!(majority_note(1, 3).contains("fewer than a majority (2)"));
        assert!(majority_note(2, 4).contains("fewer than a majority (3)"));
        assert!(majority_note(0, 3).contains("none"));
    }

    #[test]
    fn the_leader_of_the_highest_term_wins() {
        let report = |node, role: &str, term| StatusReport {
            node,
            role: role.into(),
            term,
            ..StatusReport::default()
        };
        assert_eq!(
            leader_of(&[
                report(1, "leader", 3),
                report(2, "leader", 4),
                report(3, "follower", 4)
            ]),
            Some(2)
        );
        assert_eq!(leader_of(&[report(1, "candidate", 3)]), None);
        assert_eq!(leader_of(&[report(1, "unreplicated", 0)]), Some(1));
    }
}
