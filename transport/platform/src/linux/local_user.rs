use std::io::Read;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

use crate::process::own_uid;

/// Netlink message type for both request and reply; see sock_diag(7).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// Size of an `nlmsghdr` plus an `inet_diag_req_v2`.
const REQUEST_LEN: u32 = 72;
// Offsets in the reply, an `nlmsghdr` followed by an `inet_diag_msg`.
const UID_OFFSET: usize = 80;
const INODE_OFFSET: usize = 84;
const MESSAGE_TYPE: std::ops::Range<usize> = 4..6;
const PORTS: std::ops::Range<usize> = 20..24;

pub(crate) fn is_own_connection(local: SocketAddr, peer: SocketAddr) -> bool {
    let is_local = [local, peer]
        .iter()
        .all(|address| address.ip().to_canonical().is_loopback());
    is_local && socket_owner(peer, local).is_some_and(|uid| uid == 0 || uid == own_uid())
}

/// Returns the uid that owns the socket connected from `source` to `destination`.
///
/// Uses sock_diag, because scanning /proc/net/tcp would get slower with every connection that an
/// unauthenticated peer opens.
fn socket_owner(source: SocketAddr, destination: SocketAddr) -> Option<u32> {
    let family = if source.ip().to_canonical().is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    let padded_ip = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };

    let ports = [source.port(), destination.port()].map(u16::to_be_bytes);
    let sequence_and_sender = [0; 8];
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let request = [
        &REQUEST_LEN.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &sequence_and_sender,
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &all_states,
        ports.as_flattened(),
        &padded_ip(source),
        &padded_ip(destination),
        &any_interface,
        &no_cookie,
    ];

    let domain = Domain::from(libc::AF_NETLINK);
    let protocol = Protocol::from(libc::NETLINK_SOCK_DIAG);
    let mut socket = Socket::new(domain, Type::DGRAM.nonblocking(), Some(protocol)).ok()?;
    // The reply is already queued when this returns.
    socket.send(&request.concat()).ok()?;
    let mut reply = [0; 512];
    let len = socket.read(&mut reply).ok()?;
    let u32_at = |offset: usize| {
        reply[..len]
            .get(offset..)?
            .first_chunk()
            .copied()
            .map(u32::from_ne_bytes)
    };

    // If there's no such connection, the kernel may report a listener instead. A closed socket has
    // inode 0 and uid 0.
    let is_connection = reply[MESSAGE_TYPE] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()
        && reply[PORTS] == *ports.as_flattened();
    if !is_connection || u32_at(INODE_OFFSET)? == 0 {
        return None;
    }
    u32_at(UID_OFFSET)
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(local).unwrap();
        let peer = client.local_addr().unwrap();
        assert_eq!(socket_owner(peer, local), Some(own_uid()));
        assert!(is_own_connection(local, peer));
        assert_eq!(
            socket_owner(local, SocketAddr::new(local.ip(), 1)),
            None,
            "a listener"
        );

        // Dropping wouldn't close the socket while another test's child holds it before `exec`.
        client.shutdown(Shutdown::Write).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        server.shutdown(Shutdown::Write).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        assert!(!is_own_connection(local, peer));
    }
}
