//! [`Connection`]: the state of one client, and the execution of its commands.
//!
//! A connection itself answers the commands that concern only its own state. It sends all other
//! commands to the cluster in *parts*: batches of consecutive commands, one batch at a time. The
//! commands stay in its queue until their replies arrive.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use hovercraft::Instant;
use mio::event::Event;

use super::listening::Listening;
use super::probe::Probe;
use super::scripts::Scripts;
use super::sentinel::{self, Changes, Cluster, SWITCH, Sentinel, Usage};
use super::stream::{Stream, Transferred};
use super::tally::{Answered, Tally};
use super::transaction::Transaction;
use super::users::Users;
use crate::listing::Host;
use crate::request::{BURST_MAX, DATABASES, Job, Mode, Part, Route, Watched, comes_alone};
use crate::resp::{Command, Parser, Pipeline, read, write};
use crate::table::{Kind, is_keyword};

/// Bytes of unsent output at which a connection pauses its commands, and at which a subscriber is
/// disconnected.
const OUTPUT_MAX: usize = 32 << 20;
/// Time without write progress after which a client with a full output buffer is assumed not to
/// read its replies.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of commands in the first part (batch of commands) that a connection sends to the
/// cluster.
const WINDOW_START: usize = 16;
/// Maximum number of commands in one part (the batch that a connection sends to the cluster).
const WINDOW_MAX: usize = 256;
/// Target size in bytes of the replies to one batch of a connection's commands. The Redis server
/// holds all these replies in memory at once.
const WINDOW_BYTES: usize = 256 << 10;
/// Maximum length of a command before `AUTH` in bytes.
const UNAUTHENTICATED_LEN_MAX: usize = 16 << 10;

const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(super) const SYNTAX: &str = "ERR syntax error";

/// The state outside of a connection that its commands depend on.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    /// Maximum length of a command or a transaction in bytes.
    pub(super) len_max: usize,
    /// Number of nodes in the cluster.
    pub(super) nodes: usize,
    /// Whether the operator permits `DEBUG`.
    pub(super) allows_debugging: bool,
    pub(super) users: &'a Users,
    pub(super) sentinel: &'a Sentinel,
    pub(super) probe: &'a Probe,
    pub(super) scripts: &'a mut Scripts,
}

impl Context<'_> {
    fn cluster(&self) -> Cluster {
        Cluster {
            is_serving: self.probe.refusal().is_none(),
            nodes: self.nodes,
        }
    }
}

/// The reason why [`Connection::serve`] has returned.
#[derive(Debug)]
pub(super) enum Served {
    /// The connection waits for its socket or for the cluster, or is closing.
    Waiting,
    /// The connection has more work, but lets the other connections run first.
    Yielded,
    /// The output is full. The caller has to serve the connection again after [`STALL_TIMEOUT`].
    Stalled,
    /// The caller must send this batch of commands to the cluster. The `usize` is the index of a
    /// Redis user, and selects that user's session with the cluster.
    Send(usize, Part),
    /// `CLIENT INFO`, `LIST` or `KILL`. The caller has to [`answer`](Connection::answer) it.
    AboutClients(Command),
    /// The client has sent `SYNC`. The caller must send it an RDB file, using the rights of the
    /// user with this index.
    Export(usize),
}

/// The action to take for the first command in a connection's queue.
enum Step {
    Reply(Vec<u8>),
    Send(Job),
    AboutClients,
    Export(usize),
    /// No action is needed: the command has already been answered, or will be answered later.
    Nothing,
}

impl Step {
    fn ok() -> Self {
        Self::Reply(write::OK.into())
    }
}

/// The result of dispatching a command: the next action, or an error message for the client.
type Handled = Result<Step, String>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Idle,
    /// The first commands in the connection's queue were passed on for execution by the cluster,
    /// and await their replies.
    InFlight,
    /// The first command is a blocking command, such as `BLPOP`, and waits in the service's
    /// replicated queue of blocked clients.
    Blocked,
}

/// Tracks when a client whose output buffer is full last read any of that output.
#[derive(Clone, Copy, Debug)]
struct Stall {
    /// The last value of [`Stream::progress`], a byte counter that shows whether a slow client is
    /// still reading, and the time when that value was first seen.
    sent: (u64, Instant),
    /// Time at which the connection's output buffer became full, or at which input was last read
    /// from the client since then.
    read_at: Instant,
}

/// The setting of `CLIENT REPLY`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Replying {
    On,
    Off,
    SkipOne,
}

#[derive(Clone, Debug)]
enum Input {
    Command(Command),
    /// An unknown command or a wrong number of arguments, with the error.
    Invalid(String),
    /// Input that violates the Redis protocol. The client gets this error message, and the
    /// connection is then closed.
    Fatal(String),
}

#[derive(Debug)]
pub(super) struct Connection {
    id: u64,
    stream: Stream,
    peer: SocketAddr,
    host: Host,
    stall: Option<Stall>,
    parser: Parser,
    queue: VecDeque<Input>,
    /// Bytes of commands that have entered `queue` since it was last empty.
    queued: usize,
    /// Maximum number of commands in the next part (the batch that is sent to the cluster).
    window: usize,
    /// Whether reads and writes must be sent in separate batches, because the user has only read
    /// permission.
    separates_writes: bool,
    /// Total length in bytes of the replies to the last batch of commands. It serves as the
    /// estimate for the next batch.
    output_len: usize,
    phase: Phase,
    /// Whether the connection ends when its output is sent.
    is_closing: bool,
    /// Whether the client has sent `REPLCONF rdb-only 1`, and so expects no replication stream
    /// after the RDB file.
    wants_only_rdb: bool,
    /// Position of the user in [`Users`]; `None` before `AUTH`.
    user: Option<usize>,
    /// The user to which `RESET` returns.
    initial_user: Option<usize>,
    /// Whether the client has authenticated with the sentinel password, or has used the sentinel's
    /// commands or channels.
    is_sentinel_client: bool,
    /// Whether the client has asked the sentinel for the address of the master.
    has_asked: bool,
    /// Whether the client uses this connection as an ordinary Redis connection, and not only to
    /// talk to Redis Sentinel. It is set once the client does something that a Sentinel client
    /// would not do.
    uses_data: bool,
    listening: Listening,
    /// The answered commands that [`count`](Self::count) has not yet added to the statistics.
    answered: Vec<Answered>,
    mode: Mode,
    replying: Replying,
    transaction: Transaction,
    /// Number of subscribed channels, patterns and shard channels.
    subscriptions: [usize; 3],
    /// The name of the connection, the name of its library, and the library's version.
    labels: [String; 3],
    opened: Instant,
    last_command: (Instant, &'static str),
}

impl Connection {
    /// Creates a connection that acts as `user` until `AUTH`. With `None` it needs `AUTH` first.
    pub(super) fn new(
        id: u64,
        stream: Stream,
        peer: SocketAddr,
        host: Host,
        user: Option<usize>,
        now: Instant,
    ) -> Self {
        Self {
            id,
            stream,
            peer,
            host,
            stall: None,
            parser: Parser::default(),
            queue: VecDeque::new(),
            queued: 0,
            window: WINDOW_START,
            separates_writes: false,
            output_len: 0,
            phase: Phase::Idle,
            is_closing: false,
            wants_only_rdb: false,
            user,
            initial_user: user,
            is_sentinel_client: false,
            has_asked: false,
            uses_data: false,
            listening: Listening::default(),
            answered: Vec::new(),
            mode: Mode::default(),
            replying: Replying::On,
            transaction: Transaction::default(),
            subscriptions: [0; 3],
            labels: Default::default(),
            opened: now,
            last_command: (now, "NULL"),
        }
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Position of the connection's user in [`Users`]; `None` before `AUTH`.
    pub(super) fn user(&self) -> Option<usize> {
        self.user
    }

    pub(super) fn stream(&self) -> &Stream {
        &self.stream
    }

    pub(super) fn is_resp3(&self) -> bool {
        self.mode.resp3
    }

    /// Whether this connection's oldest unanswered command is waiting for the cluster, or for the
    /// end of a script.
    pub(super) fn is_waiting(&self) -> bool {
        self.phase != Phase::Idle
    }

    /// Whether this connection's oldest unanswered command is a blocking command, such as `BLPOP`,
    /// that is now waiting in the replicated service.
    pub(super) fn is_blocked(&self) -> bool {
        self.phase == Phase::Blocked
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.subscriptions != [0; 3]
    }

    pub(super) fn usage(&self) -> Usage {
        Usage {
            host: self.host,
            is_user: self.uses_data,
            is_listener: self.has_asked && !self.listening.is_empty(),
        }
    }

    /// Whether the client treats this port as a Redis Sentinel rather than as a data server. This
    /// proxy acts as both Redis master and Sentinel on the same port.
    fn expects_sentinel(&self) -> bool {
        self.is_sentinel_client && !self.uses_data
    }

    fn as_client(&self) -> sentinel::Client {
        let at = self.stream.local_address();
        let resp3 = self.mode.resp3;
        sentinel::Client {
            at,
            host: self.host,
            resp3,
            has_asked: self.has_asked,
        }
    }

    /// Whether the connection is in RESP2 subscriber mode, which allows only subscription commands,
    /// `PING`, `QUIT` and `RESET`.
    fn only_listens(&self) -> bool {
        (self.is_subscribed() || !self.listening.is_empty()) && !self.mode.resp3
    }

    /// Whether every command that was parsed has been answered.
    pub(super) fn needs_commands(&self) -> bool {
        self.queue.is_empty()
    }

    /// The oldest unanswered command. `None` if there is none, or if it is invalid.
    pub(super) fn first_command(&self) -> Option<&Command> {
        if let Some(Input::Command(command)) = self.queue.front() {
            Some(command)
        } else {
            None
        }
    }

    /// The commands since `MULTI`.
    pub(super) fn queued_commands(&self) -> &[Command] {
        self.transaction.commands()
    }

    /// Whether the connection can be dropped.
    pub(super) fn has_ended(&self) -> bool {
        (self.is_closing && self.stream.output().is_empty())
            || (self.is_blocked() && self.stream.has_hung_up())
    }

    /// Memory of the buffers in bytes.
    pub(super) fn memory(&self) -> usize {
        let labels: usize = self.labels.iter().map(String::len).sum();
        let items = self.queue.len() + self.transaction.items();
        self.stream.memory()
            + labels
            + self.queued
            + self.transaction.len()
            + items * size_of::<Input>()
    }

    /// Notes that the socket has become readable or writable.
    pub(super) fn note(&mut self, event: &Event) {
        self.stream.note(event);
    }

    /// Applies the result of a read or write that was batched with those of other sockets into one
    /// system call.
    pub(super) fn transferred(&mut self, transferred: Transferred<'_>) {
        self.stream.transferred(transferred);
    }

    /// Writes as much output as the socket takes.
    pub(super) fn flush(&mut self) {
        self.stream.flush();
    }

    /// Executes this connection's commands until it has to wait. To be fair to other connections,
    /// one call answers a limited number of commands, and reads the socket only once. `scratch` is
    /// the buffer for that read.
    pub(super) fn serve(&mut self, context: &mut Context<'_>, scratch: &mut [u8]) -> Served {
        let yield_if = |has_more| {
            if has_more {
                Served::Yielded
            } else {
                Served::Waiting
            }
        };
        let mut has_read = false;
        while self.phase == Phase::Idle && !self.is_closing {
            if self.answered.len() > 2 * WINDOW_MAX {
                return Served::Yielded;
            }
            if self.stream.output().len() >= OUTPUT_MAX
                && let Some(served) = self.await_reader(context.now, scratch)
            {
                return served;
            }
            self.parse(context.len_max);
            match self.queue.front().cloned() {
                Some(Input::Command(command)) => match self.dispatch(&command, context) {
                    Ok(Step::Send(job)) => return self.send(job, context),
                    Ok(Step::AboutClients) => return Served::AboutClients(command),
                    Ok(Step::Export(user)) => return Served::Export(user),
                    Ok(Step::Reply(reply)) => self.answer(1, &reply),
                    Ok(Step::Nothing) => {}
                    Err(error) => self.reject(&error),
                },
                Some(Input::Invalid(error)) => {
                    self.transaction.fail();
                    self.reject(&error);
                }
                Some(Input::Fatal(error)) => self.fail(&error),
                None if has_read || !self.stream.is_readable() => {
                    return yield_if(self.stream.is_readable());
                }
                None => (has_read, self.is_closing) = (true, !self.stream.fill(scratch)),
            }
        }
        // The end of a blocked client arrives only behind its other input. A client that has sent
        // `QUIT` or a bad command may read its replies only when it has sent the rest.
        let has_read = (self.is_blocked() || self.is_closing) && self.read_ahead(scratch);
        if self.is_closing {
            self.stream.input_mut().clear();
        }
        yield_if(has_read)
    }

    /// Decides what to do while the connection's output buffer is full. Returns `None` if the next
    /// command must run anyway.
    ///
    /// As long as the client keeps reading its replies, further commands wait. A client that has
    /// stopped reading may itself be blocked, either sending the rest of its pipeline or waiting
    /// for a command to take effect. Redis never blocks such a client, because it reads and
    /// executes without a limit. This proxy first buffers more input, since commands are shorter
    /// than their replies, and only then executes more commands. The memory limit for all
    /// connections bounds both the buffered input and the replies.
    fn await_reader(&mut self, now: Instant, scratch: &mut [u8]) -> Option<Served> {
        self.stream.flush();
        if self.stream.output().len() < OUTPUT_MAX {
            self.stall = None;
            return Some(Served::Yielded);
        }
        let sent = self.stream.progress();
        let stall = self.stall.filter(|stall| stall.sent.0 == sent);
        let mut stall = stall.unwrap_or(Stall {
            sent: (sent, now),
            read_at: now,
        });
        let has_read = now >= stall.sent.1 + STALL_TIMEOUT && self.read_ahead(scratch);
        if has_read {
            stall.read_at = now;
        }
        self.stall = Some(stall);
        (now < stall.read_at + STALL_TIMEOUT).then_some(if has_read {
            Served::Yielded
        } else {
            Served::Stalled
        })
    }

    /// Reads input into the buffer without executing it. Returns whether any bytes arrived.
    fn read_ahead(&mut self, scratch: &mut [u8]) -> bool {
        let len = self.stream.input().len();
        // At the end of the input, later reads find it again.
        self.stream.is_readable() && self.stream.fill(scratch) && self.stream.input().len() > len
    }

    /// Moves complete commands of at most `len_max` bytes from the input into the queue.
    fn parse(&mut self, len_max: usize) {
        let (count, len_max) = if self.user.is_some() {
            (self.window, len_max)
        } else {
            (1, UNAUTHENTICATED_LEN_MAX)
        };
        let input = self.stream.input_mut();
        let before = input.len();
        while self.queue.len() < count && !matches!(self.queue.back(), Some(Input::Fatal(_))) {
            self.queue
                .push_back(match self.parser.next(input, len_max) {
                    Ok(None) => break,
                    Ok(Some(bytes)) => {
                        Command::new(bytes).map_or_else(Input::Invalid, Input::Command)
                    }
                    Err(error) => Input::Fatal(format!("ERR Protocol error: {error}")),
                });
        }
        let taken = before - input.len();
        self.queued = if self.queue.is_empty() {
            0
        } else {
            self.queued + taken
        };
        // A short rest must not keep the memory of a long command.
        if taken > input.len() {
            self.stream.shrink_input();
        }
    }

    fn dispatch(&mut self, command: &Command, context: &mut Context<'_>) -> Handled {
        self.last_command = (context.now, command.name);
        if let Some(refusal) = self.refusal(command, context) {
            // Client libraries ask the sentinels again when a connection ends.
            self.is_closing = true;
            return Err(refusal.into());
        }
        if let Some(step) = self.negotiate_export(command) {
            return Ok(step);
        }
        if let Err(error) = self.permit(command, context) {
            // A web page can send commands in the body of a request. A monitor would wait for ever.
            self.is_closing = matches!(command.name, "post" | "host:" | "monitor");
            if command.name == "exec" {
                self.transaction = Transaction::default();
                return Err(format!(
                    "EXECABORT Transaction discarded because of: {error}"
                ));
            }
            self.transaction.fail();
            return Err(error);
        }
        match command.name {
            "multi" | "exec" | "discard" | "watch" => Ok(self
                .transaction
                .control(command, context.len_max)?
                .map_or_else(Step::ok, Step::Send)),
            "quit" | "reset" => self.execute(command, context),
            _ if self.transaction.is_open() => self
                .transaction
                .enqueue(command, context.len_max)
                .map(|()| Step::Reply(b"+QUEUED\r\n".into())),
            "ping" if self.only_listens() => {
                Ok(Step::Reply(write::array(&[b"pong", command.argument(1)])))
            }
            // A client that polls for `BUSY` must not wait behind the script.
            "ping" if command.len() == 1 && context.scripts.may_become_busy() => {
                Ok(Step::Reply(b"+PONG\r\n".into()))
            }
            // The client would wait for ever, with a stale cache.
            "subscribe" if command.has(1, "__redis__:invalidate") => {
                Err("ERR this channel needs CLIENT TRACKING, which is not supported".into())
            }
            _ if self.is_for_sentinel(command) && command.kind == Kind::Subscription => {
                self.is_sentinel_client = true;
                Ok(Step::Reply(
                    self.listening.execute(command, self.mode.resp3),
                ))
            }
            _ if command.kind == Kind::Subscription && !self.listening.is_empty() => Err(
                "ERR this connection listens to the sentinel; subscribe to other channels on \
                 another one"
                    .into(),
            ),
            "ping" | "info" | "role" if self.is_for_sentinel(command) => {
                Ok(Step::Reply(match command.name {
                    "info" => {
                        let version = context.probe.version().unwrap_or_default();
                        context
                            .sentinel
                            .info(command, version, self.as_client(), context.cluster())
                    }
                    "role" => context.sentinel.role(),
                    _ if command.len() > 1 => write::bulk(command.argument(1)),
                    _ => b"+PONG\r\n".into(),
                }))
            }
            _ if command.kind == Kind::Connection => self.execute(command, context),
            _ => Ok(Step::Send(Job::Commands(self.gather(command, context)))),
        }
    }

    /// Handles the `REPLCONF` and `SYNC` commands that `redis-cli --rdb` sends. Returns `None` for
    /// any other command, so a real Redis replica is still refused.
    fn negotiate_export(&mut self, command: &Command) -> Option<Step> {
        let user = self
            .user
            .filter(|_| !self.transaction.is_open() && !self.is_subscribed())?;
        match command.name {
            "replconf" if is_keyword(command.argument(1), "capa") => {}
            "replconf" if is_keyword(command.argument(1), "rdb-only") && command.len() == 3 => {
                self.wants_only_rdb = command.argument(2) == b"1";
            }
            "sync" if self.wants_only_rdb => {
                self.phase = Phase::InFlight;
                return Some(Step::Export(user));
            }
            _ => return None,
        }
        Some(Step::ok())
    }

    /// Sends a part of the reply to `SYNC`. Returns false if the client cannot get the whole reply.
    pub(super) fn write_export(&mut self, bytes: &[u8]) -> bool {
        let is_open = !self.is_closing && !self.stream.has_hung_up();
        self.stream.write(if is_open { bytes } else { b"" });
        is_open
    }

    fn send(&mut self, job: Job, context: &mut Context<'_>) -> Served {
        context.scripts.begin(self.id, &job, context.now);
        self.phase = Phase::InFlight;
        // Health checks use no data. StackExchange.Redis has a channel of its own at each sentinel.
        let is_neutral = |it: &Command| {
            matches!(it.name, "ping" | "info")
                || (self.is_sentinel_client && it.kind == Kind::Subscription)
        };
        self.uses_data = self.uses_data || !job.commands().iter().all(is_neutral);
        let user = self
            .user
            .expect("a connection needs `AUTH` before it sends anything");
        // Only its execution shows whether a script adds data.
        let is_out_of_memory = context.probe.is_out_of_memory()
            && job.commands().iter().any(|it| it.kind == Kind::Script);
        let mode = Mode {
            is_out_of_memory,
            ..self.mode
        };
        Served::Send(
            user,
            Part {
                connection: self.id,
                mode,
                job,
                output_len: self.output_len,
            },
        )
    }

    /// Whether the front end answers the command as Redis Sentinel would, which needs neither an
    /// authenticated user nor the cluster.
    fn is_for_sentinel(&self, command: &Command) -> bool {
        match command.name {
            "sentinel" | "client|setinfo" | "client|setname" => true,
            "client|id" | "client|getname" => self.is_sentinel_client,
            "ping" => self.expects_sentinel() || (self.is_sentinel_client && self.only_listens()),
            "info" => self.expects_sentinel(),
            "role" => self.expects_sentinel() && self.user.is_none(),
            _ if command.kind != Kind::Subscription || self.is_subscribed() => false,
            // Lettuce begins with `PSUBSCRIBE *`. For other names, a client that lacks its password
            // must get an error, and not silence.
            name => {
                let is_lettuce =
                    name == "psubscribe" && command.len() == 2 && command.argument(1) == b"*";
                self.listening.takes(
                    command,
                    self.user.is_none() && (self.is_sentinel_client || is_lettuce),
                )
            }
        }
    }

    fn may_ask_sentinel(&self, users: &Users) -> bool {
        self.user.is_some() || self.is_sentinel_client || users.is_sentinel_open()
    }

    /// Returns the error to reply with if `command` needs the cluster, and this Redis front end
    /// currently cannot reach the cluster.
    fn refusal<'a>(&self, command: &Command, context: &Context<'a>) -> Option<&'a str> {
        let is_local = || {
            command.kind == Kind::Connection && !matches!(command.name, "exec" | "role" | "watch")
        };
        context
            .probe
            .refusal()
            .filter(|_| self.user.is_some() && !is_local() && !self.is_for_sentinel(command))
    }

    /// Checks whether this client may run `command` in the connection's current state, for example
    /// before authentication or inside a transaction. `Err` holds the error reply for the client.
    fn permit(
        &self,
        command @ &Command { name, kind, .. }: &Command,
        context: &Context<'_>,
    ) -> Result<(), String> {
        // A client may have to load the script with which it frees memory.
        let grows = |name, kind| kind == Kind::Grow && name != "script|load";
        let mut queued = self.transaction.commands().iter();
        if self.user.is_none()
            && !matches!(name, "auth" | "hello" | "quit" | "reset")
            && !(self.may_ask_sentinel(context.users) && self.is_for_sentinel(command))
        {
            Err("NOAUTH Authentication required.".into())
        } else if command.is_for_debugging() && !context.allows_debugging {
            Err(write::DEBUG_DENIED.into())
        } else if self.transaction.is_open() && matches!(name, "save" | "shutdown") {
            Err("ERR Command not allowed inside a transaction".into())
        } else if let Kind::Refused(reason) = kind {
            Err(format!("ERR '{name}' is not supported: {reason}"))
        } else if self.only_listens()
            && kind != Kind::Subscription
            && !matches!(name, "ping" | "quit" | "reset")
        {
            Err(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT \
                 / RESET are allowed in this context"
            ))
        } else if context.probe.is_out_of_memory()
            && (grows(name, kind) || (name == "exec" && queued.any(|it| grows(it.name, it.kind))))
        {
            Err("OOM command not allowed when used memory > 'maxmemory'.".into())
        } else {
            context.scripts.permit(name, kind, context.now)
        }
    }

    /// Returns `first` and the following queued commands that can be sent to the cluster in the
    /// same batch.
    fn gather(&self, first: &Command, context: &Context<'_>) -> Pipeline {
        let is_alone = |command: &Command| {
            comes_alone(command) || command.kind == Kind::Connection || command.is_amended()
        };
        if self.queue.len() == 1
            || is_alone(first)
            || self.replying == Replying::SkipOne
            || self.mode.route != Route::Undecided
        {
            return Pipeline::One(first.clone());
        }
        let mut commands = Vec::new();
        let mut len = 0;
        let mut writes = false;
        let mut needs_read = false;
        for input in self.queue.iter().take(self.window) {
            let Input::Command(command) = input else {
                break;
            };
            len += command.bytes.len() + 4;
            writes |= command.writes();
            // Inside a write these would be sorted or refused.
            needs_read |= matches!(command.kind, Kind::Unordered | Kind::Process);
            let is_apart = || {
                (writes && needs_read)
                    || (self.separates_writes && command.writes() != first.writes())
            };
            let fits = || !(is_alone(command) || len > context.len_max || is_apart());
            if !(commands.is_empty() || (fits() && self.permit(command, context).is_ok())) {
                break;
            }
            commands.push(command.clone());
        }
        Pipeline::Many(commands)
    }

    /// Executes a command that concerns only connections and accesses no data, such as `AUTH` or
    /// `SELECT`.
    fn execute(&mut self, command: &Command, context: &mut Context<'_>) -> Handled {
        let arguments: Vec<_> = command
            .arguments()
            .skip(1 + usize::from(command.name.contains('|')))
            .collect();
        match (command.name, &arguments[..]) {
            ("select", [db]) => self.mode.db = database(db)?,
            ("unwatch", _) => self.transaction = Transaction::default(),
            ("quit", _) => self.is_closing = true,
            ("auth", [password])
                if self.initial_user.is_some() && !context.users.is_sentinel_password(password) =>
            {
                return Err(
                    "ERR AUTH <password> called without any password configured for the default \
                     user. Are you sure your configuration is correct?"
                        .into(),
                );
            }
            ("auth", [password]) => self.authenticate(b"default", password, context.users)?,
            ("auth", [user, password]) => self.authenticate(user, password, context.users)?,
            ("client|setname", [name]) => self.labels[0] = label(name)?,
            ("client|setinfo", [what, name]) if is_keyword(what, "lib-name") => {
                self.labels[1] = label(name)?
            }
            ("client|setinfo", [what, name]) if is_keyword(what, "lib-ver") => {
                self.labels[2] = label(name)?
            }
            ("client|reply", [how]) if is_keyword(how, "on") => self.replying = Replying::On,
            ("client|reply", [how]) if is_keyword(how, "off") => self.replying = Replying::Off,
            ("client|reply", [how]) if is_keyword(how, "skip") => {
                self.answer(1, b"");
                if self.replying == Replying::On {
                    self.replying = Replying::SkipOne;
                }
                return Ok(Step::Nothing);
            }
            ("script|kill" | "function|kill", _) => {
                context.scripts.await_end(self.id)?;
                self.phase = Phase::InFlight;
                return Ok(Step::Nothing);
            }
            ("reset", _) if self.is_subscribed() => return Ok(Step::Send(Job::Leave)),
            ("client|unblock", _) => return unblock(&arguments),
            ("client|info" | "client|list" | "client|kill", _) => return Ok(Step::AboutClients),
            (name, _) => return self.reply_to(name, &arguments, context).map(Step::Reply),
        }
        Ok(Step::ok())
    }

    fn reply_to(
        &mut self,
        name: &str,
        arguments: &[&[u8]],
        context: &Context<'_>,
    ) -> Result<Vec<u8>, String> {
        let resp3 = self.mode.resp3;
        Ok(match name {
            "reset" => {
                self.reset();
                b"+RESET\r\n".into()
            }
            "hello" => self.hello(arguments, context)?,
            "sentinel" => {
                let client = self.as_client();
                self.is_sentinel_client = true;
                self.has_asked |= sentinel::asks_for_address(arguments[0]);
                context
                    .sentinel
                    .execute(arguments, client, context.cluster())?
            }
            "role" => [
                &b"*3\r\n$6\r\nmaster\r\n"[..],
                &write::integer(context.probe.status().index),
                b"*0\r\n",
            ]
            .concat(),
            "acl|whoami" => write::bulk(context.users.name(self.user).as_bytes()),
            "client|id" => write::integer(self.id),
            "client|getname" if self.labels[0].is_empty() => write::null(resp3),
            "client|getname" => write::bulk(self.labels[0].as_bytes()),
            "wait" => {
                arguments
                    .iter()
                    .try_for_each(|number| read::number(number).map(drop))
                    .ok_or(NOT_AN_INTEGER)?;
                // A majority has every write that was answered.
                write::integer(context.nodes / 2)
            }
            _ => return Err(SYNTAX.into()),
        })
    }

    fn reset(&mut self) {
        (self.user, self.mode, self.replying) = (self.initial_user, Mode::default(), Replying::On);
        (self.transaction, self.subscriptions, self.labels[0]) = Default::default();
        (
            self.is_sentinel_client,
            self.has_asked,
            self.uses_data,
            self.listening,
        ) = Default::default();
    }

    fn authenticate(
        &mut self,
        name: &[u8],
        password: &[u8],
        users: &Users,
    ) -> Result<(), &'static str> {
        match users.authenticate(name, password) {
            None if users.is_sentinel_password(password) => self.is_sentinel_client = true,
            None => return Err("WRONGPASS invalid username-password pair or user is disabled."),
            user if user != self.user && self.is_subscribed() => {
                return Err("ERR unsubscribe before you change the user");
            }
            user => {
                self.user = user;
                self.uses_data |=
                    !users.is_sentinel_open() && !users.is_sentinel_password(password);
            }
        }
        Ok(())
    }

    fn hello(&mut self, arguments: &[&[u8]], context: &Context<'_>) -> Result<Vec<u8>, String> {
        let resp3 = match arguments.first().map(|version| read::number(version)) {
            None => self.mode.resp3,
            Some(Some(version @ 2..=3)) => version == 3,
            Some(Some(_)) => return Err("NOPROTO unsupported protocol version".into()),
            Some(None) => {
                return Err("ERR Protocol version is not an integer or out of range".into());
            }
        };
        let mut options = arguments.get(1..).unwrap_or_default();
        while let [option, rest @ ..] = options {
            options = match rest {
                [user, password, rest @ ..] if is_keyword(option, "auth") => self
                    .authenticate(user, password, context.users)
                    .map(|()| rest)?,
                [name, rest @ ..] if is_keyword(option, "setname") => {
                    self.labels[0] = label(name)?;
                    rest
                }
                _ => {
                    return Err(format!(
                        "ERR Syntax error in HELLO option '{}'",
                        String::from_utf8_lossy(option)
                    ));
                }
            };
        }
        if !self.may_ask_sentinel(context.users) {
            return Err(
                "NOAUTH HELLO must be called with the client already authenticated, or with AUTH"
                    .into(),
            );
        }
        self.mode.resp3 = resp3;
        let is_sentinel = self.user.is_none();
        let fields = [
            ("server", write::bulk(b"redis")),
            (
                "version",
                write::bulk(context.probe.version().unwrap_or_default().as_bytes()),
            ),
            ("proto", write::integer(2 + u8::from(resp3))),
            ("id", write::integer(self.id)),
            (
                "mode",
                write::bulk(if is_sentinel {
                    b"sentinel"
                } else {
                    b"standalone"
                }),
            ),
            (
                "role",
                write::bulk(if is_sentinel { b"sentinel" } else { b"master" }),
            ),
            ("modules", write::array(&[])),
        ];
        Ok(write::map(&fields, resp3))
    }

    /// Removes the first `count` commands from the queue, and writes `output` to the client as
    /// their replies.
    pub(super) fn answer(&mut self, count: usize, output: &[u8]) {
        // Most output has no error, and needs no parsing. An error is a line that begins with `-`.
        // The search for that byte alone is faster, so it comes first.
        let may_have_error = || {
            output.starts_with(b"-")
                || output.contains(&b'-') && output.windows(2).any(|pair| pair == b"\n-")
        };
        let mut rest = if count > 1 && !may_have_error() {
            &[]
        } else {
            output
        };
        for (at, input) in self.queue.drain(..count.min(self.queue.len())).enumerate() {
            let kind = rest
                .strip_prefix(b"-")
                .and_then(|error| error.split(u8::is_ascii_whitespace).next());
            let error =
                kind.map(|kind| String::from_utf8_lossy(&kind[..kind.len().min(32)]).into_owned());
            let name = if let Input::Command(command) = input {
                command.name
            } else {
                ""
            };
            self.answered.push(Answered {
                name,
                error,
                is_rejected: false,
            });
            if at + 1 < count && !rest.is_empty() {
                _ = read::reply(&mut rest, &mut Vec::new(), 0);
            }
        }
        self.mode.route = Route::Undecided;
        match self.replying {
            Replying::On => self.stream.write(output),
            Replying::SkipOne => self.replying = Replying::On,
            Replying::Off => {}
        }
    }

    /// Answers the first queued command with an error from the front end, and counts the command as
    /// rejected.
    fn reject(&mut self, error: &str) {
        self.answer(1, &write::error(error));
        self.answered
            .last_mut()
            .into_iter()
            .for_each(|last| last.is_rejected = true);
    }

    /// Adds the commands that this connection has answered, and the bytes that it has transferred,
    /// since the last call to the statistics in `tally`.
    pub(super) fn count(&mut self, tally: &mut Tally) {
        self.answered
            .drain(..)
            .for_each(|answered| tally.add_command(answered));
        tally.add_traffic(self.stream.take_traffic());
    }

    /// Sends Redis Sentinel events to the client, if it has subscribed to them. `changes` lists the
    /// front ends (the proxies to which Redis clients connect) that have appeared or disappeared.
    pub(super) fn announce(&mut self, sentinel: &Sentinel, changes: &Changes) {
        if self.listening.is_empty() {
            return;
        }
        for (channel, message) in sentinel.events(
            changes,
            self.as_client(),
            self.listening.has_pattern_for(SWITCH),
        ) {
            self.listening
                .messages(channel, &message)
                .iter()
                .for_each(|message| _ = self.publish(message));
        }
    }

    /// Completes the part (batch of commands) in flight. `output` has the replies to its first
    /// `answered` commands; the remaining commands are sent again.
    pub(super) fn complete(&mut self, answered: usize, output: &[u8]) {
        self.phase = Phase::Idle;
        // A part that found no room gets a request of its own.
        self.output_len = if answered == 0 {
            BURST_MAX
        } else {
            output.len()
        };
        let Some(first) = self.first_command() else {
            return;
        };
        match first.name {
            _ if answered == 0 || self.is_closing => return,
            _ if self.mode.route == Route::Messages && output.starts_with(b"-ERR not executed") => {
                self.mode.route = Route::Reply;
                return;
            }
            // `INFO` comes alone, so its length says nothing about the next replies.
            "info" => {}
            "reset" if output.starts_with(b"+") => self.reset(),
            "exec" => {
                let transaction = std::mem::take(&mut self.transaction);
                let was_executed = !read::is_null(output) && output.starts_with(b"*");
                let mut selects = transaction
                    .commands()
                    .iter()
                    .rev()
                    .filter(|command| was_executed && command.name == "select");
                let selected = selects.find_map(|command| database(command.argument(1)).ok());
                self.mode.db = selected.unwrap_or(self.mode.db);
            }
            // Confirmations are messages, which `CLIENT REPLY` does not switch off.
            _ if first.kind == Kind::Subscription => {
                self.stream.write(output);
                return self.answer(answered, b"");
            }
            _ => self.adapt(answered, output.len()),
        }
        self.answer(answered, output);
    }

    /// Handles the cluster's refusal of the first `count` queued commands, which were sent as one
    /// batch for a read-only user. If the batch mixed reads with writes, this connection sends the
    /// two kinds in separate batches from now on. Returns whether it has just made that switch, so
    /// that the commands must be sent again.
    pub(super) fn separate_writes(&mut self, count: usize) -> bool {
        let is_read = |input: &Input| matches!(input, Input::Command(command) if !command.writes());
        let is_mixed = count > 1 && self.queue.iter().take(count).any(is_read);
        is_mixed && !std::mem::replace(&mut self.separates_writes, true)
    }

    /// Adapts the number of commands per batch to the size of the last replies: `output_len` bytes
    /// for `answered` commands.
    fn adapt(&mut self, answered: usize, output_len: usize) {
        self.window = (answered * WINDOW_BYTES / output_len.max(1))
            .clamp(1, (2 * answered).clamp(WINDOW_START, WINDOW_MAX));
    }

    /// Notes the reply to `WATCH`: its log index, and whether each of its keys exists.
    pub(super) fn watch(&mut self, index: u64, exist: Vec<bool>) {
        let Some(Input::Command(command)) = self.queue.front() else {
            return;
        };
        for (key, existed) in command.arguments().skip(1).zip(exist) {
            self.transaction.watch(Watched {
                db: self.mode.db,
                key: key.into(),
                index,
                existed,
            });
        }
    }

    /// Notes that the reply to the first queued read is too long for one burst of packets. The
    /// replicated service must instead push that reply to this proxy in separate messages.
    pub(super) fn expect_long_reply(&mut self) {
        self.mode.route = Route::Messages;
    }

    /// Notes that the command in flight is blocked, like `BLPOP`, in the service's replicated queue
    /// of blocked clients.
    pub(super) fn block(&mut self) {
        self.phase = Phase::Blocked;
    }

    /// Notes the numbers of subscribed channels, patterns and shard channels.
    pub(super) fn set_subscriptions(&mut self, counts: [usize; 3]) {
        self.subscriptions = counts;
    }

    /// Passes a published message, a RESP array, to the client. Returns false, and closes the
    /// connection, if the client has left too much output unread.
    pub(super) fn publish(&mut self, message: &[u8]) -> bool {
        let has_room = self.stream.output().len() < OUTPUT_MAX;
        if !has_room {
            self.stream.discard_output();
            self.is_closing = true;
        } else if !self.is_closing {
            self.stream.write(&[write::push_tag(self.mode.resp3)]);
            self.stream.write(&message[1..]);
        }
        has_room
    }

    /// Makes the connection end when its output is sent.
    pub(super) fn close(&mut self) {
        self.is_closing = true;
    }

    /// Sends an error, and then closes the connection.
    pub(super) fn fail(&mut self, error: &str) {
        if !std::mem::replace(&mut self.is_closing, true) {
            self.stream.write(&write::error(error));
        }
    }

    /// Returns the line of the connection in `CLIENT LIST`. `local` is the front end's address.
    pub(super) fn describe(&self, local: SocketAddr, context: &Context<'_>) -> String {
        let Self {
            id,
            peer,
            mode,
            stream,
            transaction,
            ..
        } = self;
        let [name, library, version] = &self.labels;
        let [sub, psub, ssub] = self.subscriptions;
        let (used, command) = self.last_command;
        let [age, idle] = [self.opened, used].map(|time| context.now.since(time).as_secs());
        let multi = if transaction.is_open() {
            transaction.commands().len() as i64
        } else {
            -1
        };
        let flags = [
            (self.is_blocked(), 'b'),
            (multi >= 0, 'x'),
            (self.is_subscribed(), 'P'),
        ];
        let flag = flags
            .iter()
            .find(|(is_set, _)| *is_set)
            .map_or('N', |(_, flag)| *flag);
        // Client libraries expect all fields, also those of buffers that a front end does not have.
        format!(
            "id={id} addr={peer} laddr={} fd={} name={name} age={age} idle={idle} flags={flag} \
             db={} sub={sub} psub={psub} ssub={ssub} multi={multi} qbuf={} qbuf-free=0 argv-mem=0 \
             multi-mem={} rbs=0 rbp=0 obl=0 oll=0 omem={} tot-mem={} events=r cmd={command} \
             user={} redir=-1 resp={} lib-name={library} lib-ver={version}\n",
            local,
            stream.descriptor(),
            mode.db,
            self.queued + stream.input().len(),
            transaction.len(),
            stream.output().len(),
            self.memory(),
            context.users.name(self.user),
            2 + u8::from(mode.resp3),
        )
    }

    /// Panics if an invariant of the connection is violated. A connection that waits for a
    /// command's result must have that command and a logged-in user. The batch size, the length of
    /// the command queue and the database number must be in range.
    pub(super) fn check(&self) {
        assert!(!self.is_waiting() || (self.user.is_some() && self.first_command().is_some()));
        assert!((1..=WINDOW_MAX).contains(&self.window) && self.queue.len() <= WINDOW_MAX);
        assert!(self.mode.db < DATABASES);
        self.transaction.check();
    }
}

/// Parses the arguments of `CLIENT UNBLOCK` into a job that the front end sends to the cluster.
fn unblock(arguments: &[&[u8]]) -> Handled {
    let with_error = match arguments[1..] {
        [] => false,
        [reason] if is_keyword(reason, "error") || is_keyword(reason, "timeout") => {
            is_keyword(reason, "error")
        }
        _ => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
    };
    Ok(Step::Send(Job::Unblock {
        connection: read::number(arguments[0]).ok_or(NOT_AN_INTEGER)? as u64,
        with_error,
    }))
}

/// Parses the argument of `SELECT`.
fn database(number: &[u8]) -> Result<u8, &'static str> {
    let number = read::number(number).ok_or(NOT_AN_INTEGER)?;
    u8::try_from(number)
        .ok()
        .filter(|db| *db < DATABASES)
        .ok_or("ERR DB index is out of range")
}

fn label(name: &[u8]) -> Result<String, &'static str> {
    let label = name
        .iter()
        .all(u8::is_ascii_graphic)
        .then(|| String::from_utf8_lossy(name).into_owned());
    label.ok_or("ERR Client names cannot contain spaces, newlines or special characters.")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::front_end::listener::tests::socket_pair;
    use crate::front_end::probe::tests::round;
    use crate::front_end::users::tests::users;

    /// Returns the context of a front end for three nodes, at time zero.
    pub(in crate::front_end) fn context<'a>(
        users: &'a Users,
        sentinel: &'a Sentinel,
        probe: &'a Probe,
        scripts: &'a mut Scripts,
    ) -> Context<'a> {
        Context {
            now: Instant::ZERO,
            len_max: 1000,
            nodes: 3,
            allows_debugging: false,
            users,
            sentinel,
            probe,
            scripts,
        }
    }

    /// A connection with its surroundings. Input and output bypass the socket.
    struct Client {
        connection: Connection,
        users: Users,
        probe: Probe,
        scripts: Scripts,
        _socket: std::net::TcpStream,
    }

    impl Client {
        fn new(users: Users) -> Self {
            let (socket, _socket, peer) = socket_pair();
            let connection = Connection::new(
                1,
                Stream::new(socket, None),
                peer,
                0,
                users.initial(),
                Instant::ZERO,
            );
            Self {
                connection,
                users,
                probe: Probe::new(Some(10)),
                scripts: Scripts::default(),
                _socket,
            }
        }

        fn open() -> Self {
            Self::new(Users::read(&[], &[], None).unwrap())
        }

        /// Adds input and serves the connection. Returns the part that it sends.
        fn send(&mut self, input: &str) -> Option<Part> {
            self.connection.transferred(Transferred::Read {
                bytes: input.as_bytes(),
                is_short: true,
            });
            let users = &self.users;
            let probe = &self.probe;
            let scripts = &mut self.scripts;
            let sentinel = &sentinel::tests::sentinel();
            let served = self
                .connection
                .serve(&mut context(users, sentinel, probe, scripts), &mut []);
            self.connection.check();
            if let Served::Send(_, part) = served {
                Some(part)
            } else {
                None
            }
        }

        /// Returns the names of the commands that [`send`](Self::send) passes to the cluster.
        fn names(&mut self, input: &str) -> Vec<&'static str> {
            self.send(input)
                .iter()
                .flat_map(|part| part.job.commands())
                .map(|command| command.name)
                .collect()
        }

        fn take_output(&mut self) -> String {
            let output = String::from_utf8_lossy(self.connection.stream.output()).into_owned();
            self.connection.stream.discard_output();
            output
        }
    }

    #[test]
    fn a_pipeline_shares_a_part_up_to_a_local_command_and_keeps_the_order_of_replies() {
        let mut client = Client::open();
        assert_eq!(
            client.names("SET a 1\nGET a\nSELECT 2\nGET b\n"),
            ["set", "get"]
        );
        assert!(client.send("").is_none(), "one part is in flight at a time");
        client.connection.complete(1, b"+first\r\n");
        assert_eq!(
            client.names(""),
            ["get"],
            "the unanswered command is sent again"
        );
        client.connection.complete(1, b"+second\r\n");
        assert_eq!(client.send("").unwrap().mode.db, 2);
        assert_eq!(client.take_output(), "+first\r\n+second\r\n+OK\r\n");
    }

    #[test]
    fn a_read_that_needs_its_own_server_shares_no_part_with_a_write() {
        assert_eq!(
            Client::open().names("GET a\nSMEMBERS s\nDEL a\n"),
            ["get", "smembers"]
        );
    }

    #[test]
    fn no_command_leaves_before_auth_or_after_reset() {
        let mut client = Client::new(users(&["shop"]));
        assert!(
            client
                .send("GET a\nAUTH shop wrong\nAUTH shop SHOP\nRESET\nGET a\n")
                .is_none()
        );
        let output = client.take_output();
        let replies: Vec<_> = output
            .lines()
            .filter_map(|line| line.split(' ').next())
            .collect();
        assert_eq!(
            replies,
            ["-NOAUTH", "-WRONGPASS", "+OK", "+RESET", "-NOAUTH"]
        );
        assert_eq!(client.names("AUTH shop SHOP\nGET a\n"), ["get"]);
    }

    #[test]
    fn select_in_a_transaction_counts_only_if_it_was_executed() {
        for (reply, db) in [("*-1\r\n", 0), ("*1\r\n+OK\r\n", 5)] {
            let mut client = Client::open();
            assert_eq!(client.names("MULTI\nSELECT 5\nEXEC\n"), ["select"]);
            client.connection.complete(1, reply.as_bytes());
            assert_eq!(client.send("GET a\n").unwrap().mode.db, db);
        }
    }

    #[test]
    fn the_memory_limit_refuses_only_commands_that_add_data() {
        let mut client = Client::open();
        round(&mut client.probe, Instant::ZERO, 11);
        assert_eq!(client.names("SET a 1\nDEL a\nSET a 2\n"), ["del"]);
        assert!(client.take_output().starts_with("-OOM"));
        client.connection.complete(1, b":1\r\n");
        assert!(client.send("EVAL x 0\n").unwrap().mode.is_out_of_memory);
    }

    #[test]
    fn a_stranger_may_ask_the_sentinel_and_nothing_else() {
        let mut client = Client::new(users(&["shop"]));
        let input = "PING\nINFO\nSUBSCRIBE news\nSENTINEL get-master-addr-by-name \
                     main\nPING\nROLE\nGET a\nEXEC\nSUBSCRIBE +switch-master\nSSUBSCRIBE \
                     a\nPUNSUBSCRIBE\nUNSUBSCRIBE\n";
        assert!(client.send(input).is_none());
        let output = client
            .take_output()
            .replace("\r\n", " ")
            .replace("NOAUTH Authentication required.", "NO");
        assert!(
            output.starts_with(
                "-NO -NO -NO *2 $4 host $1 7 +PONG *2 $8 sentinel *1 $4 main -NO -EXECABORT"
            ),
            "{output}"
        );
        let end = "+switch-master :1 -NO *3 $12 punsubscribe $-1 :1 *3 $11 unsubscribe $14 \
                   +switch-master :0 ";
        assert!(output.ends_with(end), "{output}");
    }

    #[test]
    fn commands_wait_for_a_client_that_reads_and_not_for_one_that_has_stopped() {
        let mut client = Client::open();
        client.connection.stream.write(&vec![0; 2 * OUTPUT_MAX]);
        let waits_at =
            |now, client: &mut Client| client.connection.await_reader(now, &mut [0]).is_some();
        let [first, second] = [1, 2].map(|count| Instant::ZERO + count * STALL_TIMEOUT);
        assert!(waits_at(Instant::ZERO, &mut client));
        client.connection.transferred(Transferred::Written(1));
        assert!(waits_at(first, &mut client));
        // The kernel may still take output while it enlarges its buffers.
        assert!((0..1000).any(|count| !waits_at(second + count * STALL_TIMEOUT, &mut client)));
    }

    #[test]
    fn much_waiting_input_is_answered_a_little_at_a_time() {
        let mut client = Client::new(users(&["shop"]));
        client.send(&"unknown\n".repeat(100_000));
        assert_eq!(client.take_output().lines().count(), 2 * WINDOW_MAX + 1);
    }

    #[test]
    fn a_subscriber_is_closed_when_its_output_is_full() {
        let mut client = Client::open();
        assert!(client.connection.publish(&vec![b'*'; OUTPUT_MAX - 1]));
        assert!(client.connection.publish(b"*") && !client.connection.has_ended());
        assert!(!client.connection.publish(b"*") && client.connection.has_ended());
    }
}
