//! TCP connections to the other members, and what the end of a connection means.
//!
//! Each side of a connection identifies itself and sends nothing else. No member closes such a
//! connection cleanly while its process runs. So a clean close means that the process has ended. If
//! a connection breaks in any other way, this node connects to the member's address once more. If
//! the connection is refused, the process has ended too; if the member answers, only the connection
//! had failed.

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

use super::hello::{Exchange, Hello, Step};

/// Maximum number of connections: two with each member, and some whose peers have not identified
/// themselves.
const CONNECTIONS_MAX: usize = 4 * MEMBERS_MAX;
/// Maximum number of accepted connections whose peers have not identified themselves. At this
/// limit, a new connection replaces the oldest of them.
const UNPROVED_MAX: usize = CONNECTIONS_MAX / 2;
/// Time within which a peer has to accept a connection and identify itself.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before the next attempt to reach a member that did not answer. It doubles up to the
/// maximum.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Maximum number of immediate attempts to reconnect to a member that accepts connections and then
/// closes them. One attempt is not enough, because an exiting process may close its connections
/// before it closes its listening socket.
const RECONNECTS_MAX: u32 = 10;

const LISTENER: Token = Token(0);
const WAKE_UP: Token = Token(1);

/// Identifies a process of another member: the member's id, and the random id (boot id) that the
/// process puts in its messages.
pub(super) type PeerProcess = (MemberId, u64);

/// Counters of the thread that watches TCP connections to the other members, to detect when their
/// processes end. The thread cannot write log lines, because it may have its own table of file
/// descriptors.
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// Number of TCP connections to other members on which the peer has identified itself.
    pub(super) connections: AtomicU64,
    /// Connections that broke although the process at the other end still runs.
    pub(super) broken: AtomicU64,
    /// Number of processes of other members that were detected to have ended.
    pub(super) ended: AtomicU64,
    /// Connections refused because there were too many, or because the peer is not a member.
    pub(super) refused: AtomicU64,
}

/// The TCP connections by which this node detects that another member's process has ended. See the
/// [module](self).
pub(super) struct Connections<'a> {
    hello: Hello,
    /// Secrets with which members prove their membership. Empty if the configuration is insecure.
    secrets: Vec<Secret>,
    /// Address to which other members connect.
    address: Address,
    clock: Clock,
    wake_up: &'a UnixStream,
    counters: &'a Counters,
    poll: Poll,
    listener: io::Result<TcpListener>,
    /// Source address of outgoing connections. The other members accept connections from it,
    /// because it is the address of a member.
    source: IpAddr,
    members: BTreeMap<MemberId, Target>,
    connections: BTreeMap<Token, Connection>,
    last_token: Token,
}

/// A member to which this node keeps a connection.
struct Target {
    address: Address,
    retry_at: Instant,
    retry_delay: Duration,
    /// Number of immediate reconnections since a connection with this member last proved stable.
    reconnects: u32,
}

struct Connection {
    stream: TcpStream,
    /// The member that this node has dialled, for an outgoing connection; `None` for an incoming
    /// one.
    to: Option<MemberId>,
    /// Configured address of the side that accepts the connection.
    address: Address,
    is_connected: bool,
    exchange: Exchange,
    /// The process at the other end, once it has identified itself.
    peer: Option<PeerProcess>,
    /// Time by which the peer must have identified itself. A connection that is still open at that
    /// time counts as stable.
    deadline: Instant,
    /// The process whose earlier connection broke, if this connection was opened to find out
    /// whether that process has ended.
    suspect: Option<PeerProcess>,
    /// Whether the connection is closed because this process ends.
    ends_with_process: bool,
}

enum Status {
    Open,
    /// The peer has closed the connection cleanly.
    Closed,
    /// No process listens at the address.
    Refused,
    Broken,
    /// The peer has sent something that no member sends.
    Invalid,
}

impl<'a> Connections<'a> {
    pub(super) fn new(
        hello: Hello,
        secrets: Vec<Secret>,
        own: Address,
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
            address: own,
            clock,
            wake_up,
            counters,
            poll,
            listener,
            source: address.ip(),
            members: BTreeMap::new(),
            connections: BTreeMap::new(),
            last_token: WAKE_UP,
        })
    }

    /// Returns why other members cannot connect to this node, if they cannot. The node then still
    /// watches the members to which it can connect.
    pub(super) fn listen_error(&self) -> Option<String> {
        self.listener.as_ref().err().map(ToString::to_string)
    }

    /// Watches the members that arrive through `members`, until that channel is closed. Passes each
    /// process that has ended to `report`.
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
                        self.connections
                            .values_mut()
                            .for_each(|connection| connection.ends_with_process = true);
                        return;
                    }
                }
            }
            self.connect_missing(&mut report);
            let timeout = self
                .next_due()
                .map(|at| at.since(self.clock.now()) + Duration::from_millis(1));
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return,
                _ => {}
            }
            for event in &events {
                match event.token() {
                    LISTENER => self.accept(&mut report),
                    WAKE_UP => while matches!(self.wake_up.read(&mut [0; 64]), Ok(1..)) {},
                    token => self.advance(token, &mut report),
                }
            }
            self.expire();
        }
    }

    fn set_members(&mut self, mut members: Vec<(MemberId, Address)>) {
        // Proofs cover the address of the side that accepts, and this node may have moved.
        if let Some(own) = members.iter().position(|(id, _)| *id == self.hello.member) {
            self.address = members.remove(own).1;
        }
        let now = self.clock.now();
        self.members
            .retain(|id, target| members.contains(&(*id, target.address)));
        for (id, address) in members {
            let new = Target {
                address,
                retry_at: now,
                retry_delay: RETRY_MIN,
                reconnects: 0,
            };
            self.members.entry(id).or_insert(new);
        }
        let members = &self.members;
        self.connections.retain(|_, connection| {
            connection
                .peer
                .is_none_or(|(id, _)| members.contains_key(&id))
        });
    }

    /// Members with which there is neither a connection nor an attempt to make one.
    fn unconnected(&self) -> impl Iterator<Item = (MemberId, &Target)> {
        let is_connected = |id: MemberId| {
            self.connections.values().any(|connection| {
                connection.to == Some(id) || connection.peer.is_some_and(|(peer, _)| peer == id)
            })
        };
        self.members
            .iter()
            .filter(move |(id, _)| !is_connected(**id))
            .map(|(id, target)| (*id, target))
    }

    fn next_due(&self) -> Option<Instant> {
        let retries = self.unconnected().map(|(_, target)| target.retry_at);
        let unidentified = self
            .connections
            .values()
            .filter(|connection| connection.peer.is_none());
        retries
            .chain(unidentified.map(|connection| connection.deadline))
            .min()
    }

    fn connect_missing(&mut self, report: &mut impl FnMut(PeerProcess)) {
        let now = self.clock.now();
        let due: Vec<MemberId> = self
            .unconnected()
            .filter(|(_, target)| target.retry_at <= now)
            .map(|(id, _)| id)
            .collect();
        for id in due {
            self.connect(id, None, report);
        }
    }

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
        let Ok(stream) = start_connecting(
            if self.source.is_unspecified() {
                self.address.ip()
            } else {
                self.source
            },
            target.address,
        ) else {
            return;
        };
        if let Some(token) = self.add(stream, Some(id), suspect) {
            // On the same machine, the connection is already accepted or refused.
            self.advance(token, report);
        }
    }

    /// Connects at once to a member whose connection has broken. The number of such attempts is
    /// limited, since the member may close the connection because it does not know this node as a
    /// member.
    fn reconnect(
        &mut self,
        process: PeerProcess,
        was_stable: bool,
        report: &mut impl FnMut(PeerProcess),
    ) {
        let Some(target) = self.members.get_mut(&process.0) else {
            return;
        };
        if was_stable {
            (target.reconnects, target.retry_delay) = (0, RETRY_MIN);
        }
        if target.reconnects < RECONNECTS_MAX {
            target.reconnects += 1;
            self.connect(process.0, Some(process), report);
        }
    }

    fn accept(&mut self, report: &mut impl FnMut(PeerProcess)) {
        while let Some(Ok((stream, from))) = self.listener.as_ref().ok().map(TcpListener::accept) {
            let is_source = |target: &Target| target.address.ip() == from.ip().to_canonical();
            // Many connections of strangers must not keep members out, who identify themselves at
            // once.
            let unproved =
                |connection: &Connection| connection.to.is_none() && connection.peer.is_none();
            let mut unproved = self
                .connections
                .iter()
                .filter(|(_, connection)| unproved(connection));
            if let Some(oldest) = unproved
                .next()
                .map(|(token, _)| *token)
                .filter(|_| unproved.count() + 1 >= UNPROVED_MAX)
            {
                self.counters.refused.fetch_add(1, Ordering::Relaxed);
                self.connections.remove(&oldest);
            }
            if self.connections.len() >= CONNECTIONS_MAX || !self.members.values().any(is_source) {
                self.counters.refused.fetch_add(1, Ordering::Relaxed);
            } else if let Some(token) = self.add(stream, None, None) {
                self.advance(token, report);
            }
        }
    }

    fn add(
        &mut self,
        mut stream: TcpStream,
        to: Option<MemberId>,
        suspect: Option<PeerProcess>,
    ) -> Option<Token> {
        // Without keep-alive, connections to machines that have vanished would remain for ever.
        let keepalive = TcpKeepalive::new()
            .with_time(RETRY_MAX * 10)
            .with_interval(RETRY_MAX)
            .with_retries(5);
        _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        self.last_token.0 += 1;
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll
            .registry()
            .register(&mut stream, self.last_token, interest)
            .ok()?;
        let target = to
            .and_then(|id| self.members.get(&id))
            .map(|target| target.address);
        let connection = Connection {
            stream,
            to,
            address: target.unwrap_or(self.address),
            is_connected: false,
            exchange: Exchange::default(),
            peer: None,
            deadline: self.clock.now() + HELLO_TIMEOUT,
            suspect,
            ends_with_process: false,
        };
        self.connections.insert(self.last_token, connection);
        Some(self.last_token)
    }

    /// Handles a poll event on the connection `token`. Calls `report` if the event shows that a
    /// peer's process has ended.
    fn advance(&mut self, token: Token, report: &mut impl FnMut(PeerProcess)) {
        let Some(connection) = self.connections.get_mut(&token) else {
            return;
        };
        let was_identified = connection.peer.is_some();
        let status = connection.advance(&self.hello, &self.secrets);
        if let (Status::Open, false, Some((id, boot_id))) =
            (&status, was_identified, connection.peer)
        {
            let from = connection
                .stream
                .peer_addr()
                .map(|address| address.ip().to_canonical())
                .ok();
            let suspect = connection.suspect.take();
            self.counters.connections.fetch_add(1, Ordering::Relaxed);
            let address = self.members.get(&id).map(|target| target.address.ip());
            if address.is_none() || from != address {
                self.counters.refused.fetch_add(1, Ordering::Relaxed);
                self.connections.remove(&token);
            }
            match suspect {
                Some(suspect) if suspect == (id, boot_id) => {
                    _ = self.counters.broken.fetch_add(1, Ordering::Relaxed)
                }
                Some(suspect) => self.report_end(suspect, report),
                None => {}
            }
            return;
        }
        let peer = connection.peer;
        let suspect = connection.suspect;
        let was_stable = peer.is_some() && self.clock.now() >= connection.deadline;
        match status {
            Status::Open => return,
            Status::Invalid => _ = self.counters.refused.fetch_add(1, Ordering::Relaxed),
            Status::Closed | Status::Refused | Status::Broken => {}
        }
        self.connections.remove(&token);
        if let (Status::Closed, Some(process)) = (&status, peer) {
            return self.report_end(process, report);
        }
        let Some(process) = peer.or(suspect) else {
            return;
        };
        if matches!(status, Status::Refused) {
            self.report_end(process, report);
        } else if !self
            .connections
            .values()
            .any(|connection| connection.suspect == Some(process))
        {
            self.reconnect(process, was_stable, report);
        }
    }

    fn report_end(&mut self, process: PeerProcess, report: &mut impl FnMut(PeerProcess)) {
        self.connections.retain(|_, connection| {
            connection.peer != Some(process) && connection.suspect != Some(process)
        });
        report(process);
    }

    fn expire(&mut self) {
        let now = self.clock.now();
        self.connections
            .retain(|_, connection| connection.peer.is_some() || now < connection.deadline);
    }
}

/// Starts to connect from `source`. Without the explicit source address, the system would choose
/// any address of this machine.
fn start_connecting(source: IpAddr, to: Address) -> io::Result<TcpStream> {
    let socket = Socket::new(
        Domain::for_address(to.into()),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    socket.set_nonblocking(true)?;
    // The system chooses if this node has no such address, as behind NAT or with the other family.
    _ = socket.bind(&SocketAddr::new(source, 0).into());
    match socket.connect(&SocketAddr::from(to).into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(TcpStream::from_std(socket.into())),
    }
}

impl Drop for Connection {
    /// Aborts the connection with a TCP reset, unless this process is exiting. The peer would take
    /// a clean close as a sign that this process has ended.
    fn drop(&mut self) {
        if !self.ends_with_process {
            _ = SockRef::from(&self.stream).set_linger(Some(Duration::ZERO));
        }
    }
}

impl Connection {
    /// Continues the handshake: sends this node's identity once the TCP connection is established,
    /// and reads the identity of the peer.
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
            if !send(
                &mut self.stream,
                self.exchange.begin(hello, secrets, &entropy::secret()),
            ) {
                return Status::Broken;
            }
        }
        let mut bytes = [0; 128];
        loop {
            let read = match self.stream.read(&mut bytes) {
                Ok(0) => return Status::Closed,
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Status::Open,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return Status::Broken,
            };
            if self.peer.is_some() {
                return Status::Invalid;
            }
            let reply =
                match self
                    .exchange
                    .take(&bytes[..read], secrets, self.address, self.to.is_some())
                {
                    Step::Send(reply) => reply,
                    Step::Identified(peer, reply) if peer.group == hello.group => {
                        self.peer = Some((peer.member, peer.boot_id));
                        reply
                    }
                    Step::Identified(..) | Step::Invalid => return Status::Invalid,
                };
            if !send(&mut self.stream, &reply) {
                return Status::Broken;
            }
        }
    }
}

/// Writes a few bytes, and returns whether all were written. The send buffer of a new connection
/// has room for them.
fn send(stream: &mut TcpStream, bytes: &[u8]) -> bool {
    bytes.is_empty() || matches!(stream.write(bytes), Ok(written) if written == bytes.len())
}
