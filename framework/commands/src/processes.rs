//! The launcher of local clusters: [`Process`], the [`Role`] that it takes, and the signals that
//! report its end.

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

/// Time limit for a process to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of bytes shown from the end of a process's log.
const LOG_TAIL: usize = 2000;

/// The task of a process in a cluster. It displays as a name such as "node 3" or "the aggregator".
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The node with this id.
    Node(u16),
    /// The aggregator of mode `hovercraft++`.
    Aggregator,
    /// The gateway.
    Gateway,
    /// A front end: a TCP server through which clients use the service. The value is the name of
    /// the subcommand that runs it.
    FrontEnd(&'static str),
}

impl Role {
    /// The arguments that make the program `hovercraft` take this role in the cluster of `config`.
    pub fn arguments(self, config: &Path) -> Vec<OsString> {
        let words = match self {
            Self::Node(id) => &format!("node --id {id}"),
            Self::Aggregator => "aggregator",
            Self::Gateway => "gateway",
            Self::FrontEnd(command) => command,
        };
        words
            .split(' ')
            .chain(["--config"])
            .map(OsString::from)
            .chain([config.into()])
            .collect()
    }

    /// Path of the log of this role's processes in `directory`.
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

/// A child process that never outlives this program. Dropping it kills the process.
///
/// All local clusters consist of these: those of `up`, `demo` and the benchmarks, and those of the
/// system tests.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// The guard that gets the child killed when this program ends. `None` once the child has been
    /// waited for.
    tether: Option<Tether>,
    /// Path of the log, and its length when this process started.
    log: Option<(PathBuf, u64)>,
    ended: Option<ExitStatus>,
}

impl Process {
    /// Starts a process with the standard streams that `command` has chosen. It gets a process
    /// group of its own, so Ctrl-C in a terminal reaches only this program.
    ///
    /// The process does not remain even after `kill -9` of this program. Linux kills it when the
    /// calling thread ends, so call this from a thread that outlives the process.
    ///
    /// # Errors
    /// The program of `command` cannot be started.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let (child, tether) = child::spawn(command.process_group(0))?;
        Ok(Self {
            child,
            tether: Some(tether),
            log: None,
            ended: None,
        })
    }

    /// Starts a process of a cluster like [`spawn`](Self::spawn), and appends its output to the
    /// [log of its role](Role::log) in `directory`. Without room for a log, it runs without one.
    ///
    /// # Errors
    /// The program of `command` cannot be started.
    pub fn launch(role: Role, command: &mut Command, directory: &Path) -> io::Result<Self> {
        let path = role.log(directory);
        let log = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path);
        let (output, errors, begin) =
            match log.and_then(|log| Ok((log.try_clone()?, log.metadata()?.len(), log))) {
                Ok((output, begin, errors)) => (output.into(), errors.into(), begin),
                Err(error) => {
                    tell(format_args!(
                        "{role} runs without a log: cannot create {}: {error}",
                        path.display()
                    ));
                    (Stdio::null(), Stdio::null(), 0)
                }
            };
        let mut process = Self::spawn(command.stdin(Stdio::null()).stdout(output).stderr(errors))?;
        process.log = Some((path, begin));
        Ok(process)
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Takes the pipe to the standard input, if the command has asked for one.
    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.child.stdin.take()
    }

    /// Takes the pipe from the standard output, if the command has asked for one.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// Takes the pipe that reads the child process's standard error. Returns `None` if stderr is
    /// not piped, or was already taken.
    pub fn take_stderr(&mut self) -> Option<ChildStderr> {
        self.child.stderr.take()
    }

    /// Returns `true` until another method has noticed that the process has ended. Makes no system
    /// call, so the result may be stale.
    pub fn alive(&self) -> bool {
        self.ended.is_none()
    }

    /// Returns the exit status if the process has ended, without waiting.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.just_ended().or(self.ended)
    }

    /// Returns the exit status if this call is the first to notice that the process has ended.
    pub fn just_ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_some() {
            return None;
        }
        self.ended = self.child.try_wait().ok().flatten();
        self.tether.take_if(|_| self.ended.is_some());
        self.ended
    }

    /// Waits until the process has ended. Returns `None` only if the kernel does not report how.
    pub fn wait(&mut self) -> Option<ExitStatus> {
        self.ended = self.child.wait().ok();
        self.tether = None;
        self.ended
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) {
        self.signal(libc::SIGKILL);
        self.wait();
    }

    /// Sends a signal. Returns false if the process is known to have ended.
    pub fn signal(&self, signal: libc::c_int) -> bool {
        // SAFETY: the process was not waited for, so the kernel cannot have reused its id.
        self.ended.is_none() && unsafe { libc::kill(self.child.id() as libc::pid_t, signal) } == 0
    }

    /// Sends SIGSTOP, and waits until no thread of the process runs.
    pub fn pause(&self) {
        if self.signal(libc::SIGSTOP) {
            // SAFETY: an all-zero `siginfo_t` is valid, and the kernel writes only into this one.
            // With WNOWAIT the process can still be waited for afterwards.
            unsafe {
                let mut how: libc::siginfo_t = std::mem::zeroed();
                let what = libc::WSTOPPED | libc::WEXITED | libc::WNOWAIT;
                libc::waitid(libc::P_PID, self.child.id(), &raw mut how, what);
            }
        }
    }

    /// The last lines that this process has written to its log; empty without a log.
    pub fn log_tail(&self) -> String {
        let Some((path, begin)) = &self.log else {
            return String::new();
        };
        let log = fs::read(path).unwrap_or_default();
        let bytes = log.get(*begin as usize..).unwrap_or_default();
        let text =
            String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(LOG_TAIL)..]).into_owned();
        let whole_lines = match text.split_once('\n') {
            Some((_, rest)) if bytes.len() > LOG_TAIL && !rest.is_empty() => rest,
            _ => &text,
        };
        whole_lines.trim_end().to_owned()
    }

    /// Tells the user if the process has just ended, and returns whether a signal ended it, so that
    /// it should be restarted. A process that ended with an exit code would do so again, so it
    /// stays down.
    pub(crate) fn needs_replacement(&mut self, role: Role) -> bool {
        let Some(status) = self.just_ended() else {
            return false;
        };
        let next = match status.code() {
            Some(_) => format!(
                "the cluster continues without it; its log ends with:\n{}",
                self.log_tail()
            ),
            None => "starting a new one".to_owned(),
        };
        tell(format_args!(
            "{role} (pid {}) {}; {next}",
            self.pid(),
            describe(status)
        ));
        status.code().is_none()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Argument after which a [relaunched](relaunch_through_host) process finds its command.
const RELAUNCH: &str = "--hovercraft-run";

static RELAUNCHES_THROUGH_HOST: AtomicBool = AtomicBool::new(false);

/// Declares that the arguments of this process go to a host's parser, and not directly to ours.
///
/// That parser may require options, have a `node` command of its own, or choose the service from
/// its options. So [`this_program`] repeats all arguments of this process, which are known to lead
/// here, and appends the child's command after `--`.
pub(crate) fn relaunch_through_host() {
    RELAUNCHES_THROUGH_HOST.store(true, Ordering::Relaxed);
}

/// Returns the command that the parent has appended, if it has [relaunched](relaunch_through_host)
/// this program.
pub(crate) fn relaunched_command() -> Option<Vec<OsString>> {
    // Without a parent, the marker is just a value that a user has passed.
    std::env::var_os(PARENT)?;
    let mut arguments = std::env::args_os();
    arguments.find(|argument| argument == RELAUNCH)?;
    Some(arguments.collect())
}

/// Returns a command that runs this very program. The caller adds one of our commands, such as
/// `node`, and its arguments.
pub(crate) fn this_program() -> Command {
    let mut command = child::this_program();
    command.env(PARENT, std::process::id().to_string());
    if RELAUNCHES_THROUGH_HOST.load(Ordering::Relaxed) {
        let mut arguments = std::env::args_os();
        command
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .args(["--", RELAUNCH]);
    } else {
        command.arg0(short_name());
    }
    command
}

/// Returns a command that runs `program` through a `wrapper`, such as `ip netns exec n1`. The
/// wrapper may be empty.
pub fn wrapped(wrapper: &[impl AsRef<OsStr>], program: &Path) -> Command {
    let mut words = wrapper
        .iter()
        .map(AsRef::as_ref)
        .chain([program.as_os_str()]);
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}

/// How a node is started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeCommand {
    /// The node runs in a new process of this same executable. The string is the name of the
    /// service to run.
    Own(&'static str),
    /// Start the node from this same executable, with the named service. The node records all
    /// writes for the `demo` command.
    Recording(&'static str),
    /// Another program runs the node. The strings are its path and its arguments.
    Other(Vec<String>),
}

impl NodeCommand {
    /// Parses the command of another program. Its words are separated by spaces. `{config}` and
    /// `{id}` stand for the configuration and the id of the node. A command without them gets the
    /// arguments of `hovercraft node`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        if words.is_empty() {
            return Err("expected the path of a program, such as ./book".to_owned());
        }
        if !text.contains("{config}") && !text.contains("{id}") {
            words.extend(["node", "--config", "{config}", "--id", "{id}"].map(str::to_owned));
        }
        Ok(Self::Other(words))
    }

    /// Returns the command that starts the node `id` of the cluster of `config`.
    pub(crate) fn command(&self, id: u16, config: &Path) -> Command {
        match self {
            Self::Own(app) | Self::Recording(app) => {
                let mut command = this_program();
                command
                    .args(Role::Node(id).arguments(config))
                    .args(["--app", app]);
                if matches!(self, Self::Recording(_)) {
                    command.arg("--record");
                }
                command
            }
            Self::Other(words) => {
                let fill = |word: &String| {
                    let parts: Vec<OsString> = word
                        .replace("{id}", &id.to_string())
                        .split("{config}")
                        .map(OsString::from)
                        .collect();
                    parts.join(config.as_os_str())
                };
                let mut words = words.iter().map(fill);
                let mut command =
                    Command::new(words.next().expect("`parse` refuses an empty command"));
                command
                    .args(words)
                    .env(PARENT, std::process::id().to_string());
                command
            }
        }
    }
}

/// Environment variable with the id of the `hovercraft` process that started this one.
const PARENT: &str = "HOVERCRAFT_PARENT";

/// Makes sure that this process ends with its parent, if the parent is a `hovercraft` process.
pub(crate) fn die_with_parent() {
    let parent = std::env::var(PARENT)
        .ok()
        .and_then(|parent| parent.parse().ok());
    if parent.is_some_and(|parent| !child::stay_tethered(parent)) {
        std::process::exit(1);
    }
}

/// Asks all processes to stop, waits, and kills those that exceed the time limit. Returns the roles
/// of the killed ones.
pub(crate) fn stop_all(mut processes: Vec<(Role, &mut Process)>, events: &Events) -> Vec<Role> {
    processes.retain(|(_, process)| process.signal(SIGTERM));
    let clock = Clock::new();
    let deadline = clock.now() + STOP_TIMEOUT;
    loop {
        processes.retain_mut(|(_, process)| process.status().is_none());
        if processes.is_empty() || clock.now() >= deadline {
            break;
        }
        // An event arrives when a child ends.
        events.wait(deadline.since(clock.now()).min(Duration::from_millis(100)));
    }
    processes.iter_mut().for_each(|(_, process)| process.kill());
    processes.into_iter().map(|(role, _)| role).collect()
}

/// Describes how a process ended.
pub(crate) fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(0), _) => "stopped".to_owned(),
        (Some(code), _) => format!("ended with exit code {code}"),
        (None, Some(libc::SIGKILL)) => "was killed (signal 9)".to_owned(),
        (None, Some(signal)) => format!("was ended by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}

/// A signal to this program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// This program is asked to end: Ctrl-C, SIGTERM, or the terminal was closed.
    Stop,
    /// A child may have ended.
    Child,
}

/// Receiver of signals, in order.
#[derive(Debug)]
pub struct Events(Receiver<Event>);

impl Events {
    /// Starts to receive signals. From now on they no longer end this program.
    pub fn listen() -> Result<Self, Failure> {
        // With `nohup`, the processes outlive the terminal.
        let hangup = (!is_ignored(SIGHUP)).then_some(SIGHUP);
        let mut signals = Signals::new([SIGINT, SIGTERM, SIGCHLD].into_iter().chain(hangup))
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

    /// The next event, if it arrives within `timeout`.
    pub fn wait(&self, timeout: Duration) -> Option<Event> {
        match self.0.recv_timeout(timeout) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Event::Stop),
        }
    }

    /// Takes the events that have arrived, and returns whether one asks this program to end.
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
        let files = crate::place::ClusterFiles::take(
            &std::env::temp_dir().join(format!("hovercraft-test-launch-{}", std::process::id())),
        );
        let files = files.expect("the directory is free");
        for word in ["first", "second"] {
            let mut echo = wrapped(&["env"], Path::new("echo"));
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
    fn other_programs_get_the_configuration_and_the_id() {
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
