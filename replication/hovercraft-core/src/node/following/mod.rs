//! The follower's side of replication: it acknowledges once per batch of datagrams, and commits
//! what notices of the leader allow (protocol.md §5.4 to §5.6, §6.6).

mod appends;

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;

use super::Node;
use crate::consensus::Role;
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{AggCommit, AppendAck, Heartbeat, Hint, Message, Reject};
use crate::request_index::RequestIndex;

/// Maximum number of entries by which a follower may be behind its leader when it hints at
/// unordered requests. A leader recognises at least twice as many of its newest entries by their
/// requests.
const HINT_LAG_MAX: u64 = RequestIndex::SPAN as u64 / 2;

/// State of a node as a follower of its leader. [`reset`](Self::reset) begins a new term or role.
#[derive(Debug)]
pub(super) struct Following {
    ack_due: bool,
    /// Whether the next acknowledgement also answers a heartbeat.
    heartbeat_ack_due: bool,
    /// Whether such a heartbeat has come to the group, and not only as a copy.
    heard_group: bool,
    /// Highest commit index that a notice of this term has announced.
    notice: LogIndex,
    /// The last AggCommit of this term that this node could not verify. It is kept for another
    /// attempt, because it may have overtaken its Append.
    pub(super) unproved: Option<AggCommit>,
    /// Highest index that the leader of this term has reported persisted.
    pub(super) leader_persisted: LogIndex,
    /// Entries given to the applier and not reported applied yet, of which this node is the
    /// replier.
    owed: VecDeque<LogIndex>,
    /// Number of sent replies that the leader does not know of yet.
    unreported: usize,
    /// Since when there are any.
    unreported_since: Option<Instant>,
    /// Maximum time that a sent reply may go unreported.
    report_after: Duration,
    /// Time of the last Hint.
    hinted: Option<Instant>,
    /// When this node last may have missed that requests were ordered long ago: its log was far
    /// behind the leader's, or requests had waited in its sockets.
    behind: Option<Instant>,
    /// When this node last took entries.
    pub(super) appended_at: Option<Instant>,
    /// Arm id of the last Append; 0 if it had none.
    arm: u64,
    /// Contents of the last acknowledgement to the aggregator: arm id, matched index, applied
    /// index.
    folded: (u64, LogIndex, LogIndex),
}

impl Following {
    pub(super) fn new(report_after: Duration) -> Self {
        Self {
            ack_due: false,
            heartbeat_ack_due: false,
            heard_group: false,
            notice: 0,
            unproved: None,
            leader_persisted: 0,
            owed: VecDeque::new(),
            unreported: 0,
            unreported_since: None,
            report_after,
            hinted: None,
            behind: None,
            appended_at: None,
            arm: 0,
            folded: (0, 0, 0),
        }
    }

    /// Arm id under which acknowledgements go to the aggregator; 0 if they go to the leader.
    pub(super) fn arm(&self) -> u64 {
        self.arm
    }

    /// Notes the contents of an acknowledgement to the aggregator. Returns whether they are new to
    /// it.
    pub(super) fn fold(&mut self, matched: LogIndex, applied: LogIndex) -> bool {
        let now = (self.arm, matched, applied);
        std::mem::replace(&mut self.folded, now) != now
    }

    /// Notes that this node may not know that the requests it has now were ordered long ago.
    pub(super) fn note_behind(&mut self, now: Instant) {
        self.behind = Some(now);
    }

    pub(super) fn owe_ack(&mut self) {
        self.ack_due = true;
    }

    pub(super) fn owe_heartbeat_ack(&mut self) {
        self.ack_due = true;
        self.heartbeat_ack_due = true;
    }

    pub(super) fn owe_reply(&mut self, index: LogIndex) {
        self.owed.push_back(index);
    }

    /// Number of replies that this node owes to clients.
    pub(super) fn replies_owed(&self) -> usize {
        self.owed.len()
    }

    /// Notes that the replies up to `index` were sent. The leader learns that from the next
    /// acknowledgement. If none is due, one is sent at once when a quarter of the queue of
    /// `queue_max` replies is free, or else after `report_after`, so that reports do not double the
    /// traffic.
    pub(super) fn applied(&mut self, now: Instant, index: LogIndex, queue_max: usize) {
        while self.owed.front().is_some_and(|owed| *owed <= index) {
            self.owed.pop_front();
            self.unreported += 1;
        }
        if self.unreported > 0 {
            self.unreported_since.get_or_insert(now);
        }
        if self.unreported >= queue_max.div_ceil(4) {
            self.ack_due = true;
        }
    }

    /// When sent replies must be reported at the latest.
    pub(super) fn report_at(&self) -> Option<Instant> {
        self.unreported_since.map(|since| since + self.report_after)
    }

    /// Begins a new term or role. Nothing is owed to the last leader. Replies are owed to clients,
    /// so they stay, and so does the time when the log was last behind.
    pub(super) fn reset(&mut self) {
        let owed = std::mem::take(&mut self.owed);
        *self = Self { owed, behind: self.behind, ..Self::new(self.report_after) };
    }

    /// Forgets all reports that are due.
    pub(super) fn forget_reports(&mut self) {
        self.ack_due = false;
        (self.heartbeat_ack_due, self.heard_group) = (false, false);
        self.unreported = 0;
        self.unreported_since = None;
    }
}

impl Node {
    pub(super) fn handle_heartbeat(&mut self, now: Instant, from: MemberId, term: Term, heartbeat: &Heartbeat) {
        if !self.accepts_leader(now, from, term) {
            return;
        }
        self.following.heard_group |= !heartbeat.is_copy;
        self.consensus.step_heartbeat(from, term);
        self.advance(now);
        #[cfg(feature = "mutations")]
        if mutated!(HeartbeatCommitUnclamped) {
            self.consensus.commit_unclamped(heartbeat.commit);
        }
        self.timekeeper.follow(now, term, heartbeat.time);
        self.take_notice(heartbeat.commit);
        self.note_commit_of_leader(now, heartbeat.commit);
        self.note_lag(now, heartbeat.last);
    }

    /// Notes if this log is far behind the leader's, which reaches at least to `theirs`.
    fn note_lag(&mut self, now: Instant, theirs: LogIndex) {
        if theirs > self.consensus.log().last() + HINT_LAG_MAX {
            self.following.note_behind(now);
        }
    }

    pub(super) fn handle_notice(&mut self, from: MemberId, term: Term, commit: LogIndex) {
        // A notice is about the log of its own term. If it is dropped, the next Append or heartbeat
        // repeats it.
        if term == self.consensus.term() && self.consensus.leader() == Some(from) && self.leading.is_none() {
            self.take_notice(commit);
        } else {
            self.counters.peer_messages_ignored_unexpected += 1;
        }
    }

    /// Commits as much as the highest notice of this term allows now. The rest follows when the log
    /// has grown.
    pub(super) fn take_notice(&mut self, commit: LogIndex) {
        self.following.notice = self.following.notice.max(commit);
        self.consensus.commit_by_notice(self.following.notice);
    }

    /// In a group of three voters, commits the entries that both this node and its leader have
    /// persisted (§5.6).
    ///
    /// This node counts its own copy as the leader would count its acknowledgement. So the leader
    /// must have welcomed this process: an earlier one may have voted in a later term.
    pub(super) fn commit_early(&mut self) {
        if !self.config.early_commit || self.leading.is_some() {
            return;
        }
        if !self.is_welcome_at_leader() && !mutated!(EarlyCommitUnwelcome) {
            return;
        }
        let is_one_of_three = self.consensus.membership().has_three_voters()
            && (self.consensus.is_voter() || mutated!(EarlyCommitByLearner));
        if is_one_of_three || mutated!(EarlyCommitAnySize) {
            let before = self.consensus.commit();
            self.consensus.commit_with_leader(self.following.leader_persisted);
            self.counters.entries_committed_without_notice += self.consensus.commit() - before;
        }
    }

    /// Whether `from` leads `term`, as far as this node knows, and the term is not over. Raft
    /// answers the leader of an earlier term.
    fn accepts_leader(&mut self, now: Instant, from: MemberId, term: Term) -> bool {
        if !self.may_be_alive(now, from, term) {
            self.counters.peer_messages_ignored_process_ended += 1;
            return false;
        }
        let ours = self.consensus.term();
        if term == ours && self.consensus.role() == Role::Leader {
            self.counters.peer_messages_ignored_unexpected += 1;
            return false;
        }
        if term != ours || self.consensus.leader() != Some(from) {
            self.consensus.step_heartbeat(from, term);
            self.advance(now);
        }
        let is_accepted = term >= ours && self.consensus.leader() == Some(from);
        if is_accepted {
            self.inquiries.heard_leader(now);
            self.note_leader_alive(from);
        }
        is_accepted
    }

    /// Sends the acknowledgement that is due to the leader: one for all datagrams since the last.
    pub(super) fn acknowledge(&mut self, now: Instant) {
        let is_report_due = self.following.report_at().is_some_and(|at| now >= at);
        if !self.following.ack_due && !is_report_due {
            return;
        }
        let Some(leader) = self.consensus.leader().filter(|leader| *leader != self.config.me) else {
            // The next leader rebuilds the queues of the repliers from its log.
            self.following.forget_reports();
            return;
        };
        let ack = self.make_ack(now, None);
        self.following.heartbeat_ack_due = false;
        self.following.heard_group = false;
        // The answer to a heartbeat always goes to the leader too, because nothing else tells it
        // that this node lives.
        if self.acknowledge_folded(&ack) && !ack.heartbeat {
            return;
        }
        self.send(leader.node(), self.consensus.term(), &Message::AppendAck(ack));
    }

    /// Makes an acknowledgement of the current state, which then counts as reported.
    pub(super) fn make_ack(&mut self, now: Instant, reject: Option<Reject>) -> AppendAck {
        self.counters.acks_sent += 1;
        self.following.ack_due = false;
        self.following.unreported = 0;
        self.following.unreported_since = None;
        // Until the term is persisted, a restart could take this node back to an earlier term,
        // whose leader could then replace entries that were acknowledged.
        let matched =
            if self.persistence.is_term_safe() { self.consensus.verified().min(self.consensus.persisted()) } else { 0 };
        #[cfg(feature = "mutations")]
        let matched = match crate::mutation::active() {
            Some(crate::mutation::Mutation::AcknowledgeHeld) => matched.max(self.pending_appends.end()),
            Some(crate::mutation::Mutation::AcknowledgeBeforeDisk) => self.consensus.verified(),
            _ => matched,
        };
        AppendAck {
            matched,
            applied: self.execution.applied,
            commit: self.consensus.commit(),
            arm: 0,
            epoch: 0,
            tag: 0,
            clock: self.timekeeper.stated_clock(now),
            version: self.config.service_version,
            heartbeat: self.following.heartbeat_ack_due,
            of_copy: self.following.heartbeat_ack_due && !self.following.heard_group,
            reject,
        }
    }

    /// Tells the leader about requests that have waited too long to be ordered (H): the leader may
    /// not have received them.
    ///
    /// Requests that came while this node was far behind, or late, are left out. They may have been
    /// ordered without its knowledge, and so long ago that the leader would not recognise them. The
    /// same holds for bodies that it has fetched for entries which a snapshot has covered since.
    ///
    /// A request stays here if the leader fetches it and then answers from its cache, or refuses
    /// it. Its hints must end all the same, because each of them moves the whole body.
    pub(super) fn send_hint(&mut self, now: Instant) {
        let after = self.config.timing.hint_after;
        let behind = self.following.behind;
        let Some(leader) = self.consensus.leader() else { return };
        if !self.config.mode.is_spread()
            || mutated!(HintsNotSent)
            || self.following.hinted.is_some_and(|at| now.since(at) < after)
        {
            return;
        }
        let identities: Vec<_> = self
            .unordered
            .in_arrival_order()
            .take_while(|waiting| now.since(waiting.at) >= after)
            .filter(|waiting| !waiting.is_ordered)
            .filter(|waiting| !waiting.is_delivered(self.consensus.term()) || mutated!(HintsNeverEnd))
            .filter(|waiting| behind.is_none_or(|behind| waiting.at > behind + after) || mutated!(HintsOfOld))
            .take(crate::message::ITEMS_MAX)
            .map(|waiting| waiting.head.identity)
            .collect();
        if !identities.is_empty() {
            self.following.hinted = Some(now);
            self.counters.hints_sent += 1;
            self.send(leader.node(), self.consensus.term(), &Message::Hint(Hint { identities }));
        }
    }
}
