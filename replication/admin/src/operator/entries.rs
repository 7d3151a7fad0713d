//! Copies applied log entries from a node. See
//! docs/internals/protocol/archive.md#archive-and-replay.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hovercraft_core::admin::{
    AdminCommand, AdminReply, Entries, EntriesReport, LogStatus, Precondition,
};
use hovercraft_core::id::{ClusterId, LogIndex};
use hovercraft_core::snapshot::{CHUNK_LEN, ChunkWindow};
use hovercraft_core::storage::StoredRecord;
use r2p2::Address;
use r2p2::client::{Outcome, SubmitError, Ticket};

use super::backup::SOURCE_TIMEOUT;
use super::{Operator, OperatorError, QUERY_TIMEOUT, Transport};
use crate::BoxFuture;

/// How far requests may run ahead of the first missing piece.
const PIECES_AHEAD_MAX: u64 = Entries::DISTANCE_MAX / CHUNK_LEN as u64;
/// A batch is cut off at this size or at [`BATCH_TIME`], so that the caller can store it.
const BATCH_BYTES: u64 = 4 << 20;
const BATCH_TIME: Duration = Duration::from_secs(1);

/// Consecutive entries that a node has applied.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node's status when the batch started.
    pub status: LogStatus,
    /// Records starting at the requested index. They may end before [`LogStatus::executed`].
    pub records: Vec<StoredRecord>,
}

/// Reassembles records from pieces that arrive in any order.
struct RecordAssembler {
    first_index: LogIndex,
    records: Vec<StoredRecord>,
    partial: BytesMut,
    first_missing_piece: u64,
    out_of_order: BTreeMap<u64, Bytes>,
    /// Whether a short piece marked the end of the stream, or no valid record can follow.
    is_complete: bool,
}

impl RecordAssembler {
    fn new(first: LogIndex) -> Self {
        Self {
            first_index: first,
            records: Vec::new(),
            partial: BytesMut::new(),
            first_missing_piece: 0,
            out_of_order: BTreeMap::new(),
            is_complete: false,
        }
    }

    /// Stores a piece, then parses the records in all pieces that are now contiguous.
    fn add_piece(&mut self, number: u64, piece: Bytes) {
        self.out_of_order.insert(number, piece);
        while !self.is_complete
            && let Some(piece) = self.out_of_order.remove(&self.first_missing_piece)
        {
            self.first_missing_piece += 1;
            self.partial.extend_from_slice(&piece);
            while let Some(record) = StoredRecord::parse(&mut self.partial) {
                self.records.push(record);
            }
            let is_last_piece = piece.len() != CHUNK_LEN;
            self.is_complete = is_last_piece || self.partial.len() > StoredRecord::LEN_MAX;
        }
    }

    /// Builds the query for a piece, anchored at the first incomplete record to keep the node's log
    /// scan short.
    fn query_for_piece(&self, number: u64, last: LogIndex) -> Entries {
        let offset =
            self.partial.len() as u64 + (number - self.first_missing_piece) * CHUNK_LEN as u64;
        Entries {
            first: self.first_index + self.records.len() as u64,
            last: Some(last),
            offset,
        }
    }
}

impl Operator<dyn Transport + '_> {
    /// Copies applied entries from the node at `address`, starting at `first`.
    ///
    /// A batch ends after about a second or 4 MiB, or at an entry that the node must load from
    /// disk. It can therefore be empty even though the node has more entries.
    pub fn entries(
        &mut self,
        address: Address,
        first: LogIndex,
    ) -> BoxFuture<'_, Result<Batch, OperatorError>> {
        Box::pin(async move {
            let request = encode_query(Entries {
                first,
                last: None,
                offset: 0,
            });
            let reply = self.ask_one(address, request, SOURCE_TIMEOUT).await?;
            let report = decode_report(address, &reply)?;
            let cluster = ClusterId(report.cluster);
            let status = report.status.ok_or(OperatorError::Unreadable { address })?;

            let mut assembly = RecordAssembler::new(first);
            assembly.add_piece(0, report.piece);

            let mut in_flight = BTreeMap::new();
            let copied = self
                .copy_pieces(
                    address,
                    cluster,
                    status.executed,
                    &mut assembly,
                    &mut in_flight,
                )
                .await;
            for ticket in in_flight.into_keys() {
                self.cancel(ticket);
            }
            self.transport
                .with_endpoint(|endpoint, _| endpoint.set_admin_wait(Duration::ZERO));

            // The records so far are valid, and a persistent error will recur in the next batch.
            match copied {
                Err(error) if assembly.records.is_empty() => Err(error),
                _ => Ok(Batch {
                    cluster,
                    status,
                    records: assembly.records,
                }),
            }
        })
    }

    /// Fetches entries up to `last` until the batch is full, leaving unanswered queries and their
    /// piece numbers in `in_flight`.
    async fn copy_pieces(
        &mut self,
        address: Address,
        cluster: ClusterId,
        last: LogIndex,
        assembly: &mut RecordAssembler,
        in_flight: &mut BTreeMap<Ticket, u64>,
    ) -> Result<(), OperatorError> {
        let no_reply = || OperatorError::NoReply {
            asked: vec![address],
        };
        let deadline = self.now() + BATCH_TIME;
        let mut window = ChunkWindow::new(PIECES_AHEAD_MAX as usize);
        let mut next_to_request = assembly.first_missing_piece;
        let mut last_reply_at = self.now();

        while !assembly.is_complete {
            let is_full = self.now() >= deadline
                || assembly.first_missing_piece * CHUNK_LEN as u64 >= BATCH_BYTES;
            if is_full && !assembly.records.is_empty() {
                break;
            }
            if self.now().since(last_reply_at) >= SOURCE_TIMEOUT {
                return Err(no_reply());
            }

            // Ignore the result, since the endpoint retransmits lost queries itself.
            window.take_overtaken(self.now());
            self.transport
                .with_endpoint(|endpoint, _| endpoint.set_admin_wait(window.round_trip() * 2));

            let requestable = next_to_request..assembly.first_missing_piece + PIECES_AHEAD_MAX;
            for number in requestable.take(window.available()) {
                let ticket = match self.submit(
                    address,
                    encode_query(assembly.query_for_piece(number, last)),
                ) {
                    Ok(ticket) => ticket,
                    Err(SubmitError::Full { .. }) if !in_flight.is_empty() => break,
                    Err(error) => return Err(error.into()),
                };
                in_flight.insert(ticket, number);
                window.on_requested(self.now(), number);
                next_to_request = number + 1;
            }

            for completion in self.wait_for_completions(QUERY_TIMEOUT).await? {
                let Some(number) = in_flight.remove(&completion.ticket) else {
                    continue;
                };
                let Outcome::Ok(reply) = completion.outcome else {
                    return Err(no_reply());
                };
                last_reply_at = self.now();
                window.on_received(last_reply_at, number, Duration::ZERO);

                let report = decode_report(address, &reply)?;
                if report.cluster != cluster.0 {
                    return Err(OperatorError::OtherCluster {
                        address,
                        found: ClusterId(report.cluster),
                        chosen: cluster,
                    });
                }
                assembly.add_piece(number, report.piece);
            }
        }
        Ok(())
    }
}

fn encode_query(query: Entries) -> Bytes {
    AdminCommand::Entries(query).encode_with(Precondition::default())
}

fn decode_report(address: Address, reply: &Bytes) -> Result<EntriesReport, OperatorError> {
    EntriesReport::parse(reply).ok_or_else(|| match AdminReply::decode(reply) {
        Some(AdminReply::Refused(refusal)) => OperatorError::Refused(refusal),
        _ => OperatorError::Unreadable { address },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(body_len: usize) -> StoredRecord {
        StoredRecord {
            term: 1,
            entry: [7; _],
            body: vec![body_len as u8; body_len].into(),
        }
    }

    #[test]
    fn pieces_in_any_order_give_the_records_and_move_the_anchor_of_later_queries() {
        let records = [record(10), record(3 * CHUNK_LEN), record(0)];
        let stream: Vec<u8> = records
            .iter()
            .flat_map(|record| [&record.head()[..], &record.body].concat())
            .collect();
        let piece =
            |number: usize| Bytes::copy_from_slice(stream.chunks(CHUNK_LEN).nth(number).unwrap());

        let mut assembly = RecordAssembler::new(5);
        assembly.add_piece(0, piece(0));
        let offset = (2 * CHUNK_LEN - StoredRecord::HEAD_LEN - 10) as u64;
        assert_eq!(
            assembly.query_for_piece(2, 9),
            Entries {
                first: 6,
                last: Some(9),
                offset
            }
        );

        for number in [3, 2, 1] {
            assert!(!assembly.is_complete);
            assembly.add_piece(number as u64, piece(number));
        }
        assert!(assembly.is_complete);
        assert_eq!(assembly.records, records);
    }

    #[test]
    fn nothing_after_a_short_piece_is_used() {
        let mut assembly = RecordAssembler::new(1);
        assembly.add_piece(1, vec![0; CHUNK_LEN].into());
        assembly.add_piece(0, Bytes::new());
        assert!(assembly.is_complete && assembly.records.is_empty());
    }
}
