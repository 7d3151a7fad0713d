//! Imports an RDB file, or the data of a running Redis.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use hovercraft::client::ClientOptions;

use super::follow::Follower;
use super::progress::{Error, Observer};
use super::session::{Session, TICK};
use super::source::Source;
use super::step::ImportStep;

/// Imports Redis data into a cluster. Requires a key with operator permission.
///
/// Dropping the importer discards an unfinished upload and allows writes again. Data replicated
/// from a running Redis stays, read-only, until [`finish`](Self::finish) or [`abort`](Self::abort).
#[derive(Debug)]
pub struct Importer {
    session: Session,
}

impl Importer {
    /// Opens a socket, without sending anything yet.
    pub fn connect(options: &ClientOptions) -> Result<Self, Error> {
        Session::connect(options).map(|session| Self { session })
    }

    /// Imports an RDB file or pipe into an empty cluster, and returns the number of keys in it.
    ///
    /// # Errors
    /// On error the cluster has none of the data, or all of it if only the reply was lost.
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
                        "the file is not an RDB file: it does not begin with `REDIS`".to_owned(),
                    ));
                }
                self.session.step(ImportStep::Begin { follows: false })?;
            } else if piece.is_empty() {
                return self.session.load(None, observer, &mut || {});
            }
            self.session.upload(&mut sent, len, piece, observer)?;
        }
    }

    /// Reads the next piece, keeping the session alive in case `file` is a slow pipe.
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
            // SAFETY: the call accesses only `input`.
            if unsafe { libc::poll(&raw mut input, 1, TICK.as_millis() as libc::c_int) } > 0 {
                match file.read(&mut piece[len..]) {
                    Ok(0) => break,
                    Ok(read) => len += read,
                    Err(error) => {
                        return Err(Error::Failed(format!("cannot read the file: {error}")));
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

    /// Copies a running Redis into an empty cluster, and follows it as a replica.
    ///
    /// Reconnects after failures, and resumes a copy left by an earlier importer. When interrupted,
    /// it catches up with the source, opens the cluster for writes and returns.
    ///
    /// # Errors
    /// Fails if the import can't continue. Use [`has_copy`](Self::has_copy) to see if a copy
    /// remains.
    pub fn follow(&mut self, source: &Source, observer: &mut dyn Observer) -> Result<(), Error> {
        Follower::new(&mut self.session, source, observer).run()?;
        self.finish()
    }

    /// Ends an import from a running Redis, keeping the data and allowing writes.
    ///
    /// # Errors
    /// Fails if the cluster has no such copy, or doesn't reply.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.session.step(ImportStep::Finish).map(drop)
    }

    /// Discards an unfinished import, and allows writes again.
    ///
    /// # Errors
    /// Fails if there is no such import, or the cluster doesn't reply.
    pub fn abort(&mut self) -> Result<(), Error> {
        self.session.step(ImportStep::Abort).map(drop)
    }

    /// Whether the cluster held a read-only copy of a running Redis as of its last reply.
    pub fn has_copy(&self) -> bool {
        self.session.has_copy()
    }
}
