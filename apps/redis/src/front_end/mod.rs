//! The front end: a stateless Redis server that proxies commands to the cluster.
//!
//! One thread serves all [`Connections`], and sends their commands to the cluster over each user's
//! [`Link`]. A connection isn't read while it waits for the cluster, so overload turns into TCP
//! backpressure.

mod connection;
mod connections;
mod exports;
mod group_commit;
mod info;
mod link;
mod listener;
mod listening;
mod master_watch;
mod outgoing;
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

use crate::listing::{Listing, NAME_LEN_MAX};
use crate::notice::Notice;
use crate::request::{OVERHEAD_MAX, PROBE_CONNECTION};
use connection::{Connection, Context};
use connections::{CONNECTIONS_MAX, Connections};
use exports::Exports;
use link::{COLLECT, Link, LinkEvent, OUTCOME_UNKNOWN};
use listener::Listener;
use master_watch::MasterWatch;
use outgoing::Outgoing;
use probe::Probe;
use scripts::Scripts;
use sentinel::Sentinel;
use stream::BUFFER_REUSE_MAX;
use tls::Certificate;
use transfers::SOCKETS_MAX;
use users::Users;
pub use users::{password, read_password};

/// Keeps a connection flood from starving existing clients.
const ACCEPTS_MAX: usize = 256;
/// How long a stop waits for the commands in flight. A client can't tell whether an unanswered one
/// was executed, and many libraries would send it again.
const DRAIN_MAX: Duration = Duration::from_secs(3);
/// Time for clients to read their last replies, before `+switch-master` makes them disconnect.
const LINGER: Duration = Duration::from_millis(20);
/// The event loop turns at least once a second, so a gap this long means that we weren't running.
const SUSPENSION_MIN: Duration = Duration::from_secs(2);

const LISTENER: Token = Token(usize::MAX);
const LINKS: Token = Token(usize::MAX - 1);
const STOP: Token = Token(usize::MAX - 2);

/// Configuration for a [`FrontEnd`].
#[derive(Debug)]
pub struct Options {
    /// The TCP address to listen on.
    pub listen: SocketAddr,
    /// How to reach the cluster, including the key for the front end's own requests.
    pub client: ClientOptions,
    /// User names for `AUTH`, each with its cluster key file. If empty, the only user is `default`,
    /// which uses the front end's key.
    pub users: Vec<UserFile>,
    /// User names with their password files. Any other user's password is derived from its key
    /// file, or isn't required if it has none.
    pub passwords: Vec<UserFile>,
    /// The password file for `SENTINEL` commands. Without one, they don't require `AUTH`.
    pub sentinel_password: Option<PathBuf>,
    /// The master name that Sentinel clients look up.
    pub master_name: String,
    /// This front end's host and port for Sentinel clients. Defaults to `listen`, with a wildcard
    /// replaced by the address that reaches the nodes.
    pub announce: Option<AnnouncedAddress>,
    /// If set, clients must use TLS.
    pub tls: Option<TlsFiles>,
    /// Whether users with operator permission may run `DEBUG`.
    pub allows_debugging: bool,
    /// Whether to serve only local clients running as root or as this process's user.
    pub is_private: bool,
    /// Server memory usage, in bytes, above which commands that add data are rejected.
    pub memory_max: Option<u64>,
}

/// A user's key file or password file.
#[derive(Clone, Debug)]
pub struct UserFile {
    /// The user name for `AUTH`.
    pub name: String,
    /// The path of the file.
    pub path: PathBuf,
}

/// The address at which Sentinel clients are told to reach a front end.
#[derive(Clone, Debug)]
pub struct AnnouncedAddress {
    /// A host name or IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

/// The PEM files that a front end needs to serve TLS.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The certificate chain.
    pub chain: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// A proxy between Redis clients and a cluster running the [`Redis`](crate::Redis) service.
#[derive(Debug)]
pub struct FrontEnd {
    poll: Poll,
    clock: Clock,
    now: Instant,
    len_max: usize,
    listener: Listener,
    connections: Connections,
    exports: Exports,
    users: Users,
    /// One per user, indexed like `users`, followed by one for the probe.
    links: Vec<Link>,
    scripts: Scripts,
    probe: Probe,
    sentinel: Sentinel,
    /// `None` while we are the master.
    master_watch: Option<MasterWatch>,
    allows_debugging: bool,
    /// Once a stop is requested, when to exit at the latest.
    stop_deadline: Option<Instant>,
    /// While stopping with no commands in flight, when to exit if that remains so.
    linger_until: Option<Instant>,
}

impl Options {
    fn validate(&self) -> io::Result<()> {
        let invalid = |message| Err(io::Error::new(io::ErrorKind::InvalidInput, message));

        let limit = self.client.request_max;
        let least = 2 * OVERHEAD_MAX;
        if limit < least {
            return invalid(format!(
                "`limits.request_max` is {limit}, which leaves no room for commands; set at least \
                 {least}"
            ));
        }

        let announced_host = self.announce.iter().map(|address| &address.host);
        for name in announced_host.chain([&self.master_name]) {
            if name.len() > NAME_LEN_MAX || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
                return invalid(format!(
                    "cannot announce {name:?} to Sentinel clients; use one word of up to \
                     {NAME_LEN_MAX} ASCII characters"
                ));
            }
        }
        Ok(())
    }
}

impl FrontEnd {
    /// Opens the listening socket and the sockets to the cluster.
    ///
    /// # Errors
    /// Fails if an address, file or name in `options` is unusable, or if the request size limit is
    /// too small for a command.
    pub fn bind(options: Options) -> io::Result<Self> {
        options.validate()?;
        let users = Users::load(
            &options.users,
            &options.passwords,
            options.sentinel_password.as_deref(),
        )?;
        let certificate = options
            .tls
            .map(|files| Certificate::load(&files.chain, &files.key))
            .transpose()?;

        let poll = Poll::new()?;
        let clock = Clock::counting_suspend();
        let mut listener = Listener::bind(options.listen, options.is_private, CONNECTIONS_MAX)?;
        listener.register(poll.registry(), LISTENER)?;
        let identity = listener.identity();
        let sentinel = Sentinel::new(
            options.master_name,
            options.announce,
            identity.machine,
            listener.address().port(),
        );

        let open_link =
            |(name, key_file)| Link::open(name, key_file, &options.client, identity.origin);
        let links = users
            .key_files()
            .chain([("the front end", None)])
            .map(open_link)
            .collect::<io::Result<Vec<_>>>()?;
        for link in &links {
            link.register(poll.registry(), LINKS)?;
        }

        let reserved_files = 32 + 8 * links.len();
        let available_files =
            hovercraft_platform::process::raise_open_files().saturating_sub(reserved_files);
        Ok(Self {
            poll,
            clock,
            now: clock.now(),
            len_max: options.client.request_max.saturating_sub(OVERHEAD_MAX),
            connections: Connections::new(
                available_files.min(CONNECTIONS_MAX),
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
            master_watch: None,
            allows_debugging: options.allows_debugging,
            stop_deadline: None,
            linger_until: None,
        })
    }

    /// Returns the address that the front end is listening on.
    pub fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Returns a function that stops [`run`](Self::run) from any thread. Call this only once.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn stopper(&self) -> io::Result<impl Fn() + Send + use<>> {
        let waker = Waker::new(self.poll.registry(), STOP)?;
        Ok(move || _ = waker.wake())
    }

    /// Serves clients until stopped, and then waits up to 3 s for the commands in flight.
    ///
    /// # Errors
    /// Fails if a socket to the cluster does.
    pub fn run(mut self) -> io::Result<()> {
        // The default timer slack would add 50 µs to every pause.
        // SAFETY: the call accesses no memory.
        unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1000 as libc::c_ulong) };

        let mut events = Events::with_capacity(1024);
        loop {
            let link_timeout = self
                .links
                .iter()
                .map(Link::poll_after)
                .min()
                .unwrap_or_default();
            let mut timeout = self.poll_timeout(link_timeout);
            if !timeout.is_zero() && self.links.iter().any(|link| link.pause(timeout)) {
                timeout = Duration::ZERO;
            }
            match self.poll.poll(&mut events, Some(timeout)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            }

            let last_turn_at = std::mem::replace(&mut self.now, self.clock.now());
            let was_suspended = self.now.since(last_turn_at) >= SUSPENSION_MIN;
            let mut links_ready = link_timeout.is_zero();
            for event in &events {
                match event.token() {
                    STOP => _ = self.stop_deadline.get_or_insert(self.now + DRAIN_MAX),
                    LISTENER => self.listener.set_readable(),
                    LINKS => links_ready = true,
                    Token(id) => {
                        _ = self.modify(id as u64, |connection| connection.on_event(event))
                    }
                }
            }
            self.run_once(links_ready, was_suspended)?;
            if cfg!(debug_assertions) {
                self.check_invariants();
            }

            if let Some(deadline) = self.stop_deadline {
                // A blocked client may still collect an element, which it then has to receive.
                let linger_until = self.linger_until.unwrap_or(self.now + LINGER);
                self.linger_until = self.is_drained().then_some(linger_until);
                if self.now
                    >= self
                        .linger_until
                        .map_or(deadline, |until| until.min(deadline))
                {
                    return self.shut_down();
                }
            }
        }
    }

    /// Whether the cluster has answered all our clients. The probe's requests don't matter.
    fn is_drained(&self) -> bool {
        self.links[..self.links.len() - 1].iter().all(Link::is_idle)
    }

    /// Hands our Sentinel clients over to the next master, and closes the sessions.
    fn shut_down(&mut self) -> io::Result<()> {
        // During a rolling restart, a client may not be listening to any other sentinel yet. We
        // speak first, so that the others have the last word if our successor is stopping too.
        let previous = self.sentinel.resign();
        self.publish_sentinel_events(previous);
        self.connections.modify_all(Connection::flush);

        // Otherwise our listing and subscriptions would last until the sessions expire. The
        // probe's goes first, so that our peers name the next master before we disconnect anyone.
        self.links.iter_mut().rev().try_for_each(Link::close)
    }

    /// Returns how long the event loop may block before something is due.
    fn poll_timeout(&self, link_timeout: Duration) -> Duration {
        if self.connections.ready_count() > 0 || self.should_accept() {
            return Duration::ZERO;
        }

        let mut deadline = self
            .probe
            .next_round_at()
            .min(self.connections.next_deadline())
            .min(self.stop_deadline.unwrap_or(Instant::FAR_FUTURE))
            .min(self.linger_until.unwrap_or(Instant::FAR_FUTURE));
        for held_until in self.links.iter().filter_map(Link::held_until) {
            deadline = deadline.min(held_until);
        }
        link_timeout.min(deadline.since(self.clock.now()))
    }

    /// Delivers the cluster's replies, accepts and serves connections, and sends their commands.
    fn run_once(&mut self, links_ready: bool, was_suspended: bool) -> io::Result<()> {
        self.users.reload_files(self.now);
        for link in 0..self.links.len() {
            if links_ready {
                self.receive(link)?;
            }
            if let Some(unsent) = self.links[link].abandon_if_cut_off(self.now) {
                self.on_link_event(link, unsent);
                self.receive(link)?;
            }
        }

        // Another front end may have taken over while we weren't running. An unconfirmed session
        // alone proves nothing, because busy servers don't confirm it either.
        if was_suspended && self.probe_link().may_have_expired() {
            self.refresh_listings();
        }

        let watch = self.master_watch.as_ref();
        self.sentinel
            .set_master_disconnected(watch.is_some_and(MasterWatch::is_disconnected));

        for _ in 0..ACCEPTS_MAX {
            if self.should_accept() {
                self.accept();
            }
        }

        self.exports
            .forward(&mut self.connections, self.poll.registry(), LINKS);
        self.connections.wake_stalled(self.now);
        self.release_closed();
        for served in 0..self.connections.ready_count() {
            if served % SOCKETS_MAX == 0 {
                self.connections.batch_io();
            }
            self.serve_next();
        }

        self.drive_probe();
        for link in &mut self.links {
            link.flush(self.clock.now())?;
        }
        Ok(())
    }

    /// Queues the probe's next request, and the clients' `INFO` commands that were waiting for it.
    fn drive_probe(&mut self) {
        if self.probe.is_ready_to_report() {
            let probe_link = &self.links[self.links.len() - 1];
            let reach = self.listener.reach(probe_link.node_addresses());
            self.sentinel.set_reach(reach);
        }

        let tally = self.connections.tally();
        if let Some(request) = self.probe.poll_request(self.now, tally, &self.sentinel) {
            self.probe_link().queue(request);
        }
        for Outgoing { user, part } in self.probe.take_released() {
            self.links[user].queue(part);
        }
    }

    fn probe_link(&mut self) -> &mut Link {
        self.links.last_mut().expect("the probe has a link")
    }

    fn is_probe_link(&self, link: usize) -> bool {
        link + 1 == self.links.len()
    }

    /// Stops naming a master until the service has sent the listings again.
    fn refresh_listings(&mut self) {
        self.sentinel.invalidate();
        self.probe.expedite();
    }

    /// If the listings differ from the `previous` ones, follows the master and tells subscribers.
    fn publish_sentinel_events(&mut self, previous: Option<Vec<Listing>>) {
        let Some(previous) = previous else { return };
        let master = self.sentinel.peer_that_is_master();
        if self.master_watch.as_ref().map(MasterWatch::address) != master.as_ref() {
            self.master_watch = master.map(MasterWatch::start);
        }

        self.connections
            .modify_all(|connection| connection.publish_sentinel_events(&self.sentinel, &previous));
        self.release_closed();
    }

    fn should_accept(&self) -> bool {
        self.listener.is_readable() && self.probe.has_completed_round()
    }

    fn accept(&mut self) {
        let Some((socket, peer)) = self.listener.accept() else {
            return;
        };

        let refusal = self.listener.check_peer(&socket, peer);
        self.connections.admit(
            socket,
            peer,
            refusal,
            self.users.initial_user(),
            self.poll.registry(),
            self.now,
        );
        self.release_closed();
    }

    /// Serves the next ready connection, and queues any commands that it has for the cluster.
    fn serve_next(&mut self) {
        let mut context = Context {
            now: self.now,
            len_max: self.len_max,
            nodes: self.probe_link().node_count(),
            allows_debugging: self.allows_debugging,
            is_stopping: self.stop_deadline.is_some(),
            sentinel: &self.sentinel,
            users: &self.users,
            probe: &self.probe,
            scripts: &mut self.scripts,
        };
        if let Some(outgoing) = self.connections.serve_next(&mut context) {
            match outgoing.part.job.commands() {
                // `INFO` waits until the probe has refreshed the counters.
                [only] if only.name == "info" => self.probe.hold(outgoing),
                _ => self.links[outgoing.user].queue(outgoing.part),
            }
        }

        if let Some(request) = self.connections.take_export() {
            let options = self.links[request.user].options();
            if let Err(error) = self
                .exports
                .start(request, options, self.poll.registry(), LINKS)
            {
                self.abandon(request.connection, &format!("ERR no export: {error}"));
            }
        }
        self.release_closed();
    }

    fn receive(&mut self, link: usize) -> io::Result<()> {
        for event in self.links[link].receive(self.now)? {
            self.on_link_event(link, event);
        }
        Ok(())
    }

    fn on_link_event(&mut self, link: usize, event: LinkEvent) {
        match event {
            LinkEvent::Notices(notices) => {
                for (notice, payload) in Notice::parse_all(&notices) {
                    self.on_notice(link, notice, payload);
                }
            }
            LinkEvent::Refused { parts, reply } => {
                for part in parts {
                    self.deliver_replies(
                        part.connection,
                        part.commands,
                        &reply.repeat(part.commands),
                    );
                }
            }
            LinkEvent::ReadOnly { parts, reply } => {
                // We can't be listed with a read-only key, but can still serve our own clients.
                if self.is_probe_link(link) {
                    let previous = self.sentinel.list_only_self();
                    self.publish_sentinel_events(previous);
                }
                for part in parts {
                    let must_resend = self.connections.modify(part.connection, |connection| {
                        connection.separate_writes(part.commands)
                    });
                    let rejected = if must_resend == Some(true) {
                        0
                    } else {
                        part.commands
                    };
                    self.deliver_replies(part.connection, rejected, &reply.repeat(rejected));
                }
            }
            LinkEvent::Retry(parts) => {
                // Answering no commands makes the connection send them again.
                for part in parts {
                    self.deliver_replies(part.connection, 0, b"");
                }
            }
            // Only resend the leaves of closed connections. An open one sent `RESET`, which is
            // refused or retried like any other command.
            LinkEvent::LeavesLost(ids) => {
                for id in ids {
                    let is_open = self.modify(id, |_| {});
                    if !is_open {
                        self.links[link].queue_leave(id);
                    }
                }
            }
            LinkEvent::Unknown { parts, error } => {
                for part in parts {
                    self.abandon(part.connection, &error);
                }
            }
            LinkEvent::MessagesLost { error } => self.on_messages_lost(link, &error),
        }
    }

    /// Closes the connections that may have missed a message, so they reconnect and resubscribe.
    fn on_messages_lost(&mut self, link: usize, error: &str) {
        let unaffected = self.links[link].connections_without_writes();
        for id in self.connections.awaiting_messages(link, &unaffected) {
            self.abandon(id, error);
        }

        // A lost message may have been a wake-up, which the service won't repeat.
        self.links[link].queue_leave(COLLECT);

        // If the probe's session has ended, so has our listing.
        if self.is_probe_link(link) {
            self.refresh_listings();
        }
    }

    /// Applies a notice from the service to the connection or component that it concerns.
    fn on_notice(&mut self, link: usize, notice: Notice, payload: &[u8]) {
        match notice {
            Notice::Done {
                connection,
                answered,
            } => self.deliver_replies(connection, answered, payload),
            Notice::Digest => {}
            Notice::WakeUp => self.links[link].queue_leave(COLLECT),
            Notice::Replaced => self.on_messages_lost(link, OUTCOME_UNKNOWN),
            Notice::Status(status) => {
                let is_probe_link = self.is_probe_link(link);
                self.probe.set_status(status, is_probe_link);
                self.scripts.set_threshold(self.probe.status().busy_millis);
            }
            Notice::Listings(listings, changed_at) => {
                let previous = self.sentinel.set_listings(listings, changed_at);
                self.publish_sentinel_events(previous);
            }
            Notice::PeerGone => self.probe.expedite(),
            Notice::Node(node) => self.probe.set_node(node),
            Notice::Totals(totals) => self.probe.set_totals(totals, self.now),
            Notice::Counted(count) => {
                let name = String::from_utf8_lossy(payload);
                self.connections.tally().add(&name, count);
            }
            Notice::Published(ids) => {
                for id in ids {
                    self.connections.publish(id, payload);
                }
                self.release_closed();
            }
            Notice::Missed(id) => {
                self.connections.evict(id);
                self.release_closed();
            }
            Notice::Watching(id, index, exist) => {
                self.modify(id, |connection| connection.record_watch(index, exist));
            }
            Notice::Long(id) => self.modify_or_leave(link, id, Connection::expect_long_reply),
            Notice::Blocked(id) => self.modify_or_leave(link, id, Connection::block),
            Notice::Subscribed(id, counts) => {
                self.modify_or_leave(link, id, |connection| connection.set_subscriptions(counts));
            }
        }
    }

    /// Updates a connection. If it has closed, tells the service again, because the first leave may
    /// have overtaken its last command.
    fn modify_or_leave(&mut self, link: usize, id: u64, change: impl FnOnce(&mut Connection)) {
        if !self.modify(id, change) {
            self.links[link].queue_leave(id);
        }
    }

    /// Delivers the replies to the first `answered` commands in flight.
    fn deliver_replies(&mut self, id: u64, answered: usize, output: &[u8]) {
        if id == PROBE_CONNECTION {
            self.on_probe_reply(output);
            return;
        }

        self.end_script(id, output);
        let amended = self.connections.patch_reply(id, output, &self.probe);
        let output = amended.as_deref().unwrap_or(output);
        self.modify(id, |connection| {
            connection.complete(answered, output);
            // Freeing a large buffer now lets the next connection reuse it while it's still cached.
            if output.len() > BUFFER_REUSE_MAX {
                connection.flush();
            }
        });
    }

    /// Passes a reply to the probe. If the cluster has just become unreachable, disconnects all
    /// clients so that they fail over.
    fn on_probe_reply(&mut self, reply: &[u8]) {
        let is_cut_off = self.probe_link().is_cut_off();
        let became_unreachable = self.probe.on_reply(reply, is_cut_off, self.now);
        if !became_unreachable {
            return;
        }

        // The nodes may still hear us although we can't hear them. Our keep-alives would then keep
        // us listed as the master while we refuse all commands.
        self.probe_link().begin_close();
        self.refresh_listings();
        let refusal = self.probe.unreachable_error().unwrap_or_default();
        let error = format!(
            "{OUTCOME_UNKNOWN} ({})",
            refusal.trim_start_matches("LOADING ")
        );
        self.connections.modify_all(|connection| {
            if connection.is_waiting() || connection.is_subscribed() {
                connection.close_with_error(&error);
            } else {
                connection.close();
            }
        });
        self.release_closed();
    }

    fn abandon(&mut self, id: u64, error: &str) {
        if id == PROBE_CONNECTION {
            self.on_probe_reply(error.as_bytes());
            return;
        }
        self.end_script(id, b"");
        self.modify(id, |connection| connection.close_with_error(error));
    }

    fn end_script(&mut self, id: u64, output: &[u8]) {
        let Some(killers) = self.scripts.end(id, output) else {
            return;
        };
        for killer in killers.connections {
            self.deliver_replies(killer, 1, &killers.reply);
        }
    }

    /// Returns false if the connection is gone.
    fn modify(&mut self, id: u64, change: impl FnOnce(&mut Connection)) -> bool {
        let exists = self.connections.modify(id, change).is_some();
        self.release_closed();
        exists
    }

    /// Drops the unsent commands of closed connections, and cancels their waits and subscriptions.
    fn release_closed(&mut self) {
        while let Some(closed) = self.connections.take_closed() {
            let Some(link) = closed.user() else { continue };
            if closed.is_waiting() && self.links[link].withdraw(closed.id()) {
                self.end_script(closed.id(), b"");
            }
            if closed.is_waiting() || closed.is_subscribed() {
                self.links[link].queue_leave(closed.id());
            }
        }
    }

    fn check_invariants(&self) {
        self.connections.check_invariants();
        self.users.check_invariants();
        for link in &self.links {
            link.check_invariants();
        }
        self.scripts.check_invariants();
        self.probe.check_invariants();
    }
}
