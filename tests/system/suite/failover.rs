//! `hovercraft bench failover` with one repetition of every kind of fault.

use serde_json::Value;
use system_tests::{Scratch, items, run};

#[test]
fn every_kind_of_fault_is_survived_and_measured() {
    let scratch = Scratch::new();
    let out = scratch.path("out");
    let arguments = [
        "bench",
        "failover",
        "--mode",
        "hovercraft++",
        "--durability",
        "memory",
        "--repetitions",
        "1",
        "--rate",
        "1k",
    ];

    let finished = run(arguments
        .into_iter()
        .chain(["--pause-ms", "1", "--json", "--out", &out]));
    let report = finished.json();
    let results = &report["results"];
    assert_eq!(results["good"], true, "{results}");

    let all = items(&results["repetitions"]);
    let kinds: Vec<_> = all
        .iter()
        .map(|repetition| repetition["kind"].as_str().unwrap_or(""))
        .collect();
    assert_eq!(kinds, ["crash", "silence", "pause", "stop", "aggregator"]);
    let number = |of: &Value, name: &str| of[name].as_f64().unwrap_or(-1.0);
    for repetition in all {
        assert!(number(repetition, "acknowledged") > 0.0, "{repetition}");
        assert!(
            number(repetition, "until_answered_us") > 0.0,
            "{repetition}"
        );
    }

    for repetition in &all[..2] {
        let phases = &repetition["phases"];
        let parts =
            ["detection_us", "election_us", "first_commit_us"].map(|part| number(phases, part));
        assert!(parts.iter().all(|part| *part >= 0.0), "{repetition}");
    }

    for name in ["failover.json", "failover.svg"] {
        assert!(
            std::fs::exists(format!("{out}/{name}")).expect("the path can be checked"),
            "{name}"
        );
    }
}

#[test]
fn impossible_options_are_refused() {
    assert!(
        run(["bench", "failover", "--nodes", "2"])
            .bad(2)
            .contains("fewer than 3")
    );
    assert!(
        run(["bench", "failover", "--kinds", "aggregator"])
            .bad(2)
            .contains("hovercraft++")
    );
}
