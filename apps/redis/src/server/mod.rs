//! A Redis server that survives the death of its process.
//!
//! [`Server`] sends batches of commands to a Redis process, several at a time. It also keeps a
//! checkpoint of the data and a journal of the writes since then. If the process dies, a new one
//! loads the checkpoint and replays the journal. This needs no help from other nodes, and the
//! service only sees a delay.
//!
//! We use the same recovery to undo a write whose reply turns out to be too large. All replicas get
//! the same reply to a write, so they all decide to undo it.
//!
//! Recovery also undoes a write that crashes the server, as some scripts do. We blame a write only
//! after it has crashed two freshly recovered processes, and use the second run to find out which
//! commands are responsible. If the write doesn't crash on some replica, the difference shows up
//! when the replicas' replies are compared.
//!
//! Any other failure, such as `SIGKILL` or a full disk, is *local* to this node, and stops the node
//! after a few retries. The other nodes can still execute the batch, so an operator mustn't skip
//! it.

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

use hovercraft::Class;
use hovercraft::service::stop_node;
use hovercraft_control::log_output;

pub(crate) use batch::{Batch, Replies};
use child::{Installation, StopReason};
pub(crate) use dump::Dump;
pub use files::Directory;
use journal::Journal;
use process::Process;
pub use sandbox::sandbox;

/// Journal size that triggers a checkpoint, unless the last checkpoint was larger.
const CHECKPOINT_THRESHOLD: u64 = 64 << 20;

/// Backoff before each restart after a local failure. One more failure stops the node.
const BACKOFF_MS: [u64; 5] = [0, 50, 250, 1000, 2000];

#[derive(Debug)]
enum Failure {
    Recovery(io::Error),
    Batch(StopReason),
}

#[derive(Debug)]
pub(crate) struct Server {
    // Declared first, so that it's dropped before its directory.
    process: Option<Process>,
    /// The latest complete dump. Without one, a new process starts empty.
    checkpoint: Option<Checkpoint>,
    pending_checkpoint: Option<PendingCheckpoint>,
    journal: Journal,
    bytes_since_checkpoint: u64,
    in_flight: VecDeque<Batch>,
    /// How many of `in_flight` the process has been sent.
    sent_count: usize,
    installation: Installation,
}

#[derive(Debug)]
struct Checkpoint {
    dump: Arc<Dump>,
    /// Restores the state that an RDB file doesn't cover.
    setup: Batch,
}

#[derive(Debug)]
struct PendingCheckpoint {
    checkpoint: Checkpoint,
    /// The end of the writes that it includes.
    journal_mark: usize,
}

impl Server {
    /// Starts an empty server. The hash table `seed` must be the same on all nodes.
    pub(crate) fn start(seed: u128) -> io::Result<Self> {
        let installation = Installation::new(seed)?;
        let process = Process::start(&installation, None).map_err(|error| {
            io::Error::other(format!(
                "{error}; the server must be version 7 or newer, built for {}, and linked \
                 dynamically with glibc",
                std::env::consts::ARCH
            ))
        })?;

        Ok(Self {
            process: Some(process),
            checkpoint: None,
            pending_checkpoint: None,
            journal: Journal::new(installation.directory().to_owned()),
            bytes_since_checkpoint: 0,
            in_flight: VecDeque::new(),
            sent_count: 0,
            installation,
        })
    }

    /// Returns the flavour, minor version and architecture, such as `Redis 7.0 for x86_64`.
    pub(crate) fn engine(&self) -> &str {
        self.installation.engine()
    }

    /// Queues a batch. The next [`receive`](Self::receive) sends all queued batches together.
    pub(crate) fn send(&mut self, batch: Batch) {
        self.in_flight.push_back(batch.finish());
    }

    /// Returns those replies to the oldest batch that fit in `budget` bytes.
    ///
    /// A write has no effect if its reply doesn't fit or it crashes the server. We return an error,
    /// also without effect, if the batch hangs, is a read that crashes a fresh process, or crashes
    /// in one of the service's own commands.
    pub(crate) fn receive(&mut self, budget: usize) -> io::Result<Replies> {
        let replies = loop {
            let replies = self.receive_with_restarts(budget);
            let must_undo = match &replies {
                Ok(replies) => self.in_flight[0].reject_oversized_write(replies),
                Err(_) => false,
            };
            if !must_undo {
                break replies;
            }

            tracing::warn!(
                budget,
                "the reply to a write is too long; undoing the write from the checkpoint"
            );
            self.process = None;
            self.sent_count = 0;
        };

        self.sent_count = self.sent_count.saturating_sub(1);
        if let Some(batch) = self.in_flight.pop_front()
            && batch.is_write
            && replies.is_ok()
        {
            self.bytes_since_checkpoint += batch.bytes.len() as u64;
            self.journal.append(&batch.bytes);
        }
        replies
    }

    fn receive_with_restarts(&mut self, budget: usize) -> io::Result<Replies> {
        let is_write = self.in_flight[0].is_write;
        let mut batch_count = self.in_flight.len();
        let mut backoff = BACKOFF_MS.iter();

        loop {
            // We can only blame a batch that ran alone on a fresh process.
            let is_isolated = self.process.is_none() && batch_count == 1;
            let cause = match self.exchange(batch_count, budget) {
                Ok(replies) => return Ok(replies),
                // A read that exhausts memory mustn't take down one node after another.
                Err(Failure::Batch(ending)) if is_isolated && !is_write => {
                    return Err(io::Error::other(format!("it {ending}")));
                }
                Err(Failure::Batch(first)) if is_isolated && !first.is_local() => {
                    if self.reject_crashing_commands()? {
                        continue;
                    }
                    format!("it {first}")
                }
                Err(Failure::Batch(ending)) => format!("it {ending}"),
                Err(Failure::Recovery(error)) => error.to_string(),
            };

            if !back_off(backoff.next(), &cause) {
                stop_after_failures(&cause, is_write);
            }
            batch_count = 1;
        }
    }

    /// Reruns the oldest batch on a fresh process, and replaces the commands that crash it with
    /// errors. Returns false if the crash doesn't recur.
    fn reject_crashing_commands(&mut self) -> io::Result<bool> {
        let Ok(process) = self.recover() else {
            return Ok(false);
        };
        let (segment, ending) = match process.find_crash(&self.in_flight[0]) {
            Some((segment, ending)) if !ending.is_local() => (segment, ending),
            _ => return Ok(false),
        };

        // We can't reject a command that hangs, because replicas wouldn't agree on whether it does.
        if matches!(ending, StopReason::Silent)
            || !self.in_flight[0].reject_crashing_segment(segment)
        {
            return Err(io::Error::other(format!("it {ending}")));
        }
        tracing::warn!(
            %ending,
            "a write crashed two new Redis servers; its client gets an error"
        );
        Ok(true)
    }

    /// Sends the oldest `count` batches if needed, and receives the first one's replies.
    fn exchange(&mut self, count: usize, budget: usize) -> Result<Replies, Failure> {
        let sent = std::mem::take(&mut self.sent_count);
        let mut process = match self.process.take() {
            Some(process) => process,
            None => self.recover().map_err(Failure::Recovery)?,
        };
        let replies = process
            .send(self.in_flight.range(sent..count).map(|batch| &batch.bytes))
            .and_then(|()| process.receive(&self.in_flight[0], budget))
            .map_err(|error| Failure::Batch(process.diagnose(&error)))?;

        self.process = Some(process);
        self.sent_count = count;
        Ok(replies)
    }

    /// Starts a new process from the checkpoint, and replays the journal.
    fn recover(&self) -> io::Result<Process> {
        self.journal.check_complete()?;

        let dump = self.checkpoint.as_ref().map(|checkpoint| &*checkpoint.dump);
        let setup = self.checkpoint.as_ref().map(|checkpoint| &checkpoint.setup);
        let mut process = Process::start(&self.installation, dump)?;
        process.replay(setup, &self.journal).map_err(|error| {
            io::Error::other(format!(
                "the new server {} while replaying the recent writes",
                process.diagnose(&error)
            ))
        })?;
        Ok(process)
    }

    /// Starts a dump at the end of the `read` batch. No other batch may be in flight.
    pub(crate) fn save(&mut self, mut read: Batch) -> io::Result<Arc<Dump>> {
        let dump = Dump::new(self.installation.new_directory()?);
        let position = read.push(&[b"hc.save", dump.directory().as_os_str().as_encoded_bytes()]);
        self.send(read);
        match self.receive(0)?.get(position) {
            [b'-', why @ ..] => Err(io::Error::other(format!(
                "Redis cannot fork: {}",
                String::from_utf8_lossy(why.trim_ascii())
            ))),
            _ => Ok(Arc::new(dump)),
        }
    }

    /// Trims the journal once a checkpoint completes, and starts the next one when it's due.
    pub(crate) fn checkpoint_if_due(&mut self, setup: impl FnOnce() -> Batch) {
        let warn = |error| {
            tracing::warn!(%error, "cannot checkpoint the Redis server; its journal keeps growing");
        };

        if let Some(pending) = self
            .pending_checkpoint
            .take_if(|pending| pending.checkpoint.dump.has_ended())
        {
            match pending.checkpoint.dump.wait_for_len() {
                Ok(_) => {
                    self.journal.truncate_before(pending.journal_mark);
                    self.checkpoint = Some(pending.checkpoint);
                }
                Err(error) => warn(error),
            }
        }

        let checkpoint_len = self
            .checkpoint
            .as_ref()
            .and_then(|checkpoint| checkpoint.dump.wait_for_len().ok());
        let is_due =
            self.bytes_since_checkpoint > checkpoint_len.unwrap_or(0).max(CHECKPOINT_THRESHOLD);
        if !is_due || self.pending_checkpoint.is_some() || !self.in_flight.is_empty() {
            return;
        }

        self.bytes_since_checkpoint = 0;
        let setup = setup().finish();
        match self.save(Batch::new(setup.micros, 0, Class::Read)) {
            Ok(dump) => {
                self.pending_checkpoint = Some(PendingCheckpoint {
                    checkpoint: Checkpoint { dump, setup },
                    journal_mark: self.journal.rotate(),
                });
            }
            Err(error) => warn(error),
        }
    }

    /// Replaces the process with one that loads `rdb`, dropping any batches in flight.
    pub(crate) fn restore(&mut self, rdb: &mut dyn Read, setup: Batch) -> io::Result<()> {
        self.process = None;
        self.pending_checkpoint = None;
        self.bytes_since_checkpoint = 0;
        self.in_flight = VecDeque::new();
        self.sent_count = 0;
        self.journal.clear();

        let dump = Dump::new(self.installation.new_directory()?);
        dump.write_from(rdb)?;
        self.checkpoint = Some(Checkpoint {
            dump: Arc::new(dump),
            setup: setup.finish(),
        });

        let mut backoff = BACKOFF_MS.iter();
        self.process = loop {
            match self.recover() {
                Ok(process) => break Some(process),
                // The server rejected the file, and would do so again.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
                Err(error) if back_off(backoff.next(), &error.to_string()) => {}
                Err(error) => return Err(error),
            }
        };
        Ok(())
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "there's no event for memory or disk space becoming free"
)]
fn back_off(pause_ms: Option<&u64>, cause: &str) -> bool {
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

fn stop_after_failures(cause: &str, is_write: bool) -> ! {
    let reason = format!(
        "the Redis server has failed {} times in a row, the last time because {cause}. Check this \
         machine's memory, free space in TMPDIR and the Redis installation, then restart the node",
        BACKOFF_MS.len() + 1
    );
    if is_write {
        stop_node(&reason);
    }

    // We can't call `stop_node` in a read or snapshot, so we exit. The node recovers as from a
    // crash.
    tracing::error!("the node exits: {reason}");
    log_output::flush(Duration::from_secs(1));
    std::process::exit(1)
}
