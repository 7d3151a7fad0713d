//! Direct reads (docs/internals/protocol/normal-case.md#direct-reads).

use hovercraft_multicast::message::{Reader, Writer};
use r2p2::Instant;

use super::MessageError;
use crate::id::{LogIndex, NodeId};

/// Starts a confirmation round, answers queries, or both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadRound {
    /// The round for followers to confirm, counted from 1 in each term.
    pub round: Option<u64>,
    /// The leader's commit index, which an idle follower may not know yet.
    pub commit: LogIndex,
    /// Confirmed read indexes, at most one per node.
    pub replies: Vec<ReadIndex>,
}

/// Confirms a round, requests a read index, or both. It makes no claim about the log, so it never
/// waits for the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadAck {
    /// The latest round received in this term.
    pub round: Option<u64>,
    /// Covers the reads that arrived since the previous query.
    pub query: Option<ReadQuery>,
}

/// A request for a read index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadQuery {
    /// Counts from 1 in each process.
    pub number: u64,
    /// Set if a read depends on the time, which requires a new entry.
    pub needs_entry: bool,
    /// Set if the node may hold reads for a while, so that it needs to hear of each commit.
    pub awaits_commits: bool,
}

/// Answers a [`ReadQuery`] and all earlier ones from the same process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadIndex {
    /// The querying node.
    pub node: NodeId,
    /// The querying process, since numbering restarts with it.
    pub process: u32,
    /// The query's number.
    pub query: u64,
    /// The reads may be served once this entry is applied.
    pub index: LogIndex,
    /// The log time at which the query arrived.
    pub time: Instant,
}

impl ReadRound {
    const HEAD_LEN: usize = 17;
    const REPLY_LEN: usize = 30;

    pub(super) fn encoded_len(&self) -> usize {
        Self::HEAD_LEN + Self::REPLY_LEN * self.replies.len()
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
        let round = nonzero(from.term_or_index()?);
        let commit = from.term_or_index()?;

        let mut replies = Vec::new();
        for _ in 0..from.u8()? {
            replies.push(ReadIndex {
                node: NodeId(from.u16()?),
                process: from.u32()?,
                query: from.term_or_index()?,
                index: from.term_or_index()?,
                time: Instant::from_nanos(from.term_or_index()?),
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
        let flags = |it: ReadQuery| u8::from(it.needs_entry) | u8::from(it.awaits_commits) << 1;
        to.u8(self.query.map_or(0, flags));
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let round = nonzero(from.term_or_index()?);
        let number = nonzero(from.term_or_index()?);
        let flags = from.u8()?;
        if flags > 3 || (flags != 0 && number.is_none()) {
            return Err(MessageError::BadValue("flag"));
        }

        Ok(Self {
            round,
            query: number.map(|number| ReadQuery {
                number,
                needs_entry: flags & 1 != 0,
                awaits_commits: flags & 2 != 0,
            }),
        })
    }
}

fn nonzero(number: u64) -> Option<u64> {
    if number == 0 { None } else { Some(number) }
}
