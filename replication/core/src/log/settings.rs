//! Replicated cluster settings (docs/internals/protocol/upgrades.md#settings).

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use r2p2::wire::{ClientKey, KeyEpochs, SessionTerms};

use crate::Format;
use crate::id::{ClusterId, LogIndex};
use crate::log::key_budget::KeyBudget;
use crate::log::quota::Quota;
pub use crate::log::revocation::Revocation;
pub use crate::log::skip::Skip;
use crate::service::{DESCRIPTOR_LEN_MAX, Descriptor, Timeline};
pub use crate::storage::MESSAGE_LEN_MAX;

/// Maximum number of entries that operators can skip in format 1.
pub const SKIPPED_MAX: usize = 1024;

/// How many verdicts the settings list in format 2. Earlier ones remain in earlier entries.
const RECENT_VERDICTS: usize = 16;

/// Maximum number of builds that the settings name.
pub const BUILDS_MAX: usize = 64;

/// Maximum number of revoked client keys.
pub const REVOKED_MAX: usize = 512;

/// Maximum size of the encoded settings in bytes.
pub const SETTINGS_LEN_MAX: usize = DESCRIPTOR_LEN_MAX + (32 << 10);

/// Upper bound on `timing.lease_wait_s` (30 days).
pub const LEASE_WAIT_S_MAX: u64 = 30 * 24 * 3600;

/// Memory overhead of a cached reply, in bytes.
pub const REPLY_OVERHEAD: usize = 128;

/// Limits of a [`SessionTable`](crate::session::SessionTable).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionLimits {
    /// Maximum number of sessions (at least 1), beyond which the least recently used is evicted.
    /// Each uses about `200 + seq_window / 8` bytes.
    pub sessions_max: usize,
    /// Idle time after which a session expires, in log time.
    pub session_expiry: Duration,
    /// Number of sequence numbers (at least 1) that a session accepts, counting from its first
    /// unacknowledged one.
    pub seq_window: u64,
    /// Memory budget for all cached replies in bytes, including [`REPLY_OVERHEAD`] for each.
    pub cache_bytes_max: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            sessions_max: 65_536,
            session_expiry: Duration::from_secs(600),
            seq_window: 1024,
            cache_bytes_max: 20 << 20,
        }
    }
}

/// Everything besides requests that determines the replicated state. A settings entry applies to
/// all later entries, and only the first leader's configuration supplies initial values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Identity of the cluster.
    pub cluster: ClusterId,
    /// The active version of the service. Its number is 0 until an entry sets it.
    pub service: Arc<Descriptor>,
    /// Index of the entry that last changed the service version or format, or 0 if none has.
    pub version_since: LogIndex,
    /// Whether an operator has put the next upgrade on hold.
    pub is_upgrade_held: bool,
    /// Limits of the session table.
    pub sessions: SessionLimits,
    /// Maximum length of a reply in bytes.
    pub reply_max: usize,
    /// Maximum length of a request in bytes.
    pub request_max: usize,
    /// Base seed for the service's random numbers, combined with each operation's serial number.
    pub seed: u64,
    /// The parts of entries that all nodes skip, by log index. [`Log::skip_at`](super::Log::skip_at)
    /// also knows those that are no longer listed.
    pub skipped: BTreeMap<LogIndex, Skip>,
    /// The last entry that has been removed from `skipped`, or 0.
    pub unlisted_skip: LogIndex,
    /// The sorted ids of the builds that may answer clients. Empty in format 1.
    pub builds: Vec<u64>,
    /// Revoked client keys, ordered by number.
    pub revoked: Vec<Revocation>,
    /// The revocations in a backup from when key numbers had 32 bits. No such key works anymore,
    /// but the backup's state hash covers the list, so it stays until the restored cluster starts.
    pub obsolete_revoked: Vec<u32>,
    /// Where this cluster took over the log, by initialization, restore or recovery.
    pub timeline: Timeline,
    /// Limit on the size of the tables, before [deducting](Self::table_quota) the space for keys.
    pub quota: Quota,
    /// The space for idempotency keys. Always the default in format 1.
    pub keys: KeyBudget,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster: ClusterId::UNKNOWN,
            service: Arc::default(),
            version_since: 0,
            is_upgrade_held: false,
            sessions: SessionLimits::default(),
            reply_max: 64 << 10,
            request_max: 64 << 10,
            seed: 0,
            skipped: BTreeMap::new(),
            unlisted_skip: 0,
            builds: Vec::new(),
            revoked: Vec::new(),
            obsolete_revoked: Vec::new(),
            timeline: Timeline::default(),
            quota: Quota::default(),
            keys: KeyBudget::default(),
        }
    }
}

impl Settings {
    /// Whether the cluster id and service version are set, as a settings entry requires.
    pub fn is_complete(&self) -> bool {
        self.cluster.is_complete() && self.service_version() > 0
    }

    /// Whether every member follows the rules of format 2, such as those for ordered writes.
    pub(crate) fn has_format_2(&self) -> bool {
        self.service.format() > Format::FIRST
    }

    /// The *after* extension of the replies to openings and updates, from which a session learns
    /// that it may use that extension itself.
    pub(crate) fn order_signal(&self) -> Option<u16> {
        self.has_format_2().then_some(0)
    }

    /// The active version, or 0 until an entry sets it.
    #[inline]
    pub fn service_version(&self) -> u32 {
        self.service.version()
    }

    /// The space for idempotency keys and their replies in bytes, or `None` in format 1, which has
    /// fixed limits instead.
    pub fn key_budget(&self) -> Option<NonZeroU64> {
        if !self.has_format_2() {
            return None;
        }
        Some(self.keys.bytes())
    }

    /// The quota of the service's own tables, whose default leaves space for the idempotency keys.
    pub fn table_quota(&self) -> Quota {
        // Only a typed service has such keys.
        let budget = self.key_budget().filter(|_| self.service.is_typed());
        let keys = budget.map_or(0, NonZeroU64::get);
        Quota {
            derived: self.quota.derived.map(|bytes| bytes.saturating_sub(keys)),
            ..self.quota
        }
    }

    /// Returns a copy with a different service version number.
    #[must_use]
    pub fn with_service_version(&self, version: u32) -> Self {
        Self {
            service: Arc::new(self.service.with_version(version)),
            ..self.clone()
        }
    }

    /// Encodes the settings as protobuf, deterministically.
    pub fn emit(&self) -> Bytes {
        let SessionLimits {
            sessions_max,
            session_expiry,
            seq_window,
            cache_bytes_max,
        } = self.sessions;
        let [first_index, first_token, began_ns, token_lead, lease_wait_s] =
            self.timeline.to_numbers();

        let callbacks_only = self
            .skipped
            .iter()
            .filter(|(_, skip)| **skip == Skip::CALLBACKS)
            .map(|(index, _)| *index)
            .collect();
        let needs_masks = self
            .skipped
            .values()
            .any(|skip| ![Skip::FIRST, Skip::CALLBACKS].contains(skip));
        let mut skipped_parts = Vec::new();
        if needs_masks {
            skipped_parts.extend(self.skipped.values().map(|skip| skip.to_bits()));
        }

        let message = SettingsMessage {
            cluster: self.cluster.0,
            service: self.service.emit(),
            version_since: self.version_since,
            is_upgrade_held: self.is_upgrade_held,
            sessions_max: sessions_max as u64,
            session_expiry_ns: u64::try_from(session_expiry.as_nanos()).unwrap_or(u64::MAX),
            seq_window,
            reply_cache_bytes_max: cache_bytes_max as u64,
            reply_max: self.reply_max as u64,
            request_max: self.request_max as u64,
            seed: self.seed,
            skipped: self.skipped.keys().copied().collect(),
            spared: callbacks_only,
            skipped_parts,
            unlisted_skip: self.unlisted_skip,
            builds: self.builds.clone(),
            revoked: self.revoked.clone(),
            obsolete_revoked: self.obsolete_revoked.clone(),
            first_index,
            first_token,
            began_ns,
            token_lead,
            lease_wait_s,
            explicit_quota: self.quota.explicit,
            derived_quota: self.quota.derived,
            explicit_key_budget: self.keys.explicit,
            derived_key_budget: self.keys.derived,
        };
        let bytes = message.encode_to_vec();

        // Encoding caps a very large expiry, so leave it out of the comparison.
        let round_trips = |mut parsed: Self| {
            parsed.sessions.session_expiry = session_expiry;
            parsed == *self
        };
        verify!(
            Self::parse(&bytes).is_none_or(round_trips),
            "the encoding has all settings"
        );
        bytes.into()
    }

    /// Decodes untrusted bytes.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let message = SettingsMessage::decode(bytes).ok()?;
        if message.skipped.len().max(message.spared.len()) > SKIPPED_MAX {
            return None;
        }

        let valid_len = |len: u64| {
            usize::try_from(len)
                .ok()
                .filter(|len| (1..=MESSAGE_LEN_MAX).contains(len))
        };
        let skipped = message.skipped.iter().enumerate().map(|(position, index)| {
            let skip = match message.skipped_parts.get(position) {
                Some(bits) => Skip::from_bits(*bits),
                None if message.spared.contains(index) => Skip::CALLBACKS,
                None => Skip::FIRST,
            };
            (*index, skip)
        });

        let settings = Self {
            cluster: ClusterId(message.cluster),
            service: Arc::new(Descriptor::parse(&message.service)?),
            version_since: message.version_since,
            is_upgrade_held: message.is_upgrade_held,
            sessions: SessionLimits {
                sessions_max: usize::try_from(message.sessions_max).ok()?,
                session_expiry: Duration::from_nanos(message.session_expiry_ns),
                seq_window: message.seq_window,
                cache_bytes_max: usize::try_from(message.reply_cache_bytes_max).ok()?,
            },
            reply_max: valid_len(message.reply_max)?,
            request_max: valid_len(message.request_max)?,
            seed: message.seed,
            skipped: skipped.collect(),
            unlisted_skip: message.unlisted_skip,
            builds: message.builds,
            revoked: message.revoked,
            obsolete_revoked: message.obsolete_revoked,
            quota: Quota {
                explicit: message.explicit_quota,
                derived: message.derived_quota,
            },
            keys: KeyBudget {
                explicit: message.explicit_key_budget,
                derived: message.derived_key_budget,
            },
            timeline: Timeline::from_numbers([
                message.first_index,
                message.first_token,
                message.began_ns,
                message.token_lead,
                message.lease_wait_s,
            ]),
        };

        let is_valid = settings.sessions.sessions_max > 0
            && (1..=SEQ_WINDOW_MAX).contains(&settings.sessions.seq_window)
            && settings.revoked.len() + settings.obsolete_revoked.len() <= REVOKED_MAX
            && settings.revoked.is_sorted_by(|a, b| a.key() < b.key())
            && settings.builds.len() <= BUILDS_MAX
            && message.skipped.is_sorted_by(|a, b| a < b);
        if is_valid { Some(settings) } else { None }
    }

    /// The settings that operators can change, as configuration keys and values.
    pub fn values(&self) -> [(&'static str, u64); 8] {
        KEYS.map(|Key { name, get, .. }| (name, get(self)))
    }

    /// Returns a copy with the setting `name` changed to `value`.
    pub fn with_value(&self, name: &str, value: u64) -> Result<Self, SettingError> {
        let Some(key) = KEYS.iter().find(|key| key.name == name) else {
            return Err(SettingError::Unknown {
                name: name.to_owned(),
            });
        };
        let Key { name, min, max, .. } = *key;

        let mut next = self.clone();
        (key.set)(&mut next, value);
        let cache_min = (next.reply_max + REPLY_OVERHEAD) as u64;

        // Nodes would adopt a new limit at different times, and could reject bodies in the log.
        if name == "limits.request_max" && next.request_max != self.request_max {
            return Err(SettingError::Fixed { name });
        }
        // A build of format 1 would drop the field, and so hash other settings than its peers.
        if next.keys.explicit != 0 && !self.has_format_2() {
            return Err(SettingError::NeedsUpgrade { name });
        }
        if !(min..=max).contains(&value) {
            return Err(SettingError::OutOfRange { name, min, max });
        }
        // The reply cache must be able to hold the largest reply.
        if matches!(name, "limits.reply_max" | REPLY_CACHE_KEY)
            && (next.sessions.cache_bytes_max as u64) < cache_min
        {
            return Err(SettingError::OutOfRange {
                name: REPLY_CACHE_KEY,
                min: cache_min,
                max: REPLY_CACHE_BYTES_MAX,
            });
        }

        Ok(next)
    }

    /// Returns a copy that also skips `skip` at `index`, or `None` if that would exceed
    /// [`SKIPPED_MAX`].
    pub fn with_skip(&self, index: LogIndex, skip: Skip) -> Option<Self> {
        let mut next = self.clone();
        next.skipped.insert(index, self.skip_at(index).union(skip));
        if next.skipped.len() > SKIPPED_MAX {
            return None;
        }
        Some(next)
    }

    /// Returns a copy in which `calls` is the verdict on the entry at `index`. For format 2.
    #[must_use]
    pub fn with_verdict(&self, index: LogIndex, calls: Skip) -> Self {
        let mut next = self.clone();
        next.skipped.remove(&index);
        while next.skipped.len() >= RECENT_VERDICTS
            && let Some((oldest, _)) = next.skipped.pop_first()
        {
            next.unlisted_skip = next.unlisted_skip.max(oldest);
        }
        next.skipped.insert(index, calls);
        next
    }

    /// Whether a node with this build may answer clients.
    #[inline]
    pub fn names_build(&self, build: u64) -> bool {
        self.builds.is_empty() || self.builds.contains(&build)
    }

    /// Returns a copy in which the client key `key` is revoked in exactly these `epochs`, so
    /// [`KeyEpochs::NONE`] reinstates it.
    pub fn with_revocation(&self, key: u64, epochs: KeyEpochs) -> Result<Self, SettingError> {
        if key == 0 || key == ClientKey::OWNER {
            return Err(SettingError::Irrevocable { key });
        }

        let mut next = self.clone();
        next.revoked.retain(|revocation| revocation.key() != key);
        if epochs != KeyEpochs::NONE {
            next.revoked.push(Revocation::new(key, epochs));
            next.revoked.sort_by_key(Revocation::key);
        }

        if next.revoked.len() > REVOKED_MAX {
            return Err(SettingError::TooManyRevoked);
        }
        Ok(next)
    }

    /// Returns a copy whose revocations cover only `accepted` epochs, or `None` if they already do.
    pub fn with_revocations_within(&self, accepted: KeyEpochs) -> Option<Self> {
        if self
            .revoked
            .iter()
            .all(|old| accepted.contains(old.epochs()))
        {
            return None;
        }

        let revoked = self
            .revoked
            .iter()
            .map(|old| Revocation::new(old.key(), old.epochs().intersection(accepted)))
            .filter(|new| new.epochs() != KeyEpochs::NONE)
            .collect();
        Some(Self {
            revoked,
            ..self.clone()
        })
    }

    /// Whether any part of the entry at `index` is skipped.
    pub fn has_skip(&self, index: LogIndex) -> bool {
        self.skipped.contains_key(&index)
    }

    /// The skipped parts of the entry at `index`.
    pub fn skip_at(&self, index: LogIndex) -> Skip {
        self.skipped.get(&index).copied().unwrap_or_default()
    }

    /// Whether the client key `key` of `epoch` is revoked.
    #[inline]
    pub fn is_revoked(&self, key: u64, epoch: u8) -> bool {
        !self.revoked.is_empty()
            && Revocation::new(key, KeyEpochs::only(epoch)).is_covered_by(&self.revoked)
            && !mutated!(RevocationIgnored)
    }
}

/// Why a setting could not be changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SettingError {
    /// There is no such setting.
    #[error("there is no setting `{name}`; choose one of {}", KEYS.map(|key| key.name).join(", "))]
    Unknown {
        /// The requested name.
        name: String,
    },
    /// The value is out of range.
    #[error("`{name}` must be from {min} to {max}")]
    OutOfRange {
        /// Name of the setting.
        name: &'static str,
        /// The smallest allowed value.
        min: u64,
        /// The largest allowed value.
        max: u64,
    },
    /// The key is not specific to one client, so it cannot be revoked.
    #[error(
        "key {key} does not belong to a single client; to end its access, use `hovercraft key \
         replace`"
    )]
    Irrevocable {
        /// The client key.
        key: u64,
    },
    /// The list of revoked keys is full.
    #[error(
        "{REVOKED_MAX} keys are already revoked; remove expired ones from the list with --undo, or \
         empty it with `hovercraft key replace`"
    )]
    TooManyRevoked,
    /// The active format has no such setting.
    #[error("`{name}` needs format 2; `hovercraft cluster upgrade` shows what that is waiting for")]
    NeedsUpgrade {
        /// Name of the setting.
        name: &'static str,
    },
    /// The setting is fixed for the lifetime of the cluster.
    #[error("`{name}` is fixed when the cluster starts; changing it requires a new cluster")]
    Fixed {
        /// Name of the setting.
        name: &'static str,
    },
}

#[derive(Clone, Copy)]
struct Key {
    name: &'static str,
    min: u64,
    max: u64,
    get: fn(&Settings) -> u64,
    set: fn(&mut Settings, u64),
}

const REPLY_CACHE_KEY: &str = "limits.reply_cache_bytes_max";
const REPLY_CACHE_BYTES_MAX: u64 = 1 << 36;

/// The bounds match those of the configuration file.
const KEYS: [Key; 8] = [
    Key {
        name: "limits.request_max",
        min: 1,
        max: MESSAGE_LEN_MAX as u64,
        get: |settings| settings.request_max as u64,
        set: |settings, value| settings.request_max = value as usize,
    },
    Key {
        name: "limits.reply_max",
        min: 1,
        max: MESSAGE_LEN_MAX as u64,
        get: |settings| settings.reply_max as u64,
        set: |settings, value| settings.reply_max = value as usize,
    },
    Key {
        name: "limits.sessions_max",
        min: 1,
        max: 1 << 24,
        get: |settings| settings.sessions.sessions_max as u64,
        set: |settings, value| settings.sessions.sessions_max = value as usize,
    },
    Key {
        name: REPLY_CACHE_KEY,
        min: 1,
        max: REPLY_CACHE_BYTES_MAX,
        get: |settings| settings.sessions.cache_bytes_max as u64,
        set: |settings, value| settings.sessions.cache_bytes_max = value as usize,
    },
    Key {
        name: "limits.idempotency_bytes_max",
        min: 0,
        max: 1 << 44,
        get: |settings| settings.keys.explicit,
        set: |settings, value| settings.keys.explicit = value,
    },
    Key {
        name: "timing.session_expiry_s",
        min: SessionTerms::EXPIRY_MAX.as_secs(),
        max: 1 << 32,
        get: |settings| settings.sessions.session_expiry.as_secs(),
        set: |settings, value| settings.sessions.session_expiry = Duration::from_secs(value),
    },
    Key {
        name: "timing.lease_wait_s",
        min: 0,
        max: LEASE_WAIT_S_MAX,
        get: |settings| settings.timeline.lease_wait_s(),
        set: |settings, value| settings.timeline = settings.timeline.with_lease_wait_s(value),
    },
    Key {
        name: "seed",
        min: 0,
        max: u64::MAX,
        get: |settings| settings.seed,
        set: |settings, value| settings.seed = value,
    },
];

/// With a wider [`SessionLimits::seq_window`], a bundle's entry couldn't encode `first_unacked`.
pub(super) const SEQ_WINDOW_MAX: u64 = 1 << 13;

#[derive(Clone, PartialEq, prost::Message)]
struct SettingsMessage {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(bytes = "bytes", tag = "2")]
    service: Bytes,
    #[prost(uint64, tag = "3")]
    sessions_max: u64,
    #[prost(uint64, tag = "4")]
    session_expiry_ns: u64,
    #[prost(uint64, tag = "5")]
    seq_window: u64,
    #[prost(uint64, tag = "6")]
    reply_cache_bytes_max: u64,
    #[prost(uint64, tag = "7")]
    reply_max: u64,
    #[prost(uint64, tag = "8")]
    request_max: u64,
    #[prost(fixed64, tag = "9")]
    seed: u64,
    #[prost(uint64, repeated, tag = "10")]
    skipped: Vec<u64>,
    /// The subset of `skipped` for which only the callbacks are skipped.
    #[prost(uint64, repeated, tag = "11")]
    spared: Vec<u64>,
    /// A [`Skip`] mask for each of `skipped`. Empty unless an operation other than an entry's first
    /// is skipped.
    #[prost(uint64, repeated, tag = "12")]
    skipped_parts: Vec<u64>,
    #[prost(fixed32, repeated, tag = "15")]
    obsolete_revoked: Vec<u32>,
    #[prost(message, repeated, tag = "16")]
    revoked: Vec<Revocation>,
    #[prost(uint64, tag = "20")]
    first_index: u64,
    #[prost(uint64, tag = "21")]
    first_token: u64,
    #[prost(uint64, tag = "22")]
    began_ns: u64,
    #[prost(uint64, tag = "23")]
    token_lead: u64,
    #[prost(uint64, tag = "24")]
    lease_wait_s: u64,
    #[prost(uint64, tag = "30")]
    version_since: u64,
    #[prost(bool, tag = "31")]
    is_upgrade_held: bool,
    #[prost(uint64, optional, tag = "40")]
    explicit_quota: Option<u64>,
    #[prost(uint64, optional, tag = "41")]
    derived_quota: Option<u64>,
    /// Since format 2, like the following fields.
    #[prost(uint64, tag = "42")]
    explicit_key_budget: u64,
    #[prost(uint64, tag = "43")]
    derived_key_budget: u64,
    #[prost(uint64, tag = "44")]
    unlisted_skip: u64,
    #[prost(fixed64, repeated, tag = "45")]
    builds: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use r2p2::wire::BUNDLE_MAX;

    use proptest::prelude::*;

    use super::*;

    fn sample() -> Settings {
        Settings {
            cluster: ClusterId(7 << 32 | 8),
            service: Arc::new(Descriptor::bytewise("book", 2)),
            seed: 9,
            quota: Quota {
                explicit: Some(0),
                derived: Some(6),
            },
            version_since: 7,
            is_upgrade_held: true,
            skipped: [(3, Skip::FIRST), (5, Skip::CALLBACKS)].into(),
            timeline: Timeline::from_numbers([1, 2, 3, 4, 5]),
            ..Settings::default()
        }
    }

    #[test]
    fn settings_are_decoded_unchanged() {
        for settings in [sample(), Settings::default()] {
            assert_eq!(Settings::parse(&settings.emit()), Some(settings));
        }

        assert!(sample().is_complete() && sample().has_skip(5) && !sample().has_skip(4));
        assert!(!sample().with_service_version(0).is_complete());
        assert!(
            !Settings {
                cluster: ClusterId::from_origin(7),
                ..sample()
            }
            .is_complete()
        );
    }

    #[test]
    fn the_longest_settings_stay_within_their_bound() {
        let mut skipped: BTreeMap<_, _> = (u64::MAX - SKIPPED_MAX as u64..u64::MAX)
            .map(|at| (at, Skip::CALLBACKS))
            .collect();
        skipped.insert(u64::MAX - 1, Skip::operation(BUNDLE_MAX - 1));
        let service = Arc::new(Descriptor::bytewise(&"x".repeat(DESCRIPTOR_LEN_MAX - 7), 1));
        let revoked = (1..=REVOKED_MAX as u64)
            .map(|key| Revocation::new(key, KeyEpochs::ALL))
            .collect();
        let longest = Settings {
            service,
            skipped,
            revoked,
            ..sample()
        }
        .emit();
        assert!(
            Settings::parse(&longest).is_some() && longest.len() <= SETTINGS_LEN_MAX,
            "{}",
            longest.len()
        );
    }

    #[test]
    fn values_out_of_range_are_refused() {
        let sessions = SessionLimits::default();
        let many = |count: u64| Settings {
            skipped: (0..count).map(|index| (index, Skip::FIRST)).collect(),
            ..sample()
        };
        assert!(Settings::parse(&many(SKIPPED_MAX as u64).emit()).is_some());
        for wrong in [
            many(SKIPPED_MAX as u64 + 1),
            Settings {
                reply_max: 0,
                ..sample()
            },
            Settings {
                reply_max: MESSAGE_LEN_MAX + 1,
                ..sample()
            },
            Settings {
                request_max: MESSAGE_LEN_MAX + 1,
                ..sample()
            },
            Settings {
                sessions: SessionLimits {
                    sessions_max: 0,
                    ..sessions
                },
                ..sample()
            },
            Settings {
                sessions: SessionLimits {
                    seq_window: 0,
                    ..sessions
                },
                ..sample()
            },
            Settings {
                sessions: SessionLimits {
                    seq_window: SEQ_WINDOW_MAX + 1,
                    ..sessions
                },
                ..sample()
            },
        ] {
            assert_eq!(Settings::parse(&wrong.emit()), None, "{wrong:?}");
        }
    }

    #[test]
    fn the_budget_for_keys_starts_with_format_2() {
        const NAME: &str = "limits.idempotency_bytes_max";
        let with = |format| Settings {
            service: Arc::new(sample().service.with_format(format)),
            ..sample()
        };

        assert_eq!(with(Format::FIRST).key_budget(), None);
        assert_eq!(
            with(Format::FIRST).with_value(NAME, 1),
            Err(SettingError::NeedsUpgrade { name: NAME })
        );

        let mut second = with(Format::SECOND).with_value(NAME, 5).unwrap();
        second.keys.derived = 7;
        assert_eq!(Settings::parse(&second.emit()), Some(second.clone()));
        assert_eq!(second.key_budget(), NonZeroU64::new(5));
        assert_eq!(second.table_quota(), second.quota, "no typed service");
    }

    #[test]
    fn operators_change_one_value_within_its_bounds() {
        for (name, value) in sample().values() {
            assert_eq!(sample().with_value(name, value), Ok(sample()));
        }

        let changed = sample().with_value("limits.sessions_max", 4).unwrap();
        assert_eq!(
            (
                changed.sessions.sessions_max,
                Settings::parse(&changed.emit())
            ),
            (4, Some(changed.clone()))
        );

        for (name, value) in [
            ("limits.sessions_max", 0),
            ("timing.session_expiry_s", 119),
            (REPLY_CACHE_KEY, 1000),
        ] {
            assert!(
                matches!(
                    sample().with_value(name, value),
                    Err(SettingError::OutOfRange { .. })
                ),
                "{name}"
            );
        }

        let unknown = sample()
            .with_value("limits.session_max", 1)
            .unwrap_err()
            .to_string();
        assert!(
            unknown.contains("`limits.session_max`") && unknown.contains("limits.sessions_max,"),
            "{unknown}"
        );
    }

    #[test]
    fn skipped_entries_at_the_limit_and_one_past_it() {
        assert_eq!(sample().with_skip(3, Skip::FIRST), Some(sample()));
        let full = Settings {
            skipped: (1..=SKIPPED_MAX as u64)
                .map(|index| (index, Skip::FIRST))
                .collect(),
            ..sample()
        };
        assert!(
            full.with_skip(1, Skip::FIRST).is_some() && full.with_skip(0, Skip::FIRST).is_none()
        );
    }

    #[test]
    fn decisions_about_one_entry_add_up_and_survive_the_encoding() {
        let next = sample().with_skip(5, Skip::operation(7)).unwrap();
        assert_eq!(next.skip_at(5), Skip::CALLBACKS.union(Skip::operation(7)));
        assert_eq!(Settings::parse(&next.emit()), Some(next));

        for skipped in [vec![5, 3], vec![3, 3]] {
            let message = SettingsMessage {
                skipped,
                ..SettingsMessage::decode(sample().emit()).unwrap()
            };
            assert_eq!(Settings::parse(&message.encode_to_vec()), None);
        }
    }

    #[test]
    fn revoked_keys_at_the_limit_and_one_past_it() {
        let full = (2..REVOKED_MAX as u64 + 2)
            .try_fold(sample(), |all, key| {
                all.with_revocation(key, KeyEpochs::ALL)
            })
            .unwrap();
        assert_eq!(
            (
                Settings::parse(&full.emit()),
                full.with_revocation(2, KeyEpochs::ALL)
            ),
            (Some(full.clone()), Ok(full.clone()))
        );
        assert_eq!(
            full.with_revocation(9999, KeyEpochs::ALL),
            Err(SettingError::TooManyRevoked)
        );
        assert!(
            full.with_revocation(2, KeyEpochs::NONE)
                .unwrap()
                .with_revocation(9999, KeyEpochs::ALL)
                .is_ok()
        );
        assert!(
            sample()
                .with_revocation(ClientKey::OWNER, KeyEpochs::ALL)
                .is_err()
        );
    }

    #[test]
    fn a_revocation_shrinks_with_the_accepted_epochs() {
        let [old, new] = [15, 1].map(KeyEpochs::only);
        let both = old.union(new);
        let settings = sample().with_revocation(8, both).unwrap();
        let settings = settings.with_revocation(7, old).unwrap();
        let keys = [(7, 15), (7, 1), (8, 15), (8, 1), (7 | 1 << 32, 15)];
        assert_eq!(
            keys.map(|(key, epoch)| settings.is_revoked(key, epoch)),
            [true, false, true, true, false]
        );

        assert_eq!(settings.with_revocations_within(both), None);
        let dropped = settings.with_revocations_within(new).unwrap();
        assert_eq!(dropped.revoked, [Revocation::new(8, new)]);
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            if let Some(settings) = Settings::parse(&bytes) {
                prop_assert_eq!(Settings::parse(&settings.emit()), Some(settings));
            }
        }
    }
}
