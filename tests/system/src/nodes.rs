//! Node processes that share a configuration but are started, stopped and killed individually.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hovercraft_commands::processes::{Process, Role, wrapped_command};
use hovercraft_config::keys::create_cluster;
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::NodeId;
use serde_json::Value;

use crate::{Finished, fresh_directory, items, program, run, run_cluster, status_of, until};

/// The node processes of a cluster, which are killed on drop.
#[derive(Debug)]
pub struct Nodes {
    /// The shared configuration. Only the data directory may differ between nodes.
    pub config: ClusterConfig,
    directory: PathBuf,
    running: BTreeMap<u16, Process>,
    /// Suppresses the automatic `cluster init` that runs once all initial members have started.
    is_initialized: bool,
}

impl Nodes {
    /// Writes the configuration without starting any nodes. Unless `config` sets a data directory,
    /// durable nodes use a temporary one. If it sets no durability either, they run in memory.
    ///
    /// # Panics
    /// If the files cannot be written or the configuration is invalid.
    pub fn new(mut config: ClusterConfig) -> Self {
        let directory = fresh_directory();
        fs::create_dir(&directory).expect("the directory can be created");

        config.runtime_dir = Some(directory.join("run"));
        if config.durability.is_some() {
            config
                .data_dir
                .get_or_insert_with(|| directory.join("data"));
        } else if config.data_dir.is_none() {
            config.durability = Some(Durability::Memory);
        }
        if !config.insecure {
            let key = directory.join("key");
            create_cluster(&key).expect("the key can be created");
            config.key_file = Some(key);
        }
        config.validate().expect("the configuration is valid");

        let nodes = Self {
            config,
            directory,
            running: BTreeMap::new(),
            is_initialized: false,
        };
        fs::write(nodes.path(), nodes.config.to_toml()).expect("the file can be written");
        nodes
    }

    /// Returns the path of the configuration file.
    pub fn path(&self) -> PathBuf {
        self.directory.join("cluster.toml")
    }

    /// Returns the directory that holds the cluster's files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts a node.
    #[track_caller]
    pub fn start(&mut self, id: u16) {
        self.start_by(id, &[], &self.path());
    }

    /// Starts the given nodes in order.
    #[track_caller]
    pub fn start_each(&mut self, ids: impl IntoIterator<Item = u16>) {
        for id in ids {
            self.start(id);
        }
    }

    /// Starts a node with extra options, such as `--join`.
    #[track_caller]
    pub fn start_with_options(&mut self, id: u16, options: &str) {
        let mut command = node_command(id, &[], &self.path());
        command.args(options.split(' '));
        self.launch(id, &mut command);
    }

    /// Starts a node under a wrapper command, with its own configuration file.
    #[track_caller]
    pub fn start_by(&mut self, id: u16, wrapper: &[OsString], config: &Path) {
        self.launch(id, &mut node_command(id, wrapper, config));
    }

    /// Starts a node from another binary, by appending the node's arguments to `command`.
    #[track_caller]
    pub fn start_program(&mut self, id: u16, mut command: Command, options: &[&str]) {
        command
            .args(Role::Node(id).arguments(&self.path()))
            .args(options)
            .env("RUST_LOG", "info");
        self.launch(id, &mut command);
    }

    /// Starts a node from a complete command line, such as that of an application that embeds it.
    #[track_caller]
    pub fn launch(&mut self, id: u16, command: &mut Command) {
        assert!(!self.is_running(id), "node {id} is already running");

        let node = Process::launch(Role::Node(id), command, &self.directory);
        self.running
            .insert(id, node.expect("the process can be started"));
        self.init_if_all_started();
    }

    /// Runs `cluster init` with these arguments, and disables the automatic one.
    pub fn init(&mut self, arguments: &[&str]) -> Finished {
        self.is_initialized = true;
        self.cluster(&[&["init"], arguments].concat())
    }

    /// Disables the automatic `cluster init`.
    #[must_use]
    pub fn without_init(mut self) -> Self {
        self.is_initialized = true;
        self
    }

    /// Runs `cluster init` the first time that all initial members are running. Skips it if one of
    /// them exits.
    fn init_if_all_started(&mut self) {
        let initial_members: Vec<u16> = self
            .config
            .nodes
            .iter()
            .filter(|entry| !entry.join)
            .map(|entry| entry.id)
            .collect();

        until("the cluster is initialized", || {
            if self.is_initialized || !initial_members.iter().all(|id| self.is_running(*id)) {
                return true;
            }

            let init = self.cluster(&["init", "--timeout", "1"]);
            self.is_initialized = init.code == Some(0) || init.stderr.contains("already exists");
            self.is_initialized
        });
    }

    /// Starts a node with stderr redirected to `log` and `RUST_LOG` set to `level`.
    #[track_caller]
    pub fn start_with(
        &mut self,
        id: u16,
        wrapper: &[OsString],
        config: &Path,
        log: Stdio,
        level: &str,
    ) {
        let mut command = node_command(id, wrapper, config);
        command
            .env("RUST_LOG", level)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);

        let node = Process::spawn(&mut command).expect("the process can be started");
        self.running.insert(id, node);
        self.init_if_all_started();
    }

    /// Returns everything that a node has logged.
    pub fn log(&self, id: u16) -> String {
        fs::read_to_string(Role::Node(id).log(&self.directory)).unwrap_or_default()
    }

    /// Returns whether a node's process is running.
    pub fn is_running(&mut self, id: u16) -> bool {
        self.running
            .get_mut(&id)
            .is_some_and(|node| node.status().is_none())
    }

    /// Kills all nodes simultaneously with SIGKILL and waits for them to exit.
    pub fn kill_all(&mut self) {
        for node in self.running.values() {
            node.signal(libc::SIGKILL);
        }
        self.running.clear();
    }

    /// Sends a signal to a node.
    ///
    /// # Panics
    /// If the node was never started or has exited.
    #[track_caller]
    pub fn signal(&self, id: u16, number: libc::c_int) {
        assert!(self.running[&id].signal(number), "node {id} has exited");
    }

    /// Stops a node with SIGTERM and waits for it to exit.
    ///
    /// # Panics
    /// If the node isn't running or exits with an error.
    #[track_caller]
    pub fn stop(&mut self, id: u16) {
        self.signal(id, libc::SIGTERM);
        assert_eq!(self.wait_for_exit(id), Some(0), "{}", self.log(id));
    }

    /// Waits for a node to exit and returns its exit code.
    ///
    /// # Panics
    /// If the node was never started or doesn't exit.
    #[track_caller]
    pub fn wait_for_exit(&mut self, id: u16) -> Option<i32> {
        let node = self.running.get_mut(&id).expect("the node was started");
        until("the node has exited", || node.status().is_some());
        node.status()?.code()
    }

    /// Runs `hovercraft cluster`.
    pub fn cluster(&self, arguments: &[&str]) -> Finished {
        run_cluster(&self.path(), arguments)
    }

    /// Runs `hovercraft status --json`.
    pub fn status(&self) -> Value {
        let pids = self
            .running
            .iter()
            .map(|(id, node)| (*id, node.pid()))
            .collect();
        status_of(&self.path(), &pids)
    }

    /// Overwrites the same 100 `kv` keys (6 MB) `times` times. Note that a node retains the last 64
    /// MiB of its WAL.
    #[track_caller]
    pub fn write_bulk(&self, times: usize) {
        let load = "bench run --workload kv --reads 0 --records 100 --value-size 60000 --rate 10 \
                    --duration 0.1 --warm-up 0 --attempts 1 --timeout 600 --config";
        let path = self.path();
        for _ in 0..times {
            // The benchmark may fail on a busy machine, but it still writes the records.
            let finished = run(load.split_whitespace().chain(path.to_str()));
            assert_ne!(
                finished.code,
                Some(2),
                "invalid arguments: {}",
                finished.stderr
            );
        }
    }

    /// Returns a node's counter, or 0 if the node doesn't answer.
    pub fn counter(&self, id: u16, name: &str) -> u64 {
        let status = self.status();
        let nodes = items(&status["nodes"]);
        let node = nodes.iter().find(|node| node["node"] == id);
        node.and_then(|node| node["counters"][name].as_u64())
            .unwrap_or(0)
    }

    /// Returns a node's applied index, or `None` if it doesn't answer.
    pub fn applied(&self, id: u16) -> Option<u64> {
        let status = self.status();
        let nodes = items(&status["nodes"]);
        nodes.iter().find(|node| node["node"] == id)?["applied"].as_u64()
    }

    /// Polls [`status`](Self::status) until it reports a leader and the members.
    ///
    /// # Panics
    /// If no leader answers.
    pub fn members(&self) -> Value {
        crate::with_members(|| self.status())
    }

    /// Returns a node's role, or `None` if it isn't a member.
    pub fn role(&self, id: u16) -> Option<String> {
        let members = self.members();
        let all = items(&members["members"]);
        let member = all.iter().find(|member| number(member) == u64::from(id))?;
        member["role"].as_str().map(str::to_owned)
    }

    /// Removes a node from the group and waits for it to exit.
    #[track_caller]
    pub fn remove(&mut self, id: u16) {
        until("the leader accepts the removal", || {
            let removal = self.cluster(&["remove", &NodeId(id).to_string()]);
            // The leader rightly refuses if the other voters stall for an election timeout.
            assert!(
                removal.code == Some(0) || removal.stderr.contains("which is not a majority"),
                "{removal:?}"
            );
            removal.code == Some(0)
        });
        self.wait_for_exit(id);
    }
}

fn node_command(id: u16, wrapper: &[OsString], config: &Path) -> Command {
    let mut command = wrapped_command(wrapper, program());
    command
        .args(Role::Node(id).arguments(config))
        .env("RUST_LOG", "info");
    command
}

/// Returns a member's node id.
///
/// # Panics
/// If the member has no id.
pub fn number(member: &Value) -> u64 {
    member["node"].as_u64().expect("`node` is a number")
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.kill_all();
        if std::thread::panicking() {
            for entry in &self.config.nodes {
                eprintln!("log of n{}:\n{}", entry.id, self.log(entry.id));
            }
        }
        _ = fs::remove_dir_all(&self.directory);
    }
}
