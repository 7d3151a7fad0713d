//! A whole cluster on this machine, with one process per node.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::{ClusterConfig, Durability, FanOut, LocalPorts};
use hovercraft_control::admin;
use hovercraft_control::node;
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use hovercraft_runtime::node::{has_died_in_call, longest_call};
use r2p2::{Address, Instant};
use r2p2_udp::Clock;

use crate::cluster_files::{self, ClusterFiles};
use crate::naming::short_name;
use crate::output::{Failure, tell};
use crate::processes::{self, Event, Events, NodeCommand, Process, Role};

/// How long a starting cluster may go without making progress.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const STATUS_TIMEOUT: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Limits each node's restarts within [`CRASH_WINDOW`]. One bad write takes two, and so does each
/// attempt of a bad timer, of which there are about seven before they become rare.
const CRASHES_MAX: usize = 20;
const CRASH_WINDOW: Duration = Duration::from_secs(60);

/// A running cluster. Dropping it kills its processes and removes its files.
#[derive(Debug)]
pub struct LocalCluster {
    // Field order matters: the processes must be dropped before their directory.
    /// Node processes by id, including those that have exited.
    pub nodes: BTreeMap<u16, Process>,
    /// Only present in `hovercraft++` mode.
    pub aggregator: Option<Process>,
    pub(crate) gateway: Option<Process>,
    pub(crate) files: ClusterFiles,
    /// The configuration that the processes were started with.
    pub config: ClusterConfig,
    node_command: NodeCommand,
    may_initialize: bool,
    clock: Clock,
    /// The nodes that were restarted after a crash within [`CRASH_WINDOW`], and when.
    crashes: Vec<(u16, Instant)>,
    _ports: Option<PortBlock>,
}

impl LocalCluster {
    /// Returns client options for this cluster, with the service name if the nodes run this binary.
    pub fn client_options(&self) -> ClientOptions {
        let service = match self.node_command {
            NodeCommand::ThisBinary(name) | NodeCommand::Recording(name) => Some(name.to_owned()),
            NodeCommand::External(_) => None,
        };
        ClientOptions {
            service,
            ..self.config.client_options()
        }
    }

    /// Starts all processes in `config`, using `node` to launch the nodes.
    pub fn start(
        mut config: ClusterConfig,
        ports: Option<PortBlock>,
        files: ClusterFiles,
        node: NodeCommand,
    ) -> Result<Self, Failure> {
        config
            .runtime_dir
            .get_or_insert_with(|| files.runtime_dir());
        validate(&config)?;

        let path = files.config();
        cluster_files::create_private(&path)
            .and_then(|mut file| file.write_all(config.to_toml().as_bytes()))
            .map_err(|error| {
                Failure::new(format!(
                    "cannot write the cluster's configuration {}: {error}",
                    path.display()
                ))
                .todo("Free up disk space, or choose another directory with --dir DIRECTORY.")
            })?;

        let mut cluster = Self {
            nodes: BTreeMap::new(),
            aggregator: None,
            gateway: None,
            files,
            config,
            node_command: node,
            may_initialize: true,
            clock: Clock::new(),
            crashes: Vec::new(),
            _ports: ports,
        };
        cluster.start_roles()?;
        cluster.start_missing_nodes()?;
        Ok(cluster)
    }

    /// Starts every node that isn't running. One without durability rejoins as a new incarnation.
    pub fn start_missing_nodes(&mut self) -> Result<(), Failure> {
        for id in self.config.nodes.iter().map(|entry| entry.id) {
            if self.nodes.get(&id).is_some_and(Process::is_alive) {
                continue;
            }

            let mut command = self.node_command.command(id, &self.files.config());
            let node = launch(Role::Node(id), &mut command, &self.files).map_err(|failure| {
                failure.means("The processes that were already running have been stopped.")
            })?;
            self.nodes.insert(id, node);
        }
        Ok(())
    }

    /// Restarts node `id` if it is durable and has crashed by itself, as after a stack overflow,
    /// and returns whether it did. A node that the user has killed stays dead.
    pub(crate) fn restart_if_crashed(&mut self, id: u16, status: ExitStatus) -> bool {
        let now = self.clock.now();
        self.crashes.retain(|(_, at)| now.since(*at) < CRASH_WINDOW);
        let crashes = self.crashes.iter().filter(|(node, _)| *node == id).count();
        let has_crashed = match status.signal() {
            Some(signal) => matches!(
                signal,
                libc::SIGABRT | libc::SIGSEGV | libc::SIGBUS | libc::SIGILL | libc::SIGTRAP
            ),
            // The service may have called `process::exit`.
            None => (self.config.node_dir(NodeId(id))).is_ok_and(|it| has_died_in_call(&it)),
        };
        if !has_crashed || self.config.durability() == Durability::Memory {
            return false;
        }
        if crashes >= CRASHES_MAX {
            tell(format_args!(
                "node {id} has crashed over {CRASHES_MAX} times in {CRASH_WINDOW:?}, so it is not \
                 started again"
            ));
            return false;
        }

        self.crashes.push((id, now));
        tell(format_args!(
            "node {id} {}; starting it again. Its log names the method: {}",
            processes::describe_exit(status),
            Role::Node(id).log(self.files.directory()).display()
        ));
        let mut command = self.node_command.command(id, &self.files.config());
        launch(Role::Node(id), &mut command, &self.files)
            .map(|node| self.nodes.insert(id, node))
            .map_err(tell)
            .is_ok()
    }

    /// Starts the configured aggregator and gateway, unless they are already running.
    pub fn start_roles(&mut self) -> Result<(), Failure> {
        self.start_roles_among(&[Role::Aggregator, Role::Gateway])
    }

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
            if wanted.contains(&role) && !process.as_ref().is_some_and(Process::is_alive) {
                let mut command = processes::current_binary_command();
                command.args(role.arguments(&self.files.config()));
                *process = Some(launch(role, &mut command, &self.files)?);
            }
        }
        Ok(())
    }

    /// Waits until all nodes are ready and returns the leader's id, or `None` on a stop signal.
    ///
    /// The first call initializes the cluster if no node has data.
    pub fn wait_ready(&mut self, events: &Events) -> Result<Option<u16>, Failure> {
        let clock = Clock::new();
        let mut deadline = clock.now() + START_TIMEOUT;
        let ids: Vec<u16> = self.nodes.keys().copied().collect();
        // Keep each node's latest report. Reports span many packets, so under loss they rarely all
        // arrive in the same round.
        let mut reports: Vec<StatusReport> = Vec::new();
        // After the first call, a node without data must have lost it.
        let mut may_be_new = std::mem::take(&mut self.may_initialize);

        loop {
            // The log may hold a write that kills the nodes until they give up on it.
            while let Some((role, status)) = self.take_exit() {
                if !matches!(role, Role::Node(id) if self.restart_if_crashed(id, status)) {
                    return Err(self.exit_failure(role, status, "while the cluster was starting"));
                }
            }
            for report in self.reports() {
                let previous = reports.iter().find(|previous| previous.node == report.node);
                let was_halted = previous.is_some_and(|previous| previous.halted.is_some());
                if let Some(index) = report.halted
                    && !was_halted
                {
                    tell(format_args!(
                        "n{} is not ready: its service panicked on entry {index}; see `hovercraft \
                         cluster skip`, or delete the data with `hovercraft up --fresh`",
                        report.node
                    ));
                }

                // Extend the deadline while a node replays a long log, is in a long call, or is
                // halted and must stay up for `cluster skip`.
                let has_progressed =
                    previous.is_some_and(|previous| previous.applied < report.applied);
                if has_progressed || report.halted.is_some() || !longest_call(&report).is_zero() {
                    deadline = clock.now() + START_TIMEOUT;
                }

                reports.retain(|previous| previous.node != report.node);
                reports.push(report);
            }

            let all_answered = reports.len() == ids.len();
            // Only a node that is waiting for a cluster reports a boot id.
            if may_be_new && all_answered && reports.iter().all(|report| report.boot_id.is_some()) {
                may_be_new = false;
                if let Err(error) = node::init(&self.config, START_TIMEOUT) {
                    self.expect_all_alive("while the cluster was starting")?;
                    return Err(Failure::new(format!(
                        "cannot initialize the cluster: {error}"
                    )));
                }
            }

            let all_ready = all_answered && reports.iter().all(|report| report.unready().is_none());
            if all_ready && let Some(leader) = leader_of(&reports) {
                return Ok(Some(leader));
            }
            if clock.now() >= deadline {
                return Err(self.not_ready_failure(&ids, &reports));
            }
            if events.wait(POLL_INTERVAL) == Some(Event::Stop) {
                return Ok(None);
            }
        }
    }

    fn not_ready_failure(&self, ids: &[u16], reports: &[StatusReport]) -> Failure {
        let silent: Vec<_> = ids
            .iter()
            .filter(|id| !reports.iter().any(|report| report.node == u32::from(**id)))
            .collect();
        let explanation = if silent.is_empty() {
            let reasons: Vec<String> = reports
                .iter()
                .filter_map(|report| Some(format!("n{}: {}", report.node, report.unready()?)))
                .collect();
            format!(
                "All nodes answer, but are not ready: {}.",
                reasons.join("; ")
            )
        } else {
            format!("These nodes do not answer: {silent:?}.")
        };

        let logs: Vec<_> = self.nodes.values().map(Process::log_tail).collect();
        Failure::new(format!(
            "the cluster was not ready within {START_TIMEOUT:?}"
        ))
        .means(format!(
            "{explanation} The nodes' logs end with:\n{}",
            logs.join("\n")
        ))
        .todo(
            "Try again if this machine is very busy. Try --fan-out unicast if a firewall \
                 filters multicast on loopback.",
        )
    }

    /// Fails if a node or the aggregator has exited since the last call. `when` is appended to the
    /// error message.
    pub fn expect_all_alive(&mut self, when: &str) -> Result<(), Failure> {
        match self.take_exit() {
            Some((role, status)) => Err(self.exit_failure(role, status, when)),
            None => Ok(()),
        }
    }

    fn take_exit(&mut self) -> Option<(Role, ExitStatus)> {
        self.processes()
            .filter(|(role, _)| *role != Role::Gateway)
            .find_map(|(role, process)| Some((role, process.poll_new_exit()?)))
    }

    fn exit_failure(&mut self, role: Role, status: ExitStatus, when: &str) -> Failure {
        let process = self.processes().find(|(other, _)| *other == role);
        let log = process.map(|(_, process)| process.log_tail());
        Failure::new(format!(
            "{role} {} {when}",
            processes::describe_exit(status)
        ))
        .means(format!("Its log ends with:\n{}", log.unwrap_or_default()))
        .todo("The whole cluster was stopped. Fix the cause and start it again.")
    }

    /// Returns the reports of the running nodes that answer in time.
    pub fn reports(&self) -> Vec<StatusReport> {
        let alive: Vec<u16> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.is_alive())
            .map(|(id, _)| *id)
            .collect();
        self.reports_of(&alive)
    }

    pub(crate) fn reports_of(&self, ids: &[u16]) -> Vec<StatusReport> {
        let options = ClientOptions {
            timeout: STATUS_TIMEOUT,
            ..self.config.client_options()
        };
        query_statuses(&options, ids)
            .into_iter()
            .filter_map(Result::ok)
            .collect()
    }

    /// Returns the running node that claims to be the leader, if any.
    pub fn leader(&self) -> Option<u16> {
        leader_of(&self.reports())
    }

    /// Yields every process with its role, including those that have exited.
    pub fn processes(&mut self) -> impl Iterator<Item = (Role, &mut Process)> {
        let nodes = self
            .nodes
            .iter_mut()
            .map(|(id, node)| (Role::Node(*id), node));
        let aggregator = self
            .aggregator
            .as_mut()
            .map(|process| (Role::Aggregator, process));
        let gateway = self
            .gateway
            .as_mut()
            .map(|process| (Role::Gateway, process));
        nodes.chain(aggregator).chain(gateway)
    }

    /// Stops all processes gracefully, and returns those that had to be killed.
    pub fn stop(&mut self, events: &Events) -> Vec<Role> {
        processes::stop_all(self.processes().collect(), events)
    }
}

pub(crate) fn validate(config: &ClusterConfig) -> Result<(), Failure> {
    config.validate().map_err(|error| {
        Failure::usage(format!(
            "these options do not make a valid cluster: {error}"
        ))
    })
}

pub(crate) fn launch(
    role: Role,
    command: &mut Command,
    files: &ClusterFiles,
) -> Result<Process, Failure> {
    Process::launch(role, command, files.directory())
        .map_err(|error| Failure::new(format!("cannot start {role}: {error}")))
}

/// Requests the status of several nodes in parallel.
pub fn query_statuses(
    options: &ClientOptions,
    ids: &[u16],
) -> Vec<Result<StatusReport, admin::StatusError>> {
    std::thread::scope(|scope| {
        let spawn_query = |id: &u16| {
            let node = NodeId(*id);
            scope.spawn(move || admin::status(options, node))
        };
        let threads: Vec<_> = ids.iter().map(spawn_query).collect();
        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
            .collect()
    })
}

/// Returns the leader with the highest term, or an unreplicated node.
pub fn leader_of<'a>(reports: impl IntoIterator<Item = &'a StatusReport>) -> Option<u16> {
    let is_leader =
        |report: &&StatusReport| report.role == "leader" || report.role == "unreplicated";
    let leader = reports
        .into_iter()
        .filter(is_leader)
        .max_by_key(|report| report.term)?;
    u16::try_from(leader.node).ok()
}

/// Returns the configuration for a new local cluster, its port reservation, and any note for the
/// user.
///
/// Without `fan_out`, this falls back to unicast if multicast doesn't work, and the note says why.
pub fn new_config(
    nodes: usize,
    fan_out: Option<FanOut>,
) -> Result<(ClusterConfig, PortBlock, Option<String>), Failure> {
    let ports = PortBlock::reserve()?;
    let mut config = ClusterConfig::local(nodes, &ports.ports);
    config.fan_out = fan_out.unwrap_or_default();
    match (config.probe_multicast(), fan_out) {
        (Ok(()), _) => Ok((config, ports, None)),
        (Err(error), None) => {
            config.fan_out = FanOut::Unicast;
            let note = format!(
                "IP multicast does not work here, so clients send each request to every node by \
                 unicast: {error}"
            );
            Ok((config, ports, Some(note)))
        }
        (Err(error), Some(_)) => Err(Failure::new(format!(
            "IP multicast does not work here: {error}"
        ))
        .means("Requests would not reach the nodes.")
        .todo("Use --fan-out unicast, or omit --fan-out.")),
    }
}

/// A local cluster's ports and multicast addresses, reserved until dropped.
#[derive(Debug)]
pub struct PortBlock {
    ports: LocalPorts,
    /// Holding the block's first TCP port is what keeps other clusters out.
    _reserved: TcpListener,
}

impl PortBlock {
    pub(crate) fn gateway(&self) -> Address {
        self.ports.gateway()
    }

    fn reserve() -> Result<Self, Failure> {
        // Stay below Linux's ephemeral port range.
        let bases = (LocalPorts::BASE_DEFAULT..32_768 - LocalPorts::SPAN)
            .step_by(usize::from(LocalPorts::SPAN));
        for base in bases {
            let Ok(reserved) = TcpListener::bind((Ipv4Addr::LOCALHOST, base)) else {
                continue;
            };
            let is_free = |port| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok();
            if (base..base + LocalPorts::SPAN).all(is_free) {
                return Ok(Self {
                    ports: LocalPorts::from_base(base).with_own_groups(),
                    _reserved: reserved,
                });
            }
        }

        let note = format!(
            "Every block of {} UDP ports from {} to 32767 has a port in use.",
            LocalPorts::SPAN,
            LocalPorts::BASE_DEFAULT
        );
        let advice = "Stop other clusters (`ss -ulnp` lists the processes), or choose the ports in \
                              a configuration file and pass it with --config FILE.";
        Err(
            Failure::new("no block of ports is free for a cluster on this machine")
                .means(note)
                .todo(advice),
        )
    }
}

pub(crate) fn majority_note(alive: usize, nodes: usize) -> String {
    let majority = nodes / 2 + 1;
    let are = if alive == 1 { "is" } else { "are" };
    if alive == 0 {
        format!("none of {nodes} nodes is left")
    } else if alive >= majority {
        format!(
            "{alive} of {nodes} nodes {are} left, the cluster continues (a majority is {majority})"
        )
    } else {
        format!(
            "{alive} of {nodes} nodes {are} left, fewer than a majority ({majority}): requests get \
             no reply. Stop with Ctrl-C"
        )
    }
}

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
