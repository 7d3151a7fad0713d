//! Compares each file on the disk with its checksum in the manifest: [`Scrub`].

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;

use hovercraft_core::storage::journal::SCRUB_STEP_BYTES;
use hovercraft_core::storage::{StorageError, io_error_at, is_out_of_descriptors};
use hovercraft_platform::file::drop_cache;
use lsm_tree::checksum::ChecksummedWriter;

use super::directory::guarded;
use super::tree::Tree;

/// The progress of a pass that verifies the checksums of all files, in the order of their numbers.
#[derive(Default)]
pub(super) struct Scrub {
    /// The lowest and the highest file number that this pass has yet to verify. `None` between two
    /// passes.
    numbers: Option<(u64, u64)>,
    /// The number of the file that is being read, the offset of the next step, and the hash so far.
    begun: Option<(u64, u64, ChecksummedWriter<io::Sink>)>,
}

impl Scrub {
    /// Reads the next [`SCRUB_STEP_BYTES`] of the files to verify their checksums. Returns whether
    /// the pass over all files is complete.
    pub(super) fn step(&mut self, tree: &Tree) -> Result<bool, StorageError> {
        let runs = tree.newest();
        let highest = || {
            (
                0,
                runs.files()
                    .map(|file| file.info().number)
                    .max()
                    .unwrap_or(0),
            )
        };
        let (next, last) = self.numbers.get_or_insert_with(highest);
        let mut left = SCRUB_STEP_BYTES as u64;
        while left > 0 {
            let files = runs
                .files()
                .filter(|file| (*next..=*last).contains(&file.info().number));
            let Some(file) = files.min_by_key(|file| file.info().number) else {
                *self = Self::default();
                return tree.with_manifest(check_manifest).map(|()| true);
            };
            let path = file.path();
            let info = file.info();
            let begun = self
                .begun
                .take()
                .filter(|(number, ..)| *number == info.number);
            let (_, at, mut hash) = begun.unwrap_or((0, 0, ChecksummedWriter::new(io::sink())));
            // Whole steps keep the offsets at the boundaries of pages, which the system can drop.
            let mut bytes = vec![0; (info.len - at).min(SCRUB_STEP_BYTES as u64) as usize];
            let end = at + bytes.len() as u64;
            let read = guarded(|| {
                let file = File::open(&path)?;
                drop_cache(&file, at..at + SCRUB_STEP_BYTES as u64);
                Ok(file
                    .read_exact_at(&mut bytes, at)
                    .and_then(|()| hash.write_all(&bytes))?)
            });
            left = left.saturating_sub(bytes.len() as u64);
            match read {
                Ok(()) if end < info.len => {
                    (*next, self.begun) = (info.number, Some((info.number, end, hash)))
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

/// Writes the manifest again if the disk has other bytes than the `expected` ones.
fn check_manifest(tree: &Tree, expected: &[u8]) -> Result<(), StorageError> {
    let path = tree.directory().manifest_path();
    let mut found = Vec::new();
    let read = File::open(&path).and_then(|mut file| {
        drop_cache(
            &file,
            0..(expected.len() as u64).next_multiple_of(SCRUB_STEP_BYTES as u64),
        );
        file.read_to_end(&mut found)
    });
    match read {
        Ok(_) if found == expected => return Ok(()),
        Err(error) if is_out_of_descriptors(&error) => return Err(io_error_at(&path, error)),
        _ => {}
    }
    tracing::warn!(path = %path.display(), "the manifest of the tables is damaged, and is written again. Check the disk");
    tree.directory().put_manifest(expected).or_else(|error| {
        if matches!(error, StorageError::Full(_)) {
            Ok(())
        } else {
            Err(error)
        }
    })
}
