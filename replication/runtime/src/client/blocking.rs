//! A client that runs one operation at a time.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_core::Position;
use hovercraft_core::service::{Interface, Service};
use r2p2::Instant;
use r2p2::client::{Class, ClientCounters, Notification};

use super::{CallError, ConnectError, LastError, PipelinedClient};

/// A blocking client for the service `S` that makes one call at a time.
///
/// Each call blocks for at most [`ClientOptions::timeout`]. Leader and membership changes are
/// handled automatically: if the leader fails, the client retransmits the request to its successor,
/// and the cluster still executes it only once.
#[derive(Debug)]
pub struct Client<S = Bytes> {
    pipelined: PipelinedClient<S>,
}

impl<S: Interface> Client<S> {
    /// Opens a socket without contacting the cluster, which happens on the first call.
    ///
    /// # Errors
    /// Fails if the key file is unusable, no socket can send to the cluster, or the encoding
    /// doesn't support one of the types of `S`.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        let options = ClientOptions {
            ordered: false,
            ..options.clone()
        };
        PipelinedClient::connect(&options).map(|pipelined| Self { pipelined })
    }

    /// Sends a request and waits for the reply.
    ///
    /// [`classify`](Interface::classify) decides whether it is sent as a read or a write.
    ///
    /// # Errors
    /// Fails if there is no reply. [`CallError::executed`] tells you whether the request was
    /// executed anyway.
    pub fn call(&mut self, request: &S::Request) -> Result<S::Reply, CallError> {
        let ticket = self.pipelined.submit(request)?;
        self.pipelined.wait_for_reply(ticket)
    }

    /// Returns the log position of this client's latest reply, or the default if there is none yet.
    ///
    /// A replica at this position has applied every write for which this client received a reply,
    /// or an error with [`Executed::Yes`](super::Executed::Yes). Behind a router there is no shared
    /// log, so the position stays at the default.
    pub fn position(&self) -> Position {
        self.pipelined.position()
    }

    /// Waits up to `timeout` for an event from the service. See [`PipelinedClient::next_event`].
    pub fn next_event(&mut self, timeout: Duration) -> io::Result<Option<Notification<S::Event>>> {
        self.pipelined.next_event(timeout)
    }

    /// Closes the session. See [`PipelinedClient::close`].
    pub fn close(&mut self, timeout: Duration) -> io::Result<()> {
        self.pipelined.close(timeout)
    }

    /// Returns the time until which the session can't expire. See
    /// [`PipelinedClient::session_until`].
    pub fn session_until(&self) -> Option<Instant> {
        self.pipelined.session_until()
    }

    /// Returns the current time on the clock used by [`session_until`](Self::session_until), which
    /// keeps running while the machine is suspended.
    pub fn now(&self) -> Instant {
        self.pipelined.now()
    }

    /// Returns the client's best explanation for not receiving replies.
    ///
    /// Call this after [`Notification::ContactLost`]. A [`CallError`] already includes it.
    pub fn last_error(&self) -> LastError {
        self.pipelined.last_error()
    }

    /// Returns the client's counters.
    pub fn counters(&self) -> &ClientCounters {
        self.pipelined.counters()
    }

    /// Returns the epoch of the membership in use, or 0 while still using the initial addresses.
    pub fn epoch(&self) -> u64 {
        self.pipelined.epoch()
    }
}

impl<S: Service> Client<S> {
    /// Like [`call`](Self::call), but executes a write only once per `key`, whichever client sends
    /// it.
    ///
    /// Every retry gets the reply of that one execution. Use this to retry a write after
    /// [`Executed::Maybe`](super::Executed::Maybe), even from another process or through HTTP's
    /// `Idempotency-Key` header. Reads ignore the key.
    ///
    /// - A key is 1 to 255 printable ASCII characters. Use one per logical operation, such as an
    ///   order number or a UUID.
    /// - A retry must encode to the same bytes, so the request must not contain a `HashMap` or
    ///   `HashSet`.
    /// - Idempotency keys are scoped to the client key, so clients with different client keys don't
    ///   share them.
    /// - The cluster remembers a key for at least two minutes, and for 24 hours while there is
    ///   space. A later retry is executed again. Rather than forget a younger key, the cluster
    ///   refuses new ones as [`Overloaded`](super::CallErrorKind::Overloaded).
    /// - A replayed reply describes the first execution. If that granted a lock to another session,
    ///   the lock doesn't move to this one.
    ///
    /// # Errors
    /// As for [`call`](Self::call), or if the key is invalid or was used for a different request.
    /// [`CallError::executed`] describes only this call, so a `No` after an earlier `Maybe` doesn't
    /// rule out that the earlier call was executed.
    pub fn call_idempotent(
        &mut self,
        key: &str,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        let ticket = self.pipelined.submit_idempotent(key, request)?;
        self.pipelined.wait_for_reply(ticket)
    }
}

impl Client<Bytes> {
    /// Sends raw bytes with an explicit class, whereas [`call`](Self::call) always sends them as a
    /// write.
    ///
    /// See [`Interface::classify`] for what the class means.
    pub fn call_as(&mut self, class: Class, request: &[u8]) -> Result<Bytes, CallError> {
        let ticket = self.pipelined.submit_as(class, request)?;
        self.pipelined.wait_for_reply(ticket)
    }
}
