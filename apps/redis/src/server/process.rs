//! The connection to one server process.

use std::env::consts::ARCH;
use std::io::{self, BufWriter, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use hovercraft::Class;

use super::batch::{Batch, Replies};
use super::child::{Child, Installation, SILENCE_MAX, StopReason};
use super::dump::Dump;
use super::journal::Journal;
use super::marks::{OUTER, Reader};
use crate::resp::{read, write};

#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    reader: Reader<UnixStream>,
    writer: BufWriter<UnixStream>,
    /// Size of the last replies, as an estimate for the next.
    last_replies_len: usize,
}

impl Process {
    /// Starts a server with `data`, and checks that its clock follows the batches.
    pub(super) fn start(installation: &Installation, data: Option<&Dump>) -> io::Result<Self> {
        let (child, socket) = Child::start(installation, data)?;
        let writer = BufWriter::with_capacity(64 << 10, socket.try_clone()?);
        let mut process = Self {
            child,
            reader: Reader::new(socket),
            writer,
            last_replies_len: 0,
        };
        process.set_timeout(Some(SILENCE_MAX))?;

        const TEST_MICROS: u64 = 1_000_007;
        let mut check = Batch::new(TEST_MICROS, 0, Class::Read);
        let time = check.push(&[b"time"]);
        let info = check.push(&[b"info", b"server"]);
        let check = check.finish();
        let unfit = |problem: &str| {
            io::Error::other(format!("{} {problem}", installation.binary().display()))
        };
        let replies = process
            .send([&check.bytes])
            .and_then(|()| process.receive(&check, usize::MAX));
        let replies = replies
            .map_err(|error| unfit(&format!("{} at its start", process.diagnose(&error))))?;

        if replies.get(time) != write::array(&[b"1", b"7"]) {
            return Err(unfit("ignores the agreed time"));
        }
        if read::field(replies.get(info), "monotonic_clock")
            .is_some_and(|clock| !clock.starts_with("POSIX"))
        {
            tracing::warn!(
                "the Redis server reads the CPU's clock directly, so endless scripts are not killed"
            );
        }

        let (flavour, version) =
            parse_version(replies.get(info)).ok_or_else(|| unfit("reports no version"))?;
        installation.check_engine(&engine_name(flavour, version))?;
        tracing::info!(
            pid = process.child.id(),
            flavour,
            version,
            "started the Redis server"
        );
        Ok(process)
    }

    pub(super) fn diagnose(&mut self, error: &io::Error) -> StopReason {
        self.child.diagnose(error)
    }

    /// Writes all `batches`. This can't deadlock, because the server keeps reading even while we
    /// don't.
    pub(super) fn send<'a>(
        &mut self,
        batches: impl IntoIterator<Item = &'a Vec<u8>>,
    ) -> io::Result<()> {
        for batch in batches {
            self.writer.write_all(batch)?;
        }
        self.writer.flush()
    }

    /// Replays `setup` and `journal` with replies off. There's no timeout, because every batch has
    /// finished in time before.
    pub(super) fn replay(&mut self, setup: Option<&Batch>, journal: &Journal) -> io::Result<()> {
        self.set_timeout(None)?;
        self.writer.write_all(b"CLIENT REPLY OFF\r\n")?;
        self.send(setup.map(|batch| &batch.bytes))?;
        journal.copy_to(&mut self.writer)?;
        self.send([&b"CLIENT REPLY ON\r\n".to_vec()])?;
        read::reply(&mut self.reader, &mut Vec::new(), 0)?;
        self.set_timeout(Some(SILENCE_MAX))
    }

    fn set_timeout(&self, limit: Option<Duration>) -> io::Result<()> {
        self.reader.source().set_read_timeout(limit)?;
        self.writer.get_ref().set_write_timeout(limit)
    }

    /// Waits for replies in `poll`, because a blocked `read` would also wake whenever the server
    /// consumes commands.
    fn await_replies(&self) -> io::Result<()> {
        let mut socket = libc::pollfd {
            fd: self.reader.source().as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        };
        let millis = SILENCE_MAX.as_millis() as libc::c_int;
        // SAFETY: the call accesses only `socket`.
        if !self.reader.has_buffered() && unsafe { libc::poll(&raw mut socket, 1, millis) } == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// Runs `batch` one segment at a time, and returns the one that crashes the server.
    pub(super) fn find_crash(mut self, batch: &Batch) -> Option<(usize, StopReason)> {
        for (index, segment) in OUTER.split(&batch.bytes).enumerate() {
            if let Err(error) = self.run_segment(segment) {
                return Some((index, self.diagnose(&error)));
            }
        }
        None
    }

    fn run_segment(&mut self, segment: &[u8]) -> io::Result<()> {
        self.reader.begin_segment();
        self.writer.write_all(segment)?;
        self.writer.flush()?;
        self.reader.end_segment()?;
        Ok(())
    }

    pub(super) fn receive(&mut self, batch: &Batch, budget: usize) -> io::Result<Replies> {
        self.await_replies()?;
        let capacity = (self.last_replies_len + self.last_replies_len / 2).min(1 << 20);
        let replies = batch.receive(&mut self.reader, budget, capacity)?;
        self.last_replies_len = replies.bytes.len();
        Ok(replies)
    }
}

/// Valkey also claims to be Redis 7.2, so we check for it first.
fn parse_version(info: &[u8]) -> Option<(&'static str, &str)> {
    match read::field(info, "valkey_version") {
        Some(version) => Some(("Valkey", version)),
        None => Some(("Redis", read::field(info, "redis_version")?)),
    }
}

/// Formats a name like `Redis 7.0 for x86_64`, omitting the patch level to allow rolling patch
/// upgrades.
///
/// The architecture matters because `INCRBYFLOAT` computes with C's `long double`, which has 80
/// bits on x86-64 and 128 on ARM64. The server's architecture is ours, since it has loaded our
/// module.
fn engine_name(flavour: &str, version: &str) -> String {
    format!(
        "{flavour} {} for {ARCH}",
        Vec::from_iter(version.split('.').take(2)).join(".")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_is_the_flavour_with_the_minor_version_and_the_architecture() {
        let of = |info: &str| {
            parse_version(info.as_bytes()).map(|(flavour, version)| engine_name(flavour, version))
        };
        assert_eq!(
            of("redis_version:7.0.15\r\n").unwrap(),
            format!("Redis 7.0 for {ARCH}")
        );
        assert_eq!(
            of("redis_version:7.2.4\r\nvalkey_version:9.10.1\r\n").unwrap(),
            format!("Valkey 9.10 for {ARCH}")
        );
    }
}
