//! The moment at which a running client begins to use a new key.
//!
//! A session belongs to one key (docs/internals/protocol/keys.md). So the client first lets its
//! operations in flight complete under the old key, unless the new key owns the same session.

use std::time::Duration;

use r2p2::Instant;

use super::Endpoint;

/// Maximum time for which a client waits for its operations in flight before it switches to a new
/// authentication key.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// A client's pending switch to a new authentication key. The client first gives its operations in
/// flight time to finish.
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

    /// Returns when the caller must next call [`is_drained`](Self::is_drained), even if nothing
    /// else happens. That method checks whether the client has finished waiting for its operations
    /// in flight, and may switch to its new authentication key. If the client is not waiting, the
    /// returned time is in the far future.
    pub fn due(&self) -> Instant {
        self.drained_at.unwrap_or(Instant::FAR_FUTURE)
    }

    /// Returns whether the client may now switch to its new cryptographic key. Switching may end
    /// the current session, so the client first waits for its operations in flight, up to a time
    /// limit. On `true`, the caller installs the new key and calls [`Endpoint::end_key_change`].
    ///
    /// If `keeps_session` is true, the switch does not begin while the session is alive.
    pub fn is_drained(&mut self, now: Instant, client: &mut Endpoint, keeps_session: bool) -> bool {
        let is_alive = client.session_until().is_some_and(|until| now < until);
        if keeps_session && is_alive && !self.has_begun() {
            return false;
        }
        client.begin_key_change() || now >= *self.drained_at.get_or_insert(now + DRAIN_MAX)
    }
}
