use std::time::Duration;

use bytes::Bytes;
use r2p2::Address;
use r2p2::Instant;
use r2p2::wire::{Items, Pull, Sack, Timing};

use super::local::{LocalQuery, LocalReadId};
use super::{DirectRead, Inspection};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{Bundling, Entry, EntryKind, RequestHead};
use crate::log::quota::Quota;
use crate::log::settings::Skip;
use crate::snapshot::{SnapshotInfo, SnapshotRequest};

/// How long a driver may execute work before it must flush replies and service the network.
pub const SLICE: Duration = Duration::from_micros(50);
/// Longer, because a client that receives many replies at once can pack more operations into its
/// next request.
const BUNDLE_SLICE: Duration = Duration::from_micros(500);

/// A committed entry and its body, ready to execute.
///
/// May also stand for the remainder of a bundle, or for just one of its
/// [operations](Self::operations).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// Index of the entry.
    pub index: LogIndex,
    /// The log entry.
    pub entry: Entry,
    /// The entry's body, if any.
    pub body: Bytes,
    /// When the request's first packet arrived, on this node's clock.
    pub received: Instant,
    /// Whether the entry was already in the log when this node restarted.
    ///
    /// Replayed entries aren't answered: the client has timed out or retransmitted, and a
    /// sessionless client may have reused the RPC id.
    pub replayed: bool,
    /// The first operation that remains to be executed.
    pub part: Part,
}

/// An operation's position in its entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// Zero-based position.
    pub position: u8,
    /// Whether this operation completes the entry.
    pub is_last: bool,
}

impl Part {
    /// An entire entry.
    pub const WHOLE: Self = Self {
        position: 0,
        is_last: true,
    };
}

impl Committed {
    /// The number of remaining operations, which is 1 unless this is a bundle.
    #[inline]
    pub const fn count(&self) -> u8 {
        match self.entry.request.bundling {
            Bundling::Bundle { count, .. } => count - self.part.position,
            _ => 1,
        }
    }

    /// How many remaining operations `node` executes, assuming the session admits them all. Reads
    /// only count on the replier.
    pub fn count_for(&self, node: NodeId) -> u8 {
        if self.entry.kind != EntryKind::Request {
            return 0;
        }
        if self.entry.replier == node {
            return self.count();
        }
        if self.entry.read_only {
            return 0;
        }

        match self.entry.request.bundling {
            Bundling::Bundle { reads, .. } => {
                let remaining_reads = (reads >> self.part.position).count_ones() as u8;
                self.count().saturating_sub(remaining_reads)
            }
            Bundling::Single | Bundling::Member => 1,
        }
    }

    /// Returns a cursor over the remaining operations.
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
                committed: self,
                position,
                bundle: None,
            };
        };

        let reads = if self.entry.read_only {
            // Every operation is a read.
            u32::MAX
        } else if mutated!(BundledReadsWritten) {
            0
        } else {
            reads
        };

        // Every replica treats an invalid bundle as a single operation.
        let valid_items = request.items(&self.body);
        let (bundling, count) = if valid_items.is_some() {
            (Bundling::Member, count)
        } else {
            (Bundling::Single, 1)
        };
        let mut items = valid_items.unwrap_or(Items::new(&[], 0));
        // A bundle that was paused resumes after the operations that it has executed.
        items.by_ref().take(position.into()).for_each(drop);

        let entry = Entry {
            request: RequestHead {
                bundling,
                ..*request
            },
            ..self.entry
        };
        let current = Self {
            entry,
            ..self.clone()
        };
        let first_seq = request.session.map_or(0, |first| first.seq);
        Operations {
            committed: self,
            position,
            bundle: Some(Bundle {
                items,
                count,
                reads,
                refused,
                first_seq,
                first_after: request.after,
                current,
            }),
        }
    }

    /// Returns the remaining operations as separate values.
    pub fn split(&self) -> impl Iterator<Item = Self> {
        let mut operations = self.operations();
        std::iter::from_fn(move || operations.advance().cloned())
    }

    /// The time [slice](SLICE) for executing entries like this one.
    #[inline]
    pub fn slice(&self) -> Duration {
        if self.entry.read_only || self.entry.request.bundling == Bundling::Single {
            SLICE
        } else {
            BUNDLE_SLICE
        }
    }

    pub(super) fn timing(&self) -> Option<Timing> {
        if !self.entry.is_request() {
            return None;
        }
        Some(Timing::of_response(self.received, self.entry.mark))
    }
}

/// A cursor over an entry's operations, which updates a single [`Committed`] in place.
#[derive(Debug)]
pub struct Operations<'a> {
    committed: &'a Committed,
    position: u8,
    bundle: Option<Bundle<'a>>,
}

#[derive(Debug)]
struct Bundle<'a> {
    items: Items<'a>,
    count: u8,
    /// `reads` and `refused` are bitmasks by position.
    reads: u32,
    refused: u32,
    first_seq: u64,
    first_after: u16,
    current: Committed,
}

impl Operations<'_> {
    /// Advances to the next operation and returns it.
    #[inline(always)]
    pub fn advance(&mut self) -> Option<&Committed> {
        let whole = self.committed;
        let position = self.position;
        self.position += 1;
        let Some(bundle) = &mut self.bundle else {
            return if position == whole.part.position {
                Some(whole)
            } else {
                None
            };
        };
        if position >= bundle.count {
            return None;
        }

        let current = &mut bundle.current;
        current.entry.read_only = (bundle.reads >> position) & 1 == 1;
        current.part = Part {
            position,
            is_last: position + 1 == bundle.count,
        };

        let request = &mut current.entry.request;
        request.is_refused = (bundle.refused >> position) & 1 == 1;
        if let Some(item) = bundle.items.next()
            && let Some(session) = &mut request.session
        {
            request.rid = item.rid;
            session.seq = bundle.first_seq.wrapping_add(item.offset.into());
            // All operations wait for the same write, so that none can overtake the first.
            if bundle.first_after != 0 {
                request.after = bundle.first_after.saturating_add(item.offset);
            }
            request.body_len = item.body.len() as u32;
            current.body = whole.body.slice(item.body);
        }
        Some(current)
    }
}

/// A work item for the applier or the driver's snapshot store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Work {
    /// Execute the next committed entry, or the rest of a bundle.
    Apply(Committed),
    /// Skip these parts of the next entry, to get past a service panic. Skipped operations get an
    /// error reply.
    Skip(LogIndex, Skip),
    /// Continue after the calls of this entry that failed and were rolled back, with their verdict.
    Resume(LogIndex, Skip),
    /// Return to the initial state after a service panic. A snapshot or the whole log follows.
    Reset,
    /// Answer an operator's query for data.
    Inspect(Box<Inspection>),
    /// Answer a retransmitted write from the reply cache.
    RetransmitReply {
        /// The retransmitted request.
        request: RequestHead,
    },
    /// Send more packets of a large reply (docs/internals/protocol/wire.md#multi-packet-messages).
    Pull {
        /// The client's pull request.
        request: RequestHead,
        /// The log index in the reply's header, which identifies it.
        index: LogIndex,
        /// The packets requested.
        pull: Pull,
    },
    /// [Freeze](super::Applier::freeze) the state and write it in the background, using
    /// [`Frozen::save`](super::Frozen::save) if it [belongs in](super::Frozen::belongs_in) the
    /// table store and [`crate::snapshot::save_snapshot`] otherwise.
    Snapshot(SnapshotRequest),
    /// Replace the state, using [`Applier::restore`](super::Applier::restore) for a snapshot or
    /// [`Applier::resume`](super::Applier::resume) for on-disk tables.
    Install(SnapshotInfo),
    /// Raise the membership epoch sent in replies. Needed after a snapshot, from which the applier
    /// doesn't read the membership.
    Epoch(u64),
    /// Set the quota in `unreplicated` mode, which has no log to carry settings.
    Quota(Quota),
    /// Send the reply for this entry to the client's NAT address.
    ReplyAt(LogIndex, Address),
    /// Let the events of this session share packets, if `key` owns it.
    Packs {
        /// The session id.
        client: u64,
        /// The client key that has asked for it.
        key: u64,
    },
    /// Replace the gateways and routers that receive feedback.
    Forwarders(Vec<Address>),
    /// Hash the state, for [`Applier::take_digest`](super::Applier::take_digest).
    Digest,
    /// Like [`Digest`](Self::Digest), but also hash the service's plain fields.
    FullDigest,
    /// Save the state where it won't be loaded or removed, because another member's is about to
    /// replace it.
    SetAside(SnapshotRequest),
    /// Probe clients whose events have gone unacknowledged for a while. Leader only.
    Probe {
        /// The time on this node's clock.
        now: Instant,
        /// Whether to probe them all immediately, because the node that should have sent their
        /// events may have failed.
        all: bool,
    },
    /// Retransmit the events that a client is missing. Leader only.
    Retransmit {
        /// When the SACK arrived, on this node's clock.
        now: Instant,
        /// The session id.
        client: u64,
        /// The client key that sent the SACK, which must own the session.
        key: u64,
        /// The SACK's 31-bit sequence number.
        number: u32,
        /// The selective acknowledgement.
        sack: Sack,
    },
    /// Answer a direct read, and report it in
    /// [`Applier::take_executed_reads`](super::Applier::take_executed_reads).
    Query(DirectRead),
    /// Execute a local read. [`Applier::take_local_replies`](super::Applier::take_local_replies)
    /// yields a result even if the service has panicked.
    LocalRead {
        /// Identifies the read in its result.
        id: LocalReadId,
        /// The query for the service.
        query: LocalQuery,
    },
}

impl Work {
    /// Whether the work can be dropped, because it only saves packets, or sends some that the
    /// client will ask for again.
    pub const fn is_optional(&self) -> bool {
        matches!(
            self,
            Self::RetransmitReply { .. }
                | Self::Inspect(_)
                | Self::Pull { .. }
                | Self::Packs { .. }
                | Self::Probe { .. }
                | Self::Retransmit { .. }
        )
    }

    /// How long replies may stay buffered after this work; see [`Committed::slice`].
    #[inline]
    pub fn slice(&self) -> Duration {
        match self {
            Self::Apply(committed) => committed.slice(),
            _ => SLICE,
        }
    }

    /// The congestion signals for the response. A cached reply has none, because it could be
    /// answering any retransmission.
    pub(super) fn timing(&self) -> Option<Timing> {
        match self {
            Self::Apply(committed) => committed.timing(),
            Self::Query(read) => Some(Timing::of_response(read.received, read.mark)),
            _ => None,
        }
    }
}
