//! [`Importer`]: imports an RDB file, or the data of a running Redis.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use hovercraft::client::ClientOptions;

use super::follow::Follower;
use super::progress::{Error, Observer};
use super::session::{Session, TICK};
use super::source::Source;
use super::step::Step;

/// Imports Redis data into a cluster. The importer's key must permit operator commands.
///
/// Dropping the importer discards an unfinished upload, and clients may write again. Data
/// replicated from a running Redis stays in the cluster, read-only, until [`finish`](Self::finish)
/// or [`abort`](Self::abort).
#[derive(Debug)]
pub struct Importer {
    session: Session,
}

impl Importer {
    /// Opens a socket and sends nothing yet.
    ///
    /// # Errors
    /// Why no socket can be opened, and what to do about it.
    pub fn connect(options: &ClientOptions) -> Result<Self, Error> {
        Session::connect(options).map(|session| Self { session })
    }

    /// Imports an RDB file, which may be a pipe, into an empty cluster. Returns the number of keys
    /// in the file.
    ///
    /// # Errors
    /// After an error, the cluster has none of the data, unless only a reply was lost; in that case
    /// it has all of the data.
    pub fn file(&mut self, file: &File, observer: &mut dyn Observer) -> Result<u64, Error> {
        let len = file
            .metadata()
            .ok()
            .filter(|metadata| metadata.is_file())
            .map(|metadata| metadata.len());
        let mut sent = 0;
        loop {
            let piece = self.read_piece(file, observer)?;
            if sent == 0 {
                if !piece.starts_with(b"REDIS") && !piece.starts_with(b"VALKEY") {
                    return Err(Error::Failed(
                        "the file is no RDB file: it does not begin with `REDIS`".to_owned(),
                    ));
                }
                self.session.step(Step::Begin { follows: false })?;
            } else if piece.is_empty() {
                return self.session.load(None, observer, &mut || {});
            }
            self.session.upload(&mut sent, len, piece, observer)?;
        }
    }

    /// Reads the next piece of the file to import. Keeps the session with the cluster alive while
    /// it waits for input, as it may if the file is a pipe.
    fn read_piece(
        &mut self,
        mut file: &File,
        observer: &mut dyn Observer,
    ) -> Result<Vec<u8>, Error> {
        let mut piece = vec![0; self.session.piece_len()];
        let mut len = 0;
        while len < piece.len() {
            let mut input = libc::pollfd {
                fd: file.as_raw_fd(),
                events: libc::POLLIN,
                revents: 0,
            };
            // SAFETY: the call accesses only this structure.
            if unsafe { libc::poll(&raw mut input, 1, TICK.as_millis() as libc::c_int) } > 0 {
                match file.read(&mut piece[len..]) {
                    Ok(0) => break,
                    read => {
                        len += read.map_err(|error| {
                            Error::Failed(format!("cannot read the file: {error}"))
                        })?
                    }
                }
            }
            self.session.pause(Duration::ZERO)?;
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
        Follower::new(&mut self.session, source, observer).run()?;
        self.finish()
    }

    /// Ends the import from a running Redis: keeps the copied data as it is, and lets clients
    /// write.
    ///
    /// # Errors
    /// The cluster has no copy of a running Redis, or does not reply.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.session.step(Step::Finish).map(drop)
    }

    /// Discards the data of an unfinished import, and lets clients write.
    ///
    /// # Errors
    /// There is no such import, or the cluster does not answer.
    pub fn abort(&mut self) -> Result<(), Error> {
        self.session.step(Step::Abort).map(drop)
    }

    /// Whether the cluster held a read-only copy of a running Redis, according to its last reply.
    pub fn has_copy(&self) -> bool {
        self.session.has_copy()
    }
}
