//! The sender of an HTTP request, after the server has admitted it.

use std::path::Path;
use std::sync::Arc;

use crate::secret::Fingerprint;

/// The key file with which the server acts for a caller. `None` is the server's own key.
pub(crate) type KeyFile = Option<Arc<Path>>;

/// The sender of an HTTP request. A server without tokens cannot tell senders apart, and uses
/// `Caller::default()` for all of them.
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
