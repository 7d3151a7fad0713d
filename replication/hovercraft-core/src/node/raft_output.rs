//! Carries out what Raft has decided: stores entries, sends messages, and follows changes of term,
//! role and membership.

use bytes::Bytes;
use r2p2::Instant;
use raft::eraftpb::{Message as RaftMessage, MessageType};

use super::Node;
use crate::consensus::{Role, Unstable};
use crate::id::{MemberId, Term};
use crate::log::LogRecord;
use crate::message::{AppendAck, AppendEntry, Message, Reject, Vote, VoteReply};

impl Node {
    /// Carries out the results of a call into Raft. It must be called after every such call, before
    /// the next one.
    pub(super) fn advance(&mut self, now: Instant) {
        self.store_unstable(now);
        if self.config.durable {
            self.persistence.hard_state_is(self.consensus.hard_state());
        }
        if !self.config.durable || self.consensus.is_leader() && mutated!(LeaderCountsBeforeDisk) {
            // Without a disk an entry counts as persisted when the log has it.
            let last = self.consensus.log().last();
            if last > self.consensus.persisted()
                && let Some(term) = self.consensus.log().term_at(last)
            {
                self.consensus.persisted_up_to(last, term);
            }
        }
        for message in self.consensus.take_messages() {
            self.send_raft_message(now, message);
        }
        self.follow_cluster();
        self.follow_request_max();
        self.follow_role(now);
        if mutated!(MembershipWhenCommitted) {
            self.follow_membership();
        }
        if self.roster.is_outdated(self.committed_membership().epoch) {
            self.update_roster(now);
        }
    }

    /// Puts new entries into the log, in place of those that they replace.
    fn store_unstable(&mut self, now: Instant) {
        let Some(Unstable { first, term, entries }) = self.consensus.take_unstable() else { return };
        if first <= self.consensus.log().last() && !mutated!(TruncationSkipped) {
            assert!(first > self.execution.dispatched, "a committed entry is never replaced");
            // The entries that replace them are new on this node, so their replier answers them.
            self.execution.restored = self.execution.restored.min(first - 1);
            for record in self.consensus.log_mut().truncate(first) {
                self.counters.entries_replaced += 1;
                if record.entry.is_request() {
                    self.sessionless.withdraw(&record.entry.request.identity);
                    if mutated!(ReplacedBodyLost) {
                        continue;
                    }
                    self.unordered.put_back(record.at, record.entry.request, record.body);
                }
            }
        }
        self.persistence.changed_from(first);
        for item in entries {
            let record = self.record(now, term, item);
            self.consensus.log_mut().append(record);
        }
        self.consensus.stored();
        self.follow_membership();
    }

    /// Lets Raft count by the latest membership in the log.
    fn follow_membership(&mut self) {
        if self.consensus.follow_membership() {
            self.roster.invalidate();
        }
    }

    /// Joins an entry with its body, which leaves the unordered set.
    fn record(&mut self, now: Instant, term: Term, AppendEntry { entry, body }: AppendEntry) -> LogRecord {
        if !entry.is_request() {
            return LogRecord { term, entry, body: body.unwrap_or_default(), at: now };
        }
        let identity = entry.request.identity;
        if entry.request.session.is_none() {
            self.sessionless.ordered(now, &entry);
            if entry.read_only && self.unordered.get(&identity).is_none_or(|waiting| waiting.is_ordered) {
                self.sessionless.expect_copy(now, identity);
            }
        }
        self.fetcher.done(&identity);
        let waiting = if mutated!(OrderedStaysUnordered) {
            self.unordered.get(&identity).cloned()
        } else {
            self.unordered.take(&identity)
        };
        let waiting = match waiting {
            None if entry.request.opens_session() => {
                self.return_paths.own_copy(&entry.request).and_then(|copy| self.unordered.take(&copy))
            }
            waiting => waiting,
        };
        if let Some(waiting) = &waiting
            && entry.replier == self.config.me.node()
            && waiting.head.client != entry.request.client
            && !mutated!(AnswerAtLoggedAddress)
        {
            self.return_paths.insert(self.consensus.log().last() + 1, &entry.request, waiting.head.client);
        }
        let waiting = waiting.map(|waiting| (waiting.body, waiting.at));
        // If a read is ordered again, or two leaders have ordered the same write, the log already
        // has the body.
        let body = waiting.or_else(|| self.body_in_log(&identity).map(|body| (body, now)));
        let (body, at) = match body {
            Some(found) if entry.needs_body() => found,
            Some((_, at)) => (Bytes::new(), at),
            None => {
                let excused = mutated!(AcknowledgeWithoutBody);
                assert!(!entry.needs_body() || excused, "Raft gets an entry only when this node has its body");
                (Bytes::new(), now)
            }
        };
        LogRecord { term, entry, body, at }
    }

    /// Translates a message of Raft into one of our own, or into a note to send one with the next
    /// batch.
    fn send_raft_message(&mut self, now: Instant, message: RaftMessage) {
        let to = MemberId::from_raft(message.to);
        let term = message.term;
        match message.msg_type {
            MessageType::MsgAppend => {
                if let Some(follower) = self.leading.as_mut().and_then(|leading| leading.follower_mut(to)) {
                    follower.probe_due = Some(message.index);
                }
            }
            MessageType::MsgAppendResponse if message.reject => {
                let reject = Reject { index: message.index, hint: message.reject_hint, hint_term: message.log_term };
                self.counters.appends_rejected += 1;
                let ack = self.make_ack(now, Some(reject));
                self.send(to.node(), term, &Message::AppendAck(ack));
            }
            // The acknowledgement waits until the entries are persisted.
            MessageType::MsgAppendResponse
                if Some(to) == self.consensus.leader() && message.index > self.consensus.persisted() => {}
            MessageType::MsgAppendResponse if Some(to) == self.consensus.leader() => self.following.owe_ack(),
            // The receiver leads an earlier term. The answer tells it that its term has ended.
            MessageType::MsgAppendResponse => {
                self.send(to.node(), term, &Message::AppendAck(AppendAck::default()));
            }
            MessageType::MsgHeartbeat => {
                if let Some(leading) = &mut self.leading {
                    leading.heartbeat_due = true;
                }
            }
            MessageType::MsgHeartbeatResponse => self.following.owe_heartbeat_ack(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let vote = Vote {
                    pre: message.msg_type == MessageType::MsgRequestPreVote,
                    transfer: !message.context.is_empty(),
                    last: message.index,
                    last_term: message.log_term,
                    commit: message.commit,
                    commit_term: message.commit_term,
                };
                self.promise(to.node(), term, Message::Vote(vote));
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                let reply = VoteReply {
                    pre: message.msg_type == MessageType::MsgRequestPreVoteResponse,
                    reject: message.reject,
                    commit: message.commit,
                    commit_term: message.commit_term,
                    boot_id: self.roster.boot_id(to).unwrap_or(0),
                    process: self.roster.process(to).unwrap_or(0),
                };
                self.promise(to.node(), term, Message::VoteReply(reply));
            }
            MessageType::MsgTimeoutNow => self.send(to.node(), term, &Message::TimeoutNow),
            // Raft sends no snapshots, because the log never offers one, and proposals are never
            // forwarded.
            _ => {}
        }
    }

    /// Resets what belongs to the last term or role, if Raft has changed either.
    fn follow_role(&mut self, now: Instant) {
        let current = (self.consensus.term(), self.consensus.role());
        if current == self.last_role {
            return;
        }
        tracing::info!(node = %self.config.me.node(), term = current.0, role = ?current.1, "role");
        let before = std::mem::replace(&mut self.last_role, current);
        self.follow_election(now, before);
        self.following.reset();
        if let Some(leading) = self.leading.take() {
            self.timekeeper.step_down(now, before.0, leading.time(now));
        }
        // The next leader names the bodies that are still needed. Those of the last one may no
        // longer exist anywhere.
        self.fetcher.clear();
        self.reads.forget_questions();
        self.counters.role_changes += 1;
        if current.1 == Role::Leader {
            self.counters.elections_won += 1;
            self.pending_appends.clear();
            self.start_leading(now);
        }
        self.server.set_acknowledging(self.acknowledges_handshakes(now));
    }
}
