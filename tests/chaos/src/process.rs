//! A process on one of the hosts, and its log.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use hovercraft_commands::processes::{self, Role};
use r2p2::Instant;

use super::namespaces::Namespaces;
use super::setup::Host;

/// Number of log lines to show for a process that has ended.
const LOG_TAIL_LINES: usize = 8;

/// A process that can be started repeatedly.
#[derive(Debug)]
pub struct Process {
    /// Host on which it runs.
    pub host: Host,
    role: Role,
    /// The last process that was started, which may have ended.
    current: Option<processes::Process>,
    /// Earliest time of the next start.
    pub not_before: Instant,
    /// Whether SIGSTOP has paused it.
    pub paused: bool,
    /// Whether SIGTERM was sent to restart it.
    pub stopping: bool,
    /// Whether the log has said that the present node has started.
    pub has_started: bool,
    directory: PathBuf,
    /// Number of log bytes that were read.
    log_read: u64,
}

impl Process {
    /// Describes a process that does not run yet. Its log file is in `directory`.
    ///
    /// # Panics
    /// If the host is that of the clients.
    pub fn new(host: Host, directory: &Path) -> Self {
        let role = match host {
            Host::Node(id) => Role::Node(id),
            Host::Aggregator => Role::Aggregator,
            Host::Gateway => Role::Gateway,
            Host::Clients => panic!("the clients are threads"),
        };
        let not_before = Instant::ZERO;
        let directory = directory.to_owned();
        Self {
            host,
            role,
            current: None,
            not_before,
            paused: false,
            stopping: false,
            has_started: false,
            directory,
            log_read: 0,
        }
    }

    /// Whether it runs, including while paused.
    pub fn is_running(&self) -> bool {
        self.current.as_ref().is_some_and(processes::Process::alive)
    }

    /// Id of the last process that was started, unless it was killed.
    pub fn pid(&self) -> Option<u32> {
        self.current.as_ref().map(processes::Process::pid)
    }

    /// Starts the process in the cluster of `config`, with further `options`.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn start(&mut self, program: &Path, config: &Path, options: &[&str]) -> io::Result<()> {
        let mut command = processes::wrapped(&Namespaces::enter(self.host), program);
        command.args(self.role.arguments(config)).args(options);
        // Without a log the process would run, and the checks of its log would pass on nothing.
        File::options()
            .create(true)
            .append(true)
            .open(self.role.log(&self.directory))?;
        self.current = Some(processes::Process::launch(
            self.role,
            &mut command,
            &self.directory,
        )?);
        (self.paused, self.stopping, self.has_started) = (false, false, false);
        Ok(())
    }

    /// Kills the process with SIGKILL, and returns when it has ended.
    pub fn kill(&mut self) {
        (self.paused, self.current) = (false, None);
    }

    /// Sends a signal. Returns false if the process does not run.
    pub fn signal(&mut self, number: libc::c_int) -> bool {
        match number {
            libc::SIGSTOP => self.paused = true,
            libc::SIGCONT => self.paused = false,
            _ => {}
        }
        self.current
            .as_ref()
            .is_some_and(|process| process.signal(number))
    }

    /// Exit status, if the process has ended since the last call without being killed.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.current
            .as_mut()?
            .just_ended()
            .inspect(|_| self.paused = false)
    }

    /// Last log lines of the current process.
    pub fn log_tail(&self) -> String {
        let tail = self
            .current
            .as_ref()
            .map(processes::Process::log_tail)
            .unwrap_or_default();
        let lines: Vec<_> = tail.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Complete log lines since the last call.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub fn new_lines(&mut self) -> io::Result<Vec<String>> {
        let Ok(mut file) = File::open(self.role.log(&self.directory)) else {
            return Ok(Vec::new());
        };
        file.seek(io::SeekFrom::Start(self.log_read))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        // An incomplete last line is left for the next call.
        let whole = bytes
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |last| last + 1);
        self.log_read += whole as u64;
        Ok(String::from_utf8_lossy(&bytes[..whole])
            .lines()
            .map(str::to_owned)
            .collect())
    }
}
