//! Direct reads, which need no log entry.
//!
//! Reads don't affect each other, so one stands for all. It starts as late as possible: when it
//! reaches the leader, from a client or in a follower's query. Any node may answer it.

use crate::config::{Config, Mutant};
use crate::log::{Index, Term};
use crate::nodes::{NodeId, NodeSet};
use crate::state::{Action, State};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Read {
    /// The term of the leader that chose `index`.
    pub(crate) term: Term,
    pub(crate) index: Index,
    pub(crate) phase: Phase,
    /// The last entry that any client could have seen when the read started. No node knows this.
    pub(crate) must_see: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    /// The leader's confirmation round is in progress, and these nodes have acknowledged it.
    Confirming(NodeSet),
    /// The leader has used the index, or sent it to the follower that asked.
    Released,
}

/// One step of a read.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ReadAction {
    /// A leader records the read index, and then starts a round.
    Start { leader: NodeId },
    /// A node acknowledges the round directly to the leader, which needs neither an entry nor a
    /// sync.
    Confirm { follower: NodeId, term: Term },
    /// The leader has counted a quorum, and releases the read index.
    Release,
}

impl Read {
    pub(crate) fn actions(state: &State, config: &Config, actions: &mut Vec<Action>) {
        match state.read {
            None => {
                for leader in config.nodes().iter().filter(|&id| state.node(id).is_leader) {
                    let has_committed = state.sent(state.node(leader).term).commit > 0;
                    if has_committed || !config.has(Mutant::CommitIndexAsReadIndex) {
                        actions.push(Action::Read(ReadAction::Start { leader }));
                    }
                }
            }
            Some(Self {
                term,
                phase: Phase::Confirming(confirmed),
                ..
            }) => {
                for follower in config.nodes().iter() {
                    if !confirmed.contains(follower) && state.node(follower).term <= term {
                        actions.push(Action::Read(ReadAction::Confirm { follower, term }));
                    }
                }

                // The leader uses its latest membership, which may have changed during the round.
                let membership = config.halved_by(
                    Mutant::HalfOfJointConfirms,
                    state.sent(term).log.membership(),
                );
                if config.is_quorum(confirmed, membership)
                    || config.has(Mutant::ReleaseBeforeQuorum)
                {
                    actions.push(Action::Read(ReadAction::Release));
                }
            }
            Some(Self {
                phase: Phase::Released,
                ..
            }) => {}
        }
    }

    pub(crate) fn after(action: ReadAction, state: &State, config: &Config) -> Self {
        match (action, state.read) {
            (ReadAction::Start { leader }, None) => Self::start(leader, state, config),
            (
                ReadAction::Confirm { follower, .. },
                Some(
                    read @ Self {
                        phase: Phase::Confirming(confirmed),
                        ..
                    },
                ),
            ) => Self {
                phase: Phase::Confirming(confirmed.with(follower)),
                ..read
            },
            (ReadAction::Release, Some(read)) => Self {
                phase: Phase::Released,
                ..read
            },
            (_, read) => unreachable!("{action:?} is not among the actions of {read:?}"),
        }
    }

    fn start(leader: NodeId, state: &State, config: &Config) -> Self {
        let node = state.node(leader);
        let sent = state.sent(node.term);
        let index = if config.has(Mutant::CommitIndexAsReadIndex) {
            sent.commit
        } else {
            node.log.last_index()
        };
        let confirmed = if config.has(Mutant::RoundBeforeRead) {
            sent.holders(1, config)
        } else {
            NodeSet::default()
        };
        Self {
            term: node.term,
            index,
            phase: Phase::Confirming(confirmed.with(leader)),
            must_see: state.acknowledged.last_index(),
        }
    }

    /// Whether the leader was deposed during the round, so that the read has to start over.
    pub(crate) fn is_abandoned(&self, state: &State) -> bool {
        let leader = state.node(state.sent(self.term).leader);
        self.phase != Phase::Released && !(leader.is_leader && leader.term == self.term)
    }

    /// The lowest applied index at which node `id` can answer.
    ///
    /// A node answers once it has applied the read index, whichever entry is there by then, or any
    /// entry from a later term. Without the latter, the read would wait forever if the next leader
    /// has a shorter log and no writes.
    pub(crate) fn oldest_answer(&self, id: NodeId, state: &State) -> Option<Index> {
        if self.phase != Phase::Released {
            return None;
        }

        // The node may have learned of any commit, but only applies what it has persisted.
        let node = state.node(id);
        let applicable = node
            .persisted()
            .min(node.log.shared_with(&state.acknowledged));
        (1..=applicable)
            .find(|&applied| applied >= self.index || node.log.at(applied).term > self.term)
    }
}
