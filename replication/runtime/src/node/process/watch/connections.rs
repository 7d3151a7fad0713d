//! The TCP connections that the watcher uses to notice when another member's process exits.
//!
//! Each side of a connection identifies itself and then sends nothing. A running member never
//! closes a connection cleanly, so a clean close means that the member's process has exited.
//!
//! If a connection fails in any other way, the watcher reconnects to find out why. A refused
//! connection also means that the process has exited. If the same process answers, only the old
//! connection was at fault.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, TryRecvError};
use hovercraft_core::id::MemberId;
use hovercraft_core::membership::MEMBERS_MAX;
use hovercraft_platform::entropy;
use mio::net::{TcpListener, TcpStream};
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use r2p2::{Address, Instant};
use r2p2_seal::Secret;
use r2p2_udp::Clock;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

use super::hello::{Handshake, HandshakeStep, Hello};

/// Two per member, plus room for peers that haven't identified themselves.
const CONNECTIONS_MAX: usize = 4 * MEMBERS_MAX;
/// Limit on unidentified incoming connections, at which a new one evicts the oldest.
const UNIDENTIFIED_MAX: usize = CONNECTIONS_MAX / 2;
/// Time for a peer to accept a connection and identify itself.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Bounds of the exponential backoff for unreachable members.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Limit on immediate reconnects to a member that accepts and then closes. One isn't enough,
/// because an exiting process may close its connections before its listener.
const RECONNECTS_MAX: u32 = 10;
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_RETRIES: u32 = 5;

const LISTENER: Token = Token(0);
const WAKE_UP: Token = Token(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) struct PeerProcess {
    pub(in crate::node) member: MemberId,
    pub(in crate::node) boot_id: u64,
}

/// Counted rather than logged, because the thread may have its own descriptor table.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) connections: AtomicU64,
    pub(super) broken: AtomicU64,
    pub(super) exits: AtomicU64,
    pub(super) refused: AtomicU64,
}

pub(super) struct Connections<'a> {
    hello: Hello,
    /// Empty if `insecure` is set.
    secrets: Vec<Secret>,
    advertised_address: Address,
    clock: Clock,
    wake_up: &'a UnixStream,
    counters: &'a Counters,
    poll: Poll,
    listener: io::Result<TcpListener>,
    /// Source of outgoing connections. Peers only accept connections from members' addresses.
    source_ip: IpAddr,
    members: BTreeMap<MemberId, Target>,
    connections: BTreeMap<Token, Connection>,
    last_token: Token,
}

struct Target {
    address: Address,
    retry_at: Instant,
    retry_delay: Duration,
    /// Immediate reconnects since the last stable connection.
    reconnects: u32,
}

struct Connection {
    stream: TcpStream,
    dialed_member: Option<MemberId>,
    /// The configured address of the accepting side.
    address: Address,
    is_connected: bool,
    handshake: Handshake,
    peer: Option<PeerProcess>,
    /// Handshake deadline. A connection that outlives it counts as stable.
    handshake_deadline: Instant,
    /// The process that this connection is probing, after an earlier one to it broke.
    suspect: Option<PeerProcess>,
    /// Close cleanly, because this process is exiting.
    should_close_cleanly: bool,
}

enum Status {
    Open,
    Closed,
    Refused,
    Broken,
    /// The peer violated the protocol.
    Invalid,
}

impl<'a> Connections<'a> {
    pub(super) fn new(
        hello: Hello,
        secrets: Vec<Secret>,
        advertised: Address,
        address: Address,
        clock: Clock,
        wake_up: &'a UnixStream,
        counters: &'a Counters,
    ) -> io::Result<Self> {
        let poll = Poll::new()?;
        poll.registry().register(
            &mut SourceFd(&wake_up.as_raw_fd()),
            WAKE_UP,
            Interest::READABLE,
        )?;

        let mut listener = TcpListener::bind(address.into());
        if let Ok(listener) = &mut listener {
            poll.registry()
                .register(listener, LISTENER, Interest::READABLE)?;
        }

        Ok(Self {
            hello,
            secrets,
            advertised_address: advertised,
            clock,
            wake_up,
            counters,
            poll,
            listener,
            source_ip: address.ip(),
            members: BTreeMap::new(),
            connections: BTreeMap::new(),
            last_token: WAKE_UP,
        })
    }

    /// Returns the error that prevents incoming connections, if any. Outgoing ones still work.
    pub(super) fn listen_error(&self) -> Option<String> {
        self.listener.as_ref().err().map(ToString::to_string)
    }

    /// Calls `report` for each peer that exits, until the `members` channel closes.
    pub(super) fn watch(
        mut self,
        members: &Receiver<Vec<(MemberId, Address)>>,
        mut report: impl FnMut(PeerProcess),
    ) {
        let mut events = Events::with_capacity(CONNECTIONS_MAX);
        loop {
            loop {
                match members.try_recv() {
                    Ok(members) => self.set_members(members),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => {
                        for connection in self.connections.values_mut() {
                            connection.should_close_cleanly = true;
                        }
                        return;
                    }
                }
            }

            self.connect_missing(&mut report);
            let timeout = self
                .next_deadline()
                .map(|at| at.since(self.clock.now()) + Duration::from_millis(1));
            if let Err(error) = self.poll.poll(&mut events, timeout)
                && error.kind() != ErrorKind::Interrupted
            {
                return;
            }

            for event in &events {
                match event.token() {
                    LISTENER => self.accept(&mut report),
                    WAKE_UP => self.drain_wake_up(),
                    token => self.handle_event(token, &mut report),
                }
            }
            self.expire_handshakes();
        }
    }

    fn drain_wake_up(&mut self) {
        while matches!(self.wake_up.read(&mut [0; 64]), Ok(1..)) {}
    }

    /// Replaces the members to watch, and drops the connections to former ones.
    fn set_members(&mut self, mut members: Vec<(MemberId, Address)>) {
        // The handshake authenticates the accepting side's address, so track where this node is.
        if let Some(index) = members.iter().position(|(id, _)| *id == self.hello.member) {
            let (_, own_address) = members.remove(index);
            self.advertised_address = own_address;
        }

        let now = self.clock.now();
        self.members
            .retain(|id, target| members.contains(&(*id, target.address)));
        for (id, address) in members {
            let target = Target {
                address,
                retry_at: now,
                retry_delay: RETRY_MIN,
                reconnects: 0,
            };
            self.members.entry(id).or_insert(target);
        }

        let members = &self.members;
        self.connections.retain(|_, connection| {
            connection
                .peer
                .is_none_or(|peer| members.contains_key(&peer.member))
        });
    }

    fn unconnected_members(&self) -> impl Iterator<Item = (MemberId, &Target)> {
        let is_connected = |id: MemberId| {
            self.connections.values().any(|connection| {
                connection.dialed_member == Some(id)
                    || connection.peer.is_some_and(|peer| peer.member == id)
            })
        };
        self.members
            .iter()
            .filter(move |(id, _)| !is_connected(**id))
            .map(|(id, target)| (*id, target))
    }

    fn next_deadline(&self) -> Option<Instant> {
        let retries = self
            .unconnected_members()
            .map(|(_, target)| target.retry_at);
        let unidentified = self
            .connections
            .values()
            .filter(|connection| connection.peer.is_none());
        retries
            .chain(unidentified.map(|connection| connection.handshake_deadline))
            .min()
    }

    fn connect_missing(&mut self, report: &mut impl FnMut(PeerProcess)) {
        let now = self.clock.now();
        let due: Vec<MemberId> = self
            .unconnected_members()
            .filter(|(_, target)| target.retry_at <= now)
            .map(|(id, _)| id)
            .collect();
        for id in due {
            self.connect(id, None, report);
        }
    }

    /// Dials member `id`, and backs off the next attempt. With a `suspect`, the outcome shows
    /// whether that process has exited.
    fn connect(
        &mut self,
        id: MemberId,
        suspect: Option<PeerProcess>,
        report: &mut impl FnMut(PeerProcess),
    ) {
        let now = self.clock.now();
        let Some(target) = self.members.get_mut(&id) else {
            return;
        };
        target.retry_at = now + target.retry_delay;
        target.retry_delay = (target.retry_delay * 2).min(RETRY_MAX);

        let source = if self.source_ip.is_unspecified() {
            self.advertised_address.ip()
        } else {
            self.source_ip
        };
        let Ok(stream) = start_connecting(source, target.address) else {
            return;
        };
        if let Some(token) = self.register(stream, Some(id), suspect) {
            // A local connection has already been accepted or refused.
            self.handle_event(token, report);
        }
    }

    /// Reconnects immediately after a break. Attempts are limited, because a peer that doesn't know
    /// us as a member keeps closing the connection.
    fn reconnect(
        &mut self,
        process: PeerProcess,
        was_stable: bool,
        report: &mut impl FnMut(PeerProcess),
    ) {
        let Some(target) = self.members.get_mut(&process.member) else {
            return;
        };

        if was_stable {
            target.reconnects = 0;
            target.retry_delay = RETRY_MIN;
        }
        if target.reconnects < RECONNECTS_MAX {
            target.reconnects += 1;
            self.connect(process.member, Some(process), report);
        }
    }

    /// Accepts pending connections from members' hosts, and refuses all others.
    fn accept(&mut self, report: &mut impl FnMut(PeerProcess)) {
        while let Some(Ok((stream, from))) = self.listener.as_ref().ok().map(TcpListener::accept) {
            self.evict_unidentified();

            let is_at_peer_ip = |target: &Target| target.address.ip() == from.ip().to_canonical();
            if self.connections.len() >= CONNECTIONS_MAX
                || !self.members.values().any(is_at_peer_ip)
            {
                self.counters.refused.fetch_add(1, Ordering::Relaxed);
            } else if let Some(token) = self.register(stream, None, None) {
                self.handle_event(token, report);
            }
        }
    }

    /// Drops the oldest unidentified incoming connection if there are too many, so that a flood of
    /// them can't lock out members, which identify themselves immediately.
    fn evict_unidentified(&mut self) {
        let mut unidentified = self.connections.iter().filter(|(_, connection)| {
            connection.dialed_member.is_none() && connection.peer.is_none()
        });
        if let Some((&oldest, _)) = unidentified.next()
            && unidentified.count() + 1 >= UNIDENTIFIED_MAX
        {
            self.counters.refused.fetch_add(1, Ordering::Relaxed);
            self.connections.remove(&oldest);
        }
    }

    /// Registers `stream` for polling and returns its token.
    ///
    /// `dialed` is `None` for an incoming connection.
    fn register(
        &mut self,
        mut stream: TcpStream,
        dialed: Option<MemberId>,
        suspect: Option<PeerProcess>,
    ) -> Option<Token> {
        // Without keep-alive, connections to vanished machines would linger forever.
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_RETRIES);
        _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);

        self.last_token.0 += 1;
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll
            .registry()
            .register(&mut stream, self.last_token, interest)
            .ok()?;

        let dialed_address = dialed
            .and_then(|id| self.members.get(&id))
            .map(|target| target.address);
        let connection = Connection {
            stream,
            dialed_member: dialed,
            address: dialed_address.unwrap_or(self.advertised_address),
            is_connected: false,
            handshake: Handshake::default(),
            peer: None,
            handshake_deadline: self.clock.now() + HELLO_TIMEOUT,
            suspect,
            should_close_cleanly: false,
        };
        self.connections.insert(self.last_token, connection);
        Some(self.last_token)
    }

    /// Handles a poll event, calling `report` if it shows that the peer has exited.
    fn handle_event(&mut self, token: Token, report: &mut impl FnMut(PeerProcess)) {
        let Some(connection) = self.connections.get_mut(&token) else {
            return;
        };

        let was_identified = connection.peer.is_some();
        let status = connection.advance(&self.hello, &self.secrets);
        if matches!(status, Status::Open)
            && !was_identified
            && let Some(peer) = connection.peer
        {
            let peer_ip = connection
                .stream
                .peer_addr()
                .map(|address| address.ip().to_canonical())
                .ok();
            let suspect = connection.suspect.take();
            self.counters.connections.fetch_add(1, Ordering::Relaxed);

            // The peer has just identified itself, and must be a member at its listed address.
            let member_ip = self
                .members
                .get(&peer.member)
                .map(|target| target.address.ip());
            if member_ip.is_none() || peer_ip != member_ip {
                self.counters.refused.fetch_add(1, Ordering::Relaxed);
                self.connections.remove(&token);
            }

            match suspect {
                Some(suspect) if suspect == peer => {
                    self.counters.broken.fetch_add(1, Ordering::Relaxed);
                }
                // Another process has taken over the suspect's address.
                Some(suspect) => self.report_exit(suspect, report),
                None => {}
            }
            return;
        }

        let peer = connection.peer;
        let suspect = connection.suspect;
        let was_stable = peer.is_some() && self.clock.now() >= connection.handshake_deadline;
        match status {
            Status::Open => return,
            Status::Invalid => _ = self.counters.refused.fetch_add(1, Ordering::Relaxed),
            Status::Closed | Status::Refused | Status::Broken => {}
        }
        self.connections.remove(&token);

        if matches!(status, Status::Closed)
            && let Some(process) = peer
        {
            self.report_exit(process, report);
            return;
        }
        let Some(process) = peer.or(suspect) else {
            return;
        };
        if matches!(status, Status::Refused) {
            self.report_exit(process, report);
            return;
        }

        let is_being_probed = self
            .connections
            .values()
            .any(|connection| connection.suspect == Some(process));
        if !is_being_probed {
            self.reconnect(process, was_stable, report);
        }
    }

    fn report_exit(&mut self, process: PeerProcess, report: &mut impl FnMut(PeerProcess)) {
        self.connections.retain(|_, connection| {
            connection.peer != Some(process) && connection.suspect != Some(process)
        });
        report(process);
    }

    fn expire_handshakes(&mut self) {
        let now = self.clock.now();
        self.connections.retain(|_, connection| {
            connection.peer.is_some() || now < connection.handshake_deadline
        });
    }
}

/// Starts a non-blocking connect from `source`, because the OS might otherwise pick any local
/// address.
fn start_connecting(source: IpAddr, to: Address) -> io::Result<TcpStream> {
    let socket = Socket::new(
        Domain::for_address(to.into()),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    socket.set_nonblocking(true)?;
    // If binding fails, as behind a NAT or with the wrong address family, let the OS choose.
    _ = socket.bind(&SocketAddr::new(source, 0).into());
    match socket.connect(&SocketAddr::from(to).into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(TcpStream::from_std(socket.into())),
    }
}

impl Drop for Connection {
    /// Resets the connection unless this process is exiting, which is what a clean close signals.
    fn drop(&mut self) {
        if !self.should_close_cleanly {
            _ = SockRef::from(&self.stream).set_linger(Some(Duration::ZERO));
        }
    }
}

impl Connection {
    /// Drives the handshake, and detects the end of the connection.
    fn advance(&mut self, hello: &Hello, secrets: &[Secret]) -> Status {
        if !self.is_connected {
            match self.stream.take_error() {
                Ok(Some(error)) if error.kind() == ErrorKind::ConnectionRefused => {
                    return Status::Refused;
                }
                Ok(None) => {}
                _ => return Status::Broken,
            }
            match self.stream.peer_addr() {
                Err(error) if error.kind() == ErrorKind::NotConnected => return Status::Open,
                Err(_) => return Status::Broken,
                Ok(_) => self.is_connected = true,
            }

            let greeting = self.handshake.begin(hello, secrets, &entropy::secret());
            if !send(&mut self.stream, greeting) {
                return Status::Broken;
            }
        }

        let mut bytes = [0; 128];
        loop {
            let len = match self.stream.read(&mut bytes) {
                Ok(0) => return Status::Closed,
                Ok(len) => len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Status::Open,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return Status::Broken,
            };
            if self.peer.is_some() {
                return Status::Invalid;
            }

            let is_dialer = self.dialed_member.is_some();
            let reply =
                match self
                    .handshake
                    .receive(&bytes[..len], secrets, self.address, is_dialer)
                {
                    HandshakeStep::Send(reply) => reply,
                    HandshakeStep::Identified(peer, reply) if peer.group == hello.group => {
                        self.peer = Some(PeerProcess {
                            member: peer.member,
                            boot_id: peer.boot_id,
                        });
                        reply
                    }
                    HandshakeStep::Identified(..) | HandshakeStep::Invalid => {
                        return Status::Invalid;
                    }
                };
            if !send(&mut self.stream, &reply) {
                return Status::Broken;
            }
        }
    }
}

/// Returns whether all bytes were written. A new connection's send buffer has room for them.
fn send(stream: &mut TcpStream, bytes: &[u8]) -> bool {
    bytes.is_empty() || matches!(stream.write(bytes), Ok(written) if written == bytes.len())
}
