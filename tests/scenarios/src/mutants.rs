//! Checks that a fixed swarm finds every mutant within its first runs, which pass without it.
//!
//! The search for each mutant starts with its recorded seed. To ignore those seeds and record new
//! ones, run:
//!
//! ```text
//! HOVERCRAFT_UPDATE_SEEDS=1 cargo test -p scenarios every_mutation_is_found -- --ignored
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use hovercraft_core::mutation::{self, Mutation};
use lab::swarm::{self, LongRegisters, registers};
use simulator::Simulation;
use simulator::swarm::search::mutants::{hunt, kind, run_mutated};
use simulator::swarm::search::shrink::shrink;
use simulator::swarm::{Case, Report, Verdict, seed_of};

/// Seed of the swarm.
const SWARM: u64 = 1;

/// Each mutant must be found within this many runs.
const RUNS_MAX: u64 = 1_000;

#[test]
#[ignore = "run by `.ci/full mutations`"]
fn every_mutation_is_found() {
    let is_update = std::env::var_os("HOVERCRAFT_UPDATE_SEEDS").is_some();
    let next = AtomicUsize::new(0);
    let search = || {
        let mut seeds = Vec::new();
        while let Some(&mutation) = Mutation::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
            let first = if is_update {
                None
            } else {
                registers().recorded_seed(mutation.name())
            };
            let hunt = hunt(&registers(), mutation, first, SWARM, |runs| runs < RUNS_MAX);
            if let Some(Report { seed, verdict, .. }) = &hunt.found {
                println!(
                    "{mutation}: {} in run {}, seed {seed}: {verdict}",
                    kind(verdict),
                    hunt.runs
                );
            }
            seeds.push((mutation.name(), hunt.found.map(|report| report.seed)));
        }
        seeds
    };

    let seeds: BTreeMap<&str, Option<u64>> = thread::scope(|scope| {
        let count = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(search)).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a search does not panic"))
            .collect()
    });

    if is_update {
        let lines = seeds
            .iter()
            .filter_map(|(name, seed)| Some(format!("{name} {}\n", (*seed)?)));
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../lab/src/swarm/mutants.txt");
        std::fs::write(path, lines.collect::<String>()).expect("the record can be written");
    }

    let missed: Vec<_> = seeds
        .iter()
        .filter(|(_, seed)| seed.is_none())
        .map(|(name, _)| name)
        .collect();
    assert!(
        missed.is_empty(),
        "not found in {RUNS_MAX} runs of swarm {SWARM}: {missed:?}"
    );
}

#[test]
fn a_failing_run_shrinks_to_a_smaller_one_that_fails_in_the_same_way() {
    let mutation = Mutation::QueueUnbounded;
    let found = hunt(&registers(), mutation, None, SWARM, |runs| runs < RUNS_MAX)
        .found
        .expect("every_mutation_is_found finds this mutation");

    mutation::set(Some(mutation));
    let case = Case::of(found.seed);
    let run = |case: &Case| registers().run(case);
    let shrunk = shrink(&registers(), &case, &found, run, |progress| {
        progress.tried < 500
    });
    assert_eq!(
        shrunk.report,
        run(&shrunk.case),
        "replaying the shrunk run gives the same report"
    );

    mutation::set(None);
    assert_eq!(shrunk.report.verdict.kind(), found.verdict.kind());

    let size = |case: &Case| {
        let options = case.options();
        options.clients.count() * options.workload.operations
    };
    let sizes = (
        size(&shrunk.case),
        size(&case),
        shrunk.report.delivered,
        found.delivered,
    );
    assert!(
        sizes.0 * 2 < sizes.1 && sizes.2 <= sizes.3,
        "{sizes:?}: {}",
        shrunk.case
    );
    assert_eq!(
        run(&shrunk.case).verdict,
        Verdict::Clean,
        "the shrunk run passes without the mutant"
    );
}

#[test]
fn a_mutation_is_found_and_the_previous_one_restored() {
    let hunt = hunt(&registers(), Mutation::QueueUnbounded, None, 1, |runs| {
        runs < 100
    });
    let found = hunt.found.unwrap();
    assert_eq!(kind(&found.verdict), "QueueTooLong");
    assert_eq!(mutation::active(), None);
    assert_eq!(
        run_mutated(&registers(), found.seed, Mutation::QueueUnbounded),
        found,
        "the same seed gives the same run"
    );
    assert_eq!(swarm::run(found.seed).verdict, Verdict::Clean);
}

#[test]
fn a_good_first_seed_ends_the_search_and_a_stale_one_costs_one_run() {
    let mutation = Mutation::QueueUnbounded;
    let plain = hunt(&registers(), mutation, None, 1, |runs| runs < 100);
    let good = hunt(
        &registers(),
        mutation,
        plain.found.as_ref().map(|report| report.seed),
        1,
        |_| false,
    );
    assert_eq!((good.runs, &good.found), (1, &plain.found));

    let stale =
        (0..).find(|seed| run_mutated(&registers(), *seed, mutation).verdict == Verdict::Clean);
    let late = hunt(&registers(), mutation, stale, 1, |runs| runs < plain.runs);
    assert_eq!((late.runs, &late.found), (plain.runs + 1, &plain.found));
}

/// Returns the first run with `mutation` whose verdict has this name.
fn find_verdict(simulation: &Simulation, mutation: Mutation, name: &str) -> Report {
    let recorded = registers().recorded_seed(mutation.name());
    let others = (0..RUNS_MAX).map(|number| seed_of(SWARM, number));
    (recorded.into_iter().chain(others))
        .map(|seed| run_mutated(simulation, seed, mutation))
        .find(|report| report.verdict.name() == name)
        .unwrap_or_else(|| panic!("no run with {mutation} has the verdict `{name}`"))
}

#[test]
fn a_missed_bound_fails_our_own_runs_but_not_those_of_a_user() {
    // Credits only return at their deadline, so requests are dropped for a while.
    let mutation = Mutation::FeedbackForgotten;
    let users = Simulation::from(swarm::check_of(LongRegisters::<2>::default));
    let ours = find_verdict(&users.clone().with_bounds(), mutation, "bound");
    assert!(ours.has_failed());

    let theirs = run_mutated(&users, ours.seed, mutation);
    assert_eq!((theirs.verdict, theirs.trace), (Verdict::Clean, ours.trace));
}

#[test]
fn a_run_continues_past_a_missed_bound_and_finds_an_endless_stall() {
    // This seed loses an event in the main phase. Other phases have other bounds.
    let mutation = Mutation::MessagesNotRetransmitted;
    let report = run_mutated(&registers(), 6, mutation);
    let missed = report.missed_bound.expect("the bound is missed first");
    assert!(missed.what.starts_with("after 20s, "), "{}", missed.what);
    assert_eq!(report.verdict.name(), "liveness");
    assert!(
        report.verdict.to_string().contains("after 60s, "),
        "{}",
        report.verdict
    );
}

#[test]
fn kinds_are_short_names() {
    assert_eq!(
        kind(&Verdict::Liveness("there is no leader".to_owned())),
        "Liveness"
    );
    assert_eq!(
        kind(&Verdict::Panic("oh (no) (a/b/c.rs:7)".to_owned())),
        "Panic b/c.rs:7"
    );
}
