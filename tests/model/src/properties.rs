//! The invariants, and the situations that a search must reach so that it isn't vacuous.

use stateright::{Model, Property};

use crate::config::{Config, Disks};
use crate::log::{Index, Membership};
use crate::nodes::NodeId;
use crate::read::{Phase, Read};
use crate::state::{Action, State};

/// The latest leader has every entry that any node ever committed, at the same index.
pub(crate) const WRITES_STAY: &str = "acknowledged writes stay";

/// A read sees everything that was acknowledged, or seen by another read, before it started.
pub(crate) const READS_ARE_FRESH: &str = "reads are fresh";

impl Model for Config {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        state.actions(self, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        next.apply(action, self);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(WRITES_STAY, writes_stay),
            Property::always(READS_ARE_FRESH, reads_are_fresh),
        ];
        let mut reach_if = |is_possible: bool, name, condition| {
            if is_possible {
                properties.push(Property::sometimes(name, condition));
            }
        };

        let has_three = self.old_voters.len() == 3 || self.new_voters.len() == 3;
        let is_slow = self.disks == Disks::Slow;
        let reads_in_failover = self.reads && self.terms > 1;
        reach_if(
            true,
            "the aggregator commits before the leader",
            aggregator_commits_first,
        );
        reach_if(
            has_three,
            "one of three commits before the leader",
            follower_commits_first,
        );
        reach_if(
            is_slow && self.terms > 1,
            "a restart would bring back a replaced entry",
            has_replaced_entry,
        );
        reach_if(
            self.changes_membership(),
            "the last leader completes the change",
            completes_change,
        );
        reach_if(self.reads, "a follower answers a read", follower_answers);
        reach_if(
            self.reads && is_slow,
            "a round is confirmed without a sync",
            confirms_unsynced,
        );
        reach_if(
            reads_in_failover,
            "a deposed leader holds a stale read index",
            has_stale_index,
        );
        reach_if(
            reads_in_failover,
            "a read is answered at a replaced entry",
            answers_at_replaced,
        );
        reach_if(
            reads_in_failover && self.writes > 0,
            "a read is answered before its index",
            answers_before_index,
        );
        properties
    }
}

fn writes_stay(_: &Config, state: &State) -> bool {
    state
        .sent(state.latest_term())
        .log
        .starts_with(&state.acknowledged)
}

fn reads_are_fresh(config: &Config, state: &State) -> bool {
    !any_answer(config, state, |read, _, applied| applied < read.must_see)
}

/// Whether any node can answer the read from a state that satisfies `condition`.
fn any_answer(
    config: &Config,
    state: &State,
    condition: impl Fn(&Read, NodeId, Index) -> bool,
) -> bool {
    let Some(read) = state.read else { return false };
    config.nodes().iter().any(|id| {
        read.oldest_answer(id, state)
            .is_some_and(|applied| condition(&read, id, applied))
    })
}

fn aggregator_commits_first(config: &Config, state: &State) -> bool {
    let known = state.acknowledged.last_index();
    config
        .nodes()
        .iter()
        .any(|id| state.is_follower(id) && state.agg_commit(id, config) > known)
}

fn follower_commits_first(config: &Config, state: &State) -> bool {
    let known = state.acknowledged.last_index();
    config
        .nodes()
        .iter()
        .any(|id| state.is_follower(id) && state.early_commit(id, config) > known)
}

fn has_replaced_entry(config: &Config, state: &State) -> bool {
    config
        .nodes()
        .iter()
        .any(|id| state.node(id).has_replaced_entry_on_disk())
}

fn completes_change(config: &Config, state: &State) -> bool {
    let log = &state.acknowledged;
    let first_new = (1..=log.last_index())
        .map(|index| log.at(index))
        .find(|entry| entry.membership == Membership::New);
    first_new.is_some_and(|entry| entry.term == config.terms)
}

fn follower_answers(config: &Config, state: &State) -> bool {
    any_answer(config, state, |read, id, _| {
        id != state.sent(read.term).leader
    })
}

fn confirms_unsynced(_: &Config, state: &State) -> bool {
    let Some(Read {
        phase: Phase::Confirming(confirmed),
        ..
    }) = state.read
    else {
        return false;
    };
    confirmed.len() > 1 && confirmed.iter().all(|id| state.node(id).needs_sync())
}

fn has_stale_index(_: &Config, state: &State) -> bool {
    state.read.is_some_and(|read| read.index < read.must_see)
}

fn answers_at_replaced(config: &Config, state: &State) -> bool {
    any_answer(config, state, |read, id, applied| {
        applied == read.index && state.node(id).log.at(applied).term != read.term
    })
}

fn answers_before_index(config: &Config, state: &State) -> bool {
    any_answer(config, state, |read, _, applied| applied < read.index)
}
