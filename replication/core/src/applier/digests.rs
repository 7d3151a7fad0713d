//! Detects divergence from state hashes, whose reports may be lost or reordered. See
//! docs/internals/protocol/divergence.md#replicas-that-differ.

use std::collections::{BTreeMap, VecDeque};

use crate::config::BuildInfo;
use crate::id::{LogIndex, MemberId};
use crate::membership::Membership;
use crate::message::StateHash;

/// A replica that lags by more hashes than this is only compared once it has caught up.
const HISTORY_MAX: usize = 16;

/// Hashes of the replicated state at a log index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateDigest {
    /// Index of the last applied entry.
    pub index: LogIndex,
    /// The active service version, or 0 if no entry has set one yet.
    pub version: u32,
    /// Hash of the sessions, timers and settings, every write reply and event since the first
    /// entry, and a typed service's initial state. All builds that support `version` agree on it.
    pub replies: u64,
    /// The service's [`state_hash`](crate::StateMachine::state_hash).
    pub state: Option<u64>,
    /// Whether `state` is the library's [table hash](crate::service::table::Summary) rather than the
    /// service's own.
    pub is_table_hash: bool,
    /// The hash of the service's plain fields.
    pub fields: FieldDigest,
}

/// The part of a [`StateDigest`] that covers a typed service's fields outside its tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldDigest {
    /// They weren't examined this time.
    Skipped,
    /// Replicas don't compare them, usually because the service hashes its own state.
    Absent,
    /// They were encoded in the active version's layout, so all builds agree on the result.
    Hashed {
        /// Hash of the encoding.
        hash: u64,
        /// Its length in bytes.
        len: usize,
        /// `false` in format 1, where a difference is only reported.
        is_binding: bool,
    },
}

impl StateDigest {
    /// Returns the hashes to report to peers, omitting the state hash if other builds couldn't
    /// compare it.
    ///
    /// A build newer than the active version may hash equal states differently, and its new fields
    /// may differ between replicas until activation. Table hashes, however, are the same in all
    /// builds once any version is active.
    pub(crate) fn to_comparable(self, build_info: BuildInfo) -> StateHash {
        let is_build_active = self.version == build_info.version;
        let is_comparable = is_build_active || (self.is_table_hash && self.version > 0);
        let state = if is_comparable { self.state } else { None };
        StateHash {
            index: self.index,
            replies: self.replies,
            state,
            is_table_hash: self.is_table_hash,
            fields: match self.fields {
                FieldDigest::Hashed { hash, .. } => Some(hash),
                FieldDigest::Skipped | FieldDigest::Absent => None,
            },
            build_info,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// A quorum agrees with this replica. `state` is `None` if only the reply hash was confirmed.
    Confirmed(StateHash),
    Diverged,
    /// The hashes differ, and none has a quorum yet.
    Disputed,
}

/// Each member's recent hashes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct StateDigests(BTreeMap<MemberId, VecDeque<StateHash>>);

impl StateDigests {
    /// Records a member's hash.
    ///
    /// Discards any hash at the same or a later index, because a restarted member replays entries.
    pub(crate) fn add(&mut self, member: MemberId, hash: StateHash) {
        let history = self.0.entry(member).or_default();
        history.retain(|earlier| earlier.index < hash.index);
        if history.len() == HISTORY_MAX {
            history.pop_front();
        }
        history.push_back(hash);
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(MemberId) -> bool) {
        self.0.retain(|member, _| keep(*member));
    }

    pub(crate) fn newest(&self, member: MemberId) -> Option<StateHash> {
        self.0.get(&member)?.back().copied()
    }

    pub(crate) fn hash_at(&self, member: MemberId, index: LogIndex) -> Option<&StateHash> {
        self.0.get(&member)?.iter().find(|hash| hash.index == index)
    }

    /// Judges our hashes since index `from`: the newest one that a quorum has decided, or else the
    /// oldest dispute.
    pub(crate) fn verdict(
        &self,
        me: MemberId,
        from: LogIndex,
        members: &Membership,
    ) -> Option<(LogIndex, Verdict)> {
        let newest_first = self.0.get(&me)?.iter().rev();
        let mut dispute = None;
        for ours in newest_first.take_while(|ours| ours.index >= from) {
            let vote_on = |select: &dyn Fn(&StateHash) -> _| self.vote(ours, select, members);
            let replies_vote = vote_on(&|hash| Some(hash.replies));
            let state_vote = vote_on(&|hash| hash.comparable_state(ours));

            let verdict = match (replies_vote, state_vote) {
                (Vote::QuorumDisagrees, _) | (_, Vote::QuorumDisagrees) => Verdict::Diverged,
                (Vote::QuorumAgrees, Vote::QuorumAgrees) => Verdict::Confirmed(*ours),
                // During an upgrade, too few replicas may report a comparable state hash. Ours is
                // left out, or a later replay would be checked against a hash that no quorum has
                // confirmed.
                (Vote::QuorumAgrees, Vote::Undecided) => Verdict::Confirmed(StateHash {
                    state: None,
                    ..*ours
                }),
                // Keep looking, because an older hash may have a verdict.
                (Vote::Split, _) | (_, Vote::Split) => {
                    dispute = Some((ours.index, Verdict::Disputed));
                    continue;
                }
                (Vote::Undecided, _) => continue,
            };

            let agrees = |member| {
                self.hash_at(member, ours.index)
                    .is_some_and(|hash| hash.replies == ours.replies)
            };
            verify!(
                verdict == Verdict::Diverged || members.is_quorum(agrees),
                "a quorum has each confirmed hash"
            );
            return Some((ours.index, verdict));
        }

        dispute
    }

    /// Voters that haven't reported the hash picked by `select` abstain.
    fn vote(
        &self,
        ours: &StateHash,
        select: &dyn Fn(&StateHash) -> Option<u64>,
        members: &Membership,
    ) -> Vote {
        let Some(our_hash) = select(ours) else {
            return Vote::Undecided;
        };
        let hash_of = |member| self.hash_at(member, ours.index).and_then(select);
        let has_quorum = |hash| members.is_quorum(|member| hash_of(member) == Some(hash));
        if has_quorum(our_hash) {
            return Vote::QuorumAgrees;
        }

        // A single dissenter proves nothing, because it may be the one that has diverged. Only a
        // quorum that agrees on another hash convicts us.
        let mut dissenting = members
            .voters()
            .filter_map(hash_of)
            .filter(|hash| *hash != our_hash)
            .peekable();
        if dissenting.peek().is_none() {
            Vote::Undecided
        } else if dissenting.any(has_quorum) || mutated!(MinorityConvicts) {
            Vote::QuorumDisagrees
        } else {
            Vote::Split
        }
    }

    /// Returns the newest index since `from` at which every voter has reported, and no hash has a
    /// quorum. Waiting can't end such a dispute.
    pub(crate) fn deadlock(
        &self,
        me: MemberId,
        from: LogIndex,
        members: &Membership,
    ) -> Option<LogIndex> {
        let is_deadlocked = |ours: &StateHash, select: &dyn Fn(&StateHash) -> Option<u64>| {
            let has_reported = |voter| self.hash_at(voter, ours.index).and_then(select).is_some();
            members.voters().all(has_reported)
                && matches!(self.vote(ours, select, members), Vote::Split)
        };

        let newest_first = self.0.get(&me)?.iter().rev();
        let mut recent = newest_first.take_while(|ours| ours.index >= from);
        let found = recent.find(|ours| {
            is_deadlocked(ours, &|hash| Some(hash.replies))
                || is_deadlocked(ours, &|hash| hash.comparable_state(ours))
        });
        Some(found?.index)
    }

    /// If an upgrade could explain a mismatch at `index`, returns a disagreeing member and its
    /// build.
    ///
    /// That is the case if a quorum disagrees and runs another build, or if every member that
    /// disagrees runs another build.
    pub(crate) fn find_other_build(
        &self,
        me: MemberId,
        index: LogIndex,
        members: &Membership,
    ) -> Option<(MemberId, BuildInfo)> {
        let ours = self.hash_at(me, index)?;
        let build_if_disagrees = |member| {
            self.hash_at(member, index)
                .filter(|hash| hash.contradicts(ours))
                .map(|hash| hash.build_info)
        };
        let disagrees_on_other_build =
            |member| build_if_disagrees(member).is_some_and(|build| build != ours.build_info);
        let disagrees_on_our_build =
            |member: &MemberId| build_if_disagrees(*member) == Some(ours.build_info);

        if !members.is_quorum(disagrees_on_other_build) && self.0.keys().any(disagrees_on_our_build)
        {
            return None;
        }

        let member = *self
            .0
            .keys()
            .find(|member| disagrees_on_other_build(**member))?;
        Some((member, build_if_disagrees(member)?))
    }

    /// Returns the newest index that both members have reported, if their hashes differ there.
    pub(crate) fn newest_difference(&self, a: MemberId, b: MemberId) -> Option<LogIndex> {
        let mut newest_first = self.0.get(&a)?.iter().rev();
        let (hash_a, hash_b) =
            newest_first.find_map(|hash| Some((hash, self.hash_at(b, hash.index)?)))?;
        if hash_a.contradicts(hash_b) {
            Some(hash_a.index)
        } else {
            None
        }
    }
}

#[derive(Clone, Copy)]
enum Vote {
    QuorumAgrees,
    QuorumDisagrees,
    /// No hash has a quorum, and at least one voter disagrees.
    Split,
    /// Nobody disagrees but too few have reported, or this replica has no such hash.
    Undecided,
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
        for index in 0..=HISTORY_MAX as u64 {
            all.add(member, hash(index, 1));
        }
        assert_eq!(all.0[&member].len(), HISTORY_MAX);
        all.add(member, hash(2, 7));
        assert_eq!(all.0[&member], [hash(1, 1), hash(2, 7)]);
    }

    #[test]
    fn only_a_build_of_the_active_version_reports_a_hash_of_the_state() {
        let digest = StateDigest {
            index: 5,
            version: 1,
            replies: 6,
            state: Some(7),
            is_table_hash: false,
            fields: FieldDigest::Skipped,
        };
        let states =
            [1, 2].map(|version| digest.to_comparable(BuildInfo { version, build: 0 }).state);
        assert_eq!(states, [Some(7), None]);
    }
}
