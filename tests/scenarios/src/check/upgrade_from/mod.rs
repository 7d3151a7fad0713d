//! Tests of `upgrade_from`, which checks a user's upgrade.
//!
//! Correct pairs of builds must pass. Each typical bug must be found within a few runs, with advice
//! on how to fix it.

mod callback;
mod programs;

use std::panic::catch_unwind;

use hovercraft_core::service::Parallel;
use prerequisites::{is_full_sweep, sample_size};
use simulator::checkers::Violation;
use simulator::swarm::{Case, Options, Report, Verdict, seed_of};
use simulator::{Simulation, check};

use self::programs::bytewise::Counter;
use self::programs::rewritten::Titles;
use self::programs::*;

/// Number of runs for a correct pair, and the limit for finding each bug.
const RUNS: usize = 24;

type Old = v1::Queue<CORRECT>;

/// Executes `runs` runs that include an upgrade. They stay on this thread, because mutants are
/// thread-local.
#[expect(
    clippy::disallowed_methods,
    reason = "developers select other seeds through the environment"
)]
fn reports(simulation: impl Into<Simulation>, runs: usize) -> impl Iterator<Item = Report> {
    let simulation = simulation.into();
    let from =
        std::env::var("SWEEP_FROM").map_or(0, |from| from.parse().expect("SWEEP_FROM is a number"));
    let count = std::env::var("SWEEP_COUNT").map_or(runs, |count| {
        count.parse().expect("SWEEP_COUNT is a number")
    });

    let seeds = (from..)
        .map(|number| seed_of(1, number))
        .filter(|seed| Options::generate(*seed).upgrades());
    seeds
        .take(count)
        .map(move |seed| simulation.run(&Case::of(seed)))
}

/// Asserts that all runs pass and upgrade nodes, and that a late rollback is refused only if the
/// version was raised.
#[track_caller]
fn assert_clean(simulation: impl Into<Simulation>, is_raised: bool) {
    let mut refused = 0;
    for report in reports(simulation, sample_size(RUNS, 1)) {
        assert!(
            !report.has_failed(),
            "seed {}: {}\n{}",
            report.seed,
            report.verdict,
            report.log.join("\n")
        );
        assert!(report.tally["builds_replaced"] > 0, "seed {}", report.seed);
        refused += report.tally["builds_refused"];
    }

    if !is_raised {
        assert_eq!(refused, 0);
    } else if is_full_sweep() {
        assert!(refused > 0, "no run has tried a late rollback");
    }
}

/// Asserts that the first failure blames the upgrade and mentions all of `words`.
#[track_caller]
fn assert_found(simulation: impl Into<Simulation>, words: &[&str]) {
    let Report { seed, verdict, .. } = reports(simulation, RUNS)
        .find(Report::has_failed)
        .expect("the mistake is found");
    println!("seed {seed}: {verdict}\n");

    let Verdict::Safety(Violation::UpgradeUnsafe { what }) = &verdict else {
        panic!("seed {seed}: {verdict}")
    };
    assert!(
        words.iter().all(|word| what.contains(word)),
        "seed {seed}: {what}"
    );
}

fn extended<const MISTAKE: u8>() -> Simulation {
    check(v2::Queue::<MISTAKE>::default)
        .invariant(v2::Queue::is_consistent)
        .upgrade_from(Old::default)
        .into()
}

fn migrated<const MISTAKE: u8>() -> Simulation {
    let is_consistent = |titles: &Titles<MISTAKE>| {
        titles.is_migrated && titles.waiting.len() as u64 <= titles.issued
    };
    check(Titles::<MISTAKE>::default)
        .invariant(is_consistent)
        .upgrade_from(Old::default)
        .into()
}

#[test]
fn appended_variants_and_new_fields_pass() {
    assert_clean(extended::<CORRECT>(), true);
}

#[test]
fn a_migration_to_other_requests_passes() {
    assert_clean(migrated::<CORRECT>(), true);
}

#[test]
fn a_parallel_service_passes() {
    assert_clean(
        check(Parallel::<v2::Queue<CORRECT>>::default).upgrade_from(Parallel::<Old>::default),
        true,
    );
}

#[test]
fn state_machines_that_read_each_others_snapshots_pass() {
    assert_clean(
        check(Counter::<2, 8, 8>::default).upgrade_from(Counter::<1, 4, 8>::default),
        true,
    );
}

#[test]
#[ignore = "second tier"]
fn the_service_of_the_projects_own_swarm_passes() {
    assert_clean(lab::swarm::registers(), true);
}

#[test]
fn an_equal_build_of_the_same_version_passes() {
    assert_clean(check(Old::default).upgrade_from(Old::default), false);
}

#[test]
fn an_incompatible_build_fails_before_any_run() {
    let refused = catch_unwind(|| check(Old::default).upgrade_from(v2::Queue::<CORRECT>::default))
        .unwrap_err();
    let message = refused
        .downcast_ref::<String>()
        .expect("the panic has a message");

    assert!(
        message.contains("is incompatible with the old one") && message.contains("version 2"),
        "{message}"
    );
}

#[test]
fn other_behaviour_without_a_higher_version_is_found() {
    assert_found(
        check(v1::Queue::<NEWEST_FIRST>::default).upgrade_from(Old::default),
        &["Take", "raise VERSION"],
    );
}

#[test]
#[ignore = "second tier"]
fn new_behaviour_before_the_change_is_found_and_reduced() {
    let failure = check(v2::Queue::<NEWEST_FIRST>::default)
        .upgrade_from(Old::default)
        .find(RUNS as u64);
    let failure = failure.expect("the mistake is found");
    let text = failure.to_string();
    println!("{text}");

    for words in [
        "the upgrade is not safe",
        "Take",
        "with the old binary",
        "`Context::version` is at least 2",
    ] {
        assert!(text.contains(words), "{text}");
    }
    assert!(
        text.contains(" and 0 faults") && failure.shrunk.unwrap().case.options().upgrades(),
        "{text}"
    );
    assert!(
        failure.page.is_some() && text.contains("HOVERCRAFT_REPLAY='--seed "),
        "{text}"
    );
}

#[test]
fn a_reply_that_depends_on_a_new_field_is_found() {
    assert_found(
        extended::<NEW_FIELD_IN_READ>(),
        &["Last", "such as a new field"],
    );
    assert_found(
        extended::<NEW_FIELD_IN_WRITE>(),
        &["Add(", "such as a new field"],
    );
}

#[test]
fn a_read_that_becomes_a_write_is_found() {
    assert_found(
        extended::<READ_BECOMES_WRITE>(),
        &["`Last` is a read in the old binary, but a write"],
    );
}

#[test]
fn a_new_variant_before_the_change_is_found() {
    assert_found(
        extended::<NEW_REPLY>(),
        &["Empty", "new variants of replies and events"],
    );
    assert_found(
        extended::<NEW_EVENT>(),
        &["Queued", "new variants of replies and events"],
    );
    assert_found(
        extended::<NEW_VARIANT_IN_STATE>(),
        &["Add(", "Store new variants only"],
    );
}

#[test]
fn a_migration_that_fails_or_is_not_deterministic_is_found() {
    assert_found(
        migrated::<MIGRATION_PANICS>(),
        &["cannot migrate", "jobs are waiting"],
    );
    assert_found(
        migrated::<MIGRATION_DIFFERS>(),
        &["right after the change", ".issued"],
    );
}

#[test]
fn a_snapshot_that_the_old_build_cannot_read_is_found() {
    let pair = check(Counter::<2, 8, 8>::default).upgrade_from(Counter::<1, 4, 4>::default);
    assert_found(
        pair,
        &[
            "with the old binary cannot restore",
            "8 bytes are no counter",
        ],
    );
}

#[test]
fn old_clients_send_the_requests_of_the_old_check() {
    // Only old clients add jobs, so the invariant breaks only if their requests reach the cluster.
    let old = check(Old::default).requests(|_, _| v1::Request::Add(v1::Kind::Print));
    let new = check(v2::Queue::<CORRECT>::default).requests(|_, _| v2::Request::Added);
    let pair = new
        .invariant(|queue| queue.added() == 0)
        .upgrade_from_check(old);

    let failed = reports(pair, RUNS).find(Report::has_failed);
    let Report { verdict, log, .. } = failed.expect("an old client adds a job");
    assert!(
        matches!(verdict, Verdict::Safety(Violation::InvariantBroken { .. })),
        "{verdict}"
    );
    assert!(
        log.iter()
            .all(|call| !call.contains("Mail") && !call.contains("Take")),
        "{log:?}"
    );
}
