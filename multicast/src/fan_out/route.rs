//! The system's route to another host.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use hovercraft_platform::network::path_mtu;
use r2p2::Address;
use r2p2::wire::BASE_PACKET_MAX;
use socket2::{Domain, Socket, Type};

/// How this host sends to another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Route {
    /// The source address that the system chooses on this route for a socket that is bound to all
    /// addresses.
    pub source: IpAddr,
    /// Longest UDP payload that needs no IP fragmentation, in bytes. It reflects the interface's
    /// MTU and the ICMP messages of routers. If the system reports no MTU, it is a size that fits
    /// through any tunnel.
    pub packet_max: usize,
}

impl Route {
    /// Asks the system for the route. Nothing is sent.
    ///
    /// # Errors
    /// If there is no route.
    pub fn to(address: Address) -> io::Result<Self> {
        let address = SocketAddr::from(address);
        let socket = UdpSocket::from(Socket::new(
            Domain::for_address(address),
            Type::DGRAM,
            None,
        )?);
        socket.connect(address)?;
        let headers_len = if address.is_ipv4() { 28 } else { 48 };
        let packet_max =
            path_mtu(&socket).map_or(BASE_PACKET_MAX, |mtu| mtu.saturating_sub(headers_len));
        Ok(Self {
            source: socket.local_addr()?.ip(),
            packet_max,
        })
    }
}
