//! A client that runs one operation at a time.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_core::service::Interface;
use r2p2::Instant;
use r2p2::client::{ClientCounters, Completion, Event, Kind, Outcome, SubmitError, Ticket};

use super::{ConnectError, LastError, PipelinedClient};

/// A client of the service `S` that runs one operation at a time. Each call returns when its
/// operation has ended, after [`ClientOptions::give_up`] at the latest.
///
/// The client follows changes of leader and members by itself. If the leader fails, the client
/// retransmits the operation until the new leader has it executed. The group executes it only once.
#[derive(Debug)]
pub struct Client<S = Bytes> {
    pipelined: PipelinedClient<S>,
}

impl<S: Interface> Client<S> {
    /// Opens a socket and sends nothing yet. The first operation shows whether the group answers.
    ///
    /// # Errors
    /// If no socket can send to the group, or if the encoding does not support a type of `S`.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        PipelinedClient::connect(options).map(|pipelined| Self { pipelined })
    }

    /// Sends a request that may change the service's state, and waits for the outcome.
    pub fn write(&mut self, request: &S::Request) -> Outcome<S::Reply> {
        self.outcome(Kind::Write, request)
    }

    /// Sends a request that only reads, and waits for the outcome.
    ///
    /// The service alone decides whether a request is a read; this method only gives a hint to
    /// gateways and routers. If direct reads are enabled and the group is busy, the request first
    /// goes to a single node, which answers without a log entry. A request that turns out to be a
    /// write then takes one timeout longer.
    pub fn read(&mut self, request: &S::Request) -> Outcome<S::Reply> {
        self.outcome(Kind::Read, request)
    }

    /// Runs an operation like [`Client::write`] and [`Client::read`], and returns the details of
    /// its completion.
    ///
    /// # Errors
    /// [`SubmitError::TooLarge`] if the request exceeds the limit.
    pub fn run(&mut self, kind: Kind, request: &S::Request) -> Result<Completion<S::Reply>, SubmitError> {
        let ticket = self.pipelined.submit(kind, request)?;
        Ok(self.complete(ticket))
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

    /// Why the client gets no replies, as far as it can see. Call this after an operation has ended
    /// without one, or after [`Event::ContactLost`].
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

    fn outcome(&mut self, kind: Kind, request: &S::Request) -> Outcome<S::Reply> {
        match self.run(kind, request) {
            Ok(completion) => completion.outcome,
            Err(SubmitError::TooLarge { limit, .. }) => Outcome::TooLarge { limit },
            // A single operation never exceeds the limit of operations in flight.
            Err(SubmitError::Full { .. }) => unreachable!("no other operation is in flight"),
        }
    }

    fn complete(&mut self, ticket: Ticket) -> Completion<S::Reply> {
        loop {
            // The core ends every operation by itself, so the timeout of a single wait does not
            // matter.
            let completed = self.pipelined.wait(Duration::from_secs(60)).unwrap_or_else(|error| {
                tracing::warn!(%error, "the client's socket has failed");
                self.pipelined.give_up(ticket)
            });
            // Operations that were given up earlier may complete here too.
            if let Some(completion) = completed.into_iter().find(|completion| completion.ticket == ticket) {
                return completion;
            }
        }
    }
}
