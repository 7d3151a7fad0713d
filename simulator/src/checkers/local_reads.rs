//! Checks the local reads of one process (docs/internals/protocol/services.md#local-reads). A read
//! sees a state of its position's cluster, at or after that position, and no earlier one than a
//! read before it. It ends by its deadline.
//!
//! This checker looks only at where in the log a read runs. That the state there is committed
//! follows from [`super::same_log`] and [`super::same_state`], and the swarm replays the log to
//! compare the reply, as for any other read.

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
    /// The newest state that a read has seen.
    newest: Position,
}

#[derive(Debug)]
struct Pending {
    after: Position,
    deadline: Instant,
}

impl LocalReads {
    /// Creates the checker for a process whose predecessors have read the state at `newest`.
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

    /// Records a read that the node is given.
    pub fn submitted(&mut self, read: &LocalRead) {
        self.submitted += 1;
        self.pending.insert(
            read.id,
            Pending {
                after: read.after,
                deadline: read.deadline,
            },
        );
    }

    /// Checks an output of the node, and records it if it fails a read.
    ///
    /// # Errors
    /// The node would sleep past the deadline of a read.
    pub fn output(&mut self, node: &Node, output: &Output) -> Result {
        match output {
            Output::LocalReadFailed { id, error } if self.pending.remove(id).is_some() => {
                self.replies.push(LocalReply {
                    id: *id,
                    result: Err(error.clone()),
                });
            }
            Output::Timeout(wakes_at, _) => {
                if let Some(read) = self.pending.values().find(|read| read.deadline < *wakes_at) {
                    let rule = "a local read ends by its deadline \
                                (docs/internals/protocol/services.md#local-reads)";
                    return Err(broken(
                        node,
                        rule,
                        format!("sleeps until {wakes_at:?} with {read:?}"),
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks and records the result of a read that `applier` has just executed.
    ///
    /// # Errors
    /// The read has seen a state that it must not see.
    pub fn executed(&mut self, node: &Node, applier: &Applier, reply: LocalReply) -> Result {
        // A read that has timed out no longer has a caller.
        let Some(Pending { after, .. }) = self.pending.remove(&reply.id) else {
            return Ok(());
        };
        let is_answered = reply.result.is_ok();
        self.replies.push(reply);
        if !is_answered {
            return Ok(());
        }

        let state = Position::new(applier.settings().cluster, applier.applied());
        let is_whole = applier.is_at_index() && applier.halted().is_none();
        if !is_whole
            || !state.cluster().agrees_with(after.cluster())
            || state.index() < after.index()
        {
            let rule = "a local read sees the state after a whole entry, at or after its position \
                        (docs/internals/protocol/services.md#local-reads)";
            return Err(broken(
                node,
                rule,
                format!("reads at {state} for the position {after}"),
            ));
        }

        let earlier = std::mem::replace(&mut self.newest, state);
        if state < earlier {
            let rule = "the local reads of a node never go back in the log \
                        (docs/internals/protocol/services.md#local-reads)";
            return Err(broken(
                node,
                rule,
                format!("reads at {state} after {earlier}"),
            ));
        }
        Ok(())
    }

    /// Returns the newest state that a read has seen.
    pub fn newest(&self) -> Position {
        self.newest
    }

    /// Takes the results of the reads that have ended.
    pub fn take_replies(&mut self) -> Vec<LocalReply> {
        std::mem::take(&mut self.replies)
    }
}

fn broken(node: &Node, rule: &'static str, what: String) -> Violation {
    Violation::RuleBroken {
        rule,
        node: node.me().node(),
        what,
    }
}
