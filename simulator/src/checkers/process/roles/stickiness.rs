//! A node that hears its leader doesn't help to replace it, unless the leader has asked for that.
//! See docs/internals/protocol/elections.md#electing-a-successor.

use std::collections::BTreeSet;

use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::{Destination, Node, NodeId, Term};

use crate::checkers::process::rule::require;
use crate::checkers::violation::Result;

const RULE: &str = "a node must ignore vote requests while it hears its leader \
                    (docs/internals/protocol/elections.md#electing-a-successor)";

/// The vote requests that a process has received, by term and candidate.
#[derive(Debug, Default)]
pub(super) struct Stickiness {
    /// Those that it may grant only if it comes to doubt its leader.
    waiting: BTreeSet<(Term, NodeId)>,
    grantable: BTreeSet<(Term, NodeId)>,
    /// The terms whose leader has sent TimeoutNow.
    handed_over: BTreeSet<Term>,
}

impl Stickiness {
    /// Records that the node has no leader, or hasn't heard it for a while.
    pub(super) fn on_doubt(&mut self) {
        while let Some(request) = self.waiting.pop_first() {
            self.grantable.insert(request);
        }
    }

    /// Checks the effect of a message that arrived in `term`, while the node was loyal or not.
    pub(super) fn check_received(
        &mut self,
        node: &Node,
        (term, is_loyal): (Term, bool),
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        let request = (envelope.term, envelope.from.node());
        match message {
            Message::TimeoutNow => _ = self.handed_over.insert(envelope.term),
            Message::Vote(vote) if is_loyal && !vote.transfer && envelope.term > term => {
                self.waiting.insert(request);
                require(node.consensus().term() == term, node, RULE, || {
                    format!("left term {term} for {vote:?} of {:?}", envelope.from)
                })?;
            }
            Message::Vote(_) => _ = self.grantable.insert(request),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn check_sent(
        &self,
        node: &Node,
        to: Destination,
        term: Term,
        message: &Message,
    ) -> Result {
        match (message, to) {
            (Message::VoteReply(reply), Destination::Peer { node: to, .. }) if !reply.reject => {
                require(self.grantable.contains(&(term, to)), node, RULE, || {
                    format!("sent {reply:?} to {to} in term {term}")
                })
            }
            // Voters grant such a request even though they hear a leader.
            (Message::Vote(vote), _) if vote.transfer => {
                let rule = "only the election that a leader has asked for may override a leader \
                            (docs/internals/protocol/elections.md#leader-dies)";
                require(self.handed_over.contains(&(term - 1)), node, rule, || {
                    format!("sent {vote:?} in term {term}")
                })
            }
            _ => Ok(()),
        }
    }
}
