//! Builds Appends from ranges of the log.

use std::ops::RangeInclusive;

use bytes::Bytes;
use r2p2::Digest;
use r2p2::wire::Extensions;

use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::LogIndex;
use crate::log::LogRecord;
use crate::log::entry::ENTRY_LEN;
use crate::message::{APPEND_LEN, Append, AppendEntries, AppendEntry, ENVELOPE_LEN, PIECE_LEN};
use crate::node::output::Outbox;

/// Entries to send: a range of the log, or as much of its beginning as fills `bytes_max` bytes.
pub(super) struct Entries {
    pub(super) range: RangeInclusive<LogIndex>,
    pub(super) bytes_max: usize,
}

impl Entries {
    /// Merges two ranges of log entries to send. The result covers both ranges, and has the lower
    /// of the two byte limits.
    pub(super) fn merge(self, other: Self) -> Self {
        let range =
            *self.range.start().min(other.range.start())..=*self.range.end().max(other.range.end());
        Self {
            range,
            bytes_max: self.bytes_max.min(other.bytes_max),
        }
    }

    /// Splits the range into Appends with up to `budget` bytes of entries each. Stops once they
    /// total `bytes_max` bytes. The bodies of requests travel with their entries if `brings_body`
    /// says so.
    pub(super) fn into_appends(
        self,
        budget: usize,
        mut brings_body: impl FnMut(LogIndex, &LogRecord) -> bool,
        raft: &Consensus,
    ) -> Vec<Append> {
        let Self { range, bytes_max } = self;
        let log = raft.log();
        let mut appends: Vec<Append> = Vec::with_capacity(1);
        let mut len = 0;
        let mut total = 0;

        for index in log.oldest().max(*range.start())..=*range.end() {
            let Some(record) = log.read(index) else { break };
            let has_body = record.entry.needs_body() && brings_body(index, record)
                || record.entry.brings_body();
            let body = has_body.then(|| record.body.clone());
            let item_len = ENTRY_LEN + 1 + body.as_ref().map_or(0, Bytes::len);

            let fits = appends
                .last()
                .is_some_and(|append| append.entries_term == record.term)
                && len + item_len <= budget;
            if !fits {
                if total >= bytes_max {
                    break;
                }
                let mut append = append_after(index - 1, raft);
                append.entries_term = record.term;
                append
                    .entries
                    .0
                    .reserve((budget / item_len).min((range.end() - index + 1) as usize));
                appends.push(append);
                len = 0;
                total += APPEND_LEN;
            }

            len += item_len;
            total += item_len;
            if let Some(append) = appends.last_mut() {
                append.entries.0.push(AppendEntry {
                    entry: record.entry,
                    body,
                });
            }
        }
        appends
    }
}

/// Builds an Append message without entries, whose previous log index is `prev`.
pub(super) fn append_after(prev: LogIndex, raft: &Consensus) -> Append {
    let prev_term = raft.log().term_at(prev).unwrap_or(0);
    Append {
        prev,
        prev_term,
        commit: raft.commit(),
        persisted: raft.persisted(),
        arm: 0,
        entries_term: prev_term,
        entries: AppendEntries::default(),
    }
}

/// Number of bytes of entries that fit one datagram between nodes.
pub(super) fn entries_budget(config: &NodeConfig, out: &Outbox) -> usize {
    let digest =
        (config.mode == Mode::HovercraftPlusPlus && config.has_keys()).then_some(Digest(0));
    let header_len = Extensions {
        digest,
        ..Extensions::default()
    }
    .header_len();
    out.packet_max()
        .saturating_sub(header_len + ENVELOPE_LEN + APPEND_LEN)
}

/// Whether every retransmission of this log entry includes its request body. That is so only in the
/// replication mode `raft`, and only for bodies of at most `PIECE_LEN` bytes.
pub(super) fn is_retransmitted_with(record: &LogRecord, config: &NodeConfig) -> bool {
    config.mode == Mode::Raft && record.body.len() <= PIECE_LEN
}
