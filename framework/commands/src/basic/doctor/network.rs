use std::net::UdpSocket;

use hovercraft_config::{ClusterConfig, FanOut, NodeEntry};
use hovercraft_multicast::fan_out::Route;
use r2p2::wire::BASE_PACKET_MAX;
use r2p2_udp::{BufferSizes, Clock, Provider, Setup, SetupError, SocketOptions};

use crate::health::Finding;
use crate::health::Severity::{self, Advice, Warning};

pub(super) fn local_nodes(config: &ClusterConfig) -> Vec<&NodeEntry> {
    config
        .nodes
        .iter()
        .filter(|entry| UdpSocket::bind((entry.peers.ip(), 0)).is_ok())
        .collect()
}

pub(super) fn check(config: &ClusterConfig) -> Vec<Finding> {
    let multicast = match config.fan_out {
        FanOut::Unicast => None,
        FanOut::Auto => Some(match config.probe_multicast() {
            Ok(()) => Severity::Ok.of("multicast", "works on this machine"),
            Err(error) => Advice.of("multicast", error),
        }),
    };

    let mut findings = vec![check_datapath(config)];
    findings.extend(multicast);
    findings.extend(check_routes(config));
    findings.extend(check_buffers(config));
    findings
}

fn check_datapath(config: &ClusterConfig) -> Finding {
    if Provider::is_bypassing(&config.datapath) {
        return check_bypass_datapath(config);
    }

    let open = || {
        let provider = Provider::named(&config.datapath)?;
        provider.open(Setup::new(Clock::new()))?;
        Ok::<_, SetupError>(provider.name())
    };
    match open() {
        Ok(Provider::PORTABLE) => Advice.of(
            "datapath",
            "portable, which does not count the datagrams that the system drops",
        ),
        Ok(name) => Severity::Ok.of("datapath", name),
        Err(error) => Warning.of("datapath", error),
    }
}

/// Checks a kernel-bypass datapath without attaching it, because a running node may own the
/// interface.
fn check_bypass_datapath(config: &ClusterConfig) -> Finding {
    let name = &config.datapath;
    match Provider::named(name) {
        // A machine that only runs clients doesn't need the datapath.
        Err(error) if !local_nodes(config).is_empty() => Warning.of("datapath", error),
        _ => Severity::Ok.of(
            "datapath",
            format!("nodes and network roles are configured to use {name}"),
        ),
    }
}

/// Checks that every node has a route, and that the smallest MTU among them is large enough.
fn check_routes(config: &ClusterConfig) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut payload_sizes = Vec::new();
    for entry in &config.nodes {
        match Route::to(entry.peers) {
            Ok(route) => payload_sizes.push(route.packet_max),
            Err(error) => {
                let what = format!("cannot send to n{} at {}: {error}", entry.id, entry.peers);
                let finding = Warning.of("route", what);
                findings.push(finding.todo("Check its address and `ip route`."));
            }
        }
    }

    let Some(payload) = payload_sizes.into_iter().min() else {
        return findings;
    };
    let what = format!("routes to the nodes carry datagrams of {payload} bytes");
    // Nodes adapt to the paths between them, but don't know the paths to clients.
    if payload >= config.packet_max().min(BASE_PACKET_MAX) {
        findings.push(Severity::Ok.of("MTU", what));
    } else {
        let todo = format!("Set `limits.packet_max = {payload}` on nodes and clients.");
        findings.push(Warning.of("MTU", what).todo(todo));
    }
    findings
}

fn check_buffers(config: &ClusterConfig) -> Option<Finding> {
    let [receive, send] = hovercraft_platform::network::buffer_limits()?;
    let sizes = BufferSizes {
        receive_wanted: config.limits.receive_buffer,
        receive,
        send_wanted: SocketOptions::default().send_buffer,
        send,
    };

    Some(match sizes.advice() {
        Some(advice) => Advice.of("buffers", advice),
        None => Severity::Ok.of("buffers", "the system permits the configured sizes"),
    })
}
