//! The metadata stored with a snapshot, which holds what a node needs to resume the protocol from
//! that point. It's encoded in network byte order:
//!
//! | Bytes | Contents |
//! |---|---|
//! | 2 | format version ([`VERSION`]) |
//! | 8, 8 | index and term of the last entry |
//! | 8 | a term in which that entry was known to be committed |
//! | 8 | log time of that entry, in nanoseconds |
//! | 4, n | length and bytes of the membership at that index |
//! | 4, n | length and bytes of the settings at that index |
//! | 4 | number of sessionless requests |
//! | 42 each | recently ordered sessionless requests, oldest first |
//!
//! Each request is a client address (16) and port (2), an age in nanoseconds (8), and an identity
//! (16). From format 2 on, the settings' bytes end with one more protobuf field, the [`UsedKeys`].

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;
use r2p2::{Address, Digest, Instant};

use crate::id::{ClusterId, LogIndex, Term};
use crate::in_flight::sessionless_dedup::{SessionlessDedup, SessionlessDedupLimits};
use crate::log::Log;
use crate::log::settings::Settings;
use crate::log::used_keys::UsedKeys;
use crate::membership::Membership;
use crate::mixing::{mix, mix_bytes};
use crate::service::Descriptor;
use crate::snapshot::SnapshotInfo;
use crate::storage::StorageError;

/// The only format version that this build reads and writes.
pub(crate) const VERSION: u16 = 4;

/// Limits the sessionless requests that a snapshot lists for deduplication. A restored node may
/// execute a late duplicate of an older one; clients that can't accept that use a session.
pub(crate) const SESSIONLESS_MAX: usize = 65_536;

const FIXED_HEADER_LEN: usize = 2 + 4 * 8;

const REQUEST_LEN: usize = Address::LEN + 8 + 16;
const LENGTH_FIELDS_LEN: usize = 3 * size_of::<u32>();

/// Metadata of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// Index of the last log entry that the snapshot covers.
    pub index: LogIndex,
    /// Term of the last entry.
    pub term: Term,
    /// A term in which the last entry was known to be committed, namely that of the node taking the
    /// snapshot. Leaders of this and later terms have the entry, but earlier ones may have a
    /// different one.
    pub known_in: Term,
    /// Log time of the last entry.
    pub log_time: Instant,
    /// The membership as of the last entry.
    pub membership: Membership,
    /// The settings as of the last entry. The state has its own copy, which its hash covers. A
    /// restored cluster starts with this one, so a replay adds the later revocations here.
    pub settings: Settings,
    /// The client keys that the node has seen in use.
    pub used_keys: UsedKeys,
    /// The recent sessionless writes up to the last entry, oldest first.
    pub sessionless: Vec<SessionlessWrite>,
}

/// A field that [`Settings::parse`] skips. Adding it there keeps the metadata readable for release
/// 0.1, which has to find the format in the settings before it can refuse the snapshot.
#[derive(prost::Message)]
struct UsedKeysField {
    #[prost(fixed64, repeated, tag = "1000")]
    keys: Vec<u64>,
}

/// A sessionless write that a snapshot lists for deduplication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionlessWrite {
    /// The address that sent the write.
    pub client: Address,
    /// The digest that identifies the write and its duplicates.
    pub identity: Digest,
    /// How long before the snapshot the write was ordered.
    pub age: Duration,
}

impl Meta {
    /// Parses metadata, and checks that it belongs to the snapshot `info`.
    pub(crate) fn parse_for_snapshot(
        info: &SnapshotInfo,
        meta: Option<&[u8]>,
    ) -> Result<Self, StorageError> {
        if let Some(found) = meta.and_then(version_of).filter(|found| *found != VERSION) {
            return Err(StorageError::Version {
                found,
                known: VERSION,
            });
        }

        meta.and_then(Self::parse)
            .filter(|meta| (meta.index, meta.term) == (info.index, info.term))
            .ok_or_else(|| {
                StorageError::Damaged(format!(
                    "the metadata of the snapshot of entry {} cannot be read",
                    info.index
                ))
            })
    }

    /// Rebuilds the sessionless deduplication table. The snapshot's age is unknown, so requests
    /// stay in it a little longer than necessary.
    pub(crate) fn to_sessionless_dedup(
        &self,
        now: Instant,
        limits: SessionlessDedupLimits,
    ) -> SessionlessDedup {
        let mut dedup = SessionlessDedup::new(limits);
        let mut ordered_at = Instant::ZERO;
        for SessionlessWrite {
            client,
            identity,
            age,
        } in &self.sessionless
        {
            // Enforce oldest-first order even if the ages contradict it.
            ordered_at = ordered_at.max(now - *age);
            dedup.remember(ordered_at, *client, *identity);
        }
        dedup
    }

    /// Returns the empty log that follows this snapshot.
    ///
    /// The log gets the snapshot's membership, because a node that joined later received
    /// `configured` from the leader, with addresses that may differ from the log's. Only the
    /// initial membership comes from `configured`, since no entry records it and its addresses may
    /// have changed.
    pub(crate) fn log_after(&self, configured: &Membership) -> Log {
        let is_initial = self.membership.epoch == 1 && configured.epoch == 1;
        let membership = if is_initial {
            configured
        } else {
            &self.membership
        };
        Log::starting_after((self.index, self.term), membership.clone())
            .with_settings(self.settings.clone())
            .with_used_keys(self.used_keys.clone())
            .with_time(self.log_time)
    }

    /// Encodes the metadata.
    pub fn emit(&self) -> Bytes {
        let membership = self.membership.emit();
        let mut settings = self.settings.emit().to_vec();
        if self.settings.has_format_2() {
            let keys = self.used_keys.to_vec();
            settings.extend(UsedKeysField { keys }.encode_to_vec());
        }
        let len = FIXED_HEADER_LEN
            + LENGTH_FIELDS_LEN
            + membership.len()
            + settings.len()
            + REQUEST_LEN * self.sessionless.len();
        let mut buf = Vec::with_capacity(len);

        buf.put_u16(VERSION);
        for number in [
            self.index,
            self.term,
            self.known_in,
            self.log_time.as_nanos(),
        ] {
            buf.put_u64(number);
        }

        buf.put_u32(membership.len() as u32);
        buf.put_slice(&membership);
        buf.put_u32(settings.len() as u32);
        buf.put_slice(&settings);

        buf.put_u32(self.sessionless.len() as u32);
        for SessionlessWrite {
            client,
            identity,
            age,
        } in &self.sessionless
        {
            buf.put_slice(&client.to_bytes());
            buf.put_u64(u64::try_from(age.as_nanos()).unwrap_or(u64::MAX));
            buf.put_u128(identity.0);
        }

        buf.into()
    }

    /// Parses metadata, returning `None` if it's malformed or in another format version.
    pub fn parse(mut buf: &[u8]) -> Option<Self> {
        if !has_supported_version(buf) {
            return None;
        }

        buf.advance(size_of_val(&VERSION));
        let index = buf.try_get_u64().ok()?;
        let term = buf.try_get_u64().ok()?;
        let known_in = buf.try_get_u64().ok()?;
        let log_time = buf.try_get_u64().ok()?;

        let membership_len = buf.try_get_u32().ok()? as usize;
        let (membership, mut buf) = buf.split_at_checked(membership_len)?;
        let membership = Membership::parse(membership)?;
        let settings_len = buf.try_get_u32().ok()? as usize;
        let (settings, mut buf) = buf.split_at_checked(settings_len)?;
        let used_keys = UsedKeysField::decode(settings).ok()?.keys;
        let settings = Settings::parse(settings)?;

        let count = buf.try_get_u32().ok()? as usize;
        if buf.len() != count.checked_mul(REQUEST_LEN)? || known_in < term {
            return None;
        }

        let sessionless = (0..count).map(|_| {
            let ip = buf.try_get_u128().ok()?;
            let port = buf.try_get_u16().ok()?;
            let age = Duration::from_nanos(buf.try_get_u64().ok()?);
            let identity = Digest(buf.try_get_u128().ok()?);
            Some(SessionlessWrite {
                client: Address::v6(ip.into(), port),
                identity,
                age,
            })
        });
        let sessionless = sessionless.collect::<Option<_>>()?;
        let log_time = Instant::from_nanos(log_time);

        Some(Self {
            index,
            term,
            known_in,
            log_time,
            membership,
            settings,
            used_keys: used_keys.into_iter().collect(),
            sessionless,
        })
    }
}

/// Rewrites a snapshot's metadata for a new cluster that starts from it.
///
/// `membership` maps the old members to the new ones. Sessionless requests are dropped, because
/// only the old cluster's clients could retransmit them. Members are restored separately, so each
/// derives the upper half of the new cluster id from the snapshot and the membership. The first
/// leader chooses the lower half.
///
/// Returns the new metadata, membership and initial term, or `None` if `meta` can't be parsed.
pub fn for_new_group(
    meta: &[u8],
    membership: &dyn Fn(&Membership) -> Membership,
) -> Option<(Bytes, Membership, Term)> {
    let meta = Meta::parse(meta)?;
    let membership = membership(&meta.membership);
    let known_in = meta.known_in;

    let hash = mix(&[mix_bytes(&meta.emit()), mix_bytes(&membership.emit())]);
    let cluster = ClusterId::from_origin((hash >> 32) as u32);

    let settings = Settings {
        cluster,
        ..meta.settings
    };
    let new_meta = Meta {
        membership: membership.clone(),
        settings,
        sessionless: Vec::new(),
        ..meta
    };
    Some((new_meta.emit(), membership, known_in))
}

/// Returns the id of the cluster that took a snapshot, or `None` if `meta` can't be parsed.
pub fn cluster_of_snapshot(meta: &[u8]) -> Option<ClusterId> {
    Meta::parse(meta).map(|meta| meta.settings.cluster)
}

/// Returns the descriptor of a snapshot's service, or `None` if `meta` can't be parsed.
pub fn service_of_snapshot(meta: &[u8]) -> Option<Arc<Descriptor>> {
    Meta::parse(meta).map(|meta| meta.settings.service)
}

pub(crate) fn has_supported_version(meta: &[u8]) -> bool {
    version_of(meta) == Some(VERSION)
}

pub(crate) fn version_of(mut meta: &[u8]) -> Option<u16> {
    meta.try_get_u16().ok()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;
    use crate::Format;
    use crate::backup::Restored;
    use crate::id::{Incarnation, MemberId, NodeId};
    use crate::membership::Addresses;
    use crate::snapshot::SnapshotInfo;
    use crate::storage::StorageError;

    fn sample() -> Meta {
        let at = |port| Address::v4(Ipv4Addr::LOCALHOST, port);
        let member = MemberId::new(NodeId(1), Incarnation(2));
        let addresses = Addresses {
            peers: at(1),
            requests: at(2),
            group_requests: None,
        };
        Meta {
            index: 7,
            term: 3,
            known_in: 4,
            log_time: Instant::from_nanos(99),
            membership: Membership::from_voters([(member, addresses)]),
            settings: Settings::default().with_service_version(2),
            used_keys: UsedKeys::default(),
            sessionless: vec![
                SessionlessWrite {
                    client: at(9),
                    identity: Digest(5),
                    age: Duration::from_nanos(3),
                },
                SessionlessWrite {
                    client: at(8),
                    identity: Digest(6),
                    age: Duration::ZERO,
                },
            ],
        }
    }

    #[test]
    fn parsing_inverts_writing_and_refuses_any_other_length() {
        let bytes = sample().emit();
        assert_eq!(Meta::parse(&bytes), Some(sample()));
        for len in 0..bytes.len() {
            assert_eq!(Meta::parse(&bytes[..len]), None);
        }
        assert_eq!(Meta::parse(&[&bytes[..], &[0]].concat()), None);
    }

    #[test]
    fn the_used_keys_are_stored_from_format_2_on() {
        let mut meta = sample();
        meta.used_keys = [9, 7].into_iter().collect();
        assert_eq!(meta.emit(), sample().emit());

        meta.settings.service = Arc::new(meta.settings.service.with_format(Format::SECOND));
        let parsed = Meta::parse(&meta.emit()).unwrap();
        assert_eq!(parsed, meta);
        assert!(parsed.log_after(&meta.membership).used_keys().contains(7));
    }

    #[test]
    fn another_format_version_is_refused() {
        let mut bytes = sample().emit().to_vec();
        assert!(has_supported_version(&bytes));
        bytes[1] += 1;
        assert!(!has_supported_version(&bytes) && Meta::parse(&bytes).is_none());

        let info = SnapshotInfo {
            id: 1,
            index: sample().index,
            term: sample().term,
            len: 9,
        };
        let newer = Err(StorageError::Version {
            found: VERSION + 1,
            known: VERSION,
        });
        assert_eq!(Meta::parse_for_snapshot(&info, Some(&bytes)), newer);
        assert_eq!(
            Meta::parse_for_snapshot(&info, Some(&sample().emit())),
            Ok(sample())
        );
        assert!(matches!(
            Meta::parse_for_snapshot(&info, Some(&[])),
            Err(StorageError::Damaged(_))
        ));
    }

    #[test]
    fn only_the_first_membership_gets_the_addresses_of_the_start() {
        let mut meta = sample();
        let mut started = sample().membership;
        for member in started.members.values_mut() {
            member.addresses.peers = member.addresses.requests;
        }
        assert_eq!(meta.log_after(&started).membership(), &started);

        meta.membership.epoch = 5;
        started.epoch = 5;
        assert_eq!(meta.log_after(&started).membership(), &meta.membership);
    }

    #[test]
    fn an_entry_known_in_a_term_before_its_own_is_refused() {
        let wrong = Meta {
            known_in: 2,
            ..sample()
        };
        assert_eq!(Meta::parse(&wrong.emit()), None);
    }

    #[test]
    fn a_restored_node_starts_in_the_term_in_which_the_entry_was_known() {
        let meta = sample();
        let info = SnapshotInfo {
            id: 1,
            index: meta.index,
            term: meta.term,
            len: 9,
        };
        let restored = Restored::new(NodeId(1), &meta.membership, &info, &meta.emit()).unwrap();
        assert_eq!((info.term, restored.term), (3, 4));
    }

    proptest! {
        #[test]
        fn parsing_never_panics(
            mut bytes in prop::collection::vec(any::<u8>(), 0..300),
            has_version in any::<bool>(),
        ) {
            if has_version && bytes.len() > 2 {
                bytes[..2].copy_from_slice(&VERSION.to_be_bytes());
            }
            _ = Meta::parse(&bytes);
        }
    }
}
