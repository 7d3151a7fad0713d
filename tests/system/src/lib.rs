//! Shared code of the system tests, which run whole clusters as a user does: the `hovercraft`
//! program as real processes with real sockets.
//!
//! Tests never sleep for a fixed time. They wait for an event (a line of output, the end of a
//! process, a reply to a status request), with a deadline that only a hang reaches.

pub mod disks;
pub mod load;
pub mod nodes;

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
use hovercraft_config::{ClusterConfig, FanOut, LocalPorts};
use hovercraft_multicast::fan_out::{Group, Interface, PROBE_TIMEOUT};
use r2p2::{Address, Instant};
use r2p2_udp::Clock;
use serde_json::Value;

pub use chaos::HANG;

/// Path of the repository.
pub fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.canonicalize().expect("the repository exists")
}

/// Path of the `hovercraft` program, built from the current sources.
pub fn program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        // A test is <target>/<profile>/deps/<test>, and `chaos` is <target>/<profile>/chaos.
        let own = std::env::current_exe().expect("the path of this program is known");
        let folder = own.parent().expect("a program is in a directory");
        let is_test = folder.file_name() == Some(OsStr::new("deps"));
        let profile = if is_test {
            folder
                .parent()
                .expect("cargo puts tests into <profile>/deps")
        } else {
            folder
        };
        let program = profile.join("hovercraft-under-test");
        // `cargo test` has built it together with the test. `cargo run --bin chaos` builds only
        // `chaos`.
        if !is_test {
            let mut build =
                Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
            build.args([
                "build",
                "--quiet",
                "-p",
                "system-tests",
                "--bin",
                "hovercraft-under-test",
            ]);
            if profile.file_name() == Some(OsStr::new("release")) {
                build.arg("--release");
            }
            let target = profile
                .parent()
                .expect("the profile is in the target directory");
            build
                .env("CARGO_TARGET_DIR", target)
                .current_dir(env!("CARGO_MANIFEST_DIR"));
            assert!(
                build.status().expect("cargo runs").success(),
                "the hovercraft program does not build"
            );
        }
        assert!(
            program.is_file(),
            "{} is missing; run the tests with `cargo test`",
            program.display()
        );
        program
    })
}

/// Runs the program until it ends.
pub fn run<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Finished {
    run_with_input(args, b"")
}

/// Runs the `lab` binary until it ends. It has the project's own swarm and benchmarks.
pub fn run_lab<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Finished {
    let mut command = Command::new(program().with_file_name("lab-under-test"));
    command.args(args);
    finish(command, b"")
}

/// Path of the program `book`, whose service is that of a new project.
pub fn book() -> PathBuf {
    program().with_file_name("book")
}

/// Runs the program `book` until it ends, with its own directory for temporary files.
pub fn run_book<S: AsRef<OsStr>>(temporary: &Path, args: impl IntoIterator<Item = S>) -> Finished {
    let mut command = Command::new(book());
    command.args(args).env("TMPDIR", temporary);
    finish(command, b"")
}

/// Runs the program until it ends, with its own directory for temporary files.
pub fn run_in<S: AsRef<OsStr>>(temporary: &Path, args: impl IntoIterator<Item = S>) -> Finished {
    let mut command = Command::new(program());
    command.args(args).env("TMPDIR", temporary);
    finish(command, b"")
}

/// Runs the program until it ends, with `input` on its standard input.
pub fn run_with_input<S: AsRef<OsStr>>(
    args: impl IntoIterator<Item = S>,
    input: &[u8],
) -> Finished {
    let mut command = Command::new(program());
    command.args(args);
    finish(command, input)
}

/// Runs a command until it ends, with `input` on its standard input.
pub fn finish(mut command: Command, input: &[u8]) -> Finished {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program can be started");
    let guard = HangGuard::new(child.id());
    // If the program fails before it has read everything, its own error says more than a broken
    // pipe.
    _ = std::io::Write::write_all(&mut child.stdin.take().expect("the stream is piped"), input);
    let output = child.wait_with_output().expect("the output can be read");
    drop(guard);
    Finished::new(output)
}

/// Result of a program that has ended.
#[derive(Debug)]
pub struct Finished {
    /// Exit code; `None` if a signal ended the program.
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

    /// Standard output without the last newline. Asserts that the program succeeded.
    #[track_caller]
    pub fn good(&self) -> &str {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.stdout.trim_end_matches('\n')
    }

    /// Standard output as JSON. Asserts that the program succeeded.
    ///
    /// # Panics
    /// If the output is not a single JSON object.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.good()).expect("the output is one JSON object")
    }

    /// Standard error. Asserts that the program ended with this exit code and did not panic.
    #[track_caller]
    pub fn bad(&self, code: i32) -> &str {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(!self.stderr.contains("panicked"), "{self:?}");
        &self.stderr
    }
}

/// Kills a process that does not end within [`HANG`].
struct HangGuard {
    _done: mpsc::Sender<()>,
}

impl HangGuard {
    fn new(pid: u32) -> Self {
        let (done, watched) = mpsc::channel::<()>();
        std::thread::spawn(move || {
            if watched.recv_timeout(HANG) == Err(mpsc::RecvTimeoutError::Timeout) {
                eprintln!("process {pid} has not ended after {HANG:?} and is killed");
                signal(pid, libc::SIGKILL);
            }
        });
        Self { _done: done }
    }
}

/// Sends a signal. Returns false if there is no such process.
pub fn signal(pid: u32, signal: libc::c_int) -> bool {
    // SAFETY: the call takes two numbers.
    unsafe { libc::kill(pid as libc::pid_t, signal) == 0 }
}

/// Whether there is such a process.
pub fn alive(pid: u32) -> bool {
    // Its sockets and locks exist until the last thread has ended.
    if std::fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1) {
        return true;
    }
    // A zombie, which has ended but was not waited for, does not count.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')')
        .next()
        .and_then(|rest| rest.trim_start().chars().next())
        .is_some_and(|state| !"ZX".contains(state))
}

/// Checks a condition repeatedly until it holds.
///
/// # Panics
/// If the condition does not hold within [`HANG`].
#[track_caller]
pub fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let clock = Clock::new();
    // Nothing arrives on this socket: its read timeout serves as a timer.
    let pace = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket can be opened");
    pace.set_read_timeout(Some(Duration::from_millis(5)))
        .expect("the timeout is valid");
    while !is_so() {
        assert!(
            clock.now() < Instant::ZERO + HANG,
            "timed out after {HANG:?} waiting until {what}"
        );
        _ = pace.recv(&mut [0]);
    }
}

/// Returns a long `--timeout`, unless `args` has one. A busy machine can exceed the defaults.
fn long_timeout(args: &[&str]) -> Option<&'static OsStr> {
    (!args.contains(&"--timeout")).then_some(OsStr::new("--timeout=30"))
}

/// Output of `hovercraft status --json`. `processes` has the id and process id of each node.
///
/// A dead node costs the whole timeout, so only a running node gets a second, longer one.
fn status_of(config: &Path, processes: &[(u16, u32)]) -> Value {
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
    let is_complete = processes
        .iter()
        .all(|&(id, pid)| has_answered(id) || !alive(pid));
    if is_complete { status } else { ask("5") }
}

/// Repeats `status` until it shows a leader and the members, which an election can delay.
fn with_members(status: impl Fn() -> Value) -> Value {
    let mut last = Value::Null;
    until("`status` shows a leader and the members", || {
        last = status();
        last["leader"].is_u64() && last["epoch"].is_u64()
    });
    last
}

/// Whether multicast works on the loopback interface. If not, the test is [skipped](prerequisites).
pub fn multicast_works() -> bool {
    let group = Group::Multicast {
        address: Address::v4(Ipv4Addr::new(239, 192, 255, 254), 7399),
        interface: Interface::Loopback,
    };
    prerequisites::check(
        "multicast",
        hovercraft_multicast::fan_out::probe(&group, PROBE_TIMEOUT),
    )
    .is_some()
}

/// Configuration of a cluster on this machine, on ports that are free now.
pub fn local_config(nodes: usize) -> ClusterConfig {
    ClusterConfig::local(
        nodes,
        &LocalPorts::free(nodes).expect("there are free ports"),
    )
}

/// Like [`local_config`], for a cluster that needs no multicast.
pub fn unicast_config(nodes: usize) -> ClusterConfig {
    ClusterConfig {
        fan_out: FanOut::Unicast,
        ..local_config(nodes)
    }
}

/// Items of a JSON list.
///
/// # Panics
/// If the value is no list.
#[track_caller]
pub fn items(list: &Value) -> &Vec<Value> {
    list.as_array().expect("the value is a list")
}

/// Runs `hovercraft cluster` with a configuration file.
fn run_cluster(config: &Path, args: &[&str]) -> Finished {
    let mut all: Vec<&OsStr> = vec!["cluster".as_ref()];
    all.extend(args.iter().map(OsStr::new));
    all.extend(long_timeout(args));
    all.extend(["--config".as_ref(), config.as_os_str()]);
    run(all)
}

/// A directory name that no other test uses.
pub fn fresh_directory() -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    std::env::temp_dir().join(format!("hovercraft-test-{}-{count}", std::process::id()))
}

/// A directory for the files of a test. It is removed with its content when dropped.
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

    /// Path of a file with this name in the directory.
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

/// A running `hovercraft up` that is ready. Dropping it kills the process and all its nodes.
#[derive(Debug)]
pub struct Up {
    child: Process,
    lines: Receiver<String>,
    stderr: Option<std::thread::JoinHandle<String>>,
    /// Directory for its files.
    pub directory: PathBuf,
    /// The line that it printed when it was ready.
    pub ready: Value,
}

impl Up {
    /// Starts a cluster and returns once it is ready.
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
        Self::spawn(command, directory)
    }

    /// Starts three nodes that keep their leader on a busy machine. Their first election takes
    /// seconds.
    ///
    /// # Panics
    /// If the cluster does not become ready.
    #[track_caller]
    pub fn with_stable_leader(fan_out: FanOut) -> Self {
        let mut config = local_config(3);
        config.fan_out = fan_out;
        if config.fan_out_works().is_err() {
            config.fan_out = FanOut::Unicast;
        }
        config.timing.tolerate_stalls();
        let scratch = Scratch::new();
        let path = scratch.path("cluster.toml");
        std::fs::write(&path, config.to_toml()).expect("the file can be written");
        let up = Self::start(&["--config", &path]);
        up.cluster(&["wait"]).good();
        up
    }

    /// Starts a cluster without options, with `temporary` as the directory for temporary files.
    #[track_caller]
    pub fn start_in(temporary: &Path) -> Self {
        // SAFETY: the call has no preconditions and cannot fail.
        let uid = unsafe { libc::getuid() };
        let mut command = Command::new(program());
        command.args(["up", "--json"]).env("TMPDIR", temporary);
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
        let mut child = Process::spawn(&mut command).expect("the program can be started");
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

    /// Path of its configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.directory.join("default.toml")
    }

    /// Its configuration.
    ///
    /// # Panics
    /// If the file cannot be read.
    pub fn config(&self) -> ClusterConfig {
        ClusterConfig::load(self.config_path()).expect("`up` writes a valid configuration")
    }

    /// Ids of its nodes.
    pub fn ids(&self) -> Vec<u16> {
        let nodes = items(&self.ready["nodes"]);
        nodes
            .iter()
            .map(|node| node["id"].as_u64().expect("`id` is a number") as u16)
            .collect()
    }

    /// Process id of a node.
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

    /// Kills a node with SIGKILL, and returns when its process has ended.
    #[track_caller]
    pub fn kill(&self, id: u16) {
        let pid = self.pid(id);
        assert!(signal(pid, libc::SIGKILL), "node {id} does not run");
        until("the node has ended", || !alive(pid));
    }

    /// Returns the command that starts a node again, for [`Process::spawn`]. `up` never does that.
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

    /// Output of `hovercraft kv get`, which must succeed.
    #[track_caller]
    pub fn get(&self, key: &str) -> String {
        self.kv(&["get", key]).good().to_owned()
    }

    /// Output of `hovercraft kv incr`, which must succeed.
    #[track_caller]
    pub fn incr(&self, key: &str) -> String {
        self.kv(&["incr", key]).good().to_owned()
    }

    /// Runs `hovercraft kv` with `input` on its standard input.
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

    /// Output of `hovercraft status --json`.
    pub fn status(&self) -> Value {
        let processes: Vec<_> = self
            .ids()
            .into_iter()
            .map(|id| (id, self.pid(id)))
            .collect();
        status_of(&self.config_path(), &processes)
    }

    /// Output of `hovercraft status --json`, as soon as it shows a leader and the members.
    pub fn members(&self) -> Value {
        with_members(|| self.status())
    }

    /// Id of the leader. Waits until there is one.
    pub fn leader(&self) -> u16 {
        let mut leader = None;
        until("there is a leader", || {
            leader = self.status()["leader"].as_u64();
            leader.is_some()
        });
        leader.expect("the loop ends with a leader") as u16
    }

    /// Process id of `up` itself.
    pub fn own_pid(&self) -> u32 {
        self.child.pid()
    }

    /// Waits until `up` has ended. Returns its exit status and its standard error.
    pub fn ended(mut self) -> (ExitStatus, String) {
        let guard = HangGuard::new(self.child.pid());
        let status = self.child.wait().expect("the process can be waited for");
        drop(guard);
        (status, self.stderr_text())
    }

    /// Lines printed after the ready line.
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

/// Counter of a node in the output of `status --json`; 0 if it is missing.
pub fn counter(status: &Value, id: u16, name: &str) -> u64 {
    let nodes = items(&status["nodes"]);
    let node = nodes
        .iter()
        .find(|node| node["node"] == id)
        .expect("the node exists");
    node["counters"][name].as_u64().unwrap_or(0)
}
