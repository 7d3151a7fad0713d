//! One socket of a datapath, with its options, counters and buffers.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use r2p2::{Address, Recurring};
use socket2::SockRef;

use crate::datapath::{DATAGRAM_MAX, SocketCounters};
use crate::sys;

/// Options of a socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketOptions {
    /// Length limit of received datagrams in bytes, from 1 to [`DATAGRAM_MAX`]. Longer ones are
    /// counted as truncated and not delivered. The default suffices for a full Ethernet frame.
    /// Internal sockets on loopback use [`DATAGRAM_MAX`].
    pub datagram_max: usize,
    /// Bytes of kernel memory for datagrams that have arrived but were not read. For each datagram
    /// the kernel needs a few hundred bytes in addition to the payload.
    pub receive_buffer: usize,
    /// Bytes of kernel memory for datagrams that have not been sent yet.
    pub send_buffer: usize,
    /// Send several datagrams to one receiver as one buffer (`UDP_SEGMENT`, Linux 4.18), and accept
    /// such buffers (`UDP_GRO`, Linux 5.0). Without kernel support the option has no effect. The
    /// receiver gets the same datagrams either way.
    pub runs: bool,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self { datagram_max: 2048, receive_buffer: 4 << 20, send_buffer: 4 << 20, runs: true }
    }
}

/// Sizes of a socket's kernel buffers in bytes, as requested and as granted by the system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BufferSizes {
    /// Value of [`SocketOptions::receive_buffer`].
    pub receive_wanted: usize,
    /// Granted size of the receive buffer.
    pub receive: usize,
    /// Value of [`SocketOptions::send_buffer`].
    pub send_wanted: usize,
    /// Granted size of the send buffer.
    pub send: usize,
}

impl BufferSizes {
    /// Returns a message with the consequence and the remedy if the system granted less than
    /// requested.
    pub fn advice(&self) -> Option<String> {
        let mut limits = Vec::new();
        if self.receive < self.receive_wanted {
            limits.push(format!("net.core.rmem_max={}", self.receive_wanted));
        }
        if self.send < self.send_wanted {
            limits.push(format!("net.core.wmem_max={}", self.send_wanted));
        }
        (!limits.is_empty()).then(|| {
            format!(
                "socket buffers are smaller than requested (receive {} of {} bytes, send {} of {} bytes), so bursts lose \
                 datagrams earlier; to allow more: sudo sysctl -w {}",
                self.receive,
                self.receive_wanted,
                self.send,
                self.send_wanted,
                limits.join(" "),
            )
        })
    }
}

/// Reason why a socket cannot be part of a datapath.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The length limit is outside the range of UDP payloads.
    #[error("datagram_max is {0}; it must be from 1 to {DATAGRAM_MAX} bytes")]
    DatagramMax(usize),
    /// A system call failed.
    #[error("cannot {what}: {source}")]
    System {
        /// The action that failed, as a verb phrase.
        what: &'static str,
        /// Error of the system.
        source: io::Error,
    },
}

impl SetupError {
    pub(super) fn system(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}

/// A socket that the datapath and its senders share.
#[derive(Debug)]
pub(super) struct Socket {
    socket: UdpSocket,
    pub local: Address,
    pub datagram_max: usize,
    pub buffers: BufferSizes,
    pub counters: Counters,
    /// Length limit for datagrams that are sent as part of a run. 0 disables runs.
    segment_max: AtomicUsize,
    /// Whether runs are received as one buffer.
    coalesces: bool,
    /// Datagrams that the system refuses to send.
    pub refusals: Mutex<Recurring>,
    /// Source of sent datagrams, if the routes must not choose it.
    pub source: Mutex<Option<IpAddr>>,
}

impl Socket {
    pub(super) fn new(socket: UdpSocket, options: SocketOptions) -> Result<Self, SetupError> {
        let SocketOptions { datagram_max, receive_buffer, send_buffer, runs } = options;
        if !(1..=DATAGRAM_MAX).contains(&datagram_max) {
            return Err(SetupError::DatagramMax(datagram_max));
        }
        let local = socket.local_addr().map_err(SetupError::system("read a socket's address"))?.into();
        socket.set_nonblocking(true).map_err(SetupError::system("make a socket non-blocking"))?;
        let buffers = set_buffers(&socket, receive_buffer, send_buffer)
            .map_err(SetupError::system("set or read a socket's buffer sizes"))?;
        if let Some(advice) = buffers.advice() {
            tracing::info!(%local, "{advice}");
        }
        // Older kernels would send a whole run as one datagram, so support is queried instead of
        // tried.
        let cuts = runs && sys::can_cut_runs(socket.as_fd());
        let coalesces = runs && sys::receive_runs(socket.as_fd()).is_ok();
        if let Err(error) = sys::stamp_arrivals(socket.as_fd()) {
            tracing::info!(%local, %error, "the system states no times of arrival, so a queue in this socket slows no sender");
        }
        let segment_max = AtomicUsize::new(if cuts { DATAGRAM_MAX } else { 0 });
        let (counters, refusals) = (Counters::default(), Mutex::default());
        Ok(Self {
            socket,
            local,
            datagram_max,
            buffers,
            counters,
            segment_max,
            coalesces,
            refusals,
            source: Mutex::default(),
        })
    }

    pub(super) fn segment_max(&self) -> usize {
        self.segment_max.load(Ordering::Relaxed)
    }

    pub(super) fn lower_segment_max(&self, to: usize) {
        self.segment_max.fetch_min(to, Ordering::Relaxed);
    }

    /// Returns whether runs are one buffer in both directions.
    pub(super) fn has_runs(&self) -> bool {
        self.coalesces && self.segment_max() > 0
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    pub(super) fn counters(&self) -> SocketCounters {
        if let Ok(drops) = sys::kernel_drops(self.fd()) {
            self.counters.kernel_drops_are(drops);
        }
        self.counters.read()
    }
}

/// Sets the buffer sizes. If the system's limit prevents a size, tries the option that exceeds the
/// limit, which needs a privilege. If that fails too, the smaller size is accepted.
fn set_buffers(socket: &UdpSocket, receive_wanted: usize, send_wanted: usize) -> io::Result<BufferSizes> {
    let fd = socket.as_fd();
    let socket = SockRef::from(socket);
    // The kernel doubles the value for its own bookkeeping, and returns the doubled value.
    let receive = || Ok::<_, io::Error>(socket.recv_buffer_size()? / 2);
    let send = || Ok::<_, io::Error>(socket.send_buffer_size()? / 2);

    socket.set_recv_buffer_size(receive_wanted)?;
    if receive()? < receive_wanted {
        let _ = sys::force_buffer_size(fd, libc::SO_RCVBUFFORCE, receive_wanted);
    }
    socket.set_send_buffer_size(send_wanted)?;
    if send()? < send_wanted {
        let _ = sys::force_buffer_size(fd, libc::SO_SNDBUFFORCE, send_wanted);
    }
    Ok(BufferSizes { receive_wanted, receive: receive()?, send_wanted, send: send()? })
}

/// Counters of one socket. The datapath's thread and the senders on other threads update them.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub received_datagrams: Counter,
    pub received_bytes: Counter,
    pub received_buffers: Counter,
    pub datagrams_dropped_too_long: Counter,
    datagrams_dropped_kernel: Counter,
    pub receive_errors: Counter,
    pub transmitted_datagrams: Counter,
    pub transmitted_bytes: Counter,
    pub transmitted_buffers: Counter,
    pub runs_split: Counter,
    pub datagrams_dropped_send_buffer_full: Counter,
    pub transmit_errors: Counter,
}

impl Counters {
    /// Adds the increase of the kernel's counter, which wraps at 2^32.
    fn kernel_drops_are(&self, drops: u32) {
        let _ = self.datagrams_dropped_kernel.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |before| {
            let more = drops.wrapping_sub(before as u32);
            // Two threads may process their values in another order than they read them. Then this
            // value is the older one.
            (more < 1 << 31).then(|| before + u64::from(more))
        });
    }

    fn read(&self) -> SocketCounters {
        SocketCounters {
            received_datagrams: self.received_datagrams.get(),
            received_bytes: self.received_bytes.get(),
            received_buffers: self.received_buffers.get(),
            datagrams_dropped_too_long: self.datagrams_dropped_too_long.get(),
            datagrams_dropped_kernel: self.datagrams_dropped_kernel.get(),
            receive_errors: self.receive_errors.get(),
            transmitted_datagrams: self.transmitted_datagrams.get(),
            transmitted_bytes: self.transmitted_bytes.get(),
            transmitted_buffers: self.transmitted_buffers.get(),
            runs_split: self.runs_split.get(),
            datagrams_dropped_send_buffer_full: self.datagrams_dropped_send_buffer_full.get(),
            transmit_errors: self.transmit_errors.get(),
        }
    }
}

/// Counter that only increases. It does not synchronise other data.
#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, more: usize) {
        if more > 0 {
            self.0.fetch_add(more as u64, Ordering::Relaxed);
        }
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn kernel_drops_continue_beyond_32_bits() {
        let counters = Counters::default();
        for (drops, total) in
            [(0, 0), (5, 5), (5, 5), (3, 5), (1 << 31, 1 << 31), (u32::MAX, (1 << 32) - 1), (1, (1 << 32) + 1)]
        {
            counters.kernel_drops_are(drops);
            assert_eq!(counters.read().datagrams_dropped_kernel, total, "after {drops}");
        }
    }

    #[test]
    fn invalid_lengths_are_refused() {
        let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
        for datagram_max in [1, DATAGRAM_MAX] {
            Socket::new(bind(), SocketOptions { datagram_max, ..SocketOptions::default() })
                .expect("the length is valid");
        }
        for datagram_max in [0, DATAGRAM_MAX + 1] {
            let error = Socket::new(bind(), SocketOptions { datagram_max, ..SocketOptions::default() });
            assert!(matches!(error, Err(SetupError::DatagramMax(_))));
        }
    }

    #[test]
    fn granted_buffer_sizes_are_reported() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
        let options = SocketOptions { receive_buffer: 100_000, send_buffer: 90_000, ..SocketOptions::default() };
        let socket = Socket::new(socket, options).expect("the options are valid");
        let wanted = BufferSizes { receive_wanted: 100_000, receive: 100_000, send_wanted: 90_000, send: 90_000 };
        assert_eq!(socket.buffers, wanted);
        assert_eq!(wanted.advice(), None);
        let advice = BufferSizes { receive: 50_000, ..wanted }.advice().expect("the receive buffer is too small");
        assert!(advice.contains("sysctl -w net.core.rmem_max=100000"), "{advice}");
        assert!(!advice.contains("wmem"), "{advice}");
    }
}
