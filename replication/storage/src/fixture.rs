//! Files on a simulated disk that tests read and damage.

use std::path::PathBuf;

use hovercraft_core::file_system::{Access, Files};

/// A file that a test changes behind the back of its owner.
#[derive(Debug)]
pub(crate) struct TestFile(pub(crate) Files, pub(crate) PathBuf);

impl TestFile {
    pub(crate) fn read(&self) -> Vec<u8> {
        let file = self.0.open(&self.1, Access::Read).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// Replaces the contents on the disk. The file stays the same one unless it becomes shorter.
    pub(crate) fn write(&self, bytes: impl AsRef<[u8]>) {
        let is_shorter = self.exists() && self.read().len() > bytes.as_ref().len();
        let file = self
            .0
            .open(
                &self.1,
                if is_shorter {
                    Access::Replace
                } else {
                    Access::Write
                },
            )
            .unwrap();
        file.write_all_at(bytes.as_ref(), 0)
            .and_then(|()| file.sync_data())
            .unwrap();
    }

    pub(crate) fn remove(&self) {
        self.0.remove(&self.1).unwrap();
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.kind(&self.1).is_some()
    }
}
