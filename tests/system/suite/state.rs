//! Runs `cargo lab bench state` with a small state.

use prerequisites::require;
use serde_json::Value;
use system_tests::{Finished, items, run_lab};

/// Disk reads per second. The scrubber bypasses the cache ten times a second, whatever the load.
const SCRUBBER_READS_MAX: f64 = 11.0;

fn bench(options: &str) -> Finished {
    let common = "bench state --memory-mib 0 --duration 1 --rate 50 --json";
    run_lab(common.split(' ').chain(options.split(' ')))
}

fn figure(finished: &Finished, phase: &str, name: &str) -> f64 {
    let report: Value = serde_json::from_str(&finished.stdout).expect(&finished.stderr);
    let figures = items(&report["results"]["figures"]);
    let figure = figures
        .iter()
        .find(|figure| figure["phase"] == phase && figure["name"] == name);
    let value = figure.and_then(|figure| figure["value"].as_f64());
    value.unwrap_or_else(|| panic!("{phase} has no {name}: {finished:?}"))
}

#[test]
#[ignore = "second tier"]
fn three_nodes_on_cloud_disks_survive_maintenance_under_load() {
    require!(emulated_disk::PREREQUISITE, emulated_disk::check());
    let phases = "reboot,backup,replacement";
    let finished = bench(&format!(
        "--disk cloud --service typed-prefetch --rows 20000 --phases {phases}"
    ));
    finished.good();
    for phase in phases.split(',') {
        assert_eq!(figure(&finished, phase, "failed operations"), 0.0);
    }
    assert!(figure(&finished, "reboot", "disk reads") > 0.0);
}

#[test]
#[ignore = "second tier"]
fn a_compaction_is_still_running_when_its_measurement_begins() {
    require!(emulated_disk::PREREQUISITE, emulated_disk::check());
    let finished = bench(
        "--disk cloud --nodes 1 --service typed --rows 100000 --phases compaction \
         --compaction-limit 2",
    );
    finished.good();
    assert!(figure(&finished, "compaction", "time") > 0.0);
}

/// The fill takes three rounds of bulk writes, and a read of a missing row fails the run.
#[test]
#[ignore = "second tier"]
fn a_fill_of_several_rounds_writes_every_row() {
    let finished = bench("--service typed --rows 70000 --durability os --phases reads");
    finished.good();
    assert!(figure(&finished, "reads", "operations") > 0.0);
}

#[test]
#[ignore = "second tier"]
fn only_cold_rows_are_read_from_the_disk() {
    require!(emulated_disk::PREREQUISITE, emulated_disk::check());
    for service in ["kv", "typed"] {
        // A smaller table would stay in the node's own memory.
        let options = format!("--disk cloud --nodes 1 --service {service} --rows 100000");
        let reads = |finished: &Finished, phase| {
            finished.good();
            let of_scrubber = SCRUBBER_READS_MAX / figure(finished, phase, "operations");
            figure(finished, phase, "disk reads per operation") - of_scrubber
        };
        let warm = bench(&format!("{options} --phases reads"));
        assert!(reads(&warm, "reads") < 0.01, "{warm:?}");
        let cold = bench(&format!("{options} --phases reads,scans,writes --evict"));
        assert!(reads(&cold, "reads") > 0.1, "{cold:?}");
    }
}

/// No write can be synced before its client gives up.
#[test]
#[ignore = "second tier"]
fn a_failed_operation_fails_the_run() {
    require!(emulated_disk::PREREQUISITE, emulated_disk::check());
    let finished = bench("--disk cloud --nodes 1 --rows 10 --latency-us 11000000 --phases writes");
    assert!(figure(&finished, "writes", "failed operations") > 0.0);
    assert_eq!(finished.code, Some(1), "{finished:?}");
}
