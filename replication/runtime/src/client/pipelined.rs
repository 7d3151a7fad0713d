//! A client with many operations in flight on one socket.

use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_core::client::LastError;
use hovercraft_core::id::NodeId;
use hovercraft_core::service::Interface;
use r2p2::client::{ClientCounters, Completion, Event, Kind, SubmitError, Ticket};
use r2p2::{Address, Instant};
use r2p2_udp::Waker;
use r2p2_udp::datapath::SocketCounters;

use super::connection::Connection;
use super::{ConnectError, complete, decode_event};

/// A client of the service `S` with many operations in flight.
///
/// [`submit`](Self::submit) only queues a request. The client sends requests and receives replies
/// in [`wait`](Self::wait), [`poll`](Self::poll) and [`flush`](Self::flush). Short operations that
/// are submitted in between share a request. The group may execute operations in flight in any
/// order. To execute one operation after another, submit it after the
/// other has completed.
///
/// ```no_run
/// # mod hovercraft { pub use {hovercraft_config as config, hovercraft_runtime::client}; }
/// use hovercraft::client::{Kind, PipelinedClient};
/// use hovercraft::config::ClusterConfig;
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut client = PipelinedClient::<bytes::Bytes>::connect(&ClusterConfig::default().client_options())?;
/// for _ in 0..100 {
///     client.submit(Kind::Write, b"increment")?;
/// }
/// while client.outstanding() > 0 {
///     for completion in client.wait(Duration::from_secs(1))? {
///         println!("{:?}: {:?}", completion.ticket, completion.outcome);
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct PipelinedClient<S = Bytes> {
    connection: Connection,
    interface: PhantomData<fn() -> S>,
}

impl<S: Interface> PipelinedClient<S> {
    /// Opens a socket and sends nothing yet. The first operation shows whether the group answers.
    ///
    /// # Errors
    /// If no socket can send to the group, or if the encoding does not support a type of `S`.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        let options = options.with_interface::<S>().map_err(ConnectError::Types)?;
        Ok(Self { connection: Connection::open(&options)?, interface: PhantomData })
    }

    /// Queues an operation. Exactly one completion will have the returned ticket.
    ///
    /// # Errors
    /// Why the operation was not accepted. The client keeps nothing of it.
    pub fn submit(&mut self, kind: Kind, request: &S::Request) -> Result<Ticket, SubmitError> {
        self.connection.submit(kind, S::encode_request(request))
    }

    /// Cancels an operation, and returns whether it was still in flight. The operation still gets a
    /// completion, which says whether it may have been executed.
    ///
    /// The cluster may still execute it until it has processed a further request of this client,
    /// sent after all earlier operations have ended.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        self.connection.cancel(ticket)
    }

    /// Gives up an operation even if the socket has failed, and returns all complete operations.
    pub(super) fn give_up(&mut self, ticket: Ticket) -> Vec<Completion<S::Reply>> {
        self.connection.give_up([ticket]).into_iter().map(complete::<S>).collect()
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
        Ok(self.connection.wait(timeout)?.into_iter().map(complete::<S>).collect())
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
    /// most `timeout` until the group has confirmed it, and drops the events that arrive
    /// meanwhile. The next operation opens another session.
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

    /// Why the client gets no replies, as far as it can see. Call this after an operation has ended
    /// without one, or after [`Event::ContactLost`].
    pub fn last_error(&self) -> LastError {
        self.connection.last_error()
    }

    /// Sends and receives without waiting, and returns all complete operations.
    ///
    /// # Errors
    /// If the socket has failed.
    pub fn poll(&mut self) -> io::Result<Vec<Completion<S::Reply>>> {
        Ok(self.connection.poll()?.into_iter().map(complete::<S>).collect())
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
