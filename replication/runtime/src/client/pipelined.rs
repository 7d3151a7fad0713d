//! A client with many operations in flight on one socket.

use std::collections::BTreeSet;
use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_core::Position;
use hovercraft_core::client::{CallError, LastError};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::{Interface, Service};
use r2p2::client::{Class, ClientCounters, Event, Ticket};
use r2p2::{Address, Instant};
use r2p2_udp::Waker;
use r2p2_udp::datapath::SocketCounters;

use super::connection::Connection;
use super::{ConnectError, decode_event, decode_reply, encode_idempotent};

/// The end of an operation of a [`PipelinedClient`]. Every ticket gets exactly one.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Completion<R = Bytes> {
    /// The ticket that [`submit`](PipelinedClient::submit) has returned.
    pub ticket: Ticket,
    /// The reply, or the reason why there is none.
    pub result: Result<R, CallError>,
    /// The node that has answered, or `None` if none has.
    pub from: Option<Address>,
    /// How often the request was sent. Copies sent to several nodes at the same time count once.
    pub attempts: u32,
    /// When the operation was submitted, on the clock of [`PipelinedClient::now`].
    pub submitted: Instant,
}

/// A client of the service `S` with many operations in flight.
///
/// [`submit`](Self::submit) only queues a request. The client sends requests and receives replies
/// in [`wait`](Self::wait), [`poll`](Self::poll) and [`flush`](Self::flush). Short operations that
/// are submitted in between share a request. The group may execute operations in flight in any
/// order. To execute one operation after another, submit it after the other has completed.
///
/// ```no_run
/// # mod hovercraft { pub use {hovercraft_config as config, hovercraft_runtime::client}; }
/// use hovercraft::client::PipelinedClient;
/// use hovercraft::config::ClusterConfig;
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut client = PipelinedClient::<bytes::Bytes>::connect(&ClusterConfig::default().client_options())?;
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
    /// The cancelled operations whose completions have not been returned yet.
    cancelled: BTreeSet<Ticket>,
    interface: PhantomData<fn() -> S>,
}

impl<S: Interface> PipelinedClient<S> {
    /// Opens a socket and sends nothing yet. The first operation shows whether the cluster answers.
    ///
    /// # Errors
    /// If the key file cannot be used, no socket can send to the cluster, or the encoding does not
    /// support a type of `S`.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        Ok(Self {
            connection: Connection::open_for::<S>(options)?,
            cancelled: BTreeSet::new(),
            interface: PhantomData,
        })
    }

    /// Queues an operation. Exactly one completion will have the returned ticket.
    /// [`classify`](Interface::classify) decides whether it is sent as a read or as a write.
    ///
    /// # Errors
    /// [`QueueFull`](super::CallErrorKind::QueueFull) if too many operations are waiting, or
    /// [`RequestTooLarge`](super::CallErrorKind::RequestTooLarge). The operation is not executed,
    /// and gets no completion.
    pub fn submit(&mut self, request: &S::Request) -> Result<Ticket, CallError> {
        Ok(self
            .connection
            .submit(S::classify(request), S::encode_request(request))?)
    }

    /// Cancels an operation, and returns whether it was still in flight. It then completes as
    /// [`Cancelled`](super::CallErrorKind::Cancelled), with an error that says whether it may have
    /// been executed.
    ///
    /// The cluster may still execute it until it has processed a further request of this client,
    /// sent after all earlier operations have ended.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        let was_in_flight = self.connection.cancel(ticket);
        if was_in_flight {
            self.cancelled.insert(ticket);
        }
        was_in_flight
    }

    /// Returns the position in the log of this client's latest reply, or the default before the
    /// first.
    ///
    /// A replica that has reached it has executed every write for which this client has received a
    /// reply or an error with [`Executed::Yes`](super::Executed::Yes). Behind a router there is no
    /// common log, so the position stays the default.
    pub fn position(&self) -> Position {
        self.connection.core().position()
    }

    /// Waits until the only operation in flight has ended.
    pub(super) fn finish(&mut self, ticket: Ticket) -> Result<S::Reply, CallError> {
        let outcome_in = |completed: Vec<r2p2::client::Completion>| {
            completed
                .into_iter()
                .find(|completion| completion.ticket == ticket)
                .map(|completion| completion.outcome)
        };
        loop {
            // The core ends every operation by itself, so the timeout of a single wait does not
            // matter.
            match self.connection.wait(Duration::from_secs(60)) {
                Ok(completed) => {
                    let Some(outcome) = outcome_in(completed) else {
                        continue;
                    };
                    return self.connection.result(outcome).and_then(decode_reply::<S>);
                }
                Err(error) => {
                    let Some(outcome) = outcome_in(self.connection.give_up([ticket])) else {
                        continue;
                    };
                    let reason = format!("the client's socket has failed: {error}");
                    return self
                        .connection
                        .result_of_cancelled(outcome, &reason)
                        .and_then(decode_reply::<S>);
                }
            }
        }
    }

    /// Converts the transport's completions to those of the application.
    fn decode(&mut self, completed: Vec<r2p2::client::Completion>) -> Vec<Completion<S::Reply>> {
        let decode = |r2p2::client::Completion {
                          ticket,
                          outcome,
                          from,
                          attempts,
                          submitted,
                          ..
                      }| {
            let result = if !self.cancelled.is_empty() && self.cancelled.remove(&ticket) {
                self.connection
                    .result_of_cancelled(outcome, "the caller has cancelled it")
            } else {
                self.connection.result(outcome)
            };
            Completion {
                ticket,
                result: result.and_then(decode_reply::<S>),
                from,
                attempts,
                submitted,
            }
        };
        completed.into_iter().map(decode).collect()
    }

    /// Waits for at most `timeout` until an operation is complete, and returns all complete
    /// operations.
    ///
    /// The wait also ends, perhaps with an empty result, when the handle from
    /// [`PipelinedClient::waker`] is used or a signal handler has run.
    ///
    /// # Errors
    /// If the socket has failed. Operations in flight stay in flight.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<Vec<Completion<S::Reply>>> {
        let completed = self.connection.wait(timeout)?;
        Ok(self.decode(completed))
    }

    /// Waits for at most `timeout` until the service has sent a message, and returns it.
    /// Completions that arrive meanwhile are returned by the next [`wait`](Self::wait).
    ///
    /// The wait also ends without an event when the handle from [`PipelinedClient::waker`] is used.
    ///
    /// # Errors
    /// If the socket has failed.
    pub fn next_event(&mut self, timeout: Duration) -> io::Result<Option<Event<S::Event>>> {
        Ok(self.connection.next_event(timeout)?.map(decode_event::<S>))
    }

    /// Ends the session, so that the service knows at once that this client is gone. Waits for at
    /// most `timeout` until the group has confirmed it, and drops the events that arrive meanwhile.
    /// The next operation opens another session.
    ///
    /// # Errors
    /// If the socket has failed.
    pub fn close(&mut self, timeout: Duration) -> io::Result<()> {
        self.connection.close(timeout)
    }

    /// The session certainly exists until this time on the clock of [`now`](Self::now), even if the
    /// client reaches no node any more. `None` without a session or without
    /// [`session_expiry`](ClientOptions::session_expiry).
    pub fn session_until(&self) -> Option<Instant> {
        self.connection.core().session_until()
    }

    /// Why the client gets no replies, as far as it can see. Call this after
    /// [`Event::ContactLost`], or while operations wait; a [`CallError`] already includes it.
    pub fn last_error(&self) -> LastError {
        self.connection.last_error()
    }

    /// Sends and receives without waiting, and returns all complete operations.
    ///
    /// # Errors
    /// If the socket has failed.
    pub fn poll(&mut self) -> io::Result<Vec<Completion<S::Reply>>> {
        let completed = self.connection.poll()?;
        Ok(self.decode(completed))
    }

    /// Sends all submitted requests.
    ///
    /// # Errors
    /// If the socket has failed.
    pub fn flush(&mut self) -> io::Result<()> {
        self.connection.flush()
    }

    /// Returns the next event that has arrived, without waiting. The next [`flush`](Self::flush) or
    /// [`poll`](Self::poll) acknowledges it.
    pub fn poll_event(&mut self) -> Option<Event<S::Event>> {
        self.connection.poll_event().map(decode_event::<S>)
    }

    /// The socket, for a program with an event loop of its own. Call [`poll`](Self::poll) when it
    /// is readable, and after [`poll_after`](Self::poll_after).
    ///
    /// # Errors
    /// If the datapath has no descriptor. The built-in ones always have one.
    pub fn socket(&self) -> io::Result<std::os::fd::BorrowedFd<'_>> {
        self.connection.socket()
    }

    /// Time after which the caller must call [`poll`](Self::poll), even if nothing has arrived.
    pub fn poll_after(&self) -> Duration {
        self.connection.poll_after()
    }

    /// Number of operations that are accepted and not complete.
    pub fn outstanding(&self) -> usize {
        self.connection.core().outstanding()
    }

    /// Whether operations are queued in the client, because the group or the network has no
    /// capacity for them. A program that can slow down its own source of requests should do so
    /// meanwhile.
    pub fn is_held_back(&self) -> bool {
        self.connection.core().is_held_back()
    }

    /// Counters of operations.
    pub fn counters(&self) -> &ClientCounters {
        self.connection.core().counters()
    }

    /// Epoch (sequence number) of the membership that the client uses, or 0 while it uses the
    /// initial addresses.
    pub fn epoch(&self) -> u64 {
        self.connection.core().epoch()
    }

    /// The nodes that the client knows, each with its unicast address for requests.
    pub fn nodes(&self) -> &[(NodeId, Address)] {
        self.connection.core().nodes()
    }

    /// Counters of the socket.
    pub fn socket_counters(&self) -> SocketCounters {
        self.connection.socket_counters()
    }

    /// Current time on the clock of [`Completion::submitted`].
    pub fn now(&self) -> Instant {
        self.connection.now()
    }

    /// Returns a handle that ends a [`wait`](Self::wait) from any thread.
    pub fn waker(&self) -> Waker {
        self.connection.waker()
    }
}

impl<S: Service> PipelinedClient<S> {
    /// Like [`submit`](Self::submit), but the cluster executes a write only once for each `key`.
    /// See [`Client::call_idempotent`](super::Client::call_idempotent).
    ///
    /// # Errors
    /// As for [`submit`](Self::submit), or if the key is invalid.
    pub fn submit_idempotent(
        &mut self,
        key: &str,
        request: &S::Request,
    ) -> Result<Ticket, CallError> {
        Ok(self.connection.submit(
            <S as Service>::classify(request),
            encode_idempotent::<S>(key, request)?,
        )?)
    }
}

impl PipelinedClient<Bytes> {
    /// Like [`submit`](Self::submit), which sends raw bytes as a write, but with an explicit class.
    /// See [`Interface::classify`] for its effect.
    ///
    /// # Errors
    /// As for [`submit`](Self::submit).
    pub fn submit_as(&mut self, class: Class, request: &[u8]) -> Result<Ticket, CallError> {
        Ok(self
            .connection
            .submit(class, Bytes::copy_from_slice(request))?)
    }
}
