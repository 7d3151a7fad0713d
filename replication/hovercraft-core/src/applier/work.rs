//! Work that the node core hands to the applier.

use std::time::Duration;

use bytes::Bytes;
use r2p2::Address;
use r2p2::Instant;
use r2p2::wire::{Items, Mark, Pull, Sack, Timing};

use crate::id::{LogIndex, NodeId};
use crate::log::entry::{Bundling, Entry, EntryKind, RequestHead};
use crate::log::settings::Skip;
use crate::snapshot::{SnapshotInfo, SnapshotWanted};

/// Time after which a driver that has more work sends the waiting replies, and serves its network.
pub const SLICE: Duration = Duration::from_micros(50);
/// The same time for writes in bundles. Replies that leave together let the next bundles be larger.
const SLICE_OF_BUNDLES: Duration = Duration::from_micros(500);

/// A committed entry with its body, or the operations of a bundle that are not executed yet.
///
/// A single [operation](Self::operations) of a bundle has the same form, with its own head and body.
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
    /// Place of the first operation that is left. A bundle always reaches to the end of its entry.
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
    /// All of an entry.
    pub const WHOLE: Self = Self { position: 0, is_last: true };
}

impl Committed {
    /// Number of the operations that are left. An entry that is no bundle counts as one.
    #[inline]
    pub const fn count(&self) -> u8 {
        if let Bundling::Bundle { count, .. } = self.entry.request.bundling { count - self.part.position } else { 1 }
    }

    /// Number of the operations that are left and that the service of `node` executes, unless their
    /// session refuses them.
    pub fn count_for(&self, node: NodeId) -> u8 {
        match self.entry.request.bundling {
            _ if self.entry.kind != EntryKind::Request => 0,
            _ if self.entry.replier == node => self.count(),
            _ if self.entry.read_only => 0,
            Bundling::Bundle { reads, .. } => {
                self.count().saturating_sub((reads >> self.part.position).count_ones() as u8)
            }
            Bundling::Alone | Bundling::Member => 1,
        }
    }

    /// Returns a cursor before the first operation that is left.
    #[inline]
    pub fn operations(&self) -> Operations<'_> {
        let (position, request) = (self.part.position, &self.entry.request);
        let Bundling::Bundle { count, reads, refused } = request.bundling else {
            return Operations { whole: self, position, bundle: None };
        };
        let reads = if self.entry.read_only { u32::MAX } else { reads * u32::from(!mutated!(BundledReadsWritten)) };
        // An invalid bundle counts as one operation, which is the same on all replicas.
        let valid = request.items(&self.body);
        let (bundling, count) = if valid.is_some() { (Bundling::Member, count) } else { (Bundling::Alone, 1) };
        let mut items = valid.unwrap_or(Items::new(&[], 0));
        items.by_ref().take(position.into()).for_each(drop);
        let entry = Entry { request: RequestHead { bundling, ..*request }, ..self.entry };
        let (present, first_seq) = (Self { entry, ..self.clone() }, request.session.map_or(0, |first| first.seq));
        Operations { whole: self, position, bundle: Some(Bundle { items, count, reads, refused, first_seq, present }) }
    }

    /// Returns the operations that are left, each as work of its own.
    pub fn split(&self) -> impl Iterator<Item = Self> {
        let mut operations = self.operations();
        std::iter::from_fn(move || operations.advance().cloned())
    }

    /// Time after which a driver that has executed this sends the waiting replies, and serves its
    /// network (protocol.md §3.8).
    #[inline]
    pub fn slice(&self) -> Duration {
        if self.entry.read_only || self.entry.request.bundling == Bundling::Alone { SLICE } else { SLICE_OF_BUNDLES }
    }

    /// The timing that the reply to the entry's request states.
    pub(super) fn timing(&self) -> Option<Timing> {
        self.entry.is_request().then(|| Timing::of_response(self.received, self.entry.mark))
    }
}

/// A cursor over the operations of an entry. It changes one [`Committed`] in place, because the
/// operations of a bundle differ in a few fields only.
#[derive(Debug)]
pub struct Operations<'a> {
    whole: &'a Committed,
    /// Position of the next operation.
    position: u8,
    bundle: Option<Bundle<'a>>,
}

#[derive(Debug)]
struct Bundle<'a> {
    items: Items<'a>,
    count: u8,
    /// One bit for each operation that is a read.
    reads: u32,
    /// One bit for each operation that every replica refuses.
    refused: u32,
    first_seq: u64,
    present: Committed,
}

impl Operations<'_> {
    /// Moves to the next operation, and returns it.
    #[inline(always)]
    pub fn advance(&mut self) -> Option<&Committed> {
        let (whole, position) = (self.whole, self.position);
        self.position += 1;
        let Some(Bundle { items, count, reads, refused, first_seq, present }) = &mut self.bundle else {
            return (position == whole.part.position).then_some(whole);
        };
        if position >= *count {
            return None;
        }
        let Entry { request, read_only, .. } = &mut present.entry;
        (*read_only, request.is_refused) = (*reads >> position & 1 == 1, *refused >> position & 1 == 1);
        present.part = Part { position, is_last: position + 1 == *count };
        if let (Some(item), Some(session)) = (items.next(), &mut request.session) {
            (request.rid, session.seq) = (item.rid, first_seq.wrapping_add(item.offset.into()));
            request.body_len = item.body.len() as u32;
            present.body = whole.body.slice(item.body);
        }
        Some(present)
    }
}

/// A piece of work for the applier, or for the driver's snapshot store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Work {
    /// Execute the next entry, or the next operations of a bundle.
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
    /// Send packets of a long reply that this node has begun (protocol.md §3.2).
    Pull {
        /// Head of the pull.
        request: RequestHead,
        /// The entry index that the reply states.
        index: LogIndex,
        /// The packets.
        pull: Pull,
    },
    /// Take a snapshot at this point: call [`Applier::freeze`](super::Applier::freeze), and write
    /// the result with [`crate::snapshot::keep`] while the applier continues.
    Snapshot(SnapshotWanted),
    /// Take a checkpoint at this point: call [`Applier::freeze`](super::Applier::freeze), and write
    /// the result with [`Frozen::save`](super::Frozen::save) while the applier continues.
    Checkpoint(SnapshotWanted),
    /// Replace the state by a snapshot from the snapshot store, with
    /// [`Applier::restore`](super::Applier::restore), or by the checkpoint, with
    /// [`Applier::resume`](super::Applier::resume). Later
    /// work refers to the new state.
    Install(SnapshotInfo),
    /// Name this epoch of the membership in replies, unless they already name a later one. It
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
    /// Retransmit the messages that a client lacks. Only the leader does so.
    Retransmit {
        /// Time at which the SACK arrived, on the clock of this node.
        now: Instant,
        /// The client's session, and the key with which the client has proved itself.
        client: (u64, u32),
        /// The client's number for the SACK. It has 31 bits.
        number: u32,
        /// The client's statement about its messages.
        sack: Sack,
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
            Self::Answer { .. } | Self::Pull { .. } | Self::Query { .. } | Self::Probe { .. } | Self::Retransmit { .. }
        )
    }

    /// See [`Committed::slice`].
    #[inline]
    pub fn slice(&self) -> Duration {
        if let Self::Apply(committed) = self { committed.slice() } else { SLICE }
    }

    /// The timing that the reply to this work states. A reply from the session's cache has none,
    /// because it may belong to any copy of its request.
    pub(super) fn timing(&self) -> Option<Timing> {
        match self {
            Self::Apply(committed) => committed.timing(),
            Self::Query { received, mark, .. } => Some(Timing::of_response(*received, *mark)),
            _ => None,
        }
    }
}
