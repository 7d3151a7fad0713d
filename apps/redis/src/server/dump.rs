//! An RDB file, which a forked process may still be writing.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::files;

pub(super) const NAME: &str = "dump.rdb";

/// An RDB file in its own directory, which the writer keeps locked. The file only appears once it's
/// complete.
#[derive(Debug)]
pub(crate) struct Dump {
    directory: PathBuf,
    file: OnceLock<io::Result<FinishedFile>>,
}

/// A complete RDB file. It's already unlinked, so a crash won't leave it behind.
#[derive(Debug)]
struct FinishedFile {
    file: File,
    len: u64,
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

    pub(super) fn write_from(&self, reader: &mut dyn Read) -> io::Result<()> {
        let directory = files::open_directory(&self.directory)?;
        let mut file = File::create_new(files::path_of(&directory).join(NAME))?;
        io::copy(reader, &mut file)?;
        Ok(())
    }

    /// Whether the writer has exited, successfully or not.
    pub(super) fn has_ended(&self) -> bool {
        !self
            .lock(libc::LOCK_NB)
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    pub(super) fn wait_for_len(&self) -> io::Result<u64> {
        self.wait().map(|finished| finished.len)
    }

    pub(crate) fn copy_to(&self, writer: &mut dyn Write) -> io::Result<()> {
        const STEP: usize = 64 << 10;

        let FinishedFile { file, len } = self.wait()?;
        let mut buffer = vec![0; STEP];
        for offset in (0..*len).step_by(STEP) {
            let piece = &mut buffer[..(len - offset).min(STEP as u64) as usize];
            file.read_exact_at(piece, offset)?;
            writer.write_all(piece)?;
        }
        Ok(())
    }

    /// Waits for the writer to exit, then opens the file and unlinks it.
    fn wait(&self) -> io::Result<&FinishedFile> {
        let open = || {
            let directory = self.lock(0)?;
            let file = files::open(&files::path_of(&directory).join(NAME), libc::O_NONBLOCK)?;
            fs::remove_dir_all(&self.directory)?;
            let len = file.metadata()?.len();
            Ok(FinishedFile { file, len })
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
        files::lock(&directory, libc::LOCK_SH | flags)?;
        Ok(directory)
    }
}

impl Drop for Dump {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.directory);
    }
}
