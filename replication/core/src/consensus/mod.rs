//! Raft: [`Consensus`] drives the `raft` crate such that no message can make it panic
//! (docs/internals/protocol/raft-crate.md).
//!
//! It uses `raft::Raft` directly instead of `RawNode`. The `Ready` of `RawNode` copies every entry
//! twice, and its only other benefit is a check of the order of calls. This module fixes that order
//! anyway:
//!
//! 1. a step, for example `Consensus::step_append`;
//! 2. the entries of `Consensus::take_unstable` are stored in the log;
//! 3. they are reported as persisted;
//! 4. the messages are taken and sent.
//!
//! Without durability all four happen within one call of the node core. With durability the third
//! happens later, and the node core holds back the messages that must not leave before it.
//!
//! The crate decides by the terms and indices of entries alone, so it receives entries without
//! contents. The contents wait in this module until the crate has decided.
//!
//! In the steady state the node core replicates with one shared Append for all followers. So the
//! crate's window for every peer is kept at 0: in state Replicate the crate sends nothing, and
//! still counts acknowledgements. In state Probe it sends one Append at a time, which is how it
//! finds the point up to which two logs match.

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry as RaftEntry,
    Message, MessageType,
};
use raft::{INVALID_ID, Raft, StateRole};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::config::{NodeConfig, Timing};
use crate::id::{LogIndex, MemberId, Term};
use crate::log::entry::Entry;
use crate::log::settings::Settings;
use crate::log::{Log, LogRecord};
use crate::membership::{MemberRole, Membership};
use crate::message::{Append, AppendAck, AppendEntry, Vote, VoteReply};
use crate::storage::HardState;

/// Maximum number of times that the election timeout is doubled: once for each successive term
/// without a leader after the second.
const DOUBLINGS_MAX: u32 = 4;

/// Exclusive upper bound on election timeouts, in ticks.
const ELECTION_TICKS_MAX: usize = (2 * Timing::ELECTION_TICKS) << DOUBLINGS_MAX;

/// Context by which the `raft` crate recognises a vote request that results from a leader transfer.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// Role of a node in its term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Collects votes or pre-votes.
    Candidate,
    /// Leads the group.
    Leader,
}

/// The Raft state of a node. See the module documentation for the order of calls.
pub struct Consensus {
    raft: Raft<Log>,
    config: raft::Config,
    /// The membership that the `raft` crate uses.
    membership: Membership,
    me: MemberId,
    rng: SmallRng,
    /// Term and role in which the election timeout was drawn, and the timeout in ticks.
    drawn: (Term, StateRole, usize),
    /// Number of successive terms in which no leader became known.
    leaderless: u32,
    /// A term, and the highest index known to match the log of that term's leader
    /// (docs/reference/glossary.md).
    verified: (Term, LogIndex),
    /// The entries that were last passed to the `raft` crate, with the index of the first one.
    /// Their contents are kept here, because that crate gets only their terms and indices.
    staged: (LogIndex, Vec<AppendEntry>),
}

/// Entries that the log does not contain yet, all of one term. They replace the log from
/// [`Self::first`] on.
#[derive(Debug)]
pub(crate) struct Unstable {
    /// Index of the first entry.
    pub(crate) first: LogIndex,
    /// Term in which the entries were proposed.
    pub(crate) term: Term,
    /// The entries, at least one.
    pub(crate) entries: Vec<AppendEntry>,
}

/// Methods that create the Raft state machine, read its state, advance its clock, and propose
/// entries.
impl Consensus {
    /// Creates a follower with this log. Term and vote are those set by [`Log::resume_from`].
    pub fn new(config: &NodeConfig, log: Log) -> Self {
        let raft_config = raft::Config {
            id: config.me.raft(),
            election_tick: Timing::ELECTION_TICKS,
            heartbeat_tick: Timing::HEARTBEAT_TICKS,
            min_election_tick: Timing::ELECTION_TICKS,
            max_election_tick: ELECTION_TICKS_MAX,
            // One entry per probe. The node core fills the rest of the datagram from its log.
            max_size_per_msg: 0,
            max_inflight_msgs: 1,
            check_quorum: true,
            pre_vote: !mutated!(PreVoteIgnored),
            skip_bcast_commit: true,
            ..raft::Config::default()
        };
        let membership = log.membership().clone();
        let mut consensus = Self {
            raft: make(&raft_config, log),
            config: raft_config,
            membership,
            me: config.me,
            rng: SmallRng::seed_from_u64(config.seed),
            drawn: (Term::MAX, StateRole::Follower, 0),
            leaderless: 0,
            verified: (0, 0),
            staged: (0, Vec::new()),
        };
        consensus.after_step();
        consensus
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.raft.term
    }

    /// Term and vote. They must be persisted before any other node may rely on them.
    pub fn hard_state(&self) -> HardState {
        let vote = (self.raft.vote != INVALID_ID).then(|| MemberId::from_raft(self.raft.vote));
        HardState {
            term: self.raft.term,
            vote,
        }
    }

    /// Role in the current term.
    pub fn role(&self) -> Role {
        match self.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate | StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }

    /// Whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.raft.state == StateRole::Leader
    }

    /// Leader of the current term, if known.
    pub fn leader(&self) -> Option<MemberId> {
        (self.raft.leader_id != INVALID_ID).then(|| MemberId::from_raft(self.raft.leader_id))
    }

    /// Leader of the current term, if it is known and is another node.
    pub fn other_leader(&self) -> Option<MemberId> {
        self.leader().filter(|leader| *leader != self.me)
    }

    /// The log.
    pub fn log(&self) -> &Log {
        &self.raft.raft_log.store
    }

    /// The log, for changes that the `raft` crate need not know about: bodies, compaction, and
    /// storing the entries of `Consensus::take_unstable`.
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.raft.raft_log.store
    }

    /// Highest index known to be committed.
    pub fn commit(&self) -> LogIndex {
        self.raft.raft_log.committed
    }

    /// Highest index that this node has persisted.
    pub fn persisted(&self) -> LogIndex {
        self.raft.raft_log.persisted
    }

    /// Highest log index that this node may execute: the lower of its commit index and its
    /// persisted index.
    pub fn applicable(&self) -> LogIndex {
        guard!("apply-before-persisted", self.commit() > self.persisted());
        self.commit().min(self.persisted())
    }

    /// Advances Raft's clock by one tick.
    pub fn tick(&mut self) {
        if self.would_win_unpersisted() {
            guard!("timeout-alone-unpersisted");
            self.raft.election_elapsed = 0;
        }
        self.raft.tick();
        self.after_step();
    }

    /// Proposes `entries` to Raft as one batch. Returns false if this node is not the leader,
    /// `entries` is empty, or the `raft` crate drops the proposal.
    pub(crate) fn propose(&mut self, entries: Vec<AppendEntry>) -> bool {
        // A follower would forward the proposal to the leader, and an empty proposal panics.
        if !self.is_leader() || entries.is_empty() {
            return false;
        }
        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.me.raft(),
            entries: vec![RaftEntry::default(); entries.len()].into(),
            ..Message::default()
        };
        let first = self.log().last() + 1;
        let taken = self.raft.step(message).is_ok();
        if taken {
            self.staged = (first, entries);
        }
        self.after_step();
        taken
    }

    /// Takes the entries that the last step has added, if any.
    ///
    /// Before the next step the caller must store all of them in the log and call
    /// [`Consensus::stored`].
    pub(crate) fn take_unstable(&mut self) -> Option<Unstable> {
        let (staged_first, mut entries) = std::mem::take(&mut self.staged);
        let unstable = self.raft.raft_log.unstable_entries();
        let (first, term) = unstable.first().map(|entry| (entry.index, entry.term))?;
        if entries.is_empty() {
            // The crate itself has created the first entry of a new leader's term.
            entries.push(AppendEntry {
                entry: Entry::term_start(),
                body: None,
            });
        } else {
            // The log already contains the entries before `first`.
            entries.drain(..(first - staged_first) as usize);
        }
        assert_eq!(
            unstable.len(),
            entries.len(),
            "the entries of a step are stored before the next step"
        );
        Some(Unstable {
            first,
            term,
            entries,
        })
    }

    /// Tells the `raft` crate that the caller has appended to the log all entries that
    /// `Consensus::take_unstable` returned.
    pub(crate) fn stored(&mut self) {
        if let Some(last) = self.raft.raft_log.unstable_entries().last() {
            let index = last.index;
            let term = last.term;
            self.raft.raft_log.stable_entries(index, term);
        }
    }

    /// Reports that the log is persisted up to `index`, as the durability policy demands. Only this
    /// makes a leader count its own copy.
    ///
    /// `term` is the term of the entry that was *written* at `index`. If the entry has been
    /// replaced meanwhile, the terms differ and the report has no effect.
    pub fn persisted_up_to(&mut self, index: LogIndex, term: Term) {
        self.raft.on_persist_entries(index, term);
    }

    /// Reports that this node has executed everything up to `index`.
    pub fn applied(&mut self, index: LogIndex) {
        assert!(
            index <= self.applicable(),
            "a node applies only entries that were handed out"
        );
        if index > self.raft.raft_log.applied {
            self.raft.commit_apply(index);
        }
    }

    /// Drops the entries up to `index` that are only in the on-disk journal, whether or not they
    /// were executed.
    pub(crate) fn forget_journal_up_to(&mut self, index: LogIndex) {
        self.log_mut().forget_journal_up_to(index);
        // Before an election the crate reads all entries behind its applied index, and panics if
        // one is gone.
        let forgotten = self.log().oldest() - 1;
        self.raft.raft_log.applied = self.raft.raft_log.applied.max(forgotten);
    }

    /// Whether every entry after the applied index is still available in the log. The `raft` crate
    /// may read any of those entries.
    pub(crate) fn has_unapplied_entries(&self) -> bool {
        self.raft.raft_log.applied + 1 >= self.log().oldest()
    }

    /// Takes the messages that Raft wants to send. A follower must persist the votes and entries
    /// that its messages confirm before it sends them.
    pub fn take_messages(&mut self) -> Vec<Message> {
        let messages = std::mem::take(&mut self.raft.msgs);
        for message in &messages {
            if message.msg_type == MessageType::MsgAppendResponse
                && !message.reject
                && message.term == self.term()
            {
                self.raise_verified(message.index);
            }
        }
        messages
    }

    /// Returns the drained vector from [`Self::take_messages`] to the `raft` crate, which reuses
    /// its allocation. Must be called before the next step.
    pub(crate) fn reuse(&mut self, messages: Vec<Message>) {
        verify!(
            messages.is_empty() && self.raft.msgs.is_empty(),
            "no message is sent twice, and none is dropped"
        );
        self.raft.msgs = messages;
    }

    /// Whether the last step has left entries to store or messages to send.
    pub(crate) fn has_output(&self) -> bool {
        !self.raft.raft_log.unstable_entries().is_empty() || !self.raft.msgs.is_empty()
    }

    fn step(&mut self, message: Message) {
        // An error means that the message does not fit the current state. In a datagram network
        // that is normal.
        let _ = self.raft.step(message);
        self.after_step();
    }

    /// Sets the `raft` crate's limit on in-flight Appends to 0 for every peer. This stops the crate
    /// from sending entries on its own to followers that are in the `Replicate` state.
    fn hold_windows(&mut self) {
        let peers: Vec<u64> = self.raft.prs().iter().map(|(id, _)| *id).collect();
        for peer in peers {
            self.raft.adjust_max_inflight_msgs(peer, 0);
        }
    }

    /// Draws a random election timeout if the term or role has changed, and keeps the `raft` crate
    /// from using a timeout of its own.
    fn after_step(&mut self) {
        let term = self.raft.term;
        let role = self.raft.state;
        if self.raft.leader_id != INVALID_ID {
            self.leaderless = 0;
        } else if term > self.drawn.0 {
            self.leaderless += 1;
        }
        if (self.drawn.0, self.drawn.1) != (term, role) {
            // Votes wait for two disks, one after the other, so an election can take longer than
            // the normal timeout.
            let doublings = self.leaderless.saturating_sub(2).min(DOUBLINGS_MAX);
            let timeout = self
                .rng
                .random_range(Timing::ELECTION_TICKS..2 * Timing::ELECTION_TICKS)
                << doublings;
            self.drawn = (term, role, timeout);
            if role == StateRole::Leader {
                self.hold_windows();
            }
        }
        // The crate draws a timeout from the thread's random generator on every reset. It is
        // overwritten here, because a seed must reproduce a run. While a leader is known, the node
        // core decides how long it may be silent.
        let timeout = if self.raft.leader_id == INVALID_ID {
            self.drawn.2
        } else {
            ELECTION_TICKS_MAX - 1
        };
        self.raft.set_randomized_election_timeout(timeout);
    }
}

/// Appends, heartbeats and acknowledgements.
impl Consensus {
    /// Handles an Append message from the leader: appends its entries, or queues a rejection if
    /// they do not match this node's log. This node must already have the request bodies to which
    /// the entries refer.
    pub(crate) fn step_append(&mut self, from: MemberId, term: Term, append: Append) {
        let count = append.entries.0.len() as u64;
        let entry = |index| RaftEntry {
            term: append.entries_term,
            index,
            ..RaftEntry::default()
        };
        let entries: Vec<RaftEntry> = (append.prev + 1..=append.prev + count).map(entry).collect();
        self.staged = (append.prev + 1, append.entries.0);
        self.step(Message {
            msg_type: MessageType::MsgAppend,
            from: from.raft(),
            term,
            index: append.prev,
            log_term: append.prev_term,
            commit: append.commit,
            entries: entries.into(),
            ..Message::default()
        });
    }

    /// Handles a heartbeat from the leader of `term`. The heartbeat's commit index is not passed to
    /// the `raft` crate, because the crate would adopt it without checking its range or comparing
    /// terms.
    pub fn step_heartbeat(&mut self, from: MemberId, term: Term) {
        self.step(Message {
            msg_type: MessageType::MsgHeartbeat,
            from: from.raft(),
            term,
            ..Message::default()
        });
    }

    /// Passes a follower's acknowledgement to Raft. The caller must have checked that it belongs to
    /// the current term, and that its match index is not past the end of this node's log.
    pub fn step_ack(&mut self, from: MemberId, term: Term, ack: &AppendAck) {
        assert!(
            ack.matched <= self.log().last(),
            "the crate would count an inflated acknowledgement"
        );
        let mut message = Message {
            msg_type: MessageType::MsgAppendResponse,
            from: from.raft(),
            term,
            index: ack.matched,
            commit: ack.commit,
            ..Message::default()
        };
        if let Some(reject) = ack.reject {
            message.reject = true;
            message.index = reject.index;
            message.reject_hint = reject.hint.min(self.log().last());
            message.log_term = if reject.hint <= self.log().last() {
                reject.hint_term
            } else {
                0
            };
        }
        self.step(message);
    }

    /// Handles the heartbeat reply of a follower that is being probed. The `raft` crate may then
    /// retransmit the probe.
    pub fn step_heartbeat_ack(&mut self, from: MemberId, term: Term) {
        self.step(Message {
            msg_type: MessageType::MsgHeartbeatResponse,
            from: from.raft(),
            term,
            ..Message::default()
        });
    }

    /// The leader's view of a peer: the highest acknowledged index, and whether the logs are known
    /// to match up to there.
    pub fn peer(&self, peer: MemberId) -> Option<(LogIndex, bool)> {
        let progress = self.raft.prs().get(peer.raft())?;
        Some((
            progress.matched,
            progress.state == raft::ProgressState::Replicate,
        ))
    }

    /// The leader's view of a peer: index of the next entry to send, or to probe with.
    pub fn next(&self, peer: MemberId) -> Option<LogIndex> {
        self.raft
            .prs()
            .get(peer.raft())
            .map(|progress| progress.next_idx)
    }

    /// Moves `peer` from state Probe to state Replicate after it has acknowledged the index
    /// `matched` again, which shows that its log matches the leader's.
    ///
    /// The `raft` crate makes that change only when a *higher* index is acknowledged. In an idle
    /// group that would never happen.
    pub fn confirm(&mut self, peer: MemberId, matched: LogIndex) {
        let last = self.log().last();
        if self.is_leader()
            && let Some(progress) = self.raft.mut_prs().get_mut(peer.raft())
            && progress.state == raft::ProgressState::Probe
            && matched == progress.matched
            && matched > 0
            && matched <= last
        {
            progress.become_replicate();
        }
    }
}

/// Methods that read and advance the commit index.
impl Consensus {
    /// Highest index verified to match the log of the current term's leader: verified(term), see
    /// docs/reference/glossary.md.
    pub fn verified(&self) -> LogIndex {
        guard!(
            "verified-outlives-term",
            self.verified.0 != self.term() && self.verified.1 > 0
        );
        if self.verified.0 == self.term() || mutated!(VerifiedOutlivesTerm) {
            self.verified.1
        } else {
            0
        }
    }

    /// Whether the leader of this term has committed an entry of the term.
    pub fn commit_is_current(&self) -> bool {
        self.raft.commit_to_current_term()
    }

    /// Records that the log is committed up to `index`, as some node knew in the term `known_in`.
    ///
    /// A leader of an earlier term may not have these entries, so this node stops following such a
    /// leader.
    pub fn commit_known(&mut self, index: LogIndex, known_in: Term) {
        self.catch_up_with_term(known_in);
        self.commit_to(index, None);
    }

    /// Raises the commit index to `commit`, which was announced in this term by a message without
    /// entries. That is a commit notice, a heartbeat, or the aggregator's AggCommit.
    ///
    /// It commits at most the part of the log that is verified to match the leader's
    /// (docs/internals/protocol/invariants.md#notices-commit-only-verified-entries). Returns
    /// whether the commit index rose.
    pub fn commit_by_notice(&mut self, commit: LogIndex) -> bool {
        guard!(
            "commit-beyond-verified",
            commit > self.verified().max(self.commit()) && commit <= self.log().last()
        );
        self.commit_to(commit.min(self.verified()), None)
    }

    /// Commits the entries that this node and the leader have both persisted. Only valid with
    /// exactly three voters.
    ///
    /// Two of three voters then hold the entries, so an entry of *this term* among them is
    /// committed (docs/internals/protocol/normal-case.md#commit). Returns whether the commit index
    /// rose.
    pub fn commit_with_leader(&mut self, leader_persisted: LogIndex) -> bool {
        verify!(
            !self.is_leader() && self.is_voter() && self.membership.has_three_voters(),
            "two are a majority of three"
        );
        let verified = self.verified();
        let persisted = self.persisted();
        let commit = self.commit();
        guard!(
            "early-commit-beyond-leader-disk",
            verified.min(persisted) > leader_persisted.max(commit)
        );
        guard!(
            "early-commit-beyond-verified",
            leader_persisted.min(persisted) > verified.max(commit)
        );
        guard!(
            "early-commit-beyond-own-disk",
            leader_persisted.min(verified) > persisted.max(commit)
        );
        let index = leader_persisted.min(verified).min(persisted);
        self.commit_to(index, Some(self.term()))
    }

    /// Raises the commit index to `index` if the log has that entry. If `only_in_term` is given,
    /// the entry must also have that term. Returns whether the commit index rose.
    fn commit_to(&mut self, index: LogIndex, only_in_term: Option<Term>) -> bool {
        // Beyond the end of the log the crate accepts any term as a match, and panics. See
        // `tests/raft_traps/commit.rs`.
        if index <= self.commit() || index > self.log().last() {
            return false;
        }
        let Some(term) = self.log().term_at(index) else {
            return false;
        };
        if only_in_term.is_some_and(|wanted| wanted != term) {
            guard!("early-commit-of-earlier-term");
            return false;
        }
        self.raft.raft_log.maybe_commit(index, term)
    }

    fn raise_verified(&mut self, index: LogIndex) {
        let term = self.term();
        if self.verified.0 != term {
            self.verified = (term, 0);
        }
        self.verified.1 = self.verified.1.max(index);
    }
}

/// Elections and leader transfer.
impl Consensus {
    /// Whether this node is the only voter, and would win an election at once while part of its log
    /// is not yet persisted. The `raft` crate panics in that case. With several voters this cannot
    /// happen, because their votes arrive only after the log is persisted.
    fn would_win_unpersisted(&self) -> bool {
        let alone = self.membership.voters().all(|voter| voter == self.me);
        alone && !self.is_leader() && self.persisted() < self.log().last()
    }

    /// Starts an election now, with a pre-vote first. Does nothing on a learner, or on a sole voter
    /// whose log is not yet persisted.
    pub fn campaign(&mut self) {
        // The crate would let a learner start an election.
        if guard!("campaign-by-learner", !self.is_voter())
            || guard!("campaign-alone-unpersisted", self.would_win_unpersisted())
        {
            return;
        }
        let _ = self.raft.step(Message {
            msg_type: MessageType::MsgHup,
            ..Message::default()
        });
        self.after_step();
    }

    /// Term and index of the last entry. A voter rejects candidates whose pair is smaller than its
    /// own.
    pub fn last(&self) -> (Term, LogIndex) {
        let last = self.log().last();
        (self.log().term_at(last).unwrap_or(0), last)
    }

    /// Whether this node collects pre-votes and has not started an election yet.
    pub fn is_asking(&self) -> bool {
        self.raft.state == StateRole::PreCandidate
    }

    /// Forgets the leader, because it may have failed. This node then votes for other candidates.
    pub fn doubt_leader(&mut self) {
        if !self.is_leader() {
            self.raft.leader_id = INVALID_ID;
            self.raft.election_elapsed = 0;
            self.after_step();
        }
    }

    /// Stops collecting pre-votes and becomes a follower, so that another candidate can win.
    pub fn give_way(&mut self) {
        if self.is_asking() {
            self.raft.become_follower(self.term(), INVALID_ID);
            self.after_step();
        }
    }

    /// Returns the vote request to send to the other voters, and the term of the election. `None`
    /// unless this node is collecting votes or pre-votes. `transfer` marks the request as part of a
    /// leader transfer, so that voters may grant it although they still know a leader.
    pub fn request_for_votes(&self, transfer: bool) -> Option<(Term, Vote)> {
        let pre = self.is_asking();
        if !pre && self.raft.state != StateRole::Candidate {
            return None;
        }
        let (last_term, last) = self.last();
        let (commit, commit_term) = self.raft.raft_log.commit_info();
        Some((
            self.term() + Term::from(pre),
            Vote {
                pre,
                transfer,
                last,
                last_term,
                commit,
                commit_term,
            },
        ))
    }

    /// Handles a vote request. `term` is the term for which the vote is requested.
    pub fn step_vote(&mut self, from: MemberId, term: Term, vote: &Vote) {
        let msg_type = if vote.pre {
            MessageType::MsgRequestPreVote
        } else {
            MessageType::MsgRequestVote
        };
        let context = if vote.transfer {
            CAMPAIGN_TRANSFER
        } else {
            b""
        };
        self.step(Message {
            msg_type,
            from: from.raft(),
            term,
            index: vote.last,
            log_term: vote.last_term,
            commit: vote.commit,
            commit_term: vote.commit_term,
            context: context.into(),
            ..Message::default()
        });
    }

    /// Handles the reply to a vote request.
    pub fn step_vote_reply(&mut self, from: MemberId, term: Term, reply: &VoteReply) {
        // The crate would count a late pre-vote of an earlier round in this round.
        if reply.pre && !reply.reject && term != self.term() + 1 {
            guard!("pre-vote-of-other-round");
            return;
        }
        let msg_type = if reply.pre {
            MessageType::MsgRequestPreVoteResponse
        } else {
            MessageType::MsgRequestVoteResponse
        };
        self.step(Message {
            msg_type,
            from: from.raft(),
            term,
            reject: reply.reject,
            commit: reply.commit,
            commit_term: reply.commit_term,
            ..Message::default()
        });
    }

    /// Whether this node should start an election on receiving a TimeoutNow message from `from` in
    /// `term`.
    ///
    /// Such an election skips the pre-vote, and nodes vote in it even if they still have a leader.
    /// So only the leader of the current term may request one.
    pub fn obeys_timeout_now(&self, from: MemberId, term: Term) -> bool {
        guard!(
            "timeout-now-of-other-term",
            term != self.term() && self.leader() == Some(from)
        );
        guard!(
            "timeout-now-from-non-leader",
            term == self.term() && self.leader() != Some(from)
        );
        term == self.term() && self.leader() == Some(from) || mutated!(AnyTimeoutNowObeyed)
    }

    /// Starts an election at once, if this node [obeys](Self::obeys_timeout_now) the sender.
    pub fn step_timeout_now(&mut self, from: MemberId, term: Term) {
        if self.obeys_timeout_now(from, term) {
            self.step(Message {
                msg_type: MessageType::MsgTimeoutNow,
                from: from.raft(),
                term,
                ..Message::default()
            });
        }
    }

    /// Marks all followers as recently active, so that the leader passes its next quorum check.
    pub fn exempt_followers(&mut self) {
        for (_, progress) in self.raft.mut_prs().iter_mut() {
            progress.recent_active = true;
        }
    }

    /// Resets a follower's election timer when the leader is known to be alive, without passing a
    /// heartbeat or an Append to the `raft` crate. Otherwise the crate would let this follower
    /// grant votes after an election timeout.
    pub fn exempt_leader(&mut self) {
        if self.other_leader().is_some() {
            self.raft.election_elapsed = 0;
        }
    }

    /// Transfers leadership to `to` as soon as that node has the whole log.
    pub fn transfer(&mut self, to: MemberId) {
        if self.is_leader() && self.raft.prs().get(to.raft()).is_some() {
            self.step(Message {
                msg_type: MessageType::MsgTransferLeader,
                from: to.raft(),
                ..Message::default()
            });
        }
    }

    /// Whether a leader transfer is in progress. The `raft` crate refuses proposals during a
    /// transfer.
    pub fn is_transferring(&self) -> bool {
        self.raft.lead_transferee.is_some()
    }
}

/// Membership and settings, and replacement of the log by a snapshot.
impl Consensus {
    /// The membership by which this node counts votes and acknowledgements.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The membership in the latest committed entry of the log.
    pub fn committed_membership(&self) -> &Membership {
        self.log().membership_at(self.commit())
    }

    /// Whether the latest membership in the log is not committed yet.
    pub fn is_membership_uncommitted(&self) -> bool {
        self.log().membership_since() > self.commit()
    }

    /// The settings in the latest settings entry of the log, committed or not.
    pub fn settings(&self) -> &Settings {
        self.log().settings()
    }

    /// The settings in the latest committed settings entry of the log.
    pub fn committed_settings(&self) -> &Settings {
        self.log().settings_at(self.commit())
    }

    /// Whether this node votes.
    pub fn is_voter(&self) -> bool {
        self.raft.promotable()
    }

    /// Adopts the latest membership in the log, and returns whether the membership has changed.
    /// Call it once all entries from `Consensus::take_unstable` are in the log.
    ///
    /// A leader's log only grows. So a leader passes the change to the `raft` crate, which keeps
    /// tracking the followers' progress.
    ///
    /// Any other node rebuilds the crate's state from the log, because a change may have been
    /// truncated, or several may have arrived at once. This loses nothing, because a follower
    /// tracks no other nodes.
    pub fn follow_membership(&mut self) -> bool {
        let next = self.log().membership();
        if *next == self.membership {
            return false;
        }
        let next = next.clone();
        let before = std::mem::replace(&mut self.membership, next);
        if self.is_leader() {
            let change = change(&before, &self.membership);
            // The crate does not know addresses, and takes an empty change as the end of a joint
            // one.
            let concerns_votes = before.is_joint() || !change.changes.is_empty();
            // Without the second half the joint membership stays in force.
            if concerns_votes {
                self.raft
                    .apply_conf_change(&change)
                    .expect("a leader proposes only valid changes of its current membership");
            }
            self.hold_windows();
        } else {
            self.remake(self.raft.raft_log.applied);
        }
        true
    }

    /// Replaces the log by `log`, which starts after a snapshot that this node has installed.
    ///
    /// The last entry of the snapshot was known to be committed in the term `known_in`; see
    /// [`Consensus::commit_known`].
    pub fn restore(&mut self, log: Log, known_in: Term) {
        let index = log.last();
        assert!(log.is_empty(), "the log after a snapshot starts empty");
        assert!(
            !self.is_leader() && index > self.commit(),
            "only a follower installs a snapshot, and only one beyond its commit index"
        );
        self.catch_up_with_term(known_in);
        self.membership = log.membership().clone();
        *self.log_mut() = log;
        self.raft.raft_log.committed = index;
        // Pending messages refer to the log that was replaced, and so does the verified index.
        self.raft.msgs.clear();
        guard!(
            "verified-outlives-log",
            self.verified.0 == self.term() && self.verified.1 > 0
        );
        self.verified = (0, 0);
        self.remake(index);
        // The log ends with the snapshot, which is persisted.
        self.raft.raft_log.persisted = index;
    }

    /// Becomes a follower without a leader in `term`, if that is later than the current term.
    fn catch_up_with_term(&mut self, term: Term) {
        if term > self.term() {
            guard!("commit-known-in-later-term");
            self.raft.become_follower(term, INVALID_ID);
            self.after_step();
        }
    }

    /// Appends an entry that no leader has proposed, in a new term.
    ///
    /// This is for recovery without a majority: an operator has decided that this node continues
    /// alone, and that its log is the state of the group.
    pub fn append_alone(&mut self, record: LogRecord) {
        self.raft.become_follower(record.term, INVALID_ID);
        self.log_mut().append(record);
        self.membership = self.log().membership().clone();
        self.remake(self.raft.raft_log.applied);
    }

    /// Creates the state of the `raft` crate again from the log, as a follower with the present
    /// term, vote, leader and commit index.
    fn remake(&mut self, applied: LogIndex) {
        let hard_state = self.hard_state();
        let mut log = std::mem::replace(self.log_mut(), Log::new(Membership::default()));
        log.resume_from(hard_state, self.raft.raft_log.committed);
        let last = log.last();
        let mut raft = make(
            &raft::Config {
                applied,
                ..self.config.clone()
            },
            log,
        );
        let before = &mut self.raft;
        raft.leader_id = before.leader_id;
        raft.election_elapsed = before.election_elapsed;
        raft.raft_log.persisted = before.raft_log.persisted.min(last);
        raft.msgs = std::mem::take(&mut before.msgs);
        self.raft = raft;
        self.after_step();
    }
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("term", &self.term())
            .field("role", &self.role())
            .field("last", &self.log().last())
            .field("commit", &self.commit())
            .finish_non_exhaustive()
    }
}

fn make(config: &raft::Config, log: Log) -> Raft<Log> {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Raft::new(config, log, &logger)
        .expect("the configuration is valid, and reading the log in memory cannot fail")
}

/// The change from one membership to the next in the form of the `raft` crate.
fn change(before: &Membership, after: &Membership) -> ConfChangeV2 {
    let is_learner =
        |membership: &Membership, id| membership.learners().any(|learner| learner == id);
    let mut change = ConfChangeV2::default();
    if before.is_joint() {
        // An empty change ends the joint configuration.
        return change;
    }
    let mut add = |change_type, id: MemberId| {
        change.changes.push(ConfChangeSingle {
            change_type,
            node_id: id.raft(),
            ..ConfChangeSingle::default()
        });
    };
    for (id, member) in &after.members {
        match member.role {
            MemberRole::Joining => add(ConfChangeType::AddNode, *id),
            MemberRole::Leaving => add(ConfChangeType::RemoveNode, *id),
            MemberRole::Learner { .. } if !is_learner(before, *id) => {
                add(ConfChangeType::AddLearnerNode, *id)
            }
            MemberRole::Learner { .. } | MemberRole::Voter => {}
        }
    }
    for id in before.members.keys().filter(|id| after.get(**id).is_none()) {
        add(ConfChangeType::RemoveNode, *id);
    }
    if after.is_joint() {
        change.transition = ConfChangeTransition::Explicit;
    }
    change
}
