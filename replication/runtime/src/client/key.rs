//! The key of a running client, which can expire, and whose file can be replaced.

use std::time::Duration;

use hovercraft_core::client::{Endpoint, KeyChange};
use r2p2::client::KeyRefusal;
use r2p2::{Address, Instant};
use r2p2_seal::PacketProtector;

use hovercraft_config::ClientOptions;
use hovercraft_config::keys::{KeyError, KeyWatch, Keys};

/// Minimum time between two checks of the key file and of the key's expiry.
const INTERVAL: Duration = Duration::from_millis(100);

/// The authentication key of a running client, which can expire or be replaced on disk. No
/// background thread watches the key file: it is checked only while the client is in use.
#[derive(Debug)]
pub(super) struct ClientKey {
    watch: KeyWatch,
    keys: Keys,
    /// Keys read from the key file after it was replaced, which the client does not use yet.
    next: Option<Keys>,
    /// Progress of the client's switch from its current authentication keys to the new ones in
    /// `next`.
    change: KeyChange,
    has_expired: bool,
    keeps_session: bool,
    frontend: Option<Address>,
    next_look: Instant,
}

impl ClientKey {
    /// Reads the key file. Returns the key with a packet protector for it, or `None` if packets are
    /// not authenticated.
    pub(super) fn load(
        options: &ClientOptions,
    ) -> Result<Option<(Self, PacketProtector)>, KeyError> {
        let Some((watch, keys)) = KeyWatch::load(&options.keys)? else {
            return Ok(None);
        };
        let frontend = options.frontend_address();
        let keeps_session = options.keeps_session;
        let protector = PacketProtector::new(keys.client(frontend)?);
        let next = None;
        let change = KeyChange::default();
        let next_look = Instant::ZERO;
        let key = Self {
            watch,
            keys,
            next,
            change,
            has_expired: false,
            keeps_session,
            frontend,
            next_look,
        };
        key.warn();
        Ok(Some((key, protector)))
    }

    pub(super) const fn set_frontend(&mut self, frontend: Address) {
        if self.frontend.is_some() {
            self.frontend = Some(frontend);
        }
    }

    /// Time at which the client must call [`follow`](Self::follow), even if nothing else happens.
    pub(super) fn due(&self) -> Instant {
        self.change.due()
    }

    /// Checks whether the client's authentication key has expired or its key file was replaced, and
    /// tells the endpoint `core`. If a new key takes effect now, returns the protector that
    /// encrypts and authenticates packets with it.
    pub(super) fn follow(&mut self, now: Instant, core: &mut Endpoint) -> Option<PacketProtector> {
        if now >= self.next_look {
            self.next_look = now + INTERVAL;
            self.look();
        }
        let protector = self.change(now, core);
        if self.has_expired && !self.change.has_begun() {
            core.refuse_key(KeyRefusal::Expired);
        }
        protector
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

    /// Switches to the authentication keys that were read after the client's key file was replaced.
    /// Returns the packet protector for the new keys. Returns `None` without switching while the
    /// session or operations in flight still need the old keys.
    fn change(&mut self, now: Instant, core: &mut Endpoint) -> Option<PacketProtector> {
        let owns_session = self.next.as_ref()?.client_number() == self.keys.client_number();
        if !owns_session
            && !self.has_expired
            && !self.change.is_drained(now, core, self.keeps_session)
        {
            return None;
        }
        (self.keys, self.change, self.has_expired) =
            (self.next.take()?, KeyChange::default(), false);
        core.end_key_change(owns_session);
        // If the key has expired since it was read, the next look notices that.
        self.keys
            .client(self.frontend)
            .ok()
            .map(PacketProtector::new)
    }
}
