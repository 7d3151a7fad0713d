//! Gives chunks of snapshots to other nodes and to operators. The archive reads them, so nothing
//! here waits for a disk. The number of chunks that it reads at a time is limited, because
//! replication has priority.

use bytes::Bytes;
use r2p2::Instant;

use crate::admin::{AdminReply, ChunkReport, RefusalReason};
use crate::id::{LogIndex, MemberId};
use crate::message::{Message, SnapshotChunk, SnapshotFetch, SnapshotMissing};
use crate::node::Node;
use crate::node::output::AdminRequest;
use crate::snapshot::{ArchiveWork, Chunk, Reader, SnapshotInfo};

impl Node {
    /// Another node asks for chunks of a snapshot, or with id 0 for any snapshot that is new
    /// enough.
    pub(in crate::node) fn handle_snapshot_fetch(&mut self, now: Instant, from: MemberId, fetch: &SnapshotFetch) {
        let SnapshotFetch { id, min, first, count } = *fetch;
        let trusted_from = if mutated!(DivergedServes) { 0 } else { self.divergence.trusted_from };
        let suits =
            |info: &SnapshotInfo| info.index >= trusted_from && if id == 0 { info.index >= min } else { info.id == id };
        let reads_max = self.config.limits.snapshots.reads_in_flight_max;
        let snapshots = &mut self.snapshots;
        let Some(kept) = snapshots.kept.iter_mut().rev().find(|kept| suits(&kept.info)) else {
            // A diverged node needs a later snapshot than its own, also in an idle group.
            if id == 0 && self.leading.is_some() && min == self.consensus.log().last() + 1 {
                self.propose_place(now);
            }
            let soon = id == 0 && self.diverged_at().is_none() && self.can_take_soon(min);
            if soon {
                self.snapshots.wanted = self.snapshots.wanted.max(Some(min));
            }
            self.send(from.node(), self.consensus.term(), &Message::SnapshotMissing(SnapshotMissing { id, min, soon }));
            return;
        };
        (kept.used, kept.is_read) = (now, true);
        let info = kept.info;
        for number in (first..info.chunks()).take(count as usize) {
            if snapshots.reads >= reads_max {
                self.counters.snapshot_chunks_refused += 1;
                break;
            }
            snapshots.reads += 1;
            self.outbox.archive(ArchiveWork::Read { to: Reader::Peer(from.node()), id: info.id, number });
        }
    }

    /// Reads a chunk for an operator's backup. If too many chunks are being read, there is no
    /// answer, and the operator's program asks again.
    pub(in crate::node) fn read_for_operator(&mut self, now: Instant, request: &AdminRequest, id: u64, number: u64) {
        let snapshots = &mut self.snapshots;
        if snapshots.reads >= self.config.limits.snapshots.reads_in_flight_max {
            self.counters.snapshot_chunks_refused += 1;
            return;
        }
        if let Some(kept) = snapshots.kept.iter_mut().find(|kept| kept.info.id == id) {
            (kept.used, kept.is_read) = (now, true);
        }
        snapshots.reads += 1;
        let to = Reader::Operator { from: request.from, rid: request.rid, key: request.key, nonce: request.nonce };
        self.outbox.archive(ArchiveWork::Read { to, id, number });
    }

    /// The archive has read a chunk.
    pub(super) fn send_chunk(&mut self, to: Reader, info: SnapshotInfo, chunk: Chunk) {
        if info.index < self.divergence.trusted_from && !mutated!(DivergedServes) {
            return self.refuse_chunk(to, info.id);
        }
        self.snapshots.reads = self.snapshots.reads.saturating_sub(1);
        self.counters.snapshot_chunks_sent += 1;
        match to {
            Reader::Peer(to) => {
                self.send(to, self.consensus.term(), &Message::SnapshotChunk(SnapshotChunk { info, chunk }));
            }
            Reader::Operator { from, rid, key, nonce } => {
                let answer = ChunkReport { info, chunk }.encode();
                self.answer_admin(&AdminRequest { from, rid, key, nonce, body: Bytes::new() }, &answer);
            }
        }
    }

    /// The archive cannot read a chunk, because the snapshot was removed in the meantime.
    pub(super) fn refuse_chunk(&mut self, to: Reader, id: u64) {
        self.snapshots.reads = self.snapshots.reads.saturating_sub(1);
        match to {
            Reader::Peer(to) => {
                let missing = SnapshotMissing { id, min: 0, soon: false };
                self.send(to, self.consensus.term(), &Message::SnapshotMissing(missing));
            }
            Reader::Operator { from, rid, key, nonce } => {
                let refused =
                    AdminReply::refused(RefusalReason::Other, "the snapshot was removed; start the backup again");
                self.answer_admin(&AdminRequest { from, rid, key, nonce, body: Bytes::new() }, &refused.encode());
            }
        }
    }

    /// Whether this node is taking a snapshot of at least this index, or can do so at once.
    fn can_take_soon(&self, min: LogIndex) -> bool {
        let is_taking = self.snapshots.taking.is_some_and(|(index, _)| index >= min);
        self.has_snapshots() && (is_taking || self.snapshots.retry_at.is_none() && self.consensus.commit() >= min)
    }
}
