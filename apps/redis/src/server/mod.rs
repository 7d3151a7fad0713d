//! A Redis server that survives the death of its process.
//!
//! [`Server`] executes batches in order, several at a time. It keeps a checkpoint and the writes
//! since then. If the process dies, a new one loads the checkpoint and executes these writes again.
//! The service notices only a delay, so its state and the session table still match the data. This
//! needs no other node, and also works when all servers die at once.
//!
//! The same recovery undoes a write whose reply turns out to be too long. Replies to writes are
//! equal on all replicas, so they all undo it.

mod batch;
mod dump;
mod process;

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;

pub(crate) use batch::{Batch, Replies};
pub(crate) use dump::Dump;
use process::{Installation, Process};

/// Bytes of writes after which the next checkpoint is due, unless the last one is larger.
const JOURNAL_LEN: u64 = 64 << 20;

const ENDED: &str = "the Redis server has ended; starting a new one from the checkpoint";

#[derive(Debug)]
pub(crate) struct Server {
    // Fields are dropped in this order: the process before its directory.
    process: Option<Process>,
    /// The newest complete checkpoint. `None` stands for an empty server.
    checkpoint: Option<Checkpoint>,
    /// The checkpoint that is being written, and the number of journal entries that it contains.
    next: Option<(Checkpoint, usize)>,
    journal: Vec<Vec<u8>>,
    /// Bytes of writes since the last attempt at a checkpoint.
    written: u64,
    in_flight: VecDeque<Batch>,
    /// Number of batches in flight that the process has got.
    sent: usize,
    installation: Installation,
}

#[derive(Debug)]
struct Checkpoint {
    dump: Arc<Dump>,
    /// Restores the state of the server that an RDB file lacks.
    setup: Batch,
}

impl Server {
    /// Starts an empty server. `seed` is for its hash tables, and must be the same on all nodes.
    pub(crate) fn start(seed: u128) -> io::Result<Self> {
        let installation = Installation::new(seed)?;
        let process = Some(Process::start(&installation, None)?);
        let (journal, in_flight) = Default::default();
        Ok(Self { process, checkpoint: None, next: None, journal, written: 0, in_flight, sent: 0, installation })
    }

    /// Queues a batch. The next [`receive`](Self::receive) sends all queued ones together.
    pub(crate) fn send(&mut self, batch: Batch) {
        self.in_flight.push_back(batch.finish());
    }

    fn record(&mut self, mut commands: Vec<u8>) {
        self.written += commands.len() as u64;
        commands.shrink_to_fit();
        self.journal.push(commands);
    }

    /// Returns the replies to the oldest batch in flight, as far as they fit into `room` bytes. A
    /// write whose reply does not fit has no effect.
    ///
    /// # Errors
    /// The batch has ended the process twice, or no new process starts. The batch has no effect.
    pub(crate) fn receive(&mut self, room: usize) -> io::Result<Replies> {
        let replies = loop {
            let replies = self.exchange(self.in_flight.len(), room).or_else(|error| {
                tracing::warn!(%error, "{ENDED}");
                // A later batch may have been the cause, so this one runs alone.
                self.exchange(1, room)
            });
            if !replies.as_ref().is_ok_and(|replies| self.in_flight[0].refuse_unanswered(replies)) {
                break replies;
            }
            tracing::warn!(room, "the reply to a write is too long; undoing the write from the checkpoint");
            (self.process, self.sent) = (None, 0);
        };
        self.sent = self.sent.saturating_sub(1);
        if let Some(batch) = self.in_flight.pop_front().filter(|batch| batch.is_write && replies.is_ok()) {
            self.record(batch.bytes);
        }
        replies
    }

    /// Sends the first `count` batches in flight, and receives the replies to the first.
    fn exchange(&mut self, count: usize, room: usize) -> io::Result<Replies> {
        let sent = std::mem::take(&mut self.sent);
        let mut process = self.process.take().map_or_else(|| self.recover(), Ok)?;
        process.send(self.in_flight.range(sent..count).map(|batch| &batch.bytes))?;
        let replies = process.receive(&self.in_flight[0], room)?;
        (self.process, self.sent) = (Some(process), count);
        Ok(replies)
    }

    fn recover(&self) -> io::Result<Process> {
        let mut process = Process::start(&self.installation, self.checkpoint.as_ref().map(|it| &*it.dump))?;
        process.replay(self.checkpoint.iter().map(|checkpoint| &checkpoint.setup.bytes).chain(&self.journal))?;
        Ok(process)
    }

    /// Begins to write the present data to a file. No batch may be in flight.
    pub(crate) fn save(&mut self, mut read: Batch) -> io::Result<Arc<Dump>> {
        let dump = Dump::new(self.installation.new_directory()?);
        let at = read.push(&[b"hc.save", dump.directory().as_os_str().as_encoded_bytes()]);
        self.send(read);
        match self.receive(0)?.get(at) {
            [b'-', why @ ..] => {
                Err(io::Error::other(format!("Redis cannot fork: {}", why.trim_ascii().escape_ascii())))
            }
            _ => Ok(Arc::new(dump)),
        }
    }

    /// Shortens the journal if a checkpoint is complete, and begins the next one if it is due.
    /// `setup` returns the batch that completes the present data to the present state.
    pub(crate) fn maintain(&mut self, setup: impl FnOnce() -> Batch) {
        let warn = |error| tracing::warn!(%error, "no checkpoint of the Redis server: its writes stay in memory");
        if let Some((next, contained)) = self.next.take_if(|(next, _)| next.dump.has_ended()) {
            match next.dump.len() {
                Ok(_) => {
                    self.journal.drain(..contained);
                    self.checkpoint = Some(next);
                }
                Err(error) => warn(error),
            }
        }
        let last_len = self.checkpoint.as_ref().and_then(|checkpoint| checkpoint.dump.len().ok());
        if self.written > last_len.unwrap_or(0).max(JOURNAL_LEN) && self.next.is_none() && self.in_flight.is_empty() {
            self.written = 0;
            let setup = setup().finish();
            let dump = self.save(Batch::new(setup.micros, 0, false)).map_err(warn);
            self.next = dump.ok().map(|dump| (Checkpoint { dump, setup }, self.journal.len()));
        }
    }

    /// Replaces the process by one with the data of an RDB file, and drops all batches in flight.
    pub(crate) fn restore(&mut self, rdb: &mut dyn Read, setup: Batch) -> io::Result<()> {
        (self.process, self.next, self.journal, self.written, self.in_flight, self.sent) = Default::default();
        let dump = Dump::new(self.installation.new_directory()?);
        dump.fill(rdb)?;
        self.checkpoint = Some(Checkpoint { dump: Arc::new(dump), setup: setup.finish() });
        self.process = Some(self.recover()?);
        Ok(())
    }
}
