//! The key of a running client, which can expire, and whose file can be replaced.

use std::time::Duration;

use hovercraft_core::client::Endpoint;
use r2p2::client::KeyRefusal;
use r2p2::{Address, Instant};
use r2p2_seal::Guard;

use super::ClientOptions;
use crate::keys::{KeyError, KeyWatch, Keys};

/// Minimum time between two checks of the key file and of the key's expiry.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time for which operations in flight may still complete under a key that was replaced.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// The key of a running client. It has no thread, and looks at its file only while the client works.
#[derive(Debug)]
pub(super) struct ClientKey {
    watch: KeyWatch,
    keys: Keys,
    /// Keys of a replaced file that are not in use yet.
    next: Option<Keys>,
    /// Time at which the keys of a replaced file take effect, even if operations are still in
    /// flight.
    drained_at: Option<Instant>,
    has_expired: bool,
    keeps_session: bool,
    frontend: Option<Address>,
    next_look: Instant,
}

impl ClientKey {
    /// Reads the key file, and returns the first guard too. `None` if nothing is authenticated.
    pub(super) fn load(options: &ClientOptions) -> Result<Option<(Self, Guard)>, KeyError> {
        let Some((watch, keys)) = KeyWatch::load(&options.keys)? else { return Ok(None) };
        let (frontend, keeps_session) = (options.frontend_address(), options.keeps_session);
        let guard = Guard::new(keys.client(frontend)?);
        let (next, drained_at, next_look) = (None, None, Instant::ZERO);
        let key = Self { watch, keys, next, drained_at, has_expired: false, keeps_session, frontend, next_look };
        key.warn();
        Ok(Some((key, guard)))
    }

    pub(super) const fn set_frontend(&mut self, frontend: Address) {
        if self.frontend.is_some() {
            self.frontend = Some(frontend);
        }
    }

    /// Time at which [`follow`](Self::follow) is due although nothing else happens.
    pub(super) fn due(&self) -> Instant {
        self.drained_at.unwrap_or(Instant::FAR_FUTURE)
    }

    /// Tells the core about an expired or replaced key. Returns the guard of a key that takes effect
    /// now.
    pub(super) fn follow(&mut self, now: Instant, core: &mut Endpoint) -> Option<Guard> {
        if now >= self.next_look {
            self.next_look = now + INTERVAL;
            self.look();
        }
        let guard = self.change(now, core);
        if self.has_expired && self.drained_at.is_none() {
            core.refuse_key(KeyRefusal::Expired);
        }
        guard
    }

    fn look(&mut self) {
        if let Some((keys, _)) = self.watch.replaced(|keys| keys.client(None)) {
            self.next = Some(keys);
        }
        self.has_expired = self.keys.check_expiry().is_err();
        self.warn();
    }

    fn warn(&self) {
        if let Some(warning) = self.next.as_ref().unwrap_or(&self.keys).take_warning() {
            tracing::warn!("{warning}");
        }
    }

    /// Switches to the keys of the replaced file, unless the session or operations in flight still
    /// need the old ones.
    fn change(&mut self, now: Instant, core: &mut Endpoint) -> Option<Guard> {
        let owns_session = self.next.as_ref()?.client_number() == self.keys.client_number();
        if !owns_session && !self.has_expired {
            let is_alive = core.session_until().is_some_and(|until| now < until);
            if self.keeps_session && is_alive && self.drained_at.is_none() {
                return None;
            }
            if !core.begin_key_change() && now < *self.drained_at.get_or_insert(now + DRAIN_MAX) {
                return None;
            }
        }
        (self.keys, self.drained_at, self.has_expired) = (self.next.take()?, None, false);
        core.end_key_change(owns_session);
        // If the key has expired since it was read, the next look notices that.
        self.keys.client(self.frontend).ok().map(Guard::new)
    }
}
