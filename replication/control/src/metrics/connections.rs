use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use hovercraft_config::keys::{KeyWatch, Keys};
use hovercraft_platform::network::is_own_connection;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::http::{REQUEST_MAX, Request, Response};

/// Beyond this, the oldest connection is evicted.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// Connections are closed after this long, whatever their state.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after `accept` fails, for example when we're out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

const LISTENER: Token = Token(0);
pub(super) const STOP: Token = Token(1);

pub(super) struct Connections {
    poll: Poll,
    listener: TcpListener,
    /// `None` if no token is required.
    bearer_tokens: Option<Vec<String>>,
    key_watch: Option<KeyWatch>,
    /// Only loopback connections can be exempt from the token. Elsewhere, a local connection could
    /// be a proxy that forwards anyone's requests.
    is_on_loopback: bool,
    clock: Clock,
    open: BTreeMap<Token, Connection>,
    last_token: Token,
    resume_accept_at: Option<Instant>,
}

struct Connection {
    stream: TcpStream,
    /// Whether the client is this user or root on loopback, and so needs no token.
    is_exempt: bool,
    received: Vec<u8>,
    unsent_response: Option<Vec<u8>>,
    closes_at: Instant,
}

impl Connections {
    /// Without `keys`, no token is required.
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
            bearer_tokens: keys
                .as_ref()
                .map(|(_, keys)| keys.accepted_metrics_tokens()),
            key_watch: keys.map(|(watch, _)| watch),
            clock: Clock::new(),
            open: BTreeMap::new(),
            last_token: STOP,
            resume_accept_at: None,
        })
    }

    /// Serves requests until the [`STOP`] waker fires.
    pub(super) fn serve(mut self, mut handler: impl FnMut(Request) -> Response) {
        let mut events = Events::with_capacity(CONNECTIONS_MAX);
        loop {
            let deadline = self
                .open
                .values()
                .map(|connection| connection.closes_at)
                .chain(self.resume_accept_at)
                .min();
            let timeout = deadline.map(|at| at.since(self.clock.now()) + Duration::from_millis(1));
            if let Err(error) = self.poll.poll(&mut events, timeout)
                && error.kind() != ErrorKind::Interrupted
            {
                tracing::warn!(%error, "cannot poll for connections; stopping the metrics server");
                return;
            }

            let mut should_accept = self
                .resume_accept_at
                .is_some_and(|due| self.clock.now() >= due);
            for event in &events {
                match event.token() {
                    STOP => return,
                    LISTENER => should_accept = true,
                    token => self.advance(token, &mut handler),
                }
            }
            if should_accept {
                self.accept(&mut handler);
            }

            let now = self.clock.now();
            self.open.retain(|_, connection| now < connection.closes_at);
        }
    }

    /// Accepts all pending connections, first reloading the bearer token if the key file changed.
    fn accept(&mut self, handler: &mut impl FnMut(Request) -> Response) {
        self.resume_accept_at = None;
        // A file without tokens is of the wrong kind, so keep the old ones.
        if let Some(watch) = &mut self.key_watch
            && let Some((_, tokens)) =
                watch.reload_if_changed(|keys| Ok(keys.accepted_metrics_tokens()))
            && !tokens.is_empty()
        {
            self.bearer_tokens = Some(tokens);
        }

        loop {
            match self.listener.accept() {
                Ok((stream, _)) => self.add(stream, handler),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The client hung up before we accepted.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::Interrupted | ErrorKind::ConnectionAborted
                    ) => {}
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection for metrics");
                    self.close_oldest();
                    self.resume_accept_at = Some(self.clock.now() + ACCEPT_BACKOFF);
                    return;
                }
            }
        }
    }

    fn add(&mut self, mut stream: TcpStream, handler: &mut impl FnMut(Request) -> Response) {
        if self.open.len() >= CONNECTIONS_MAX {
            self.close_oldest();
        }

        self.last_token.0 += 1;
        let token = self.last_token;
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poll.registry().register(&mut stream, token, interest);
        if registered.is_err() {
            return;
        }

        let closes_at = self.clock.now() + CONNECTION_TIMEOUT;
        let is_exempt = match (stream.local_addr(), stream.peer_addr()) {
            (Ok(local), Ok(peer)) => self.is_on_loopback && is_own_connection(local, peer),
            _ => false,
        };
        let connection = Connection {
            stream,
            is_exempt,
            received: Vec::new(),
            unsent_response: None,
            closes_at,
        };
        self.open.insert(token, connection);
        self.advance(token, handler);
    }

    /// Evicts the oldest connection, preferring one that hasn't sent a full request.
    fn close_oldest(&mut self) {
        let idle = self
            .open
            .iter()
            .find(|(_, connection)| connection.unsent_response.is_none());
        let oldest = idle
            .or_else(|| self.open.first_key_value())
            .map(|(token, _)| *token);
        if let Some(token) = oldest {
            self.open.remove(&token);
        }
    }

    fn advance(&mut self, token: Token, handler: &mut impl FnMut(Request) -> Response) {
        let Some(connection) = self.open.get_mut(&token) else {
            return;
        };
        match connection.advance(self.bearer_tokens.as_deref(), handler) {
            Ok(false) => {}
            // Finished, or the client hung up.
            Ok(true) | Err(_) => _ = self.open.remove(&token),
        }
    }
}

impl Connection {
    /// Reads and writes until it would block.
    ///
    /// Returns whether the whole response has been sent.
    fn advance(
        &mut self,
        tokens: Option<&[String]>,
        handler: impl FnOnce(Request) -> Response,
    ) -> io::Result<bool> {
        let mut unsent = match self.unsent_response.take() {
            Some(unsent) => unsent,
            None => match self.receive(tokens)? {
                Some(request) => handler(request).emit(),
                None => return Ok(false),
            },
        };

        while !unsent.is_empty() {
            match self.stream.write(&unsent) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(sent) => _ = unsent.drain(..sent),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.unsent_response = Some(unsent);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Reads until it would block, and returns the request once it's complete.
    fn receive(&mut self, tokens: Option<&[String]>) -> io::Result<Option<Request>> {
        let mut buffer = [0; REQUEST_MAX];
        loop {
            if let Some(request) = Request::parse(&self.received, tokens, self.is_exempt) {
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
