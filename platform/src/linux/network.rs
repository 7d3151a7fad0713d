//! Sockets and namespaces on Linux.

use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::check;

pub(crate) fn buffer_limits() -> Option<[usize; 2]> {
    let limit = |name| Some(super::number(format!("/proc/sys/net/core/{name}"), "")? as usize);
    Some([limit("rmem_max")?, limit("wmem_max")?])
}

pub(crate) fn path_mtu(socket: &UdpSocket) -> Option<usize> {
    let (level, option) = match socket.local_addr().ok()?.is_ipv4() {
        true => (libc::IPPROTO_IP, libc::IP_MTU),
        false => (libc::IPPROTO_IPV6, libc::IPV6_MTU),
    };
    let (mut mtu, mut len) = (0_u32, size_of::<u32>() as libc::socklen_t);
    // SAFETY: the kernel writes at most `len` bytes to `mtu`, which has this size.
    let result = unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, (&raw mut mtu).cast(), &raw mut len) };
    // Some sandboxes lack the option.
    (result == 0).then_some(mtu as usize)
}

pub(crate) fn raw_socket() -> io::Result<UdpSocket> {
    // With this protocol number the caller writes the IP header.
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
    // Real packets may have this protocol number. This program never reads them, so without the
    // filter the socket would stay readable and every wait would return immediately.
    let drop_all = SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    socket.attach_filter(&[drop_all])?;
    Ok(socket.into())
}

pub(crate) fn enter_namespace(namespace: Option<&File>) -> io::Result<()> {
    // SAFETY: the calls access no memory, and change the namespace of this thread only.
    check(unsafe {
        match namespace {
            Some(file) => libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET),
            None => libc::unshare(libc::CLONE_NEWNET),
        }
    })
}
