//! Ties the Redis server process to its parent node, and forks the processes that write snapshots.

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

/// Makes the Redis server exit with the node that started it. The two communicate through the
/// server's standard input, which is a socket.
///
/// The server writes a byte when it is ready, and exits when it reads a byte. If the node dies,
/// even by `kill -9`, the server removes its files and exits. The Landlock sandbox prevents it from
/// removing the empty directory, so the next node does that.
pub(crate) fn watch_node(context: Context) -> Result<(), &'static str> {
    let directory = std::env::var_os(DIRECTORY_VARIABLE).ok_or("the directory of a node")?;
    std::thread::spawn(move || {
        if io::stdin().read_exact(&mut [0]).is_err() {
            _ = fs::remove_dir_all(directory);
        }
        _exit(0)
    });
    context.on_event(EVENT_LOOP, on_idle)
}

extern "C" fn on_idle(_: Context, _: ServerEvent, _: u64, _: Handle) {
    static READY: Once = Once::new();
    sandbox::restrict_calls();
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

/// Forks a process that writes `dump.rdb` into `directory`. The directory stays locked until that
/// process exits.
///
/// `BGSAVE` is not suitable: `FLUSHALL` kills its process, and only one `BGSAVE` can run at a time.
pub(crate) fn save(context: Context, directory: &str) -> io::Result<()> {
    let lock = File::open(directory)?;
    if flock(lock.as_raw_fd(), LOCK_EX) != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the child does the same as that of `BGSAVE`, and never returns.
    match unsafe { fork() } {
        -1 => return Err(io::Error::last_os_error()),
        0 => {
            // The node notices the end of the server by its sockets, so the child must not hold
            // them.
            for descriptor in (3..256).filter(|descriptor| *descriptor != lock.as_raw_fd()) {
                // SAFETY: the child uses none of them.
                unsafe { close(descriptor) };
            }
            _exit(
                (std::env::set_current_dir(directory).is_err()
                    || context.call(&[b"save"]).is_err())
                .into(),
            )
        }
        child => CHILDREN.with_borrow_mut(|children| children.push(child)),
    }
    Ok(())
}
