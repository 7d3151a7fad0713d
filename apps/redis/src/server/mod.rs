//! A Redis server that survives the death of its process.
//!
//! [`Server`] executes batches in order, several at a time. It keeps a checkpoint and the writes
//! since then. If the process dies, a new one loads the checkpoint and executes these writes again.
//! The service notices only a delay, so its state and the session table still match the data. This
//! needs no other node, and also works when all servers die at once.
//!
//! The same recovery undoes a write whose reply turns out to be too long. Replies to writes are
//! equal on all replicas, so they all undo it.
//!
//! It also undoes a write that crashes the server, as some scripts do. A write is blamed only if it
//! crashes two new processes that had recovered without a fault. The second one shows which
//! commands do it. A replica on which they do not crash gets other replies, so the comparison of
//! replicas finds it.
//!
//! Every other failure is local, such as a `SIGKILL` or a full disk. After a few attempts it ends
//! the node, because the other nodes can execute the batch, and an operator must not skip it.

mod batch;
mod child;
mod dump;
mod files;
mod handover;
mod journal;
mod marks;
mod output;
mod process;
mod sandbox;

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_control::log_output;
use hovercraft_core::service::stop_node;

pub(crate) use batch::{Batch, Replies};
use child::{Ending, Installation};
pub(crate) use dump::Dump;
pub use files::Directory;
use journal::Journal;
use process::Process;
pub use sandbox::sandbox;

/// Bytes of journaled writes after which the Redis server's data is saved again as a checkpoint. If
/// the last checkpoint is larger than this, its size is the threshold instead.
const JOURNAL_LEN: u64 = 64 << 20;

/// Pauses in milliseconds before each restart of the Redis server after a local failure. One more
/// failure stops the node.
const PAUSES_MS: [u64; 5] = [0, 50, 250, 1000, 2000];

/// Reason why a batch got no replies.
#[derive(Debug)]
enum Failure {
    /// A restarted Redis server could not be brought to the state that it had before this batch of
    /// commands.
    Recovery(io::Error),
    /// The Redis server process has stopped serving during this batch of commands.
    Batch(Ending),
}

#[derive(Debug)]
pub(crate) struct Server {
    // Fields are dropped in this order: the process before its directory.
    process: Option<Process>,
    /// The newest complete dump of the Redis server's data, from which a restarted server process
    /// begins. With `None`, the process begins empty.
    checkpoint: Option<Checkpoint>,
    /// The dump of the Redis server's data that is being written. The dump includes all writes up
    /// to the given position in `journal`.
    next: Option<(Checkpoint, usize)>,
    journal: Journal,
    /// Bytes of write commands since the last attempt to save the Redis server's data to a file (a
    /// checkpoint).
    written: u64,
    in_flight: VecDeque<Batch>,
    /// Number of batches in `in_flight` that have already been sent to the server process.
    sent: usize,
    installation: Installation,
}

#[derive(Debug)]
struct Checkpoint {
    dump: Arc<Dump>,
    /// Commands that restore the part of the server's state that an RDB file lacks.
    setup: Batch,
}

impl Server {
    /// Starts an empty server. `seed` is for its hash tables, and must be the same on all nodes.
    pub(crate) fn start(seed: u128) -> io::Result<Self> {
        let installation = Installation::new(seed)?;
        let process = Some(Process::start(&installation, None).map_err(|error| {
            io::Error::other(format!(
                "{error}; the server must be version 7 or newer, and linked dynamically with glibc"
            ))
        })?);
        let journal = Journal::new(installation.directory().to_owned());
        let in_flight = VecDeque::new();
        Ok(Self {
            process,
            checkpoint: None,
            next: None,
            journal,
            written: 0,
            in_flight,
            sent: 0,
            installation,
        })
    }

    /// The flavour of the server with its major and minor version, such as `Redis 7.0`.
    pub(crate) fn engine(&self) -> &str {
        self.installation.engine()
    }

    /// Queues a batch of commands for the Redis server. The next [`receive`](Self::receive) sends
    /// all queued batches together.
    pub(crate) fn send(&mut self, batch: Batch) {
        self.in_flight.push_back(batch.finish());
    }

    /// Returns the Redis server's replies to the oldest batch of commands in flight, as far as they
    /// fit into `room` bytes. A write has no effect if its reply does not fit, or if it crashes the
    /// server.
    ///
    /// If the server keeps failing for reasons local to this machine, this call stops the node.
    ///
    /// # Errors
    /// If the batch hangs, if it is a read that has crashed a fresh server process, or if the
    /// service's own commands crash the server. The batch has then had no effect.
    pub(crate) fn receive(&mut self, room: usize) -> io::Result<Replies> {
        let replies = loop {
            let replies = self.supervise(room);
            if !replies
                .as_ref()
                .is_ok_and(|replies| self.in_flight[0].refuse_unanswered(replies))
            {
                break replies;
            }
            tracing::warn!(
                room,
                "the reply to a write is too long; undoing the write from the checkpoint"
            );
            (self.process, self.sent) = (None, 0);
        };
        self.sent = self.sent.saturating_sub(1);
        if let Some(batch) = self
            .in_flight
            .pop_front()
            .filter(|batch| batch.is_write && replies.is_ok())
        {
            self.written += batch.bytes.len() as u64;
            self.journal.append(&batch.bytes);
        }
        replies
    }

    /// Receives the Redis server's replies to the oldest batch of commands in flight, as far as
    /// they fit into `room` bytes. Restarts the server process as often as necessary.
    fn supervise(&mut self, room: usize) -> io::Result<Replies> {
        let is_write = self.in_flight[0].is_write;
        let mut count = self.in_flight.len();
        let mut pauses = PAUSES_MS.iter();
        loop {
            // An old process may have been damaged before, and a later batch may be the cause.
            let is_trial = self.process.is_none() && count == 1;
            let cause = match self.exchange(count, room) {
                Ok(replies) => return Ok(replies),
                // A read that exhausts the memory must not end one node after the other.
                Err(Failure::Batch(ending)) if is_trial && !is_write => {
                    return Err(io::Error::other(format!("it {ending}")));
                }
                Err(Failure::Batch(first)) if is_trial && !first.is_local() => {
                    match self
                        .recover()
                        .map(|process| process.find_crash(&self.in_flight[0]))
                    {
                        Ok(Some((segment, ending))) if !ending.is_local() => {
                            // Replicas would not agree on whether a command takes too long.
                            if matches!(ending, Ending::Silent)
                                || !self.in_flight[0].refuse_crashing(segment)
                            {
                                return Err(io::Error::other(format!("it {ending}")));
                            }
                            tracing::warn!(%ending, "a write has crashed two new Redis servers; its client gets an error");
                            continue;
                        }
                        _ => format!("it {first}"),
                    }
                }
                Err(Failure::Batch(ending)) => format!("it {ending}"),
                Err(Failure::Recovery(error)) => error.to_string(),
            };
            if !await_attempt(pauses.next(), &cause) {
                give_up(&cause, is_write);
            }
            count = 1;
        }
    }

    /// Ensures that the oldest `count` in-flight command batches have been sent to the Redis
    /// process. Then receives and returns the replies to the oldest batch.
    fn exchange(&mut self, count: usize, room: usize) -> Result<Replies, Failure> {
        let sent = std::mem::take(&mut self.sent);
        let mut process = self
            .process
            .take()
            .map_or_else(|| self.recover(), Ok)
            .map_err(Failure::Recovery)?;
        let replies = process
            .send(self.in_flight.range(sent..count).map(|batch| &batch.bytes))
            .and_then(|()| process.receive(&self.in_flight[0], room))
            .map_err(|error| Failure::Batch(process.ending(&error)))?;
        (self.process, self.sent) = (Some(process), count);
        Ok(replies)
    }

    fn recover(&self) -> io::Result<Process> {
        self.journal.check()?;
        let mut process = Process::start(
            &self.installation,
            self.checkpoint.as_ref().map(|it| &*it.dump),
        )?;
        process
            .replay(self.checkpoint.as_ref().map(|it| &it.setup), &self.journal)
            .map_err(|error| {
                io::Error::other(format!(
                    "the new server {} while it repeated the recent writes",
                    process.ending(&error)
                ))
            })?;
        Ok(process)
    }

    /// Makes the Redis server start writing its current data to a dump file. The save command is
    /// appended to the batch `read` and sent with it. No other batch of commands may be in flight.
    pub(crate) fn save(&mut self, mut read: Batch) -> io::Result<Arc<Dump>> {
        let dump = Dump::new(self.installation.new_directory()?);
        let at = read.push(&[b"hc.save", dump.directory().as_os_str().as_encoded_bytes()]);
        self.send(read);
        match self.receive(0)?.get(at) {
            [b'-', why @ ..] => Err(io::Error::other(format!(
                "Redis cannot fork: {}",
                why.trim_ascii().escape_ascii()
            ))),
            _ => Ok(Arc::new(dump)),
        }
    }

    /// Periodically saves the Redis server's data to an RDB file, from which the server is restored
    /// after a crash. Each call trims the journal of writes if a save has completed, and starts the
    /// next save if it is due. `setup` returns the commands that restore any state that an RDB file
    /// does not include.
    pub(crate) fn maintain(&mut self, setup: impl FnOnce() -> Batch) {
        let warn = |error| tracing::warn!(%error, "no checkpoint of the Redis server: its journal keeps growing");
        if let Some((next, contained)) = self.next.take_if(|(next, _)| next.dump.has_ended()) {
            match next.dump.len() {
                Ok(_) => {
                    self.journal.forget_until(contained);
                    self.checkpoint = Some(next);
                }
                Err(error) => warn(error),
            }
        }
        let last_len = self
            .checkpoint
            .as_ref()
            .and_then(|checkpoint| checkpoint.dump.len().ok());
        if self.written > last_len.unwrap_or(0).max(JOURNAL_LEN)
            && self.next.is_none()
            && self.in_flight.is_empty()
        {
            self.written = 0;
            let setup = setup().finish();
            let dump = self.save(Batch::new(setup.micros, 0, false)).map_err(warn);
            self.next = dump
                .ok()
                .map(|dump| (Checkpoint { dump, setup }, self.journal.mark()));
        }
    }

    /// Replaces the Redis server process with a new one that loads the RDB file `rdb`. Drops all
    /// batches of commands that are in flight.
    pub(crate) fn restore(&mut self, rdb: &mut dyn Read, setup: Batch) -> io::Result<()> {
        (
            self.process,
            self.next,
            self.written,
            self.in_flight,
            self.sent,
        ) = Default::default();
        self.journal.clear();
        let dump = Dump::new(self.installation.new_directory()?);
        dump.fill(rdb)?;
        self.checkpoint = Some(Checkpoint {
            dump: Arc::new(dump),
            setup: setup.finish(),
        });
        let mut pauses = PAUSES_MS.iter();
        self.process = loop {
            match self.recover() {
                Ok(process) => break Some(process),
                // The server has refused the file, and would do so again.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
                Err(error) if await_attempt(pauses.next(), &error.to_string()) => {}
                Err(error) => return Err(error),
            }
        };
        Ok(())
    }
}

/// Logs a failure of the Redis server, and sleeps for `pause_ms` before the next attempt. Returns
/// false if `pause_ms` is `None`, because the attempts are used up.
#[expect(
    clippy::disallowed_methods,
    reason = "no event tells that memory or disk space has become free"
)]
fn await_attempt(pause_ms: Option<&u64>, cause: &str) -> bool {
    let Some(&pause_ms) = pause_ms else {
        return false;
    };
    tracing::warn!(
        cause,
        "the Redis server has failed; starting a new one from the checkpoint"
    );
    std::thread::sleep(Duration::from_millis(pause_ms));
    true
}

/// Stops the node because its Redis server keeps failing.
fn give_up(cause: &str, is_write: bool) -> ! {
    let reason = format!(
        "the Redis server has failed {} times in a row, the last time because {cause}. Check the \
         memory of this machine, the space in TMPDIR and the installation of the server, and \
         start the node again",
        PAUSES_MS.len() + 1
    );
    if is_write {
        stop_node(&reason);
    }
    // `stop_node` does not work in a read or a snapshot. A node recovers from this as from a crash.
    tracing::error!("the node exits: {reason}");
    log_output::flush(Duration::from_secs(1));
    std::process::exit(1)
}
