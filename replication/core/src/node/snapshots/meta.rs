//! Metadata of a snapshot, with which the node core continues from it. In network byte order:
//!
//! | bytes | contents |
//! |---|---|
//! | 2 | format version ([`VERSION`]) |
//! | 8, 8 | index and term of the last entry |
//! | 8 | a term in which that entry was known to be committed |
//! | 8 | log time of its last entry, in nanoseconds |
//! | 4, n | length and bytes of the membership at that index |
//! | 4, n | length and bytes of the settings at that index |
//! | 4 | number of sessionless requests |
//! | 42 each | sessionless requests that were ordered lately, the oldest first |
//!
//! Each sessionless request has the client's address (16) and port (2), its age in nanoseconds (8),
//! and its identity (16).

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use r2p2::{Address, Digest, Instant};

use crate::id::{ClusterId, LogIndex, Term};
use crate::log::Log;
use crate::log::settings::Settings;
use crate::membership::Membership;
use crate::mixing::{mix, mix_bytes};
use crate::requests::sessionless_dedup::{SessionlessDedup, SessionlessDedupLimits};
use crate::service::Descriptor;
use crate::snapshot::SnapshotInfo;
use crate::storage::StorageError;

/// The only format version that this program writes and reads.
pub(crate) const VERSION: u16 = 4;

/// Maximum number of recent requests from clients without a session that a snapshot lists for
/// deduplication. Older requests are not listed, so a node restored from the snapshot may execute a
/// late duplicate of one. Clients that need more protection use a session.
pub(crate) const SESSIONLESS_MAX: usize = 65_536;

/// Length in bytes of the fixed fields that precede the membership in a snapshot's encoded
/// metadata.
const HEAD_LEN: usize = 2 + 4 * 8;

/// Encoded length of one sessionless request in a snapshot's metadata, in bytes.
const REQUEST_LEN: usize = Address::LEN + 8 + 16;

/// Metadata of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// Index of the last log entry that the snapshot covers.
    pub index: LogIndex,
    /// Term of the last entry.
    pub term: Term,
    /// A term in which the snapshot's last entry was known to be committed: the term of the node
    /// that took the snapshot. The leaders of this and all later terms have that entry. The leader
    /// of an earlier term may have another entry at its index.
    pub known_in: Term,
    /// The timestamp that the leader wrote into the last entry that the snapshot covers.
    pub log_time: Instant,
    /// The cluster's membership as of the last log entry that the snapshot covers.
    pub membership: Membership,
    /// The replicated cluster settings as of the last log entry that the snapshot includes.
    pub settings: Settings,
    /// The recent writes of clients without a session, kept for deduplication: (client address,
    /// hash that identifies the request, age). The list is oldest first, and ends at the last log
    /// entry that the snapshot covers.
    pub sessionless: Vec<(Address, Digest, Duration)>,
}

impl Meta {
    /// Parses the metadata of the snapshot `info`.
    ///
    /// # Errors
    /// [`StorageError::Version`] if it has another format version. [`StorageError::Damaged`] if it
    /// is missing, is malformed, or belongs to another snapshot.
    pub(crate) fn of(info: &SnapshotInfo, meta: Option<&[u8]>) -> Result<Self, StorageError> {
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

    /// Rebuilds the deduplication table of sessionless requests as it was when the snapshot was
    /// taken. The requests stay in it a little longer than necessary, because the age of the
    /// snapshot is not known.
    pub(crate) fn remembered(
        &self,
        now: Instant,
        limits: SessionlessDedupLimits,
    ) -> SessionlessDedup {
        let mut dedup = SessionlessDedup::new(limits);
        let mut last = Instant::ZERO;
        for (client, identity, age) in &self.sessionless {
            // They are listed from the oldest to the newest. Ages that contradict this are
            // corrected.
            last = last.max(now - *age);
            dedup.remember(last, *client, *identity);
        }
        dedup
    }

    /// Returns the empty log with which a node continues after this snapshot.
    ///
    /// The log normally gets the snapshot's membership rather than `configured`, the membership
    /// with which the node was started. A node that has joined later got `configured` from the
    /// leader, so its addresses may differ from those in the log.
    ///
    /// The log gets `configured` only if the group still has its initial membership. No log entry
    /// records that membership, and its addresses may have changed since the snapshot.
    pub(crate) fn log_after(&self, configured: &Membership) -> Log {
        let is_first = self.membership.epoch == 1 && configured.epoch == 1;
        let membership = if is_first {
            configured
        } else {
            &self.membership
        };
        Log::after((self.index, self.term), membership.clone())
            .with_settings(self.settings.clone())
            .with_time(self.log_time)
    }

    /// Encodes the metadata as a snapshot stores it.
    pub fn emit(&self) -> Bytes {
        let membership = self.membership.emit();
        let settings = self.settings.emit();
        let mut to = Vec::with_capacity(
            HEAD_LEN
                + 12
                + membership.len()
                + settings.len()
                + REQUEST_LEN * self.sessionless.len(),
        );
        to.put_u16(VERSION);
        for number in [
            self.index,
            self.term,
            self.known_in,
            self.log_time.as_nanos(),
        ] {
            to.put_u64(number);
        }
        to.put_u32(membership.len() as u32);
        to.put_slice(&membership);
        to.put_u32(settings.len() as u32);
        to.put_slice(&settings);
        to.put_u32(self.sessionless.len() as u32);
        for (client, identity, age) in &self.sessionless {
            to.put_slice(&client.to_bytes());
            to.put_u64(u64::try_from(age.as_nanos()).unwrap_or(u64::MAX));
            to.put_u128(identity.0);
        }
        to.into()
    }

    /// Parses metadata; `None` if the bytes are malformed or of another format version.
    pub fn parse(mut from: &[u8]) -> Option<Self> {
        if !is_readable(from) {
            return None;
        }
        from.advance(2);
        let mut number = || from.try_get_u64().ok();
        let index = number()?;
        let term = number()?;
        let known_in = number()?;
        let log_time = number()?;
        let membership_len = from.try_get_u32().ok()? as usize;
        let (membership, mut from) = from.split_at_checked(membership_len)?;
        let membership = Membership::parse(membership)?;
        let settings_len = from.try_get_u32().ok()? as usize;
        let (settings, mut from) = from.split_at_checked(settings_len)?;
        let settings = Settings::parse(settings)?;
        let count = from.try_get_u32().ok()? as usize;
        if from.len() != count.checked_mul(REQUEST_LEN)? || known_in < term {
            return None;
        }
        let sessionless = (0..count).map(|_| {
            let client = Address::v6(from.try_get_u128().ok()?.into(), from.try_get_u16().ok()?);
            let age = Duration::from_nanos(from.try_get_u64().ok()?);
            Some((client, Digest(from.try_get_u128().ok()?), age))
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
            sessionless,
        })
    }
}

/// Rewrites the metadata of a snapshot for a new cluster that starts from that snapshot.
/// `membership` maps the old members to the new ones. The deduplication records of sessionless
/// requests are dropped, because only clients of the old cluster could retransmit those requests.
///
/// The new cluster gets its own id. Its members are restored separately, so each derives the upper
/// half of that id from the snapshot and the membership. The first leader chooses the lower half.
///
/// Returns the new metadata, the new membership and the members' initial term; `None` if `meta`
/// cannot be parsed.
pub fn for_new_group(
    meta: &[u8],
    membership: &dyn Fn(&Membership) -> Membership,
) -> Option<(Bytes, Membership, Term)> {
    let meta = Meta::parse(meta)?;
    let membership = membership(&meta.membership);
    let known_in = meta.known_in;
    let hash = mix(&[mix_bytes(&meta.emit()), mix_bytes(&membership.emit())]);
    let cluster = ClusterId::of_origin((hash >> 32) as u32);
    let settings = Settings {
        cluster,
        ..meta.settings
    };
    let founded = Meta {
        membership: membership.clone(),
        settings,
        sessionless: Vec::new(),
        ..meta
    };
    Some((founded.emit(), membership, known_in))
}

/// Returns the id of the cluster that took the snapshot with the metadata `meta`; `None` if `meta`
/// cannot be parsed.
pub fn cluster_of_snapshot(meta: &[u8]) -> Option<ClusterId> {
    Meta::parse(meta).map(|meta| meta.settings.cluster)
}

/// Reads from a snapshot's encoded metadata `meta` which service the snapshot belongs to: its name,
/// version and type schemas. Returns `None` if `meta` cannot be parsed.
pub fn service_of_snapshot(meta: &[u8]) -> Option<Arc<Descriptor>> {
    Meta::parse(meta).map(|meta| meta.settings.service)
}

/// Whether metadata that begins with these bytes has the format version that this program reads.
pub(crate) fn is_readable(from: &[u8]) -> bool {
    version_of(from) == Some(VERSION)
}

/// Format version of metadata that begins with these bytes; `None` if they are too short.
pub(crate) fn version_of(mut from: &[u8]) -> Option<u16> {
    from.try_get_u16().ok()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;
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
            membership: Membership::of_voters([(member, addresses)]),
            settings: Settings::default().with_service_version(2),
            sessionless: vec![
                (at(9), Digest(5), Duration::from_nanos(3)),
                (at(8), Digest(6), Duration::ZERO),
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
    fn another_format_version_is_refused() {
        let mut bytes = sample().emit().to_vec();
        assert!(is_readable(&bytes));
        bytes[1] += 1;
        assert!(!is_readable(&bytes) && Meta::parse(&bytes).is_none());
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
        assert_eq!(Meta::of(&info, Some(&bytes)), newer);
        assert_eq!(Meta::of(&info, Some(&sample().emit())), Ok(sample()));
        assert!(matches!(
            Meta::of(&info, Some(&[])),
            Err(StorageError::Damaged(_))
        ));
    }

    #[test]
    fn only_the_first_membership_gets_the_addresses_of_the_start() {
        let mut meta = sample();
        let mut started = sample().membership;
        started
            .members
            .values_mut()
            .for_each(|member| member.addresses.peers = member.addresses.requests);
        assert_eq!(meta.log_after(&started).membership(), &started);
        (meta.membership.epoch, started.epoch) = (5, 5);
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
        fn parsing_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..300), has_version in any::<bool>()) {
            if has_version && bytes.len() > 2 {
                bytes[..2].copy_from_slice(&VERSION.to_be_bytes());
            }
            _ = Meta::parse(&bytes);
        }
    }
}
