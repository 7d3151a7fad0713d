//! The messages with which nodes get a read index
//! (docs/internals/protocol/normal-case.md#direct-reads).

use hovercraft_multicast::message::{Reader, Writer};
use r2p2::Instant;

use super::MessageError;
use crate::id::{LogIndex, NodeId};

/// A leader's message about direct reads. It starts a round, answers queries, or does both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadRound {
    /// The round that the followers must confirm. Rounds count from 1 in each term.
    pub round: Option<u64>,
    /// The leader's commit index, which an idle follower may not know yet.
    pub commit: LogIndex,
    /// Read indexes that a quorum has confirmed, at most one for each node.
    pub replies: Vec<ReadIndex>,
}

/// A follower's message about direct reads. It confirms a round, asks for a read index, or does
/// both.
///
/// It says nothing about the sender's log, so it never waits for the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadAck {
    /// The latest round that the sender has received in the term of this message.
    pub round: Option<u64>,
    /// The sender's query for the reads that have arrived since its previous one.
    pub query: Option<ReadQuery>,
}

/// A node's query for a read index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadQuery {
    /// Counts from 1 in each process.
    pub number: u64,
    /// Whether a read depends on the time, so that the read index must be a new entry.
    pub needs_entry: bool,
}

/// The leader's reply to a [`ReadQuery`], and to all earlier queries of the same process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadIndex {
    /// The node that has asked.
    pub node: NodeId,
    /// The process that has asked. A restarted node numbers its queries from 1 again.
    pub process: u32,
    /// The number of the query.
    pub query: u64,
    /// The node may answer the reads once it has applied this entry.
    pub index: LogIndex,
    /// The log time at which the query arrived.
    pub time: Instant,
}

impl ReadRound {
    pub(super) fn encoded_len(&self) -> usize {
        17 + 30 * self.replies.len()
    }

    pub(super) fn emit(&self, to: &mut Writer) {
        to.u64(self.round.unwrap_or(0));
        to.u64(self.commit);
        to.u8(self.replies.len() as u8);
        for reply in &self.replies {
            to.u16(reply.node.0);
            to.u32(reply.process);
            to.u64(reply.query);
            to.u64(reply.index);
            to.u64(reply.time.as_nanos());
        }
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let round = nonzero(from.number()?);
        let commit = from.number()?;

        let mut replies = Vec::new();
        for _ in 0..from.u8()? {
            replies.push(ReadIndex {
                node: NodeId(from.u16()?),
                process: from.u32()?,
                query: from.number()?,
                index: from.number()?,
                time: Instant::from_nanos(from.number()?),
            });
        }
        Ok(Self {
            round,
            commit,
            replies,
        })
    }
}

impl ReadAck {
    pub(super) const LEN: usize = 17;

    pub(super) fn emit(&self, to: &mut Writer) {
        to.u64(self.round.unwrap_or(0));
        to.u64(self.query.map_or(0, |query| query.number));
        to.u8(self.query.is_some_and(|query| query.needs_entry).into());
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let round = nonzero(from.number()?);
        let number = nonzero(from.number()?);
        let needs_entry = from.bool()?;
        if needs_entry && number.is_none() {
            return Err(MessageError::BadValue("flag"));
        }
        Ok(Self {
            round,
            query: number.map(|number| ReadQuery {
                number,
                needs_entry,
            }),
        })
    }
}

fn nonzero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}
