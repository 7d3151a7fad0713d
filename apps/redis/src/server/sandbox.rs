//! The rules that confine a server, so that an escape from Lua reaches nothing of its node.
//!
//! The node compiles the rules, and `module/sandbox.rs` applies them in the server. By then the
//! server has loaded its libraries, so the rules need not know where it is installed.
//!
//! - **Landlock** limits the server to the files of its own directories. It also closes the files
//!   of other processes in `/proc`.
//! - **Seccomp** permits only the system calls that a server needs once it listens. So it can open
//!   no socket, run no program, and neither signal nor trace another process.
//!
//! A part that the kernel lacks is left out, and [`sandbox`] reports that. If a part that the
//! kernel has cannot be applied, the server does not start.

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

/// The newest version of Landlock whose rights the rules know. An older kernel enforces a subset.
const LANDLOCK: ABI = ABI::V9;

/// System calls that the server may make with any arguments. Landlock checks the calls that take a
/// path. It does not check `chmod`, `chown`, `utimes` and `setxattr`, so these must never be added.
#[rustfmt::skip]
const PERMITTED: &[c_long] = {
    use libc::*;
    &[
        // Open descriptors.
        SYS_read, SYS_readv, SYS_pread64, SYS_write, SYS_writev, SYS_pwrite64, SYS_lseek, SYS_close, SYS_dup,
        SYS_dup3, SYS_pipe2, SYS_eventfd2, SYS_fstat, SYS_fsync, SYS_fdatasync, SYS_sync_file_range, SYS_fadvise64,
        SYS_ftruncate, SYS_flock, SYS_getdents64, SYS_epoll_ctl, SYS_epoll_pwait, SYS_ppoll, SYS_pselect6,
        SYS_accept, SYS_accept4, SYS_recvfrom, SYS_sendto, SYS_shutdown, SYS_getsockname, SYS_getpeername,
        SYS_getsockopt, SYS_setsockopt,
        // Paths.
        SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_getcwd, SYS_chdir, SYS_renameat, SYS_renameat2, SYS_unlinkat,
        SYS_umask,
        // Memory.
        SYS_brk, SYS_mmap, SYS_munmap, SYS_mremap, SYS_mprotect, SYS_madvise, SYS_membarrier,
        // Its own threads, children and signal handlers.
        SYS_futex, SYS_set_robust_list, SYS_rseq, SYS_sched_yield, SYS_sched_getaffinity, SYS_getcpu, SYS_wait4,
        SYS_exit, SYS_exit_group, SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack,
        SYS_restart_syscall, SYS_setitimer,
        // Time and information.
        SYS_clock_gettime, SYS_gettimeofday, SYS_nanosleep, SYS_clock_nanosleep, SYS_getpid, SYS_getppid, SYS_gettid,
        SYS_getuid, SYS_geteuid, SYS_getrusage, SYS_getrandom, SYS_uname, SYS_sysinfo,
    ]
};

/// Legacy variants of the [`PERMITTED`] system calls, such as `stat` and `poll`, which the sandbox
/// also allows on x86-64.
#[cfg(target_arch = "x86_64")]
const OLDER: &[c_long] = {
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
const OLDER: &[c_long] = &[];

/// Describes the two parts of the sandbox, Landlock and seccomp, in one sentence each. `Err` means
/// that the kernel does not enforce that part for this process.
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

/// Returns the Landlock rules that confine a Redis server process, unless the kernel has no
/// Landlock.
///
/// The server may keep regular files and its socket in the `writable` directories, but no links. It
/// may delete everything below `removable`, and does so when its node is killed.
pub(super) fn ruleset(writable: [&Path; 2], removable: &Path) -> io::Result<Option<OwnedFd>> {
    let write = make_bitflags!(AccessFs::{ReadFile | WriteFile | Truncate | MakeReg | MakeSock | ResolveUnix});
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
            "cannot create the Landlock rules of the server: {error}"
        ))
    })
}

/// Returns the contents of the [file](super::handover::FILTER_FILE) with the seccomp program.
pub(super) fn filter() -> io::Result<Vec<u8>> {
    let program = if check_seccomp().is_ok() {
        compile()
    } else {
        Ok(Vec::new())
    };
    let program = program
        .map_err(|error| io::Error::other(format!("cannot compile the seccomp filter: {error}")))?;
    let encode = |it: &seccompiler::sock_filter| {
        [
            &it.code.to_ne_bytes()[..],
            &[it.jt, it.jf],
            &it.k.to_ne_bytes(),
        ]
        .concat()
    };
    Ok(program.iter().flat_map(encode).collect())
}

fn compile() -> Result<BpfProgram, BackendError> {
    // Rules that permit a call if the masked bits of one argument have one of the values.
    let masked = |argument: u8, choices: &[(c_int, c_int)]| {
        let rule = |&(mask, value): &(c_int, c_int)| {
            let compare = SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
            let value = value.cast_unsigned().into();
            SeccompRule::new(vec![SeccompCondition::new(
                argument,
                SeccompCmpArgLen::Dword,
                compare,
                value,
            )?])
        };
        choices.iter().map(rule).collect::<Result<Vec<_>, _>>()
    };
    let one_of = |argument, values: &[c_int]| {
        masked(argument, &Vec::from_iter(values.iter().map(|it| (!0, *it))))
    };
    let mut rules = BTreeMap::new();
    let own = OWN_PID.cast_signed();
    rules.extend(
        PERMITTED
            .iter()
            .chain(OLDER)
            .map(|call| (*call, Vec::new())),
    );
    // Before Linux 6.2, Landlock does not notice a truncation by an `open` that does not write.
    let opens = [
        (libc::O_ACCMODE | libc::O_TRUNC, libc::O_RDONLY),
        (libc::O_ACCMODE, libc::O_WRONLY),
        (libc::O_ACCMODE, libc::O_RDWR),
    ];
    let foreign = libc::CLONE_NEWUSER
        | libc::CLONE_NEWNS
        | libc::CLONE_NEWNET
        | libc::CLONE_NEWPID
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWCGROUP
        | libc::CLONE_PARENT;
    // `F_SETOWN` and its `ioctl` would make the kernel send signals to another process.
    let controls = [
        libc::F_GETFD,
        libc::F_SETFD,
        libc::F_GETFL,
        libc::F_SETFL,
        libc::F_DUPFD_CLOEXEC,
    ];
    rules.extend([
        (libc::SYS_openat, masked(2, &opens)?),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_open, masked(1, &opens)?),
        (libc::SYS_clone, masked(0, &[(foreign, 0)])?),
        (libc::SYS_fcntl, one_of(1, &controls)?),
        (libc::SYS_kill, one_of(0, &[own])?),
        (libc::SYS_tgkill, one_of(0, &[own])?),
        (libc::SYS_prlimit64, one_of(0, &[0])?),
        (
            libc::SYS_prctl,
            one_of(0, &[libc::PR_SET_NAME, libc::PR_GET_NAME])?,
        ),
    ]);
    // With this error, glibc falls back from `clone3`, whose flags no filter can read, to `clone`.
    let denied = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    SeccompFilter::new(
        rules,
        denied,
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?
    .try_into()
}
