//! Destinations of datagrams, derived from the configuration.

use fan_out::{Group, Interface, Route};
use hovercraft_core::config::Mode;
use r2p2::Address;
use r2p2::wire::{BASE_PACKET_MAX, HEADER_LEN, PAYLOAD_MAX};

use super::cluster::{ClusterConfig, FanOut};
use super::error::ConfigError;
use super::node_entry::NodeEntry;
use crate::network::host;

impl ClusterConfig {
    /// Largest internal datagram between machines, in bytes of UDP payload: the most that fits into
    /// an Ethernet frame.
    pub const PACKET_MAX_NETWORK: usize = 1472;
    /// Largest internal datagram on one machine, in bytes of UDP payload.
    pub const PACKET_MAX_LOOPBACK: usize = 16 << 10;

    /// Destination of client requests for all nodes.
    pub fn request_fan_out(&self) -> Group {
        self.group_at(self.request_group, |entry| entry.group_requests.or(Some(entry.requests)))
    }

    /// Destination of messages that nodes send to all nodes.
    pub fn peer_fan_out(&self) -> Group {
        self.group_at(self.peer_group, |entry| Some(entry.peers))
    }

    /// Address of the aggregator, or `None` if the mode has none.
    pub fn aggregator(&self) -> Option<Address> {
        (self.mode == Mode::HovercraftPlusPlus).then_some(self.aggregator.address)
    }

    /// Address of the gateway or router to which clients send instead of to the nodes.
    pub fn frontend(&self) -> Option<Address> {
        self.gateway.map(|gateway| gateway.address).or(self.router.as_ref().map(|router| router.address))
    }

    /// Addresses of the gateway and router. Nodes accept the client address that a request from
    /// there names, and send feedback about answered requests there.
    pub fn forwarders(&self) -> Vec<Address> {
        let gateway = self.gateway.map(|gateway| gateway.address);
        let router = self.router.as_ref().map(|router| router.address);
        gateway.into_iter().chain(router).collect()
    }

    /// Checks that this host supports the configured `fan_out`, by sending a probe if it is
    /// multicast.
    ///
    /// # Errors
    /// Why multicast does not work here, and what to do about it.
    pub fn fan_out_works(&self) -> Result<(), fan_out::ProbeError> {
        match self.fan_out {
            FanOut::Auto => self.request_fan_out().probe(fan_out::PROBE_PATIENCE),
            FanOut::Unicast => Ok(()),
        }
    }

    /// Largest internal datagram, in bytes of UDP payload.
    pub fn packet_max(&self) -> usize {
        let default = if self.leaves_this_machine() { Self::PACKET_MAX_NETWORK } else { Self::PACKET_MAX_LOOPBACK };
        self.limits.packet_max.unwrap_or(default)
    }

    /// Whether internal messages cross a network that other machines can reach.
    pub(crate) fn leaves_this_machine(&self) -> bool {
        let peers = self.nodes.iter().any(|entry| {
            !entry.peers.ip().is_loopback() || entry.listen.is_some_and(|listen| !listen.ip().is_loopback())
        });
        let group = self.fan_out == FanOut::Auto
            && match self.interface() {
                Interface::Loopback => false,
                Interface::Toward(_) => true,
                Interface::Address(address) => !address.is_loopback(),
                // An interface that does not exist exposes nothing; no node starts with it.
                named @ Interface::Named(_) => named.resolve().is_ok_and(|interface| !interface.loopback),
            };
        let aggregator = self.aggregator().is_some_and(|address| !address.ip().is_loopback());
        peers || group || aggregator
    }

    /// Largest datagram between clients and nodes, in bytes of UDP payload. The first request of a
    /// client cannot wait for a probe, so between machines it is what every tunnel carries.
    pub(super) fn client_packet_max(&self) -> usize {
        let ceiling = if self.leaves_this_machine() { BASE_PACKET_MAX } else { HEADER_LEN + PAYLOAD_MAX };
        let routes = self.remote_nodes().filter_map(|at| Route::to(at).ok());
        routes.map(|route| route.packet_max.max(512)).fold(ceiling.min(self.packet_max()), usize::min)
    }

    /// The known addresses of nodes that are not on loopback.
    pub(super) fn remote_nodes(&self) -> impl Iterator<Item = Address> {
        self.nodes.iter().map(|entry| entry.peers).filter(|at| !at.ip().is_loopback() && !host::is_placeholder(*at))
    }

    fn interface(&self) -> Interface {
        if self.interface == "auto" {
            return self.remote_nodes().next().map_or(Interface::Loopback, Interface::Toward);
        }
        self.interface.parse().unwrap_or_else(|never| match never {})
    }

    fn group_at(&self, address: Address, member: impl Fn(&NodeEntry) -> Option<Address>) -> Group {
        match self.fan_out {
            FanOut::Auto => Group::Multicast { address, interface: self.interface() },
            FanOut::Unicast => Group::Unicast { members: self.nodes.iter().filter_map(member).collect() },
        }
    }
}

/// Checks that `address` can be the address of a socket on one host.
pub(super) fn check_host(field: &str, address: Address) -> Result<(), ConfigError> {
    let ip = address.ip();
    let why = if address.port() == 0 {
        "but others cannot send to port 0"
    } else if ip.is_multicast() {
        "a multicast address"
    } else if !address.is_host() {
        "which is not the address of one host; write the address at which others reach the node, and for the address \
         of its sockets `listen = \"0.0.0.0\"`"
    } else {
        return Ok(());
    };
    Err(ConfigError::NotAHost { field: field.to_owned(), address, why })
}
