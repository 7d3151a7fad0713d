//! A UDP socket of the kernel, with all that both built-in datapaths keep about it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hovercraft_platform::network::{BUFFER_LIMITS, BUFFER_OVERSTATEMENT};
use r2p2::{Address, Instant, Recurring};
use socket2::SockRef;

use crate::datapath::{SetupError, SocketCounters, SocketOptions};

/// Time for which one transmit waits in total for room in full send buffers, before it drops
/// datagrams.
pub(crate) const TRANSMIT_WAIT: Duration = Duration::from_millis(1);

/// Limit on the errors skipped in one receive, so that the caller regains control.
pub(crate) const RECEIVE_ERRORS_MAX: usize = 16;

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
    /// Returns a warning, with the consequence and the remedy, if the operating system granted
    /// smaller socket buffers than requested.
    pub fn advice(&self) -> Option<String> {
        let mut limits = Vec::new();
        if self.receive < self.receive_wanted {
            limits.push(format!("{}={}", BUFFER_LIMITS[0], self.receive_wanted));
        }
        if self.send < self.send_wanted {
            limits.push(format!("{}={}", BUFFER_LIMITS[1], self.send_wanted));
        }
        (!limits.is_empty()).then(|| {
            format!(
                "socket buffers are smaller than requested (receive {} of {} bytes, send {} of {} \
                 bytes), so bursts lose datagrams earlier; to allow more: sudo sysctl -w {}",
                self.receive,
                self.receive_wanted,
                self.send,
                self.send_wanted,
                limits.join(" "),
            )
        })
    }
}

/// A non-blocking socket that a datapath and its senders share.
#[derive(Debug)]
pub(crate) struct Socket {
    udp: UdpSocket,
    local: Address,
    is_ipv6: bool,
    options: SocketOptions,
    counters: Counters,
    /// Tracks how often the system refuses to send a datagram, so that recurring failures are
    /// logged.
    refusals: Mutex<Recurring>,
    /// Source address of sent datagrams. With `None`, the routing table chooses it.
    source: Mutex<Option<IpAddr>>,
}

impl Socket {
    /// Makes a socket non-blocking, and gives it the largest buffers up to the wanted sizes.
    pub(crate) fn new(udp: UdpSocket, options: SocketOptions) -> Result<Self, SetupError> {
        let local = udp
            .local_addr()
            .map_err(SetupError::system("read a socket's address"))?;
        udp.set_nonblocking(true)
            .map_err(SetupError::system("make a socket non-blocking"))?;
        // Linux reduces a size beyond its limit, and macOS refuses it.
        let halves = |wanted: usize| {
            std::iter::successors(Some(wanted), |size| (*size > 1).then_some(size / 2))
        };
        halves(options.receive_buffer)
            .any(|size| SockRef::from(&udp).set_recv_buffer_size(size).is_ok());
        halves(options.send_buffer)
            .any(|size| SockRef::from(&udp).set_send_buffer_size(size).is_ok());
        let counters = Counters::default();
        let refusals = Mutex::default();
        Ok(Self {
            udp,
            local: local.into(),
            is_ipv6: local.is_ipv6(),
            options,
            counters,
            refusals,
            source: Mutex::default(),
        })
    }

    pub(crate) fn udp(&self) -> &UdpSocket {
        &self.udp
    }

    pub(crate) fn local(&self) -> Address {
        self.local
    }

    pub(crate) fn is_ipv6(&self) -> bool {
        self.is_ipv6
    }

    pub(crate) fn datagram_max(&self) -> usize {
        self.options.datagram_max
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    pub(crate) fn buffers(&self) -> BufferSizes {
        let granted = |size: io::Result<usize>| size.unwrap_or(0) / BUFFER_OVERSTATEMENT;
        BufferSizes {
            receive_wanted: self.options.receive_buffer,
            receive: granted(SockRef::from(&self.udp).recv_buffer_size()),
            send_wanted: self.options.send_buffer,
            send: granted(SockRef::from(&self.udp).send_buffer_size()),
        }
    }

    pub(crate) fn source(&self) -> Option<IpAddr> {
        *self.source.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_source(&self, source: Option<IpAddr>) {
        *self.source.lock().unwrap_or_else(PoisonError::into_inner) = source;
    }

    pub(crate) fn set_dscp(&self, dscp: u8) -> io::Result<()> {
        let socket = SockRef::from(&self.udp);
        let class = u32::from(dscp) << 2;
        if self.is_ipv6 {
            socket.set_tclass_v6(class)?;
        }
        // An IPv6 socket uses this option for its IPv4 destinations.
        socket.set_tos_v4(class)
    }

    /// Notes that a datagram could not be sent to its destination, and logs that if it recurs.
    pub(crate) fn refused(&self, now: Instant, to: Address, error: &io::Error) {
        if self
            .refusals
            .lock()
            .is_ok_and(|mut refusals| refusals.occurs(now))
        {
            let from = self.local;
            tracing::warn!(%from, %to, %error, "datagrams to this address cannot be sent; {}", remedy(error));
        }
    }
}

/// Returns whether an error of receiving will recur for ever, because the system refuses the call.
/// Other errors concern a datagram that was sent earlier, or a momentary lack of memory.
pub(crate) fn is_forbidden(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::Unsupported
    )
}

/// Returns what to do if datagrams are refused with this error.
fn remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            "a firewall of this machine forbids them (`nft list ruleset`)"
        }
        Some(
            libc::ENETUNREACH
            | libc::EHOSTUNREACH
            | libc::ENETDOWN
            | libc::ENODEV
            | libc::EADDRNOTAVAIL,
        ) => "check the interfaces and routes of this machine (`ip addr`, `ip route get ADDRESS`)",
        Some(libc::EMSGSIZE) => {
            "they are longer than the interface permits; set a lower `limits.packet_max`"
        }
        Some(libc::ENOBUFS | libc::ENOMEM) => "the system is out of memory for the network",
        _ => "check the address in the configuration",
    }
}

/// Counters of one socket. The datapath's thread and the senders on other threads update them.
#[derive(Debug, Default)]
pub(crate) struct Counters {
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
    /// Updates the count of datagrams that the kernel has dropped on this socket. `drops` is the
    /// kernel's own running count, which wraps at 2^32.
    #[cfg(any(target_os = "linux", test))]
    pub(crate) fn kernel_drops_are(&self, drops: u32) {
        let _ = self.datagrams_dropped_kernel.0.fetch_update(
            Ordering::Relaxed,
            Ordering::Relaxed,
            |before| {
                let more = drops.wrapping_sub(before as u32);
                // Two threads may process their values in another order than they read them. Then
                // this value is the older one.
                (more < 1 << 31).then(|| before + u64::from(more))
            },
        );
    }

    pub(crate) fn read(&self) -> SocketCounters {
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
            ..SocketCounters::default()
        }
    }
}

/// Counter that only increases. It does not synchronise other data.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, more: usize) {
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
        for (drops, total) in [
            (0, 0),
            (5, 5),
            (5, 5),
            (3, 5),
            (1 << 31, 1 << 31),
            (u32::MAX, (1 << 32) - 1),
            (1, (1 << 32) + 1),
        ] {
            counters.kernel_drops_are(drops);
            assert_eq!(
                counters.read().datagrams_dropped_kernel,
                total,
                "after {drops}"
            );
        }
    }

    #[test]
    fn a_dscp_is_the_upper_six_bits_of_the_type_of_service() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback has a free port");
        let socket = Socket::new(socket, SocketOptions::default()).expect("the options are valid");
        for (dscp, class) in [(36, 0x90), (0, 0)] {
            socket
                .set_dscp(dscp)
                .expect("the option needs no privilege");
            assert_eq!(SockRef::from(socket.udp()).tos_v4().ok(), Some(class));
        }
    }

    #[test]
    fn granted_buffer_sizes_are_reported() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
        let options = SocketOptions {
            receive_buffer: 100_000,
            send_buffer: 90_000,
            ..SocketOptions::default()
        };
        let socket = Socket::new(socket, options).expect("the options are valid");
        let wanted = BufferSizes {
            receive_wanted: 100_000,
            receive: 100_000,
            send_wanted: 90_000,
            send: 90_000,
        };
        assert_eq!(socket.buffers(), wanted);
        assert_eq!(wanted.advice(), None);
        let advice = BufferSizes {
            receive: 50_000,
            ..wanted
        }
        .advice()
        .expect("the receive buffer is too small");
        assert!(
            advice.ends_with(&format!("sysctl -w {}=100000", BUFFER_LIMITS[0])),
            "{advice}"
        );
    }
}
