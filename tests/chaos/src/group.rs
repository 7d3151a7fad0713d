//! Starts and tracks the cluster's processes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::thread;

use hovercraft_config::ClusterConfig;
use r2p2::Instant;

use super::machine::Machine;
use super::process::Process;
use super::setup::{Host, Setup};

/// A node's process and desired state.
#[derive(Debug)]
pub struct Node {
    /// Node id.
    pub id: u16,
    /// The node's process.
    pub process: Process,
    /// Only in a run with power cuts. Declared after the process, which uses its disk.
    pub(super) machine: Option<Machine>,
    /// Whether the node should be running.
    pub wanted: bool,
    /// Latest incarnation seen as a voter, or 0 if none was.
    pub incarnation: u32,
    /// The incarnation that lost its state, until a later one becomes a voter.
    pub lost: Option<u32>,
    /// Whether the node's removal was requested, which allows it to exit.
    pub leaving: bool,
    /// Whether the node was removed and hasn't become a voter since.
    pub was_removed: bool,
}

impl Node {
    pub(super) fn machine(&mut self) -> &mut Machine {
        self.machine.as_mut().expect("the run has power cuts")
    }
}

/// A process that exited without being killed.
#[derive(Debug)]
pub struct Exited {
    /// Where it ran.
    pub host: Host,
    /// Exit status.
    pub status: ExitStatus,
    /// Last lines of its log.
    pub log_tail: String,
}

/// All processes of the cluster.
#[derive(Debug)]
pub struct Group {
    /// The nodes, ordered by id.
    pub nodes: Vec<Node>,
    /// The aggregator and gateway. They have no durable state, so any fault is allowed.
    pub roles: Vec<Process>,
    program: PathBuf,
    directory: PathBuf,
    config: PathBuf,
}

impl Group {
    /// Writes the configuration files and creates any emulated disks, without starting a process.
    ///
    /// # Errors
    /// Fails if a file can't be written or a disk can't be mounted.
    pub fn new(
        setup: &Setup,
        config: &ClusterConfig,
        program: &Path,
        directory: &Path,
    ) -> io::Result<Self> {
        for host in setup.hosts() {
            let host_config = ClusterConfig {
                datapath: setup.datapath(host).to_owned(),
                ..config.clone()
            };
            fs::write(config_of(host, directory), setup.with_names(&host_config))?;
        }

        let machine = |id| {
            let boot_id = directory.join(format!("n{id}.boot-id"));
            Machine::new(data_of(id, directory), boot_id)
        };
        let node = |id| {
            Ok(Node {
                machine: setup.has_power_cuts().then(|| machine(id)).transpose()?,
                id,
                process: Process::new(Host::Node(id), directory),
                wanted: !setup.is_spare(id),
                incarnation: u32::from(!setup.is_spare(id)),
                lost: None,
                leaving: false,
                was_removed: false,
            })
        };
        Ok(Self {
            nodes: setup.ids().map(node).collect::<io::Result<_>>()?,
            roles: setup
                .roles()
                .into_iter()
                .map(|role| Process::new(role, directory))
                .collect(),
            program: program.to_owned(),
            directory: directory.to_owned(),
            config: config_of(Host::Clients, directory),
        })
    }

    /// Returns the node with this id.
    ///
    /// # Panics
    /// Panics if there is no such node.
    pub fn node(&mut self, id: u16) -> &mut Node {
        &mut self.nodes[usize::from(id) - 1]
    }

    /// Returns the process on `host`, if any.
    pub fn process(&mut self, host: Host) -> Option<&mut Process> {
        self.processes().find(|process| process.host == host)
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.nodes
            .iter_mut()
            .map(|node| &mut node.process)
            .chain(&mut self.roles)
    }

    /// Returns the ids of the running nodes, including paused ones.
    pub fn running(&self) -> Vec<u16> {
        self.nodes
            .iter()
            .filter(|node| node.process.is_running())
            .map(|node| node.id)
            .collect()
    }

    /// Whether every node that should be running has finished starting.
    pub fn have_all_started(&self) -> bool {
        let mut wanted = self.nodes.iter().filter(|node| node.wanted);
        wanted.all(|node| node.process.is_running() && node.process.has_started)
    }

    /// Returns the path of the configuration file for clients and operators.
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// Lets all processes that are waiting to restart do so immediately.
    pub fn clear_start_delays(&mut self, now: Instant) {
        for process in self.processes() {
            process.not_before = process.not_before.min(now);
        }
    }

    /// Starts the processes that should be running, once their delay has passed.
    ///
    /// # Errors
    /// Fails if a process can't be started.
    pub fn start_wanted(&mut self, now: Instant) -> io::Result<Vec<Host>> {
        let mut started = Vec::new();
        let is_due = |process: &Process| !process.is_running() && process.not_before <= now;

        for node in &mut self.nodes {
            if !node.wanted || !is_due(&node.process) {
                continue;
            }
            // Only a removed node needs a flag to rejoin.
            let options: &[&str] = if node.was_removed { &["--join"] } else { &[] };
            let wrapper = node.machine.as_ref().map(Machine::enter);
            node.process.start(
                &wrapper.unwrap_or_default(),
                &self.program,
                &config_of(node.process.host, &self.directory),
                options,
            )?;
            started.push(node.process.host);
        }

        for role in self.roles.iter_mut().filter(|role| is_due(role)) {
            role.start(
                &[],
                &self.program,
                &config_of(role.host, &self.directory),
                &[],
            )?;
            started.push(role.host);
        }
        Ok(started)
    }

    /// Deletes the data of a durable node, which must not be running.
    ///
    /// # Errors
    /// Fails if the directory can't be removed.
    pub fn wipe(&mut self, id: u16) -> io::Result<()> {
        if let Some(machine) = &mut self.node(id).machine {
            return machine.replace_disk();
        }
        match fs::remove_dir_all(data_of(id, &self.directory)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Recovers the file systems of the nodes that have lost power, in parallel to save time.
    pub(super) fn power_on(&mut self, ids: &[u16]) -> io::Result<()> {
        thread::scope(|scope| {
            let mut boots = Vec::new();
            for node in self.nodes.iter_mut().filter(|node| ids.contains(&node.id)) {
                node.process.kill();
                let machine = node.machine();
                boots.push(scope.spawn(|| machine.power_on()));
            }
            boots
                .into_iter()
                .try_for_each(|boot| boot.join().expect("mounting does not panic"))
        })
    }

    /// Returns the processes that exited on their own since the last call.
    pub fn exited(&mut self) -> Vec<Exited> {
        let exited = |process: &mut Process| {
            Some(Exited {
                host: process.host,
                status: process.poll_exit()?,
                log_tail: process.log_tail(),
            })
        };
        self.processes().filter_map(exited).collect()
    }

    /// Returns the log lines that each process wrote since the last call.
    ///
    /// # Errors
    /// Fails if a log can't be read.
    pub fn new_lines(&mut self) -> io::Result<Vec<(Host, String)>> {
        let mut lines = Vec::new();
        for process in self.processes() {
            let host = process.host;
            lines.extend(process.new_lines()?.into_iter().map(|line| (host, line)));
        }
        Ok(lines)
    }
}

fn data_of(id: u16, directory: &Path) -> PathBuf {
    directory.join("data").join(format!("node-{id}"))
}

fn config_of(host: Host, directory: &Path) -> PathBuf {
    directory.join(format!("{}.toml", host.name()))
}
