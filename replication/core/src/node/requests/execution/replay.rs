//! A restarted node compares the replay of its log with the hashes that a quorum confirmed before
//! (docs/internals/protocol/divergence.md#replicas-that-differ). That finds a changed program also
//! if all nodes get it at once.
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

/// Verifies the replay of the log after a restart. Holds the stored state hashes that the applier
/// has not reached yet.
#[derive(Debug)]
pub(super) struct Replay {
    config: Arc<NodeConfig>,
    expected: ConfirmedHashes,
    /// The last log index at which the replay after a restart is known to have the right state. It
    /// is the index of a matching stored state hash, or of a snapshot.
    equal_at: LogIndex,
    /// Whether an operator has accepted that replaying the log after a restart gives a state hash
    /// other than the stored one. All later hashes then differ too.
    is_accepted: bool,
}

/// Result of comparing a state hash from the replay of the log with the hash that was stored for
/// that index before the restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparison {
    /// The comparison has no consequence. No hash is stored for this log index, or an operator has
    /// accepted an earlier mismatch. Or the replay differs from a stored hash that a quorum had
    /// rejected anyway.
    None,
    /// The state hash after replaying the log equals the one that was stored before the restart.
    Equal,
    /// Replaying the log has reproduced this node's state hash from before its restart, but a
    /// quorum had disagreed with that hash. The node had kept its state anyway, because the quorum
    /// ran a different program.
    Held,
    /// Replaying the log has produced a different state hash than before the restart, and an
    /// operator has accepted the difference. The stored hashes up to this log index are obsolete.
    Accepted(LogIndex),
    /// The state hash after replaying the log differs from the one that a quorum confirmed before
    /// the restart. The replayed state stays unverified.
    Changed(ChangedReplies),
}

impl Replay {
    /// Creates the check of the log replay after a restart, with no stored state hashes to compare
    /// against yet.
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            expected: ConfirmedHashes::default(),
            equal_at: 0,
            is_accepted: false,
        }
    }

    /// Starts to verify the replay of the log after a restart against `stored`, the state hashes
    /// that a quorum confirmed earlier.
    pub(super) fn expect(&mut self, stored: ConfirmedHashes, out: &mut Outbox) {
        self.expected = stored;
        self.withhold(out);
    }

    /// Log index of the next stored hash that the replay must reproduce; `None` if none is left, so
    /// the state is verified.
    pub(super) fn next(&self) -> Option<LogIndex> {
        self.expected.iter().next().map(|(hash, _)| hash.index)
    }

    /// Whether any stored state hash that the log replay has yet to check involves a different
    /// build of this program. Either that build computed the hash, or a quorum running that build
    /// disagreed with the hash.
    pub(super) fn expects_other_program(&self) -> bool {
        self.expected.iter().any(|(hash, outcome)| {
            hash.program != self.config.program() || outcome == Outcome::Held
        })
    }

    /// Whether a quorum is known to have executed the entry at `index`, which this restarted node
    /// has yet to replay. The proof is a state hash for that or a later entry, stored before the
    /// restart. Returns false if an operator has allowed the replay to give different results from
    /// that entry on.
    pub(super) fn covers(&self, index: LogIndex) -> bool {
        let is_given_up = self.is_accepted || self.config.accept_changed_replies == Some(index);
        !is_given_up
            && self
                .expected
                .iter()
                .next_back()
                .is_some_and(|(last, _)| last.index >= index)
    }

    /// Compares the state hash `own`, computed while replaying the log, with the hash that was
    /// stored for the same log index before the restart.
    pub(super) fn compare(&mut self, own: StateHash, out: &mut Outbox) -> Comparison {
        let Some((stored, outcome)) = self
            .expected
            .iter()
            .next()
            .filter(|(stored, _)| stored.index == own.index)
        else {
            return Comparison::None;
        };
        let comparison = if self.is_accepted {
            Comparison::None
        } else if outcome == Outcome::Held {
            if own.contradicts(&stored) {
                Comparison::None
            } else {
                Comparison::Held
            }
        } else if !own.contradicts(&stored) {
            Comparison::Equal
        } else {
            let equal_at = self.equal_at;
            let index = own.index;
            // An option that stays in a unit file must not hide the next difference.
            let is_meant = |at| (equal_at + 1..=index).contains(&at);
            if !self.config.accept_changed_replies.is_some_and(is_meant) {
                guard!("replay-changes-replies");
                return Comparison::Changed(ChangedReplies::new(
                    equal_at,
                    index,
                    stored.program,
                    own.program,
                ));
            }
            tracing::warn!(
                node = %self.config.me.node(), index, equal_at,
                "the replay of the log gives other results than before; continuing with them, as \
                 commanded"
            );
            self.is_accepted = true;
            Comparison::Accepted(
                self.expected
                    .iter()
                    .next_back()
                    .map_or(index, |(last, _)| last.index),
            )
        };
        self.pass(own.index, out);
        comparison
    }

    /// Accepts that replaying the log after a restart gives other state hashes than those stored
    /// before it, at `index` and at all later indices.
    pub(super) fn accept(&mut self, index: LogIndex, out: &mut Outbox) {
        self.is_accepted = true;
        self.pass(index, out);
    }

    /// Notes that the state replayed after a restart is correct up to the log index `index`. Either
    /// it has matched the stored hashes, or a snapshot has replaced it.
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
        StateHash {
            index,
            replies,
            ..StateHash::default()
        }
    }

    /// The replay of a node that has stored the hash 1 for the entries 10, 20 and 30.
    fn replay(accept_changed_replies: Option<LogIndex>) -> (Replay, Parts) {
        let mut parts = Parts::new(|config| config.accept_changed_replies = accept_changed_replies);
        let mut replay = Replay::new(&parts.config);
        replay.expect(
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
            Program::default(),
            Program::default(),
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
                Comparison::None
            );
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
