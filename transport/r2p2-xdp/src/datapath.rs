use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use r2p2::{Address, Instant, Recurring};
use r2p2_udp::linux::{Linux, Peek, TIMESTAMP_SLACK, Watched};
use r2p2_udp::{
    Clock, Datapath, ReceiveBatch, Received, Sender, Setup, SetupError, SocketCounters, SocketId,
    TransmitBatch, Wake, Waker,
};
use rustix::event::epoll;

use crate::device::{Device, Rings};
use crate::frame::Datagram;
use crate::sender::{Port, XdpSender, bound_address};
use crate::sys::xsk::{RECEIVE_RING, Receiver};

/// How often sockets are polled while the rings are busy.
const BUSY_POLL_INTERVAL: Duration = Duration::from_micros(100);
/// How often sockets are polled while spinning on empty rings.
const IDLE_POLL_INTERVAL: Duration = Duration::from_micros(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Xdp {
    /// Indexed by socket; `None` if it has no rings.
    inputs: Vec<Option<Input>>,
    linux: Linux,
    sender: Arc<XdpSender>,
    clock: Clock,
    polled_at: Instant,
    next_report_at: Instant,
    advice: Option<String>,
}

impl Xdp {
    /// Opens the `linux` datapath on the sockets, and claims rings for those that can use them.
    pub(crate) fn open(device: &Arc<Device>, setup: Setup) -> Result<Self, SetupError> {
        device
            .start_monitor()
            .map_err(SetupError::system("start a thread"))?;

        let clock = setup.clock();
        let mut linux_setup = Setup::new(clock);
        linux_setup.set_spin(setup.spin());
        let mut ports = Vec::new();
        let mut receivers = Vec::new();
        for (socket, options) in setup.into_sockets() {
            ports.push(
                Port::new(&socket, options).map_err(SetupError::system("duplicate a socket"))?,
            );
            receivers.push((bound_address(&socket), options.datagram_max));
            linux_setup.add_socket(socket, options);
        }
        let mut linux = Linux::open(linux_setup)?;

        let mut advice = device.advice();
        let mut inputs = Vec::new();
        for (address, datagram_max) in receivers {
            let Some(address) = address else {
                inputs.push(None);
                continue;
            };
            let input = match device.claim(address) {
                Ok(rings) => Some(
                    Input::new(rings, address.port(), datagram_max, &mut linux)
                        .map_err(SetupError::system("add a ring to an epoll instance"))?,
                ),
                Err(error) => {
                    advice = Some(format!(
                        "the socket {address} receives through the kernel, because it got no \
                         AF_XDP ring: {error}; a process that has dropped its capabilities has \
                         rings for four sockets"
                    ));
                    None
                }
            };
            inputs.push(input);
        }

        let sender = Arc::new(XdpSender::new(device, linux.sender(), ports));
        Ok(Self {
            inputs,
            linux,
            sender,
            clock,
            polled_at: Instant::ZERO,
            next_report_at: Instant::ZERO,
            advice,
        })
    }

    fn report_overflows(&mut self, now: Instant) {
        self.next_report_at = now + REPORT_INTERVAL;
        for input in self.inputs.iter_mut().flatten() {
            let dropped = input.rings.dropped();
            if input.overflows.observe(now, dropped) {
                tracing::warn!(
                    port = input.port,
                    dropped,
                    "dropping datagrams because this port's AF_XDP ring of {RECEIVE_RING} frames \
                     is full; this process needs more CPU time or less load"
                );
            }
        }
    }
}

impl Datapath for Xdp {
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        let Some(input) = &mut self.inputs[socket.0] else {
            return self.linux.receive(socket, budget, batch);
        };

        if !input.has_frames() {
            let consumed = self.linux.receive(socket, budget, batch)?;
            input.socket_state = SocketState::after_read(consumed, budget);
            return Ok(consumed);
        }
        if input.socket_state == SocketState::Empty {
            input.socket_state = SocketState::Unknown;
            return Ok(input.receive(self.clock, socket, budget, batch));
        }

        // Either may be flooded, so each gets half the budget plus whatever the other leaves.
        let mut consumed = input.receive(self.clock, socket, budget / 2, batch);
        consumed += self.linux.receive(socket, budget - consumed, batch)?;
        input.socket_state = SocketState::after_read(consumed, budget);
        Ok(consumed + input.receive(self.clock, socket, budget.saturating_sub(consumed), batch))
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        self.sender.transmit(batch)
    }

    /// Waits on the rings and sockets.
    ///
    /// Checking the rings needs no system call, so while spinning the sockets are only polled at
    /// intervals.
    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        let mut last_peek = Peek::Poll;
        let mut last_peek_at = Instant::ZERO;
        let wake = self.linux.wait_with(deadline, |now| {
            let has_frames = self
                .inputs
                .iter()
                .flatten()
                .any(|input| !input.is_deferred && input.has_frames());
            let interval = if has_frames {
                BUSY_POLL_INTERVAL
            } else {
                IDLE_POLL_INTERVAL
            };
            last_peek_at = now;
            last_peek = if now >= self.polled_at + interval {
                self.polled_at = now;
                Peek::Poll
            } else if has_frames {
                Peek::Ready
            } else {
                Peek::Idle
            };
            last_peek
        })?;

        for (index, input) in self.inputs.iter_mut().enumerate() {
            let Some(input) = input else { continue };
            let is_readable = match last_peek {
                Peek::Ready => input.socket_state == SocketState::Readable,
                Peek::Idle | Peek::Poll => self.linux.readable(SocketId(index)),
            };
            input.socket_state = if is_readable {
                SocketState::Readable
            } else {
                SocketState::Empty
            };
        }

        if last_peek_at >= self.next_report_at {
            self.report_overflows(last_peek_at);
        }
        Ok(wake)
    }

    fn waker(&self) -> Waker {
        self.linux.waker()
    }

    fn sender(&self) -> Arc<dyn Sender> {
        self.sender.clone()
    }

    fn local_address(&self, socket: SocketId) -> Address {
        self.linux.local_address(socket)
    }

    fn counters(&self, socket: SocketId) -> SocketCounters {
        let mut counters = self.linux.counters(socket);
        counters += self.sender.counters(socket);
        if let Some(input) = &self.inputs[socket.0] {
            counters += input.counters;
            counters.datagrams_dropped_kernel += input.rings.dropped();
        }
        counters
    }

    fn readable(&self, socket: SocketId) -> bool {
        match &self.inputs[socket.0] {
            Some(input) => input.socket_state != SocketState::Empty || input.has_frames(),
            None => self.linux.readable(socket),
        }
    }

    /// Only defers the rings. Deferring the socket would cost a system call per `receive`.
    fn defer(&mut self, socket: SocketId, deferred: bool) {
        let Some(input) = &mut self.inputs[socket.0] else {
            self.linux.defer(socket, deferred);
            return;
        };

        input.is_deferred = deferred;
        for (ring, watched) in input.rings.all().iter().zip(&input.watched) {
            self.linux.defer_watched(*watched, ring.as_fd(), deferred);
        }
    }

    fn descriptor(&self, socket: SocketId) -> Option<BorrowedFd<'_>> {
        let socket_fd = self.linux.descriptor(socket)?;
        let Some(input) = &self.inputs[socket.0] else {
            return Some(socket_fd);
        };
        let descriptor = input
            .descriptor
            .get_or_init(|| input.combine_descriptors(socket_fd).ok());
        descriptor.as_ref().map(AsFd::as_fd)
    }

    fn advice(&self) -> Option<String> {
        self.advice.clone().or_else(|| self.linux.advice())
    }
}

#[derive(Debug)]
struct Input {
    rings: Rings,
    watched: Vec<Watched>,
    port: u16,
    datagram_max: usize,
    socket_state: SocketState,
    is_deferred: bool,
    /// Rotates so that a flood on one queue can't starve the others.
    first_ring: usize,
    drained_at: Instant,
    counters: SocketCounters,
    overflows: Recurring,
    descriptor: OnceLock<Option<OwnedFd>>,
}

/// Caches whether the kernel socket has data, to save a system call when it's empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SocketState {
    /// Empty when last polled, which was recently.
    Empty,
    Readable,
    /// Not polled since the last read.
    Unknown,
}

impl SocketState {
    fn after_read(consumed: usize, budget: usize) -> Self {
        if consumed < budget {
            Self::Unknown
        } else {
            Self::Readable
        }
    }
}

impl Input {
    fn new(rings: Rings, port: u16, datagram_max: usize, linux: &mut Linux) -> io::Result<Self> {
        let watched = rings
            .all()
            .iter()
            .map(|ring| linux.watch(ring.as_fd()))
            .collect::<io::Result<_>>()?;
        Ok(Self {
            watched,
            rings,
            port,
            datagram_max,
            socket_state: SocketState::Unknown,
            is_deferred: false,
            first_ring: 0,
            drained_at: Instant::ZERO,
            counters: SocketCounters::default(),
            overflows: Recurring::default(),
            descriptor: OnceLock::new(),
        })
    }

    fn has_frames(&self) -> bool {
        self.rings.all().iter().any(Receiver::has_frames)
    }

    /// Copies up to `budget` datagrams from the rings into `batch`, and returns how many frames
    /// that consumed.
    fn receive(
        &mut self,
        clock: Clock,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> usize {
        if !self.has_frames() {
            return 0;
        }

        let now = clock.now();
        // Timestamps outside this range mean that we're in a different time namespace.
        let plausible = self.drained_at - TIMESTAMP_SLACK..=now + TIMESTAMP_SLACK;
        let mut handle_frame = |frame: &[u8]| {
            // The port can differ if the frame was in flight while the ring was reassigned.
            let Some(datagram) =
                Datagram::parse(frame).filter(|datagram| datagram.destination_port == self.port)
            else {
                self.counters.receive_errors += 1;
                return;
            };
            if datagram.payload.len() > self.datagram_max {
                self.counters.datagrams_dropped_too_long += 1;
                return;
            }

            let timestamp = clock.at(datagram.timestamp);
            let arrived = if plausible.contains(&timestamp) {
                Some(timestamp.min(now))
            } else {
                None
            };
            let from = Address::v4(*datagram.source.ip(), datagram.source.port());
            batch.push_received(Received {
                socket,
                from,
                arrived,
                bytes: datagram.payload,
            });
            self.counters.ring_received_datagrams += 1;
            self.counters.received_datagrams += 1;
            self.counters.received_buffers += 1;
            self.counters.received_bytes += datagram.payload.len() as u64;
        };

        let rings = self.rings.all_mut();
        self.first_ring = (self.first_ring + 1) % rings.len();
        let (wrapped, from_first) = rings.split_at_mut(self.first_ring);
        let mut consumed = 0;
        for ring in from_first.iter_mut().chain(wrapped) {
            consumed += ring.receive(budget - consumed, &mut handle_frame);
        }

        if consumed < budget {
            self.drained_at = now;
        }
        consumed
    }

    fn combine_descriptors(&self, socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        let combined = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for fd in self.rings.all().iter().map(AsFd::as_fd).chain([socket]) {
            epoll::add(
                &combined,
                fd,
                epoll::EventData::new_u64(0),
                epoll::EventFlags::IN,
            )?;
        }
        Ok(combined)
    }
}
