//! [`Importer`]: the session with the cluster that sends the steps of an import.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use bytes::Bytes;
use hovercraft::Instant;
use hovercraft::client::{ClientOptions, Kind, LastError, NotExecuted, Outcome, PipelinedClient};
use hovercraft::service::{decode, encode};

use super::follow::Follower;
use super::source::Source;
use super::step::{CHECK, Position, STEP, Step};
use crate::notice::{MAGIC, Notice};
use crate::request::{OVERHEAD_MAX, PIECE_LEN};
use crate::resp::Blob;

/// Time after which the nodes discard the upload of a silent importer.
const SESSION_EXPIRY: Duration = Duration::from_secs(10);
/// Maximum time for which a step of the import waits for its reply while the cluster has no
/// reachable leader.
const LOST_MAX: Duration = Duration::from_secs(30);
/// Time limit for a step of the import while a leader is reachable. Redis needs minutes to load a
/// large file.
const GIVE_UP: Duration = Duration::from_secs(3600);
/// Maximum time between two calls of the `waiting` callback while a step waits for its reply.
const TICK: Duration = Duration::from_secs(1);

/// The present activity of an [`Importer`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The Redis server from which the data is imported has not begun to send its RDB file yet.
    Waiting,
    /// The RDB file is on its way to the nodes.
    Uploading {
        /// Bytes of the RDB file that were uploaded to the nodes so far.
        sent: u64,
        /// Length of the file in bytes, if it is known.
        len: Option<u64>,
    },
    /// One node loads the RDB file as a test, to check that the file is valid.
    Checking,
    /// All nodes load the imported RDB file.
    Loading {
        /// Number of keys in the imported RDB file, including expired ones.
        keys: u64,
    },
    /// The cluster applies the replication stream of the source Redis.
    Following {
        /// Bytes of the source's replication stream that the cluster lacks.
        bytes: u64,
        /// Replication lag: the time since the importer first saw that the source Redis had data
        /// that the cluster still lacks.
        delay: Duration,
    },
    /// The importer has lost the source or the cluster for this reason, and tries again.
    Retrying(String),
}

/// Receives the progress of an [`Importer`], and passes the user's interrupts to it.
pub trait Observer {
    /// Receives the current stage and progress of the import, up to thousands of times per second.
    fn report(&mut self, progress: Progress);

    /// Returns whether the user has asked to stop the import since the last call.
    fn take_interrupt(&mut self) -> bool;
}

/// The reason why an import has stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The source or the cluster is out of reach, or busy. Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The source or the cluster has refused the import, or the data is invalid.
    #[error("{0}")]
    Failed(String),
    /// The [`Observer`] has asked to stop the import.
    #[error("the import was interrupted")]
    Interrupted,
}

/// Imports Redis data into a cluster. The importer's key must permit operator commands.
///
/// Dropping the importer discards an unfinished upload, and clients may write again. Data
/// replicated from a running Redis stays in the cluster, read-only, until [`finish`](Self::finish)
/// or [`abort`](Self::abort).
#[derive(Debug)]
pub struct Importer {
    client: PipelinedClient,
    token: u64,
    piece_len: usize,
    has_copy: bool,
}

impl Importer {
    /// Opens a socket and sends nothing yet.
    ///
    /// # Errors
    /// Why no socket can be opened, and what to do about it.
    pub fn connect(options: &ClientOptions) -> Result<Self, Error> {
        let options = ClientOptions {
            session_expiry: Some(SESSION_EXPIRY),
            give_up: GIVE_UP,
            direct_reads: false,
            ..options.clone()
        };
        Ok(Self {
            client: PipelinedClient::connect(&options).map_err(|error| Error::Failed(error.to_string()))?,
            token: RandomState::new().hash_one(0),
            piece_len: options.request_max.saturating_sub(OVERHEAD_MAX).clamp(256, PIECE_LEN),
            has_copy: false,
        })
    }

    /// Imports an RDB file, which may be a pipe, into an empty cluster. Returns the number of keys
    /// in the file.
    ///
    /// # Errors
    /// After an error, the cluster has none of the data, unless only a reply was lost; in that case
    /// it has all of the data.
    pub fn file(&mut self, file: &File, observer: &mut dyn Observer) -> Result<u64, Error> {
        let len = file.metadata().ok().filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
        let mut sent = 0;
        loop {
            let piece = self.read_piece(file, observer)?;
            if sent == 0 {
                if !piece.starts_with(b"REDIS") && !piece.starts_with(b"VALKEY") {
                    return Err(Error::Failed("the file is no RDB file: it does not begin with `REDIS`".to_owned()));
                }
                self.step(Step::Begin { follows: false })?;
            } else if piece.is_empty() {
                return self.load(None, observer, &mut || {});
            }
            self.upload(&mut sent, len, piece, observer)?;
        }
    }

    /// Reads the next piece of the file to import. Keeps the session with the cluster alive while
    /// it waits for input, as it may if the file is a pipe.
    fn read_piece(&mut self, mut file: &File, observer: &mut dyn Observer) -> Result<Vec<u8>, Error> {
        let (mut piece, mut len) = (vec![0; self.piece_len], 0);
        while len < piece.len() {
            let mut input = libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: the call accesses only this structure.
            if unsafe { libc::poll(&raw mut input, 1, TICK.as_millis() as libc::c_int) } > 0 {
                match file.read(&mut piece[len..]) {
                    Ok(0) => break,
                    read => len += read.map_err(|error| Error::Failed(format!("cannot read the file: {error}")))?,
                }
            }
            self.pause(Duration::ZERO)?;
            if observer.take_interrupt() {
                return Err(Error::Interrupted);
            }
        }
        piece.truncate(len);
        Ok(piece)
    }

    /// Copies the data of a running Redis server into an empty cluster, and then follows that
    /// server as its replica. It reconnects after a failure, and resumes any copy that an earlier
    /// importer has left.
    ///
    /// When the user interrupts it, it catches up with the source, allows clients to write to the
    /// cluster, and returns.
    ///
    /// # Errors
    /// The reason why the import cannot continue. [`has_copy`](Self::has_copy) then says whether
    /// the cluster holds a copy of the source.
    pub fn follow(&mut self, source: &Source, observer: &mut dyn Observer) -> Result<(), Error> {
        Follower::new(self, source, observer).run()?;
        self.finish()
    }

    /// Ends the import from a running Redis: keeps the copied data as it is, and lets clients
    /// write.
    ///
    /// # Errors
    /// The cluster has no copy of a running Redis, or does not reply.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.step(Step::Finish).map(drop)
    }

    /// Discards the data of an unfinished import, and lets clients write.
    ///
    /// # Errors
    /// There is no such import, or the cluster does not answer.
    pub fn abort(&mut self) -> Result<(), Error> {
        self.step(Step::Abort).map(drop)
    }

    /// Whether the cluster held a read-only copy of a running Redis, according to its last reply.
    pub fn has_copy(&self) -> bool {
        self.has_copy
    }

    /// Maximum number of bytes of imported data in one request to the cluster.
    pub(super) fn piece_len(&self) -> usize {
        self.piece_len
    }

    pub(super) fn now(&self) -> Instant {
        self.client.now()
    }

    /// Keeps the session alive, and waits for at most `timeout`.
    pub(super) fn pause(&mut self, timeout: Duration) -> Result<(), Error> {
        self.client.wait(timeout).map_err(socket_failed)?;
        while self.client.poll_event().is_some() {}
        Ok(())
    }

    /// Uploads `piece`, the part of an RDB file at the offset `sent`, and advances `sent` past it.
    /// Reports the progress to `observer`, with `len` as the length of the whole file.
    pub(super) fn upload(
        &mut self,
        sent: &mut u64,
        len: Option<u64>,
        piece: Vec<u8>,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let offset = std::mem::replace(sent, *sent + piece.len() as u64);
        self.step(Step::Upload { offset, bytes: Blob(piece) })?;
        observer.report(Progress::Uploading { sent: *sent, len });
        if observer.take_interrupt() { Err(Error::Interrupted) } else { Ok(()) }
    }

    /// Has the cluster validate and load the uploaded RDB file, and returns the number of keys in
    /// it. Calls `waiting` at least once a second until the cluster is done.
    pub(super) fn load(
        &mut self,
        position: Option<Position>,
        observer: &mut dyn Observer,
        waiting: &mut dyn FnMut(),
    ) -> Result<u64, Error> {
        observer.report(Progress::Checking);
        let keys = decode(&self.call(Kind::Read, &encode(&(CHECK, self.token)), waiting)?).map_err(|_| unreadable())?;
        if observer.take_interrupt() {
            return Err(Error::Interrupted);
        }
        observer.report(Progress::Loading { keys });
        self.step_while(Step::Load(position), waiting).map(|_| keys)
    }

    /// Executes one step of the import. Returns the position in the source's replication stream
    /// that the cluster has reached, or `None` if it has no copy of a source.
    pub(super) fn step(&mut self, step: Step) -> Result<Option<Position>, Error> {
        self.step_while(step, &mut || {})
    }

    fn step_while(&mut self, step: Step, waiting: &mut dyn FnMut()) -> Result<Option<Position>, Error> {
        let reply = self.call(Kind::Write, &encode(&(STEP, self.token, step)), waiting)?;
        let mut notices = Notice::parse_all(reply.strip_prefix(MAGIC).ok_or_else(unreadable)?);
        let (_, payload) = notices.find(|(notice, _)| matches!(notice, Notice::Done { .. })).ok_or_else(unreadable)?;
        let position: Option<Position> = decode(payload).map_err(|_| unreadable())?;
        self.has_copy = position.is_some();
        Ok(position)
    }

    fn call(&mut self, kind: Kind, request: &Bytes, waiting: &mut dyn FnMut()) -> Result<Bytes, Error> {
        let ticket = self.client.submit(kind, request).map_err(|error| Error::Failed(error.to_string()))?;
        let mut reached_at = self.now();
        let outcome = loop {
            let completed = self.client.wait(TICK).map_err(socket_failed)?;
            if let Some(completion) = completed.into_iter().find(|completion| completion.ticket == ticket) {
                break completion.outcome;
            }
            waiting();
            if self.client.last_error() == LastError::NoReply {
                reached_at = self.now();
            } else if self.now().since(reached_at) >= LOST_MAX {
                self.client.cancel(ticket);
            }
        };
        Err(match outcome {
            Outcome::Ok(reply) => return Ok(reply),
            Outcome::ServiceError(why) => {
                // A step that fails has discarded the import.
                self.has_copy &= kind == Kind::Read;
                Error::Failed(String::from_utf8_lossy(&why).into_owned())
            }
            Outcome::NotExecuted(NotExecuted::Refused(reason)) => Error::Failed(reason),
            Outcome::NotExecuted(NotExecuted::Key(refusal)) => Error::Failed(refusal.to_string()),
            Outcome::TooLarge { limit } => Error::Failed(format!(
                "the nodes limit a request to {limit} bytes; use the same `limits.request_max` here"
            )),
            Outcome::ClusterReplaced => Error::Failed("another cluster has taken the place of this one".to_owned()),
            Outcome::Expired => Error::Unavailable("the session with the cluster has expired".to_owned()),
            Outcome::NotExecuted(_) | Outcome::Unknown | Outcome::ReplyGone => {
                Error::Unavailable(format!("the cluster has not answered: {}", self.client.last_error()))
            }
        })
    }
}

impl Drop for Importer {
    fn drop(&mut self) {
        // If the cluster does not confirm this, the session expires.
        _ = self.client.close(SESSION_EXPIRY / 2);
    }
}

fn socket_failed(error: io::Error) -> Error {
    Error::Failed(format!("the socket to the cluster has failed: {error}"))
}

fn unreadable() -> Error {
    Error::Failed("the reply of the cluster cannot be read; use the same program as the nodes".to_owned())
}
