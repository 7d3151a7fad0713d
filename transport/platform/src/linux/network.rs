use std::fs::File;
use std::io::{self, Read};
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::check;

pub(crate) fn buffer_limits() -> Option<[usize; 2]> {
    let limit = |name| Some(super::read_number(format!("/proc/sys/net/core/{name}"), "")? as usize);
    Some([limit("rmem_max")?, limit("wmem_max")?])
}

pub(crate) fn path_mtu(socket: &UdpSocket) -> Option<usize> {
    let (level, option) = if socket.local_addr().ok()?.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MTU)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU)
    };
    let mut mtu = 0_u32;
    let mut len = size_of::<u32>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes, the size of `mtu`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw mut mtu).cast(),
            &raw mut len,
        )
    };
    // Some sandboxes don't support the option.
    check(result).ok()?;
    Some(mtu as usize)
}

/// Opens a netlink socket that reports link, address and route changes.
pub(crate) fn subscribe_to_changes() -> io::Result<Socket> {
    let socket = Socket::new(
        libc::AF_NETLINK.into(),
        Type::RAW.nonblocking(),
        Some(libc::NETLINK_ROUTE.into()),
    )?;

    let addresses = libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
    let routes = libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV6_ROUTE;
    // SAFETY: the address only contains integers, and we pass its exact size.
    check(unsafe {
        let mut address: libc::sockaddr_nl = std::mem::zeroed();
        address.nl_family = libc::AF_NETLINK as libc::sa_family_t;
        address.nl_groups = (libc::RTMGRP_LINK | addresses | routes) as u32;
        libc::bind(
            socket.as_raw_fd(),
            (&raw const address).cast(),
            size_of_val(&address) as libc::socklen_t,
        )
    })?;
    Ok(socket)
}

/// Drains the netlink socket, and returns whether there were any messages.
pub(crate) fn read_changes(mut socket: &Socket, on_removed: &mut dyn FnMut(u32)) -> bool {
    // On a router, routes may change faster than we can read them.
    const READS_MAX: usize = 1024;

    for count in 0..READS_MAX {
        // An `nlmsghdr` and the start of an `ifinfomsg`. The kernel discards the rest.
        let mut header = [0; 24];
        if socket
            .read(&mut header)
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        {
            return count > 0;
        }

        let [
            _,
            _,
            _,
            _,
            type_0,
            type_1,
            ..,
            index_0,
            index_1,
            index_2,
            index_3,
        ] = header;
        if u16::from_ne_bytes([type_0, type_1]) == libc::RTM_DELLINK {
            on_removed(u32::from_ne_bytes([index_0, index_1, index_2, index_3]));
        }
    }
    true
}

pub(crate) fn raw_socket() -> io::Result<UdpSocket> {
    // `IPPROTO_RAW` lets the caller write the IP header.
    let socket = Socket::new(
        Domain::IPV4,
        Type::RAW,
        Some(Protocol::from(libc::IPPROTO_RAW)),
    )?;

    // Real packets can carry this protocol number. We never read them, so without a filter the
    // socket would stay readable and every poll would return immediately.
    let drop_all = SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    socket.attach_filter(&[drop_all])?;
    Ok(socket.into())
}

pub(crate) fn enter_namespace(namespace: Option<&File>) -> io::Result<()> {
    // SAFETY: the calls access no memory, and only affect this thread.
    check(unsafe {
        match namespace {
            Some(file) => libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET),
            None => libc::unshare(libc::CLONE_NEWNET),
        }
    })
}
