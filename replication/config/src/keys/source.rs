//! Finds the key file of a process, and creates that of a local cluster: [`KeySource`].

use std::path::{Path, PathBuf};

use super::Keys;
use super::file::KeyError;
use super::issuing::create_cluster;
use crate::trusted;

/// Where a process finds its key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum KeySource {
    /// Nothing is authenticated or encrypted.
    #[default]
    Insecure,
    /// A key file that an administrator has created.
    File(PathBuf),
    /// A key file for the processes of this user on this machine. The first process creates it.
    Own(PathBuf),
}

impl KeySource {
    /// Path of the key file. `None` if nothing is to be authenticated.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Insecure => None,
            Self::File(path) | Self::Own(path) => Some(path),
        }
    }

    /// Reads the keys. Returns `None` if nothing is to be authenticated.
    ///
    /// # Errors
    /// Why the key file cannot be used.
    pub fn load(&self) -> Result<Option<Keys>, KeyError> {
        match self {
            Self::Insecure => Ok(None),
            Self::File(path) => Keys::read(path).map(Some),
            Self::Own(path) => {
                let prepared = path.parent().map_or(Ok(()), trusted::create_directory);
                prepared.map_err(|source| KeyError::unwritable(path, source))?;
                if !path.exists() {
                    // If another process has created the file in the meantime, that one counts.
                    match create_cluster(path) {
                        Err(KeyError::Unwritable { .. }) if path.exists() => {}
                        other => other?,
                    }
                }
                Keys::read(path).map(Some)
            }
        }
    }

    /// Like [`load`](Self::load), but changes no file. `None` also if `load` would create the keys.
    ///
    /// # Errors
    /// Why `load` would fail.
    pub fn peek(&self) -> Result<Option<Keys>, KeyError> {
        match self {
            Self::Own(path) if path.symlink_metadata().is_err() => {
                let directory = hovercraft_storage::directory::parent(path);
                trusted::rehearse_directory(directory)
                    .map(|()| None)
                    .map_err(|source| KeyError::unwritable(path, source))
            }
            _ => self.load(),
        }
    }
}
