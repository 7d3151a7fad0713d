//! A session belongs to a key number, so a client drains its operations before it switches to a key
//! with another name.

use std::time::Duration;

use r2p2::Instant;

use super::Endpoint;

const DRAIN_MAX: Duration = Duration::from_secs(1);

/// A pending switch to a new authentication key.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyChange {
    /// When to switch even if operations are still in flight.
    deadline: Option<Instant>,
}

impl KeyChange {
    /// Whether draining has started, so that new operations are held back.
    pub const fn has_begun(&self) -> bool {
        self.deadline.is_some()
    }

    /// When to poll again; the far future if not draining.
    pub fn next_deadline(&self) -> Instant {
        self.deadline.unwrap_or(Instant::FAR_FUTURE)
    }

    /// Drains in-flight operations for up to a second. Once this returns `true`, install the new
    /// key and call [`Endpoint::end_key_change`].
    ///
    /// If the new key `keeps_session`, draining starts only once the session has expired.
    pub fn poll_drained(
        &mut self,
        now: Instant,
        client: &mut Endpoint,
        keeps_session: bool,
    ) -> bool {
        let is_alive = client.session_until().is_some_and(|until| now < until);
        if keeps_session && is_alive && !self.has_begun() {
            return false;
        }
        if client.begin_key_change() {
            return true;
        }

        let deadline = *self.deadline.get_or_insert(now + DRAIN_MAX);
        now >= deadline
    }
}
