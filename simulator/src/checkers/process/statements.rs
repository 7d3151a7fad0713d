//! Checks that a message states only what its sender really has, and that the sender is entitled to
//! send it (docs/internals/protocol/messages.md, docs/internals/protocol/normal-case.md,
//! docs/internals/protocol/restart.md). The receiver cannot check either.

use std::collections::{BTreeSet, VecDeque};

use hovercraft_core::membership::MemberRole::{Learner, Voter};
use hovercraft_core::message::{Append, Envelope, Holding, Message};
use hovercraft_core::storage::{Persist, Stored, Terms};
use hovercraft_core::{Destination, Membership, Node, NodeId, Term};

use super::rule::require;
use crate::checkers::recent::Recent;
use crate::checkers::violation::Result;

const TRUE: &str =
    "a message states only what its sender has (docs/internals/protocol/messages.md)";
const PASSIVE: &str =
    "a node with damaged or old data promises nothing (docs/internals/protocol/restart.md)";
const STORED: &str = "a message names the last batch with a promise that is safe \
                      (docs/internals/protocol/restart.md)";

/// Number of requests for votes that are remembered. A vote waits for at most 256 others.
const CANDIDATES_MAX: usize = 4096;

/// Checks that the messages of one process agree with its state and with its disk.
#[derive(Debug, Default)]
pub struct Statements {
    /// The terms that the process has led.
    led: BTreeSet<Term>,
    /// Term and candidate of the requests for votes whose log was at least as new as the node's.
    candidates: Recent<(Term, NodeId), (), CANDIDATES_MAX>,
    /// Numbers of the write batches that contain a vote or entries and are not yet durable.
    promising: VecDeque<u64>,
    /// Number of the last durable write batch, and of the last durable one that contains a vote or
    /// entries.
    safe: (u64, u64),
    /// The value of `safe.1` when the node last had no pending output. All messages that now wait
    /// to be sent are newer.
    promised: u64,
    /// Whether the node had damaged data or a stale (rolled-back) store when it last had no pending
    /// output.
    was_passive: bool,
    /// The last term whose leader the node has known. Its log may have changed in that term.
    has_followed: Term,
    /// Terms of the entries that the journal has after all write batches so far.
    journal: Terms,
}

impl Statements {
    /// Creates the checker for a process that starts with the data `stored`.
    pub fn new(stored: &Stored) -> Self {
        Self {
            journal: stored.log.clone(),
            ..Self::default()
        }
    }

    /// Records that the process leads a term.
    pub fn leads(&mut self, term: Term) {
        self.led.insert(term);
    }

    /// Records a message before the node handles it.
    pub fn receives(&mut self, node: &Node, envelope: &Envelope, message: &Message) {
        if let Message::Vote(vote) = message
            && !vote.pre
            && (vote.last_term, vote.last) >= node.consensus().last()
        {
            self.candidates
                .get_or_insert_with((envelope.term, envelope.from.node()), || ());
        }
    }

    /// Checks a write batch that the node gives to its disk.
    ///
    /// # Errors
    /// The entry before those of the batch differs between the journal and the node's log.
    pub fn persists(&mut self, node: &Node, batch: &Persist) -> Result {
        let before = batch.first.saturating_sub(1);
        batch
            .compacted
            .into_iter()
            .for_each(|compacted| self.journal.compact(compacted));
        if batch.is_truncation() {
            self.journal.truncate(batch.first);
        } else if !batch.is_repair && !batch.records.is_empty() {
            let found = self.journal.term_at(before);
            let own = node.consensus().log().term_at(before);
            let rule = "the batches of a node repeat each change of its log \
                        (docs/internals/protocol/restart.md)";
            require(own.is_none() || found == own, node, rule, || {
                format!("stores {found:?} at index {before}")
            })?;
            self.journal
                .put(batch.first, batch.records.iter().map(|record| record.term));
        }
        if !batch.is_repair && (batch.hard_state.is_some() || !batch.records.is_empty()) {
            self.promising.push_back(batch.number);
        }
        Ok(())
    }

    /// Records that the node's write batches up to `number` are durable.
    pub fn persisted(&mut self, number: u64) {
        self.safe.0 = number;
        while let Some(promised) = self
            .promising
            .front()
            .copied()
            .filter(|promised| *promised <= number)
        {
            self.promising.pop_front();
            self.safe.1 = promised;
        }
    }

    /// Returns the number of the last durable write batch that contains a vote or entries.
    pub fn promised(&self) -> u64 {
        self.safe.1
    }

    /// Checks a node that has no more outputs.
    ///
    /// # Errors
    /// The node states that it is ready, although it cannot serve.
    pub fn settled(&mut self, node: &Node) -> Result {
        (self.promised, self.was_passive) = (self.safe.1, is_passive(node));
        if node.consensus().leader().is_some() {
            self.has_followed = node.consensus().term();
        }
        let has_role = |members: &Membership| {
            members
                .get(node.me())
                .is_some_and(|me| matches!(me.role, Voter | Learner { promote: false }))
        };
        let serves = !self.was_passive
            && node.diverged_at().is_none()
            && node.consensus().leader().is_some()
            && has_role(node.membership())
            && has_role(node.committed_membership());
        let rule = "only a sound member with a leader is ready \
                    (docs/internals/protocol/membership.md#membership)";
        require(serves || node.ready_until().is_none(), node, rule, || {
            "is ready".to_owned()
        })
    }

    /// Checks a message that the node sends.
    ///
    /// # Errors
    /// The message states something false, or the node may not send it.
    pub fn sends(
        &self,
        node: &Node,
        to: Destination,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        let raft = node.consensus();
        let term = envelope.term;
        let stored = envelope.stored;
        let sends = || format!("sends {message:?} in term {term}");
        require(
            (self.promised..=self.safe.0).contains(&stored),
            node,
            STORED,
            || {
                format!(
                    "names batch {stored}; batch {} has a promise, and {} is safe",
                    self.promised, self.safe.0
                )
            },
        )?;
        let is_of_leader = matches!(
            message,
            Message::Append(_)
                | Message::Heartbeat(_)
                | Message::CommitNotice(_)
                | Message::ReadRound(_)
                | Message::TimeoutNow
                | Message::Behind(_)
                | Message::Arm(_)
        );
        let rule = "only the leader of a term sends its entries and notices \
                    (docs/internals/protocol/messages.md)";
        require(!is_of_leader || self.led.contains(&term), node, rule, sends)?;
        let is_promise = match message {
            Message::Vote(vote) => !vote.pre,
            Message::VoteReply(reply) => !reply.reject,
            Message::AppendAck(ack) => ack.matched > 0,
            Message::ReadAck(_) => true,
            _ => is_of_leader,
        };
        require(
            !(is_promise && self.was_passive && is_passive(node)),
            node,
            PASSIVE,
            sends,
        )?;
        if let (
            Message::VoteReply(reply),
            Destination::Peer {
                node: candidate, ..
            },
        ) = (message, to)
            && !reply.pre
            && !reply.reject
        {
            let rule = "a node votes only for a log that is at least as new as its own \
                        (docs/internals/protocol/invariants.md#rafts-guarantees)";
            require(
                self.candidates.contains(&(term, candidate)),
                node,
                rule,
                || format!("votes for {candidate}"),
            )?;
        }
        let log = raft.log();
        let is_present = term == raft.term();
        if matches!(message, Message::Append(append) if append.arm != 0) && is_present {
            let is_changing =
                raft.membership().is_joint() || log.membership_since() > raft.commit();
            require(
                !is_changing,
                node,
                "no Append is armed during a membership change \
                 (docs/internals/protocol/invariants.md#the-aggregator-only-repeats)",
                sends,
            )?;
        }
        let is_committed = |index, term| {
            index <= raft.commit() && log.term_at(index).is_none_or(|own| own == term)
        };
        let is_true = match message {
            Message::Append(append) => !is_present || is_from_log(node, append),
            Message::Heartbeat(heartbeat) => {
                heartbeat.commit <= raft.commit() && (!is_present || heartbeat.last <= log.last())
            }
            Message::CommitNotice(notice) => notice.commit <= raft.commit(),
            Message::ReadRound(round) => round.commit <= raft.commit(),
            Message::AppendAck(ack) => {
                let has_epoch = ack.arm == 0 || !is_present || ack.epoch == raft.membership().epoch;
                ack.commit <= raft.commit() && ack.applied <= node.applied() && has_epoch
            }
            Message::Vote(vote) => {
                // A request may wait for a slow disk until its term has had a leader.
                let had_leader =
                    raft.leader().is_some() || self.has_followed == term || raft.last().0 == term;
                let is_candidate =
                    is_present && !vote.pre && !had_leader && raft.commit() <= vote.last;
                is_committed(vote.commit, vote.commit_term)
                    && (!is_candidate || (vote.last_term, vote.last) == raft.last())
            }
            Message::VoteReply(reply) => {
                reply.commit == 0 || is_committed(reply.commit, reply.commit_term)
            }
            Message::Installed(installed) => is_committed(installed.index, installed.term),
            Message::StateHash(hash) => hash.index <= raft.commit(),
            _ => true,
        };
        require(is_true, node, TRUE, || {
            format!("{}, but has {raft:?}", sends())
        })
    }

    /// Checks a message against `stored`, the durable contents of the sender's disk.
    ///
    /// # Errors
    /// A PeerHelloAck accepts a process that a restart would forget, or the node reports an entry
    /// as absent although it has it.
    pub fn of_disk(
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
                let rule = "a node stores the start of a process before it accepts it \
                            (docs/internals/protocol/restart.md)";
                require(is_stored, node, rule, || {
                    format!(
                        "sends {to} {peer_hello_ack:?}, and has stored {:?}",
                        stored.peers
                    )
                })
            }
            (Message::RepairReply(reply), _) if matches!(reply.holding, Holding::Absent { .. }) => {
                let index = reply.fetch.index;
                let term = Some(reply.fetch.term);
                // A node in repair may have dropped the entry as outdated, and wait for its disk.
                let kept = if node.damaged_at().is_some() {
                    self.journal.term_at(index)
                } else {
                    node.consensus().log().term_at(index)
                };
                require(
                    kept != term || stored.log.term_at(index) != term,
                    node,
                    TRUE,
                    || format!("denies entry {index}"),
                )
            }
            _ => Ok(()),
        }
    }
}

fn is_passive(node: &Node) -> bool {
    node.damaged_at().is_some() || node.stale_store().is_some()
}

/// Returns whether an Append agrees with the log of its leader, as far as that is in memory.
fn is_from_log(node: &Node, append: &Append) -> bool {
    let raft = node.consensus();
    let log = node.consensus().log();
    let mut entries = append.entries.0.iter().zip(append.prev + 1..);
    append.last() <= log.last()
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
