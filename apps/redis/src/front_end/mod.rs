//! The front end: a Redis server on TCP that keeps no data.
//!
//! One thread serves all connections. A connection is not read while a command of it waits for the
//! cluster, so overload becomes TCP backpressure. Its commands stay in its queue until they are
//! answered. The front end executes those that concern only the connection, and sends all others to
//! the cluster through the link of the connection's user.
//!
//! [`FrontEnd`] is the event loop. It passes results between its parts, which hold all state:
//!
//! | part | holds |
//! |---|---|
//! | [`Listener`] | the TCP port |
//! | [`Connections`] | each client's connection, and the limits on their number and memory |
//! | [`Users`] | the names and passwords for `AUTH` |
//! | [`Link`], one for each user | a session with the cluster, and the commands on their way |
//! | [`Exports`] | the RDB files that are on their way to clients |
//! | [`Scripts`] | the scripts in flight |
//! | [`Probe`] | the state of the service, which it reads through a link with the front end's own key |
//! | [`Sentinel`] | the addresses that clients of Redis Sentinel are told, also of the other front ends |

mod connection;
mod connections;
mod exports;
mod group_commit;
mod info;
mod link;
mod listener;
mod listening;
mod probe;
mod scripts;
mod sentinel;
mod stream;
mod tally;
mod tls;
mod transaction;
mod transfers;
mod users;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use hovercraft::Instant;
use hovercraft::client::ClientOptions;
use mio::{Events, Poll, Token, Waker};
use r2p2_udp::Clock;

use crate::listing::NAME_LEN_MAX;
use crate::notice::Notice;
use crate::request::{OVERHEAD_MAX, OWN};
use connection::{Connection, Context};
use connections::{CONNECTIONS_MAX, Connections};
use exports::Exports;
use link::{COLLECT, Link, News, UNKNOWN};
use listener::Listener;
use probe::Probe;
use scripts::Scripts;
use sentinel::Sentinel;
use stream::KEPT_MAX;
use tls::Certificate;
use transfers::SOCKETS_MAX;
use users::Users;
pub use users::{password, read_password};

/// Maximum number of connections accepted in one iteration of the event loop, so that a flood of
/// connections starves no client.
const ACCEPTS_MAX: usize = 256;

const LISTENER: Token = Token(usize::MAX);
const LINKS: Token = Token(usize::MAX - 1);
const STOP: Token = Token(usize::MAX - 2);

/// Options of a [`FrontEnd`], the proxy through which Redis clients reach the cluster.
#[derive(Debug)]
pub struct Options {
    /// TCP address for clients.
    pub listen: SocketAddr,
    /// How the front end reaches the cluster, and the key with which it authenticates the requests
    /// that it sends on its own behalf.
    pub client: ClientOptions,
    /// User names for the Redis command `AUTH`. Each comes with the file of the key that
    /// authenticates this user's requests to the cluster. If the list is empty, there is only the
    /// user `default`, whose requests are authenticated with this proxy's own key.
    pub users: Vec<(String, PathBuf)>,
    /// Pairs of a user name and the file that contains this user's password. A user who is not
    /// listed has a password derived from the user's cluster key file, or needs no password without
    /// such a key.
    pub passwords: Vec<(String, PathBuf)>,
    /// A file with the password for the `SENTINEL` commands. Without one, they need no `AUTH`.
    pub sentinel_password: Option<PathBuf>,
    /// The name by which clients of Redis Sentinel ask for the master.
    pub master_name: String,
    /// The host and port that Sentinel clients are given as the master's address. By default, the
    /// address to which they have connected.
    pub announce: Option<(String, u16)>,
    /// The PEM files of a certificate chain and its private key. With them, clients need TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Whether users with the right of operators may use `DEBUG`.
    pub allows_debugging: bool,
    /// Whether to serve only clients on this machine that run as root or as the same operating
    /// system user as this process.
    pub is_private: bool,
    /// Bytes of a server's memory above which commands that add data are refused.
    pub memory_max: Option<u64>,
}

/// A server for Redis clients in front of a cluster of the service [`Redis`](crate::Redis).
#[derive(Debug)]
pub struct FrontEnd {
    poll: Poll,
    clock: Clock,
    /// When the current iteration of the event loop began.
    now: Instant,
    /// Maximum length of a command or a transaction in bytes.
    len_max: usize,
    listener: Listener,
    connections: Connections,
    exports: Exports,
    users: Users,
    /// The sessions with the cluster, one per Redis user, in the same order as `users`. One extra
    /// session at the end is used to poll the state of the service.
    links: Vec<Link>,
    scripts: Scripts,
    probe: Probe,
    sentinel: Sentinel,
    allows_debugging: bool,
}

impl FrontEnd {
    /// Creates the proxy for Redis clients, and opens all its sockets.
    ///
    /// # Errors
    /// Fails if the listening address, a file or a name in `options` cannot be used. Also fails if
    /// the maximum request length is too small to hold a command.
    pub fn bind(options: Options) -> io::Result<Self> {
        let limit = options.client.request_max;
        let least = 2 * OVERHEAD_MAX;
        if limit < least {
            let why = format!(
                "`limits.request_max` is {limit}, which leaves no room for commands; set at least \
                 {least}"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let mut names = options
            .announce
            .iter()
            .map(|(host, _)| host)
            .chain(Some(&options.master_name));
        if let Some(name) = names
            .find(|it| it.len() > NAME_LEN_MAX || !it.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            let why = format!(
                "clients of Sentinel cannot be told {name:?}; use one word of up to \
                 {NAME_LEN_MAX} ASCII characters"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let users = Users::read(
            &options.users,
            &options.passwords,
            options.sentinel_password.as_deref(),
        )?;
        let certificate = options
            .tls
            .map(|(chain, key)| Certificate::load(&chain, &key))
            .transpose()?;
        let poll = Poll::new()?;
        let clock = Clock::new();
        let mut listener = Listener::bind(options.listen, options.is_private, CONNECTIONS_MAX)?;
        listener.register(poll.registry(), LISTENER)?;
        let (origin, machine) = listener.origin();
        let sentinel = Sentinel::new(
            options.master_name,
            options.announce,
            machine,
            listener.address().port(),
        );
        let open = |(name, key_file)| Link::open(name, key_file, &options.client, origin);
        let links = users
            .key_files()
            .chain([("the front end", None)])
            .map(open)
            .collect::<io::Result<Vec<_>>>()?;
        links
            .iter()
            .try_for_each(|link| link.register(poll.registry(), LINKS))?;
        let files =
            hovercraft_platform::process::raise_open_files().saturating_sub(32 + 8 * links.len());
        Ok(Self {
            poll,
            clock,
            now: clock.now(),
            len_max: options.client.request_max.saturating_sub(OVERHEAD_MAX),
            connections: Connections::new(
                files.min(CONNECTIONS_MAX),
                listener.address(),
                certificate,
            ),
            exports: Exports::default(),
            listener,
            users,
            links,
            scripts: Scripts::default(),
            probe: Probe::new(options.memory_max),
            sentinel,
            allows_debugging: options.allows_debugging,
        })
    }

    /// The TCP address on which the front end listens.
    pub fn address(&self) -> SocketAddr {
        self.listener.address()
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
            let links_due = self
                .links
                .iter()
                .map(Link::poll_after)
                .min()
                .unwrap_or_default();
            let due = self.probe.due().min(self.connections.due());
            let due = self
                .links
                .iter()
                .filter_map(Link::held_until)
                .fold(due, Instant::min);
            let has_work = self.connections.ready() > 0 || self.has_to_accept();
            let mut timeout = if has_work {
                Duration::ZERO
            } else {
                links_due.min(due.since(self.clock.now()))
            };
            if !timeout.is_zero() && self.links.iter().any(|link| link.pause(timeout)) {
                timeout = Duration::ZERO;
            }
            match self.poll.poll(&mut events, Some(timeout)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            }
            self.now = self.clock.now();
            let mut has_news = links_due.is_zero();
            for event in &events {
                match event.token() {
                    // The subscriptions of an open session would last until it expires.
                    STOP => return self.links.iter_mut().try_for_each(Link::close),
                    LISTENER => self.listener.note_readable(),
                    LINKS => has_news = true,
                    Token(id) => _ = self.change(id as u64, |connection| connection.note(event)),
                }
            }
            self.turn(has_news)?;
            if cfg!(debug_assertions) {
                self.check();
            }
        }
    }

    /// Passes on the replies of the cluster, accepts and serves connections, and sends their
    /// commands.
    fn turn(&mut self, has_news: bool) -> io::Result<()> {
        self.users.follow_files(self.now);
        for link in 0..self.links.len() {
            if has_news {
                self.receive(link)?;
            }
            if let Some(unsent) = self.links[link].give_up_if_lost(self.now) {
                self.handle_news(link, unsent);
                self.receive(link)?;
            }
        }
        for _ in 0..ACCEPTS_MAX {
            if self.has_to_accept() {
                self.accept();
            }
        }
        self.exports
            .pass_on(&mut self.connections, (self.poll.registry(), LINKS));
        self.connections.wake_stalled(self.now);
        self.release_closed();
        for at in 0..self.connections.ready() {
            if at % SOCKETS_MAX == 0 {
                self.connections.transfer();
            }
            self.serve_next();
        }
        if self.probe.may_report() {
            let reach = self
                .listener
                .reach(self.links[self.links.len() - 1].node_addresses());
            self.sentinel.refresh(reach, self.connections.take_usage());
        } else if self.connections.has_unlisted() {
            self.probe.hurry();
        }
        if let Some(question) = self
            .probe
            .ask(self.now, self.connections.tally(), &self.sentinel)
        {
            self.own_link().queue(question);
        }
        self.probe
            .take_released()
            .into_iter()
            .for_each(|(user, part)| self.links[user].queue(part));
        self.links
            .iter_mut()
            .try_for_each(|link| link.flush(self.clock.now()))
    }

    fn own_link(&mut self) -> &mut Link {
        self.links.last_mut().expect("the probe has a link")
    }

    fn has_to_accept(&self) -> bool {
        self.listener.is_readable() && self.probe.has_result()
    }

    fn accept(&mut self) {
        let Some((socket, peer)) = self.listener.accept() else {
            return;
        };
        let refusal = self.listener.refusal(&socket, peer);
        let peer = (peer, self.sentinel.host(peer.ip()));
        self.connections.admit(
            socket,
            peer,
            refusal,
            self.users.initial(),
            self.poll.registry(),
            self.now,
        );
        self.release_closed();
    }

    fn serve_next(&mut self) {
        let mut context = Context {
            now: self.now,
            len_max: self.len_max,
            nodes: self.own_link().nodes(),
            allows_debugging: self.allows_debugging,
            sentinel: &self.sentinel,
            users: &self.users,
            probe: &self.probe,
            scripts: &mut self.scripts,
        };
        match self.connections.serve_next(&mut context) {
            Some((user, part)) if matches!(part.job.commands(), [only] if only.name == "info") => {
                self.probe.hold(user, part)
            }
            Some((user, part)) => self.links[user].queue(part),
            None => {}
        }
        if let Some((id, user)) = self.connections.take_export()
            && let Err(error) = self.exports.begin(
                (id, user),
                self.links[user].options(),
                (self.poll.registry(), LINKS),
            )
        {
            self.abandon(id, &format!("ERR no export: {error}"));
        }
        self.release_closed();
    }

    fn receive(&mut self, link: usize) -> io::Result<()> {
        self.links[link]
            .receive(self.now)?
            .into_iter()
            .for_each(|news| self.handle_news(link, news));
        Ok(())
    }

    fn handle_news(&mut self, link: usize, news: News) {
        match news {
            News::Notices(notices) => {
                Notice::parse_all(&notices)
                    .for_each(|(notice, payload)| self.handle_notice(link, notice, payload));
            }
            News::Refused { parts, reply } => {
                for (id, count) in parts {
                    self.complete(id, count, &reply.repeat(count));
                }
            }
            News::ReadOnly { parts, reply } => {
                for (id, count) in parts {
                    let is_mixed =
                        self.connections.change(id, |it| it.separate_writes(count)) == Some(true);
                    let answered = if is_mixed { 0 } else { count };
                    self.complete(id, answered, &reply.repeat(answered));
                }
            }
            News::Retry(parts) => parts
                .into_iter()
                .for_each(|(id, _)| self.complete(id, 0, b"")),
            // A connection that still exists has sent RESET, and gets an error for it.
            News::LeavesLost(ids) => {
                for id in ids {
                    if !self.change(id, |_| {}) {
                        self.links[link].leave(id);
                    }
                }
            }
            News::Unknown { parts, error } => parts
                .into_iter()
                .for_each(|(id, _)| self.abandon(id, &error)),
            // The clients of the closed connections connect and subscribe again.
            News::MessagesLost { error } => {
                let affected = self
                    .connections
                    .awaiting_messages(link, &self.links[link].without_messages());
                affected.into_iter().for_each(|id| self.abandon(id, &error));
                // A wake-up may be among the messages, and the service does not repeat it.
                self.links[link].leave(COLLECT);
            }
        }
    }

    fn handle_notice(&mut self, link: usize, notice: Notice, payload: &[u8]) {
        let (id, exists) = match notice {
            Notice::Done {
                connection,
                answered,
            } => return self.complete(connection, answered, payload),
            Notice::Digest => return,
            Notice::WakeUp => return self.links[link].leave(COLLECT),
            Notice::Replaced => {
                return self.handle_news(
                    link,
                    News::MessagesLost {
                        error: UNKNOWN.to_owned(),
                    },
                );
            }
            Notice::Status(status) => {
                self.probe.note_status(status, link + 1 == self.links.len());
                return self.scripts.set_threshold(self.probe.status().busy_millis);
            }
            Notice::Peers(peers, changed_at) => {
                let changes = self.sentinel.adopt(peers, changed_at);
                if !changes.is_empty() {
                    self.connections
                        .change_all(|connection| connection.announce(&self.sentinel, &changes));
                }
                return self.release_closed();
            }
            Notice::Node(node) => return self.probe.note_node(node),
            Notice::Totals(totals) => return self.probe.note_totals(totals, self.now),
            Notice::Counted(count) => {
                return self
                    .connections
                    .tally()
                    .add(&String::from_utf8_lossy(payload), count);
            }
            Notice::Published(ids) => {
                ids.into_iter()
                    .for_each(|id| self.connections.publish(id, payload));
                return self.release_closed();
            }
            Notice::Missed(id) => {
                self.connections.evict(id);
                return self.release_closed();
            }
            Notice::Watching(id, index, exist) => {
                self.change(id, |connection| connection.watch(index, exist));
                return;
            }
            Notice::Long(id) => (id, self.change(id, Connection::expect_long_reply)),
            Notice::Blocked(id) => (id, self.change(id, Connection::block)),
            Notice::Subscribed(id, counts) => (
                id,
                self.change(id, |connection| connection.set_subscriptions(counts)),
            ),
        };
        // The end of the connection may have overtaken its last command.
        if !exists {
            self.links[link].leave(id);
        }
    }

    /// Completes the batch of commands that connection `id` has in flight. `output` has the replies
    /// to its first `answered` commands.
    fn complete(&mut self, id: u64, answered: usize, output: &[u8]) {
        if id == OWN {
            return self.answer_probe(output);
        }
        self.end_script(id, output);
        let amended = self.connections.amend(id, output, &self.probe);
        let output = amended.as_deref().unwrap_or(output);
        self.change(id, |connection| {
            connection.complete(answered, output);
            // The next connection then gets the same memory, which is still in the cache.
            if output.len() > KEPT_MAX {
                connection.flush();
            }
        });
    }

    /// Handles the `reply` to the periodic status poll that this front end, a proxy for Redis
    /// clients, sends to the cluster. If the cluster has become unreachable, closes all client
    /// connections, so that the clients look for another front end.
    fn answer_probe(&mut self, reply: &[u8]) {
        let is_cut_off = self.own_link().is_cut_off();
        if self.probe.answered(reply, is_cut_off, self.now) {
            let error = format!(
                "{UNKNOWN} ({})",
                self.probe
                    .refusal()
                    .unwrap_or_default()
                    .trim_start_matches("LOADING ")
            );
            self.connections.change_all(|it| {
                if it.is_waiting() || it.is_subscribed() {
                    it.fail(&error)
                } else {
                    it.close()
                }
            });
            self.release_closed();
        }
    }

    /// Closes a connection with an error, because its commands have an unknown outcome.
    fn abandon(&mut self, id: u64, error: &str) {
        if id == OWN {
            return self.answer_probe(error.as_bytes());
        }
        self.end_script(id, b"");
        self.change(id, |connection| connection.fail(error));
    }

    /// Answers each `SCRIPT KILL` that waits for the script of connection `id`. `output` is the
    /// reply with which that script has ended.
    fn end_script(&mut self, id: u64, output: &[u8]) {
        if let Some((killers, reply)) = self.scripts.end(id, output) {
            killers
                .into_iter()
                .for_each(|killer| self.complete(killer, 1, &reply));
        }
    }

    /// Applies `change` to a connection, and queues it to be served in this iteration of the event
    /// loop. Returns whether the connection exists.
    fn change(&mut self, id: u64, change: impl FnOnce(&mut Connection)) -> bool {
        let exists = self.connections.change(id, change).is_some();
        self.release_closed();
        exists
    }

    /// Cleans up after closed client connections: drops their commands that were not sent to the
    /// cluster yet, and cancels their blocked commands and subscriptions.
    fn release_closed(&mut self) {
        while let Some(closed) = self.connections.take_closed() {
            let Some(link) = closed.user() else { continue };
            if closed.is_waiting() && self.links[link].withdraw(closed.id()) {
                self.end_script(closed.id(), b"");
            }
            if closed.is_waiting() || closed.is_subscribed() {
                self.links[link].leave(closed.id());
            }
        }
    }

    /// Panics if a component of the front end violates one of its invariants.
    fn check(&self) {
        self.connections.check();
        self.users.check();
        self.links.iter().for_each(Link::check);
        self.scripts.check();
        self.probe.check();
    }
}
