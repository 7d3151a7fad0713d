//! Receives a snapshot (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins): from
//! one source at a time, followers before the leader, a window of chunks at a time.
//!
//! A [`ChunkWindow`] limits the chunks on the network, and a fixed limit also counts those that the
//! snapshot store is writing. A chunk is requested again when later ones overtake it, or after a
//! timeout. A source that stays silent or does not have the snapshot is replaced, and the transfer
//! continues with the next source. A transfer of another snapshot begins only if no source has the
//! current snapshot any longer, or if the source that has it stays silent for long. The snapshot
//! store checks the contents when the snapshot is complete.
//!
//! A snapshot is received only if the disk has room for it. While the transfer and the subsequent
//! catch-up make progress, all members keep the log after the snapshot, so a leader change loses
//! nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::disk::Disk;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::flow::RoundTrip;
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{CHUNKS_MAX, Hold, Message, SnapshotChunk, SnapshotFetch, SnapshotMissing};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;
use crate::node::requests::execution::Execution;
use crate::snapshot::{
    ChunkWindow, Received, Sealed, SnapshotInfo, SnapshotStoreWork, chunk_checksum,
};
use crate::table::EARLY_CHUNKS_MAX;

/// Maximum number of chunks in flight from a source that has missed its last deadline.
const PROBE: usize = 2;

/// Number of timeouts in a row after which the same source is still asked again. After one more,
/// another source is asked.
const ATTEMPTS_MAX: u32 = 4;

/// Maximum number of times that this node polls a member that is still creating the requested
/// snapshot. These polls take about seven seconds. The node then asks another member, because the
/// first one's disk may be stuck. The poll count is reduced whenever the member reports progress.
const SOONS_MAX: u32 = 32;

/// Highest value that the limit on polls can reach; that many polls take about a minute. This node
/// polls a member that is still taking the requested snapshot, and tries another member when it
/// reaches the limit.
///
/// The limit starts at [`SOONS_MAX`], and doubles whenever all members were too slow. Without the
/// doubling, a member's snapshot would be outdated by the time that member is asked again.
const SOONS_CEILING: u32 = 8 * SOONS_MAX;

/// Minimum time to wait for a chunk.
const WAIT_MIN: Duration = Duration::from_millis(4);

/// Maximum time to wait for a chunk.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Maximum time between two polls of a source that is taking a snapshot.
const SOON_WAIT_MAX: Duration = Duration::from_millis(250);

/// Pause after all sources were asked for the snapshot without success.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Minimum time to wait for a member that has gone silent while sending a snapshot that no other
/// member has. If the transfer has already run for longer, the wait equals its duration so far,
/// because starting over would cost as much. The wait never exceeds the setting `keep_after_use`.
const SILENCE_MIN: Duration = Duration::from_secs(2);

/// Interval at which a node repeats its [`Hold`].
const HOLD_EVERY: Duration = Duration::from_millis(100);

/// Minimum time for which members honor a [`Hold`], so that it survives a few lost repetitions.
pub(super) const HOLD_LIFETIME_MIN: Duration = Duration::from_secs(1);

/// Pause, as a multiple of `retry_after`, before a node that lacked disk space for a snapshot asks
/// whether a smaller snapshot is available. The question is expensive: the sending member must read
/// its whole state to answer.
const SIZE_ASKED_AFTER: u32 = 6;

/// The transfer of a snapshot to this node, if one is under way.
#[derive(Debug)]
pub(crate) struct Transfer {
    config: Arc<NodeConfig>,
    receiver: Option<Receiver>,
    /// While this node catches up with the log after receiving a snapshot: the time at which the
    /// transfer ended, and the highest commit index since then. `None` once the node has caught up.
    catching_up: Option<(Instant, LogIndex)>,
    /// When the snapshot transfer, or the catch-up after it, last made progress.
    progress_at: Instant,
    /// When to repeat the hold, if the members were asked for one.
    repeat_hold_at: Option<Instant>,
}

impl Transfer {
    /// Creates the state with no transfer under way.
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            receiver: None,
            catching_up: None,
            progress_at: Instant::ZERO,
            repeat_hold_at: None,
        }
    }

    /// Starts or continues fetching a snapshot that covers at least the log index `min`. This node
    /// needs one because the leader's log no longer has the entries that this node lacks. `members`
    /// are the nodes that may be asked for the snapshot.
    pub(crate) fn catch_up(
        &mut self,
        min: LogIndex,
        members: &[MemberId],
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        if execution.keeps_state() {
            guard!("transfer-over-kept-state");
            return;
        }
        // The next transfer waits until the last snapshot is installed. Otherwise the applier would
        // have to install one after the other and would never execute an entry. The leader
        // retransmits its message.
        let Some(leader) = cx
            .raft
            .other_leader()
            .filter(|_| execution.installing().is_none())
        else {
            return;
        };
        let is_useless = |receiver: &Receiver| {
            receiver
                .chunks
                .as_ref()
                .is_some_and(|chunks| chunks.info.index < min)
        };
        if self.receiver.as_ref().is_some_and(is_useless) {
            cx.counters().snapshot_transfers_abandoned += 1;
            self.abandon(cx.out);
        }
        let sources = self.sources(leader, members, cx.raft);
        match &mut self.receiver {
            Some(receiver) => {
                // The snapshot that the source is taking may have become too old, so the members
                // are asked anew to keep their logs. Failure that this prevents: the members stop
                // doing so after a slow start, and from then on each snapshot is too old when it is
                // ready.
                if min > receiver.min && receiver.soons > 0 {
                    self.progress_at = cx.now;
                }
                // The index may be lower than that of an earlier leader, whose log began later.
                // This leader may be unable to take a newer snapshot before this node has helped to
                // commit entries.
                receiver.min = min;
                receiver.set_sources(sources);
            }
            None => {
                (self.receiver, self.progress_at) =
                    (Some(Receiver::new(cx.now, min, sources)), cx.now)
            }
        }
        self.advance(execution, cx);
    }

    /// Starts to fetch a snapshot with an index of at least `min` from one of `members`, to replace
    /// this node's diverged state. Does nothing unless another node is known to lead.
    pub(crate) fn fetch(
        &mut self,
        now: Instant,
        min: LogIndex,
        members: &[MemberId],
        raft: &Consensus,
    ) {
        let Some(leader) = raft.other_leader() else {
            return;
        };
        let sources = self.sources(leader, members, raft);
        match &mut self.receiver {
            Some(receiver) => receiver.set_sources(sources),
            None => self.receiver = Some(Receiver::new(now, min, sources)),
        }
    }

    /// Starts fetching a snapshot that covers the log at least up to index `min`, because this
    /// node's disk has lost that part of the log. Any of `members` may supply it, so no leader is
    /// needed.
    pub(crate) fn repair(&mut self, now: Instant, min: LogIndex, members: &[MemberId]) {
        if !members.is_empty() {
            let receiver = self
                .receiver
                .get_or_insert_with(|| Receiver::new(now, min, Vec::new()));
            receiver.min = min;
            receiver.set_sources(members.to_vec());
        }
    }

    /// Time at which [`Self::advance`] asks a source again, if nothing arrives before.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.receiver.as_ref()?.next_due()
    }

    /// Requests missing chunks of the snapshot from another member, as far as the limit on chunks
    /// in flight allows. Once all have arrived, has the snapshot store verify the snapshot.
    pub(crate) fn advance(&mut self, execution: &Execution, cx: &mut Context<'_>) {
        let now = cx.now;
        let raft = cx.raft;
        if self.is_needless(raft, execution) {
            self.abandon(cx.out);
        }
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if receiver.next_due().is_some_and(|at| now >= at) {
            self.attempt(now, raft.term(), cx.out);
        }
        self.fill_window(now, raft.term(), cx.out);
    }

    /// Checks a snapshot chunk that the member `from` has sent, and passes it to the snapshot
    /// store.
    pub(crate) fn handle_chunk(
        &mut self,
        from: MemberId,
        message: SnapshotChunk,
        disk: &Disk,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        let now = cx.now;
        let SnapshotChunk { info, chunk } = message;
        let useful_from = useful_from(cx.raft, execution);
        let chunks_max = self.config.limits.snapshots.chunks_in_flight_max;
        let number = chunk.number;
        let me = self.config.me;
        let Some(receiver) = &mut self.receiver else {
            cx.counters().snapshot_chunks_ignored_unexpected += 1;
            return;
        };
        // The first chunk shows whether this program can read the metadata. That is better known
        // now than after the transfer.
        let is_readable = number != 0 || chunk.bytes.get(4..).is_some_and(super::meta::is_readable);
        let is_damaged = chunk_checksum(number, &chunk.bytes) != chunk.checksum;
        if is_damaged || chunk.bytes.len() != info.chunk_len(number) || number >= info.chunks() {
            cx.counters().snapshot_chunks_ignored_damaged += 1;
            return;
        }
        let is_new = receiver.chunks.is_none();
        let is_of_source = receiver.source() == Some(from);
        if is_new {
            if !is_of_source
                || !is_readable
                || guard!(
                    "offered-snapshot-too-old",
                    info.index < receiver.min.max(useful_from)
                )
            {
                cx.counters().snapshot_chunks_ignored_unexpected += 1;
                return;
            }
            if receiver.needed_room.is_some() && now < receiver.ask_at && receiver.is_resting {
                return;
            }
            if disk.missing_above_floor(room_for(info)) > 0 {
                return self.wait_for_room(now, info, disk, cx.out);
            }
            receiver.needed_room = None;
            receiver.chunks = Some(Chunks::new(
                receiver.asked_at,
                receiver.has_retransmitted,
                info,
                chunks_max,
            ));
            cx.out.snapshot_store(SnapshotStoreWork::Begin(info));
        }
        let Some(chunks) = &mut receiver.chunks else {
            return;
        };
        if chunks.info == info && !is_readable {
            tracing::warn!(node = %me.node(), from = %from.node(), "the snapshot has another version of the metadata");
            receiver.chunks = None;
            cx.out.snapshot_store(SnapshotStoreWork::Abandon);
            self.change_source(now, true, cx.out);
            return;
        }
        if guard!("chunk-of-other-snapshot", chunks.info != info)
            || !chunks.window.awaits(number) && !chunks.again.remove(&number)
        {
            cx.counters().snapshot_chunks_ignored_unexpected += 1;
            return;
        }
        cx.counters().snapshot_chunks_received += 1;
        chunks.writing.insert(number);
        chunks.last_received = Some((from, now));
        if !is_of_source {
            chunks.window.forget(number);
        }
        let round_trip = chunks.window.arrived(now, number);
        let overtaken = chunks.window.take_overtaken(now);
        cx.counters().snapshot_chunks_timed_out += chunks.ask_again(overtaken);
        receiver.answered(now, round_trip);
        cx.out.snapshot_store(SnapshotStoreWork::Receive(chunk));
        self.progress_at = now;
        self.advance(execution, cx);
    }

    /// Handles the reply of a source that does not have the snapshot, or not yet.
    pub(crate) fn handle_missing(
        &mut self,
        from: MemberId,
        missing: SnapshotMissing,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        let id = receiver.chunks.as_ref().map_or(0, |chunks| chunks.info.id);
        if receiver.source() != Some(from) || missing.id != id {
            cx.counters().peer_messages_ignored_unexpected += 1;
            return;
        }
        if missing.soon && missing.written > receiver.written {
            self.progress_at = cx.now;
        }
        if !missing.soon || !receiver.waits_for_source(cx.now, missing.written) {
            self.change_source(cx.now, !missing.soon, cx.out);
        }
        self.advance(execution, cx);
    }

    /// Handles the snapshot store's result for the received chunk `number`, and continues the
    /// transfer. A chunk that the store has refused is requested again.
    pub(crate) fn handle_written(
        &mut self,
        number: u64,
        received: Received,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        let Some(chunks) = self
            .receiver
            .as_mut()
            .and_then(|receiver| receiver.chunks.as_mut())
        else {
            return;
        };
        if chunks.writing.remove(&number) && matches!(received, Received::Refused(_)) {
            cx.counters().snapshot_chunks_ignored_damaged += 1;
            chunks.again.insert(number);
        }
        self.advance(execution, cx);
    }

    /// Handles the report that the snapshot store has no room for the snapshot.
    pub(crate) fn handle_no_room(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        disk: &Disk,
        out: &mut Outbox,
    ) {
        if self
            .receiver
            .as_mut()
            .and_then(|it| it.chunks.take_if(|chunks| chunks.info == info))
            .is_some()
        {
            self.wait_for_room(now, info, disk, out);
            // The measurement has promised room in vain, or is out of date.
            let retry_at = now + self.config.limits.snapshots.retry_after;
            self.receiver
                .iter_mut()
                .for_each(|receiver| receiver.room_checked_from = retry_at);
        }
    }

    fn wait_for_room(&mut self, now: Instant, info: SnapshotInfo, disk: &Disk, out: &mut Outbox) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        let SnapshotInfo { index, len, .. } = info;
        let missing_bytes = disk.missing_above_floor(room_for(info));
        tracing::warn!(
            node = %self.config.me.node(), index, len, missing_bytes,
            "not enough disk space for a snapshot that this node needs, so it waits. Free some \
             space or enlarge the disk.{}",
            self.config.set_aside
        );
        out.counters_mut().snapshots_out_of_space += 1;
        (receiver.needed_room, receiver.room_checked_from) = (Some(room_for(info)), now);
        receiver.rest(now + self.config.limits.snapshots.retry_after * SIZE_ASKED_AFTER);
    }

    /// Number of bytes that the disk lacks for the snapshot that this node needs.
    pub(crate) fn missing_room(&self, disk: &Disk) -> u64 {
        self.receiver
            .as_ref()
            .and_then(|receiver| receiver.needed_room)
            .map_or(0, |bytes| disk.missing_above_floor(bytes))
    }

    /// Resumes a transfer that has waited for disk space. Returns the hold to send to all members,
    /// if one is due.
    pub(crate) fn tick(
        &mut self,
        disk: &Disk,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) -> Option<Hold> {
        let now = cx.now;
        let commit = cx.raft.commit();
        let missing = self.missing_room(disk);
        self.catching_up
            .take_if(|(since, _)| execution.up_to_date_at() >= Some(*since));
        if let Some((_, before)) = self
            .catching_up
            .as_mut()
            .filter(|(_, before)| commit > *before)
        {
            (*before, self.progress_at) = (commit, now);
        }
        let needs_after = match &mut self.receiver {
            Some(receiver) if receiver.needed_room.is_some() => {
                if missing == 0 && now >= receiver.room_checked_from {
                    (receiver.needed_room, self.progress_at) = (None, now);
                    receiver.rest(now);
                }
                None
            }
            // A diverged node has the log behind the snapshot itself.
            Some(receiver) => Some(
                receiver
                    .chunks
                    .as_ref()
                    .map_or(receiver.min, |chunks| chunks.info.index),
            )
            .filter(|index| *index > commit),
            None => self.catching_up.map(|_| commit),
        };
        let has_progress =
            now.since(self.progress_at) < self.config.limits.snapshots.keep_after_use;
        if needs_after.is_none() || !has_progress {
            return self.repeat_hold_at.take().map(|_| Hold { after: None });
        }
        if self.repeat_hold_at.is_some_and(|at| now < at) {
            return None;
        }
        self.repeat_hold_at = Some(now + HOLD_EVERY);
        Some(Hold { after: needs_after })
    }

    /// Handles a received snapshot that has failed its final check; `sealed` says why. Missing
    /// chunks are requested again. If the contents do not match the snapshot's id, the transfer
    /// restarts from another source.
    pub(crate) fn handle_not_sealed(
        &mut self,
        sealed: Sealed,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        match (sealed, &mut receiver.chunks) {
            (Sealed::Missing(first), Some(chunks)) => {
                chunks.is_sealing = false;
                chunks.next = chunks.next.min(first);
            }
            _ => {
                cx.counters().snapshot_transfers_abandoned += 1;
                receiver.chunks = None;
                self.change_source(cx.now, true, cx.out);
            }
        }
        self.advance(execution, cx);
    }

    /// Ends the transfer, because the snapshot store has the snapshot, complete and checked.
    pub(crate) fn finish(&mut self, now: Instant, out: &mut Outbox) {
        (self.receiver, self.catching_up) = (None, Some((now, 0)));
        out.counters_mut().snapshots_received += 1;
    }

    /// Returns the number of snapshot chunks that this node has requested but not yet stored, and
    /// the limit on that number.
    pub(crate) fn queue(&self) -> Queue {
        let chunks = self
            .receiver
            .as_ref()
            .and_then(|receiver| receiver.chunks.as_ref())
            .map_or(0, Chunks::in_flight);
        Queue::new(
            "snapshot chunks in flight to this node",
            chunks,
            self.config.limits.snapshots.chunks_in_flight_max,
        )
    }

    /// Checks that the transfer has a source, and that all chunks in flight belong to the snapshot.
    pub(crate) fn check(&self) -> Result<(), String> {
        let Some(receiver) = &self.receiver else {
            return Ok(());
        };
        invariant!(
            receiver.source().is_some(),
            "a snapshot is received from no source"
        );
        let Some(chunks) = &receiver.chunks else {
            return Ok(());
        };
        let last = chunks
            .again
            .iter()
            .chain(&chunks.writing)
            .copied()
            .chain(chunks.window.highest())
            .max();
        invariant!(
            last.is_none_or(|last| last < chunks.info.chunks()),
            "chunk {last:?} is beyond the snapshot"
        );
        Ok(())
    }

    /// Returns the order in which to ask `members` for a snapshot. The leader comes last, because
    /// it has the most work. The first member depends on this node's random seed, so that not all
    /// nodes ask the same one.
    fn sources(&self, leader: MemberId, members: &[MemberId], raft: &Consensus) -> Vec<MemberId> {
        let mut sources: Vec<MemberId> = members
            .iter()
            .copied()
            .filter(|source| *source != leader)
            .collect();
        if !sources.is_empty() {
            let first = (self.config.seed ^ raft.term()) % sources.len() as u64;
            sources.rotate_left(first as usize);
        }
        sources.push(leader);
        sources
    }

    /// Ends the transfer, and lets the snapshot store drop the chunks so far.
    fn abandon(&mut self, out: &mut Outbox) {
        if self
            .receiver
            .take()
            .is_some_and(|receiver| receiver.chunks.is_some())
        {
            out.snapshot_store(SnapshotStoreWork::Abandon);
        }
    }

    /// Whether the incoming snapshot transfer can be abandoned. It can if this node already has
    /// everything that the snapshot contains, or leads. It also can if this node must preserve its
    /// own diverged state, which may be the correct one. False while the complete snapshot is being
    /// verified.
    fn is_needless(&self, raft: &Consensus, execution: &Execution) -> bool {
        let Some(receiver) = &self.receiver else {
            return false;
        };
        let index = receiver
            .chunks
            .as_ref()
            .map_or(receiver.min, |chunks| chunks.info.index);
        let is_sealing = receiver
            .chunks
            .as_ref()
            .is_some_and(|chunks| chunks.is_sealing);
        let is_held = execution.divergence().is_repair_held();
        let is_needless = raft.is_leader() || index < useful_from(raft, execution) || is_held;
        is_needless && !is_sealing
    }

    /// Begins the next attempt to get the snapshot, after a timeout or at the end of a pause.
    fn attempt(&mut self, now: Instant, term: Term, out: &mut Outbox) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if !std::mem::take(&mut receiver.is_resting) {
            receiver.failed();
            if let Some(chunks) = &mut receiver.chunks {
                let lost = chunks.window.take_all(now);
                out.counters_mut().snapshot_chunks_timed_out += chunks.ask_again(lost);
            }
            if receiver.attempts > ATTEMPTS_MAX {
                self.change_source(now, false, out);
            }
        }
        let count =
            ChunkWindow::new(self.config.limits.snapshots.chunks_in_flight_max).room() as u32;
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if receiver.is_resting && now < receiver.ask_at || receiver.chunks.is_some() {
            return;
        }
        receiver.is_resting = false;
        receiver.asked(now);
        receiver.asked_at = now;
        let Some(source) = receiver.source() else {
            return;
        };
        let fetch = SnapshotFetch {
            id: 0,
            min: receiver.min,
            first: 0,
            count,
        };
        out.send(source.node(), term, &Message::SnapshotFetch(fetch));
    }

    /// Asks the member that sends the snapshot for as many chunks as the congestion window has room
    /// for. If all chunks have arrived, lets the snapshot store verify the snapshot instead.
    fn fill_window(&mut self, now: Instant, term: Term, out: &mut Outbox) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if receiver.is_resting && now >= receiver.ask_at {
            receiver.is_resting = false;
        }
        let Some(source) = receiver.source().filter(|_| !receiver.is_resting) else {
            return;
        };
        let Some(chunks) = receiver.chunks.as_mut().filter(|chunks| !chunks.is_sealing) else {
            return;
        };
        if chunks.is_complete() {
            chunks.is_sealing = true;
            out.snapshot_store(SnapshotStoreWork::Seal);
            return;
        }
        let chunks_max = if receiver.attempts > 0 {
            chunks.max.min(PROBE)
        } else {
            chunks.max
        };
        let numbers = chunks.take(
            chunks
                .window
                .room()
                .min(chunks_max.saturating_sub(chunks.in_flight())),
        );
        if numbers.is_empty() {
            return;
        }
        let is_first = chunks.window.in_flight() == 0;
        for number in &numbers {
            chunks.window.ask(now, *number);
        }
        let id = chunks.info.id;
        let min = receiver.min;
        if is_first {
            receiver.asked(now);
        }
        for (first, count) in ranges(&numbers) {
            out.counters_mut().snapshot_chunks_requested += u64::from(count);
            let fetch = SnapshotFetch {
                id,
                min,
                first,
                count,
            };
            out.send(source.node(), term, &Message::SnapshotFetch(fetch));
        }
    }

    /// Switches to the next source. `is_missing` says that the current source lacks the snapshot.
    /// If no source has the snapshot any longer, the transfer starts over.
    fn change_source(&mut self, now: Instant, is_missing: bool, out: &mut Outbox) {
        out.counters_mut().snapshot_sources_changed += 1;
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        let source = receiver.source();
        if let Some(chunks) = &mut receiver.chunks {
            chunks
                .last_received
                .take_if(|(from, _)| is_missing && Some(*from) == source);
        }
        let is_lost = receiver.next_source(now, is_missing)
            && !receiver.waits_for_silent_source(now, self.config.limits.snapshots.keep_after_use);
        if is_lost && receiver.chunks.take().is_some() {
            // Each source gets the first turn, because one may offer a damaged snapshot again and
            // again.
            receiver.restarts += 1;
            receiver.at = receiver.restarts % receiver.sources.len().max(1);
            out.counters_mut().snapshot_transfers_abandoned += 1;
            out.snapshot_store(SnapshotStoreWork::Abandon);
        }
    }
}

/// Estimated disk space for a snapshot in bytes, including its index and checksums.
pub(super) fn room_for(info: SnapshotInfo) -> u64 {
    info.len.saturating_add(info.len / 8)
}

/// The lowest index of a snapshot that this node can use.
fn useful_from(raft: &Consensus, execution: &Execution) -> LogIndex {
    let divergence = execution.divergence();
    if divergence.diverged_at().is_some() {
        divergence.trusted_from()
    } else {
        raft.commit() + 1
    }
}

/// State of a transfer: which source to ask, for which chunks, and when.
#[derive(Debug)]
struct Receiver {
    /// Lowest log index that a snapshot must cover to be of use to this node.
    min: LogIndex,
    /// Members that may have a snapshot, in the order in which they are asked.
    sources: Vec<MemberId>,
    /// Position in `sources` of the member that is being asked.
    at: usize,
    /// Number of times that the transfer has begun anew.
    restarts: usize,
    /// Number of members in a row that were asked for the snapshot without success.
    vain: usize,
    /// Whether any member has replied that it lacks the requested snapshot, during the current pass
    /// through the members that could send it.
    is_missing: bool,
    /// Number of attempts in a row that the current source has not answered.
    attempts: u32,
    /// Number of times that the member currently being asked for a snapshot has answered that it is
    /// still creating one.
    soons: u32,
    /// Progress of the member that is currently asked for a snapshot and is still writing it: the
    /// highest byte count that it has reported.
    written: u64,
    /// Number of times that a member may answer that it is still taking its snapshot, before this
    /// node asks the next member. The limit holds for the current pass over all members that could
    /// supply a snapshot.
    soons_max: u32,
    /// Number of members that this node has given up on because they took too long to create a
    /// snapshot. Each had answered "not ready yet" `soons_max` times. The count restarts with every
    /// round of asking all the members.
    slow: usize,
    rtt: RoundTrip,
    wait: Duration,
    /// When the next attempt begins, if nothing arrives before.
    ask_at: Instant,
    /// When this node last sent a request for any sufficiently new snapshot, rather than for a
    /// specific one.
    asked_at: Instant,
    /// Whether a request to the current source has timed out, so that a reply may belong to an
    /// earlier request than the last.
    has_retransmitted: bool,
    /// Whether the transfer is pausing, and sends no request before `ask_at`.
    is_resting: bool,
    /// Bytes of disk space that the snapshot needs, while the node waits for that much to be free.
    needed_room: Option<u64>,
    /// Earliest time at which a snapshot download that waits for `needed_room` bytes of disk space
    /// may resume, if that space is free.
    room_checked_from: Instant,
    /// Progress of downloading the snapshot's chunks. `None` until a source node has said which
    /// snapshot it offers.
    chunks: Option<Chunks>,
}

impl Receiver {
    fn new(now: Instant, min: LogIndex, sources: Vec<MemberId>) -> Self {
        let rtt = initial_rtt();
        Self {
            min,
            sources,
            at: 0,
            restarts: 0,
            vain: 0,
            is_missing: false,
            attempts: 0,
            soons: 0,
            written: 0,
            soons_max: SOONS_MAX,
            slow: 0,
            wait: rtt.timeout(),
            rtt,
            ask_at: now,
            asked_at: now,
            has_retransmitted: false,
            is_resting: true,
            needed_room: None,
            room_checked_from: now,
            chunks: None,
        }
    }

    /// When the next attempt is due, if nothing arrives before.
    fn next_due(&self) -> Option<Instant> {
        // The snapshot store answers by itself, so chunks that it is writing need no timeout.
        let waits = self.is_resting
            || self
                .chunks
                .as_ref()
                .is_none_or(|chunks| chunks.window.in_flight() > 0);
        waits.then_some(self.ask_at)
    }

    /// Replaces the list of members that may be asked for the snapshot, because the membership may
    /// have changed since the transfer began. The member that is being asked remains the source if
    /// it is in the new list.
    fn set_sources(&mut self, sources: Vec<MemberId>) {
        let source = self.source();
        self.at = sources
            .iter()
            .position(|other| Some(*other) == source)
            .unwrap_or(0);
        self.sources = sources;
    }

    /// The member from which this node is currently requesting the snapshot.
    fn source(&self) -> Option<MemberId> {
        self.sources.get(self.at).copied()
    }

    /// Starts the timeout for a request that was just sent to the member from which this node
    /// fetches a snapshot.
    fn asked(&mut self, now: Instant) {
        self.ask_at = now + self.wait;
    }

    /// Notes that the source has sent a chunk, with its round trip if that is known.
    fn answered(&mut self, now: Instant, round_trip: Option<Duration>) {
        if let Some(round_trip) = round_trip {
            self.rtt.answered(round_trip, false);
        }
        (self.vain, self.is_missing, self.attempts, self.soons) = (0, false, 0, 0);
        (self.soons_max, self.slow) = (SOONS_MAX, 0);
        self.wait = self.rtt.timeout();
        self.asked(now);
    }

    /// Notes that the source is still taking a snapshot, of which it has `written` bytes. Returns
    /// true to wait for it, false to ask another source.
    fn waits_for_source(&mut self, now: Instant, written: u64) -> bool {
        if written > self.written {
            // The questions stay as rare as they have become.
            (self.written, self.soons) = (written, self.soons.min(SOONS_MAX / 4));
        }
        if self.soons >= self.soons_max {
            self.slow += 1;
            return false;
        }
        (self.soons, self.attempts) = (self.soons + 1, 0);
        // Begin with short waits. A small snapshot is ready at once, and becomes useless when the
        // leader drops the entries that follow it.
        self.rest(now + (WAIT_MIN * 2u32.saturating_pow(self.soons)).min(SOON_WAIT_MAX));
        true
    }

    /// Whether to keep waiting for the member that sent the last snapshot chunk and has been silent
    /// since. The tolerated silence grows with the time already spent on the transfer, up to
    /// `silence_max`.
    fn waits_for_silent_source(&self, now: Instant, silence_max: Duration) -> bool {
        let Some(chunks) = &self.chunks else {
            return false;
        };
        chunks.last_received.is_some_and(|(from, at)| {
            self.sources.contains(&from)
                && now.since(at) < at.since(chunks.began).max(SILENCE_MIN).min(silence_max)
        })
    }

    /// Asks for nothing until the given time.
    fn rest(&mut self, until: Instant) {
        (self.is_resting, self.ask_at) = (true, until);
    }

    /// Notes that the source has not answered in time.
    fn failed(&mut self) {
        (self.attempts, self.has_retransmitted) = (self.attempts + 1, true);
        let doubled = self.rtt.timed_out(self.wait);
        if self.attempts > 1 {
            self.wait = doubled;
        }
    }

    /// Moves on to the next member to fetch the snapshot from. `is_missing` says that the previous
    /// member does not have the requested snapshot.
    ///
    /// Returns whether all candidate members were asked without success and at least one of them
    /// does not have the snapshot.
    fn next_source(&mut self, now: Instant, is_missing: bool) -> bool {
        self.at = (self.at + 1) % self.sources.len().max(1);
        (self.vain, self.attempts, self.soons, self.written) = (self.vain + 1, 0, 0, 0);
        self.is_missing |= is_missing;
        if let Some(chunks) = &mut self.chunks {
            let asked = chunks.window.change_source(chunks.max);
            chunks.ask_again(asked);
        }
        (self.rtt, self.has_retransmitted) = (initial_rtt(), false);
        self.wait = self.rtt.timeout();
        if self.vain < self.sources.len() {
            self.rest(now);
            return false;
        }
        self.vain = 0;
        if std::mem::take(&mut self.slow) >= self.sources.len() {
            self.soons_max = (self.soons_max * 2).min(SOONS_CEILING);
        }
        self.rest(now + ROUND_PAUSE);
        std::mem::take(&mut self.is_missing)
    }
}

/// The round-trip estimate for a source that has not replied yet.
fn initial_rtt() -> RoundTrip {
    RoundTrip::new(WAIT_MIN * 8, WAIT_MIN, WAIT_MAX)
}

/// State of the chunks of the snapshot that is being received.
#[derive(Debug)]
struct Chunks {
    info: SnapshotInfo,
    /// The first chunk that was never asked for.
    next: u64,
    /// Maximum number of chunks that are in flight or being written.
    max: usize,
    /// The chunks in flight.
    window: ChunkWindow,
    /// Chunks to ask for again.
    again: BTreeSet<u64>,
    /// Chunks that the snapshot store is writing.
    writing: BTreeSet<u64>,
    /// Whether all chunks have arrived, and the snapshot store is now verifying the whole snapshot.
    is_sealing: bool,
    /// When the first chunk was asked for.
    began: Instant,
    /// The member that sent the last chunk, and when it arrived. Cleared when that member says that
    /// it lacks the snapshot.
    last_received: Option<(MemberId, Instant)>,
}

impl Chunks {
    /// Creates the state of the download of the snapshot `info` when its first chunk arrives. The
    /// initial request, sent at `asked_at`, covered the first window of chunks, so these count as
    /// in flight. If that request was repeated (`has_retransmitted`), they give no round-trip
    /// sample. At most `max` chunks may be in flight or being written.
    fn new(asked_at: Instant, has_retransmitted: bool, info: SnapshotInfo, max: usize) -> Self {
        let mut window = ChunkWindow::new(max);
        let next = info.chunks().min(window.room() as u64);
        if has_retransmitted {
            window.note_asked_earlier(next);
        }
        (0..next).for_each(|number| window.ask(asked_at, number));
        let (again, writing) = Default::default();
        Self {
            info,
            next,
            max,
            window,
            again,
            writing,
            is_sealing: false,
            began: asked_at,
            last_received: None,
        }
    }

    fn in_flight(&self) -> usize {
        self.window.in_flight() + self.writing.len()
    }

    /// Notes chunks that must be asked for again. Returns how many they are.
    fn ask_again(&mut self, numbers: Vec<u64>) -> u64 {
        self.again.extend(&numbers);
        numbers.len() as u64
    }

    /// The next chunks to ask for, at most `count`.
    fn take(&mut self, count: usize) -> Vec<u64> {
        let mut numbers: Vec<u64> = self.again.iter().copied().take(count).collect();
        // Tables are written in order, so the chunks behind a missing one wait in memory.
        let lacking = [
            self.again.first().copied(),
            self.window.lowest(),
            self.writing.first().copied(),
        ];
        let end = self
            .info
            .chunks()
            .min(lacking.into_iter().flatten().fold(self.next, u64::min) + EARLY_CHUNKS_MAX);
        for number in &numbers {
            self.again.remove(number);
        }
        while numbers.len() < count && self.next < end {
            numbers.push(self.next);
            self.next += 1;
        }
        numbers
    }

    /// Whether the snapshot store has every chunk.
    fn is_complete(&self) -> bool {
        self.next >= self.info.chunks() && self.in_flight() == 0 && self.again.is_empty()
    }
}

/// Groups ascending numbers into ranges (first, count) of at most [`CHUNKS_MAX`].
fn ranges(numbers: &[u64]) -> Vec<(u64, u32)> {
    let mut ranges: Vec<(u64, u32)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((first, count))
                if *first + u64::from(*count) == *number && *count < CHUNKS_MAX =>
            {
                *count += 1
            }
            _ => ranges.push((*number, 1)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Program;
    use crate::message::StateHash;
    use crate::node::context::context;
    use crate::node::fixture::*;
    use crate::node::output::Output;
    use crate::snapshot::{CHUNK_LEN, Chunk};

    #[test]
    fn consecutive_chunks_are_asked_for_together() {
        assert_eq!(ranges(&[]), []);
        assert_eq!(ranges(&[3, 4, 5, 9, 11, 12]), [(3, 3), (9, 1), (11, 2)]);
        let many: Vec<u64> = (0..=u64::from(CHUNKS_MAX)).collect();
        assert_eq!(ranges(&many), [(0, CHUNKS_MAX), (u64::from(CHUNKS_MAX), 1)]);
    }

    #[test]
    fn a_source_keeps_its_turn_for_as_long_as_its_snapshot_grows() {
        let mut receiver = Receiver::new(Instant::ZERO, 1, [2, 3].map(member).to_vec());
        let left_at = (0..)
            .find(|question| !receiver.waits_for_source(Instant::ZERO, (question / 10).min(100)));
        assert_eq!(left_at, Some(1000 + u64::from(SOONS_MAX - SOONS_MAX / 4)));
    }

    #[test]
    fn a_source_that_takes_a_snapshot_is_asked_32_times_and_then_left() {
        let sources = [2, 3].map(member);
        let mut receiver = Receiver::new(Instant::ZERO, 1, sources.to_vec());
        let questions =
            |receiver: &mut Receiver| (0..).find(|_| !receiver.waits_for_source(Instant::ZERO, 0));
        assert_eq!(questions(&mut receiver), Some(SOONS_MAX));
        assert!(!receiver.next_source(Instant::ZERO, false));
        assert_eq!(receiver.source(), Some(sources[1]));
        assert_eq!(questions(&mut receiver), Some(SOONS_MAX));
        assert!(
            !receiver.next_source(Instant::ZERO, false),
            "no source has said that the snapshot is missing"
        );
        assert_eq!(
            questions(&mut receiver),
            Some(2 * SOONS_MAX),
            "all sources were slow, so each gets more time"
        );
    }

    #[test]
    fn the_transfer_begins_anew_when_all_sources_failed_and_one_has_no_such_snapshot() {
        let sources = [2, 3].map(member);
        let mut receiver = Receiver::new(Instant::ZERO, 1, sources.to_vec());
        assert!(!receiver.next_source(Instant::ZERO, true));
        assert!(receiver.next_source(Instant::ZERO, false));
        assert!(
            !receiver.next_source(Instant::ZERO, false)
                && !receiver.next_source(Instant::ZERO, false)
        );
    }

    /// A follower of member 2 that has asked member 3 for a snapshot of at least entry 3.
    fn asking() -> (Parts, Transfer) {
        let mut parts = Parts::following(|_| {});
        let mut transfer = Transfer::new(&parts.config);
        transfer.catch_up(
            3,
            parts.peers.sources(),
            &parts.execution,
            context!(parts, START),
        );
        assert!(
            matches!(
                parts.sent()[..],
                [(To::Member(3), Message::SnapshotFetch(_))]
            ),
            "the leader is asked last"
        );
        (parts, transfer)
    }

    /// Receives chunk 1 of a snapshot of this index. Returns whether the snapshot store gets it.
    fn receive(parts: &mut Parts, transfer: &mut Transfer, from: u16, index: LogIndex) -> bool {
        receive_chunk(parts, transfer, from, index, 1)
    }

    fn receive_chunk(
        parts: &mut Parts,
        transfer: &mut Transfer,
        from: u16,
        index: LogIndex,
        number: u64,
    ) -> bool {
        let info = SnapshotInfo {
            id: index,
            index,
            term: 1,
            len: 30_000,
        };
        let bytes = vec![7; CHUNK_LEN];
        let chunk = Chunk {
            number,
            checksum: chunk_checksum(number, &bytes),
            bytes: bytes.into(),
        };
        transfer.handle_chunk(
            member(from),
            SnapshotChunk { info, chunk },
            parts.snapshots.disk(),
            &parts.execution,
            context!(parts, START),
        );
        parts
            .outputs()
            .iter()
            .any(|output| matches!(output, Output::SnapshotStore(SnapshotStoreWork::Receive(_))))
    }

    #[test]
    fn a_chunk_is_taken_once_from_the_asked_source_if_its_snapshot_is_new_enough() {
        let (mut parts, mut transfer) = asking();
        let taken = [(2, 3), (3, 2), (3, 3), (3, 3)]
            .map(|(from, index)| receive(&mut parts, &mut transfer, from, index));
        assert_eq!(taken, [false, false, true, false]);
    }

    #[test]
    fn a_chunk_of_another_snapshot_does_not_join_the_transfer() {
        let (mut parts, mut transfer) = asking();
        assert!(receive(&mut parts, &mut transfer, 3, 3));
        assert_eq!(
            [4, 3].map(|index| receive_chunk(&mut parts, &mut transfer, 3, index, 2)),
            [false, true]
        );
    }

    /// A snapshot would hide that the new build executes requests differently.
    #[test]
    fn no_transfer_starts_before_the_replay_is_compared_with_the_hashes_of_another_build() {
        for (build, starts) in [(1, true), (2, false)] {
            let mut parts = Parts::following(|config| config.build = 1);
            parts.extend(blanks(2));
            let program = Program {
                build,
                ..parts.config.program()
            };
            let stored = StateHash {
                index: 2,
                program,
                ..StateHash::default()
            };
            parts.execution.expect_hashes(
                [stored].into_iter().collect(),
                parts.replica.raft().log(),
                &mut parts.out,
            );

            let mut transfer = Transfer::new(&parts.config);
            transfer.catch_up(
                3,
                parts.peers.sources(),
                &parts.execution,
                context!(parts, START),
            );
            assert_eq!(transfer.next_due().is_some(), starts);
        }
    }

    #[test]
    fn the_transfer_ends_when_appends_have_brought_all_that_the_snapshot_has() {
        for (entries, goes_on) in [(2, true), (3, false)] {
            let (mut parts, mut transfer) = asking();
            parts.extend(blanks(entries));
            parts.commit();
            transfer.advance(&parts.execution, context!(parts, START));
            assert_eq!(transfer.next_due().is_some(), goes_on);
        }
    }

    #[test]
    fn members_are_asked_again_to_keep_their_logs_if_the_log_outruns_a_source_that_takes_a_snapshot()
     {
        for (is_taking, min, needs_after) in [(true, 5, Some(5)), (true, 3, None), (false, 5, None)]
        {
            let (mut parts, mut transfer) = asking();
            let later = START + parts.config.limits.snapshots.keep_after_use;
            if is_taking {
                let missing = SnapshotMissing {
                    id: 0,
                    soon: true,
                    written: 0,
                };
                transfer.handle_missing(
                    member(3),
                    missing,
                    &parts.execution,
                    context!(parts, START),
                );
            }
            transfer.catch_up(
                min,
                parts.peers.sources(),
                &parts.execution,
                context!(parts, later),
            );
            let hold = transfer.tick(
                parts.snapshots.disk(),
                &parts.execution,
                context!(parts, later),
            );
            assert_eq!(
                hold.and_then(|hold| hold.after),
                needs_after,
                "{is_taking}, {min}"
            );
        }
    }

    #[test]
    fn a_source_whose_chunks_are_another_snapshot_is_left() {
        let (mut parts, mut transfer) = asking();
        receive(&mut parts, &mut transfer, 3, 3);
        transfer.handle_not_sealed(Sealed::Another, &parts.execution, context!(parts, START));
        assert!(matches!(
            parts.sent()[..],
            [(
                To::Member(2),
                Message::SnapshotFetch(SnapshotFetch { id: 0, .. })
            )]
        ));
    }

    #[test]
    fn a_transfer_outlasts_a_short_silence_of_the_only_source_that_has_its_snapshot() {
        for (silence, is_missing, abandoned) in [
            (SILENCE_MIN / 2, false, 0),
            (SILENCE_MIN, false, 1),
            (Duration::ZERO, true, 1),
        ] {
            let (mut parts, mut transfer) = asking();
            receive(&mut parts, &mut transfer, 3, 3);
            transfer.change_source(START + silence, is_missing, &mut parts.out);
            transfer.change_source(START + silence, true, &mut parts.out);
            assert_eq!(
                parts.out.counters_mut().snapshot_transfers_abandoned,
                abandoned,
                "{silence:?}, {is_missing}"
            );
        }
    }

    #[test]
    fn check_finds_a_chunk_beyond_the_snapshot() {
        let (mut parts, mut transfer) = asking();
        receive(&mut parts, &mut transfer, 3, 3);
        assert_eq!(transfer.check(), Ok(()));
        transfer
            .receiver
            .as_mut()
            .unwrap()
            .chunks
            .as_mut()
            .unwrap()
            .again
            .insert(4);
        assert_broken(transfer.check(), "beyond the snapshot");
    }
}
