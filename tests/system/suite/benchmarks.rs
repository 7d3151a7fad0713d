//! One short round of `lab bench clients`, `http` and `against-redis`.

use prerequisites::{holds, require, runs};
use serde_json::Value;
use system_tests::{items, run_lab};

#[test]
fn every_kind_of_caller_is_measured() {
    require!("linux", has_linux());
    let rounds =
        one_round("clients --in-flight 1 --callers pipelined,multi-thread,current-thread,busy");

    assert_eq!(rounds.len(), 4);
    for round in &rounds {
        // A single caller has no one to share an entry with.
        let per_entry = round["writes_per_entry"].as_f64().unwrap_or(0.0);
        assert!(per_entry > 0.0 && per_entry <= 1.0, "{round}");
        assert!(round["front_us"].as_f64() > Some(0.0), "{round}");
    }
}

#[test]
fn http_is_compared_with_a_server_that_has_no_nodes() {
    require!("linux", has_linux());
    // `wrk --version` exits with 1.
    require!("wrk", runs("which wrk"));
    let [bare, http] = &one_round("http --connections 4")[..] else {
        panic!("there are two servers")
    };

    assert!(bare["front_us"].as_f64() > Some(0.0), "{bare}");
    assert!(bare["all_us"].is_null(), "{bare}");
    for figure in ["front_us", "all_us", "writes_per_entry"] {
        assert!(http[figure].as_f64() > Some(0.0), "{figure}: {http}");
    }
}

#[test]
fn redis_and_kv_are_measured_with_and_without_replicas() {
    require!("linux", has_linux());
    require!("redis", runs("redis-server --version"));
    let has_replicas = |options: &str| -> Vec<bool> {
        one_round(&format!("against-redis --cpu none --window 4 {options}"))
            .iter()
            .map(|round| round["all_us"].as_f64() > round["busiest_us"].as_f64())
            .collect()
    };

    assert_eq!(has_replicas("--clients 2"), [false, true, true]);
    assert_eq!(
        has_replicas("--clients 2 --durability memory"),
        [false, true, false, true]
    );
}

fn has_linux() -> Result<(), &'static str> {
    holds(hovercraft_platform::has_linux(), "CPU times need Linux")
}

/// Runs a benchmark, and returns each system's figures.
fn one_round(benchmark: &str) -> Vec<Value> {
    let arguments = format!("bench {benchmark} --rounds 1 --warm-up 0 --duration 1 --json");
    let report = run_lab(arguments.split(' ')).json();
    items(&report["results"]["systems"])
        .iter()
        .map(|system| system["rounds"][0].clone())
        .collect()
}
