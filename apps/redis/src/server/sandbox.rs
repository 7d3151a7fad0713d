//! Confines a server, so that an escape from Lua can't reach its node.
//!
//! The node compiles the rules, and `module/sandbox.rs` applies them inside the server. By then the
//! server has loaded its libraries, so the rules don't depend on where Redis is installed.
//!
//! - **Landlock** limits the server to its own directories, and hides other processes in `/proc`.
//! - **Seccomp** allows only the system calls that a listening server needs, so it can't open
//!   sockets, run programs, or signal or trace other processes.
//!
//! If the kernel lacks one of these mechanisms, the server runs without it, and [`sandbox`] reports
//! that it's missing. If the kernel has a mechanism but applying it fails, the server doesn't
//! start.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, PathBeneath, PathFd, Ruleset, RulesetAttr as _,
    RulesetCreatedAttr as _, Scope, make_bitflags,
};
use libc::{c_int, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

use super::handover::OWN_PID;

/// The newest Landlock version that the rules cover. Older kernels enforce a subset.
const LANDLOCK: ABI = ABI::V9;

/// System calls allowed with any arguments, relying on Landlock to check paths. It doesn't check
/// `chmod`, `chown`, `utimes` or `setxattr`, so never add those.
#[rustfmt::skip]
const PERMITTED: &[c_long] = {
    use libc::*;
    &[
        // Open descriptors.
        SYS_read, SYS_readv, SYS_pread64, SYS_write, SYS_writev, SYS_pwrite64, SYS_lseek, SYS_close,
        SYS_dup, SYS_dup3, SYS_pipe2, SYS_eventfd2, SYS_fstat, SYS_fsync, SYS_fdatasync,
        SYS_sync_file_range, SYS_fadvise64, SYS_ftruncate, SYS_flock, SYS_getdents64, SYS_epoll_ctl,
        SYS_epoll_pwait, SYS_ppoll, SYS_pselect6, SYS_accept, SYS_accept4, SYS_recvfrom, SYS_sendto,
        SYS_shutdown, SYS_getsockname, SYS_getpeername, SYS_getsockopt, SYS_setsockopt,
        // Paths.
        SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_getcwd, SYS_chdir, SYS_renameat,
        SYS_renameat2, SYS_unlinkat, SYS_umask,
        // Memory.
        SYS_brk, SYS_mmap, SYS_munmap, SYS_mremap, SYS_mprotect, SYS_madvise, SYS_membarrier,
        // Its own threads, children and signal handlers.
        SYS_futex, SYS_set_robust_list, SYS_rseq, SYS_sched_yield, SYS_sched_getaffinity,
        SYS_getcpu, SYS_wait4, SYS_exit, SYS_exit_group, SYS_rt_sigaction, SYS_rt_sigprocmask,
        SYS_rt_sigreturn, SYS_sigaltstack, SYS_restart_syscall, SYS_setitimer,
        // Time and information.
        SYS_clock_gettime, SYS_gettimeofday, SYS_nanosleep, SYS_clock_nanosleep, SYS_getpid,
        SYS_getppid, SYS_gettid, SYS_getuid, SYS_geteuid, SYS_getrusage, SYS_getrandom, SYS_uname,
        SYS_sysinfo,
    ]
};

#[cfg(target_arch = "x86_64")]
const LEGACY: &[c_long] = {
    use libc::*;
    &[
        SYS_stat,
        SYS_lstat,
        SYS_access,
        SYS_rename,
        SYS_unlink,
        SYS_rmdir,
        SYS_epoll_wait,
        SYS_poll,
        SYS_time,
    ]
};
#[cfg(not(target_arch = "x86_64"))]
const LEGACY: &[c_long] = &[];

/// Describes the status of Landlock and seccomp, in one sentence each.
///
/// `Err` means that the kernel doesn't enforce that mechanism for this process.
pub fn sandbox() -> [Result<String, String>; 2] {
    let files = landlock_version()
        .map(|version| {
            format!("Landlock (version {version}) confines the Redis server to its own files")
        })
        .map_err(|error| {
            format!(
                "Landlock is not available ({error}), so an escape from Lua can read the node's \
                 key and data; it needs Linux 5.13 with `landlock` in the boot option `lsm`, and \
                 the system calls `landlock_*`"
            )
        });

    let calls = check_seccomp()
        .map(|()| {
            "seccomp denies the Redis server new sockets, signals to other processes and tracing"
                .to_owned()
        })
        .map_err(|error| {
            format!(
                "seccomp is not available ({error}), so an escape from Lua can open sockets and \
                 signal other processes; it needs a kernel with CONFIG_SECCOMP_FILTER, and the \
                 system call `seccomp`"
            )
        });

    [files, calls]
}

fn landlock_version() -> io::Result<c_long> {
    const ASK_VERSION: c_long = 1;
    // SAFETY: with this flag, the call accesses no memory.
    match unsafe {
        libc::syscall(
            libc::SYS_landlock_create_ruleset,
            0_usize,
            0_usize,
            ASK_VERSION,
        )
    } {
        -1 => Err(io::Error::last_os_error()),
        version => Ok(version),
    }
}

fn check_seccomp() -> io::Result<()> {
    let action = libc::SECCOMP_RET_ERRNO;
    // SAFETY: the call only reads the action.
    match unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_GET_ACTION_AVAIL,
            0,
            &raw const action,
        )
    } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Builds the Landlock rules, if the kernel supports them.
///
/// The server may keep regular files and its socket in `writable`, but no links. It may delete
/// anything under `removable`, which it does when its node is killed.
pub(super) fn ruleset(writable: [&Path; 2], removable: &Path) -> io::Result<Option<OwnedFd>> {
    let write = make_bitflags!(AccessFs::{
        ReadFile | WriteFile | Truncate | MakeReg | MakeSock | ResolveUnix
    });
    let remove = make_bitflags!(AccessFs::{ReadDir | RemoveFile | RemoveDir});

    let create = || -> Result<_, Box<dyn std::error::Error>> {
        let mut rules = Ruleset::default()
            .handle_access(AccessFs::from_all(LANDLOCK))?
            .handle_access(AccessNet::from_all(LANDLOCK))?
            .scope(Scope::from_all(LANDLOCK))?
            .create()?
            .add_rule(PathBeneath::new(PathFd::new(removable)?, remove))?;
        for directory in writable {
            rules = rules.add_rule(PathBeneath::new(PathFd::new(directory)?, write))?;
        }
        Ok(rules.into())
    };

    create().map_err(|error| {
        io::Error::other(format!(
            "cannot create the server's Landlock rules: {error}"
        ))
    })
}

/// Returns the contents of the seccomp [filter file](super::handover::FILTER_FILE).
pub(super) fn filter() -> io::Result<Vec<u8>> {
    if check_seccomp().is_err() {
        return Ok(Vec::new());
    }

    let program = compile_filter()
        .map_err(|error| io::Error::other(format!("cannot compile the seccomp filter: {error}")))?;
    let encode = |instruction: &seccompiler::sock_filter| {
        [
            &instruction.code.to_ne_bytes()[..],
            &[instruction.jt, instruction.jf],
            &instruction.k.to_ne_bytes(),
        ]
        .concat()
    };
    Ok(program.iter().flat_map(encode).collect())
}

/// Allows a call if `argument` matches one of the (mask, value) `choices`.
fn allow_masked(
    argument: u8,
    choices: &[(c_int, c_int)],
) -> Result<Vec<SeccompRule>, BackendError> {
    let rule = |&(mask, value): &(c_int, c_int)| {
        let compare = SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
        let value = value.cast_unsigned().into();
        let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, compare, value)?;
        SeccompRule::new(vec![condition])
    };
    choices.iter().map(rule).collect()
}

fn one_of(argument: u8, values: &[c_int]) -> Result<Vec<SeccompRule>, BackendError> {
    let choices: Vec<_> = values.iter().map(|value| (!0, *value)).collect();
    allow_masked(argument, &choices)
}

/// Compiles the seccomp filter: the [`PERMITTED`] calls, plus a few with restricted arguments.
fn compile_filter() -> Result<BpfProgram, BackendError> {
    let mut rules = BTreeMap::new();
    for call in PERMITTED.iter().chain(LEGACY) {
        rules.insert(*call, Vec::new());
    }

    let own_pid = OWN_PID.cast_signed();
    // Before Linux 6.2, Landlock misses truncation by a read-only `open`.
    let open_modes = [
        (libc::O_ACCMODE | libc::O_TRUNC, libc::O_RDONLY),
        (libc::O_ACCMODE, libc::O_WRONLY),
        (libc::O_ACCMODE, libc::O_RDWR),
    ];
    let forbidden_clone_flags = libc::CLONE_NEWUSER
        | libc::CLONE_NEWNS
        | libc::CLONE_NEWNET
        | libc::CLONE_NEWPID
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWCGROUP
        | libc::CLONE_PARENT;
    // `F_SETOWN` and its `ioctl` could make the kernel signal another process.
    let fcntl_commands = [
        libc::F_GETFD,
        libc::F_SETFD,
        libc::F_GETFL,
        libc::F_SETFL,
        libc::F_DUPFD_CLOEXEC,
    ];
    rules.extend([
        (libc::SYS_openat, allow_masked(2, &open_modes)?),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_open, allow_masked(1, &open_modes)?),
        (
            libc::SYS_clone,
            allow_masked(0, &[(forbidden_clone_flags, 0)])?,
        ),
        (libc::SYS_fcntl, one_of(1, &fcntl_commands)?),
        (libc::SYS_kill, one_of(0, &[own_pid])?),
        (libc::SYS_tgkill, one_of(0, &[own_pid])?),
        (libc::SYS_prlimit64, one_of(0, &[0])?),
        (
            libc::SYS_prctl,
            one_of(0, &[libc::PR_SET_NAME, libc::PR_GET_NAME])?,
        ),
    ]);

    // Filters can't read the flags of `clone3`, and this error makes glibc fall back to `clone`.
    let denied = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    SeccompFilter::new(
        rules,
        denied,
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?
    .try_into()
}
