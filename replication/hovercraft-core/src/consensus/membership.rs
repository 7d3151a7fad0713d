//! Membership changes, and replacement of the log by a snapshot.

use raft::INVALID_ID;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::{Consensus, make};
use crate::id::{LogIndex, MemberId, Term};
use crate::log::{Log, LogRecord};
use crate::membership::{MemberRole, Membership};

impl Consensus {
    /// The membership by which this node counts votes and acknowledgements.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Whether this node votes.
    pub fn is_voter(&self) -> bool {
        self.raft.promotable()
    }

    /// Adopts the latest membership of the log. Returns whether it differs from the one used
    /// before.
    ///
    /// Must be called when the log holds all entries of `Consensus::take_unstable`. The log of a
    /// leader only grows, so a leader passes the change to the `raft` crate, which keeps its
    /// knowledge of the followers.
    ///
    /// On any other node the crate's state is created again from the log. There a change may have
    /// been taken back, or several may have arrived at once. Nothing is lost, because a follower
    /// has no knowledge of other nodes.
    pub fn follow_membership(&mut self) -> bool {
        let next = if mutated!(MembershipWhenCommitted) {
            self.log().membership_at(self.commit())
        } else {
            self.log().membership()
        };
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
            if concerns_votes && !(mutated!(JointHalfIgnored) && before.is_joint()) {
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
        self.verified = (0, 0);
        self.remake(index);
        // The log ends with the snapshot, which is persisted.
        self.raft.raft_log.persisted = index;
    }

    pub(super) fn catch_up_with_term(&mut self, term: Term) {
        if term > self.term() {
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
        let mut raft = make(&raft::Config { applied, ..self.config.clone() }, log);
        let before = &mut self.raft;
        raft.leader_id = before.leader_id;
        raft.election_elapsed = before.election_elapsed;
        raft.raft_log.persisted = before.raft_log.persisted.min(last);
        raft.msgs = std::mem::take(&mut before.msgs);
        self.raft = raft;
        self.after_step();
    }
}

/// The change from one membership to the next in the form of the `raft` crate.
fn change(before: &Membership, after: &Membership) -> ConfChangeV2 {
    let is_learner = |membership: &Membership, id| membership.learners().any(|learner| learner == id);
    let mut change = ConfChangeV2::default();
    if before.is_joint() {
        // An empty change ends the joint configuration.
        return change;
    }
    let mut add = |change_type, id: MemberId| {
        change.changes.push(ConfChangeSingle { change_type, node_id: id.raft(), ..ConfChangeSingle::default() });
    };
    for (id, member) in &after.members {
        match member.role {
            MemberRole::Joining => add(ConfChangeType::AddNode, *id),
            MemberRole::Leaving => add(ConfChangeType::RemoveNode, *id),
            MemberRole::Learner { .. } if !is_learner(before, *id) && mutated!(LearnerCounted) => {
                add(ConfChangeType::AddNode, *id);
            }
            MemberRole::Learner { .. } if !is_learner(before, *id) => add(ConfChangeType::AddLearnerNode, *id),
            MemberRole::Learner { .. } | MemberRole::Voter => {}
        }
    }
    for id in before.members.keys().filter(|id| after.get(**id).is_none()) {
        add(ConfChangeType::RemoveNode, *id);
    }
    if after.is_joint() && !mutated!(JointHalfIgnored) {
        change.transition = ConfChangeTransition::Explicit;
    }
    change
}
