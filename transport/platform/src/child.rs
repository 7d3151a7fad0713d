//! Child processes that never outlive their parent.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Shell script of the guardian process, which kills a child when its parent ends. It reads a
/// process id from standard input, and kills that process at end of file.
const GUARDIAN: &str = "read pid && { read nothing; kill -9 $pid; }";

/// Guard that gets a child process killed when its parent ends. Drop it as soon as the child has
/// been waited for, because another process may then get the child's id.
#[derive(Debug)]
pub struct Tether {
    /// A shell process that reads a pipe from this process, and kills the child when the pipe
    /// closes. `None` if the kernel kills the child.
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

/// Starts a process that is killed when this one ends, even by `kill -9`. Linux kills it when the
/// calling thread ends, so that thread must outlive the child. Do not start `command` again.
///
/// # Errors
/// The program of `command` cannot be started.
pub fn spawn(command: &mut Command) -> io::Result<(Child, Tether)> {
    prefer_linux!(process::spawn_tethered(command).map(|child| (child, Tether { guardian: None })));
    spawn_with_guardian(command)
}

fn spawn_with_guardian(command: &mut Command) -> io::Result<(Child, Tether)> {
    let mut shell = Command::new("/bin/sh");
    // In a process group of its own, the guardian survives the Ctrl-C that ends this process.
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
    // The child itself tells its id. So it is guarded even if this process ends during the start.
    // SAFETY: between fork and exec the closure allocates nothing, and calls only getpid and write.
    // `tether` keeps the pipe open until the child has started.
    unsafe {
        command.pre_exec(move || {
            let mut line = *b"          \n";
            let mut rest = libc::getpid().unsigned_abs();
            for digit in line[..10].iter_mut().rev() {
                if rest > 0 {
                    (*digit, rest) = (b'0' + (rest % 10) as u8, rest / 10);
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

/// Called in a child to ask Linux again to kill it when its parent ends. Linux clears the setting
/// of [`spawn`] for a program with file capabilities (`setcap`). Returns `false` if the process
/// `parent` has already ended.
pub fn stay_tethered(parent: u32) -> bool {
    prefer_linux!(
        process::die_with(parent)
            .err()
            .is_none_or(|error| error.raw_os_error() != Some(libc::ESRCH))
    );
    _ = parent;
    true
}

/// Returns a command that runs this program. On Linux it does so even if the file was replaced.
pub fn this_program() -> Command {
    prefer_linux!(process::this_program());
    Command::new(
        std::env::current_exe()
            .unwrap_or_else(|_| std::env::args_os().next().unwrap_or_default().into()),
    )
}

/// Makes this process the parent of all its orphaned descendants. So
/// [`descendants`](crate::process::descendants) finds every process that it has started, directly
/// or indirectly.
///
/// # Errors
/// On every system but Linux.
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
