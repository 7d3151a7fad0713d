//! The interface between the protocol and the network.
//!
//! A [`Datapath`] serves a fixed set of sockets for one thread at a time. It moves opaque
//! datagrams in batches, and may lose any of them.
//!
//! The conformance suite checks these invariants:
//!
//! - Datagrams from one socket to one receiver are sent in order.
//! - Only `wait` blocks, apart from about a millisecond in `transmit`.
//! - No wake-up is lost, and no deadline is reported early.
//! - Every queue is bounded.

mod batches;
mod setup;
mod waker;

use std::fmt::Debug;
use std::io;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use r2p2::{Address, Instant};

#[cfg(target_os = "linux")]
pub(crate) use batches::ReadTime;
pub use batches::{Buffer, Outgoing, ReceiveBatch, Received, TransmitBatch};
pub use setup::{Setup, SetupError, SocketOptions};
pub use waker::Waker;
pub(crate) use waker::{Signal, WakeState};

/// Largest UDP payload over IPv4, in bytes.
pub const DATAGRAM_MAX: usize = 65_507;

/// Batched, non-blocking I/O on a fixed set of sockets.
///
/// A driver loop calls `receive` on every socket, `transmit`s the results, and `wait`s when idle.
/// `wait` is level-triggered, so a loop that leaves a socket unread will spin.
///
/// Any method may panic on a [`SocketId`] from another datapath.
pub trait Datapath: Debug + Send {
    /// Appends up to `budget` datagrams from `socket` to `batch`, without blocking. Coalesced
    /// datagrams are always read together, which may exceed `budget`.
    ///
    /// Returns how many were read; fewer than `budget` means the socket is drained. Datagrams
    /// larger than `datagram_max` count towards the result but are discarded. An error means that
    /// the socket is no longer usable, which stops a node.
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize>;

    /// Sends and drains `batch`, preserving order per receiver.
    ///
    /// Datagrams that can't be sent (full buffer, no route, closed port) are counted and skipped.
    /// Fails if a socket is no longer usable, but still drains the batch.
    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()>;

    /// Blocks until a socket is readable, the waker is used, or `deadline` passes on the
    /// [clock](Setup::clock). A deadline in the past just polls.
    ///
    /// May return [`Wake::Woken`] spuriously, for example after a signal.
    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake>;

    /// Returns a handle that interrupts [`wait`](Self::wait) from other threads.
    fn waker(&self) -> Waker;

    /// Returns a handle for transmitting from other threads.
    fn sender(&self) -> Arc<dyn Sender>;

    /// Returns the address a socket is bound to.
    fn local_address(&self, socket: SocketId) -> Address;

    /// Returns a socket's counters, including traffic from [`Sender`]s.
    fn counters(&self, socket: SocketId) -> SocketCounters;

    /// Returns whether [`SocketCounters::datagrams_dropped_kernel`] is measured.
    fn counts_drops(&self) -> bool {
        true
    }

    /// Returns `false` only if the last wait found the socket empty, so that a loop that waits on
    /// every iteration can skip it.
    fn readable(&self, _socket: SocketId) -> bool {
        true
    }

    /// Sets whether datagrams on a socket may stay unread until something else ends the wait, which
    /// saves wake-ups. Deferred sockets must be reported as [`readable`](Self::readable).
    fn defer(&mut self, _socket: SocketId, _deferred: bool) {}

    /// Returns a descriptor for external event loops such as tokio's. It becomes readable when a
    /// datagram arrives on the empty socket, even if `wait` is never called.
    fn descriptor(&self, _socket: SocketId) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Returns tuning advice for the operator, if any, to be logged at startup.
    fn advice(&self) -> Option<String> {
        None
    }
}

impl dyn Datapath {
    /// Returns the socket counters that this datapath measures, by name.
    pub fn measured(&self, socket: SocketId) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        let counts_drops = self.counts_drops();
        self.counters(socket)
            .iter()
            .filter(move |(name, _)| counts_drops || *name != "datagrams_dropped_kernel")
    }
}

/// Transmits on a [`Datapath`]'s sockets from any thread. May outlive the datapath.
pub trait Sender: Debug + Send + Sync {
    /// Like [`Datapath::transmit`].
    fn transmit(&self, batch: &mut TransmitBatch) -> io::Result<()>;

    /// Sets the source address that a wildcard-bound socket uses for receivers in the same IP
    /// family. It must be local; `None` leaves the choice to the routing table.
    ///
    /// Nodes and client firewalls only accept datagrams from the advertised address.
    fn set_source(&self, socket: SocketId, source: Option<IpAddr>);

    /// Sets a socket's DSCP (RFC 2474), from 0 (the default) to 63. Fails if unsupported, in which
    /// case datagrams are sent unmarked.
    fn set_dscp(&self, _socket: SocketId, _dscp: u8) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A socket's index in its datapath, in creation order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SocketId(pub usize);

/// Why [`Datapath::wait`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wake {
    /// A socket is readable, and no wake-up was consumed.
    Readable,
    /// The waker was used, or the wake-up was spurious. The next `wait` reports any readable
    /// sockets.
    Woken,
    /// The deadline passed.
    Deadline,
}

r2p2::counters! {
    /// Per-socket counters.
    pub struct SocketCounters: AddAssign;

    /// Datagrams delivered to the caller.
    received_datagrams,
    /// Bytes of UDP payload delivered to the caller.
    received_bytes,
    /// Buffers received from the kernel. Coalesced datagrams share one buffer.
    received_buffers,
    /// The part of `received_datagrams` that came from a kernel-bypass ring rather than the socket.
    ring_received_datagrams,
    /// Datagrams dropped for exceeding the socket's `datagram_max`.
    datagrams_dropped_too_long,
    /// Datagrams dropped by the kernel because of a full receive buffer or a bad checksum.
    /// Coalesced datagrams count once, so the true number may be higher.
    datagrams_dropped_kernel,
    /// Errors reported by the kernel on receive, mostly about datagrams sent earlier.
    receive_errors,
    /// Datagrams passed to the kernel.
    transmitted_datagrams,
    /// Bytes of UDP payload passed to the kernel.
    transmitted_bytes,
    /// Buffers passed to the kernel. Datagrams sent with segmentation offload share one buffer.
    transmitted_buffers,
    /// The part of `transmitted_datagrams` that went to a kernel-bypass ring rather than the
    /// socket.
    ring_transmitted_datagrams,
    /// Runs (datagrams batched for segmentation offload) that the kernel rejected and that were
    /// sent one by one instead.
    runs_split,
    /// Datagrams dropped because the send buffer stayed full.
    datagrams_dropped_send_buffer_full,
    /// Errors reported by the kernel on send, such as no route, a closed port or an oversized
    /// datagram.
    transmit_errors,
}
