//! Transfers a snapshot to a node that can't catch up from the log alone.
//!
//! The node downloads from one member at a time. It starts over with a different snapshot only if
//! no member can supply the current one.
//!
//! After the download, the node still needs the entries that follow the snapshot. All members keep
//! those entries for as long as the node makes progress, so it doesn't have to start over if the
//! leader changes. See docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::disk::Disk;
use crate::checkpoint::EARLY_CHUNKS_MAX;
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

/// Limit on chunks requested from a source that has just timed out.
const PROBE_CHUNKS_MAX: usize = 2;

const CONSECUTIVE_TIMEOUTS_MAX: u32 = 4;

/// Minimum silence before we leave a source. On a fast network, the timeouts alone add up to less
/// than a busy machine can keep it waiting for a CPU.
const SOURCE_SILENCE_MIN: Duration = Duration::from_millis(400);

/// Polls of a source that's still taking its snapshot or reading a chunk (about 7 s in total)
/// before we assume that its disk is stuck and try another. Progress reports lower the count.
const INITIAL_POLL_LIMIT: u32 = 32;

/// Cap on the poll limit (about a minute). The limit doubles whenever all sources were too slow.
/// Otherwise each source's snapshot would be stale by the time we came back to it.
const POLL_LIMIT_MAX: u32 = 8 * INITIAL_POLL_LIMIT;

const CHUNK_TIMEOUT_MIN: Duration = Duration::from_millis(4);
const CHUNK_TIMEOUT_MAX: Duration = Duration::from_secs(2);

const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Minimum wait for a silent source whose snapshot nobody else has. We wait as long as the transfer
/// has run so far, since starting over would cost as much, but at most `keep_after_use`.
const SILENCE_TIMEOUT_MIN: Duration = Duration::from_secs(2);

const HOLD_RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum lifetime of a [`Hold`], so that it survives a few lost repetitions.
pub(super) const HOLD_LIFETIME_MIN: Duration = Duration::from_secs(1);

/// How long our own disk may take for one step before we stop renewing our hold, as a multiple of
/// `keep_after_use`. A disk that hangs would otherwise make every member fill its disk down to the
/// reserve again and again.
const STORE_WAIT_PERIODS: u32 = 20;

/// Pause, as a multiple of `retry_after`, before checking whether a snapshot that didn't fit has
/// shrunk. That's expensive, because the source must read its whole state.
const SIZE_RECHECK_PERIODS: u32 = 6;

#[derive(Debug)]
pub(crate) struct Transfer {
    config: Arc<NodeConfig>,
    receiver: Option<Receiver>,
    catching_up: Option<CatchUp>,
    last_progress_at: Instant,
    /// Since when we have been waiting for our own disk without an answer. This outlives a
    /// download, because starting over doesn't unblock the disk.
    store_wait_since: Option<Instant>,
    /// When to repeat our hold, if we have one.
    repeat_hold_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct CatchUp {
    since: Instant,
    /// The highest commit index since the transfer ended.
    commit: LogIndex,
}

impl Transfer {
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            receiver: None,
            catching_up: None,
            last_progress_at: Instant::ZERO,
            store_wait_since: None,
            repeat_hold_at: None,
        }
    }

    /// Starts or continues fetching a snapshot that covers `min`, because the leader has compacted
    /// entries that we need.
    pub(crate) fn fetch_for_catch_up(
        &mut self,
        min: LogIndex,
        members: &[MemberId],
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        if execution.must_keep_state() {
            guard!("transfer-over-kept-state");
            return;
        }
        // Wait until the last snapshot is installed, or the applier might install one after another
        // and never execute an entry. The leader will retransmit.
        if execution.installing().is_some() {
            return;
        }
        let Some(leader) = cx.raft.other_leader() else {
            return;
        };

        let is_too_old = |chunks: &Download| chunks.info.index < min;
        if self.chunks().is_some_and(is_too_old) {
            self.report_abandoned("the leader no longer has the entries after it", cx.out);
            self.abandon(cx.out);
        }

        let sources = self.order_sources(leader, members, cx.raft);
        match &mut self.receiver {
            Some(receiver) => {
                // If the snapshot that the source is taking is now too old, count that as progress
                // to keep our hold alive. Otherwise the hold would lapse, and every later snapshot
                // would also be too old by the time it's ready.
                if min > receiver.min_index && receiver.polls > 0 {
                    self.last_progress_at = cx.now;
                }
                // The minimum may decrease after a leader change. We must accept that, because the
                // new leader may be unable to take a newer snapshot until we help it commit.
                receiver.min_index = min;
                receiver.set_sources(sources);
            }
            None => {
                self.log_start(min, "behind the leader's log");
                self.receiver = Some(Receiver::new(cx.now, min, sources));
                self.last_progress_at = cx.now;
            }
        }

        self.advance(execution, cx);
    }

    /// Starts fetching a snapshot that covers `min`, to replace a diverged state. A no-op unless
    /// another node is known to lead.
    pub(crate) fn fetch_for_divergence(
        &mut self,
        now: Instant,
        min: LogIndex,
        members: &[MemberId],
        raft: &Consensus,
    ) {
        let Some(leader) = raft.other_leader() else {
            return;
        };

        let sources = self.order_sources(leader, members, raft);
        match &mut self.receiver {
            Some(receiver) => receiver.set_sources(sources),
            None => {
                self.log_start(min, "diverged");
                self.receiver = Some(Receiver::new(now, min, sources));
            }
        }
    }

    /// Starts fetching a snapshot that covers `min`, to replace a lost part of the log. Needs no
    /// leader.
    pub(crate) fn fetch_for_repair(&mut self, now: Instant, min: LogIndex, members: &[MemberId]) {
        if members.is_empty() {
            return;
        }

        if self.receiver.is_none() {
            self.log_start(min, "damaged");
        }
        let receiver = self
            .receiver
            .get_or_insert_with(|| Receiver::new(now, min, Vec::new()));
        receiver.min_index = min;
        receiver.set_sources(members.to_vec());
    }

    fn log_start(&self, min_index: LogIndex, reason: &str) {
        tracing::debug!(node = %self.config.me.node(), min_index, reason, "asking for a snapshot");
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.receiver.as_ref()?.next_due()
    }

    /// Requests more chunks, or has the store verify the snapshot once all have arrived.
    pub(crate) fn advance(&mut self, execution: &Execution, cx: &mut Context<'_>) {
        let now = cx.now;
        let raft = cx.raft;
        if self.is_obsolete(raft, execution) {
            tracing::debug!(
                node = %self.config.me.node(),
                commit = raft.commit(),
                "the snapshot is no longer needed"
            );
            self.abandon(cx.out);
        }

        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if receiver.next_due().is_some_and(|at| now >= at) {
            self.start_next_attempt(now, raft.term(), cx.out);
        }
        self.fill_window(now, raft.term(), cx.out);
    }

    /// Validates a received chunk and passes it to the store.
    ///
    /// The first chunk from a source determines which snapshot we download.
    pub(crate) fn handle_chunk(
        &mut self,
        from: MemberId,
        message: SnapshotChunk,
        arrived_at: Instant,
        disk: &Disk,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        let now = cx.now;
        let SnapshotChunk { info, chunk, held } = message;
        let useful_from = min_useful_index(cx.raft, execution);
        let chunks_max = self.config.limits.snapshots.chunks_in_flight_max;
        let number = chunk.number;
        let me = self.config.me;
        let Some(receiver) = &mut self.receiver else {
            cx.counters().snapshot_chunks_ignored_unexpected += 1;
            return;
        };

        // Check the metadata version in the first chunk, rather than after the whole transfer. The
        // metadata follows its 4-byte length.
        let is_readable = number != 0
            || chunk
                .bytes
                .get(4..)
                .is_some_and(super::meta::has_supported_version);
        let is_damaged = chunk_checksum(number, &chunk.bytes) != chunk.checksum;
        if is_damaged || chunk.bytes.len() != info.chunk_len(number) || number >= info.chunks() {
            cx.counters().snapshot_chunks_ignored_damaged += 1;
            return;
        }

        let is_from_source = receiver.source() == Some(from);
        if receiver.chunks.is_none() {
            if !is_from_source
                || !is_readable
                || guard!(
                    "offered-snapshot-too-old",
                    info.index < receiver.min_index.max(useful_from)
                )
            {
                cx.counters().snapshot_chunks_ignored_unexpected += 1;
                return;
            }
            // Our request asked for a whole window. Its first chunk has shown that the snapshot
            // doesn't fit, and the others must not repeat the warning.
            if receiver.needed_space.is_some()
                && now < receiver.next_attempt_at
                && receiver.is_paused
            {
                return;
            }
            if disk.shortfall_above_floor(estimated_disk_usage(info)) > 0 {
                self.wait_for_space(now, info, disk, cx.out);
                return;
            }

            receiver.needed_space = None;
            receiver.chunks = Some(Download::new(
                receiver.initial_request_at,
                receiver.has_retransmitted,
                info,
                chunks_max,
            ));
            cx.out.snapshot_store(SnapshotStoreWork::Begin(info));
            tracing::debug!(
                node = %me.node(),
                source = %from.node(),
                index = info.index,
                len = info.len,
                "downloading a snapshot"
            );
        }

        let Some(chunks) = &mut receiver.chunks else {
            return;
        };
        if chunks.info == info && !is_readable {
            tracing::warn!(
                node = %me.node(), from = %from.node(),
                "the snapshot uses a different metadata version"
            );
            receiver.chunks = None;
            cx.out.snapshot_store(SnapshotStoreWork::Abandon);
            let is_missing = true;
            self.change_source(now, is_missing, cx.out);
            return;
        }

        if guard!("chunk-of-other-snapshot", chunks.info != info) {
            cx.counters().snapshot_chunks_ignored_unexpected += 1;
            return;
        }

        // A chunk that is queued for a retry has merely arrived late.
        let was_requested =
            chunks.window.is_in_flight(number) || chunks.retry_queue.remove(&number);
        if !was_requested {
            // The chunks that we're waiting for may be queued behind this copy, and a timeout would
            // only add more copies.
            if !receiver.is_paused {
                receiver.start_timeout(now);
            }
            cx.counters().snapshot_chunks_ignored_unexpected += 1;
            return;
        }

        cx.counters().snapshot_chunks_received += 1;
        chunks.writing.insert(number);
        chunks.last_received = Some(LastChunk { from, at: now });
        // A late chunk from an earlier source is just as good, because the id is a hash of the
        // content. But its timing says nothing about the current source.
        if !is_from_source {
            chunks.window.forget(number);
        }

        // Leave out the time that the chunk spent in the two hosts, or a slow disk would look like
        // a queue in the network and shrink the window.
        let round_trip = chunks
            .window
            .on_received(now, number, held + now.since(arrived_at));
        let overtaken = chunks.window.take_overtaken(now);
        cx.counters().snapshot_chunks_timed_out += chunks.queue_retries(overtaken);
        receiver.record_chunk_received(now, round_trip);

        cx.out.snapshot_store(SnapshotStoreWork::Receive(chunk));
        self.last_progress_at = now;
        self.advance(execution, cx);
    }

    /// Waits if the source is still busy with our request, and tries the next source otherwise.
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

        // During a download, only count one reply per timeout, since a probe can be two requests.
        if missing.is_in_progress && id != 0 && receiver.consecutive_timeouts == 0 {
            return;
        }

        if missing.is_in_progress && missing.written > receiver.source_bytes_written {
            self.last_progress_at = cx.now;
        }
        let should_wait =
            missing.is_in_progress && receiver.try_schedule_poll(cx.now, missing.written);
        if !should_wait {
            let is_missing = !missing.is_in_progress;
            self.change_source(cx.now, is_missing, cx.out);
        }
        self.advance(execution, cx);
    }

    /// Handles the store's result for chunk `number`, requesting it again if it was rejected.
    pub(crate) fn handle_written(
        &mut self,
        number: u64,
        received: Received,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        self.store_wait_since = None;
        let Some(chunks) = self.chunks_mut() else {
            return;
        };

        let was_writing = chunks.writing.remove(&number);
        if was_writing && matches!(received, Received::Refused(_)) {
            cx.counters().snapshot_chunks_ignored_damaged += 1;
            chunks.retry_queue.insert(number);
        }
        self.advance(execution, cx);
    }

    /// Discards the download after the store has run out of space, and waits for more.
    pub(crate) fn handle_out_of_space(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        disk: &Disk,
        out: &mut Outbox,
    ) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        let discarded = receiver.chunks.take_if(|chunks| chunks.info == info);
        if discarded.is_none() {
            return;
        }

        self.wait_for_space(now, info, disk, out);
        // The disk measurement said that the snapshot would fit, so don't trust it for a while.
        if let Some(receiver) = &mut self.receiver {
            receiver.check_space_at = now + self.config.limits.snapshots.retry_after;
        }
    }

    fn wait_for_space(&mut self, now: Instant, info: SnapshotInfo, disk: &Disk, out: &mut Outbox) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        let SnapshotInfo { index, len, .. } = info;
        let missing_bytes = disk.shortfall_above_floor(estimated_disk_usage(info));

        tracing::warn!(
            node = %self.config.me.node(), index, len, missing_bytes,
            "not enough disk space for a snapshot that this node needs, so it is waiting. Free \
             some space or enlarge the disk.{}",
            self.config.set_aside
        );

        out.counters_mut().snapshots_out_of_space += 1;
        receiver.needed_space = Some(estimated_disk_usage(info));
        receiver.check_space_at = now;
        receiver.pause_until(now + self.config.limits.snapshots.retry_after * SIZE_RECHECK_PERIODS);
    }

    pub(crate) fn space_shortfall(&self, disk: &Disk) -> u64 {
        self.receiver
            .as_ref()
            .and_then(|receiver| receiver.needed_space)
            .map_or(0, |bytes| disk.shortfall_above_floor(bytes))
    }

    /// Resumes a transfer that was waiting for disk space. Returns a hold to broadcast, if one is
    /// due.
    pub(crate) fn tick(
        &mut self,
        disk: &Disk,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) -> Option<Hold> {
        let now = cx.now;
        let commit = cx.raft.commit();
        let missing_bytes = self.space_shortfall(disk);

        self.count_disk_time_as_progress(now, execution);
        let is_done = |catch_up: &mut CatchUp| execution.up_to_date_at() >= Some(catch_up.since);
        if let Some(CatchUp { since, .. }) = self.catching_up.take_if(is_done) {
            tracing::debug!(
                node = %self.config.me.node(),
                applied = execution.applied(),
                after = ?now.since(since),
                "caught up after the snapshot"
            );
        }
        if let Some(catch_up) = &mut self.catching_up
            && commit > catch_up.commit
        {
            catch_up.commit = commit;
            self.last_progress_at = now;
        }

        let keep_after_use = self.config.limits.snapshots.keep_after_use;
        let is_pin_expiring = self
            .chunks()
            .is_some_and(|chunks| chunks.is_stalled_by_store(now, keep_after_use / 2));
        let hold_after = match &mut self.receiver {
            Some(receiver) if receiver.needed_space.is_some() => {
                if missing_bytes == 0 && now >= receiver.check_space_at {
                    receiver.needed_space = None;
                    self.last_progress_at = now;
                    receiver.pause_until(now);
                }
                None
            }
            Some(receiver) if receiver.index() > commit || is_pin_expiring => {
                Some(receiver.index())
            }
            // A diverged node already has the log after the snapshot. While it makes requests, they
            // pin the snapshot, and a hold would only fill the members' disks.
            Some(_) => None,
            None if self.catching_up.is_some() => Some(commit),
            None => None,
        };

        let has_progress = now.since(self.last_progress_at) < keep_after_use;
        // A download that is stuck must not fill the members' disks. Release the hold explicitly,
        // so that they needn't wait for it to expire.
        if hold_after.is_none() || !has_progress {
            return self.repeat_hold_at.take().map(|_| Hold { after: None });
        }

        if self.repeat_hold_at.is_some_and(|at| now < at) {
            return None;
        }
        self.repeat_hold_at = Some(now + HOLD_RENEWAL_INTERVAL);
        Some(Hold { after: hold_after })
    }

    /// Keeps our hold alive while we write, verify or load the snapshot, because starting over
    /// wouldn't make our own disk any faster.
    fn count_disk_time_as_progress(&mut self, now: Instant, execution: &Execution) {
        let is_installing = self.catching_up.is_some() && execution.installing().is_some();
        if is_installing || self.chunks().is_some_and(Download::is_waiting_for_store) {
            let waited = now.since(*self.store_wait_since.get_or_insert(now));
            if waited < self.config.limits.snapshots.keep_after_use * STORE_WAIT_PERIODS {
                self.last_progress_at = now;
            }
        } else if self.catching_up.is_some() {
            self.store_wait_since = None;
        }
    }

    /// Handles a failed verification, by requesting missing chunks again or restarting from another
    /// source.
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
                chunks.next_unrequested = chunks.next_unrequested.min(first);
            }
            _ => {
                receiver.chunks = None;
                self.report_abandoned("it failed verification", cx.out);
                let is_missing = true;
                self.change_source(cx.now, is_missing, cx.out);
            }
        }
        self.advance(execution, cx);
    }

    pub(crate) fn finish(&mut self, now: Instant, out: &mut Outbox) {
        self.receiver = None;
        self.catching_up = Some(CatchUp {
            since: now,
            commit: 0,
        });
        out.counters_mut().snapshots_received += 1;
    }

    pub(crate) fn queue(&self) -> Queue {
        Queue::new(
            "snapshot chunks in flight to this node",
            self.chunks().map_or(0, Download::in_flight),
            self.config.limits.snapshots.chunks_in_flight_max,
        )
    }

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

        let pending = chunks.retry_queue.iter().chain(&chunks.writing).copied();
        let last = pending.chain(chunks.window.highest()).max();
        invariant!(
            last.is_none_or(|last| last < chunks.info.chunks()),
            "chunk {last:?} is beyond the snapshot"
        );
        Ok(())
    }

    fn chunks(&self) -> Option<&Download> {
        self.receiver.as_ref()?.chunks.as_ref()
    }

    fn chunks_mut(&mut self) -> Option<&mut Download> {
        self.receiver.as_mut()?.chunks.as_mut()
    }

    /// Lists the members to download from. The leader comes last because it is busy, and the others
    /// are rotated by our seed to spread the load.
    fn order_sources(
        &self,
        leader: MemberId,
        members: &[MemberId],
        raft: &Consensus,
    ) -> Vec<MemberId> {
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

    fn abandon(&mut self, out: &mut Outbox) {
        if let Some(receiver) = self.receiver.take()
            && receiver.chunks.is_some()
        {
            out.snapshot_store(SnapshotStoreWork::Abandon);
        }
    }

    fn report_abandoned(&self, reason: &str, out: &mut Outbox) {
        tracing::warn!(
            node = %self.config.me.node(), reason,
            "abandoned the download of a snapshot, and will start over. If this repeats, check the \
             logs and the disk space of the other members"
        );
        out.counters_mut().snapshot_transfers_abandoned += 1;
    }

    fn is_obsolete(&self, raft: &Consensus, execution: &Execution) -> bool {
        let Some(receiver) = &self.receiver else {
            return false;
        };

        let is_sealing = self.chunks().is_some_and(|chunks| chunks.is_sealing);
        let is_held = execution.divergence().is_repair_held();
        let is_obsolete =
            raft.is_leader() || receiver.index() < min_useful_index(raft, execution) || is_held;
        // The store is already verifying the snapshot and will report it, so leave the decision to
        // the install.
        is_obsolete && !is_sealing
    }

    /// Handles an expired timeout or pause. Probes the current source or, if no download has
    /// started yet, asks it for any snapshot that is new enough.
    fn start_next_attempt(&mut self, now: Instant, term: Term, out: &mut Outbox) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };

        let was_paused = std::mem::take(&mut receiver.is_paused);
        if !was_paused {
            receiver.record_timeout();
            if receiver.is_source_silent() {
                let is_missing = false;
                self.change_source(now, is_missing, out);
            } else if let Some(chunks) = &mut receiver.chunks {
                let lost = chunks.window.take_overtaken(now);
                out.counters_mut().snapshot_chunks_timed_out += chunks.queue_retries(lost);
                let probes = chunks.window.probe(PROBE_CHUNKS_MAX);
                receiver.start_timeout(now);
                receiver.request(&probes, term, out);
            }
        }

        let window = ChunkWindow::new(self.config.limits.snapshots.chunks_in_flight_max);
        let count = window.available() as u32;
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if (receiver.is_paused && now < receiver.next_attempt_at) || receiver.chunks.is_some() {
            return;
        }

        receiver.is_paused = false;
        receiver.start_timeout(now);
        receiver.initial_request_at = now;
        let Some(source) = receiver.source() else {
            return;
        };
        let fetch = SnapshotFetch {
            id: 0,
            min: receiver.min_index,
            first: 0,
            count,
        };
        out.send(source.node(), term, &Message::SnapshotFetch(fetch));
    }

    /// Requests as many chunks as the window allows, or seals the snapshot if it's complete.
    fn fill_window(&mut self, now: Instant, term: Term, out: &mut Outbox) {
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        if receiver.is_paused && now < receiver.next_attempt_at {
            return;
        }
        receiver.is_paused = false;

        let Some(chunks) = receiver.chunks.as_mut().filter(|chunks| !chunks.is_sealing) else {
            return;
        };
        if chunks.is_complete() {
            chunks.is_sealing = true;
            tracing::debug!(
                node = %self.config.me.node(),
                index = chunks.info.index,
                after = ?now.since(chunks.started_at),
                "downloaded the snapshot; verifying it"
            );
            out.snapshot_store(SnapshotStoreWork::Seal);
            return;
        }

        let free_slots = chunks.in_flight_max.saturating_sub(chunks.in_flight());
        let mut count = chunks.window.available_within(free_slots);
        // The source may be dead or the link full, so only probe until a chunk arrives.
        if receiver.consecutive_timeouts > 0 {
            count = count.min(PROBE_CHUNKS_MAX.saturating_sub(chunks.window.in_flight()));
        }
        let numbers = chunks.take_next_requests(count);
        if numbers.is_empty() {
            return;
        }

        let was_idle = chunks.window.in_flight() == 0;
        for number in &numbers {
            chunks.window.on_requested(now, *number);
        }
        if was_idle {
            receiver.start_timeout(now);
        }
        receiver.request(&numbers, term, out);
    }

    /// Switches to the next source, and discards the download if no source has the snapshot
    /// anymore. `is_missing` is set if the current source doesn't have it.
    fn change_source(&mut self, now: Instant, is_missing: bool, out: &mut Outbox) {
        out.counters_mut().snapshot_sources_changed += 1;
        let Some(receiver) = &mut self.receiver else {
            return;
        };

        let source = receiver.source();
        if let Some(chunks) = &mut receiver.chunks {
            chunks
                .last_received
                .take_if(|last| is_missing && Some(last.from) == source);
        }

        // If no member can help, we go round and round, and only the first round is news.
        receiver.changes_since_chunk += 1;
        if receiver.changes_since_chunk <= receiver.sources.len() {
            tracing::debug!(
                node = %self.config.me.node(),
                source = source.map(|source| tracing::field::display(source.node())),
                reason = if is_missing { "no such snapshot" } else { "timeout" },
                "trying another source for the snapshot"
            );
        }

        let is_missing_everywhere = receiver.next_source(now, is_missing);
        let silence_max = self.config.limits.snapshots.keep_after_use;
        if !is_missing_everywhere || receiver.should_await_silent_source(now, silence_max) {
            return;
        }

        let discarded = receiver.chunks.take();
        if discarded.is_some() {
            // Rotate the first source, since one may keep offering a damaged snapshot.
            receiver.restarts += 1;
            receiver.source_index = receiver.restarts % receiver.sources.len().max(1);
            self.report_abandoned("no member that answers has it anymore", out);
            out.snapshot_store(SnapshotStoreWork::Abandon);
        }
    }
}

/// The extra eighth covers the snapshot's index and checksums.
pub(super) fn estimated_disk_usage(info: SnapshotInfo) -> u64 {
    info.len.saturating_add(info.len / 8)
}

fn min_useful_index(raft: &Consensus, execution: &Execution) -> LogIndex {
    let divergence = execution.divergence();
    // A diverged node has the log and needs only a state, so a snapshot before its commit index
    // helps too.
    if divergence.diverged_at().is_some() {
        divergence.trusted_from()
    } else {
        raft.commit() + 1
    }
}

#[derive(Debug)]
struct Receiver {
    min_index: LogIndex,
    sources: Vec<MemberId>,
    source_index: usize,
    restarts: usize,
    /// Consecutive sources tried without success.
    failed_sources: usize,
    /// Like `failed_sources`, but not reset after each round.
    changes_since_chunk: usize,
    /// Whether any source in this round reported the snapshot missing.
    was_reported_missing: bool,
    consecutive_timeouts: u32,
    /// The sum of those timeouts.
    silence: Duration,
    /// How often the current source has replied that it's still busy with our request.
    polls: u32,
    source_bytes_written: u64,
    poll_limit: u32,
    /// Sources that reached the poll limit in this round.
    slow_sources: usize,
    rtt: RoundTrip,
    timeout: Duration,
    next_attempt_at: Instant,
    /// When we last asked for any sufficiently new snapshot, rather than a specific one.
    initial_request_at: Instant,
    /// Whether a request to the current source has timed out, which makes replies ambiguous.
    has_retransmitted: bool,
    is_paused: bool,
    /// Disk space that we're waiting for, in bytes.
    needed_space: Option<u64>,
    /// Earliest time to resume once `needed_space` is free.
    check_space_at: Instant,
    /// `None` until a source has offered a snapshot.
    chunks: Option<Download>,
}

impl Receiver {
    fn new(now: Instant, min: LogIndex, sources: Vec<MemberId>) -> Self {
        let rtt = initial_rtt();
        Self {
            min_index: min,
            sources,
            source_index: 0,
            restarts: 0,
            failed_sources: 0,
            changes_since_chunk: 0,
            was_reported_missing: false,
            consecutive_timeouts: 0,
            silence: Duration::ZERO,
            polls: 0,
            source_bytes_written: 0,
            poll_limit: INITIAL_POLL_LIMIT,
            slow_sources: 0,
            timeout: rtt.timeout(),
            rtt,
            next_attempt_at: now,
            initial_request_at: now,
            has_retransmitted: false,
            is_paused: true,
            needed_space: None,
            check_space_at: now,
            chunks: None,
        }
    }

    fn index(&self) -> LogIndex {
        self.chunks
            .as_ref()
            .map_or(self.min_index, |chunks| chunks.info.index)
    }

    fn next_due(&self) -> Option<Instant> {
        // The store always answers, so chunks that are being written need no timeout.
        match &self.chunks {
            Some(chunks) if !self.is_paused && chunks.window.in_flight() == 0 => None,
            _ => Some(self.next_attempt_at),
        }
    }

    /// Keeps the current source if it's still listed.
    fn set_sources(&mut self, sources: Vec<MemberId>) {
        let source = self.source();
        self.source_index = sources
            .iter()
            .position(|other| Some(*other) == source)
            .unwrap_or(0);
        self.sources = sources;
    }

    fn source(&self) -> Option<MemberId> {
        self.sources.get(self.source_index).copied()
    }

    fn start_timeout(&mut self, now: Instant) {
        self.next_attempt_at = now + self.timeout;
    }

    fn record_chunk_received(&mut self, now: Instant, round_trip: Option<Duration>) {
        if let Some(round_trip) = round_trip {
            self.rtt.on_reply(round_trip, false);
        }

        self.changes_since_chunk = 0;
        self.failed_sources = 0;
        self.was_reported_missing = false;
        self.consecutive_timeouts = 0;
        self.polls = 0;
        self.poll_limit = INITIAL_POLL_LIMIT;
        self.slow_sources = 0;
        self.is_paused = false;
        self.timeout = self.rtt.timeout();
        self.start_timeout(now);
    }

    /// Returns whether to keep waiting for a source that's still busy with our request.
    fn try_schedule_poll(&mut self, now: Instant, written: u64) -> bool {
        if written > self.source_bytes_written {
            // The source is making progress, so give it more time. Resetting the count to zero
            // would make the polls frequent again.
            self.polls = self.polls.min(INITIAL_POLL_LIMIT / 4);
            self.source_bytes_written = written;
        }

        if self.polls >= self.poll_limit {
            self.slow_sources += 1;
            return false;
        }

        self.polls += 1;
        self.consecutive_timeouts = 0;
        // Start with short waits. A small snapshot is ready immediately, and becomes useless once
        // the leader drops the entries after it.
        let pause = CHUNK_TIMEOUT_MIN * 2u32.saturating_pow(self.polls);
        self.next_attempt_at = now + pause.min(POLL_INTERVAL_MAX);
        // During a download, the next timeout polls the source, and chunks may arrive before then.
        self.is_paused = self.chunks.is_none();
        true
    }

    /// Whether to keep waiting for the sender of the last chunk; see [`SILENCE_TIMEOUT_MIN`].
    fn should_await_silent_source(&self, now: Instant, silence_max: Duration) -> bool {
        let Some(chunks) = &self.chunks else {
            return false;
        };
        let Some(last) = chunks.last_received else {
            return false;
        };

        let download_time = last.at.since(chunks.started_at);
        let timeout = download_time.max(SILENCE_TIMEOUT_MIN).min(silence_max);
        self.sources.contains(&last.from) && now.since(last.at) < timeout
    }

    fn pause_until(&mut self, until: Instant) {
        self.is_paused = true;
        self.next_attempt_at = until;
    }

    fn is_source_silent(&self) -> bool {
        self.consecutive_timeouts > CONSECUTIVE_TIMEOUTS_MAX && self.silence >= SOURCE_SILENCE_MIN
    }

    /// Asks the current source for these chunks of the download.
    fn request(&self, numbers: &[u64], term: Term, out: &mut Outbox) {
        let (Some(source), Some(chunks)) = (self.source(), &self.chunks) else {
            return;
        };
        for ChunkRange { first, count } in group_into_ranges(numbers) {
            out.counters_mut().snapshot_chunks_requested += u64::from(count);
            let fetch = SnapshotFetch {
                id: chunks.info.id,
                min: self.min_index,
                first,
                count,
            };
            out.send(source.node(), term, &Message::SnapshotFetch(fetch));
        }
    }

    fn record_timeout(&mut self) {
        if self.consecutive_timeouts == 0 {
            self.silence = Duration::ZERO;
        }
        self.silence += self.timeout;
        self.consecutive_timeouts += 1;
        self.has_retransmitted = true;
        let doubled = self.rtt.on_timeout(self.timeout);
        if self.consecutive_timeouts > 1 {
            self.timeout = doubled;
        }
    }

    /// Moves to the next source. Returns `true` if that ends a failed round in which some source
    /// reported the snapshot missing.
    fn next_source(&mut self, now: Instant, is_missing: bool) -> bool {
        self.source_index = (self.source_index + 1) % self.sources.len().max(1);
        self.failed_sources += 1;
        self.consecutive_timeouts = 0;
        self.polls = 0;
        self.source_bytes_written = 0;
        self.was_reported_missing |= is_missing;

        if let Some(chunks) = &mut self.chunks {
            let in_flight = chunks.window.change_source(chunks.in_flight_max);
            chunks.queue_retries(in_flight);
        }
        // The next source may be much nearer or further away, and shouldn't inherit the backoff.
        self.rtt = initial_rtt();
        self.has_retransmitted = false;
        self.timeout = self.rtt.timeout();

        if self.failed_sources < self.sources.len() {
            self.pause_until(now);
            return false;
        }

        self.failed_sources = 0;
        let slow_sources = std::mem::take(&mut self.slow_sources);
        if slow_sources >= self.sources.len() {
            self.poll_limit = (self.poll_limit * 2).min(POLL_LIMIT_MAX);
        }
        self.pause_until(now + ROUND_PAUSE);
        std::mem::take(&mut self.was_reported_missing)
    }
}

fn initial_rtt() -> RoundTrip {
    RoundTrip::new(CHUNK_TIMEOUT_MIN * 8, CHUNK_TIMEOUT_MIN, CHUNK_TIMEOUT_MAX)
}

#[derive(Debug)]
struct Download {
    info: SnapshotInfo,
    next_unrequested: u64,
    /// Includes the chunks that are being written.
    in_flight_max: usize,
    window: ChunkWindow,
    retry_queue: BTreeSet<u64>,
    writing: BTreeSet<u64>,
    is_sealing: bool,
    started_at: Instant,
    /// Cleared when its sender reports the snapshot missing.
    last_received: Option<LastChunk>,
}

#[derive(Clone, Copy, Debug)]
struct LastChunk {
    from: MemberId,
    at: Instant,
}

impl Download {
    /// Starts a download. The initial request at `asked_at` already covered the first window, so
    /// those chunks count as in flight. They yield no round-trip sample if that request was
    /// retransmitted.
    fn new(asked_at: Instant, has_retransmitted: bool, info: SnapshotInfo, max: usize) -> Self {
        let mut window = ChunkWindow::new(max);
        let next = info.chunks().min(window.available() as u64);
        if has_retransmitted {
            window.mark_requested_below(next);
        }
        for number in 0..next {
            window.on_requested(asked_at, number);
        }

        Self {
            info,
            next_unrequested: next,
            in_flight_max: max,
            window,
            retry_queue: BTreeSet::new(),
            writing: BTreeSet::new(),
            is_sealing: false,
            started_at: asked_at,
            last_received: None,
        }
    }

    fn in_flight(&self) -> usize {
        self.window.in_flight() + self.writing.len()
    }

    fn is_waiting_for_store(&self) -> bool {
        self.is_sealing || !self.writing.is_empty()
    }

    /// Whether we're waiting for our own disk, and have received no chunk for `duration`.
    fn is_stalled_by_store(&self, now: Instant, duration: Duration) -> bool {
        let is_old = |last: LastChunk| now.since(last.at) >= duration;
        self.is_waiting_for_store() && self.last_received.is_some_and(is_old)
    }

    fn queue_retries(&mut self, numbers: Vec<u64>) -> u64 {
        self.retry_queue.extend(&numbers);
        numbers.len() as u64
    }

    /// Takes up to `count` chunk numbers to request next, starting with the retries.
    fn take_next_requests(&mut self, count: usize) -> Vec<u64> {
        let mut numbers: Vec<u64> = self.retry_queue.iter().copied().take(count).collect();

        // Tables are written in order, so chunks after a missing one wait in memory. Limit how far
        // ahead we get.
        let outstanding = [
            self.retry_queue.first().copied(),
            self.window.lowest(),
            self.writing.first().copied(),
        ];
        let first_missing = outstanding
            .into_iter()
            .flatten()
            .fold(self.next_unrequested, u64::min);
        let end = self.info.chunks().min(first_missing + EARLY_CHUNKS_MAX);

        for number in &numbers {
            self.retry_queue.remove(number);
        }
        while numbers.len() < count && self.next_unrequested < end {
            numbers.push(self.next_unrequested);
            self.next_unrequested += 1;
        }
        numbers
    }

    fn is_complete(&self) -> bool {
        self.next_unrequested >= self.info.chunks()
            && self.in_flight() == 0
            && self.retry_queue.is_empty()
    }
}

/// Consecutive chunks that are requested together.
#[derive(Debug, PartialEq, Eq)]
struct ChunkRange {
    first: u64,
    count: u32,
}

/// Groups consecutive chunk numbers into ranges of at most [`CHUNKS_MAX`] chunks.
fn group_into_ranges(numbers: &[u64]) -> Vec<ChunkRange> {
    let mut ranges: Vec<ChunkRange> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some(ChunkRange { first, count })
                if *first + u64::from(*count) == *number && *count < CHUNKS_MAX =>
            {
                *count += 1
            }
            _ => ranges.push(ChunkRange {
                first: *number,
                count: 1,
            }),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::BuildInfo;
    use crate::message::StateHash;
    use crate::node::context::context;
    use crate::node::fixture::*;
    use crate::node::output::Output;
    use crate::snapshot::{CHUNK_LEN, Chunk};

    #[test]
    fn consecutive_chunks_are_asked_for_together() {
        let range = |first, count| ChunkRange { first, count };
        assert_eq!(group_into_ranges(&[]), []);
        assert_eq!(
            group_into_ranges(&[3, 4, 5, 9, 11, 12]),
            [range(3, 3), range(9, 1), range(11, 2)]
        );
        let many: Vec<u64> = (0..=u64::from(CHUNKS_MAX)).collect();
        assert_eq!(
            group_into_ranges(&many),
            [range(0, CHUNKS_MAX), range(u64::from(CHUNKS_MAX), 1)]
        );
    }

    #[test]
    fn a_source_keeps_its_turn_for_as_long_as_its_snapshot_grows() {
        let mut receiver = Receiver::new(Instant::ZERO, 1, [2, 3].map(member).to_vec());
        let left_at =
            (0..).find(|poll| !receiver.try_schedule_poll(Instant::ZERO, (poll / 10).min(100)));
        assert_eq!(
            left_at,
            Some(1000 + u64::from(INITIAL_POLL_LIMIT - INITIAL_POLL_LIMIT / 4))
        );
    }

    #[test]
    fn a_source_that_takes_a_snapshot_is_asked_32_times_and_then_left() {
        let sources = [2, 3].map(member);
        let mut receiver = Receiver::new(Instant::ZERO, 1, sources.to_vec());
        let polls =
            |receiver: &mut Receiver| (0..).find(|_| !receiver.try_schedule_poll(Instant::ZERO, 0));
        assert_eq!(polls(&mut receiver), Some(INITIAL_POLL_LIMIT));
        assert!(!receiver.next_source(Instant::ZERO, false));
        assert_eq!(receiver.source(), Some(sources[1]));
        assert_eq!(polls(&mut receiver), Some(INITIAL_POLL_LIMIT));
        assert!(
            !receiver.next_source(Instant::ZERO, false),
            "no source has said that the snapshot is missing"
        );
        assert_eq!(
            polls(&mut receiver),
            Some(2 * INITIAL_POLL_LIMIT),
            "all sources were slow, so each gets more time"
        );
    }

    #[test]
    fn the_transfer_restarts_when_all_sources_failed_and_one_has_no_such_snapshot() {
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
        transfer.fetch_for_catch_up(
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

    /// Receives chunk 1 of the snapshot at `index`, and returns whether it reaches the store.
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
            SnapshotChunk {
                info,
                chunk,
                held: Duration::ZERO,
            },
            START,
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
            let program = BuildInfo {
                build,
                ..parts.config.build_info()
            };
            let stored = StateHash {
                index: 2,
                build_info: program,
                ..StateHash::default()
            };
            parts.execution.expect_hashes(
                [stored].into_iter().collect(),
                parts.replica.raft().log(),
                &mut parts.out,
            );

            let mut transfer = Transfer::new(&parts.config);
            transfer.fetch_for_catch_up(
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
        for (entries, continues) in [(2, true), (3, false)] {
            let (mut parts, mut transfer) = asking();
            parts.extend(blanks(entries));
            parts.commit();
            transfer.advance(&parts.execution, context!(parts, START));
            assert_eq!(transfer.next_due().is_some(), continues);
        }
    }

    #[test]
    fn members_are_asked_again_to_keep_their_logs_if_the_log_outruns_a_snapshotting_source() {
        for (is_taking, min, needs_after) in [(true, 5, Some(5)), (true, 3, None), (false, 5, None)]
        {
            let (mut parts, mut transfer) = asking();
            let later = START + parts.config.limits.snapshots.keep_after_use;
            if is_taking {
                let missing = SnapshotMissing {
                    id: 0,
                    is_in_progress: true,
                    written: 0,
                };
                transfer.handle_missing(
                    member(3),
                    missing,
                    &parts.execution,
                    context!(parts, START),
                );
            }

            transfer.fetch_for_catch_up(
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
    fn a_slow_disk_keeps_the_hold_but_one_that_hangs_loses_it() {
        let (mut parts, mut transfer) = asking();
        assert!(receive(&mut parts, &mut transfer, 3, 3));
        let period = parts.config.limits.snapshots.keep_after_use;

        let mut is_held = |periods: u32| {
            let now = START + period * periods;
            let disk = parts.snapshots.disk();
            let hold = transfer.tick(disk, &parts.execution, context!(parts, now));
            hold.is_some_and(|hold| hold.after == Some(3))
        };
        assert_eq!(
            (0..100).find(|periods| !is_held(*periods)),
            Some(STORE_WAIT_PERIODS)
        );
    }

    /// Only a diverged node installs a snapshot that its log has already committed.
    #[test]
    fn a_receiver_that_needs_no_log_holds_its_snapshot_only_while_its_disk_stalls() {
        let (mut parts, mut transfer) = asking();
        assert!(receive(&mut parts, &mut transfer, 3, 3));
        parts.extend(blanks(3));
        parts.commit();
        let period = parts.config.limits.snapshots.keep_after_use;

        let holds = [period / 4, period / 2].map(|waited| {
            let now = START + waited;
            let disk = parts.snapshots.disk();
            transfer.tick(disk, &parts.execution, context!(parts, now))
        });
        assert_eq!(holds, [None, Some(Hold { after: Some(3) })]);
    }

    #[test]
    fn a_source_whose_chunks_are_another_snapshot_is_left() {
        let (mut parts, mut transfer) = asking();
        receive(&mut parts, &mut transfer, 3, 3);
        transfer.handle_not_sealed(Sealed::Invalid, &parts.execution, context!(parts, START));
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
            (SILENCE_TIMEOUT_MIN / 2, false, 0),
            (SILENCE_TIMEOUT_MIN, false, 1),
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

        transfer.chunks_mut().unwrap().retry_queue.insert(4);
        assert_broken(transfer.check(), "beyond the snapshot");
    }
}
