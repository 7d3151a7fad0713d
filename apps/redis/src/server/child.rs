//! The Redis server as a child process of its node: how it is started, and why it has ended.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{self, Command, ExitStatus};
use std::sync::OnceLock;
use std::time::Duration;
use std::{env, fmt};

use hovercraft_config::trusted;

use super::dump::{self, Dump};
use super::files::{self, Directory};
use super::handover::{DIRECTORY_VARIABLE, FILTER_FILE, OUT_OF_MEMORY, RULESET_VARIABLE};
use super::output::Output;
use super::sandbox;

const MODULE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/module.so"));

/// Time after which a silent Redis server counts as dead. A script can hang despite its work
/// budget, which does not limit the Lua functions that are implemented in C.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(300);

/// Configuration of the Redis server: no persistence, no eviction and no TCP port. `RESTORE`
/// validates its payload, because a damaged value would crash every replica.
const CONFIGURATION: &str = "
    port 0
    unixsocket socket
    save \"\"
    loglevel warning
    maxclients 64
    latency-tracking no
    enable-debug-command yes
    sanitize-dump-payload yes
    crash-memcheck-enabled no
    client-output-buffer-limit normal 1gb 0 0
";

/// The environment variables that the Redis server inherits. Other variables may hold secrets of
/// the node.
const INHERITED: [&str; 5] = ["PATH", "LD_LIBRARY_PATH", "HOME", "TMPDIR", "TZ"];

/// Assumed loading speed for an RDB file, in bytes per second. It extends the timeout for the start
/// of a server.
const LOADED_PER_SECOND: u64 = 1 << 20;

/// Maximum time to wait for a server process to exit after its connection has closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The program, files and settings that all Redis server processes of one node share. Dropping it
/// removes the files.
#[derive(Debug)]
pub(super) struct Installation {
    program: PathBuf,
    directory: Directory,
    /// Parent of the directories for RDB files. The processes that write these files can outlive
    /// their server.
    dumps: PathBuf,
    /// The shared library that each Redis server process loads as a module. It is an in-memory
    /// file, because the temporary directory may forbid execution.
    module: File,
    filter: Vec<u8>,
    seed: u128,
    /// Flavour and version of the first server process that this node started, such as `Redis 7.0`.
    engine: OnceLock<String>,
}

impl Installation {
    pub(super) fn new(seed: u128) -> io::Result<Self> {
        let paths = env::var_os("PATH").unwrap_or_default();
        let mut programs = env::split_paths(&paths)
            .flat_map(|path| [path.join("redis-server"), path.join("valkey-server")]);
        let missing = "neither redis-server nor valkey-server is in PATH; install version 7 or \
                       newer, for example with `apt install redis-server` or `dnf install valkey`";
        let program = std::path::absolute(
            programs
                .find(|path| path.is_file())
                .ok_or_else(|| io::Error::other(missing))?,
        )?;
        trusted::check(&program)?;
        let directory = Directory::of_node(&std::path::absolute(env::temp_dir())?)?;
        let dumps = files::private_directory(directory.path())?;
        for part in sandbox() {
            match part {
                Ok(enforced) => tracing::info!("{enforced}"),
                Err(missing) => tracing::warn!("{missing}"),
            }
        }
        let module = sealed_module()?;
        let filter = sandbox::filter()?;
        Ok(Self {
            program,
            directory,
            dumps,
            module,
            filter,
            seed,
            engine: OnceLock::new(),
        })
    }

    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    /// The directory for files that only the node uses. The Redis server processes that the node
    /// starts cannot read or write them.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Creates a directory for a [`Dump`].
    pub(super) fn new_directory(&self) -> io::Result<PathBuf> {
        files::private_directory(&self.dumps)
    }

    pub(super) fn engine(&self) -> &str {
        self.engine.get().map_or("", String::as_str)
    }

    /// Checks that a new server process has the same flavour and version as the first process. A
    /// package manager can replace the program while the node runs.
    pub(super) fn admit(&self, engine: &str) -> io::Result<()> {
        let first = self.engine.get_or_init(|| engine.to_owned());
        let program = self.program.display();
        if first == engine {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{program} is now {engine}, but the node has started with {first}; install that \
             version again"
        )))
    }

    /// Creates a working directory for a new server process, with its configuration and data.
    ///
    /// The server reads its configuration before it is sandboxed. So it gets a directory to which
    /// neither an earlier server nor a leftover child of one can write.
    fn prepare(&self, data: Option<&Dump>) -> io::Result<Directory> {
        let directory = Directory::new(self.directory())?;
        let module = files::path_of(&self.module);
        let fill = || {
            fs::write(directory.entry("seed"), self.seed.to_le_bytes().repeat(8))?;
            fs::write(
                directory.entry("redis.conf"),
                format!("{CONFIGURATION}loadmodule {}\n", module.display()),
            )?;
            fs::write(directory.entry(FILTER_FILE), &self.filter)?;
            data.map_or(Ok(()), |data| {
                data.copy(&mut File::create_new(directory.entry(dump::NAME))?)
            })
        };
        fill().map_err(|error| {
            let path = directory.path().display();
            io::Error::new(
                error.kind(),
                format!("cannot write the files of the server into {path}: {error}"),
            )
        })?;
        Ok(directory)
    }
}

/// Returns this crate's Redis module (a shared library) as an in-memory file that is sealed against
/// changes. Redis server processes inherit the file descriptor. Without the seals, one of them
/// could change the code that the next one loads.
fn sealed_module() -> io::Result<File> {
    // SAFETY: the name is a C string, and the new descriptor has no other owner.
    let mut module = unsafe {
        match libc::memfd_create(
            c"hovercraft-redis".as_ptr(),
            libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING,
        ) {
            -1 => return Err(io::Error::last_os_error()),
            descriptor => File::from_raw_fd(descriptor),
        }
    };
    module.write_all(MODULE)?;
    let seals = libc::F_SEAL_WRITE | libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_SEAL;
    // SAFETY: the call accesses no memory of this program.
    match unsafe { libc::fcntl(module.as_raw_fd(), libc::F_ADD_SEALS, seals) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(module),
    }
}

/// Lets the child inherit only `passed` and its standard streams. The node's own parent may have
/// left it further descriptors.
fn pass_only(command: &mut Command, passed: Vec<RawFd>) -> io::Result<()> {
    let number = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    let open: Vec<RawFd> = fs::read_dir("/proc/self/fd")?
        .flatten()
        .filter_map(number)
        .filter(|it| *it > 2)
        .collect();
    // SAFETY: `fcntl` may be called between fork and exec. It fails only for a closed descriptor.
    unsafe {
        command.pre_exec(move || {
            for descriptor in &open {
                libc::fcntl(
                    *descriptor,
                    libc::F_SETFD,
                    if passed.contains(descriptor) {
                        0
                    } else {
                        libc::FD_CLOEXEC
                    },
                );
            }
            Ok(())
        })
    };
    Ok(())
}

/// A server process, which is killed when it is dropped.
#[derive(Debug)]
pub(super) struct Child {
    process: process::Child,
    /// Socket connected to the server's standard input. The server exits when it reads a byte or
    /// end-of-file from it.
    lifeline: UnixStream,
    output: Output,
    directory: Directory,
}

impl Child {
    /// Starts the Redis server as a child process, and connects to it once it has loaded `data`.
    pub(super) fn start(
        installation: &Installation,
        data: Option<&Dump>,
    ) -> io::Result<(Self, UnixStream)> {
        let mut child = Self::spawn(installation, installation.prepare(data)?)?;
        let loading = Duration::from_secs(data.map_or(Ok(0), Dump::len)? / LOADED_PER_SECOND);
        child
            .lifeline
            .set_read_timeout(Some(SILENCE_MAX + loading))?;
        if let Err(error) = child.lifeline.read_exact(&mut [0]) {
            let program = installation.program.display();
            let ending = child.ending(&error);
            let lines = child.output.last_lines();
            let kind = if ending.is_local() {
                io::ErrorKind::Other
            } else {
                io::ErrorKind::InvalidData
            };
            let quote = if lines.is_empty() {
                String::new()
            } else {
                format!(" (its last lines: {})", lines.join(" | "))
            };
            return Err(io::Error::new(
                kind,
                format!("{program} did not start: it {ending}{quote}"),
            ));
        }
        _ = fs::remove_file(child.directory.entry(dump::NAME));
        let socket = files::open(&child.directory.entry("socket"), libc::O_PATH)?;
        Ok((child, UnixStream::connect(files::path_of(&socket))?))
    }

    fn spawn(installation: &Installation, directory: Directory) -> io::Result<Self> {
        let ruleset = sandbox::ruleset(
            [directory.path(), &installation.dumps],
            installation.directory(),
        )?;
        let ruleset = ruleset.as_ref().map(OwnedFd::as_raw_fd);
        let (lifeline, other_end) = UnixStream::pair()?;
        let (output, pipe) = Output::start()?;
        let mut command = Command::new(&installation.program);
        command
            .arg("redis.conf")
            .current_dir(directory.path())
            .process_group(0);
        command.env_clear().envs(
            INHERITED
                .iter()
                .filter_map(|name| Some((name, env::var_os(name)?))),
        );
        // `SORT` and Lua compare strings by the locale.
        command
            .env("LC_ALL", "C")
            .env("LD_PRELOAD", files::path_of(&installation.module));
        command.env(DIRECTORY_VARIABLE, installation.directory());
        command.envs(ruleset.map(|descriptor| (RULESET_VARIABLE, descriptor.to_string())));
        command
            .stdin(OwnedFd::from(other_end))
            .stdout(pipe.try_clone()?)
            .stderr(pipe);
        pass_only(
            &mut command,
            ruleset
                .into_iter()
                .chain([installation.module.as_raw_fd()])
                .collect(),
        )?;
        let program = installation.program.display();
        let process = command
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
        Ok(Self {
            process,
            lifeline,
            output,
            directory,
        })
    }

    pub(super) fn id(&self) -> u32 {
        self.process.id()
    }

    /// Finds out why the communication with the server has failed with `error`.
    #[expect(
        clippy::disallowed_methods,
        reason = "std cannot wait for a child with a timeout"
    )]
    pub(super) fn ending(&mut self, error: &io::Error) -> Ending {
        const STEP: Duration = Duration::from_millis(2);
        if matches!(
            error.kind(),
            io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
        ) {
            return Ending::Silent;
        }
        for _ in 0..EXIT_TIMEOUT.as_millis() / STEP.as_millis() {
            match self.process.try_wait() {
                Ok(Some(status)) => return Ending::Ended(status),
                _ => std::thread::sleep(STEP),
            }
        }
        Ending::Disconnected(error.to_string())
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // The signal would reach only the wrapper of a server that has one.
        _ = self.lifeline.write_all(b"!");
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// The way in which a Redis server has stopped serving. Its `Display` text completes a sentence
/// that begins with "the server".
#[derive(Debug)]
pub(super) enum Ending {
    Ended(ExitStatus),
    /// The process still runs, but does not answer.
    Silent,
    /// The process still runs, but its connection has failed with this error.
    Disconnected(String),
}

impl Ending {
    /// Whether the Redis server has ended because of a problem of this machine, so that the same
    /// Redis command would succeed on another machine.
    ///
    /// A command can make a server fault, abort, exit with 1, hang, or drop its connection. A
    /// command cannot make the server receive `SIGKILL` or shut down cleanly, except by exhausting
    /// the memory.
    pub(super) fn is_local(&self) -> bool {
        const FAULTS: [i32; 5] = [
            libc::SIGSEGV,
            libc::SIGBUS,
            libc::SIGILL,
            libc::SIGFPE,
            libc::SIGABRT,
        ];
        let Self::Ended(status) = self else {
            return false;
        };
        // A shell around the server reports a signal as 128 plus its number.
        let signal = status.signal().or(status.code().map(|code| code - 128));
        status.code() != Some(1)
            && !signal.is_some_and(|signal| FAULTS.contains(&signal) || signal == libc::SIGTRAP)
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ended(status) if status.code() == Some(OUT_OF_MEMORY) => {
                f.write_str("could not allocate memory")
            }
            Self::Ended(status) => write!(f, "ended with {status}"),
            Self::Silent => write!(f, "was silent for {} s", SILENCE_MAX.as_secs()),
            Self::Disconnected(error) => write!(f, "lost its connection ({error})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_end_that_no_command_causes_is_local() {
        let is_local = |status| Ending::Ended(ExitStatus::from_raw(status)).is_local();
        let code = |code: i32| code << 8;
        assert!(
            [
                libc::SIGKILL,
                libc::SIGTERM,
                code(0),
                code(OUT_OF_MEMORY),
                code(137)
            ]
            .into_iter()
            .all(is_local)
        );
        assert!(
            ![libc::SIGSEGV, libc::SIGABRT, code(1), code(134)]
                .into_iter()
                .any(is_local)
        );
    }
}
