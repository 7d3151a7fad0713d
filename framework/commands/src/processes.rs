//! Launches and monitors the child processes of a local cluster.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;
use std::{fmt, io};

use hovercraft_platform::child::{self, Tether};
use r2p2_udp::Clock;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::naming::short_name;
use crate::output::{Failure, tell};
use crate::signals::is_ignored;

const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(3);
const LOG_TAIL_BYTES: usize = 2000;

/// A process's role in a cluster. Displays as, for example, "node 3" or "the aggregator".
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The node with this id.
    Node(u16),
    /// The aggregator.
    Aggregator,
    /// The gateway.
    Gateway,
    /// A front end, with the name of its subcommand.
    FrontEnd(&'static str),
}

impl Role {
    /// Returns the arguments that run this role with `config`.
    pub fn arguments(self, config: &Path) -> Vec<OsString> {
        let words = match self {
            Self::Node(id) => &format!("node --id {id}"),
            Self::Aggregator => "aggregator",
            Self::Gateway => "gateway",
            Self::FrontEnd(command) => command,
        };

        let mut arguments: Vec<OsString> = words.split(' ').map(OsString::from).collect();
        arguments.push("--config".into());
        arguments.push(config.into());
        arguments
    }

    /// Returns the path of this role's log in `directory`.
    pub fn log(self, directory: &Path) -> PathBuf {
        directory.join(match self {
            Self::Node(id) => format!("node-{id}.log"),
            Self::Aggregator => "aggregator.log".to_owned(),
            Self::Gateway => "gateway.log".to_owned(),
            Self::FrontEnd(_) => "front-end.log".to_owned(),
        })
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::Aggregator => f.write_str("the aggregator"),
            Self::Gateway => f.write_str("the gateway"),
            Self::FrontEnd(_) => f.write_str("the front end"),
        }
    }
}

/// A child process that is killed on drop and never outlives its parent.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// Kills the child if we exit. `None` once the child has been reaped.
    tether: Option<Tether>,
    log: Option<LogFile>,
    exit_status: Option<ExitStatus>,
}

#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    /// The file's length when the process started.
    start: u64,
}

impl Process {
    /// Starts a process in its own process group, so that Ctrl-C only reaches the parent.
    ///
    /// The child dies even if the parent gets `kill -9`. Linux kills it when the calling thread
    /// exits, so call this from a thread that outlives it.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let (child, tether) = child::spawn(command.process_group(0))?;
        Ok(Self {
            child,
            tether: Some(tether),
            log: None,
            exit_status: None,
        })
    }

    /// Like [`spawn`](Self::spawn), but appends the output to the role's [log](Role::log) in
    /// `directory`, if that can be opened.
    pub fn launch(role: Role, command: &mut Command, directory: &Path) -> io::Result<Self> {
        let path = role.log(directory);
        let log = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path);
        let log = log.and_then(|log| Ok((log.try_clone()?, log.metadata()?.len(), log)));
        let (stdout, stderr, start) = match log {
            Ok((stdout, start, stderr)) => (stdout.into(), stderr.into(), start),
            Err(error) => {
                tell(format_args!(
                    "{role} is running without a log file: cannot create {}: {error}",
                    path.display()
                ));
                (Stdio::null(), Stdio::null(), 0)
            }
        };

        let mut process = Self::spawn(command.stdin(Stdio::null()).stdout(stdout).stderr(stderr))?;
        process.log = Some(LogFile { path, start });
        Ok(process)
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Takes the child's stdin, if it's piped.
    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.child.stdin.take()
    }

    /// Takes the child's stdout, if it's piped.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// Takes the child's stderr, if it's piped.
    pub fn take_stderr(&mut self) -> Option<ChildStderr> {
        self.child.stderr.take()
    }

    /// Whether no exit has been observed yet. Makes no system call, so this may be stale.
    pub fn is_alive(&self) -> bool {
        self.exit_status.is_none()
    }

    /// Returns the exit status, if any, without blocking.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.poll_new_exit().or(self.exit_status)
    }

    /// Returns the exit status only if this call is the first to observe it.
    pub fn poll_new_exit(&mut self) -> Option<ExitStatus> {
        if self.exit_status.is_some() {
            return None;
        }
        self.exit_status = self.child.try_wait().ok().flatten();
        if self.exit_status.is_some() {
            self.tether = None;
        }
        self.exit_status
    }

    /// Waits for the process to exit. Returns `None` if its status is unavailable.
    pub fn wait(&mut self) -> Option<ExitStatus> {
        self.exit_status = self.child.wait().ok();
        self.tether = None;
        self.exit_status
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.signal(libc::SIGKILL);
        self.wait();
    }

    /// Sends a signal. Returns `false` if the process is known to have exited.
    pub fn signal(&self, signal: libc::c_int) -> bool {
        // SAFETY: the process hasn't been reaped, so its id can't have been reused.
        self.exit_status.is_none()
            && unsafe { libc::kill(self.child.id() as libc::pid_t, signal) } == 0
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn pause(&self) {
        if self.signal(libc::SIGSTOP) {
            // SAFETY: an all-zero `siginfo_t` is valid, and the kernel writes only to `info`.
            // WNOWAIT leaves the process waitable.
            unsafe {
                let mut info: libc::siginfo_t = std::mem::zeroed();
                let options = libc::WSTOPPED | libc::WEXITED | libc::WNOWAIT;
                libc::waitid(libc::P_PID, self.child.id(), &raw mut info, options);
            }
        }
    }

    /// Returns the last lines that this process logged, if any.
    pub fn log_tail(&self) -> String {
        let Some(LogFile { path, start }) = &self.log else {
            return String::new();
        };
        let log = fs::read(path).unwrap_or_default();
        let bytes = log.get(*start as usize..).unwrap_or_default();

        let tail = &bytes[bytes.len().saturating_sub(LOG_TAIL_BYTES)..];
        let text = String::from_utf8_lossy(tail).into_owned();
        let whole_lines = match text.split_once('\n') {
            Some((_, rest)) if bytes.len() > LOG_TAIL_BYTES && !rest.is_empty() => rest,
            _ => &text,
        };
        whole_lines.trim_end().to_owned()
    }

    /// Reports if the process has just exited, and returns whether to restart it. A process is
    /// restarted only if a signal killed it, because one that exited by itself would do so again.
    pub(crate) fn check_needs_restart(&mut self, role: Role) -> bool {
        let Some(status) = self.poll_new_exit() else {
            return false;
        };

        let consequence = match status.code() {
            Some(_) => format!(
                "the cluster continues without it; its log ends with:\n{}",
                self.log_tail()
            ),
            None => "starting a new one".to_owned(),
        };
        tell(format_args!(
            "{role} (pid {}) {}; {consequence}",
            self.pid(),
            describe_exit(status)
        ));
        status.code().is_none()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Precedes the command in a [relaunched](relaunch_through_host) process's arguments.
const RELAUNCH_MARKER: &str = "--hovercraft-run";

static RELAUNCHES_THROUGH_HOST: AtomicBool = AtomicBool::new(false);

/// Declares that this process's arguments go through a host's parser.
///
/// That parser may require options, define its own `node` command, or pick the service from an
/// option. [`current_binary_command`] therefore repeats our own arguments, which are known to lead
/// here, and appends the child's command after `--`.
pub(crate) fn relaunch_through_host() {
    RELAUNCHES_THROUGH_HOST.store(true, Ordering::Relaxed);
}

/// Returns the command that the parent appended, if this process was
/// [relaunched](relaunch_through_host).
pub(crate) fn relaunched_command() -> Option<Vec<OsString>> {
    // Without a parent, the marker is just a value that the user passed.
    std::env::var_os(PARENT_PID_ENV)?;
    let mut arguments = std::env::args_os();
    arguments.find(|argument| argument == RELAUNCH_MARKER)?;
    Some(arguments.collect())
}

pub(crate) fn current_binary_command() -> Command {
    let mut command = child::current_exe_command();
    command.env(PARENT_PID_ENV, std::process::id().to_string());
    if RELAUNCHES_THROUGH_HOST.load(Ordering::Relaxed) {
        let mut arguments = std::env::args_os();
        command
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .args(["--", RELAUNCH_MARKER]);
    } else {
        command.arg0(short_name());
    }
    command
}

/// Returns a command that runs `program` through an optional `wrapper`, such as `ip netns exec n1`.
pub fn wrapped_command(wrapper: &[impl AsRef<OsStr>], program: &Path) -> Command {
    let mut words = wrapper
        .iter()
        .map(AsRef::as_ref)
        .chain([program.as_os_str()]);
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}

/// How to start a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeCommand {
    /// Run this binary with the named service.
    ThisBinary(&'static str),
    /// Like `ThisBinary`, but record all writes for `demo`.
    Recording(&'static str),
    /// Run another executable, given as its path and arguments.
    External(Vec<String>),
}

impl NodeCommand {
    /// Parses a space-separated command with `{config}` and `{id}` placeholders. Without either,
    /// appends the arguments of `hovercraft node`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        if words.is_empty() {
            return Err("expected the path of an executable, such as ./book".to_owned());
        }
        if !text.contains("{config}") && !text.contains("{id}") {
            words.extend(["node", "--config", "{config}", "--id", "{id}"].map(str::to_owned));
        }
        Ok(Self::External(words))
    }

    pub(crate) fn command(&self, id: u16, config: &Path) -> Command {
        match self {
            Self::ThisBinary(app) | Self::Recording(app) => {
                let mut command = current_binary_command();
                command
                    .args(Role::Node(id).arguments(config))
                    .args(["--app", app]);
                if matches!(self, Self::Recording(_)) {
                    command.arg("--record");
                }
                command
            }
            Self::External(words) => {
                let fill_placeholders = |word: &String| {
                    let parts: Vec<OsString> = word
                        .replace("{id}", &id.to_string())
                        .split("{config}")
                        .map(OsString::from)
                        .collect();
                    parts.join(config.as_os_str())
                };
                let mut words = words.iter().map(fill_placeholders);
                let mut command =
                    Command::new(words.next().expect("`parse` rejects an empty command"));
                command
                    .args(words)
                    .env(PARENT_PID_ENV, std::process::id().to_string());
                command
            }
        }
    }
}

const PARENT_PID_ENV: &str = "HOVERCRAFT_PARENT";

/// Ties this process's lifetime to its parent's, if one of our commands launched it.
pub(crate) fn die_with_parent() {
    let parent = std::env::var(PARENT_PID_ENV)
        .ok()
        .and_then(|parent| parent.parse().ok());
    if parent.is_some_and(|parent| !child::stay_tethered(parent)) {
        std::process::exit(1);
    }
}

/// Sends SIGTERM to all processes, then kills and returns those that don't exit in time.
pub(crate) fn stop_all(mut processes: Vec<(Role, &mut Process)>, events: &Events) -> Vec<Role> {
    processes.retain(|(_, process)| process.signal(SIGTERM));

    let clock = Clock::new();
    let deadline = clock.now() + SIGTERM_GRACE_PERIOD;
    loop {
        processes.retain_mut(|(_, process)| process.status().is_none());
        if processes.is_empty() || clock.now() >= deadline {
            break;
        }
        events.wait(deadline.since(clock.now()).min(Duration::from_millis(100)));
    }

    for (_, process) in &mut processes {
        process.kill();
    }
    processes.into_iter().map(|(role, _)| role).collect()
}

pub(crate) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(0), _) => "stopped".to_owned(),
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(libc::SIGKILL)) => "was killed (signal 9)".to_owned(),
        (None, Some(signal)) => format!("was terminated by signal {signal}"),
        (None, None) => "exited".to_owned(),
    }
}

/// A signal received by this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// Ctrl-C, SIGTERM, or a closed terminal.
    Stop,
    /// A child may have exited.
    Child,
}

/// An ordered queue of signals.
#[derive(Debug)]
pub struct Events(Receiver<Event>);

impl Events {
    /// Starts catching signals, so that they no longer terminate this process.
    pub fn listen() -> Result<Self, Failure> {
        let mut caught = vec![SIGINT, SIGTERM, SIGCHLD];
        // Under `nohup`, keep running when the terminal closes.
        if !is_ignored(SIGHUP) {
            caught.push(SIGHUP);
        }
        let mut signals = Signals::new(caught)
            .map_err(|error| Failure::new(format!("cannot handle signals: {error}")))?;

        let (sender, events) = mpsc::channel();
        let forward = move || {
            for signal in signals.forever() {
                let event = if signal == SIGCHLD {
                    Event::Child
                } else {
                    Event::Stop
                };
                if sender.send(event).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(forward)
            .map_err(|error| Failure::new(format!("cannot start a thread: {error}")))?;
        Ok(Self(events))
    }

    /// Waits up to `timeout` for the next event.
    pub fn wait(&self, timeout: Duration) -> Option<Event> {
        match self.0.recv_timeout(timeout) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Event::Stop),
        }
    }

    /// Drains pending events up to the first [`Event::Stop`], and returns whether there was one.
    pub fn take_stop(&self) -> bool {
        std::iter::from_fn(|| self.wait(Duration::ZERO)).any(|event| event == Event::Stop)
    }

    /// Waits for the next event.
    pub fn next(&self) -> Event {
        self.0.recv().unwrap_or(Event::Stop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        let command = NodeCommand::parse(text)
            .expect("a command")
            .command(3, Path::new("/tmp/a b.toml"));
        let words = [command.get_program()]
            .into_iter()
            .chain(command.get_args());
        words
            .map(|word| word.to_string_lossy().into_owned())
            .collect()
    }

    #[test]
    fn the_tail_of_a_log_has_only_the_lines_of_its_own_process() {
        let files = crate::cluster_files::ClusterFiles::acquire(
            &std::env::temp_dir().join(format!("hovercraft-test-launch-{}", std::process::id())),
        );
        let files = files.expect("the directory is free");
        for word in ["first", "second"] {
            let mut echo = wrapped_command(&["env"], Path::new("echo"));
            let mut process = Process::launch(Role::Node(1), echo.arg(word), files.directory())
                .expect("`env` exists");
            assert!(
                process.wait().is_some_and(|status| status.success()) && !process.signal(SIGTERM)
            );
            assert_eq!(process.log_tail(), word);
        }
        assert_eq!(
            fs::read_to_string(Role::Node(1).log(files.directory())).expect("a log"),
            "first\nsecond\n"
        );
    }

    #[test]
    fn other_binaries_get_the_configuration_and_the_id() {
        assert_eq!(
            words("./book"),
            ["./book", "node", "--config", "/tmp/a b.toml", "--id", "3"]
        );
        assert_eq!(
            words("./book --member={id} serve {config}"),
            ["./book", "--member=3", "serve", "/tmp/a b.toml"]
        );
        assert!(NodeCommand::parse("  ").is_err());
    }
}
