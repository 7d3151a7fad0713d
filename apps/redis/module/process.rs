//! Ties the server's lifetime to its node, and forks snapshot writers.

use std::cell::RefCell;
use std::ffi::c_int;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::Once;

use crate::api::{Context, Handle, ServerEvent};
use crate::handover::DIRECTORY_VARIABLE;
use crate::{clock, sandbox};

const EVENT_LOOP: u64 = 15;
const LOCK_EX: c_int = 2;
const WNOHANG: c_int = 1;

unsafe extern "C" {
    fn fork() -> c_int;
    fn close(descriptor: c_int) -> c_int;
    safe fn flock(descriptor: c_int, operation: c_int) -> c_int;
    safe fn waitpid(process: c_int, status: &mut c_int, options: c_int) -> c_int;
    pub(crate) safe fn _exit(status: c_int) -> !;
}

thread_local!(static CHILDREN: RefCell<Vec<c_int>> = const { RefCell::new(Vec::new()) });

/// Makes the server exit with its node, which holds the other end of the socket on stdin.
///
/// The server writes a byte once it's ready, and exits when it reads one. If the node dies instead,
/// the server first deletes its files. Landlock keeps it from removing the empty directory, so the
/// next node does that.
pub(crate) fn exit_with_node(context: Context) -> Result<(), &'static str> {
    let directory = std::env::var_os(DIRECTORY_VARIABLE).ok_or("the directory of a node")?;
    std::thread::spawn(move || {
        if io::stdin().read_exact(&mut [0]).is_err() {
            _ = fs::remove_dir_all(directory);
        }
        _exit(0)
    });
    context.subscribe_to_event(EVENT_LOOP, on_idle)
}

extern "C" fn on_idle(_: Context, _: ServerEvent, _: u64, _: Handle) {
    static READY: Once = Once::new();

    sandbox::restrict_syscalls();
    READY.call_once(|| {
        _ = io::stdin()
            .as_fd()
            .try_clone_to_owned()
            .and_then(|node| File::from(node).write_all(b"!"))
    });

    clock::end_script();
    CHILDREN
        .with_borrow_mut(|children| children.retain(|child| waitpid(*child, &mut 0, WNOHANG) == 0));
}

/// Forks a process that writes `dump.rdb` to `directory`, which stays locked until it exits.
///
/// `BGSAVE` won't do, because only one can run at a time and `FLUSHALL` kills it.
pub(crate) fn save(context: Context, directory: &str) -> io::Result<()> {
    let lock = File::open(directory)?;
    if flock(lock.as_raw_fd(), LOCK_EX) != 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: the child does the same as a `BGSAVE` child, and never returns.
    match unsafe { fork() } {
        -1 => return Err(io::Error::last_os_error()),
        0 => {
            // The node detects the server's exit by its sockets closing, so we mustn't hold them.
            for descriptor in (3..256).filter(|descriptor| *descriptor != lock.as_raw_fd()) {
                // SAFETY: the child uses none of them.
                unsafe { close(descriptor) };
            }

            let failed =
                std::env::set_current_dir(directory).is_err() || context.call(&[b"save"]).is_err();
            _exit(failed.into())
        }
        child => CHILDREN.with_borrow_mut(|children| children.push(child)),
    }
    Ok(())
}
