//! [`Exports`]: the RDB files for `redis-cli --rdb`.
//!
//! A thread takes each [`Export`] with the key of the connection's user, and writes the reply to
//! `SYNC` into a pipe. The event loop moves bytes from the pipe to the connection while its output
//! buffer has room. So a slow client blocks only the thread, and the file is never in memory.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::thread::{self, JoinHandle};

use hovercraft::client::ClientOptions;
use mio::unix::pipe::Receiver;
use mio::{Interest, Registry, Token};

use super::connection::Connection;
use super::connections::Connections;
use crate::moving::{Directory, Export};
use crate::resp::write;

/// Maximum number of RDB files that are exported for one Redis user at a time (`redis-cli --rdb`).
/// Each export needs a thread, and room in `TMPDIR`.
const EXPORTS_MAX: usize = 2;
/// Bytes of unsent output on a connection at which the transfer of an RDB file to that client
/// pauses.
const OUTPUT_MAX: usize = 256 << 10;
/// Bytes of one read from a pipe.
const STEP_LEN: usize = 64 << 10;
/// Maximum number of consecutive reads from the pipe that delivers an RDB file. The event loop then
/// serves the other connections.
const STEPS_MAX: usize = 8;

#[derive(Debug)]
struct Running {
    connection: u64,
    user: usize,
    /// The pipe from which a thread's output, an RDB file for a Redis client, is read. `None` once
    /// the client's connection needs no more bytes.
    pipe: Option<Receiver>,
    thread: JoinHandle<()>,
    /// Temporary directory of the export, removed on drop. The event loop owns it, because the
    /// export thread would not be unwound when the process exits.
    _directory: Directory,
}

#[derive(Debug, Default)]
pub(super) struct Exports(Vec<Running>);

impl Exports {
    /// Starts a thread that answers the `SYNC` of a connection with an RDB file. New output of the
    /// thread causes a poll event with `token`.
    pub(super) fn begin(
        &mut self,
        (connection, user): (u64, usize),
        options: &ClientOptions,
        (registry, token): (&Registry, Token),
    ) -> io::Result<()> {
        if self
            .0
            .iter()
            .filter(|it| it.user == user && !it.thread.is_finished())
            .count()
            >= EXPORTS_MAX
        {
            return Err(io::Error::other(format!(
                "{EXPORTS_MAX} exports of this user are running; try later"
            )));
        }
        let directory = Directory::temporary()?;
        let (reader, writer) = io::pipe()?;
        let mut pipe = Receiver::from(OwnedFd::from(reader));
        pipe.set_nonblocking(true)?;
        registry.register(&mut pipe, token, Interest::READABLE)?;
        let options = options.clone();
        let path = directory.path().to_owned();
        let thread = thread::Builder::new()
            .name("export".to_owned())
            .spawn(move || answer(&options, &path, writer))?;
        self.0.push(Running {
            connection,
            user,
            pipe: Some(pipe),
            thread,
            _directory: directory,
        });
        Ok(())
    }

    /// Forwards the available bytes of each RDB file to the client that downloads it, as far as
    /// that connection's buffer has room. Closes a connection when its download has ended.
    pub(super) fn pass_on(
        &mut self,
        connections: &mut Connections,
        (registry, token): (&Registry, Token),
    ) {
        for export in &mut self.0 {
            let Some(pipe) = &mut export.pipe else {
                continue;
            };
            let step = |connection: &mut Connection| {
                let continues = pass_on(pipe, connection, (registry, token)).unwrap_or(false);
                if !continues {
                    connection.close();
                }
                continues
            };
            if connections.change(export.connection, step) != Some(true) {
                export.pipe = None;
            }
        }
        self.0
            .retain(|export| export.pipe.is_some() || !export.thread.is_finished());
    }
}

/// Moves bytes of an RDB file from `pipe` to a Redis client's `connection`. Returns whether more
/// bytes follow. If so, a poll event of the pipe or the socket signals when to call again.
fn pass_on(
    pipe: &mut Receiver,
    connection: &mut Connection,
    (registry, token): (&Registry, Token),
) -> io::Result<bool> {
    let mut buffer = [0; STEP_LEN];
    for _ in 0..STEPS_MAX {
        connection.flush();
        if connection.stream().output().len() >= OUTPUT_MAX {
            return Ok(true);
        }
        match pipe.read(&mut buffer) {
            Ok(len) if len > 0 && connection.write_export(&buffer[..len]) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            _ => return Ok(false),
        }
    }
    // The kernel reports the bytes that are left in the pipe only after this call.
    registry
        .reregister(pipe, token, Interest::READABLE)
        .map(|()| true)
}

/// Exports the cluster's data as an RDB file, and writes the reply to `SYNC` to the pipe `to`. The
/// reply is the file's length and contents, or an error. `directory` holds the temporary files, and
/// is removed.
fn answer(options: &ClientOptions, directory: &Path, mut to: io::PipeWriter) {
    let export = Export::take(options, directory, &mut |_, _| {});
    // The open export needs no name, and a killed front end would leave the file behind.
    _ = std::fs::remove_dir_all(directory);
    let written = match export {
        Ok(mut export) => write!(to, "${}\r\n", export.size())
            .and_then(|()| io::copy(&mut export, &mut to).map(drop)),
        Err(error) => to.write_all(&write::error(format!("ERR no export: {error}"))),
    };
    if let Err(error) = written {
        tracing::warn!(%error, "a client has not received its whole export");
    }
}
