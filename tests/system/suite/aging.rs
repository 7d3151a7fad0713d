//! Runs `cargo lab bench aging` just long enough to do each maintenance task once.

use system_tests::{Scratch, items, run_lab};

#[test]
#[ignore = "second tier"]
fn each_workload_survives_a_backup_a_restart_and_a_join() {
    let scratch = Scratch::new();
    let out = scratch.path("out");
    for workloads in ["queue,cache,history", "uniform,watchers"] {
        let options = "bench aging --minutes 0.6 --rate 100 --rows 2000 --memory-mib 0 \
                       --durability os --json";
        let finished = run_lab(
            options
                .split(' ')
                .chain(["--workloads", workloads, "--out", &out]),
        );
        let report: serde_json::Value =
            serde_json::from_str(&finished.stdout).expect(&finished.stderr);

        // The CPU check depends on the machine.
        for check in items(&report["results"]["checks"])
            .iter()
            .filter(|check| check["name"] != "cpu")
        {
            assert_eq!(check["passed"], true, "{check}");
        }
        for workload in items(&report["results"]["workloads"]) {
            assert!(
                ["backups", "restarts", "replacements"]
                    .iter()
                    .all(|chore| workload[chore] != 0),
                "{workload}"
            );
            assert!(
                items(&workload["samples"])
                    .iter()
                    .any(|sample| sample["operations"] != 0),
                "{workload}"
            );
        }
    }

    assert!(
        std::fs::read_to_string(format!("{out}/aging.svg"))
            .expect("the chart is written")
            .contains("watchers")
    );
}
