//! Applies the sandbox rules that the node compiles in `src/server/sandbox.rs`.
//!
//! Landlock only covers the calling thread and its future children, so it's applied while the
//! server is single-threaded. Seccomp forbids new sockets, so it's applied to all threads once the
//! server is listening. Both take effect before any RDB file or command is read.

use std::ffi::{c_int, c_long, c_ulong};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, IntoRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;

use crate::api::{Context, Handle, ServerEvent};
use crate::handover::{FILTER_FILE, OWN_PID, RULESET_VARIABLE};

const EVENT_LOADING: u64 = 3;

const PR_SET_NO_NEW_PRIVS: c_int = 38;
const LANDLOCK_ADD_RULE: c_long = 445;
const LANDLOCK_RESTRICT_SELF: c_long = 446;
const RULE_PATH: c_long = 1;
const ACCESS_READ_FILE: u64 = 1 << 2;
const SECCOMP: c_long = if cfg!(target_arch = "x86_64") {
    317
} else {
    277
};
const SET_FILTER: c_long = 1;
const ALL_THREADS: c_long = 1;

/// A `landlock_path_beneath_attr`.
#[repr(C, packed)]
struct PathRule {
    allowed_access: u64,
    parent_fd: c_int,
}

/// A `sock_fprog`.
#[repr(C)]
struct Program {
    len: u16,
    filter: *const u64,
}

unsafe extern "C" {
    fn syscall(number: c_long, ...) -> c_long;
    fn prctl(option: c_int, ...) -> c_int;
}

static OWN_CONNECTION: OnceLock<UnixStream> = OnceLock::new();

pub(crate) fn enter(context: Context) -> Result<(), &'static str> {
    or_exit("Landlock", restrict_files());
    context.subscribe_to_event(EVENT_LOADING, on_loading)
}

extern "C" fn on_loading(_: Context, _: ServerEvent, _: u64, _: Handle) {
    restrict_syscalls();
}

fn restrict_files() -> io::Result<()> {
    let on: c_ulong = 1;
    let unused: c_ulong = 0;
    // SAFETY: the call accesses no memory.
    syscall_result(unsafe { prctl(PR_SET_NO_NEW_PRIVS, on, unused, unused, unused) }.into())?;

    let Ok(descriptor) = std::env::var(RULESET_VARIABLE) else {
        return Ok(());
    };
    // SAFETY: the node passed this descriptor for our exclusive use.
    let ruleset = unsafe { OwnedFd::from_raw_fd(descriptor.parse().map_err(io::Error::other)?) };
    let ruleset = c_long::from(ruleset.as_raw_fd());

    let threads = fs::read_dir("/proc/self/task")?.count();
    if threads > 1 {
        return Err(io::Error::other(format!(
            "the server already has {threads} threads, and only one would be restricted"
        )));
    }

    // The server reads its memory usage from this file. We leak the descriptor because `/proc`
    // would otherwise create a new inode, which the rule wouldn't cover.
    let stat_rule = PathRule {
        allowed_access: ACCESS_READ_FILE,
        parent_fd: File::open("/proc/self/stat")?.into_raw_fd(),
    };
    // SAFETY: the calls only read the rule.
    unsafe {
        syscall_result(syscall(
            LANDLOCK_ADD_RULE,
            ruleset,
            RULE_PATH,
            &raw const stat_rule,
            unused,
        ))?;
        syscall_result(syscall(LANDLOCK_RESTRICT_SELF, ruleset, unused))
    }
}

/// Installs the seccomp filter on the first call, when the server must already be listening.
/// Returns the server's connection to itself.
pub(crate) fn restrict_syscalls() -> &'static UnixStream {
    let restrict = || {
        let connection = UnixStream::connect("socket")?;
        connection.set_nonblocking(true)?;

        // Substitute our pid for the placeholder in the filter's instructions.
        let mut bytes = fs::read(FILTER_FILE)?;
        let instructions = bytes.as_chunks_mut::<8>().0;
        for [_, _, _, _, operand @ ..] in &mut *instructions {
            if *operand == OWN_PID.to_ne_bytes() {
                *operand = std::process::id().to_ne_bytes();
            }
        }

        let aligned: Vec<_> = instructions
            .iter()
            .copied()
            .map(u64::from_ne_bytes)
            .collect();
        if !aligned.is_empty() {
            let program = Program {
                len: aligned.len() as u16,
                filter: aligned.as_ptr(),
            };
            // SAFETY: the call only reads `program` and its `len` instructions.
            syscall_result(unsafe {
                syscall(SECCOMP, SET_FILTER, ALL_THREADS, &raw const program)
            })?;
        }
        Ok(connection)
    };
    OWN_CONNECTION.get_or_init(|| or_exit("seccomp", restrict()))
}

pub(crate) fn send_to_self(commands: &[u8]) -> io::Result<()> {
    let mut connection = restrict_syscalls();
    // Discard the replies to earlier commands.
    while connection.read(&mut [0; 1024]).is_ok_and(|len| len > 0) {}
    connection.write_all(commands)
}

fn syscall_result(result: c_long) -> io::Result<()> {
    match result {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        thread => Err(io::Error::other(format!(
            "thread {thread} already has its own filter"
        ))),
    }
}

fn or_exit<T>(mechanism: &str, result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        eprintln!("cannot confine the server with {mechanism}: {error}");
        std::process::exit(1)
    })
}
