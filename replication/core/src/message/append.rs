//! The Append message, which carries entries from the leader to its followers.

use bytes::Bytes;
use hovercraft_multicast::message::{AppendHead, Reader, Writer};

use super::MessageError;
use crate::id::{LogIndex, Term};
use crate::log::entry::{ENTRY_LEN, Entry};

/// Entries to append after `prev` (docs/internals/protocol/normal-case.md#append). All entries are
/// of one term. If the term changes within a range of the log, the leader sends several Appends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append {
    /// Index of the entry that precedes the first entry of this Append.
    pub prev: LogIndex,
    /// Term of the entry at `prev`.
    pub prev_term: Term,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// Index up to which the leader itself has persisted its log, as the durability policy demands.
    pub persisted: LogIndex,
    /// Selects the receiver of the acknowledgement: the leader if 0, otherwise the aggregator that
    /// the leader has set up (armed) under this id.
    pub arm: u64,
    /// Term of all entries.
    pub entries_term: Term,
    /// The entries.
    pub entries: AppendEntries,
}

/// The entries of an Append.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AppendEntries(pub Vec<AppendEntry>);

/// One entry of an Append, with its body if that travels with it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppendEntry {
    /// The entry.
    pub entry: Entry,
    /// The entry's body, if the Append includes it. Entries that are not client requests
    /// (membership, settings and tick entries) always include it. Client requests include it in
    /// mode `raft`. In the other modes, followers get request bodies from the clients, so a body is
    /// included only for a follower that has missed it.
    pub body: Option<Bytes>,
}

impl Append {
    /// Index of the last entry, or `prev` if there are none.
    pub fn last(&self) -> LogIndex {
        self.prev + self.entries.0.len() as u64
    }

    /// Whether a follower must report the arrival of this Append to the leader. It does so for
    /// Appends that are evidently sent to help it catch up, which it recognises in two ways. Either
    /// all their entries are already committed. Or their first entry carries a request body,
    /// although clients send their requests to all nodes (`is_spread`). The regular Append to all
    /// followers meets neither condition.
    pub(crate) fn is_reported(&self, is_spread: bool) -> bool {
        let brings_body =
            |first: &AppendEntry| first.body.is_some() && first.entry.is_request() && is_spread;
        self.entries
            .0
            .first()
            .is_some_and(|first| self.commit >= self.last() || brings_body(first))
    }

    /// Encoded length of this Append in bytes, without the header (envelope) that all messages
    /// between nodes share.
    pub fn encoded_len(&self) -> usize {
        let item_len =
            |item: &AppendEntry| ENTRY_LEN + 1 + item.body.as_ref().map_or(0, Bytes::len);
        super::APPEND_LEN + self.entries.0.iter().map(item_len).sum::<usize>()
    }

    pub(super) fn emit(&self, to: &mut Writer) {
        let head = AppendHead {
            prev: self.prev,
            prev_term: self.prev_term,
            commit: self.commit,
            persisted: self.persisted,
            arm: self.arm,
            entries_term: self.entries_term,
            count: self.entries.0.len() as u32,
        };
        head.emit(to);
        for item in &self.entries.0 {
            to.bytes(&item.entry.to_bytes());
            match &item.body {
                None => to.u8(0),
                Some(body) => {
                    to.u8(1);
                    to.bytes(body);
                }
            }
        }
    }

    /// Parses the fields after the envelope. `from` reads `message`, whose memory the result
    /// shares.
    pub(super) fn parse(
        message: &super::Source<'_>,
        from: &mut Reader<'_>,
    ) -> Result<Self, MessageError> {
        let AppendHead {
            prev,
            prev_term,
            commit,
            persisted,
            arm,
            entries_term,
            count,
        } = AppendHead::parse(from)?;
        let count = count as usize;
        if count > from.remaining() / (ENTRY_LEN + 1) {
            return Err(MessageError::Truncated);
        }
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            let Some(entry) = Entry::parse(from.slice(ENTRY_LEN)?) else {
                return Err(MessageError::BadValue("entry"));
            };
            let body = if from.bool()? {
                Some(message.slice_ref(from.slice(entry.request.body_len as usize)?))
            } else {
                None
            };
            if !body
                .as_ref()
                .map_or(!entry.brings_body(), |body| entry.fits_body(body))
            {
                return Err(MessageError::BadValue("entry's own body"));
            }
            entries.push(AppendEntry { entry, body });
        }
        let entries = AppendEntries(entries);
        Ok(Self {
            prev,
            prev_term,
            commit,
            persisted,
            arm,
            entries_term,
            entries,
        })
    }
}
