//! [`Link`]: a session with the cluster, which all connections of one user share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hovercraft::Class;
use hovercraft::Instant;
use hovercraft::client::{
    CallError, CallErrorKind, ClientOptions, Event, Executed, LastError, PipelinedClient, Ticket,
};
use hovercraft::config::Address;
use hovercraft::service::encode;
use hovercraft_config::keys::KeySource;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};

use super::group_commit::{GroupCommit, Hold, Load};
use crate::notice::{FIRST, LAST, MAGIC};
use crate::request::{
    BURST_MAX, Job, Mode, OVERHEAD_MAX, Origin, PARTS_MAX, PIECE, PIECE_LEN, Part, Piece, Request,
};
use crate::resp::write;

/// Time without contact after which the cluster ends the session of a front end (the proxy to which
/// Redis clients connect). That cancels its clients' blocking commands and subscriptions.
const SESSION_EXPIRY: Duration = Duration::from_secs(4);
/// How long this session with the cluster waits without any reply before it gives up on its pending
/// commands. It gives up only if it cannot reach a leader, or if the cluster rejects its key.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Placeholder connection id for [`Job::Collect`], which belongs to no connection.
pub(super) const COLLECT: u64 = u64::MAX;
/// Time after which a request without a reply has an unknown outcome. A Redis server may
/// legitimately be silent for this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Limit on the number of commands that a link has in flight. The last batch of commands may exceed
/// it.
const COMMANDS_MAX: usize = 16_384;
/// Maximum number of bytes in flight on one session with the cluster. The last batch of commands
/// that is sent may exceed the limit.
const BYTES_MAX: usize = 1 << 20;
/// Maximum size in bytes of a request that combines the commands of several connections.
const SHARED_LEN_MAX: usize = 32 << 10;
/// Minimum number of read-only command batches per request, when the waiting batches are split over
/// several read requests. Splitting spreads the load, because a single node executes all batches of
/// one read request.
const READ_PARTS_MIN: usize = 16;

pub(super) const UNKNOWN: &str = "ERR the outcome is unknown: a reply of the cluster is missing; \
                                  read the state before you repeat a write";

/// The parts of a request, one per connection, as (connection id, number of expected replies).
pub(super) type Parts = Vec<(u64, usize)>;

/// An outcome or message that a [`Link`] has received from the cluster, and that the front end must
/// pass to connections.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum News {
    /// Encoded notices (the service's output for a front end), taken from a reply or from the
    /// messages of one log entry.
    Notices(Bytes),
    /// The cluster did not execute the commands of the client connections listed in `parts`. Each
    /// of these commands is answered with the error `reply`.
    Refused { parts: Parts, reply: Vec<u8> },
    /// Like `Refused`, because the request had a write and the user's key permits only reads.
    ReadOnly { parts: Parts, reply: Vec<u8> },
    /// The commands of these connections were not executed, and must be sent again.
    Retry(Parts),
    /// The service may not have learnt that the connections with these ids have ended or were
    /// reset. The list may include [`COLLECT`], a placeholder id that belongs to no connection.
    LeavesLost(Vec<u64>),
    /// The commands of `parts` may or may not have been executed. Their connections are closed with
    /// `error`.
    Unknown { parts: Parts, error: String },
    /// Messages from the service were lost. Every connection that waits for a message is closed
    /// with `error`.
    MessagesLost { error: String },
}

/// A request in flight.
#[derive(Debug, Default)]
struct Sent {
    is_write: bool,
    parts: Parts,
    /// Ids of the connections that this request reports to the service as closed or reset.
    leaves: Vec<u64>,
    load: Load,
    /// Estimated total size of the replies to the commands in this request, in bytes.
    output_len: usize,
    /// For a long write that is sent in pieces: the whole encoded request, and the offset of the
    /// next piece.
    upload: Option<(Bytes, usize)>,
}

#[derive(Debug)]
pub(super) struct Link {
    /// Name of the user, for the log.
    user: String,
    origin: Origin,
    client: PipelinedClient,
    options: ClientOptions,
    /// Parts (batches of commands) that have not been sent yet; at most one per connection.
    waiting: VecDeque<Part>,
    in_flight: BTreeMap<Ticket, Sent>,
    /// Since when commands have been pending without any request completing. `None` if the link is
    /// not stalled.
    stalled_since: Option<Instant>,
    group: GroupCommit,
    /// The decision of the last [`flush`](Self::flush) to delay the waiting Redis commands, so that
    /// more of them share one request to the cluster (group commit). `None` if it did not delay
    /// them.
    hold: Option<Hold>,
    /// Reassembly buffer for the service's output of one log entry, which may span several
    /// messages. It is `None` until the first of these messages arrives. If that message is lost,
    /// it stays `None` and the rest are discarded.
    pieces: Option<Vec<u8>>,
}

impl Link {
    /// Opens the session with the cluster that all Redis connections of `user` share. It
    /// authenticates with the key in `key_file`, or with the key from `options` if no file is
    /// given.
    pub(super) fn open(
        user: &str,
        key_file: Option<&Path>,
        options: &ClientOptions,
        origin: Origin,
    ) -> io::Result<Self> {
        let options = ClientOptions {
            keys: key_file
                .map_or_else(|| options.keys.clone(), |file| KeySource::File(file.into())),
            session_expiry: Some(SESSION_EXPIRY),
            timeout: options.timeout.max(CALL_TIMEOUT),
            // A read without an entry has the time of the last entry, and could return an expired
            // key.
            direct_reads: false,
            // Clients that wait or listen connect again, and all commands get the new rights.
            keeps_session: false,
            ..options.clone()
        };
        Ok(Self {
            user: user.to_owned(),
            origin,
            client: PipelinedClient::connect(&options).map_err(io::Error::other)?,
            options,
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            stalled_since: None,
            group: GroupCommit::default(),
            hold: None,
            pieces: None,
        })
    }

    pub(super) fn register(&self, registry: &Registry, token: Token) -> io::Result<()> {
        registry.register(
            &mut SourceFd(&self.client.socket()?.as_raw_fd()),
            token,
            Interest::READABLE,
        )
    }

    /// Ends the session, and waits up to a second for the cluster to confirm that.
    pub(super) fn close(&mut self) -> io::Result<()> {
        self.client.close(Duration::from_secs(1))
    }

    /// The options with which a client connects to the cluster, including the cryptographic key of
    /// the Redis user that this session serves.
    pub(super) fn options(&self) -> &ClientOptions {
        &self.options
    }

    /// Number of nodes in the cluster.
    pub(super) fn nodes(&self) -> usize {
        self.client.nodes().len()
    }

    pub(super) fn node_addresses(&self) -> impl Iterator<Item = Address> {
        self.client.nodes().iter().map(|(_, address)| *address)
    }

    /// Time after which [`receive`](Self::receive) is due even if no packet arrives.
    pub(super) fn poll_after(&self) -> Duration {
        self.client.poll_after()
    }

    /// When [`flush`](Self::flush) must be called again, if it is holding commands back for a group
    /// commit.
    pub(super) fn held_until(&self) -> Option<Instant> {
        self.hold.map(|hold| hold.until)
    }

    /// Sleeps for at most `timeout` if Redis commands are being held back, so that more of them
    /// share one request to the cluster (group commit). Only a packet from the cluster ends the
    /// sleep early. Returns whether the call has slept.
    pub(super) fn pause(&self, timeout: Duration) -> bool {
        let Some(pause) = self.hold.and_then(|hold| hold.pause) else {
            return false;
        };
        let limit = libc::timespec {
            tv_sec: 0,
            tv_nsec: pause.min(timeout).subsec_nanos() as _,
        };
        let Ok(socket) = self.client.socket() else {
            return false;
        };
        let mut cluster = libc::pollfd {
            fd: socket.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        };
        // SAFETY: the call accesses only these two structures.
        unsafe { libc::ppoll(&raw mut cluster, 1, &raw const limit, std::ptr::null()) };
        true
    }

    /// Whether the client knows a reason why no request gets through: it reaches no leader, or its
    /// key is refused.
    pub(super) fn is_cut_off(&self) -> bool {
        self.client.last_error() != LastError::NoReply
    }

    /// Gives up on the pending commands if none was answered for [`TIMEOUT`], and either no leader
    /// is reachable or the key is refused. In that case, returns an error reply for the commands
    /// that were not sent yet. The next [`receive`](Self::receive) reports the outcome of the
    /// commands in flight.
    ///
    /// If a leader is reachable and accepts the key, the silence only means that its Redis server
    /// is paused. Commands then wait for up to [`CALL_TIMEOUT`].
    pub(super) fn give_up_if_lost(&mut self, now: Instant) -> Option<News> {
        let is_needed = |part: &Part| !part.job.is_housekeeping();
        if self.in_flight.is_empty() && !self.waiting.iter().any(is_needed) {
            self.stalled_since = None;
            return None;
        }
        if now.since(*self.stalled_since.get_or_insert(now)) < TIMEOUT || !self.is_cut_off() {
            return None;
        }
        self.stalled_since = None;
        // The session may outlive the outage, so the service still has to learn which connections
        // have ended.
        for (ticket, _) in self
            .in_flight
            .iter()
            .filter(|(_, sent)| sent.leaves.is_empty())
        {
            self.client.cancel(*ticket);
        }
        let mut parts = Parts::new();
        for part in self.waiting.iter().filter(|part| is_needed(part)) {
            self.group.withdrawn(load(part));
            parts.push((part.connection, load(part).commands));
        }
        self.waiting.retain(|part| !is_needed(part));
        Some(News::Refused {
            parts,
            reply: write::error(format!("ERR not executed: {}", self.client.last_error())),
        })
    }

    pub(super) fn queue(&mut self, part: Part) {
        self.group.queued(load(&part));
        self.waiting.push_back(part);
    }

    /// Queues a report to the replicated service that the Redis connection with this id has closed.
    /// The report goes ahead of all waiting commands.
    ///
    /// With the placeholder id [`COLLECT`], it instead queues a `Job::Collect`. That job asks the
    /// service for the elements that have become available to this process's blocked Redis clients.
    pub(super) fn leave(&mut self, connection: u64) {
        let job = if connection == COLLECT {
            Job::Collect
        } else {
            Job::Leave
        };
        self.queue(Part {
            connection,
            mode: Mode::default(),
            job,
            output_len: 0,
        });
        self.waiting
            .rotate_right(usize::from(connection != COLLECT));
    }

    /// Whether a request in flight tells the service that a Redis connection has closed or was
    /// reset. No later request may overtake that request. Otherwise the service could hand an
    /// element to a closed connection that was blocked, as in `BLPOP`.
    fn is_leaving(&self) -> bool {
        self.in_flight
            .values()
            .flat_map(|sent| &sent.leaves)
            .any(|connection| *connection != COLLECT)
    }

    /// Drops the queued commands of a connection, if they have not been sent yet. Returns whether
    /// it dropped any.
    pub(super) fn withdraw(&mut self, connection: u64) -> bool {
        let at = self
            .waiting
            .iter()
            .position(|part| part.connection == connection);
        at.and_then(|at| self.waiting.remove(at))
            .inspect(|part| self.group.withdrawn(load(part)))
            .is_some()
    }

    /// Returns the ids of the connections whose pending commands are reads, or have not been sent
    /// to the cluster yet. Such commands cannot have caused the cluster to push a message to this
    /// Redis proxy.
    pub(super) fn without_messages(&self) -> BTreeSet<u64> {
        let reads = self
            .in_flight
            .values()
            .filter(|sent| !sent.is_write)
            .flat_map(|sent| &sent.parts);
        reads
            .map(|(id, _)| *id)
            .chain(self.waiting.iter().map(|part| part.connection))
            .collect()
    }

    /// Sends the waiting parts (batches of commands), oldest first, until the cluster client
    /// applies backpressure.
    ///
    /// The remaining parts wait here rather than in the client, so that they can share requests
    /// with later parts, or be withdrawn. Their connections are not read meanwhile.
    pub(super) fn flush(&mut self, now: Instant) -> io::Result<()> {
        self.hold = self.group.hold(now);
        let has_to_wait =
            || self.client.is_held_back() || self.is_session_in_doubt() || self.is_leaving();
        if self.hold.is_some() || self.waiting.is_empty() || has_to_wait() {
            return self.client.flush();
        }
        // Every node gets an equal share of the reads.
        let nodes = self.nodes().max(1);
        let reads = self
            .waiting
            .iter()
            .take(nodes * PARTS_MAX)
            .filter(|part| !part.writes())
            .count();
        let shares = (reads / READ_PARTS_MIN).clamp(1, nodes);
        let read_parts_max = reads.div_ceil(shares).clamp(READ_PARTS_MIN, PARTS_MAX);
        let shared_len_max =
            SHARED_LEN_MAX.min(self.options.request_max.saturating_sub(OVERHEAD_MAX));
        let mut open: [(Vec<Part>, Sent); 2] = Default::default();
        while !self.client.is_held_back()
            && self.group.in_flight().commands < COMMANDS_MAX
            && self.group.in_flight().bytes < BYTES_MAX
            && self.in_flight.len() + open.iter().filter(|(parts, _)| !parts.is_empty()).count()
                < self.options.outstanding_max
            && let Some(part) = self.waiting.pop_front()
        {
            let load = load(&part);
            let is_write = load.reads == 0;
            let (parts, sent) = &mut open[usize::from(!is_write)];
            if sent.load.bytes + load.bytes > shared_len_max
                || sent.output_len + part.output_len > BURST_MAX
                || parts.len() == if is_write { PARTS_MAX } else { read_parts_max }
            {
                self.submit(std::mem::take(parts), std::mem::take(sent))?;
                if self.is_leaving() {
                    self.waiting.push_front(part);
                    break;
                }
            }
            if parts.is_empty() {
                let count = PARTS_MAX.min(1 + self.waiting.len());
                parts.reserve_exact(count);
                sent.parts.reserve_exact(count);
            }
            sent.is_write = is_write;
            sent.leaves
                .extend(part.job.is_housekeeping().then_some(part.connection));
            sent.load += load;
            sent.output_len += part.output_len;
            sent.parts.push((part.connection, load.commands));
            parts.push(part);
            self.group.sent(load, now);
        }
        open.into_iter()
            .try_for_each(|(parts, sent)| self.submit(parts, sent))?;
        self.client.flush()
    }

    /// Whether the session may have expired during a pause, and no keep-alive has confirmed it yet.
    /// A request would then make the client open a new session, which ends all blocked commands and
    /// subscriptions.
    fn is_session_in_doubt(&self) -> bool {
        let soon = self.client.now() + SESSION_EXPIRY / 4;
        self.client
            .session_until()
            .is_some_and(|until| (until..until + CALL_TIMEOUT).contains(&soon))
    }

    fn submit(&mut self, parts: Vec<Part>, sent: Sent) -> io::Result<()> {
        if parts.is_empty() {
            return Ok(());
        }
        let buffer = Vec::with_capacity(sent.load.bytes + 16 * parts.len());
        let origin = parts
            .iter()
            .any(|part| part.job.needs_origin())
            .then_some(self.origin);
        let request = postcard::to_extend(
            &Request {
                is_write: sent.is_write,
                parts,
                origin,
            },
            buffer,
        );
        self.transmit(request.map_err(io::Error::other)?.into(), 0, sent)
    }

    /// Sends a request to the cluster. A long write is uploaded in pieces; in that case, only the
    /// piece that starts at byte `offset` is sent.
    fn transmit(&mut self, mut request: Bytes, offset: usize, mut sent: Sent) -> io::Result<()> {
        if sent.is_write && request.len() > PIECE_LEN {
            let end = offset + PIECE_LEN;
            let piece = Piece {
                connection: sent.parts[0].0,
                offset,
                bytes: request[offset..end.min(request.len())].into(),
            };
            sent.upload = (end <= request.len()).then_some((request, end));
            request = encode(&(PIECE, piece));
        }
        let ticket = self.client.submit_as(
            if sent.is_write {
                Class::Write
            } else {
                Class::Read
            },
            &request,
        );
        self.in_flight
            .insert(ticket.map_err(io::Error::other)?, sent);
        Ok(())
    }

    /// Reads the socket, and returns the replies and messages that have arrived, in this order.
    pub(super) fn receive(&mut self, now: Instant) -> io::Result<Vec<News>> {
        let mut news = Vec::new();
        for completion in self.client.poll()? {
            if let Some(mut sent) = self.complete(completion.ticket, &completion.result, now)? {
                if !sent.leaves.is_empty() && completion.result.as_ref().is_err_and(is_transient) {
                    news.push(News::LeavesLost(std::mem::take(&mut sent.leaves)));
                }
                news.push(self.conclude(sent, completion.result));
            }
        }
        while let Some(event) = self.client.poll_event() {
            let error = match (event, self.client.last_error()) {
                (Event::Message { body, .. }, _) => {
                    news.extend(
                        self.assemble(&body)
                            .map(|notices| News::Notices(notices.into())),
                    );
                    continue;
                }
                // The servers pause. They publish nothing meanwhile, and the session outlives that.
                (Event::ContactLost { silence }, LastError::NoReply) if silence < CALL_TIMEOUT => {
                    continue;
                }
                (Event::ContactLost { .. }, last_error)
                | (Event::SessionEnded, last_error @ LastError::Key(_)) => {
                    tracing::warn!(
                        user = self.user,
                        "this front end has lost the cluster: {last_error}"
                    );
                    format!("{UNKNOWN} ({last_error})")
                }
                _ => UNKNOWN.to_owned(),
            };
            tracing::warn!(
                "messages of the cluster are lost; closing the connections that wait for any"
            );
            self.pieces = None;
            news.push(News::MessagesLost { error });
        }
        Ok(news)
    }

    /// Translates the outcome of a request to the cluster into the result for the Redis connections
    /// whose commands the request carried.
    fn conclude(
        &self,
        Sent {
            is_write, parts, ..
        }: Sent,
        result: Result<Bytes, CallError>,
    ) -> News {
        let reply = |text: &str| write::error(format!("ERR {text}"));
        let error = match result {
            Ok(notices) if notices.starts_with(MAGIC) => {
                return News::Notices(notices.slice(MAGIC.len()..));
            }
            Ok(_) => {
                let reply =
                    reply("the cluster runs another service; start its nodes with `--app redis`");
                return News::Refused { parts, reply };
            }
            Err(error) => error,
        };

        let not_executed = |reason: &str| reply(&format!("not executed: {reason}"));
        let reply = match error.kind() {
            CallErrorKind::Service
            | CallErrorKind::ReplyTooLarge
            | CallErrorKind::QueryPanicked
                if !is_write =>
            {
                reply(error.reason())
            }
            CallErrorKind::Service | CallErrorKind::ReplyTooLarge => reply(&error.to_string()),
            CallErrorKind::PermissionDenied => {
                return News::ReadOnly {
                    parts,
                    reply: not_executed(error.reason()),
                };
            }
            // A long partition ends the session. The next one repeats these reads.
            CallErrorKind::SessionExpired if !is_write => return News::Retry(parts),
            _ if is_write && error.executed() != Executed::No => {
                let error = match self.client.last_error() {
                    LastError::NoReply => UNKNOWN.to_owned(),
                    last_error => format!("{UNKNOWN} ({last_error})"),
                };
                return News::Unknown { parts, error };
            }
            CallErrorKind::Unavailable | CallErrorKind::Timeout | CallErrorKind::Cancelled => {
                not_executed(&self.client.last_error().to_string())
            }
            _ => not_executed(error.reason()),
        };
        News::Refused { parts, reply }
    }

    /// Handles the outcome of a request to the cluster, and returns what was noted about the
    /// request when it was sent. If a piece of a long write has succeeded and was not the last,
    /// sends the next piece instead and returns `None`.
    fn complete(
        &mut self,
        ticket: Ticket,
        result: &Result<Bytes, CallError>,
        now: Instant,
    ) -> io::Result<Option<Sent>> {
        let mut sent = self.in_flight.remove(&ticket).unwrap_or_default();
        self.stalled_since = None;
        if let (Some((request, offset)), Ok(_)) = (sent.upload.take(), result) {
            return self.transmit(request, offset, sent).map(|()| None);
        }
        self.group.answered(sent.load, now);
        Ok(Some(sent))
    }

    /// Appends a message from the service to the reassembly buffer. Returns the encoded notices of
    /// one log entry once their last piece has arrived.
    fn assemble(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let (flags, piece) = message.split_first()?;
        if flags & FIRST != 0 {
            self.pieces = Some(Vec::new());
        }
        self.pieces.as_mut()?.extend_from_slice(piece);
        self.pieces.take_if(|_| flags & LAST != 0)
    }

    /// Checks invariants, and panics if one is violated. No connection may have more than one batch
    /// of commands waiting to be sent to the cluster. The totals that group commit keeps for
    /// waiting and in-flight batches must match the actual batches.
    pub(super) fn check(&self) {
        let mut connections = BTreeSet::new();
        assert!(
            self.waiting
                .iter()
                .all(|part| part.job.is_housekeeping() || connections.insert(part.connection))
        );
        let (mut waiting, mut in_flight) = <(Load, Load)>::default();
        self.waiting.iter().for_each(|part| waiting += load(part));
        self.in_flight
            .values()
            .for_each(|sent| in_flight += sent.load);
        assert_eq!(
            (waiting, in_flight),
            (self.group.waiting(), self.group.in_flight())
        );
    }
}

/// Whether a request has failed for a temporary reason: the cluster was overloaded, or the client
/// gave up before it had sent the request or received a reply.
fn is_transient(error: &CallError) -> bool {
    use CallErrorKind as Kind;

    matches!(
        error.kind(),
        Kind::Overloaded | Kind::Unavailable | Kind::Timeout | Kind::Cancelled
    ) || error.kind() == Kind::Unauthenticated && error.executed() == Executed::Maybe
}

fn load(part: &Part) -> Load {
    let commands = if let Job::Commands(commands) = &part.job {
        commands.len()
    } else {
        1
    };
    Load {
        parts: 1,
        reads: usize::from(!part.writes()),
        commands,
        bytes: part.job.len(),
    }
}

#[cfg(test)]
mod tests {
    use hovercraft::config::{ClusterConfig, FanOut, LocalPorts};
    use hovercraft::service::{BoxError, Reply, StateMachine};
    use hovercraft::{Context, QueryContext};

    use hovercraft_control::node::{OnFailure, ServiceFactory, Supervisor};

    use super::*;
    use crate::resp::{Command, Pipeline};

    const START: Instant = Instant::ZERO;

    /// Returns a link to a node that never answers, and the socket of that node.
    fn link() -> (Link, std::net::UdpSocket) {
        let node = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut config = ClusterConfig::local(1, &LocalPorts::default());
        (config.insecure, config.fan_out) = (true, FanOut::Unicast);
        config.nodes[0].requests = node.local_addr().unwrap().into();
        let options = config.client_options();
        (
            Link::open("default", None, &options, Origin::default()).unwrap(),
            node,
        )
    }

    fn part(connection: u64, name: &str) -> Part {
        let job = Job::Commands(Pipeline::One(Command::of(&[name.as_bytes(), b"key"])));
        Part {
            connection,
            mode: Mode::default(),
            job,
            output_len: 0,
        }
    }

    #[test]
    fn writes_share_a_request_apart_from_reads_and_only_unsent_parts_can_be_withdrawn() {
        let (mut link, _node) = link();
        [(1, "incr"), (2, "get"), (3, "del"), (4, "del")]
            .into_iter()
            .for_each(|(id, name)| link.queue(part(id, name)));
        assert!(link.withdraw(4));
        link.flush(START).unwrap();
        link.queue(part(5, "incr"));
        link.check();
        let requests: Vec<_> = link
            .in_flight
            .values()
            .map(|sent| (sent.is_write, &sent.parts[..]))
            .collect();
        assert_eq!(
            requests,
            [(true, &[(1, 1), (3, 1)][..]), (false, &[(2, 1)])]
        );
        assert!(!link.withdraw(1));
        assert_eq!(link.without_messages(), [2, 5].into());
    }

    /// A service that answers every request without a notice.
    struct Mute;

    impl StateMachine for Mute {
        fn classify(_: &[u8]) -> Class {
            Class::Write
        }

        fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
            reply.write(MAGIC);
        }

        fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

        fn snapshot(&self) -> Vec<u8> {
            Vec::new()
        }

        fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
            Ok(())
        }
    }

    #[test]
    fn parts_stay_in_the_link_while_the_client_is_held_back_and_follow_when_it_has_room() {
        let mut config = ClusterConfig::local(1, &LocalPorts::free(1).unwrap());
        (config.insecure, config.fan_out) = (true, FanOut::Unicast);
        let mute = ServiceFactory::new(|| Mute);
        let _node = Supervisor::spawn(
            &config,
            config.nodes[0].node(),
            "mute",
            mute,
            OnFailure::Stop,
        )
        .unwrap();
        hovercraft_control::node::init(&config, Duration::from_secs(60)).unwrap();
        let mut link =
            Link::open("default", None, &config.client_options(), Origin::default()).unwrap();
        let finish = |link: &mut Link| {
            while !link.waiting.is_empty() || !link.in_flight.is_empty() {
                link.flush(link.client.now()).unwrap();
                for completion in link.client.wait(Duration::from_millis(10)).unwrap() {
                    assert_eq!(completion.result, Ok(MAGIC[..].into()));
                    link.complete(completion.ticket, &completion.result, link.client.now())
                        .unwrap();
                }
            }
        };
        link.queue(part(0, "incr"));
        finish(&mut link);

        // The link reads no reply, so its window fills. Each part needs a request of its own.
        (1..=500).for_each(|id| {
            link.queue(Part {
                output_len: BURST_MAX,
                ..part(id, "incr")
            })
        });
        link.flush(link.client.now()).unwrap();
        let sent = link.in_flight.len();
        assert!(link.client.is_held_back() && sent < 100, "{sent} requests");
        link.flush(link.client.now() + Duration::from_secs(1))
            .unwrap();
        assert_eq!(
            (link.in_flight.len(), link.waiting.len()),
            (sent, 500 - sent)
        );
        assert!(link.withdraw(500));
        link.check();
        finish(&mut link);
    }

    #[test]
    fn without_a_cluster_unsent_commands_are_refused_but_the_end_of_a_connection_is_kept() {
        let (mut link, _node) = link();
        link.queue(part(1, "incr"));
        link.leave(2);
        assert_eq!(link.give_up_if_lost(START), None);
        let news = link.give_up_if_lost(START + TIMEOUT);
        assert!(
            matches!(&news, Some(News::Refused { parts, .. }) if parts == &[(1, 1)]),
            "{news:?}"
        );
        link.check();
        assert_eq!(link.without_messages(), [2].into());
    }

    #[test]
    fn the_end_of_a_connection_that_the_client_has_not_sent_is_reported() {
        let (mut link, _node) = link();
        link.queue(part(1, "incr"));
        link.leave(2);
        link.flush(START).unwrap();
        link.client.cancel(*link.in_flight.keys().next().unwrap());
        let news = link.receive(START).unwrap();
        assert!(
            matches!(&news[..], [News::LeavesLost(ids), News::Refused { .. }] if ids == &[2]),
            "{news:?}"
        );
    }

    #[test]
    fn no_request_overtakes_the_end_of_a_connection() {
        let (mut link, _node) = link();
        link.leave(COLLECT);
        link.leave(1);
        link.flush(START).unwrap();
        link.leave(COLLECT);
        link.queue(part(2, "incr"));
        link.flush(START + TIMEOUT).unwrap();
        let requests: Vec<_> = link
            .in_flight
            .values()
            .map(|sent| &sent.leaves[..])
            .collect();
        assert_eq!((requests, link.waiting.len()), (vec![&[1, COLLECT][..]], 2));
    }

    #[test]
    fn an_expired_session_repeats_reads_and_leaves_writes_unknown() {
        let (link, _node) = link();
        let conclude = |is_write, result| {
            link.conclude(
                Sent {
                    is_write,
                    ..Sent::default()
                },
                result,
            )
        };
        let expired = || {
            Err(CallError::new(
                CallErrorKind::SessionExpired,
                Executed::Maybe,
                "expired",
            ))
        };
        assert!(matches!(conclude(false, expired()), News::Retry(_)));
        assert!(matches!(conclude(true, expired()), News::Unknown { .. }));
        assert!(matches!(
            conclude(true, Ok("no notices".into())),
            News::Refused { .. }
        ));
    }

    #[test]
    fn notices_whose_first_message_is_missing_are_dropped() {
        let (mut link, _node) = link();
        let notices =
            [[LAST, 1], [FIRST, 2], [0, 3], [LAST, 4]].map(|message| link.assemble(&message));
        assert_eq!(notices, [None, None, None, Some(vec![2, 3, 4])]);
    }
}
