//! The connections of the metrics server. One thread serves all of them, so a client that sends
//! nothing, or reads nothing, delays no other client.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use hovercraft_config::keys::{KeyWatch, Keys};
use hovercraft_platform::entropy;
use hovercraft_platform::network::is_own_connection;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::http::{REQUEST_MAX, Request, Response};

/// Maximum number of open connections. A further connection makes the server close the oldest.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// Time after which a connection is closed, whatever its state.
const LIFETIME: Duration = Duration::from_secs(10);
/// Pause after the system has refused to accept a connection, for example because it has run out of
/// file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

const LISTENER: Token = Token(0);
/// Token of the waker that ends the server.
pub(super) const STOP: Token = Token(1);

pub(super) struct Connections {
    poll: Poll,
    listener: TcpListener,
    /// The bearer token that clients have to send for the metrics.
    bearer: Option<String>,
    /// Detects a replaced key file, so that the server derives a new bearer token from it.
    watch: Option<KeyWatch>,
    /// Whether the metrics server listens on a loopback address. Only then may processes of the
    /// same OS user omit the bearer token. On other addresses, a local connection may come from a
    /// proxy that forwards any user's requests.
    is_on_loopback: bool,
    clock: Clock,
    open: BTreeMap<Token, Connection>,
    last_token: Token,
    /// Time at which the metrics server resumes accepting connections. It pauses after an `accept`
    /// call has failed.
    accept_at: Option<Instant>,
}

struct Connection {
    stream: TcpStream,
    /// Whether the client may omit the bearer token: the server listens on loopback, and the client
    /// is a process of this user or of root.
    is_exempt: bool,
    received: Vec<u8>,
    /// The rest of the reply, once the request is complete.
    answer: Option<Vec<u8>>,
    closes_at: Instant,
}

impl Connections {
    /// Creates a server on `listener`. With `keys`, clients need the token derived from them to get
    /// the metrics. On a loopback address, this user and root are exempt.
    pub(super) fn new(
        poll: Poll,
        mut listener: TcpListener,
        keys: Option<(KeyWatch, Keys)>,
    ) -> io::Result<Self> {
        poll.registry()
            .register(&mut listener, LISTENER, Interest::READABLE)?;
        Ok(Self {
            is_on_loopback: listener.local_addr()?.ip().is_loopback(),
            poll,
            listener,
            bearer: keys
                .as_ref()
                .map(|(_, keys)| keys.metrics_token().unwrap_or_else(unknown_token)),
            watch: keys.map(|(watch, _)| watch),
            clock: Clock::new(),
            open: BTreeMap::new(),
            last_token: STOP,
            accept_at: None,
        })
    }

    /// Answers requests until the waker for [`STOP`] is used.
    pub(super) fn serve(mut self, mut reply: impl FnMut(Request) -> Response) {
        let mut events = Events::with_capacity(CONNECTIONS_MAX);
        loop {
            let due = self
                .open
                .values()
                .map(|connection| connection.closes_at)
                .chain(self.accept_at)
                .min();
            let timeout = due.map(|at| at.since(self.clock.now()) + Duration::from_millis(1));
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() != ErrorKind::Interrupted => {
                    tracing::warn!(%error, "the metrics server stops, because it cannot wait for connections");
                    return;
                }
                _ => {}
            }
            let mut accepts = self.accept_at.is_some_and(|at| self.clock.now() >= at);
            for event in &events {
                match event.token() {
                    STOP => return,
                    LISTENER => accepts = true,
                    token => self.advance(token, &mut reply),
                }
            }
            if accepts {
                self.accept(&mut reply);
            }
            let now = self.clock.now();
            self.open.retain(|_, connection| now < connection.closes_at);
        }
    }

    fn accept(&mut self, reply: &mut impl FnMut(Request) -> Response) {
        self.accept_at = None;
        // A file without a token must not open the metrics to all.
        if let Some((_, Some(token))) = self
            .watch
            .as_mut()
            .and_then(|watch| watch.replaced(|keys| Ok(keys.metrics_token())))
        {
            self.bearer = Some(token);
        }
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => self.add(stream, reply),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The client has closed the connection before it was accepted.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::Interrupted | ErrorKind::ConnectionAborted
                    ) => {}
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection for metrics");
                    self.close_oldest();
                    self.accept_at = Some(self.clock.now() + PAUSE);
                    return;
                }
            }
        }
    }

    fn add(&mut self, mut stream: TcpStream, answer: &mut impl FnMut(Request) -> Response) {
        if self.open.len() >= CONNECTIONS_MAX {
            self.close_oldest();
        }
        self.last_token.0 += 1;
        let interest = Interest::READABLE | Interest::WRITABLE;
        if self
            .poll
            .registry()
            .register(&mut stream, self.last_token, interest)
            .is_ok()
        {
            let closes_at = self.clock.now() + LIFETIME;
            let ends = stream
                .local_addr()
                .ok()
                .zip(stream.peer_addr().ok())
                .filter(|_| self.is_on_loopback);
            let is_exempt = ends.is_some_and(|(local, peer)| is_own_connection(local, peer));
            let connection = Connection {
                stream,
                is_exempt,
                received: Vec::new(),
                answer: None,
                closes_at,
            };
            self.open.insert(self.last_token, connection);
            self.advance(self.last_token, answer);
        }
    }

    /// Closes the oldest connection, if possible one without a complete request.
    fn close_oldest(&mut self) {
        let idle = self
            .open
            .iter()
            .find(|(_, connection)| connection.answer.is_none());
        let oldest = idle
            .or_else(|| self.open.first_key_value())
            .map(|(token, _)| *token);
        if let Some(token) = oldest {
            self.open.remove(&token);
        }
    }

    /// Reads the request of a connection and writes the reply, as far as possible without waiting.
    fn advance(&mut self, token: Token, answer: &mut impl FnMut(Request) -> Response) {
        let Some(connection) = self.open.get_mut(&token) else {
            return;
        };
        // An error means that the client has closed the connection.
        if connection
            .advance(self.bearer.as_deref(), answer)
            .unwrap_or(true)
        {
            self.open.remove(&token);
        }
    }
}

/// Returns an unguessable token. A client's key file has none, and must not open the metrics to
/// all.
fn unknown_token() -> String {
    entropy::secret().map(|byte| format!("{byte:02x}")).concat()
}

impl Connection {
    /// Reads and writes as far as possible without waiting. Returns whether the whole reply was
    /// sent.
    fn advance(
        &mut self,
        bearer: Option<&str>,
        answer: impl FnOnce(Request) -> Response,
    ) -> io::Result<bool> {
        let mut rest = match self.answer.take() {
            Some(rest) => rest,
            None => match self.receive(bearer)? {
                Some(request) => answer(request).emit(),
                None => return Ok(false),
            },
        };
        while !rest.is_empty() {
            match self.stream.write(&rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(sent) => _ = rest.drain(..sent),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.answer = Some(rest);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Reads from the connection without blocking. Returns the HTTP request once it is complete, or
    /// `None` if more bytes are needed. `bearer` is the token that requests must present, if one is
    /// required.
    fn receive(&mut self, bearer: Option<&str>) -> io::Result<Option<Request>> {
        let mut buffer = [0; REQUEST_MAX];
        loop {
            if let Some(request) = Request::parse(&self.received, bearer, self.is_exempt) {
                return Ok(Some(request));
            }
            match self.stream.read(&mut buffer[self.received.len()..]) {
                Ok(0) if self.received.is_empty() => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(0) => return Ok(Some(Request::Invalid)),
                Ok(len) => {
                    let start = self.received.len();
                    self.received.extend_from_slice(&buffer[start..start + len]);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}
