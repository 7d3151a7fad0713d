//! Safe wrappers for kernel interfaces that `rustix` doesn't cover.

pub(crate) mod bpf;
mod ring;
pub(crate) mod xsk;

use std::io;
use std::os::fd::AsRawFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// Returns the number of active receive queues, like `ethtool -l`.
pub(crate) fn receive_queues(interface: &str) -> io::Result<u32> {
    const ETHTOOL_GCHANNELS: u32 = 0x3c;

    #[repr(C)]
    #[derive(Default)]
    struct Channels {
        command: u32,
        limits: [u32; 4],
        receive: u32,
        transmit: u32,
        other: u32,
        combined: u32,
    }

    let mut channels = Channels {
        command: ETHTOOL_GCHANNELS,
        ..Channels::default()
    };
    // SAFETY: all zeros is valid for integers and a raw pointer.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (name_char, byte) in request.ifr_name[..libc::IFNAMSIZ - 1]
        .iter_mut()
        .zip(interface.bytes())
    {
        *name_char = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_data = (&raw mut channels).cast();

    let socket = socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    // SAFETY: for this command the kernel writes one `struct ethtool_channels` through the pointer.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(channels.receive + channels.combined)
}
