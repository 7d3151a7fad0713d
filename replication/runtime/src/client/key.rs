//! Key expiry and rotation in a running client.

use std::time::Duration;

use hovercraft_core::client::{Endpoint, KeyChange};
use r2p2::client::KeyRefusal;
use r2p2::{Address, Instant};
use r2p2_seal::PacketProtector;

use hovercraft_config::ClientOptions;
use hovercraft_config::keys::{KeyError, KeyWatch, Keys};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A client's authentication key. The file is checked only while the client is in use.
#[derive(Debug)]
pub(super) struct ClientKey {
    watch: KeyWatch,
    keys: Keys,
    replacement: Option<Keys>,
    /// Progress of the switch to the replacement keys.
    change: KeyChange,
    has_expired: bool,
    keeps_session: bool,
    frontend: Option<Address>,
    next_check: Instant,
}

impl ClientKey {
    /// Reads the key file, or returns `None` if authentication is off.
    pub(super) fn load(
        options: &ClientOptions,
    ) -> Result<Option<(Self, PacketProtector)>, KeyError> {
        let Some((watch, keys)) = KeyWatch::load(&options.keys)? else {
            return Ok(None);
        };

        let frontend = options.frontend_address();
        let protector = PacketProtector::new(keys.client(frontend)?);
        let key = Self {
            watch,
            keys,
            replacement: None,
            change: KeyChange::default(),
            has_expired: false,
            keeps_session: options.keeps_session,
            frontend,
            next_check: Instant::ZERO,
        };
        key.log_pending_warning();
        Ok(Some((key, protector)))
    }

    /// Returns a protector that shares no traffic keys or packet numbers with earlier ones, for a
    /// client without a session.
    ///
    /// This works without the file, which a daemon may no longer be able to read.
    pub(super) fn restart(&mut self) -> Result<PacketProtector, KeyError> {
        self.check_file_and_expiry();
        if let Some(keys) = self.replacement.take() {
            self.keys = keys;
        }
        self.change = KeyChange::default();
        self.has_expired = false;
        self.keys.client(self.frontend).map(PacketProtector::new)
    }

    pub(super) const fn set_frontend(&mut self, frontend: Address) {
        if self.frontend.is_some() {
            self.frontend = Some(frontend);
        }
    }

    pub(super) fn next_deadline(&self) -> Instant {
        self.change.next_deadline()
    }

    /// Tells `core` about expiry or replacement of the key.
    ///
    /// Returns a new protector if a replacement key takes effect now.
    pub(super) fn update(&mut self, now: Instant, core: &mut Endpoint) -> Option<PacketProtector> {
        if now >= self.next_check {
            self.next_check = now + CHECK_INTERVAL;
            self.check_file_and_expiry();
        }

        let protector = self.try_switch(now, core);
        if self.has_expired && !self.change.has_begun() {
            core.refuse_key(KeyRefusal::Expired);
        }
        protector
    }

    fn check_file_and_expiry(&mut self) {
        if let Some((keys, _)) = self.watch.reload_if_changed(|keys| keys.client(None)) {
            self.replacement = Some(keys);
        }
        self.has_expired = self.keys.check_expiry().is_err();
        self.log_pending_warning();
    }

    fn log_pending_warning(&self) {
        if let Some(warning) = self
            .replacement
            .as_ref()
            .unwrap_or(&self.keys)
            .take_daily_expiry_warning()
        {
            tracing::warn!("{warning}");
        }
    }

    /// Switches to the replacement keys and returns their protector, unless the session or
    /// operations in flight still need the old key.
    fn try_switch(&mut self, now: Instant, core: &mut Endpoint) -> Option<PacketProtector> {
        // A session belongs to a client key id, so it survives the switch if that stays the same.
        let is_same_client_key =
            self.replacement.as_ref()?.client_key_id() == self.keys.client_key_id();
        let can_switch = is_same_client_key
            || self.has_expired
            || self.change.poll_drained(now, core, self.keeps_session);
        if !can_switch {
            return None;
        }

        self.keys = self.replacement.take()?;
        self.change = KeyChange::default();
        self.has_expired = false;
        core.end_key_change(is_same_client_key);

        // If the key has expired since it was read, the next check will notice.
        self.keys
            .client(self.frontend)
            .ok()
            .map(PacketProtector::new)
    }
}
