//! Some rtnetlink queries take the kernel's global RTNL lock, so they must stay off the hot path.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_core::{
    Emitable as _, NLM_F_DUMP, NLM_F_MULTIPART, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkLayerType, LinkMessage};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::Socket;

use crate::frame::Mac;
use crate::next_hops::Route;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) mac: Mac,
    pub(crate) mtu: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Egress {
    pub(crate) interface: u32,
    pub(crate) source: Option<Ipv4Addr>,
    pub(crate) gateway: Option<Ipv4Addr>,
    pub(crate) mtu: Option<usize>,
}

/// Bound to the network namespace it was opened in.
#[derive(Debug)]
pub(crate) struct Netlink {
    socket: Socket,
    sequence: u32,
}

impl Netlink {
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self {
            socket: Socket::new(libc::NETLINK_ROUTE)?,
            sequence: 0,
        })
    }

    /// Returns `None` for non-Ethernet interfaces, and fails with `ENODEV` for missing ones.
    pub(crate) fn link_by_name(&mut self, name: &str) -> io::Result<Option<Link>> {
        let mut request = LinkMessage::default();
        request
            .attributes
            .push(LinkAttribute::IfName(name.to_owned()));
        self.link(request)
    }

    pub(crate) fn link_by_index(&mut self, index: u32) -> io::Result<Option<Link>> {
        let mut request = LinkMessage::default();
        request.header.index = index;
        self.link(request)
    }

    fn link(&mut self, request: LinkMessage) -> io::Result<Option<Link>> {
        let Some(RouteNetlinkMessage::NewLink(reply)) =
            self.call(RouteNetlinkMessage::GetLink(request), 0)?.pop()
        else {
            return Ok(None);
        };

        let mut mac = None;
        let mut mtu = 0;
        for attribute in reply.attributes {
            match attribute {
                LinkAttribute::Address(bytes) => mac = bytes.try_into().ok(),
                LinkAttribute::Mtu(value) => mtu = value as usize,
                _ => {}
            }
        }
        match (reply.header.link_layer_type, mac) {
            (LinkLayerType::Ether, Some(mac)) => Ok(Some(Link {
                index: reply.header.index,
                mac,
                mtu,
            })),
            _ => Ok(None),
        }
    }

    pub(crate) fn addresses(&mut self, interface: u32) -> io::Result<Vec<Ipv4Addr>> {
        let mut request = AddressMessage::default();
        request.header.family = AddressFamily::Inet;

        let mut addresses = Vec::new();
        for reply in self.call(RouteNetlinkMessage::GetAddress(request), NLM_F_DUMP)? {
            let RouteNetlinkMessage::NewAddress(reply) = reply else {
                continue;
            };
            for attribute in reply.attributes {
                if let AddressAttribute::Local(IpAddr::V4(ip)) = attribute
                    && reply.header.index == interface
                    && !addresses.contains(&ip)
                {
                    addresses.push(ip);
                }
            }
        }
        Ok(addresses)
    }

    /// Like `ip route get`. Returns `None` if the route needs more than an Ethernet header.
    pub(crate) fn route(&mut self, route: Route) -> io::Result<Option<Egress>> {
        let mut request = RouteMessage::default();
        request.header.address_family = AddressFamily::Inet;
        request.header.destination_prefix_length = 32;
        let destination = RouteAddress::Inet(route.destination);
        request
            .attributes
            .push(RouteAttribute::Destination(destination));
        if let Some(source) = route.source {
            request.header.source_prefix_length = 32;
            request
                .attributes
                .push(RouteAttribute::Source(RouteAddress::Inet(source)));
        }

        let Some(RouteNetlinkMessage::NewRoute(reply)) =
            self.call(RouteNetlinkMessage::GetRoute(request), 0)?.pop()
        else {
            return Ok(None);
        };
        if !matches!(reply.header.kind, RouteType::Unicast | RouteType::Multicast) {
            return Ok(None);
        }

        let mut egress = Egress::default();
        for attribute in reply.attributes {
            match attribute {
                RouteAttribute::Oif(index) => egress.interface = index,
                RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => egress.source = Some(ip),
                RouteAttribute::Gateway(RouteAddress::Inet(ip)) => egress.gateway = Some(ip),
                RouteAttribute::Metrics(metrics) => {
                    egress.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(bytes) => Some(*bytes as usize),
                        _ => None,
                    });
                }
                RouteAttribute::Via(_) | RouteAttribute::Encap(_) => return Ok(None),
                _ => {}
            }
        }
        Ok(Some(egress))
    }

    /// Looks up `ip` in the kernel's neighbour table.
    pub(crate) fn neighbour(&mut self, interface: u32, ip: Ipv4Addr) -> Option<Mac> {
        let mut request = NeighbourMessage::default();
        request.header.family = AddressFamily::Inet;
        request.header.ifindex = interface;
        request
            .attributes
            .push(NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)));

        let reply = self
            .call(RouteNetlinkMessage::GetNeighbour(request), 0)
            .ok()?
            .pop()?;
        let RouteNetlinkMessage::NewNeighbour(reply) = reply else {
            return None;
        };
        let resolved = NeighbourState::Reachable
            | NeighbourState::Stale
            | NeighbourState::Delay
            | NeighbourState::Probe
            | NeighbourState::Permanent
            | NeighbourState::NoArp;
        if !reply.header.state.intersects(resolved) {
            return None;
        }

        reply
            .attributes
            .into_iter()
            .find_map(|attribute| match attribute {
                NeighbourAttribute::LinkLayerAddress(bytes) => bytes.try_into().ok(),
                _ => None,
            })
    }

    /// Sends `request` to the kernel, and collects its replies.
    fn call(
        &mut self,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> io::Result<Vec<RouteNetlinkMessage>> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut request = NetlinkMessage::from(request);
        request.header.flags = NLM_F_REQUEST | flags;
        request.header.sequence_number = self.sequence;

        let mut bytes = Vec::new();
        request.emit(&mut bytes).map_err(io::Error::other)?;
        self.socket.send(&bytes, 0)?;

        let mut replies = Vec::new();
        loop {
            let (bytes, sender) = self.socket.recv_from_full()?;
            let mut rest = &bytes[..];
            let is_from_kernel = sender.port_number() == 0;
            while !rest.is_empty() && is_from_kernel {
                let reply = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest)
                    .map_err(io::Error::other)?;
                rest = rest
                    .get((reply.header.length as usize).next_multiple_of(4)..)
                    .unwrap_or_default();
                // Skip replies left over from an earlier call that failed.
                if reply.header.sequence_number != self.sequence {
                    continue;
                }

                match reply.payload {
                    NetlinkPayload::InnerMessage(message) => replies.push(message),
                    NetlinkPayload::Error(error) => return Err(error.to_io()),
                    _ => return Ok(replies),
                }
                if reply.header.flags & NLM_F_MULTIPART == 0 {
                    return Ok(replies);
                }
            }
        }
    }
}
