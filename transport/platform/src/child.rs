//! Child processes that never outlive their parent.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Reads a pid from stdin, and kills that process on EOF, which means that we have exited.
const GUARDIAN: &str = "read pid && { read nothing; kill -9 $pid; }";

/// Ensures that a child process is killed when its parent exits.
///
/// Drop it as soon as the child has been reaped, because the pid may then be reused.
#[derive(Debug)]
pub struct Tether {
    /// `None` if the kernel kills the child for us.
    guardian: Option<Child>,
}

impl Drop for Tether {
    fn drop(&mut self) {
        if let Some(guardian) = &mut self.guardian {
            _ = guardian.kill();
            _ = guardian.wait();
        }
    }
}

/// Spawns a process that is killed when this one exits, even on `kill -9`.
///
/// Linux kills it when the calling *thread* exits, so that thread must outlive the child. Don't
/// spawn `command` again.
pub fn spawn(command: &mut Command) -> io::Result<(Child, Tether)> {
    prefer_linux!(process::spawn_tethered(command).map(|child| (child, Tether { guardian: None })));
    spawn_with_guardian(command)
}

/// Spawns `command` along with a shell that kills it when we exit.
fn spawn_with_guardian(command: &mut Command) -> io::Result<(Child, Tether)> {
    let mut shell = Command::new("/bin/sh");
    // A separate process group lets the guardian survive the Ctrl-C that kills us.
    shell.args(["-c", GUARDIAN]).env_clear().process_group(0);
    let guardian = shell
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let pipe = guardian
        .stdin
        .as_ref()
        .ok_or(ErrorKind::BrokenPipe)?
        .as_raw_fd();
    let tether = Tether {
        guardian: Some(guardian),
    };

    // The child reports its own pid, so it's guarded even if we die during the spawn.
    // SAFETY: between fork and exec, the closure doesn't allocate and only calls `getpid` and
    // `write`. `tether` keeps the pipe open until the child has started.
    unsafe {
        command.pre_exec(move || {
            // Format the pid by hand, padded with spaces, because `format!` would allocate.
            let mut line = *b"          \n";
            let mut rest = libc::getpid().unsigned_abs();
            for digit in line[..10].iter_mut().rev() {
                if rest > 0 {
                    *digit = b'0' + (rest % 10) as u8;
                    rest /= 10;
                }
            }

            if libc::write(pipe, line.as_ptr().cast(), line.len()) < 0 {
                Err(io::Error::last_os_error())
            } else {
                Ok(())
            }
        });
    }

    Ok((command.spawn()?, tether))
}

/// Called in a child to restore the parent-death signal of [`spawn`], which Linux clears for
/// `setcap` binaries.
///
/// Returns `false` if `parent` has already exited.
pub fn stay_tethered(parent: u32) -> bool {
    prefer_linux!(
        process::die_with(parent)
            .err()
            .is_none_or(|error| error.raw_os_error() != Some(libc::ESRCH))
    );
    _ = parent;
    true
}

/// Returns a command that runs the current executable. On Linux, this works even if the file has
/// been replaced.
pub fn current_exe_command() -> Command {
    prefer_linux!(process::current_exe_command());
    Command::new(
        std::env::current_exe()
            .unwrap_or_else(|_| std::env::args_os().next().unwrap_or_default().into()),
    )
}

/// Kills this process's children, and then executes the same program with the same arguments and
/// pid. Returns only if that fails.
///
/// Call this on the main thread, because only that one has the parent-death signal of [`spawn`].
pub fn execute_again() -> io::Error {
    for child in crate::process::children(std::process::id()) {
        // SAFETY: the calls only take integers, and a null pointer for the unwanted status. A
        // process that isn't our child any more fails the first one, and so isn't killed.
        unsafe {
            let child = child as libc::pid_t;
            if libc::waitpid(child, std::ptr::null_mut(), libc::WNOHANG) == 0 {
                libc::kill(child, libc::SIGKILL);
                libc::waitpid(child, std::ptr::null_mut(), 0);
            }
        }
    }

    // Prefer the file's own path, which keeps the name that `ps` shows. Linux reports a path that
    // doesn't exist once the file has been replaced.
    let mut command = match std::env::current_exe() {
        Ok(path) if path.exists() => Command::new(path),
        _ => current_exe_command(),
    };
    let mut arguments = std::env::args_os();
    command
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .exec()
}

/// Makes this process a subreaper, so that [`descendants`](crate::process::descendants) also finds
/// orphans. Fails outside Linux.
pub fn adopt_orphans() -> io::Result<()> {
    prefer_linux!(process::adopt_orphans());
    Err(crate::needs_linux(
        "finding all processes that a command starts",
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    fn guarded_cat() -> (Child, Tether) {
        spawn_with_guardian(Command::new("cat").stdin(Stdio::piped())).expect("`cat` exists")
    }

    #[test]
    fn a_guardian_kills_the_child_when_the_pipe_of_the_parent_closes() {
        let (mut child, mut tether) = guarded_cat();
        let _input = child.stdin.take();
        tether.guardian.as_mut().expect("there is a guardian").stdin = None;
        assert_eq!(
            child.wait().expect("the child exists").signal(),
            Some(libc::SIGKILL)
        );
    }

    #[test]
    fn a_dropped_tether_kills_nothing() {
        let (mut child, tether) = guarded_cat();
        drop(tether);
        assert!(child.wait().expect("the child exists").success());
    }
}
