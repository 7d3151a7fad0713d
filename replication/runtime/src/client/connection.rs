//! The connection that every client is built on.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::Transport;
use hovercraft_config::ClientOptions;
use hovercraft_core::client::{
    CallError, CallErrorKind, Endpoint, EndpointOutput, Executed, LastError, Recipient,
};
use hovercraft_core::service::Interface;
use hovercraft_platform::entropy;
use hovercraft_platform::fork::Origin;
use r2p2::client::{Class, Completion, NotExecuted, Notification, Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};
use r2p2_seal::PacketProtector;
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketCounters, SocketId, TransmitBatch, Wake};
use r2p2_udp::{Clock, Protected, Queues, Setup, SetupError, SocketOptions, Waker};

use super::key::ClientKey;
use super::lasting_waker::LastingWaker;
use super::network_changes::NetworkChanges;
use super::{ConnectError, Waiter};
use crate::metrics::telemetry::ClientTracer;

const RECEIVE_BUDGET: usize = 256;

const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The kernel's timeouts don't count suspended time, so this is how long a client that may hold a
/// lease takes to notice a suspend.
const LEASE_SLEEP_MAX: Duration = Duration::from_millis(100);

const SOCKET: SocketId = SocketId(0);

/// A client endpoint with its socket and clock, exchanging raw bytes.
///
/// It has no background thread, and does I/O only in calls such as `wait`, `poll` and `flush`. In a
/// forked child, the first such call reconnects.
#[derive(Debug)]
pub struct Connection {
    core: Endpoint,
    link: Link,
    waker: Arc<LastingWaker>,
    /// Counts suspended time, because sessions and leases expire meanwhile.
    clock: Clock,
    options: ClientOptions,
    /// Operations up to this one were submitted before a fork, and belong to the parent.
    last_inherited: Ticket,
    /// `None` if authentication is off or doesn't use a client key.
    key: Option<ClientKey>,
    next_timer_at: Instant,
    /// The only outstanding request is still unsent, so no reply can be waiting.
    can_skip_receive: bool,
    received: ReceiveBatch,
    transmit: TransmitBatch,
    completed: Vec<Completion>,
    tracer: Option<ClientTracer>,
}

/// The parts of a connection that a forked child would share with its parent.
#[derive(Debug)]
struct Link {
    origin: Origin,
    datapath: Protected<Box<dyn Datapath>>,
    network_changes: NetworkChanges,
}

impl Link {
    fn open(
        options: &ClientOptions,
        clock: Clock,
        protector: Option<PacketProtector>,
    ) -> Result<Self, ConnectError> {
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
            origin: Origin::here(),
            datapath: Protected::new(options.attach_datapath()?.open(setup)?, protector),
            network_changes,
        })
    }
}

impl Connection {
    /// Opens a socket, without sending anything yet.
    pub fn open(options: &ClientOptions) -> Result<Self, ConnectError> {
        let (key, protector) = ClientKey::load(options)?.unzip();
        Ok(Self {
            key,
            ..Self::with_protector(options, protector)?
        })
    }

    /// Like [`open`](Self::open), for a client of `S`.
    pub fn open_for<S: Interface>(options: &ClientOptions) -> Result<Self, ConnectError> {
        let options = options
            .with_interface::<S>()
            .map_err(ConnectError::unsupported_type)?;
        Self::open(&options)
    }

    /// Like [`open`](Self::open), but seals packets with `protector` instead of the key in
    /// `options`. The connection must not be used after a fork.
    pub fn with_protector(
        options: &ClientOptions,
        protector: Option<PacketProtector>,
    ) -> Result<Self, ConnectError> {
        let clock = Clock::counting_suspend();
        let link = Link::open(options, clock, protector)?;
        Ok(Self {
            core: options.endpoint(options.seed.unwrap_or_else(entropy::random_u64)),
            waker: Arc::new(LastingWaker::new(link.datapath.inner().waker())),
            link,
            options: options.clone(),
            last_inherited: Ticket(0),
            key: None,
            clock,
            next_timer_at: Instant::FAR_FUTURE,
            can_skip_receive: false,
            received: ReceiveBatch::new(),
            transmit: TransmitBatch::new(),
            completed: Vec::new(),
            tracer: ClientTracer::new(options.trace_one_in, options.direct_reads),
        })
    }

    /// Must precede any use of the socket, the session or the protector.
    ///
    /// A child that went on with its parent's would repeat its sequence numbers. The cluster would
    /// take one process's request for a retransmission of the other's, and repeat that reply.
    #[inline]
    fn reconnect_if_forked(&mut self) -> io::Result<()> {
        if self.link.origin.is_inherited() {
            self.reconnect().map_err(|error| {
                io::Error::other(format!("the client cannot reconnect after a fork: {error}"))
            })?;
        }
        Ok(())
    }

    #[cold]
    fn reconnect(&mut self) -> Result<(), ConnectError> {
        let protector = self.key.as_mut().map(ClientKey::restart).transpose()?;
        // Only one process at a time can bypass the kernel.
        let options = self.options.clone().without_bypass();
        let link = Link::open(&options, self.clock, protector)?;
        self.waker.replace(link.datapath.inner().waker());
        // Don't close the old descriptors, because a daemon may have closed them and reused their
        // numbers. The link may also refer to a thread that doesn't exist in this process.
        std::mem::forget(std::mem::replace(&mut self.link, link));

        // Ignore the configured seed, which the parent is using.
        self.last_inherited = self.core.detach(entropy::random_u64());
        self.transmit = TransmitBatch::new();
        self.next_timer_at = Instant::ZERO;
        Ok(())
    }

    /// Returns whether the operation was submitted before a fork, in an ancestor of this process.
    pub(super) fn is_inherited(&self, ticket: Ticket) -> bool {
        ticket <= self.last_inherited
    }

    /// Queues an operation. Exactly one completion will carry the returned ticket.
    pub fn submit(&mut self, class: Class, body: Bytes) -> Result<Ticket, CallError> {
        self.submit_with(class, |core, now| Ok(core.submit(now, class, body)?))
    }

    /// Like [`submit`](Self::submit), for a read that waits for news.
    pub fn submit_waiting(&mut self, body: Bytes, waiter: &Waiter) -> Result<Ticket, CallError> {
        let waiting = waiter.next();
        self.submit_with(Class::Read, |core, now| {
            Ok(core.submit_waiting(now, body, waiting)?)
        })
    }

    /// Like [`submit`](Self::submit), for a write that must follow the earlier ones from here.
    ///
    /// Fails with `refusal` if there are more [failures](Self::ordered_failures) than the caller
    /// knows of, because it may still rely on such a write.
    pub fn submit_ordered(
        &mut self,
        body: Bytes,
        known_failures: u64,
        refusal: (CallErrorKind, &'static str),
    ) -> Result<Ticket, CallError> {
        // A change of key during this very call can fail a write.
        self.submit_with(Class::Write, |core, now| {
            if core.counters().ordered_writes_failed != known_failures {
                return Err(CallError::new(refusal.0, Executed::No, refusal.1));
            }
            Ok(core.submit_ordered(now, body)?)
        })
    }

    /// Changes whenever the client gives up on an ordered write.
    pub fn ordered_failures(&self) -> u64 {
        self.core.counters().ordered_writes_failed
    }

    #[inline(always)]
    fn submit_with(
        &mut self,
        class: Class,
        submit: impl FnOnce(&mut Endpoint, Instant) -> Result<Ticket, CallError>,
    ) -> Result<Ticket, CallError> {
        self.reconnect_if_forked().map_err(|error| {
            CallError::new(
                CallErrorKind::ClientStopped,
                Executed::No,
                error.to_string(),
            )
        })?;
        let now = self.clock.now();
        self.update_key(now);
        let ticket = submit(&mut self.core, now)?;
        self.can_skip_receive = self.core.outstanding() == 1;
        if let Some(tracer) = &mut self.tracer {
            tracer.on_submitted(ticket, class);
        }
        Ok(ticket)
    }

    /// Queues an admin request for `node`.
    pub fn submit_admin(&mut self, node: Address, body: Bytes) -> Result<Ticket, SubmitError> {
        self.core.submit_admin(self.clock.now(), node, body)
    }

    /// Cancels an operation, and returns whether it was still outstanding. It produces a completion
    /// either way.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        // The parent still sends its operations, so a child can't promise that one never runs.
        !self.link.origin.is_inherited() && self.core.cancel(self.clock.now(), ticket)
    }

    /// Cancels `tickets` and returns all uncollected completions, even if the socket has failed.
    pub fn cancel_and_collect(
        &mut self,
        tickets: impl IntoIterator<Item = Ticket>,
    ) -> Vec<Completion> {
        for ticket in tickets {
            self.cancel(ticket);
        }
        // Send errors no longer matter.
        _ = self.flush();
        std::mem::take(&mut self.completed)
    }

    /// Converts an outcome into the reply or error that applications see.
    #[inline]
    pub fn result(&self, outcome: Outcome) -> Result<Bytes, CallError> {
        match outcome {
            // Fast path: don't read the clock.
            Outcome::Ok(reply) => Ok(reply),
            failure => self.core.result(self.clock.now(), failure),
        }
    }

    /// Like [`result`](Self::result), for an operation cancelled for `reason`, which would
    /// otherwise look like a timeout.
    #[cold]
    pub fn result_of_cancelled(
        &self,
        outcome: Outcome,
        kind: CallErrorKind,
        reason: &str,
    ) -> Result<Bytes, CallError> {
        let is_cancelled = matches!(
            outcome,
            Outcome::Unknown | Outcome::NotExecuted(NotExecuted::NeverSent)
        );
        self.result(outcome).map_err(|error| {
            if is_cancelled {
                CallError::new(kind, error.executed(), reason.to_owned())
            } else {
                error
            }
        })
    }

    /// Waits up to `timeout` for an operation to complete, and returns all that have.
    ///
    /// The waker or a signal handler ends the wait early.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<Vec<Completion>> {
        let deadline = self.clock.now() + timeout;
        loop {
            let may_have_more = self.turn()?;
            if !self.completed.is_empty() || self.clock.now() >= deadline {
                return Ok(std::mem::take(&mut self.completed));
            }
            if !may_have_more && self.sleep_until(deadline)? == Wake::Woken {
                return self.poll();
            }
        }
    }

    /// Waits up to `timeout` for an event, or until the waker is called.
    pub(super) fn next_event(&mut self, timeout: Duration) -> io::Result<Option<Notification>> {
        let deadline = self.clock.now() + timeout;
        let mut is_woken = false;
        self.reconnect_if_forked()?;
        self.set_listening(true);
        loop {
            if let Some(event) = self.core.poll_event() {
                // Flush to acknowledge the event. If a timer is due, also read the socket: a slow
                // application may take longer to work through its events than the session lasts, so
                // the replies to session updates can't wait until the queue is empty.
                if self.clock.now() >= self.next_timer_at {
                    while self.turn()? {}
                } else {
                    self.flush()?;
                }
                return Ok(Some(event));
            }

            let may_have_more = self.turn()?;
            if self.core.has_event() {
                continue;
            }
            if is_woken || self.clock.now() >= deadline {
                return Ok(None);
            }
            is_woken = !may_have_more && self.sleep_until(deadline)? == Wake::Woken;
        }
    }

    fn sleep_until(&mut self, deadline: Instant) -> io::Result<Wake> {
        let deadline = deadline.min(self.next_wakeup());
        self.link.datapath.inner_mut().wait(Some(deadline))
    }

    fn next_wakeup(&self) -> Instant {
        match self.options.session_expiry {
            Some(_) => self.next_timer_at.min(self.clock.now() + LEASE_SLEEP_MAX),
            None => self.next_timer_at,
        }
    }

    /// Returns the next event, if any. The next `flush` or `poll` acknowledges it.
    pub fn poll_event(&mut self) -> Option<Notification> {
        self.reconnect_if_forked().ok()?;
        self.set_listening(true);
        self.core.poll_event()
    }

    /// Says whether to keep the session alive for its events. Asking for an event turns that on.
    pub fn set_listening(&mut self, is_listening: bool) {
        if self.core.set_listening(is_listening) {
            // A keep-alive may be due before the timer that we know of.
            self.next_timer_at = self.clock.now();
        }
    }

    /// Starts closing the session. The close is confirmed once no session update is in flight.
    pub fn begin_close(&mut self) {
        self.core.close(self.clock.now());
    }

    /// Starts ending the session so that the service sees it as expired rather than closed.
    pub fn begin_abandon(&mut self) {
        self.core.abandon(self.clock.now());
    }

    /// Starts renewing or opening the session, and returns the time its new lifetime counts from.
    pub fn begin_renewal(&mut self) -> Instant {
        let now = self.clock.now();
        self.core.renew(now);
        now
    }

    pub(super) fn close(&mut self, timeout: Duration) -> io::Result<()> {
        let deadline = self.clock.now() + timeout;
        self.reconnect_if_forked()?;
        self.begin_close();
        while self.core.core().is_updating() && self.clock.now() < deadline {
            self.next_event(deadline.since(self.clock.now()).min(CLOSE_POLL_INTERVAL))?;
        }
        Ok(())
    }

    /// Does I/O without blocking, and returns all completed operations.
    pub fn poll(&mut self) -> io::Result<Vec<Completion>> {
        // Edge-triggered event loops rely on the socket being drained.
        self.can_skip_receive = false;
        while self.turn()? {}
        Ok(std::mem::take(&mut self.completed))
    }

    /// Sends all submitted requests.
    pub fn flush(&mut self) -> io::Result<()> {
        self.reconnect_if_forked()?;
        let now = self.clock.now();
        self.drain_outputs(now)
    }

    /// Returns the protocol state machine.
    pub fn core(&self) -> &Endpoint {
        &self.core
    }

    pub(super) fn session_until(&self) -> Option<Instant> {
        // The session is the parent's, which may close it at any time.
        if self.link.origin.is_inherited() {
            return None;
        }
        self.core.session_until()
    }

    /// Returns why the client isn't receiving replies.
    pub fn last_error(&self) -> LastError {
        self.core.last_error(self.clock.now())
    }

    pub(super) fn socket_counters(&self) -> SocketCounters {
        self.link.datapath.inner().counters(SOCKET)
    }

    /// Returns the current time on the clock of [`Completion::submitted`].
    pub fn now(&self) -> Instant {
        self.clock.now()
    }

    pub(super) fn waker(&self) -> Waker {
        self.waker.handle()
    }

    /// Returns the descriptor that an external event loop should poll for readability. Fails in a
    /// forked child that hasn't reconnected yet, or if the datapath has none.
    pub fn socket(&self) -> io::Result<BorrowedFd<'_>> {
        const MESSAGE: &str = "the datapath has no descriptor for an event loop; set datapath = \
                           \"auto\" for this client";
        if self.link.origin.is_inherited() {
            return Err(io::Error::other(
                "the client's socket belongs to the parent process; after a fork, call `poll` \
                 before `socket`",
            ));
        }
        self.link
            .datapath
            .inner()
            .descriptor(SOCKET)
            .ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, MESSAGE))
    }

    /// Returns how soon an external event loop must call `poll`, even if nothing arrives.
    pub fn poll_after(&self) -> Duration {
        if self.completed.is_empty() && !self.link.origin.is_inherited() {
            self.next_wakeup().since(self.clock.now())
        } else {
            Duration::ZERO
        }
    }

    /// Receives and sends once. Returns whether more datagrams may be waiting.
    fn turn(&mut self) -> io::Result<bool> {
        self.reconnect_if_forked()?;

        // Skipping the read gets the request out one system call sooner. The next turn picks up
        // anything that has arrived.
        let budget = if self.can_skip_receive && self.clock.now() < self.next_timer_at {
            0
        } else {
            RECEIVE_BUDGET
        };
        let count = self
            .link
            .datapath
            .receive(SOCKET, budget, &mut self.received)?;
        let may_have_more = count >= RECEIVE_BUDGET;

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

        // Drain the socket before handling timeouts, so that a queued reply doesn't count as late.
        if budget > 0 && !may_have_more && now >= self.next_timer_at {
            self.core.handle_timeout(now);
        }

        if let Some(frontend) = self.link.network_changes.refresh(now, &mut self.core)
            && let Some(protector) = self.link.datapath.protector_mut()
        {
            protector.set_frontend(frontend);
            if let Some(key) = &mut self.key {
                key.set_frontend(frontend);
            }
        }

        self.drain_outputs(now)?;
        Ok(may_have_more)
    }

    fn update_key(&mut self, now: Instant) {
        if let Some(key) = &mut self.key
            && let Some(new_protector) = key.update(now, &mut self.core)
            && let Some(protector) = self.link.datapath.protector_mut()
        {
            *protector = new_protector;
        }
    }

    fn drain_outputs(&mut self, now: Instant) -> io::Result<()> {
        self.can_skip_receive = false;
        self.update_key(now);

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
                        tracer.on_completed(now, self.core.core().cluster(), &completion);
                    }
                    self.completed.push(completion);
                }
                EndpointOutput::Timeout(deadline, _) => {
                    self.next_timer_at = self
                        .key
                        .as_ref()
                        .map_or(deadline, |key| deadline.min(key.next_deadline()));
                    return self.link.datapath.transmit(&mut self.transmit);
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
        // `completions` reports a failure.
        _ = self.reconnect_if_forked();
        call(&mut self.core, self.clock.now());
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move { self.wait(timeout) })
    }
}
