//! The context that a part of the node borrows while it handles one input.

use r2p2::Instant;

use crate::consensus::Consensus;
use crate::id::NodeId;
use crate::message::Message;
use crate::node::output::{Counters, Outbox};

/// What a component of the node needs to handle one input: the time, the Raft state and the outbox.
/// The Raft state is read-only, so the component cannot make Raft take a step.
pub(crate) struct Context<'a> {
    pub(crate) now: Instant,
    pub(crate) raft: &'a Consensus,
    pub(crate) out: &'a mut Outbox,
}

impl<'a> Context<'a> {
    pub(crate) fn new(now: Instant, raft: &'a Consensus, out: &'a mut Outbox) -> Self {
        Self { now, raft, out }
    }

    /// The counters of the node, to count an event.
    pub(crate) fn counters(&mut self) -> &mut Counters {
        self.out.counters_mut()
    }

    /// Sends a message of the present term to one node.
    pub(crate) fn send(&mut self, to: NodeId, message: &Message) {
        self.out.send(to, self.raft.term(), message);
    }
}

/// Borrows a [`Context`] from the fields of a node. It is a macro because a method would borrow all
/// other fields too.
macro_rules! context {
    ($parts:expr) => {
        context!($parts, $parts.now)
    };
    ($parts:expr, $now:expr) => {
        &mut $crate::node::context::Context::new($now, $parts.replica.raft(), &mut $parts.out)
    };
}
pub(super) use context;
