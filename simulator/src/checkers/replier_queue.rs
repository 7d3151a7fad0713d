//! Checks that a leader doesn't assign too many operations to one node.
//!
//! The leader picks a *replier* to answer each operation. Within a term, a node may be the replier
//! of at most `limits.replier_queue_max` operations that it hasn't yet reported as applied.
//!
//! The checker rebuilds each node's queue from the leader's log and the acknowledgements that the
//! leader received. Entries from earlier terms don't count, because another leader chose their
//! repliers. See docs/internals/protocol/invariants.md#bounded-queues.

use std::collections::{BTreeMap, VecDeque};

use hovercraft_core::{LogIndex, NodeId, Term};

use super::violation::{Result, Violation};

/// Each replier's pending entries, as each leader should see them.
#[derive(Debug, Default)]
pub struct ReplierQueue {
    leaders: BTreeMap<NodeId, LeaderState>,
    /// Highest reported applied index, by (leader, replier).
    reported: BTreeMap<(NodeId, NodeId), LogIndex>,
}

#[derive(Debug, Default)]
struct LeaderState {
    term: Term,
    scanned: LogIndex,
    /// Index of the first request proposed in this term, or 0.
    first_request: LogIndex,
    /// Each replier's entries. A bundle appears once per operation.
    queues: BTreeMap<NodeId, VecDeque<LogIndex>>,
}

impl ReplierQueue {
    /// Forgets the leader state of a restarted node.
    pub fn on_start(&mut self, node: NodeId) {
        self.leaders.remove(&node);
        self.reported.retain(|(leader, _), _| *leader != node);
    }

    /// Records that a node leads a term. A new term starts with empty queues.
    pub fn record_leader(&mut self, leader: NodeId, term: Term) {
        let leading = self.leaders.entry(leader).or_default();
        if leading.term != term {
            *leading = LeaderState {
                term,
                ..LeaderState::default()
            };
        }
    }

    /// Returns the last index scanned in the leader's term, or 0.
    pub fn last_scanned(&self, leader: NodeId) -> LogIndex {
        self.leaders
            .get(&leader)
            .map_or(0, |leading| leading.scanned)
    }

    /// Returns the index of the first request that the leader proposed in its term, or 0.
    pub fn first_request(&self, leader: NodeId) -> LogIndex {
        self.leaders
            .get(&leader)
            .map_or(0, |leading| leading.first_request)
    }

    /// Records a proposed entry. For a request, `request` is its replier and operation count.
    pub fn record_proposal(
        &mut self,
        leader: NodeId,
        index: LogIndex,
        request: Option<(NodeId, u8)>,
    ) {
        let leading = self.leaders.entry(leader).or_default();
        leading.scanned = index;
        let Some((replier, operations)) = request else {
            return;
        };

        if leading.first_request == 0 {
            leading.first_request = index;
        }
        let owed = leading.queues.entry(replier).or_default();
        owed.extend(std::iter::repeat_n(index, operations.into()));
    }

    /// Records that `node` reported its applied index to `leader`.
    pub fn record_applied(&mut self, leader: NodeId, node: NodeId, applied: LogIndex) {
        let known = self.reported.entry((leader, node)).or_default();
        *known = applied.max(*known);
    }

    /// Drops the queues of former repliers, which the leader no longer waits for.
    pub fn retain_repliers(&mut self, leader: NodeId, is_replier: impl Fn(NodeId) -> bool) {
        if let Some(leading) = self.leaders.get_mut(&leader) {
            leading.queues.retain(|node, _| is_replier(*node));
        }
    }

    /// Checks that each of a leader's queues holds at most `limit` unapplied operations.
    pub fn check(&mut self, leader: NodeId, limit: usize) -> Result {
        let Some(leading) = self.leaders.get_mut(&leader) else {
            return Ok(());
        };

        for (&replier, owed) in &mut leading.queues {
            let reported = self.reported.get(&(leader, replier)).copied().unwrap_or(0);
            while owed.front().is_some_and(|index| *index <= reported) {
                owed.pop_front();
            }

            // The newest bundle counts as one operation.
            let owed = owed
                .back()
                .map_or(0, |newest| owed.partition_point(|index| index < newest) + 1);
            if owed > limit {
                return Err(Violation::QueueTooLong {
                    leader,
                    term: leading.term,
                    replier,
                    owed,
                    limit,
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, N2};
    use super::*;

    fn two_owed() -> ReplierQueue {
        let mut checker = ReplierQueue::default();
        checker.record_leader(N1, 3);
        checker.record_proposal(N1, 4, None);
        checker.record_proposal(N1, 5, Some((N2, 1)));
        checker.record_proposal(N1, 6, Some((N2, 1)));
        checker
    }

    #[test]
    fn a_full_queue_is_accepted_and_reported_entries_leave_it() {
        let mut checker = two_owed();
        assert_eq!(
            (checker.last_scanned(N1), checker.first_request(N1)),
            (6, 5)
        );
        assert_eq!(checker.check(N1, 2), Ok(()));
        checker.record_proposal(N1, 7, Some((N2, 1)));
        checker.record_applied(N1, N2, 5);
        checker.record_applied(N1, N2, 3);
        assert_eq!(checker.check(N1, 2), Ok(()), "an old report does not count");
    }

    #[test]
    fn a_new_term_starts_with_empty_queues() {
        let mut checker = two_owed();
        checker.record_leader(N1, 4);
        assert_eq!(
            (checker.last_scanned(N1), checker.first_request(N1)),
            (0, 0)
        );
        assert_eq!(checker.check(N1, 0), Ok(()));
    }

    #[test]
    fn a_replier_that_left_and_returned_has_an_empty_queue() {
        let mut checker = two_owed();
        checker.retain_repliers(N1, |node| node == N1);
        checker.retain_repliers(N1, |_| true);
        checker.record_proposal(N1, 7, Some((N2, 1)));
        assert_eq!(checker.check(N1, 1), Ok(()));
        checker.retain_repliers(N1, |_| true);
        assert!(
            checker.check(N1, 0).is_err(),
            "a replier that stays keeps its queue"
        );
    }

    #[test]
    fn a_bundle_counts_all_its_operations_once_another_entry_follows() {
        let mut checker = two_owed();
        checker.record_proposal(N1, 7, Some((N2, 5)));
        assert_eq!(checker.check(N1, 3), Ok(()));
        checker.record_proposal(N1, 8, Some((N2, 1)));
        assert!(checker.check(N1, 8).is_ok() && checker.check(N1, 7).is_err());
    }

    #[test]
    fn one_entry_past_the_limit_is_found() {
        let mut checker = two_owed();
        checker.record_proposal(N1, 7, Some((N2, 1)));
        let long = Violation::QueueTooLong {
            leader: N1,
            term: 3,
            replier: N2,
            owed: 3,
            limit: 2,
        };
        assert_eq!(checker.check(N1, 2), Err(long));
    }
}
