//! Work that the node core hands to the applier.

use std::time::Duration;

use bytes::Bytes;
use r2p2::Address;
use r2p2::Instant;
use r2p2::wire::{Items, Pull, Sack, Timing};

use super::DirectRead;
use super::local::{LocalQuery, LocalReadId};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{Bundling, Entry, EntryKind, RequestHead};
use crate::log::quota::Quota;
use crate::log::settings::Skip;
use crate::snapshot::{SnapshotInfo, SnapshotWanted};

/// Time for which a driver executes work without a pause. It then sends the buffered replies and
/// handles network I/O, even if more work is waiting.
pub const SLICE: Duration = Duration::from_micros(50);
/// Time for which a node executes bundles (entries with several operations) that contain a write,
/// before it sends the buffered replies. It is longer than `SLICE`, because a client that gets many
/// replies at once can pack more operations into its next request.
const SLICE_OF_BUNDLES: Duration = Duration::from_micros(500);

/// A committed log entry with its body, ready for execution. If the entry holds several client
/// operations, this value may cover only those that are not executed yet.
///
/// The same type also represents a single [operation](Self::operations) of such an entry, with that
/// operation's own header and body.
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
    /// Position within the log entry of the first operation that is not executed yet. If the entry
    /// has several operations, this work item covers that operation and all later ones.
    pub part: Part,
}

/// Position of an operation in its log entry, which may hold several operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// Number of operations that precede this one in the entry.
    pub position: u8,
    /// Whether this is the entry's last operation, with which the entry counts as applied.
    pub is_last: bool,
}

impl Part {
    /// The part that covers all operations of a log entry, from the first to the last.
    pub const WHOLE: Self = Self {
        position: 0,
        is_last: true,
    };
}

impl Committed {
    /// Returns the number of the entry's operations that are not executed yet. It is 1 unless the
    /// entry is a bundle of several operations.
    #[inline]
    pub const fn count(&self) -> u8 {
        if let Bundling::Bundle { count, .. } = self.entry.request.bundling {
            count - self.part.position
        } else {
            1
        }
    }

    /// Returns how many of this committed entry's remaining operations `node` has to execute. Every
    /// node executes the writes, but only the node chosen to reply executes the reads. The count
    /// includes operations that the client's session may still refuse.
    pub fn count_for(&self, node: NodeId) -> u8 {
        match self.entry.request.bundling {
            _ if self.entry.kind != EntryKind::Request => 0,
            _ if self.entry.replier == node => self.count(),
            _ if self.entry.read_only => 0,
            Bundling::Bundle { reads, .. } => self
                .count()
                .saturating_sub((reads >> self.part.position).count_ones() as u8),
            Bundling::Alone | Bundling::Member => 1,
        }
    }

    /// Returns a cursor over the client operations in this entry that have not been executed yet.
    #[inline]
    pub fn operations(&self) -> Operations<'_> {
        let position = self.part.position;
        let request = &self.entry.request;
        let Bundling::Bundle {
            count,
            reads,
            refused,
        } = request.bundling
        else {
            return Operations {
                whole: self,
                position,
                bundle: None,
            };
        };
        let reads = if self.entry.read_only {
            u32::MAX
        } else {
            reads * u32::from(!mutated!(BundledReadsWritten))
        };
        // An invalid bundle counts as one operation, which is the same on all replicas.
        let valid = request.items(&self.body);
        let (bundling, count) = if valid.is_some() {
            (Bundling::Member, count)
        } else {
            (Bundling::Alone, 1)
        };
        let mut items = valid.unwrap_or(Items::new(&[], 0));
        items.by_ref().take(position.into()).for_each(drop);
        let entry = Entry {
            request: RequestHead {
                bundling,
                ..*request
            },
            ..self.entry
        };
        let present = Self {
            entry,
            ..self.clone()
        };
        let first_seq = request.session.map_or(0, |first| first.seq);
        Operations {
            whole: self,
            position,
            bundle: Some(Bundle {
                items,
                count,
                reads,
                refused,
                first_seq,
                present,
            }),
        }
    }

    /// Returns the operations of this committed log entry that are not executed yet, each as a
    /// separate work item.
    pub fn split(&self) -> impl Iterator<Item = Self> {
        let mut operations = self.operations();
        std::iter::from_fn(move || operations.advance().cloned())
    }

    /// Returns the time slice for executing log entries, which depends on the kind of this entry.
    /// When the slice is used up, the caller must send the buffered replies and handle network I/O
    /// (docs/internals/protocol/bundles.md).
    #[inline]
    pub fn slice(&self) -> Duration {
        if self.entry.read_only || self.entry.request.bundling == Bundling::Alone {
            SLICE
        } else {
            SLICE_OF_BUNDLES
        }
    }

    /// Returns the congestion control data for the response: when the request arrived, and a code
    /// for how long it was queued. `None` if the log entry is not a request.
    pub(super) fn timing(&self) -> Option<Timing> {
        self.entry
            .is_request()
            .then(|| Timing::of_response(self.received, self.entry.mark))
    }
}

/// A cursor over the client operations in one log entry. It changes one [`Committed`] in place,
/// because the operations of an entry differ in a few fields only.
#[derive(Debug)]
pub struct Operations<'a> {
    whole: &'a Committed,
    /// Position of the next operation within the log entry, which may hold several operations.
    position: u8,
    bundle: Option<Bundle<'a>>,
}

#[derive(Debug)]
struct Bundle<'a> {
    items: Items<'a>,
    count: u8,
    /// One bit for each operation that is a read.
    reads: u32,
    /// Bit mask of the operations in this log entry that every replica refuses to execute, lowest
    /// bit first.
    refused: u32,
    first_seq: u64,
    present: Committed,
}

impl Operations<'_> {
    /// Moves to the next operation of the log entry, which may hold several, and returns it. `None`
    /// after the last one.
    #[inline(always)]
    pub fn advance(&mut self) -> Option<&Committed> {
        let whole = self.whole;
        let position = self.position;
        self.position += 1;
        let Some(Bundle {
            items,
            count,
            reads,
            refused,
            first_seq,
            present,
        }) = &mut self.bundle
        else {
            return (position == whole.part.position).then_some(whole);
        };
        if position >= *count {
            return None;
        }
        let Entry {
            request, read_only, ..
        } = &mut present.entry;
        (*read_only, request.is_refused) =
            (*reads >> position & 1 == 1, *refused >> position & 1 == 1);
        present.part = Part {
            position,
            is_last: position + 1 == *count,
        };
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
    /// Execute the next committed log entry. If the entry holds several operations (a bundle),
    /// execute the remaining ones that this value covers.
    Apply(Committed),
    /// Do not execute these parts of the entry at this index, which comes next. The client of a
    /// skipped operation gets an error reply. This is how an operator gets a cluster past an entry
    /// on which the service panics (docs/internals/protocol/divergence.md#panics).
    Skip(LogIndex, Skip),
    /// Return to the state before the first entry, after the service has panicked. A snapshot or
    /// the whole log follows.
    Reset,
    /// Answer a retransmission of an executed write from its session's cache.
    RetransmitReply {
        /// Metadata of the retransmitted request: its identifiers and the address for the reply.
        request: RequestHead,
    },
    /// Send further packets of a multi-packet reply. This node has already sent the first packets,
    /// and the client now asks for more (docs/internals/protocol/wire.md#multi-packet-messages).
    Pull {
        /// Header of the request in which the client asks for further packets of a long reply.
        request: RequestHead,
        /// The log index that identifies the multi-packet reply of which the client wants more
        /// packets. The header of that reply states this index.
        index: LogIndex,
        /// The packets of the reply that the client asks for.
        pull: Pull,
    },
    /// Save the state at this point: call [`Applier::freeze`](super::Applier::freeze), and write
    /// the result while the applier continues. Use [`Frozen::save`](super::Frozen::save) if it
    /// [belongs in](super::Frozen::belongs_in) the tables, and [`crate::snapshot::keep`] otherwise.
    Snapshot(SnapshotWanted),
    /// Replace the replicated state. Either load a snapshot from the snapshot store with
    /// [`Applier::restore`](super::Applier::restore), or reopen the state saved in this node's
    /// on-disk tables with [`Applier::resume`](super::Applier::resume). Later work refers to the
    /// new state.
    Install(SnapshotInfo),
    /// Report this membership version in replies to clients, unless the replies already report a
    /// later one. The node issues this work after installing a snapshot, because the applier does
    /// not read the membership from the snapshot.
    Epoch(u64),
    /// Use this quota. Only for mode `unreplicated`, which has no log to carry settings.
    Quota(Quota),
    /// Send the reply for the entry with this index to this address, because a NAT has changed the
    /// client address that the entry contains
    /// (docs/internals/protocol/networks.md#clients-behind-nat).
    ReplyAt(LogIndex, Address),
    /// From now on, report finished requests to the gateways and routers at these addresses, in
    /// FEEDBACK packets.
    Forwarders(Vec<Address>),
    /// Hash the state, for [`Applier::take_digest`](super::Applier::take_digest).
    Digest,
    /// Send a probe to each client that has left messages from the service unacknowledged for a
    /// while. Only the leader does so.
    Probe {
        /// The time, on the clock of this node.
        now: Instant,
        /// Whether to immediately probe every client that has unacknowledged messages from the
        /// service, even if its probe is not due. A probe lists those messages, so that the client
        /// can detect missing ones. This matters when the node that should have sent them may have
        /// failed.
        all: bool,
    },
    /// Retransmit the messages that a client lacks. Only the leader does so.
    Retransmit {
        /// Time at which the SACK arrived, on the clock of this node.
        now: Instant,
        /// The id of the client's session, and the number of the key with which the client has
        /// authenticated.
        client: (u64, u32),
        /// Sequence number that the client has given this SACK, its selective acknowledgement of
        /// the service's messages. It has 31 bits.
        number: u32,
        /// The client's selective acknowledgement, which lists the messages that it lacks.
        sack: Sack,
    },
    /// Execute and answer a direct read on the present state. The applier reports it with
    /// [`Applier::take_executed_reads`](super::Applier::take_executed_reads).
    Query(DirectRead),
    /// Execute a local read on the present state. Its result comes from
    /// [`Applier::take_local_replies`](super::Applier::take_local_replies), even if the service has
    /// panicked.
    LocalRead {
        /// Identifies the read in its result.
        id: LocalReadId,
        /// The query for the service.
        query: LocalQuery,
    },
}

impl Work {
    /// Whether the work only sends packets to a client, and has no log entry. It may be dropped,
    /// because the client asks again.
    pub const fn is_optional(&self) -> bool {
        matches!(
            self,
            Self::RetransmitReply { .. }
                | Self::Pull { .. }
                | Self::Probe { .. }
                | Self::Retransmit { .. }
        )
    }

    /// Returns how long replies may stay buffered after this work has been executed, while the
    /// caller executes further work. See [`Committed::slice`].
    #[inline]
    pub fn slice(&self) -> Duration {
        if let Self::Apply(committed) = self {
            committed.slice()
        } else {
            SLICE
        }
    }

    /// Returns the timing data for the response to this work: when the request arrived, and a
    /// congestion signal. Returns `None` for a reply that is resent from the session's cache,
    /// because it may answer any retransmission of the request.
    pub(super) fn timing(&self) -> Option<Timing> {
        match self {
            Self::Apply(committed) => committed.timing(),
            Self::Query(read) => Some(Timing::of_response(read.received, read.mark)),
            _ => None,
        }
    }
}
