//! Store changes in the middle of a read.

use std::io;
use std::sync::Mutex;

use hovercraft_core::file_system::{Background, Database, FileSystem, Kind};

use super::*;

#[test]
fn a_segment_that_is_removed_during_a_read_is_not_damage() {
    let directory = TestStore::new();
    let mut store = three_segments(&directory);
    store.sync().unwrap();
    let index = store.index.index();
    let files = Arc::new(CompactsBeforeOpen {
        store: Mutex::new(store),
        up_to: (3, 1),
    });

    let mut wal = DiskWal::new(files, data().to_owned(), index);
    assert_eq!(wal.read(2, 1), Ok(Vec::new()));
    assert!(!directory.segment(1).exists());
}

/// Compacts the log between a reader's index lookup and its `open`, the only call that it makes.
#[derive(Debug)]
struct CompactsBeforeOpen {
    store: Mutex<DiskStorage>,
    up_to: (LogIndex, Term),
}

impl FileSystem for CompactsBeforeOpen {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>> {
        let mut store = self.store.lock().unwrap();
        store.compact_now(self.up_to).unwrap();
        store.files().open(path, access)
    }

    fn kind(&self, _: &Path) -> Option<Kind> {
        unreachable!()
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        unreachable!()
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn space(&self, _: &Path) -> Option<DiskSpace> {
        unreachable!()
    }

    fn create_directory(&self, _: &Path) -> Result<(), StorageError> {
        unreachable!()
    }

    fn sync_directory(&self, _: &Path) -> Result<(), StorageError> {
        unreachable!()
    }

    fn check_trusted(&self, _: &Path) -> Result<(), StorageError> {
        unreachable!()
    }

    fn lock(&self, _: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        unreachable!()
    }

    fn open_database(&self, _: &Path) -> Result<Arc<dyn Database>, StorageError> {
        unreachable!()
    }

    fn copy_database(&self, _: &Path) -> Result<Arc<dyn Database>, StorageError> {
        unreachable!()
    }

    fn spawn(&self, _: Box<dyn FnOnce() + Send>) -> io::Result<Box<dyn Background>> {
        unreachable!()
    }
}
