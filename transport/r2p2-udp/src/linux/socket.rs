use std::net::UdpSocket;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::sys;
use crate::datapath::{DATAGRAM_MAX, SetupError, SocketCounters, SocketOptions};
use crate::socket::Socket;

#[derive(Debug)]
pub(super) struct LinuxSocket {
    plain: Socket,
    /// The largest datagram that may be part of a run; 0 disables GSO.
    segment_max: AtomicUsize,
}

impl LinuxSocket {
    pub(super) fn new(socket: UdpSocket, options: SocketOptions) -> Result<Self, SetupError> {
        let plain = Socket::new(socket, options)?;
        let fd = plain.udp().as_fd();

        // With enough privileges, we can exceed the system-wide limits.
        let buffers = plain.buffers();
        if buffers.receive < buffers.receive_wanted {
            _ = sys::force_buffer_size(fd, libc::SO_RCVBUFFORCE, buffers.receive_wanted);
        }
        if buffers.send < buffers.send_wanted {
            _ = sys::force_buffer_size(fd, libc::SO_SNDBUFFORCE, buffers.send_wanted);
        }

        // Probe instead of just trying, because older kernels would send a run as one datagram.
        let use_gso = options.runs && sys::supports_gso(fd);
        if options.runs {
            _ = sys::enable_gro(fd);
        }

        if let Err(error) = sys::enable_timestamps(fd) {
            let local = plain.local();
            tracing::info!(
                %local,
                %error,
                "arrival timestamps are unavailable, so queueing in this socket won't slow senders"
            );
        }

        Ok(Self {
            plain,
            segment_max: AtomicUsize::new(if use_gso { DATAGRAM_MAX } else { 0 }),
        })
    }

    pub(super) fn plain(&self) -> &Socket {
        &self.plain
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.plain.udp().as_fd()
    }

    pub(super) fn segment_max(&self) -> usize {
        self.segment_max.load(Ordering::Relaxed)
    }

    pub(super) fn lower_segment_max(&self, limit: usize) {
        self.segment_max.fetch_min(limit, Ordering::Relaxed);
    }

    pub(super) fn counters(&self) -> SocketCounters {
        if let Ok(drops) = sys::kernel_drops(self.fd()) {
            self.plain.counters().update_kernel_drops(drops);
        }
        self.plain.counters().read()
    }
}
