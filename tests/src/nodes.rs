//! Node processes that share a configuration. Each one can be started, killed and stopped
//! separately.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use hovercraft_core::NodeId;
use hovercraft_runtime::config::ClusterConfig;
use hovercraft_runtime::keys::create_cluster;
use serde_json::Value;

use crate::{Finished, fresh_directory, long_timeout, program, run, signal, status_of, until};

/// Node processes. Dropping this value kills them.
#[derive(Debug)]
pub struct Nodes {
    /// Common configuration. Only the directory for data may differ between nodes.
    pub config: ClusterConfig,
    directory: PathBuf,
    running: Vec<(u16, Child)>,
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
        config.data_dir.get_or_insert_with(|| directory.join("data"));
        if !config.insecure {
            let key = directory.join("key");
            create_cluster(&key).expect("the key can be created");
            config.key_file = Some(key);
        }
        config.validate().expect("the configuration is valid");
        let nodes = Self { config, directory, running: Vec::new() };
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

    /// Starts a node with further options, such as `--new`.
    #[track_caller]
    pub fn start_with_options(&mut self, id: u16, options: &str) {
        // The shell appends the options to the usual arguments.
        let wrapper = ["sh", "-c", &format!("exec \"$0\" \"$@\" {options}")].map(OsString::from);
        self.start_by(id, &wrapper, &self.path());
    }

    /// Starts a node with a command prefix and its own configuration file.
    #[track_caller]
    pub fn start_by(&mut self, id: u16, wrapper: &[OsString], config: &Path) {
        assert!(!self.is_running(id), "node {id} runs already");
        let log = File::options().create(true).append(true).open(self.log_path(id)).expect("the file can be written");
        self.start_with(id, wrapper, config, log.into(), "info");
    }

    /// Starts a node with its standard error connected to `log`. `level` is the value of
    /// `RUST_LOG`.
    #[track_caller]
    pub fn start_with(&mut self, id: u16, wrapper: &[OsString], config: &Path, log: Stdio, level: &str) {
        let mut words: Vec<OsString> = wrapper.to_vec();
        words.push(program().into());
        let id_text = id.to_string();
        words.extend(["node", "--id", &id_text, "--config"].map(OsString::from));
        words.push(config.into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env("RUST_LOG", level);
        let node = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        self.running.retain(|(node, _)| *node != id);
        self.running.push((id, node.expect("the process can be started")));
    }

    fn log_path(&self, id: u16) -> PathBuf {
        self.directory.join(format!("node-{id}.log"))
    }

    /// Complete log of a node.
    pub fn log(&self, id: u16) -> String {
        fs::read_to_string(self.log_path(id)).unwrap_or_default()
    }

    /// Whether the process of this node runs.
    ///
    /// # Panics
    /// If the system does not report its state.
    pub fn is_running(&mut self, id: u16) -> bool {
        let node = self.running.iter_mut().find(|(node, _)| *node == id);
        node.is_some_and(|(_, process)| process.try_wait().expect("the process state can be read").is_none())
    }

    /// Kills all nodes at once with SIGKILL, and returns when they have ended.
    #[track_caller]
    pub fn kill_all(&mut self) {
        for (_, node) in &self.running {
            signal(node.id(), libc::SIGKILL);
        }
        for (_, mut node) in self.running.drain(..) {
            node.wait().expect("the process can be waited for");
        }
    }

    /// Sends a signal to the process of a node.
    ///
    /// # Panics
    /// If the node was not started or has ended.
    #[track_caller]
    pub fn signal(&self, id: u16, number: libc::c_int) {
        let (_, node) = self.running.iter().find(|(node, _)| *node == id).expect("the node was started");
        assert!(signal(node.id(), number), "node {id} has ended");
    }

    /// Stops a node with SIGTERM, and returns when it has ended successfully.
    ///
    /// # Panics
    /// If the node does not run or ends with an error.
    #[track_caller]
    pub fn stop(&mut self, id: u16) {
        let (_, node) = self.running.iter().find(|(node, _)| *node == id).expect("the node was started");
        assert!(signal(node.id(), libc::SIGTERM), "node {id} has ended");
        assert_eq!(self.ended(id), Some(0), "{}", self.log(id));
    }

    /// Waits until a node has ended by itself. Returns its exit code.
    ///
    /// # Panics
    /// If the node was not started or does not end.
    #[track_caller]
    pub fn ended(&mut self, id: u16) -> Option<i32> {
        let (_, node) = self.running.iter_mut().find(|(node, _)| *node == id).expect("the node was started");
        let mut status = None;
        until("the node has ended", || {
            status = node.try_wait().expect("the process state can be read");
            status.is_some()
        });
        status.and_then(|status| status.code())
    }

    /// Runs `hovercraft cluster` with these arguments.
    pub fn cluster(&self, arguments: &[&str]) -> Finished {
        let config = self.path();
        let mut all: Vec<&OsStr> = vec!["cluster".as_ref()];
        all.extend(arguments.iter().map(OsStr::new));
        all.extend(long_timeout(arguments));
        all.extend(["--config".as_ref(), config.as_os_str()]);
        run(all)
    }

    /// Output of `hovercraft status --json`.
    pub fn status(&self) -> Value {
        let processes: Vec<_> = self.running.iter().map(|(id, node)| (*id, node.id())).collect();
        status_of(&self.path(), &processes)
    }

    /// Counter of a node; 0 if the node does not answer.
    pub fn counter(&self, id: u16, name: &str) -> u64 {
        let status = self.status();
        let nodes = status["nodes"].as_array().expect("`nodes` is a list");
        let node = nodes.iter().find(|node| node["node"] == id);
        node.and_then(|node| node["counters"][name].as_u64()).unwrap_or(0)
    }

    /// Index up to which a node has executed the log; `None` if it does not answer.
    pub fn applied(&self, id: u16) -> Option<u64> {
        let status = self.status();
        let nodes = status["nodes"].as_array().expect("`nodes` is a list");
        nodes.iter().find(|node| node["node"] == id)?["applied"].as_u64()
    }

    /// Output of `hovercraft cluster members --json`.
    ///
    /// # Panics
    /// If no node answers.
    pub fn members(&self) -> Value {
        self.cluster(&["members", "--json"]).json()
    }

    /// Role of a node in the group; `None` if it is not a member.
    pub fn role(&self, id: u16) -> Option<String> {
        let members = self.members();
        let all = members["members"].as_array().expect("`members` is a list");
        let member = all.iter().find(|member| number(member) == u64::from(id))?;
        member["role"].as_str().map(str::to_owned)
    }

    /// Removes a node from the group, and waits until its process has ended.
    #[track_caller]
    pub fn remove(&mut self, id: u16) {
        until("the leader accepts the removal", || {
            let removal = self.cluster(&["remove", &NodeId(id).to_string()]);
            // The leader must refuse while the remaining voters stall for an election timeout.
            assert!(removal.code == Some(0) || removal.stderr.contains("which is no majority"), "{removal:?}");
            removal.code == Some(0)
        });
        self.ended(id);
    }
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
        for (_, node) in &mut self.running {
            _ = node.kill();
            _ = node.wait();
        }
        if std::thread::panicking() {
            for entry in &self.config.nodes {
                eprintln!("log of n{}:\n{}", entry.id, self.log(entry.id));
            }
        }
        _ = fs::remove_dir_all(&self.directory);
    }
}
