//! Applies the sandbox rules that the node has compiled in `src/server/sandbox.rs`.
//!
//! Landlock restricts only the calling thread and its later children, so it is applied while the
//! server still has one thread. Seccomp forbids new sockets, so it is applied once the server
//! listens, to all threads at once. Both are in force before the server reads any RDB file or
//! command.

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

/// A `landlock_path_beneath_attr`: rights, and the descriptor of a file.
#[repr(C, packed)]
struct PathRule(u64, c_int);

/// A `sock_fprog`: the number of instructions, and their address.
#[repr(C)]
struct Program(u16, *const u64);

unsafe extern "C" {
    fn syscall(number: c_long, ...) -> c_long;
    fn prctl(option: c_int, ...) -> c_int;
}

/// The Redis server's connection to itself. It is set when the sandbox's seccomp filter is
/// installed.
static OWN_CONNECTION: OnceLock<UnixStream> = OnceLock::new();

/// Restricts the Redis server's file access now. Also schedules [`restrict_calls`], which restricts
/// its system calls, to run before the server loads data.
pub(crate) fn enter(context: Context) -> Result<(), &'static str> {
    or_exit("Landlock", restrict_files());
    context.on_event(EVENT_LOADING, on_loading)
}

extern "C" fn on_loading(_: Context, _: ServerEvent, _: u64, _: Handle) {
    restrict_calls();
}

fn restrict_files() -> io::Result<()> {
    let [on, unused]: [c_ulong; 2] = [1, 0];
    // SAFETY: the call accesses no memory.
    check(unsafe { prctl(PR_SET_NO_NEW_PRIVS, on, unused, unused, unused) }.into())?;
    let Ok(descriptor) = std::env::var(RULESET_VARIABLE) else {
        return Ok(());
    };
    // SAFETY: the node has passed this descriptor for this function alone.
    let ruleset = unsafe { OwnedFd::from_raw_fd(descriptor.parse().map_err(io::Error::other)?) };
    let ruleset = c_long::from(ruleset.as_raw_fd());
    let threads = fs::read_dir("/proc/self/task")?.count();
    if threads > 1 {
        return Err(io::Error::other(format!(
            "the server already has {threads} threads, and only one would be bound"
        )));
    }
    // The server reads the size of its memory there. The rule holds only while the file stays open,
    // because `/proc` would create another inode.
    let statistics = PathRule(
        ACCESS_READ_FILE,
        File::open("/proc/self/stat")?.into_raw_fd(),
    );
    // SAFETY: the calls only read the rule.
    unsafe {
        check(syscall(
            LANDLOCK_ADD_RULE,
            ruleset,
            RULE_PATH,
            &raw const statistics,
            unused,
        ))?;
        check(syscall(LANDLOCK_RESTRICT_SELF, ruleset, unused))
    }
}

/// Installs the seccomp filter on all threads of the Redis server, and returns a connection to the
/// server's own Unix socket. The server must already be listening. Later calls only return that
/// connection.
pub(crate) fn restrict_calls() -> &'static UnixStream {
    let restrict = || {
        let connection = UnixStream::connect("socket")?;
        connection.set_nonblocking(true)?;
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
            let program = Program(aligned.len() as u16, aligned.as_ptr());
            // SAFETY: the call only reads the program, which has so many instructions.
            check(unsafe { syscall(SECCOMP, SET_FILTER, ALL_THREADS, &raw const program) })?;
        }
        Ok(connection)
    };
    OWN_CONNECTION.get_or_init(|| or_exit("seccomp", restrict()))
}

/// Sends commands to this server as another client would, and discards the earlier replies.
pub(crate) fn send_to_self(commands: &[u8]) -> io::Result<()> {
    let mut connection = restrict_calls();
    while connection.read(&mut [0; 1024]).is_ok_and(|len| len > 0) {}
    connection.write_all(commands)
}

fn check(result: c_long) -> io::Result<()> {
    match result {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        thread => Err(io::Error::other(format!(
            "thread {thread} has a filter of its own"
        ))),
    }
}

fn or_exit<T>(part: &str, result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        eprintln!("cannot confine the server with {part}: {error}");
        std::process::exit(1)
    })
}
