//! Hands committed entries to the applier, and knows how far it has come
//! (docs/internals/protocol/normal-case.md#apply-and-reply).
//!
//! This part also decides when the applier gets nothing: after its service has panicked
//! (docs/internals/protocol/divergence.md#panics), and while its state differs from that of the
//! majority (docs/internals/protocol/divergence.md#replicas-that-differ). Both end with a snapshot,
//! so several methods take `kept`, the snapshots in the snapshot store by index.
//!
//! After a restart the state is unverified until the replay has given the stored hashes
//! (docs/internals/protocol/divergence.md#replicas-that-differ).

mod backlog;
mod bundles;
mod divergence;
mod lag;
mod reads_alone;
mod replay;

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::Mark;

pub(crate) use self::backlog::Backlog;
use self::bundles::Bundles;
use self::divergence::Divergence;
use self::lag::Lag;
use self::reads_alone::ReadsAlone;
use self::replay::{Comparison, Replay};
use super::bodies::Bodies;
use crate::applier::digests::StateDigest;
use crate::applier::{Committed, Halt, Part, Unavailable, Work};
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::{ClusterId, LogIndex, MemberId};
use crate::log::Log;
use crate::log::entry::{Entry, EntryKind, RequestHead};
use crate::log::settings::Skip;
use crate::message::StateHash;
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{Outbox, StopReason};
use crate::requests::unordered::Arrival;
use crate::service::{Descriptor, Incompatibility};
use crate::snapshot::SnapshotInfo;
use crate::storage::hashes::{ConfirmedHashes, Outcome};

/// How far this node has executed its log.
pub(crate) struct Execution {
    config: Arc<NodeConfig>,
    /// Highest index given to the applier, the component that executes committed entries.
    dispatched: LogIndex,
    /// Highest index that the applier has executed.
    applied: LogIndex,
    /// Index up to which this node executes entries without replying to their clients. These are
    /// the entries that were loaded at this process's start and not overwritten since, and those
    /// that it executes again after a panic.
    restored: LogIndex,
    /// Highest index that the applier was ever given. Unlike `dispatched`, it does not go back when
    /// the state is restored.
    reached: LogIndex,
    /// The log position at which the service has panicked on this node, if it has.
    halt: Option<Halt>,
    /// The index of the log entry on which the service panicked, and the operator's choice of which
    /// parts of that entry to skip. Both are recorded when the service's state is restored after
    /// the panic.
    revived: Option<(LogIndex, Skip)>,
    /// By log index, the operations and callbacks of that entry that the applier (which executes
    /// entries) was told to skip. Skipping gets a group past an entry on which the service panics.
    skipped: BTreeMap<LogIndex, Skip>,

    bundles: Bundles,
    /// Index of the snapshot that the applier is installing.
    installing: Option<LogIndex>,
    /// Lowest and highest log index of the snapshots that the applier was told to install. The
    /// range starts anew when an installation is requested while no other is pending.
    installs: RangeInclusive<LogIndex>,
    /// The entries that this node must reply to, and that the applier has not reported as applied
    /// yet. Each is (index, number of operations).
    owed: VecDeque<(LogIndex, u8)>,
    /// Index and body length of each unapplied entry that was read back from the log on disk, and
    /// the sum of these lengths. These entries do not count towards the size limits of the
    /// in-memory log.
    from_journal: (VecDeque<(LogIndex, usize)>, usize),
    backlog: Backlog,
    reads_alone: ReadsAlone,
    lag: Lag,
    divergence: Divergence,
    replay: Replay,
    /// The last index of the log at the time when the node was asked to stop.
    stops_at: Option<LogIndex>,
}

/// Methods that track how far the applier has executed the committed entries.
impl Execution {
    /// Creates the tracker of how far the committed log has been executed, for a service that has
    /// executed nothing yet. `log` is the log restored from disk, if any.
    pub(crate) fn new(config: &Arc<NodeConfig>, log: Option<&Log>) -> Self {
        Self {
            config: Arc::clone(config),
            dispatched: log.map_or(0, |log| log.oldest() - 1),
            applied: 0,
            restored: log.map_or(0, Log::last),
            reached: 0,
            halt: None,
            revived: None,
            skipped: BTreeMap::new(),
            bundles: Bundles::default(),
            installing: None,
            installs: 0..=0,
            owed: VecDeque::new(),
            from_journal: (VecDeque::new(), 0),
            backlog: Backlog::new(config),
            reads_alone: ReadsAlone::default(),
            lag: Lag::default(),
            divergence: Divergence::new(config),
            replay: Replay::new(config),
            stops_at: None,
        }
    }

    /// Highest index that the applier was given.
    pub(crate) fn dispatched(&self) -> LogIndex {
        self.dispatched
    }

    /// Highest index that the applier has executed.
    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Number of operations in the entries up to `last` that the applier has not executed yet. An
    /// entry with several operations (a bundle) counts as one until it is given to the applier.
    pub(crate) fn operations_until(&self, last: LogIndex) -> u64 {
        last.saturating_sub(self.applied) + self.bundles.surplus()
    }

    /// Iterates over the log entries whose clients this node has yet to answer, and yields the
    /// number of operations in each.
    pub(crate) fn owed(&self) -> impl Iterator<Item = usize> {
        self.owed
            .iter()
            .map(|(_, operations)| usize::from(*operations))
    }

    /// Whether the applier has reached its limit of unexecuted operations (`window_entries_max`).
    pub(crate) fn is_window_full(&self) -> bool {
        self.operations_until(self.dispatched) >= self.config.limits.window_entries_max as u64
    }

    /// Whether the applier would probably execute one more request before its client's `deadline`.
    pub(crate) fn is_in_time(&self, now: Instant, deadline: Instant) -> bool {
        now + self
            .backlog
            .time_needed(self.operations_until(self.dispatched))
            < deadline
    }

    /// Whether a duplicate of the read request `head` is already waiting to be executed. Used only
    /// in mode `unreplicated`.
    pub(crate) fn has_read(&self, head: &RequestHead) -> bool {
        self.reads_alone.contains(head)
    }

    /// Returns the tracker of committed requests that still wait for execution. This backlog
    /// determines the congestion signal that replies carry to clients.
    pub(crate) fn backlog_mut(&mut self) -> &mut Backlog {
        &mut self.backlog
    }

    /// Ends one batch of work for the applier, which had this number of direct `reads`.
    pub(crate) fn end_round(&mut self, now: Instant, reads: u64) {
        self.backlog
            .end_round(now, self.owed.back().map(|(index, _)| *index), reads);
    }

    /// Notes that the applier has executed the direct reads up to the number `last`.
    pub(crate) fn handle_reads_executed(&mut self, now: Instant, last: u64) {
        self.backlog.reads_executed(now, last);
    }

    /// Index of the snapshot that the applier is installing.
    pub(crate) fn installing(&self) -> Option<LogIndex> {
        self.installing
    }

    /// Returns the range of log indexes of the snapshots that this node may still have to open in
    /// order to install them. `None` if it is installing no snapshot.
    pub(crate) fn installs(&self) -> Option<RangeInclusive<LogIndex>> {
        self.installing.map(|_| self.installs.clone())
    }

    /// Returns the index after which this node may still have to execute entries.
    pub(crate) fn needs_after(&self) -> LogIndex {
        self.applied.max(self.installing.unwrap_or(0))
    }

    /// Index of the entry on which the service has panicked on this node, if any.
    pub(crate) fn halted(&self) -> Option<LogIndex> {
        self.halt.map(|halt| halt.index)
    }

    /// The log position at which the service has panicked on this node, if it has.
    pub(crate) const fn halt(&self) -> Option<Halt> {
        self.halt
    }

    /// Whether the service has neither panicked nor diverged.
    pub(crate) fn is_sound(&self) -> bool {
        self.halt.is_none() && self.divergence.diverged_at().is_none()
    }

    /// The comparison of this replica's state with those of the other members.
    pub(crate) fn divergence(&self) -> &Divergence {
        &self.divergence
    }

    /// Whether some entries that were in the log when this process started are not applied yet.
    pub(crate) fn is_replaying(&self) -> bool {
        self.applied() < self.restored
    }

    /// Returns whether the replay of the log after a restart has been checked against all state
    /// hashes that the node stored before the restart. Until then, nothing that depends on the
    /// state may leave the node.
    pub(crate) fn is_verified(&self) -> bool {
        self.replay.next().is_none()
    }

    /// Checks whether a local read may see the state after the dispatched entries
    /// (docs/internals/protocol/services.md#local-reads).
    pub(crate) fn check_readable(&self, log: &Log, cluster: ClusterId) -> Result<(), Unavailable> {
        if self.config.mode == Mode::Unreplicated {
            return Ok(());
        }
        if self.divergence.diverged_at().is_some() {
            return Err(Unavailable::Diverged);
        }
        if let Some(index) = self.halted() {
            return Err(Unavailable::Halted(index));
        }
        if self.installing.is_some() {
            return Err(Unavailable::Restoring);
        }

        // Earlier reads may have seen any entry that was stored before the start, or dispatched
        // before a reset. A node that has lost its log learns from the leader how far they may have
        // come.
        let is_current =
            self.dispatched >= self.restored.max(self.reached) && self.up_to_date_at().is_some();
        // Before its first settings, the state has no active version or is that of a replaced
        // cluster.
        let is_of_cluster =
            cluster.is_complete() && log.settings_at(self.dispatched).cluster == cluster;
        if is_current && is_of_cluster {
            Ok(())
        } else {
            Err(Unavailable::CatchingUp)
        }
    }

    /// Whether this node, while replaying its log after a restart, has yet to re-execute the entry
    /// at `index`. True only for entries that a quorum had already executed before the restart.
    pub(crate) fn was_executed_before(&self, index: LogIndex) -> bool {
        self.replay.covers(index)
    }

    /// Whether this node agrees to upgrade the cluster to its program's service version. It refuses
    /// while its state is unverified or diverged, or its service has panicked. The operator can
    /// then still go back to the previous program.
    pub(crate) fn agrees_to_upgrade(&self) -> bool {
        self.is_sound() && self.is_verified()
    }

    /// Notes that the applier has executed the entries up to `index`. Returns how many of their
    /// operations this node has answered.
    pub(crate) fn handle_applied(&mut self, now: Instant, index: LogIndex) -> usize {
        assert!(
            index <= self.dispatched,
            "the applier executes only entries that it was given"
        );
        self.applied = index;
        // A repair may queue the snapshot of an index behind the entry of that index.
        self.installing.take_if(|installing| *installing < index);
        self.backlog.applied(now, index);
        self.reads_alone.applied(index);
        self.bundles.applied(index);
        while let Some((_, len)) = self
            .from_journal
            .0
            .front()
            .copied()
            .filter(|(at, _)| *at <= index)
        {
            self.from_journal.0.pop_front();
            self.from_journal.1 -= len;
        }
        let mut answered = 0;
        while let Some(&(_, operations)) = self.owed.front().filter(|(owed, _)| *owed <= index) {
            self.owed.pop_front();
            answered += usize::from(operations);
        }
        answered
    }

    /// Notes that the applier has installed the snapshot of `index`.
    pub(crate) fn handle_installed(&mut self, index: LogIndex) {
        self.installing.take_if(|installing| *installing <= index);
    }

    /// Records whether execution has halted because the service panicked. `Some` says where it
    /// panicked; `None` means that its state has since been restored. Returns whether the recorded
    /// value has changed.
    pub(crate) fn handle_halted(&mut self, halt: Option<Halt>, out: &mut Outbox) -> bool {
        let is_new = !out.is_stopped() && halt != self.halt;
        if is_new {
            self.halt = halt;
            out.counters_mut().halts += u64::from(halt.is_some());
        }
        is_new
    }

    /// Records the leader's commit index. This node is up to date once it has executed the log up
    /// to that index.
    ///
    /// The index is ignored until an entry of the current term is committed, because before that it
    /// may be too low. After a restart of all nodes, for example, it starts far below the last
    /// stored entry.
    pub(crate) fn note_commit_of_leader(
        &mut self,
        now: Instant,
        commit: LogIndex,
        raft: &Consensus,
    ) {
        if raft.commit_is_current() {
            self.lag.note(now, commit.max(raft.commit()), self.applied);
        }
    }

    /// Returns the latest time T such that this node has executed every entry that was committed at
    /// T. Returns `None` if there is no such time, or if the node has not yet verified its state
    /// after a restart.
    pub(crate) fn up_to_date_at(&self) -> Option<Instant> {
        self.lag
            .reached(self.applied)
            .filter(|_| self.is_verified())
    }

    /// Records that a new leader has overwritten the log from index `first` onward. A node sends no
    /// client replies for entries that it loaded from disk at startup. This call ends that range
    /// before `first`, so that replies to the new entries are not suppressed.
    pub(crate) fn replace_from(&mut self, first: LogIndex) {
        assert!(
            first > self.dispatched,
            "a committed entry is never replaced"
        );
        self.restored = self.restored.min(first - 1);
    }

    /// Returns the length and the limit of two queues: the unapplied entries given to the applier,
    /// and the replies that this node has yet to send.
    pub(crate) fn queues(&self) -> [Queue; 2] {
        let window = self.config.limits.window_entries_max;
        // A snapshot that waits for the applier is no entry, however many it covers.
        let entries = self.dispatched - self.needs_after();
        [
            Queue::new("entries with the applier", entries as usize, window),
            Queue::new("replies owed", self.owed.len(), window),
        ]
    }

    /// Checks that only committed log entries were handed over for execution. Also checks that this
    /// node owes replies to clients only for entries that it has not executed yet. The error
    /// describes the violated invariant.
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
        let is_ordered = self.owed.iter().is_sorted()
            && self.owed.front().is_none_or(|(owed, _)| *owed > applied);
        invariant!(
            is_ordered,
            "replies are owed for {:?}, and entry {applied} is applied",
            self.owed
        );
        let rounds = self.backlog.len() as u64;
        invariant!(
            rounds <= self.reached.max(dispatched) - applied + self.backlog.reads_left(),
            "{rounds} rounds wait behind entry {applied}"
        );
        Ok(())
    }
}

/// Methods that hand work, such as committed entries, to the applier, which executes it on the
/// service.
impl Execution {
    /// Hands the committed and persisted entries, in order, to the applier, which executes them. At
    /// most `window_entries_max` of them may be unapplied, so that a slow service does not
    /// accumulate work without bound. It stops after the entry `limit`.
    pub(crate) fn dispatch(
        &mut self,
        limit: LogIndex,
        kept: impl Iterator<Item = SnapshotInfo>,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        let raft = cx.raft;
        if self.divergence.diverged_at().is_some() || !self.may_execute(kept, cx) {
            return;
        }
        let ahead_max = self.config.limits.window_entries_max as u64;
        let compared = self.replay.next().unwrap_or(LogIndex::MAX);
        guard!(
            "replay-past-stored-hash",
            compared < raft.applicable().min(self.applied + ahead_max).min(limit)
        );
        let applicable = raft
            .applicable()
            .min(self.applied + ahead_max)
            .min(compared)
            .min(limit);
        while self.dispatched < applicable && !self.is_window_full() {
            let index = self.dispatched + 1;
            let log = raft.log();
            let Some(record) = log.read(index) else {
                return assert!(
                    log.is_only_in_journal(index),
                    "the log keeps entries until they are applied"
                );
            };
            if index < log.first() && self.from_journal.1 >= self.config.limits.window_bytes_max {
                return;
            }
            // A recovery has kept this entry, but the lost majority may have replaced it, and
            // granted the same lock to another client. So no node answers it, also none that joins
            // later.
            let is_inherited = !log.settings_at(index).cluster.agrees_with(cx.out.cluster());
            let is_mine = record.entry.replier == self.config.me.node();
            // An entry names its replier by node id, but only voters are chosen. If this
            // incarnation was none yet, its predecessor has answered, and the client may have
            // reused the request id.
            let is_of_predecessor = is_mine && !log.membership_at(index).is_voter(self.config.me);
            let replayed = index <= self.restored
                || is_inherited && !mutated!(RecoveredTailAnswered)
                || guard!("reply-to-predecessors-entry", is_of_predecessor)
                    && !mutated!(EarlierIncarnationAnswered);
            if record.entry.kind == EntryKind::Settings
                && !(self.can_change_at(index, log, cx.out)
                    && self.agrees_with_skips(index, log, cx.out))
            {
                return;
            }
            if !log.settings().skipped.is_empty() {
                let parts = raft.committed_settings().skip(index);
                if !parts.covers(log.settings().skip(index)) {
                    guard!("skip-not-committed");
                    return; // The latest decision about this entry is not committed yet.
                }
                if raft.committed_settings().skips(index) {
                    self.skipped.insert(index, parts);
                    cx.out.apply(Work::Skip(index, parts));
                }
            }
            verify!(
                index <= raft.commit().min(raft.persisted()),
                "only committed and persisted entries are executed"
            );
            verify!(
                self.replay.next().is_none_or(|next| index <= next),
                "a replay waits at each stored hash"
            );
            let body = record.body.clone();
            if index < log.first() {
                self.from_journal.0.push_back((index, body.len()));
                self.from_journal.1 += body.len();
            }
            let committed = Committed {
                index,
                entry: record.entry,
                body,
                received: record.at,
                replayed,
                part: Part::WHOLE,
            };
            self.dispatched = index;
            let is_new = index > self.reached;
            self.reached = self.reached.max(index);
            let operations = committed.entry.request.operations();
            guard!(
                "reply-to-recovered-entry",
                is_mine && is_inherited && index > self.restored
            );
            if is_mine && !replayed && is_new {
                self.owed.push_back((index, operations));
                if let Some(seen) = bodies.take_return_path(index, &committed.entry.request) {
                    cx.out.apply(Work::ReplyAt(index, seen));
                }
                cx.counters().replies_assigned += u64::from(operations);
            }
            let begins_period = self.divergence.begins_period(committed.entry.time);
            self.hand_over(committed, cx.out);
            // The other members have long forgotten their hashes of replayed entries.
            if begins_period && !replayed || index == compared {
                self.divergence.request_digest(index, cx.out);
            }
        }
    }

    /// Hands `entry` and its `body` to the applier, which executes them on the service. This is for
    /// the mode `unreplicated`, in which entries are executed without being stored in a log.
    #[inline(always)]
    pub(crate) fn dispatch_alone(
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
                .mark(now, &entry.request, arrival.queued, false);
            out.counters_mut().requests_marked += u64::from(entry.mark != Mark::NONE);
            self.reads_alone.add(self.dispatched, &entry);
        }
        let index = self.dispatched;
        let received = arrival.began;

        self.hand_over(
            Committed {
                index,
                entry,
                body,
                received,
                replayed: false,
                part: Part::WHOLE,
            },
            out,
        );
        if entry.is_request() {
            self.backlog.end_round(now, Some(index), 0);
        }
    }

    /// Passes a committed entry to the applier, which executes it, and counts its operations as
    /// pending work.
    #[inline(always)]
    fn hand_over(&mut self, committed: Committed, out: &mut Outbox) {
        // An entry that is executed again after a panic is never reported as applied again.
        if committed.count() > 1 && committed.index > self.applied {
            self.bundles.add(committed.index, committed.count());
        }
        // Hundreds of requests for sessions would make a slow service look fast.
        self.backlog
            .add(committed.count_for(self.config.me.node()).into());
        out.apply(Work::Apply(committed));
    }

    /// Returns whether log entries may be executed now. After the service has panicked on an entry,
    /// returns `false` until the cluster has decided to skip that entry.
    ///
    /// Once that is decided, this call schedules a reset of the service and returns `true`.
    /// Execution then restarts from one of the `kept` snapshots or from the start of the log. If
    /// neither is possible, it stops the node and returns `false`.
    fn may_execute(
        &mut self,
        kept: impl Iterator<Item = SnapshotInfo>,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        let log = raft.log();
        // If the log begins after the entry, a snapshot from behind it has replaced the state.
        let is_open =
            |at: &LogIndex| *at >= log.oldest() && self.revived != Some(skip_decision(*at, raft));
        let Some(at) = self.halted().filter(is_open) else {
            return true;
        };
        // A panic in spite of the decision comes from another operation of the bundle.
        let (_, decided) = skip_decision(at, raft);
        if !raft.committed_settings().skips(at) || self.skipped.get(&at) == Some(&decided) {
            return false;
        }
        // The applier reports no progress below the entries that it had reached, so no window could
        // limit a replay from the journal.
        let snapshot = self
            .trusted(kept)
            .filter(|info| info.index < at && info.index + 1 >= log.first())
            .last();
        if snapshot.is_none() && log.first() > 1 {
            guard!("skip-without-earlier-state");
            cx.out.stop(StopReason::CannotSkip { index: at });
            return false;
        }
        tracing::info!(node = %self.config.me.node(), skipped = at, "the service starts again and skips an entry");
        self.revived = Some(skip_decision(at, raft));
        self.restored = self.restored.max(self.applied);
        self.dispatched = snapshot.map_or(0, |info| info.index);
        self.bundles = Bundles::default();
        cx.out.apply(Work::Reset);
        if let Some(info) = snapshot {
            self.install(info, log, cx.out);
        }
        true
    }

    /// Whether the settings entry at `index` can be applied, given the log entries that it newly
    /// tells all replicas to skip. Returns false if this node has not skipped one of them. If the
    /// node has already executed that entry, it also stops, because its state differs from the
    /// other replicas'.
    fn agrees_with_skips(&self, index: LogIndex, log: &Log, out: &mut Outbox) -> bool {
        let before = log.settings_at(index - 1);
        let was_skipped = |at: &LogIndex| {
            before
                .skip(*at)
                .and(self.skipped.get(at).copied().unwrap_or_default())
        };
        let begins = log
            .settings_at(index)
            .skipped
            .iter()
            .find(|(at, parts)| !was_skipped(at).covers(**parts));
        let Some((&executed, _)) = begins else {
            return true;
        };
        if executed > self.applied {
            // The applier has the entry, and has not reported yet whether the service panics on it.
            guard!("skip-of-entry-in-flight");
            return false;
        }
        guard!("skip-of-executed-entry");
        out.stop(StopReason::HasExecuted { index: executed });
        false
    }

    /// Whether this program is compatible with the service version `in_force`. If not, the node
    /// stops.
    pub(crate) fn can_execute(&self, in_force: &Descriptor, out: &mut Outbox) -> bool {
        stop_unless(self.config.service.check(in_force), out)
    }

    /// Whether this program can execute the settings entry at `index`, which may change the
    /// cluster's service version. It must support both that version and the upgrade to it. If it
    /// does not, this method tells the node through `out` to stop.
    fn can_change_at(&self, index: LogIndex, log: &Log, out: &mut Outbox) -> bool {
        let from = log.settings_at(index - 1).service_version();
        stop_unless(
            self.config
                .service
                .check_change(from, &log.settings_at(index).service),
            out,
        )
    }

    /// Tells the applier to replace its state with the snapshot `info`, and to continue from there.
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
        self.divergence.note_state_replaced(info.index, out);
        self.replay.pass(info.index, out);
        self.dispatched = info.index;
        let (oldest, newest) = self
            .installs()
            .map_or((info.index, info.index), RangeInclusive::into_inner);
        self.installs = oldest.min(info.index)..=newest.max(info.index);
        self.installing = Some(info.index);
        self.bundles = Bundles::default();
        out.apply(Work::Install(info));
        let epoch = log.membership_at(info.index).epoch;
        out.apply(Work::Epoch(epoch));
    }

    /// Returns whether this executable is compatible with every service version that the restored
    /// `log` names, even in uncommitted entries. If it is not, this call stops the node.
    pub(crate) fn can_execute_all(&self, log: &Log, out: &mut Outbox) -> bool {
        stop_unless(self.config.service.check_log(&log.services()), out)
    }

    /// Records that a received snapshot at `index` replaces the log. Returns the highest index of
    /// the entries that were loaded from disk at startup and had not been overwritten before this
    /// call.
    pub(crate) fn replace_log(&mut self, index: LogIndex) -> LogIndex {
        let restored = self.restored;
        self.restored = restored.min(index);
        restored
    }
}

/// Comparison of this replica's state hashes with those of the other `members`, and repair of a
/// state that has diverged.
impl Execution {
    /// Returns those of the `kept` snapshots that cannot contain a diverged state.
    pub(crate) fn trusted<I: Iterator<Item = SnapshotInfo>>(
        &self,
        kept: I,
    ) -> impl Iterator<Item = SnapshotInfo> + use<I> {
        let trusted_from = self.divergence.trusted_from();
        kept.filter(move |info| !guard!("snapshot-from-before-repair", info.index < trusted_from))
    }

    /// Registers the state hashes that were `stored` before a restart, so that replaying `log` can
    /// be checked against them.
    pub(crate) fn expect_hashes(
        &mut self,
        mut stored: ConfirmedHashes,
        log: &Log,
        out: &mut Outbox,
    ) {
        stored.remove_from(log.last() + 1);
        self.replay.expect(stored, out);
    }

    /// Checks that replaying the log after a restart reproduces the earlier state, by comparing
    /// `digest` with the state hash stored before the restart. Does nothing once the state is
    /// verified.
    ///
    /// Returns `Some` only if the hashes differ and an operator has accepted the difference. The
    /// value is the log index that a new snapshot must cover to replace the stored hashes. Without
    /// that snapshot, the next start would find the same difference.
    pub(crate) fn check_replay(
        &mut self,
        now: Instant,
        digest: StateDigest,
        newest_snapshot: LogIndex,
        out: &mut Outbox,
    ) -> Option<LogIndex> {
        match self
            .replay
            .compare(digest.comparable(self.config.program()), out)
        {
            Comparison::None => {}
            Comparison::Equal => self.divergence.note_replayed(digest.index),
            Comparison::Held => {
                self.divergence
                    .note_held(digest.index, self.untouched(newest_snapshot), out)
            }
            Comparison::Accepted(last) => {
                // The nodes replay from different snapshots, so all their states may differ now.
                self.divergence.defer();
                return Some(last);
            }
            // A fresh state would only hide that this program executes requests differently.
            Comparison::Changed(changed) if changed.is_by_upgrade() => {
                out.stop(StopReason::ChangedReplies(changed))
            }
            Comparison::Changed(changed) => {
                self.divergence
                    .note_changed(now, changed, self.untouched(newest_snapshot), out);
            }
        }
        None
    }

    /// Asks for a hash of the state at the end of the log, because the node is about to stop.
    /// Returns whether the node may stop now: a quorum has confirmed that hash, or this replica
    /// cannot compute it.
    pub(crate) fn confirm_before_stop(&mut self, cx: &mut Context<'_>) -> bool {
        let last = *self.stops_at.get_or_insert(cx.raft.log().last());
        let is_sound = self.is_verified() && self.is_sound();
        if !is_sound || self.dispatched == 0 || self.divergence.confirmed() >= last {
            return true;
        }
        self.divergence
            .request_digest_from(last, self.dispatched, cx.out);
        false
    }

    /// Records a state hash of this replica, and sends it to the other members. Returns whether the
    /// hash is usable, in which case the caller should run [`Self::judge_state`].
    pub(crate) fn share_digest(
        &mut self,
        digest: StateDigest,
        members: &[MemberId],
        cx: &mut Context<'_>,
    ) -> bool {
        let counts = self.is_verified()
            && self
                .divergence
                .add_own(digest.comparable(self.config.program()));
        if counts {
            self.divergence
                .send_hash(cx.now, self.dispatched, members, cx.raft.term(), cx.out);
        }
        counts
    }

    /// Records another member's hash of the replicated state. Returns `false` if that member has no
    /// hash yet (its index is 0). After `true`, the caller should compare the hashes with
    /// [`Self::judge_state`].
    pub(crate) fn note_state_hash(&mut self, from: MemberId, state: StateHash) -> bool {
        self.divergence.add_other(from, state)
    }

    /// Compares the state hashes of all members, and stops using this replica's state if it has
    /// diverged. Only a snapshot later than `newest_snapshot`, the index of the newest one that
    /// this node has begun, may then replace the state.
    ///
    /// Returns the state hash that the caller must persist, if there is one, together with the
    /// outcome of its comparison.
    pub(crate) fn judge_state(
        &mut self,
        newest_snapshot: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<(StateHash, Outcome)> {
        self.divergence.judge(self.untouched(newest_snapshot), cx)
    }

    /// Returns the lowest log index that a snapshot must have to replace this node's current state.
    /// The result is above `newest_snapshot`, the index of this node's newest snapshot, because a
    /// restart always loads the newest one.
    fn untouched(&self, newest_snapshot: LogIndex) -> LogIndex {
        self.dispatched.max(self.applied).max(newest_snapshot + 1)
    }

    /// Sends the newest hash of this replica's state to the other `members` again, if that is due.
    /// The node calls this at every tick. If the replay after a restart gave other hashes and no
    /// member can supply a state, it stops the node instead.
    pub(crate) fn retransmit_state_hash(&mut self, members: &[MemberId], cx: &mut Context<'_>) {
        if self.is_verified() {
            self.divergence.retransmit_hash(
                cx.now,
                self.dispatched,
                members,
                cx.raft.term(),
                cx.out,
            );
        } else {
            self.divergence.stop_without_source(cx.now, members, cx.out);
        }
    }

    /// Whether this replica's state must not be replaced by a snapshot. This holds if the state
    /// differs from that of other replicas, but may be the correct one. It also holds while the
    /// node replays its log after a restart, to check that a new executable computes the same
    /// results as the old.
    pub(crate) fn keeps_state(&self) -> bool {
        self.divergence.is_repair_held() || self.is_sound() && self.replay.expects_other_program()
    }

    /// Accepts the leader's replicated state as correct, on an operator's command. This settles the
    /// case in which the replicas' state hashes differ and none has a quorum. If this node has
    /// diverged and its repair was on hold, a snapshot may now replace its state.
    pub(crate) fn defer_to_leader(&mut self) {
        self.divergence.release_repair();
        if self.divergence.disputed_at().is_some() {
            self.divergence.defer();
        }
    }

    /// Replaces a diverged state with a trusted snapshot from `kept`. If there is none and a repair
    /// may begin now, returns the minimum index of a snapshot to fetch from another member. The log
    /// stays, because its entries were acknowledged.
    pub(crate) fn repair_state(
        &mut self,
        kept: impl Iterator<Item = SnapshotInfo>,
        cx: &mut Context<'_>,
    ) -> Option<LogIndex> {
        let raft = cx.raft;
        if self.divergence.is_repair_held() {
            guard!("repair-of-held-state");
            return None;
        }
        let trusted_from = self.divergence.trusted_from();
        let Some(info) = kept.filter(|info| info.index >= trusted_from).last() else {
            return self.divergence.may_repair(cx.now).then_some(trusted_from);
        };
        // The version may have changed among the entries that this node has not executed.
        if !guard!("repair-ahead-of-log", info.index > raft.applicable())
            && self.can_execute(&raft.log().settings_at(info.index).service, cx.out)
        {
            self.divergence.begin_repair(cx.now);
            // The snapshot also revives a service that has panicked.
            self.revived = self.halted().map(|at| skip_decision(at, raft));
            self.install(info, raft.log(), cx.out);
        }
        None
    }

    /// Puts this replica's state back into use although it has diverged from the other replicas,
    /// because an operator lets this node continue alone. Returns whether the state had diverged.
    pub(crate) fn accept_state(&mut self, out: &mut Outbox) -> bool {
        // This node may never reach the commit indices of the leader that it has lost.
        self.lag = Lag::default();
        let diverged_at = self.divergence.diverged_at();
        self.divergence.accept(out);
        diverged_at
            .inspect(|index| self.replay.accept(*index, out))
            .is_some()
    }
}

/// Returns the log index `at`, together with the parts of that entry that an operator has excluded
/// from execution, according to the committed cluster settings. [`Execution::revived`] stores this
/// pair.
fn skip_decision(at: LogIndex, raft: &Consensus) -> (LogIndex, Skip) {
    (at, raft.committed_settings().skip(at))
}

/// Stops the node if `fits` is an incompatibility error. Returns whether the program is compatible.
fn stop_unless(fits: Result<(), Incompatibility>, out: &mut Outbox) -> bool {
    fits.map_err(|incompatibility| out.stop(StopReason::Incompatible(incompatibility)))
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Program;
    use crate::log::settings::Settings;
    use crate::message::AppendEntry;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// Index of each entry in this work, and whether it is executed without a reply.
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
        assert_eq!(parts.execution.installs(), Some(1..=1));
        parts.execution.handle_installed(1);
        assert_eq!(parts.execution.installs(), None);
    }

    #[test]
    fn the_applier_gets_at_most_a_window_of_bytes_from_the_journal() {
        let mut parts = Parts::following(|config| {
            config.durable = true;
            (
                config.limits.retention.entries_max,
                config.limits.window_bytes_max,
            ) = (0, 1);
        });
        (1..=2).for_each(|number| parts.log_request(number, 2));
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
            .journaled_log()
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
                is_of_tables: false,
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
    fn a_service_that_has_panicked_starts_again_only_when_the_group_skips_the_entry() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        parts.commit();
        parts.execution.handle_halted(
            Some(Halt {
                index: 1,
                position: 0,
                is_in_timer: false,
            }),
            &mut parts.out,
        );
        parts.log_request(2, 2);
        assert!(parts.commit().is_empty());
        parts.extend(vec![settings_entry(
            &settings().skipping(1, Skip::FIRST).unwrap(),
        )]);
        assert!(matches!(
            parts.commit()[..],
            [Work::Reset, Work::Skip(1, Skip::FIRST), ..]
        ));
    }

    #[test]
    fn a_node_without_a_state_from_before_a_skipped_entry_stops() {
        let mut parts = Parts::following(|config| config.limits.retention.entries_max = 0);
        (1..=2).for_each(|seq| parts.log_request(seq, 2));
        parts.commit();
        parts.execution.handle_applied(START, 1);
        parts.replica.compact(1, None);
        parts.execution.handle_halted(
            Some(Halt {
                index: 2,
                position: 0,
                is_in_timer: false,
            }),
            &mut parts.out,
        );
        parts.extend(vec![settings_entry(
            &settings().skipping(2, Skip::FIRST).unwrap(),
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
            &settings().skipping(1, Skip::FIRST).unwrap(),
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

    /// A follower of build 0 whose hash of entry 1 differs from that of a quorum which runs
    /// `build`.
    fn diverged_from(build: u64) -> Parts {
        let mut parts = Parts::following(|_| {});
        parts.extend(blanks(1));
        parts.commit();
        parts.execution.handle_applied(START, 1);

        let own = StateHash {
            index: 1,
            replies: 1,
            program: parts.config.program(),
            ..StateHash::default()
        };
        let other = StateHash {
            replies: 2,
            program: Program {
                build,
                ..own.program
            },
            ..own
        };
        parts.execution.divergence.add_own(own);
        for from in [2, 3] {
            parts.execution.note_state_hash(member(from), other);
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
        parts.execution.dispatch_alone(
            START,
            Arrival::at(START),
            Entry::term_start(),
            Bytes::new(),
            &mut parts.out,
        );
        assert_broken(parts.execution.check(parts.replica.raft()), "not committed");
    }

    fn settings_entry(settings: &Settings) -> AppendEntry {
        let body = settings.emit();
        AppendEntry {
            entry: Entry::settings(body.len(), START),
            body: Some(body),
        }
    }
}
