//! Checks that the operations in a bundle execute as if they had been sent individually (see
//! docs/internals/protocol/bundles.md).
//!
//! The operations in a bundle share one log entry, so each gets its own *number*, which the service
//! sees as its index. This module derives the numbers from the log, so that
//! [`check`](mod@crate::check) can match replies to service calls without asking a node.

use std::collections::BTreeMap;
use std::fmt;

use hovercraft_core::applier::Committed;
use hovercraft_core::log::LogRecord;
use hovercraft_core::log::entry::Bundling;
use hovercraft_core::{LogIndex, NodeId};
use r2p2::wire::Session;

use super::recent::trim_history;
use super::violation::{Result, Violation};

/// An operation's log index and its position within that entry.
pub type OperationIndex = (LogIndex, u8);

/// Identifies an operation across its retransmissions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionSeq {
    pub(super) client: u64,
    pub(super) seq: u64,
}

impl SessionSeq {
    /// Returns the session id.
    pub fn session(self) -> u64 {
        self.client
    }
}

/// Prints `(client, seq)` to save space, because violations truncate the list of owed replies.
impl fmt::Debug for SessionSeq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({}, {})", self.client, self.seq)
    }
}

impl From<Session> for SessionSeq {
    fn from(Session { client, seq, .. }: Session) -> Self {
        Self { client, seq }
    }
}

/// Checks that an executed operation is the one at its position in the log `record`.
pub fn check_record(node: NodeId, operation: &Committed, record: &LogRecord) -> Result {
    let part = operation.part;
    let is_last = part.position + 1 == record.entry.request.operations();
    if matches_record(operation, record) && part.is_last == is_last {
        return Ok(());
    }

    Err(Violation::OperationAltered {
        node,
        index: operation.index,
        position: part.position,
        entry: Box::new(operation.entry),
    })
}

/// Returns whether `operation` was unpacked correctly from the bundle in `record`.
fn matches_record(operation: &Committed, record: &LogRecord) -> bool {
    let entry = &operation.entry;
    let position = operation.part.position;
    let bundle = &record.entry.request;
    let Some(mut items) = bundle.items(&record.body) else {
        return position == 0;
    };
    let Some(item) = items.nth(position.into()) else {
        return false;
    };
    let Bundling::Bundle { reads, refused, .. } = bundle.bundling else {
        return false;
    };

    let session = bundle.session.map(|first| Session {
        seq: first.seq + u64::from(item.offset),
        ..first
    });
    let request = &entry.request;
    let is_flagged = |mask| mask >> position & 1 == 1;
    request.rid == item.rid
        && request.session == session
        && operation.body[..] == record.body[item.body]
        && request.client == bundle.client
        && request.key == bundle.key
        && request.credential == bundle.credential
        && entry.read_only == is_flagged(reads)
        && request.is_refused == is_flagged(refused)
        && entry.replier == record.entry.replier
        && entry.time == record.entry.time
}

/// Assigns a number to each executed operation.
///
/// Assumes that the cluster started with an empty log.
#[derive(Debug, Default)]
pub struct OperationNumbers {
    bundles: BTreeMap<LogIndex, Bundle>,
}

#[derive(Debug)]
struct Bundle {
    first_number: u64,
    /// The operations executed so far.
    operations: Vec<SessionSeq>,
}

impl OperationNumbers {
    /// Records an executed operation if it's part of a bundle.
    pub fn record_applied(&mut self, operation: &Committed) {
        let Committed { index, part, .. } = *operation;
        let Some(session) = operation.entry.request.session else {
            return;
        };
        if part.position == 0 && part.is_last {
            return;
        }

        let first = self.last_number_at(index - 1) + 1;
        let bundle = self.bundles.entry(index).or_insert(Bundle {
            first_number: first,
            operations: Vec::new(),
        });
        // Every node reports the operation, but only the first report is recorded.
        if bundle.operations.len() == usize::from(part.position) {
            bundle.operations.push(session.into());
        }
        trim_history(&mut self.bundles);
    }

    /// Returns the number of the last operation in the entries up to `index`.
    pub fn last_number_at(&self, index: LogIndex) -> u64 {
        let Some((bundle_index, bundle)) = self.bundles.range(..=index).next_back() else {
            return index;
        };
        bundle.first_number + bundle.operations.len() as u64 - 1 + (index - bundle_index)
    }

    /// Returns the number of the operation with this session id and seq, if it's in a bundle at
    /// `index`.
    pub fn number_in_bundle(&self, index: LogIndex, session_seq: SessionSeq) -> Option<u64> {
        let bundle = self.bundles.get(&index)?;
        let position = bundle
            .operations
            .iter()
            .position(|other| *other == session_seq)?;
        Some(bundle.first_number + position as u64)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hovercraft_core::applier::Part;
    use r2p2::Instant;

    use super::super::samples::write;
    use super::*;

    #[test]
    fn each_operation_takes_one_number_however_often_it_is_executed() {
        let mut numbers = OperationNumbers::default();
        for (index, position, is_last) in [
            (2, 0, false),
            (2, 1, true),
            (2, 0, false),
            (4, 0, false),
            (4, 1, true),
        ] {
            let entry = write(10 * index + u64::from(position));
            let part = Part { position, is_last };
            let body = Bytes::new();
            let received = Instant::ZERO;
            numbers.record_applied(&Committed {
                index,
                entry,
                body,
                received,
                replayed: false,
                part,
            });
        }

        assert_eq!(
            [1, 2, 3, 4, 5].map(|index| numbers.last_number_at(index)),
            [1, 3, 4, 6, 7]
        );
        assert_eq!(
            [20, 40, 41].map(|seq| numbers.number_in_bundle(4, SessionSeq { client: 5, seq })),
            [None, Some(5), Some(6)]
        );
    }
}
