//! Replaces every node in turn, under load from clients that initially know only the old nodes. No
//! operation may fail. See docs/internals/protocol/membership.md#membership.

use hovercraft_config::{ClusterConfig, FanOut, GatewaySection, LocalPorts};
use hovercraft_control::{admin, roles};
use hovercraft_core::Mode;
use system_tests::load::Load;
use system_tests::nodes::{Nodes, number};
use system_tests::{items, local_config, multicast_works, until};

#[test]
fn clients_follow_new_members_with_unicast() {
    replace_all_nodes(|config| config.fan_out = FanOut::Unicast);
}

#[test]
#[ignore = "second tier"]
fn clients_follow_new_members_with_multicast() {
    if multicast_works() {
        replace_all_nodes(|config| config.fan_out = FanOut::Auto);
    }
}

/// The gateway also starts out knowing only the old nodes, and must follow without a restart.
#[test]
fn the_gateway_follows_new_members() {
    replace_all_nodes(|config| {
        config.fan_out = FanOut::Unicast;
        let address = LocalPorts::free(1).expect("there are free ports").gateway();
        config.gateway = Some(GatewaySection {
            address,
            ..GatewaySection::default()
        });
    });
}

#[test]
#[ignore = "second tier"]
fn clients_follow_new_members_in_mode_raft() {
    replace_all_nodes(|config| {
        config.fan_out = FanOut::Unicast;
        config.mode = Mode::Raft;
    });
}

fn replace_all_nodes(change: impl FnOnce(&mut ClusterConfig)) {
    let mut config = local_config(6);
    config.client.operation_timeout_ms = 60_000;
    change(&mut config);
    for entry in &mut config.nodes[3..] {
        entry.join = true;
    }
    let mut cluster = Nodes::new(config);
    cluster.start_each(1..=3);

    let mut known = cluster.config.clone();
    known.nodes.truncate(3);
    let options = known.client_options();
    let gateway = known
        .gateway
        .map(|_| roles::gateway(&known).expect("the gateway can be started"));
    let load = Load::start(&options, 3);
    load.answered(50);

    for old in 1..=3 {
        cluster.start(old + 3);
        until("the new node is a voter", || {
            cluster.role(old + 3).as_deref() == Some("voter")
        });
        load.answered(20);
        cluster.remove(old);
        load.answered(50);
    }

    let members = cluster.members();
    let nodes: Vec<u64> = items(&members["members"]).iter().map(number).collect();
    assert_eq!(nodes, [4, 5, 6]);
    let (answered, epoch) = load.finish();
    assert!(answered >= 3 * 260, "{answered}");
    assert_eq!(
        Some(epoch),
        members["epoch"].as_u64(),
        "every client knows the latest membership"
    );

    if let Some(gateway) = gateway {
        until(
            "the gateway knows the latest membership and has no request in flight",
            || {
                let status =
                    admin::role_status(&options, gateway.address()).expect("the gateway answers");
                (
                    status.value("gateway.membership_epoch"),
                    status.value("gateway.in_flight_requests"),
                ) == (epoch, 0)
            },
        );
    }
}
