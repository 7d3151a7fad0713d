//! A process on one of the hosts, and its log.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use hovercraft_commands::processes::{self, Role};
use r2p2::Instant;

use super::namespaces::Namespaces;
use super::setup::Host;

/// How many log lines to show when a process exits.
const LOG_TAIL_LINES: usize = 8;

/// A process that can be started repeatedly.
#[derive(Debug)]
pub struct Process {
    /// Where it runs.
    pub host: Host,
    role: Role,
    /// The most recently started process, which may have exited.
    current: Option<processes::Process>,
    /// Earliest time of the next start.
    pub not_before: Instant,
    /// Whether it's paused by SIGSTOP.
    pub paused: bool,
    /// Whether it was sent SIGTERM for a restart.
    pub stopping: bool,
    /// Whether the current process has logged that the node started.
    pub has_started: bool,
    directory: PathBuf,
    /// Offset of the first unread byte in the log.
    log_read: u64,
}

impl Process {
    /// Prepares a process that logs to `directory`, without starting it.
    ///
    /// # Panics
    /// Panics if `host` is [`Host::Clients`].
    pub fn new(host: Host, directory: &Path) -> Self {
        let role = match host {
            Host::Node(id) => Role::Node(id),
            Host::Aggregator => Role::Aggregator,
            Host::Gateway => Role::Gateway,
            Host::Clients => panic!("the clients are threads"),
        };

        Self {
            host,
            role,
            current: None,
            not_before: Instant::ZERO,
            paused: false,
            stopping: false,
            has_started: false,
            directory: directory.to_owned(),
            log_read: 0,
        }
    }

    /// Whether the process is alive, even if paused.
    pub fn is_running(&self) -> bool {
        self.current
            .as_ref()
            .is_some_and(processes::Process::is_alive)
    }

    /// PID of the most recently started process, unless it was killed.
    pub fn pid(&self) -> Option<u32> {
        self.current.as_ref().map(processes::Process::pid)
    }

    /// Starts the process with `config` and additional command-line `options`, under the
    /// command prefix `wrapper`.
    ///
    /// # Errors
    /// Fails if the log can't be opened or the process can't be spawned.
    pub fn start(
        &mut self,
        wrapper: &[OsString],
        program: &Path,
        config: &Path,
        options: &[&str],
    ) -> io::Result<()> {
        let wrapper = [&Namespaces::enter(self.host), wrapper].concat();
        let mut command = processes::wrapped_command(&wrapper, program);
        command.args(self.role.arguments(config)).args(options);

        // Fail here if the log isn't writable; otherwise the log checks would pass vacuously.
        File::options()
            .create(true)
            .append(true)
            .open(self.role.log(&self.directory))?;

        self.current = Some(processes::Process::launch(
            self.role,
            &mut command,
            &self.directory,
        )?);
        self.paused = false;
        self.stopping = false;
        self.has_started = false;
        Ok(())
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(&mut self) {
        self.paused = false;
        self.current = None;
    }

    /// Sends a signal. Returns `false` if the process isn't running.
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

    /// Returns the exit status if the process exited on its own since the last call.
    pub fn poll_exit(&mut self) -> Option<ExitStatus> {
        let status = self.current.as_mut()?.poll_new_exit()?;
        self.paused = false;
        Some(status)
    }

    /// Returns the last log lines of the current process.
    pub fn log_tail(&self) -> String {
        let tail = self
            .current
            .as_ref()
            .map(processes::Process::log_tail)
            .unwrap_or_default();
        let lines: Vec<_> = tail.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Returns the complete log lines written since the last call.
    ///
    /// # Errors
    /// Fails if the log can't be read.
    pub fn new_lines(&mut self) -> io::Result<Vec<String>> {
        let Ok(mut file) = File::open(self.role.log(&self.directory)) else {
            return Ok(Vec::new());
        };
        file.seek(io::SeekFrom::Start(self.log_read))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;

        // Leave an incomplete last line for the next call.
        let complete_len = bytes
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |last| last + 1);
        self.log_read += complete_len as u64;
        Ok(String::from_utf8_lossy(&bytes[..complete_len])
            .lines()
            .map(str::to_owned)
            .collect())
    }
}
