//! Keeps the faults within what the cluster is specified to survive.
//!
//! A node loses its state if it's killed in memory mode or its data is removed, and then counts as
//! *lost* until a new incarnation becomes a voter. Fewer than half of the voters may be lost at a
//! time, or acknowledged writes could disappear. Nodes that are paused, partitioned, or down with
//! their data intact only delay operations.

/// The cluster state that the limits depend on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct View {
    /// Number of voters; during a membership change, in the smaller set.
    pub voters: usize,
    /// Number of requested removals, which may take effect at any moment.
    pub leaving: usize,
    /// Number of lost nodes.
    pub lost: usize,
}

impl View {
    /// Whether one more node may lose its state.
    pub fn may_lose_one(self) -> bool {
        let voters = self.voters.saturating_sub(self.leaving);
        2 * (self.lost + 1) < voters
    }

    /// Whether enough voters with intact state would remain after removing a member.
    pub fn may_remove_one(self) -> bool {
        let voters = self.voters.saturating_sub(self.leaving + 1);
        voters >= 3 && 2 * self.lost < voters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(voters: usize, leaving: usize, lost: usize) -> View {
        View {
            voters,
            leaving,
            lost,
        }
    }

    #[test]
    fn a_minority_may_be_lost() {
        for (voters, most) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2), (7, 3)] {
            for lost in 0..voters {
                assert_eq!(
                    view(voters, 0, lost).may_lose_one(),
                    lost < most,
                    "{lost} of {voters}"
                );
            }
        }
    }

    #[test]
    fn members_with_a_pending_removal_do_not_count_as_voters() {
        assert!(view(5, 0, 1).may_lose_one());
        assert!(!view(5, 1, 1).may_lose_one());
        assert!(!view(3, 1, 0).may_lose_one());
    }

    #[test]
    fn at_least_three_voters_remain_after_a_removal() {
        assert!(view(4, 0, 1).may_remove_one());
        assert!(!view(3, 0, 0).may_remove_one());
        assert!(!view(4, 1, 0).may_remove_one());
        assert!(!view(4, 0, 2).may_remove_one());
    }
}
