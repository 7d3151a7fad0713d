//! Test access to files on a simulated disk.

use std::path::PathBuf;

use hovercraft_core::file_system::{Access, Files};

/// A file that a test modifies behind its owner's back.
#[derive(Debug)]
pub(crate) struct TestFile(pub(crate) Files, pub(crate) PathBuf);

impl TestFile {
    pub(crate) fn read(&self) -> Vec<u8> {
        let file = self.0.open(&self.1, Access::Read).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// Durably replaces the contents, keeping the inode unless the file shrinks.
    pub(crate) fn write(&self, bytes: impl AsRef<[u8]>) {
        let is_shorter = self.exists() && self.read().len() > bytes.as_ref().len();
        let access = if is_shorter {
            Access::Replace
        } else {
            Access::Write
        };
        let file = self.0.open(&self.1, access).unwrap();
        file.write_all_at(bytes.as_ref(), 0).unwrap();
        file.sync_data().unwrap();
    }

    pub(crate) fn remove(&self) {
        self.0.remove(&self.1).unwrap();
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.kind(&self.1).is_some()
    }
}
