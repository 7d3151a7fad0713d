//! A `sim` run is identified by its command line and reproducible in any process. `lab` simulates
//! the project's own service, and `hovercraft` the bundled ones.

use lab::swarm::registers;
use serde_json::Value;
use simulator::swarm::{self, Case, Overrides};
use system_tests::{items, run, run_lab};

/// Runs the `lab` binary with these arguments and returns its JSON output.
fn json(args: &str) -> Value {
    let finished = run_lab(args.split_whitespace().chain(["--json"]));
    assert_eq!(finished.code, Some(0), "{args}: {}", finished.stderr);
    serde_json::from_str(&finished.stdout).expect("the output is one JSON object")
}

#[test]
fn another_process_reproduces_a_run_from_its_seed() {
    for number in prerequisites::sample(0..4, 1) {
        let report = lab::swarm::run(swarm::seed_of(5, number));
        let output = json(&format!("sim replay --seed {}", report.seed));
        assert_eq!(output["trace"], format!("{:016x}", report.trace));
        assert_eq!(items(&output["recent"]).len(), report.recent.len());
        assert_eq!(
            output,
            json(&format!("sim replay --seed {:#x}", report.seed)),
            "a second process reports the same"
        );
    }
}

#[test]
fn the_replay_command_contains_all_overrides() {
    let mut overrides = Overrides::default();
    overrides
        .disable(&registers().features(), "loss")
        .expect("`loss` is a feature");
    overrides
        .set_quantity("operations=5")
        .expect("`operations` is a quantity");
    overrides.skip_all_faults();
    let case = Case { seed: 7, overrides };
    let output = json(&format!("sim run {case}"));
    assert_eq!(
        output["replay"],
        format!("{} sim replay {case}", lab::cli::NAME)
    );
    assert_eq!(
        output["trace"],
        format!("{:016x}", registers().run(&case).trace)
    );
    assert_ne!(output["trace"], json("sim run --seed 7")["trace"]);

    let wrong = run_lab(["sim", "run", "--seed", "7", "--without", "snow"]);
    assert_eq!(wrong.code, Some(2));
    assert!(
        wrong.stderr.contains("unknown feature 'snow'"),
        "{}",
        wrong.stderr
    );
}

#[test]
fn a_swarm_continues_from_its_file() {
    let path = std::env::temp_dir().join(format!("hovercraft-swarm-{}.json", std::process::id()));
    let swarm = |more: &str| {
        let args = [
            "sim",
            "swarm",
            "--resume",
            path.to_str().expect("the path is text"),
        ];
        run_lab(args.into_iter().chain(more.split_whitespace()))
    };
    let [first, second, other] = ["--seed 3 --runs 3", "--runs 5", "--seed 4"].map(swarm);
    std::fs::remove_file(&path).expect("the swarm has written its file");

    assert_eq!([first.code, second.code, other.code], [0, 0, 2].map(Some));
    assert!(
        second.stdout.starts_with("swarm with seed 3:"),
        "{}",
        second.stdout
    );
    for line in [
        "\n2 runs, ",
        "\nsafety and recovery: failed in 0 of 5 runs\n",
        "\nbounds on speed and traffic: missed in 0 of 5 runs\n",
    ] {
        assert!(second.stdout.contains(line), "{}", second.stdout);
    }
}

#[test]
fn a_swarm_of_one_mode_reports_its_coverage() {
    let output = json("sim swarm --runs 8 --seed 3 --mode raft");
    assert_eq!(
        (&output["runs"], &output["modes"]["raft"]),
        (&8.into(), &8.into())
    );
    assert_eq!(output["failed"], Value::Null);
    assert!(output["messages"]["append"]["delivered"]["count"].as_u64() > Some(0));
    assert!(output["counters"]["elections_won"]["runs"].as_u64() > Some(0));
}

#[test]
fn the_bundled_services_survive_simulated_faults() {
    for app in ["kv", "locks", "counter"] {
        let output = run([
            "sim", "swarm", "--app", app, "--runs", "4", "--seed", "1", "--json",
        ])
        .json();
        assert_eq!(
            (&output["runs"], &output["failed"]),
            (&4.into(), &Value::Null),
            "{app}"
        );
        assert!(
            output["messages"]["request"]["delivered"]["count"].as_u64() > Some(0),
            "{app}"
        );
    }
}

#[test]
fn the_shipped_binary_simulates_the_key_value_store_by_default() {
    let default = run(["sim", "run", "--seed", "7", "--json"]).json();
    assert_eq!(default["replay"], "hovercraft sim replay --seed 7");
    assert!(default["answered"].as_u64() > Some(0), "{default}");

    let named = json("sim run --seed 7 --app kv");
    assert_eq!(named["trace"], default["trace"]);
}

#[test]
fn a_service_without_a_simulation_is_refused() {
    for app in ["redis", "synthetic"] {
        let refused = run(["sim", "run", "--seed", "7", "--app", app]);
        assert!(
            refused
                .bad(2)
                .contains("possible values: kv, locks, counter"),
            "{refused:?}"
        );
    }
}

#[test]
fn only_the_lab_has_the_benchmarks_of_the_project() {
    assert!(
        run(["bench", "floor"])
            .bad(2)
            .contains("unrecognized subcommand")
    );

    let help = run_lab(["bench", "floor", "--help"]);
    let command = format!("{} bench floor", lab::cli::NAME);
    assert!(
        help.good().contains(&format!("Usage: {command}")),
        "{help:?}"
    );
    assert!(
        help.stdout.contains(&format!("\n  {command}\n")),
        "{help:?}"
    );
}
