//! Random logs give the same results with workers as on a single thread.
//!
//! See docs/internals/protocol/services.md#parallel-execution.

use lab::workers::logs::{Compared, Flaw, compare_eager, compare_partitioned};
use prerequisites::{is_full_sweep, sample};

fn compare(seed: u64, flaw: Option<Flaw>) -> Compared {
    compare_partitioned(seed, flaw).unwrap_or_else(|error| panic!("seed {seed}: {error}"))
}

#[test]
fn workers_change_neither_state_nor_answers() {
    let on_workers: u64 = sample(0..150, 15)
        .map(|seed| compare(seed, None).on_workers)
        .sum();
    if is_full_sweep() {
        assert!(
            on_workers > 3000,
            "only {on_workers} requests ran on workers"
        );
    }
}

#[test]
fn skipping_a_panic_changes_no_earlier_answer() {
    for flaw in Flaw::ALL {
        let halts = sample(0..60, 6)
            .filter(|seed| compare(*seed, Some(flaw)).has_halted)
            .count();
        if is_full_sweep() {
            assert!(halts > 20, "{flaw:?} halted only {halts} logs");
        }
    }
}

#[test]
fn only_admitted_requests_begin_early() {
    for seed in 0..20 {
        _ = compare_eager(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
