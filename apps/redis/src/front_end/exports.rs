//! Serves RDB files to `redis-cli --rdb`.
//!
//! Each [`Export`] runs on its own thread, which writes the file into a pipe. The event loop
//! forwards the pipe's contents to the client. This way a slow client blocks only its export's
//! thread, and the file is never held in memory.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::thread::{self, JoinHandle};

use hovercraft::client::ClientOptions;
use mio::unix::pipe::Receiver;
use mio::{Interest, Registry, Token};

use super::connection::Connection;
use super::connections::{Connections, ExportRequest};
use crate::moving::{Directory, Export};
use crate::resp::write;

/// Concurrent exports per user. Each needs a thread and disk space in `TMPDIR`.
const EXPORTS_MAX: usize = 2;
/// Unsent bytes at which a transfer pauses.
const OUTPUT_MAX: usize = 256 << 10;
const STEP_LEN: usize = 64 << 10;
const STEPS_MAX: usize = 8;

#[derive(Debug)]
struct RunningExport {
    connection: u64,
    user: usize,
    /// `None` once the connection needs no more data.
    pipe: Option<Receiver>,
    thread: JoinHandle<()>,
    /// Removed on drop. Owned here because the thread isn't unwound when the process exits.
    _directory: Directory,
}

#[derive(Debug, Default)]
pub(super) struct Exports(Vec<RunningExport>);

impl Exports {
    pub(super) fn start(
        &mut self,
        request: ExportRequest,
        options: &ClientOptions,
        registry: &Registry,
        token: Token,
    ) -> io::Result<()> {
        let ExportRequest { connection, user } = request;
        let is_running =
            |export: &&RunningExport| export.user == user && !export.thread.is_finished();
        if self.0.iter().filter(is_running).count() >= EXPORTS_MAX {
            return Err(io::Error::other(format!(
                "this user already has {EXPORTS_MAX} exports running; try later"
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
            .spawn(move || export_to_pipe(&options, &path, writer))?;
        self.0.push(RunningExport {
            connection,
            user,
            pipe: Some(pipe),
            thread,
            _directory: directory,
        });
        Ok(())
    }

    pub(super) fn forward(
        &mut self,
        connections: &mut Connections,
        registry: &Registry,
        token: Token,
    ) {
        for export in &mut self.0 {
            let Some(pipe) = &mut export.pipe else {
                continue;
            };
            let forward_or_close = |connection: &mut Connection| {
                let has_more = forward_pipe(pipe, connection, registry, token).unwrap_or(false);
                if !has_more {
                    connection.close();
                }
                has_more
            };
            if connections.modify(export.connection, forward_or_close) != Some(true) {
                export.pipe = None;
            }
        }

        self.0
            .retain(|export| export.pipe.is_some() || !export.thread.is_finished());
    }
}

/// Copies what's available from `pipe`. Returns whether more will follow, in which case a poll
/// event says when to call again.
fn forward_pipe(
    pipe: &mut Receiver,
    connection: &mut Connection,
    registry: &Registry,
    token: Token,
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

    // Events are edge-triggered, so request another one for the data left in the pipe.
    registry.reregister(pipe, token, Interest::READABLE)?;
    Ok(true)
}

/// Exports the data through `directory`, and writes it to `pipe` as the reply to `SYNC`.
fn export_to_pipe(options: &ClientOptions, directory: &Path, mut pipe: io::PipeWriter) {
    let export = Export::take(options, directory, &mut |_, _| {});
    // Unlink the open file now, so that it isn't left behind if we're killed.
    _ = std::fs::remove_dir_all(directory);

    let written = match export {
        Ok(mut export) => write!(pipe, "${}\r\n", export.size())
            .and_then(|()| io::copy(&mut export, &mut pipe).map(drop)),
        Err(error) => pipe.write_all(&write::error(format!("ERR no export: {error}"))),
    };
    if let Err(error) = written {
        tracing::warn!(%error, "failed to send an export to a client");
    }
}
