//! A node executes a direct read behind a read index that was asked for after the read had arrived
//! (protocol.md §5.8). The entry there must be the one that the leader has named.

use std::collections::VecDeque;

use hovercraft_core::applier::Work;
use hovercraft_core::message::Message;
use hovercraft_core::{LogIndex, Node, NodeConfig, Term};
use r2p2::Instant;

use super::require;
use crate::checkers::Result;
use crate::checkers::recent::Recent;

/// Number of questions and of read indexes that are remembered: four windows of entries.
const KEPT_MAX: usize = 1 << 14;

/// The account of one process.
#[derive(Debug)]
pub struct DirectReads {
    /// The number that the questions of this process carry.
    process: u64,
    /// When each question was sent.
    questions: Recent<u64, Instant, KEPT_MAX>,
    /// Each read index with its term, and when it was asked for. A leader's own entries count too.
    indexes: VecDeque<(Instant, LogIndex, Term)>,
    /// The last entry that the applier was given.
    dispatched: LogIndex,
}

impl DirectReads {
    /// Creates the account of a process that has not asked yet.
    pub fn new(config: &NodeConfig) -> Self {
        Self { process: config.feedback_epoch, questions: Recent::default(), indexes: VecDeque::new(), dispatched: 0 }
    }

    /// Records a message that the node sends.
    pub fn sends(&mut self, now: Instant, message: &Message) {
        if let Message::ReadIndex(question) = message {
            self.questions.get_or_insert_with(question.number, || now);
        }
    }

    /// Records a message for the node.
    pub fn received(&mut self, message: &Message) {
        if let Message::ReadPlace(answer) = message
            && answer.process == self.process
            && let Some(&asked) = self.questions.get(&answer.number)
        {
            self.proposed(asked, answer.index, answer.term);
        }
    }

    /// Records an entry that a leader has proposed at the time `since` or later.
    pub fn proposed(&mut self, since: Instant, index: LogIndex, term: Term) {
        if self.indexes.len() == KEPT_MAX {
            self.indexes.pop_front();
        }
        self.indexes.push_back((since, index, term));
    }

    /// Checks work for the applier.
    ///
    /// # Errors
    /// A direct read has no such index before it, so its reply may be stale.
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
