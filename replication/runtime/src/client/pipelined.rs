//! A client with many operations in flight on one socket.

use std::collections::BTreeSet;
use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_core::Position;
use hovercraft_core::client::{CallError, CallErrorKind, LastError};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::{Interface, Service};
use r2p2::client::{Class, ClientCounters, Notification, Ticket};
use r2p2::{Address, Instant};
use r2p2_udp::Waker;
use r2p2_udp::datapath::SocketCounters;

use super::connection::Connection;
use super::{ConnectError, Waiter, decode_event, decode_reply, encode_idempotent};

/// The result of a [`PipelinedClient`] operation. Every ticket gets exactly one.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Completion<R = Bytes> {
    /// The ticket returned by [`submit`](PipelinedClient::submit).
    pub ticket: Ticket,
    /// The reply, or why there is none.
    pub result: Result<R, CallError>,
    /// The node that answered, if any.
    pub from: Option<Address>,
    /// How many times the request was sent. Sending to several nodes at once counts as one attempt.
    pub attempts: u32,
    /// When the operation was submitted, on the clock of [`PipelinedClient::now`].
    pub submitted: Instant,
}

/// A client for the service `S` with many operations in flight.
///
/// [`submit`](Self::submit) only queues an operation. I/O happens in [`wait`](Self::wait),
/// [`poll`](Self::poll) and [`flush`](Self::flush), and small operations submitted between those
/// calls are bundled into one request.
///
/// # Order
/// Writes execute in the order of `submit`, unless you turn off [`ClientOptions::ordered`]. Later
/// ones continue after a reply, even an error, and after [`cancel`](Self::cancel). If the client
/// gives up on a write, for example after its timeout, all later outstanding ones fail with it, and
/// none of them runs unless it does. Reads may overtake writes and each other.
///
/// ```no_run
/// # mod hovercraft { pub use {hovercraft_config as config, hovercraft_runtime::client}; }
/// use hovercraft::client::PipelinedClient;
/// use hovercraft::config::ClusterConfig;
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let options = ClusterConfig::default().client_options();
/// let mut client = PipelinedClient::<bytes::Bytes>::connect(&options)?;
/// for _ in 0..100 {
///     client.submit(b"increment")?;
/// }
/// while client.outstanding() > 0 {
///     for completion in client.wait(Duration::from_secs(1))? {
///         println!("{:?}: {:?}", completion.ticket, completion.result?);
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct PipelinedClient<S = Bytes> {
    connection: Connection,
    cancelled: BTreeSet<Ticket>,
    /// How many failures of ordered writes the caller has been told of, or `None` without order.
    known_failures: Option<u64>,
    interface: PhantomData<fn() -> S>,
}

impl<S: Interface> PipelinedClient<S> {
    /// Opens a socket without contacting the cluster, which happens on the first operation.
    ///
    /// # Errors
    /// Fails if the key file is unusable, no socket can send to the cluster, or the encoding
    /// doesn't support one of the types of `S`.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        Ok(Self {
            connection: Connection::open_for::<S>(options)?,
            cancelled: BTreeSet::new(),
            known_failures: options.ordered.then_some(0),
            interface: PhantomData,
        })
    }

    /// Queues an operation. Exactly one completion will carry the returned ticket.
    ///
    /// [`classify`](Interface::classify) decides whether it is sent as a read or a write.
    ///
    /// # Errors
    /// [`QueueFull`](CallErrorKind::QueueFull) if too many operations are waiting, or if earlier
    /// ordered writes are stuck or have failed. Also
    /// [`RequestTooLarge`](CallErrorKind::RequestTooLarge). The operation isn't executed and
    /// produces no completion.
    pub fn submit(&mut self, request: &S::Request) -> Result<Ticket, CallError> {
        let class = S::classify(request);
        let body = S::try_encode_request(request)?;
        self.enqueue(class, body)
    }

    fn enqueue(&mut self, class: Class, body: Bytes) -> Result<Ticket, CallError> {
        match self.known_failures {
            Some(known) if class == Class::Write => {
                let reason = "an earlier write has failed; take its completion first";
                let refusal = (CallErrorKind::QueueFull, reason);
                self.connection.submit_ordered(body, known, refusal)
            }
            _ if class == Class::Read
                && let Some(waiter) = Waiter::current() =>
            {
                self.connection.submit_waiting(body, &waiter)
            }
            _ => self.connection.submit(class, body),
        }
    }

    /// Cancels an operation, and returns whether it was still in flight.
    ///
    /// If so, it completes as [`Cancelled`](CallErrorKind::Cancelled), and the error says
    /// whether it may have been executed. The cluster can still execute it until it processes
    /// another request that this client sent after all earlier operations had ended.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        let was_in_flight = self.connection.cancel(ticket);
        if was_in_flight {
            self.cancelled.insert(ticket);
        }
        was_in_flight
    }

    /// Returns the log position of this client's latest reply, or the default if there is none yet.
    ///
    /// A replica at this position has applied every write for which this client received a reply,
    /// or an error with [`Executed::Yes`](super::Executed::Yes). Behind a router there is no shared
    /// log, so the position stays at the default.
    pub fn position(&self) -> Position {
        self.connection.core().position()
    }

    /// Waits for `ticket`, which must be the only operation in flight.
    pub(super) fn wait_for_reply(&mut self, ticket: Ticket) -> Result<S::Reply, CallError> {
        let find = |completed: Vec<r2p2::client::Completion>| {
            completed
                .into_iter()
                .find(|completion| completion.ticket == ticket)
        };

        loop {
            // The endpoint times out operations itself, so this timeout is arbitrary.
            match self.connection.wait(Duration::from_secs(60)) {
                Ok(completed) => {
                    let Some(completion) = find(completed) else {
                        continue;
                    };
                    if let Some(waiter) = Waiter::current() {
                        waiter.record(self.now(), &completion);
                    }
                    return self
                        .connection
                        .result(completion.outcome)
                        .and_then(decode_reply::<S>);
                }
                Err(error) => {
                    let Some(completion) = find(self.connection.cancel_and_collect([ticket]))
                    else {
                        continue;
                    };
                    let reason = format!("the client's socket failed: {error}");
                    return self
                        .connection
                        .result_of_cancelled(completion.outcome, CallErrorKind::Cancelled, &reason)
                        .and_then(decode_reply::<S>);
                }
            }
        }
    }

    /// Converts raw completions into the application's, with decoded replies.
    fn decode_completions(
        &mut self,
        completed: Vec<r2p2::client::Completion>,
    ) -> Vec<Completion<S::Reply>> {
        if let Some(known) = &mut self.known_failures {
            *known = self.connection.ordered_failures();
        }

        let decode = |completion: r2p2::client::Completion| {
            let ticket = completion.ticket;
            let cancelled = |reason| {
                let outcome = completion.outcome.clone();
                self.connection
                    .result_of_cancelled(outcome, CallErrorKind::Cancelled, reason)
            };
            let result = if !self.cancelled.is_empty() && self.cancelled.remove(&ticket) {
                cancelled("the caller has cancelled it")
            } else if self.connection.is_inherited(ticket) {
                cancelled("it was submitted before a fork, so its reply goes to the parent process")
            } else {
                self.connection.result(completion.outcome)
            };

            Completion {
                ticket,
                result: result.and_then(decode_reply::<S>),
                from: completion.from,
                attempts: completion.attempts,
                submitted: completion.submitted,
            }
        };
        completed.into_iter().map(decode).collect()
    }

    /// Waits up to `timeout` for an operation to complete, and returns all that have.
    ///
    /// Returns early, possibly with nothing, if the [`waker`](Self::waker) is used or a signal
    /// handler runs.
    ///
    /// # Errors
    /// Fails on a socket error. Operations in flight stay in flight.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<Vec<Completion<S::Reply>>> {
        let completed = self.connection.wait(timeout)?;
        Ok(self.decode_completions(completed))
    }

    /// Waits up to `timeout` for an event from the service.
    ///
    /// Completions that arrive in the meantime are kept for the next [`wait`](Self::wait). Returns
    /// `None` early if the [`waker`](Self::waker) is used.
    pub fn next_event(&mut self, timeout: Duration) -> io::Result<Option<Notification<S::Event>>> {
        Ok(self.connection.next_event(timeout)?.map(decode_event::<S>))
    }

    /// Closes the session, so that the service learns immediately that this client is gone.
    ///
    /// Waits up to `timeout` for confirmation, dropping any events that arrive in the meantime. The
    /// next operation opens a new session.
    pub fn close(&mut self, timeout: Duration) -> io::Result<()> {
        self.connection.close(timeout)
    }

    /// Returns the time until which the session can't expire, even if the client loses contact with
    /// all nodes.
    ///
    /// The cluster may still [evict](hovercraft_core::SessionEnd::Evicted) the session earlier.
    ///
    /// The time is on the clock of [`now`](Self::now). Returns `None` if there is no session or no
    /// [`session_expiry`](ClientOptions::session_expiry). A forked child doesn't have its parent's
    /// session.
    pub fn session_until(&self) -> Option<Instant> {
        self.connection.session_until()
    }

    /// Returns the client's best explanation for not receiving replies.
    ///
    /// Call this after [`Notification::ContactLost`] or while operations are pending. A
    /// [`CallError`] already includes it.
    pub fn last_error(&self) -> LastError {
        self.connection.last_error()
    }

    /// Sends and receives without blocking, and returns all completed operations.
    pub fn poll(&mut self) -> io::Result<Vec<Completion<S::Reply>>> {
        let completed = self.connection.poll()?;
        Ok(self.decode_completions(completed))
    }

    /// Sends all submitted requests.
    pub fn flush(&mut self) -> io::Result<()> {
        self.connection.flush()
    }

    /// Returns the next event, if one has arrived. The next [`flush`](Self::flush) or
    /// [`poll`](Self::poll) acknowledges it.
    pub fn poll_event(&mut self) -> Option<Notification<S::Event>> {
        self.connection.poll_event().map(decode_event::<S>)
    }

    /// Returns the socket, for use in your own event loop.
    ///
    /// Call [`poll`](Self::poll) when it becomes readable or [`poll_after`](Self::poll_after)
    /// elapses.
    ///
    /// # Errors
    /// Fails if the datapath has no descriptor, but the built-in ones always do. A forked child
    /// gets a new socket, so there this fails until you have called [`poll`](Self::poll).
    pub fn socket(&self) -> io::Result<std::os::fd::BorrowedFd<'_>> {
        self.connection.socket()
    }

    /// Returns how soon you must call [`poll`](Self::poll), even if nothing arrives.
    pub fn poll_after(&self) -> Duration {
        self.connection.poll_after()
    }

    /// Returns the number of operations submitted but not yet completed.
    pub fn outstanding(&self) -> usize {
        self.connection.core().outstanding()
    }

    /// Returns whether operations are queuing in the client because the group or network is at
    /// capacity.
    ///
    /// Treat this as backpressure, and slow down your source of requests if you can.
    pub fn is_held_back(&self) -> bool {
        self.connection.core().is_held_back()
    }

    /// Returns the client's counters.
    pub fn counters(&self) -> &ClientCounters {
        self.connection.core().counters()
    }

    /// Returns the epoch of the membership in use, or 0 while still using the initial addresses.
    pub fn epoch(&self) -> u64 {
        self.connection.core().epoch()
    }

    /// Returns the known nodes and their unicast request addresses.
    pub fn nodes(&self) -> &[(NodeId, Address)] {
        self.connection.core().nodes()
    }

    /// Returns the socket's counters.
    pub fn socket_counters(&self) -> SocketCounters {
        self.connection.socket_counters()
    }

    /// Returns the current time on the clock of [`Completion::submitted`] and
    /// [`session_until`](Self::session_until), which keeps running while the machine is suspended.
    pub fn now(&self) -> Instant {
        self.connection.now()
    }

    /// Returns a handle that interrupts [`wait`](Self::wait) from any thread.
    pub fn waker(&self) -> Waker {
        self.connection.waker()
    }
}

impl<S: Service> PipelinedClient<S> {
    /// Like [`submit`](Self::submit), but executes a write only once per `key`. See
    /// [`Client::call_idempotent`](super::Client::call_idempotent).
    ///
    /// # Errors
    /// As for [`submit`](Self::submit), or if the key is invalid.
    pub fn submit_idempotent(
        &mut self,
        key: &str,
        request: &S::Request,
    ) -> Result<Ticket, CallError> {
        let class = <S as Service>::classify(request);
        let body = encode_idempotent::<S>(key, request)?;
        self.enqueue(class, body)
    }
}

impl PipelinedClient<Bytes> {
    /// Queues raw bytes with an explicit class, whereas [`submit`](Self::submit) always sends them
    /// as a write.
    ///
    /// See [`Interface::classify`] for what the class means.
    pub fn submit_as(&mut self, class: Class, request: &[u8]) -> Result<Ticket, CallError> {
        let body = Bytes::copy_from_slice(request);
        self.enqueue(class, body)
    }
}
