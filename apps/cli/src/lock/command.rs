//! The command that runs under a lock, with all processes that it starts.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use hovercraft_platform::child::{self, Tether};
use hovercraft_platform::process::descendants;
use libc::{c_int, pid_t};

/// Environment variable with the fencing token of the lock.
const TOKEN: &str = "HOVERCRAFT_LOCK_TOKEN";

/// A running command.
pub(super) struct RunningCommand {
    pid: pid_t,
    ended: Option<ExitStatus>,
    _tether: Tether,
}

impl RunningCommand {
    /// Starts a program with its arguments. This process must [adopt
    /// orphans](child::adopt_orphans), so that `kill` finds all processes of the program.
    ///
    /// Must be called from the main thread: the kernel kills the program when that thread ends, so
    /// the program does not outlive `kill -9` of this process.
    pub(super) fn start(words: &[OsString], token: u64) -> io::Result<Self> {
        let (child, _tether) = child::spawn(
            Command::new(&words[0])
                .args(&words[1..])
                .env(TOKEN, token.to_string()),
        )?;
        Ok(Self {
            pid: child.id() as pid_t,
            ended: None,
            _tether,
        })
    }

    /// Exit status of the command, once it has ended. Processes that it has left behind may still
    /// run.
    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        while self.reap(libc::WNOHANG) {}
        self.ended
    }

    /// Whether a process of the command still runs.
    pub(super) fn has_processes(&mut self) -> bool {
        self.status();
        descendants().into_iter().next().is_some()
    }

    /// Sends a signal to all processes of the command.
    pub(super) fn signal(&self, signal: c_int) {
        for pid in descendants() {
            // SAFETY: the call takes two numbers. The kernel does not reuse an id so soon.
            unsafe { libc::kill(pid as pid_t, signal) };
        }
    }

    /// Kills all processes of the command, and returns when they have ended.
    pub(super) fn kill(&mut self) {
        // Killed processes may have started others meanwhile, and leave them to this process.
        loop {
            self.signal(libc::SIGKILL);
            if !self.reap(0) {
                return;
            }
        }
    }

    /// Reaps one child process that has exited; `options` are those of `waitpid`. Returns false if
    /// there is no such child.
    fn reap(&mut self, options: c_int) -> bool {
        let mut status = 0;
        // SAFETY: the kernel writes only to `status`.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, options) };
        if pid == self.pid {
            self.ended = Some(ExitStatus::from_raw(status));
        }
        pid > 0
    }
}
