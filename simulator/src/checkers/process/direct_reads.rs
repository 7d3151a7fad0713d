//! Checks direct reads, which have no log entry of their own (protocol.md §5.8). A node must
//! execute one only after a read index that it requested after the read arrived. The entry at that
//! index must be the one that the leader has named.
//!
//! The leader must have proposed that entry after the request for the read index arrived. An
//! earlier entry gives a stale reply only if the leader is deposed just then, so the history hardly
//! ever shows it.

use std::collections::VecDeque;

use bytes::Bytes;
use hovercraft_core::applier::Work;
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::{LogIndex, Node, NodeConfig, NodeId, Term};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::recent::Recent;
use crate::checkers::violation::Result;
use crate::flight::message;

/// Number of read indexes, and of requests for them, that are remembered: four times the leader's
/// window of unapplied entries.
const KEPT_MAX: usize = 1 << 14;

/// Checks that one process executes each direct read (a read without a log entry) only after a
/// valid read index.
#[derive(Debug)]
pub struct DirectReads {
    /// The node, and the number of this process.
    me: (NodeId, u32),
    /// When this process first sent each request for a read index, by the number of that request.
    questions: Recent<u64, Instant, KEPT_MAX>,
    last_asked: Option<Instant>,
    /// The leader's last log index when each follower's request for a read index first arrived.
    /// Keyed by term, node, process and request number.
    asked_by: Recent<(Term, NodeId, u32, u64), LogIndex, KEPT_MAX>,
    /// Known read indexes, as (time at which it was requested, index, term). A leader's own entries
    /// count too.
    indexes: VecDeque<(Instant, LogIndex, Term)>,
    /// The last entry that the applier was given.
    dispatched: LogIndex,
}

impl DirectReads {
    /// Creates the checker for a process that has not yet requested a read index.
    pub fn new(config: &NodeConfig) -> Self {
        let (questions, asked_by, indexes) = Default::default();
        Self { me: (config.me.node(), config.process()), questions, last_asked: None, asked_by, indexes, dispatched: 0 }
    }

    /// Checks a message that the node sends.
    ///
    /// # Errors
    /// The leader replies to a request for a read index with an entry that it proposed before that
    /// request arrived.
    pub fn sends(&mut self, now: Instant, node: &Node, envelope: &Envelope, message: &Message) -> Result {
        match message {
            Message::AppendAck(ack) if ack.read_question != 0 => {
                self.last_asked = Some(*self.questions.get_or_insert_with(ack.read_question, || now));
            }
            Message::Append(append) => {
                for of in &append.read_indexes {
                    let before = self.asked_by.get(&(envelope.term, of.node, of.process, of.number));
                    let rule = "a read index is an entry that is proposed after its question (protocol.md §5.8)";
                    require(before.is_some_and(|before| *before < append.last()), node, rule, || {
                        format!("answers {of:?} with entry {}; the log ended at {before:?} then", append.last())
                    })?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Records a follower's request for a read index, if the received `message` has one. For
    /// Appends see `receives_append`.
    pub fn received(&mut self, node: &Node, envelope: &Envelope, message: &Message) {
        if let Message::AppendAck(ack) = message
            && ack.read_question != 0
        {
            let question = (envelope.term, envelope.from.node(), envelope.process, ack.read_question);
            self.asked_by.get_or_insert_with(question, || node.consensus().log().last());
        }
    }

    /// Records the first packet of an Append for the node.
    pub fn receives_append(&mut self, packet: &Bytes) {
        let Some(last_asked) = self.last_asked else { return };
        // An Append of several packets is not read. It may answer any question with any entry.
        let Some((_, Message::Append(append))) = message(packet) else { return self.proposed(last_asked, 0, 0) };
        let reply = append.read_indexes.iter().find(|of| (of.node, of.process) == self.me);
        if let Some(&asked) = reply.and_then(|reply| self.questions.get(&reply.number)) {
            self.proposed(asked, append.last(), append.entries_term);
        }
    }

    /// Records an entry that a leader has proposed at the time `since` or later.
    pub fn proposed(&mut self, since: Instant, index: LogIndex, term: Term) {
        if self.indexes.len() == KEPT_MAX {
            self.indexes.pop_front();
        }
        self.indexes.push_back((since, index, term));
    }

    /// Checks work that the node gives to its applier.
    ///
    /// # Errors
    /// A direct read runs without a read index that was requested after the read arrived, so its
    /// reply may be stale.
    pub fn gives_work(&mut self, node: &Node, work: &Work) -> Result {
        match *work {
            Work::Apply(ref committed) => self.dispatched = committed.index,
            Work::Install(info) => self.dispatched = info.index,
            Work::Reset => self.dispatched = 0,
            Work::Query { received, .. } => {
                let (log, behind) = (node.consensus().log(), self.dispatched);
                let has_index = self.indexes.iter().rev().any(|&(since, index, term)| {
                    since >= received && index <= behind && log.term_at(index).is_none_or(|found| found == term)
                });
                let rule = "a direct read needs a read index from after its arrival (protocol.md §5.8)";
                return require(has_index, node, rule, || {
                    format!(
                        "executes one from {received:?} behind entry {behind}; the last is {:?}",
                        self.indexes.back()
                    )
                });
            }
            _ => {}
        }
        Ok(())
    }
}
