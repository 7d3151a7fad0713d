//! Notices that a key file was replaced while a process runs.

use super::{KeyError, KeySource, Keys};
use crate::file_watch::FileWatch;

/// Notices that a key file was replaced.
#[derive(Debug)]
pub struct KeyWatch {
    file: FileWatch,
    /// Whether the last attempt to read the file has failed. The cause may lie outside the file, as
    /// with the permissions of its directory, so the watch tries again.
    is_outdated: bool,
}

impl KeyWatch {
    /// Reads the keys, and begins to watch their file. `None` if nothing is to be authenticated.
    ///
    /// # Errors
    /// Why the key file cannot be used.
    pub fn load(source: &KeySource) -> Result<Option<(Self, Keys)>, KeyError> {
        // The watch comes first, so that no change is missed. But loading may create the file.
        let before = source
            .path()
            .map(FileWatch::new)
            .filter(FileWatch::is_regular);
        let Some(keys) = source.load()? else {
            return Ok(None);
        };
        let file = before.unwrap_or_else(|| FileWatch::new(&keys.path));
        Ok(Some((
            Self {
                file,
                is_outdated: false,
            },
            keys,
        )))
    }

    /// Reads the key file again if it has changed since the last call, or if the last attempt has
    /// failed. Returns the keys and the result of `adopt` for them. Otherwise it costs one system
    /// call.
    ///
    /// A file that cannot be read or adopted is logged once, and the caller keeps its old keys.
    pub fn replaced<T>(
        &mut self,
        adopt: impl FnOnce(&Keys) -> Result<T, KeyError>,
    ) -> Option<(Keys, T)> {
        let has_changed = self.file.has_changed();
        if !self.file.is_regular() || !(has_changed || self.is_outdated) {
            return None;
        }
        let path = self.file.path();
        let adopted = Keys::read(path).and_then(|keys| adopt(&keys).map(|adopted| (keys, adopted)));
        self.is_outdated = adopted.is_err();
        match &adopted {
            Ok(_) => {
                tracing::info!(path = %path.display(), "the key file has changed, and was read again")
            }
            Err(_) if !has_changed => {}
            Err(error) => tracing::warn!(
                "the key file has changed, but this process keeps its old key: {error}"
            ),
        }
        adopted.ok()
    }
}
