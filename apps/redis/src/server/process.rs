//! One process of `redis-server`, with its private directory and the connection to it.

use std::env;
use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use hovercraft_runtime::trusted;

use super::batch::{Batch, Replies};
use super::dump::{self, Dump};
use crate::resp::{read, write};

const MODULE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/module.so"));

/// A reply of at most so many bytes is always kept.
const SHORT: usize = 1024;

/// Time after which a silent server counts as dead. No budget limits the functions that Lua has in
/// C.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// The server stores nothing, evicts nothing and has no port. `RESTORE` checks its payload, because
/// a damaged value would end every replica.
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

/// Everything that the processes of one node share. Dropping it removes the files.
#[derive(Debug)]
pub(super) struct Installation {
    program: PathBuf,
    directory: PathBuf,
    /// Keeps programs that clean the temporary directory away, and gives the socket a short path.
    lock: File,
    /// The module is a file in memory, because the temporary directory may forbid execution.
    module: File,
    seed: u128,
}

impl Installation {
    pub(super) fn new(seed: u128) -> io::Result<Self> {
        let paths = env::var_os("PATH").unwrap_or_default();
        let mut programs =
            env::split_paths(&paths).flat_map(|path| [path.join("redis-server"), path.join("valkey-server")]);
        let missing = "neither redis-server nor valkey-server is in PATH; install version 7 or newer, for example with \
                       `apt install redis-server` or `dnf install valkey`";
        let program =
            std::path::absolute(programs.find(|path| path.is_file()).ok_or_else(|| io::Error::other(missing))?)?;
        trusted::check(&program)?;
        // SAFETY: the name is a C string, and the new descriptor has no other owner.
        let mut module = unsafe {
            match libc::memfd_create(c"hovercraft-redis".as_ptr(), libc::MFD_CLOEXEC) {
                -1 => return Err(io::Error::last_os_error()),
                descriptor => File::from_raw_fd(descriptor),
            }
        };
        module.write_all(MODULE)?;
        let directory = private_directory(&std::path::absolute(env::temp_dir())?)?;
        let lock = File::open(&directory)?;
        // SAFETY: the call accesses no memory of this program.
        unsafe { libc::flock(lock.as_raw_fd(), libc::LOCK_SH) };
        Ok(Self { program, directory, lock, module, seed })
    }

    pub(super) fn new_directory(&self) -> io::Result<PathBuf> {
        private_directory(&self.directory)
    }

    /// Starts the program. It ends when the other end of `lifeline` is closed.
    fn spawn(&self, lifeline: UnixStream) -> io::Result<Child> {
        let descriptor = self.module.as_raw_fd();
        let module = format!("/proc/self/fd/{descriptor}");
        fs::write(self.directory.join("seed"), self.seed.to_le_bytes().repeat(8))?;
        fs::write(self.directory.join("redis.conf"), format!("{CONFIGURATION}loadmodule {module}\n"))?;
        let mut command = Command::new(&self.program);
        command.arg("redis.conf").current_dir(&self.directory).process_group(0);
        // `SORT` and Lua compare strings by the locale.
        command.env("LC_ALL", "C").env("LD_PRELOAD", module).env("HOVERCRAFT_REDIS_DIRECTORY", &self.directory);
        command.stdin(OwnedFd::from(lifeline)).stdout(io::stderr());
        // SAFETY: `fcntl` may be called between fork and exec.
        unsafe {
            command.pre_exec(move || match libc::fcntl(descriptor, libc::F_SETFD, 0) {
                -1 => Err(io::Error::last_os_error()),
                _ => Ok(()),
            })
        };
        command.spawn()
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.directory);
    }
}

fn private_directory(parent: &Path) -> io::Result<PathBuf> {
    let path = parent.join(format!("hovercraft-redis-{:016x}", RandomState::new().hash_one(0)));
    let explain = |error: io::Error| {
        io::Error::new(error.kind(), format!("cannot create {}: {error}; set TMPDIR", path.display()))
    };
    trusted::check(&path).map_err(explain)?;
    DirBuilder::new().mode(0o700).create(&path).map_err(explain)?;
    Ok(path)
}

/// A child process that is killed when it is dropped.
#[derive(Debug)]
struct Running {
    child: Child,
    lifeline: UnixStream,
}

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

#[derive(Debug)]
pub(super) struct Process {
    _running: Running,
    reader: BufReader<UnixStream>,
    writer: BufWriter<UnixStream>,
    /// Length of the last replies in bytes, as an estimate for the next.
    last_len: usize,
}

impl Process {
    /// Starts a server with this data, and checks that it follows the time of its batches.
    pub(super) fn start(installation: &Installation, data: Option<&Dump>) -> io::Result<Self> {
        let unfit = |problem: &str| {
            let program = installation.program.display();
            io::Error::other(format!(
                "{program} {problem}; it must be version 7 or newer, linked dynamically with glibc, and the same on all nodes"
            ))
        };
        let rdb = installation.directory.join(dump::NAME);
        _ = fs::remove_file(&rdb);
        if let Some(data) = data {
            data.copy(&mut File::create(&rdb)?)?;
        }
        let (lifeline, other_end) = UnixStream::pair()?;
        let mut running = Running { child: installation.spawn(other_end)?, lifeline };
        running.lifeline.read_exact(&mut [0]).map_err(|_| unfit("ended at its start (see its output above)"))?;
        _ = fs::remove_file(&rdb);
        let socket = UnixStream::connect(format!("/proc/self/fd/{}/socket", installation.lock.as_raw_fd()))?;
        let writer = BufWriter::with_capacity(64 << 10, socket.try_clone()?);
        let pid = running.child.id();
        let mut process =
            Self { _running: running, reader: BufReader::with_capacity(64 << 10, socket), writer, last_len: 0 };
        process.limit_silence(Some(SILENCE_MAX))?;

        let mut check = Batch::new(1_000_007, 0, false);
        let (time, info) = (check.push(&[b"time"]), check.push(&[b"info", b"server"]));
        let check = check.finish();
        process.send([&check.bytes])?;
        let replies = process.receive(&check, usize::MAX)?;
        if replies.get(time) != write::array(&[b"1", b"7"]) {
            return Err(unfit("ignores the agreed time"));
        }
        if read::field(replies.get(info), "monotonic_clock").is_some_and(|clock| !clock.starts_with("POSIX")) {
            tracing::warn!("the Redis server reads the clock of the processor, so endless scripts are not killed");
        }
        tracing::info!(pid, version = read::field(replies.get(info), "redis_version"), "started the Redis server");
        Ok(process)
    }

    /// Sends batches. The server reads on while its replies wait, so this cannot deadlock.
    pub(super) fn send<'a>(&mut self, batches: impl IntoIterator<Item = &'a Vec<u8>>) -> io::Result<()> {
        batches.into_iter().try_for_each(|batch| self.writer.write_all(batch))?;
        self.writer.flush()
    }

    /// Executes batches without their replies. Each has ended in time before, so their sum has no
    /// limit.
    pub(super) fn replay<'a>(&mut self, batches: impl IntoIterator<Item = &'a Vec<u8>>) -> io::Result<()> {
        self.limit_silence(None)?;
        self.writer.write_all(b"CLIENT REPLY OFF\r\n")?;
        self.send(batches)?;
        self.writer.get_mut().write_all(b"CLIENT REPLY ON\r\n")?;
        read::reply(&mut self.reader, &mut Vec::new(), SHORT)?;
        self.limit_silence(Some(SILENCE_MAX))
    }

    fn limit_silence(&self, limit: Option<Duration>) -> io::Result<()> {
        self.reader.get_ref().set_read_timeout(limit)?;
        self.writer.get_ref().set_write_timeout(limit)
    }

    /// Waits for input. A thread that waits in `read` would also be woken when the server takes the
    /// commands.
    fn await_replies(&self) -> io::Result<()> {
        let mut socket = libc::pollfd { fd: self.reader.get_ref().as_raw_fd(), events: libc::POLLIN, revents: 0 };
        let millis = SILENCE_MAX.as_millis() as libc::c_int;
        // SAFETY: the call accesses only this structure.
        if self.reader.buffer().is_empty() && unsafe { libc::poll(&raw mut socket, 1, millis) } == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    pub(super) fn receive(&mut self, batch: &Batch, mut room: usize) -> io::Result<Replies> {
        let mut bytes = Vec::with_capacity((self.last_len + self.last_len / 2).min(1 << 20));
        let (mut starts, mut dropped) = (Vec::with_capacity(batch.len), Vec::new());
        self.await_replies()?;
        for at in 0..batch.len - 1 {
            starts.push(bytes.len());
            if self.reader.buffer().starts_with(write::OK) {
                self.reader.consume(write::OK.len());
                bytes.extend_from_slice(write::OK);
                continue;
            }
            if !read::reply(&mut self.reader, &mut bytes, room.max(SHORT))? {
                bytes.extend(write::error(write::TOO_LONG));
                dropped.push(at);
            }
            // Short replies are free. That of `HELLO` differs between replicas, and must decide
            // nothing.
            room -= Some(bytes.len() - starts[at]).filter(|len| *len > SHORT).unwrap_or(0);
        }
        starts.push(bytes.len());
        read::reply(&mut self.reader, &mut bytes, usize::MAX)?;
        self.last_len = bytes.len();
        let replies = Replies { bytes, starts, dropped, cut: batch.cut };
        replies.encoded_events().ok_or_else(|| io::Error::other("the replies are out of step"))?;
        Ok(replies)
    }
}
