//! Starts the server as a child process, and works out why it stopped.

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

/// Silence after which a server counts as dead. Scripts can still hang, because their budget
/// doesn't cover Lua functions implemented in C.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(300);

/// No persistence, eviction or TCP port. `RESTORE` validates its payload, because a corrupt value
/// would crash every replica.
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

/// The only environment variables passed to the server, as others may hold secrets.
const INHERITED_VARIABLES: [&str; 5] = ["PATH", "LD_LIBRARY_PATH", "HOME", "TMPDIR", "TZ"];

const LOAD_BYTES_PER_SECOND: u64 = 1 << 20;

const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// What all of a node's server processes share. The files are removed on drop.
#[derive(Debug)]
pub(super) struct Installation {
    binary: PathBuf,
    directory: Directory,
    /// Holds the dump directories, whose writers can outlive their server.
    dumps: PathBuf,
    /// An in-memory file, because the temporary directory may be mounted `noexec`.
    module: File,
    filter: Vec<u8>,
    seed: u128,
    /// Flavour, version and architecture of the first process.
    engine: OnceLock<String>,
}

impl Installation {
    pub(super) fn new(seed: u128) -> io::Result<Self> {
        let paths = env::var_os("PATH").unwrap_or_default();
        let binary = env::split_paths(&paths)
            .flat_map(|path| [path.join("redis-server"), path.join("valkey-server")])
            .find(|path| path.is_file());
        let missing = "neither redis-server nor valkey-server is in PATH; install version 7 or \
                       newer, for example with `apt install redis-server` or `dnf install valkey`";
        let binary = std::path::absolute(binary.ok_or_else(|| io::Error::other(missing))?)?;
        trusted::check(&binary)?;

        let directory = Directory::of_node(&std::path::absolute(env::temp_dir())?)?;
        let dumps = files::private_directory(directory.path())?;

        for status in sandbox() {
            match status {
                Ok(enforced) => tracing::info!("{enforced}"),
                Err(missing) => tracing::warn!("{missing}"),
            }
        }

        let module = sealed_module()?;
        let filter = sandbox::filter()?;
        Ok(Self {
            binary,
            directory,
            dumps,
            module,
            filter,
            seed,
            engine: OnceLock::new(),
        })
    }

    pub(super) fn binary(&self) -> &Path {
        &self.binary
    }

    /// Returns the node's private directory, whose files servers can't read or write.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn new_directory(&self) -> io::Result<PathBuf> {
        files::private_directory(&self.dumps)
    }

    pub(super) fn engine(&self) -> &str {
        self.engine.get().map_or("", String::as_str)
    }

    /// Checks that a new process has the same version as the first, since a package manager can
    /// replace the binary.
    pub(super) fn check_engine(&self, engine: &str) -> io::Result<()> {
        let first = self.engine.get_or_init(|| engine.to_owned());
        if first == engine {
            return Ok(());
        }

        let binary = self.binary.display();
        Err(io::Error::other(format!(
            "{binary} is now {engine}, but the node started with {first}; install that \
             version again"
        )))
    }

    /// Creates a working directory with a new process's configuration and data. It must be out of
    /// reach of earlier servers, because the server reads its configuration before it's sandboxed.
    fn prepare_directory(&self, data: Option<&Dump>) -> io::Result<Directory> {
        let directory = Directory::new(self.directory())?;
        let module = files::path_of(&self.module);
        let write_files = || {
            fs::write(directory.entry("seed"), self.seed.to_le_bytes().repeat(8))?;
            fs::write(
                directory.entry("redis.conf"),
                format!("{CONFIGURATION}loadmodule {}\n", module.display()),
            )?;
            fs::write(directory.entry(FILTER_FILE), &self.filter)?;
            match data {
                Some(data) => data.copy_to(&mut File::create_new(directory.entry(dump::NAME))?),
                None => Ok(()),
            }
        };

        write_files().map_err(|error| {
            let path = directory.path().display();
            io::Error::new(
                error.kind(),
                format!("cannot write the server's files to {path}: {error}"),
            )
        })?;
        Ok(directory)
    }
}

/// Returns the module as an in-memory file. Servers inherit it, so it's sealed to keep one from
/// changing the code that the next one loads.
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
    // SAFETY: the call accesses no memory.
    match unsafe { libc::fcntl(module.as_raw_fd(), libc::F_ADD_SEALS, seals) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(module),
    }
}

/// Closes all descriptors in the child except `passed` and the standard streams, since we may have
/// inherited some.
fn pass_only(command: &mut Command, passed: Vec<RawFd>) -> io::Result<()> {
    let number = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    let open: Vec<RawFd> = fs::read_dir("/proc/self/fd")?
        .flatten()
        .filter_map(number)
        .filter(|descriptor| *descriptor > 2)
        .collect();

    // SAFETY: `fcntl` is safe between fork and exec, and only fails for a closed descriptor.
    unsafe {
        command.pre_exec(move || {
            for descriptor in &open {
                let flags = if passed.contains(descriptor) {
                    0
                } else {
                    libc::FD_CLOEXEC
                };
                libc::fcntl(*descriptor, libc::F_SETFD, flags);
            }
            Ok(())
        })
    };
    Ok(())
}

/// Killed on drop.
#[derive(Debug)]
pub(super) struct Child {
    process: process::Child,
    /// The server's stdin. It exits on reading a byte or EOF.
    lifeline: UnixStream,
    output: Output,
    directory: Directory,
}

impl Child {
    pub(super) fn start(
        installation: &Installation,
        data: Option<&Dump>,
    ) -> io::Result<(Self, UnixStream)> {
        let mut child = Self::spawn(installation, installation.prepare_directory(data)?)?;
        let load_time =
            Duration::from_secs(data.map_or(Ok(0), Dump::wait_for_len)? / LOAD_BYTES_PER_SECOND);
        child
            .lifeline
            .set_read_timeout(Some(SILENCE_MAX + load_time))?;
        // The server writes a byte once it's ready.
        if let Err(error) = child.lifeline.read_exact(&mut [0]) {
            return Err(child.startup_error(installation, &error));
        }

        _ = fs::remove_file(child.directory.entry(dump::NAME));
        let socket = files::open(&child.directory.entry("socket"), libc::O_PATH)?;
        Ok((child, UnixStream::connect(files::path_of(&socket))?))
    }

    fn startup_error(&mut self, installation: &Installation, error: &io::Error) -> io::Error {
        let ending = self.diagnose(error);
        let kind = if ending.is_local() {
            io::ErrorKind::Other
        } else {
            io::ErrorKind::InvalidData
        };

        let lines = self.output.last_lines();
        let quote = if lines.is_empty() {
            String::new()
        } else {
            format!(" (its last lines: {})", lines.join(" | "))
        };
        let binary = installation.binary.display();
        io::Error::new(kind, format!("{binary} did not start: it {ending}{quote}"))
    }

    fn spawn(installation: &Installation, directory: Directory) -> io::Result<Self> {
        let ruleset = sandbox::ruleset(
            [directory.path(), &installation.dumps],
            installation.directory(),
        )?;
        let ruleset = ruleset.as_ref().map(OwnedFd::as_raw_fd);
        let (lifeline, other_end) = UnixStream::pair()?;
        let (output, pipe) = Output::start()?;

        let mut command = Command::new(&installation.binary);
        command
            .arg("redis.conf")
            .current_dir(directory.path())
            .process_group(0)
            .stdin(OwnedFd::from(other_end))
            .stdout(pipe.try_clone()?)
            .stderr(pipe);

        let inherited = INHERITED_VARIABLES
            .iter()
            .filter_map(|name| Some((name, env::var_os(name)?)));
        command
            .env_clear()
            .envs(inherited)
            // `SORT` and Lua compare strings by locale.
            .env("LC_ALL", "C")
            .env("LD_PRELOAD", files::path_of(&installation.module))
            .env(DIRECTORY_VARIABLE, installation.directory());

        let mut passed = vec![installation.module.as_raw_fd()];
        if let Some(descriptor) = ruleset {
            command.env(RULESET_VARIABLE, descriptor.to_string());
            passed.push(descriptor);
        }
        pass_only(&mut command, passed)?;

        let binary = installation.binary.display();
        let process = command
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run {binary}: {error}")))?;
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

    #[expect(
        clippy::disallowed_methods,
        reason = "std cannot wait for a child with a timeout"
    )]
    pub(super) fn diagnose(&mut self, error: &io::Error) -> StopReason {
        const STEP: Duration = Duration::from_millis(2);

        if matches!(
            error.kind(),
            io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
        ) {
            return StopReason::Silent;
        }

        for _ in 0..EXIT_TIMEOUT.as_millis() / STEP.as_millis() {
            match self.process.try_wait() {
                Ok(Some(status)) => return StopReason::Exited(status),
                _ => std::thread::sleep(STEP),
            }
        }
        StopReason::Disconnected(error.to_string())
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // Ask the server to exit too, because if it has a wrapper, the signal only reaches that.
        _ = self.lifeline.write_all(b"!");
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// How a server stopped serving.
///
/// Displays as the rest of a sentence starting with "the server".
#[derive(Debug)]
pub(super) enum StopReason {
    Exited(ExitStatus),
    Silent,
    Disconnected(String),
}

impl StopReason {
    /// Whether the cause lies with this machine, so the same command would succeed elsewhere.
    ///
    /// A command can make a server fault, abort, exit with 1, hang or disconnect. It can't cause a
    /// `SIGKILL` or a clean shutdown, except by exhausting memory.
    pub(super) fn is_local(&self) -> bool {
        const FAULTS: [i32; 6] = [
            libc::SIGSEGV,
            libc::SIGBUS,
            libc::SIGILL,
            libc::SIGFPE,
            libc::SIGABRT,
            libc::SIGTRAP,
        ];

        let Self::Exited(status) = self else {
            return false;
        };

        // A wrapper shell reports a signal as 128 plus its number.
        let signal = status.signal().or(status.code().map(|code| code - 128));
        let is_fault = signal.is_some_and(|signal| FAULTS.contains(&signal));
        status.code() != Some(1) && !is_fault
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(status) if status.code() == Some(OUT_OF_MEMORY) => {
                f.write_str("could not allocate memory")
            }
            Self::Exited(status) => write!(f, "ended with {status}"),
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
        let is_local = |status| StopReason::Exited(ExitStatus::from_raw(status)).is_local();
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
