//! Hands committed entries to the applier, which executes them, and tracks the applier's progress.
//!
//! The node stops handing over entries after the service panics, and while its state differs from
//! the majority's. It recovers from either by installing a snapshot, which is why several methods
//! take the stored `snapshots`, in index order. After a restart, the state counts as unverified
//! until replaying the log has reproduced the state hashes that were stored earlier.
//!
//! See docs/internals/protocol/normal-case.md#apply-and-reply and
//! docs/internals/protocol/divergence.md#replicas-that-differ.

mod backlog;
mod bundles;
mod divergence;
mod field_schedule;
mod halts;
mod lag;
mod queued_reads;
mod replay;

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::Mark;

pub(crate) use self::backlog::Backlog;
use self::bundles::Bundles;
use self::divergence::Divergence;
use self::halts::Halts;
use self::lag::Lag;
use self::queued_reads::QueuedReads;
use self::replay::{Comparison, Replay};
use super::bodies::Bodies;
use crate::applier::digests::StateDigest;
use crate::applier::{Committed, Halt, Part, Unavailable, Work};
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, MemberId};
use crate::in_flight::unordered::Arrival;
use crate::log::Log;
use crate::log::entry::{Entry, EntryKind, RequestHead};
use crate::log::settings::Skip;
use crate::message::{self, ExecutionReport, FailedCalls, FieldHash, StateHash};
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{Outbox, StopReason};
use crate::service::{Descriptor, Incompatibility};
use crate::snapshot::SnapshotInfo;
use crate::storage::hashes::{ConfirmedHashes, Outcome};

pub(crate) struct Execution {
    config: Arc<NodeConfig>,
    dispatched: LogIndex,
    applied: LogIndex,
    /// When the applier last finished an entry or a direct read.
    progress_at: Instant,
    /// The last index that `applied` reached by loading a snapshot.
    loaded: LogIndex,
    /// Entries up to here are executed without replying, because they were loaded at startup or are
    /// being re-executed after a panic.
    replay_up_to: LogIndex,
    /// High-water mark of `dispatched`, which moves back when the state is restored.
    max_dispatched: LogIndex,
    /// The last dispatched entry that may fire timers.
    last_timer_tick: LogIndex,
    /// The last index that an earlier process had stored.
    stored_at_start: LogIndex,
    /// Whether the settings at `dispatched` name our build. Until then, we may miss verdicts on
    /// entries that our build gets through, so nothing that depends on the state leaves the node.
    is_build_logged: bool,
    halts: Halts,
    bundles: Bundles,
    installing: Option<LogIndex>,
    /// Index range of the snapshots requested since `installing` was last `None`.
    pending_installs: RangeInclusive<LogIndex>,
    owed_replies: VecDeque<OwedReply>,
    /// Unapplied entries read back from the WAL, which the in-memory log's limits don't cover.
    from_wal: VecDeque<WalEntry>,
    from_wal_bytes: usize,
    backlog: Backlog,
    queued_reads: QueuedReads,
    lag: Lag,
    divergence: Divergence,
    replay: Replay,
    /// The last log index when the node was asked to stop.
    last_index_at_stop: Option<LogIndex>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct OwedReply {
    index: LogIndex,
    operations: u8,
}

#[derive(Clone, Copy)]
struct WalEntry {
    index: LogIndex,
    body_len: usize,
}

impl Execution {
    pub(crate) fn new(config: &Arc<NodeConfig>, log: Option<&Log>) -> Self {
        Self {
            config: Arc::clone(config),
            dispatched: log.map_or(0, |log| log.oldest() - 1),
            applied: 0,
            progress_at: Instant::ZERO,
            loaded: 0,
            replay_up_to: log.map_or(0, Log::last),
            max_dispatched: 0,
            last_timer_tick: 0,
            stored_at_start: log.map_or(0, Log::last),
            is_build_logged: true,
            halts: Halts::default(),
            bundles: Bundles::default(),
            installing: None,
            pending_installs: 0..=0,
            owed_replies: VecDeque::new(),
            from_wal: VecDeque::new(),
            from_wal_bytes: 0,
            backlog: Backlog::new(config),
            queued_reads: QueuedReads::default(),
            lag: Lag::default(),
            divergence: Divergence::new(config),
            replay: Replay::new(config),
            last_index_at_stop: None,
        }
    }

    pub(crate) fn dispatched(&self) -> LogIndex {
        self.dispatched
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    pub(crate) fn has_executed_since_snapshot(&self) -> bool {
        self.applied > self.loaded
    }

    /// Counts the unapplied operations up to `last`. A bundle counts as one until it's dispatched.
    pub(crate) fn operations_until(&self, last: LogIndex) -> u64 {
        last.saturating_sub(self.applied) + self.bundles.extra_operations()
    }

    pub(crate) fn owed_replies(&self) -> impl Iterator<Item = usize> {
        self.owed_replies
            .iter()
            .map(|owed| usize::from(owed.operations))
    }

    /// Returns the entries in the applier's queue that this node must answer.
    pub(crate) fn owed_entries(&self) -> impl Iterator<Item = LogIndex> {
        self.owed_replies.iter().map(|owed| owed.index)
    }

    pub(crate) fn progress_at(&self) -> Instant {
        self.progress_at
    }

    pub(crate) fn is_window_full(&self) -> bool {
        self.operations_until(self.dispatched) >= self.config.limits.window_entries_max as u64
    }

    pub(crate) fn can_meet_deadline(&self, now: Instant, deadline: Instant) -> bool {
        let operations = self.operations_until(self.dispatched);
        now + self.backlog.time_needed(operations) < deadline
    }

    pub(crate) fn has_queued_read(&self, head: &RequestHead) -> bool {
        self.queued_reads.contains(head)
    }

    pub(crate) fn backlog_mut(&mut self) -> &mut Backlog {
        &mut self.backlog
    }

    pub(crate) fn end_round(&mut self, now: Instant, reads: u64) {
        let last_owed = self.owed_replies.back().map(|owed| owed.index);
        self.backlog.end_round(now, last_owed, reads);
    }

    pub(crate) fn handle_reads_executed(&mut self, now: Instant, last: u64) {
        self.progress_at = now;
        self.backlog.handle_reads_executed(now, last);
    }

    pub(crate) fn installing(&self) -> Option<LogIndex> {
        self.installing
    }

    /// Returns the index range of the snapshots that the applier may still need to open.
    pub(crate) fn pending_installs(&self) -> Option<RangeInclusive<LogIndex>> {
        self.installing.map(|_| self.pending_installs.clone())
    }

    /// Returns the index after which entries may still have to be executed.
    pub(crate) fn needs_after(&self) -> LogIndex {
        self.applied.max(self.installing.unwrap_or(0))
    }

    pub(crate) fn halted_at(&self) -> Option<LogIndex> {
        self.halt().map(|halt| halt.index)
    }

    pub(crate) const fn halt(&self) -> Option<Halt> {
        self.halts.current()
    }

    /// Like [`halted_at`](Self::halted_at), but ignores the usual short wait for a verdict.
    pub(crate) fn stuck_at(&self) -> Option<LogIndex> {
        self.halts.stuck_at(self.config.timing.tick)
    }

    pub(crate) fn tick(&mut self) {
        self.halts.tick();
    }

    /// Whether the next entry has an announced skip that isn't committed here yet.
    pub(crate) fn awaits_decision(&self, raft: &Consensus) -> bool {
        self.halts.awaits_decision(self.dispatched + 1, raft)
    }

    /// See [`Halts::expect_skips`].
    pub(crate) fn expect_skips(&mut self, skips: Vec<(LogIndex, Skip)>) {
        self.halts.expect_skips(skips, self.dispatched);
    }

    /// Whether our build may have executed a call whose verdict we have yet to receive. Later
    /// entries come with their verdicts, and a node that catches up needs its checkpoints.
    pub(crate) fn may_lack_verdicts(&self, log: &Log) -> bool {
        let window = self.config.limits.window_entries_max as u64;
        !log.settings().names_build(self.config.build)
            && self.dispatched <= self.stored_at_start + window
    }

    /// Returns the applied index, unless we have executed a call that the log drops.
    pub(crate) fn applied_as_decided(&self, log: &Log) -> Option<LogIndex> {
        Some(self.applied).filter(|applied| self.halts.has_obeyed_all(*applied, log))
    }

    /// Describes our execution to the leader.
    pub(crate) fn report(&self, raft: &Consensus) -> ExecutionReport {
        // The leader would take a halt despite the verdict for a failure that it doesn't share.
        let is_lasting =
            |halt: &Halt| self.installing.is_none() && self.halts.resolution(*halt, raft).is_none();
        let unresolved = self.halts.unresolved(raft).filter(is_lasting);
        let execution = match unresolved.and_then(|halt| Some((halt.index, halt.failure?))) {
            _ if self.divergence.diverged_at().is_some() => message::Execution::Diverged,
            Some((index, failure)) => message::Execution::Halted(FailedCalls {
                index,
                calls: failure.calls,
                verdict: raft.log().skip_at(index, raft.commit()),
                location: failure.location,
                is_given_up: failure.is_given_up,
                was_stored: index <= self.stored_at_start,
                may_have_finished: failure.may_have_finished || self.was_executed_before(index),
            }),
            None => message::Execution::Running,
        };
        ExecutionReport {
            build: self.config.build,
            execution,
        }
    }

    /// Whether the leader needs `report` now.
    pub(crate) fn should_send(
        &mut self,
        now: Instant,
        report: ExecutionReport,
        raft: &Consensus,
    ) -> bool {
        self.halts.should_send(now, report, raft.settings())
    }

    /// Starts to replace our state, because the entry at `index`, on which our service has halted,
    /// stands. Returns whether that is news.
    pub(crate) fn handle_stands(
        &mut self,
        index: LogIndex,
        newest_snapshot: LogIndex,
        cx: &mut Context<'_>,
    ) -> bool {
        let is_reported = matches!(
            self.report(cx.raft).execution,
            message::Execution::Halted(failed) if failed.index == index
        );
        // A new build that fails on what the old one executed must stop its own rollout.
        let changes_past = self.was_executed_before(index) && self.replay.involves_other_build();
        if !is_reported || changes_past {
            return false;
        }

        let repair_min = index.max(newest_snapshot + 1);
        self.divergence.abandon_state(index, repair_min, cx);
        true
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.halt().is_none() && self.divergence.diverged_at().is_none()
    }

    pub(crate) fn divergence(&self) -> &Divergence {
        &self.divergence
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.applied() < self.replay_up_to
    }

    /// Whether the replay has reproduced all stored hashes. Until then, nothing that depends on the
    /// state may leave the node.
    pub(crate) fn is_verified(&self) -> bool {
        self.replay.next_index().is_none()
    }

    /// Checks that a local read may see the dispatched state. See
    /// docs/internals/protocol/services.md#local-reads.
    pub(crate) fn check_readable(&self, log: &Log, cluster: ClusterId) -> Result<(), Unavailable> {
        if self.config.mode == Mode::Unreplicated {
            return Ok(());
        }
        if self.divergence.diverged_at().is_some() || self.divergence.is_silent() {
            return Err(Unavailable::Diverged);
        }
        if let Some(index) = self.halted_at() {
            return Err(Unavailable::Halted(index));
        }
        if self.installing.is_some() {
            return Err(Unavailable::Restoring);
        }

        // A read must not go back in time, and earlier reads may have seen any entry stored before
        // startup or dispatched before a reset. A node that lost its log relies on the leader's
        // commit index instead.
        let last_seen = self.replay_up_to.max(self.max_dispatched);
        let is_current = self.dispatched >= last_seen && self.up_to_date_at().is_some();
        // Before this cluster's first settings entry, the state either has no active version or
        // belongs to the cluster that was replaced.
        let belongs_to_cluster =
            cluster.is_complete() && log.settings_at(self.dispatched).cluster == cluster;
        if is_current && belongs_to_cluster {
            Ok(())
        } else {
            Err(Unavailable::CatchingUp)
        }
    }

    /// Whether a quorum executed `index` before the restart, and our replay has yet to reach it.
    pub(crate) fn was_executed_before(&self, index: LogIndex) -> bool {
        self.replay.covers(index)
    }

    /// An unverified, diverged or halted node vetoes upgrades, so that the operator can still roll
    /// back to the previous build.
    pub(crate) fn can_upgrade(&self) -> bool {
        self.is_healthy() && self.is_verified() && !self.divergence.delays_format_2()
    }

    /// Returns how many operations we answered.
    pub(crate) fn handle_applied(&mut self, now: Instant, index: LogIndex) -> usize {
        assert!(
            index <= self.dispatched,
            "the applier executes only entries that it was given"
        );

        self.applied = index;
        self.progress_at = now;
        // Not `<=`, because a repair may queue a snapshot after the entry with the same index.
        self.installing.take_if(|installing| *installing < index);
        self.backlog.handle_applied(now, index);
        self.queued_reads.handle_applied(index);
        self.bundles.handle_applied(index);

        while let Some(&entry) = self.from_wal.front()
            && entry.index <= index
        {
            self.from_wal.pop_front();
            self.from_wal_bytes -= entry.body_len;
        }

        let mut answered = 0;
        while let Some(&owed) = self.owed_replies.front()
            && owed.index <= index
        {
            self.owed_replies.pop_front();
            answered += usize::from(owed.operations);
        }
        answered
    }

    pub(crate) fn handle_installed(&mut self, index: LogIndex) {
        if index > self.applied {
            self.loaded = index;
        }
        self.installing.take_if(|installing| *installing <= index);
    }

    /// A `halt` of `None` means recovery from a panic.
    pub(crate) fn handle_halted(&mut self, halt: Option<Halt>, out: &mut Outbox) {
        self.halts.set(halt);
        out.counters_mut().halts += u64::from(halt.is_some());
    }

    /// Records the leader's commit index, which we must reach to be up to date.
    ///
    /// The leader's commit index is ignored until an entry of the current term commits, because it
    /// may be far too low before that, for example after all nodes restart.
    pub(crate) fn record_leader_commit(
        &mut self,
        now: Instant,
        commit: LogIndex,
        raft: &Consensus,
    ) {
        if raft.has_committed_in_term() {
            self.lag
                .record(now, commit.max(raft.commit()), self.applied);
        }
    }

    /// Returns the latest time as of which we've executed everything committed, or `None` if we've
    /// never caught up or the state is unverified.
    pub(crate) fn up_to_date_at(&self) -> Option<Instant> {
        let caught_up_at = self.lag.up_to_date_at(self.applied)?;
        (self.is_verified() && self.is_build_logged).then_some(caught_up_at)
    }

    /// Records that the log was overwritten from `first` on, so that replies to the new entries
    /// aren't suppressed.
    pub(crate) fn handle_truncation(&mut self, first: LogIndex) {
        assert!(
            first > self.dispatched,
            "a committed entry is never replaced"
        );
        self.replay_up_to = self.replay_up_to.min(first - 1);
    }

    pub(crate) fn queues(&self) -> [Queue; 2] {
        let window = self.config.limits.window_entries_max;
        // Entries covered by a pending snapshot don't count.
        let entries = self.dispatched - self.needs_after();
        [
            Queue::new("entries with the applier", entries as usize, window),
            Queue::new("replies owed", self.owed_replies.len(), window),
        ]
    }

    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let Self {
            applied,
            dispatched,
            ..
        } = *self;
        invariant!(
            applied <= dispatched,
            "entry {applied} is applied, but the applier has only {dispatched}"
        );
        let is_committed = dispatched <= raft.commit() || self.config.mode == Mode::Unreplicated;
        invariant!(
            is_committed,
            "the applier has entry {dispatched}, which is not committed"
        );
        invariant!(
            self.installing <= Some(dispatched),
            "the applier has a later snapshot than entry {dispatched}"
        );

        let is_ordered = self.owed_replies.iter().is_sorted()
            && self
                .owed_replies
                .front()
                .is_none_or(|owed| owed.index > applied);
        invariant!(
            is_ordered,
            "replies are owed for {:?}, and entry {applied} is applied",
            self.owed_replies
        );

        let rounds = self.backlog.len() as u64;
        invariant!(
            rounds <= self.max_dispatched.max(dispatched) - applied + self.backlog.reads_left(),
            "{rounds} rounds wait behind entry {applied}"
        );
        Ok(())
    }
}

impl Execution {
    /// Dispatches committed and persisted entries up to `limit`, while at most `window_entries_max`
    /// operations are unapplied.
    pub(crate) fn dispatch(
        &mut self,
        limit: LogIndex,
        snapshots: impl Iterator<Item = SnapshotInfo>,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        let raft = cx.raft;
        self.divergence.update_dispute_role(raft, cx.out);
        if self.divergence.diverged_at().is_some() || !self.try_resolve_halt(snapshots, cx) {
            return;
        }

        let window_end = self.applied + self.config.limits.window_entries_max as u64;
        let dispatchable = raft.applicable_index().min(window_end).min(limit);
        let next_hash_at = self.replay.next_index().unwrap_or(LogIndex::MAX);
        guard!("replay-past-stored-hash", next_hash_at < dispatchable);
        // Pause at each stored hash until it has been compared. Otherwise a build that behaves
        // differently could go on to execute new entries, and answer them from a wrong state.
        let last = dispatchable.min(next_hash_at);
        let has_skips = !raft.log().settings().skipped.is_empty() || self.halts.expects_skips();

        while self.dispatched < last && !self.is_window_full() {
            let index = self.dispatched + 1;
            let log = raft.log();
            let Some(record) = log.read(index) else {
                assert!(
                    log.is_only_in_wal(index),
                    "the log keeps entries until they are applied"
                );
                return;
            };
            let is_from_wal = index < log.first();
            if is_from_wal && self.from_wal_bytes >= self.config.limits.window_bytes_max {
                return;
            }

            // A tick of a few bytes can change megabytes of rows. A node that is catching up has
            // many of them, and its checkpoints must get in between as they did on the leader.
            if record.entry.may_fire_timers(&record.body) {
                if (self.needs_after() + 1..index).contains(&self.last_timer_tick) {
                    return;
                }
                self.last_timer_tick = index;
            }

            // An entry inherited through a recovery must never be answered, even by a node that
            // joins later. The lost majority may have replaced it and, say, granted the same lock
            // to another client.
            let is_inherited = !log.settings_at(index).cluster.agrees_with(cx.out.cluster());
            let is_mine = record.entry.replier == self.config.me.node();
            // Entries name their replier by node id. If this incarnation wasn't a voter yet, the
            // reply was its predecessor's job, and the client may have reused the request id since.
            let is_for_predecessor = is_mine && !log.membership_at(index).is_voter(self.config.me);
            // Entries marked as replayed are executed without a reply.
            let replayed = index <= self.replay_up_to
                || !self.is_build_logged
                || is_inherited && !mutated!(RecoveredTailAnswered)
                || guard!("reply-to-predecessors-entry", is_for_predecessor)
                    && !mutated!(EarlierIncarnationAnswered);

            if record.entry.kind == EntryKind::Settings
                && !(self.verify_version_change(index, log, cx.out) && self.verify_skips(index, cx))
            {
                return;
            }
            if has_skips && !self.halts.dispatch_skip(index, raft, cx.out) {
                return;
            }
            if record.entry.kind == EntryKind::Settings {
                self.follow_builds(index, log, cx.out);
            }
            verify!(
                index <= raft.commit().min(raft.persisted()),
                "only committed and persisted entries are executed"
            );
            verify!(
                self.replay.next_index().is_none_or(|next| index <= next),
                "a replay waits at each stored hash"
            );

            let is_answered = !replayed && !self.divergence.is_silent();
            let body = record.body.clone();
            if is_from_wal {
                let body_len = body.len();
                self.from_wal.push_back(WalEntry { index, body_len });
                self.from_wal_bytes += body_len;
            }
            let committed = Committed {
                index,
                entry: record.entry,
                body,
                received: record.arrived_at,
                replayed: !is_answered,
                part: Part::WHOLE,
            };
            self.dispatched = index;
            let is_new = index > self.max_dispatched;
            self.max_dispatched = self.max_dispatched.max(index);

            guard!(
                "reply-to-recovered-entry",
                is_mine && is_inherited && index > self.replay_up_to
            );
            // After a panic, entries are dispatched a second time, but their replies are owed only
            // once.
            if is_mine && is_answered && is_new {
                self.record_owed_reply(index, &committed.entry.request, bodies, cx);
            }

            let passed = self.divergence.advance_period(committed.entry.time);
            self.submit(committed, cx.out);

            if index == next_hash_at {
                let is_full = self.replay.next_has_fields();
                self.divergence.request(index, is_full, cx.out);
            } else if let Some(passed) = passed
                // Periodic hashes of replayed entries are useless, since peers have dropped theirs.
                && !replayed
            {
                self.divergence.request_due(index, passed, cx.out);
            }
        }
    }

    /// Must be called whenever `dispatched` moves to `index` and so to other settings.
    fn follow_builds(&mut self, index: LogIndex, log: &Log, out: &mut Outbox) {
        let is_logged = log.settings_at(index).names_build(self.config.build);
        self.is_build_logged = is_logged || mutated!(BuildsNotLogged);
        out.withhold_for_build(!self.is_build_logged);
    }

    /// Records that we must answer the entry at `index`, and tells the applier if NAT requires a
    /// different reply address.
    #[inline]
    fn record_owed_reply(
        &mut self,
        index: LogIndex,
        request: &RequestHead,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        let operations = request.operations();
        self.owed_replies.push_back(OwedReply { index, operations });
        if let Some(address) = bodies.take_return_path(index, request) {
            cx.out.apply(Work::ReplyAt(index, address));
        }
        cx.counters().replies_assigned += u64::from(operations);
    }

    /// Dispatches an entry in `unreplicated` mode, which has no log.
    #[inline(always)]
    pub(crate) fn dispatch_unreplicated(
        &mut self,
        now: Instant,
        arrival: Arrival,
        mut entry: Entry,
        body: Bytes,
        out: &mut Outbox,
    ) {
        self.dispatched += 1;
        if entry.is_request() {
            entry.mark = self
                .backlog
                .mark(now, &entry.request, arrival.queued_at, false);
            if entry.mark != Mark::NONE {
                out.counters_mut().requests_marked += 1;
            }
            self.queued_reads.add(self.dispatched, &entry);
        }

        let index = self.dispatched;
        let committed = Committed {
            index,
            entry,
            body,
            received: arrival.began_at,
            replayed: false,
            part: Part::WHOLE,
        };
        self.submit(committed, out);
        if entry.is_request() {
            self.backlog.end_round(now, Some(index), 0);
        }
    }

    #[inline(always)]
    fn submit(&mut self, committed: Committed, out: &mut Outbox) {
        // An entry that's re-executed after a panic isn't reported as applied again.
        if committed.count() > 1 && committed.index > self.applied {
            self.bundles.add(committed.index, committed.count());
        }
        // Count only service work, or a burst of session requests would make a slow service look
        // fast.
        self.backlog
            .add(committed.count_for(self.config.me.node()).into());
        out.apply(Work::Apply(committed));
    }

    /// Continues after a panic, once a decision about the entry is committed. Returns whether
    /// dispatch may continue.
    ///
    /// A service that couldn't roll the call back is reset to one of `snapshots` or to the start of
    /// the log. If neither is possible, the node stops or fetches another's state.
    fn try_resolve_halt(
        &mut self,
        snapshots: impl Iterator<Item = SnapshotInfo>,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        let log = raft.log();
        let Some(halt) = self.halts.unresolved(raft) else {
            return true;
        };
        let halted_at = halt.index;
        // The applier will continue from that snapshot anyway.
        if self.installing.is_some_and(|index| index >= halted_at) && halt.failure.is_some() {
            return true;
        }
        let Some(verdict) = self.halts.take_resolution(halt, raft) else {
            return false;
        };

        if halt.is_intact() {
            // The applier has ignored everything after the entry.
            self.rewind(halted_at, log, cx.out);
            cx.out.apply(Work::Resume(halted_at, verdict));
            return true;
        }

        // All entries after the snapshot must be in memory. The applier reports no progress while
        // it re-executes entries, so the window couldn't bound a replay from the WAL.
        let snapshot = self
            .trusted_snapshots(snapshots)
            .filter(|info| info.index < halted_at && info.index + 1 >= log.first())
            .last();
        if snapshot.is_none() && log.first() > 1 {
            guard!("skip-without-earlier-state");
            // A memory node would lose its vote by stopping, and the leader has an earlier state.
            if halt.failure.is_some() && !self.config.durable {
                self.divergence.abandon_state(halted_at, halted_at, cx);
            } else {
                cx.out.stop(StopReason::CannotSkip { index: halted_at });
            }
            return false;
        }

        tracing::info!(
            node = %self.config.me.node(),
            skipped = halted_at,
            "restarting the service to skip an entry"
        );
        self.replay_up_to = self.replay_up_to.max(self.applied);
        self.rewind(snapshot.map_or(0, |info| info.index), log, cx.out);
        cx.out.apply(Work::Reset);
        if let Some(info) = snapshot {
            self.install(info, log, cx.out);
        }
        true
    }

    /// Dispatches the entries after `index` again.
    fn rewind(&mut self, index: LogIndex, log: &Log, out: &mut Outbox) {
        self.dispatched = index;
        self.bundles = Bundles::default();
        self.from_wal.retain(|entry| entry.index <= index);
        self.from_wal_bytes = self.from_wal.iter().map(|entry| entry.body_len).sum();
        self.follow_builds(index, log, out);
    }

    /// Checks that we've skipped everything that the settings entry at `index` marks as skipped,
    /// and returns whether dispatch may continue.
    ///
    /// If we've executed any of it instead, our state differs from the others'.
    fn verify_skips(&mut self, index: LogIndex, cx: &mut Context<'_>) -> bool {
        let log = cx.raft.log();
        let Some(executed) = self.halts.find_disobeyed(index, log) else {
            return true;
        };
        if executed > self.applied {
            // The applier hasn't reported yet whether the service panics on this entry.
            guard!("skip-of-entry-in-flight");
            return false;
        }

        guard!("skip-of-executed-entry");
        if log.settings_at(executed - 1).has_format_2() {
            // None of our snapshots is as new as the verdict.
            self.divergence.abandon_state(executed, index, cx);
        } else {
            cx.out.stop(StopReason::HasExecuted { index: executed });
        }
        false
    }

    /// Whether this build is compatible with the `active` version. Stops the node if not.
    pub(crate) fn can_execute(&self, active: &Descriptor, out: &mut Outbox) -> bool {
        stop_if_incompatible(self.config.service.check(active), out)
    }

    /// Whether this build supports the version set at `index`, and the upgrade to it. Stops the
    /// node if not.
    fn verify_version_change(&self, index: LogIndex, log: &Log, out: &mut Outbox) -> bool {
        let from = log.settings_at(index - 1).service_version();
        let to = &log.settings_at(index).service;
        stop_if_incompatible(self.config.service.check_change(from, to), out)
    }

    /// Tells the applier to install a snapshot and continue from there.
    pub(crate) fn install(&mut self, info: SnapshotInfo, log: &Log, out: &mut Outbox) {
        verify!(
            info.index >= self.divergence.trusted_from(),
            "no snapshot of a diverged state is installed"
        );
        verify!(
            !self.divergence.is_repair_held(),
            "no snapshot replaces a state whose repair is held"
        );
        verify!(
            log.term_at(info.index).is_none_or(|term| term == info.term),
            "the log continues the snapshot"
        );

        self.divergence.handle_state_replaced(info.index, out);
        self.replay.advance_to(info.index, out);
        self.dispatched = info.index;
        self.follow_builds(info.index, log, out);
        self.pending_installs = match self.pending_installs() {
            Some(range) => info.index.min(*range.start())..=info.index.max(*range.end()),
            None => info.index..=info.index,
        };
        self.installing = Some(info.index);
        self.bundles = Bundles::default();

        out.apply(Work::Install(info));
        let epoch = log.membership_at(info.index).epoch;
        out.apply(Work::Epoch(epoch));
    }

    /// Like [`Self::can_execute`], for every version in the restored `log`, committed or not.
    pub(crate) fn can_execute_all(&self, log: &Log, out: &mut Outbox) -> bool {
        stop_if_incompatible(self.config.service.check_log(&log.services()), out)
    }

    /// Records that a snapshot at `index` replaces the log. Returns the last index that was being
    /// replayed without replies.
    pub(crate) fn replace_log(&mut self, index: LogIndex) -> LogIndex {
        let restored = self.replay_up_to;
        self.replay_up_to = restored.min(index);
        restored
    }
}

impl Execution {
    pub(crate) fn trusted_snapshots<I: Iterator<Item = SnapshotInfo>>(
        &self,
        snapshots: I,
    ) -> impl Iterator<Item = SnapshotInfo> + use<I> {
        let trusted_from = self.divergence.trusted_from();
        snapshots
            .filter(move |info| !guard!("snapshot-from-before-repair", info.index < trusted_from))
    }

    pub(crate) fn expect_hashes(
        &mut self,
        mut stored: ConfirmedHashes,
        log: &Log,
        out: &mut Outbox,
    ) {
        stored.remove_from(log.last() + 1);
        self.replay.set_stored_hashes(stored, out);
    }

    /// Compares `digest` with the hash stored before the restart, if there is one.
    ///
    /// If they differ and an operator has accepted the mismatch, returns the index that a new
    /// snapshot must cover to keep it from recurring at the next start.
    pub(crate) fn check_replay(
        &mut self,
        now: Instant,
        digest: StateDigest,
        newest_snapshot: LogIndex,
        out: &mut Outbox,
    ) -> Option<LogIndex> {
        let hash = digest.to_comparable(self.config.build_info());
        match self.replay.compare(hash, out) {
            Comparison::Skipped => {}
            Comparison::Equal => self.divergence.handle_replay_match(digest.index),
            Comparison::Held => self.divergence.resume_hold(
                digest.index,
                self.min_repair_index(newest_snapshot),
                out,
            ),
            Comparison::Accepted(last) => {
                // Nodes replay from different snapshots, so all their states may differ now.
                self.divergence.defer();
                return Some(last);
            }
            // A repair would only hide that this build executes requests differently.
            Comparison::Changed(changed) if changed.is_by_upgrade() => {
                out.stop(StopReason::ChangedReplies(changed))
            }
            Comparison::Changed(changed) => {
                self.divergence.handle_replay_mismatch(
                    now,
                    changed,
                    self.min_repair_index(newest_snapshot),
                    out,
                );
            }
        }
        None
    }

    /// Requests a final state hash before shutdown. Returns `true` once a quorum has confirmed it,
    /// or if we can't compute it.
    pub(crate) fn confirm_before_stop(&mut self, cx: &mut Context<'_>) -> bool {
        let last = *self.last_index_at_stop.get_or_insert(cx.raft.log().last());
        let can_hash = self.is_verified() && self.is_healthy() && self.is_build_logged;
        if !can_hash || self.dispatched == 0 {
            return true;
        }

        let has_fields = self
            .divergence
            .store_fields_for_stop(self.dispatched, cx.out);
        if self.divergence.confirmed() >= last {
            return has_fields;
        }

        self.divergence
            .request_digest_from(last, self.dispatched, cx.out);
        false
    }

    /// Broadcasts our own state hash. If this returns `true`, call [`Self::judge_state`].
    pub(crate) fn share_digest(
        &mut self,
        digest: StateDigest,
        members: &[MemberId],
        cx: &mut Context<'_>,
    ) -> bool {
        self.divergence.measure_fields(&digest);
        // Members take a hash as proof that we can supply a state. And if all nodes had switched to
        // a faulty build, they would confirm each other.
        if !self.is_verified() {
            return false;
        }
        // A member without the verdict may have executed the call. It would take the difference for
        // one between builds, and hold its state until an operator acts.
        if cx.raft.log().has_later_decision(digest.index) {
            self.divergence.skip_fields_for_stop(digest.index);
            return false;
        }
        let hash = digest.to_comparable(self.config.build_info());
        let has_new_fields = self.divergence.record_own_fields(hash, digest.fields);
        if !self.divergence.record_own_hash(hash) && !has_new_fields {
            return false;
        }

        self.divergence
            .send_hash(cx.now, self.dispatched, members, cx.raft.term(), cx.out);
        true
    }

    /// Records a peer's state hash, if it has one yet.
    ///
    /// If this returns `true`, call [`Self::judge_state`].
    pub(crate) fn handle_state_hash(&mut self, from: MemberId, state: StateHash) -> bool {
        self.divergence.record_peer_hash(from, state)
    }

    /// Records a peer's hash of its plain fields. Call [`Self::judge_state`] next.
    pub(crate) fn handle_field_hash(&mut self, from: MemberId, fields: FieldHash) {
        self.divergence.record_peer_fields(from, fields);
    }

    /// Returns `true` once if we have just given up a state that is worth keeping on disk.
    pub(crate) fn take_state_to_set_aside(&mut self) -> bool {
        self.divergence.take_state_to_set_aside() && self.installing.is_none()
    }

    /// See [`Divergence::cancel_adoption`].
    pub(crate) fn cancel_adoption(&mut self, out: &mut Outbox) -> bool {
        self.divergence.cancel_adoption(out)
    }

    /// Compares all members' hashes, and stops using our state if it has diverged. Returns a hash
    /// to persist, if any.
    ///
    /// `newest_snapshot` is the index of the latest snapshot that we've started.
    pub(crate) fn judge_state(
        &mut self,
        newest_snapshot: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<(StateHash, Outcome)> {
        self.divergence
            .compare_hashes(self.min_repair_index(newest_snapshot), cx)
    }

    /// Returns the lowest index of a snapshot that may replace our state. A restart always loads
    /// the newest snapshot, so the result exceeds `newest_snapshot`.
    fn min_repair_index(&self, newest_snapshot: LogIndex) -> LogIndex {
        self.dispatched.max(self.applied).max(newest_snapshot + 1)
    }

    /// Retransmits our latest hash when due. If the replay didn't reproduce the stored hashes and
    /// no member can supply a state, stops the node instead.
    pub(crate) fn retransmit_state_hash(&mut self, members: &[MemberId], cx: &mut Context<'_>) {
        self.divergence
            .set_format(cx.raft.committed_settings().service.format());
        if self.is_verified() {
            // Members without a verdict could otherwise outvote those that have obeyed it.
            let hashable = if self.is_build_logged {
                self.dispatched
            } else {
                0
            };
            self.divergence
                .retransmit_hash(cx.now, hashable, members, cx.raft.term(), cx.out);
        } else {
            self.divergence
                .stop_if_unrepairable(cx.now, members, cx.out);
        }
    }

    /// Whether no snapshot may replace our state, either because it's disputed and may be the
    /// correct one, or because the replay is checking a new build against the old one's results.
    pub(crate) fn must_keep_state(&self) -> bool {
        self.divergence.is_repair_held() || self.is_healthy() && self.replay.involves_other_build()
    }

    /// Accepts the leader's state on an operator's command, which resolves a dispute without a
    /// quorum and releases a held repair.
    pub(crate) fn defer_to_leader(&mut self) {
        self.divergence.release_repair();
        if self.divergence.disputed_at().is_some() || self.divergence.fields_differ_at().is_some() {
            self.divergence.defer();
        }
    }

    /// Replaces a diverged state with a trusted snapshot, keeping the log because its entries were
    /// acknowledged.
    ///
    /// If there is no such snapshot and a repair may start, returns the minimum index of one to
    /// fetch.
    pub(crate) fn repair_state(
        &mut self,
        snapshots: impl Iterator<Item = SnapshotInfo>,
        cx: &mut Context<'_>,
    ) -> Option<LogIndex> {
        let raft = cx.raft;
        if self.divergence.is_repair_held() {
            guard!("repair-of-held-state");
            return None;
        }

        let trusted_from = self.divergence.trusted_from();
        let Some(info) = snapshots.filter(|info| info.index >= trusted_from).last() else {
            return self.divergence.can_repair(cx.now).then_some(trusted_from);
        };

        if guard!("repair-ahead-of-log", info.index > raft.applicable_index()) {
            return None;
        }
        // The version may have changed in the entries that we haven't executed.
        if !self.can_execute(&raft.log().settings_at(info.index).service, cx.out) {
            return None;
        }

        self.divergence.begin_repair(cx.now);
        // The snapshot also revives a service that has panicked.
        self.halts.mark_resolved(raft);
        self.install(info, raft.log(), cx.out);
        None
    }

    /// Puts a diverged state back into use for a recovery. Returns whether it had diverged.
    pub(crate) fn accept_state(&mut self, out: &mut Outbox) -> bool {
        // We may never reach the lost leader's commit indexes, or receive its decisions.
        self.lag = Lag::default();
        self.halts.forget_expected();

        let diverged_at = self.divergence.diverged_at();
        self.divergence.accept(out);
        if let Some(index) = diverged_at {
            self.replay.accept_mismatches_from(index, out);
        }
        diverged_at.is_some()
    }
}

fn stop_if_incompatible(compatibility: Result<(), Incompatibility>, out: &mut Outbox) -> bool {
    match compatibility {
        Ok(()) => true,
        Err(incompatibility) => {
            out.stop(StopReason::Incompatible(incompatibility));
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Format;
    use crate::applier::Cause;
    use crate::config::BuildInfo;
    use crate::log::tick_entry::TickEntry;
    use crate::message::AppendEntry;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// Returns the index and `replayed` flag of each entry in `work`.
    fn entries(work: Vec<Work>) -> Vec<(LogIndex, bool)> {
        let entry = |work| {
            if let Work::Apply(entry) = work {
                Some((entry.index, entry.replayed))
            } else {
                None
            }
        };
        work.into_iter().filter_map(entry).collect()
    }

    #[test]
    fn the_applier_gets_at_most_a_window_of_entries() {
        let mut parts = Parts::following(|config| config.limits.window_entries_max = 2);
        parts.extend(blanks(3));
        assert_eq!(entries(parts.commit()), [(1, false), (2, false)]);
        assert!(parts.execution.is_window_full());
        parts.execution.handle_applied(START, 1);
        assert_eq!(entries(parts.commit()), [(3, false)]);
    }

    #[test]
    fn the_applier_gets_one_tick_with_timers_at_a_time() {
        let mut parts = Parts::following(|_| {});
        let tick = |timers_max| {
            let body = TickEntry {
                timers_max,
                ..TickEntry::default()
            }
            .emit();
            AppendEntry {
                entry: Entry::tick(member(2).node(), body.len(), START),
                body: Some(body),
            }
        };
        parts.extend([16, 0, 32, 64].map(tick).into());

        assert_eq!(entries(parts.commit()), [(1, false), (2, false)]);
        parts.execution.handle_applied(START, 1);
        assert_eq!(entries(parts.commit()), [(3, false)]);
    }

    #[test]
    fn the_report_of_an_entry_does_not_end_the_installation_of_its_snapshot() {
        let mut parts = Parts::following(|_| ());
        parts.extend(blanks(1));
        assert_eq!(entries(parts.commit()), [(1, false)]);

        let log = parts.replica.raft().log();
        parts.execution.install(
            SnapshotInfo {
                id: 1,
                index: 1,
                term: log.last_term(),
                len: 1,
            },
            log,
            &mut parts.out,
        );

        parts.execution.handle_applied(START, 1);
        assert_eq!(parts.execution.pending_installs(), Some(1..=1));
        parts.execution.handle_installed(1);
        assert_eq!(parts.execution.pending_installs(), None);
    }

    #[test]
    fn the_applier_gets_at_most_a_window_of_bytes_from_the_wal() {
        let mut parts = Parts::following(|config| {
            config.durable = true;
            config.limits.retention.entries_max = 0;
            config.limits.window_bytes_max = 1;
        });
        for number in 1..=2 {
            parts.log_request(number, 2);
        }
        parts.persist();

        let log = parts.replica.raft().log();
        let stored = |record: &crate::log::LogRecord| crate::storage::StoredRecord {
            term: record.term,
            entry: record.entry.to_bytes(),
            body: record.body.clone(),
        };
        let records = (1..=2)
            .filter_map(|index| log.get(index))
            .map(stored)
            .collect();

        parts.replica.compact(2, None);
        assert_eq!(entries(parts.commit()), []);

        parts
            .replica
            .log_mut()
            .put_in_read_cache(START, 1, records)
            .unwrap();
        assert_eq!(entries(parts.commit()), [(1, false)]);
        parts.execution.handle_applied(START, 1);
        assert_eq!(entries(parts.commit()), [(2, false)]);
    }

    #[test]
    fn a_committed_entry_is_executed_only_when_it_is_persisted_here() {
        let mut parts = Parts::following(|config| config.durable = true);
        parts.extend(blanks(1));
        assert_eq!(entries(parts.commit()), []);
        parts.persist();
        assert_eq!(entries(parts.commit()), [(1, false)]);
    }

    #[test]
    fn entries_from_before_a_restart_are_not_answered_again() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 1);
        parts.execution = Execution::new(&parts.config, Some(parts.replica.raft().log()));
        parts.log_request(2, 1);
        assert_eq!(entries(parts.commit()), [(1, true), (2, false)]);
        assert_eq!(
            parts.execution.handle_applied(START, 2),
            1,
            "the number of replies"
        );
    }

    #[test]
    fn a_replay_pauses_at_each_stored_hash_until_the_applier_has_given_the_same() {
        for (replies, rest) in [(7, vec![(3, true)]), (8, vec![])] {
            let mut parts = Parts::following(|config| config.build = 2);
            parts.extend(blanks(3));
            let log = parts.replica.raft().log();
            parts.execution = Execution::new(&parts.config, Some(log));

            let stored = StateHash {
                index: 2,
                replies: 7,
                ..StateHash::default()
            };
            parts
                .execution
                .expect_hashes([stored].into_iter().collect(), log, &mut parts.out);

            assert!(matches!(
                parts.commit()[..],
                [Work::Apply(_), Work::Apply(_), Work::Digest]
            ));
            assert!(parts.commit().is_empty() && !parts.execution.is_verified());

            let digest = StateDigest {
                index: 2,
                version: 1,
                replies,
                state: None,
                is_table_hash: false,
                fields: crate::applier::FieldDigest::Skipped,
            };
            parts
                .execution
                .check_replay(START, digest, 0, &mut parts.out);
            assert_eq!(
                (parts.out.is_stopped(), entries(parts.commit())),
                (rest.is_empty(), rest)
            );
        }
    }

    #[test]
    fn a_stop_does_not_wait_for_a_hash_between_an_entry_and_its_verdict() {
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Fields(u64);
        impl crate::Service for Fields {
            unit_requests!();
        }
        let versions =
            <crate::service::Typed<Fields> as crate::StateMachine>::versions("fields").unwrap();
        let mut parts = Parts::following(|config| config.service = Arc::new(versions));
        parts.execution.divergence.set_format(Format::NEWEST);
        parts.extend(blanks(1));
        let is_ready = |parts: &mut Parts| {
            let divergence = &mut parts.execution.divergence;
            divergence.store_fields_for_stop(1, &mut parts.out)
        };
        assert!(!is_ready(&mut parts));

        let verdict = settings().with_skip(1, Skip::FIRST).unwrap();
        parts.extend(vec![settings_entry(&verdict)]);
        let digest = StateDigest {
            index: 1,
            version: 1,
            replies: 7,
            state: None,
            is_table_hash: false,
            fields: crate::applier::FieldDigest::Skipped,
        };
        assert!(
            !parts
                .execution
                .share_digest(digest, &[], context!(parts, START))
        );
        assert!(is_ready(&mut parts));
    }

    #[test]
    fn a_service_that_has_panicked_starts_again_only_when_the_group_skips_the_entry() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        parts.commit();

        parts.execution.handle_halted(
            Some(Halt {
                index: 1,
                position: 0,
                cause: Cause::Write,
                failure: None,
            }),
            &mut parts.out,
        );
        parts.log_request(2, 2);
        assert!(parts.commit().is_empty());

        parts.extend(vec![settings_entry(
            &settings().with_skip(1, Skip::FIRST).unwrap(),
        )]);
        assert!(matches!(
            parts.commit()[..],
            [Work::Reset, Work::Skip(1, Skip::FIRST), ..]
        ));
    }

    #[test]
    fn an_entry_waits_for_all_decisions_that_the_leader_has_announced() {
        let both = Skip::FIRST.union(Skip::operation(1));
        let decision = |parts| vec![settings_entry(&settings().with_skip(1, parts).unwrap())];
        let mut parts = Parts::following(|_| {});
        parts.execution.expect_skips(vec![(1, both)]);
        parts.log_request(1, 2);
        assert!(parts.commit().is_empty());

        parts.extend(decision(Skip::FIRST));
        assert!(parts.commit().is_empty());

        parts.extend(decision(both));
        assert!(matches!(parts.commit()[..], [Work::Skip(1, skip), ..] if skip == both));
    }

    #[test]
    fn a_recovery_ends_the_wait_for_a_decision() {
        let mut parts = Parts::following(|_| {});
        parts.execution.expect_skips(vec![(1, Skip::FIRST)]);
        parts.log_request(1, 2);
        parts.execution.accept_state(&mut parts.out);
        assert_eq!(entries(parts.commit()), [(1, false)]);
    }

    #[test]
    fn a_node_without_a_state_from_before_a_skipped_entry_stops() {
        let mut parts = Parts::following(|config| config.limits.retention.entries_max = 0);
        for seq in 1..=2 {
            parts.log_request(seq, 2);
        }
        parts.commit();
        parts.execution.handle_applied(START, 1);
        parts.replica.compact(1, None);

        parts.execution.handle_halted(
            Some(Halt {
                index: 2,
                position: 0,
                cause: Cause::Write,
                failure: None,
            }),
            &mut parts.out,
        );

        parts.extend(vec![settings_entry(
            &settings().with_skip(2, Skip::FIRST).unwrap(),
        )]);
        assert!(parts.commit().is_empty() && parts.out.is_stopped());
    }

    #[test]
    fn a_node_that_has_executed_a_skipped_entry_stops() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        parts.commit();
        parts.execution.handle_applied(START, 1);
        parts.extend(vec![settings_entry(
            &settings().with_skip(1, Skip::FIRST).unwrap(),
        )]);
        assert!(parts.commit().is_empty() && parts.out.is_stopped());
    }

    #[test]
    fn a_node_stops_before_a_version_of_the_service_that_it_does_not_have() {
        for (service_version, stops) in [(2, false), (3, true)] {
            let mut parts = Parts::following(|config| {
                config.service = Arc::new(config.service.with_version(2))
            });
            parts.extend(vec![settings_entry(
                &settings().with_service_version(service_version),
            )]);
            assert_eq!(
                (parts.commit().is_empty(), parts.out.is_stopped()),
                (stops, stops)
            );
        }
    }

    /// A follower on build 0 whose hash of entry 1 differs from that of a quorum on `build`.
    fn diverged_from(build: u64) -> Parts {
        let mut parts = Parts::following(|_| {});
        parts.extend(blanks(1));
        parts.commit();
        parts.execution.handle_applied(START, 1);

        let own = StateHash {
            index: 1,
            replies: 1,
            build_info: parts.config.build_info(),
            ..StateHash::default()
        };
        let other = StateHash {
            replies: 2,
            build_info: BuildInfo {
                build,
                ..own.build_info
            },
            ..own
        };
        parts.execution.divergence.record_own_hash(own);
        for from in [2, 3] {
            parts.execution.handle_state_hash(member(from), other);
        }
        parts.execution.judge_state(0, context!(parts, START));
        assert_eq!(parts.execution.divergence().diverged_at(), Some(1));
        parts
    }

    /// Offers a snapshot of entry `index` for the repair, and returns whether it is installed.
    fn repairs_from(parts: &mut Parts, index: LogIndex) -> bool {
        let snapshot = SnapshotInfo {
            id: 1,
            index,
            term: 1,
            len: 1,
        };
        parts
            .execution
            .repair_state(std::iter::once(snapshot), context!(parts, START));
        parts.execution.installing() == Some(index)
    }

    #[test]
    fn a_repair_waits_until_the_last_entry_of_its_snapshot_is_committed_here() {
        let mut parts = diverged_from(0);
        parts.extend(blanks(1));
        assert!(!repairs_from(&mut parts, 2));

        parts.commit();
        assert!(repairs_from(&mut parts, 2));
    }

    #[test]
    fn a_state_that_differs_from_that_of_another_build_is_replaced_only_on_command() {
        let mut parts = diverged_from(7);
        assert!(!repairs_from(&mut parts, 1));

        parts.execution.defer_to_leader();
        assert!(repairs_from(&mut parts, 1));
    }

    #[test]
    fn check_finds_an_uncommitted_entry_with_the_applier() {
        let mut parts = Parts::following(|_| {});
        assert_eq!(parts.execution.check(parts.replica.raft()), Ok(()));
        parts.execution.dispatch_unreplicated(
            START,
            Arrival::at(START),
            Entry::term_start(),
            Bytes::new(),
            &mut parts.out,
        );
        assert_broken(parts.execution.check(parts.replica.raft()), "not committed");
    }
}
