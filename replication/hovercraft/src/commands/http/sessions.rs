//! The sessions that callers have opened, by their secrets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use hyper::StatusCode;

use super::caller::Caller;
use super::lock;
use super::problem::Problem;
use super::secret::{self, Fingerprint};
use super::session::{Held, Session};

/// The open sessions that have a secret.
#[derive(Debug, Default)]
pub(super) struct Sessions(Arc<Mutex<BTreeMap<Fingerprint, Held>>>);

impl Sessions {
    /// Keeps a session until it ends, and returns its new secret.
    pub(super) fn insert(&self, held: Held) -> String {
        let secret = secret::draw();
        let (name, session, table) = (Fingerprint::of(&secret), Arc::clone(held.session()), Arc::clone(&self.0));
        lock(&table).insert(name, held);
        tokio::spawn(async move {
            session.ended().await;
            lock(&table).remove(&name);
        });
        secret
    }

    /// Finds the session with this secret, if it belongs to the caller. The lookup counts as the
    /// caller's sign of life.
    pub(super) fn find(&self, secret: &str, caller: &Caller) -> Result<Arc<Session>, Problem> {
        let session = lock(&self.0).get(&Fingerprint::of(secret)).map(|held| Arc::clone(held.session()));
        session.filter(|session| session.belongs_to(caller)).inspect(|session| session.hear()).ok_or_else(|| {
            let detail = "the session has ended, or belongs to another server or another client key; open a new one";
            Problem::new(StatusCode::NOT_FOUND, "no such session", detail)
        })
    }
}
