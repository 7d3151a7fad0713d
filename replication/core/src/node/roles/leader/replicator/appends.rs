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
use crate::log::settings::Skip;
use crate::message::{APPEND_LEN, Append, AppendEntries, AppendEntry, ENVELOPE_LEN, PIECE_LEN};
use crate::node::output::Outbox;

pub(super) struct EntryRange {
    pub(super) range: RangeInclusive<LogIndex>,
    pub(super) bytes_max: usize,
}

impl EntryRange {
    pub(super) fn merge(self, other: Self) -> Self {
        let start = *self.range.start().min(other.range.start());
        let end = *self.range.end().max(other.range.end());
        Self {
            range: start..=end,
            bytes_max: self.bytes_max.min(other.bytes_max),
        }
    }

    /// Splits the range into Appends, each with up to `budget` bytes of entries from one term. The
    /// last Append may exceed `bytes_max`.
    pub(super) fn into_appends(
        self,
        budget: usize,
        mut has_inline_body: impl FnMut(LogIndex, &LogRecord) -> bool,
        raft: &Consensus,
    ) -> Vec<Append> {
        let Self { range, bytes_max } = self;
        let log = raft.log();
        let mut appends: Vec<Append> = Vec::with_capacity(1);
        let mut append_len = 0;
        let mut total_len = 0;

        for index in log.oldest().max(*range.start())..=*range.end() {
            // A miss starts a read from the WAL. Send what we have meanwhile.
            let Some(record) = log.read(index) else { break };
            let has_body = (record.entry.needs_body() && has_inline_body(index, record))
                || record.entry.has_inline_body();
            let body = if has_body {
                Some(record.body.clone())
            } else {
                None
            };
            // A follower waits for the decisions that we announce, so they must be sure to arrive.
            let skip = Some(log.skip_at(index, raft.commit())).filter(|it| *it != Skip::default());
            let skip_len = skip.map_or(0, |_| Append::SKIP_LEN);
            let item_len = ENTRY_LEN + 1 + skip_len + body.as_ref().map_or(0, Bytes::len);

            // An Append states one term for all its entries.
            let is_same_term = appends
                .last()
                .is_some_and(|append| append.entries_term == record.term);
            let fits_last_append = is_same_term && append_len + item_len <= budget;
            if !fits_last_append {
                if total_len >= bytes_max {
                    break;
                }

                let remaining = (range.end() - index + 1) as usize;
                let mut append = empty_append_after(index - 1, raft);
                append.entries_term = record.term;
                append.entries.0.reserve(remaining.min(budget / item_len));
                appends.push(append);
                append_len = 0;
                total_len += APPEND_LEN;
            }

            append_len += item_len;
            total_len += item_len;
            if let Some(append) = appends.last_mut() {
                append.entries.0.push(AppendEntry {
                    entry: record.entry,
                    body,
                });
                if let Some(parts) = skip {
                    append.skips.push((index, parts));
                }
            }
        }

        appends
    }
}

pub(super) fn empty_append_after(prev: LogIndex, raft: &Consensus) -> Append {
    let prev_term = raft.log().term_at(prev).unwrap_or(0);
    Append {
        prev,
        prev_term,
        commit: raft.commit(),
        persisted: raft.persisted(),
        arm: 0,
        entries_term: prev_term,
        entries: AppendEntries::default(),
        skips: Vec::new(),
    }
}

/// Bytes available for entries in one datagram.
pub(super) fn entries_budget(config: &NodeConfig, out: &Outbox) -> usize {
    let mut extensions = Extensions::default();
    if config.mode == Mode::HovercraftPlusPlus && config.has_keys() {
        extensions.digest = Some(Digest(0));
    }

    let overhead = extensions.header_len() + ENVELOPE_LEN + APPEND_LEN;
    out.packet_max().saturating_sub(overhead)
}

pub(super) fn is_body_always_retransmitted(record: &LogRecord, config: &NodeConfig) -> bool {
    config.mode == Mode::Raft && record.body.len() <= PIECE_LEN
}
