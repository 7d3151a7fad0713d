//! Options of sockets, the users behind connections, and network namespaces.

use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::BorrowedFd;
use std::time::Duration;

use socket2::{InterfaceIndexOrAddress, Socket};

use crate::needs_linux;

/// Names of the system's limits on the receive buffer and on the send buffer, for `sysctl`.
pub const BUFFER_LIMITS: [&str; 2] = match cfg!(target_os = "linux") {
    true => ["net.core.rmem_max", "net.core.wmem_max"],
    false => ["kern.ipc.maxsockbuf"; 2],
};

/// Factor by which the buffer sizes that a socket reports exceed the sizes that were set. Linux
/// doubles them for its own bookkeeping.
pub const BUFFER_OVERSTATEMENT: usize = if cfg!(target_os = "linux") { 2 } else { 1 };

/// Returns the values of [`BUFFER_LIMITS`] in bytes, or `None` if the system hides them.
pub fn buffer_limits() -> Option<[usize; 2]> {
    prefer_linux!(network::buffer_limits());
    None
}

/// Returns the value that identifies an interface when a socket joins or leaves an IPv4 group:
/// `index` on Linux, otherwise `address`. macOS would ignore the index, and use the interface of
/// the default route.
pub fn multicast_interface(index: u32, address: Ipv4Addr) -> InterfaceIndexOrAddress {
    if crate::has_linux() {
        InterfaceIndexOrAddress::Index(index)
    } else {
        InterfaceIndexOrAddress::Address(address)
    }
}

/// Stops `socket` from receiving multicast for groups that only other sockets of this machine have
/// joined. Only Linux delivers such datagrams by default.
///
/// # Errors
/// If the system refuses the option.
pub fn receive_only_joined_groups(socket: &Socket, is_ipv4: bool) -> io::Result<()> {
    // Linux needs this with fallbacks too, to behave like the other systems.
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

/// Makes the system close a TCP connection whose peer accepts no bytes for `limit`, because it does
/// not read or has vanished. POSIX has no such option, so on Linux this uses the Linux option even
/// if the POSIX fallbacks are forced.
///
/// # Errors
/// If the system refuses, and on every system but Linux and macOS.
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

/// Makes the system accept no more bytes for a TCP connection while `limit` bytes wait unsent. On
/// systems other than Linux this does nothing, and the size of the send buffer is the limit.
///
/// # Errors
/// If the system refuses.
pub fn limit_unsent_bytes(socket: BorrowedFd<'_>, limit: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return socket2::SockRef::from(&socket).set_tcp_notsent_lowat(limit);
    #[cfg(not(target_os = "linux"))]
    {
        _ = (socket, limit);
        Ok(())
    }
}

/// The control message for `sendmsg` that sets the address from which a datagram is sent (RFC 3542
/// §6.1, and its counterpart for IPv4). Linux and macOS both know it.
///
/// The message is at the start of the value, and is aligned as its header. So it can follow another
/// control message in a `#[repr(C)]` struct.
#[derive(Debug)]
#[repr(C)]
pub struct SourceControl {
    /// The encoded control message. The array fits the longest one: a `cmsghdr` of 16 bytes, an
    /// `in6_pktinfo`, and padding.
    bytes: [u8; 40],
    len: usize,
}

impl SourceControl {
    /// Creates the socket control message that sets a datagram's source address to `source`. It
    /// does not allocate, because each datagram may need one.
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
        // SAFETY: the macros only compute lengths, and a header consists of integers. The array has
        // room for the header.
        let (value_at, len) = unsafe {
            let mut header: libc::cmsghdr = std::mem::zeroed();
            (header.cmsg_len, header.cmsg_level, header.cmsg_type) =
                (libc::CMSG_LEN(value_len as _) as _, level, kind);
            bytes
                .as_mut_ptr()
                .cast::<libc::cmsghdr>()
                .write_unaligned(header);
            (
                libc::CMSG_LEN(0) as usize,
                libc::CMSG_SPACE(value_len as _) as usize,
            )
        };
        let value = &mut bytes[value_at..len];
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

/// Returns the longest IP packet that a connected socket can send without fragments, in bytes, or
/// `None` if the system does not tell.
pub fn path_mtu(socket: &UdpSocket) -> Option<usize> {
    prefer_linux!(network::path_mtu(socket));
    _ = socket;
    None
}

/// Tells when the interfaces, addresses or routes of this machine change.
#[derive(Debug)]
pub struct InterfaceWatch(Option<Socket>);

impl InterfaceWatch {
    /// Begins to watch the network namespace of this thread.
    pub fn start() -> Self {
        Self(Self::subscribe())
    }

    fn subscribe() -> Option<Socket> {
        prefer_linux!(network::subscribe_to_changes().ok());
        None
    }

    /// Returns whether an interface, address or route may have changed since the last call. Always
    /// `true` if the system does not report changes. Calls `removed` with the index of each removed
    /// interface, even if it has reappeared.
    pub fn has_changed(&mut self, removed: &mut dyn FnMut(u32)) -> bool {
        if let Some(socket) = &self.0 {
            prefer_linux!(network::read_changes(socket, removed));
            _ = (socket, removed);
        }
        true
    }
}

/// Creates a socket that sends whole IPv4 packets and receives nothing.
///
/// # Errors
/// Without root or the capability `CAP_NET_RAW`, and on every system but Linux.
pub fn raw_socket() -> io::Result<UdpSocket> {
    prefer_linux!(network::raw_socket());
    Err(needs_linux("a raw socket"))
}

/// Returns whether [`is_own_connection`] can ever be true on this system.
pub fn knows_users_of_connections() -> bool {
    crate::has_linux()
}

/// Returns whether a process of this user, or of root, has opened the TCP connection from `peer` to
/// `local`. Every user of a machine can connect on loopback, so the address alone proves nothing.
///
/// The result is `false` if either address is not a loopback address, or if the system does not
/// tell.
pub fn is_own_connection(local: SocketAddr, peer: SocketAddr) -> bool {
    prefer_linux!(local_user::is_own_connection(local, peer));
    _ = (local, peer);
    false
}

/// Moves the calling thread into the network namespace of this open file, or else into a new one.
///
/// # Errors
/// Without the capability `CAP_SYS_ADMIN`, and on every system but Linux.
pub fn enter_namespace(namespace: Option<&File>) -> io::Result<()> {
    prefer_linux!(network::enter_namespace(namespace));
    _ = namespace;
    Err(needs_linux("a network namespace"))
}
