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
    /// A key file provided by an administrator.
    File(PathBuf),
    /// A key file shared by this user's local processes, and created by the first of them.
    AutoCreated(PathBuf),
}

impl KeySource {
    /// Returns the key file's path, unless this is [`Insecure`](Self::Insecure).
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Insecure => None,
            Self::File(path) | Self::AutoCreated(path) => Some(path),
        }
    }

    /// Reads the keys, unless this is [`Insecure`](Self::Insecure).
    pub fn load(&self) -> Result<Option<Keys>, KeyError> {
        match self {
            Self::Insecure => Ok(None),
            Self::File(path) => Keys::read(path).map(Some),
            Self::AutoCreated(path) => {
                if let Some(directory) = path.parent() {
                    trusted::create_directory(directory)
                        .map_err(|source| KeyError::unwritable(path, source))?;
                }
                if !path.exists() {
                    // If another process wins the race, use its file.
                    match create_cluster(path) {
                        Err(KeyError::Unwritable { .. }) if path.exists() => {}
                        other => other?,
                    }
                }
                Keys::read(path).map(Some)
            }
        }
    }

    /// A dry run of [`load`](Self::load), which returns `None` instead of creating the keys.
    pub fn peek(&self) -> Result<Option<Keys>, KeyError> {
        match self {
            Self::AutoCreated(path) if path.symlink_metadata().is_err() => {
                let directory = hovercraft_storage::directory::parent(path);
                trusted::check_create_directory(directory)
                    .map_err(|source| KeyError::unwritable(path, source))?;
                Ok(None)
            }
            _ => self.load(),
        }
    }
}
