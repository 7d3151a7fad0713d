//! Observes the nodes' table files from the outside.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use hovercraft_platform::file::drop_cache;

/// The table files that one node had at some point.
pub(super) struct TableFiles {
    /// Paths and sizes, oldest first.
    files: Vec<(PathBuf, u64)>,
}

impl TableFiles {
    pub(super) fn list(data_directory: &Path) -> Self {
        let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
        let mut files: Vec<_> = entries(data_directory.join("snapshots"))
            .flat_map(|folder| entries(folder.path()))
            .filter(|file| file.path().extension().is_some_and(|it| it == "sst"))
            .filter_map(|file| {
                let metadata = file.metadata().ok()?;
                Some((metadata.modified().ok()?, file.path(), metadata.len()))
            })
            .collect();
        files.sort_unstable();
        Self {
            files: files
                .into_iter()
                .map(|(_, path, len)| (path, len))
                .collect(),
        }
    }

    /// Returns the total size of the files that still exist.
    pub(super) fn bytes_left(&self) -> u64 {
        let left = self.files.iter().filter(|(path, _)| path.exists());
        left.map(|(_, len)| len).sum()
    }

    /// Whether a merge has reached the oldest sorted runs, and so includes all the others too.
    ///
    /// This looks at a tenth of the data, because the very first file can span all keys, and is
    /// then deleted last. More could reach into the next run, since the oldest one may have only a
    /// fifth of the data. A merge without that run would never delete all the files.
    pub(super) fn is_oldest_merged(&self) -> bool {
        let total: u64 = self.files.iter().map(|(_, len)| len).sum();
        let mut seen = 0;
        for (path, len) in &self.files {
            if !path.exists() {
                return true;
            }
            seen += len;
            if seen > total / 10 {
                break;
            }
        }
        false
    }

    /// Drops the files from the page cache.
    pub(super) fn evict(&self) {
        for (path, len) in &self.files {
            if let Ok(file) = File::open(path) {
                drop_cache(&file, 0..*len);
            }
        }
    }
}
