//! Verifies the files on disk against their checksums in the manifest.

use std::fs::File;
use std::io::{self, Write as _};

use hovercraft_core::storage::wal::SCRUB_STEP_BYTES;
use hovercraft_core::storage::{StorageError, io_error_at, is_out_of_descriptors};
use hovercraft_platform::file::read_from_disk;
use lsm_tree::checksum::ChecksummedWriter;

use super::directory::catch_read_errors;
use super::tree::Tree;

#[derive(Default)]
pub(super) struct Scrub {
    remaining: Option<RemainingFiles>,
    partial: Option<PartialFile>,
}

struct RemainingFiles {
    next: u64,
    last: u64,
}

struct PartialFile {
    number: u64,
    offset: u64,
    hash: ChecksummedWriter<io::Sink>,
}

impl Scrub {
    /// Verifies the next [`SCRUB_STEP_BYTES`], and returns whether the pass is complete.
    pub(super) fn step(&mut self, tree: &Tree) -> Result<bool, StorageError> {
        let runs = tree.newest();
        let RemainingFiles { next, last } = self.remaining.get_or_insert_with(|| RemainingFiles {
            next: 0,
            last: runs
                .files()
                .map(|file| file.info().number)
                .max()
                .unwrap_or(0),
        });
        let mut bytes_left = SCRUB_STEP_BYTES as u64;
        while bytes_left > 0 {
            let next_file = runs
                .files()
                .filter(|file| (*next..=*last).contains(&file.info().number))
                .min_by_key(|file| file.info().number);
            let Some(file) = next_file else {
                *self = Self::default();
                tree.with_manifest(repair_manifest_if_damaged)?;
                return Ok(true);
            };

            let path = file.path();
            let info = file.info();
            let (offset, mut hash) = match self.partial.take() {
                Some(partial) if partial.number == info.number => (partial.offset, partial.hash),
                _ => (0, ChecksummedWriter::new(io::sink())),
            };
            let mut bytes = vec![0; (info.len - offset).min(SCRUB_STEP_BYTES as u64) as usize];
            let end = offset + bytes.len() as u64;
            let result = catch_read_errors(|| {
                read_from_disk(&File::open(&path)?, &mut bytes, offset)?;
                Ok(hash.write_all(&bytes)?)
            });
            bytes_left = bytes_left.saturating_sub(bytes.len() as u64);

            match result {
                Ok(()) if end < info.len => {
                    *next = info.number;
                    self.partial = Some(PartialFile {
                        number: info.number,
                        offset: end,
                        hash,
                    });
                }
                Ok(()) if hash.checksum().into_u128() == info.checksum => *next = info.number + 1,
                Ok(()) => {
                    return Err(StorageError::Damaged(format!(
                        "{} does not match its checksum",
                        path.display()
                    )));
                }
                Err(StorageError::Damaged(what)) => {
                    return Err(StorageError::Damaged(format!("{}: {what}", path.display())));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }
}

/// Rewrites the manifest if the copy on disk differs from `expected`.
fn repair_manifest_if_damaged(tree: &Tree, expected: &[u8]) -> Result<(), StorageError> {
    let path = tree.directory().manifest_path();
    let mut found = vec![0; expected.len()];
    let read = File::open(&path).and_then(|file| {
        read_from_disk(&file, &mut found, 0)?;
        Ok(file.metadata()?.len())
    });
    match read {
        Ok(len) if len == expected.len() as u64 && found == expected => return Ok(()),
        Err(error) if is_out_of_descriptors(&error) => return Err(io_error_at(&path, error)),
        _ => {}
    }

    tracing::warn!(
        path = %path.display(),
        "the table manifest is damaged; rewriting it. Check the disk"
    );
    match tree.directory().put_manifest(expected) {
        Err(StorageError::Full(_)) => Ok(()),
        result => result,
    }
}
