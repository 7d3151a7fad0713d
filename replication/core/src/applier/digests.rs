//! Detects divergence by comparing the replicas' state hashes at equal log indices.
//!
//! Reports may be lost or arrive in any order. See
//! docs/internals/protocol/divergence.md#replicas-that-differ.

use std::collections::{BTreeMap, VecDeque};

use crate::config::BuildInfo;
use crate::id::{LogIndex, MemberId};
use crate::membership::Membership;
use crate::message::StateHash;

/// Hashes kept per member. A replica that lags further is compared once it has caught up.
const KEPT_MAX: usize = 16;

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
    /// Whether `state` is the library's [table hash](crate::table::Summary) rather than the
    /// service's own.
    pub is_of_tables: bool,
}

impl StateDigest {
    /// Drops the state hash if other builds couldn't compare it.
    ///
    /// A build newer than the active version may hash equal states differently, and its new fields
    /// may differ between replicas until activation. Table hashes are the same in all builds, so
    /// they are kept, except before the first version is active, when each build has its own
    /// tables.
    pub(crate) fn comparable(self, program: BuildInfo) -> StateHash {
        let is_comparable =
            self.version == program.version || self.is_of_tables && self.version > 0;
        let state = if is_comparable { self.state } else { None };
        StateHash {
            index: self.index,
            replies: self.replies,
            state,
            is_of_tables: self.is_of_tables,
            program,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// A quorum agrees with this replica. `state` is `None` if only the reply hash was confirmed.
    Confirmed(StateHash),
    /// A quorum agrees on a different hash.
    Diverged,
    /// The hashes differ, and none has a quorum yet.
    Disputed,
}

/// Each member's recent hashes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct StateDigests(BTreeMap<MemberId, VecDeque<StateHash>>);

impl StateDigests {
    /// Replaces any hashes at the same or a later index, because a restarted member replays
    /// entries.
    pub(crate) fn add(&mut self, member: MemberId, hash: StateHash) {
        let kept = self.0.entry(member).or_default();
        kept.retain(|earlier| earlier.index < hash.index);
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(hash);
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(MemberId) -> bool) {
        self.0.retain(|member, _| keep(*member));
    }

    pub(crate) fn newest(&self, member: MemberId) -> Option<StateHash> {
        self.0.get(&member)?.back().copied()
    }

    pub(crate) fn at(&self, member: MemberId, index: LogIndex) -> Option<&StateHash> {
        self.0.get(&member)?.iter().find(|hash| hash.index == index)
    }

    /// Returns the newest index, at or after `from`, at which a quorum agrees with or against `me`.
    /// Failing that, returns the oldest disputed index.
    pub(crate) fn verdict(
        &self,
        me: MemberId,
        from: LogIndex,
        members: &Membership,
    ) -> Option<(LogIndex, Verdict)> {
        let newest_first = self.0.get(&me)?.iter().rev();
        let mut dispute = None;
        for own in newest_first.take_while(|own| own.index >= from) {
            let vote = |part: &dyn Fn(&StateHash) -> _| self.vote(own, part, members);
            let replies = vote(&|hash| Some(hash.replies));
            let state = vote(&|hash| hash.comparable_state(own));
            let verdict = match (replies, state) {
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

    /// Polls the voters on the hash that `part` selects. Those that haven't reported it abstain.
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

    /// If an upgrade could explain a mismatch at `index`, returns a disagreeing member and its
    /// build.
    ///
    /// It could if a quorum disagrees and runs another build, or if everyone who disagrees does.
    pub(crate) fn other_build(
        &self,
        me: MemberId,
        index: LogIndex,
        members: &Membership,
    ) -> Option<(MemberId, BuildInfo)> {
        let own = self.at(me, index)?;
        let rival = |member| {
            self.at(member, index)
                .filter(|hash| hash.contradicts(own))
                .map(|hash| hash.program)
        };
        let is_other = |member| rival(member).is_some_and(|program| program != own.program);

        let is_explained = members.is_quorum(is_other)
            || self
                .0
                .keys()
                .all(|member| rival(*member) != Some(own.program));
        if !is_explained {
            return None;
        }

        let other = *self.0.keys().find(|member| is_other(**member))?;
        Some((other, rival(other)?))
    }

    /// Returns the newest index that both members have reported, if their hashes differ there.
    pub(crate) fn newest_difference(&self, a: MemberId, b: MemberId) -> Option<LogIndex> {
        let mut newest_first = self.0.get(&a)?.iter().rev();
        let (first, second) =
            newest_first.find_map(|hash| Some((hash, self.at(b, hash.index)?)))?;
        if first.contradicts(second) {
            Some(first.index)
        } else {
            None
        }
    }
}

#[derive(Clone, Copy)]
enum Vote {
    /// A quorum agrees with this replica.
    Won,
    /// A quorum agrees on a different hash.
    Lost,
    /// No hash has a quorum, and at least one voter disagrees.
    Split,
    /// Nobody disagrees but too few have reported, or this replica has no such hash.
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
        let states = [1, 2].map(|version| digest.comparable(BuildInfo { version, build: 0 }).state);
        assert_eq!(states, [Some(7), None]);
    }
}
