//! Checks local reads, which an application makes directly on its embedded node.
//!
//! A local read must finish by its deadline, and must never see an older state than the reads
//! before it. If it asks for a log position, it must run at or after that position, and in the
//! cluster that the position belongs to. This checker looks only at where in the log a read runs.
//! The swarm verifies the reply by replaying the log. See
//! docs/internals/protocol/services.md#local-reads.

use std::collections::BTreeMap;

use hovercraft_core::applier::{Applier, LocalReadId, LocalReply};
use hovercraft_core::node::LocalRead;
use hovercraft_core::{Node, Output, Position};
use r2p2::Instant;

use super::violation::{Result, Violation};

/// The local reads of one process, and their results.
#[derive(Debug)]
pub struct LocalReads {
    submitted: u64,
    pending: BTreeMap<LocalReadId, Pending>,
    replies: Vec<LocalReply>,
    newest: Position,
}

#[derive(Debug)]
struct Pending {
    /// `None` once the read is running on a view, and its position has been checked.
    after: Option<Position>,
    deadline: Instant,
}

impl LocalReads {
    /// Creates a checker for a process whose predecessors have read up to `newest`.
    pub fn new(newest: Position) -> Self {
        Self {
            submitted: 0,
            pending: BTreeMap::new(),
            replies: Vec::new(),
            newest,
        }
    }

    /// Returns the id for the next read.
    pub fn next_id(&self) -> LocalReadId {
        LocalReadId(self.submitted)
    }

    /// Records a read submitted to the node.
    pub fn submitted(&mut self, read: &LocalRead) {
        self.submitted += 1;
        self.pending.insert(
            read.id,
            Pending {
                after: Some(read.after),
                deadline: read.deadline,
            },
        );
    }

    /// Records failed reads, and checks that the node doesn't sleep past a pending read's deadline.
    pub fn check_output(&mut self, node: &Node, output: &Output) -> Result {
        match output {
            Output::LocalReadFailed { id, error } if self.pending.remove(id).is_some() => {
                self.replies.push(LocalReply {
                    id: *id,
                    result: Err(error.clone()),
                });
            }
            Output::Timeout(wakes_at, _) => {
                if let Some(read) = self.pending.values().find(|read| read.deadline < *wakes_at) {
                    let rule = "a local read must finish by its deadline \
                                (docs/internals/protocol/services.md#local-reads)";
                    return Err(rule_violation(
                        node,
                        rule,
                        format!("would sleep until {wakes_at:?} with {read:?} pending"),
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Records and checks a read that `applier` has just executed.
    pub fn check_executed(&mut self, node: &Node, applier: &Applier, reply: LocalReply) -> Result {
        // The read may already have timed out.
        let Some(Pending { after, .. }) = self.pending.remove(&reply.id) else {
            return Ok(());
        };
        let is_answered = reply.result.is_ok();
        self.replies.push(reply);
        match after {
            Some(after) if is_answered => self.check_position(node, applier, after),
            _ => Ok(()),
        }
    }

    /// Checks a read for which `applier` has just taken a view.
    pub fn check_started(&mut self, node: &Node, applier: &Applier, id: LocalReadId) -> Result {
        match self.pending.get_mut(&id).and_then(|read| read.after.take()) {
            Some(after) => self.check_position(node, applier, after),
            None => Ok(()),
        }
    }

    fn check_position(&mut self, node: &Node, applier: &Applier, after: Position) -> Result {
        let state = Position::new(applier.settings().cluster, applier.applied());
        let is_between_entries = applier.is_at_index() && applier.halted().is_none();
        let is_up_to_date =
            state.cluster().agrees_with(after.cluster()) && state.index() >= after.index();
        if !is_between_entries || !is_up_to_date {
            let rule = "a local read must run between entries, at or after its position \
                        (docs/internals/protocol/services.md#local-reads)";
            return Err(rule_violation(
                node,
                rule,
                format!("read at {state} for position {after}"),
            ));
        }

        let earlier = std::mem::replace(&mut self.newest, state);
        if state < earlier {
            let rule = "local reads must not go back in the log \
                        (docs/internals/protocol/services.md#local-reads)";
            return Err(rule_violation(
                node,
                rule,
                format!("read at {state} after reading at {earlier}"),
            ));
        }
        Ok(())
    }

    /// Returns the newest state that a read has seen.
    pub fn newest(&self) -> Position {
        self.newest
    }

    /// Drains the results of finished reads.
    pub fn take_replies(&mut self) -> Vec<LocalReply> {
        std::mem::take(&mut self.replies)
    }
}

fn rule_violation(node: &Node, rule: &'static str, what: String) -> Violation {
    Violation::RuleBroken {
        rule,
        node: node.me().node(),
        what,
    }
}
