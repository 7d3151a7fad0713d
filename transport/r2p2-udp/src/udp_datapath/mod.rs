//! A [`Datapath`] with the kernel's UDP sockets (Linux). It batches system calls, adapts its
//! waiting, and counts every loss.

mod builder;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use r2p2::{Address, Instant};

use crate::datapath::{Capabilities, Datapath, ReceiveBatch, SocketCounters, SocketId, TransmitBatch, Wake, cut};
use crate::losses::Losses;
use crate::poller::Poller;
use crate::socket::Socket;
use crate::spin::Spin;
use crate::waker::{Sleeper, Waker};
use crate::{BufferSizes, Clock, Sender, sys, wall_time};

pub use builder::Builder;

/// Datapath with the kernel's UDP sockets.
#[derive(Debug)]
pub struct UdpDatapath {
    sender: Sender,
    sleeper: Sleeper,
    /// Poller for every socket, followed by the sleeper's event.
    poller: Poller,
    spin: Spin,
    heads: Vec<sys::Head>,
    /// Number of buffers that the next system call offers, by socket.
    places: Vec<usize>,
    /// A time before which all waiting datagrams were read, by socket.
    emptied: Vec<Instant>,
    losses: Losses,
}

impl UdpDatapath {
    /// Creates a builder. Deadlines are instants of `clock`.
    pub fn builder(clock: Clock) -> Builder {
        Builder::new(clock)
    }

    /// Returns the clock of the deadlines.
    pub fn clock(&self) -> Clock {
        self.sender.clock
    }

    /// Returns a handle with which other threads end a [`Datapath::wait`].
    pub fn waker(&self) -> Waker {
        self.sleeper.waker()
    }

    /// Returns a handle with which other threads transmit on the same sockets.
    pub fn sender(&self) -> Sender {
        self.sender.clone()
    }

    /// Returns the number of sockets. Their ids start at 0.
    pub fn socket_count(&self) -> usize {
        self.sender.sockets.len()
    }

    /// Returns whether the socket may be readable. It is `false` only if the last wait found the
    /// socket empty. A caller that waits before every turn, with a past deadline if work is left,
    /// can skip such sockets.
    pub fn readable(&self, socket: SocketId) -> bool {
        assert!(socket.0 < self.socket_count(), "the socket belongs to this datapath");
        self.poller.readable(socket.0)
    }

    /// Sets whether datagrams on this socket may wait until another event ends the wait. They then
    /// do not wake the thread, and the socket always counts as [`readable`](Self::readable). This
    /// applies only while the thread does not spin, because a spinning thread receives them without
    /// a wake-up.
    pub fn defer(&mut self, socket: SocketId, deferred: bool) {
        let fd = self.sender.sockets[socket.0].fd();
        self.poller.ignore(socket.0, fd, deferred && self.spin.is_paused());
    }

    /// Returns the file descriptor of a socket, for programs whose own event loop waits for it.
    pub fn descriptor(&self, socket: SocketId) -> BorrowedFd<'_> {
        self.sender.sockets[socket.0].fd()
    }

    /// Returns the address to which a socket is bound.
    pub fn local_address(&self, socket: SocketId) -> Address {
        self.sender.sockets[socket.0].local
    }

    /// Returns the sizes of a socket's kernel buffers.
    pub fn buffers(&self, socket: SocketId) -> BufferSizes {
        self.sender.sockets[socket.0].buffers
    }

    fn wait_until(&mut self, start: Instant, deadline: Option<Instant>) -> io::Result<Wake> {
        let spin_end = (start + self.spin.begin(start)).min(deadline.unwrap_or(Instant::FAR_FUTURE));
        let mut now = start;
        while now < spin_end {
            if self.sleeper.take() {
                self.poller.forget();
                return Ok(Wake::Woken);
            }
            match self.poller.poll() {
                Ok(true) => return Ok(self.awake()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                Ok(false) | Err(_) => {}
            }
            std::hint::spin_loop();
            now = self.clock().now();
        }

        if !self.sleeper.fall_asleep() {
            self.poller.forget();
            return Ok(Wake::Woken);
        }
        match self.poller.wait(self.clock(), now, deadline) {
            Ok(true) => Ok(self.awake()),
            Ok(false) if self.sleeper.awake(false) => Ok(Wake::Woken),
            Ok(false) => Ok(Wake::Deadline),
            Err(error) => {
                self.sleeper.awake(false);
                self.poller.forget();
                // A signal handler has run and may have queued work.
                if error.kind() == io::ErrorKind::Interrupted { Ok(Wake::Woken) } else { Err(error) }
            }
        }
    }

    /// Returns the optional features that the kernel supports on all sockets.
    pub fn capabilities(&self) -> Capabilities {
        let sockets = &self.sender.sockets;
        let kernel_drops = sockets.iter().all(|socket| sys::kernel_drops(socket.fd()).is_ok());
        Capabilities { segmentation_offload: sockets.iter().all(Socket::has_runs), kernel_drops }
    }

    /// Returns the reason for the end of a wait that found an event.
    fn awake(&self) -> Wake {
        let event = self.poller.readable(self.socket_count());
        if self.sleeper.awake(event) { Wake::Woken } else { Wake::Readable }
    }
}

impl Datapath for UdpDatapath {
    fn receive(&mut self, id: SocketId, budget: usize, batch: &mut ReceiveBatch) -> io::Result<usize> {
        let socket = &self.sender.sockets[id.0];
        let counters = &socket.counters;
        let mut taken = 0;
        let mut errors = 0;
        while taken < budget {
            let count = (budget - taken).min(self.places[id.0]);
            let start = batch.used();
            match sys::receive(socket.fd(), batch.spare(count * sys::BUFFER_LEN), count, &mut self.heads) {
                Ok(()) => {}
                Err(error) => match error.raw_os_error() {
                    Some(libc::EAGAIN) => break,
                    Some(libc::EBADF | libc::ENOTSOCK | libc::EFAULT | libc::EINVAL) => return Err(error),
                    // The error concerns a datagram sent earlier (its port is closed), or the
                    // kernel lacks memory.
                    _ => {
                        tracing::trace!(socket = id.0, %error, "the kernel reported an error on receiving");
                        counters.receive_errors.add(1);
                        errors += 1;
                        if errors == RECEIVE_ERRORS_MAX {
                            break;
                        }
                        continue;
                    }
                },
            }
            let (mut received, mut bytes, mut truncated) = (0, 0, 0);
            let (now, time_of_day) = (self.sender.clock.now(), wall_time());
            for (i, &sys::Head { from, len, segment, arrived }) in self.heads.iter().enumerate() {
                let Some(from) = from else {
                    counters.receive_errors.add(1);
                    taken += 1;
                    continue;
                };
                if segment.is_none() && len > socket.datagram_max {
                    // The datagram is dropped now and not at the end of the batch. Otherwise a
                    // sender of many long datagrams could occupy much memory.
                    (taken, truncated) = (taken + 1, truncated + 1);
                    continue;
                }
                let arrived = arrived.and_then(|at| monotonic(at, (now, time_of_day), self.emptied[id.0]));
                let kept = batch.keep(start + i * sys::BUFFER_LEN, len);
                for datagram in cut(len, segment) {
                    taken += 1;
                    if datagram.len() > socket.datagram_max {
                        truncated += 1;
                        continue;
                    }
                    received += 1;
                    bytes += datagram.len();
                    batch.record(id, from, arrived, kept + datagram.start..kept + datagram.end);
                }
            }
            counters.received_datagrams.add(received);
            counters.received_bytes.add(bytes);
            counters.received_buffers.add(self.heads.len());
            counters.datagrams_dropped_too_long.add(truncated);
            // Preparing a buffer costs time too. One more than needed shows that the socket is
            // empty.
            self.places[id.0] = if taken > 1 { sys::RECEIVE_MAX } else { (self.places[id.0] - 1).max(2) };
            if self.heads.len() < count {
                self.emptied[id.0] = now;
                break;
            }
        }
        Ok(taken)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        self.sender.transmit(batch)
    }

    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        let start = self.clock().now();
        self.losses.report(start, &self.sender.sockets);
        let wake = self.wait_until(start, deadline)?;
        let waited = self.clock().now().since(start);
        self.spin.learn(waited, wake != Wake::Deadline);
        Ok(wake)
    }

    fn counters(&self, socket: SocketId) -> SocketCounters {
        self.sender.counters(socket)
    }
}

/// Converts the time of day at which a datagram has `arrived` to the monotonic clock, given the
/// present readings of both clocks.
///
/// Returns `None` if the result is long before the socket was `emptied`. The time of day has then
/// jumped, or the process is shown another one than the kernel has.
fn monotonic(arrived: u64, (now, time_of_day): (Instant, u64), emptied: Instant) -> Option<Instant> {
    let waited = Duration::from_micros(time_of_day.saturating_sub(arrived));
    (waited <= now.since(emptied) + STAMP_SLACK).then(|| now - waited)
}

/// Time by which a stamp may precede the last read. The kernel stamps a datagram before it queues it,
/// and this thread may be preempted between a read and its look at the clock.
const STAMP_SLACK: Duration = Duration::from_millis(20);

/// Limit on the errors skipped in one receive, so that the caller regains control.
const RECEIVE_ERRORS_MAX: usize = 16;

/// Returns whether this thread has only one core. Then no sender on this machine can run while it
/// spins.
fn is_on_one_core() -> bool {
    std::thread::available_parallelism().is_ok_and(|cores| cores.get() == 1)
}
