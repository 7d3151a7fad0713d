//! Rolling restarts under load, as for an upgrade. No operation may fail, and the history must be
//! linearizable.

use hovercraft_config::ClientOptions;
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::Mode;
use system_tests::load::Load;
use system_tests::nodes::Nodes;
use system_tests::{items, unicast_config};

#[test]
#[ignore = "second tier"]
fn rolling_restart_with_durability_os() {
    restart_all_nodes_in_turn(Durability::Os, Mode::Hovercraft, Load::pipelined);
}

#[test]
#[ignore = "second tier"]
fn rolling_restart_with_durability_sync() {
    restart_all_nodes_in_turn(Durability::Sync, Mode::Hovercraft, Load::pipelined);
}

#[test]
#[ignore = "second tier"]
fn rolling_restart_in_mode_raft() {
    restart_all_nodes_in_turn(Durability::Os, Mode::Raft, Load::pipelined);
}

#[test]
#[ignore = "second tier"]
fn rolling_restart_in_memory_rejoins_each_node() {
    restart_all_nodes_in_turn(Durability::Memory, Mode::Hovercraft, Load::pipelined);
}

/// The clients are unthrottled, so each restarted node must catch up while the CPUs are busy. The
/// leader doesn't slow clients down for it, so more operations in flight would make this take much
/// longer.
#[test]
#[ignore = "second tier"]
fn rolling_restart_under_saturation() {
    restart_all_nodes_in_turn(Durability::Os, Mode::Hovercraft, Load::saturating);
}

#[test]
#[ignore = "second tier"]
fn rolling_restart_in_memory_under_saturation() {
    restart_all_nodes_in_turn(Durability::Memory, Mode::Hovercraft, Load::saturating);
}

fn restart_all_nodes_in_turn(
    durability: Durability,
    mode: Mode,
    start_load: fn(&ClientOptions, u64, usize) -> Load,
) {
    let mut config = ClusterConfig {
        durability: Some(durability),
        mode,
        ..unicast_config(3)
    };
    // Only a busy machine makes operations take this long.
    config.client.operation_timeout_ms = 60_000;
    // At most 500 entries.
    config.limits.snapshot_bytes = 40_000;

    let mut cluster = Nodes::new(config);
    cluster.start_each(1..=3);
    let load = start_load(&cluster.config.client_options(), 3, 4);
    load.answered(50);
    for round in 0..2 {
        for id in 1..=3 {
            cluster.stop(id);
            load.answered(30);
            // Query the status only once, because each query waits a second for the stopped node.
            let status = cluster.status();
            let nodes = items(&status["nodes"]);
            let before = nodes
                .iter()
                .filter_map(|node| node["applied"].as_u64())
                .max()
                .expect("two nodes answer");

            cluster.start(id);
            // Time out before the hang guard kills the command, so that it can print the reason.
            cluster
                .cluster(&["wait", &id.to_string(), "--timeout", "55"])
                .good();
            assert!(
                cluster.applied(id) >= Some(before),
                "the node has executed what was committed"
            );
            assert_eq!(cluster.role(id).as_deref(), Some("voter"));
            load.answered(30);
        }
        assert_eq!(
            cluster.members()["members"].as_array().map(Vec::len),
            Some(3),
            "after round {round}"
        );
    }

    let (answered, _) = load.finish();
    assert!(answered >= 3 * (50 + 2 * 3 * 60), "{answered}");
}
