//! The query with which an archiver copies executed log entries, and its reply
//! (docs/internals/protocol/archive.md#archive-and-replay).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use crate::applier::StateDigest;
use crate::id::{LogIndex, Program, Term};
use crate::log::clock::LogClock;
use crate::storage::hashes::StateHash;

/// First byte of an [`EntriesReport`]. No protobuf message, and so no refusal, starts with it.
const MARK: u8 = 0xfe;

/// Asks for one piece of the concatenated [records](crate::storage::StoredRecord) of a log range.
///
/// The pieces are addressed by byte, so a client can have many queries in flight although it does
/// not know the sizes of the entries.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Entries {
    /// Index of the first entry.
    #[prost(uint64, tag = "1")]
    pub first: LogIndex,
    /// Index of the last entry. `None` stands for the last executed one, and also asks for a
    /// [`LogStatus`].
    #[prost(uint64, optional, tag = "2")]
    pub last: Option<LogIndex>,
    /// Offset of the piece in bytes, from the start of the first record.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
}

impl Entries {
    /// Maximum distance in bytes between the end of the first record and the piece. It bounds the
    /// node's walk through its log.
    pub const DISTANCE_MAX: u64 = 512 << 10;
}

/// The reply to [`Entries`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct EntriesReport {
    /// Id of the cluster whose log this is.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The requested bytes. There are [`CHUNK_LEN`](crate::snapshot::CHUNK_LEN) of them, unless the
    /// range ends, or the next entry is not in the node's memory. The node then loads it if it can.
    #[prost(bytes = "bytes", tag = "2")]
    pub piece: Bytes,
    /// Present if the query names no last entry.
    #[prost(message, optional, tag = "3")]
    pub status: Option<LogStatus>,
}

/// A node's report on its executed entries.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LogStatus {
    /// Whether the node is the leader.
    #[prost(bool, tag = "1")]
    pub is_leader: bool,
    /// Index of the oldest entry that the node still has.
    #[prost(uint64, tag = "2")]
    pub oldest: LogIndex,
    /// Index of the last entry that the node has executed.
    #[prost(uint64, tag = "3")]
    pub executed: LogIndex,
    /// Term of the entry before the requested ones, or of the last executed entry if that is
    /// earlier. `None` if the node no longer knows it.
    #[prost(uint64, optional, tag = "4")]
    pub previous_term: Option<Term>,
    /// The clock after the last executed entry.
    #[prost(message, required, tag = "5")]
    pub clock: LogClock,
    /// A replay from a backup before this index may fail. The version changed there, which later
    /// builds may be unable to repeat, or the replicas agreed on a state again after they had
    /// differed.
    #[prost(uint64, tag = "6")]
    pub base_min: LogIndex,
    /// The newest state hash that a quorum has confirmed to this node.
    #[prost(message, optional, tag = "7")]
    pub hash: Option<ConfirmedHash>,
    /// The [skipped parts](crate::Skip::to_bits) of the requested entries, by index. The entry that
    /// records such a decision comes later in the log, so a reader could not tell otherwise.
    #[prost(btree_map = "uint64, uint64", tag = "8")]
    pub skips: BTreeMap<LogIndex, u64>,
    /// Numbers of the revoked client keys.
    #[prost(fixed32, repeated, tag = "9")]
    pub revoked: Vec<u32>,
}

/// A [`StateHash`] on which a quorum has agreed.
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

    /// Whether `digest`, computed by a build with this `version` of the service, is of the same
    /// state.
    pub fn matches(&self, digest: StateDigest, version: u32) -> bool {
        let own = digest.comparable(Program { version, build: 0 });
        let Self {
            index,
            replies,
            state,
            is_of_tables,
        } = *self;
        !own.contradicts(&StateHash {
            index,
            replies,
            state,
            is_of_tables,
            ..own
        })
    }
}

impl From<StateHash> for ConfirmedHash {
    fn from(
        StateHash {
            index,
            replies,
            state,
            is_of_tables,
            ..
        }: StateHash,
    ) -> Self {
        Self {
            index,
            replies,
            state,
            is_of_tables,
        }
    }
}

impl EntriesReport {
    /// Encodes the report.
    pub fn emit(&self) -> Bytes {
        let mut to = Vec::with_capacity(1 + self.encoded_len());
        to.push(MARK);
        self.encode(&mut to).expect("a vector grows as needed");
        to.into()
    }

    /// Decodes a report from arbitrary bytes. Returns `None` if they are not a valid report.
    pub fn parse(from: &Bytes) -> Option<Self> {
        if from.first() != Some(&MARK) {
            return None;
        }
        Self::decode(from.slice(1..)).ok()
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
            _ = EntriesReport::parse(&[&[MARK], &bytes[..]].concat().into());
        }
    }
}
