//! The follower's side of replication.
//!
//! The leader's Appends refer to requests whose bodies arrive separately, from the clients. A
//! follower appends entries in order, and only once it has their bodies, so it buffers the Appends
//! that arrive early in [`PendingAppends`]. The follower sends one acknowledgement per batch of
//! datagrams, and commits as far as the commit indexes from the leader allow.
//!
//! A node keeps its [`Follower`] even while it's a candidate or the leader, because some of that
//! state outlives a term.
//!
//! See docs/internals/protocol/normal-case.md#append,
//! docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body and
//! docs/internals/protocol/loss.md#lost-or-reordered-append.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use r2p2::wire::Mark;
use r2p2::{Digest, Instant};

use super::time::Timekeeper;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId, Term};
use crate::in_flight::fetcher::{Missing, timeout_factor};
use crate::in_flight::repliers::QUEUE_MIN;
use crate::log::Log;
use crate::log::entry::EntryKind;
use crate::membership::Membership;
use crate::message::pending_appends::PendingAppends;
use crate::message::{
    AggCommit, Append, AppendAck, AppendEntries, AppendEntry, ForwardIds, Heartbeat, Installed,
    Message, Reject,
};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;

const REPORTED_GAPS_MAX: usize = 16;

/// Heartbeats without progress after which only the first gap is reported, because the reports
/// probably aren't reaching the leader.
const STALLED_HEARTBEATS: u32 = 16;

const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Follower {
    config: Arc<NodeConfig>,
    fingerprint: u64,
    /// Appends waiting for an earlier Append or a body.
    pending: PendingAppends,
    /// When this node last lagged in its log or in draining its sockets. Requests received around
    /// then may have been ordered long ago.
    last_lagged_at: Option<Instant>,
    term_state: TermState,
}

/// State that is reset on every change of term or role.
#[derive(PartialEq, Debug, Default)]
struct TermState {
    /// When an entry last signaled an overloaded leader.
    congestion_marked_at: Option<Instant>,
    ack_due: bool,
    heartbeat_ack_due: bool,
    /// The unanswered heartbeat arrived by multicast, not just as a unicast copy.
    heard_multicast_heartbeat: bool,
    matched_at_heartbeat: LogIndex,
    /// Highest index in catch-up Appends since the last acknowledgement, or 0.
    highest_arrived: LogIndex,
    new_gaps_due: bool,
    /// Report the first [`REPORTED_GAPS_MAX`] gaps after the current batch, even if already
    /// reported.
    all_gaps_due: bool,
    stall: Stall,
    searched_up_to: LogIndex,
    searched_appends: VecDeque<SearchedAppend>,
    searched_bytes: usize,
    next_eviction_at: Instant,
    /// Highest commit index announced by a notice in this term.
    notified_commit: LogIndex,
    /// The last AggCommit that couldn't be verified, kept in case it overtook its Append.
    unverified_agg_commit: Option<AggCommit>,
    leader_persisted: LogIndex,
    /// Client replies not yet reported to the leader.
    unreported_replies: usize,
    unreported_since: Option<Instant>,
    ids_forwarded_at: Option<Instant>,
    appended_at: Option<Instant>,
    /// Until when we accept everything, because the leader is waiting for its verdict.
    leader_halted_until: Instant,
    /// Arm id of the aggregator to acknowledge through, or 0 to acknowledge directly.
    arm: u64,
    last_aggregated: AggregatedAck,
}

#[derive(PartialEq, Debug, Default)]
struct Stall {
    last_index: LogIndex,
    /// Consecutive full gap reports sent while the log ended at `last_index`.
    reports: u32,
}

#[derive(PartialEq, Debug)]
struct SearchedAppend {
    last: LogIndex,
    body_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct AggregatedAck {
    arm: u64,
    matched: LogIndex,
    applied: LogIndex,
}

#[derive(Debug)]
pub(crate) struct PreparedAppend {
    /// Inline bodies that were new to this node.
    new_inline_bodies: Vec<Digest>,
    leader_persisted: LogIndex,
    /// The new arm id, or `None` if the Append is a late duplicate and shouldn't change it.
    arm: Option<u64>,
}

impl Follower {
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            fingerprint: config.service.own().fingerprint(),
            pending: PendingAppends::new(config.limits.pending_appends),
            last_lagged_at: None,
            term_state: TermState::default(),
        }
    }

    pub(crate) fn reset(&mut self) {
        self.term_state = TermState::default();
    }

    pub(crate) fn is_reset(&self) -> bool {
        self.term_state == TermState::default()
    }

    pub(crate) fn drop_pending(&mut self) {
        self.pending.clear();
        self.forget_search();
    }

    fn forget_search(&mut self) {
        self.term_state.searched_up_to = 0;
        self.term_state.searched_bytes = 0;
        self.term_state.searched_appends.clear();
    }

    /// Returns `false` if an Append's entries are from a later term than its sender's, which the
    /// `raft` crate doesn't check.
    pub(crate) fn should_admit_append(term: Term, append: &Append, out: &mut Outbox) -> bool {
        out.counters_mut().appends_received += 1;

        let is_possible = append.entries_term <= term || mutated!(LaterEntriesAccepted);
        if guard!("entries-of-later-term", !is_possible) {
            out.counters_mut().peer_messages_ignored_unexpected += 1;
            return false;
        }

        true
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn take_ready(&mut self, raft: &Consensus) -> Option<Append> {
        self.pending.take_ready(raft.term(), raft.log().last())
    }

    /// Schedules an acknowledgement that reports the arrival of a catch-up Append, unless the log
    /// is full.
    pub(crate) fn record_arrival(&mut self, append: &Append, is_full: impl FnOnce(&Self) -> bool) {
        if append.is_catch_up(self.config.mode.is_spread()) && !is_full(self) {
            self.term_state.highest_arrived = self.term_state.highest_arrived.max(append.last());
            self.term_state.ack_due = true;
        }
    }

    /// Handles out-of-order Appends that have waited too long for their predecessors.
    ///
    /// If the log is known to match the leader's, this schedules a gap report. Otherwise the leader
    /// may still be probing, so this drops all pending Appends and returns the first, without
    /// entries, for Raft to reject.
    pub(crate) fn take_overdue(&mut self, now: Instant, raft: &Consensus) -> Option<Append> {
        if raft.verified() > 0 {
            self.term_state.new_gaps_due = true;
            return None;
        }

        let append = self
            .pending
            .take_overdue(now, raft.term(), raft.log().last())?;
        self.drop_pending();

        Some(Append {
            entries: AppendEntries::default(),
            ..append
        })
    }

    pub(crate) fn next_overdue(&self, raft: &Consensus) -> Option<Instant> {
        if self.pending.is_empty() {
            return None;
        }

        let last = raft.log().last();
        if raft.verified() > 0 {
            self.pending.next_gap_deadline(last)
        } else {
            self.pending.next_overdue(last)
        }
    }

    /// Searches the contiguous pending Appends for missing bodies, so that they can be fetched
    /// together instead of in one round trip per Append.
    ///
    /// Fetched bodies bypass the unordered set's byte limit, so the search pauses at a quarter of
    /// that limit until some of the searched Appends enter the log.
    fn fetch_pending_bodies(&mut self, bodies: &mut Bodies, cx: &mut Context<'_>) {
        let log = cx.raft.log();
        let limits = &self.config.limits;
        let state = &mut self.term_state;

        while let Some(oldest) = state.searched_appends.front()
            && oldest.last <= log.last()
        {
            state.searched_bytes -= oldest.body_bytes;
            state.searched_appends.pop_front();
        }

        let mut searched_up_to = state.searched_up_to.max(log.last());
        while let Some(append) = self.pending.containing_next(searched_up_to) {
            let exceeds_fetch_limit =
                bodies.missing_count() + append.entries.0.len() > limits.fetch.wanted_max;
            if exceeds_fetch_limit || state.searched_bytes >= limits.unordered.bytes_max / 4 {
                break;
            }

            let mut body_bytes = 0;
            for (item, index) in append.entries.0.iter().zip(append.prev + 1..) {
                if index <= searched_up_to || item.body.is_some() || !item.entry.needs_body() {
                    continue;
                }

                let head = &item.entry.request;
                body_bytes += head.body_len as usize;
                if bodies.contains(&head.identity, log) {
                    bodies.mark_referenced(&head.identity);
                } else {
                    bodies.schedule_fetch(cx.now, Missing::from_entry(head, index), cx.out);
                }
            }

            searched_up_to = append.last();
            state.searched_appends.push_back(SearchedAppend {
                last: searched_up_to,
                body_bytes,
            });
            state.searched_bytes += body_bytes;
        }
        state.searched_up_to = searched_up_to;
    }

    pub(crate) fn expects_append(&self, now: Instant) -> bool {
        self.term_state
            .appended_at
            .is_some_and(|at| now.since(at) < self.config.timing.tick)
    }

    /// Returns the longest prefix of `append` whose bodies are all available, or `None` if Raft
    /// can't append anything yet. The remaining entries are buffered while their bodies are
    /// fetched.
    pub(crate) fn prepare_append(
        &mut self,
        mut append: Append,
        is_full: bool,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) -> Option<(Append, PreparedAppend)> {
        let now = cx.now;
        let raft = cx.raft;
        verify!(!raft.is_leader(), "only a follower takes Appends");
        verify!(
            append.entries_term <= raft.term(),
            "entries of term {} reach the log before that term is adopted",
            append.entries_term
        );

        // An empty Append takes no space, and we may need it to verify our log.
        if !append.entries.0.is_empty() && is_full {
            let accepted = count_accepted_when_full(&append, raft.log());
            if accepted < append.entries.0.len() {
                cx.counters().appends_dropped_log_full += 1;
                tracing::trace!(append.prev, accepted, "dropping entries: the log is full");
            }
            // Without a new leader's probe, we could neither acknowledge nor commit what we have.
            let verifies = (raft.verified() + 1..=raft.log().last()).contains(&append.prev);
            if accepted == 0 && !verifies {
                return None;
            }
            append.entries.0.truncate(accepted);
        }

        // Multicast can reorder Appends. Raft would reject this one, and the leader would resend
        // entries that are probably about to arrive.
        if append.prev > raft.log().last() {
            tracing::trace!(
                append.prev,
                "buffering an Append: its predecessor is missing"
            );
            self.mark_lagging_if_far_behind(now, append.prev, raft);
            self.buffer_append(now, raft.term(), append, cx.out);
            self.fetch_pending_bodies(bodies, cx);
            return None;
        }

        let mut append = self.truncate_before_own_removal(strip_committed_entries(append, raft));
        let inline_bodies: Vec<Digest> = append
            .entries
            .0
            .iter()
            .filter_map(|item| store_inline_body(now, item, raft.log(), bodies))
            .collect();

        // Stop at the first missing body. If we acknowledged that entry, it could commit while only
        // the leader has the body, and a crash of the leader would leave it impossible to execute.
        let available = append
            .entries
            .0
            .iter()
            .zip(append.prev + 1..)
            .take_while(|(item, index)| has_body(item, *index, raft, bodies))
            .count();
        if available < append.entries.0.len() {
            guard!("entry-without-body");
            tracing::trace!(
                append.prev,
                available,
                "buffering entries: a body is missing"
            );
            self.await_bodies(&append, available, bodies, cx);
            if available == 0 {
                // The pending Append keeps its own copies of these.
                for identity in &inline_bodies {
                    bodies.discard(identity);
                }
                return None;
            }
        }

        append.entries.0.truncate(available);
        if let Some(last) = append.entries.0.last() {
            self.term_state.appended_at = Some(now);
            // An overloaded leader has either queued or dropped the requests we're holding, so
            // ForwardIds would only add to its load.
            if last.entry.mark != Mark::NONE {
                self.term_state.congestion_marked_at = Some(now);
            }
        }

        // A late copy of an Append must not make us acknowledge through an outdated aggregator arm.
        let is_late_armed = append.arm != 0 && append.last() < raft.log().last();
        let prepared = PreparedAppend {
            new_inline_bodies: inline_bodies,
            leader_persisted: append.persisted,
            arm: if is_late_armed {
                None
            } else {
                Some(append.arm)
            },
        };
        Some((append, prepared))
    }

    /// Buffers all but the first `available` entries of `append`, and fetches their missing bodies.
    fn await_bodies(
        &mut self,
        append: &Append,
        available: usize,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        let rest = &append.entries.0[available..];
        verify!(!rest.is_empty(), "only entries without bodies wait");
        let prev = append.prev + available as u64;
        let missing: Vec<_> = rest
            .iter()
            .zip(prev + 1..)
            .filter(|(item, index)| !has_body(item, *index, cx.raft, bodies))
            .map(|(item, index)| Missing::from_entry(&item.entry.request, index))
            .collect();

        // If the first missing body isn't being fetched, it expired or was abandoned since the last
        // search, and others probably were too. Search again, or we'd fetch only one body per round
        // trip.
        let is_not_being_fetched = missing
            .first()
            .is_some_and(|first| !bodies.is_fetching(&first.identity()));
        if is_not_being_fetched && prev < self.term_state.searched_up_to {
            self.forget_search();
        }

        for body in missing {
            bodies.schedule_fetch(cx.now, body, cx.out);
        }
        for item in rest {
            bodies.mark_referenced(&item.entry.request.identity);
        }

        self.buffer_append(
            cx.now,
            cx.raft.term(),
            skip_entries(append, available),
            cx.out,
        );
        self.term_state.searched_up_to = self.term_state.searched_up_to.max(append.last());
        self.fetch_pending_bodies(bodies, cx);
    }

    /// Call this after Raft has processed the prefix from [`Self::prepare_append`].
    pub(crate) fn finish_append(
        &mut self,
        prepared: PreparedAppend,
        replica: &mut Replica,
        peers: &Peers,
        bodies: &mut Bodies,
        out: &mut Outbox,
    ) {
        // Inline bodies bypass the unordered set's limits, so they can't stay if Raft refused the
        // entries.
        for identity in &prepared.new_inline_bodies {
            bodies.discard(identity);
        }

        self.term_state.leader_persisted = self
            .term_state
            .leader_persisted
            .max(prepared.leader_persisted);
        if let Some(arm) = prepared.arm {
            self.term_state.arm = arm;
        }
        self.commit_early(replica, peers, out);

        // The new entries may prove an AggCommit that overtook them.
        let mut commit = 0;
        if let Some(agg_commit) = &self.term_state.unverified_agg_commit
            && self.is_agg_commit_verified(agg_commit, replica.raft(), peers)
        {
            commit = agg_commit.commit;
            self.term_state.unverified_agg_commit = None;
        }
        self.apply_notice(commit, replica);
    }

    /// Truncates an Append before the entry that removes this node.
    ///
    /// The remaining voters may need this node's vote until that entry commits. Storing it would
    /// make this node's log longer than theirs, so it would refuse to vote for them.
    fn truncate_before_own_removal(&self, mut append: Append) -> Append {
        let removes_this_node = |item: &AppendEntry| {
            item.entry.kind == EntryKind::Membership
                && item
                    .body
                    .as_deref()
                    .and_then(Membership::parse)
                    .is_some_and(|next| next.was_removed(self.config.me))
        };

        if let Some(position) = append.entries.0.iter().position(removes_this_node) {
            guard!("append-of-own-removal");
            append.entries.0.truncate(position);
        }
        append
    }

    /// Whether the log is full of committed entries that a slow service hasn't executed yet, so
    /// that Appends must be refused. See
    /// docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.
    ///
    /// Uncommitted entries don't count, because the leader bounds them and it takes further Appends
    /// to commit them.
    pub(crate) fn is_full(&self, now: Instant, raft: &Consensus, execution: &Execution) -> bool {
        let log = raft.log();
        let limits = &self.config.limits;

        // Entries covered by a snapshot are never executed here.
        let snapshot_index = execution.installing().unwrap_or(0);
        let backlog = raft.commit() - execution.applied().max(snapshot_index);
        let entries_max = limits.retention.entries_max.max(limits.window_entries_max) as u64;
        let bytes_max = if execution.halted_at().is_some() {
            // After a panic, the decision to skip the entry comes after the leader's entire window,
            // and after ticks that the window's bytes don't hold back. All of that must fit. See
            // docs/internals/protocol/panics.md#obeying-a-verdict.
            let retained = limits.retention.bytes_max;
            retained.saturating_add(limits.window_bytes_max)
        } else {
            let bytes_max = limits.retention.bytes_max.max(limits.window_bytes_max);
            bytes_max.min(limits.backlog_bytes_max)
        };

        let is_full = backlog >= entries_max
            || (backlog > 0 && log.bytes_after(execution.applied()) >= bytes_max);
        // An announced decision is committed, so only so many entries precede it. Our limits may be
        // lower than those of the members that accepted them, but nothing else would free the log.
        // Likewise, a halted leader's log stops growing, and ends with the verdict that it needs.
        is_full && !execution.awaits_decision(raft) && now >= self.term_state.leader_halted_until
    }

    /// Handles the report that a leader sends on every tick while it can't commit its verdict.
    pub(crate) fn handle_leader_halted(&mut self, now: Instant) {
        self.term_state.leader_halted_until = now + 4 * self.config.timing.tick;
    }

    /// Buffers an Append that is waiting for a predecessor or a body, dropping one if the buffer is
    /// full.
    ///
    /// Also evicts old Appends that are still missing bodies, because the leader retransmits old
    /// entries with their bodies anyway.
    fn buffer_append(&mut self, now: Instant, term: Term, append: Append, out: &mut Outbox) {
        if now >= self.term_state.next_eviction_at {
            self.term_state.next_eviction_at = now + EVICTION_INTERVAL;
            self.pending
                .drop_without_bodies(now - self.config.body_retention());
        }

        out.counters_mut().appends_deferred += 1;
        if !self.pending.insert(now, term, append) {
            out.counters_mut().appends_dropped_full += 1;
            tracing::trace!("dropping an Append: too many are buffered");
        }
    }

    pub(crate) fn queues(&self) -> [Queue; 3] {
        let limits = &self.config.limits.pending_appends;
        [
            Queue::new("pending Appends", self.pending.len(), limits.count_max),
            Queue::new(
                "entries in pending Appends",
                self.pending.entries(),
                limits.entries_max,
            ),
            Queue::new(
                "bytes of pending Appends",
                self.pending.bytes(),
                limits.bytes_max,
            ),
        ]
    }

    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        invariant!(
            !raft.is_leader() || self.pending.is_empty(),
            "the leader has pending Appends"
        );

        let TermState {
            unreported_replies: unreported,
            unreported_since,
            ..
        } = self.term_state;
        invariant!(
            (unreported > 0) == unreported_since.is_some(),
            "{unreported} unreported replies, but `unreported_since` is {unreported_since:?}"
        );
        Ok(())
    }
}

impl Follower {
    /// Whether a heartbeat needs an answer. An optional one doesn't if this node is up to date and
    /// has acknowledged entries since the previous heartbeat.
    pub(crate) fn must_answer_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        raft: &Consensus,
    ) -> bool {
        let matched = raft.verified().min(raft.persisted());
        let has_acknowledged = self.term_state.matched_at_heartbeat < matched;
        self.term_state.matched_at_heartbeat = matched;

        let is_up_to_date = raft.verified() >= heartbeat.commit && self.pending.is_empty();
        let can_skip = heartbeat.is_optional && has_acknowledged && is_up_to_date;
        !can_skip
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        now: Instant,
        heartbeat: &Heartbeat,
        replica: &mut Replica,
    ) {
        verify!(
            replica.raft().other_leader().is_some(),
            "a heartbeat is handled before its sender is followed"
        );
        self.term_state.heard_multicast_heartbeat |= !heartbeat.is_copy;
        self.apply_notice(heartbeat.commit, replica);

        let raft = replica.raft();
        self.mark_lagging_if_far_behind(now, heartbeat.last, raft);
        // An earlier gap report, or the retransmission it triggered, may have been lost.
        self.term_state.all_gaps_due |= raft.verified() > 0;
    }

    pub(crate) fn handle_notice(
        &mut self,
        from: MemberId,
        term: Term,
        commit: LogIndex,
        replica: &mut Replica,
        out: &mut Outbox,
    ) {
        let is_current_term = term == replica.raft().term();
        let is_from_leader = replica.raft().other_leader() == Some(from);
        guard!("notice-of-other-term", !is_current_term && is_from_leader);
        guard!("notice-from-non-leader", is_current_term && !is_from_leader);

        // A notice only describes the log of its own term. Dropping it is harmless, because the
        // next Append or heartbeat repeats the commit index.
        if is_current_term && is_from_leader {
            self.apply_notice(commit, replica);
        } else {
            out.counters_mut().peer_messages_ignored_unexpected += 1;
        }
    }

    /// Commits up to the highest index announced in this term, as far as the log is known to match
    /// the leader's.
    pub(crate) fn apply_notice(&mut self, commit: LogIndex, replica: &mut Replica) {
        // A notice can overtake its Append, so keep the index for `finish_append` to try again.
        self.term_state.notified_commit = self.term_state.notified_commit.max(commit);
        replica.commit_by_notice(self.term_state.notified_commit);
    }

    /// Commits the entries persisted by both this follower and the leader, which form a majority if
    /// there are three voters.
    ///
    /// Like an acknowledgement, the local copy counts only once the leader has accepted this
    /// process, because the node may have voted in a later term before it restarted. See
    /// docs/internals/protocol/normal-case.md#commit.
    pub(crate) fn commit_early(&self, replica: &mut Replica, peers: &Peers, out: &mut Outbox) {
        let raft = replica.raft();
        if raft.is_leader() {
            return;
        }
        if !peers.is_accepted_by_leader(raft) {
            guard!(
                "early-commit-unaccepted",
                self.term_state.leader_persisted.min(raft.persisted()) > raft.commit()
            );
            return;
        }

        guard!(
            "early-commit-not-of-three",
            !raft.membership().has_three_voters() && raft.is_voter()
        );
        guard!(
            "early-commit-by-learner",
            !raft.is_voter() && raft.membership().has_three_voters()
        );

        // Two copies are no majority of five voters, and a learner's copy doesn't count at all.
        let is_one_of_three = raft.membership().has_three_voters()
            && (raft.is_voter() || mutated!(EarlyCommitByLearner));
        if is_one_of_three || mutated!(EarlyCommitAnySize) {
            out.counters_mut().entries_committed_without_notice +=
                replica.commit_with_leader(self.term_state.leader_persisted);
        }
    }

    /// Commits up to the index announced by the aggregator, or keeps the message until it can be
    /// verified.
    pub(crate) fn handle_agg_commit(
        &mut self,
        term: Term,
        commit: &AggCommit,
        replica: &mut Replica,
        peers: &Peers,
        out: &mut Outbox,
    ) {
        let membership = replica.raft().membership();
        if term != replica.raft().term() {
            guard!("agg-notice-of-other-term");
            out.counters_mut().agg_commits_ignored_other_term += 1;
            return;
        }

        // The aggregator counts a simple majority of the voters in its own epoch. That needn't be a
        // quorum of another membership, or of a joint one.
        if guard!(
            "agg-notice-of-other-epoch",
            membership.epoch != commit.epoch
        ) || guard!("agg-notice-while-joint", membership.is_joint())
        {
            out.counters_mut().agg_commits_ignored_other_epoch += 1;
            return;
        }

        out.counters_mut().agg_commits_received += 1;
        if self.is_agg_commit_verified(commit, replica.raft(), peers) {
            self.apply_notice(commit.commit, replica);
        } else {
            out.counters_mut().agg_commit_indexes_ignored_unproved += 1;
            self.term_state.unverified_agg_commit = Some(commit.clone());
        }
    }

    /// Whether the aggregator's commit index can be trusted. With keys, tags must prove that a
    /// majority stored it in the current term.
    fn is_agg_commit_verified(
        &self,
        agg_commit: &AggCommit,
        raft: &Consensus,
        peers: &Peers,
    ) -> bool {
        let commit = agg_commit.commit;
        if peers.trusts_aggregator() || commit <= raft.commit() {
            return true;
        }

        // Only entries from the current term can be committed by counting replicas (Raft paper,
        // §5.4.2).
        let log = raft.log();
        let entry_term = log.term_at(commit.min(log.last()));
        if guard!(
            "agg-notice-of-earlier-entry",
            entry_term != Some(raft.term())
        ) {
            return false;
        }

        let has_stored = |id| {
            // The leader vouches for its copy in its Appends, which we've checked ourselves.
            if raft.leader() == Some(id) && self.term_state.leader_persisted >= commit {
                return true;
            }

            let mut members = agg_commit.members.iter();
            let Some(progress) =
                members.find(|progress| progress.id == id && progress.matched >= commit)
            else {
                return false;
            };
            let is_genuine = peers.has_valid_ack_tag(agg_commit.arm, progress, raft);
            !guard!("agg-notice-forged-figures", !is_genuine)
        };
        let has_quorum = raft.membership().is_quorum(has_stored);
        !guard!("agg-notice-without-quorum", !has_quorum)
    }
}

impl Follower {
    pub(crate) fn schedule_ack(&mut self) {
        self.term_state.ack_due = true;
    }

    pub(crate) fn schedule_heartbeat_ack(&mut self) {
        self.term_state.ack_due = true;
        self.term_state.heartbeat_ack_due = true;
    }

    /// Records that `count` more replies were sent to clients.
    ///
    /// The leader bounds each replier's queue, so an acknowledgement is due once a quarter of the
    /// smallest bound is unreported. Smaller counts are reported after a delay, to avoid doubling
    /// the traffic.
    pub(crate) fn record_replies(&mut self, now: Instant, count: usize) {
        let state = &mut self.term_state;
        state.unreported_replies += count;
        if state.unreported_replies > 0 {
            state.unreported_since.get_or_insert(now);
        }
        self.term_state.ack_due |= self.would_report(std::iter::empty());
    }

    /// Whether an acknowledgement would be due immediately after sending `more_replies` replies.
    pub(crate) fn would_report(&self, more_replies: impl Iterator<Item = usize>) -> bool {
        let smallest_queue = self.config.limits.replier_queue_max.min(QUEUE_MIN);
        let threshold = smallest_queue.div_ceil(4);
        self.term_state.unreported_replies + more_replies.take(threshold).sum::<usize>()
            >= threshold
    }

    pub(crate) fn reply_report_deadline(&self) -> Option<Instant> {
        self.term_state
            .unreported_since
            .map(|since| since + self.config.timing.applied_report)
    }

    pub(crate) fn cancel_reports(&mut self) {
        let state = &mut self.term_state;
        state.ack_due = false;
        state.heartbeat_ack_due = false;
        state.heard_multicast_heartbeat = false;
        state.unreported_replies = 0;
        state.unreported_since = None;
        state.new_gaps_due = false;
        state.all_gaps_due = false;
    }

    /// If an acknowledgement is due, returns the log gaps (possibly none) to report with it.
    pub(crate) fn poll_ack(&mut self, peers: &Peers, cx: &Context<'_>) -> Option<Vec<Reject>> {
        let is_report_due = self.reply_report_deadline().is_some_and(|at| cx.now >= at);
        let gaps = self.take_due_gaps(cx.now, cx.raft);
        if !self.term_state.ack_due && !is_report_due && gaps.is_empty() {
            return None;
        }

        // A stale store may have stored entries before it was refused, and must not count towards
        // their quorum.
        if cx.raft.other_leader().is_none()
            || guard!("ack-by-stale-store", peers.stale_store().is_some())
        {
            // The next leader rebuilds the replier queues from its log.
            self.cancel_reports();
            return None;
        }

        Some(gaps)
    }

    /// Sends `ack` to the leader or the aggregator, followed by one rejection per gap.
    pub(crate) fn send_ack(
        &mut self,
        ack: AppendAck,
        gaps: Vec<Reject>,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) {
        let leader = (cx.raft.other_leader()).expect("`poll_ack` has found a leader");
        // The leader counts `matched` towards a commit, so a wrong value could lose a write.
        assert!(
            ack.matched <= cx.raft.log().last(),
            "acknowledging entry {}, which is not in the log",
            ack.matched
        );
        verify!(
            ack.matched <= cx.raft.verified().min(cx.raft.persisted()),
            "acknowledging entry {}, which is unverified or not on disk",
            ack.matched
        );

        self.term_state.heartbeat_ack_due = false;
        self.term_state.heard_multicast_heartbeat = false;

        // Heartbeat replies always go to the leader too, as it has no other way to tell that we're
        // alive.
        let is_direct = ack.heartbeat || ack.arrived > 0;
        let is_aggregated = self.acknowledge_via_aggregator(&ack, is_direct, peers, cx);
        if is_direct || !is_aggregated {
            cx.send(leader.node(), &Message::AppendAck(ack));
        }

        for gap in gaps {
            let ack = AppendAck {
                heartbeat: false,
                answers_unicast_copy: false,
                disk_size: None,
                reject: Some(gap),
                ..ack
            };
            cx.counters().acks_sent += 1;
            cx.send(leader.node(), &Message::AppendAck(ack));
        }
    }

    /// Returns the gaps that are due to be reported. Call this only after a batch of inputs, since
    /// a later Append in the batch may fill a gap.
    fn take_due_gaps(&mut self, now: Instant, raft: &Consensus) -> Vec<Reject> {
        let are_new_due = std::mem::take(&mut self.term_state.new_gaps_due);
        let are_all_due = std::mem::take(&mut self.term_state.all_gaps_due);
        let stall = &mut self.term_state.stall;
        if self.pending.is_empty() {
            stall.reports = 0;
            return Vec::new();
        }

        let term = raft.term();
        let last_index = raft.log().last();
        let log_end = (last_index, raft.log().term_at(last_index).unwrap_or(0));
        let mut gaps = Vec::new();

        if are_all_due {
            if stall.last_index != last_index {
                *stall = Stall {
                    last_index,
                    reports: 0,
                };
            }
            stall.reports = stall.reports.saturating_add(1);

            let gaps_max = if stall.reports > STALLED_HEARTBEATS {
                1
            } else {
                REPORTED_GAPS_MAX
            };
            gaps.extend(self.pending.gaps(now, term, log_end).take(gaps_max));
        }

        if are_new_due {
            let last_listed_index = gaps.last().map_or(0, |gap| gap.index);
            let new_gaps = self.pending.take_new_gaps(now, term, log_end);
            gaps.extend(
                new_gaps
                    .into_iter()
                    .filter(|gap| gap.index > last_listed_index),
            );
        }

        gaps
    }

    /// Builds an acknowledgement, which the caller must send because it is no longer marked as due.
    pub(crate) fn make_ack(
        &mut self,
        replica: &Replica,
        execution: &Execution,
        time: &Timekeeper,
        cx: &mut Context<'_>,
    ) -> AppendAck {
        let now = cx.now;
        let raft = cx.raft;
        verify!(
            execution.applied() <= raft.commit(),
            "entry {} is applied, but not committed",
            execution.applied()
        );

        cx.counters().acks_sent += 1;
        self.term_state.ack_due = false;
        self.term_state.unreported_replies = 0;
        self.term_state.unreported_since = None;

        guard!(
            "ack-before-term-persisted",
            !replica.is_term_persisted() && raft.verified().min(raft.persisted()) > 0
        );
        guard!(
            "ack-beyond-verified",
            replica.is_term_persisted() && raft.persisted() > raft.verified()
        );
        guard!(
            "ack-beyond-persisted",
            replica.is_term_persisted() && raft.verified() > raft.persisted()
        );

        // Until the term is persisted, a restart could revert us to an earlier term whose leader
        // might overwrite the acknowledged entries.
        let matched = if replica.is_term_persisted() {
            // Beyond `verified`, our log may hold a deposed leader's entries, which this leader
            // would mistake for its own.
            raft.verified().min(raft.persisted())
        } else {
            0
        };

        AppendAck {
            matched,
            applied: execution.applied(),
            commit: raft.commit(),
            // `acknowledge_via_aggregator` fills in these three.
            arm: 0,
            epoch: 0,
            tag: 0,
            clock: time.encoded_clock(now),
            version: self.config.service.version(),
            format: self.config.service.own().format(),
            fingerprint: if execution.can_upgrade() {
                self.fingerprint
            } else {
                0
            },
            heartbeat: self.term_state.heartbeat_ack_due,
            answers_unicast_copy: self.term_state.heartbeat_ack_due
                && !self.term_state.heard_multicast_heartbeat,
            disk_wait_us: 0,
            service_wait_us: 0,
            disk_size: None,
            key_epochs: self.config.key_epochs,
            arrived: std::mem::take(&mut self.term_state.highest_arrived),
            reject: None,
        }
    }

    /// Sends `ack` to the aggregator if it is armed, and returns whether it was sent. `is_direct`
    /// means that the leader receives `ack` too.
    fn acknowledge_via_aggregator(
        &mut self,
        ack: &AppendAck,
        is_direct: bool,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        let arm = self.term_state.arm;
        let membership = raft.membership();
        if arm == 0
            || cx.out.aggregator().is_none()
            || guard!("folded-ack-while-joint", membership.is_joint())
        {
            return false;
        }

        // The aggregator checks only the boot id, which a stale store would also pass.
        if !peers.is_accepted_by_leader(raft) {
            guard!("folded-ack-unaccepted");
            return false;
        }

        // Don't repeat ourselves to the aggregator if the leader gets this one anyway.
        let contents = AggregatedAck {
            arm,
            matched: ack.matched,
            applied: ack.applied,
        };
        if is_direct && contents == self.term_state.last_aggregated {
            return false;
        }
        self.term_state.last_aggregated = contents;

        let tag = peers
            .ack_tag(self.config.me, arm, ack.matched, raft)
            .unwrap_or(0);
        let ack = AppendAck {
            arm,
            epoch: membership.epoch,
            tag,
            clock: 0,
            fingerprint: 0,
            heartbeat: false,
            answers_unicast_copy: false,
            arrived: 0,
            disk_size: None,
            ..*ack
        };

        cx.counters().acks_sent_to_aggregator += 1;
        cx.out
            .send_to_aggregator(raft.term(), &Message::AppendAck(ack));
        true
    }

    /// Marks this follower as lagging, which keeps the requests arriving now out of ForwardIds.
    pub(crate) fn mark_lagging(&mut self, now: Instant) {
        self.last_lagged_at = Some(now);
    }

    pub(crate) fn was_recently_lagging(&self, now: Instant) -> bool {
        self.last_lagged_at
            .is_some_and(|at| now < at + self.config.timing.forward_ids_after)
    }

    fn mark_lagging_if_far_behind(
        &mut self,
        now: Instant,
        leader_last: LogIndex,
        raft: &Consensus,
    ) {
        // The leader recognizes duplicates among at least twice this many of its newest entries.
        let lag_max = self.config.limits.retention.requests_min as u64 / 2;
        if leader_last > raft.log().last() + lag_max {
            self.mark_lagging(now);
        }
    }

    /// Handles the leader's notice that it has compacted its log up to `compacted_up_to`. Returns
    /// whether this follower needs a snapshot.
    pub(crate) fn handle_behind(
        &mut self,
        from: MemberId,
        term: Term,
        compacted_up_to: LogIndex,
        replica: &Replica,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        if term != raft.term() || raft.leader() != Some(from) {
            cx.counters().peer_messages_ignored_unexpected += 1;
            return false;
        }

        // We already have what the leader asks for, so our Installed was lost or went to its
        // predecessor. Without another one, it would keep sending Behind.
        if raft.commit() >= compacted_up_to {
            if let Some((leader, installed)) = Self::installed_message(raft)
                && !guard!(
                    "installed-before-term-persisted",
                    !replica.is_term_persisted()
                )
            {
                cx.send(leader, &installed);
            }
            return false;
        }

        // The leader no longer recognizes the requests in the entries we missed.
        self.mark_lagging(cx.now);
        true
    }

    pub(crate) fn installed_message(raft: &Consensus) -> Option<(NodeId, Message)> {
        let index = raft.commit();
        let leader = raft.other_leader()?;
        let term = raft.log().term_at(index)?;
        if index == 0 || guard!("installed-beyond-persisted", index > raft.persisted()) {
            return None;
        }

        Some((leader.node(), Message::Installed(Installed { index, term })))
    }

    /// Reports requests that have waited too long for a log entry, in case the leader missed them.
    pub(crate) fn send_forward_ids(&mut self, bodies: &Bodies, cx: &mut Context<'_>) {
        let Some(leader) = cx.raft.leader() else {
            return;
        };

        let now = cx.now;
        let delay = self.config.timing.forward_ids_after;
        let is_after_overload = |at| {
            self.term_state
                .congestion_marked_at
                .is_none_or(|marked_at| at > marked_at + delay)
        };
        let is_too_soon = |forwarded_at| now.since(forwarded_at) < delay;
        if !self.config.mode.is_spread()
            || !is_after_overload(now)
            || self.term_state.ids_forwarded_at.is_some_and(is_too_soon)
        {
            return;
        }

        // Once a request is too old to be ordered, a retransmission replaces it and restarts the
        // wait.
        let delay_for_len =
            |len| (delay * timeout_factor(len)).min(self.config.timing.order_age_max / 2);
        let was_lagging = |at| {
            self.last_lagged_at
                .is_some_and(|lagged_at| at <= lagged_at + delay)
        };
        let identities: Vec<_> = bodies
            .unordered()
            .in_arrival_order()
            .take_while(|request| now.since(request.inserted_at) >= delay)
            .filter(|request| now.since(request.inserted_at) >= delay_for_len(request.body.len()))
            // A body fetched for an entry that a snapshot replaced may be too old for the leader to
            // detect as a duplicate.
            .filter(|request| !guard!("forward-id-of-ordered", request.is_ordered))
            // A fetched copy has no deadline, so the leader would order a request that its client
            // has abandoned.
            .filter(|request| now < request.arrival.deadline)
            // The leader may have refused it or answered from its cache. Another report would make
            // it fetch the body again.
            .filter(|request| !request.is_delivered(cx.raft.term()))
            // Requests received while lagging may also have been ordered long ago.
            .filter(|request| !guard!("forward-id-from-lag", was_lagging(request.inserted_at)))
            .filter(|request| request.is_retransmitted || is_after_overload(request.inserted_at))
            .take(crate::message::ITEMS_MAX)
            .map(|request| request.head.identity)
            .collect();

        if identities.is_empty() {
            return;
        }

        self.term_state.ids_forwarded_at = Some(now);
        cx.counters().forward_ids_sent += 1;
        cx.send(
            leader.node(),
            &Message::ForwardIds(ForwardIds { identities }),
        );
    }
}

fn has_body(item: &AppendEntry, index: LogIndex, raft: &Consensus, bodies: &Bodies) -> bool {
    let request = &item.entry.request;
    // A late copy of an Append may refer to long-committed entries whose bodies have left the log.
    // Fetching those would queue them for ordering again, and execute a sessionless request twice.
    !item.entry.needs_body()
        || bodies.len_of(&request.identity, raft.log()) == Some(request.body_len as usize)
        || guard!("fetch-for-committed-entry", index <= raft.commit())
}

/// Number of leading entries of `append` to accept even though the log is full.
///
/// After a service panic, the log may fill up before the decision to skip the entry commits. That
/// decision needs only settings entries, membership entries and the first entry of a term, so these
/// are exempt from the limit. That holds after a gap too, because a new leader's probe must be
/// rejected before the leader sends the entries that are missing.
fn count_accepted_when_full(append: &Append, log: &Log) -> usize {
    let is_exempt = |(item, index): &(&AppendEntry, LogIndex)| {
        let starts_term = *index == append.prev + 1 && append.prev_term != append.entries_term;
        let is_change = matches!(item.entry.kind, EntryKind::Settings | EntryKind::Membership);
        *index <= log.last() || starts_term || is_change
    };
    append
        .entries
        .0
        .iter()
        .zip(append.prev + 1..)
        .take_while(is_exempt)
        .count()
}

/// Strips the entries that this node has already committed.
///
/// The `raft` crate drops an entire Append that starts before the commit index, which the leader
/// would notice only after a timeout.
fn strip_committed_entries(append: Append, raft: &Consensus) -> Append {
    let commit = raft.commit();
    let log = raft.log();
    let overlaps = append.prev < commit && commit < append.last();
    // Matching terms imply that the logs are identical up to this index.
    if overlaps && log.term_at(commit) == Some(append.entries_term) {
        return skip_entries(&append, (commit - append.prev) as usize);
    }
    append
}

/// Stores a body that was sent inline, as in `raft` mode.
///
/// Returns the body's identity if it was new.
fn store_inline_body(
    now: Instant,
    item: &AppendEntry,
    log: &Log,
    bodies: &mut Bodies,
) -> Option<Digest> {
    let head = item.entry.request;
    let body = item.body.as_ref()?;
    if !item.entry.needs_body() || bodies.contains(&head.identity, log) {
        return None;
    }

    // A corrupted body would make this replica execute a different request than the others.
    let identity = bodies.identity_of(&head, body);
    if guard!("inline-body-not-genuine", identity != head.identity) {
        return None;
    }

    bodies.insert_needed(now, head, body.clone());
    Some(head.identity)
}

fn skip_entries(append: &Append, skip: usize) -> Append {
    Append {
        prev: append.prev + skip as u64,
        prev_term: if skip > 0 {
            append.entries_term
        } else {
            append.prev_term
        },
        entries: AppendEntries(append.entries.0[skip..].to_vec()),
        ..append.clone()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::Mode;
    use crate::message::PeerHelloAck;
    use crate::node::context::context;
    use crate::node::fixture::*;

    fn following(configure: fn(&mut NodeConfig)) -> (Parts, Follower) {
        let parts = Parts::following(configure);
        let follower = Follower::new(&parts.config);
        (parts, follower)
    }

    /// Delivers an Append from the leader, and returns the index that the follower acknowledges.
    fn deliver(parts: &mut Parts, follower: &mut Follower, append: Append) -> LogIndex {
        let is_full = follower.is_full(START, parts.replica.raft(), &parts.execution);
        let prepared =
            follower.prepare_append(append, is_full, &mut parts.bodies, context!(parts, START));
        if let Some((prefix, prepared_append)) = prepared {
            parts.step(|raft| raft.step_append(member(2), 1, prefix));
            follower.finish_append(
                prepared_append,
                &mut parts.replica,
                &parts.peers,
                &mut parts.bodies,
                &mut parts.out,
            );
        }

        follower
            .make_ack(
                &parts.replica,
                &parts.execution,
                &Timekeeper::new(&parts.config),
                context!(parts, START),
            )
            .matched
    }

    #[test]
    fn entries_are_acknowledged_only_with_their_bodies() {
        let (mut parts, mut follower) = following(|_| {});
        parts.insert_request(1);
        parts.insert_request(3);
        assert_eq!(
            deliver(
                &mut parts,
                &mut follower,
                append(0, vec![entry(1, 2), entry(2, 2), entry(3, 2)])
            ),
            1
        );
        assert_eq!(parts.bodies.missing_count(), 1);

        parts.insert_request(2);
        let rest = follower.take_ready(parts.replica.raft()).unwrap();
        assert_eq!(deliver(&mut parts, &mut follower, rest), 3);
    }

    #[test]
    fn an_inline_body_is_used_only_if_it_matches_the_identity_in_its_entry() {
        for (body, acknowledged) in [("wrong", 0), ("write", 1)] {
            let (mut parts, mut follower) = following(|_| {});
            let inline = AppendEntry {
                body: Some(Bytes::from(body)),
                ..entry(1, 2)
            };
            assert_eq!(
                deliver(&mut parts, &mut follower, append(0, vec![inline])),
                acknowledged,
                "{body}"
            );
        }
    }

    #[test]
    fn entries_are_acknowledged_only_when_they_are_persisted() {
        let (mut parts, mut follower) = following(|config| config.durable = true);
        assert_eq!(deliver(&mut parts, &mut follower, append(0, blanks(1))), 0);
        parts.persist();
        assert_eq!(deliver(&mut parts, &mut follower, append(1, blanks(1))), 1);
    }

    #[test]
    fn a_stale_store_sends_no_acknowledgement_that_was_due() {
        let old: fn(&mut NodeConfig) = |config| {
            config.stale_store = Some(crate::config::StaleStore::RolledBack {
                by: NodeId(3),
                stored: 9,
            })
        };
        for (configure, acks) in [(old, 0), (|_| {}, 1)] {
            let (mut parts, mut follower) = following(configure);
            deliver(&mut parts, &mut follower, append(0, blanks(1)));
            parts.sent();
            follower.schedule_ack();

            let time = Timekeeper::new(&parts.config);
            let cx = context!(parts, START);
            if let Some(gaps) = follower.poll_ack(&parts.peers, cx) {
                let ack = follower.make_ack(&parts.replica, &parts.execution, &time, cx);
                follower.send_ack(ack, gaps, &parts.peers, cx);
            }
            assert_eq!(parts.sent().len(), acks);
        }
    }

    #[test]
    fn an_append_behind_a_gap_waits_a_while_and_is_then_rejected() {
        let (mut parts, mut follower) = following(|_| {});
        assert_eq!(deliver(&mut parts, &mut follower, append(1, blanks(1))), 0);
        let overdue = [0, 1].map(|millis| follower.take_overdue(at(millis), parts.replica.raft()));
        assert_eq!(overdue, [None, Some(append(1, Vec::new()))]);
    }

    #[test]
    fn a_reported_gap_leaves_out_the_appends_of_the_same_batch() {
        for is_heartbeat in [false, true] {
            let (mut parts, mut follower) = following(|_| {});
            deliver(&mut parts, &mut follower, append(0, blanks(1)));
            deliver(&mut parts, &mut follower, append(9, blanks(1)));
            if is_heartbeat {
                let heartbeat = Heartbeat {
                    is_copy: false,
                    is_optional: false,
                    last: 10,
                    commit: 0,
                    time: START,
                };
                follower.handle_heartbeat(at(1), &heartbeat, &mut parts.replica);
            } else {
                follower.take_overdue(at(1), parts.replica.raft());
            }

            deliver(&mut parts, &mut follower, append(1, blanks(4)));
            assert_eq!(
                follower.take_due_gaps(at(1), parts.replica.raft()),
                [Reject {
                    index: 9,
                    hint: 5,
                    hint_term: 1
                }]
            );
        }
    }

    #[test]
    fn bodies_are_fetched_ahead_only_up_to_a_quarter_of_the_unordered_set() {
        let (mut parts, mut follower) =
            following(|config| config.limits.unordered.bytes_max = 4 * 10);
        for seq in 1..=9 {
            deliver(
                &mut parts,
                &mut follower,
                append(seq - 1, vec![entry(seq, 2)]),
            );
        }
        assert_eq!(
            parts.bodies.missing_count(),
            3,
            "the first body, and two more of 5 bytes"
        );
        parts.insert_request(1);
        parts.insert_request(2);

        for _ in 0..3 {
            let ready = follower.take_ready(parts.replica.raft()).unwrap();
            deliver(&mut parts, &mut follower, ready);
        }
        assert_eq!(
            (
                parts.replica.raft().log().last(),
                follower.term_state.searched_up_to
            ),
            (2, 4)
        );
    }

    #[test]
    fn a_log_full_of_committed_entries_takes_no_more() {
        for (commit, acknowledged) in [(2, 4), (3, 3)] {
            let (mut parts, mut follower) = following(|config| {
                config.limits.retention.entries_max = 3;
                config.limits.window_entries_max = 3;
            });
            deliver(
                &mut parts,
                &mut follower,
                Append {
                    commit,
                    ..append(0, blanks(3))
                },
            );
            assert_eq!(
                deliver(&mut parts, &mut follower, append(3, blanks(1))),
                acknowledged
            );
        }
    }

    #[test]
    fn a_full_log_takes_entries_until_an_announced_decision_is_committed() {
        let (mut parts, mut follower) = following(|config| {
            config.limits.retention.entries_max = 3;
            config.limits.window_entries_max = 3;
        });
        parts.execution.expect_skips(vec![(1, crate::Skip::FIRST)]);
        let decision = settings_entry(&settings().with_skip(1, crate::Skip::FIRST).unwrap());

        let committed = |prev, entries| {
            let append = append(prev, entries);
            Append {
                commit: append.last(),
                ..append
            }
        };
        for (append, acknowledged) in [
            (committed(0, blanks(3)), 3),
            (committed(3, blanks(1)), 4),
            (committed(4, vec![decision]), 5),
            (committed(5, blanks(1)), 5),
        ] {
            assert_eq!(deliver(&mut parts, &mut follower, append), acknowledged);
        }
    }

    #[test]
    fn only_unexecuted_entries_count_against_the_backlog() {
        for (applied, acknowledged) in [(0, 3), (1, 4)] {
            let (mut parts, mut follower) = following(|config| {
                config.limits.backlog_bytes_max = 3 * crate::log::entry::ENTRY_LEN
            });
            deliver(
                &mut parts,
                &mut follower,
                Append {
                    commit: 3,
                    ..append(0, blanks(3))
                },
            );
            parts.commit();
            parts.execution.handle_applied(START, applied);
            assert_eq!(
                deliver(&mut parts, &mut follower, append(3, blanks(1))),
                acknowledged
            );
        }
    }

    #[test]
    fn a_full_log_takes_a_decision_to_skip_but_no_request() {
        let (mut parts, mut follower) = following(|config| {
            config.limits.retention.entries_max = 3;
            config.limits.window_entries_max = 3;
        });
        deliver(
            &mut parts,
            &mut follower,
            Append {
                commit: 3,
                ..append(0, blanks(3))
            },
        );

        parts.insert_request(1);
        let decision = settings_entry(&settings().with_skip(1, crate::Skip::FIRST).unwrap());
        assert_eq!(
            deliver(
                &mut parts,
                &mut follower,
                append(3, vec![decision, entry(1, 2)])
            ),
            4
        );

        let next_term = Append {
            entries_term: 2,
            ..append(4, blanks(2))
        };
        assert_eq!(
            count_accepted_when_full(&next_term, parts.replica.raft().log()),
            1
        );
    }

    #[test]
    fn a_full_log_is_verified_by_the_probe_of_a_new_leader() {
        let (mut parts, mut follower) = following(|_| {});
        deliver(&mut parts, &mut follower, append(0, blanks(3)));
        let mut probe = |parts: &mut Parts| {
            let probe = append(3, blanks(1));
            let is_full = true;
            let prepared =
                follower.prepare_append(probe, is_full, &mut parts.bodies, context!(parts, START));
            prepared.map(|(prefix, _)| prefix.last())
        };

        assert_eq!(probe(&mut parts), None);
        parts.step(|raft| raft.step_heartbeat(member(3), 2));
        assert_eq!(probe(&mut parts), Some(3));
    }

    #[test]
    fn a_follower_whose_gaps_stay_open_reports_only_the_first() {
        let (mut parts, mut follower) = following(|_| {});
        for prev in [0, 3, 5] {
            deliver(&mut parts, &mut follower, append(prev, blanks(1)));
        }
        let reported = |parts: &mut Parts, follower: &mut Follower| {
            let heartbeat = Heartbeat {
                is_copy: false,
                is_optional: false,
                last: 6,
                commit: 0,
                time: START,
            };
            follower.handle_heartbeat(at(1), &heartbeat, &mut parts.replica);
            follower.take_due_gaps(at(1), parts.replica.raft()).len()
        };
        for _ in 0..STALLED_HEARTBEATS {
            assert_eq!(reported(&mut parts, &mut follower), 2);
        }
        assert_eq!(reported(&mut parts, &mut follower), 1);
        deliver(&mut parts, &mut follower, append(1, blanks(1)));
        assert_eq!(reported(&mut parts, &mut follower), 2, "the log has grown");
    }

    #[test]
    fn a_follower_commits_early_only_after_the_leader_has_accepted_its_process() {
        let (mut parts, mut follower) = following(|_| {});
        deliver(
            &mut parts,
            &mut follower,
            Append {
                persisted: 1,
                ..append(0, blanks(2))
            },
        );

        let peer_hello_ack = Message::PeerHelloAck(PeerHelloAck {
            boot_id: parts.config.boot_id,
            process: parts.config.process(),
        });
        for (by, commit) in [(3, 0), (2, 1)] {
            parts.receive(envelope(by), &peer_hello_ack);
            follower.commit_early(&mut parts.replica, &parts.peers, &mut parts.out);
            assert_eq!(parts.replica.raft().commit(), commit);
        }
    }

    #[test]
    fn a_commit_notice_counts_only_from_the_leader_in_the_current_term() {
        let (mut parts, mut follower) = following(|_| {});
        deliver(&mut parts, &mut follower, append(0, blanks(1)));
        for (from, term, commit) in [(2, 2, 0), (3, 1, 0), (2, 1, 1)] {
            follower.handle_notice(member(from), term, 1, &mut parts.replica, &mut parts.out);
            assert_eq!(parts.replica.raft().commit(), commit, "{from} {term}");
        }
    }

    #[test]
    fn an_agg_commit_is_ignored_during_joint_consensus() {
        let joint = group().without(NodeId(3)).unwrap();
        let settled = joint.leave_joint().unwrap();
        for (membership, commit) in [(joint, 0), (settled, 1)] {
            let (mut parts, mut follower) = following(|_| {});
            deliver(
                &mut parts,
                &mut follower,
                append(0, vec![membership_entry(&membership)]),
            );

            let agg_commit = AggCommit {
                arm: 9,
                epoch: membership.epoch,
                commit: 1,
                members: Vec::new(),
            };
            follower.handle_agg_commit(
                1,
                &agg_commit,
                &mut parts.replica,
                &parts.peers,
                &mut parts.out,
            );
            assert_eq!(parts.replica.raft().commit(), commit);
        }
    }

    #[test]
    fn acknowledgements_bypass_the_aggregator_during_joint_consensus() {
        let joint = group().without(NodeId(3)).unwrap();
        let settled = joint.leave_joint().unwrap();
        for (membership, receiver) in [(joint, To::Member(2)), (settled, To::Aggregator)] {
            let (mut parts, mut follower) = following(|config| {
                config.mode = Mode::HovercraftPlusPlus;
                config.aggregator = Some(address(6000));
            });
            let accepted = PeerHelloAck {
                boot_id: parts.config.boot_id,
                process: parts.config.process(),
            };
            parts.receive(envelope(2), &Message::PeerHelloAck(accepted));
            let armed = Append {
                arm: 9,
                ..append(0, vec![membership_entry(&membership)])
            };
            let matched = deliver(&mut parts, &mut follower, armed);
            parts.sent();

            let ack = AppendAck {
                matched,
                ..AppendAck::default()
            };
            follower.send_ack(ack, Vec::new(), &parts.peers, context!(parts, START));
            let receivers: Vec<To> = parts.sent().into_iter().map(|(to, _)| to).collect();
            assert_eq!(receivers, [receiver]);
        }
    }

    #[test]
    fn a_forward_ids_message_names_requests_that_have_waited_unless_they_came_late() {
        for (millis, is_late, forward_ids) in [(24, false, 0), (25, false, 1), (25, true, 0)] {
            let (mut parts, mut follower) = following(|_| {});
            parts.insert_request(1);
            if is_late {
                follower.mark_lagging(START);
            }
            follower.send_forward_ids(&parts.bodies, context!(parts, at(millis)));
            assert_eq!(parts.sent().len(), forward_ids, "{millis} {is_late}");
        }
    }

    #[test]
    fn a_forward_ids_message_about_a_long_request_waits_for_the_repairs_of_its_client() {
        for (millis, forward_ids) in [(74, 0), (75, 1)] {
            let (mut parts, mut follower) = following(|_| {});
            let head = crate::log::entry::RequestHead {
                body_len: 12_000,
                ..request(1).0
            };
            parts.bodies.insert(
                START,
                crate::in_flight::unordered::Arrival::at(START),
                &head,
                vec![0; 12_000].into(),
            );
            follower.send_forward_ids(&parts.bodies, context!(parts, at(millis)));
            assert_eq!(parts.sent().len(), forward_ids, "{millis}");
        }
    }

    #[test]
    fn after_the_marks_have_ended_a_forward_ids_message_names_retransmitted_requests() {
        for (millis, is_retransmitted, forward_ids) in
            [(25, true, 0), (26, false, 0), (26, true, 1)]
        {
            let (mut parts, mut follower) = following(|_| {});
            parts.insert_request(1);
            parts.insert_request(2);
            let mut marked = entry(2, 2);
            marked.entry.mark = Mark::from_bits(1);
            deliver(&mut parts, &mut follower, append(0, vec![marked]));
            if is_retransmitted {
                parts
                    .bodies
                    .check_duplicate(&request(1).0, context!(parts, at(10)));
            }

            follower.send_forward_ids(&parts.bodies, context!(parts, at(millis)));
            assert_eq!(
                parts.out.counters().forward_ids_sent,
                forward_ids,
                "{millis} {is_retransmitted}"
            );
        }
    }

    #[test]
    fn check_finds_pending_appends_on_a_leader() {
        let (mut parts, mut follower) = following(|_| {});
        deliver(&mut parts, &mut follower, append(1, blanks(1)));
        assert_eq!(follower.check(parts.replica.raft()), Ok(()));
        assert_broken(
            follower.check(Parts::elected(|_| {}).0.replica.raft()),
            "pending Appends",
        );
    }
}
