//! The operations of a bundle are executed like single ones (docs/internals/protocol/bundles.md).
//!
//! The applier gets each operation that the entry holds, with its own head and body. Each takes one
//! *number*, which the service sees as its index. This module counts the numbers from the log, so
//! that the [judge](mod@crate::check) of a run finds the call behind each reply without asking a
//! node.

use std::collections::BTreeMap;

use hovercraft_core::applier::Committed;
use hovercraft_core::log::LogRecord;
use hovercraft_core::log::entry::Bundling;
use hovercraft_core::{LogIndex, NodeId};
use r2p2::wire::Session;

use super::recent::bound;
use super::violation::{Result, Violation};

/// Place of an operation in the log: the index of its entry, and its position in that entry.
pub type Place = (LogIndex, u8);

/// Checks an operation that a node executes against the `record` in its log.
///
/// # Errors
/// The record has a different operation at that position, or a different number of operations.
pub fn is_of_record(node: NodeId, operation: &Committed, record: &LogRecord) -> Result {
    let Committed {
        index,
        entry,
        body,
        part,
        ..
    } = operation;
    let whole = &record.entry.request;
    let is_right = match whole
        .items(&record.body)
        .map(|mut items| items.nth(part.position.into()))
    {
        None => part.position == 0,
        Some(None) => false,
        Some(Some(item)) => {
            let session = whole.session.map(|first| Session {
                seq: first.seq + u64::from(item.offset),
                ..first
            });
            let own = &entry.request;
            (own.rid, own.session, &body[..]) == (item.rid, session, &record.body[item.body])
                && (own.client, own.key) == (whole.client, whole.key)
                && (own.only_reads, own.operates) == (whole.only_reads, whole.operates)
                && matches!(whole.bundling, Bundling::Bundle { reads, .. } if entry.read_only == (reads >> part.position & 1 == 1))
                && matches!(whole.bundling, Bundling::Bundle { refused, .. } if own.is_refused == (refused >> part.position & 1 == 1))
                && (entry.replier, entry.time) == (record.entry.replier, record.entry.time)
        }
    };
    if is_right && part.is_last == (part.position + 1 == whole.operations()) {
        return Ok(());
    }
    Err(Violation::OperationAltered {
        node,
        index: *index,
        position: part.position,
        entry: Box::new(*entry),
    })
}

/// Computes the number of each executed operation, which the service sees as its index. An entry
/// takes one number, but a bundle takes one for each of its operations. Assumes that the cluster
/// began with an empty log.
#[derive(Debug, Default)]
pub struct Numbers {
    bundles: BTreeMap<LogIndex, Bundle>,
}

#[derive(Debug)]
struct Bundle {
    /// Number of the first operation.
    first: u64,
    /// Session id and seq of each operation that a node has executed so far.
    operations: Vec<(u64, u64)>,
}

impl Numbers {
    /// Records an operation that a node has executed.
    pub fn applied(
        &mut self,
        Committed {
            index, entry, part, ..
        }: &Committed,
    ) {
        let Some(session) = entry
            .request
            .session
            .filter(|_| part.position > 0 || !part.is_last)
        else {
            return;
        };
        let first = self.last_of(index - 1) + 1;
        let bundle = self.bundles.entry(*index).or_insert(Bundle {
            first,
            operations: Vec::new(),
        });
        if bundle.operations.len() == usize::from(part.position) {
            bundle.operations.push((session.client, session.seq));
        }
        bound(&mut self.bundles);
    }

    /// Returns the number of the last operation in the entries up to `index`.
    pub fn last_of(&self, index: LogIndex) -> u64 {
        let last = self.bundles.range(..=index).next_back();
        last.map_or(index, |(at, bundle)| {
            bundle.first + bundle.operations.len() as u64 - 1 + (index - at)
        })
    }

    /// Returns the number of the operation `name` (session id and seq) in the bundle at `index`.
    /// `None` if that entry is not a bundle, or lacks the operation.
    pub fn within(&self, index: LogIndex, name: (u64, u64)) -> Option<u64> {
        let bundle = self.bundles.get(&index)?;
        Some(bundle.first + bundle.operations.iter().position(|other| *other == name)? as u64)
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
        let mut numbers = Numbers::default();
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
            numbers.applied(&Committed {
                index,
                entry,
                body,
                received,
                replayed: false,
                part,
            });
        }
        assert_eq!(
            [1, 2, 3, 4, 5].map(|index| numbers.last_of(index)),
            [1, 3, 4, 6, 7]
        );
        assert_eq!(
            [20, 40, 41].map(|seq| numbers.within(4, (5, seq))),
            [None, Some(5), Some(6)]
        );
    }
}
