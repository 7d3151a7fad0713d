//! The connection to one process of `redis-server`.

use std::io::{self, BufWriter, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::batch::{Batch, Replies};
use super::child::{Child, Ending, Installation, SILENCE_MAX};
use super::dump::Dump;
use super::journal::Journal;
use super::marks::{OUTER, Reader};
use crate::resp::{read, write};

#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    reader: Reader<UnixStream>,
    writer: BufWriter<UnixStream>,
    /// Length of the last replies in bytes, as an estimate for the next.
    last_len: usize,
}

impl Process {
    /// Starts a Redis server with the RDB file `data`, and checks that its clock follows the time
    /// that each batch sets.
    pub(super) fn start(installation: &Installation, data: Option<&Dump>) -> io::Result<Self> {
        let (child, socket) = Child::start(installation, data)?;
        let writer = BufWriter::with_capacity(64 << 10, socket.try_clone()?);
        let mut process = Self {
            child,
            reader: Reader::new(socket),
            writer,
            last_len: 0,
        };
        process.limit_silence(Some(SILENCE_MAX))?;

        let mut check = Batch::new(1_000_007, 0, false);
        let time = check.push(&[b"time"]);
        let info = check.push(&[b"info", b"server"]);
        let check = check.finish();
        let unfit = |problem: &str| {
            io::Error::other(format!("{} {problem}", installation.program().display()))
        };
        let replies = process
            .send([&check.bytes])
            .and_then(|()| process.receive(&check, usize::MAX));
        let replies =
            replies.map_err(|error| unfit(&format!("{} at its start", process.ending(&error))))?;
        if replies.get(time) != write::array(&[b"1", b"7"]) {
            return Err(unfit("ignores the agreed time"));
        }
        if read::field(replies.get(info), "monotonic_clock")
            .is_some_and(|clock| !clock.starts_with("POSIX"))
        {
            tracing::warn!(
                "the Redis server reads the clock of the processor, so endless scripts are not \
                 killed"
            );
        }
        let (flavour, version) =
            identify(replies.get(info)).ok_or_else(|| unfit("reports no version"))?;
        installation.admit(&engine(flavour, version))?;
        tracing::info!(
            pid = process.child.id(),
            flavour,
            version,
            "started the Redis server"
        );
        Ok(process)
    }

    /// Diagnoses an I/O `error` on the connection to the Redis server. The result says whether the
    /// process has exited, does not answer, or has only lost the connection.
    pub(super) fn ending(&mut self, error: &io::Error) -> Ending {
        self.child.ending(error)
    }

    /// Sends batches of commands. The server keeps reading while its replies are unread, so this
    /// cannot deadlock.
    pub(super) fn send<'a>(
        &mut self,
        batches: impl IntoIterator<Item = &'a Vec<u8>>,
    ) -> io::Result<()> {
        batches
            .into_iter()
            .try_for_each(|batch| self.writer.write_all(batch))?;
        self.writer.flush()
    }

    /// Brings a new Redis server up to date, with replies switched off. Sends `setup`, the commands
    /// that restore the state which an RDB file lacks, and then the writes recorded in `journal`.
    /// There is no timeout, because each batch of commands has already finished in time once.
    pub(super) fn replay(&mut self, setup: Option<&Batch>, journal: &Journal) -> io::Result<()> {
        self.limit_silence(None)?;
        self.writer.write_all(b"CLIENT REPLY OFF\r\n")?;
        self.send(setup.map(|batch| &batch.bytes))?;
        journal.copy(&mut self.writer)?;
        self.send([&b"CLIENT REPLY ON\r\n".to_vec()])?;
        read::reply(&mut self.reader, &mut Vec::new(), 0)?;
        self.limit_silence(Some(SILENCE_MAX))
    }

    fn limit_silence(&self, limit: Option<Duration>) -> io::Result<()> {
        self.reader.source().set_read_timeout(limit)?;
        self.writer.get_ref().set_write_timeout(limit)
    }

    /// Waits with `poll` until replies arrive. A thread blocked in `read` would also be woken when
    /// the server consumes the commands.
    fn await_replies(&self) -> io::Result<()> {
        let mut socket = libc::pollfd {
            fd: self.reader.source().as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        };
        let millis = SILENCE_MAX.as_millis() as libc::c_int;
        // SAFETY: the call accesses only this structure.
        if !self.reader.has_buffered() && unsafe { libc::poll(&raw mut socket, 1, millis) } == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// Finds the segment (a run of consecutive commands) of `batch` that crashes the Redis server.
    /// Executes one segment at a time, and discards the replies. Returns the segment's index and
    /// how the server stopped, or `None` if the server survives.
    pub(super) fn find_crash(mut self, batch: &Batch) -> Option<(usize, Ending)> {
        OUTER
            .split(&batch.bytes)
            .enumerate()
            .find_map(|(number, segment)| {
                self.reader.begin_segment();
                let sent = self
                    .writer
                    .write_all(segment)
                    .and_then(|()| self.writer.flush());
                let error = sent.and_then(|()| self.reader.end_segment()).err()?;
                Some((number, self.ending(&error)))
            })
    }

    pub(super) fn receive(&mut self, batch: &Batch, room: usize) -> io::Result<Replies> {
        self.await_replies()?;
        let replies = batch.receive(
            &mut self.reader,
            room,
            (self.last_len + self.last_len / 2).min(1 << 20),
        )?;
        self.last_len = replies.bytes.len();
        Ok(replies)
    }
}

/// Returns flavour and version from the reply to `INFO`. Valkey also claims to be Redis 7.2.
fn identify(info: &[u8]) -> Option<(&'static str, &str)> {
    let valkey = read::field(info, "valkey_version").map(|version| ("Valkey", version));
    valkey.or_else(|| Some(("Redis", read::field(info, "redis_version")?)))
}

/// Returns the server's flavour with its major and minor version, such as `Redis 7.0`. The patch
/// level is omitted, so that patch releases can be installed node by node.
fn engine(flavour: &str, version: &str) -> String {
    format!(
        "{flavour} {}",
        Vec::from_iter(version.split('.').take(2)).join(".")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_is_the_flavour_with_the_major_and_minor_version() {
        let of = |info: &str| {
            identify(info.as_bytes()).map(|(flavour, version)| engine(flavour, version))
        };
        assert_eq!(of("redis_version:7.0.15\r\n").unwrap(), "Redis 7.0");
        assert_eq!(
            of("redis_version:7.2.4\r\nvalkey_version:9.10.1\r\n").unwrap(),
            "Valkey 9.10"
        );
    }
}
