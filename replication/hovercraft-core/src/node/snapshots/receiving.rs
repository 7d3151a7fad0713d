//! Receives a snapshot (protocol.md §7.4): from one source at a time, followers before the leader,
//! a window of chunks at a time.
//!
//! A chunk stays in the window until the archive has it, so neither the network nor the disk gets
//! more than it can take. Chunks that do not arrive are asked for again after an adaptive time. A
//! source that stays silent or does not have the snapshot is replaced. The transfer of the same
//! snapshot goes on with the next source; another one begins only if no source has the snapshot any
//! longer. The archive checks the contents when the snapshot is complete.

use r2p2::Instant;

use super::meta;
use super::receiver::{ATTEMPTS_MAX, Chunks, Receiver, ranges};
use crate::consensus::Role;
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{
    Behind, CHUNKS_MAX, Installed, Message, Receiving, SnapshotChunk, SnapshotFetch, SnapshotMissing,
};
use crate::node::Node;
use crate::snapshot::{ArchiveWork, Received, Sealed, SnapshotInfo, chunk_checksum};

/// Maximum number of chunks in flight from a source that has missed its last deadline.
const PROBE: usize = 2;

impl Node {
    /// The leader says that its log no longer has the entries that this node needs.
    pub(in crate::node) fn handle_behind(&mut self, now: Instant, from: MemberId, term: Term, behind: Behind) {
        if term != self.consensus.term() || self.consensus.leader() != Some(from) || !self.has_snapshots() {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        if mutated!(BehindIgnored) {
            return;
        }
        let min = behind.min;
        if self.consensus.commit() >= min {
            self.report_installed();
            return;
        }
        // The leader no longer recognises the requests of entries that this node has missed.
        if !mutated!(HintsBehindLog) {
            self.following.note_behind(now);
        }
        // The next transfer waits until the last snapshot is installed. Otherwise the applier would
        // have to install one after the other and would never execute an entry. The leader repeats
        // this message.
        if self.snapshots.installing.is_some() {
            return;
        }
        let is_useless = |receiver: &Receiver| receiver.chunks.as_ref().is_some_and(|chunks| chunks.info.index < min);
        if self.snapshots.receiver.as_ref().is_some_and(is_useless) {
            self.counters.snapshot_transfers_abandoned += 1;
            self.abandon_transfer();
        }
        let sources = self.snapshot_sources(from);
        match &mut self.snapshots.receiver {
            Some(receiver) => {
                // The index may be lower than that of an earlier leader, whose log began later.
                // This leader may be unable to take a newer snapshot before this node has helped to
                // commit entries.
                receiver.min = min;
                receiver.set_sources(sources);
            }
            None => self.snapshots.receiver = Some(Receiver::new(now, min, sources)),
        }
        self.report_receiving();
        self.continue_transfer(now);
    }

    /// Receives a snapshot of at least this index, because the state of this node has diverged.
    pub(in crate::node) fn fetch_snapshot(&mut self, now: Instant, min: LogIndex) {
        let leader = self.consensus.leader().filter(|leader| *leader != self.config.me && self.has_snapshots());
        let Some(sources) = leader.map(|leader| self.snapshot_sources(leader)) else { return };
        match &mut self.snapshots.receiver {
            Some(receiver) => receiver.set_sources(sources),
            None => self.snapshots.receiver = Some(Receiver::new(now, min, sources)),
        }
    }

    /// The lowest index of a snapshot that this node can use.
    fn useful_from(&self) -> LogIndex {
        if self.diverged_at().is_some() { self.divergence.trusted_from } else { self.consensus.commit() + 1 }
    }

    /// Tells the leader that this node has everything up to its commit index, and the term of that
    /// entry.
    pub(in crate::node) fn report_installed(&mut self) {
        let index = self.consensus.commit();
        let (Some(leader), Some(term)) = (self.consensus.leader(), self.consensus.log().term_at(index)) else { return };
        if leader != self.config.me
            && index > 0
            && self.persistence.is_term_safe()
            && index <= self.consensus.persisted()
        {
            let installed = Message::Installed(Installed { index, term });
            self.send(leader.node(), self.consensus.term(), &installed);
        }
    }

    /// Tells the leader which snapshot is being received, so that it keeps the log behind that.
    fn report_receiving(&mut self) {
        let chunks = self.snapshots.receiver.as_ref().and_then(|receiver| receiver.chunks.as_ref());
        // A diverged node has the log behind the snapshot itself.
        let index = chunks.map(|chunks| chunks.info.index).filter(|index| *index > self.consensus.commit());
        let Some(index) = index else { return };
        if let Some(leader) = self.consensus.leader().filter(|leader| *leader != self.config.me) {
            self.send(leader.node(), self.consensus.term(), &Message::Receiving(Receiving { index }));
        }
    }

    /// All other members. The leader comes last, because it has the most work. The first one
    /// depends on the seed, so that not all nodes ask the same member.
    fn snapshot_sources(&self, leader: MemberId) -> Vec<MemberId> {
        let mut sources: Vec<MemberId> =
            self.roster.sources().iter().copied().filter(|source| *source != leader).collect();
        if !sources.is_empty() {
            let first = (self.config.seed ^ self.consensus.term()) % sources.len() as u64;
            sources.rotate_left(first as usize);
        }
        sources.push(leader);
        sources
    }

    fn abandon_transfer(&mut self) {
        if self.snapshots.receiver.take().is_some_and(|receiver| receiver.chunks.is_some()) {
            self.outbox.archive(ArchiveWork::Abandon);
        }
    }

    /// Asks for missing chunks as far as the window allows, and lets the archive check a complete
    /// snapshot.
    pub(in crate::node) fn continue_transfer(&mut self, now: Instant) {
        if self.is_transfer_needless() {
            self.abandon_transfer();
        }
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        if receiver.next_due().is_some_and(|at| now >= at) {
            self.attempt(now);
        }
        self.fill_window(now);
    }

    /// Whether this node already knows everything that the snapshot contains.
    fn is_transfer_needless(&self) -> bool {
        let Some(receiver) = &self.snapshots.receiver else { return false };
        let index = receiver.chunks.as_ref().map_or(receiver.min, |chunks| chunks.info.index);
        let is_sealing = receiver.chunks.as_ref().is_some_and(|chunks| chunks.is_sealing);
        let is_needless = self.consensus.role() == Role::Leader || index < self.useful_from();
        is_needless && !is_sealing
    }

    /// Begins the next attempt: the last one has failed, or the receiver has rested for long
    /// enough.
    fn attempt(&mut self, now: Instant) {
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        if !std::mem::take(&mut receiver.is_resting) {
            receiver.failed();
            if let Some(chunks) = &mut receiver.chunks {
                self.counters.snapshot_chunks_timed_out += chunks.forget_asked();
            }
            if receiver.attempts > ATTEMPTS_MAX {
                self.change_source(now, false);
            }
        }
        let window = self.config.limits.snapshots.chunks_in_flight_max;
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        if receiver.is_resting && now < receiver.ask_at || receiver.chunks.is_some() {
            return;
        }
        receiver.is_resting = false;
        receiver.asked(now);
        let Some(source) = receiver.source() else { return };
        let fetch = SnapshotFetch { id: 0, min: receiver.min, first: 0, count: (window as u32).min(CHUNKS_MAX) };
        self.send(source.node(), self.consensus.term(), &Message::SnapshotFetch(fetch));
    }

    fn fill_window(&mut self, now: Instant) {
        let window = self.config.limits.snapshots.chunks_in_flight_max;
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        if receiver.is_resting && now >= receiver.ask_at {
            receiver.is_resting = false;
        }
        let Some(source) = receiver.source().filter(|_| !receiver.is_resting) else { return };
        let Some(chunks) = receiver.chunks.as_mut().filter(|chunks| !chunks.is_sealing) else { return };
        if chunks.is_complete() {
            chunks.is_sealing = true;
            self.outbox.archive(ArchiveWork::Seal);
            return;
        }
        let window = if receiver.attempts > 0 { window.min(PROBE) } else { window };
        let room = window.saturating_sub(chunks.in_flight());
        // Chunks are asked for in groups, because every question is a datagram too.
        let is_low = room * 4 >= window || chunks.asked.is_empty();
        let numbers = if is_low { chunks.take(room) } else { Vec::new() };
        if numbers.is_empty() {
            return;
        }
        let is_first = chunks.asked.is_empty();
        for number in &numbers {
            chunks.asked.insert(*number, (now, receiver.attempts == 0));
        }
        let (id, min) = (chunks.info.id, receiver.min);
        if is_first {
            receiver.asked(now);
        }
        for (first, count) in ranges(&numbers) {
            self.counters.snapshot_chunks_requested += u64::from(count);
            let fetch = SnapshotFetch { id, min, first, count };
            self.send(source.node(), self.consensus.term(), &Message::SnapshotFetch(fetch));
        }
    }

    /// Goes on with another source. If no source has this snapshot any longer, the transfer begins
    /// anew.
    fn change_source(&mut self, now: Instant, is_missing: bool) {
        self.counters.snapshot_sources_changed += 1;
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        if receiver.next_source(now, is_missing) && receiver.chunks.take().is_some() {
            self.counters.snapshot_transfers_abandoned += 1;
            self.outbox.archive(ArchiveWork::Abandon);
        }
    }

    pub(in crate::node) fn handle_snapshot_chunk(&mut self, now: Instant, from: MemberId, message: SnapshotChunk) {
        let SnapshotChunk { info, chunk } = message;
        let useful_from = self.useful_from();
        let window = self.config.limits.snapshots.chunks_in_flight_max as u64;
        let number = chunk.number;
        let (me, counters) = (self.config.me, &mut self.counters);
        let Some(receiver) = &mut self.snapshots.receiver else {
            counters.snapshot_chunks_ignored_unexpected += 1;
            return;
        };
        // The first chunk shows whether this program can read the metadata. That is better known
        // now than after the transfer.
        let is_readable = number != 0 || chunk.bytes.get(4..).is_some_and(meta::is_readable);
        let is_damaged = chunk_checksum(number, &chunk.bytes) != chunk.checksum;
        if is_damaged || chunk.bytes.len() != info.chunk_len(number) || number >= info.chunks() {
            counters.snapshot_chunks_ignored_damaged += 1;
            return;
        }
        let is_new = receiver.chunks.is_none();
        if is_new {
            if info.index < receiver.min.max(useful_from) || receiver.source() != Some(from) || !is_readable {
                counters.snapshot_chunks_ignored_unexpected += 1;
                return;
            }
            receiver.chunks = Some(Chunks::new(now, info, window));
            self.outbox.archive(ArchiveWork::Begin(info));
        }
        let Some(chunks) = &mut receiver.chunks else { return };
        if chunks.info == info && !is_readable {
            tracing::warn!(node = %me.node(), from = %from.node(), "the snapshot has another version of the metadata");
            receiver.chunks = None;
            self.outbox.archive(ArchiveWork::Abandon);
            self.change_source(now, true);
            return;
        }
        let asked = chunks.asked.get(&number).copied().filter(|_| chunks.info == info);
        if asked.is_some() {
            chunks.asked.remove(&number);
        } else if chunks.info != info || !chunks.again.remove(&number) {
            counters.snapshot_chunks_ignored_unexpected += 1;
            return;
        }
        counters.snapshot_chunks_received += 1;
        chunks.writing.insert(number);
        receiver.answered(now, asked.filter(|(_, is_first)| *is_first).map(|(at, _)| at));
        self.outbox.archive(ArchiveWork::Receive(chunk));
        if is_new {
            self.report_receiving();
        }
        self.continue_transfer(now);
    }

    /// A source does not have the snapshot, or not yet.
    pub(in crate::node) fn handle_snapshot_missing(&mut self, now: Instant, from: MemberId, missing: SnapshotMissing) {
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        let id = receiver.chunks.as_ref().map_or(0, |chunks| chunks.info.id);
        if receiver.source() != Some(from) || missing.id != id {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        if !missing.soon || !receiver.waits_for_source(now) {
            self.change_source(now, !missing.soon);
        }
        self.continue_transfer(now);
    }

    /// The archive has written or refused a chunk.
    pub(super) fn chunk_written(&mut self, now: Instant, number: u64, received: Received) {
        let Some(chunks) = self.snapshots.receiver.as_mut().and_then(|receiver| receiver.chunks.as_mut()) else {
            return;
        };
        if chunks.writing.remove(&number) && matches!(received, Received::Refused(_)) {
            self.counters.snapshot_chunks_ignored_damaged += 1;
            chunks.again.insert(number);
        }
        self.continue_transfer(now);
    }

    /// The archive has no room for the snapshot.
    pub(super) fn not_received(&mut self, now: Instant, info: SnapshotInfo) {
        tracing::warn!(node = %self.config.me.node(), index = info.index, len = info.len, "no room for a snapshot");
        self.counters.snapshots_out_of_space += 1;
        let retry_at = now + self.config.limits.snapshots.retry_after;
        if let Some(receiver) = &mut self.snapshots.receiver
            && receiver.chunks.take_if(|chunks| chunks.info == info).is_some()
        {
            receiver.rest(retry_at);
        }
    }

    /// The archive has refused the snapshot: it is incomplete, or its contents do not match its id.
    pub(super) fn not_sealed(&mut self, now: Instant, sealed: Sealed) {
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        match (sealed, &mut receiver.chunks) {
            (Sealed::Missing(first), Some(chunks)) => {
                chunks.is_sealing = false;
                chunks.next = chunks.next.min(first);
            }
            _ => {
                self.counters.snapshot_transfers_abandoned += 1;
                receiver.chunks = None;
                self.change_source(now, true);
            }
        }
        self.continue_transfer(now);
    }
}
