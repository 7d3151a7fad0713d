//! A socket with the options of Linux.

use std::net::UdpSocket;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::sys;
use crate::datapath::{DATAGRAM_MAX, SetupError, SocketCounters, SocketOptions};
use crate::socket::Socket;

/// A socket that sends and receives several datagrams in one buffer if the kernel can
/// (`UDP_SEGMENT` of Linux 4.18, `UDP_GRO` of Linux 5.0). It also reports arrival timestamps.
#[derive(Debug)]
pub(super) struct LinuxSocket {
    plain: Socket,
    /// Length limit in bytes for datagrams that are sent as part of a run (several datagrams in one
    /// GSO buffer). 0 disables runs.
    segment_max: AtomicUsize,
}

impl LinuxSocket {
    pub(super) fn new(socket: UdpSocket, options: SocketOptions) -> Result<Self, SetupError> {
        let plain = Socket::new(socket, options)?;
        let fd = plain.udp().as_fd();
        let buffers = plain.buffers();
        // These options exceed the limit of the system, and need a privilege.
        if buffers.receive < buffers.receive_wanted {
            _ = sys::force_buffer_size(fd, libc::SO_RCVBUFFORCE, buffers.receive_wanted);
        }
        if buffers.send < buffers.send_wanted {
            _ = sys::force_buffer_size(fd, libc::SO_SNDBUFFORCE, buffers.send_wanted);
        }
        // Older kernels would send a whole run as one datagram, so support is queried instead of
        // tried.
        let cuts = options.runs && sys::can_cut_runs(fd);
        if options.runs {
            _ = sys::receive_runs(fd);
        }
        if let Err(error) = sys::stamp_arrivals(fd) {
            let local = plain.local();
            tracing::info!(%local, %error, "the system states no times of arrival, so a queue in this socket slows no sender");
        }
        Ok(Self {
            plain,
            segment_max: AtomicUsize::new(if cuts { DATAGRAM_MAX } else { 0 }),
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

    pub(super) fn lower_segment_max(&self, to: usize) {
        self.segment_max.fetch_min(to, Ordering::Relaxed);
    }

    /// Returns the socket's counters, after updating the number of datagrams that the kernel has
    /// dropped.
    pub(super) fn counters(&self) -> SocketCounters {
        if let Ok(drops) = sys::kernel_drops(self.fd()) {
            self.plain.counters().kernel_drops_are(drops);
        }
        self.plain.counters().read()
    }
}
