//! Lets an archiver copy executed log entries
//! (docs/internals/protocol/archive.md#archive-and-replay).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use crate::applier::StateDigest;
use crate::id::{BuildInfo, LogIndex, Term};
use crate::log::clock::LogClock;
use crate::log::settings::Revocation;
use crate::storage::hashes::StateHash;

/// Distinguishes a report from a refusal: no protobuf message starts with this byte.
const REPORT_PREFIX: u8 = 0xfe;

/// Requests a piece of the concatenated [records](crate::storage::StoredRecord) of a log range.
/// Byte offsets let a client pipeline queries without knowing the entry sizes.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Entries {
    /// Index of the first entry.
    #[prost(uint64, tag = "1")]
    pub first: LogIndex,
    /// Index of the last entry. `None` means the last executed one, and requests a [`LogStatus`].
    #[prost(uint64, optional, tag = "2")]
    pub last: Option<LogIndex>,
    /// Byte offset from the start of the first record.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
}

impl Entries {
    /// Maximum bytes between the end of the first record and the piece, to bound the log scan.
    pub const DISTANCE_MAX: u64 = 512 << 10;
}

/// The reply to [`Entries`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct EntriesReport {
    /// The cluster that owns the log.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// Up to [`CHUNK_LEN`](crate::snapshot::CHUNK_LEN) bytes. Shorter only at the end of the range,
    /// or if the next entry isn't in memory, in which case the node tries to load it.
    #[prost(bytes = "bytes", tag = "2")]
    pub piece: Bytes,
    /// Present if [`Entries::last`] was `None`.
    #[prost(message, optional, tag = "3")]
    pub status: Option<LogStatus>,
}

/// The state of a node's executed log.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LogStatus {
    /// Whether the node is the leader.
    #[prost(bool, tag = "1")]
    pub is_leader: bool,
    /// Index of the oldest retained entry.
    #[prost(uint64, tag = "2")]
    pub oldest: LogIndex,
    /// Index of the last executed entry.
    #[prost(uint64, tag = "3")]
    pub executed: LogIndex,
    /// Term of the entry before the range, or of the last executed entry if that is earlier. `None`
    /// if no longer known.
    #[prost(uint64, optional, tag = "4")]
    pub previous_term: Option<Term>,
    /// The clock after the last executed entry.
    #[prost(message, required, tag = "5")]
    pub clock: LogClock,
    /// Replaying from a backup older than this index may fail. It marks a version change, which
    /// later builds may be unable to repeat, or the point where diverged replicas agreed again.
    #[prost(uint64, tag = "6")]
    pub base_min: LogIndex,
    /// The latest state hash confirmed by a quorum.
    #[prost(message, optional, tag = "7")]
    pub hash: Option<ConfirmedHash>,
    /// The [skipped parts](crate::Skip::to_bits) of the requested entries, by index. A reader can't
    /// infer them, because skips are recorded later in the log.
    #[prost(btree_map = "uint64, uint64", tag = "8")]
    pub skips: BTreeMap<LogIndex, u64>,
    /// Revoked client keys.
    #[prost(message, repeated, tag = "9")]
    pub revoked: Vec<Revocation>,
}

/// A [`StateHash`] confirmed by a quorum.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ConfirmedHash {
    #[prost(uint64, tag = "1")]
    index: LogIndex,
    #[prost(fixed64, tag = "2")]
    replies: u64,
    #[prost(fixed64, optional, tag = "3")]
    state: Option<u64>,
    #[prost(bool, tag = "4")]
    is_of_tables: bool,
}

impl ConfirmedHash {
    /// Index of the last entry that the hash covers.
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// Whether `digest`, computed by this `version` of the service, is consistent with the hash.
    pub fn matches(&self, digest: StateDigest, version: u32) -> bool {
        let local = digest.to_comparable(BuildInfo { version, build: 0 });
        let confirmed = StateHash {
            index: self.index,
            replies: self.replies,
            state: self.state,
            is_table_hash: self.is_of_tables,
            fields: None,
            ..local
        };
        !local.contradicts(&confirmed)
    }
}

impl From<StateHash> for ConfirmedHash {
    fn from(hash: StateHash) -> Self {
        Self {
            index: hash.index,
            replies: hash.replies,
            state: hash.state,
            is_of_tables: hash.is_table_hash,
        }
    }
}

impl EntriesReport {
    /// Encodes the report.
    pub fn emit(&self) -> Bytes {
        let mut buf = Vec::with_capacity(1 + self.encoded_len());
        buf.push(REPORT_PREFIX);
        self.encode(&mut buf).expect("a vector grows as needed");
        buf.into()
    }

    /// Decodes a report.
    pub fn parse(bytes: &Bytes) -> Option<Self> {
        if bytes.first() != Some(&REPORT_PREFIX) {
            return None;
        }
        Self::decode(bytes.slice(1..)).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::admin::{AdminReply, RefusalReason};

    #[test]
    fn reports_and_refusals_are_not_mistaken_for_each_other() {
        let status = LogStatus {
            executed: 9,
            skips: [(4, 3)].into(),
            ..LogStatus::default()
        };
        let report = EntriesReport {
            cluster: 7,
            piece: vec![1; 100].into(),
            status: Some(status),
        };

        assert_eq!(EntriesReport::parse(&report.emit()), Some(report.clone()));
        assert_eq!(AdminReply::decode(&report.emit()), None);
        assert_eq!(
            EntriesReport::parse(&AdminReply::refused(RefusalReason::Busy, "").encode()),
            None
        );
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            _ = EntriesReport::parse(&[&[REPORT_PREFIX], &bytes[..]].concat().into());
        }
    }
}
