//! Errors from nodes that can't start, and from clients that can't reach a node.

use std::net::UdpSocket;
use std::time::Duration;

use hovercraft::node::NodeErrorKind;
use hovercraft_config::{ClientOptions, ClusterConfig, Durability, FanOut};
use hovercraft_control::admin::{self, StatusError};
use hovercraft_core::{Mode, NodeId};

use crate::harness::{Cluster, TempDir, config};
use crate::ledger::Ledger;

#[test]
fn a_port_in_use_is_reported_with_its_key() {
    let config = config(3);
    let taken = UdpSocket::bind(config.nodes[0].peers).unwrap();
    let config = ClusterConfig {
        fan_out: FanOut::Unicast,
        ..config
    };
    let directory = TempDir::new();
    let config = ClusterConfig {
        runtime_dir: Some(directory.0.clone()),
        ..config
    };

    let error = hovercraft::Node::spawn(&config, NodeId(1), "ledger", Ledger::default).unwrap_err();
    let message = error.to_string();
    assert!(
        message.contains("`peers`") && message.contains(&config.nodes[0].peers.port().to_string()),
        "{message}"
    );

    // The node starts once the port is free.
    drop(taken);
    let node = hovercraft::Node::spawn(&config, NodeId(1), "ledger", Ledger::default).unwrap();
    node.stop();
    node.stop();
    node.blocking_stopped().unwrap();

    // The stopped node has closed its sockets.
    for address in [
        config.nodes[0].requests,
        config.nodes[0].group_requests.unwrap(),
        config.nodes[0].peers,
    ] {
        UdpSocket::bind(address).unwrap();
    }
}

#[test]
fn the_data_of_another_group_is_refused() {
    let mut cluster = Cluster::start(1, |config| {
        config.durability = Some(Durability::Sync);
        config.data_dir.clone_from(&config.runtime_dir);
    });
    let again =
        hovercraft::Node::spawn(&cluster.config, NodeId(1), "ledger", Ledger::default).unwrap_err();
    assert!(
        again.kind() == NodeErrorKind::Network && again.to_string().contains("already in use"),
        "{again}"
    );

    cluster.stop(0);
    cluster.config.group = 2;
    let error =
        hovercraft::Node::spawn(&cluster.config, NodeId(1), "ledger", Ledger::default).unwrap_err();
    assert!(
        error.kind() == NodeErrorKind::Storage && error.to_string().contains("data_dir"),
        "{error}"
    );
}

#[test]
fn an_unknown_multicast_interface_is_reported() {
    let directory = TempDir::new();
    let runtime_dir = Some(directory.0.clone());
    let config = ClusterConfig {
        interface: "nosuch0".to_owned(),
        runtime_dir,
        insecure: true,
        ..config(3)
    };
    let error = hovercraft::Node::spawn(&config, NodeId(1), "ledger", Ledger::default)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`interface`")
            && error.contains("nosuch0")
            && error.contains("its interfaces"),
        "{error}"
    );
}

#[test]
fn unknown_and_stopped_nodes_are_reported() {
    let cluster = Cluster::start(1, |config| {
        config.mode = Mode::Unreplicated;
        config.fan_out = FanOut::Unicast;
    });
    let options = ClientOptions {
        timeout: Duration::from_millis(50),
        ..cluster.options()
    };
    assert!(matches!(
        admin::status(&options, NodeId(9)),
        Err(StatusError::NoSuchNode { .. })
    ));

    let mut cluster = cluster;
    cluster.stop(0);
    let error = admin::status(&options, NodeId(1)).unwrap_err();
    assert!(matches!(error, StatusError::NoReply { .. }), "{error}");

    let error =
        hovercraft::Node::spawn(&cluster.config, NodeId(2), "ledger", Ledger::default).unwrap_err();
    assert!(
        error.kind() == NodeErrorKind::Config && error.to_string().contains("no node n2"),
        "{error}"
    );
}
