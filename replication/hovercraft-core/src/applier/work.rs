//! Work that the node core hands to the applier.

use bytes::Bytes;
use r2p2::Address;
use r2p2::Instant;
use r2p2::wire::{Mark, Pull, Receipt, Timing};

use crate::id::LogIndex;
use crate::log::entry::{Bundling, Entry, RequestHead};
use crate::log::settings::Skip;
use crate::snapshot::{SnapshotInfo, SnapshotWanted};

/// A committed entry with its body. A bundle becomes one of these for each of its operations, with
/// the head and the body of that operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// Index of the entry.
    pub index: LogIndex,
    /// The entry as the log stores it.
    pub entry: Entry,
    /// The request's body; empty if there is none.
    pub body: Bytes,
    /// Time at which the first packet of the request arrived, on the clock of this node.
    pub received: Instant,
    /// Whether the entry was in this node's log before the node restarted.
    ///
    /// Such an entry is executed, and this node does not answer it. The client has given up or has
    /// retransmitted the request, and a sessionless client may use the RPC id for another request
    /// by now.
    pub replayed: bool,
    /// Place of the operation in its entry.
    pub part: Part,
}

/// Place of an operation in its entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// Number of the operations before it.
    pub position: u8,
    /// Whether the entry is applied with it.
    pub is_last: bool,
}

impl Part {
    /// All of an entry that is no bundle.
    pub const WHOLE: Self = Self { position: 0, is_last: true };
}

impl Committed {
    /// Calls `each` for every operation of the entry, in order.
    #[inline]
    pub fn for_each_operation(self, mut each: impl FnMut(Self)) {
        let Self { index, entry, received, replayed, .. } = self;
        let Bundling::Bundle { count, reads, refused } = entry.request.bundling else { return each(self) };
        let mut position = 0;
        entry.request.for_each_operation(self.body, |request, body| {
            let is_member = request.bundling == Bundling::Member;
            let read_only =
                entry.read_only || is_member && !mutated!(BundledReadsWritten) && reads >> position & 1 == 1;
            let request = RequestHead { is_refused: refused >> position & 1 == 1, ..request };
            let part = Part { position, is_last: !is_member || position + 1 == count };
            each(Self { index, entry: Entry { request, read_only, ..entry }, body, received, replayed, part });
            position += 1;
        });
    }

    /// The timing that the answer to the entry's request states.
    pub(super) fn timing(&self) -> Option<Timing> {
        self.entry.is_request().then(|| Timing::of_response(self.received, self.entry.mark))
    }
}

/// A piece of work for the applier, or for the driver's snapshot archive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Work {
    /// Execute the next entry, or the next operation of a bundle.
    Apply(Committed),
    /// Do not execute these parts of the entry at this index, which comes next. The client of a
    /// skipped operation gets an error reply. This is how an operator gets a cluster past an entry
    /// on which the service panics (protocol.md §7.9).
    Skip(LogIndex, Skip),
    /// Return to the state before the first entry, after the service has panicked. A snapshot or
    /// the whole log follows.
    Reset,
    /// Answer a retransmission of an executed write from its session's cache.
    Answer {
        /// Head of the retransmitted request.
        request: RequestHead,
    },
    /// Send packets of a long answer that this node has begun (protocol.md §3.2).
    Pull {
        /// Head of the pull.
        request: RequestHead,
        /// The entry index that the answer states.
        index: LogIndex,
        /// The packets.
        pull: Pull,
    },
    /// Take a snapshot at this point: call [`Applier::freeze`](super::Applier::freeze), and write
    /// the result with [`crate::snapshot::keep`] while the applier continues.
    Snapshot(SnapshotWanted),
    /// Take a checkpoint at this point: call [`Applier::freeze`](super::Applier::freeze), and write
    /// the result with [`Store::save`](crate::table::Store::save) while the applier continues.
    Checkpoint(SnapshotWanted),
    /// Replace the state by a snapshot from the archive, with
    /// [`Applier::restore`](super::Applier::restore), or by the checkpoint, with
    /// [`Applier::resume`](super::Applier::resume). Later
    /// work refers to the new state.
    Install(SnapshotInfo),
    /// Name this epoch of the membership in answers, unless they already name a later one. It
    /// follows the installation of a snapshot, whose membership the applier does not read.
    Epoch(u64),
    /// Answer the entry with this index at this address, and not at the one that the entry states
    /// (protocol.md §7.16).
    AnswerAt(LogIndex, Address),
    /// Send FEEDBACK to these gateways and routers from now on.
    Forwarders(Vec<Address>),
    /// Hash the state, for [`Applier::take_digest`](super::Applier::take_digest).
    Digest,
    /// Probe the clients that have not acknowledged their messages for a while. Only the leader
    /// does so.
    Probe {
        /// The time, on the clock of this node.
        now: Instant,
        /// Whether to probe every client with messages at once, because a replier may have failed
        /// before it sent them.
        all: bool,
    },
    /// Repeat the messages that a client lacks. Only the leader does so.
    Repair {
        /// Time at which the receipt arrived, on the clock of this node.
        now: Instant,
        /// The client's session, and the key with which the client has proved itself.
        client: (u64, u32),
        /// The client's number for the receipt. It has 31 bits.
        number: u32,
        /// The client's statement about its messages.
        receipt: Receipt,
    },
    /// Execute and answer a read that has no log entry of its own, on the present state.
    Query {
        /// Head of the read.
        request: RequestHead,
        /// Body of the read.
        body: Bytes,
        /// Time at which the first packet of the read arrived, on the clock of this node.
        received: Instant,
        /// The standing queue that the read has met on this node.
        mark: Mark,
    },
}

impl Work {
    /// Whether the work only sends packets to a client, and has no log entry. It may be dropped,
    /// because the client asks again.
    pub const fn is_optional(&self) -> bool {
        matches!(
            self,
            Self::Answer { .. } | Self::Pull { .. } | Self::Query { .. } | Self::Probe { .. } | Self::Repair { .. }
        )
    }

    /// The timing that the answer to this work states. An answer from the session's cache has none,
    /// because it may belong to any copy of its request.
    pub(super) fn timing(&self) -> Option<Timing> {
        match self {
            Self::Apply(committed) => committed.timing(),
            Self::Query { received, mark, .. } => Some(Timing::of_response(*received, *mark)),
            _ => None,
        }
    }
}
