//! Node processes that share a configuration. Each one can be started, killed and stopped
//! separately.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hovercraft_commands::processes::{Process, Role, wrapped};
use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::create_cluster;
use hovercraft_core::NodeId;
use serde_json::Value;

use crate::{Finished, fresh_directory, items, program, run, run_cluster, status_of, until};

/// Node processes. Dropping this value kills them.
#[derive(Debug)]
pub struct Nodes {
    /// Common configuration. Only the directory for data may differ between nodes.
    pub config: ClusterConfig,
    directory: PathBuf,
    running: BTreeMap<u16, Process>,
    /// Whether `cluster init` has run. It runs by itself when all first members are started.
    has_begun: bool,
}

impl Nodes {
    /// Writes the configuration; no node runs yet. Durable nodes keep their data in a directory of
    /// this test, unless `config` names another one.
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
            has_begun: false,
        };
        fs::write(nodes.path(), nodes.config.to_toml()).expect("the file can be written");
        nodes
    }

    /// Path of the configuration file.
    pub fn path(&self) -> PathBuf {
        self.directory.join("cluster.toml")
    }

    /// Directory for all files of this cluster.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts a node.
    #[track_caller]
    pub fn start(&mut self, id: u16) {
        self.start_by(id, &[], &self.path());
    }

    /// Starts these nodes, one after the other.
    #[track_caller]
    pub fn start_each(&mut self, ids: impl IntoIterator<Item = u16>) {
        for id in ids {
            self.start(id);
        }
    }

    /// Starts a node with further options, such as `--join`.
    #[track_caller]
    pub fn start_with_options(&mut self, id: u16, options: &str) {
        self.launch(
            id,
            node_command(id, &[], &self.path()).args(options.split(' ')),
        );
    }

    /// Starts a node with a command prefix and its own configuration file.
    #[track_caller]
    pub fn start_by(&mut self, id: u16, wrapper: &[OsString], config: &Path) {
        self.launch(id, &mut node_command(id, wrapper, config));
    }

    /// Starts a node of another program. `command` names the executable, and gets the arguments.
    #[track_caller]
    pub fn start_program(&mut self, id: u16, mut command: Command, options: &[&str]) {
        command
            .args(Role::Node(id).arguments(&self.path()))
            .args(options)
            .env("RUST_LOG", "info");
        self.launch(id, &mut command);
    }

    /// Starts the process of a node with a complete command, such as that of an application that
    /// embeds it.
    #[track_caller]
    pub fn launch(&mut self, id: u16, command: &mut Command) {
        assert!(!self.is_running(id), "node {id} runs already");
        let node = Process::launch(Role::Node(id), command, &self.directory);
        self.running
            .insert(id, node.expect("the process can be started"));
        self.begin_if_complete();
    }

    /// Runs `cluster init` with these arguments, in place of the one that runs by itself.
    pub fn init(&mut self, arguments: &[&str]) -> Finished {
        self.has_begun = true;
        self.cluster(&[&["init"], arguments].concat())
    }

    /// Leaves `cluster init` to the test.
    #[must_use]
    pub fn without_init(mut self) -> Self {
        self.has_begun = true;
        self
    }

    /// Begins the cluster when its first members run for the first time, unless one of them fails.
    fn begin_if_complete(&mut self) {
        let first: Vec<u16> = self
            .config
            .nodes
            .iter()
            .filter(|entry| !entry.join)
            .map(|entry| entry.id)
            .collect();
        until("the cluster has begun", || {
            self.has_begun || !first.iter().all(|id| self.is_running(*id)) || {
                let init = self.cluster(&["init", "--timeout", "1"]);
                self.has_begun = init.code == Some(0) || init.stderr.contains("has begun already");
                self.has_begun
            }
        });
    }

    /// Starts a node with its standard error connected to `log`. `level` is the value of
    /// `RUST_LOG`.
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
        self.running.insert(
            id,
            Process::spawn(&mut command).expect("the process can be started"),
        );
        self.begin_if_complete();
    }

    /// Complete log of a node.
    pub fn log(&self, id: u16) -> String {
        fs::read_to_string(Role::Node(id).log(&self.directory)).unwrap_or_default()
    }

    /// Whether the process of this node runs.
    pub fn is_running(&mut self, id: u16) -> bool {
        self.running
            .get_mut(&id)
            .is_some_and(|node| node.status().is_none())
    }

    /// Kills all nodes at once with SIGKILL, and returns when they have ended.
    pub fn kill_all(&mut self) {
        self.running
            .values()
            .for_each(|node| _ = node.signal(libc::SIGKILL));
        self.running.clear();
    }

    /// Sends a signal to the process of a node.
    ///
    /// # Panics
    /// If the node was not started or has ended.
    #[track_caller]
    pub fn signal(&self, id: u16, number: libc::c_int) {
        assert!(self.running[&id].signal(number), "node {id} has ended");
    }

    /// Stops a node with SIGTERM, and returns when it has ended successfully.
    ///
    /// # Panics
    /// If the node does not run or ends with an error.
    #[track_caller]
    pub fn stop(&mut self, id: u16) {
        self.signal(id, libc::SIGTERM);
        assert_eq!(self.ended(id), Some(0), "{}", self.log(id));
    }

    /// Waits until a node has ended by itself. Returns its exit code.
    ///
    /// # Panics
    /// If the node was not started or does not end.
    #[track_caller]
    pub fn ended(&mut self, id: u16) -> Option<i32> {
        let node = self.running.get_mut(&id).expect("the node was started");
        until("the node has ended", || node.status().is_some());
        node.status()?.code()
    }

    /// Runs `hovercraft cluster` with these arguments.
    pub fn cluster(&self, arguments: &[&str]) -> Finished {
        run_cluster(&self.path(), arguments)
    }

    /// Output of `hovercraft status --json`.
    pub fn status(&self) -> Value {
        let processes: Vec<_> = self
            .running
            .iter()
            .map(|(id, node)| (*id, node.pid()))
            .collect();
        status_of(&self.path(), &processes)
    }

    /// Writes 6 MB to the same 100 keys of `kv`, so many times. A node keeps the last 64 MiB of its
    /// journal.
    #[track_caller]
    pub fn write_bulk(&self, times: usize) {
        let load = "bench run --workload kv --reads 0 --records 100 --value-size 60000 --rate 10 \
                    --duration 0.1 --warm-up 0 --attempts 1 --timeout 600 --config";
        let path = self.path();
        for _ in 0..times {
            // A busy machine may fail the measurement, which still writes the records.
            let finished = run(load.split_whitespace().chain(path.to_str()));
            assert_ne!(
                finished.code,
                Some(2),
                "invalid arguments: {}",
                finished.stderr
            );
        }
    }

    /// Counter of a node; 0 if the node does not answer.
    pub fn counter(&self, id: u16, name: &str) -> u64 {
        let status = self.status();
        let nodes = items(&status["nodes"]);
        let node = nodes.iter().find(|node| node["node"] == id);
        node.and_then(|node| node["counters"][name].as_u64())
            .unwrap_or(0)
    }

    /// Index up to which a node has executed the log; `None` if it does not answer.
    pub fn applied(&self, id: u16) -> Option<u64> {
        let status = self.status();
        let nodes = items(&status["nodes"]);
        nodes.iter().find(|node| node["node"] == id)?["applied"].as_u64()
    }

    /// Output of `hovercraft status --json`, as soon as it shows a leader and the members.
    ///
    /// # Panics
    /// If no leader answers.
    pub fn members(&self) -> Value {
        crate::with_members(|| self.status())
    }

    /// Role of a node in the group; `None` if it is not a member.
    pub fn role(&self, id: u16) -> Option<String> {
        let members = self.members();
        let all = items(&members["members"]);
        let member = all.iter().find(|member| number(member) == u64::from(id))?;
        member["role"].as_str().map(str::to_owned)
    }

    /// Removes a node from the group, and waits until its process has ended.
    #[track_caller]
    pub fn remove(&mut self, id: u16) {
        until("the leader accepts the removal", || {
            let removal = self.cluster(&["remove", &NodeId(id).to_string()]);
            // The leader must refuse while the remaining voters stall for an election timeout.
            assert!(
                removal.code == Some(0) || removal.stderr.contains("which is no majority"),
                "{removal:?}"
            );
            removal.code == Some(0)
        });
        self.ended(id);
    }
}

fn node_command(id: u16, wrapper: &[OsString], config: &Path) -> Command {
    let mut command = wrapped(wrapper, program());
    command
        .args(Role::Node(id).arguments(config))
        .env("RUST_LOG", "info");
    command
}

/// Node id of a member.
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
