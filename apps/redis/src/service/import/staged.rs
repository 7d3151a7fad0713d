//! An RDB file on its way into the cluster.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};

use hovercraft::Class;
use serde::{Deserialize, Serialize};

use super::EARLIEST_MICROS;
use crate::moving::Directory;
use crate::request::{DATABASES, PIECE_LEN};
use crate::resp::read;
use crate::server::{Batch, Server};

/// The bytes uploaded so far. The file is append-only, so a clone is a snapshot.
///
/// Only the length is serialized, and the owner stores the bytes separately.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(in crate::service) struct Staged {
    len: u64,
    /// A write error is kept for the test load to report, rather than stopping the node, because
    /// all nodes may have a full disk.
    #[serde(skip)]
    file: Option<Result<Arc<File>, String>>,
    /// Caches the test load, which is slow enough for the client to retransmit its request.
    #[serde(skip)]
    test_result: OnceLock<Result<u64, String>>,
}

impl Staged {
    pub(in crate::service) fn len(&self) -> u64 {
        self.len
    }

    pub(in crate::service) fn append(&mut self, bytes: &[u8]) {
        let explain = |error| {
            format!("cannot store the file: {error}; free disk space, or set TMPDIR for the nodes")
        };
        let create = || Directory::temporary()?.unnamed_file();

        let file = match self.file.take() {
            Some(file) => file,
            None => create().map(Arc::new).map_err(explain),
        };
        self.file = Some(file.and_then(|file| {
            (&*file).write_all(bytes).map_err(explain)?;
            Ok(file)
        }));
        self.len += bytes.len() as u64;
        self.test_result.take();
    }

    pub(in crate::service) fn restore(&mut self, reader: &mut dyn Read) -> io::Result<()> {
        let len = std::mem::take(self).len;
        let mut buffer = vec![0; PIECE_LEN];
        while self.len < len {
            let piece = &mut buffer[..(len - self.len).min(PIECE_LEN as u64) as usize];
            reader.read_exact(piece)?;
            self.append(piece);
        }
        Ok(())
    }

    pub(in crate::service) fn reader(&self) -> impl Read + '_ {
        Reader {
            staged: self,
            offset: 0,
        }
        .take(self.len)
    }

    /// Loads the file into a separate server, and returns its number of keys.
    pub(super) fn test_load(&self) -> &Result<u64, String> {
        let load = || {
            let mut server = Server::start(0)?;
            server.restore(
                &mut self.reader(),
                Batch::new(EARLIEST_MICROS, 0, Class::Write),
            )?;

            let mut batch = Batch::new(EARLIEST_MICROS, 0, Class::Read);
            let push_dbsize = |db| {
                batch.select(db);
                batch.push(&[b"dbsize"])
            };
            let positions: Vec<_> = (0..DATABASES).map(push_dbsize).collect();
            server.send(batch);

            let replies = server.receive(usize::MAX)?;
            Ok(positions
                .into_iter()
                .filter_map(|position| read::header(replies.get(position)))
                .map(|(keys, _)| keys as u64)
                .sum())
        };
        self.test_result
            .get_or_init(|| load().map_err(|error: io::Error| error.to_string()))
    }
}

/// Keeps its own offset, because several threads share the file.
struct Reader<'a> {
    staged: &'a Staged,
    offset: u64,
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = match &self.staged.file {
            Some(Ok(file)) => file.read_at(buffer, self.offset)?,
            Some(Err(why)) => return Err(io::Error::new(io::ErrorKind::StorageFull, why.clone())),
            None => 0,
        };
        self.offset += len as u64;
        Ok(len)
    }
}
