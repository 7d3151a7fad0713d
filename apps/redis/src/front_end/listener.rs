//! The front end's TCP port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use std::{fs, io};

use hovercraft::config::Address;
use hovercraft_platform::network::is_own_connection;
use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};
use r2p2::{DigestKey, digest_of};
use socket2::{SockRef, TcpKeepalive};

use crate::listing::Reach;
use crate::request::Origin;

const DENIED: &str = "DENIED this front end acts with the key of its user; to serve others, start \
                      it with --user, --password or --any-user";

#[derive(Debug)]
pub(super) struct Identity {
    pub(super) origin: Origin,
    /// Hash of the boot id and network namespace. Without `/proc`, unique to this process.
    pub(super) machine: u64,
}

#[derive(Debug)]
pub(super) struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    is_private: bool,
    /// Whether a connection may be pending. Events are edge-triggered.
    is_readable: bool,
    refused: u64,
}

impl Listener {
    pub(super) fn bind(address: SocketAddr, is_private: bool, backlog: usize) -> io::Result<Self> {
        let socket = TcpListener::bind(address).map_err(|error| {
            io::Error::other(format!(
                "cannot listen on {address}: {error}; choose another address"
            ))
        })?;

        // Connections inherit these. Keep-alives unblock clients whose machines have gone away.
        let options = SockRef::from(&socket);
        options.set_tcp_nodelay(true)?;
        options.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(300)))?;
        // Loopback has no congestion, but BBR would still pace every reply.
        if address.ip().is_loopback() {
            _ = options.set_tcp_congestion(b"reno");
        }
        options.listen(backlog as i32)?;

        Ok(Self {
            address: socket.local_addr()?,
            socket,
            is_private,
            is_readable: false,
            refused: 0,
        })
    }

    pub(super) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        registry.register(&mut self.socket, token, Interest::READABLE)
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn identity(&self) -> Identity {
        let started = r2p2_udp::wall_time();
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .unwrap_or_else(|_| started.to_string());
        let machine = format!("{boot_id} {:?}", fs::read_link("/proc/self/ns/net").ok());
        let hash = |text: &str| digest_of(&DigestKey::default(), [0; 3], text.as_bytes()).0 as u64;

        let origin = Origin {
            place: hash(&format!("{machine} {}", self.address)),
            started,
        };
        Identity {
            origin,
            machine: hash(&machine),
        }
    }

    /// Returns where clients can reach us. For a wildcard address, that's our source address
    /// towards `nodes`.
    pub(super) fn reach(&self, nodes: impl Iterator<Item = Address>) -> Reach {
        let ip = self.address.ip().to_canonical();
        // Connecting a UDP socket picks a route without sending anything.
        let source_address = |node: Address| {
            let any: IpAddr = if node.ipv4().is_some() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let socket = UdpSocket::bind((any, 0)).ok()?;
            socket.connect((node.ip(), node.port())).ok()?;
            Some(socket.local_addr().ok()?.ip())
        };
        let is_reachable =
            |source: &IpAddr| !source.is_loopback() && (source.is_ipv4() || ip.is_ipv6());

        match ip {
            _ if ip.is_unspecified() && self.is_private => {
                Reach::Loopback(Ipv4Addr::LOCALHOST.to_string())
            }
            _ if ip.is_loopback() || self.is_private => Reach::Loopback(ip.to_string()),
            _ if ip.is_unspecified() => nodes
                .filter_map(source_address)
                .find(is_reachable)
                .map_or(Reach::AnyAddress, |ip| Reach::Everywhere(ip.to_string())),
            _ => Reach::Everywhere(ip.to_string()),
        }
    }

    pub(super) fn set_readable(&mut self) {
        self.is_readable = true;
    }

    pub(super) fn is_readable(&self) -> bool {
        self.is_readable
    }

    pub(super) fn accept(&mut self) -> Option<(TcpStream, SocketAddr)> {
        match self.socket.accept() {
            Ok(accepted) => Some(accepted),
            Err(error) => {
                self.is_readable = matches!(
                    error.kind(),
                    io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted
                );
                None
            }
        }
    }

    /// Returns the error reply if a private listener must turn this client away.
    pub(super) fn check_peer(
        &mut self,
        socket: &TcpStream,
        peer: SocketAddr,
    ) -> Option<&'static str> {
        if !self.is_private
            || socket
                .local_addr()
                .is_ok_and(|local| is_own_connection(local, peer))
        {
            return None;
        }

        self.refused += 1;
        // A client that has already closed never sees the error, so we log it too.
        if self.refused.is_power_of_two() {
            tracing::warn!(
                client = %peer,
                refused = self.refused,
                "refused a connection without executing its commands: it came from another user \
                 or machine, or closed before its user was known; use --user, --password or \
                 --any-user to serve such clients"
            );
        }
        Some(DENIED)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns both ends of a loopback connection, and the client's address.
    pub(in crate::front_end) fn socket_pair() -> (TcpStream, std::net::TcpStream, SocketAddr) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, peer) = listener.accept().unwrap();
        server.set_nonblocking(true).unwrap();
        (TcpStream::from_std(server), client, peer)
    }

    fn bind(is_private: bool) -> Listener {
        Listener::bind(([127, 0, 0, 1], 0).into(), is_private, 8).unwrap()
    }

    #[test]
    fn a_listener_is_readable_until_no_connection_waits() {
        let mut listener = bind(false);
        listener.set_readable();
        assert!(listener.is_readable());
        assert!(listener.accept().is_none());
        assert!(!listener.is_readable());
    }

    #[test]
    fn only_a_private_listener_refuses_other_machines() {
        let (socket, _client, own) = socket_pair();
        let other = ([192, 0, 2, 1], 1000).into();
        assert_eq!(
            [own, other].map(|peer| bind(true).check_peer(&socket, peer)),
            [None, Some(DENIED)]
        );
        assert_eq!(bind(false).check_peer(&socket, other), None);
    }
}
