//! Checks of the network, as far as one machine can tell.

use std::net::{TcpListener, UdpSocket};

use fan_out::Route;
use hovercraft_runtime::cluster::{ClusterConfig, FanOut, NodeEntry};
use r2p2::wire::BASE_PACKET_MAX;
use r2p2_udp::BufferSizes;

use super::machine::number;
use crate::health::Finding;
use crate::health::Severity::{self, Advice, Critical, Warning};

/// The nodes whose addresses belong to this machine.
pub(super) fn own_nodes(config: &ClusterConfig) -> Vec<&NodeEntry> {
    config.nodes.iter().filter(|entry| UdpSocket::bind((entry.peers.ip(), 0)).is_ok()).collect()
}

pub(super) fn check(config: &ClusterConfig) -> Vec<Finding> {
    let multicast = (config.fan_out != FanOut::Unicast).then(|| match config.fan_out_works() {
        Ok(()) => Severity::Ok.of("multicast", "works on this machine"),
        Err(error) => Advice.of("multicast", error),
    });
    multicast.into_iter().chain(paths(config)).chain(buffers(config)).collect()
}

/// Checks that the nodes can open their sockets.
pub(super) fn ports(own: &[&NodeEntry]) -> Vec<Finding> {
    if own.is_empty() {
        let finding = Advice.of("ports", "no node has an address of this machine");
        return vec![finding.todo("Unless the machine is behind NAT, compare `nodes` with `ip addr`.")];
    }
    let of_node = |entry: &&NodeEntry| {
        let udp = [entry.requests, entry.peers].map(|at| (at, UdpSocket::bind(entry.local(at)).err()));
        let tcp =
            entry.metrics.into_iter().chain([entry.local(entry.peers)]).map(|at| (at, TcpListener::bind(at).err()));
        match udp.into_iter().chain(tcp).find_map(|(at, error)| Some((at, error?))) {
            None => Severity::Ok.of("ports", format!("those of n{} are free", entry.id)),
            Some((at, error)) => Critical
                .of("ports", format!("n{} cannot listen at {at}: {error}", entry.id))
                .todo("Find the program with `ss -tulnp`, or choose another port."),
        }
    };
    own.iter().map(of_node).collect()
}

fn paths(config: &ClusterConfig) -> Vec<Finding> {
    let (mut findings, mut smallest) = (Vec::new(), None);
    for entry in &config.nodes {
        match Route::to(entry.peers) {
            Ok(route) => smallest = smallest.into_iter().chain([route.packet_max]).min(),
            Err(error) => findings.push(
                Warning
                    .of("route", format!("cannot send to n{} at {}: {error}", entry.id, entry.peers))
                    .todo("Check its address, and `ip route`."),
            ),
        }
    }
    findings.extend(smallest.map(|payload| {
        let what = format!("routes to the nodes carry datagrams of {payload} bytes");
        // Nodes adapt to the paths between them. They do not know those of clients.
        if payload >= config.packet_max().min(BASE_PACKET_MAX) {
            return Severity::Ok.of("MTU", what);
        }
        Warning.of("MTU", what).todo(format!("Set `limits.packet_max = {payload}` on nodes and clients."))
    }));
    findings
}

/// `None` in a container that hides the limits.
fn buffers(config: &ClusterConfig) -> Option<Finding> {
    let sizes = BufferSizes {
        receive_wanted: config.limits.receive_buffer,
        receive: number("/proc/sys/net/core/rmem_max", "")? as usize,
        send_wanted: config.limits.send_buffer,
        send: number("/proc/sys/net/core/wmem_max", "")? as usize,
    };
    let enough = || Severity::Ok.of("buffers", "the system permits the configured sizes");
    Some(sizes.advice().map_or_else(enough, |advice| Advice.of("buffers", advice)))
}
