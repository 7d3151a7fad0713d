//! Recovering entries lost from a disk (docs/internals/protocol/repair.md).

use bytes::Bytes;
use hovercraft_multicast::message::{Reader, Writer};

use super::{MessageError, PIECE_LEN};
use crate::id::{LogIndex, Term};

/// Requests the log from a given entry on, to replace lost entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RepairFetch {
    /// Echoed in the reply. Unique per process and polling round.
    pub poll: u64,
    /// Index of the first entry.
    pub index: LogIndex,
    /// Term of the first entry.
    pub term: Term,
    /// Bytes of its [record](crate::storage::StoredRecord::head) already received.
    pub offset: u32,
    /// Whether the entry ends a lost snapshot, and so is known to be committed.
    pub ends_snapshot: bool,
}

/// The reply to a [`RepairFetch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RepairReply {
    /// The request being answered.
    pub fetch: RepairFetch,
    /// The result.
    pub offer: RepairOffer,
}

/// What a node can offer for a [`RepairFetch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairOffer {
    /// Up to [`PIECE_LEN`] bytes of WAL records, from the requested offset.
    Records(Bytes),
    /// A snapshot covering the entry. The node offers to take one if the requester lost a snapshot,
    /// or the entry is no longer in memory.
    Compacted,
    /// The node had the entry, but can't read it.
    Unreadable,
    /// The entry isn't in the node's log.
    Absent {
        /// Term of the node's last entry.
        last_term: Term,
        /// Whether the node has a leader, which may yet send the entry.
        has_leader: bool,
    },
}

impl RepairFetch {
    pub(super) fn emit(&self, to: &mut Writer) {
        to.u64(self.poll);
        to.u64(self.index);
        to.u64(self.term);
        to.u32(self.offset);
        to.u8(self.ends_snapshot.into());
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            poll: from.u64()?,
            index: from.term_or_index()?,
            term: from.term_or_index()?,
            offset: from.u32()?,
            ends_snapshot: from.bool()?,
        })
    }
}

impl RepairReply {
    pub(super) fn emit(&self, to: &mut Writer) {
        self.fetch.emit(to);
        match &self.offer {
            RepairOffer::Records(bytes) => {
                to.u8(0);
                to.u32(bytes.len() as u32);
                to.bytes(bytes);
            }
            RepairOffer::Compacted => to.u8(1),
            RepairOffer::Unreadable => to.u8(2),
            RepairOffer::Absent {
                last_term,
                has_leader,
            } => {
                to.u8(3);
                to.u64(*last_term);
                to.u8((*has_leader).into());
            }
        }
    }

    pub(super) fn parse(
        message: &super::Source<'_>,
        from: &mut Reader<'_>,
    ) -> Result<Self, MessageError> {
        let fetch = RepairFetch::parse(from)?;
        let holding = match from.u8()? {
            0 => {
                let len = from.list_len(PIECE_LEN, 1, "length of records")?;
                RepairOffer::Records(message.slice_ref(from.slice(len)?))
            }
            1 => RepairOffer::Compacted,
            2 => RepairOffer::Unreadable,
            3 => RepairOffer::Absent {
                last_term: from.term_or_index()?,
                has_leader: from.bool()?,
            },
            _ => return Err(MessageError::BadValue("holding")),
        };
        Ok(Self {
            fetch,
            offer: holding,
        })
    }
}
