//! Checks that each message is true, and that its sender is entitled to send it.
//!
//! A receiver has to take both on trust. See docs/internals/protocol/messages.md.

use std::collections::{BTreeSet, VecDeque};

use hovercraft_core::membership::MemberRole::{Learner, Voter};
use hovercraft_core::message::{Append, Envelope, Message, RepairOffer};
use hovercraft_core::storage::{Persist, Stored, Terms};
use hovercraft_core::{Destination, Membership, Node, NodeId, Term};

use super::rule::require;
use crate::checkers::recent::Recent;
use crate::checkers::violation::Result;

const TRUTHFUL_RULE: &str =
    "a message must agree with its sender's state (docs/internals/protocol/messages.md)";
const PASSIVE_RULE: &str =
    "a node with damaged or stale data must not make promises (docs/internals/protocol/restart.md)";
const STORED_BATCH_RULE: &str = "a message must report the last durable batch containing a promise \
(docs/internals/protocol/restart.md)";

/// Number of vote requests to remember. A vote waits behind at most 256 others.
const CANDIDATES_MAX: usize = 4096;

/// Checks a process's messages against its state and its disk. A write batch contains a *promise*
/// if it has a vote or entries.
#[derive(Debug, Default)]
pub struct Statements {
    terms_led: BTreeSet<Term>,
    /// Term and candidate of the vote requests whose log was at least as up to date as ours.
    candidates: Recent<(Term, NodeId), (), CANDIDATES_MAX>,
    /// Numbers of the pending write batches that contain a promise.
    pending_promises: VecDeque<u64>,
    last_durable_batch: u64,
    last_durable_promise_batch: u64,
    /// `last_durable_promise_batch` when the node was last idle. All queued messages are newer.
    idle_promise: u64,
    /// Whether the node had damaged data or a stale store when it was last idle.
    was_passive: bool,
    /// The last term in which the node knew a leader, and so may have changed its log.
    last_term_with_leader: Term,
    /// Terms of the entries in the WAL, including pending batches.
    wal: Terms,
}

impl Statements {
    /// Creates a checker for a process that starts from `stored`.
    pub fn new(stored: &Stored) -> Self {
        Self {
            wal: stored.log.clone(),
            ..Self::default()
        }
    }

    /// Records that the process leads a term.
    pub fn on_elected(&mut self, term: Term) {
        self.terms_led.insert(term);
    }

    /// Records the candidate of a vote request if its log is up to date.
    pub fn on_receive(&mut self, node: &Node, envelope: &Envelope, message: &Message) {
        if let Message::Vote(vote) = message
            && !vote.pre
            && (vote.last_term, vote.last) >= node.consensus().last_term_and_index()
        {
            self.candidates
                .get_or_insert_with((envelope.term, envelope.from.node()), || ());
        }
    }

    /// Checks that a write batch continues the WAL, and adds it to the model.
    pub fn check_batch(&mut self, node: &Node, batch: &Persist) -> Result {
        if let Some(compacted) = batch.compacted {
            self.wal.compact(compacted);
        }
        if batch.is_truncation() {
            self.wal.truncate(batch.first);
        } else if !batch.is_repair && !batch.records.is_empty() {
            let before = batch.first.saturating_sub(1);
            let found = self.wal.term_at(before);
            let expected = node.consensus().log().term_at(before);
            let rule = "write batches must reflect every change to the log \
                        (docs/internals/protocol/restart.md)";
            require(expected.is_none() || found == expected, node, rule, || {
                format!("has term {found:?} at index {before} of its WAL")
            })?;
            self.wal
                .put(batch.first, batch.records.iter().map(|record| record.term));
        }

        let has_promise =
            !batch.is_repair && (batch.hard_state.is_some() || !batch.records.is_empty());
        if has_promise {
            self.pending_promises.push_back(batch.number);
        }
        Ok(())
    }

    /// Records that the node's write batches up to `number` are durable.
    pub fn on_persisted(&mut self, number: u64) {
        self.last_durable_batch = number;
        while let Some(&batch) = self.pending_promises.front()
            && batch <= number
        {
            self.pending_promises.pop_front();
            self.last_durable_promise_batch = batch;
        }
    }

    /// Returns the number of the last durable batch that contains a promise.
    pub fn last_promise(&self) -> u64 {
        self.last_durable_promise_batch
    }

    /// Records the state of an idle node, and checks that it reports being ready only if it can
    /// serve.
    pub fn check_idle(&mut self, node: &Node) -> Result {
        self.idle_promise = self.last_durable_promise_batch;
        self.was_passive = is_passive(node);
        if node.consensus().leader().is_some() {
            self.last_term_with_leader = node.consensus().term();
        }

        let has_serving_role = |members: &Membership| {
            members
                .get(node.me())
                .is_some_and(|me| matches!(me.role, Voter | Learner { promote: false }))
        };
        let can_serve = !self.was_passive
            && node.diverged_at().is_none()
            && node.consensus().leader().is_some()
            && has_serving_role(node.membership())
            && has_serving_role(node.committed_membership());

        let rule = "only a healthy member with a leader may be ready \
                    (docs/internals/protocol/membership.md#membership)";
        require(
            can_serve || node.ready_until().is_none(),
            node,
            rule,
            || "reported being ready".to_owned(),
        )
    }

    /// Checks an outgoing message.
    pub fn check_sent(
        &self,
        node: &Node,
        to: Destination,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        let stored = envelope.stored;
        let is_last_promise = (self.idle_promise..=self.last_durable_batch).contains(&stored);
        require(is_last_promise, node, STORED_BATCH_RULE, || {
            format!(
                "reported batch {stored}; batch {} has a promise, and batch {} is durable",
                self.idle_promise, self.last_durable_batch
            )
        })?;

        let term = envelope.term;
        self.check_entitled(node, to, term, message)?;
        require(
            self.is_truthful(node, term, message),
            node,
            TRUTHFUL_RULE,
            || {
                let raft = node.consensus();
                format!("sent {message:?} in term {term}, but its state is {raft:?}")
            },
        )
    }

    /// Checks that the node's role and state permit it to send `message` in `term`.
    fn check_entitled(
        &self,
        node: &Node,
        to: Destination,
        term: Term,
        message: &Message,
    ) -> Result {
        let describe = || format!("sent {message:?} in term {term}");

        let is_leader_only = matches!(
            message,
            Message::Append(_)
                | Message::Heartbeat(_)
                | Message::CommitNotice(_)
                | Message::ReadRound(_)
                | Message::TimeoutNow
                | Message::Behind(_)
                | Message::Arm(_)
        );
        let rule = "only the leader of a term may send its entries and notices \
                    (docs/internals/protocol/messages.md)";
        require(
            !is_leader_only || self.terms_led.contains(&term),
            node,
            rule,
            describe,
        )?;

        let is_promise = match message {
            Message::Vote(vote) => !vote.pre,
            Message::VoteReply(reply) => !reply.reject,
            Message::AppendAck(ack) => ack.matched > 0,
            Message::ReadAck(_) => true,
            _ => is_leader_only,
        };
        let has_stayed_passive = self.was_passive && is_passive(node);
        require(
            !(is_promise && has_stayed_passive),
            node,
            PASSIVE_RULE,
            describe,
        )?;

        if let Message::VoteReply(reply) = message
            && let Destination::Peer {
                node: candidate, ..
            } = to
            && !reply.pre
            && !reply.reject
        {
            let is_up_to_date = self.candidates.contains(&(term, candidate));
            let rule = "a node may vote only for a log at least as up to date as its own \
        (docs/internals/protocol/invariants.md#rafts-guarantees)";
            require(is_up_to_date, node, rule, || {
                format!("voted for {candidate}")
            })?;
        }

        let raft = node.consensus();
        if matches!(message, Message::Append(append) if append.arm != 0) && term == raft.term() {
            let is_changing =
                raft.membership().is_joint() || raft.log().membership_since() > raft.commit();
            let rule = "an Append must not be armed during a membership change \
        (docs/internals/protocol/invariants.md#the-aggregator-only-repeats)";
            require(!is_changing, node, rule, describe)?;
        }
        Ok(())
    }

    /// Returns whether the indexes and terms in `message` agree with the sender's state.
    ///
    /// Claims that a later term could undo are checked only while `term` is current.
    fn is_truthful(&self, node: &Node, term: Term, message: &Message) -> bool {
        let raft = node.consensus();
        let log = raft.log();
        let is_current = term == raft.term();
        let is_committed = |index, term| {
            index <= raft.commit() && log.term_at(index).is_none_or(|logged| logged == term)
        };
        match message {
            Message::Append(append) => !is_current || is_from_log(node, append),
            Message::Heartbeat(heartbeat) => {
                heartbeat.commit <= raft.commit() && (!is_current || heartbeat.last <= log.last())
            }
            Message::CommitNotice(notice) => notice.commit <= raft.commit(),
            Message::ReadRound(round) => round.commit <= raft.commit(),
            Message::AppendAck(ack) => {
                let has_epoch = ack.arm == 0 || !is_current || ack.epoch == raft.membership().epoch;
                ack.commit <= raft.commit() && ack.applied <= node.applied() && has_epoch
            }
            Message::Vote(vote) => {
                // A slow disk may delay the request until its term already has a leader.
                let had_leader = raft.leader().is_some()
                    || self.last_term_with_leader == term
                    || raft.last_term_and_index().0 == term;
                let is_candidate =
                    is_current && !vote.pre && !had_leader && raft.commit() <= vote.last;
                is_committed(vote.commit, vote.commit_term)
                    && (!is_candidate || (vote.last_term, vote.last) == raft.last_term_and_index())
            }
            Message::VoteReply(reply) => {
                reply.commit == 0 || is_committed(reply.commit, reply.commit_term)
            }
            Message::Installed(installed) => is_committed(installed.index, installed.term),
            Message::StateHash(hash) => hash.index <= raft.commit(),
            Message::FieldHash(hash) => hash.index <= raft.commit(),
            _ => true,
        }
    }

    /// Checks a PeerHelloAck or RepairReply against the sender's disk.
    pub fn check_against_disk(
        &self,
        node: &Node,
        stored: &Stored,
        to: Destination,
        message: &Message,
    ) -> Result {
        match (message, to) {
            (Message::PeerHelloAck(peer_hello_ack), Destination::Peer { node: to, .. }) => {
                let is_stored = stored
                    .peers
                    .iter()
                    .any(|peer| peer.member.node() == to && peer.process == peer_hello_ack.process);
                let rule = "a node must persist a process's start before accepting it \
                            (docs/internals/protocol/restart.md)";
                require(is_stored, node, rule, || {
                    format!(
                        "sent {peer_hello_ack:?} to {to}, but has stored {:?}",
                        stored.peers
                    )
                })
            }
            (Message::RepairReply(reply), _)
                if matches!(reply.offer, RepairOffer::Absent { .. }) =>
            {
                let index = reply.fetch.index;
                let term = Some(reply.fetch.term);
                // During a repair, the node may have dropped an outdated entry that is still on
                // disk.
                let term_in_log = if node.damaged_at().is_some() {
                    self.wal.term_at(index)
                } else {
                    node.consensus().log().term_at(index)
                };
                let has_entry = term_in_log == term && stored.log.term_at(index) == term;
                require(!has_entry, node, TRUTHFUL_RULE, || {
                    format!("reported entry {index} as absent")
                })
            }
            _ => Ok(()),
        }
    }
}

fn is_passive(node: &Node) -> bool {
    node.damaged_at().is_some() || node.stale_store().is_some()
}

/// Returns whether an Append agrees with the in-memory part of its leader's log.
fn is_from_log(node: &Node, append: &Append) -> bool {
    let raft = node.consensus();
    let log = raft.log();
    let mut entries = append.entries.0.iter().zip(append.prev + 1..);
    let is_decided = |&(index, parts)| {
        let mut decisions = log.skips(index..=index, raft.commit());
        index < log.oldest() || decisions.any(|(_, skip)| skip.contains(parts))
    };

    append.last() <= log.last()
        && append.skips.iter().all(is_decided)
        && append.commit <= raft.commit()
        && append.persisted <= raft.persisted()
        && log
            .term_at(append.prev)
            .is_none_or(|term| term == append.prev_term)
        && entries.all(|(item, index)| {
            log.get(index).is_none_or(|record| {
                (record.term, &record.entry) == (append.entries_term, &item.entry)
            })
        })
}
