//! Checks that, in one leader's term, no node is the replier (the node chosen to reply) of more
//! than B operations that it has not reported as applied
//! (docs/internals/protocol/invariants.md#bounded-queues). The newest bundle needs room only for
//! its first operation (docs/internals/protocol/bundles.md).
//!
//! The checker counts from the leader's log and from the acknowledgements that reached the leader,
//! not from the leader's own counts. Entries that the leader inherited from earlier terms do not
//! count, because another leader chose their repliers.

use std::collections::{BTreeMap, VecDeque};

use hovercraft_core::{LogIndex, NodeId, Term};

use super::violation::{Result, Violation};

/// Pending entries of every replier, as each leader should know them.
#[derive(Debug, Default)]
pub struct ReplierQueue {
    leaders: BTreeMap<NodeId, Leading>,
    /// Highest index that each replier has reported applied, by (leader, replier).
    reported: BTreeMap<(NodeId, NodeId), LogIndex>,
}

#[derive(Debug, Default)]
struct Leading {
    term: Term,
    looked_at: LogIndex,
    /// Index of the first request that the leader proposed in this term; 0 if there is none.
    first: LogIndex,
    /// The entries of each replier. A bundle is listed once for each of its operations.
    owed: BTreeMap<NodeId, VecDeque<LogIndex>>,
}

impl ReplierQueue {
    /// Forgets what `node` knew as a leader, because a new process starts.
    pub fn started(&mut self, node: NodeId) {
        self.leaders.remove(&node);
        self.reported.retain(|(leader, _), _| *leader != node);
    }

    /// Records that a node leads a term. A new term starts with empty queues.
    pub fn leads(&mut self, leader: NodeId, term: Term) {
        let leading = self.leaders.entry(leader).or_default();
        if leading.term != term {
            *leading = Leading {
                term,
                ..Leading::default()
            };
        }
    }

    /// Returns the last index of the leader's log that was scanned in its term, or 0.
    pub fn looked_at(&self, leader: NodeId) -> LogIndex {
        self.leaders
            .get(&leader)
            .map_or(0, |leading| leading.looked_at)
    }

    /// Returns the index of the first request that the leader proposed in its term, or 0.
    pub fn first(&self, leader: NodeId) -> LogIndex {
        self.leaders.get(&leader).map_or(0, |leading| leading.first)
    }

    /// Records an entry that the leader has proposed in its term. If the entry is a request,
    /// `request` is its replier (the node chosen to reply) and its number of operations.
    pub fn announced(&mut self, leader: NodeId, index: LogIndex, request: Option<(NodeId, u8)>) {
        let leading = self.leaders.entry(leader).or_default();
        leading.looked_at = index;
        if let Some((replier, operations)) = request {
            if leading.first == 0 {
                leading.first = index;
            }
            leading
                .owed
                .entry(replier)
                .or_default()
                .extend((0..operations).map(|_| index));
        }
    }

    /// Records that `leader` has received a report that `node` has applied the log up to `applied`.
    pub fn reported(&mut self, leader: NodeId, node: NodeId, applied: LogIndex) {
        let known = self.reported.entry((leader, node)).or_default();
        *known = applied.max(*known);
    }

    /// Removes the queues of nodes that are no longer repliers: the leader does not wait for them
    /// any longer (docs/internals/protocol/membership.md#membership).
    pub fn retain_repliers(&mut self, leader: NodeId, is_one: impl Fn(NodeId) -> bool) {
        if let Some(leading) = self.leaders.get_mut(&leader) {
            leading.owed.retain(|node, _| is_one(*node));
        }
    }

    /// Checks that no replier of this leader has more than `limit` operations that it has not
    /// reported as applied. `limit` is the bound B of the protocol.
    ///
    /// # Errors
    /// One of the queues is too long.
    pub fn check(&mut self, leader: NodeId, limit: usize) -> Result {
        let Some(leading) = self.leaders.get_mut(&leader) else {
            return Ok(());
        };
        for (&replier, owed) in &mut leading.owed {
            let reported = self.reported.get(&(leader, replier)).copied().unwrap_or(0);
            while owed.front().is_some_and(|index| *index <= reported) {
                owed.pop_front();
            }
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
        checker.leads(N1, 3);
        checker.announced(N1, 4, None);
        checker.announced(N1, 5, Some((N2, 1)));
        checker.announced(N1, 6, Some((N2, 1)));
        checker
    }

    #[test]
    fn a_full_queue_is_accepted_and_reported_entries_leave_it() {
        let mut checker = two_owed();
        assert_eq!((checker.looked_at(N1), checker.first(N1)), (6, 5));
        assert_eq!(checker.check(N1, 2), Ok(()));
        checker.announced(N1, 7, Some((N2, 1)));
        checker.reported(N1, N2, 5);
        checker.reported(N1, N2, 3);
        assert_eq!(checker.check(N1, 2), Ok(()), "an old report does not count");
    }

    #[test]
    fn a_new_term_starts_with_empty_queues() {
        let mut checker = two_owed();
        checker.leads(N1, 4);
        assert_eq!((checker.looked_at(N1), checker.first(N1)), (0, 0));
        assert_eq!(checker.check(N1, 0), Ok(()));
    }

    #[test]
    fn a_replier_that_left_and_returned_has_an_empty_queue() {
        let mut checker = two_owed();
        checker.retain_repliers(N1, |node| node == N1);
        checker.retain_repliers(N1, |_| true);
        checker.announced(N1, 7, Some((N2, 1)));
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
        checker.announced(N1, 7, Some((N2, 5)));
        assert_eq!(checker.check(N1, 3), Ok(()));
        checker.announced(N1, 8, Some((N2, 1)));
        assert!(checker.check(N1, 8).is_ok() && checker.check(N1, 7).is_err());
    }

    #[test]
    fn one_entry_past_the_limit_is_found() {
        let mut checker = two_owed();
        checker.announced(N1, 7, Some((N2, 1)));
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
