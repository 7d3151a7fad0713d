use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use hyper::StatusCode;

use crate::caller::Caller;
use crate::problem::Problem;
use crate::secret::{self, Fingerprint};
use crate::session::{Session, SessionGuard};
use crate::sync::lock;

#[derive(Debug, Default)]
pub(crate) struct Sessions(Arc<Mutex<BTreeMap<Fingerprint, SessionGuard>>>);

impl Sessions {
    /// Stores a session until it ends, and returns the secret that identifies it.
    pub(crate) fn insert(&self, guard: SessionGuard) -> String {
        let secret = secret::random();
        let fingerprint = Fingerprint::of(&secret);
        let session = Arc::clone(guard.session());
        let table = Arc::clone(&self.0);
        lock(&table).insert(fingerprint, guard);

        tokio::spawn(async move {
            session.ended().await;
            lock(&table).remove(&fingerprint);
        });
        secret
    }

    /// Looks up one of `caller`'s sessions, and postpones its expiry.
    pub(crate) fn find(&self, secret: &str, caller: &Caller) -> Result<Arc<Session>, Problem> {
        let session = lock(&self.0)
            .get(&Fingerprint::of(secret))
            .map(|guard| Arc::clone(guard.session()));
        let Some(session) = session.filter(|session| session.belongs_to(caller)) else {
            let detail = "the session has ended, or belongs to another server or another client \
                          key; open a new one";
            return Err(Problem::new(
                StatusCode::NOT_FOUND,
                "no such session",
                detail,
            ));
        };

        session.touch();
        Ok(session)
    }
}
