//! An RDB file, which a forked process may still be writing.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::files;

pub(super) const NAME: &str = "dump.rdb";

/// An RDB file (a Redis dump) in its own directory. The process that writes the file locks the
/// directory, and the file appears there only once it is complete.
#[derive(Debug)]
pub(crate) struct Dump {
    directory: PathBuf,
    /// The complete file and its length in bytes. The file is already unlinked, so a crash does not
    /// leave it behind.
    file: OnceLock<io::Result<(File, u64)>>,
}

impl Dump {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            file: OnceLock::new(),
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn fill(&self, from: &mut dyn Read) -> io::Result<()> {
        let directory = files::open_directory(&self.directory)?;
        io::copy(
            from,
            &mut File::create_new(files::path_of(&directory).join(NAME))?,
        )
        .map(drop)
    }

    /// Whether the writer has ended, with or without success.
    pub(super) fn has_ended(&self) -> bool {
        !self
            .lock(libc::LOCK_NB)
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Waits for the writer, and returns the length of the file in bytes.
    pub(super) fn len(&self) -> io::Result<u64> {
        self.wait().map(|(_, len)| *len)
    }

    /// Waits until the forked Redis process has finished writing the RDB file, and copies the file
    /// to `to`.
    pub(crate) fn copy(&self, to: &mut dyn Write) -> io::Result<()> {
        const STEP: usize = 64 << 10;
        let (file, len) = self.wait()?;
        let mut buffer = vec![0; STEP];
        (0..*len).step_by(STEP).try_for_each(|at| {
            let piece = &mut buffer[..(len - at).min(STEP as u64) as usize];
            file.read_exact_at(piece, at)
                .and_then(|()| to.write_all(piece))
        })
    }

    fn wait(&self) -> io::Result<&(File, u64)> {
        let open = || {
            let directory = self.lock(0)?;
            let file = files::open(&files::path_of(&directory).join(NAME), libc::O_NONBLOCK)?;
            fs::remove_dir_all(&self.directory)?;
            file.metadata().map(|metadata| (file, metadata.len()))
        };
        self.file.get_or_init(open).as_ref().map_err(|error| {
            let directory = self.directory.display();
            let message = format!(
                "Redis wrote no RDB file into {directory}: {error}; free disk space, or set TMPDIR"
            );
            io::Error::new(io::ErrorKind::StorageFull, message)
        })
    }

    fn lock(&self, flags: libc::c_int) -> io::Result<File> {
        let directory = files::open_directory(&self.directory)?;
        files::lock(&directory, libc::LOCK_SH | flags).map(|()| directory)
    }
}

impl Drop for Dump {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.directory);
    }
}
