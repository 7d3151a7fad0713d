//! A client that runs one operation at a time.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_core::Position;
use hovercraft_core::service::{Interface, Service};
use r2p2::Instant;
use r2p2::client::{Class, ClientCounters, Event};

use super::{CallError, ConnectError, LastError, PipelinedClient};

/// A client of the service `S` that makes one call at a time. Each call blocks until it has ended,
/// for [`ClientOptions::timeout`] at most.
///
/// The client follows changes of leader and members by itself. If the leader fails, the client
/// retransmits the request until the new leader has it executed. The cluster executes it only once.
#[derive(Debug)]
pub struct Client<S = Bytes> {
    pipelined: PipelinedClient<S>,
}

impl<S: Interface> Client<S> {
    /// Opens a socket and sends nothing yet. The first call shows whether the cluster answers.
    ///
    /// # Errors
    /// If the key file cannot be used, no socket can send to the cluster, or the encoding does not
    /// support a type of `S`.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        PipelinedClient::connect(options).map(|pipelined| Self { pipelined })
    }

    /// Sends a request, and waits for the reply. [`classify`](Interface::classify) decides whether
    /// it is sent as a read or as a write.
    ///
    /// # Errors
    /// If there is no reply. [`CallError::executed`] says whether the request was executed anyway.
    pub fn call(&mut self, request: &S::Request) -> Result<S::Reply, CallError> {
        let ticket = self.pipelined.submit(request)?;
        self.pipelined.finish(ticket)
    }

    /// Returns the position in the log of this client's latest reply, or the default before the
    /// first.
    ///
    /// A replica that has reached it has executed every write for which this client has received a
    /// reply or an error with [`Executed::Yes`](super::Executed::Yes). Behind a router there is no
    /// common log, so the position stays the default.
    pub fn position(&self) -> Position {
        self.pipelined.position()
    }

    /// Waits for at most `timeout` until the service has sent a message. See
    /// [`PipelinedClient::next_event`].
    ///
    /// # Errors
    /// If the socket has failed.
    pub fn next_event(&mut self, timeout: Duration) -> io::Result<Option<Event<S::Event>>> {
        self.pipelined.next_event(timeout)
    }

    /// Ends the session. See [`PipelinedClient::close`].
    ///
    /// # Errors
    /// If the socket has failed.
    pub fn close(&mut self, timeout: Duration) -> io::Result<()> {
        self.pipelined.close(timeout)
    }

    /// Time until which the session certainly exists. See [`PipelinedClient::session_until`].
    pub fn session_until(&self) -> Option<Instant> {
        self.pipelined.session_until()
    }

    /// Current time on the clock of [`session_until`](Self::session_until).
    pub fn now(&self) -> Instant {
        self.pipelined.now()
    }

    /// Why the client gets no replies, as far as it can see. Call this after
    /// [`Event::ContactLost`]; a [`CallError`] already includes it.
    pub fn last_error(&self) -> LastError {
        self.pipelined.last_error()
    }

    /// Counters of the client.
    pub fn counters(&self) -> &ClientCounters {
        self.pipelined.counters()
    }

    /// Epoch (sequence number) of the membership that the client uses, or 0 while it uses the
    /// initial addresses.
    pub fn epoch(&self) -> u64 {
        self.pipelined.epoch()
    }
}

impl<S: Service> Client<S> {
    /// Like [`call`](Self::call), but the cluster executes a write only once for each `key`,
    /// whichever client sends it. Every retry gets the reply of that execution.
    ///
    /// Use this to retry a write after [`Executed::Maybe`](super::Executed::Maybe), even from
    /// another process or with HTTP's `Idempotency-Key` header. A read ignores its key.
    ///
    /// - A key has 1 to 255 printable ASCII characters. Choose one for each logical operation, such
    ///   as an order number or a UUID.
    /// - A retry must encode to the same bytes, so the request must not contain a `HashMap` or
    ///   `HashSet`.
    /// - Idempotency keys belong to the client key that has used them. Clients with another client
    ///   key do not share them.
    /// - The cluster remembers a key for 24 hours, and at most 65,536 keys with 16 MiB of replies.
    ///   Beyond that, it forgets the oldest ones of the client key that has the most. A retry with
    ///   a forgotten key is executed again.
    /// - A repeated reply describes the first execution. If that has granted a lock to another
    ///   session, the lock does not move to this one.
    ///
    /// # Errors
    /// As for [`call`](Self::call), or if the key is invalid or was used for a different request.
    /// [`CallError::executed`] describes only this call. After one `Maybe`, a later `No` does not
    /// rule out that the earlier call was executed.
    pub fn call_idempotent(
        &mut self,
        key: &str,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        let ticket = self.pipelined.submit_idempotent(key, request)?;
        self.pipelined.finish(ticket)
    }
}

impl Client<Bytes> {
    /// Like [`call`](Self::call), which sends raw bytes as a write, but with an explicit class. See
    /// [`Interface::classify`] for its effect.
    ///
    /// # Errors
    /// As for [`call`](Self::call).
    pub fn call_as(&mut self, class: Class, request: &[u8]) -> Result<Bytes, CallError> {
        let ticket = self.pipelined.submit_as(class, request)?;
        self.pipelined.finish(ticket)
    }
}
