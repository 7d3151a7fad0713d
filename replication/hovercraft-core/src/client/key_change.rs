//! The moment at which a running client begins to use a new key.
//!
//! A session belongs to one key (protocol.md §3.5). So the client first lets its operations in
//! flight complete under the old key, unless the new key owns the same session.

use std::time::Duration;

use r2p2::Instant;

use super::Endpoint;

/// Maximum time for which a client waits for its operations in flight before it switches to a new
/// authentication key.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// A change to a new key that has not taken effect yet.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyChange {
    /// Time at which the new key takes effect, even if operations are still in flight.
    drained_at: Option<Instant>,
}

impl KeyChange {
    /// Returns whether the switch to a new key has begun. The client then holds back new
    /// operations, because a session belongs to one key.
    pub const fn has_begun(&self) -> bool {
        self.drained_at.is_some()
    }

    /// Returns the time at which the caller must call [`is_drained`](Self::is_drained) again, even
    /// if nothing else happens. Before the client switches its authentication key, it waits for its
    /// operations in flight. Until that wait begins, the result is in the far future.
    pub fn due(&self) -> Instant {
        self.drained_at.unwrap_or(Instant::FAR_FUTURE)
    }

    /// Returns whether the client may switch to its new cryptographic key now, which ends the
    /// session of the old key. That is so once its operations in flight have ended, or a time limit
    /// has passed. The caller then installs the new key for its packets, and calls
    /// [`Endpoint::end_key_change`].
    ///
    /// With `keeps_session`, the switch does not begin while the session is alive.
    pub fn is_drained(&mut self, now: Instant, client: &mut Endpoint, keeps_session: bool) -> bool {
        let is_alive = client.session_until().is_some_and(|until| now < until);
        if keeps_session && is_alive && !self.has_begun() {
            return false;
        }
        client.begin_key_change() || now >= *self.drained_at.get_or_insert(now + DRAIN_MAX)
    }
}
