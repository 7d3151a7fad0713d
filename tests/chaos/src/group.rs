//! The processes of a cluster. Starts, kills, stops and pauses them, and restarts those that ended
//! unexpectedly.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use hovercraft_config::ClusterConfig;
use r2p2::Instant;

use super::process::Process;
use super::setup::{Host, Setup};

/// A node with its process and the state that it should have.
#[derive(Debug)]
pub struct Node {
    /// Node id.
    pub id: u16,
    /// Its process.
    pub process: Process,
    /// Whether the node should run. If it does not, it is started.
    pub wanted: bool,
    /// Latest incarnation that was seen as a voter; 0 if there was none.
    pub incarnation: u32,
    /// Incarnation whose state was lost. `None` once a later incarnation is a voter.
    pub lost: Option<u32>,
    /// Whether the node's removal was requested. It may then end by itself.
    pub leaving: bool,
    /// Whether the node was removed, and has not become a voter again.
    pub was_removed: bool,
}

/// A process that ended without being killed.
#[derive(Debug)]
pub struct Ended {
    /// Host of the process.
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
    /// Aggregator and gateway. They have no durable state, so any fault is allowed.
    pub roles: Vec<Process>,
    program: PathBuf,
    directory: PathBuf,
    config: PathBuf,
}

impl Group {
    /// Writes the configuration. No process runs yet.
    ///
    /// # Errors
    /// If the configuration cannot be written.
    pub fn new(
        setup: &Setup,
        config: &ClusterConfig,
        program: &Path,
        directory: &Path,
    ) -> io::Result<Self> {
        for host in setup.hosts() {
            let own = ClusterConfig {
                datapath: setup.datapath(host).to_owned(),
                ..config.clone()
            };
            fs::write(config_of(host, directory), setup.with_names(&own))?;
        }
        let node = |id| Node {
            id,
            process: Process::new(Host::Node(id), directory),
            wanted: !setup.is_spare(id),
            incarnation: u32::from(!setup.is_spare(id)),
            lost: None,
            leaving: false,
            was_removed: false,
        };
        Ok(Self {
            nodes: setup.ids().map(node).collect(),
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

    /// Node with this id.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn node(&mut self, id: u16) -> &mut Node {
        &mut self.nodes[usize::from(id) - 1]
    }

    /// Process on this host, if there is one.
    pub fn process(&mut self, host: Host) -> Option<&mut Process> {
        self.processes().find(|process| process.host == host)
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.nodes
            .iter_mut()
            .map(|node| &mut node.process)
            .chain(&mut self.roles)
    }

    /// Ids of the nodes whose processes run, including paused ones.
    pub fn running(&self) -> Vec<u16> {
        self.nodes
            .iter()
            .filter(|node| node.process.is_running())
            .map(|node| node.id)
            .collect()
    }

    /// Path of the configuration file of clients and operators.
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// Ends the waiting time of all processes that are to be started later.
    pub fn clear_start_delays(&mut self, now: Instant) {
        for process in self.processes() {
            process.not_before = process.not_before.min(now);
        }
    }

    /// Starts every process that should run, does not, and has waited long enough.
    ///
    /// # Errors
    /// If a process cannot be started.
    pub fn start_wanted(&mut self, now: Instant) -> io::Result<Vec<Host>> {
        let mut started = Vec::new();
        let is_due = |process: &Process| !process.is_running() && process.not_before <= now;
        for node in self
            .nodes
            .iter_mut()
            .filter(|node| node.wanted && is_due(&node.process))
        {
            // Only a node that the group has removed needs an option to return.
            let options: &[&str] = if node.was_removed { &["--join"] } else { &[] };
            node.process.start(
                &self.program,
                &config_of(node.process.host, &self.directory),
                options,
            )?;
            started.push(node.process.host);
        }
        for role in self.roles.iter_mut().filter(|role| is_due(role)) {
            role.start(&self.program, &config_of(role.host, &self.directory), &[])?;
            started.push(role.host);
        }
        Ok(started)
    }

    /// Removes the data of a durable node, which must not be running.
    ///
    /// # Errors
    /// If the data cannot be removed.
    pub fn wipe(&mut self, id: u16) -> io::Result<()> {
        match fs::remove_dir_all(self.directory.join("data").join(format!("node-{id}"))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Processes that have ended without being killed.
    pub fn ended(&mut self) -> Vec<Ended> {
        let ended = |it: &mut Process| {
            Some(Ended {
                host: it.host,
                status: it.ended()?,
                log_tail: it.log_tail(),
            })
        };
        self.processes().filter_map(ended).collect()
    }

    /// New log lines of all processes, each with its host.
    ///
    /// # Errors
    /// If a log cannot be read.
    pub fn new_lines(&mut self) -> io::Result<Vec<(Host, String)>> {
        let mut lines = Vec::new();
        for process in self.processes() {
            let host = process.host;
            lines.extend(process.new_lines()?.into_iter().map(|line| (host, line)));
        }
        Ok(lines)
    }
}

/// Path of the configuration file of the process on `host`.
fn config_of(host: Host, directory: &Path) -> PathBuf {
    directory.join(format!("{}.toml", host.name()))
}
