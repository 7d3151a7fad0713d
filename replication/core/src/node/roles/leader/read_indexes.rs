//! The leader's side of [direct reads](crate::node::requests::reads).
//!
//! A read index is released only after a quorum has confirmed the leader's term. See
//! docs/internals/protocol/normal-case.md#direct-reads.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;

use super::replicator::Followers;
use crate::applier::WAIT_MAX;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId};
use crate::message::{Message, ReadIndex, ReadQuery, ReadRound};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;

/// Time after which an unconfirmed round no longer delays the next one.
const ROUND_TIMEOUT: Duration = Duration::from_millis(2);

/// Limit on queries awaiting a quorum, sized for nine nodes and a one-second round trip.
const QUERIES_MAX: usize = 4608;

#[derive(Debug)]
pub(crate) struct ReadIndexes {
    me: MemberId,
    /// Oldest first.
    pending_queries: VecDeque<PendingQuery>,
    latest_round: u64,
    /// When the latest round times out, unless a quorum has confirmed it.
    round_deadline: Option<Instant>,
    confirmed_rounds: BTreeMap<MemberId, u64>,
    /// Highest read index of any query. Beyond the log while a read is waiting for a new entry.
    highest_read_index: LogIndex,
    /// Highest read index sent to a follower.
    highest_sent_index: LogIndex,
    /// Until then, a follower may be holding reads that any write can wake.
    awaits_commits_until: Instant,
    last_proposed_entry: LogIndex,
}

#[derive(Debug)]
struct PendingQuery {
    from: MemberId,
    /// The first round that starts after the query arrived.
    round: u64,
    reply: ReadIndex,
}

impl ReadIndexes {
    pub(super) fn new(me: MemberId) -> Self {
        Self {
            me,
            pending_queries: VecDeque::new(),
            latest_round: 0,
            round_deadline: None,
            confirmed_rounds: BTreeMap::new(),
            highest_read_index: 0,
            highest_sent_index: 0,
            awaits_commits_until: Instant::ZERO,
            last_proposed_entry: 0,
        }
    }

    /// Assigns a read index to a query, and queues it until a quorum confirms this leader's term.
    pub(super) fn handle_query(
        &mut self,
        from: MemberId,
        process: u32,
        query: ReadQuery,
        log_time: Instant,
        cx: &mut Context<'_>,
    ) {
        // The commit index could be too low, since a follower can commit and answer a write before
        // the leader finds out.
        let last = if mutated!(CommitIndexAsReadIndex) {
            cx.raft.commit()
        } else {
            cx.raft.log().last()
        };
        let index = if query.needs_entry { last + 1 } else { last };
        self.highest_read_index = self.highest_read_index.max(index);
        if query.awaits_commits && from != self.me {
            self.awaits_commits_until = cx.now + WAIT_MAX;
        }

        // The round in flight won't do. Followers may have confirmed it and then elected a leader
        // that committed a write, all before this read arrived.
        let round = if mutated!(RoundBeforeRead) && self.round_deadline.is_some() {
            self.latest_round
        } else {
            self.latest_round + 1
        };
        let reply = ReadIndex {
            node: from.node(),
            process,
            query: query.number,
            index,
            time: log_time,
        };

        // Queries from one process for the same round share a reply.
        let earlier = self
            .pending_queries
            .iter_mut()
            .rev()
            .take_while(|waiting| waiting.round == round)
            .find(|waiting| waiting.from == from && waiting.reply.process == process);
        if let Some(earlier) = earlier {
            earlier.reply = ReadIndex {
                query: query.number.max(earlier.reply.query),
                index: index.max(earlier.reply.index),
                ..reply
            };
            return;
        }

        // Drop the oldest, because the reply to a node's later query also answers its earlier ones.
        if self.pending_queries.len() == QUERIES_MAX {
            self.pending_queries.pop_front();
            cx.counters().read_queries_dropped_full += 1;
        }
        self.pending_queries
            .push_back(PendingQuery { from, round, reply });
    }

    /// Records that `from` was still in this leader's term after `round` had started.
    pub(crate) fn handle_confirmation(&mut self, from: MemberId, round: u64, out: &mut Outbox) {
        // This would confirm rounds in advance, for reads that haven't arrived yet.
        if guard!("confirmation-of-future-round", round > self.latest_round) {
            out.counters_mut().peer_messages_ignored_unexpected += 1;
            return;
        }

        let confirmed = self.confirmed_rounds.entry(from).or_default();
        *confirmed = round.max(*confirmed);
    }

    /// Answers the confirmed queries, and starts a round for the rest if allowed. Returns the reply
    /// to this node's own query.
    pub(super) fn advance(
        &mut self,
        may_start_round: impl FnOnce() -> bool,
        followers: &Followers,
        cx: &mut Context<'_>,
    ) -> Option<ReadIndex> {
        let mut replies = self.take_confirmed_replies(cx.raft);
        let own_reply = replies
            .iter()
            .position(|reply| reply.node == self.me.node())
            .map(|position| replies.swap_remove(position));
        for reply in &replies {
            self.highest_sent_index = self.highest_sent_index.max(reply.index);
        }

        let is_round_over = self.is_confirmed(self.latest_round, self.me, cx.raft)
            || self
                .round_deadline
                .is_some_and(|deadline| deadline <= cx.now);
        if is_round_over {
            self.round_deadline = None;
        }

        let mut new_round = None;
        if self.round_deadline.is_none() && self.needs_round() && may_start_round() {
            self.latest_round += 1;
            self.round_deadline = Some(cx.now + ROUND_TIMEOUT);
            cx.counters().read_rounds_started += 1;
            new_round = Some(self.latest_round);
        }

        let sole_recipient = match (new_round, &replies[..]) {
            (None, []) => return own_reply,
            (None, [reply]) => Some(reply.node),
            _ => None,
        };
        let message = Message::ReadRound(ReadRound {
            round: new_round,
            commit: cx.raft.commit(),
            replies,
        });
        match sole_recipient {
            Some(node) => cx.send(node, &message),
            None => followers.send_to_group(&message, cx),
        }

        own_reply
    }

    /// Returns only the latest reply for each node.
    fn take_confirmed_replies(&mut self, raft: &Consensus) -> Vec<ReadIndex> {
        let mut replies: Vec<ReadIndex> = Vec::new();
        let mut waiting = std::mem::take(&mut self.pending_queries);
        waiting.retain(|&PendingQuery { from, round, reply }| {
            if !self.is_confirmed(round, from, raft) && !mutated!(ReadIndexBeforeQuorum) {
                return true;
            }
            match replies
                .iter_mut()
                .find(|existing| existing.node == reply.node)
            {
                Some(existing)
                    if existing.process == reply.process && existing.query > reply.query => {}
                Some(existing) => *existing = reply,
                None => replies.push(reply),
            }
            false
        });
        self.pending_queries = waiting;
        replies
    }

    /// Whether a quorum has confirmed `round` for a query from `asker`.
    ///
    /// The asker always counts, because its query proves that it was in this term after its reads
    /// arrived. With three voters, a follower's query is therefore answered immediately.
    fn is_confirmed(&self, round: u64, asker: MemberId, raft: &Consensus) -> bool {
        let has_confirmed = |id| {
            id == self.me
                || id == asker
                || self
                    .confirmed_rounds
                    .get(&id)
                    .is_some_and(|confirmed| *confirmed >= round)
        };

        let membership = raft.membership();
        if mutated!(HalfOfJointConfirms) {
            let confirmed = membership.incoming().filter(|id| has_confirmed(*id));
            return 2 * confirmed.count() > membership.incoming().count();
        }
        membership.is_quorum(has_confirmed)
    }

    fn needs_round(&self) -> bool {
        self.pending_queries
            .back()
            .is_some_and(|latest| latest.round > self.latest_round)
    }

    pub(crate) fn has_queries(&self) -> bool {
        !self.pending_queries.is_empty()
    }

    pub(crate) fn next_round_deadline(&self) -> Option<Instant> {
        if self.needs_round() {
            self.round_deadline
        } else {
            None
        }
    }

    /// Whether queries need a round that hasn't started, because no quorum was heard recently.
    pub(crate) fn awaits_quorum(&self) -> bool {
        self.round_deadline.is_none() && self.needs_round()
    }

    pub(crate) fn awaits_entry(&self, raft: &Consensus) -> bool {
        self.highest_read_index > raft.log().last()
    }

    /// Whether to propose a tick entry for reads. Only one is in flight at a time, so that many
    /// reads share the next.
    pub(crate) fn is_entry_due(&self, raft: &Consensus) -> bool {
        self.awaits_entry(raft) && self.last_proposed_entry <= raft.commit()
    }

    pub(crate) fn record_proposed_entry(&mut self, index: LogIndex) {
        self.last_proposed_entry = index;
    }

    /// Whether a follower that knows only `notified_commit` needs `commit` to answer its reads.
    /// Only the highest read index is tracked, so lower ones may wait for it too.
    pub(super) fn is_commit_awaited(
        &self,
        now: Instant,
        notified_commit: LogIndex,
        commit: LogIndex,
    ) -> bool {
        (notified_commit < self.highest_sent_index && self.highest_sent_index <= commit)
            || now < self.awaits_commits_until
    }

    pub(super) fn set_members(&mut self, members: &[MemberId]) {
        self.confirmed_rounds.retain(|id, _| members.contains(id));
    }

    pub(super) fn queue(&self) -> Queue {
        Queue::new(
            "queries for a read index",
            self.pending_queries.len(),
            QUERIES_MAX,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::Leader;
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    struct Fixture {
        parts: Parts,
        leader: Leader,
    }

    impl Fixture {
        fn new() -> Self {
            let (mut parts, leader) = Parts::leading(|_| {});
            parts.sent();
            Self { parts, leader }
        }

        fn ask(&mut self, node: u16, number: u64, needs_entry: bool) {
            let query = ReadQuery {
                number,
                needs_entry,
                awaits_commits: false,
            };
            self.leader
                .handle_read_query(member(node), 7, query, context!(self.parts, START));
        }

        fn confirm(&mut self, node: u16, round: u64) {
            self.leader.read_indexes_mut().handle_confirmation(
                member(node),
                round,
                &mut self.parts.out,
            );
        }

        /// Returns the number of the leader's own answered query, and the message sent.
        fn advance(&mut self, now: Instant) -> (Option<u64>, Option<ReadRound>) {
            let own = self.leader.advance_reads(context!(self.parts, now));
            let sent = self.parts.sent().pop().map(|(_, message)| match message {
                Message::ReadRound(round) => round,
                other => panic!("unexpected {other:?}"),
            });
            (own.map(|reply| reply.query), sent)
        }
    }

    #[test]
    fn only_a_round_that_started_after_the_query_confirms_it() {
        let mut f = Fixture::new();
        f.ask(1, 1, false);
        assert_eq!(f.advance(START).1.unwrap().round, Some(1));
        f.ask(1, 2, false);
        assert_eq!(
            f.advance(START),
            (None, None),
            "one round is in flight at a time"
        );

        f.confirm(2, 1);
        let (own, sent) = f.advance(START);
        assert_eq!((own, sent.unwrap().round), (Some(1), Some(2)));
        f.confirm(3, 1);
        assert_eq!(f.advance(START), (None, None));
        f.confirm(3, 2);
        assert_eq!(f.advance(START), (Some(2), None));
    }

    #[test]
    fn a_round_that_has_not_started_cannot_be_confirmed() {
        let mut f = Fixture::new();
        f.confirm(2, 1);
        f.ask(1, 1, false);
        assert_eq!(f.advance(START).0, None);
    }

    #[test]
    fn a_follower_of_three_gets_the_last_index_without_a_round() {
        let mut f = Fixture::new();
        f.parts.extend(blanks(2));
        f.ask(2, 1, false);

        let sent = f.advance(START).1.unwrap();
        assert_eq!((sent.round, sent.replies[0].index), (None, 3));
        assert!(sent.commit < 3);
    }

    #[test]
    fn a_lost_round_delays_the_next_one_only_until_its_timeout() {
        let mut f = Fixture::new();
        f.ask(1, 1, false);
        f.advance(START);
        assert_eq!(
            f.leader.read_indexes().next_round_deadline(),
            None,
            "only a new query causes a round"
        );

        f.ask(1, 2, false);
        assert_eq!(f.leader.read_indexes().next_round_deadline(), Some(at(2)));
        assert_eq!(f.advance(at(2)).1.unwrap().round, Some(2));
        f.confirm(2, 2);
        assert_eq!(f.advance(at(2)), (Some(2), None));
    }

    #[test]
    fn a_leader_that_hears_no_quorum_starts_no_round() {
        let mut f = Fixture::new();
        f.ask(1, 1, false);
        assert_eq!(f.advance(at(1000)), (None, None));
    }

    #[test]
    fn reads_that_need_the_time_share_one_empty_entry_in_flight() {
        let mut f = Fixture::new();
        f.ask(2, 1, true);
        assert_eq!(f.advance(START).1.unwrap().replies[0].index, 2);
        assert!(f.leader.read_indexes().is_entry_due(f.parts.replica.raft()));

        f.parts.extend(blanks(1));
        f.leader.read_indexes_mut().record_proposed_entry(2);
        f.ask(3, 1, true);
        let indexes = f.leader.read_indexes();
        let raft = f.parts.replica.raft();
        assert!(indexes.awaits_entry(raft) && !indexes.is_entry_due(raft));
    }
}
