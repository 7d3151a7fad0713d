use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hovercraft_platform::network::{BUFFER_LIMITS, BUFFER_OVERSTATEMENT};
use r2p2::{Address, Instant, Recurring};
use socket2::SockRef;

use crate::datapath::{SetupError, SocketCounters, SocketOptions};

/// How long one transmit may wait for buffer space in total before dropping datagrams.
pub const TRANSMIT_WAIT: Duration = Duration::from_millis(1);

/// Errors to skip in one receive before returning to the caller.
pub(crate) const RECEIVE_ERRORS_MAX: usize = 16;

/// A socket's requested and granted buffer sizes, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BufferSizes {
    /// [`SocketOptions::receive_buffer`].
    pub receive_wanted: usize,
    /// The granted receive buffer size.
    pub receive: usize,
    /// [`SocketOptions::send_buffer`].
    pub send_wanted: usize,
    /// The granted send buffer size.
    pub send: usize,
}

impl BufferSizes {
    /// Returns a warning with a remedy if the buffers are smaller than requested.
    pub fn advice(&self) -> Option<String> {
        let mut limits = Vec::new();
        if self.receive < self.receive_wanted {
            limits.push(format!("{}={}", BUFFER_LIMITS[0], self.receive_wanted));
        }
        if self.send < self.send_wanted {
            limits.push(format!("{}={}", BUFFER_LIMITS[1], self.send_wanted));
        }
        if limits.is_empty() {
            return None;
        }

        Some(format!(
            "socket buffers are smaller than requested (receive {} of {} bytes, send {} of {} \
             bytes), so bursts overflow them sooner; to allow more: sudo sysctl -w {}",
            self.receive,
            self.receive_wanted,
            self.send,
            self.send_wanted,
            limits.join(" "),
        ))
    }
}

#[derive(Debug)]
pub(crate) struct Socket {
    udp: UdpSocket,
    local: Address,
    is_ipv6: bool,
    options: SocketOptions,
    counters: Counters,
    send_errors: Mutex<Recurring>,
    source: Mutex<Option<IpAddr>>,
}

impl Socket {
    pub(crate) fn new(udp: UdpSocket, options: SocketOptions) -> Result<Self, SetupError> {
        let local = udp
            .local_addr()
            .map_err(SetupError::system("read a socket's address"))?;
        udp.set_nonblocking(true)
            .map_err(SetupError::system("make a socket non-blocking"))?;

        let socket = SockRef::from(&udp);
        set_buffer_size(options.receive_buffer, |size| {
            socket.set_recv_buffer_size(size)
        });
        set_buffer_size(options.send_buffer, |size| {
            socket.set_send_buffer_size(size)
        });
        Ok(Self {
            udp,
            local: local.into(),
            is_ipv6: local.is_ipv6(),
            options,
            counters: Counters::default(),
            send_errors: Mutex::default(),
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
        // The low two bits are for ECN.
        let class = u32::from(dscp) << 2;
        if self.is_ipv6 {
            socket.set_tclass_v6(class)?;
        }
        // Dual-stack sockets use this for IPv4 destinations.
        socket.set_tos_v4(class)
    }

    pub(crate) fn report_send_error(&self, now: Instant, to: Address, error: &io::Error) {
        let is_recurring = self
            .send_errors
            .lock()
            .is_ok_and(|mut send_errors| send_errors.occurs(now));
        if is_recurring {
            let from = self.local;
            tracing::warn!(%from, %to, %error, "cannot send datagrams; {}", remedy(error));
        }
    }
}

/// Halves `size` until `set` succeeds, because macOS rejects sizes that Linux would clamp.
fn set_buffer_size(mut size: usize, set: impl Fn(usize) -> io::Result<()>) {
    while set(size).is_err() && size > 1 {
        size /= 2;
    }
}

/// Returns whether a receive error is permanent, rather than caused by an earlier send or a brief
/// memory shortage.
pub(crate) fn is_forbidden(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::Unsupported
    )
}

fn remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            "a firewall on this machine blocks them (`nft list ruleset`)"
        }
        Some(
            libc::ENETUNREACH
            | libc::EHOSTUNREACH
            | libc::ENETDOWN
            | libc::ENODEV
            | libc::EADDRNOTAVAIL,
        ) => "check the interfaces and routes of this machine (`ip addr`, `ip route get ADDRESS`)",
        Some(libc::EMSGSIZE) => {
            "they are larger than the interface permits; set a lower `limits.packet_max`"
        }
        Some(libc::ENOBUFS | libc::ENOMEM) => "the system is out of network buffers",
        _ => "check the address in the configuration",
    }
}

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
    /// Extends the kernel's wrapping 32-bit drop count to 64 bits.
    #[cfg(any(target_os = "linux", test))]
    pub(crate) fn update_kernel_drops(&self, drops: u32) {
        let _ = self.datagrams_dropped_kernel.0.try_update(
            Ordering::Relaxed,
            Ordering::Relaxed,
            |total| {
                let new_drops = drops.wrapping_sub(total as u32);
                // Ignore a stale reading that raced with a newer one.
                if new_drops >= 1 << 31 {
                    return None;
                }
                Some(total + u64::from(new_drops))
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

/// A monotonic counter that doesn't synchronise other data.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, amount: usize) {
        if amount > 0 {
            self.0.fetch_add(amount as u64, Ordering::Relaxed);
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
            counters.update_kernel_drops(drops);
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
