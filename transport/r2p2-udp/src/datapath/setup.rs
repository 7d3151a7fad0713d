use std::io;
use std::net::UdpSocket;
use std::time::Duration;

use super::{DATAGRAM_MAX, SocketId};
use crate::{Clock, UnknownDatapath};

/// Everything a [`Provider`](crate::Provider) needs to open a datapath.
///
/// The sockets are already bound, and have joined their multicast groups. A socket with port 0 is a
/// placeholder that receives nothing.
///
/// Kernel-bypass datapaths keep the sockets open too, to reserve their ports and keep the kernel
/// announcing their groups to switches.
#[derive(Debug)]
pub struct Setup {
    clock: Clock,
    spin: Duration,
    sockets: Vec<(UdpSocket, SocketOptions)>,
}

impl Setup {
    /// Creates a setup with no sockets and a [`spin`](Self::spin) time of 20 µs.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            spin: Duration::from_micros(20),
            sockets: Vec::new(),
        }
    }

    /// Adds a bound socket, whose multicast options must already be set.
    pub fn add_socket(&mut self, socket: UdpSocket, options: SocketOptions) -> SocketId {
        self.sockets.push((socket, options));
        SocketId(self.sockets.len() - 1)
    }

    /// Sets the [`spin`](Self::spin) time.
    pub fn set_spin(&mut self, spin: Duration) {
        self.spin = spin;
    }

    /// Returns the clock used for deadlines and arrival times.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// Returns a hint for how long a wait should busy-poll before blocking, trading CPU time for a
    /// few microseconds of wake-up latency.
    pub fn spin(&self) -> Duration {
        self.spin
    }

    /// Returns the sockets, indexed by [`SocketId`].
    pub fn into_sockets(self) -> Vec<(UdpSocket, SocketOptions)> {
        self.sockets
    }

    pub(crate) fn validate(&self) -> Result<(), SetupError> {
        for (_, options) in &self.sockets {
            if !(1..=DATAGRAM_MAX).contains(&options.datagram_max) {
                return Err(SetupError::DatagramMax(options.datagram_max));
            }
        }
        Ok(())
    }
}

/// Per-socket options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketOptions {
    /// Largest datagram to accept, from 1 to [`DATAGRAM_MAX`] bytes. Larger ones are counted and
    /// dropped. The default fits an Ethernet frame.
    pub datagram_max: usize,
    /// Receive buffer size in bytes. The kernel adds a few hundred bytes of overhead per datagram.
    pub receive_buffer: usize,
    /// Send buffer size in bytes.
    pub send_buffer: usize,
    /// Whether to use segmentation and receive offload, which is transparent to the peer.
    pub runs: bool,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self {
            datagram_max: 2048,
            receive_buffer: 4 << 20,
            send_buffer: 4 << 20,
            runs: true,
        }
    }
}

/// An error opening a datapath.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// This build has no datapath with that name.
    #[error(transparent)]
    Unknown(#[from] UnknownDatapath),
    /// A system call needed by the `linux` datapath is forbidden.
    #[error(
        "this system does not permit the system call {0}, which datapath = \"linux\" needs; allow \
         it in the sandbox's seccomp profile, or set datapath = \"portable\""
    )]
    Forbidden(&'static str),
    /// [`SocketOptions::datagram_max`] is out of range.
    #[error("datagram_max is {0}; it must be from 1 to {DATAGRAM_MAX} bytes")]
    DatagramMax(usize),
    /// A [kernel-bypass](crate::Provider::bypassing) datapath was opened without an interface.
    #[error("the datapath `{0}` needs a network interface; call `Provider::attach` first")]
    NotAttached(&'static str),
    /// [Attaching](crate::Provider::attach) to an interface failed.
    #[error("datapath = \"{datapath}\" cannot use the interface {interface}: {reason}")]
    Attach {
        /// The datapath's name.
        datapath: &'static str,
        /// The interface's name.
        interface: String,
        /// The cause and a remedy.
        reason: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A system or driver call failed.
    #[error("cannot {what}: {source}")]
    System {
        /// The action that failed, as a verb phrase.
        what: &'static str,
        /// The underlying error.
        source: io::Error,
    },
}

impl SetupError {
    /// Returns a `map_err` adapter that builds [`Self::System`].
    pub fn system(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}
