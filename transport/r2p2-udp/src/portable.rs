//! The `portable` datapath: one system call per datagram, and mio for waiting.
//!
//! Unlike the `linux` datapath, it doesn't busy-poll, record when datagrams arrive, or count the
//! datagrams that the kernel drops. On Linux, mio rounds deadlines up to a millisecond.

use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_platform::network::SourceControl;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use r2p2::{Address, Instant};
use socket2::{MsgHdr, SockRef};

use crate::Clock;
use crate::datapath::{
    Datapath, Outgoing, ReceiveBatch, Sender, Setup, SetupError, Signal, SocketCounters, SocketId,
    TransmitBatch, Wake, WakeState, Waker,
};
use crate::losses::Losses;
use crate::socket::{RECEIVE_ERRORS_MAX, Socket, TRANSMIT_WAIT, is_forbidden};

/// Sockets use their index as their token.
const WAKER: Token = Token(usize::MAX);

#[derive(Debug)]
pub(crate) struct Portable {
    sockets: Arc<Sockets>,
    poll: Poll,
    events: Events,
    wake_up: Arc<WakeUp>,
    /// Sockets that may still hold datagrams, which edge-triggered mio won't report again.
    undrained: Vec<bool>,
    /// Readiness as of the last wait.
    readable: Vec<bool>,
    losses: Losses,
}

#[derive(Debug)]
struct Sockets {
    all: Vec<Socket>,
    clock: Clock,
}

#[derive(Debug)]
struct WakeUp {
    state: WakeState,
    event: mio::Waker,
}

impl Signal for WakeUp {
    fn wake(&self) {
        if self.state.notify() {
            // This only fails if the datapath is gone.
            _ = self.event.wake();
        }
    }
}

impl Portable {
    pub(crate) fn open(setup: Setup) -> Result<Self, SetupError> {
        let clock = setup.clock();
        let all = setup
            .into_sockets()
            .into_iter()
            .map(|(socket, options)| Socket::new(socket, options));
        let all = all.collect::<Result<Vec<_>, _>>()?;

        let poll = Poll::new().map_err(SetupError::system("create a poller"))?;
        for (index, socket) in all.iter().enumerate() {
            poll.registry()
                .register(
                    &mut SourceFd(&socket.udp().as_raw_fd()),
                    Token(index),
                    Interest::READABLE,
                )
                .map_err(SetupError::system("add a socket to a poller"))?;
        }
        let event = mio::Waker::new(poll.registry(), WAKER)
            .map_err(SetupError::system("create a waker"))?;

        Ok(Self {
            poll,
            events: Events::with_capacity(all.len() + 1),
            wake_up: Arc::new(WakeUp {
                state: WakeState::new(),
                event,
            }),
            undrained: vec![true; all.len()],
            readable: vec![true; all.len()],
            losses: Losses::default(),
            sockets: Arc::new(Sockets { all, clock }),
        })
    }

    /// Polls once, and returns `None` if there was neither a wake-up nor a readable socket.
    fn wait_once(&mut self, timeout: Option<Duration>) -> io::Result<Option<Wake>> {
        // The poller won't report undrained sockets again, so check them ourselves.
        for (undrained, socket) in self.undrained.iter_mut().zip(&self.sockets.all) {
            if *undrained {
                let peeked = socket.udp().peek_from(&mut [0]);
                *undrained = !peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            }
        }

        let mut is_woken = !self.wake_up.state.fall_asleep();
        let timeout = if is_woken || self.undrained.contains(&true) {
            Some(Duration::ZERO)
        } else {
            timeout
        };
        let polled = self.poll.poll(&mut self.events, timeout);
        is_woken |= self.wake_up.state.take();

        match polled {
            Ok(()) => {
                for event in &self.events {
                    // Wake-ups are tracked in `wake_up.state`.
                    if event.token() != WAKER {
                        self.undrained[event.token().0] = true;
                    }
                }
                self.readable.copy_from_slice(&self.undrained);
            }
            // A signal handler may have queued work.
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                self.readable.fill(true);
                is_woken = true;
            }
            Err(error) => return Err(error),
        }

        Ok(if is_woken {
            Some(Wake::Woken)
        } else if self.undrained.contains(&true) {
            Some(Wake::Readable)
        } else {
            None
        })
    }
}

impl Datapath for Portable {
    fn receive(
        &mut self,
        id: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        let socket = &self.sockets.all[id.0];
        let counters = socket.counters();
        let datagram_max = socket.datagram_max();
        let mut consumed = 0;
        let mut errors = 0;

        while consumed < budget && errors < RECEIVE_ERRORS_MAX {
            let start = batch.used();
            // The kernel truncates silently, so one extra byte detects oversized datagrams.
            match socket
                .udp()
                .recv_from(&mut batch.spare_mut(datagram_max + 1)[..=datagram_max])
            {
                Ok((len, _)) if len > datagram_max => {
                    consumed += 1;
                    counters.datagrams_dropped_too_long.add(1);
                }
                Ok((len, from)) => {
                    consumed += 1;
                    let offset = batch.keep(start, len);
                    batch.push_from_arena(id, from.into(), None, offset..offset + len);
                    counters.received_datagrams.add(1);
                    counters.received_buffers.add(1);
                    counters.received_bytes.add(len);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.undrained[id.0] = false;
                    break;
                }
                Err(error) if is_forbidden(&error) => return Err(error),
                Err(error) => {
                    tracing::trace!(socket = id.0, %error, "receive failed");
                    counters.receive_errors.add(1);
                    errors += 1;
                }
            }
        }
        Ok(consumed)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        self.sockets.transmit(batch)
    }

    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        let mut now = self.sockets.clock.now();
        let sockets = self.sockets.all.iter();
        self.losses.report(
            now,
            sockets.map(|socket| (socket, socket.counters().read())),
        );

        loop {
            if let Some(wake) = self.wait_once(deadline.map(|deadline| deadline.since(now)))? {
                return Ok(wake);
            }
            now = self.sockets.clock.now();
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Ok(Wake::Deadline);
            }
        }
    }

    fn waker(&self) -> Waker {
        Waker::of(self.wake_up.clone())
    }

    fn sender(&self) -> Arc<dyn Sender> {
        self.sockets.clone()
    }

    fn local_address(&self, socket: SocketId) -> Address {
        self.sockets.all[socket.0].local()
    }

    fn counters(&self, socket: SocketId) -> SocketCounters {
        self.sockets.all[socket.0].counters().read()
    }

    fn counts_drops(&self) -> bool {
        false
    }

    fn readable(&self, socket: SocketId) -> bool {
        self.readable[socket.0]
    }

    fn descriptor(&self, socket: SocketId) -> Option<BorrowedFd<'_>> {
        Some(self.sockets.all[socket.0].udp().as_fd())
    }

    fn advice(&self) -> Option<String> {
        self.sockets
            .all
            .iter()
            .find_map(|socket| socket.buffers().advice())
    }
}

impl Sender for Sockets {
    fn transmit(&self, batch: &mut TransmitBatch) -> io::Result<()> {
        let mut deadline = None;
        for Outgoing { socket, to, packet } in batch.drain() {
            let socket = &self.all[socket.0];
            let counters = socket.counters();
            loop {
                match send(socket, to, &packet) {
                    Ok(_) => {
                        counters.transmitted_datagrams.add(1);
                        counters.transmitted_buffers.add(1);
                        counters.transmitted_bytes.add(packet.len());
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        // We can't wait on the poller, which another thread may own.
                        let now = self.clock.now();
                        if now < *deadline.get_or_insert(now + TRANSMIT_WAIT) {
                            std::thread::yield_now();
                            continue;
                        }
                        counters.datagrams_dropped_send_buffer_full.add(1);
                    }
                    Err(error) => {
                        socket.report_send_error(self.clock.now(), to, &error);
                        counters.transmit_errors.add(1);
                    }
                }
                break;
            }
        }
        Ok(())
    }

    fn set_source(&self, socket: SocketId, source: Option<IpAddr>) {
        self.all[socket.0].set_source(source);
    }

    fn set_dscp(&self, socket: SocketId, dscp: u8) -> io::Result<()> {
        self.all[socket.0].set_dscp(dscp)
    }
}

/// Sends one datagram, from the socket's configured source address if that is in the receiver's IP
/// family.
fn send(socket: &Socket, to: Address, packet: &[u8]) -> io::Result<usize> {
    // Only Linux accepts an unmapped IPv4 address on a dual-stack socket.
    let target = if socket.is_ipv6() {
        SocketAddr::new(to.ipv6().into(), to.port())
    } else {
        to.into()
    };
    let Some(source) = socket
        .source()
        .filter(|source| source.is_ipv4() == to.ip().is_ipv4())
    else {
        return socket.udp().send_to(packet, target);
    };

    let target = target.into();
    let parts = [IoSlice::new(packet)];
    let control = SourceControl::new(source);
    let message = MsgHdr::new()
        .with_addr(&target)
        .with_buffers(&parts)
        .with_control(control.as_bytes());
    SockRef::from(socket.udp()).sendmsg(&message, 0)
}
