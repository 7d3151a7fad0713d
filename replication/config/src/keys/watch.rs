use super::{KeyError, KeySource, Keys};
use crate::file_watch::FileWatch;

/// Reloads a key file when it's replaced.
#[derive(Debug)]
pub struct KeyWatch {
    file: FileWatch,
    /// Set after a failed reload. We keep retrying, because the fix (to directory permissions, say)
    /// may not touch the file.
    needs_retry: bool,
}

impl KeyWatch {
    /// Reads the keys and starts watching their file. Returns `None` with `insecure`.
    pub fn load(source: &KeySource) -> Result<Option<(Self, Keys)>, KeyError> {
        // Start watching before reading, so that no change is missed. If `load` has to create the
        // file, it's watched afterwards.
        let existing_file = source
            .path()
            .map(FileWatch::new)
            .filter(FileWatch::is_regular);
        let Some(keys) = source.load()? else {
            return Ok(None);
        };

        let watch = Self {
            file: existing_file.unwrap_or_else(|| FileWatch::new(&keys.path)),
            needs_retry: false,
        };
        Ok(Some((watch, keys)))
    }

    /// Reloads the file if it changed or the last attempt failed, and passes the new keys to
    /// `adopt`. Otherwise this costs one system call.
    ///
    /// Failures are logged once, and the caller keeps its old keys.
    pub fn reload_if_changed<T>(
        &mut self,
        adopt: impl FnOnce(&Keys) -> Result<T, KeyError>,
    ) -> Option<(Keys, T)> {
        let has_changed = self.file.has_changed();
        if !self.file.is_regular() || !(has_changed || self.needs_retry) {
            return None;
        }

        let path = self.file.path();
        let result = Keys::read(path).and_then(|keys| adopt(&keys).map(|adopted| (keys, adopted)));
        self.needs_retry = result.is_err();
        match &result {
            Ok(_) => {
                tracing::info!(path = %path.display(), "reloaded the changed key file")
            }
            Err(_) if !has_changed => {}
            Err(error) => tracing::warn!(
                "the key file has changed, but this process keeps its old key: {error}"
            ),
        }
        result.ok()
    }
}
