//! Log time stands still without a leader, so that sessions survive an outage (protocol.md §3.3).
//!
//! A new leader begins at most [`Timing::leaderless_max`](hovercraft_core::Timing::leaderless_max)
//! after the highest log time that an earlier leader has reached.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::{Node, NodeId, Term};
use r2p2::Instant;

use super::{Result, Violation};

/// The log times of all leaders.
#[derive(Debug, Default)]
pub struct Leaderless {
    /// For each node that led at its last step: its term, the time of its clock, and log time.
    leaders: BTreeMap<NodeId, (Term, Instant, Instant)>,
    /// The highest log time that a leader has reached.
    reached: Instant,
}

impl Leaderless {
    /// Records that a node has a new process, whose clock is another one.
    pub fn started(&mut self, node: NodeId) {
        self.leaders.remove(&node);
    }

    /// Checks a node that has acted at the time `now` of its clock.
    ///
    /// # Errors
    /// The node has begun to lead, and has added more than `added_max` to log time.
    pub fn acted(&mut self, node: &Node, now: Instant, added_max: Duration) -> Result {
        let (id, consensus, time) = (node.me().node(), node.consensus(), node.log_time(now));
        let before = match time {
            Some(time) => self.leaders.insert(id, (consensus.term(), now, time)),
            None => self.leaders.remove(&id),
        };
        // Log time has run on until this step, also on a leader that was paused or has just
        // resigned.
        self.reached = before.map_or(self.reached, |(_, at, time)| self.reached.max(time + now.since(at)));
        let Some(found) = time.filter(|_| before.is_none_or(|(term, ..)| term != consensus.term())) else {
            return Ok(());
        };
        // The entries of a backup are from leaders that this checker has not seen.
        let known = self.reached.max(consensus.log().time_at(consensus.log().last()));
        self.reached = known.max(found);
        if found > known + added_max { Err(Violation::LeaderlessTimeCounts { node: id, found, known }) } else { Ok(()) }
    }
}
