//! Compares the hashes that replicas have computed at equal log indices
//! (docs/internals/protocol/divergence.md#replicas-that-differ).
//!
//! The inputs are the hashes of this node and those that other members report, in any order and
//! with any losses. The output is a [`Verdict`] on the newest index for which there is one. Memory
//! is bounded by [`KEPT_MAX`] hashes for each member.

use std::collections::{BTreeMap, VecDeque};

use crate::config::Program;
use crate::id::{LogIndex, MemberId};
use crate::membership::Membership;
use crate::message::StateHash;

/// Number of recent state hashes kept for each member. A replica that lags further behind is
/// compared when it has caught up.
const KEPT_MAX: usize = 16;

/// Hashes of the replicated state after a log entry, as the applier computes them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateDigest {
    /// Index of the last log entry that was applied to the hashed state.
    pub index: LogIndex,
    /// Version of the service that the cluster runs after the log entry at `index`; 0 if no entry
    /// has set a version yet.
    pub version: u32,
    /// Hash of the sessions, timers and settings, and of all output to clients since the first log
    /// entry: replies to writes, and pushed messages. It also covers the initial state of a typed
    /// service. Every executable that supports the service version `version` computes the same
    /// hash.
    pub replies: u64,
    /// The service's [`state_hash`](crate::StateMachine::state_hash).
    pub state: Option<u64>,
    /// Whether `state` is the library's [hash of the key-value tables](crate::table::Summary) in
    /// which the active service version stores its data. If false, the service has computed `state`
    /// itself.
    pub is_of_tables: bool,
}

impl StateDigest {
    /// Returns these hashes in a form that replicas running another release can compare with their
    /// own. `program` is the release that computed them.
    ///
    /// The state hash is left out if `program` has a later service version than the cluster has
    /// activated. Such a program may hash an equal state differently, and its new fields may differ
    /// between replicas until activation. A hash of the service's key-value tables is kept anyway,
    /// because all releases compute it alike. This exception applies only once the cluster has
    /// activated a version; before that, each release has its own tables.
    pub(crate) fn comparable(self, program: Program) -> StateHash {
        let state = self
            .state
            .filter(|_| self.version == program.version || self.is_of_tables && self.version > 0);
        StateHash {
            index: self.index,
            replies: self.replies,
            state,
            is_of_tables: self.is_of_tables,
            program,
        }
    }
}

/// Result of comparing the hashes of one replica with those of the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// A quorum has the same hashes as this replica. The value holds those hashes. Its `state`
    /// field is `None` if this replica has no hash of the service's state, or too few voters have
    /// reported a comparable one.
    Confirmed(StateHash),
    /// A quorum agrees on a hash that differs from this replica's.
    Diverged,
    /// Hashes differ, and none of them has a quorum so far.
    Disputed,
}

/// The recent hashes of each member's replicated state, oldest first. They are compared to detect a
/// replica that has diverged.
#[derive(Debug, Default)]
pub(crate) struct StateDigests(BTreeMap<MemberId, VecDeque<StateHash>>);

impl StateDigests {
    /// Records a state hash of `member`. It replaces the member's hashes at the same or a later
    /// index, because a restarted member executes entries again.
    pub(crate) fn add(&mut self, member: MemberId, hash: StateHash) {
        let kept = self.0.entry(member).or_default();
        kept.retain(|earlier| earlier.index < hash.index);
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(hash);
    }

    /// Removes the state hashes of all members for which `keeps` returns false.
    pub(crate) fn retain(&mut self, keeps: impl Fn(MemberId) -> bool) {
        self.0.retain(|member, _| keeps(*member));
    }

    pub(crate) fn newest(&self, member: MemberId) -> Option<StateHash> {
        self.0.get(&member)?.back().copied()
    }

    pub(crate) fn at(&self, member: MemberId, index: LogIndex) -> Option<&StateHash> {
        self.0.get(&member)?.iter().find(|hash| hash.index == index)
    }

    /// Compares the state hashes of replica `me` with those of the other members, at log indexes of
    /// at least `from`. Returns the newest index at which a quorum has equal hashes, and whether
    /// `me` agrees with that quorum. If there is no such index, returns the oldest index at which
    /// the hashes conflict, if any.
    pub(crate) fn judge(
        &self,
        me: MemberId,
        from: LogIndex,
        members: &Membership,
    ) -> Option<(LogIndex, Verdict)> {
        let mut dispute = None;
        for own in self
            .0
            .get(&me)?
            .iter()
            .rev()
            .take_while(|own| own.index >= from)
        {
            let vote = |part: &dyn Fn(&StateHash) -> _| self.vote(own, part, members);
            let verdict = match (
                vote(&|hash| Some(hash.replies)),
                vote(&|hash| hash.state_like(own)),
            ) {
                (Vote::Lost, _) | (_, Vote::Lost) => Verdict::Diverged,
                (Vote::Won, Vote::Won) => Verdict::Confirmed(*own),
                (Vote::Won, Vote::Open) => Verdict::Confirmed(StateHash {
                    state: None,
                    ..*own
                }),
                (Vote::Split, _) | (_, Vote::Split) => {
                    dispute = Some((own.index, Verdict::Disputed));
                    continue;
                }
                (Vote::Open, _) => continue,
            };
            let agrees = |member| {
                self.at(member, own.index)
                    .is_some_and(|hash| hash.replies == own.replies)
            };
            verify!(
                verdict == Verdict::Diverged || members.is_quorum(agrees),
                "a quorum has each confirmed hash"
            );
            return Some((own.index, verdict));
        }
        dispute
    }

    /// Returns whether a quorum agrees with this replica about its state at the log index of `own`.
    /// `own` holds several hashes, and `part` selects the hash to compare. A voter in `members`
    /// that has not reported that hash abstains.
    fn vote(
        &self,
        own: &StateHash,
        part: &dyn Fn(&StateHash) -> Option<u64>,
        members: &Membership,
    ) -> Vote {
        let Some(mine) = part(own) else {
            return Vote::Open;
        };
        let part_of = |member| self.at(member, own.index).and_then(part);
        let has_quorum = |hash| members.is_quorum(|member| part_of(member) == Some(hash));
        if has_quorum(mine) {
            return Vote::Won;
        }
        let mut others = members
            .voters()
            .filter_map(part_of)
            .filter(|hash| *hash != mine)
            .peekable();
        if others.peek().is_none() {
            Vote::Open
        } else if others.any(has_quorum) || mutated!(MinorityConvicts) {
            Vote::Lost
        } else {
            Vote::Split
        }
    }

    /// Checks whether a software upgrade can explain why some members' state hashes at `index`
    /// differ from that of `me`. If so, returns one such member and the program (service version
    /// and build) that it runs.
    ///
    /// An upgrade explains the difference in two cases. Either a quorum has both a different hash
    /// and a different program, or every member with a different hash runs a different program.
    pub(crate) fn other_program(
        &self,
        me: MemberId,
        index: LogIndex,
        members: &Membership,
    ) -> Option<(MemberId, Program)> {
        let own = self.at(me, index)?;
        let rival = |member| {
            self.at(member, index)
                .filter(|of| of.contradicts(own))
                .map(|of| of.program)
        };
        let is_other = |member| rival(member).is_some_and(|program| program != own.program);
        let is_explained =
            members.is_quorum(is_other) || self.0.keys().all(|of| rival(*of) != Some(own.program));
        let other = *self
            .0
            .keys()
            .find(|member| is_explained && is_other(**member))?;
        Some((other, rival(other)?))
    }

    /// Compares the state hashes of two members at the newest log index for which both have a hash.
    /// Returns that index if the hashes differ.
    pub(crate) fn newest_difference(&self, one: MemberId, two: MemberId) -> Option<LogIndex> {
        let (first, second) = self
            .0
            .get(&one)?
            .iter()
            .rev()
            .find_map(|hash| Some((hash, self.at(two, hash.index)?)))?;
        first.contradicts(second).then_some(first.index)
    }
}

/// Result of comparing one hash of this replica with the hashes of the voters.
#[derive(Clone, Copy)]
enum Vote {
    /// A quorum has the same hash as this replica.
    Won,
    /// A quorum agrees on a hash that differs from this replica's.
    Lost,
    /// No hash has a quorum, and at least one voter's hash differs from this replica's.
    Split,
    /// Undecided: this replica has no such hash, or too few voters have reported theirs and none of
    /// those differs.
    Open,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};

    #[test]
    fn only_the_newest_hashes_are_kept_and_a_restart_replaces_them() {
        let member = MemberId::new(NodeId(1), Incarnation(1));
        let mut all = StateDigests::default();
        let hash = |index, replies| StateHash {
            index,
            replies,
            ..StateHash::default()
        };
        for index in 0..=KEPT_MAX as u64 {
            all.add(member, hash(index, 1));
        }
        assert_eq!(all.0[&member].len(), KEPT_MAX);
        all.add(member, hash(2, 7));
        assert_eq!(all.0[&member], [hash(1, 1), hash(2, 7)]);
    }

    #[test]
    fn only_a_program_of_the_version_in_force_reports_a_hash_of_the_state() {
        let digest = StateDigest {
            index: 5,
            version: 1,
            replies: 6,
            state: Some(7),
            is_of_tables: false,
        };
        let states = [1, 2].map(|version| digest.comparable(Program { version, build: 0 }).state);
        assert_eq!(states, [Some(7), None]);
    }
}
