//! Helpers for the checks, which panic if the datapath misbehaves.

use std::net::UdpSocket;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Instant};
use r2p2_udp::{
    Clock, Datapath, ReceiveBatch, Setup, SocketId, SocketOptions, TransmitBatch, Wake,
};

use super::host::Host;

pub(super) const FIRST_SOCKET: SocketId = SocketId(0);

pub(super) struct Fixture {
    here: Host,
    /// `None` if the receivers are on the same host as the senders.
    there: Option<Host>,
    timeout: Duration,
    clock: Clock,
}

impl Fixture {
    pub(super) fn new(here: Host, there: Option<Host>, timeout: Duration) -> Self {
        Self {
            here,
            there,
            timeout,
            clock: Clock::new(),
        }
    }

    /// Runs a check on its own thread, and returns its panic message if it fails. A hung thread is
    /// leaked.
    pub(super) fn run(self, name: &str, check: fn(&Self)) -> Result<(), String> {
        let limit = 3 * self.timeout;
        // Nothing is sent. The channel closes when the check returns or panics.
        let (running_tx, running_rx) = mpsc::channel::<()>();
        let work = move || {
            let _running_tx = running_tx;
            check(&self);
        };
        let thread = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(work)
            .map_err(|error| error.to_string())?;

        if running_rx.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            return Err(format!("the check did not finish within {limit:?}"));
        }
        thread.join().map_err(panic_message)
    }

    pub(super) fn now(&self) -> Instant {
        self.clock.now()
    }

    /// When to give up on a datagram or wake-up that we start waiting for now.
    pub(super) fn deadline(&self) -> Instant {
        self.now() + self.timeout
    }

    pub(super) fn here(&self) -> &Host {
        &self.here
    }

    pub(super) fn there(&self) -> &Host {
        self.there.as_ref().unwrap_or(&self.here)
    }

    pub(super) fn has_two_hosts(&self) -> bool {
        self.there.is_some()
    }

    /// Opens a datapath on `host`, which must be where `sockets` were created.
    pub(super) fn open_with(
        &self,
        host: &Host,
        sockets: Vec<UdpSocket>,
        options: SocketOptions,
        spin: Duration,
    ) -> Box<dyn Datapath> {
        let mut setup = Setup::new(self.clock);
        setup.set_spin(spin);
        for socket in sockets {
            setup.add_socket(socket, options);
        }
        host.open(setup)
    }

    /// Opens a sender with one socket.
    pub(super) fn open_sender(&self, options: SocketOptions) -> Box<dyn Datapath> {
        self.open_with(&self.here, vec![self.here.bind()], options, Duration::ZERO)
    }

    /// Opens a sender and a receiver with one socket each.
    pub(super) fn open_pair(&self, options: SocketOptions) -> [Box<dyn Datapath>; 2] {
        [
            self.open_sender(options),
            self.open_with(
                self.there(),
                vec![self.there().bind()],
                options,
                Duration::ZERO,
            ),
        ]
    }

    /// Opens three receivers: one that blocks, one that spins briefly first, and one that only
    /// spins.
    pub(super) fn open_receivers_per_spin_mode(&self) -> impl Iterator<Item = Box<dyn Datapath>> {
        let spins = [Duration::ZERO, Duration::from_micros(50), Duration::MAX];
        let host = self.there();
        spins.into_iter().map(move |spin| {
            self.open_with(host, vec![host.bind()], SocketOptions::default(), spin)
        })
    }

    pub(super) fn wait_readable(&self, datapath: &mut dyn Datapath) {
        let deadline = self.deadline();
        let wake = wait_ignoring_wakes(datapath, deadline);
        assert_eq!(
            wake,
            Wake::Readable,
            "a datagram was sent, so `wait` must report a readable socket"
        );
    }

    /// Receives `count` datagrams, and checks that there are no more.
    pub(super) fn receive_exactly(
        &self,
        datapath: &mut dyn Datapath,
        socket: SocketId,
        count: usize,
    ) -> ReceiveBatch {
        let mut batch = ReceiveBatch::new();
        let deadline = self.deadline();
        while batch.len() < count {
            assert!(
                self.now() < deadline,
                "only {} of {count} datagrams arrived",
                batch.len()
            );
            if wait_ignoring_wakes(datapath, deadline) == Wake::Readable
                && datapath.readable(socket)
            {
                receive_available(datapath, socket, count + 1, &mut batch);
            }
        }

        assert_eq!(batch.len(), count, "more datagrams arrived than were sent");
        batch
    }
}

fn panic_message(panic: Box<dyn std::any::Any + Send>) -> String {
    match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(panic) => {
            let message = panic.downcast_ref::<&str>().copied();
            message.unwrap_or("the check panicked").to_owned()
        }
    }
}

/// Waits for a readable socket or the deadline, ignoring spurious wake-ups, which are allowed.
pub(super) fn wait_ignoring_wakes(datapath: &mut dyn Datapath, deadline: Instant) -> Wake {
    const SPURIOUS_WAKES_MAX: usize = 100;

    for _ in 0..SPURIOUS_WAKES_MAX {
        let wake = datapath
            .wait(Some(deadline))
            .expect("the datapath can wait");
        if wake != Wake::Woken {
            return wake;
        }
    }
    panic!("`wait` keeps returning `Woken`, although nothing uses the waker");
}

pub(super) fn receive_available(
    datapath: &mut dyn Datapath,
    socket: SocketId,
    budget: usize,
    batch: &mut ReceiveBatch,
) -> usize {
    datapath
        .receive(socket, budget, batch)
        .expect("the socket is usable")
}

/// Sends every packet to every address in `to`, in one batch from the first socket.
pub(super) fn send(
    datapath: &mut dyn Datapath,
    to: &[Address],
    packets: impl IntoIterator<Item = Vec<u8>>,
) {
    let mut batch = TransmitBatch::new();
    for packet in packets {
        batch.push_many(FIRST_SOCKET, to, Bytes::from(packet));
    }

    datapath
        .transmit(&mut batch)
        .expect("an unsendable datagram must be counted, not returned as an error");
    assert!(batch.is_empty(), "`transmit` leaves its batch empty");
}

pub(super) fn payloads(batch: &ReceiveBatch) -> Vec<Vec<u8>> {
    batch
        .iter()
        .map(|received| received.bytes.to_vec())
        .collect()
}
