//! How far the execution of a node lags behind its group. Operators and load balancers use this to
//! wait until a node is ready ([`StatusReport::unready`](crate::node::StatusReport::unready)).
//!
//! Indexes alone do not show the lag. A node that has just restarted does not know yet what is
//! committed, and under load the commit index is always ahead. So the node records the leader's
//! commit index together with the time. Once it has executed that entry, it is up to date as of
//! that time.

use r2p2::Instant;

use crate::id::LogIndex;

/// Tracks the latest time as of which this node is up to date: it has executed everything that was
/// committed then.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// A commit index of the leader that this node has yet to reach, and when the node learned of
    /// it.
    awaited: Option<(LogIndex, Instant)>,
    reached: Option<Instant>,
}

impl Lag {
    /// Notes the leader's commit index, and the applied index of this node.
    pub(super) fn note(&mut self, now: Instant, commit: LogIndex, applied: LogIndex) {
        self.reached = self.reached(applied);
        let is_awaited = self.awaited.is_some_and(|(index, _)| index > applied);
        if !is_awaited {
            self.awaited = Some((commit, now));
        }
    }

    /// Returns how fresh this node's state is: the latest time at which it noted a leader's commit
    /// index that `applied` has since reached. `None` if the node has not caught up since it
    /// started.
    pub(super) fn reached(&self, applied: LogIndex) -> Option<Instant> {
        let awaited = self.awaited.filter(|(index, _)| *index <= applied);
        awaited.map(|(_, at)| at).or(self.reached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_up_to_date_for_the_time_whose_commit_index_it_has_executed() {
        let at = Instant::from_nanos;
        let mut lag = Lag::default();
        assert_eq!(lag.reached(7), None, "no leader was heard yet");
        lag.note(at(1), 9, 7);
        lag.note(at(2), 12, 8);
        assert_eq!(lag.reached(8), None);
        assert_eq!(lag.reached(9), Some(at(1)));
        lag.note(at(3), 12, 11);
        assert_eq!(lag.reached(11), Some(at(1)));
        lag.note(at(4), 15, 13);
        assert_eq!(lag.reached(14), Some(at(3)));
        lag.note(at(5), 16, 16);
        assert_eq!(
            lag.reached(16),
            Some(at(5)),
            "an idle node is up to date at every heartbeat"
        );
    }
}
