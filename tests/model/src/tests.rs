//! The searches. With `--nocapture`, each prints its number of states or its counterexample.

use stateright::{Checker, HasDiscoveries, Model};

use crate::config::Disks::{Instant, Slow};
use crate::config::{Config, Mutant};
use crate::nodes::NodeSet;
use crate::properties::{READS_ARE_FRESH, WRITES_STAY};

/// Three voters with one failover.
const FAILOVER: Config = Config {
    old_voters: NodeSet::first(3),
    new_voters: NodeSet::first(3),
    terms: 2,
    writes: 1,
    reads: true,
    disks: Slow,
    mutant: None,
};

/// It takes four terms to replace an entry that a majority holds.
const FOUR_TERMS: Config = Config {
    terms: 4,
    writes: 0,
    disks: Instant,
    ..FAILOVER
};

/// A follower and its leader aren't a majority here, so only the aggregator commits before the
/// leader.
const FIVE_VOTERS: Config = Config {
    old_voters: NodeSet::first(5),
    new_voters: NodeSet::first(5),
    writes: 0,
    disks: Instant,
    ..FAILOVER
};

/// This change disables early commits.
const ADD: Config = Config {
    new_voters: NodeSet::first(4),
    writes: 0,
    ..FAILOVER
};

/// This change enables early commits.
const REMOVE: Config = Config {
    old_voters: NodeSet::first(4),
    writes: 0,
    ..FAILOVER
};

/// Real clusters change one voter at a time, so every old majority overlaps every new one. Only a
/// larger change like this one needs both halves of the joint membership.
const REMOVE_TWO: Config = Config {
    new_voters: NodeSet::first(1),
    writes: 0,
    ..FAILOVER
};

/// Declares one test for each `name => body`.
macro_rules! tests {
    ($($name:ident => $body:expr,)*) => {
        $(#[test]
        fn $name() {
            $body
        })*
    };
}

mod exhaustive {
    use super::*;

    tests! {
        failover => verify(FAILOVER),
        three_terms => verify(Config { terms: 3, writes: 0, ..FAILOVER }),
        four_terms => verify(FOUR_TERMS),
        five_voters => verify(FIVE_VOTERS),
        // Four nodes have too many states to combine everything in one search.
        add_under_load => verify(Config { terms: 1, writes: 1, ..ADD }),
        add_with_reads => verify(Config { disks: Instant, ..ADD }),
        add_with_slow_disks => verify(Config { reads: false, ..ADD }),
        add_in_three_terms => verify(Config { terms: 3, reads: false, disks: Instant, ..ADD }),
        remove_under_load => verify(Config { terms: 1, writes: 1, ..REMOVE }),
        remove_with_reads => verify(Config { disks: Instant, ..REMOVE }),
        remove_with_slow_disks => verify(Config { reads: false, ..REMOVE }),
        remove_in_three_terms => verify(Config {
            terms: 3,
            reads: false,
            disks: Instant,
            ..REMOVE
        }),
        remove_two => verify(REMOVE_TWO),
    }
}

/// Each mutant breaks a configuration that passes without it.
mod mutants {
    use super::*;
    use crate::config::Mutant::*;

    tests! {
        commit_index_as_read_index => refute(CommitIndexAsReadIndex, FAILOVER, READS_ARE_FRESH),
        round_before_read => refute(RoundBeforeRead, FAILOVER, READS_ARE_FRESH),
        release_before_quorum => refute(ReleaseBeforeQuorum, FAILOVER, READS_ARE_FRESH),
        half_of_joint_confirms => refute(HalfOfJointConfirms, REMOVE_TWO, READS_ARE_FRESH),
        half_of_joint_commits => refute(HalfOfJointCommits, REMOVE_TWO, WRITES_STAY),
        leader_counts_unpersisted => refute(LeaderCountsUnpersisted, FAILOVER, WRITES_STAY),
        follower_counts_unpersisted => refute(FollowerCountsUnpersisted, FAILOVER, WRITES_STAY),
        early_commit_with_any_voters => refute(EarlyCommitWithAnyVoters, FIVE_VOTERS, WRITES_STAY),
        early_commit_of_earlier_term => refute(EarlyCommitOfEarlierTerm, FOUR_TERMS, WRITES_STAY),
    }
}

/// Visits every reachable state, without limits on time, depth or states. Only a counterexample
/// ends the search early.
fn verify(config: Config) {
    let checker = config
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_dfs()
        .join();
    for property in [WRITES_STAY, READS_ARE_FRESH] {
        assert!(
            checker.discovery(property).is_none(),
            "{}",
            counterexample(config, property)
        );
    }
    checker.assert_properties();

    let Config {
        old_voters,
        new_voters,
        terms,
        writes,
        reads,
        disks,
        ..
    } = config;
    let voters = format!("{} | {}", old_voters.len(), new_voters.len());
    let reads = if reads { "yes" } else { "no" };
    let row = format!(
        "| {voters} | {terms} | {writes} | {reads} | {disks:?} | {} |",
        checker.unique_state_count()
    );
    println!("{row}");
    let page = include_str!("../../../docs/internals/model.md").replace(',', "");
    assert!(
        page.contains(&row),
        "the bounds in docs/internals/model.md need a row that ends with: {row}"
    );
}

fn refute(mutant: Mutant, config: Config, property: &'static str) {
    println!(
        "{}",
        counterexample(
            Config {
                mutant: Some(mutant),
                ..config
            },
            property
        )
    );
}

/// Describes a short run that violates `property`, and panics if there is none.
fn counterexample(config: Config, property: &'static str) -> String {
    let checker = config
        .checker()
        .finish_when(HasDiscoveries::AnyOf([property].into()))
        .spawn_bfs()
        .join();
    let path = checker.assert_any_discovery(property);

    let mut trace = format!("A run that violates '{property}':\n");
    let last_state = format!("{:?}", path.last_state());
    for (action, number) in path.into_actions().iter().zip(1..) {
        trace += &format!("{number:3}. {action:?}\n");
    }
    trace + &last_state
}
