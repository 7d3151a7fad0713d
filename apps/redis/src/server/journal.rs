//! Records the writes since the last checkpoint, so that they can be replayed if the server dies.
//!
//! The journal is only needed while this node is running, so its files are unlinked and never
//! synced. If writing to the journal fails, the node carries on, but it can't replace its server
//! process until the next checkpoint.

use std::fs::File;
use std::io::{self, Seek as _, Write};
use std::path::PathBuf;

use super::files;

const BUFFER_LEN: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Journal {
    directory: PathBuf,
    /// Oldest first, with an error in place of a file that couldn't be written.
    files: Vec<io::Result<File>>,
    is_open: bool,
    buffer: Vec<u8>,
}

impl Journal {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            files: Vec::new(),
            is_open: false,
            buffer: Vec::with_capacity(BUFFER_LEN),
        }
    }

    pub(super) fn append(&mut self, commands: &[u8]) {
        if self.buffer.len() + commands.len() <= BUFFER_LEN {
            self.buffer.extend_from_slice(commands);
        } else {
            self.flush_with(commands);
        }
    }

    /// Writes the buffer and then `extra`, starting a new file if needed.
    fn flush_with(&mut self, extra: &[u8]) {
        let is_new_file = !self.is_open;
        if is_new_file {
            self.is_open = true;
            self.files.push(files::create_unlinked(&self.directory));
        }

        if let Some(part) = self.files.last_mut()
            && (is_new_file || part.is_ok())
        {
            if let Ok(file) = part
                && let Err(error) = file
                    .write_all(&self.buffer)
                    .and_then(|()| file.write_all(extra))
            {
                *part = Err(error);
            }
            if let Err(error) = part {
                tracing::warn!(
                    %error,
                    directory = %self.directory.display(),
                    "cannot store the Redis server's recent writes; if it exits before its next \
                     checkpoint, so does the node. Free disk space, or set TMPDIR"
                );
            }
        }
        self.buffer.clear();
    }

    /// Closes the current file, and returns a position for
    /// [`truncate_before`](Self::truncate_before).
    pub(super) fn rotate(&mut self) -> usize {
        self.flush_with(&[]);
        self.is_open = false;
        self.files.len()
    }

    /// Drops the writes before `mark`, which must be the latest one.
    pub(super) fn truncate_before(&mut self, mark: usize) {
        self.files.drain(..mark);
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(std::mem::take(&mut self.directory));
    }

    pub(super) fn check_complete(&self) -> io::Result<()> {
        let Some(error) = self.files.iter().find_map(|part| part.as_ref().err()) else {
            return Ok(());
        };
        Err(io::Error::other(format!(
            "the recent writes could not be stored in {}: {error}",
            self.directory.display()
        )))
    }

    pub(super) fn copy_to(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.check_complete()?;
        for mut file in self.files.iter().flatten() {
            file.rewind()?;
            io::copy(&mut file, writer)?;
        }
        writer.write_all(&self.buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(journal: &Journal) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        journal.copy_to(&mut bytes).map(|()| bytes)
    }

    #[test]
    fn writes_return_in_order_also_after_a_copy_that_broke_off() {
        let mut journal = Journal::new(std::env::temp_dir());
        let mut expected = Vec::new();
        journal.append(b"forgotten");
        let mark = journal.rotate();

        for (byte, len) in (0..).zip([BUFFER_LEN, 1, 7, 3 * BUFFER_LEN, 5]) {
            journal.append(&vec![byte; len]);
            expected.extend(vec![byte; len]);
            assert!(journal.copy_to(&mut &mut [0; 20][..]).is_err());
            assert_eq!(journal.buffer.capacity(), BUFFER_LEN);
        }

        assert!(contents(&journal).unwrap() == [b"forgotten", &expected[..]].concat());
        journal.truncate_before(mark);
        assert!(contents(&journal).unwrap() == expected);
    }

    #[test]
    fn a_lost_part_fails_each_copy_until_a_checkpoint_contains_it() {
        let mut journal = Journal::new(std::env::temp_dir());
        journal.files = vec![File::options().write(true).open("/dev/full")];
        journal.is_open = true;
        journal.append(&vec![0; BUFFER_LEN + 1]);
        let mark = journal.rotate();
        journal.append(b"kept");
        assert!(
            contents(&journal)
                .unwrap_err()
                .to_string()
                .contains("No space left")
        );

        journal.truncate_before(mark);
        assert_eq!(contents(&journal).unwrap(), b"kept");
    }
}
