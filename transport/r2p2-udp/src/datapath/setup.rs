//! The description from which a datapath is created.

use std::io;
use std::net::UdpSocket;
use std::time::Duration;

use super::{DATAGRAM_MAX, SocketId};
use crate::{Clock, UnknownDatapath};

/// All that a [`Provider`](crate::Provider) needs to open a datapath for one thread.
///
/// The sockets are kernel sockets, bound and ready. A socket that is bound to a multicast address
/// has joined that group. A socket with port 0 is only a placeholder, and receives nothing.
///
/// A datapath that bypasses the kernel reads the addresses of the sockets and keeps them open. They
/// then reserve its ports, and the kernel announces its multicast groups to the switches.
#[derive(Debug)]
pub struct Setup {
    clock: Clock,
    spin: Duration,
    sockets: Vec<(UdpSocket, SocketOptions)>,
}

impl Setup {
    /// Creates the description of a datapath, with no sockets yet. By default, a wait busy-polls
    /// for at most 20 µs before it blocks.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            spin: Duration::from_micros(20),
            sockets: Vec::new(),
        }
    }

    /// Adds a bound socket. Multicast membership, interface, TTL and loop-back must be set before.
    pub fn add_socket(&mut self, socket: UdpSocket, options: SocketOptions) -> SocketId {
        self.sockets.push((socket, options));
        SocketId(self.sockets.len() - 1)
    }

    /// Sets the value of [`spin`](Self::spin).
    pub fn set_spin(&mut self, spin: Duration) {
        self.spin = spin;
    }

    /// Returns the clock of all deadlines and times of arrival.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// Returns the longest time for which a wait should poll before it blocks. Polling avoids the
    /// microseconds that a blocked thread needs to wake up, but occupies a core. A datapath may
    /// ignore this hint.
    pub fn spin(&self) -> Duration {
        self.spin
    }

    /// Returns the sockets. The position of each is its [`SocketId`].
    pub fn into_sockets(self) -> Vec<(UdpSocket, SocketOptions)> {
        self.sockets
    }

    pub(crate) fn validate(&self) -> Result<(), SetupError> {
        let mut lengths = self.sockets.iter().map(|(_, options)| options.datagram_max);
        lengths
            .find(|len| !(1..=DATAGRAM_MAX).contains(len))
            .map_or(Ok(()), |len| Err(SetupError::DatagramMax(len)))
    }
}

/// Options of a socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketOptions {
    /// Length limit of received datagrams in bytes, from 1 to [`DATAGRAM_MAX`]. Longer ones are
    /// counted and not delivered. The default suffices for a full Ethernet frame.
    /// Internal sockets on loopback use [`DATAGRAM_MAX`].
    pub datagram_max: usize,
    /// Bytes of memory for datagrams that have arrived but were not read. For each datagram the
    /// kernel needs a few hundred bytes in addition to the payload.
    pub receive_buffer: usize,
    /// Bytes of memory for datagrams that have not been sent yet.
    pub send_buffer: usize,
    /// Whether the datapath may send several datagrams to one receiver as one buffer, and accept
    /// such buffers. The receiver gets the same datagrams either way.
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

/// Reason why a datapath cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The program has no datapath of this name.
    #[error(transparent)]
    Unknown(#[from] UnknownDatapath),
    /// The system refuses a call that the datapath `linux` needs.
    #[error(
        "this system does not permit the call {0}, which datapath = \"linux\" needs; permit it in \
         the profile of the sandbox (seccomp), or set datapath = \"portable\""
    )]
    Forbidden(&'static str),
    /// The length limit is outside the range of UDP payloads.
    #[error("datagram_max is {0}; it must be from 1 to {DATAGRAM_MAX} bytes")]
    DatagramMax(usize),
    /// A datapath that [bypasses the kernel](crate::Provider::bypassing) was opened without an
    /// interface.
    #[error("the datapath `{0}` needs a network interface; call `Provider::attach` first")]
    NotAttached(&'static str),
    /// A datapath cannot [attach](crate::Provider::attach) to a network interface.
    #[error("datapath = \"{datapath}\" cannot use the interface {interface}: {reason}")]
    Attach {
        /// The name of the datapath.
        datapath: &'static str,
        /// The name of the interface.
        interface: String,
        /// What has happened, and what to do.
        reason: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A system call or a call of a driver failed.
    #[error("cannot {what}: {source}")]
    System {
        /// The action that failed, as a verb phrase.
        what: &'static str,
        /// Error of the system.
        source: io::Error,
    },
}

impl SetupError {
    /// Returns a function for `map_err` that names the action which has failed, as a verb phrase.
    pub fn system(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}
