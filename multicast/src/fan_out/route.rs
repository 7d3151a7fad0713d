use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use hovercraft_platform::network::path_mtu;
use r2p2::Address;
use r2p2::wire::BASE_PACKET_MAX;
use socket2::{Domain, Socket, Type};

const IPV4_UDP_HEADERS_LEN: usize = 20 + 8;
const IPV6_UDP_HEADERS_LEN: usize = 40 + 8;

/// The OS's route to another host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Route {
    /// The source address that a wildcard-bound socket would use.
    pub source: IpAddr,
    /// The largest UDP payload that avoids IP fragmentation, in bytes, based on the path MTU. If
    /// that's unknown, this is small enough for any tunnel.
    pub packet_max: usize,
}

impl Route {
    /// Looks up the route to `address` by connecting a UDP socket, which sends nothing.
    pub fn to(address: Address) -> io::Result<Self> {
        let address = SocketAddr::from(address);
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        let socket = UdpSocket::from(socket);
        socket.connect(address)?;

        let headers_len = if address.is_ipv4() {
            IPV4_UDP_HEADERS_LEN
        } else {
            IPV6_UDP_HEADERS_LEN
        };
        let packet_max =
            path_mtu(&socket).map_or(BASE_PACKET_MAX, |mtu| mtu.saturating_sub(headers_len));
        Ok(Self {
            source: socket.local_addr()?.ip(),
            packet_max,
        })
    }
}
