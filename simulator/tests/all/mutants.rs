//! Checks that the first runs of a fixed swarm find every deliberate mistake, and are clean without
//! it.
//!
//! The search for each mistake begins with the seed that is recorded for it.
//! `HOVERCRAFT_UPDATE_SEEDS=1 cargo test -p hovercraft-simulator every_mutation_is_found` searches
//! without these seeds, and records new ones.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use hovercraft_core::mutation::Mutation;
use simulator::swarm::mutants::{hunt, kind, recorded_seed};
use simulator::swarm::shrink::shrink;
use simulator::swarm::{self, Case, Report, Verdict};

/// Seed of the swarm.
const SWARM: u64 = 1;

/// Number of runs within which each mistake must be found.
const RUNS_MAX: u64 = 1_000;

#[test]
fn every_mutation_is_found() {
    let is_update = std::env::var_os("HOVERCRAFT_UPDATE_SEEDS").is_some();
    let next = AtomicUsize::new(0);
    // The other mutations have tests of their own.
    let all: Vec<_> = Mutation::ALL.iter().filter(|mutation| mutation.shows_in_swarm()).collect();
    let search = || {
        let mut seeds = Vec::new();
        while let Some(&&mutation) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
            let first = recorded_seed(mutation).filter(|_| !is_update);
            let hunt = hunt(mutation, first, SWARM, |runs| runs < RUNS_MAX);
            if let Some(Report { seed, verdict, .. }) = &hunt.found {
                println!("{mutation}: {} in run {}, seed {seed}: {verdict}", kind(verdict), hunt.runs);
            }
            seeds.push((mutation.name(), hunt.found.map(|report| report.seed)));
        }
        seeds
    };
    let seeds: BTreeMap<&str, Option<u64>> = thread::scope(|scope| {
        let count = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(search)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a search does not panic")).collect()
    });
    if is_update {
        let lines = seeds.iter().filter_map(|(name, seed)| Some(format!("{name} {}\n", (*seed)?)));
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/swarm/mutants.txt");
        std::fs::write(path, lines.collect::<String>()).expect("the record can be written");
    }
    let missed: Vec<_> = seeds.iter().filter(|(_, seed)| seed.is_none()).map(|(name, _)| name).collect();
    assert!(missed.is_empty(), "not found in {RUNS_MAX} runs of swarm {SWARM}: {missed:?}");
}

#[test]
fn at_most_a_quarter_of_the_mutations_is_exempt() {
    let exempt = Mutation::ALL.iter().filter(|mutation| !mutation.shows_in_swarm()).count();
    assert!(exempt * 4 <= Mutation::ALL.len(), "{exempt} of {} mistakes are exempt", Mutation::ALL.len());
}

#[test]
fn a_failing_run_shrinks_to_a_smaller_one_that_fails_in_the_same_way() {
    let mutation = Mutation::QueueUnbounded;
    let found =
        hunt(mutation, None, SWARM, |runs| runs < RUNS_MAX).found.expect("every_mutation_is_found finds this mutation");
    hovercraft_core::mutation::set(Some(mutation));
    let (case, run) = (Case::of(found.seed), |case: &Case| swarm::run_options(&case.options()));
    let shrunk = shrink(&case, &found, run, |progress| progress.tried < 500);
    assert_eq!(shrunk.report, run(&shrunk.case), "the replay of the smaller run gives the same report");
    hovercraft_core::mutation::set(None);
    assert_eq!(shrunk.report.verdict.kind(), found.verdict.kind());
    let size = |case: &Case| {
        let options = case.options();
        (options.clients + options.plain_clients) * options.operations
    };
    let sizes = (size(&shrunk.case), size(&case), shrunk.report.delivered, found.delivered);
    assert!(sizes.0 * 2 < sizes.1 && sizes.2 <= sizes.3, "{sizes:?}: {}", shrunk.case);
    assert_eq!(run(&shrunk.case).verdict, Verdict::Clean, "the smaller run is clean without the mutation");
}
