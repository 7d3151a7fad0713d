//! Construction of a [`UdpDatapath`].

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::{UdpDatapath, is_on_one_core};
use crate::datapath::SocketId;
use crate::losses::Losses;
use crate::poller::Poller;
use crate::socket::{SetupError, Socket, SocketOptions};
use crate::spin::Spin;
use crate::waker::Sleeper;
use crate::{Clock, Sender, sys};

/// Builder of a [`UdpDatapath`].
#[derive(Debug)]
pub struct Builder {
    clock: Clock,
    spin: Duration,
    transmit_wait: Duration,
    sockets: Vec<(UdpSocket, SocketOptions)>,
}

impl Builder {
    pub(super) fn new(clock: Clock) -> Self {
        Self { clock, spin: Duration::from_micros(20), transmit_wait: Duration::from_millis(1), sockets: Vec::new() }
    }

    /// Adds a bound socket. Multicast membership, interface, TTL and loop-back must be set before
    /// (crate `fan-out`).
    pub fn socket(&mut self, socket: UdpSocket, options: SocketOptions) -> SocketId {
        self.sockets.push((socket, options));
        SocketId(self.sockets.len() - 1)
    }

    /// Sets how long a wait spins before it blocks. The default is 20 µs.
    ///
    /// Spinning avoids the microseconds that a blocked thread needs to wake up, but occupies a
    /// core. The time adapts: it gets shorter, down to zero, while no datagram arrives within it.
    /// Spinning is disabled while threads queue for processors, and on machines with one core. Zero
    /// always blocks immediately. [`Duration::MAX`] never blocks, which suits dedicated cores.
    pub fn spin(&mut self, spin: Duration) -> &mut Self {
        self.spin = spin;
        self
    }

    /// Sets how long one transmit waits in total for room in full send buffers before it drops
    /// datagrams. The default is 1 ms.
    pub fn transmit_wait(&mut self, transmit_wait: Duration) -> &mut Self {
        self.transmit_wait = transmit_wait;
        self
    }

    /// Makes the sockets non-blocking, sets their buffer sizes, and creates the datapath.
    ///
    /// # Errors
    /// If an option is invalid or a system call fails. A buffer smaller than requested is not an
    /// error; see [`UdpDatapath::buffers`].
    pub fn build(self) -> Result<UdpDatapath, SetupError> {
        let Self { clock, spin, transmit_wait, sockets } = self;
        let sockets: Arc<[Socket]> =
            sockets.into_iter().map(|(socket, options)| Socket::new(socket, options)).collect::<Result<_, _>>()?;
        let sleeper = Sleeper::new().map_err(SetupError::system("create an eventfd"))?;
        let poller = Poller::new(sockets.iter().map(Socket::fd).chain([sleeper.fd()]))
            .map_err(SetupError::system("add the sockets to an epoll instance"))?;
        Ok(UdpDatapath {
            places: vec![sys::RECEIVE_MAX; sockets.len()],
            // A socket may have received datagrams before, but not before the clock has started.
            emptied: vec![Instant::ZERO; sockets.len()],
            sender: Sender { sockets, clock, transmit_wait },
            sleeper,
            poller,
            spin: Spin::new(if spin < Duration::MAX && is_on_one_core() { Duration::ZERO } else { spin }),
            heads: Vec::with_capacity(sys::RECEIVE_MAX),
            losses: Losses::default(),
        })
    }
}
