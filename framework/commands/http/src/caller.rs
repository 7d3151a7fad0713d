use std::path::Path;
use std::sync::Arc;

use crate::secret::Fingerprint;

/// The key file that the server uses on a caller's behalf, or `None` for its own key.
pub(crate) type KeyFile = Option<Arc<Path>>;

/// The sender of an HTTP request. Without tokens, everyone is `Caller::default()`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Caller {
    token: Option<Fingerprint>,
    key: KeyFile,
}

impl Caller {
    pub(crate) fn with_token(token: Fingerprint, key: Arc<Path>) -> Self {
        Self {
            token: Some(token),
            key: Some(key),
        }
    }

    pub(crate) const fn token(&self) -> Option<Fingerprint> {
        self.token
    }

    pub(crate) const fn key(&self) -> &KeyFile {
        &self.key
    }
}
