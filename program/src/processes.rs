//! Processes of a local cluster. They run this same program and never outlive it.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use r2p2_udp::Clock;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::naming::program_name;
use crate::output::{Failure, tell};
use crate::place;
use crate::signals::is_ignored;

/// Time limit for a process to stop after SIGTERM.
const STOP_PATIENCE: Duration = Duration::from_secs(3);
/// Number of bytes shown from the end of a process's log.
const LOG_TAIL: usize = 2000;

/// Id of the aggregator's process; no node has it.
pub(crate) const AGGREGATOR: u16 = 0;
/// Id of the gateway's process; no node has it.
pub(crate) const GATEWAY: u16 = u16::MAX;
/// Id of the front end's process; no node has it.
const FRONT_END: u16 = u16::MAX - 1;

/// Name of a process, such as "node 3" or "the aggregator".
pub(crate) fn name(id: u16) -> String {
    match id {
        AGGREGATOR => "the aggregator".to_owned(),
        GATEWAY => "the gateway".to_owned(),
        FRONT_END => "the front end".to_owned(),
        _ => format!("node {id}"),
    }
}

/// A process of a cluster: a node, the aggregator or the gateway. Killed when dropped.
#[derive(Debug)]
pub struct NodeProcess {
    id: u16,
    child: Child,
    log: PathBuf,
    ended: Option<ExitStatus>,
}

impl NodeProcess {
    /// Starts a node with its output in `log`.
    ///
    /// Must be called from a thread that lives as long as the program. The kernel kills the node
    /// when that thread ends, so that no process remains even after `kill -9` of this program.
    pub fn spawn(id: u16, config: &Path, node: &NodeCommand, log: PathBuf) -> io::Result<Self> {
        Self::spawn_with(id, node.command(id, config), log)
    }

    /// Starts `hovercraft aggregator` or `hovercraft gateway`, depending on the id. Otherwise like
    /// [`Self::spawn`].
    pub(crate) fn spawn_role(id: u16, config: &Path, log: PathBuf) -> io::Result<Self> {
        let mut command = this_program();
        command.arg(if id == AGGREGATOR { "aggregator" } else { "gateway" }).arg("--config").arg(config);
        Self::spawn_with(id, command, log)
    }

    /// Starts the command `name` of this program as a front end. Otherwise like [`Self::spawn`].
    pub(crate) fn spawn_front_end(name: &str, config: &Path, listen: &str, log: PathBuf) -> io::Result<Self> {
        let mut command = this_program();
        command.args([name, "--listen", listen, "--config"]).arg(config);
        Self::spawn_with(FRONT_END, command, log)
    }

    fn spawn_with(id: u16, mut command: Command, log: PathBuf) -> io::Result<Self> {
        // Without room for a log, the process runs without one.
        let (output, errors) = match place::create_private(&log).and_then(|log| Ok((log.try_clone()?, log))) {
            Ok((output, errors)) => (output.into(), errors.into()),
            Err(error) => {
                tell(format_args!("{} runs without a log: cannot create {}: {error}", name(id), log.display()));
                (Stdio::null(), Stdio::null())
            }
        };
        command
            .env(PARENT, std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            // With a process group of its own, the process gets no Ctrl-C from the terminal; this
            // program stops it.
            .process_group(0);
        die_with_us(&mut command);
        Ok(Self { id, child: command.spawn()?, log, ended: None })
    }

    /// The node's id in the configuration.
    pub fn id(&self) -> u16 {
        self.id
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn alive(&self) -> bool {
        self.ended.is_none()
    }

    /// Exit status of the process, if it has ended since the last call.
    pub fn just_ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_some() {
            return None;
        }
        self.ended = self.child.try_wait().ok().flatten();
        self.ended
    }

    /// Reports if the process has just ended, and returns whether it was killed. One that ended
    /// with an exit code would do so again, so it stays down.
    pub(crate) fn needs_replacement(&mut self) -> bool {
        let Some(status) = self.just_ended() else { return false };
        let next = match status.code() {
            Some(_) => format!("the cluster continues without it; its log ends with:\n{}", self.log_tail()),
            None => "starting a new one".to_owned(),
        };
        tell(format_args!("{} (pid {}) {}; {next}", name(self.id), self.pid(), describe(status)));
        status.code().is_none()
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) {
        if self.ended.is_none() {
            _ = self.child.kill();
            self.ended = self.child.wait().ok();
        }
    }

    /// Sends SIGSTOP, and waits until no thread of the process runs.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
        if self.ended.is_none() {
            // SAFETY: an all-zero `siginfo_t` is valid, and the kernel writes only into this one.
            // With WNOWAIT the process can still be waited for afterwards.
            unsafe {
                let mut how: libc::siginfo_t = std::mem::zeroed();
                let what = libc::WSTOPPED | libc::WEXITED | libc::WNOWAIT;
                libc::waitid(libc::P_PID, self.child.id(), &raw mut how, what);
            }
        }
    }

    /// The last lines of its log.
    pub fn log_tail(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(LOG_TAIL)..]).into_owned();
        let whole_lines = match text.split_once('\n') {
            Some((_, rest)) if bytes.len() > LOG_TAIL && !rest.is_empty() => rest,
            _ => &text,
        };
        whole_lines.trim_end().to_owned()
    }

    /// Path of its log.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Sends a signal, unless the process has ended.
    pub fn signal(&self, signal: libc::c_int) {
        if self.ended.is_none() {
            // SAFETY: the process was not waited for, so the kernel cannot have reused its id.
            unsafe { libc::kill(self.child.id() as libc::pid_t, signal) };
        }
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// This very program, even if its file was replaced.
fn this_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(program_name());
    command
}

/// How a node is started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeCommand {
    /// By this program, with this service.
    Own(&'static str),
    /// The same, and the node records all writes for `demo`.
    Recording(&'static str),
    /// By another program: its path and arguments.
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

    fn command(&self, id: u16, config: &Path) -> Command {
        let id = id.to_string();
        match self {
            Self::Own(app) | Self::Recording(app) => {
                let mut command = this_program();
                command.args(["node", "--id", &id, "--app", app, "--config"]).arg(config);
                if matches!(self, Self::Recording(_)) {
                    command.arg("--record");
                }
                command
            }
            Self::Other(words) => {
                let fill = |word: &String| {
                    let parts: Vec<OsString> =
                        word.replace("{id}", &id).split("{config}").map(OsString::from).collect();
                    parts.join(config.as_os_str())
                };
                let mut words = words.iter().map(fill);
                let mut command = Command::new(words.next().expect("`parse` refuses an empty command"));
                command.args(words);
                command
            }
        }
    }
}

/// Environment variable with the id of the `hovercraft` process that started this one.
const PARENT: &str = "HOVERCRAFT_PARENT";

/// Makes the kernel kill this process when its parent ends, if the parent is a `hovercraft`
/// process. [`die_with_us`] requests the same before `exec`, but the kernel forgets that for a
/// program with file capabilities (`setcap`).
pub(crate) fn die_with_parent() {
    let Some(parent) = std::env::var(PARENT).ok().and_then(|parent| parent.parse::<u32>().ok()) else { return };
    // SAFETY: neither call accesses memory of this program.
    let (asked, now) = unsafe { (libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL), libc::getppid() as u32) };
    if asked == 0 && now != parent {
        std::process::exit(1);
    }
}

/// Makes the kernel kill the new process when the thread that starts it ends.
pub fn die_with_us(command: &mut Command) {
    let parent = std::process::id();
    // SAFETY: between fork and exec only async-signal-safe functions are called: prctl and getppid.
    unsafe {
        command.pre_exec(move || {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(io::Error::last_os_error());
            }
            // The parent may have died before the call of prctl.
            if libc::getppid() as u32 != parent {
                return Err(io::Error::from_raw_os_error(libc::ESRCH));
            }
            Ok(())
        });
    }
}

/// Asks all processes to stop, waits, and kills those that exceed the time limit. Returns the ids
/// of the killed ones.
pub(crate) fn stop_all(nodes: &mut [&mut NodeProcess], events: &Events) -> Vec<u16> {
    for node in nodes.iter() {
        node.signal(SIGTERM);
    }
    let clock = Clock::new();
    let deadline = clock.now() + STOP_PATIENCE;
    let all_ended = |nodes: &mut [&mut NodeProcess]| {
        for node in nodes.iter_mut() {
            node.just_ended();
        }
        !nodes.iter().any(|node| node.alive())
    };
    while !all_ended(nodes) && clock.now() < deadline {
        // An event arrives when a child ends.
        events.wait(deadline.since(clock.now()).min(Duration::from_millis(100)));
    }
    let late = nodes.iter().filter(|node| node.alive()).map(|node| node.id()).collect();
    for node in nodes {
        node.kill();
    }
    late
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
                let event = if signal == SIGCHLD { Event::Child } else { Event::Stop };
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

    /// The next event, if it arrives within `patience`.
    pub fn wait(&self, patience: Duration) -> Option<Event> {
        match self.0.recv_timeout(patience) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Event::Stop),
        }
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
        let command = NodeCommand::parse(text).expect("a command").command(3, Path::new("/tmp/a b.toml"));
        let words = [command.get_program()].into_iter().chain(command.get_args());
        words.map(|word| word.to_string_lossy().into_owned()).collect()
    }

    #[test]
    fn other_programs_get_the_configuration_and_the_id() {
        assert_eq!(words("./book"), ["./book", "node", "--config", "/tmp/a b.toml", "--id", "3"]);
        assert_eq!(words("./book --member={id} serve {config}"), ["./book", "--member=3", "serve", "/tmp/a b.toml"]);
        assert!(NodeCommand::parse("  ").is_err());
    }
}
