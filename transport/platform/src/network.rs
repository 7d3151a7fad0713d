//! Socket options, connection ownership and network namespaces.

use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::BorrowedFd;
use std::time::Duration;

use socket2::{InterfaceIndexOrAddress, Socket};

use crate::needs_linux;

/// The sysctls that limit the receive and send buffer sizes.
pub const BUFFER_LIMITS: [&str; 2] = if cfg!(target_os = "linux") {
    ["net.core.rmem_max", "net.core.wmem_max"]
} else {
    ["kern.ipc.maxsockbuf"; 2]
};

/// Ratio of a socket's reported buffer size to the size that was set. Linux doubles it to allow for
/// bookkeeping.
pub const BUFFER_OVERSTATEMENT: usize = if cfg!(target_os = "linux") { 2 } else { 1 };

/// Returns the values of [`BUFFER_LIMITS`] in bytes, or `None` if unknown.
pub fn buffer_limits() -> Option<[usize; 2]> {
    prefer_linux!(network::buffer_limits());
    None
}

/// Identifies a multicast interface by `index` on Linux, and otherwise by `address`, because macOS
/// would ignore the index.
pub fn multicast_interface(index: u32, address: Ipv4Addr) -> InterfaceIndexOrAddress {
    if crate::has_linux() {
        InterfaceIndexOrAddress::Index(index)
    } else {
        InterfaceIndexOrAddress::Address(address)
    }
}

/// Stops `socket` from receiving multicast for groups that only other sockets have joined, as it
/// would by default on Linux.
pub fn receive_only_joined_groups(socket: &Socket, is_ipv4: bool) -> io::Result<()> {
    // Also needed when fallbacks are forced, to match other systems.
    #[cfg(target_os = "linux")]
    return if is_ipv4 {
        socket.set_multicast_all_v4(false)
    } else {
        socket.set_multicast_all_v6(false)
    };
    #[cfg(not(target_os = "linux"))]
    {
        _ = (socket, is_ipv4);
        Ok(())
    }
}

/// Makes the kernel close a TCP connection if the peer accepts no data for `limit`.
///
/// POSIX has no equivalent, so this uses the Linux option even when fallbacks are forced. Fails
/// outside Linux and macOS.
pub fn limit_write_stalls(socket: BorrowedFd<'_>, limit: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(limit));
    #[cfg(target_os = "macos")]
    return crate::macos::limit_write_stalls(socket, limit);
    #[cfg(not(any(target_os = "linux", target_os = "macos")))]
    {
        _ = (socket, limit);
        Err(needs_linux("a time limit for TCP"))
    }
}

/// Limits the unsent bytes queued on a TCP connection. Outside Linux this is a no-op, and only the
/// send buffer size applies.
pub fn limit_unsent_bytes(socket: BorrowedFd<'_>, limit: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return socket2::SockRef::from(&socket).set_tcp_notsent_lowat(limit);
    #[cfg(not(target_os = "linux"))]
    {
        _ = (socket, limit);
        Ok(())
    }
}

/// A `sendmsg` control message that sets a datagram's source address. Works on Linux and macOS.
///
/// The message is at offset 0 and aligned like a `cmsghdr`, so this can follow another control
/// message in a `#[repr(C)]` struct.
#[derive(Debug)]
#[repr(C)]
pub struct SourceControl {
    /// Fits the largest message: a 16-byte `cmsghdr`, an `in6_pktinfo` and padding.
    bytes: [u8; 40],
    len: usize,
}

impl SourceControl {
    /// Encodes `source` without allocating, since every datagram may need its own message.
    pub fn new(source: IpAddr) -> Self {
        let (level, kind, value_len) = match source {
            IpAddr::V4(_) => (
                libc::IPPROTO_IP,
                libc::IP_PKTINFO,
                size_of::<libc::in_pktinfo>(),
            ),
            IpAddr::V6(_) => (
                libc::IPPROTO_IPV6,
                libc::IPV6_PKTINFO,
                size_of::<libc::in6_pktinfo>(),
            ),
        };

        let mut bytes = [0; 40];
        // SAFETY: the macros only compute lengths, and the header only contains integers and fits
        // in `bytes`.
        let (value_offset, len) = unsafe {
            let mut header: libc::cmsghdr = std::mem::zeroed();
            header.cmsg_len = libc::CMSG_LEN(value_len as _) as _;
            header.cmsg_level = level;
            header.cmsg_type = kind;
            bytes
                .as_mut_ptr()
                .cast::<libc::cmsghdr>()
                .write_unaligned(header);
            (
                libc::CMSG_LEN(0) as usize,
                libc::CMSG_SPACE(value_len as _) as usize,
            )
        };

        let value = &mut bytes[value_offset..len];
        match source {
            IpAddr::V4(ip) => value[offset_of!(libc::in_pktinfo, ipi_spec_dst)..][..4]
                .copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => value[offset_of!(libc::in6_pktinfo, ipi6_addr)..][..16]
                .copy_from_slice(&ip.octets()),
        }
        Self { bytes, len }
    }

    /// Returns the message with its padding.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Returns a connected socket's path MTU in bytes, or `None` if unknown.
pub fn path_mtu(socket: &UdpSocket) -> Option<usize> {
    prefer_linux!(network::path_mtu(socket));
    _ = socket;
    None
}

/// Watches for changes to interfaces, addresses and routes.
#[derive(Debug)]
pub struct InterfaceWatch(Option<Socket>);

impl InterfaceWatch {
    /// Starts watching this thread's network namespace.
    pub fn start() -> Self {
        Self(Self::subscribe())
    }

    fn subscribe() -> Option<Socket> {
        prefer_linux!(network::subscribe_to_changes().ok());
        None
    }

    /// Returns whether anything may have changed since the last call; always `true` if the OS
    /// doesn't report changes.
    ///
    /// Calls `on_removed` with the index of each removed interface, even if it has since
    /// reappeared.
    pub fn has_changed(&mut self, on_removed: &mut dyn FnMut(u32)) -> bool {
        if let Some(socket) = &self.0 {
            prefer_linux!(network::read_changes(socket, on_removed));
            _ = (socket, on_removed);
        }
        true
    }
}

/// Creates a socket that sends whole IPv4 packets and receives nothing. Needs Linux and
/// `CAP_NET_RAW`.
pub fn raw_socket() -> io::Result<UdpSocket> {
    prefer_linux!(network::raw_socket());
    Err(needs_linux("a raw socket"))
}

/// Returns whether [`is_own_connection`] can ever be true on this system.
pub fn can_identify_peer_users() -> bool {
    crate::has_linux()
}

/// Returns whether the TCP connection from `peer` to `local` was opened by this user or root.
///
/// Any local user can connect over loopback, so the address alone proves nothing. Returns `false`
/// for non-loopback addresses, or if the owner is unknown.
pub fn is_own_connection(local: SocketAddr, peer: SocketAddr) -> bool {
    prefer_linux!(local_user::is_own_connection(local, peer));
    _ = (local, peer);
    false
}

/// Moves the calling thread into the given network namespace, or a new one if `None`. Needs Linux
/// and `CAP_SYS_ADMIN`.
pub fn enter_namespace(namespace: Option<&File>) -> io::Result<()> {
    prefer_linux!(network::enter_namespace(namespace));
    _ = namespace;
    Err(needs_linux("a network namespace"))
}
