//! The stored state hashes against which a restarted node checks the replay of its log
//! (docs/internals/protocol/divergence.md#replicas-that-differ).

use crate::id::{LogIndex, Program};

/// Maximum number of state hashes that a node stores to check its replay of the log after a
/// restart. For each of them, the restart has to hash the state once.
pub const HASHES_MAX: usize = 256;

/// Hashes of the replicated state after a log entry, which replicas compare to detect divergence
/// (docs/internals/protocol/divergence.md#replicas-that-differ).
///
/// A node that has no hash yet sends this with `index` 0. Such a message is still useful, because
/// its header reports how much data the sender has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StateHash {
    /// Index of the entry.
    pub index: LogIndex,
    /// Hash of the output that clients have been sent since the first log entry: all replies to
    /// writes, and all messages that the service has pushed. It also covers the sessions, timers
    /// and settings. See [`StateDigest::replies`](crate::applier::StateDigest::replies).
    pub replies: u64,
    /// Hash of the service's state, or `None` if there is no such hash. If the cluster's active
    /// service version differs from the version in `program`, the hash covers only the service's
    /// key-value tables.
    pub state: Option<u64>,
    /// Whether `state` is the library's hash of the key-value tables in which the service stores
    /// its data. If false, the service has computed `state` itself.
    pub is_of_tables: bool,
    /// Service version and build of the executable that has computed these state hashes.
    pub program: Program,
}

impl StateHash {
    /// Whether `self` and `other`, the hashes of two replicas at the same index, show that the
    /// replicas differ.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        self.replies != other.replies
            || self
                .state
                .zip(other.state_like(self))
                .is_some_and(|(one, two)| one != two)
    }

    /// Returns the hash of the service's state, if it is comparable with that in `other`. That is
    /// so if both are hashes of the service's tables, or both were computed by the service itself.
    pub(crate) fn state_like(&self, other: &Self) -> Option<u64> {
        self.state
            .filter(|_| self.is_of_tables == other.is_of_tables)
    }
}

/// Hashes of the replicated state that a quorum has confirmed, in log order.
///
/// Each hash covers all replies up to its log entry, so the newest hash suffices to detect that a
/// replica has diverged. Older hashes only show where the divergence began. When the list reaches
/// [`HASHES_MAX`], every other hash is dropped.
///
/// If a replica keeps its state although a quorum disagrees, the list also holds that replica's own
/// [differing hash](Outcome::Held).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfirmedHashes(Vec<(StateHash, Outcome)>);

/// The result of comparing a stored hash of this replica's state with the hash that a quorum has
/// computed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// A quorum of replicas has computed the same state hash at this log index.
    Confirmed,
    /// This replica's state hash differs from the quorum's, but the replica kept its state because
    /// the quorum runs a different executable. The stored hash is that of the kept state, so a log
    /// replay after a restart can be checked against it.
    Held,
}

impl ConfirmedHashes {
    /// Stores a hash of this replica's state, with the `outcome` of comparing it with a quorum's
    /// hash. First removes all stored hashes whose log index is `hash.index` or higher.
    pub fn push(&mut self, hash: StateHash, outcome: Outcome) {
        self.remove_from(hash.index);
        if self.0.len() == HASHES_MAX {
            self.0 = self.0.iter().copied().skip(1).step_by(2).collect();
        }
        self.0.push((hash, outcome));
        verify!(
            self.0.len() <= HASHES_MAX
                && self
                    .0
                    .iter()
                    .rev()
                    .nth(1)
                    .is_none_or(|(last, _)| last.index < hash.index),
            "the stored hashes are bounded, and in the order of the log"
        );
    }

    /// Adds the state hashes that a later batch of journal writes has recorded.
    pub fn update(&mut self, later: &Self) {
        later
            .iter()
            .for_each(|(hash, outcome)| self.push(hash, outcome));
    }

    /// Removes the state hashes up to the log index `index`. They are no longer needed, because
    /// they have been compared or a snapshot includes their entries.
    pub fn remove_up_to(&mut self, index: LogIndex) {
        self.0
            .drain(..self.0.partition_point(|(hash, _)| hash.index <= index));
        verify!(
            self.0.first().is_none_or(|(hash, _)| hash.index > index),
            "no hash up to {index} is left"
        );
    }

    /// Removes the hashes from `index` on.
    pub fn remove_from(&mut self, index: LogIndex) {
        while self.0.pop_if(|(hash, _)| hash.index >= index).is_some() {}
    }

    /// Iterates over the stored hashes of the replicated state, oldest first, each with the outcome
    /// of its comparison with the other replicas.
    pub fn iter(
        &self,
    ) -> impl ExactSizeIterator<Item = (StateHash, Outcome)> + DoubleEndedIterator {
        self.0.iter().copied()
    }

    /// Whether there is no hash.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<StateHash> for ConfirmedHashes {
    fn from_iter<I: IntoIterator<Item = StateHash>>(hashes: I) -> Self {
        let mut all = Self::default();
        hashes
            .into_iter()
            .for_each(|hash| all.push(hash, Outcome::Confirmed));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up_to(last: usize) -> ConfirmedHashes {
        (1..=last as u64)
            .map(|index| StateHash {
                index,
                ..StateHash::default()
            })
            .collect()
    }

    fn indices(hashes: &ConfirmedHashes) -> Vec<LogIndex> {
        hashes.iter().map(|(hash, _)| hash.index).collect()
    }

    #[test]
    fn one_past_the_limit_every_second_hash_is_dropped_and_the_newest_ones_stay() {
        assert_eq!(up_to(HASHES_MAX).iter().len(), HASHES_MAX);
        let last = HASHES_MAX as u64;
        assert_eq!(
            indices(&up_to(HASHES_MAX + 1)),
            (2..=last).step_by(2).chain([last + 1]).collect::<Vec<_>>()
        );
    }

    /// The first batch of each segment of the journal repeats all hashes.
    #[test]
    fn repeating_all_hashes_changes_nothing() {
        let mut hashes = up_to(HASHES_MAX);
        hashes.update(&up_to(HASHES_MAX));
        assert_eq!(hashes, up_to(HASHES_MAX));
    }

    #[test]
    fn hashes_are_removed_at_both_ends() {
        let mut hashes = up_to(5);
        hashes.remove_up_to(2);
        hashes.remove_from(5);
        assert_eq!(indices(&hashes), [3, 4]);
    }
}
