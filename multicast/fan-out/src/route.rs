//! The system's route to another host.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use r2p2::Address;
use socket2::{Domain, Socket, Type};

/// How this host sends to another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Route {
    /// The source of datagrams from a socket that is bound to all addresses.
    pub source: IpAddr,
    /// Longest UDP payload without IP fragments, in bytes. It follows the MTU of the interface, and
    /// the ICMP messages of routers.
    pub packet_max: usize,
}

impl Route {
    /// Asks the system for the route. Nothing is sent.
    ///
    /// # Errors
    /// If there is no route.
    pub fn to(address: Address) -> io::Result<Self> {
        let address = SocketAddr::from(address);
        let socket = UdpSocket::from(Socket::new(Domain::for_address(address), Type::DGRAM, None)?);
        socket.connect(address)?;
        let (level, option, headers_len) = if address.is_ipv4() {
            (libc::IPPROTO_IP, libc::IP_MTU, 28)
        } else {
            (libc::IPPROTO_IPV6, libc::IPV6_MTU, 48)
        };
        let (mut mtu, mut len) = (0_u32, size_of::<u32>() as libc::socklen_t);
        // SAFETY: the kernel writes at most `len` bytes to `mtu`, which has this size.
        let result =
            unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, (&raw mut mtu).cast(), &raw mut len) };
        // Some sandboxes lack the option.
        let packet_max =
            if result == 0 { (mtu as usize).saturating_sub(headers_len) } else { r2p2::wire::BASE_PACKET_MAX };
        Ok(Self { source: socket.local_addr()?.ip(), packet_max })
    }
}
