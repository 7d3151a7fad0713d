//! The follower's side of replication (docs/internals/protocol/normal-case.md#append to
//! docs/internals/protocol/normal-case.md#commit,
//! docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body,
//! docs/internals/protocol/invariants.md#notices-commit-only-verified-entries,
//! docs/internals/protocol/loss.md#lost-or-reordered-append).
//!
//! A follower takes Appends into its log in order, and only with their bodies. Those that come too
//! early wait in [`PendingAppends`]. It acknowledges once per batch of datagrams, and commits what
//! the notices of its leader allow.
//!
//! The part exists in every role, because some of its knowledge outlasts a term.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use r2p2::wire::Mark;
use r2p2::{Digest, Instant};

use super::time::Timekeeper;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId, Term};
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
use crate::requests::fetcher::{Missing, slowness};
use crate::requests::repliers::QUEUE_MIN;

/// Maximum number of gaps (ranges of missing entries) that a follower reports again after a
/// heartbeat.
const GAPS_MAX: usize = 16;

/// Number of heartbeats without a new log entry after which a follower reports only the first gap
/// in its log to the leader. By then the leader is probably not receiving these reports, and each
/// reported gap costs a datagram.
const STALLED_HEARTBEATS: u32 = 16;

/// Interval at which a follower checks its buffer of Appends for ones that are too old. The buffer
/// holds Appends that were received but cannot be added to the log yet.
const SWEEP_EVERY: Duration = Duration::from_millis(100);

/// State of a node as a follower.
#[derive(Debug)]
pub(crate) struct Follower {
    config: Arc<NodeConfig>,
    /// Hash that identifies the version of the replicated service in this program. The follower
    /// reports it to the leader in its acknowledgements.
    fingerprint: u64,
    /// Appends that wait for an earlier one or for a body.
    pending: PendingAppends,
    /// The last time this node was lagging: its log was far behind the leader's, or client requests
    /// had queued up in its sockets. The leader may long since have logged the requests that this
    /// node received then, without this node knowing.
    behind: Option<Instant>,
    term: InTerm,
}

/// The part of a follower's state that ends with each term or role.
#[derive(PartialEq, Debug, Default)]
struct InTerm {
    /// Arrival time of the last entry with a congestion mark, which shows that the leader is
    /// overloaded.
    marked_at: Option<Instant>,
    /// Whether the follower sends an acknowledgement after the current batch of inputs.
    ack_due: bool,
    /// Whether the next acknowledgement also answers a heartbeat.
    heartbeat_ack_due: bool,
    /// Whether the leader's heartbeat that this follower has yet to answer arrived by multicast,
    /// and not only as a unicast copy.
    heard_group: bool,
    /// The highest log index that this follower could acknowledge when the leader's last heartbeat
    /// arrived.
    matched_at_heartbeat: LogIndex,
    /// Highest log index in the Appends that the leader sent to let this follower catch up. Only
    /// Appends received since the follower's last acknowledgement count; 0 if there are none.
    arrived: LogIndex,
    /// Whether the follower reports the newly timed-out gaps in its log after the current batch of
    /// inputs.
    new_gaps_due: bool,
    /// Whether the follower reports the first [`GAPS_MAX`] gaps in its log after the current batch
    /// of inputs, even those that it has reported before.
    all_gaps_due: bool,
    /// Tracks a lack of progress in filling the gaps of this follower's log. Holds the log's last
    /// index when the follower last reported all its gaps to the leader, and the number of
    /// consecutive reports at that index.
    stalled: (LogIndex, u32),
    /// Log index up to which this follower has searched its buffered, not yet accepted Appends for
    /// request bodies that it lacks.
    searched: LogIndex,
    /// One pair for each received Append that is still buffered and has been checked for missing
    /// request bodies. The pair holds the Append's last log index, and the total bytes of the
    /// bodies that its entries refer to.
    searched_lens: VecDeque<(LogIndex, usize)>,
    /// Total bytes of the request bodies that buffered Appends refer to, counting only Appends
    /// already checked for missing bodies. It is the sum of the byte counts in `searched_lens`.
    searched_len: usize,
    /// When this follower next looks for received Appends that have waited too long to enter its
    /// log.
    sweep_at: Instant,
    /// Highest commit index announced in this term by a commit notice, a heartbeat or the
    /// aggregator.
    notice: LogIndex,
    /// The last AggCommit (the aggregator's commit announcement) of this term that this node could
    /// not verify. It is kept for another attempt, because it may have overtaken its Append.
    unproved: Option<AggCommit>,
    /// Highest index that the leader of this term has reported persisted.
    leader_persisted: LogIndex,
    /// Number of replies sent to clients that this follower has not reported to the leader yet.
    unreported: usize,
    /// When this follower sent the oldest client reply that it has not reported to the leader yet.
    unreported_since: Option<Instant>,
    /// When this follower last told the leader, in a ForwardIds message, about client requests that
    /// it has received and that still have no log entry.
    ids_forwarded_at: Option<Instant>,
    /// When this node last appended entries to its log.
    appended_at: Option<Instant>,
    /// Id under which the leader has set up (armed) the aggregator, to which acknowledgements then
    /// go; 0 if they go to the leader.
    arm: u64,
    /// The last acknowledgement sent to the aggregator, the process that merges acknowledgements
    /// for the leader. It holds the id under which the leader set up the aggregator, the match
    /// index and the applied index.
    folded: (u64, LogIndex, LogIndex),
}

/// The facts about an Append that [`Follower::appended`] needs after Raft has been given its
/// entries.
#[derive(Debug)]
pub(crate) struct PreparedAppend {
    /// Digests of the request bodies that came inside the Append message, and that this node did
    /// not have before.
    inline: Vec<Digest>,
    /// The leader's persisted index.
    persisted: LogIndex,
    /// Where the follower sends its acknowledgements from now on. 0 means to the leader. Any other
    /// value means to the aggregator, a process that merges acknowledgements, and identifies the
    /// leader's current setup of it. `None` keeps the current destination, because the Append is a
    /// late duplicate.
    arm: Option<u64>,
}

/// Handling of the leader's Append messages, which carry log entries.
impl Follower {
    /// Creates the state of a node that has received no Append yet.
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            fingerprint: config.service.own().fingerprint(),
            pending: PendingAppends::new(config.limits.held),
            behind: None,
            term: InTerm::default(),
        }
    }

    /// Clears the per-term state for a new term or role, including pending acknowledgements to the
    /// former leader.
    pub(crate) fn reset(&mut self) {
        self.term = InTerm::default();
    }

    /// Whether the per-term state is empty: nothing was learnt from a leader, and no
    /// acknowledgement is pending.
    pub(crate) fn is_reset(&self) -> bool {
        self.term == InTerm::default()
    }

    /// Discards the received Appends that wait for an earlier Append or for request bodies. Called
    /// when this node becomes the leader, or a snapshot has replaced its log.
    pub(crate) fn drop_pending(&mut self) {
        self.pending.clear();
        self.forget_search();
    }

    /// Forgets how far the buffered Appends have been searched for missing request bodies. The next
    /// search starts again right after the last log entry.
    fn forget_search(&mut self) {
        (self.term.searched, self.term.searched_len) = (0, 0);
        self.term.searched_lens.clear();
    }

    /// Returns whether an Append from the leader of `term` is plausible, and updates the counters
    /// of received and ignored messages. A leader never has entries of a later term than its own,
    /// and the `raft` crate does not check that.
    pub(crate) fn admits(term: Term, append: &Append, out: &mut Outbox) -> bool {
        let is_possible = append.entries_term <= term || mutated!(LaterEntriesAccepted);
        out.counters_mut().appends_received += 1;
        out.counters_mut().peer_messages_ignored_unexpected += u64::from(!is_possible);
        !guard!("entries-of-later-term", !is_possible)
    }

    /// Whether this follower holds back a received Append, because an earlier Append or the body of
    /// one of its requests is still missing.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Removes and returns a buffered Append that no longer has a gap between it and the log.
    pub(crate) fn take_ready(&mut self, raft: &Consensus) -> Option<Append> {
        self.pending.take_ready(raft.term(), raft.log().last())
    }

    /// Records that an Append has arrived from the leader. This matters only for an Append that was
    /// sent to help this follower catch up, and only while `is_full` is false. The next
    /// acknowledgement then reports that Append's last index as received.
    pub(crate) fn note_arrival(&mut self, append: &Append, is_full: impl FnOnce(&Self) -> bool) {
        if append.is_reported(self.config.mode.is_spread()) && !is_full(self) {
            (self.term.arrived, self.term.ack_due) = (self.term.arrived.max(append.last()), true);
        }
    }

    /// Handles Appends that arrived out of order and have waited too long for the missing entries
    /// before them.
    ///
    /// If the log is known to match the leader's, the gaps are reported to the leader after the
    /// current batch of input. Otherwise the leader may still be probing for the matching index.
    /// The method then returns the first waiting Append without its entries, so that Raft rejects
    /// it, and drops the others.
    pub(crate) fn take_overdue(&mut self, now: Instant, raft: &Consensus) -> Option<Append> {
        if raft.verified() > 0 {
            self.term.new_gaps_due = true;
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

    /// Time at which a gap before a buffered Append times out, so that the missing Append counts as
    /// lost.
    pub(crate) fn next_overdue(&self, raft: &Consensus) -> Option<Instant> {
        if self.pending.is_empty() {
            return None;
        }
        let last = raft.log().last();
        if raft.verified() > 0 {
            self.pending.next_new_gap(last)
        } else {
            self.pending.next_overdue(last)
        }
    }

    /// Finds the request bodies that this follower lacks for its buffered Appends, so that it can
    /// fetch them all together. Fetching them Append by Append would take a round trip for each.
    /// Only Appends that continue the log without a gap are searched.
    ///
    /// Fetched bodies are exempt from the byte limit on bodies that are not in the log yet. So the
    /// search pauses when the searched Appends refer to a quarter of that limit. It resumes when
    /// some of those Appends have entered the log.
    fn search_pending(&mut self, bodies: &mut Bodies, cx: &mut Context<'_>) {
        let raft = cx.raft;
        let mut searched = self.term.searched.max(raft.log().last());
        let term = &mut self.term;
        let limits = &self.config.limits;
        while let Some(&(_, len)) = term
            .searched_lens
            .front()
            .filter(|(last, _)| *last <= raft.log().last())
        {
            term.searched_lens.pop_front();
            term.searched_len -= len;
        }
        while let Some(append) = self.pending.following(searched) {
            if bodies.missing() + append.entries.0.len() > limits.fetch.wanted_max
                || term.searched_len >= limits.unordered.bytes_max / 4
            {
                break;
            }
            let mut len = 0;
            for (item, index) in append.entries.0.iter().zip(append.prev + 1..) {
                let head = &item.entry.request;
                let is_needed = index > searched && item.body.is_none() && item.entry.needs_body();
                len += if is_needed { head.body_len as usize } else { 0 };
                if is_needed && !bodies.has(&head.identity, raft.log()) {
                    bodies.note_missing(cx.now, Missing::of_entry(head, index), cx.out);
                } else if is_needed {
                    bodies.note_named(&head.identity);
                }
            }
            searched = append.last();
            term.searched_lens.push_back((searched, len));
            term.searched_len += len;
        }
        self.term.searched = searched;
    }

    /// Whether the leader has sent entries within the last tick, so that more are likely.
    pub(crate) fn expects_append(&self, now: Instant) -> bool {
        self.term
            .appended_at
            .is_some_and(|at| now.since(at) < self.config.timing.tick)
    }

    /// Returns the longest prefix of the entries in `append` for which this node has all request
    /// bodies, so that Raft can append it. Buffers the remaining entries, and records which bodies
    /// they lack. `None` if nothing can be appended now.
    ///
    /// `is_full` says that the log is full. Then only changes of settings or membership, and the
    /// first entry of a term, are accepted.
    pub(crate) fn prepare(
        &mut self,
        mut append: Append,
        is_full: bool,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) -> Option<(Append, PreparedAppend)> {
        let now = cx.now;
        let raft = cx.raft;
        let term = raft.term();
        if !append.entries.0.is_empty() && is_full {
            let count = taken_when_full(&append, raft.log());
            cx.counters().appends_dropped_log_full += u64::from(count < append.entries.0.len());
            if count == 0 {
                return None;
            }
            append.entries.0.truncate(count);
        }
        if append.prev > raft.log().last() {
            self.note_lag(now, append.prev, raft);
            self.hold(now, term, append, cx.out);
            self.search_pending(bodies, cx);
            return None;
        }
        let append = self.before_own_removal(after_commit(append, raft));
        let inline: Vec<Digest> = append
            .entries
            .0
            .iter()
            .filter_map(|item| take_inline_body(now, item, raft.log(), bodies))
            .collect();
        let entries = &append.entries.0;
        let commit = raft.commit();
        // A late copy of an Append may name entries that were committed long ago and whose bodies
        // have left the log. If their bodies were fetched, they would wait to be ordered again, and
        // a sessionless request would be executed twice.
        let has_body = |item: &AppendEntry, index: LogIndex| {
            let request = &item.entry.request;
            !item.entry.needs_body()
                || bodies.len_of(&request.identity, raft.log()) == Some(request.body_len as usize)
                || guard!("fetch-for-committed-entry", index <= commit)
        };
        let numbered = || entries.iter().zip(append.prev + 1..);
        let taken = numbered()
            .take_while(|(item, index)| has_body(item, *index))
            .count();
        let missing: Vec<_> = numbered()
            .skip(taken)
            .filter(|(item, index)| !has_body(item, *index))
            .map(|(item, index)| Missing::of_entry(&item.entry.request, index))
            .collect();
        let is_complete = taken == entries.len();
        if !is_complete {
            guard!("entry-without-body");
            // Since the search, bodies have expired here or were given up, and probably not only
            // this one. Failure that this prevents: after an overload the follower fetches one body
            // in each round trip.
            let is_unforeseen = missing
                .first()
                .is_some_and(|first| !bodies.is_fetching(&first.identity()));
            if is_unforeseen && append.prev + (taken as u64) < self.term.searched {
                self.forget_search();
            }
            missing
                .into_iter()
                .for_each(|missing| bodies.note_missing(now, missing, cx.out));
            entries[taken..]
                .iter()
                .for_each(|item| bodies.note_named(&item.entry.request.identity));
            self.hold(now, term, rest_of(&append, taken), cx.out);
            self.term.searched = self.term.searched.max(append.last());
            self.search_pending(bodies, cx);
        }
        if taken == 0 && !is_complete {
            // No body is lost here, because the pending Append keeps its own copies.
            inline.iter().for_each(|identity| bodies.discard(identity));
            return None;
        }
        let mut prefix = append;
        prefix.entries.0.truncate(taken);
        let reaches_end = prefix.last() >= raft.log().last();
        if let Some(last) = prefix.entries.0.last() {
            self.term.appended_at = Some(now);
            // Under an overloaded leader, a request that waits is queued there or was dropped for
            // lack of room. A ForwardIds message would only add to the load.
            if last.entry.mark != Mark::NONE {
                self.term.marked_at = Some(now);
            }
        }
        // A late copy of an armed Append does not show whether later Appends are armed too.
        let arm = (prefix.arm == 0 || reaches_end).then_some(prefix.arm);
        let prepared_append = PreparedAppend {
            inline,
            persisted: prefix.persisted,
            arm,
        };
        Some((prefix, prepared_append))
    }

    /// Finishes handling an Append from the leader, after Raft has been given the entries that
    /// [`Self::prepare`] selected from it. The longer log may allow a higher commit index.
    pub(crate) fn appended(
        &mut self,
        prepared_append: PreparedAppend,
        replica: &mut Replica,
        peers: &Peers,
        bodies: &mut Bodies,
        out: &mut Outbox,
    ) {
        // If Raft has refused the entries, their inline bodies must go: they have bypassed the
        // limits of the unordered set.
        prepared_append
            .inline
            .iter()
            .for_each(|identity| bodies.discard(identity));
        self.term.leader_persisted = self.term.leader_persisted.max(prepared_append.persisted);
        self.term.arm = prepared_append.arm.unwrap_or(self.term.arm);
        self.commit_early(replica, peers, out);
        let is_proved = self
            .term
            .unproved
            .as_ref()
            .is_some_and(|said| self.is_proved(said, replica.raft(), peers));
        let overtaking = self.term.unproved.take_if(|_| is_proved);
        self.take_notice(overtaking.map_or(0, |said| said.commit), replica);
    }

    /// Cuts an Append off before the entry that removes this node from the group. The remaining
    /// voters may need this node's vote until that entry is committed. With the entry this node
    /// would have a longer log than they have, and would refuse its vote.
    fn before_own_removal(&self, mut append: Append) -> Append {
        let removes = |item: &AppendEntry| {
            item.entry.kind == EntryKind::Membership
                && item
                    .body
                    .as_deref()
                    .and_then(Membership::parse)
                    .is_some_and(|next| next.was_removed(self.config.me))
        };
        if let Some(at) = append.entries.0.iter().position(removes) {
            guard!("append-of-own-removal");
            append.entries.0.truncate(at);
        }
        append
    }

    /// Whether the log is full and cannot be compacted, because a slow service has not executed the
    /// committed entries. The node then refuses Appends, which the leader retransmits later. The
    /// leader does not choose such a node to reply to clients
    /// (docs/internals/protocol/normal-case.md#order-and-replier,
    /// docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
    ///
    /// Only entries known to be committed count towards the limit. The leader already limits the
    /// others, and the node needs further Appends to learn that they are committed.
    pub(crate) fn is_full(&self, raft: &Consensus, execution: &Execution) -> bool {
        let log = raft.log();
        let limits = &self.config.limits;
        // Entries that a snapshot covers are never executed here.
        let covered = execution.installing().unwrap_or(0);
        let behind = raft.commit() - execution.applied().max(covered);
        let entries_max = limits.retention.entries_max.max(limits.window_entries_max) as u64;
        let mut bytes_max = limits.retention.bytes_max.max(limits.window_bytes_max);
        // After a panic, the decision to skip the entry comes after the leader's whole window
        // (docs/internals/protocol/divergence.md#panics).
        if execution.halted().is_none() {
            bytes_max = bytes_max.min(limits.backlog_bytes_max);
        }
        behind >= entries_max || behind > 0 && log.bytes_after(execution.applied()) >= bytes_max
    }

    /// Buffers a received Append that cannot be accepted yet, because an earlier Append or a
    /// request body is missing. If the buffer is full, an Append is dropped.
    ///
    /// Also drops old buffered Appends that still lack request bodies. The leader retransmits old
    /// entries with their bodies, so this node need not fetch those bodies too.
    fn hold(&mut self, now: Instant, term: Term, append: Append, out: &mut Outbox) {
        if now >= self.term.sweep_at {
            self.term.sweep_at = now + SWEEP_EVERY;
            self.pending
                .drop_without_bodies(now - self.config.bodies_kept_for());
        }
        out.counters_mut().appends_deferred += 1;
        if !self.pending.hold(now, term, append) {
            out.counters_mut().appends_dropped_full += 1;
        }
    }

    /// Returns the usage and the limits of the buffer for Appends that were received but cannot be
    /// added to the log yet. The three items count Appends, entries and bytes.
    pub(crate) fn queues(&self) -> [Queue; 3] {
        let limits = &self.config.limits.held;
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

    /// Checks two invariants, and describes a violation in the error. First, a node that is the
    /// leader must have no buffered Append messages. Second, `unreported_since` must be set exactly
    /// when this follower has sent replies to clients that it has not yet reported to the leader.
    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        invariant!(
            !raft.is_leader() || self.pending.is_empty(),
            "the leader has pending Appends"
        );
        let InTerm {
            unreported,
            unreported_since,
            ..
        } = self.term;
        invariant!(
            (unreported > 0) == unreported_since.is_some(),
            "{unreported} replies wait since {unreported_since:?}"
        );
        Ok(())
    }
}

/// Handling of the leader's heartbeats and commit index.
impl Follower {
    /// Whether this node must answer a heartbeat of its leader. It skips an optional heartbeat if
    /// it has all committed entries, buffers no Append, and has acknowledged entries since the last
    /// heartbeat.
    pub(crate) fn must_answer(&mut self, heartbeat: &Heartbeat, raft: &Consensus) -> bool {
        let matched = raft.verified().min(raft.persisted());
        let has_acknowledged =
            std::mem::replace(&mut self.term.matched_at_heartbeat, matched) < matched;
        !(heartbeat.is_optional
            && has_acknowledged
            && raft.verified() >= heartbeat.commit
            && self.pending.is_empty())
    }

    /// Handles a heartbeat of the current leader: adopts its commit index, and schedules a new
    /// report of the gaps in the log.
    pub(crate) fn handle_heartbeat(
        &mut self,
        now: Instant,
        heartbeat: &Heartbeat,
        replica: &mut Replica,
    ) {
        self.term.heard_group |= !heartbeat.is_copy;
        self.take_notice(heartbeat.commit, replica);
        let raft = replica.raft();
        self.note_lag(now, heartbeat.last, raft);
        // The report of a gap may have been lost, or its repair.
        self.term.all_gaps_due |= raft.verified() > 0;
    }

    /// Handles a commit notice (a commit index without entries). It is ignored unless it comes from
    /// the current leader in the current term.
    pub(crate) fn handle_notice(
        &mut self,
        from: MemberId,
        term: Term,
        commit: LogIndex,
        replica: &mut Replica,
        out: &mut Outbox,
    ) {
        guard!(
            "notice-of-other-term",
            term != replica.raft().term() && replica.raft().other_leader() == Some(from)
        );
        guard!(
            "notice-from-non-leader",
            term == replica.raft().term() && replica.raft().other_leader() != Some(from)
        );
        // A notice is about the log of its own term. If it is dropped, the next Append or heartbeat
        // retransmits it.
        if term == replica.raft().term() && replica.raft().other_leader() == Some(from) {
            self.take_notice(commit, replica);
        } else {
            out.counters_mut().peer_messages_ignored_unexpected += 1;
        }
    }

    /// Records `commit`, a commit index that was announced without entries. Commits up to the
    /// highest index announced in this term, but only as far as this log is known to match the
    /// leader's. The rest is committed when the missing entries arrive.
    pub(crate) fn take_notice(&mut self, commit: LogIndex, replica: &mut Replica) {
        self.term.notice = self.term.notice.max(commit);
        replica.commit_by_notice(self.term.notice);
    }

    /// In a group of three voters, commits the entries that both this follower and its leader have
    /// persisted, because the two form a majority (docs/internals/protocol/normal-case.md#commit).
    ///
    /// The follower counts its own copy under the same condition as the leader would count its
    /// acknowledgement. So it does nothing until the leader has accepted this node's current
    /// process. This is necessary because the node may have voted in a later term before a restart.
    pub(crate) fn commit_early(&self, replica: &mut Replica, peers: &Peers, out: &mut Outbox) {
        let raft = replica.raft();
        if raft.is_leader() {
            return;
        }
        if !peers.is_accepted_by_leader(raft) {
            guard!(
                "early-commit-unaccepted",
                self.term.leader_persisted.min(raft.persisted()) > raft.commit()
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
        let is_one_of_three = raft.membership().has_three_voters()
            && (raft.is_voter() || mutated!(EarlyCommitByLearner));
        if is_one_of_three || mutated!(EarlyCommitAnySize) {
            out.counters_mut().entries_committed_without_notice +=
                replica.commit_with_leader(self.term.leader_persisted);
        }
    }

    /// Handles the commit index that the aggregator announces, like a commit notice of the leader.
    /// Ignores it during joint consensus, or unless it has the current term and the epoch of this
    /// node's membership. An index that cannot be verified yet is kept for another attempt.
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
        if guard!(
            "agg-notice-of-other-epoch",
            membership.epoch != commit.epoch
        ) || guard!("agg-notice-while-joint", membership.is_joint())
        {
            out.counters_mut().agg_commits_ignored_other_epoch += 1;
            return;
        }
        out.counters_mut().agg_commits_received += 1;
        if self.is_proved(commit, replica.raft(), peers) {
            self.take_notice(commit.commit, replica);
        } else {
            out.counters_mut().agg_commit_indexes_ignored_unproved += 1;
            self.term.unproved = Some(commit.clone());
        }
    }

    /// Whether this follower can trust the commit index in `said`, a message from the aggregator
    /// (which merges the followers' acknowledgements). Authentication tags must prove that a
    /// majority has stored that index in the current term. No proof is needed if the cluster has no
    /// encryption keys, or if the index is already committed.
    fn is_proved(&self, said: &AggCommit, raft: &Consensus, peers: &Peers) -> bool {
        if peers.trusts_aggregator() || said.commit <= raft.commit() {
            return true;
        }
        // The leader acknowledges by its Appends, which this node has checked itself.
        let leader = raft
            .leader()
            .filter(|_| self.term.leader_persisted >= said.commit);
        let has_stored = |id| {
            let figures = said
                .members
                .iter()
                .find(|figures| figures.id == id && figures.matched >= said.commit);
            leader == Some(id)
                || figures.is_some_and(|figures| {
                    !guard!(
                        "agg-notice-forged-figures",
                        !peers.is_genuine(said.arm, figures, raft)
                    )
                })
        };
        // A majority commits only an entry of the present term (Raft paper, §5.4.2).
        let log = raft.log();
        !guard!(
            "agg-notice-of-earlier-entry",
            log.term_at(said.commit.min(log.last())) != Some(raft.term())
        ) && !guard!(
            "agg-notice-without-quorum",
            !raft.membership().is_quorum(has_stored)
        )
    }
}

/// Methods that send acknowledgements to the leader, and that report client requests which the
/// leader may have missed (ForwardIds messages).
impl Follower {
    /// Notes that this follower must send the leader an acknowledgement at the next opportunity.
    pub(crate) fn owe_ack(&mut self) {
        self.term.ack_due = true;
    }

    /// Schedules an acknowledgement to the leader, and marks it as also being the reply to a
    /// heartbeat.
    pub(crate) fn owe_heartbeat_ack(&mut self) {
        (self.term.ack_due, self.term.heartbeat_ack_due) = (true, true);
    }

    /// Notes that this follower has sent `count` more replies to clients.
    ///
    /// The leader limits the unanswered requests that it assigns to each node, and learns of
    /// replies from the follower's acknowledgements. An acknowledgement becomes due at once when
    /// the replies that the leader does not know of reach a quarter of the smallest such limit.
    /// Fewer replies are reported a little later, so that these reports do not double the traffic.
    pub(crate) fn note_replies(&mut self, now: Instant, count: usize) {
        let term = &mut self.term;
        term.unreported += count;
        if term.unreported > 0 {
            term.unreported_since.get_or_insert(now);
        }
        self.term.ack_due |= self.would_report(std::iter::empty());
    }

    /// Whether this follower would owe the leader an immediate progress report after sending more
    /// replies to clients. A report is due once enough replies have been sent since the last
    /// report. The items of `further` add up to the number of additional replies.
    pub(crate) fn would_report(&self, further: impl Iterator<Item = usize>) -> bool {
        let enough = self
            .config
            .limits
            .replier_queue_max
            .min(QUEUE_MIN)
            .div_ceil(4);
        self.term.unreported + further.take(enough).sum::<usize>() >= enough
    }

    /// Deadline for reporting to the leader that this follower has sent replies to clients; `None`
    /// if none is unreported.
    pub(crate) fn report_at(&self) -> Option<Instant> {
        self.term
            .unreported_since
            .map(|since| since + self.config.timing.applied_report)
    }

    /// Cancels all acknowledgements and reports of log gaps that this follower was due to send to
    /// the leader.
    pub(crate) fn forget_reports(&mut self) {
        let term = &mut self.term;
        (term.ack_due, term.heartbeat_ack_due, term.heard_group) = (false, false, false);
        (term.unreported, term.unreported_since) = (0, None);
        (term.new_gaps_due, term.all_gaps_due) = (false, false);
    }

    /// Checks whether this follower should send the leader an acknowledgement now. If so, returns
    /// the gaps in its log to report along with it, which may be none. Otherwise returns `None`.
    pub(crate) fn take_due(&mut self, peers: &Peers, cx: &Context<'_>) -> Option<Vec<Reject>> {
        let is_report_due = self.report_at().is_some_and(|at| cx.now >= at);
        let gaps = self.take_gaps(cx.now, cx.raft);
        if !self.term.ack_due && !is_report_due && gaps.is_empty() {
            return None;
        }
        // A stale store may have stored entries before it was refused, and must not count for them.
        if cx.raft.other_leader().is_none()
            || guard!("ack-by-stale-store", peers.stale_store().is_some())
        {
            // The next leader rebuilds the queues of the repliers from its log.
            self.forget_reports();
            return None;
        }
        Some(gaps)
    }

    /// Sends the acknowledgement `ack` for the leader's Appends. Also sends the leader one
    /// rejection for each of the `gaps`, the ranges of log entries that this follower lacks.
    pub(crate) fn acknowledge(
        &mut self,
        ack: AppendAck,
        gaps: Vec<Reject>,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) {
        let Some(leader) = cx.raft.other_leader() else {
            return;
        };
        (self.term.heartbeat_ack_due, self.term.heard_group) = (false, false);
        // The reply to a heartbeat always goes to the leader too, because nothing else tells it
        // that this node lives.
        let is_direct = ack.heartbeat || ack.arrived > 0;
        if !self.acknowledge_folded(&ack, is_direct, peers, cx) || is_direct {
            cx.send(leader.node(), &Message::AppendAck(ack));
        }
        for gap in gaps {
            let ack = AppendAck {
                heartbeat: false,
                of_copy: false,
                disk_size: None,
                reject: Some(gap),
                ..ack
            };
            cx.counters().acks_sent += 1;
            cx.send(leader.node(), &Message::AppendAck(ack));
        }
    }

    /// Returns the gaps in the log whose report is due. They are computed only now, because later
    /// Appends of the same batch may have filled them. The leader would otherwise treat those
    /// Appends as lost.
    fn take_gaps(&mut self, now: Instant, raft: &Consensus) -> Vec<Reject> {
        let are_new_due = std::mem::take(&mut self.term.new_gaps_due);
        let are_all_due = std::mem::take(&mut self.term.all_gaps_due);
        let mut gaps = Vec::new();
        if self.pending.is_empty() {
            self.term.stalled.1 = 0;
            return gaps;
        }
        let term = raft.term();
        let end = end_of(raft.log());
        if are_all_due {
            let reports = if self.term.stalled.0 == end.0 {
                self.term.stalled.1.saturating_add(1)
            } else {
                1
            };
            self.term.stalled = (end.0, reports);
            let count = if reports > STALLED_HEARTBEATS {
                1
            } else {
                GAPS_MAX
            };
            gaps.extend(self.pending.gaps(now, term, end).take(count));
        }
        if are_new_due {
            let listed = gaps.last().map_or(0, |gap| gap.index);
            gaps.extend(
                self.pending
                    .take_new_gaps(now, term, end)
                    .into_iter()
                    .filter(|gap| gap.index > listed),
            );
        }
        gaps
    }

    /// Builds an acknowledgement for the leader, with this follower's current match, commit and
    /// applied indices. Afterwards no acknowledgement is due any more, so the caller must send this
    /// one.
    pub(crate) fn make_ack(
        &mut self,
        replica: &Replica,
        execution: &Execution,
        time: &Timekeeper,
        cx: &mut Context<'_>,
    ) -> AppendAck {
        let now = cx.now;
        let raft = cx.raft;
        cx.counters().acks_sent += 1;
        self.term.ack_due = false;
        self.term.unreported = 0;
        self.term.unreported_since = None;
        guard!(
            "ack-before-term-persisted",
            !replica.is_term_safe() && raft.verified().min(raft.persisted()) > 0
        );
        guard!(
            "ack-beyond-verified",
            replica.is_term_safe() && raft.persisted() > raft.verified()
        );
        guard!(
            "ack-beyond-persisted",
            replica.is_term_safe() && raft.verified() > raft.persisted()
        );
        // Until the term is persisted, a restart could take this node back to an earlier term,
        // whose leader could then replace entries that were acknowledged.
        let matched = if replica.is_term_safe() {
            raft.verified().min(raft.persisted())
        } else {
            0
        };
        AppendAck {
            matched,
            applied: execution.applied(),
            commit: raft.commit(),
            arm: 0,
            epoch: 0,
            tag: 0,
            clock: time.stated_clock(now),
            version: self.config.service.version(),
            format: self.config.service.own().format(),
            fingerprint: if execution.agrees_to_upgrade() {
                self.fingerprint
            } else {
                0
            },
            heartbeat: self.term.heartbeat_ack_due,
            of_copy: self.term.heartbeat_ack_due && !self.term.heard_group,
            disk_wait_us: 0,
            service_wait_us: 0,
            disk_size: None,
            arrived: std::mem::take(&mut self.term.arrived),
            reject: None,
        }
    }

    /// Sends `ack` to the aggregator, the process that merges acknowledgements for the leader, and
    /// returns whether it was sent. It is sent only if the last Append asked for acknowledgements
    /// through the aggregator, and the leader has accepted this process as a member. `is_direct`
    /// means that the leader also gets `ack` directly. In that case, an `ack` that repeats the
    /// previous one is not sent to the aggregator.
    fn acknowledge_folded(
        &mut self,
        ack: &AppendAck,
        is_direct: bool,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        let arm = self.term.arm;
        let membership = raft.membership();
        if arm == 0
            || cx.out.aggregator().is_none()
            || guard!("folded-ack-while-joint", membership.is_joint())
        {
            return false;
        }
        // The aggregator checks only the boot id, which a stale store has too.
        if !peers.is_accepted_by_leader(raft) {
            guard!("folded-ack-unaccepted");
            return false;
        }
        let epoch = membership.epoch;
        // If the leader gets the acknowledgement too, the aggregator gets it only if it is news.
        let contents = (arm, ack.matched, ack.applied);
        if std::mem::replace(&mut self.term.folded, contents) == contents && is_direct {
            return false;
        }
        let tag = peers
            .ack_tag(self.config.me, arm, ack.matched, raft)
            .unwrap_or(0);
        let ack = AppendAck {
            arm,
            epoch,
            tag,
            clock: 0,
            fingerprint: 0,
            heartbeat: false,
            of_copy: false,
            arrived: 0,
            disk_size: None,
            ..*ack
        };
        cx.counters().acks_sent_to_aggregator += 1;
        cx.out
            .send_to_aggregator(raft.term(), &Message::AppendAck(ack));
        true
    }

    /// Records that this follower is lagging. Client requests that arrive now may have been given
    /// log entries long ago, without the follower knowing. It therefore does not report these
    /// requests to the leader as lacking an entry (in ForwardIds messages).
    pub(crate) fn note_behind(&mut self, now: Instant) {
        self.behind = Some(now);
    }

    /// Whether this node was recently lagging: requests waited long in its socket, or its log was
    /// far behind the leader's.
    pub(crate) fn was_just_behind(&self, now: Instant) -> bool {
        self.behind
            .is_some_and(|at| now < at + self.config.timing.forward_ids_after)
    }

    /// Marks this follower as lagging if its log ends far before `theirs`, an index that the
    /// leader's log is known to have reached.
    fn note_lag(&mut self, now: Instant, theirs: LogIndex, raft: &Consensus) {
        // A follower that is further behind sends no ForwardIds messages. A leader recognises at
        // least twice as many of its newest entries by their requests.
        let lag_max = self.config.limits.retention.requests_min as u64 / 2;
        if theirs > raft.log().last() + lag_max {
            self.note_behind(now);
        }
    }

    /// Handles the leader's notice that it no longer has the log entries up to index `min`. Returns
    /// whether this follower needs a snapshot to catch up. The notice is ignored unless `from` and
    /// `term` are the current leader and term.
    pub(crate) fn handle_behind(
        &mut self,
        from: MemberId,
        term: Term,
        min: LogIndex,
        replica: &Replica,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        if term != raft.term() || raft.leader() != Some(from) {
            cx.counters().peer_messages_ignored_unexpected += 1;
            return false;
        }
        if raft.commit() >= min {
            if let Some((leader, installed)) = Self::installed(raft)
                .filter(|_| !guard!("installed-before-term-persisted", !replica.is_term_safe()))
            {
                cx.send(leader, &installed);
            }
            return false;
        }
        // The leader no longer recognises the requests of entries that this node has missed.
        self.note_behind(cx.now);
        true
    }

    /// Returns the leader's id and an Installed message, which reports that this node has
    /// everything up to its commit index. `None` without a leader, or if that index is not
    /// persisted.
    pub(crate) fn installed(raft: &Consensus) -> Option<(NodeId, Message)> {
        let index = raft.commit();
        let leader = raft.other_leader()?;
        let term = raft.log().term_at(index)?;
        (index > 0 && !guard!("installed-beyond-persisted", index > raft.persisted()))
            .then(|| (leader.node(), Message::Installed(Installed { index, term })))
    }

    /// Tells the leader, in a ForwardIds message, which client requests have waited on this
    /// follower too long without getting a log entry. The leader may not have received them.
    ///
    /// Requests that arrived late, or while this follower was far behind, are omitted. They may
    /// already have an entry that this follower has not seen, and that is too old for the leader to
    /// detect the duplicate. So are request bodies that this follower fetched for entries since
    /// replaced by a snapshot.
    ///
    /// Nothing is reported while the leader's entries signal overload. Afterwards, requests from
    /// that period are reported only if their clients have retransmitted them.
    ///
    /// The leader may fetch a reported request and then refuse it, or answer it from its reply
    /// cache. Such a request never gets a log entry, so it stays in this follower's buffer. The
    /// follower must nevertheless stop reporting it, because each report makes the leader fetch the
    /// whole body.
    pub(crate) fn send_forward_ids(&mut self, bodies: &Bodies, cx: &mut Context<'_>) {
        let now = cx.now;
        let after = self.config.timing.forward_ids_after;
        let behind = self.behind;
        let is_after_marks = |at| self.term.marked_at.is_none_or(|marked| at > marked + after);
        let Some(leader) = cx.raft.leader() else {
            return;
        };
        if !self.config.mode.is_spread()
            || !is_after_marks(now)
            || self
                .term
                .ids_forwarded_at
                .is_some_and(|at| now.since(at) < after)
        {
            return;
        }
        // A client's copy replaces a request that is too old to be ordered, and its wait begins
        // again.
        let wait = |len| (after * slowness(len)).min(self.config.timing.order_age_max / 2);
        let identities: Vec<_> = bodies
            .unordered()
            .in_arrival_order()
            .take_while(|waiting| now.since(waiting.at) >= after)
            .filter(|waiting| now.since(waiting.at) >= wait(waiting.body.len()))
            .filter(|waiting| !guard!("forward-id-of-ordered", waiting.is_ordered))
            .filter(|waiting| now < waiting.arrival.deadline)
            .filter(|waiting| !waiting.is_delivered(cx.raft.term()))
            .filter(|waiting| {
                !guard!(
                    "forward-id-from-lag",
                    behind.is_some_and(|behind| waiting.at <= behind + after)
                )
            })
            .filter(|waiting| waiting.is_retransmitted || is_after_marks(waiting.at))
            .take(crate::message::ITEMS_MAX)
            .map(|waiting| waiting.head.identity)
            .collect();
        if !identities.is_empty() {
            self.term.ids_forwarded_at = Some(now);
            cx.counters().forward_ids_sent += 1;
            cx.send(
                leader.node(),
                &Message::ForwardIds(ForwardIds { identities }),
            );
        }
    }
}

/// Index and term of the last entry of a log.
fn end_of(log: &Log) -> (LogIndex, Term) {
    (log.last(), log.term_at(log.last()).unwrap_or(0))
}

/// Returns how many entries at the start of `append` a follower accepts even if its log is full.
///
/// After the service has panicked on an entry, execution may wait until a decision to skip that
/// entry is committed (docs/internals/protocol/divergence.md#panics). Meanwhile the log fills up to
/// the leader's limit on unapplied entries, but the decision must still be committed. That requires
/// only settings entries, membership entries, and the first entry of a term. These entries are
/// rare, and are exempt from such limits.
fn taken_when_full(append: &Append, log: &Log) -> usize {
    let is_needed = |(item, index): &(&AppendEntry, LogIndex)| {
        let begins_term = *index == append.prev + 1 && append.prev_term != append.entries_term;
        let is_change = matches!(item.entry.kind, EntryKind::Settings | EntryKind::Membership);
        *index <= log.last() || begins_term || is_change
    };
    if append.prev > log.last() {
        return 0;
    }
    append
        .entries
        .0
        .iter()
        .zip(append.prev + 1..)
        .take_while(is_needed)
        .count()
}

/// Strips from an Append the entries that this node has already committed. The `raft` crate would
/// drop the whole Append if it began before the commit index, and the leader would notice only
/// after a timeout.
fn after_commit(append: Append, raft: &Consensus) -> Append {
    let commit = raft.commit();
    let log = raft.log();
    let overlaps = append.prev < commit && commit < append.last();
    // If the terms are equal, it is the same entry, and so are all entries before it.
    if overlaps && log.term_at(commit) == Some(append.entries_term) {
        return rest_of(&append, (commit - append.prev) as usize);
    }
    append
}

/// Stores the request body that the leader has sent inline with a log entry, as it does in mode
/// `raft`. Returns the hash that identifies the request if the body was new to this node, otherwise
/// `None`.
fn take_inline_body(
    now: Instant,
    item: &AppendEntry,
    log: &Log,
    bodies: &mut Bodies,
) -> Option<Digest> {
    let head = item.entry.request;
    let body = item.body.as_ref()?;
    let is_new = item.entry.needs_body()
        && !bodies.has(&head.identity, log)
        && !guard!(
            "inline-body-not-genuine",
            bodies.identity_of(&head, body) != head.identity
        );
    if is_new {
        bodies.insert_needed(now, head, body.clone());
    }
    is_new.then_some(head.identity)
}

/// Returns `append` without its first `taken` entries.
fn rest_of(append: &Append, taken: usize) -> Append {
    Append {
        prev: append.prev + taken as u64,
        prev_term: if taken > 0 {
            append.entries_term
        } else {
            append.prev_term
        },
        entries: AppendEntries(append.entries.0[taken..].to_vec()),
        ..append.clone()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::Mode;
    use crate::log::entry::Entry;
    use crate::message::PeerHelloAck;
    use crate::node::context::context;
    use crate::node::fixture::*;

    fn following(configure: fn(&mut NodeConfig)) -> (Parts, Follower) {
        let parts = Parts::following(configure);
        let follower = Follower::new(&parts.config);
        (parts, follower)
    }

    /// Takes an Append of the leader, and returns the index that the follower then acknowledges.
    fn take(parts: &mut Parts, follower: &mut Follower, append: Append) -> LogIndex {
        let is_full = follower.is_full(parts.replica.raft(), &parts.execution);
        let prepared = follower.prepare(append, is_full, &mut parts.bodies, context!(parts, START));
        if let Some((prefix, prepared_append)) = prepared {
            parts.step(|raft| raft.step_append(member(2), 1, prefix));
            follower.appended(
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
            take(
                &mut parts,
                &mut follower,
                append(0, vec![entry(1, 2), entry(2, 2), entry(3, 2)])
            ),
            1
        );
        assert_eq!(parts.bodies.missing(), 1);
        parts.insert_request(2);
        let rest = follower.take_ready(parts.replica.raft()).unwrap();
        assert_eq!(take(&mut parts, &mut follower, rest), 3);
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
                take(&mut parts, &mut follower, append(0, vec![inline])),
                acknowledged,
                "{body}"
            );
        }
    }

    #[test]
    fn entries_are_acknowledged_only_when_they_are_persisted() {
        let (mut parts, mut follower) = following(|config| config.durable = true);
        assert_eq!(take(&mut parts, &mut follower, append(0, blanks(1))), 0);
        parts.persist();
        assert_eq!(take(&mut parts, &mut follower, append(1, blanks(1))), 1);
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
            take(&mut parts, &mut follower, append(0, blanks(1)));
            parts.sent();
            follower.owe_ack();
            let time = Timekeeper::new(&parts.config);
            let cx = context!(parts, START);
            if let Some(gaps) = follower.take_due(&parts.peers, cx) {
                let ack = follower.make_ack(&parts.replica, &parts.execution, &time, cx);
                follower.acknowledge(ack, gaps, &parts.peers, cx);
            }
            assert_eq!(parts.sent().len(), acks);
        }
    }

    #[test]
    fn an_append_behind_a_gap_waits_a_while_and_is_then_rejected() {
        let (mut parts, mut follower) = following(|_| {});
        assert_eq!(take(&mut parts, &mut follower, append(1, blanks(1))), 0);
        let overdue = [0, 1].map(|millis| follower.take_overdue(at(millis), parts.replica.raft()));
        assert_eq!(overdue, [None, Some(append(1, Vec::new()))]);
    }

    #[test]
    fn a_reported_gap_leaves_out_the_appends_of_the_same_batch() {
        for is_heartbeat in [false, true] {
            let (mut parts, mut follower) = following(|_| {});
            take(&mut parts, &mut follower, append(0, blanks(1)));
            take(&mut parts, &mut follower, append(9, blanks(1)));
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
            take(&mut parts, &mut follower, append(1, blanks(4)));
            assert_eq!(
                follower.take_gaps(at(1), parts.replica.raft()),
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
            take(
                &mut parts,
                &mut follower,
                append(seq - 1, vec![entry(seq, 2)]),
            );
        }
        assert_eq!(
            parts.bodies.missing(),
            3,
            "the first body, and two more of 5 bytes"
        );
        (1..=2).for_each(|seq| parts.insert_request(seq));
        for _ in 0..3 {
            let ready = follower.take_ready(parts.replica.raft()).unwrap();
            take(&mut parts, &mut follower, ready);
        }
        assert_eq!(
            (parts.replica.raft().log().last(), follower.term.searched),
            (2, 4)
        );
    }

    #[test]
    fn a_log_full_of_committed_entries_takes_no_more() {
        for (commit, acknowledged) in [(2, 4), (3, 3)] {
            let (mut parts, mut follower) = following(|config| {
                (
                    config.limits.retention.entries_max,
                    config.limits.window_entries_max,
                ) = (3, 3)
            });
            take(
                &mut parts,
                &mut follower,
                Append {
                    commit,
                    ..append(0, blanks(3))
                },
            );
            assert_eq!(
                take(&mut parts, &mut follower, append(3, blanks(1))),
                acknowledged
            );
        }
    }

    #[test]
    fn only_unexecuted_entries_count_against_the_backlog() {
        for (applied, acknowledged) in [(0, 3), (1, 4)] {
            let (mut parts, mut follower) = following(|config| {
                config.limits.backlog_bytes_max = 3 * crate::log::entry::ENTRY_LEN
            });
            take(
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
                take(&mut parts, &mut follower, append(3, blanks(1))),
                acknowledged
            );
        }
    }

    #[test]
    fn a_full_log_takes_a_decision_to_skip_but_no_request() {
        let (mut parts, mut follower) = following(|config| {
            (
                config.limits.retention.entries_max,
                config.limits.window_entries_max,
            ) = (3, 3)
        });
        take(
            &mut parts,
            &mut follower,
            Append {
                commit: 3,
                ..append(0, blanks(3))
            },
        );
        parts.insert_request(1);
        let body = settings().skipping(1, crate::Skip::FIRST).unwrap().emit();
        let decision = AppendEntry {
            entry: Entry::settings(body.len(), START),
            body: Some(body),
        };
        assert_eq!(
            take(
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
        assert_eq!(taken_when_full(&next_term, parts.replica.raft().log()), 1);
    }

    #[test]
    fn a_follower_whose_gaps_stay_open_reports_only_the_first() {
        let (mut parts, mut follower) = following(|_| {});
        for prev in [0, 3, 5] {
            take(&mut parts, &mut follower, append(prev, blanks(1)));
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
            follower.take_gaps(at(1), parts.replica.raft()).len()
        };
        (0..STALLED_HEARTBEATS).for_each(|_| assert_eq!(reported(&mut parts, &mut follower), 2));
        assert_eq!(reported(&mut parts, &mut follower), 1);
        take(&mut parts, &mut follower, append(1, blanks(1)));
        assert_eq!(reported(&mut parts, &mut follower), 2, "the log has grown");
    }

    #[test]
    fn a_follower_commits_early_only_after_the_leader_has_accepted_its_process() {
        let (mut parts, mut follower) = following(|_| {});
        take(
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
        take(&mut parts, &mut follower, append(0, blanks(1)));
        for (from, term, commit) in [(2, 2, 0), (3, 1, 0), (2, 1, 1)] {
            follower.handle_notice(member(from), term, 1, &mut parts.replica, &mut parts.out);
            assert_eq!(parts.replica.raft().commit(), commit, "{from} {term}");
        }
    }

    #[test]
    fn an_agg_commit_is_ignored_during_joint_consensus() {
        let joint = group().without(NodeId(3)).unwrap();
        let settled = joint.settled().unwrap();
        for (membership, commit) in [(joint, 0), (settled, 1)] {
            let (mut parts, mut follower) = following(|_| {});
            take(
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
        let settled = joint.settled().unwrap();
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
            let matched = take(&mut parts, &mut follower, armed);
            parts.sent();

            let ack = AppendAck {
                matched,
                ..AppendAck::default()
            };
            follower.acknowledge(ack, Vec::new(), &parts.peers, context!(parts, START));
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
                follower.note_behind(START);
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
                crate::requests::unordered::Arrival::at(START),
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
            take(&mut parts, &mut follower, append(0, vec![marked]));
            if is_retransmitted {
                parts
                    .bodies
                    .recognise(&request(1).0, context!(parts, at(10)));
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
        take(&mut parts, &mut follower, append(1, blanks(1)));
        assert_eq!(follower.check(parts.replica.raft()), Ok(()));
        assert_broken(
            follower.check(Parts::elected(|_| {}).0.replica.raft()),
            "pending Appends",
        );
    }
}
