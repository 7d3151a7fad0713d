//! Checks that replaying the log after a restart produces the same state as before.
//!
//! Comparing replicas with each other can't expose a build that behaves differently if all nodes
//! switch to it at once. A node therefore stores state hashes that a quorum has confirmed. During
//! the replay, it pauses at the index of each stored hash until the applier has hashed the replayed
//! state. Until the last hash has been compared, the state is *unverified* and none of it leaves
//! the node. See docs/internals/protocol/divergence.md#replicas-that-differ.

use std::sync::Arc;

use crate::config::NodeConfig;
use crate::id::LogIndex;
use crate::message::StateHash;
use crate::node::output::{ChangedReplies, Outbox};
use crate::storage::hashes::{ConfirmedHashes, Outcome};

#[derive(Debug)]
pub(super) struct Replay {
    config: Arc<NodeConfig>,
    remaining_hashes: ConfirmedHashes,
    /// Index of the last matching hash or installed snapshot.
    equal_at: LogIndex,
    /// Whether an operator has accepted a mismatch.
    is_accepted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparison {
    /// No hash is stored here, an earlier mismatch was accepted, or a quorum had rejected the
    /// stored hash anyway.
    Skipped,
    Equal,
    /// The replay reproduced a diverged state whose repair was held.
    Held,
    /// An operator has accepted the mismatch, so the stored hashes up to this index are obsolete.
    Accepted(LogIndex),
    /// The replay differs from a confirmed hash, so the state stays unverified.
    Changed(ChangedReplies),
}

impl Replay {
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            remaining_hashes: ConfirmedHashes::default(),
            equal_at: 0,
            is_accepted: false,
        }
    }

    pub(super) fn set_stored_hashes(&mut self, stored: ConfirmedHashes, out: &mut Outbox) {
        self.remaining_hashes = stored;
        self.update_withholding(out);
    }

    pub(super) fn next_index(&self) -> Option<LogIndex> {
        self.remaining_hashes
            .iter()
            .next()
            .map(|(hash, _)| hash.index)
    }

    /// Whether the next hash covers the service's plain fields.
    pub(super) fn next_has_fields(&self) -> bool {
        let next = self.remaining_hashes.iter().next();
        next.is_some_and(|(hash, _)| hash.fields.is_some())
    }

    /// Whether a remaining hash was computed by a different build, or rejected by a quorum running
    /// one.
    pub(super) fn involves_other_build(&self) -> bool {
        self.remaining_hashes.iter().any(|(hash, outcome)| {
            hash.build_info != self.config.build_info() || outcome == Outcome::Held
        })
    }

    /// Whether a remaining hash proves that a quorum executed `index`, unless an operator has
    /// accepted a mismatch there.
    pub(super) fn covers(&self, index: LogIndex) -> bool {
        let is_waived = self.is_accepted || self.config.accept_changed_replies == Some(index);
        !is_waived && self.last_index().is_some_and(|last| last >= index)
    }

    fn last_index(&self) -> Option<LogIndex> {
        self.remaining_hashes
            .iter()
            .next_back()
            .map(|(hash, _)| hash.index)
    }

    /// Compares a `replayed` hash with the next stored one, and moves past it unless that reveals
    /// an unaccepted mismatch.
    pub(super) fn compare(&mut self, replayed: StateHash, out: &mut Outbox) -> Comparison {
        let Some((stored, outcome)) = self.remaining_hashes.iter().next() else {
            return Comparison::Skipped;
        };
        if stored.index != replayed.index {
            return Comparison::Skipped;
        }

        // Hashes are cumulative: after one accepted mismatch, all later ones differ too.
        if self.is_accepted {
            self.advance_to(replayed.index, out);
            return Comparison::Skipped;
        }

        let is_equal = !replayed.contradicts(&stored);
        let comparison = match (outcome, is_equal) {
            (Outcome::Confirmed, true) => Comparison::Equal,
            (Outcome::Confirmed, false) => self.handle_mismatch(&stored, &replayed),
            // We have reproduced the state that a quorum outvoted before the restart.
            (Outcome::Held, true) => Comparison::Held,
            // No quorum confirmed the stored hash, so differing from it is not an error.
            (Outcome::Held, false) => Comparison::Skipped,
        };

        if !matches!(comparison, Comparison::Changed(_)) {
            self.advance_to(replayed.index, out);
        }
        comparison
    }

    fn handle_mismatch(&mut self, stored: &StateHash, replayed: &StateHash) -> Comparison {
        let equal_at = self.equal_at;
        let index = replayed.index;
        // An option left behind in a unit file must not hide a later mismatch.
        let is_in_range = |accepted| (equal_at + 1..=index).contains(&accepted);
        if !self.config.accept_changed_replies.is_some_and(is_in_range) {
            guard!("replay-changes-replies");
            let changed =
                ChangedReplies::new(equal_at, index, stored.build_info, replayed.build_info);
            return Comparison::Changed(changed);
        }

        tracing::warn!(
            node = %self.config.me.node(), index, equal_at,
            "replaying the log gave different results than before; continuing with them as \
             requested"
        );
        self.is_accepted = true;
        Comparison::Accepted(self.last_index().unwrap_or(index))
    }

    pub(super) fn accept_mismatches_from(&mut self, index: LogIndex, out: &mut Outbox) {
        self.is_accepted = true;
        self.advance_to(index, out);
    }

    pub(super) fn advance_to(&mut self, index: LogIndex, out: &mut Outbox) {
        self.equal_at = index;
        self.remaining_hashes.remove_up_to(index);
        self.update_withholding(out);
    }

    fn update_withholding(&self, out: &mut Outbox) {
        out.withhold_replies(!self.remaining_hashes.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::applier::Work;
    use crate::config::BuildInfo;
    use crate::node::fixture::*;

    fn hash(index: LogIndex, replies: u64) -> StateHash {
        StateHash {
            index,
            replies,
            ..StateHash::default()
        }
    }

    /// A replay that expects hash 1 at entries 10, 20 and 30.
    fn replay(accept_changed_replies: Option<LogIndex>) -> (Replay, Parts) {
        let mut parts = Parts::new(|config| config.accept_changed_replies = accept_changed_replies);
        let mut replay = Replay::new(&parts.config);
        replay.set_stored_hashes(
            [10, 20, 30]
                .into_iter()
                .map(|index| hash(index, 1))
                .collect(),
            &mut parts.out,
        );
        (replay, parts)
    }

    #[test]
    fn no_retransmission_is_answered_before_the_last_hash() {
        let (mut replay, mut parts) = replay(None);
        for (index, replies) in [(10, 0), (20, 0), (30, 1)] {
            assert_eq!(
                replay.compare(hash(index, 1), &mut parts.out),
                Comparison::Equal
            );
            parts.out.apply(Work::RetransmitReply {
                request: request(1).0,
            });
            assert_eq!(parts.work().len(), replies);
        }
    }

    #[test]
    fn a_difference_is_accepted_only_by_an_index_between_the_last_equal_hash_and_itself() {
        let changed = Comparison::Changed(ChangedReplies::new(
            10,
            20,
            BuildInfo::default(),
            BuildInfo::default(),
        ));
        let accepted = Comparison::Accepted(30);
        for (option, expected) in [
            (None, changed),
            (Some(10), changed),
            (Some(11), accepted),
            (Some(20), accepted),
            (Some(21), changed),
        ] {
            let (mut replay, mut parts) = replay(option);
            replay.compare(hash(10, 1), &mut parts.out);
            assert_eq!(
                replay.compare(hash(20, 2), &mut parts.out),
                expected,
                "{option:?}"
            );
            assert_eq!(
                replay.compare(hash(30, 2), &mut parts.out),
                Comparison::Skipped
            );
            assert_eq!(replay.next_index(), (expected == changed).then_some(20));
        }
    }

    #[test]
    fn hashes_of_entries_that_a_snapshot_covers_are_not_awaited() {
        let (mut replay, mut parts) = replay(None);
        replay.advance_to(10, &mut parts.out);
        assert_eq!(replay.next_index(), Some(20));
        replay.advance_to(35, &mut parts.out);
        assert_eq!(replay.next_index(), None);
    }
}
