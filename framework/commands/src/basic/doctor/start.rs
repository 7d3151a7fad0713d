use std::net::TcpListener;

use hovercraft_config::ClusterConfig;
use hovercraft_control::node;
use hovercraft_core::NodeId;
use hovercraft_runtime::node::StartError;
use r2p2_udp::SetupError;

use crate::any_app::AnyApp;
use crate::catalog::catalog;
use crate::health::Finding;
use crate::health::Severity::{self, Critical, Warning};

/// Runs the startup checks for `nodes` without starting them.
///
/// Any service will do if `app` is `None`.
pub(super) fn check(config: &ClusterConfig, nodes: &[NodeId], app: Option<&str>) -> Vec<Finding> {
    if nodes.is_empty() {
        let finding = Critical.of(
            "ports",
            "no node has an address on this machine, so there is nothing to check",
        );
        return vec![
            finding.todo("Compare `nodes` with `ip addr`. Behind NAT, select the node with --id."),
        ];
    }

    nodes
        .iter()
        .flat_map(|node| check_node(config, *node, app))
        .collect()
}

fn check_node(config: &ClusterConfig, node: NodeId, app: Option<&str>) -> Vec<Finding> {
    let mut config = config.clone();
    if let Some(app) = catalog().find_app(app.unwrap_or_default()) {
        (app.configure)(&mut config);
    }

    let (mut state, errors) = node::dry_run(&config, node);
    let mut findings: Vec<Finding> = errors
        .iter()
        .map(|error| error_finding(node, error))
        .collect();

    let loaded = AnyApp::find_app_that_loads(catalog().apps_named(app), &config, node, &mut state);
    if let Err(error) = &loaded {
        findings.push(Critical.of("service", format!("{node} cannot start: {error}")));
    }

    if let Some(warning) = node::ignored_data_warning(&config, node) {
        findings.push(Warning.of("disk", warning));
    }
    if let Some(what) = state.lost_data() {
        let finding = Warning.of(
            "disk",
            format!("{node} cannot read {what}, and would not vote until it has fetched it"),
        );
        findings.push(
            finding
                .todo("Make sure that a member with intact data is running, or restore a backup."),
        );
    }

    // A node can start without this port, but its peers then only detect a crash by timeout.
    let tcp_address = config
        .entry(node)
        .map(|entry| entry.bind_address(entry.peers));
    if let Some(address) = tcp_address
        && let Some(error) = TcpListener::bind(address).err()
    {
        let finding = Warning.of(
            "ports",
            format!("{node} cannot listen for TCP connections at {address}: {error}"),
        );
        findings.push(finding.todo("Find the process with `ss -tulnp`, or choose another port."));
    }

    if findings.is_empty() {
        findings.push(Severity::Ok.of(
            "start",
            format!("{node} can use its key, its ports and its data"),
        ));
    }
    if let Ok((app, _)) = &loaded {
        findings.extend((app.examine)());
    }
    findings
}

fn error_finding(node: NodeId, error: &StartError) -> Finding {
    let check = match error {
        StartError::Key(error) => return Critical.of("keys", error),
        StartError::Config(_) | StartError::NoKernelBootId => "configuration",
        StartError::Setup(SetupError::Attach { .. } | SetupError::Unknown(_)) => "datapath",
        StartError::Storage(_) => "disk",
        StartError::Bind(_) | StartError::Metrics(_) => "ports",
        StartError::Join { .. } | StartError::Sender { .. } => "multicast",
        _ => "start",
    };
    Critical.of(check, format!("{node} cannot start: {error}"))
}
