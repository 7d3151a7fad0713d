//! Wraps the `raft` crate so that no message can make it panic. See
//! docs/internals/protocol/raft-crate.md.
//!
//! The wrapper uses `raft::Raft` directly, because `RawNode` copies every entry twice and only adds
//! a check that calls are made in the right order. Callers must follow that order themselves:
//!
//! 1. Step, for example with `Consensus::step_append`.
//! 2. Store the entries from `Consensus::take_unstable` in the log.
//! 3. Report them as persisted.
//! 4. Send the resulting messages.
//!
//! A durable node performs step 3 later, once the disk write has completed. Until then, it holds
//! back the messages that depend on the write.
//!
//! The `raft` crate looks only at the terms and indexes of entries. The wrapper therefore gives it
//! empty entries, and keeps their contents until they are stored in the log.
//!
//! In the steady state, the node itself sends one shared Append to all followers, so `raft` mustn't
//! send its own. The wrapper prevents that by setting each peer's in-flight window to 0. For a peer
//! in the Replicate state, `raft` then counts acknowledgements but sends nothing. For a peer in the
//! Probe state, it still sends Appends to find where the logs match.

mod logging;

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry as RaftEntry,
    Message, MessageType,
};
use raft::{INVALID_ID, Raft, StateRole};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::config::{NodeConfig, Timing};
use crate::id::{LogIndex, MemberId, Term};
use crate::log::entry::Entry;
use crate::log::settings::Settings;
use crate::log::{Log, LogRecord};
use crate::membership::{MemberRole, Membership};
use crate::message::{Append, AppendAck, AppendEntry, Vote, VoteReply};
use crate::storage::HardState;

const ELECTION_BACKOFF_DOUBLINGS_MAX: u32 = 4;

const TERMS_BEFORE_BACKOFF: u32 = 2;

const ELECTION_TICKS_MAX: usize = (2 * Timing::ELECTION_TICKS) << ELECTION_BACKOFF_DOUBLINGS_MAX;

/// The context with which `raft` marks vote requests during a leader transfer.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// A node's role in its term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Following a leader, or waiting for one.
    Follower,
    /// Collecting votes or pre-votes.
    Candidate,
    /// Leading the group.
    Leader,
}

/// A node's Raft state. See the module documentation for the required call order.
pub struct Consensus {
    raft: Raft<Log>,
    config: raft::Config,
    /// Outlives a rebuild of `raft`, because it remembers what it has logged.
    logger: slog::Logger,
    /// The membership that `raft` is configured with.
    membership: Membership,
    me: MemberId,
    rng: SmallRng,
    timeout: ElectionTimeout,
    leaderless_terms: u32,
    verified: Verified,
    staged: Staged,
}

/// A randomized timeout, and the term and role it was chosen for.
struct ElectionTimeout {
    term: Term,
    role: StateRole,
    ticks: usize,
}

/// The highest index known to match the log of the leader of `term`.
#[derive(Default)]
struct Verified {
    term: Term,
    index: LogIndex,
}

#[derive(Default)]
struct Staged {
    first: LogIndex,
    entries: Vec<AppendEntry>,
}

/// Entries of one term that replace the log from `first` on.
#[derive(Debug)]
pub(crate) struct Unstable {
    pub(crate) first: LogIndex,
    pub(crate) term: Term,
    /// Never empty.
    pub(crate) entries: Vec<AppendEntry>,
}

impl Consensus {
    /// Creates a follower, with the term and vote set by [`Log::resume_from`].
    pub fn new(config: &NodeConfig, log: Log) -> Self {
        let raft_config = raft::Config {
            id: config.me.raft(),
            election_tick: Timing::ELECTION_TICKS,
            heartbeat_tick: Timing::HEARTBEAT_TICKS,
            min_election_tick: Timing::ELECTION_TICKS,
            max_election_tick: ELECTION_TICKS_MAX,
            // One entry per probe; the node fills the rest of the datagram from its log.
            max_size_per_msg: 0,
            max_inflight_msgs: 1,
            check_quorum: true,
            pre_vote: !mutated!(PreVoteIgnored),
            skip_bcast_commit: true,
            ..raft::Config::default()
        };

        let membership = log.membership().clone();
        let logger = logging::logger(config.me);
        let mut consensus = Self {
            raft: new_raft(&raft_config, log, &logger),
            logger,
            config: raft_config,
            membership,
            me: config.me,
            rng: SmallRng::seed_from_u64(config.seed),
            timeout: ElectionTimeout {
                term: Term::MAX,
                role: StateRole::Follower,
                ticks: 0,
            },
            leaderless_terms: 0,
            verified: Verified::default(),
            staged: Staged::default(),
        };
        consensus.after_step();
        consensus
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.raft.term
    }

    /// The term and vote, which must be persisted before other nodes rely on them.
    pub fn hard_state(&self) -> HardState {
        HardState {
            term: self.raft.term,
            vote: member_id(self.raft.vote),
        }
    }

    /// The current role.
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

    /// The current leader, if known.
    pub fn leader(&self) -> Option<MemberId> {
        member_id(self.raft.leader_id)
    }

    /// The current leader, unless it is this node.
    pub fn other_leader(&self) -> Option<MemberId> {
        self.leader().filter(|leader| *leader != self.me)
    }

    /// The log.
    pub fn log(&self) -> &Log {
        &self.raft.raft_log.store
    }

    /// The log, for changes invisible to `raft`: bodies, compaction and storing unstable entries.
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.raft.raft_log.store
    }

    /// The commit index.
    pub fn commit(&self) -> LogIndex {
        self.raft.raft_log.committed
    }

    /// The highest persisted index.
    pub fn persisted(&self) -> LogIndex {
        self.raft.raft_log.persisted
    }

    /// The highest index that may be executed.
    pub fn applicable_index(&self) -> LogIndex {
        guard!("apply-before-persisted", self.commit() > self.persisted());
        self.commit().min(self.persisted())
    }

    /// Advances Raft's clock by one tick. A sole voter doesn't time out until its log is persisted.
    pub fn tick(&mut self) {
        if self.would_win_unpersisted() {
            guard!("timeout-alone-unpersisted");
            self.raft.election_elapsed = 0;
        }
        self.raft.tick();
        self.after_step();
    }

    /// Returns whether Raft accepted the batch.
    pub(crate) fn propose(&mut self, entries: Vec<AppendEntry>) -> bool {
        // `raft` would forward a follower's proposal, and panics on an empty one.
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
        let accepted = self.raft.step(message).is_ok();
        if accepted {
            self.staged = Staged { first, entries };
        }
        self.after_step();
        accepted
    }

    /// Returns the entries added by the last step. The caller must append them all to the log and
    /// call [`Consensus::mark_stored`] before stepping again.
    pub(crate) fn take_unstable(&mut self) -> Option<Unstable> {
        let Staged {
            first: staged_first,
            mut entries,
        } = std::mem::take(&mut self.staged);
        let unstable = self.raft.raft_log.unstable_entries();
        let &RaftEntry {
            index: first, term, ..
        } = unstable.first()?;
        if entries.is_empty() {
            // `raft` appends a new leader's first entry itself.
            entries.push(AppendEntry {
                entry: Entry::term_start(),
                body: None,
            });
        } else {
            // Skip entries that are already in the log.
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

    pub(crate) fn mark_stored(&mut self) {
        if let Some(last) = self.raft.raft_log.unstable_entries().last() {
            let index = last.index;
            let term = last.term;
            self.raft.raft_log.stable_entries(index, term);
        }
    }

    /// Reports the log as persisted up to `index`. A leader only counts its own copy after this.
    ///
    /// `term` is that of the entry as *written*, so this is a no-op if it has since been replaced.
    pub fn mark_persisted(&mut self, index: LogIndex, term: Term) {
        self.raft.on_persist_entries(index, term);
    }

    /// Reports the log as executed up to `index`.
    pub fn mark_applied(&mut self, index: LogIndex) {
        assert!(
            index <= self.applicable_index(),
            "a node applies only entries that were handed out"
        );
        if index > self.raft.raft_log.applied {
            self.raft.commit_apply(index);
        }
    }

    pub(crate) fn forget_wal_up_to(&mut self, index: LogIndex) {
        self.log_mut().forget_wal_up_to(index);
        // Before campaigning, `raft` reads all entries after `applied`, and panics if one is gone.
        let forgotten = self.log().oldest() - 1;
        self.raft.raft_log.applied = self.raft.raft_log.applied.max(forgotten);
    }

    pub(crate) fn has_unapplied_entries(&self) -> bool {
        self.raft.raft_log.applied + 1 >= self.log().oldest()
    }

    /// Drains the outgoing messages. A follower must persist the votes and entries they confirm
    /// before sending them.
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

    pub(crate) fn recycle_messages(&mut self, messages: Vec<Message>) {
        verify!(
            messages.is_empty() && self.raft.msgs.is_empty(),
            "no message is sent twice, and none is dropped"
        );
        self.raft.msgs = messages;
    }

    pub(crate) fn has_output(&self) -> bool {
        !self.raft.raft_log.unstable_entries().is_empty() || !self.raft.msgs.is_empty()
    }

    fn step(&mut self, message: Message) {
        // Errors indicate stale or unexpected messages, which are normal with datagrams.
        let _ = self.raft.step(message);
        self.after_step();
    }

    /// Stops `raft` from sending entries itself to followers in the Replicate state.
    fn close_windows(&mut self) {
        let peers: Vec<u64> = self.raft.prs().iter().map(|(id, _)| *id).collect();
        for peer in peers {
            self.raft.adjust_max_inflight_msgs(peer, 0);
        }
    }

    /// Updates the election timeout after `raft` may have changed its term, role or leader.
    fn after_step(&mut self) {
        let term = self.raft.term;
        let role = self.raft.state;
        if self.raft.leader_id != INVALID_ID {
            self.leaderless_terms = 0;
        } else if term > self.timeout.term {
            self.leaderless_terms += 1;
        }

        if self.timeout.term != term || self.timeout.role != role {
            // Back off after repeated failed elections. A vote waits for two disks in sequence,
            // which can outlast the normal timeout.
            let doublings = self
                .leaderless_terms
                .saturating_sub(TERMS_BEFORE_BACKOFF)
                .min(ELECTION_BACKOFF_DOUBLINGS_MAX);
            let base_ticks = self
                .rng
                .random_range(Timing::ELECTION_TICKS..2 * Timing::ELECTION_TICKS);
            self.timeout = ElectionTimeout {
                term,
                role,
                ticks: base_ticks << doublings,
            };
            if role == StateRole::Leader {
                self.close_windows();
            }
        }

        // `raft` picks its timeout from the thread RNG, so override it to keep runs reproducible.
        // While there is a leader, use the maximum, because the node detects failures itself.
        let timeout = if self.raft.leader_id == INVALID_ID {
            self.timeout.ticks
        } else {
            ELECTION_TICKS_MAX - 1
        };
        self.raft.set_randomized_election_timeout(timeout);
    }
}

fn member_id(raft_id: u64) -> Option<MemberId> {
    match raft_id {
        INVALID_ID => None,
        id => Some(MemberId::from_raft(id)),
    }
}

impl Consensus {
    /// Appends the entries or queues a rejection. Their bodies must already be available.
    pub(crate) fn step_append(&mut self, from: MemberId, term: Term, append: Append) {
        let count = append.entries.0.len() as u64;
        let empty_entry = |index| RaftEntry {
            term: append.entries_term,
            index,
            ..RaftEntry::default()
        };
        let entries: Vec<RaftEntry> = (append.prev + 1..=append.prev + count)
            .map(empty_entry)
            .collect();

        self.staged = Staged {
            first: append.prev + 1,
            entries: append.entries.0,
        };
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

    /// Handles a heartbeat. Its commit index is withheld, because `raft` would adopt it unchecked.
    pub fn step_heartbeat(&mut self, from: MemberId, term: Term) {
        self.step(Message {
            msg_type: MessageType::MsgHeartbeat,
            from: from.raft(),
            term,
            ..Message::default()
        });
    }

    /// Handles an acknowledgement, which must be from the current term and within our log.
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
            // Clamp the hint to our log. Its term doesn't apply to the clamped index, so pass 0
            // (unknown).
            message.reject_hint = reject.hint.min(self.log().last());
            message.log_term = if reject.hint <= self.log().last() {
                reject.hint_term
            } else {
                0
            };
        }
        self.step(message);
    }

    /// Handles a heartbeat reply from a follower being probed, which may retransmit the probe.
    pub fn step_heartbeat_ack(&mut self, from: MemberId, term: Term) {
        self.step(Message {
            msg_type: MessageType::MsgHeartbeatResponse,
            from: from.raft(),
            term,
            ..Message::default()
        });
    }

    /// Returns a peer's match index, and whether it is in the Replicate state.
    pub fn peer_progress(&self, peer: MemberId) -> Option<(LogIndex, bool)> {
        let progress = self.raft.prs().get(peer.raft())?;
        Some((
            progress.matched,
            progress.state == raft::ProgressState::Replicate,
        ))
    }

    /// The next index to send to a peer, or to probe it with.
    pub fn next_index(&self, peer: MemberId) -> Option<LogIndex> {
        self.raft
            .prs()
            .get(peer.raft())
            .map(|progress| progress.next_idx)
    }

    /// Moves `peer` from Probe to Replicate when it acknowledges `matched` again. `raft` only does
    /// so for a *higher* index, which never comes in an idle group.
    pub fn resume_replication(&mut self, peer: MemberId, matched: LogIndex) {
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

impl Consensus {
    /// The highest index known to match the current leader's log.
    pub fn verified(&self) -> LogIndex {
        guard!(
            "verified-outlives-term",
            self.verified.term != self.term() && self.verified.index > 0
        );
        if self.verified.term == self.term() || mutated!(VerifiedOutlivesTerm) {
            self.verified.index
        } else {
            0
        }
    }

    /// Whether an entry from the current term has been committed.
    pub fn has_committed_in_term(&self) -> bool {
        self.raft.commit_to_current_term()
    }

    /// Commits up to `index`, which another node knew to be committed in term `known_in`. A leader
    /// from an earlier term may be missing those entries, so this node stops following it.
    pub fn commit_known(&mut self, index: LogIndex, known_in: Term) {
        self.catch_up_with_term(known_in);
        self.commit_to(index, None);
    }

    /// Applies a notice from the current term, and returns whether the commit index advanced. See
    /// docs/internals/protocol/invariants.md#notices-commit-only-verified-entries.
    pub fn commit_by_notice(&mut self, commit: LogIndex) -> bool {
        guard!(
            "commit-beyond-verified",
            commit > self.verified().max(self.commit()) && commit <= self.log().last()
        );
        self.commit_to(commit.min(self.verified()), None)
    }

    /// Commits current-term entries persisted by both this node and the leader, which are a
    /// majority if there are exactly three voters (docs/internals/protocol/normal-case.md#commit).
    /// Returns whether the commit index advanced.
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

    /// Returns whether the commit index advanced.
    fn commit_to(&mut self, index: LogIndex, only_in_term: Option<Term>) -> bool {
        // Past the end of the log, `raft` accepts any term as a match and panics. See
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
        if self.verified.term != term {
            self.verified = Verified { term, index: 0 };
        }
        self.verified.index = self.verified.index.max(index);
    }
}

impl Consensus {
    /// Whether this node is the sole voter and its log isn't persisted yet. `raft` panics if a node
    /// wins in that state. With other voters, their votes only arrive once the log is persisted.
    fn would_win_unpersisted(&self) -> bool {
        let is_sole_voter = self.membership.voters().all(|voter| voter == self.me);
        is_sole_voter && !self.is_leader() && self.persisted() < self.log().last()
    }

    /// Starts a pre-vote now. A no-op on a learner, or a sole voter with an unpersisted log.
    pub fn campaign(&mut self) {
        // `raft` would let a learner campaign.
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

    /// The last entry's term and index, in the order that voters compare them.
    pub fn last_term_and_index(&self) -> (Term, LogIndex) {
        let last = self.log().last();
        (self.log().term_at(last).unwrap_or(0), last)
    }

    /// Whether this node is collecting pre-votes.
    pub fn is_pre_candidate(&self) -> bool {
        self.raft.state == StateRole::PreCandidate
    }

    /// Forgets a leader that may have failed, so that this node can vote again.
    pub fn forget_leader(&mut self) {
        if !self.is_leader() {
            self.raft.leader_id = INVALID_ID;
            self.raft.election_elapsed = 0;
            self.after_step();
        }
    }

    /// Abandons a pre-vote so that another candidate can win.
    pub fn abandon_pre_vote(&mut self) {
        if self.is_pre_candidate() {
            self.raft.become_follower(self.term(), INVALID_ID);
            self.after_step();
        }
    }

    /// Returns the election term and vote request, if campaigning. With `transfer`, voters may
    /// grant it even though they still have a leader.
    pub fn vote_request(&self, transfer: bool) -> Option<(Term, Vote)> {
        let is_pre_vote = self.is_pre_candidate();
        if !is_pre_vote && self.raft.state != StateRole::Candidate {
            return None;
        }

        let term = if is_pre_vote {
            self.term() + 1
        } else {
            self.term()
        };
        let (last_term, last) = self.last_term_and_index();
        let (commit, commit_term) = self.raft.raft_log.commit_info();
        let vote = Vote {
            pre: is_pre_vote,
            // A pre-vote means that the election which the leader asked for has failed.
            transfer: transfer && !is_pre_vote,
            last,
            last_term,
            commit,
            commit_term,
        };
        Some((term, vote))
    }

    /// Handles a request to vote in `term`.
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
        // `raft` would count a late pre-vote from an earlier round.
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

    /// Whether to obey a TimeoutNow. Only the current leader may send one, because the resulting
    /// election skips the pre-vote and overrides a live leader.
    pub fn should_obey_timeout_now(&self, from: MemberId, term: Term) -> bool {
        guard!(
            "timeout-now-of-other-term",
            term != self.term() && self.leader() == Some(from)
        );
        guard!(
            "timeout-now-from-non-leader",
            term == self.term() && self.leader() != Some(from)
        );

        let is_from_leader = term == self.term() && self.leader() == Some(from);
        is_from_leader || mutated!(AnyTimeoutNowObeyed)
    }

    /// Campaigns immediately if this node [obeys](Self::should_obey_timeout_now) the sender.
    pub fn step_timeout_now(&mut self, from: MemberId, term: Term) {
        if self.should_obey_timeout_now(from, term) {
            self.step(Message {
                msg_type: MessageType::MsgTimeoutNow,
                from: from.raft(),
                term,
                ..Message::default()
            });
        }
    }

    /// Marks all followers as active, so that the leader passes its next quorum check.
    pub fn mark_followers_active(&mut self) {
        for (_, progress) in self.raft.mut_prs().iter_mut() {
            progress.recent_active = true;
        }
    }

    /// Resets a follower's election timer when its leader is known to be alive by other means.
    /// Otherwise `raft` would grant votes once it expires.
    pub fn reset_election_timer(&mut self) {
        if self.other_leader().is_some() {
            self.raft.election_elapsed = 0;
        }
    }

    /// Transfers leadership once `to` has caught up.
    pub fn transfer_leadership(&mut self, to: MemberId) {
        if self.is_leader() && self.raft.prs().get(to.raft()).is_some() {
            self.step(Message {
                msg_type: MessageType::MsgTransferLeader,
                from: to.raft(),
                ..Message::default()
            });
        }
    }

    /// Whether a leader transfer is in progress, during which proposals are refused.
    pub fn is_transferring(&self) -> bool {
        self.raft.lead_transferee.is_some()
    }
}

impl Consensus {
    /// The membership used to count votes and acknowledgements.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The latest committed membership.
    pub fn committed_membership(&self) -> &Membership {
        self.log().membership_at(self.commit())
    }

    /// Whether the latest membership is uncommitted.
    pub fn is_membership_uncommitted(&self) -> bool {
        self.log().membership_since() > self.commit()
    }

    /// The latest settings, committed or not.
    pub fn settings(&self) -> &Settings {
        self.log().settings()
    }

    /// The latest committed settings.
    pub fn committed_settings(&self) -> &Settings {
        self.log().settings_at(self.commit())
    }

    /// Whether this node is a voter.
    pub fn is_voter(&self) -> bool {
        self.raft.promotable()
    }

    /// Reconfigures `raft` with the log's latest membership, and returns whether it changed. Call
    /// this after storing unstable entries.
    ///
    /// A leader's log only grows, so it applies the change incrementally and keeps its followers'
    /// progress. Other nodes rebuild `raft`, since changes may have been truncated or batched.
    pub fn sync_membership(&mut self) -> bool {
        let next = self.log().membership();
        if *next == self.membership {
            return false;
        }

        let next = next.clone();
        let previous = std::mem::replace(&mut self.membership, next);
        if self.is_leader() {
            let change = conf_change(&previous, &self.membership);
            // `raft` takes an empty change to mean leaving a joint membership, so skip changes that
            // only affect addresses.
            let affects_raft = previous.is_joint() || !change.changes.is_empty();
            if affects_raft {
                self.raft
                    .apply_conf_change(&change)
                    .expect("a leader proposes only valid changes of its current membership");
            }
            self.close_windows();
        } else {
            self.rebuild(self.raft.raft_log.applied);
        }
        true
    }

    /// Replaces the log after installing a snapshot. See [`Consensus::commit_known`] for
    /// `known_in`.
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

        // Queued messages and the verified index refer to the old log.
        self.raft.msgs.clear();
        guard!(
            "verified-outlives-log",
            self.verified.term == self.term() && self.verified.index > 0
        );
        self.verified = Verified::default();

        self.rebuild(index);
        // The log is just the snapshot, which is already persisted.
        self.raft.raft_log.persisted = index;
    }

    fn catch_up_with_term(&mut self, term: Term) {
        if term > self.term() {
            guard!("commit-known-in-later-term");
            self.raft.become_follower(term, INVALID_ID);
            self.after_step();
        }
    }

    /// Appends an entry in a new term without a leader, when an operator recovers the group from
    /// this node alone.
    pub fn append_for_recovery(&mut self, record: LogRecord) {
        self.raft.become_follower(record.term, INVALID_ID);
        self.log_mut().append(record);
        self.membership = self.log().membership().clone();
        self.rebuild(self.raft.raft_log.applied);
    }

    /// Rebuilds `raft` from the log, as a follower.
    fn rebuild(&mut self, applied: LogIndex) {
        let hard_state = self.hard_state();
        let mut log = std::mem::replace(self.log_mut(), Log::new(Membership::default()));
        log.resume_from(hard_state, self.raft.raft_log.committed);
        let last = log.last();

        let config = raft::Config {
            applied,
            ..self.config.clone()
        };
        let mut raft = new_raft(&config, log, &self.logger);

        let old = &mut self.raft;
        raft.leader_id = old.leader_id;
        raft.election_elapsed = old.election_elapsed;
        raft.raft_log.persisted = old.raft_log.persisted.min(last);
        raft.msgs = std::mem::take(&mut old.msgs);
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

fn new_raft(config: &raft::Config, log: Log, logger: &slog::Logger) -> Raft<Log> {
    Raft::new(config, log, logger)
        .expect("the configuration is valid, and reading the log in memory cannot fail")
}

/// Translates the difference between two consecutive memberships into a `raft` change.
fn conf_change(before: &Membership, after: &Membership) -> ConfChangeV2 {
    let is_learner =
        |membership: &Membership, id| membership.learners().any(|learner| learner == id);
    let mut change = ConfChangeV2::default();
    if before.is_joint() {
        // An empty change leaves the joint configuration.
        return change;
    }

    let mut push_change = |change_type, id: MemberId| {
        change.changes.push(ConfChangeSingle {
            change_type,
            node_id: id.raft(),
            ..ConfChangeSingle::default()
        });
    };

    for (id, member) in &after.members {
        match member.role {
            MemberRole::Joining => push_change(ConfChangeType::AddNode, *id),
            MemberRole::Leaving => push_change(ConfChangeType::RemoveNode, *id),
            MemberRole::Learner { .. } if !is_learner(before, *id) => {
                push_change(ConfChangeType::AddLearnerNode, *id)
            }
            MemberRole::Learner { .. } | MemberRole::Voter => {}
        }
    }
    for id in before.members.keys().filter(|id| after.get(**id).is_none()) {
        push_change(ConfChangeType::RemoveNode, *id);
    }

    if after.is_joint() {
        change.transition = ConfChangeTransition::Explicit;
    }
    change
}
