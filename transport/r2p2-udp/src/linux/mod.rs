//! The datapath `linux`: UDP sockets with batched system calls. It adapts how long it spins before
//! blocking, and counts every loss.

mod alarm;
mod poller;
mod runs;
mod sender;
mod sleeper;
mod socket;
mod spin;
mod sys;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use r2p2::{Address, Instant};

use self::poller::Poller;
use self::runs::cut;
use self::sender::Sockets;
use self::sleeper::Sleeper;
use self::socket::LinuxSocket;
use self::spin::Spin;
use crate::datapath::{
    Datapath, ReceiveBatch, Sender, Setup, SetupError, SocketCounters, SocketId, TransmitBatch,
    Wake, Waker,
};
use crate::losses::Losses;
use crate::socket::{RECEIVE_ERRORS_MAX, is_forbidden};
use crate::{Clock, wall_time};

pub(crate) use sys::forbidden_call;

/// The `linux` datapath. Applications get it from a [`Provider`](crate::Provider).
///
/// The type is public for datapaths that put their own queues beside the sockets. They add the
/// descriptors of those queues with [`watch`](Self::watch), and so share the code that waits.
#[derive(Debug)]
pub struct Linux {
    sockets: Arc<Sockets>,
    clock: Clock,
    sleeper: Sleeper,
    /// Polls the file descriptors of all sockets first, then the descriptor with which other
    /// threads wake this thread, and then the [watched](Self::watch) ones.
    poller: Poller,
    spin: Spin,
    heads: Vec<sys::Head>,
    /// Number of buffers that the next `recvmmsg` call offers to the kernel, by socket.
    places: Vec<usize>,
    /// For each socket, the last time at which a read left it empty.
    emptied: Vec<Instant>,
    losses: Losses,
}

/// Identifies a descriptor that was passed to [`Linux::watch`].
#[derive(Clone, Copy, Debug)]
pub struct Watched(usize);

/// What [`Linux::wait_with`] does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peek {
    /// Return without a system call. [`Datapath::readable`] then still shows the result of the last
    /// poll.
    Ready,
    /// Spin without a system call, or block if the time for spinning is over.
    Idle,
    /// Ask the kernel about all descriptors.
    Poll,
}

impl Linux {
    /// Opens the datapath. When it waits for packets, it first spins and then blocks. The spin time
    /// adapts and may shrink to zero; on a single core it is always zero. With a spin time of
    /// [`Duration::MAX`] it never blocks, which suits dedicated cores.
    ///
    /// # Errors
    /// If a system call fails or is not permitted.
    pub fn open(setup: Setup) -> Result<Self, SetupError> {
        if let Some(call) = forbidden_call() {
            return Err(SetupError::Forbidden(call));
        }
        let clock = setup.clock();
        let spin = setup.spin();
        let sockets = setup
            .into_sockets()
            .into_iter()
            .map(|(socket, options)| LinuxSocket::new(socket, options));
        let sockets = sockets.collect::<Result<Vec<_>, _>>()?;
        let sleeper = Sleeper::new().map_err(SetupError::system("create an eventfd"))?;
        let poller = Poller::new(sockets.iter().map(LinuxSocket::fd).chain([sleeper.fd()]))
            .map_err(SetupError::system("add the sockets to an epoll instance"))?;
        Ok(Self {
            places: vec![sys::RECEIVE_MAX; sockets.len()],
            // A socket may have received datagrams before, but not before the clock has started.
            emptied: vec![Instant::ZERO; sockets.len()],
            sockets: Arc::new(Sockets::new(sockets, clock)),
            clock,
            sleeper,
            poller,
            spin: Spin::new(if spin < Duration::MAX && is_on_one_core() {
                Duration::ZERO
            } else {
                spin
            }),
            heads: Vec::with_capacity(sys::RECEIVE_MAX),
            losses: Losses::default(),
        })
    }

    /// Makes waits end with [`Wake::Readable`] while `fd` is readable. It must stay open.
    ///
    /// # Errors
    /// If epoll refuses the descriptor.
    pub fn watch(&mut self, fd: BorrowedFd<'_>) -> io::Result<Watched> {
        self.poller.add(fd).map(Watched)
    }

    /// Does the same as [`Datapath::defer`] for a watched descriptor.
    pub fn defer_watched(&mut self, watched: Watched, fd: BorrowedFd<'_>, deferred: bool) {
        self.poller
            .ignore(watched.0, fd, deferred && self.spin.is_paused());
    }

    /// Does the same as [`Datapath::wait`], but lets `peek` look at the caller's own queues, first
    /// and in each round of spinning. It gets the current time.
    ///
    /// # Errors
    /// If the system cannot wait for the sockets.
    #[inline]
    pub fn wait_with(
        &mut self,
        deadline: Option<Instant>,
        peek: impl FnMut(Instant) -> Peek,
    ) -> io::Result<Wake> {
        let start = self.clock.now();
        self.losses.report(
            start,
            self.sockets
                .all()
                .iter()
                .map(|socket| (socket.plain(), socket.counters())),
        );
        let wake = self.wait_until(start, deadline, peek)?;
        if !self.spin.is_paused() {
            self.spin
                .learn(self.clock.now().since(start), wake != Wake::Deadline);
        }
        Ok(wake)
    }

    fn wait_until(
        &mut self,
        start: Instant,
        deadline: Option<Instant>,
        mut peek: impl FnMut(Instant) -> Peek,
    ) -> io::Result<Wake> {
        let spin_end =
            (start + self.spin.begin(start)).min(deadline.unwrap_or(Instant::FAR_FUTURE));
        let mut now = start;
        loop {
            let peeked = peek(now);
            if peeked == Peek::Ready {
                return Ok(if self.sleeper.take() {
                    Wake::Woken
                } else {
                    Wake::Readable
                });
            }
            if now >= spin_end {
                break;
            }

            if self.sleeper.take() {
                self.poller.forget();
                return Ok(Wake::Woken);
            }
            if peeked == Peek::Poll {
                match self.poller.poll() {
                    Ok(true) => return Ok(self.awake()),
                    Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                    Ok(false) | Err(_) => {}
                }
            }
            std::hint::spin_loop();
            now = self.clock.now();
        }

        if !self.sleeper.fall_asleep() {
            self.poller.forget();
            return Ok(Wake::Woken);
        }
        match self.poller.wait(self.clock, now, deadline) {
            Ok(true) => Ok(self.awake()),
            Ok(false) if self.sleeper.awake(false) => Ok(Wake::Woken),
            Ok(false) => Ok(Wake::Deadline),
            Err(error) => {
                self.sleeper.awake(false);
                self.poller.forget();
                // A signal handler has run and may have queued work.
                if error.kind() == io::ErrorKind::Interrupted {
                    Ok(Wake::Woken)
                } else {
                    Err(error)
                }
            }
        }
    }

    /// Returns why a wait that found an event has ended: another thread woke this one, or a socket
    /// became readable.
    fn awake(&self) -> Wake {
        let event = self.poller.readable(self.sockets.all().len());
        if self.sleeper.awake(event) {
            Wake::Woken
        } else {
            Wake::Readable
        }
    }
}

impl Datapath for Linux {
    fn receive(
        &mut self,
        id: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        let socket = &self.sockets.all()[id.0];
        let counters = socket.plain().counters();
        let datagram_max = socket.plain().datagram_max();
        let mut taken = 0;
        let mut errors = 0;
        while taken < budget {
            let count = (budget - taken).min(self.places[id.0]);
            let start = batch.used();
            match sys::receive(
                socket.fd(),
                batch.spare(count * sys::BUFFER_LEN),
                count,
                &mut self.heads,
            ) {
                Ok(()) => {}
                Err(error) => match error.raw_os_error() {
                    Some(libc::EAGAIN) => break,
                    Some(libc::EBADF | libc::ENOTSOCK | libc::EFAULT | libc::EINVAL) => {
                        return Err(error);
                    }
                    _ if is_forbidden(&error) => {
                        return Err(io::Error::other(SetupError::Forbidden("recvmmsg")));
                    }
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
            let mut received = 0;
            let mut bytes = 0;
            let mut truncated = 0;
            let now = self.clock.now();
            let time_of_day = wall_time();
            batch.set_read_at(now, time_of_day);
            for (
                i,
                &sys::Head {
                    from,
                    len,
                    segment,
                    arrived,
                },
            ) in self.heads.iter().enumerate()
            {
                let Some(from) = from else {
                    counters.receive_errors.add(1);
                    taken += 1;
                    continue;
                };
                if segment.is_none() && len > datagram_max {
                    // The datagram is dropped now and not at the end of the batch. Otherwise a
                    // sender of many long datagrams could occupy much memory.
                    (taken, truncated) = (taken + 1, truncated + 1);
                    continue;
                }
                let arrived =
                    arrived.and_then(|at| monotonic(at, (now, time_of_day), self.emptied[id.0]));
                let kept = batch.keep(start + i * sys::BUFFER_LEN, len);
                for datagram in cut(len, segment) {
                    taken += 1;
                    if datagram.len() > datagram_max {
                        truncated += 1;
                        continue;
                    }
                    received += 1;
                    bytes += datagram.len();
                    batch.record(
                        id,
                        from,
                        arrived,
                        kept + datagram.start..kept + datagram.end,
                    );
                }
            }
            counters.received_datagrams.add(received);
            counters.received_bytes.add(bytes);
            counters.received_buffers.add(self.heads.len());
            counters.datagrams_dropped_too_long.add(truncated);
            // Preparing a buffer costs time too. One more than needed shows that the socket is
            // empty, so the number doubles at once and falls slowly.
            let places = &mut self.places[id.0];
            *places = (2 * self.heads.len())
                .max(*places - 1)
                .clamp(2, sys::RECEIVE_MAX);
            if self.heads.len() < count {
                self.emptied[id.0] = now;
                break;
            }
        }
        Ok(taken)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        self.sockets.transmit(batch)
    }

    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        self.wait_with(deadline, |_| Peek::Poll)
    }

    fn waker(&self) -> Waker {
        self.sleeper.waker()
    }

    fn sender(&self) -> Arc<dyn Sender> {
        self.sockets.clone()
    }

    fn local_address(&self, socket: SocketId) -> Address {
        self.sockets.all()[socket.0].plain().local()
    }

    fn counters(&self, socket: SocketId) -> SocketCounters {
        self.sockets.all()[socket.0].counters()
    }

    fn readable(&self, socket: SocketId) -> bool {
        self.poller.readable(socket.0)
    }

    /// Sets whether datagrams on `socket` may stay unread until another event ends a wait. Has no
    /// effect while the thread spins, because it then receives without a wake-up.
    fn defer(&mut self, socket: SocketId, deferred: bool) {
        self.poller.ignore(
            socket.0,
            self.sockets.all()[socket.0].fd(),
            deferred && self.spin.is_paused(),
        );
    }

    fn descriptor(&self, socket: SocketId) -> Option<BorrowedFd<'_>> {
        Some(self.sockets.all()[socket.0].fd())
    }

    fn advice(&self) -> Option<String> {
        self.sockets
            .all()
            .iter()
            .find_map(|socket| socket.plain().buffers().advice())
    }
}

/// Converts the wall-clock time at which a datagram has `arrived` (µs since the Unix epoch) to the
/// monotonic clock, given the present readings of both clocks.
///
/// Returns `None` if the result is long before the socket was last `emptied`. Then the wall clock
/// has jumped, or the process sees a different wall clock than the kernel.
fn monotonic(
    arrived: u64,
    (now, time_of_day): (Instant, u64),
    emptied: Instant,
) -> Option<Instant> {
    // This runs for every datagram, and conversions to `Duration` would triple its cost.
    let waited = time_of_day.saturating_sub(arrived).saturating_mul(1000);
    let wait_max = (now + STAMP_SLACK)
        .as_nanos()
        .saturating_sub(emptied.min(now).as_nanos());
    (waited <= wait_max).then_some(Instant::from_nanos(now.as_nanos().saturating_sub(waited)))
}

/// Time by which a datagram's arrival timestamp may precede the last read that emptied its socket.
/// The kernel stamps a datagram before it queues it, and this thread may be preempted before it
/// reads the clock.
const STAMP_SLACK: Duration = Duration::from_millis(20);

/// Returns whether this thread has only one core. Then no sender on this machine can run while it
/// spins.
fn is_on_one_core() -> bool {
    std::thread::available_parallelism().is_ok_and(|cores| cores.get() == 1)
}
