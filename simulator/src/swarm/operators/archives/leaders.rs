//! How far the leader had executed its log at earlier times: [`Leaders`].

use hovercraft_core::{ClusterId, LogIndex, Node, Term};
use r2p2::Instant;

use crate::World;

/// Samples of the leader's progress, with which the age of an archive is checked.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    /// Only the samples that differ from their predecessors, in the order of their times.
    samples: Vec<Sample>,
}

#[derive(Debug)]
struct Sample {
    at: Instant,
    /// `None` unless exactly one node takes itself for the leader, and no node has a higher term.
    leader: Option<Leader>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Leader {
    cluster: ClusterId,
    term: Term,
    executed: LogIndex,
}

impl Leaders {
    /// Records the present leader.
    pub(super) fn sample(&mut self, world: &World) {
        let leader = undisputed_leader(world).map(|node| Leader {
            cluster: node.cluster(),
            term: node.consensus().term(),
            executed: node.applied(),
        });
        if self.samples.last().is_none_or(|last| last.leader != leader) {
            self.samples.push(Sample {
                at: world.now(),
                leader,
            });
        }
    }

    /// Returns an entry that any leader of `cluster` had executed when it answered a query that was
    /// sent at `time`. Returns `None` if the leader has changed since, because then either may have
    /// answered.
    pub(super) fn executed_at(&self, cluster: ClusterId, time: Instant) -> Option<LogIndex> {
        let position = self
            .samples
            .partition_point(|sample| sample.at <= time)
            .checked_sub(1)?;
        let first = self.samples[position]
            .leader
            .filter(|leader| leader.cluster == cluster)?;

        // After a skip, a leader executes its log again.
        self.samples[position..]
            .iter()
            .try_fold(first.executed, |executed, sample| {
                let leader = sample
                    .leader
                    .filter(|leader| leader.cluster == cluster && leader.term == first.term)?;
                Some(executed.min(leader.executed))
            })
    }
}

fn undisputed_leader(world: &World) -> Option<&Node> {
    let nodes = || (1..=world.hosts()).filter_map(|id| world.node(id));
    let mut leaders = nodes().filter(|node| node.consensus().is_leader());
    let leader = leaders.next()?;

    let has_rival = leaders.next().is_some()
        || nodes().any(|node| node.consensus().term() > leader.consensus().term());
    Some(leader).filter(|_| !has_rival)
}
