//! The sessions that callers have opened, by their secrets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use hyper::StatusCode;

use crate::caller::Caller;
use crate::problem::Problem;
use crate::secret::{self, Fingerprint};
use crate::session::{Held, Session};
use crate::sync::lock;

/// The sessions that callers have opened with `POST /sessions`, by the hash of the secret that
/// names each.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Arc<Mutex<BTreeMap<Fingerprint, Held>>>);

impl Sessions {
    /// Stores a session until it ends. Returns a new random secret, by which the HTTP caller refers
    /// to the session.
    pub(crate) fn insert(&self, held: Held) -> String {
        let secret = secret::draw();
        let name = Fingerprint::of(&secret);
        let session = Arc::clone(held.session());
        let table = Arc::clone(&self.0);
        lock(&table).insert(name, held);
        tokio::spawn(async move {
            session.ended().await;
            lock(&table).remove(&name);
        });
        secret
    }

    /// Finds the session with this secret, if it belongs to the caller. A successful lookup
    /// postpones the session's expiry.
    pub(crate) fn find(&self, secret: &str, caller: &Caller) -> Result<Arc<Session>, Problem> {
        let session = lock(&self.0)
            .get(&Fingerprint::of(secret))
            .map(|held| Arc::clone(held.session()));
        session
            .filter(|session| session.belongs_to(caller))
            .inspect(|session| session.hear())
            .ok_or_else(|| {
                let detail = "the session has ended, or belongs to another server or another \
                              client key; open a new one";
                Problem::new(StatusCode::NOT_FOUND, "no such session", detail)
            })
    }
}
