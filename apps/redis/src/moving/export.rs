//! [`Export`]: the data of a cluster as an RDB file.
//!
//! The RDB files of replicas differ, so all bytes must come from one node. An export therefore
//! takes a backup, and extracts the RDB file from it. The nodes require the operator's right for a
//! backup.

use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use hovercraft::client::ClientOptions;
use hovercraft_control::admin::{BackupError, Operator};
use hovercraft_core::snapshot::{CHUNK_LEN, SnapshotStore as _};
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use hovercraft_runtime::storage::{Safety, files};

use crate::service::skip_to_rdb;

/// Time limit for copying the cluster's data for an export. It can be this long because the admin
/// client detects an unresponsive node within seconds anyway.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// An RDB file with all databases and functions at one index of the log. It has every write that
/// was acknowledged before [`take`](Self::take).
pub struct Export {
    index: u64,
    size: u64,
    file: Box<dyn Read + Send>,
}

impl Export {
    /// Downloads a snapshot from the leader into the empty `directory`, which the caller may remove
    /// afterwards. Calls `progress` with the number of bytes copied so far and the total number.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be obtained or stored. The error message says what happened and
    /// what to do.
    pub fn take(
        options: &ClientOptions,
        directory: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> io::Result<Self> {
        let no_room = |error| {
            io::Error::other(format!(
                "cannot use {}: {error}; free disk space, or set TMPDIR",
                directory.display()
            ))
        };
        let mut snapshot_store =
            FileSnapshotStore::open(&files(), directory, Safety::Written).map_err(no_room)?;
        let in_bytes = |there, all| progress(there * CHUNK_LEN as u64, all * CHUNK_LEN as u64);
        let mut operator = Operator::connect(options).map_err(io::Error::other)?;
        let copied = operator
            .backup(None, &mut snapshot_store, TIMEOUT, in_bytes)
            .map_err(|error| match error {
                BackupError::Storage(error) => no_room(error),
                BackupError::NoLeader(why) => {
                    io::Error::other(format!("{why}; start the missing nodes"))
                }
                BackupError::NotTaken(node) => io::Error::other(format!(
                    "the node at {node} has not taken a snapshot; read its log"
                )),
                error => io::Error::other(error),
            })?;
        if let Some(reason) = copied
            .status
            .unready()
            .filter(|_| copied.status.halted.is_some())
        {
            return Err(io::Error::other(format!(
                "{} may lack acknowledged writes: {reason}",
                copied.from
            )));
        }
        let mut open = || {
            let opened = snapshot_store
                .open(copied.info.id)
                .map_err(no_room)?
                .ok_or(io::ErrorKind::NotFound)?;
            let mut file = ServicePart::new(opened.state)?;
            skip_to_rdb(&mut file).map(|()| file)
        };
        // A snapshot does not state the length of the file, and `SYNC` has to announce it.
        let size = io::copy(&mut open()?, &mut io::sink())?;
        Ok(Self {
            index: copied.info.index,
            size,
            file: Box::new(open()?),
        })
    }

    /// Index of the last log entry in the file.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Length of the file in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }
}

impl Read for Export {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.file.read(to)
    }
}

/// A reader that extracts the Redis service's own bytes from a node's snapshot. It skips the
/// surrounding format (header, sections and block framing), which
/// `hovercraft_core::applier::Frozen` defines.
struct ServicePart<R> {
    /// Reader of the snapshot, limited to the rest of the current block.
    block: io::Take<R>,
    has_ended: bool,
}

impl<R: Read> ServicePart<R> {
    /// The version of the snapshot format that this type reads.
    const VERSION: u16 = 7;

    fn new(mut snapshot: R) -> io::Result<Self> {
        if u16::from_be_bytes(array(&mut snapshot)?) != Self::VERSION {
            return Err(io::Error::other(
                "the snapshot is of another service, or of another program",
            ));
        }
        // The applied index, and the state hash with its flag.
        array::<17>(&mut snapshot)?;
        while u16::from_be_bytes(array(&mut snapshot)?) != 0 {
            let len = u64::from_be_bytes(array(&mut snapshot)?);
            io::copy(&mut snapshot.by_ref().take(len), &mut io::sink())?;
        }
        Ok(Self {
            block: snapshot.take(0),
            has_ended: false,
        })
    }
}

impl<R: Read> Read for ServicePart<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if self.block.limit() == 0 && !self.has_ended {
            let len = u32::from_be_bytes(array(self.block.get_mut())?);
            self.block.set_limit(len.into());
            self.has_ended = len == 0;
        }
        match self.block.read(to)? {
            0 if !self.has_ended && !to.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            len => Ok(len),
        }
    }
}

fn array<const LEN: usize>(from: &mut impl Read) -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    from.read_exact(&mut bytes).map(|()| bytes)
}
