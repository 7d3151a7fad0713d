//! [`Staged`]: an RDB file on its way into the cluster.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use super::EARLIEST;
use crate::moving::Directory;
use crate::request::{DATABASES, PIECE_LEN};
use crate::resp::read;
use crate::server::{Batch, Server};

/// The part of an RDB file that has been uploaded so far. It is in an append-only temporary file,
/// so a clone is a snapshot.
///
/// Only the length is serialized. The owner stores the bytes separately.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(in crate::service) struct Staged {
    len: u64,
    /// The temporary copy of the RDB file being imported, or the error that occurred when this node
    /// wrote it. A full disk must not stop the node at this point, because all nodes may have the
    /// same problem. The later trial load of the file reports the error.
    #[serde(skip)]
    file: Option<Result<Arc<File>, String>>,
    /// Cached result of loading this RDB file into a Redis server as a test: the number of keys, or
    /// an error. The test is so slow that the client retransmits its request, and the cache avoids
    /// running the test again.
    #[serde(skip)]
    verdict: OnceLock<Result<u64, String>>,
}

impl Staged {
    /// Number of bytes of the RDB file that have been uploaded so far.
    pub(in crate::service) fn len(&self) -> u64 {
        self.len
    }

    pub(in crate::service) fn append(&mut self, bytes: &[u8]) {
        let explain = |error| {
            format!("cannot store the file: {error}; free disk space, or set TMPDIR for the nodes")
        };
        let create = || Directory::temporary()?.unnamed_file();
        let file = self
            .file
            .take()
            .unwrap_or_else(|| create().map(Arc::new).map_err(explain));
        self.file =
            Some(file.and_then(|file| (&*file).write_all(bytes).map(|()| file).map_err(explain)));
        self.len += bytes.len() as u64;
        self.verdict.take();
    }

    /// Refills the temporary file from `from` after deserialization, which restores only the
    /// length.
    pub(in crate::service) fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let len = std::mem::take(self).len;
        let mut buffer = vec![0; PIECE_LEN];
        while self.len < len {
            let piece = &mut buffer[..(len - self.len).min(PIECE_LEN as u64) as usize];
            from.read_exact(piece)?;
            self.append(piece);
        }
        Ok(())
    }

    /// Returns a reader of the RDB file that is being imported. Reading fails if this node could
    /// not store the file's bytes.
    pub(in crate::service) fn reader(&self) -> impl Read + '_ {
        Reader {
            staged: self,
            offset: 0,
        }
        .take(self.len)
    }

    /// Loads the file into a separate Redis server as a test, and returns the number of its keys.
    pub(super) fn try_out(&self) -> &Result<u64, String> {
        let load = || {
            let mut server = Server::start(0)?;
            let mut batch = Batch::new(EARLIEST, 0, false);
            server.restore(&mut self.reader(), Batch::new(EARLIEST, 0, true))?;
            let count = |db| {
                batch.select(db);
                batch.push(&[b"dbsize"])
            };
            let positions: Vec<_> = (0..DATABASES).map(count).collect();
            server.send(batch);
            let replies = server.receive(usize::MAX)?;
            Ok(positions
                .into_iter()
                .filter_map(|at| read::header(replies.get(at)))
                .map(|(keys, _)| keys as u64)
                .sum())
        };
        self.verdict
            .get_or_init(|| load().map_err(|error: io::Error| error.to_string()))
    }
}

/// Reader of a `Staged` file. It keeps its own offset, because several threads share the file.
struct Reader<'a> {
    staged: &'a Staged,
    offset: u64,
}

impl Read for Reader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let len = match &self.staged.file {
            Some(Ok(file)) => file.read_at(to, self.offset)?,
            Some(Err(why)) => return Err(io::Error::new(io::ErrorKind::StorageFull, why.clone())),
            None => 0,
        };
        self.offset += len as u64;
        Ok(len)
    }
}
