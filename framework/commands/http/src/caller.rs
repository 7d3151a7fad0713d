//! The sender of an HTTP request, after the server has admitted it.

use std::path::Path;
use std::sync::Arc;

use super::secret::Fingerprint;

/// The key file with which the server acts for a caller. `None` is the server's own key.
pub(super) type KeyFile = Option<Arc<Path>>;

/// The sender of an HTTP request. A server without tokens cannot tell senders apart, and uses
/// `Caller::default()` for all of them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Caller {
    token: Option<Fingerprint>,
    key: KeyFile,
}

impl Caller {
    pub(super) fn with_token(token: Fingerprint, key: Arc<Path>) -> Self {
        Self { token: Some(token), key: Some(key) }
    }

    pub(super) const fn token(&self) -> Option<Fingerprint> {
        self.token
    }

    pub(super) const fn key(&self) -> &KeyFile {
        &self.key
    }
}
