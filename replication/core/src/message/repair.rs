//! Messages with which a node replaces entries that its disk has lost
//! (docs/internals/protocol/restart.md).

use bytes::Bytes;
use hovercraft_multicast::message::{Reader, Writer};

use super::{MessageError, PIECE_LEN};
use crate::id::{LogIndex, Term};

/// Asks another member for the log entries from a given entry on, to replace entries that the
/// sender's disk has lost. The first entry is named by its index and term, which identify the same
/// entry in every node's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RepairFetch {
    /// Number that the reply echoes. It differs between processes, and between the rounds in which
    /// one process asks the members.
    pub poll: u64,
    /// Index of the first requested entry.
    pub index: LogIndex,
    /// Term of the first requested entry.
    pub term: Term,
    /// Number of bytes of the entry's [record](crate::storage::StoredRecord::head) that the sender
    /// already has.
    pub offset: u32,
    /// Whether the requested log entry is the last one covered by a snapshot that the sender has
    /// lost. If so, the entry is known to be committed.
    pub ends_snapshot: bool,
}

/// Reply to a [`RepairFetch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RepairReply {
    /// The request that this reply answers.
    pub fetch: RepairFetch,
    /// How much the sender has of the requested entry.
    pub holding: Holding,
}

/// How much a node has of an entry that another node has requested for a repair.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Holding {
    /// The node has the requested log entry. These are the next bytes of its journal record and of
    /// the following records; at most [`PIECE_LEN`].
    Records(Bytes),
    /// The answering node offers a snapshot instead of log records. It has a snapshot that covers
    /// the requested index, or can take one. It offers to take one if the requester has lost a
    /// snapshot, or if the entry is no longer in memory.
    Compacted,
    /// The node had the entry, and cannot read it.
    Unreadable,
    /// The log does not have the entry.
    Absent {
        /// Term of the last entry in the replying node's log.
        last_term: Term,
        /// Whether the node knows a leader, which may still send it the entry.
        has_leader: bool,
    },
}

impl RepairFetch {
    pub(super) fn emit(&self, to: &mut Writer) {
        for number in [self.poll, self.index, self.term] {
            to.u64(number);
        }
        to.u32(self.offset);
        to.u8(self.ends_snapshot.into());
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let poll = from.u64()?;
        let index = from.number()?;
        let term = from.number()?;
        Ok(Self {
            poll,
            index,
            term,
            offset: from.u32()?,
            ends_snapshot: from.bool()?,
        })
    }
}

impl RepairReply {
    pub(super) fn emit(&self, to: &mut Writer) {
        self.fetch.emit(to);
        match &self.holding {
            Holding::Records(bytes) => {
                to.u8(0);
                to.u32(bytes.len() as u32);
                to.bytes(bytes);
            }
            Holding::Compacted => to.u8(1),
            Holding::Unreadable => to.u8(2),
            Holding::Absent {
                last_term,
                has_leader,
            } => {
                to.u8(3);
                to.u64(*last_term);
                to.u8((*has_leader).into());
            }
        }
    }

    /// Parses the fields after the envelope. `from` reads `message`, whose memory the result
    /// shares.
    pub(super) fn parse(
        message: &super::Source<'_>,
        from: &mut Reader<'_>,
    ) -> Result<Self, MessageError> {
        let fetch = RepairFetch::parse(from)?;
        let holding = match from.u8()? {
            0 => {
                let len = from.count(PIECE_LEN, 1, "length of records")?;
                Holding::Records(message.slice_ref(from.slice(len)?))
            }
            1 => Holding::Compacted,
            2 => Holding::Unreadable,
            3 => Holding::Absent {
                last_term: from.number()?,
                has_leader: from.bool()?,
            },
            _ => return Err(MessageError::BadValue("holding")),
        };
        Ok(Self { fetch, holding })
    }
}
