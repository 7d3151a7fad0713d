//! The process tree that runs under a lock.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use hovercraft_platform::child::{self, Tether};
use hovercraft_platform::process::descendants;
use libc::{c_int, pid_t};

const TOKEN_ENV: &str = "HOVERCRAFT_LOCK_TOKEN";

pub(super) struct RunningCommand {
    pid: pid_t,
    exit_status: Option<ExitStatus>,
    _tether: Tether,
}

impl RunningCommand {
    /// Spawns the command with the fencing `token` in its environment. This process must [adopt
    /// orphans](child::adopt_orphans), or `kill` can miss descendants.
    ///
    /// Call this on the main thread, because the kernel kills the child when the spawning thread
    /// exits. That keeps it from outliving a `kill -9` of this process.
    pub(super) fn start(argv: &[OsString], token: u64) -> io::Result<Self> {
        let (child, _tether) = child::spawn(
            Command::new(&argv[0])
                .args(&argv[1..])
                .env(TOKEN_ENV, token.to_string()),
        )?;
        Ok(Self {
            pid: child.id() as pid_t,
            exit_status: None,
            _tether,
        })
    }

    /// The command's exit status, once it has exited. Its descendants may still be running.
    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        while self.reap(libc::WNOHANG) {}
        self.exit_status
    }

    pub(super) fn has_processes(&mut self) -> bool {
        self.status();
        descendants().into_iter().next().is_some()
    }

    pub(super) fn signal(&self, signal: c_int) {
        for pid in descendants() {
            // SAFETY: `kill` takes no pointers. The kernel doesn't reuse a pid this quickly.
            unsafe { libc::kill(pid as pid_t, signal) };
        }
    }

    /// Kills the whole process tree and waits for it to exit.
    pub(super) fn kill(&mut self) {
        // Repeat, because a process may have forked just before it was killed.
        loop {
            self.signal(libc::SIGKILL);
            if !self.reap(0) {
                return;
            }
        }
    }

    /// Reaps one child with the given `waitpid` options. Returns `false` if there was none.
    fn reap(&mut self, options: c_int) -> bool {
        let mut status = 0;
        // SAFETY: the kernel writes only to `status`.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, options) };
        if pid == self.pid {
            self.exit_status = Some(ExitStatus::from_raw(status));
        }
        pid > 0
    }
}
