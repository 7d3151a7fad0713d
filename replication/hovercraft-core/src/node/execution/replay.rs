//! A restarted node compares the replay of its log with the hashes that a quorum confirmed before
//! (protocol.md §7.13). That finds a changed program also if all nodes get it at once.
//!
//! The applier gets the entries up to the next stored hash, and no further ones until its own hash
//! has come. All these entries are from before the restart, so the applier answers none of them.
//! Until the last hash is compared the state is *unverified*, and nothing of it leaves the node.

use std::sync::Arc;

use crate::config::NodeConfig;
use crate::id::LogIndex;
use crate::message::StateHash;
use crate::node::output::{ChangedReplies, Outbox};
use crate::storage::hashes::{ConfirmedHashes, Outcome};

/// The stored hashes that the applier has not reached yet.
#[derive(Debug)]
pub(super) struct Replay {
    config: Arc<NodeConfig>,
    expected: ConfirmedHashes,
    /// The last index at which the replay is known to be right: that of a hash or of a snapshot.
    equal_at: LogIndex,
    /// Whether an operator has accepted a difference. All later hashes then differ too.
    is_accepted: bool,
}

/// Result of comparing a hash of the applier with the stored one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparison {
    /// No stored hash is due at this index, or an earlier difference was accepted.
    None,
    /// The hashes are equal.
    Equal,
    /// The hashes are equal, but a quorum with another program has had another one.
    Held,
    /// The hashes differ, and an operator has accepted that. The stored hashes up to this index are
    /// obsolete.
    Accepted(LogIndex),
    /// The hashes differ. The state stays unverified.
    Changed(ChangedReplies),
}

impl Replay {
    /// Creates the state of a node that has nothing to compare.
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self { config: Arc::clone(config), expected: ConfirmedHashes::default(), equal_at: 0, is_accepted: false }
    }

    /// Begins the comparison with the hashes from the storage.
    pub(super) fn expect(&mut self, stored: ConfirmedHashes, out: &mut Outbox) {
        self.expected = stored;
        self.withhold(out);
    }

    /// Index of the next hash to compare; `None` if the state is verified.
    pub(super) fn next(&self) -> Option<LogIndex> {
        self.expected.iter().next().map(|(hash, _)| hash.index)
    }

    /// Whether another program has computed or contradicted one of the hashes that are still to compare.
    pub(super) fn expects_other_program(&self) -> bool {
        self.expected.iter().any(|(hash, outcome)| hash.program != self.config.program() || outcome == Outcome::Held)
    }

    /// Whether a stored hash proves that a quorum has executed the entry at `index`, which the
    /// replay has yet to pass. An operator who accepts other results from that entry on gives the
    /// proof up.
    pub(super) fn covers(&self, index: LogIndex) -> bool {
        let is_given_up = self.is_accepted || self.config.accept_changed_replies == Some(index);
        !is_given_up && self.expected.iter().next_back().is_some_and(|(last, _)| last.index >= index)
    }

    /// Compares a hash of the applier with the stored one of the same index.
    pub(super) fn compare(&mut self, own: StateHash, out: &mut Outbox) -> Comparison {
        let Some((stored, outcome)) = self.expected.iter().next().filter(|(stored, _)| stored.index == own.index)
        else {
            return Comparison::None;
        };
        let comparison = if self.is_accepted {
            Comparison::None
        } else if outcome == Outcome::Held {
            if own.contradicts(&stored) { Comparison::None } else { Comparison::Held }
        } else if !own.contradicts(&stored) {
            Comparison::Equal
        } else {
            let (equal_at, index) = (self.equal_at, own.index);
            // An option that stays in a unit file must not hide the next difference.
            let is_meant = |at| (equal_at + 1..=index).contains(&at);
            if !self.config.accept_changed_replies.is_some_and(is_meant) {
                return Comparison::Changed(ChangedReplies::new(equal_at, index, stored.program, own.program));
            }
            tracing::warn!(
                node = %self.config.me.node(), index, equal_at,
                "the replay of the log gives other results than before; continuing with them, as commanded"
            );
            self.is_accepted = true;
            Comparison::Accepted(self.expected.iter().next_back().map_or(index, |(last, _)| last.index))
        };
        self.pass(own.index, out);
        comparison
    }

    /// Accepts the difference that was found at `index`, and all later ones.
    pub(super) fn accept(&mut self, index: LogIndex, out: &mut Outbox) {
        self.is_accepted = true;
        self.pass(index, out);
    }

    /// Notes that the state is right up to `index`: it was compared, or a snapshot has replaced it.
    pub(super) fn pass(&mut self, index: LogIndex, out: &mut Outbox) {
        self.equal_at = index;
        self.expected.remove_up_to(index);
        self.withhold(out);
    }

    fn withhold(&self, out: &mut Outbox) {
        out.withhold_replies(!self.expected.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::applier::Work;
    use crate::config::Program;
    use crate::node::fixture::*;

    fn hash(index: LogIndex, replies: u64) -> StateHash {
        StateHash { index, replies, ..StateHash::default() }
    }

    /// The replay of a node that has stored the hash 1 for the entries 10, 20 and 30.
    fn replay(accept_changed_replies: Option<LogIndex>) -> (Replay, Parts) {
        let mut parts = Parts::new(|config| config.accept_changed_replies = accept_changed_replies);
        let mut replay = Replay::new(&parts.config);
        replay.expect([10, 20, 30].into_iter().map(|index| hash(index, 1)).collect(), &mut parts.out);
        (replay, parts)
    }

    #[test]
    fn no_retransmission_is_answered_before_the_last_hash() {
        let (mut replay, mut parts) = replay(None);
        for (index, replies) in [(10, 0), (20, 0), (30, 1)] {
            assert_eq!(replay.compare(hash(index, 1), &mut parts.out), Comparison::Equal);
            parts.out.apply(Work::Answer { request: request(1).0 });
            assert_eq!(parts.work().len(), replies);
        }
    }

    #[test]
    fn a_difference_is_accepted_only_by_an_index_between_the_last_equal_hash_and_itself() {
        let changed = Comparison::Changed(ChangedReplies::new(10, 20, Program::default(), Program::default()));
        let accepted = Comparison::Accepted(30);
        for (option, expected) in
            [(None, changed), (Some(10), changed), (Some(11), accepted), (Some(20), accepted), (Some(21), changed)]
        {
            let (mut replay, mut parts) = replay(option);
            replay.compare(hash(10, 1), &mut parts.out);
            assert_eq!(replay.compare(hash(20, 2), &mut parts.out), expected, "{option:?}");
            assert_eq!(replay.compare(hash(30, 2), &mut parts.out), Comparison::None);
            assert_eq!(replay.next(), (expected == changed).then_some(20));
        }
    }

    #[test]
    fn hashes_of_entries_that_a_snapshot_covers_are_not_awaited() {
        let (mut replay, mut parts) = replay(None);
        replay.pass(10, &mut parts.out);
        assert_eq!(replay.next(), Some(20));
        replay.pass(35, &mut parts.out);
        assert_eq!(replay.next(), None);
    }
}
