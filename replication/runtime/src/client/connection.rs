//! A client endpoint with its socket and its clock. Every kind of client is built on such a
//! connection.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::Transport;
use hovercraft_config::ClientOptions;
use hovercraft_core::client::{
    CallError, CallErrorKind, Endpoint, EndpointOutput, LastError, Recipient,
};
use hovercraft_core::service::Interface;
use hovercraft_platform::entropy;
use r2p2::client::{Class, Completion, Event, NotExecuted, Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};
use r2p2_seal::PacketProtector;
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketCounters, SocketId, TransmitBatch, Wake};
use r2p2_udp::{Clock, Protected, Queues, Setup, SetupError, SocketOptions, Waker};

use super::ConnectError;
use super::key::ClientKey;
use super::network_changes::NetworkChanges;
use crate::metrics::telemetry::ClientTracer;

/// Maximum number of datagrams read from the socket before they are processed.
const RECEIVE_BUDGET: usize = 256;

/// Interval at which a closing client checks whether the group has confirmed the end of its
/// session.
const CLOSE_STEP: Duration = Duration::from_millis(5);

/// The one socket of a client.
const SOCKET: SocketId = SocketId(0);

/// A client endpoint with its socket and its clock. Requests and replies are bytes.
///
/// It has no thread of its own, so it sends and receives only during calls such as `wait`, `poll`
/// or `flush`.
#[derive(Debug)]
pub struct Connection {
    core: Endpoint,
    datapath: Protected<Box<dyn Datapath>>,
    clock: Clock,
    network_changes: NetworkChanges,
    /// The key file with which this client authenticates. `None` if authentication is off, or if
    /// the connection authenticates with something other than a client's key.
    key: Option<ClientKey>,
    /// Time at which the client's protocol state machine must next be called to handle its timers.
    timeout: Instant,
    /// Whether the client has just one outstanding operation, whose request has not been sent yet.
    /// The socket cannot hold a reply to it, so reading the socket can be skipped.
    expects_nothing: bool,
    received: ReceiveBatch,
    transmit: TransmitBatch,
    completed: Vec<Completion>,
    tracer: Option<ClientTracer>,
}

impl Connection {
    /// Opens a socket and sends nothing yet.
    pub fn open(options: &ClientOptions) -> Result<Self, ConnectError> {
        let (key, protector) = ClientKey::load(options)?.unzip();
        Ok(Self {
            key,
            ..Self::with_protector(options, protector)?
        })
    }

    /// Opens a socket for a client of `S`, and sends nothing yet.
    pub fn open_for<S: Interface>(options: &ClientOptions) -> Result<Self, ConnectError> {
        Self::open(
            &options
                .with_interface::<S>()
                .map_err(ConnectError::unsupported_type)?,
        )
    }

    /// Opens the client's socket, and sends nothing yet. Packets are encrypted and authenticated by
    /// `protector`, instead of with the client key in `options`.
    pub fn with_protector(
        options: &ClientOptions,
        protector: Option<PacketProtector>,
    ) -> Result<Self, ConnectError> {
        let clock = Clock::new();
        let mut setup = Setup::new(clock);
        setup.set_spin(options.spin);
        let socket = options.socket()?;
        let network_changes =
            NetworkChanges::new(options, &socket).map_err(|source| SetupError::System {
                what: "duplicate a socket",
                source,
            })?;
        assert_eq!(setup.add_socket(socket, SocketOptions::default()), SOCKET);
        Ok(Self {
            core: options.endpoint(options.seed.unwrap_or_else(entropy::draw)),
            datapath: Protected::new(options.attach_datapath()?.open(setup)?, protector),
            network_changes,
            key: None,
            clock,
            timeout: Instant::FAR_FUTURE,
            expects_nothing: false,
            received: ReceiveBatch::new(),
            transmit: TransmitBatch::new(),
            completed: Vec::new(),
            tracer: ClientTracer::new(options.trace_one_in, options.direct_reads),
        })
    }

    /// Queues an operation. Exactly one completion will have the returned ticket.
    pub fn submit(&mut self, class: Class, body: Bytes) -> Result<Ticket, SubmitError> {
        self.submit_after(Duration::ZERO, class, body)
    }

    /// Queues an operation whose caller has already `waited` for a free slot. That time counts
    /// towards the operation's timeout, see [`Endpoint::submit_since`].
    pub fn submit_after(
        &mut self,
        waited: Duration,
        class: Class,
        body: Bytes,
    ) -> Result<Ticket, SubmitError> {
        let now = self.clock.now();
        self.follow_key(now);
        let ticket = self.core.submit_since(now, now - waited, class, body)?;
        self.expects_nothing = self.core.outstanding() == 1;
        if let Some(tracer) = &mut self.tracer {
            tracer.submitted(ticket, class);
        }
        Ok(ticket)
    }

    /// Queues an admin request to the process at `node`.
    pub fn submit_admin(&mut self, node: Address, body: Bytes) -> Result<Ticket, SubmitError> {
        self.core.submit_admin(self.clock.now(), node, body)
    }

    /// Gives up the operation `ticket`, and returns whether it was still outstanding. The caller
    /// still receives a result (completion) for the cancelled operation.
    pub(super) fn cancel(&mut self, ticket: Ticket) -> bool {
        self.core.cancel(self.clock.now(), ticket)
    }

    /// Cancels the operations in `tickets`, which works even if the socket has failed. Returns the
    /// results of all operations that have ended and were not collected yet.
    pub fn give_up(&mut self, tickets: impl IntoIterator<Item = Ticket>) -> Vec<Completion> {
        for ticket in tickets {
            self.cancel(ticket);
        }
        // Sending may fail, which does not matter any more.
        _ = self.flush();
        std::mem::take(&mut self.completed)
    }

    /// Converts the outcome of an operation to the result that applications get.
    ///
    /// # Errors
    /// The operation has ended without a reply.
    #[inline]
    pub fn result(&self, outcome: Outcome) -> Result<Bytes, CallError> {
        match outcome {
            // A success does not need the time.
            Outcome::Ok(reply) => Ok(reply),
            failure => self.core.result(self.clock.now(), failure),
        }
    }

    /// Like [`result`](Self::result), for an operation that was given up because of `reason`. Its
    /// outcome alone would look like a timeout.
    ///
    /// # Errors
    /// The operation has ended without a reply.
    #[cold]
    pub fn result_of_cancelled(&self, outcome: Outcome, reason: &str) -> Result<Bytes, CallError> {
        let is_cancelled = matches!(
            outcome,
            Outcome::Unknown | Outcome::NotExecuted(NotExecuted::NeverSent)
        );
        self.result(outcome).map_err(|error| {
            if is_cancelled {
                CallError::new(
                    CallErrorKind::Cancelled,
                    error.executed(),
                    reason.to_owned(),
                )
            } else {
                error
            }
        })
    }

    /// Waits for at most `timeout` until an operation is complete, and returns all complete
    /// operations. The wait also ends after a call of the waker, and after a signal handler has
    /// run.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<Vec<Completion>> {
        let end = self.clock.now() + timeout;
        loop {
            let more = self.turn()?;
            if !self.completed.is_empty() || self.clock.now() >= end {
                return Ok(std::mem::take(&mut self.completed));
            }
            if !more
                && self
                    .datapath
                    .inner_mut()
                    .wait(Some(end.min(self.timeout)))?
                    == Wake::Woken
            {
                return self.poll();
            }
        }
    }

    /// Waits for at most `timeout` until the service has sent a message. The wait also ends after a
    /// call of the waker.
    pub(super) fn next_event(&mut self, timeout: Duration) -> io::Result<Option<Event>> {
        let end = self.clock.now() + timeout;
        let mut is_woken = false;
        loop {
            if let Some(event) = self.core.poll_event() {
                // The acknowledgement. A slow application may need longer for its backlog than the
                // session lasts, so the client also reads the replies to its updates.
                if self.clock.now() >= self.timeout {
                    while self.turn()? {}
                } else {
                    self.flush()?;
                }
                return Ok(Some(event));
            }
            let more = self.turn()?;
            if self.core.has_event() {
                continue;
            }
            if is_woken || self.clock.now() >= end {
                return Ok(None);
            }
            is_woken = !more
                && self
                    .datapath
                    .inner_mut()
                    .wait(Some(end.min(self.timeout)))?
                    == Wake::Woken;
        }
    }

    /// Returns the next message from the service, if one has arrived. The next `flush` or `poll`
    /// acknowledges it.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.core.poll_event()
    }

    /// Starts to close the client's session, without waiting. The cluster has confirmed the close
    /// once the client has no session update (a keep-alive or close request) in flight.
    pub fn begin_close(&mut self) {
        self.core.close(self.clock.now());
    }

    /// Starts to end the client's session. The replicated service sees the session as expired,
    /// rather than as closed by the client.
    pub fn begin_abandon(&mut self) {
        self.core.abandon(self.clock.now());
    }

    /// Begins to renew the session, or to open one. Returns the current time, from which the
    /// session's new lifetime is measured.
    pub fn begin_renewal(&mut self) -> Instant {
        let now = self.clock.now();
        self.core.renew(now);
        now
    }

    /// Ends the session, and waits for at most `timeout` until the group has confirmed it.
    pub(super) fn close(&mut self, timeout: Duration) -> io::Result<()> {
        let end = self.clock.now() + timeout;
        self.begin_close();
        while self.core.core().is_updating() && self.clock.now() < end {
            self.next_event(end.since(self.clock.now()).min(CLOSE_STEP))?;
        }
        Ok(())
    }

    /// Sends and receives without waiting, and returns all complete operations.
    pub fn poll(&mut self) -> io::Result<Vec<Completion>> {
        // A caller with an edge-triggered event loop relies on an empty socket.
        self.expects_nothing = false;
        while self.turn()? {}
        Ok(std::mem::take(&mut self.completed))
    }

    /// Sends all submitted requests.
    pub fn flush(&mut self) -> io::Result<()> {
        let now = self.clock.now();
        self.drain(now)
    }

    /// Returns the client's protocol state machine, for inspection.
    pub fn core(&self) -> &Endpoint {
        &self.core
    }

    /// Why the client gets no replies.
    pub fn last_error(&self) -> LastError {
        self.core.last_error(self.clock.now())
    }

    /// Counters of the socket.
    pub(super) fn socket_counters(&self) -> SocketCounters {
        self.datapath.inner().counters(SOCKET)
    }

    /// Current time on the clock of [`Completion::submitted`].
    pub fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Returns a handle that ends a `wait` from any thread.
    pub(super) fn waker(&self) -> Waker {
        self.datapath.inner().waker()
    }

    /// Returns the descriptor that becomes readable when datagrams arrive, for callers with their
    /// own event loop.
    ///
    /// # Errors
    /// If the datapath has no descriptor. The built-in datapaths always have one.
    pub fn socket(&self) -> io::Result<BorrowedFd<'_>> {
        const WHY: &str = "the datapath has no descriptor for an event loop; set datapath = \
                           \"auto\" for this client";
        self.datapath
            .inner()
            .descriptor(SOCKET)
            .ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, WHY))
    }

    /// Time after which a caller with its own event loop must call `poll`, even if nothing has
    /// arrived.
    pub fn poll_after(&self) -> Duration {
        if self.completed.is_empty() {
            self.timeout.since(self.clock.now())
        } else {
            Duration::ZERO
        }
    }

    /// Receives and sends once. Returns whether more datagrams may be waiting.
    fn turn(&mut self) -> io::Result<bool> {
        // The request leaves one system call earlier. The next turn reads whatever else has
        // arrived.
        let budget = if self.expects_nothing && self.clock.now() < self.timeout {
            0
        } else {
            RECEIVE_BUDGET
        };
        let taken = self.datapath.receive(SOCKET, budget, &mut self.received)?;
        let more = taken >= RECEIVE_BUDGET;
        let now = self.received.read_at().unwrap_or_else(|| self.clock.now());
        for received in self.received.iter() {
            self.core.handle_waiting_datagram(
                now,
                received.arrived.unwrap_or(now),
                received.from,
                received.bytes,
            );
        }
        self.received.clear();
        // Handle timeouts only after all received datagrams, so that a reply that has already
        // arrived does not count as late.
        if budget > 0 && !more && now >= self.timeout {
            self.core.handle_timeout(now);
        }
        if let Some(frontend) = self.network_changes.follow(now, &mut self.core)
            && let Some(protector) = self.datapath.protector_mut()
        {
            protector.set_frontend(frontend);
            self.key
                .iter_mut()
                .for_each(|key| key.set_frontend(frontend));
        }
        self.drain(now)?;
        Ok(more)
    }

    /// Checks whether the client's key has expired or its file was replaced, and switches to a new
    /// key when that takes effect.
    fn follow_key(&mut self, now: Instant) {
        if let Some(new) = self
            .key
            .as_mut()
            .and_then(|key| key.follow(now, &mut self.core))
            && let Some(protector) = self.datapath.protector_mut()
        {
            *protector = new;
        }
    }

    /// Carries out all pending outputs of the core.
    fn drain(&mut self, now: Instant) -> io::Result<()> {
        self.expects_nothing = false;
        self.follow_key(now);
        loop {
            match self.core.poll_output(now) {
                EndpointOutput::Transmit {
                    to: Recipient::Group,
                    packet,
                } => {
                    self.transmit
                        .push_many(SOCKET, self.core.group().addresses(), packet);
                }
                EndpointOutput::Transmit {
                    to: Recipient::Address(address),
                    packet,
                } => {
                    self.transmit.push(SOCKET, address, packet);
                }
                EndpointOutput::Done(completion) => {
                    if let Some(tracer) = &mut self.tracer {
                        tracer.completed(now, self.core.core().cluster(), &completion);
                    }
                    self.completed.push(completion);
                }
                EndpointOutput::Timeout(at, _) => {
                    self.timeout = self.key.as_ref().map_or(at, |key| at.min(key.due()));
                    return self.datapath.transmit(&mut self.transmit);
                }
            }
        }
    }
}

impl Transport for Connection {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant)) {
        call(&mut self.core, self.clock.now());
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move { self.wait(timeout) })
    }
}
