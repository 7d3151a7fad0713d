//! Checks the rules for direct reads (see docs/internals/protocol/normal-case.md#direct-reads).
//!
//! The client history would rarely reveal a violation, because a reply is stale only if the leader
//! is deposed at just the wrong moment.

use std::collections::{BTreeMap, VecDeque};

use hovercraft_core::applier::{DirectRead, Work};
use hovercraft_core::message::{Envelope, Message, ReadIndex};
use hovercraft_core::{LogIndex, MemberId, Node, NodeConfig, NodeId, Term};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::changes::is_quorum;
use crate::checkers::recent::Recent;
use crate::checkers::violation::Result;

/// Number of queries, read indexes and entries to remember: four times the leader's window.
const REMEMBERED_MAX: usize = 1 << 14;

/// The direct reads of one process.
#[derive(Debug)]
pub struct DirectReads {
    node: NodeId,
    process: u32,
    /// Our own queries, by number.
    sent_queries: Recent<u64, SentQuery, REMEMBERED_MAX>,
    /// Followers' queries.
    received: Recent<QueryId, ReceivedQuery, REMEMBERED_MAX>,
    received_grants: VecDeque<Grant>,
    leadership: Leadership,
    /// The terms that this process has led before. A waiting read may outlast them.
    earlier_leaderships: VecDeque<Leadership>,
    last_dispatched: LogIndex,
}

#[derive(Clone, Copy, Debug)]
struct SentQuery {
    at: Instant,
    needs_entry: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct QueryId {
    term: Term,
    node: NodeId,
    process: u32,
    number: u64,
}

#[derive(Clone, Copy, Debug)]
struct ReceivedQuery {
    from: MemberId,
    /// The lowest safe read index.
    index: LogIndex,
    /// The first round that can start after the query arrived.
    round: u64,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    query: SentQuery,
    index: LogIndex,
}

#[derive(Debug, Default)]
struct Leadership {
    term: Term,
    /// The entries proposed in this term.
    proposals: VecDeque<Proposal>,
    last_round: u64,
    open_rounds: VecDeque<OpenRound>,
    confirmations: BTreeMap<MemberId, u64>,
    /// A quorum is known to have been in this term at or after this time.
    confirmed_at: Option<Instant>,
}

/// An entry that the leader proposed.
#[derive(Clone, Copy, Debug)]
struct Proposal {
    proposed_at: Instant,
    index: LogIndex,
}

/// A round of leadership confirmation that is still waiting for a quorum.
#[derive(Clone, Copy, Debug)]
struct OpenRound {
    started_at: Instant,
    number: u64,
}

impl Leadership {
    /// Returns whether a quorum has confirmed `round`, counting the leader and the `requester`.
    fn has_quorum(&self, node: &Node, requester: MemberId, round: u64) -> bool {
        let has_confirmed =
            |id| id == node.me() || id == requester || self.confirmations.get(&id) >= Some(&round);
        is_quorum(node.membership(), has_confirmed)
    }

    /// Returns whether the leader may execute its own `read` after entry `dispatched`.
    fn can_serve(&self, read: &DirectRead, dispatched: LogIndex) -> bool {
        let proposals_before_read = self
            .proposals
            .partition_point(|proposal| proposal.proposed_at < read.received);
        // A read without the leader's time must also wait for the next entry proposed after it.
        let required_entry = match read.leader_time {
            Some(_) => self.proposals.get(proposals_before_read.saturating_sub(1)),
            None => self.proposals.get(proposals_before_read),
        };
        self.confirmed_at >= Some(read.received)
            && required_entry.is_some_and(|proposal| proposal.index <= dispatched)
    }
}

impl DirectReads {
    /// Creates a checker for a new process.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            node: config.me.node(),
            process: config.process(),
            sent_queries: Recent::default(),
            received: Recent::default(),
            received_grants: VecDeque::new(),
            leadership: Leadership::default(),
            earlier_leaderships: VecDeque::new(),
            last_dispatched: 0,
        }
    }

    /// Records outgoing queries and rounds, and checks the read indexes granted.
    pub fn check_sent(
        &mut self,
        now: Instant,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        match message {
            Message::ReadAck(ack) => {
                if let Some(query) = ack.query {
                    self.sent_queries
                        .get_or_insert_with(query.number, || SentQuery {
                            at: now,
                            needs_entry: query.needs_entry,
                        });
                }
                let rule = "a process with a stale store must not confirm a term \
                            (docs/internals/protocol/normal-case.md#direct-reads)";
                require(node.stale_store().is_none(), node, rule, || {
                    format!("sent {ack:?}")
                })
            }
            Message::ReadRound(message) if envelope.term == self.leadership.term => {
                if let Some(round) = message.round
                    && round > self.leadership.last_round
                {
                    self.leadership.last_round = round;
                    let opened = OpenRound {
                        started_at: now,
                        number: round,
                    };
                    push_bounded(&mut self.leadership.open_rounds, opened);
                }

                for reply in &message.replies {
                    self.check_reply(node, reply)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks that a granted read index is recent enough, and that a quorum confirmed the term
    /// after the query arrived.
    fn check_reply(&self, node: &Node, reply: &ReadIndex) -> Result {
        let key = QueryId {
            term: self.leadership.term,
            node: reply.node,
            process: reply.process,
            number: reply.query,
        };
        let query = self.received.get(&key);
        let describe = || {
            let confirmations = &self.leadership.confirmations;
            format!("answered {query:?} with {reply:?}; confirmations: {confirmations:?}")
        };

        let is_up_to_date = query.is_some_and(|query| reply.index >= query.index);
        let rule = "a read index must cover the leader's last index \
        (docs/internals/protocol/normal-case.md#direct-reads)";
        require(is_up_to_date, node, rule, describe)?;

        let is_confirmed =
            query.is_some_and(|query| self.leadership.has_quorum(node, query.from, query.round));
        let rule = "a quorum must confirm the term after each read index query \
        (docs/internals/protocol/normal-case.md#direct-reads)";
        require(is_confirmed, node, rule, describe)
    }

    /// Records incoming confirmations, queries and read indexes.
    pub fn on_receive(&mut self, node: &Node, envelope: &Envelope, message: &Message) {
        match message {
            Message::ReadAck(ack) if envelope.term == self.leadership.term => {
                if let Some(round) = ack.round {
                    let confirmed = self
                        .leadership
                        .confirmations
                        .entry(envelope.from)
                        .or_default();
                    *confirmed = round.max(*confirmed);
                }
                if let Some(query) = ack.query {
                    let key = QueryId {
                        term: envelope.term,
                        node: envelope.from.node(),
                        process: envelope.process,
                        number: query.number,
                    };
                    let last = node.consensus().log().last();
                    self.received.get_or_insert_with(key, || ReceivedQuery {
                        from: envelope.from,
                        index: if query.needs_entry { last + 1 } else { last },
                        round: self.leadership.last_round + 1,
                    });
                }
            }
            Message::ReadRound(message) => {
                let is_mine =
                    |reply: &&ReadIndex| reply.node == self.node && reply.process == self.process;
                if let Some(reply) = message.replies.iter().find(is_mine)
                    && let Some(&query) = self.sent_queries.get(&reply.query)
                {
                    let grant = Grant {
                        query,
                        index: reply.index,
                    };
                    push_bounded(&mut self.received_grants, grant);
                }
            }
            _ => {}
        }
    }

    /// Records an entry that this process proposed as leader of `term`.
    pub fn record_proposal(&mut self, now: Instant, index: LogIndex, term: Term) {
        if term != self.leadership.term {
            let next = Leadership {
                term,
                ..Leadership::default()
            };
            let earlier = std::mem::replace(&mut self.leadership, next);
            push_bounded(&mut self.earlier_leaderships, earlier);
        }
        let proposal = Proposal {
            proposed_at: now,
            index,
        };
        push_bounded(&mut self.leadership.proposals, proposal);
    }

    /// Closes the rounds that have reached a quorum, whether through a confirmation or a membership
    /// change.
    pub fn count_confirmations(&mut self, now: Instant, node: &Node) {
        while let Some(&round) = self.leadership.open_rounds.front()
            && self.leadership.has_quorum(node, node.me(), round.number)
        {
            self.leadership.confirmed_at = self.leadership.confirmed_at.max(Some(round.started_at));
            self.leadership.open_rounds.pop_front();
        }

        if is_quorum(node.membership(), |id| id == node.me()) {
            self.leadership.confirmed_at = Some(now);
        }
    }

    /// Tracks dispatched entries, and checks each direct read.
    pub fn check_work(&mut self, node: &Node, work: &Work) -> Result {
        match work {
            Work::Apply(committed) => self.last_dispatched = committed.index,
            Work::Install(info) => self.last_dispatched = info.index,
            Work::Reset => self.last_dispatched = 0,
            Work::Query(read) => return self.check_read(node, read),
            _ => {}
        }
        Ok(())
    }

    /// Checks that a read runs at or after a read index that was obtained after the read arrived.
    fn check_read(&self, node: &Node, read: &DirectRead) -> Result {
        let covers_read = |Grant { query, index }: &Grant| {
            query.at >= read.received
                && *index <= self.last_dispatched
                && (query.needs_entry || read.leader_time.is_some())
        };
        let can_serve = |leadership: &Leadership| leadership.can_serve(read, self.last_dispatched);
        let is_allowed = can_serve(&self.leadership)
            || (read.wait.is_some() && self.earlier_leaderships.iter().any(can_serve))
            || self.received_grants.iter().rev().any(covers_read);

        let rule = "a direct read needs a read index confirmed after it arrived \
            (docs/internals/protocol/normal-case.md#direct-reads)";
        require(is_allowed, node, rule, || {
            format!(
                "executed a read received at {:?} after entry {}; its last read index is {:?}, and \
                 it was last confirmed as leader at {:?}",
                read.received,
                self.last_dispatched,
                self.received_grants.back(),
                self.leadership.confirmed_at
            )
        })
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == REMEMBERED_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}
