//! Harness for the system tests, which run clusters the way a user does: as real `hovercraft`
//! processes with real sockets.
//!
//! Tests never sleep for a fixed time. They wait for an event, such as a line of output, a process
//! exit or a status reply, with a deadline so generous that only a hang exceeds it.

pub mod disks;
pub mod load;
pub mod nodes;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

pub use hovercraft_commands::processes::Process;
use hovercraft_commands::processes::Role;
use hovercraft_config::{ClusterConfig, Durability, FanOut, LocalPorts};
use hovercraft_multicast::fan_out::{Group, Interface, PROBE_TIMEOUT};
use r2p2::{Address, Instant};
use r2p2_udp::Clock;
use serde_json::Value;

pub use chaos::HANG;

/// Returns the repository root.
pub fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.canonicalize().expect("the repository exists")
}

/// Returns the path of the `hovercraft` binary, built from the current sources.
pub fn program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        // Tests live in <target>/<profile>/build/<package>/<hash>/out, and `chaos` in
        // <target>/<profile>.
        let current = std::env::current_exe().expect("the path of this executable is known");
        let folder = current.parent().expect("an executable is in a directory");
        let profile = if folder.file_name() == Some(OsStr::new("out")) {
            folder
                .ancestors()
                .nth(4)
                .expect("a test is below its profile")
        } else {
            // Unlike `cargo test`, `cargo run --bin chaos` doesn't build the other binaries.
            build_program(folder);
            folder
        };

        let program = profile.join("hovercraft-under-test");
        assert!(
            program.is_file(),
            "{} is missing; run the tests with `cargo test`",
            program.display()
        );
        program
    })
}

fn build_program(profile: &Path) {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let target = profile
        .parent()
        .expect("the profile is in the target directory");

    let mut build = Command::new(cargo);
    build
        .args(["build", "--quiet", "-p", "system-tests"])
        .args(["--bin", "hovercraft-under-test"])
        .env("CARGO_TARGET_DIR", target)
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    if profile.file_name() == Some(OsStr::new("release")) {
        build.arg("--release");
    }

    let status = build.status().expect("cargo runs");
    assert!(status.success(), "failed to build the hovercraft binary");
}

/// Runs `hovercraft` to completion.
pub fn run<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Finished {
    run_with_input(args, b"")
}

/// Runs `lab`, the binary with the project's own swarm and benchmarks, to completion.
pub fn run_lab<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Finished {
    let mut command = Command::new(program().with_file_name("lab-under-test"));
    command.args(args);
    finish(command, b"")
}

/// Returns the path of `book`, the binary built from the project template.
pub fn book() -> PathBuf {
    program().with_file_name("book")
}

/// Runs `book` to completion with `TMPDIR` set to `temporary`.
pub fn run_book<S: AsRef<OsStr>>(temporary: &Path, args: impl IntoIterator<Item = S>) -> Finished {
    let mut command = Command::new(book());
    command.args(args).env("TMPDIR", temporary);
    finish(command, b"")
}

/// Runs `hovercraft` to completion with `TMPDIR` set to `temporary`.
pub fn run_in<S: AsRef<OsStr>>(temporary: &Path, args: impl IntoIterator<Item = S>) -> Finished {
    let mut command = Command::new(program());
    command.args(args).env("TMPDIR", temporary);
    finish(command, b"")
}

/// Runs `hovercraft` to completion with `input` on stdin.
pub fn run_with_input<S: AsRef<OsStr>>(
    args: impl IntoIterator<Item = S>,
    input: &[u8],
) -> Finished {
    let mut command = Command::new(program());
    command.args(args);
    finish(command, input)
}

/// Runs a command to completion with `input` on stdin.
pub fn finish(mut command: Command, input: &[u8]) -> Finished {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().expect("the process can be started");
    let guard = HangGuard::new(child.id());

    // If the child fails before reading everything, its own error is more useful than EPIPE.
    _ = std::io::Write::write_all(&mut child.stdin.take().expect("the stream is piped"), input);
    let output = child.wait_with_output().expect("the output can be read");
    drop(guard);
    Finished::new(output)
}

/// The exit code and output of a process.
#[derive(Debug)]
pub struct Finished {
    /// The exit code, or `None` if the process was killed by a signal.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Finished {
    fn new(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Self {
            code: output.status.code(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }

    /// Asserts success, and returns stdout without trailing newlines.
    #[track_caller]
    pub fn good(&self) -> &str {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.stdout.trim_end_matches('\n')
    }

    /// Asserts success, and parses stdout as JSON.
    ///
    /// # Panics
    /// If the output is not a single JSON object.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.good()).expect("the output is one JSON object")
    }

    /// Asserts that the process exited with `code` and didn't panic, and returns stderr.
    #[track_caller]
    pub fn bad(&self, code: i32) -> &str {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(!self.stderr.contains("panicked"), "{self:?}");
        &self.stderr
    }
}

/// Kills a process unless dropped within [`HANG`].
struct HangGuard {
    _done: mpsc::Sender<()>,
}

impl HangGuard {
    fn new(pid: u32) -> Self {
        let (done, watched) = mpsc::channel::<()>();
        std::thread::spawn(move || {
            if watched.recv_timeout(HANG) == Err(mpsc::RecvTimeoutError::Timeout) {
                eprintln!("process {pid} is still running after {HANG:?}; killing it");
                signal(pid, libc::SIGKILL);
            }
        });
        Self { _done: done }
    }
}

/// Sends a signal. Returns false if there is no such process.
pub fn signal(pid: u32, signal: libc::c_int) -> bool {
    // SAFETY: `kill` takes no pointers.
    unsafe { libc::kill(pid as libc::pid_t, signal) == 0 }
}

/// Returns whether the process is still running.
pub fn alive(pid: u32) -> bool {
    // Sockets and locks are only released once the last thread has exited.
    if std::fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1) {
        return true;
    }

    // Zombies don't count.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')')
        .next()
        .and_then(|rest| rest.trim_start().chars().next())
        .is_some_and(|state| !"ZX".contains(state))
}

/// Polls a condition until it holds.
///
/// # Panics
/// If the condition does not hold within [`HANG`].
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let clock = Clock::new();
    // Nothing ever arrives on this socket; its read timeout paces the loop.
    let pace = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket can be opened");
    pace.set_read_timeout(Some(Duration::from_millis(5)))
        .expect("the timeout is valid");

    while !condition() {
        assert!(
            clock.now() < Instant::ZERO + HANG,
            "timed out after {HANG:?} waiting until {what}"
        );
        _ = pace.recv(&mut [0]);
    }
}

/// Returns a generous `--timeout` unless `args` has one, as a busy machine can exceed the defaults.
fn long_timeout(args: &[&str]) -> Option<&'static OsStr> {
    if args.contains(&"--timeout") {
        return None;
    }
    Some(OsStr::new("--timeout=30"))
}

/// Runs `hovercraft status --json`. `pids` maps node ids to process ids.
///
/// Waiting for a dead node takes the whole timeout, so we only retry with a longer one if a running
/// node didn't answer.
fn status_of(config: &Path, pids: &BTreeMap<u16, u32>) -> Value {
    let config = config.to_str().expect("the path is valid UTF-8");
    let ask = |timeout: &str| -> Value {
        let finished = run(["status", "--json", "--timeout", timeout, "--config", config]);
        serde_json::from_str(&finished.stdout).expect("`status` prints JSON")
    };

    let status = ask("1");
    let nodes = items(&status["nodes"]);
    let has_answered = |id: u16| {
        nodes
            .iter()
            .any(|node| node["node"] == id && node["reachable"] == true)
    };
    let is_complete = pids
        .iter()
        .all(|(&id, &pid)| has_answered(id) || !alive(pid));
    if is_complete { status } else { ask("5") }
}

/// Polls `status` until it reports a leader and the members, which may take an election.
fn with_members(status: impl Fn() -> Value) -> Value {
    let mut last = Value::Null;
    until("`status` shows a leader and the members", || {
        last = status();
        last["leader"].is_u64() && last["epoch"].is_u64()
    });
    last
}

/// Probes multicast on loopback, and reports the test as [skipped](prerequisites) if it fails.
pub fn multicast_works() -> bool {
    let group = Group::Multicast {
        address: Address::v4(Ipv4Addr::new(239, 192, 255, 254), 7399),
        interface: Interface::Loopback,
    };
    let probe = hovercraft_multicast::fan_out::probe(&group, PROBE_TIMEOUT);
    prerequisites::check("multicast", probe).is_some()
}

/// Returns the configuration for a local cluster on currently free ports.
pub fn local_config(nodes: usize) -> ClusterConfig {
    let ports = LocalPorts::free(nodes).expect("there are free ports");
    ClusterConfig::local(nodes, &ports)
}

/// Returns `os`, or `sync` where nodes refuse that, for tests that also run with the fallbacks.
pub fn cheapest_disk_durability() -> Durability {
    match hovercraft_platform::machine::kernel_boot_id() {
        Some(_) => Durability::Os,
        None => Durability::Sync,
    }
}

/// Like [`local_config`], but without multicast.
pub fn unicast_config(nodes: usize) -> ClusterConfig {
    ClusterConfig {
        fan_out: FanOut::Unicast,
        ..local_config(nodes)
    }
}

/// Returns the elements of a JSON array.
///
/// # Panics
/// If the value is not an array.
#[track_caller]
pub fn items(list: &Value) -> &Vec<Value> {
    list.as_array().expect("the value is a list")
}

fn run_cluster(config: &Path, args: &[&str]) -> Finished {
    let mut all: Vec<&OsStr> = vec!["cluster".as_ref()];
    all.extend(args.iter().map(OsStr::new));
    all.extend(long_timeout(args));
    all.extend(["--config".as_ref(), config.as_os_str()]);
    run(all)
}

/// Returns a unique temporary path, without creating the directory.
pub fn fresh_directory() -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    std::env::temp_dir().join(format!("hovercraft-test-{}-{count}", std::process::id()))
}

/// A temporary directory that is deleted on drop.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates an empty directory.
    ///
    /// # Panics
    /// If the directory cannot be created.
    #[expect(clippy::new_without_default, reason = "it makes a directory")]
    pub fn new() -> Self {
        let scratch = Self(fresh_directory());
        std::fs::create_dir_all(&scratch.0).expect("the directory can be created");
        scratch
    }

    /// Returns the path of `name` in this directory.
    ///
    /// # Panics
    /// If the path is not valid UTF-8.
    pub fn path(&self, name: &str) -> String {
        self.0
            .join(name)
            .to_str()
            .expect("the path is valid UTF-8")
            .to_owned()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A cluster started with `hovercraft up`. Dropping it kills `up` and all its nodes.
#[derive(Debug)]
pub struct Up {
    child: Process,
    lines: Receiver<String>,
    stderr: Option<std::thread::JoinHandle<String>>,
    /// The directory that holds the cluster's files.
    pub directory: PathBuf,
    /// The JSON line that `up` printed once the cluster was ready.
    pub ready: Value,
}

impl Up {
    /// Starts a cluster and returns once it is ready. It runs with `--memory`, which is faster,
    /// unless `args` has `--data` or `--config`.
    ///
    /// # Panics
    /// If the cluster does not become ready.
    #[track_caller]
    pub fn start(args: &[&str]) -> Self {
        Self::start_program(Command::new(program()), args)
    }

    /// Like [`start`](Self::start), but with the `up` command of another binary.
    #[track_caller]
    pub fn start_program(mut command: Command, args: &[&str]) -> Self {
        let directory = fresh_directory();
        command
            .arg("up")
            .arg("--json")
            .arg("--dir")
            .arg(&directory)
            .args(args);
        if !args.contains(&"--data") && !args.contains(&"--config") {
            command.arg("--memory");
        }
        Self::spawn(command, directory)
    }

    /// Starts three nodes whose timeouts are long enough to keep their leader on a busy machine.
    /// The first election takes seconds.
    ///
    /// # Panics
    /// If the cluster does not become ready.
    #[track_caller]
    pub fn with_stable_leader(fan_out: FanOut) -> Self {
        let mut config = local_config(3);
        config.fan_out = fan_out;
        if config.probe_multicast().is_err() {
            config.fan_out = FanOut::Unicast;
        }
        config.timing.tolerate_stalls();

        let scratch = Scratch::new();
        let path = scratch.path("cluster.toml");
        std::fs::write(&path, config.to_toml()).expect("the file can be written");
        let up = Self::start(&["--memory", "--config", &path]);
        up.cluster(&["wait"]).good();
        up
    }

    /// Starts an in-memory cluster in the default place, with `TMPDIR` set to `temporary`.
    #[track_caller]
    pub fn start_in(temporary: &Path) -> Self {
        // SAFETY: the call has no preconditions and cannot fail.
        let uid = unsafe { libc::getuid() };
        let mut command = Command::new(program());
        command
            .args(["up", "--json", "--memory"])
            .env("TMPDIR", temporary);
        Self::spawn(command, temporary.join(format!("hovercraft-{uid}")))
    }

    /// Starts a cluster with `command`, an `up --json` that keeps its files in `directory`.
    ///
    /// # Panics
    /// If the cluster does not become ready.
    #[track_caller]
    pub fn spawn(mut command: Command, directory: PathBuf) -> Self {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let mut child = Process::spawn(&mut command).expect("the process can be started");

        let (sender, lines) = mpsc::channel();
        let stdout = BufReader::new(child.take_stdout().expect("the stream is piped"));
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                _ = sender.send(line);
            }
        });

        let mut stderr = child.take_stderr().expect("the stream is piped");
        let stderr = std::thread::spawn(move || {
            let mut text = String::new();
            _ = stderr.read_to_string(&mut text);
            text
        });

        let mut up = Self {
            child,
            lines,
            stderr: Some(stderr),
            directory,
            ready: Value::Null,
        };
        match up.lines.recv_timeout(HANG) {
            Ok(line) => up.ready = serde_json::from_str(&line).expect("the ready line is JSON"),
            Err(error) => {
                up.child.kill();
                panic!(
                    "the cluster did not become ready ({error}): {}",
                    up.stderr_text()
                );
            }
        }
        up
    }

    /// Returns the path of the configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.directory.join("default.toml")
    }

    /// Loads the configuration.
    ///
    /// # Panics
    /// If the file cannot be read.
    pub fn config(&self) -> ClusterConfig {
        ClusterConfig::load(self.config_path()).expect("`up` writes a valid configuration")
    }

    /// Returns the node ids.
    pub fn ids(&self) -> Vec<u16> {
        let nodes = items(&self.ready["nodes"]);
        nodes
            .iter()
            .map(|node| node["id"].as_u64().expect("`id` is a number") as u16)
            .collect()
    }

    /// Returns a node's process id.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn pid(&self, id: u16) -> u32 {
        let nodes = items(&self.ready["nodes"]);
        let node = nodes
            .iter()
            .find(|node| node["id"] == id)
            .expect("the node exists");
        node["pid"].as_u64().expect("`pid` is a number") as u32
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    #[track_caller]
    pub fn kill(&self, id: u16) {
        let pid = self.pid(id);
        assert!(signal(pid, libc::SIGKILL), "node {id} is not running");
        until("the node has exited", || !alive(pid));
    }

    /// Returns a command for [`Process::spawn`] that restarts a node, which `up` itself never does.
    pub fn node_command(&self, id: u16) -> Command {
        let mut command = Command::new(program());
        command.args(Role::Node(id).arguments(&self.config_path()));
        command
    }

    /// Runs `hovercraft kv`.
    pub fn kv(&self, args: &[&str]) -> Finished {
        self.kv_with_input(args, b"")
    }

    /// Runs `hovercraft kv set`, which must succeed.
    #[track_caller]
    pub fn set(&self, key: &str, value: &str) {
        self.kv(&["set", key, value]).good();
    }

    /// Runs `hovercraft kv get`, which must succeed, and returns its output.
    #[track_caller]
    pub fn get(&self, key: &str) -> String {
        self.kv(&["get", key]).good().to_owned()
    }

    /// Runs `hovercraft kv incr`, which must succeed, and returns its output.
    #[track_caller]
    pub fn incr(&self, key: &str) -> String {
        self.kv(&["incr", key]).good().to_owned()
    }

    /// Runs `hovercraft kv` with `input` on stdin.
    pub fn kv_with_input(&self, args: &[&str], input: &[u8]) -> Finished {
        let config = self.config_path();
        let mut all: Vec<&OsStr> = vec!["kv".as_ref(), "--config".as_ref(), config.as_os_str()];
        all.extend(long_timeout(args));
        all.extend(args.iter().map(OsStr::new));
        run_with_input(all, input)
    }

    /// Runs `hovercraft cluster`.
    pub fn cluster(&self, args: &[&str]) -> Finished {
        run_cluster(&self.config_path(), args)
    }

    /// Runs `hovercraft status --json`.
    pub fn status(&self) -> Value {
        let pids = self
            .ids()
            .into_iter()
            .map(|id| (id, self.pid(id)))
            .collect();
        status_of(&self.config_path(), &pids)
    }

    /// Polls [`status`](Self::status) until it reports a leader and the members.
    pub fn members(&self) -> Value {
        with_members(|| self.status())
    }

    /// Waits for a leader and returns its id.
    pub fn leader(&self) -> u16 {
        let mut leader = None;
        until("there is a leader", || {
            leader = self.status()["leader"].as_u64();
            leader.is_some()
        });
        leader.expect("the loop ends with a leader") as u16
    }

    /// Returns the process id of `up` itself.
    pub fn own_pid(&self) -> u32 {
        self.child.pid()
    }

    /// Waits for `up` to exit, and returns its exit status and stderr.
    pub fn wait_for_exit(mut self) -> (ExitStatus, String) {
        let guard = HangGuard::new(self.child.pid());
        let status = self.child.wait().expect("the process can be waited for");
        drop(guard);
        (status, self.stderr_text())
    }

    /// Drains the lines printed since the ready line.
    pub fn more_lines(&self) -> Vec<String> {
        self.lines.try_iter().collect()
    }

    fn stderr_text(&mut self) -> String {
        self.stderr
            .take()
            .map_or_else(String::new, |reader| reader.join().unwrap_or_default())
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        self.child.kill();
        _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Looks up a node's counter in the output of `status --json`, defaulting to 0.
pub fn counter(status: &Value, id: u16, name: &str) -> u64 {
    let nodes = items(&status["nodes"]);
    let node = nodes
        .iter()
        .find(|node| node["node"] == id)
        .expect("the node exists");
    node["counters"][name].as_u64().unwrap_or(0)
}
