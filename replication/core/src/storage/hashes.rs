//! Stored state hashes, against which a restarted node checks its replay.

use crate::id::{BuildInfo, LogIndex};

/// Maximum number of stored hashes. A restart hashes the state once for each.
pub const HASHES_MAX: usize = 256;

/// Hashes of the replicated state after an entry, which replicas compare to detect divergence.
///
/// A node without a hash sends `index` 0, since the message header still reports its storage
/// progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StateHash {
    /// Index of the entry.
    pub index: LogIndex,
    /// See [`StateDigest::replies`](crate::applier::StateDigest::replies).
    pub replies: u64,
    /// Hash of the service's state, if available. Covers only the tables while the active version
    /// differs from `build_info`'s.
    pub state: Option<u64>,
    /// Whether `state` is the library's hash of the tables rather than the service's own.
    pub is_table_hash: bool,
    /// Hash of the service's plain fields. It is stored from format 2 on, and sent in a message of
    /// its own.
    pub fields: Option<u64>,
    /// The service version and build that computed the hashes.
    pub build_info: BuildInfo,
}

impl StateHash {
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        let fields = self.fields.zip(other.fields);
        if self.replies != other.replies || fields.is_some_and(|(ours, theirs)| ours != theirs) {
            return true;
        }

        match (self.state, other.comparable_state(self)) {
            (Some(our_state), Some(their_state)) => our_state != their_state,
            _ => false,
        }
    }

    /// Returns `state` if it was computed the same way as `other`'s.
    pub(crate) fn comparable_state(&self, other: &Self) -> Option<u64> {
        if self.is_table_hash != other.is_table_hash {
            return None;
        }
        self.state
    }
}

/// State hashes confirmed by a quorum, or [held](Outcome::Held) against it, in log order.
///
/// The hashes are cumulative, so the newest detects divergence and older ones only locate it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfirmedHashes(Vec<(StateHash, Outcome)>);

/// How this replica's hash compared with the quorum's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The hashes matched.
    Confirmed,
    /// They differed, but the replica kept its state because the quorum runs a different build. The
    /// stored hash is the replica's own, so its replay can still be checked.
    Held,
}

impl ConfirmedHashes {
    /// Appends a hash, replacing any at or after its index.
    pub fn push(&mut self, hash: StateHash, outcome: Outcome) {
        self.remove_from(hash.index);
        if self.0.len() == HASHES_MAX {
            // Drop every other hash. Those of a large state's fields are rare, so keep the newest.
            let with_fields = self.0.iter().rposition(|(hash, _)| hash.fields.is_some());
            let is_kept = |position: &usize| position % 2 == 1 || Some(*position) == with_fields;
            self.0 = Vec::from_iter((0..HASHES_MAX).filter(is_kept).map(|at| self.0[at]));
        }
        self.0.push((hash, outcome));

        verify!(
            self.0.len() <= HASHES_MAX
                && self
                    .iter()
                    .nth_back(1)
                    .is_none_or(|(previous, _)| previous.index < hash.index),
            "the stored hashes are bounded and in log order"
        );
    }

    /// Adds the hashes from a later batch.
    pub fn update(&mut self, later: &Self) {
        for (hash, outcome) in later.iter() {
            self.push(hash, outcome);
        }
    }

    /// Removes the hashes up to and including `index`.
    pub fn remove_up_to(&mut self, index: LogIndex) {
        let count = self.0.partition_point(|(hash, _)| hash.index <= index);
        self.0.drain(..count);
        verify!(
            self.0.first().is_none_or(|(hash, _)| hash.index > index),
            "no hash up to {index} is left"
        );
    }

    /// Removes the hashes from `index` on.
    pub fn remove_from(&mut self, index: LogIndex) {
        while self.0.pop_if(|(hash, _)| hash.index >= index).is_some() {}
    }

    /// Iterates over the hashes and their outcomes, oldest first.
    pub fn iter(
        &self,
    ) -> impl ExactSizeIterator<Item = (StateHash, Outcome)> + DoubleEndedIterator {
        self.0.iter().copied()
    }

    /// Whether there are no hashes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<StateHash> for ConfirmedHashes {
    fn from_iter<I: IntoIterator<Item = StateHash>>(hashes: I) -> Self {
        let mut all = Self::default();
        for hash in hashes {
            all.push(hash, Outcome::Confirmed);
        }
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

    /// The first batch of each WAL segment repeats all hashes.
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
