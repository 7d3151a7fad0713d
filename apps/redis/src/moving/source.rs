//! A connection to the Redis that an importer follows.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use hovercraft::Instant;
use r2p2_udp::Clock;

use super::progress::Error;
use super::step::Position;
use crate::request::PIECE_LEN;
use crate::resp::{read, write};

pub(super) const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the source may be silent while we expect data, like `repl-timeout`.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const CONNECT_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_MAX: usize = 1 << 20;

/// A running Redis or Valkey.
#[derive(Clone)]
pub struct Source {
    /// The master's `HOST:PORT`.
    pub address: String,
    /// The user for `AUTH`, or `None` for the default user.
    pub user: Option<String>,
    /// The password for `AUTH`.
    pub password: Option<Vec<u8>>,
}

/// Called after every empty read. An error aborts the wait.
pub(super) type Idle<'a> = &'a mut dyn FnMut() -> Result<(), Error>;

pub(super) struct Connection {
    address: String,
    socket: TcpStream,
    input: Vec<u8>,
    clock: Clock,
    /// When data last arrived, or when we last expected none.
    last_heard_at: Instant,
    replicas: BTreeSet<String>,
}

impl Connection {
    pub(super) fn open(source: &Source, idle: Idle<'_>) -> Result<Self, Error> {
        let address = source.address.clone();
        let clock = Clock::new();
        let socket = connect(&address).map_err(|error| {
            Error::Unavailable(format!("cannot connect to the source {address}: {error}"))
        })?;
        let mut connection = Self {
            address,
            socket,
            input: Vec::new(),
            clock,
            last_heard_at: clock.now(),
            replicas: BTreeSet::new(),
        };

        if let Some(password) = &source.password {
            match &source.user {
                Some(user) => connection.call(&[b"AUTH", user.as_bytes(), password], idle)?,
                None => connection.call(&[b"AUTH", password], idle)?,
            };
        }
        Ok(connection)
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.socket
            .write_all(bytes)
            .map_err(|error| self.lost_error(error))
    }

    /// Sends a command and returns the first line of its reply.
    pub(super) fn call(&mut self, command: &[&[u8]], idle: Idle<'_>) -> Result<String, Error> {
        self.send(&write::array(command))?;
        self.reset_silence();
        let line = self.read_line(idle)?;
        let Some(error) = line.strip_prefix('-') else {
            return Ok(line);
        };

        let text = format!(
            "the source {} refused {}: {error:.200}",
            self.address,
            command[0].escape_ascii()
        );
        Err(match error.split(' ').next() {
            Some("LOADING" | "BUSY" | "NOMASTERLINK") => Error::Unavailable(text),
            Some("NOAUTH" | "WRONGPASS") => {
                Error::Failed(format!("{text} Check --source-password and --source-user."))
            }
            Some("NOPERM") => Error::Failed(format!(
                "{text}; the user needs +psync +replconf +info +time"
            )),
            _ => Error::Failed(text),
        })
    }

    pub(super) fn sample(&mut self, idle: Idle<'_>) -> Result<Position, Error> {
        // Read the time first, so that it's a lower bound for every command after the offset.
        self.call(&[b"TIME"], idle)?;
        let mut read_number = || {
            self.read_line(idle)?;
            let line = self.read_line(idle)?;
            line.parse::<u64>()
                .map_err(|_| self.unexpected_reply(&line))
        };
        let micros = read_number()?
            .saturating_mul(1_000_000)
            .saturating_add(read_number()?);

        let info = self.replication_info(idle)?;
        self.replicas = String::from_utf8_lossy(&info)
            .lines()
            .filter_map(parse_replica_address)
            .collect();

        let field = |name| read::field(&info, name);
        // A replica's clock says nothing about commands that its master hasn't sent yet.
        if let (Some(host), Some(port)) = (field("master_host"), field("master_port")) {
            let address = &self.address;
            return Err(Error::Failed(format!(
                "the source {address} is a replica; follow its master {host}:{port}"
            )));
        }

        let offset = field("master_repl_offset").and_then(|offset| offset.parse().ok());
        match (field("master_replid"), offset) {
            (Some(history), Some(offset)) => Ok(Position {
                history: history.to_owned(),
                offset,
                micros,
            }),
            _ => Err(self.unexpected_reply(&String::from_utf8_lossy(&info))),
        }
    }

    pub(super) fn replicas(&self) -> &BTreeSet<String> {
        &self.replicas
    }

    pub(super) fn is_master(&mut self, idle: Idle<'_>) -> Result<bool, Error> {
        Ok(read::field(&self.replication_info(idle)?, "role") == Some("master"))
    }

    fn replication_info(&mut self, idle: Idle<'_>) -> Result<Vec<u8>, Error> {
        let line = self.call(&[b"INFO", b"replication"], idle)?;
        let len = line
            .strip_prefix('$')
            .and_then(|len| len.parse::<usize>().ok())
            .filter(|len| *len <= REPLY_MAX);
        let len = len.ok_or_else(|| self.unexpected_reply(&line))? + 2;
        self.await_input(|input| input.len() >= len, idle)?;
        Ok(self.take(len))
    }

    /// Skips the empty lines that a busy master sends as keep-alives.
    pub(super) fn read_line(&mut self, idle: Idle<'_>) -> Result<String, Error> {
        loop {
            self.await_input(
                |input| input.contains(&b'\n') || input.len() > REPLY_MAX,
                idle,
            )?;
            let end = self.input.iter().position(|byte| *byte == b'\n');
            let end =
                end.ok_or_else(|| self.unexpected_reply(&String::from_utf8_lossy(&self.input)))?;
            if let line @ [_, ..] = self.take(end + 1).trim_ascii() {
                return Ok(String::from_utf8_lossy(line).into_owned());
            }
        }
    }

    pub(super) fn await_input(
        &mut self,
        is_enough: impl Fn(&[u8]) -> bool,
        idle: Idle<'_>,
    ) -> Result<&[u8], Error> {
        while !is_enough(&self.input) {
            if !self.fill()? {
                idle()?;
            }
        }
        Ok(&self.input)
    }

    pub(super) fn next_bytes(&mut self, len: usize) -> Result<Vec<u8>, Error> {
        if self.input.is_empty() {
            self.fill()?;
        }
        Ok(self.take(len))
    }

    pub(super) fn take(&mut self, len: usize) -> Vec<u8> {
        let rest = self.input.split_off(len.min(self.input.len()));
        std::mem::replace(&mut self.input, rest)
    }

    pub(super) fn reset_silence(&mut self) {
        self.last_heard_at = self.clock.now();
    }

    /// Returns whether any data arrived.
    fn fill(&mut self) -> Result<bool, Error> {
        let before = self.input.len();
        self.input.resize(before + PIECE_LEN, 0);
        let read = self.socket.read(&mut self.input[before..]);
        self.input
            .truncate(before + read.as_ref().map_or(0, |len| *len));

        match read {
            Ok(0) => Err(self.lost_error("it closed the connection")),
            Ok(_) => {
                self.last_heard_at = self.clock.now();
                Ok(true)
            }
            Err(error)
                if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                Err(self.lost_error(error))
            }
            Err(_) if self.clock.now().since(self.last_heard_at) >= SILENCE_MAX => {
                Err(self.lost_error(format_args!("it sent nothing for {SILENCE_MAX:?}")))
            }
            Err(_) => Ok(false),
        }
    }

    pub(super) fn lost_error(&self, why: impl std::fmt::Display) -> Error {
        Error::Unavailable(format!("lost the source {}: {why}", self.address))
    }

    pub(super) fn unexpected_reply(&self, reply: &str) -> Error {
        let address = &self.address;
        let reply = reply.escape_default().take(100).collect::<String>();
        Error::Failed(format!(
            "the source {address} did not respond like a non-TLS Redis master: \"{reply}\""
        ))
    }
}

/// Parses an `INFO` line like `slave0:ip=10.0.0.6,port=6379,…`. Skips importers, which report
/// port 0.
fn parse_replica_address(line: &str) -> Option<String> {
    let (_, rest) = line.strip_prefix("slave")?.split_once(":ip=")?;
    let (host, rest) = rest.split_once(",port=")?;
    let port: u16 = rest.split(',').next()?.parse().ok()?;
    if port == 0 {
        return None;
    }
    Some(if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    })
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let mut socket = Err(io::Error::other(
        "the host name did not resolve to any address",
    ));
    for address in address.to_socket_addrs()? {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_WRITE_TIMEOUT));
    }

    let socket = socket?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    socket.set_write_timeout(Some(CONNECT_WRITE_TIMEOUT))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}
