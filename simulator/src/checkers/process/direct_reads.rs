//! Checks the rules for direct reads (docs/internals/protocol/normal-case.md#direct-reads), from
//! the messages that a process sends and receives.
//!
//! A broken rule gives a stale reply only if the leader is deposed at just the wrong moment, so the
//! history of the clients would hardly ever show it.

use std::collections::{BTreeMap, VecDeque};

use hovercraft_core::applier::{DirectRead, Work};
use hovercraft_core::message::{Envelope, Message, ReadIndex};
use hovercraft_core::{LogIndex, MemberId, Node, NodeConfig, NodeId, Term};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::recent::Recent;
use crate::checkers::violation::Result;

/// Number of queries, read indexes and entries that are remembered: four times the leader's window.
const KEPT_MAX: usize = 1 << 14;

/// The direct reads of one process.
#[derive(Debug)]
pub struct DirectReads {
    node: NodeId,
    process: u32,
    /// The queries of this process, by number.
    sent: Recent<u64, SentQuery, KEPT_MAX>,
    /// The queries of followers, by term, node, process and number.
    received: Recent<(Term, NodeId, u32, u64), ReceivedQuery, KEPT_MAX>,
    /// The read indexes that leaders have sent to this process.
    grants: VecDeque<Grant>,
    /// The latest term that this process has led.
    led: Leadership,
    /// The last entry that the applier was given.
    dispatched: LogIndex,
}

#[derive(Clone, Copy, Debug)]
struct SentQuery {
    at: Instant,
    needs_entry: bool,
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
    /// The entries of this term, with the times of their proposal.
    proposals: VecDeque<(Instant, LogIndex)>,
    last_round: u64,
    /// The rounds that have no quorum yet, with the times of their start.
    open_rounds: VecDeque<(Instant, u64)>,
    confirmations: BTreeMap<MemberId, u64>,
    /// A quorum was still in this term at or after this time.
    confirmed_at: Option<Instant>,
}

impl Leadership {
    fn has_quorum(&self, node: &Node, asker: MemberId, round: u64) -> bool {
        let has_confirmed =
            |id| id == node.me() || id == asker || self.confirmations.get(&id) >= Some(&round);
        node.membership().is_quorum(has_confirmed)
    }

    /// Whether the leader may execute its own `read` after the entry `dispatched`.
    fn allows(&self, read: &DirectRead, dispatched: LogIndex) -> bool {
        let earlier = self
            .proposals
            .partition_point(|(at, _)| *at < read.received);
        let needed = match read.leader_time {
            Some(_) => self.proposals.get(earlier.saturating_sub(1)),
            None => self.proposals.get(earlier),
        };
        self.confirmed_at >= Some(read.received)
            && needed.is_some_and(|(_, index)| *index <= dispatched)
    }
}

impl DirectReads {
    /// Creates the checker for a process that has just started.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            node: config.me.node(),
            process: config.process(),
            sent: Recent::default(),
            received: Recent::default(),
            grants: VecDeque::new(),
            led: Leadership::default(),
            dispatched: 0,
        }
    }

    /// Checks a message that the node sends.
    ///
    /// # Errors
    /// The node releases a read index that is too low or has no quorum, or confirms a term although
    /// its store is stale.
    pub fn sends(
        &mut self,
        now: Instant,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        match message {
            Message::ReadAck(ack) => {
                if let Some(query) = ack.query {
                    self.sent.get_or_insert_with(query.number, || SentQuery {
                        at: now,
                        needs_entry: query.needs_entry,
                    });
                }
                let rule = "a process with a stale store confirms no term \
                            (docs/internals/protocol/normal-case.md#direct-reads)";
                require(node.stale_store().is_none(), node, rule, || {
                    format!("sends {ack:?}")
                })
            }
            Message::ReadRound(message) if envelope.term == self.led.term => {
                if let Some(round) = message.round.filter(|round| *round > self.led.last_round) {
                    self.led.last_round = round;
                    push_bounded(&mut self.led.open_rounds, (now, round));
                }
                message
                    .replies
                    .iter()
                    .try_for_each(|reply| self.check_reply(node, reply))
            }
            _ => Ok(()),
        }
    }

    fn check_reply(&self, node: &Node, reply: &ReadIndex) -> Result {
        let query = self
            .received
            .get(&(self.led.term, reply.node, reply.process, reply.query));
        let sends = || {
            format!(
                "answers {query:?} with {reply:?}; confirmed are {:?}",
                self.led.confirmations
            )
        };

        let rule = "a read index is at least the leader's last index \
                    (docs/internals/protocol/normal-case.md#direct-reads)";
        require(
            query.is_some_and(|query| reply.index >= query.index),
            node,
            rule,
            sends,
        )?;
        let rule = "a read index needs a quorum that confirms the term after its query \
                    (docs/internals/protocol/normal-case.md#direct-reads)";
        require(
            query.is_some_and(|query| self.led.has_quorum(node, query.from, query.round)),
            node,
            rule,
            sends,
        )
    }

    /// Records a message that the node has received.
    pub fn received(&mut self, node: &Node, envelope: &Envelope, message: &Message) {
        match message {
            Message::ReadAck(ack) if envelope.term == self.led.term => {
                if let Some(round) = ack.round {
                    let confirmed = self.led.confirmations.entry(envelope.from).or_default();
                    *confirmed = round.max(*confirmed);
                }
                if let Some(query) = ack.query {
                    let key = (
                        envelope.term,
                        envelope.from.node(),
                        envelope.process,
                        query.number,
                    );
                    self.received.get_or_insert_with(key, || ReceivedQuery {
                        from: envelope.from,
                        index: node.consensus().log().last() + u64::from(query.needs_entry),
                        round: self.led.last_round + 1,
                    });
                }
            }
            Message::ReadRound(message) => {
                let is_mine =
                    |reply: &&ReadIndex| reply.node == self.node && reply.process == self.process;
                if let Some(reply) = message.replies.iter().find(is_mine)
                    && let Some(&query) = self.sent.get(&reply.query)
                {
                    push_bounded(
                        &mut self.grants,
                        Grant {
                            query,
                            index: reply.index,
                        },
                    );
                }
            }
            _ => {}
        }
    }

    /// Records an entry that this process has proposed as the leader of `term`.
    pub fn proposed(&mut self, now: Instant, index: LogIndex, term: Term) {
        if term != self.led.term {
            self.led = Leadership {
                term,
                ..Leadership::default()
            };
        }
        push_bounded(&mut self.led.proposals, (now, index));
    }

    /// Notes the rounds of a leader that have a quorum. A membership change can complete one too.
    pub fn count_confirmations(&mut self, now: Instant, node: &Node) {
        while let Some(&(started, round)) = self.led.open_rounds.front()
            && self.led.has_quorum(node, node.me(), round)
        {
            self.led.confirmed_at = self.led.confirmed_at.max(Some(started));
            self.led.open_rounds.pop_front();
        }
        if node.membership().is_quorum(|id| id == node.me()) {
            self.led.confirmed_at = Some(now);
        }
    }

    /// Checks work that the node gives to its applier.
    ///
    /// # Errors
    /// A direct read runs without a read index from after its arrival, so its reply may be stale.
    pub fn gives_work(&mut self, node: &Node, work: &Work) -> Result {
        match work {
            Work::Apply(committed) => self.dispatched = committed.index,
            Work::Install(info) => self.dispatched = info.index,
            Work::Reset => self.dispatched = 0,
            Work::Query(read) => {
                let allows = |Grant { query, index }: &Grant| {
                    query.at >= read.received
                        && *index <= self.dispatched
                        && (query.needs_entry || read.leader_time.is_some())
                };
                let is_allowed =
                    self.led.allows(read, self.dispatched) || self.grants.iter().rev().any(allows);
                let rule = "a direct read needs a confirmed read index from after its arrival \
                            (docs/internals/protocol/normal-case.md#direct-reads)";
                return require(is_allowed, node, rule, || {
                    format!(
                        "executes one from {:?} after entry {}; its last read index is {:?}, and \
                         it was confirmed as the leader at {:?}",
                        read.received,
                        self.dispatched,
                        self.grants.back(),
                        self.led.confirmed_at
                    )
                });
            }
            _ => {}
        }
        Ok(())
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == KEPT_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}
