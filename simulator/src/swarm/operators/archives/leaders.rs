//! History of the leader's applied index, for checking an archive's reported age.

use hovercraft_core::{ClusterId, LogIndex, Node, Term};
use r2p2::Instant;

use crate::World;

#[derive(Debug, Default)]
pub(super) struct LeaderHistory {
    samples: Vec<Sample>,
}

#[derive(Debug)]
struct Sample {
    at: Instant,
    /// `None` unless exactly one node claims leadership and none has a higher term.
    leader: Option<Leader>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Leader {
    cluster: ClusterId,
    term: Term,
    executed: LogIndex,
}

impl LeaderHistory {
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

    /// Returns a lower bound on what the leader had applied when it answered a query sent at
    /// `time`, or `None` if leadership has changed since and either leader may have answered.
    pub(super) fn executed_at(&self, cluster: ClusterId, time: Instant) -> Option<LogIndex> {
        let samples_until_time = self.samples.partition_point(|sample| sample.at <= time);
        let position = samples_until_time.checked_sub(1)?;
        let first = self.samples[position]
            .leader
            .filter(|leader| leader.cluster == cluster)?;

        // Take the minimum, because a leader re-executes its log after skipping an entry.
        let mut executed = first.executed;
        for sample in &self.samples[position..] {
            let leader = sample
                .leader
                .filter(|leader| leader.cluster == cluster && leader.term == first.term)?;
            executed = executed.min(leader.executed);
        }
        Some(executed)
    }
}

fn undisputed_leader(world: &World) -> Option<&Node> {
    let nodes = || (1..=world.hosts()).filter_map(|id| world.node(id));
    let mut leaders = nodes().filter(|node| node.consensus().is_leader());
    let leader = leaders.next()?;

    let has_rival = leaders.next().is_some()
        || nodes().any(|node| node.consensus().term() > leader.consensus().term());
    if has_rival { None } else { Some(leader) }
}
