//! The interface between the protocol and the hardware: [`Datapath`] and all that it uses.
//!
//! A datapath serves a fixed set of sockets for one thread. It gets them as a [`Setup`], moves
//! batches of datagrams, and lets the thread sleep. Its callers are nodes, clients and network
//! roles. It does not interpret datagrams, and may lose any of them.
//!
//! These invariants hold for every datapath, and the conformance suite checks them:
//!
//! - Datagrams from one socket to one receiver leave in their order.
//! - Only `wait` blocks, and `transmit` for about a millisecond.
//! - No wake-up is lost, and no wait reports its deadline early.
//! - Every queue has a limit.

mod batches;
mod setup;
mod waker;

use std::fmt::Debug;
use std::io;
use std::net::IpAddr;
use std::ops::AddAssign;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use r2p2::{Address, Instant};

pub use batches::{Buffer, Outgoing, ReceiveBatch, Received, TransmitBatch};
pub use setup::{Setup, SetupError, SocketOptions};
pub use waker::Waker;
pub(crate) use waker::{Signal, WakeState};

/// Largest UDP payload over IPv4, in bytes.
pub const DATAGRAM_MAX: usize = 65_507;

/// Batched, non-blocking I/O on a fixed set of sockets.
///
/// A driver loop calls `receive` for every socket, passes the datagrams on, and calls `transmit`
/// with the results. If no work is left, it calls `wait` with the next deadline. `wait` is
/// level-triggered: it returns immediately while any socket is readable. Therefore the loop must
/// read every socket, or it spins.
///
/// Every method may panic if a [`SocketId`] does not belong to this datapath.
pub trait Datapath: Debug + Send {
    /// Appends datagrams that wait on `socket` to `batch`, without blocking. Stops after `budget`
    /// datagrams or when none are left. If several datagrams arrive in one buffer, all of them are
    /// taken, so the result may exceed `budget`.
    ///
    /// Returns the number of datagrams taken from the socket. If it is less than `budget`, the
    /// socket is empty. Datagrams longer than the socket's `datagram_max` are taken and counted,
    /// but are not in `batch`.
    ///
    /// # Errors
    /// If the socket is no longer usable. A node then stops.
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize>;

    /// Sends every datagram of `batch` and leaves it empty. Datagrams to the same receiver keep
    /// their order.
    ///
    /// Delivery is not guaranteed. If a datagram cannot be sent (send buffer full for too long, no
    /// route, port closed), it is counted, and the remaining datagrams are still sent.
    ///
    /// # Errors
    /// If a socket is no longer usable. The batch is empty in this case too.
    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()>;

    /// Blocks until a socket is readable, another thread uses the waker, or `deadline` has passed
    /// on the [clock](Setup::clock). Without a deadline it may block forever. With a past deadline
    /// it only looks for datagrams and wake-ups.
    ///
    /// It may also return early, for instance after a signal handler ran. The result is then
    /// [`Wake::Woken`].
    ///
    /// # Errors
    /// If the system cannot wait for the sockets.
    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake>;

    /// Returns a handle with which other threads end a [`wait`](Self::wait).
    fn waker(&self) -> Waker;

    /// Returns a handle with which other threads transmit on the same sockets.
    fn sender(&self) -> Arc<dyn Sender>;

    /// Returns the address to which a socket is bound.
    fn local_address(&self, socket: SocketId) -> Address;

    /// Returns the counters of one socket, including what its senders have transmitted.
    fn counters(&self, socket: SocketId) -> SocketCounters;

    /// Returns whether [`SocketCounters::datagrams_dropped_kernel`] is measured: the datagrams for
    /// which a receive queue had no room.
    fn counts_drops(&self) -> bool {
        true
    }

    /// Returns whether the socket may be readable. It is `false` only if the last wait found the
    /// socket empty. A caller that waits before every iteration of its loop can skip such sockets.
    fn readable(&self, _socket: SocketId) -> bool {
        true
    }

    /// Marks a socket as deferred, or clears that mark. Datagrams that arrive on a deferred socket
    /// need not wake `wait`, and may stay unread until another event does. An implementation that
    /// supports this saves wake-ups, and must report a deferred socket as
    /// [`readable`](Self::readable).
    fn defer(&mut self, _socket: SocketId, _deferred: bool) {}

    /// Returns a file descriptor that becomes readable whenever a datagram arrives at the empty
    /// socket, also if nothing calls `wait`. Only clients in another event loop need it, such as
    /// those for tokio.
    fn descriptor(&self, _socket: SocketId) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Returns a sentence of advice for the operator if the machine should be configured
    /// differently. Nodes, gateways, routers and aggregators log it when they start.
    fn advice(&self) -> Option<String> {
        None
    }
}

impl dyn Datapath {
    /// Returns the names and values of those counters of a socket that this datapath measures.
    pub fn measured(&self, socket: SocketId) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        let counts_drops = self.counts_drops();
        self.counters(socket)
            .iter()
            .filter(move |(name, _)| counts_drops || *name != "datagrams_dropped_kernel")
    }
}

/// Transmits on the sockets of a [`Datapath`] from any thread. The apply thread of a node answers
/// clients with it. It may outlive its datapath.
pub trait Sender: Debug + Send + Sync {
    /// Does the same as [`Datapath::transmit`].
    ///
    /// # Errors
    /// If a socket is no longer usable.
    fn transmit(&self, batch: &mut TransmitBatch) -> io::Result<()>;

    /// Sets the source address of all later datagrams of a socket that is bound to all addresses.
    /// `source` is an address of this host, and applies to receivers of its IP family. With `None`,
    /// the routing table decides.
    ///
    /// Nodes, and the firewalls of clients, accept datagrams only from the advertised address.
    fn set_source(&self, socket: SocketId, source: Option<IpAddr>);

    /// Sets the DSCP (RFC 2474) of all later datagrams of a socket, from 0 to 63. It is 0 at first.
    /// Nodes mark heartbeats and votes with it.
    ///
    /// # Errors
    /// If the datapath cannot mark datagrams. They are then sent without a mark.
    fn set_dscp(&self, _socket: SocketId, _dscp: u8) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Index of a socket in a datapath, in the order of creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SocketId(pub usize);

/// Reason why [`Datapath::wait`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wake {
    /// At least one socket is readable, and no wake-up was consumed.
    Readable,
    /// Another thread used the waker, or the wait ended early, for instance after a signal. Sockets
    /// may be readable too, which the next `wait` reports.
    Woken,
    /// The deadline has passed and no event has occurred.
    Deadline,
}

r2p2::counters! {
    /// Counters of one socket, in datagrams unless stated otherwise.
    pub struct SocketCounters;

    /// Datagrams delivered to the caller.
    received_datagrams,
    /// Bytes of UDP payload delivered to the caller.
    received_bytes,
    /// Buffers received from the kernel. Several datagrams that the kernel has coalesced arrive in
    /// one buffer.
    received_buffers,
    /// The part of `received_datagrams` that came from a kernel-bypass ring. The rest came from the
    /// socket.
    ring_received_datagrams,
    /// Datagrams not delivered because they were larger than the socket's `datagram_max`.
    datagrams_dropped_too_long,
    /// Datagrams that the kernel dropped because the receive buffer was full or the checksum was
    /// wrong. Several datagrams that the kernel had coalesced into one buffer count once, so the
    /// true number may be higher.
    datagrams_dropped_kernel,
    /// Errors reported by the kernel on receiving. Most of them concern datagrams sent earlier.
    receive_errors,
    /// Datagrams passed to the kernel.
    transmitted_datagrams,
    /// Bytes of UDP payload passed to the kernel.
    transmitted_bytes,
    /// Buffers passed to the kernel. Several datagrams that the kernel splits itself (segmentation
    /// offload) count as one buffer.
    transmitted_buffers,
    /// The part of `transmitted_datagrams` that went into a kernel-bypass ring. The rest used the
    /// socket.
    ring_transmitted_datagrams,
    /// Runs (several datagrams in one buffer, for UDP segmentation offload) that the kernel
    /// refused. Their datagrams were sent one by one.
    runs_split,
    /// Datagrams not sent because the send buffer stayed full.
    datagrams_dropped_send_buffer_full,
    /// Errors reported by the kernel on sending, such as no route, port closed, or datagram too
    /// large.
    transmit_errors,
}

impl AddAssign for SocketCounters {
    fn add_assign(&mut self, other: Self) {
        *self = Self {
            received_datagrams: self.received_datagrams + other.received_datagrams,
            received_bytes: self.received_bytes + other.received_bytes,
            received_buffers: self.received_buffers + other.received_buffers,
            ring_received_datagrams: self.ring_received_datagrams + other.ring_received_datagrams,
            datagrams_dropped_too_long: self.datagrams_dropped_too_long
                + other.datagrams_dropped_too_long,
            datagrams_dropped_kernel: self.datagrams_dropped_kernel
                + other.datagrams_dropped_kernel,
            receive_errors: self.receive_errors + other.receive_errors,
            transmitted_datagrams: self.transmitted_datagrams + other.transmitted_datagrams,
            transmitted_bytes: self.transmitted_bytes + other.transmitted_bytes,
            transmitted_buffers: self.transmitted_buffers + other.transmitted_buffers,
            ring_transmitted_datagrams: self.ring_transmitted_datagrams
                + other.ring_transmitted_datagrams,
            runs_split: self.runs_split + other.runs_split,
            datagrams_dropped_send_buffer_full: self.datagrams_dropped_send_buffer_full
                + other.datagrams_dropped_send_buffer_full,
            transmit_errors: self.transmit_errors + other.transmit_errors,
        };
    }
}
