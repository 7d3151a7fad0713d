//! A session with the cluster, shared by all of one user's connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hovercraft::Class;
use hovercraft::Instant;
use hovercraft::client::{
    CallError, CallErrorKind, ClientOptions, Executed, LastError, Notification, PipelinedClient,
    Ticket,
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

/// Silence after which the cluster ends our session, cancelling its waits and subscriptions.
const SESSION_EXPIRY: Duration = Duration::from_secs(4);
/// How long commands wait while no leader is reachable or our key is rejected.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(3);
/// Passed to [`Link::queue_leave`] in place of a connection id, to queue a [`Job::Collect`].
pub(super) const COLLECT: u64 = u64::MAX;
/// When a request's outcome becomes unknown. A server can legitimately be silent this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Soft limits on what's in flight, which the last part may exceed.
const COMMANDS_MAX: usize = 16_384;
const BYTES_MAX: usize = 1 << 20;
const SHARED_LEN_MAX: usize = 32 << 10;
/// Reads are split into requests of at least this many parts, to spread them over the nodes.
const READ_PARTS_MIN: usize = 16;

pub(super) const OUTCOME_UNKNOWN: &str = "ERR the outcome is unknown: a reply of the cluster is \
    missing; read the state before you repeat a write";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PartInfo {
    pub(super) connection: u64,
    pub(super) commands: usize,
}

pub(super) type Parts = Vec<PartInfo>;

#[derive(PartialEq, Eq, Debug)]
pub(super) enum LinkEvent {
    Notices(Bytes),
    /// The commands weren't executed. Answer each with `reply`.
    Refused {
        parts: Parts,
        reply: Vec<u8>,
    },
    /// Like `Refused`, because a read-only user tried to write.
    ReadOnly {
        parts: Parts,
        reply: Vec<u8>,
    },
    /// The commands had no effect, and their connections should send them again.
    Retry(Parts),
    /// The service may have missed the [`Link::queue_leave`] calls for these connections.
    LeavesLost(Vec<u64>),
    /// The commands may or may not have been executed. Close their connections with `error`.
    Unknown {
        parts: Parts,
        error: String,
    },
    /// Close every connection that's expecting a message with `error`.
    MessagesLost {
        error: String,
    },
}

#[derive(Debug, Default)]
struct SentRequest {
    is_write: bool,
    parts: Parts,
    /// Connections that this request reports as closed or reset.
    leaves: Vec<u64>,
    load: Load,
    output_len: usize,
    upload: Option<Upload>,
}

#[derive(Debug)]
struct Upload {
    request: Bytes,
    offset: usize,
}

#[derive(Default)]
struct Draft {
    parts: Vec<Part>,
    sent: SentRequest,
}

impl Draft {
    fn push(&mut self, part: Part, load: Load) {
        self.sent.is_write = load.reads == 0;
        if part.job.is_housekeeping() {
            self.sent.leaves.push(part.connection);
        }
        self.sent.load += load;
        self.sent.output_len += part.output_len;
        self.sent.parts.push(PartInfo {
            connection: part.connection,
            commands: load.commands,
        });
        self.parts.push(part);
    }
}

#[derive(Debug)]
pub(super) struct Link {
    user: String,
    origin: Origin,
    client: PipelinedClient,
    options: ClientOptions,
    /// Unsent parts, at most one per connection.
    waiting: VecDeque<Part>,
    in_flight: BTreeMap<Ticket, SentRequest>,
    /// Since when commands have been pending without any request completing.
    stalled_since: Option<Instant>,
    group_commit: GroupCommit,
    hold: Option<Hold>,
    /// Reassembles one log entry's messages. If the first is lost, this stays `None` to discard the
    /// rest.
    partial_notices: Option<Vec<u8>>,
}

impl Link {
    /// Opens a session with the key in `key_file`, falling back to the one in `options`.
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
            // A direct read runs at the last entry's time, so it could return an expired key.
            direct_reads: false,
            // Blocked and subscribed clients reconnect, so new permissions apply to all commands.
            keeps_session: false,
            // The connections are independent, and each has only one part in flight.
            ordered: false,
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
            group_commit: GroupCommit::default(),
            hold: None,
            partial_notices: None,
        })
    }

    pub(super) fn register(&self, registry: &Registry, token: Token) -> io::Result<()> {
        let socket = self.client.socket()?.as_raw_fd();
        registry.register(&mut SourceFd(&socket), token, Interest::READABLE)
    }

    pub(super) fn close(&mut self) -> io::Result<()> {
        self.client.close(Duration::from_secs(1))
    }

    /// Closes the session without waiting. The next request opens a new one.
    pub(super) fn begin_close(&mut self) {
        // Without a wait there is no I/O that could fail.
        _ = self.client.close(Duration::ZERO);
    }

    pub(super) fn options(&self) -> &ClientOptions {
        &self.options
    }

    pub(super) fn node_count(&self) -> usize {
        self.client.nodes().len()
    }

    pub(super) fn node_addresses(&self) -> impl Iterator<Item = Address> {
        self.client.nodes().iter().map(|(_, address)| *address)
    }

    /// Whether all requests have been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// Whether the cluster hasn't confirmed our session for [`SESSION_EXPIRY`].
    pub(super) fn may_have_expired(&self) -> bool {
        self.client
            .session_until()
            .is_none_or(|until| until <= self.client.now())
    }

    /// Returns how soon [`receive`](Self::receive) must be called even if no packet arrives.
    pub(super) fn poll_after(&self) -> Duration {
        self.client.poll_after()
    }

    pub(super) fn held_until(&self) -> Option<Instant> {
        self.hold.map(|hold| hold.until)
    }

    /// Sleeps while more commands arrive, waking early only for a packet from the cluster. Returns
    /// whether it slept.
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

        // SAFETY: the call accesses only `cluster` and `limit`.
        unsafe { libc::ppoll(&raw mut cluster, 1, &raw const limit, std::ptr::null()) };
        true
    }

    /// Whether we know why requests aren't getting through: no leader, or a rejected key.
    pub(super) fn is_cut_off(&self) -> bool {
        self.client.last_error() != LastError::NoReply
    }

    /// Abandons pending commands once we've been cut off for [`CUT_OFF_TIMEOUT`]. Returns the
    /// refusal for the unsent ones; [`receive`](Self::receive) reports on those in flight.
    pub(super) fn abandon_if_cut_off(&mut self, now: Instant) -> Option<LinkEvent> {
        let has_client = |part: &Part| !part.job.is_housekeeping();
        if self.in_flight.is_empty() && !self.waiting.iter().any(has_client) {
            self.stalled_since = None;
            return None;
        }

        let stalled_since = *self.stalled_since.get_or_insert(now);
        if now.since(stalled_since) < CUT_OFF_TIMEOUT || !self.is_cut_off() {
            return None;
        }
        self.stalled_since = None;

        // The session may survive the outage, so leaves must still get through.
        for (ticket, sent) in &self.in_flight {
            if sent.leaves.is_empty() {
                self.client.cancel(*ticket);
            }
        }

        let mut parts = Parts::new();
        for part in self.waiting.iter().filter(|part| has_client(part)) {
            let load = load_of(part);
            self.group_commit.on_withdrawn(load);
            parts.push(PartInfo {
                connection: part.connection,
                commands: load.commands,
            });
        }
        self.waiting.retain(|part| !has_client(part));

        Some(LinkEvent::Refused {
            parts,
            reply: write::error(format!("ERR not executed: {}", self.client.last_error())),
        })
    }

    pub(super) fn queue(&mut self, part: Part) {
        self.group_commit.on_queued(load_of(&part));
        self.waiting.push_back(part);
    }

    /// Queues a [`Job::Leave`] first in line or, for [`COLLECT`], a [`Job::Collect`] last.
    pub(super) fn queue_leave(&mut self, connection: u64) {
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
        if connection != COLLECT {
            self.waiting.rotate_right(1);
        }
    }

    /// Whether a leave is in flight. Nothing may overtake it, or the service could hand an element
    /// to a closed connection's `BLPOP`.
    fn is_leaving(&self) -> bool {
        self.in_flight
            .values()
            .flat_map(|sent| &sent.leaves)
            .any(|connection| *connection != COLLECT)
    }

    /// Returns whether the connection had an unsent part.
    pub(super) fn withdraw(&mut self, connection: u64) -> bool {
        let index = self
            .waiting
            .iter()
            .position(|part| part.connection == connection);
        let Some(part) = index.and_then(|index| self.waiting.remove(index)) else {
            return false;
        };
        self.group_commit.on_withdrawn(load_of(&part));
        true
    }

    /// Returns the connections that can't be expecting a message, because their pending commands
    /// are reads or unsent.
    pub(super) fn connections_without_writes(&self) -> BTreeSet<u64> {
        let reads = self
            .in_flight
            .values()
            .filter(|sent| !sent.is_write)
            .flat_map(|sent| &sent.parts);
        reads
            .map(|part| part.connection)
            .chain(self.waiting.iter().map(|part| part.connection))
            .collect()
    }

    /// Packs waiting parts into requests until the client applies backpressure. The rest wait here,
    /// where they can still be batched or withdrawn.
    pub(super) fn flush(&mut self, now: Instant) -> io::Result<()> {
        self.hold = self.group_commit.poll_hold(now);
        let must_wait =
            || self.client.is_held_back() || self.is_session_in_doubt() || self.is_leaving();
        if self.hold.is_some() || self.waiting.is_empty() || must_wait() {
            return self.client.flush();
        }

        let read_parts_max = self.read_parts_max();
        let shared_len_max =
            SHARED_LEN_MAX.min(self.options.request_max.saturating_sub(OVERHEAD_MAX));
        // Writes and reads go into separate requests.
        let mut drafts: [Draft; 2] = Default::default();
        while self.has_capacity(&drafts)
            && let Some(part) = self.waiting.pop_front()
        {
            let load = load_of(&part);
            let [writes, reads] = &mut drafts;
            let (draft, parts_max) = match load.reads {
                0 => (writes, PARTS_MAX),
                _ => (reads, read_parts_max),
            };

            let is_full = draft.sent.load.bytes + load.bytes > shared_len_max
                || draft.sent.output_len + part.output_len > BURST_MAX
                || draft.parts.len() == parts_max;
            if is_full {
                self.submit(std::mem::take(draft))?;
                if self.is_leaving() {
                    self.waiting.push_front(part);
                    break;
                }
            }

            if draft.parts.is_empty() {
                let count = PARTS_MAX.min(1 + self.waiting.len());
                draft.parts.reserve_exact(count);
                draft.sent.parts.reserve_exact(count);
            }
            draft.push(part, load);
            self.group_commit.on_sent(load, now);
        }

        for draft in drafts {
            self.submit(draft)?;
        }
        self.client.flush()
    }

    fn read_parts_max(&self) -> usize {
        let nodes = self.node_count().max(1);
        let reads = self
            .waiting
            .iter()
            .take(nodes * PARTS_MAX)
            .filter(|part| !part.writes())
            .count();
        let requests = (reads / READ_PARTS_MIN).clamp(1, nodes);
        reads.div_ceil(requests).clamp(READ_PARTS_MIN, PARTS_MAX)
    }

    fn has_capacity(&self, drafts: &[Draft; 2]) -> bool {
        let unsent_requests = drafts
            .iter()
            .filter(|draft| !draft.parts.is_empty())
            .count();
        !self.client.is_held_back()
            && self.group_commit.in_flight().commands < COMMANDS_MAX
            && self.group_commit.in_flight().bytes < BYTES_MAX
            && self.in_flight.len() + unsent_requests < self.options.outstanding_max
    }

    /// Whether the session may have expired while the servers were busy. Until a keep-alive
    /// confirms it, a request would open a new session, and so cancel all waits and subscriptions.
    fn is_session_in_doubt(&self) -> bool {
        let soon = self.client.now() + SESSION_EXPIRY / 4;
        self.client
            .session_until()
            .is_some_and(|until| (until..until + CALL_TIMEOUT).contains(&soon))
    }

    fn submit(&mut self, Draft { parts, sent }: Draft) -> io::Result<()> {
        if parts.is_empty() {
            return Ok(());
        }

        let mut encoded = Vec::with_capacity(sent.load.bytes + 16 * parts.len());
        let needs_origin = parts.iter().any(|part| part.job.needs_origin());
        let request = Request {
            is_write: sent.is_write,
            parts,
            origin: if needs_origin {
                Some(self.origin)
            } else {
                None
            },
        };
        postcard::to_extend(&request, &mut encoded).map_err(io::Error::other)?;
        self.transmit(encoded.into(), 0, sent)
    }

    /// Sends a request or, for a large write, its piece at `offset`.
    fn transmit(
        &mut self,
        mut request: Bytes,
        offset: usize,
        mut sent: SentRequest,
    ) -> io::Result<()> {
        if sent.is_write && request.len() > PIECE_LEN {
            let end = offset + PIECE_LEN;
            let piece = Piece {
                connection: sent.parts[0].connection,
                offset,
                bytes: request[offset..end.min(request.len())].into(),
            };
            if end <= request.len() {
                sent.upload = Some(Upload {
                    request,
                    offset: end,
                });
            }
            request = encode(&(PIECE, piece));
        }

        let class = if sent.is_write {
            Class::Write
        } else {
            Class::Read
        };
        let ticket = self
            .client
            .submit_as(class, &request)
            .map_err(io::Error::other)?;
        self.in_flight.insert(ticket, sent);
        Ok(())
    }

    /// Reads the socket, and returns any replies followed by any messages.
    pub(super) fn receive(&mut self, now: Instant) -> io::Result<Vec<LinkEvent>> {
        let mut events = Vec::new();
        for completion in self.client.poll()? {
            let Some(mut sent) = self.complete(completion.ticket, &completion.result, now)? else {
                continue;
            };
            if !sent.leaves.is_empty() && completion.result.as_ref().is_err_and(is_transient) {
                events.push(LinkEvent::LeavesLost(std::mem::take(&mut sent.leaves)));
            }
            events.push(self.event_for_result(sent, completion.result));
        }

        while let Some(event) = self.client.poll_event() {
            events.extend(self.on_session_event(event));
        }
        Ok(events)
    }

    /// Handles a message from the service, or an event that may mean that messages were lost.
    fn on_session_event(&mut self, event: Notification) -> Option<LinkEvent> {
        let error = match (event, self.client.last_error()) {
            (Notification::Event { body, .. }, _) => {
                let notices = self.reassemble(&body)?;
                return Some(LinkEvent::Notices(notices.into()));
            }
            // Busy servers publish nothing, and the session survives their silence.
            (Notification::ContactLost { silence }, LastError::NoReply)
                if silence < CALL_TIMEOUT =>
            {
                return None;
            }
            (Notification::ContactLost { .. }, last_error)
            | (Notification::SessionEnded, last_error @ LastError::Key(_)) => {
                tracing::warn!(
                    user = self.user,
                    "this front end lost contact with the cluster: {last_error}"
                );
                format!("{OUTCOME_UNKNOWN} ({last_error})")
            }
            _ => OUTCOME_UNKNOWN.to_owned(),
        };

        tracing::warn!(
            "messages from the cluster were lost; closing the connections that expect any"
        );
        self.partial_notices = None;
        Some(LinkEvent::MessagesLost { error })
    }

    /// Maps a request's result to what its connections should see.
    fn event_for_result(&self, sent: SentRequest, result: Result<Bytes, CallError>) -> LinkEvent {
        let SentRequest {
            is_write, parts, ..
        } = sent;
        let error_reply = |text: &str| write::error(format!("ERR {text}"));
        let error = match result {
            Ok(notices) if notices.starts_with(MAGIC) => {
                return LinkEvent::Notices(notices.slice(MAGIC.len()..));
            }
            Ok(_) => {
                let reply = error_reply(
                    "the cluster runs a different service; start its nodes with `--app redis`",
                );
                return LinkEvent::Refused { parts, reply };
            }
            Err(error) => error,
        };

        let not_executed = |reason: &str| error_reply(&format!("not executed: {reason}"));
        let reply = match error.kind() {
            CallErrorKind::Service
            | CallErrorKind::ReplyTooLarge
            | CallErrorKind::QueryPanicked
                if !is_write =>
            {
                error_reply(error.reason())
            }
            CallErrorKind::Service | CallErrorKind::ReplyTooLarge => {
                error_reply(&error.to_string())
            }
            CallErrorKind::PermissionDenied => {
                return LinkEvent::ReadOnly {
                    parts,
                    reply: not_executed(error.reason()),
                };
            }
            // A long partition ended the session. Reads are safe to retry in the next one.
            CallErrorKind::SessionExpired if !is_write => return LinkEvent::Retry(parts),
            // The client has shed a request that it never sent, but Redis clients expect to wait.
            CallErrorKind::Overloaded => return LinkEvent::Retry(parts),
            _ if is_write && error.executed() != Executed::No => {
                let error = match self.client.last_error() {
                    LastError::NoReply => OUTCOME_UNKNOWN.to_owned(),
                    last_error => format!("{OUTCOME_UNKNOWN} ({last_error})"),
                };
                return LinkEvent::Unknown { parts, error };
            }
            CallErrorKind::Unavailable | CallErrorKind::Timeout | CallErrorKind::Cancelled => {
                not_executed(&self.client.last_error().to_string())
            }
            _ => not_executed(error.reason()),
        };
        LinkEvent::Refused { parts, reply }
    }

    /// Retires and returns a request, unless it's an upload with another piece to send.
    fn complete(
        &mut self,
        ticket: Ticket,
        result: &Result<Bytes, CallError>,
        now: Instant,
    ) -> io::Result<Option<SentRequest>> {
        let mut sent = self.in_flight.remove(&ticket).unwrap_or_default();
        self.stalled_since = None;

        if let Some(upload) = sent.upload.take()
            && result.is_ok()
        {
            self.transmit(upload.request, upload.offset, sent)?;
            return Ok(None);
        }
        self.group_commit.on_answered(sent.load, now);
        Ok(Some(sent))
    }

    fn reassemble(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let (flags, piece) = message.split_first()?;
        if flags & FIRST != 0 {
            self.partial_notices = Some(Vec::new());
        }
        self.partial_notices.as_mut()?.extend_from_slice(piece);
        if flags & LAST == 0 {
            return None;
        }
        self.partial_notices.take()
    }

    pub(super) fn check_invariants(&self) {
        let mut connections = BTreeSet::new();
        assert!(
            self.waiting
                .iter()
                .all(|part| part.job.is_housekeeping() || connections.insert(part.connection))
        );

        let mut waiting = Load::default();
        for part in &self.waiting {
            waiting += load_of(part);
        }
        let mut in_flight = Load::default();
        for sent in self.in_flight.values() {
            in_flight += sent.load;
        }
        assert_eq!(
            (waiting, in_flight),
            (self.group_commit.waiting(), self.group_commit.in_flight())
        );
    }
}

fn is_transient(error: &CallError) -> bool {
    use CallErrorKind as Kind;

    match error.kind() {
        Kind::Overloaded | Kind::Unavailable | Kind::Timeout | Kind::Cancelled => true,
        Kind::Unauthenticated => error.executed() == Executed::Maybe,
        _ => false,
    }
}

fn load_of(part: &Part) -> Load {
    let commands = match &part.job {
        Job::Commands(commands) => commands.len(),
        _ => 1,
    };
    Load {
        parts: 1,
        reads: usize::from(!part.writes()),
        commands,
        bytes: part.job.max_encoded_len(),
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

    /// Returns a link to a node that never answers, and that node's socket.
    fn link() -> (Link, std::net::UdpSocket) {
        let node = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut config = ClusterConfig::local(1, &LocalPorts::default());
        config.insecure = true;
        config.fan_out = FanOut::Unicast;
        config.nodes[0].requests = node.local_addr().unwrap().into();
        let options = config.client_options();
        (
            Link::open("default", None, &options, Origin::default()).unwrap(),
            node,
        )
    }

    fn part(connection: u64, name: &str) -> Part {
        let job = Job::Commands(Pipeline::One(Command::from_arguments(&[
            name.as_bytes(),
            b"key",
        ])));
        Part {
            connection,
            mode: Mode::default(),
            job,
            output_len: 0,
        }
    }

    fn single(connection: u64) -> PartInfo {
        PartInfo {
            connection,
            commands: 1,
        }
    }

    #[test]
    fn writes_share_a_request_apart_from_reads_and_only_unsent_parts_can_be_withdrawn() {
        let (mut link, _node) = link();
        for (id, name) in [(1, "incr"), (2, "get"), (3, "del"), (4, "del")] {
            link.queue(part(id, name));
        }
        assert!(link.withdraw(4));
        link.flush(START).unwrap();
        link.queue(part(5, "incr"));
        link.check_invariants();

        let requests: Vec<_> = link
            .in_flight
            .values()
            .map(|sent| (sent.is_write, &sent.parts[..]))
            .collect();
        assert_eq!(
            requests,
            [(true, &[single(1), single(3)][..]), (false, &[single(2)])]
        );
        assert!(!link.withdraw(1));
        assert_eq!(link.connections_without_writes(), [2, 5].into());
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
    fn parts_stay_in_the_link_while_the_client_is_held_back_and_follow_when_it_can_read() {
        let mut config = ClusterConfig::local(1, &LocalPorts::free(1).unwrap());
        config.durability = Some(hovercraft_config::Durability::Memory);
        config.insecure = true;
        config.fan_out = FanOut::Unicast;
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
            while !link.is_idle() {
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

        // We read no replies, so the window fills up. Each part needs its own request.
        for id in 1..=500 {
            link.queue(Part {
                output_len: BURST_MAX,
                ..part(id, "incr")
            });
        }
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
        link.check_invariants();
        finish(&mut link);
    }

    #[test]
    fn without_a_cluster_unsent_commands_are_refused_but_the_end_of_a_connection_is_kept() {
        let (mut link, _node) = link();
        link.queue(part(1, "incr"));
        link.queue_leave(2);
        assert_eq!(link.abandon_if_cut_off(START), None);
        let event = link.abandon_if_cut_off(START + CUT_OFF_TIMEOUT);
        assert!(
            matches!(&event, Some(LinkEvent::Refused { parts, .. }) if parts == &[single(1)]),
            "{event:?}"
        );
        link.check_invariants();
        assert_eq!(link.connections_without_writes(), [2].into());
    }

    #[test]
    fn the_end_of_a_connection_that_the_client_has_not_sent_is_reported() {
        let (mut link, _node) = link();
        link.queue(part(1, "incr"));
        link.queue_leave(2);
        link.flush(START).unwrap();
        link.client.cancel(*link.in_flight.keys().next().unwrap());
        let events = link.receive(START).unwrap();
        assert!(
            matches!(
                &events[..],
                [LinkEvent::LeavesLost(ids), LinkEvent::Refused { .. }] if ids == &[2]
            ),
            "{events:?}"
        );
    }

    #[test]
    fn no_request_overtakes_the_end_of_a_connection() {
        let (mut link, _node) = link();
        link.queue_leave(COLLECT);
        link.queue_leave(1);
        link.flush(START).unwrap();
        link.queue_leave(COLLECT);
        link.queue(part(2, "incr"));
        link.flush(START + CUT_OFF_TIMEOUT).unwrap();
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
        let outcome = |is_write, result| {
            link.event_for_result(
                SentRequest {
                    is_write,
                    ..SentRequest::default()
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
        assert!(matches!(outcome(false, expired()), LinkEvent::Retry(_)));
        assert!(matches!(
            outcome(true, expired()),
            LinkEvent::Unknown { .. }
        ));
        assert!(matches!(
            outcome(true, Ok("no notices".into())),
            LinkEvent::Refused { .. }
        ));
    }

    #[test]
    fn a_request_that_is_shed_under_overload_is_sent_again() {
        let (link, _node) = link();
        for is_write in [false, true] {
            let sent = SentRequest {
                is_write,
                parts: vec![single(1)],
                ..SentRequest::default()
            };
            let shed = CallError::new(CallErrorKind::Overloaded, Executed::No, "shed");
            assert_eq!(
                link.event_for_result(sent, Err(shed)),
                LinkEvent::Retry(vec![single(1)])
            );
        }
    }

    #[test]
    fn notices_whose_first_message_is_missing_are_dropped() {
        let (mut link, _node) = link();
        let notices =
            [[LAST, 1], [FIRST, 2], [0, 3], [LAST, 4]].map(|message| link.reassemble(&message));
        assert_eq!(notices, [None, None, None, Some(vec![2, 3, 4])]);
    }
}
