//! The front end: a Redis server on TCP that keeps no data.
//!
//! One thread serves all connections. A connection is read only while it has no command in flight
//! or waiting, so overload becomes TCP backpressure. Its commands stay in its queue until they are
//! answered. The front end executes those that concern only the connection, and sends all others to
//! the cluster through the link of the connection's user.

mod clients;
mod connection;
mod connections;
mod dispatch;
mod group_commit;
mod link;
mod notices;
mod scripts;
mod session;
mod stream;
mod transaction;
mod transfers;

use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::time::Duration;

use hovercraft_runtime::client::ClientOptions;
use hovercraft_runtime::local_user::is_own_connection;
use mio::net::TcpListener;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use r2p2::Instant;
use r2p2_udp::Clock;
use socket2::{SockRef, TcpKeepalive};

use crate::request::{Job, Mode, OVERHEAD_MAX, Part};
use crate::resp::{Command, Pipeline, write};
use connection::{Connection, Phase};
use connections::Connections;
use link::Link;
pub use link::password;
use scripts::Scripts;
use transfers::{SOCKETS_MAX, Transfers};

/// Maximum number of connections, as in Redis.
const CONNECTIONS_MAX: usize = 10_000;
/// Maximum number of connections accepted in one turn, so that a flood of them starves no client.
const ACCEPTS_MAX: usize = 256;
/// Memory for the buffers of all connections in bytes. Beyond it the largest connection is closed,
/// and those without `AUTH` come first.
const MEMORY_MAX: usize = 256 << 20;
/// Interval at which a front end with a memory limit asks a server for its memory.
const PROBE_EVERY: Duration = Duration::from_millis(50);
/// The number that such a question has in place of a connection.
const PROBE: u64 = 0;

const LISTENER: Token = Token(usize::MAX);
const LINKS: Token = Token(usize::MAX - 1);
const STOP: Token = Token(usize::MAX - 2);

/// Options of a [`FrontEnd`].
#[derive(Debug)]
pub struct Options {
    /// TCP address for clients.
    pub listen: SocketAddr,
    /// How to reach the cluster.
    pub client: ClientOptions,
    /// Names for `AUTH`, each with the key file for its requests. Without any, clients need no
    /// password.
    pub users: Vec<(String, PathBuf)>,
    /// Whether only this user and root on this machine are served.
    pub is_private: bool,
    /// Only so many commands are in flight as the cluster answers within this time.
    pub delay_target: Duration,
    /// Bytes of a server's memory above which commands that add data are refused.
    pub memory_max: Option<u64>,
}

/// Counters that `INFO` reports.
#[derive(Debug, Default)]
struct Counters {
    accepted: u64,
    rejected: u64,
    evicted: u64,
}

/// A server for Redis clients in front of a cluster of the service [`Redis`](crate::Redis).
#[derive(Debug)]
pub struct FrontEnd {
    options: Options,
    poll: Poll,
    clock: Clock,
    /// When the present turn of the event loop began.
    now: Instant,
    listener: TcpListener,
    may_accept: bool,
    connections_max: usize,
    connections: Connections,
    /// Connections that may have work.
    ready: VecDeque<u64>,
    /// Sum of the memory of all connections in bytes.
    memory: usize,
    scratch: Vec<u8>,
    transfers: Option<Transfers>,
    links: Vec<Link>,
    scripts: Scripts,
    /// Version of the servers. Connections are accepted once it is known.
    version: Option<String>,
    /// The error for new connections, if the attempt to learn the version has failed.
    refusal: Option<String>,
    is_out_of_memory: bool,
    next_probe: Instant,
    counters: Counters,
}

impl FrontEnd {
    /// Opens all sockets.
    ///
    /// # Errors
    /// The address or a key file cannot be used.
    pub fn bind(mut options: Options) -> io::Result<Self> {
        let (poll, clock) = (Poll::new()?, Clock::new());
        let mut users: Vec<_> =
            options.users.iter().map(|(name, file)| (name.as_str(), Some(file.as_path()))).collect();
        if users.is_empty() {
            users.push(("default", None));
        }
        let open = |(name, file)| Link::open(name, file, &options.client, options.delay_target);
        let links = users.into_iter().map(open).collect::<io::Result<Vec<_>>>()?;
        for link in &links {
            poll.registry().register(&mut SourceFd(&link.client.socket().as_raw_fd()), LINKS, Interest::READABLE)?;
        }
        let mut listener = TcpListener::bind(options.listen).map_err(|error| {
            io::Error::other(format!("cannot listen on {}: {error}; choose another address", options.listen))
        })?;
        // Connections inherit these. Keep-alives end the waits of clients whose machines are gone.
        let socket = SockRef::from(&listener);
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(300)))?;
        // Loopback has no congestion. BBR would still model and pace each reply.
        if options.listen.ip().is_loopback() {
            _ = socket.set_tcp_congestion(b"reno");
        }
        socket.listen(CONNECTIONS_MAX as i32)?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        options.listen = listener.local_addr()?;
        Ok(Self {
            options,
            poll,
            clock,
            now: clock.now(),
            listener,
            may_accept: false,
            connections_max: hovercraft_runtime::open_files::raise_limit()
                .saturating_sub(32 + 8 * links.len())
                .min(CONNECTIONS_MAX),
            connections: Connections::default(),
            ready: VecDeque::new(),
            memory: 0,
            scratch: vec![0; 64 << 10],
            transfers: Transfers::new(),
            links,
            scripts: Scripts::default(),
            version: None,
            refusal: None,
            is_out_of_memory: false,
            next_probe: Instant::ZERO,
            counters: Counters::default(),
        })
    }

    /// The address on which it listens.
    pub fn address(&self) -> SocketAddr {
        self.options.listen
    }

    /// Returns a function that ends [`run`](Self::run) from any thread. Call this only once.
    ///
    /// # Errors
    /// The process has too many open files.
    pub fn stopper(&self) -> io::Result<impl Fn() + Send + use<>> {
        let waker = Waker::new(self.poll.registry(), STOP)?;
        Ok(move || _ = waker.wake())
    }

    /// Serves clients until it is stopped.
    ///
    /// # Errors
    /// A socket to the cluster has failed.
    pub fn run(mut self) -> io::Result<()> {
        // By default, Linux prolongs each pause by 50 µs.
        // SAFETY: the call accesses no memory.
        unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1000 as libc::c_ulong) };
        let mut events = Events::with_capacity(1024);
        loop {
            let links_due = self.links.iter().map(|link| link.client.poll_after()).min().unwrap_or_default();
            let due = self.links.iter().filter_map(|link| Some(link.hold?.until)).fold(self.next_probe, Instant::min);
            let patience = if self.ready.is_empty() && !self.has_to_accept() {
                links_due.min(due.since(self.clock.now()))
            } else {
                Duration::ZERO
            };
            match self.wait(&mut events, patience) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            }
            self.now = self.clock.now();
            let mut has_news = links_due.is_zero();
            for event in &events {
                match event.token() {
                    // Blocked clients of an open session would still be given elements.
                    STOP => {
                        return self.links.iter_mut().try_for_each(|link| link.client.close(Duration::from_secs(1)));
                    }
                    LISTENER => self.may_accept = true,
                    LINKS => has_news = true,
                    Token(id) => _ = self.with(id as u64, |_, connection| connection.stream.note(event)),
                }
            }
            self.turn(has_news)?;
        }
    }

    fn wait(&mut self, events: &mut Events, mut patience: Duration) -> io::Result<()> {
        if !patience.is_zero()
            && let Some((link, pause)) = self.links.iter().find_map(|link| Some((link, link.hold?.pause?)))
        {
            let pause = std::mem::take(&mut patience).min(pause);
            let timeout = libc::timespec { tv_sec: 0, tv_nsec: pause.subsec_nanos() as _ };
            let mut cluster = libc::pollfd { fd: link.client.socket().as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: the call accesses only these two structures.
            unsafe { libc::ppoll(&raw mut cluster, 1, &raw const timeout, std::ptr::null()) };
        }
        self.poll.poll(events, Some(patience))
    }

    fn turn(&mut self, has_news: bool) -> io::Result<()> {
        for link in 0..self.links.len() {
            self.links[link].follow_password(self.now);
            if has_news {
                self.receive(link)?;
            }
            if self.notice_loss(link) {
                self.receive(link)?;
            }
        }
        if self.now >= self.next_probe {
            self.next_probe = Instant::FAR_FUTURE;
            let job = Job::Commands(Pipeline::One(Command::of(&[b"info", b"server", b"memory"])));
            self.links[0].queue(Part { connection: PROBE, mode: Mode::default(), job, output_len: 0 });
        }
        for _ in 0..ACCEPTS_MAX {
            if self.has_to_accept() {
                self.accept();
            }
        }
        for at in 0..self.ready.len() {
            if let Some(transfers) = self.transfers.as_mut().filter(|_| at % SOCKETS_MAX == 0) {
                transfers.run(self.ready.iter().copied(), &mut self.connections);
            }
            let Some(id) = self.ready.pop_front() else { break };
            let Some(mut connection) = self.connections.take(id) else { continue };
            connection.is_ready = self.serve(&mut connection);
            self.ready.extend(connection.is_ready.then_some(id));
            connection.stream.flush();
            self.put_back(connection);
        }
        self.links.iter_mut().try_for_each(|link| link.flush(self.clock.now()))
    }

    fn has_to_accept(&self) -> bool {
        self.may_accept && (self.version.is_some() || self.refusal.is_some())
    }

    fn accept(&mut self) {
        let Ok((mut socket, peer)) = self.listener.accept().inspect_err(|error| {
            self.may_accept = matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted);
        }) else {
            return;
        };
        if self.connections.len() >= self.connections_max {
            let stranger = self.connections.iter().find(|it| it.user.is_none()).map(|it| it.id);
            stranger.into_iter().for_each(|id| self.evict(id));
        }
        let id = self.counters.accepted + 1;
        let interest = Interest::READABLE | Interest::WRITABLE;
        let error = if self.options.is_private && !socket.local_addr().is_ok_and(|local| is_own_connection(local, peer))
        {
            "DENIED this front end acts with the key of its user; to serve others, start it with --user or --any-user"
        } else if let Some(refusal) = &self.refusal {
            refusal
        } else if self.connections.len() < self.connections_max
            && self.poll.registry().register(&mut socket, Token(id as usize), interest).is_ok()
        {
            self.counters.accepted = id;
            self.connections.put(Box::new(Connection::new(id, socket, peer, self.initial_user(), self.now)));
            return;
        } else {
            "ERR max number of clients reached"
        };
        self.counters.rejected += 1;
        _ = socket.write(&write::error(error));
    }

    /// The link of a connection that has not authenticated.
    fn initial_user(&self) -> Option<usize> {
        self.options.users.is_empty().then_some(0)
    }

    /// Maximum length of a command or a transaction in bytes.
    fn len_max(&self) -> usize {
        self.options.client.request_max.saturating_sub(OVERHEAD_MAX)
    }

    /// Changes a connection, which is then served in this turn. Returns whether it exists.
    fn with(&mut self, id: u64, change: impl FnOnce(&mut Self, &mut Connection)) -> bool {
        let Some(mut connection) = self.connections.take(id) else { return false };
        change(self, &mut connection);
        if !std::mem::replace(&mut connection.is_ready, true) {
            self.ready.push_back(id);
        }
        self.put_back(connection);
        true
    }

    fn put_back(&mut self, mut connection: Box<Connection>) {
        let (id, memory, has_ended) = (connection.id, connection.memory(), connection.has_ended());
        self.memory = self.memory + memory - std::mem::replace(&mut connection.counted, memory);
        self.connections.put(connection);
        if has_ended {
            self.close(id);
        }
        while self.memory > MEMORY_MAX {
            let Some(largest) = self.connections.iter().max_by_key(|it| (it.user.is_none(), it.counted)) else { break };
            self.evict(largest.id);
        }
    }

    fn evict(&mut self, id: u64) {
        self.counters.evicted += 1;
        self.close(id);
    }

    fn close(&mut self, id: u64) {
        let Some(connection) = self.connections.remove(id) else { return };
        self.memory -= connection.counted;
        let Some(link) = connection.user else { return };
        if connection.phase != Phase::Idle && self.links[link].withdraw(id) {
            self.end_script(id, b"");
        }
        if connection.phase != Phase::Idle || connection.is_subscribed() {
            self.links[link].leave(id);
        }
    }
}
