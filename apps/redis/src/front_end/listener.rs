//! [`Listener`]: the TCP port of a front end.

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
pub(super) struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    /// Whether only local clients are served that run as root or as the same operating system user
    /// as the front end.
    is_private: bool,
    /// Whether a connection may be waiting. The kernel reports that only once.
    is_readable: bool,
    /// Number of refused connections.
    refused: u64,
}

impl Listener {
    /// Listens on `address`, with room for `backlog` connections that are not yet accepted. With
    /// `is_private`, only local clients are served that run as root or as the same user as this
    /// process.
    pub(super) fn bind(address: SocketAddr, is_private: bool, backlog: usize) -> io::Result<Self> {
        let socket = TcpListener::bind(address).map_err(|error| {
            io::Error::other(format!(
                "cannot listen on {address}: {error}; choose another address"
            ))
        })?;
        // Connections inherit these. Keep-alives end the waits of clients whose machines are gone.
        let options = SockRef::from(&socket);
        options.set_tcp_nodelay(true)?;
        options.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(300)))?;
        // Loopback has no congestion. BBR would still model and pace each reply.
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

    /// Returns two identifiers. The `Origin` identifies this process to the replicated service. The
    /// number is a hash of this machine's current boot and the network namespace; without `/proc`,
    /// it is unique to this process.
    pub(super) fn origin(&self) -> (Origin, u64) {
        let started = r2p2_udp::wall_time();
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .unwrap_or_else(|_| started.to_string());
        let machine = format!("{boot} {:?}", fs::read_link("/proc/self/ns/net").ok());
        let hash = |text: &str| digest_of(&DigestKey::default(), [0; 3], text.as_bytes()).0 as u64;
        (
            Origin {
                place: hash(&format!("{machine} {}", self.address)),
                started,
            },
            hash(&machine),
        )
    }

    /// Returns the address that Redis clients should connect to, and whether clients on other
    /// machines can use it. If this listener is bound to all addresses, the result is the local
    /// address that the machine uses to reach the `nodes`.
    pub(super) fn reach(&self, nodes: impl Iterator<Item = Address>) -> Reach {
        let ip = self.address.ip().to_canonical();
        let source = |node: Address| {
            let any: IpAddr = if node.ipv4().is_some() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let socket = UdpSocket::bind((any, 0)).ok()?;
            socket
                .connect((node.ip(), node.port()))
                .and_then(|()| socket.local_addr())
                .ok()
                .map(|local| local.ip())
        };
        let is_served =
            |source: &IpAddr| !source.is_loopback() && (source.is_ipv4() || ip.is_ipv6());
        match ip {
            _ if ip.is_unspecified() && self.is_private => {
                Reach::Loopback(Ipv4Addr::LOCALHOST.to_string())
            }
            _ if ip.is_loopback() || self.is_private => Reach::Loopback(ip.to_string()),
            _ if ip.is_unspecified() => nodes
                .filter_map(source)
                .find(is_served)
                .map_or(Reach::AnyAddress, |ip| Reach::Everywhere(ip.to_string())),
            _ => Reach::Everywhere(ip.to_string()),
        }
    }

    pub(super) fn note_readable(&mut self) {
        self.is_readable = true;
    }

    /// Whether [`accept`](Self::accept) may return a connection.
    pub(super) fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// Returns the next connection that waits, with the address of its client.
    pub(super) fn accept(&mut self) -> Option<(TcpStream, SocketAddr)> {
        let accepted = self.socket.accept().inspect_err(|error| {
            self.is_readable = matches!(
                error.kind(),
                io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted
            );
        });
        accepted.ok()
    }

    /// Returns the error reply for a new connection that must be refused, or `None` to serve it. A
    /// private listener serves only local clients that run as root or as the same operating system
    /// user as this process.
    pub(super) fn refusal(&mut self, socket: &TcpStream, peer: SocketAddr) -> Option<&'static str> {
        if !self.is_private
            || socket
                .local_addr()
                .is_ok_and(|local| is_own_connection(local, peer))
        {
            return None;
        }
        self.refused += 1;
        // A client that has closed its socket never sees the error. A stranger must not fill the
        // log.
        if self.refused.is_power_of_two() {
            tracing::warn!(
                client = %peer, refused = self.refused,
                "a connection is refused, and its commands are not executed: it is of another user \
                 or machine, or its client has closed it before its user was known. --user, \
                 --password and --any-user serve both"
            );
        }
        Some(DENIED)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns both ends of a connection on loopback, and the address of the client's end.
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
        listener.note_readable();
        assert!(listener.is_readable());
        assert!(listener.accept().is_none());
        assert!(!listener.is_readable());
    }

    #[test]
    fn only_a_private_listener_refuses_other_machines() {
        let (socket, _client, own) = socket_pair();
        let other = ([192, 0, 2, 1], 1000).into();
        assert_eq!(
            [own, other].map(|peer| bind(true).refusal(&socket, peer)),
            [None, Some(DENIED)]
        );
        assert_eq!(bind(false).refusal(&socket, other), None);
    }
}
