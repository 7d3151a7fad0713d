//! Changes the membership of the group and its leader, as operators demand (protocol.md §7.5,
//! §7.6). [`crate::membership`] says what the next membership of a change is; this module decides
//! when a leader proposes it.

use std::collections::BTreeSet;

use bytes::Bytes;
use r2p2::Instant;

use super::Node;
use crate::config::Mode;
use crate::entry::Entry;
use crate::id::{Incarnation, LogIndex, MemberId, NodeId};
use crate::log::LogRecord;
use crate::membership::{Addresses, ChangeError, MemberRole, Membership};
use crate::message::AppendEntry;
use crate::settings::SettingError;

/// Number of terms that a node skips when it continues alone. The members that it lost may have
/// elected leaders in the meantime.
const RECOVERY_TERMS: u64 = 1 << 20;

/// Role of a learner that becomes a voter as soon as it has caught up.
const WANTS_VOTE: MemberRole = MemberRole::Learner { promote: true };

/// Reason why a node does not carry out a command about its group.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// Only the leader can carry out the command.
    #[error("this node does not lead; {}", leader.map_or("no leader is known, try again".to_owned(), |leader| format!("node {leader} does")))]
    NotLeader {
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The leader was elected only just now, or is transferring leadership.
    #[error("this node has only just been elected, or is transferring leadership; try again")]
    NotNow,
    /// The membership does not permit the change.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The setting cannot be changed in this way.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The entry cannot be skipped.
    #[error("entry {index} cannot be skipped: {reason}")]
    CannotSkip {
        /// Index of the entry.
        index: LogIndex,
        /// The reason.
        reason: String,
    },
    /// The group still has a majority.
    #[error(
        "node {leader} leads, so this group has a majority and there is nothing to recover. Requests that the other nodes \
         acknowledge would be lost. Remove the lost nodes with `hovercraft cluster remove`"
    )]
    NotLost {
        /// The leader that this node follows.
        leader: NodeId,
    },
    /// The node has no log.
    #[error("an unreplicated node has no group")]
    Unreplicated,
}

impl Node {
    /// Adds a node to the group as a learner. With `promote` it becomes a voter when it has caught
    /// up.
    ///
    /// Call it repeatedly until it returns the identity of the new member. That is known when the
    /// change is committed.
    ///
    /// `after` is the last incarnation that the node remembers of itself, 0 if there is none. If
    /// that incarnation is still a member, it is removed first, because it will not come back
    /// (protocol.md §7.5).
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn admit(
        &mut self,
        now: Instant,
        node: NodeId,
        addresses: Addresses,
        promote: bool,
        after: Incarnation,
    ) -> Result<Option<MemberId>, CommandError> {
        self.may_change()?;
        match self.membership().of_node(node).map(|(id, _)| id) {
            Some(member) if member.incarnation() > after => {
                let is_committed = self.committed_membership().get(member).is_some();
                Ok(is_committed.then_some(member))
            }
            Some(_) => {
                let next = self.membership().without(node)?.awaiting([node]);
                self.propose_removal(now, node, &next).map(|()| None)
            }
            None => {
                let (_, next) = self.membership().with_learner(node, addresses, promote, after)?;
                self.propose_membership(now, &next)?;
                Ok(None)
            }
        }
    }

    /// Removes a node from the group. A leader does not remove itself: it transfers leadership and
    /// returns [`CommandError::NotNow`]; the next leader must be told again.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn remove(&mut self, now: Instant, node: NodeId) -> Result<(), CommandError> {
        self.may_change()?;
        let next = self.membership().without(node)?;
        self.propose_removal(now, node, &next)
    }

    fn propose_removal(&mut self, now: Instant, node: NodeId, next: &Membership) -> Result<(), CommandError> {
        if node == self.config.me.node() {
            self.transfer_to_voter(now);
            return Err(CommandError::NotNow);
        }
        self.propose_membership(now, next)
    }

    /// Continues alone, because an operator has decided that the majority of the group is lost
    /// forever (protocol.md §7.5).
    ///
    /// Everything in this node's log counts as committed. Requests that the other members have
    /// acknowledged without this node are lost. All other members are removed, and are told so if
    /// they come back.
    ///
    /// # Errors
    /// [`CommandError::NotLost`] if this node follows a leader.
    pub fn recover(&mut self, now: Instant) -> Result<(), CommandError> {
        if self.config.mode == Mode::Unreplicated {
            return Err(CommandError::Unreplicated);
        }
        if let Some(leader) = self.consensus.leader() {
            return Err(CommandError::NotLost { leader: leader.node() });
        }
        let me = self.config.me;
        let alone = self.membership().alone(me).ok_or(ChangeError::Unknown(me.node()))?;
        tracing::warn!(
            node = %me.node(),
            last = self.consensus.log().last(),
            members = ?self.membership().members.keys(),
            "continuing alone, as commanded; requests that other nodes acknowledged without this node are lost"
        );
        let body = Bytes::from(alone.emit());
        let entry = Entry::membership(body.len(), self.consensus.log().time_at(self.consensus.log().last()));
        self.persistence.changed_from(self.consensus.log().last() + 1);
        let record = LogRecord { term: self.consensus.term() + RECOVERY_TERMS, entry, body, at: now };
        self.consensus.append_alone(record);
        // The lost majority may have replaced these entries, and granted the same lock to another
        // client. So their replies and messages reach no client of the former cluster.
        if !mutated!(RecoveredTailAnswered) {
            self.execution.restored = self.consensus.log().last();
        }
        self.counters.recoveries += 1;
        self.found_cluster();
        self.accept_old_copy();
        self.accept_diverged_state();
        self.roster.invalidate();
        self.advance(now);
        self.campaign(now);
        Ok(())
    }

    /// Transfers leadership to a voter: to the node `to`, or to the follower with the longest log.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn request_transfer(&mut self, now: Instant, to: Option<NodeId>) -> Result<(), CommandError> {
        self.must_lead()?;
        match to {
            None => self.transfer_to_voter(now),
            Some(to) if to == self.config.me.node() => {}
            Some(to) => {
                let (id, member) = self.membership().of_node(to).ok_or(ChangeError::Unknown(to))?;
                if !member.role.is_incoming() {
                    return Err(ChangeError::NotCaughtUp(id).into());
                }
                self.transfer_leadership(now, id);
            }
        }
        Ok(())
    }

    /// Takes the next step of the change that is under way, or promotes a learner that has caught
    /// up. Only a leader does so.
    pub(super) fn advance_membership(&mut self, now: Instant) {
        let membership = self.consensus.membership();
        let is_idle = !membership.is_joint() && !membership.members.values().any(|member| member.role == WANTS_VOTE);
        if is_idle || self.may_change().is_err() || mutated!(ChangeNotCompleted) {
            return;
        }
        let membership = self.consensus.membership();
        if let Some(next) = membership.settled() {
            if next.get(self.config.me).is_none() && !mutated!(LeaderRemovesItself) {
                // Otherwise it would lead a group to which it does not belong, and the `raft` crate
                // would panic.
                self.transfer_to_voter(now);
            } else {
                _ = self.propose_membership(now, &next);
            }
            return;
        }
        let last = self.consensus.log().last();
        let (fresh, lag_max) = (self.config.timing.fresh, self.config.limits.batch_entries_max as u64);
        let Some(leading) = &self.leading else { return };
        let ready = membership
            .members
            .iter()
            .filter(|(_, member)| member.role == WANTS_VOTE)
            .find(|(id, _)| leading.has_caught_up(**id, now, fresh, last, lag_max));
        if let Some(next) = ready.and_then(|(id, _)| membership.promoting(*id).ok()) {
            _ = self.propose_membership(now, &next);
        }
    }

    /// Whether the latest membership in the log is not committed yet.
    pub(super) fn is_membership_uncommitted(&self) -> bool {
        self.consensus.log().membership_since() > self.consensus.commit()
    }

    /// Proposes a membership, if the leader has lately heard a quorum of its voters.
    pub(super) fn propose_membership(&mut self, now: Instant, next: &Membership) -> Result<(), CommandError> {
        let within = self.config.timing.election_min();
        let Some(leading) = &self.leading else { return Err(CommandError::NotLeader { leader: None }) };
        let heard: BTreeSet<MemberId> = leading.acknowledging(now, within).chain([self.config.me]).collect();
        if !next.is_quorum(|id| heard.contains(&id)) && !mutated!(ChangeWithoutQuorum) {
            let removed = self.membership().members.iter().find(|(id, member)| {
                next.get(**id).is_none_or(|then| then.role == MemberRole::Leaving && then.role != member.role)
            });
            let voters: Vec<MemberId> = next.incoming().collect();
            let heard_voters = voters.iter().filter(|id| heard.contains(id)).count();
            let about = removed.map_or(self.config.me, |(id, _)| *id);
            return Err(ChangeError::NoQuorum(about, heard_voters, voters.len()).into());
        }
        let body = next.emit();
        let entry = Entry::membership(body.len(), leading.time(now));
        if !self.consensus.propose(vec![AppendEntry { entry, body: Some(body.into()) }]) {
            return Err(CommandError::NotNow);
        }
        self.counters.memberships_proposed += 1;
        self.advance(now);
        self.is_unsettled = true;
        Ok(())
    }

    pub(super) fn must_lead(&self) -> Result<(), CommandError> {
        if self.config.mode == Mode::Unreplicated {
            return Err(CommandError::Unreplicated);
        }
        if self.leading.is_none() {
            return Err(CommandError::NotLeader { leader: self.consensus.leader().map(MemberId::node) });
        }
        Ok(())
    }

    /// Whether this node may propose a membership. Only one change may be under way, and an entry
    /// of this leader's term must be committed: before that it does not know which changes earlier
    /// leaders have committed.
    pub(super) fn may_change(&self) -> Result<(), CommandError> {
        self.must_lead()?;
        let is_under_way = self.is_membership_uncommitted() && !mutated!(TwoChangesAtOnce);
        let knows_changes = self.consensus.commit_is_current() || mutated!(ChangeBeforeOwnEntry);
        if self.consensus.is_transferring() || !self.persistence.is_term_safe() || !knows_changes {
            return Err(CommandError::NotNow);
        }
        if is_under_way { Err(ChangeError::UnderWay.into()) } else { Ok(()) }
    }

    fn transfer_to_voter(&mut self, now: Instant) {
        let fresh = self.config.timing.fresh;
        let membership = self.consensus.membership();
        let Some(leading) = &self.leading else { return };
        if let Some(to) = leading.successor(now, fresh, |id| membership.may_lead(id)) {
            self.transfer_leadership(now, to);
        }
    }
}
