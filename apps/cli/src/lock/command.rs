//! The process tree that runs under a lock.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use hovercraft_platform::process::descendants;
use libc::{c_int, pid_t};

use super::keeper;

const TOKEN_ENV: &str = "HOVERCRAFT_LOCK_TOKEN";

/// A command under its [`keeper`], which kills the command's processes if this is dropped without
/// [`leave`](Self::leave).
pub(super) struct RunningCommand {
    /// `None` once it has been reaped.
    keeper: Option<pid_t>,
    socket: UnixStream,
    exit_status: Option<ExitStatus>,
}

impl RunningCommand {
    /// Spawns the command with the fencing `token` in its environment, until the keeper's
    /// `deadline` in [`uptime_nanos`](hovercraft_platform::machine::uptime_nanos).
    ///
    /// This process must [adopt orphans](hovercraft_platform::child::adopt_orphans), so that it
    /// can find them if the keeper is killed.
    pub(super) fn start(argv: &[OsString], token: u64, deadline: u64) -> io::Result<Self> {
        let (mut socket, keeper_socket) = UnixStream::pair()?;
        // Before the spawn, because this process could be stopped right after it.
        socket.write_all(&deadline.to_ne_bytes())?;
        let keeper = keeper::command(argv, &keeper_socket)
            .env(TOKEN_ENV, token.to_string())
            .spawn()?;
        drop(keeper_socket);

        let mut command = Self {
            keeper: Some(keeper.id() as pid_t),
            socket,
            exit_status: None,
        };
        match command.receive() {
            Ok(0) => command.socket.set_nonblocking(true)?,
            Ok(errno) => return Err(io::Error::from_raw_os_error(errno)),
            // The keeper was killed, which `status` will report.
            Err(_) => {}
        }
        Ok(command)
    }

    /// Moves the keeper's deadline.
    pub(super) fn extend(&mut self, deadline: u64) {
        // The keeper may have exited, which `status` will report.
        _ = self.socket.write_all(&deadline.to_ne_bytes());
    }

    /// The command's exit status, once it has exited. Its descendants may still be running.
    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        while self.reap(libc::WNOHANG) {}
        if self.exit_status.is_none() {
            self.exit_status = self.receive().ok().map(ExitStatus::from_raw);
        }
        if self.exit_status.is_none() && self.keeper.is_none() {
            // The kernel has killed the command along with its keeper, but nothing else.
            self.kill();
            self.exit_status = Some(ExitStatus::from_raw(libc::SIGKILL));
        }
        self.exit_status
    }

    pub(super) fn has_processes(&mut self) -> bool {
        self.status();
        self.processes().next().is_some()
    }

    pub(super) fn signal(&self, signal: c_int) {
        for pid in self.processes() {
            // SAFETY: `kill` takes no pointers. The kernel doesn't reuse a pid this quickly.
            unsafe { libc::kill(pid, signal) };
        }
    }

    /// Kills the whole process tree and waits for it to exit.
    pub(super) fn kill(&mut self) {
        // We can wait only for our own children, so take over the keeper's.
        self.signal(libc::SIGKILL);
        self.leave();
        // Repeat, because a process may have forked just before it was killed.
        loop {
            self.signal(libc::SIGKILL);
            if !self.reap(0) {
                return;
            }
        }
    }

    /// Ends the keeper, so that the processes that the command has left behind can outlive us.
    pub(super) fn leave(&mut self) {
        if let Some(keeper) = self.keeper {
            // SAFETY: `kill` takes no pointers, and the keeper hasn't been reaped.
            unsafe { libc::kill(keeper, libc::SIGKILL) };
        }
        while self.keeper.is_some() && self.reap(0) {}
    }

    fn processes(&self) -> impl Iterator<Item = pid_t> {
        let all = descendants().into_iter().map(|pid| pid as pid_t);
        all.filter(|pid| Some(*pid) != self.keeper)
    }

    fn receive(&mut self) -> io::Result<c_int> {
        let mut message = [0; size_of::<c_int>()];
        self.socket.read_exact(&mut message)?;
        Ok(c_int::from_ne_bytes(message))
    }

    /// Reaps one child with the given `waitpid` options. Returns `false` if there was none.
    fn reap(&mut self, options: c_int) -> bool {
        // SAFETY: the status may be null.
        let pid = unsafe { libc::waitpid(-1, std::ptr::null_mut(), options) };
        self.keeper.take_if(|keeper| *keeper == pid);
        pid > 0
    }
}
