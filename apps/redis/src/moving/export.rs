//! Exports a cluster's data as an RDB file.
//!
//! RDB files differ between replicas, so we extract one from a single node's backup. That requires
//! operator permission.

use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use hovercraft::client::ClientOptions;
use hovercraft_control::admin::{BackupError, Operator};
use hovercraft_core::snapshot::{CHUNK_LEN, SnapshotStore as _};
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;

use crate::service::skip_to_rdb;

/// Generous, because the admin client itself detects an unresponsive node within seconds.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// An RDB file with all databases and functions as of one log index.
///
/// It includes every write that was acknowledged before [`take`](Self::take).
pub struct Export {
    index: u64,
    size: u64,
    file: Box<dyn Read + Send>,
}

impl Export {
    /// Downloads the leader's snapshot into `directory`, which must be empty and can be removed
    /// afterwards. Calls `progress` with the bytes copied so far and the total.
    pub fn take(
        options: &ClientOptions,
        directory: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> io::Result<Self> {
        let storage_error = |error| {
            io::Error::other(format!(
                "cannot use {}: {error}; free disk space, or set TMPDIR",
                directory.display()
            ))
        };
        let mut snapshot_store =
            FileSnapshotStore::open(&files(), directory).map_err(storage_error)?;

        let report_bytes =
            |copied, total| progress(copied * CHUNK_LEN as u64, total * CHUNK_LEN as u64);
        let mut operator = Operator::connect(options).map_err(io::Error::other)?;
        let copied = operator
            .backup(None, &mut snapshot_store, TIMEOUT, report_bytes)
            .map_err(|error| match error {
                BackupError::Storage(error) => storage_error(error),
                BackupError::NoLeader(why) => {
                    io::Error::other(format!("{why}; start the missing nodes"))
                }
                BackupError::NotTaken(node) => io::Error::other(format!(
                    "the node at {node} has not taken a snapshot; read its log"
                )),
                error => io::Error::other(error),
            })?;
        if copied.status.halted.is_some()
            && let Some(reason) = copied.status.unready()
        {
            return Err(io::Error::other(format!(
                "{} may be missing acknowledged writes: {reason}",
                copied.from
            )));
        }

        let mut open_rdb = || {
            let opened = snapshot_store
                .open(copied.info.id)
                .map_err(storage_error)?
                .ok_or(io::ErrorKind::NotFound)?;
            let mut file = ServicePart::new(opened.state)?;
            skip_to_rdb(&mut file).map(|()| file)
        };
        // `SYNC` has to announce the file's length, which the snapshot doesn't record.
        let size = io::copy(&mut open_rdb()?, &mut io::sink())?;
        Ok(Self {
            index: copied.info.index,
            size,
            file: Box::new(open_rdb()?),
        })
    }

    /// Returns the index of the last log entry in the file.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the size of the file in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }
}

impl Read for Export {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

/// Reads the service's bytes out of a snapshot, skipping the framing that
/// `hovercraft_core::applier::Frozen` adds.
struct ServicePart<R> {
    /// Limited to the rest of the current block.
    block: io::Take<R>,
    has_ended: bool,
}

impl<R: Read> ServicePart<R> {
    const VERSION: u16 = 7;

    fn new(mut snapshot: R) -> io::Result<Self> {
        if u16::from_be_bytes(read_array(&mut snapshot)?) != Self::VERSION {
            return Err(io::Error::other(
                "the snapshot was written by another service or build",
            ));
        }

        // Skip the applied index, the state hash and its flag, and then the sections.
        read_array::<17>(&mut snapshot)?;
        while u16::from_be_bytes(read_array(&mut snapshot)?) != 0 {
            let len = u64::from_be_bytes(read_array(&mut snapshot)?);
            io::copy(&mut snapshot.by_ref().take(len), &mut io::sink())?;
        }

        Ok(Self {
            block: snapshot.take(0),
            has_ended: false,
        })
    }
}

impl<R: Read> Read for ServicePart<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.limit() == 0 && !self.has_ended {
            let len = u32::from_be_bytes(read_array(self.block.get_mut())?);
            self.block.set_limit(len.into());
            self.has_ended = len == 0;
        }
        match self.block.read(buffer)? {
            0 if !self.has_ended && !buffer.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            len => Ok(len),
        }
    }
}

fn read_array<const LEN: usize>(reader: &mut impl Read) -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}
