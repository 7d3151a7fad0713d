use r2p2::Instant;

use crate::consensus::Consensus;
use crate::id::NodeId;
use crate::message::Message;
use crate::node::output::{Counters, Outbox};

/// Raft is read-only here, so that parts can't step it.
pub(crate) struct Context<'a> {
    pub(crate) now: Instant,
    pub(crate) raft: &'a Consensus,
    pub(crate) out: &'a mut Outbox,
}

impl<'a> Context<'a> {
    pub(crate) fn new(now: Instant, raft: &'a Consensus, out: &'a mut Outbox) -> Self {
        Self { now, raft, out }
    }

    pub(crate) fn counters(&mut self) -> &mut Counters {
        self.out.counters_mut()
    }

    pub(crate) fn send(&mut self, to: NodeId, message: &Message) {
        self.out.send(to, self.raft.term(), message);
    }
}

/// Borrows a [`Context`] from a node's parts. A method would borrow all the other fields too.
macro_rules! context {
    ($parts:expr) => {
        context!($parts, $parts.now)
    };
    ($parts:expr, $now:expr) => {
        &mut $crate::node::context::Context::new($now, $parts.replica.raft(), &mut $parts.out)
    };
}
pub(super) use context;
