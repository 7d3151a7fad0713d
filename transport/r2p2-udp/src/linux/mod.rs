//! The `linux` datapath: UDP sockets with batched system calls, adaptive spinning and drop
//! accounting.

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
use self::runs::segments;
use self::sender::Sockets;
use self::sleeper::Sleeper;
use self::socket::LinuxSocket;
use self::spin::Spin;
use crate::datapath::{
    Datapath, ReadTime, ReceiveBatch, Sender, Setup, SetupError, SocketCounters, SocketId,
    TransmitBatch, Wake, Waker,
};
use crate::losses::Losses;
use crate::socket::{RECEIVE_ERRORS_MAX, is_forbidden};
use crate::{Clock, wall_time};

pub(crate) use sys::forbidden_call;

/// The `linux` datapath, normally opened through a [`Provider`](crate::Provider).
///
/// It's public so that other datapaths can reuse its wait loop, by [watching](Self::watch) their
/// own queues.
#[derive(Debug)]
pub struct Linux {
    sockets: Arc<Sockets>,
    clock: Clock,
    sleeper: Sleeper,
    /// Polls the sockets, the waker and then the watched descriptors, indexed in that order.
    poller: Poller,
    spin: Spin,
    metas: Vec<sys::BufferMeta>,
    /// Per socket, how many buffers to offer in the next `recvmmsg`.
    buffer_counts: Vec<usize>,
    /// Per socket, when a read last drained it.
    drained_at: Vec<Instant>,
    losses: Losses,
}

/// A descriptor registered with [`Linux::watch`].
#[derive(Clone, Copy, Debug)]
pub struct Watched(usize);

/// What [`Linux::wait_with`] should do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peek {
    /// Return without a system call, leaving [`Datapath::readable`] as of the last poll.
    Ready,
    /// Keep spinning without a system call, or block if the spin time is up.
    Idle,
    /// Poll all descriptors.
    Poll,
}

impl Linux {
    /// Opens the datapath.
    ///
    /// Waits spin for an adaptive time before blocking, except on a single core. With a spin time
    /// of [`Duration::MAX`] they never block, which suits dedicated cores.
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
        // On a single core, spinning would only delay the threads that we're waiting for.
        let spin = if spin < Duration::MAX && is_on_one_core() {
            Duration::ZERO
        } else {
            spin
        };

        Ok(Self {
            buffer_counts: vec![sys::RECEIVE_MAX; sockets.len()],
            // Datagrams may already be queued, but none from before the clock started.
            drained_at: vec![Instant::ZERO; sockets.len()],
            sockets: Arc::new(Sockets::new(sockets, clock)),
            clock,
            sleeper,
            poller,
            spin: Spin::new(spin),
            metas: Vec::with_capacity(sys::RECEIVE_MAX),
            losses: Losses::default(),
        })
    }

    /// Makes waits return [`Wake::Readable`] while `fd` is readable. It must stay open.
    pub fn watch(&mut self, fd: BorrowedFd<'_>) -> io::Result<Watched> {
        self.poller.add(fd).map(Watched)
    }

    /// Like [`Datapath::defer`], for a watched descriptor.
    pub fn defer_watched(&mut self, watched: Watched, fd: BorrowedFd<'_>, deferred: bool) {
        self.poller
            .set_ignored(watched.0, fd, deferred && self.spin.is_paused());
    }

    /// Like [`Datapath::wait`], but calls `peek` with the current time before each spin so that it
    /// can check the caller's own queues.
    #[inline]
    pub fn wait_with(
        &mut self,
        deadline: Option<Instant>,
        peek: impl FnMut(Instant) -> Peek,
    ) -> io::Result<Wake> {
        let start = self.clock.now();
        let sockets = self.sockets.all().iter();
        self.losses.report(
            start,
            sockets.map(|socket| (socket.plain(), socket.counters())),
        );
        let wake = self.wait_until(start, deadline, peek)?;
        if !self.spin.is_paused() {
            let waited = self.clock.now().since(start);
            let got_event = wake != Wake::Deadline;
            self.spin.adapt(waited, got_event);
        }
        Ok(wake)
    }

    /// Spins until there is an event or the spin time is up, and then blocks until `deadline`.
    fn wait_until(
        &mut self,
        start: Instant,
        deadline: Option<Instant>,
        mut peek: impl FnMut(Instant) -> Peek,
    ) -> io::Result<Wake> {
        let spin_time = self.spin.begin(start);
        let spin_end = (start + spin_time).min(deadline.unwrap_or(Instant::FAR_FUTURE));
        let mut now = start;
        loop {
            let peeked = peek(now);
            if peeked == Peek::Ready {
                return Ok(if self.sleeper.take_wake_up() {
                    Wake::Woken
                } else {
                    Wake::Readable
                });
            }
            if now >= spin_end {
                break;
            }

            if self.sleeper.take_wake_up() {
                self.poller.mark_all_readable();
                return Ok(Wake::Woken);
            }
            if peeked == Peek::Poll {
                match self.poller.poll() {
                    Ok(true) => return Ok(self.finish_wait()),
                    Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                    Ok(false) | Err(_) => {}
                }
            }
            std::hint::spin_loop();
            now = self.clock.now();
        }

        if !self.sleeper.fall_asleep() {
            self.poller.mark_all_readable();
            return Ok(Wake::Woken);
        }
        match self.poller.wait(self.clock, now, deadline) {
            Ok(true) => Ok(self.finish_wait()),
            Ok(false) if self.sleeper.end_sleep(false) => Ok(Wake::Woken),
            Ok(false) => Ok(Wake::Deadline),
            Err(error) => {
                self.sleeper.end_sleep(false);
                self.poller.mark_all_readable();
                // A signal handler may have queued work.
                if error.kind() == io::ErrorKind::Interrupted {
                    Ok(Wake::Woken)
                } else {
                    Err(error)
                }
            }
        }
    }

    fn finish_wait(&self) -> Wake {
        let waker_index = self.sockets.all().len();
        let is_waker_readable = self.poller.readable(waker_index);
        if self.sleeper.end_sleep(is_waker_readable) {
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
        let mut consumed = 0;
        let mut errors = 0;

        while consumed < budget {
            let offered = (budget - consumed).min(self.buffer_counts[id.0]);
            let start = batch.used();
            let buffers = batch.spare_mut(offered * sys::BUFFER_LEN);
            if let Err(error) = sys::receive(socket.fd(), buffers, offered, &mut self.metas) {
                match error.raw_os_error() {
                    Some(libc::EAGAIN) => break,
                    Some(libc::EBADF | libc::ENOTSOCK | libc::EFAULT | libc::EINVAL) => {
                        return Err(error);
                    }
                    _ if is_forbidden(&error) => {
                        return Err(io::Error::other(SetupError::Forbidden("recvmmsg")));
                    }
                    _ => {}
                }

                tracing::trace!(socket = id.0, %error, "receive failed");
                counters.receive_errors.add(1);
                errors += 1;
                if errors == RECEIVE_ERRORS_MAX {
                    break;
                }
                continue;
            }

            let time = ReadTime {
                now: self.clock.now(),
                unix_micros: wall_time(),
            };
            batch.set_read_at(time);

            let mut received = 0;
            let mut bytes = 0;
            let mut too_long = 0;
            for (i, meta) in self.metas.iter().enumerate() {
                let sys::BufferMeta {
                    from,
                    len,
                    segment,
                    arrived,
                } = *meta;
                let Some(from) = from else {
                    counters.receive_errors.add(1);
                    consumed += 1;
                    continue;
                };
                if segment.is_none() && len > datagram_max {
                    // Drop it before it claims arena space, or a flood of oversized datagrams could
                    // use a lot of memory.
                    consumed += 1;
                    too_long += 1;
                    continue;
                }

                let arrived = arrived
                    .and_then(|timestamp| to_monotonic(timestamp, time, self.drained_at[id.0]));
                let offset = batch.keep(start + i * sys::BUFFER_LEN, len);
                for datagram in segments(len, segment) {
                    consumed += 1;
                    if datagram.len() > datagram_max {
                        too_long += 1;
                        continue;
                    }
                    received += 1;
                    bytes += datagram.len();
                    batch.push_from_arena(
                        id,
                        from,
                        arrived,
                        offset + datagram.start..offset + datagram.end,
                    );
                }
            }

            counters.received_datagrams.add(received);
            counters.received_bytes.add(bytes);
            counters.received_buffers.add(self.metas.len());
            counters.datagrams_dropped_too_long.add(too_long);

            // Preparing buffers has a cost, but only an unused one shows that the socket is
            // drained. So offer twice as many as were filled, and shrink by at most one per call.
            let buffer_count = &mut self.buffer_counts[id.0];
            *buffer_count = (2 * self.metas.len())
                .max(*buffer_count - 1)
                .clamp(2, sys::RECEIVE_MAX);

            if self.metas.len() < offered {
                self.drained_at[id.0] = time.now;
                break;
            }
        }
        Ok(consumed)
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

    /// A no-op while spinning, because receiving then needs no wake-up.
    fn defer(&mut self, socket: SocketId, deferred: bool) {
        self.poller.set_ignored(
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

/// Converts an arrival timestamp, in µs since the Unix epoch, to the monotonic clock.
///
/// Returns `None` if the timestamp is long before the socket was last drained, which means that the
/// wall clock jumped or differs from the kernel's.
fn to_monotonic(arrived: u64, time: ReadTime, drained_at: Instant) -> Option<Instant> {
    let ReadTime { now, unix_micros } = time;

    // This runs for every datagram, and using `Duration` would triple its cost.
    let age_nanos = unix_micros.saturating_sub(arrived).saturating_mul(1000);
    let max_age_nanos = (now + TIMESTAMP_SLACK)
        .as_nanos()
        .saturating_sub(drained_at.min(now).as_nanos());
    if age_nanos > max_age_nanos {
        return None;
    }
    Some(Instant::from_nanos(
        now.as_nanos().saturating_sub(age_nanos),
    ))
}

/// How far an arrival timestamp may precede the last read that drained its queue. The kernel stamps
/// a datagram before queueing it, and the reader may be preempted before it reads the clock.
pub const TIMESTAMP_SLACK: Duration = Duration::from_millis(20);

fn is_on_one_core() -> bool {
    std::thread::available_parallelism().is_ok_and(|cores| cores.get() == 1)
}
