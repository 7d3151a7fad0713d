//! Per-client state and command dispatch.
//!
//! Commands that can't be answered locally go to the cluster in *parts*: batches of consecutive
//! commands, one in flight at a time. They stay queued until their replies arrive.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use hovercraft::Instant;
use mio::event::Event;

use super::listening::SentinelSubscriptions;
use super::probe::Probe;
use super::scripts::Scripts;
use super::sentinel::{self, Cluster, Sentinel};
use super::stream::{Stream, Transferred};
use super::tally::{CommandOutcome, Tally};
use super::transaction::Transaction;
use super::users::Users;
use crate::listing::Listing;
use crate::request::{BURST_MAX, DATABASES, Job, Mode, Part, Route, Watched, must_run_alone};
use crate::resp::{Command, Parser, Pipeline, read, write};
use crate::table::{Kind, is_keyword};

/// Unsent bytes at which commands are paused and subscribers are disconnected.
const OUTPUT_MAX: usize = 32 << 20;
/// How long full output can go without progress before we assume the client isn't reading.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The *window* limits the number of commands in a part.
const WINDOW_START: usize = 16;
const WINDOW_MAX: usize = 256;
/// Target size of the replies to one part, which the server holds in memory all at once.
const WINDOW_BYTES: usize = 256 << 10;
const UNAUTHENTICATED_LEN_MAX: usize = 16 << 10;

const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(super) const SYNTAX: &str = "ERR syntax error";

#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) len_max: usize,
    pub(super) nodes: usize,
    pub(super) allows_debugging: bool,
    /// Whether the front end is about to exit, and so starts no more commands.
    pub(super) is_stopping: bool,
    pub(super) users: &'a Users,
    pub(super) sentinel: &'a Sentinel,
    pub(super) probe: &'a Probe,
    pub(super) scripts: &'a mut Scripts,
}

impl Context<'_> {
    fn cluster(&self) -> Cluster {
        Cluster {
            is_serving: self.probe.unreachable_error().is_none(),
            nodes: self.nodes,
        }
    }
}

#[derive(Debug)]
pub(super) enum ServeOutcome {
    Waiting,
    /// There's more to do, but other connections get a turn first.
    Yielded,
    Stalled,
    /// Send this part over the given user's link.
    Send(usize, Part),
    /// The caller must [`answer`](Connection::answer) this `CLIENT INFO`, `LIST` or `KILL`.
    ClientCommand(Command),
    /// Answer `SYNC` with an RDB file, exported as the given user.
    Export(usize),
}

enum Action {
    Reply(Vec<u8>),
    Send(Job),
    ClientCommand,
    Export(usize),
    Nothing,
}

impl Action {
    fn ok() -> Self {
        Self::Reply(write::OK.into())
    }
}

type DispatchResult = Result<Action, String>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Idle,
    InFlight,
    /// The first command is blocked in the service, like `BLPOP`.
    Blocked,
}

#[derive(Clone, Copy, Debug)]
struct Stall {
    progress: u64,
    progress_at: Instant,
    /// The later of `progress_at` and our last read from the client.
    read_at: Instant,
}

/// The `CLIENT REPLY` mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplyMode {
    On,
    Off,
    SkipOne,
}

#[derive(Clone, Debug)]
enum Input {
    Command(Command),
    Invalid(String),
    /// A protocol error, which closes the connection.
    Fatal(String),
}

#[derive(Debug, Default)]
struct Labels {
    name: String,
    lib_name: String,
    lib_version: String,
}

#[derive(Debug)]
pub(super) struct Connection {
    id: u64,
    stream: Stream,
    peer: SocketAddr,
    stall: Option<Stall>,
    parser: Parser,
    queue: VecDeque<Input>,
    /// Since `queue` was last empty.
    queued_bytes: usize,
    window: usize,
    /// Set once the user turns out to be read-only.
    separates_writes: bool,
    /// Size of the last part's replies, as an estimate for the next.
    output_len: usize,
    phase: Phase,
    is_closing: bool,
    /// Set by `REPLCONF rdb-only 1`: no replication stream follows the RDB file.
    wants_only_rdb: bool,
    /// Index into [`Users`], or `None` before `AUTH`.
    user: Option<usize>,
    initial_user: Option<usize>,
    is_sentinel_client: bool,
    /// Whether the client has done anything that a Sentinel client wouldn't.
    uses_data: bool,
    sentinel_subscriptions: SentinelSubscriptions,
    /// Whether its `PSUBSCRIBE *` may have been meant for the master or for a sentinel.
    listens_in_both_roles: bool,
    unrecorded_commands: Vec<CommandOutcome>,
    mode: Mode,
    reply_mode: ReplyMode,
    transaction: Transaction,
    /// Number of subscriptions, by topic.
    subscriptions: [usize; 3],
    labels: Labels,
    opened_at: Instant,
    last_command: &'static str,
    last_command_at: Instant,
}

impl Connection {
    /// Creates a connection, which requires `AUTH` if `user` is `None`.
    pub(super) fn new(
        id: u64,
        stream: Stream,
        peer: SocketAddr,
        user: Option<usize>,
        now: Instant,
    ) -> Self {
        Self {
            id,
            stream,
            peer,
            stall: None,
            parser: Parser::default(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            window: WINDOW_START,
            separates_writes: false,
            output_len: 0,
            phase: Phase::Idle,
            is_closing: false,
            wants_only_rdb: false,
            user,
            initial_user: user,
            is_sentinel_client: false,
            uses_data: false,
            sentinel_subscriptions: SentinelSubscriptions::default(),
            listens_in_both_roles: false,
            unrecorded_commands: Vec::new(),
            mode: Mode::default(),
            reply_mode: ReplyMode::On,
            transaction: Transaction::default(),
            subscriptions: [0; 3],
            labels: Labels::default(),
            opened_at: now,
            last_command: "NULL",
            last_command_at: now,
        }
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    pub(super) fn user(&self) -> Option<usize> {
        self.user
    }

    pub(super) fn stream(&self) -> &Stream {
        &self.stream
    }

    pub(super) fn is_resp3(&self) -> bool {
        self.mode.resp3
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.phase != Phase::Idle
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.phase == Phase::Blocked
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.subscriptions != [0; 3]
    }

    /// Whether the client treats us as a Sentinel rather than as the master, which shares the port.
    fn expects_sentinel(&self) -> bool {
        self.is_sentinel_client && !self.uses_data
    }

    fn as_client(&self) -> sentinel::Client {
        sentinel::Client {
            connected_to: self.stream.local_address(),
            resp3: self.mode.resp3,
        }
    }

    /// Whether RESP2 only allows subscription commands, `PING`, `QUIT` and `RESET`.
    fn is_in_subscriber_mode(&self) -> bool {
        (self.is_subscribed() || !self.sentinel_subscriptions.is_empty()) && !self.mode.resp3
    }

    pub(super) fn needs_commands(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn first_command(&self) -> Option<&Command> {
        match self.queue.front() {
            Some(Input::Command(command)) => Some(command),
            _ => None,
        }
    }

    pub(super) fn queued_commands(&self) -> &[Command] {
        self.transaction.commands()
    }

    pub(super) fn has_ended(&self) -> bool {
        (self.is_closing && self.stream.output().is_empty())
            || (self.is_blocked() && self.stream.has_hung_up())
    }

    pub(super) fn memory_usage(&self) -> usize {
        let Labels {
            name,
            lib_name,
            lib_version,
        } = &self.labels;
        let labels = name.len() + lib_name.len() + lib_version.len();
        let items = self.queue.len() + self.transaction.item_count();
        self.stream.memory()
            + labels
            + self.queued_bytes
            + self.transaction.len()
            + items * size_of::<Input>()
    }

    pub(super) fn on_event(&mut self, event: &Event) {
        self.stream.on_event(event);
    }

    pub(super) fn on_transfer(&mut self, transferred: Transferred<'_>) {
        self.stream.on_transfer(transferred);
    }

    pub(super) fn flush(&mut self) {
        self.stream.flush();
    }

    /// Executes commands until the connection has to wait.
    pub(super) fn serve(&mut self, context: &mut Context<'_>, scratch: &mut [u8]) -> ServeOutcome {
        if context.is_stopping {
            return ServeOutcome::Waiting;
        }

        let yield_if = |has_more| {
            if has_more {
                ServeOutcome::Yielded
            } else {
                ServeOutcome::Waiting
            }
        };

        let mut has_read = false;
        while self.phase == Phase::Idle && !self.is_closing {
            if self.unrecorded_commands.len() > 2 * WINDOW_MAX {
                return ServeOutcome::Yielded;
            }
            if self.stream.output().len() >= OUTPUT_MAX
                && let Some(served) = self.apply_backpressure(context.now, scratch)
            {
                return served;
            }

            self.parse_input(context.len_max);
            match self.queue.front().cloned() {
                Some(Input::Command(command)) => match self.dispatch(&command, context) {
                    Ok(Action::Send(job)) => return self.send(job, context),
                    Ok(Action::ClientCommand) => return ServeOutcome::ClientCommand(command),
                    Ok(Action::Export(user)) => return ServeOutcome::Export(user),
                    Ok(Action::Reply(reply)) => self.answer(1, &reply),
                    Ok(Action::Nothing) => {}
                    Err(error) => self.reject(&error),
                },
                Some(Input::Invalid(error)) => {
                    self.transaction.fail();
                    self.reject(&error);
                }
                Some(Input::Fatal(error)) => self.close_with_error(&error),
                None if has_read || !self.stream.is_readable() => {
                    return yield_if(self.stream.is_readable());
                }
                None => {
                    self.is_closing = !self.stream.fill(scratch);
                    has_read = true;
                }
            }
        }

        // Keep reading, because a blocked client's EOF comes after the rest of its input, and a
        // client that we're closing may not read its replies until it's done sending.
        let has_read = (self.is_blocked() || self.is_closing) && self.read_ahead(scratch);
        if self.is_closing {
            self.stream.input_mut().clear();
        }
        yield_if(has_read)
    }

    /// Applies backpressure while the output buffer is full. Returns `None` if the next command
    /// must run anyway.
    ///
    /// Commands wait as long as the client keeps reading. Redis never pushes back, so a client that
    /// stops reading may be stuck sending the rest of its pipeline, or waiting for a command to
    /// take effect. After one timeout we therefore buffer its input, which is smaller than the
    /// replies, and after another we execute it. The memory limit for all connections bounds both
    /// buffers.
    fn apply_backpressure(&mut self, now: Instant, scratch: &mut [u8]) -> Option<ServeOutcome> {
        self.stream.flush();
        if self.stream.output().len() < OUTPUT_MAX {
            self.stall = None;
            return Some(ServeOutcome::Yielded);
        }

        let progress = self.stream.write_progress();
        let mut stall = match self.stall {
            Some(stall) if stall.progress == progress => stall,
            _ => Stall {
                progress,
                progress_at: now,
                read_at: now,
            },
        };
        let has_stopped_reading = now >= stall.progress_at + STALL_TIMEOUT;
        let has_read = has_stopped_reading && self.read_ahead(scratch);
        if has_read {
            stall.read_at = now;
        }
        self.stall = Some(stall);

        if now >= stall.read_at + STALL_TIMEOUT {
            None
        } else if has_read {
            Some(ServeOutcome::Yielded)
        } else {
            Some(ServeOutcome::Stalled)
        }
    }

    /// Buffers input without executing it. Returns whether any arrived.
    fn read_ahead(&mut self, scratch: &mut [u8]) -> bool {
        let len = self.stream.input().len();
        // It's safe to ignore EOF here, because later reads will see it again.
        self.stream.is_readable() && self.stream.fill(scratch) && self.stream.input().len() > len
    }

    fn parse_input(&mut self, len_max: usize) {
        let (queue_len_max, len_max) = if self.user.is_some() {
            (self.window, len_max)
        } else {
            (1, UNAUTHENTICATED_LEN_MAX)
        };

        let input = self.stream.input_mut();
        let len_before = input.len();
        while self.queue.len() < queue_len_max
            && !matches!(self.queue.back(), Some(Input::Fatal(_)))
        {
            let parsed = match self.parser.next_command(input, len_max) {
                Ok(None) => break,
                Ok(Some(bytes)) => Command::new(bytes).map_or_else(Input::Invalid, Input::Command),
                Err(error) => Input::Fatal(format!("ERR Protocol error: {error}")),
            };
            self.queue.push_back(parsed);
        }

        let consumed = len_before - input.len();
        self.queued_bytes = if self.queue.is_empty() {
            0
        } else {
            self.queued_bytes + consumed
        };

        // Don't let a small remainder pin a large command's buffer.
        if consumed > input.len() {
            self.stream.shrink_input();
        }
    }

    /// Decides whether to answer `command` locally, queue it in a transaction or send it to the
    /// cluster.
    fn dispatch(&mut self, command: &Command, context: &mut Context<'_>) -> DispatchResult {
        self.last_command = command.name;
        self.last_command_at = context.now;

        if let Some(refusal) = self.unreachable_error(command, context) {
            // Closing makes client libraries query the sentinels again.
            self.is_closing = true;
            return Err(refusal.into());
        }

        if let Some(step) = self.negotiate_export(command) {
            return Ok(step);
        }

        if let Err(error) = self.check_allowed(command, context) {
            // Close on HTTP, in whose body a web page can smuggle commands, and on `MONITOR`, whose
            // client would wait forever.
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
            "multi" | "exec" | "discard" | "watch" => {
                let job = self.transaction.execute_control(command, context.len_max)?;
                Ok(job.map_or_else(Action::ok, Action::Send))
            }
            "quit" | "reset" => self.execute_locally(command, context),
            _ if self.transaction.is_open() => {
                self.transaction.enqueue(command, context.len_max)?;
                Ok(Action::Reply(b"+QUEUED\r\n".into()))
            }
            "ping" if self.is_in_subscriber_mode() => {
                Ok(Action::Reply(write::array(&[b"pong", command.argument(1)])))
            }
            // A client polling for `BUSY` mustn't queue behind the script.
            "ping" if command.len() == 1 && context.scripts.may_become_busy() => {
                Ok(Action::Reply(b"+PONG\r\n".into()))
            }
            // Without tracking, the client's cache would stay stale forever.
            "subscribe" if command.has_keyword(1, "__redis__:invalidate") => {
                Err("ERR this channel needs CLIENT TRACKING, which is not supported".into())
            }
            _ if self.is_for_sentinel(command) && command.kind == Kind::Subscription => {
                self.is_sentinel_client = true;
                Ok(Action::Reply(
                    self.sentinel_subscriptions
                        .execute(command, self.mode.resp3),
                ))
            }
            _ if command.kind == Kind::Subscription && !self.sentinel_subscriptions.is_empty() => {
                Err(
                    "ERR this connection listens to the sentinel; subscribe to other channels on \
                 another one"
                        .into(),
                )
            }
            "ping" | "info" | "role" if self.is_for_sentinel(command) => {
                Ok(Action::Reply(self.reply_as_sentinel(command, context)))
            }
            _ if command.kind == Kind::Connection => self.execute_locally(command, context),
            _ => Ok(Action::Send(Job::Commands(
                self.collect_pipeline(command, context),
            ))),
        }
    }

    fn reply_as_sentinel(&self, command: &Command, context: &Context<'_>) -> Vec<u8> {
        match command.name {
            "info" => {
                let version = context.probe.version().unwrap_or_default();
                context
                    .sentinel
                    .info(command, version, self.as_client(), context.cluster())
            }
            "role" => context.sentinel.role(),
            _ if command.len() > 1 => write::bulk(command.argument(1)),
            _ => b"+PONG\r\n".into(),
        }
    }

    /// Handles the `REPLCONF` and `SYNC` that `redis-cli --rdb` sends, but not those of a real
    /// replica.
    fn negotiate_export(&mut self, command: &Command) -> Option<Action> {
        let user = self.user?;
        if self.transaction.is_open() || self.is_subscribed() {
            return None;
        }

        match command.name {
            "replconf" if is_keyword(command.argument(1), "capa") => {}
            "replconf" if is_keyword(command.argument(1), "rdb-only") && command.len() == 3 => {
                self.wants_only_rdb = command.argument(2) == b"1";
            }
            "sync" if self.wants_only_rdb => {
                self.phase = Phase::InFlight;
                return Some(Action::Export(user));
            }
            _ => return None,
        }
        Some(Action::ok())
    }

    /// Returns false if the client is going away.
    pub(super) fn write_export(&mut self, bytes: &[u8]) -> bool {
        let is_open = !self.is_closing && !self.stream.has_hung_up();
        self.stream.write(if is_open { bytes } else { b"" });
        is_open
    }

    /// Marks `job` as in flight, and wraps it in a part for the user's link.
    fn send(&mut self, job: Job, context: &mut Context<'_>) -> ServeOutcome {
        context.scripts.begin(self.id, &job, context.now);
        self.phase = Phase::InFlight;

        for command in job.commands() {
            let names_all = || command.arguments().skip(1).any(|name| name == b"*");
            match command.name {
                "psubscribe" if !self.uses_data && names_all() => self.listens_in_both_roles = true,
                "punsubscribe" if command.len() == 1 || names_all() => {
                    self.listens_in_both_roles = false;
                }
                _ => {}
            }
        }

        // Neither health checks nor StackExchange.Redis's subscription on every sentinel make this
        // a data client.
        let is_neutral = |command: &Command| {
            matches!(command.name, "ping" | "info")
                || (self.is_sentinel_client && command.kind == Kind::Subscription)
        };
        self.uses_data = self.uses_data || !job.commands().iter().all(is_neutral);

        let user = self
            .user
            .expect("a connection needs `AUTH` before it sends anything");

        // Only the server can tell whether a script adds data, so it enforces the limit.
        let is_script = |command: &Command| command.kind == Kind::Script;
        let is_out_of_memory =
            context.probe.is_out_of_memory() && job.commands().iter().any(is_script);
        let mode = Mode {
            is_out_of_memory,
            ..self.mode
        };

        let part = Part {
            connection: self.id,
            mode,
            job,
            output_len: self.output_len,
        };
        ServeOutcome::Send(user, part)
    }

    /// Whether we answer this command as a sentinel, which needs neither a user nor the cluster.
    fn is_for_sentinel(&self, command: &Command) -> bool {
        match command.name {
            "sentinel" | "client|setinfo" | "client|setname" => true,
            "client|id" | "client|getname" => self.is_sentinel_client,
            "ping" => {
                self.expects_sentinel() || (self.is_sentinel_client && self.is_in_subscriber_mode())
            }
            "info" => self.expects_sentinel(),
            "role" => self.expects_sentinel() && self.user.is_none(),
            _ if command.kind != Kind::Subscription || self.is_subscribed() => false,
            // Lettuce starts with `PSUBSCRIBE *`. Any other client that subscribes without a
            // password should get an error rather than silence.
            name => {
                let is_lettuce =
                    name == "psubscribe" && command.len() == 2 && command.argument(1) == b"*";
                let is_sentinel_only =
                    self.user.is_none() && (self.is_sentinel_client || is_lettuce);
                self.sentinel_subscriptions
                    .can_handle(command, is_sentinel_only)
            }
        }
    }

    fn can_query_sentinel(&self, users: &Users) -> bool {
        self.user.is_some() || self.is_sentinel_client || users.is_sentinel_open()
    }

    fn unreachable_error<'a>(&self, command: &Command, context: &Context<'a>) -> Option<&'a str> {
        let refusal = context.probe.unreachable_error()?;
        let is_local =
            command.kind == Kind::Connection && !matches!(command.name, "exec" | "role" | "watch");
        if self.user.is_none() || is_local || self.is_for_sentinel(command) {
            return None;
        }
        Some(refusal)
    }

    /// Checks that `command` is allowed in the current state, or returns the error reply.
    fn check_allowed(&self, command: &Command, context: &Context<'_>) -> Result<(), String> {
        let &Command { name, kind, .. } = command;
        if self.user.is_none()
            && !matches!(name, "auth" | "hello" | "quit" | "reset")
            && !(self.can_query_sentinel(context.users) && self.is_for_sentinel(command))
        {
            return Err("NOAUTH Authentication required.".into());
        }
        if command.is_for_debugging() && !context.allows_debugging {
            return Err(write::DEBUG_DENIED.into());
        }
        if self.transaction.is_open() && matches!(name, "save" | "shutdown") {
            return Err("ERR Command not allowed inside a transaction".into());
        }
        if let Kind::Refused(reason) = kind {
            return Err(format!("ERR '{name}' is not supported: {reason}"));
        }
        if self.is_in_subscriber_mode()
            && kind != Kind::Subscription
            && !matches!(name, "ping" | "quit" | "reset")
        {
            return Err(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT \
                     / RESET are allowed in this context"
            ));
        }

        // A client may need to load a script in order to free memory.
        let adds_data =
            |command: &Command| command.kind == Kind::Grow && command.name != "script|load";
        if context.probe.is_out_of_memory()
            && (adds_data(command)
                || (name == "exec" && self.queued_commands().iter().any(adds_data)))
        {
            return Err("OOM command not allowed when used memory > 'maxmemory'.".into());
        }

        context.scripts.check_busy(name, kind, context.now)
    }

    /// Returns `first` and the queued commands after it that can be sent in the same part.
    fn collect_pipeline(&self, first: &Command, context: &Context<'_>) -> Pipeline {
        let needs_own_part = |command: &Command| {
            must_run_alone(command) || command.kind == Kind::Connection || command.needs_patching()
        };
        if self.queue.len() == 1
            || needs_own_part(first)
            || self.reply_mode == ReplyMode::SkipOne
            || self.mode.route != Route::Undecided
        {
            return Pipeline::One(first.clone());
        }

        let mut commands = Vec::new();
        let mut len = 0;
        let mut has_write = false;
        let mut needs_read_request = false;
        for input in self.queue.iter().take(self.window) {
            let Input::Command(command) = input else {
                break;
            };
            len += command.bytes.len() + 4;
            has_write |= command.writes();
            // In a write request, the server would sort these commands' replies or reject them.
            needs_read_request |= matches!(command.kind, Kind::Unordered | Kind::Process);

            if !commands.is_empty() {
                let conflicts = (has_write && needs_read_request)
                    || (self.separates_writes && command.writes() != first.writes());
                let fits = !needs_own_part(command) && len <= context.len_max && !conflicts;
                if !fits || self.check_allowed(command, context).is_err() {
                    break;
                }
            }
            commands.push(command.clone());
        }
        Pipeline::Many(commands)
    }

    /// Executes a command that doesn't touch data, such as `AUTH` or `SELECT`.
    fn execute_locally(&mut self, command: &Command, context: &mut Context<'_>) -> DispatchResult {
        let name_words = if command.name.contains('|') { 2 } else { 1 };
        let arguments: Vec<_> = command.arguments().skip(name_words).collect();
        match (command.name, &arguments[..]) {
            ("select", [db]) => self.mode.db = parse_database(db)?,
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
            ("client|setname", [name]) => self.labels.name = parse_label(name)?,
            ("client|setinfo", [what, name]) if is_keyword(what, "lib-name") => {
                self.labels.lib_name = parse_label(name)?
            }
            ("client|setinfo", [what, name]) if is_keyword(what, "lib-ver") => {
                self.labels.lib_version = parse_label(name)?
            }
            ("client|reply", [how]) if is_keyword(how, "on") => self.reply_mode = ReplyMode::On,
            ("client|reply", [how]) if is_keyword(how, "off") => self.reply_mode = ReplyMode::Off,
            ("client|reply", [how]) if is_keyword(how, "skip") => {
                self.answer(1, b"");
                if self.reply_mode == ReplyMode::On {
                    self.reply_mode = ReplyMode::SkipOne;
                }
                return Ok(Action::Nothing);
            }
            ("script|kill" | "function|kill", _) => {
                context.scripts.add_killer(self.id)?;
                self.phase = Phase::InFlight;
                return Ok(Action::Nothing);
            }
            ("reset", _) if self.is_subscribed() => return Ok(Action::Send(Job::Leave)),
            ("client|unblock", _) => return parse_unblock(&arguments),
            ("client|info" | "client|list" | "client|kill", _) => return Ok(Action::ClientCommand),
            (name, _) => {
                return self
                    .execute_with_reply(name, &arguments, context)
                    .map(Action::Reply);
            }
        }
        Ok(Action::ok())
    }

    /// Executes the connection commands whose reply is more than `OK`.
    fn execute_with_reply(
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
            "hello" => self.execute_hello(arguments, context)?,
            "sentinel" => {
                self.is_sentinel_client = true;
                context
                    .sentinel
                    .execute(arguments, self.as_client(), context.cluster())?
            }
            "role" => {
                let offset = write::integer(context.probe.status().index);
                [&b"*3\r\n$6\r\nmaster\r\n"[..], &offset, b"*0\r\n"].concat()
            }
            "acl|whoami" => write::bulk(context.users.name(self.user).as_bytes()),
            "client|id" => write::integer(self.id),
            "client|getname" if self.labels.name.is_empty() => write::null(resp3),
            "client|getname" => write::bulk(self.labels.name.as_bytes()),
            "wait" => {
                for argument in arguments {
                    read::number(argument).ok_or(NOT_AN_INTEGER)?;
                }
                // Every acknowledged write is already on a majority.
                write::integer(context.nodes / 2)
            }
            _ => return Err(SYNTAX.into()),
        })
    }

    fn reset(&mut self) {
        self.user = self.initial_user;
        self.mode = Mode::default();
        self.reply_mode = ReplyMode::On;
        self.transaction = Transaction::default();
        self.subscriptions = [0; 3];
        self.labels.name = String::new();
        self.is_sentinel_client = false;
        self.uses_data = false;
        self.sentinel_subscriptions = SentinelSubscriptions::default();
        self.listens_in_both_roles = false;
    }

    /// Logs in as the user `name`, or as a Sentinel client if `password` is Sentinel's.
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

    /// Executes `HELLO [version [AUTH user password] [SETNAME name]]`.
    fn execute_hello(
        &mut self,
        arguments: &[&[u8]],
        context: &Context<'_>,
    ) -> Result<Vec<u8>, String> {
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
                [user, password, rest @ ..] if is_keyword(option, "auth") => {
                    self.authenticate(user, password, context.users)?;
                    rest
                }
                [name, rest @ ..] if is_keyword(option, "setname") => {
                    self.labels.name = parse_label(name)?;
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

        if !self.can_query_sentinel(context.users) {
            return Err(
                "NOAUTH HELLO must be called with the client already authenticated, or with AUTH"
                    .into(),
            );
        }
        self.mode.resp3 = resp3;

        let (mode, role) = match self.user {
            Some(_) => ("standalone", "master"),
            None => ("sentinel", "sentinel"),
        };
        let version = context.probe.version().unwrap_or_default();
        let fields = [
            ("server", write::bulk(b"redis")),
            ("version", write::bulk(version.as_bytes())),
            ("proto", write::integer(if resp3 { 3 } else { 2 })),
            ("id", write::integer(self.id)),
            ("mode", write::bulk(mode.as_bytes())),
            ("role", write::bulk(role.as_bytes())),
            ("modules", write::array(&[])),
        ];
        Ok(write::map(&fields, resp3))
    }

    /// Dequeues `count` commands, records their outcomes for the statistics, and writes `output` as
    /// their replies.
    pub(super) fn answer(&mut self, count: usize, output: &[u8]) {
        // Parse the replies only if a line starts with `-`. Searching for that byte alone is
        // faster.
        let may_have_error = || {
            output.starts_with(b"-")
                || output.contains(&b'-') && output.windows(2).any(|pair| pair == b"\n-")
        };
        let mut unparsed = if count > 1 && !may_have_error() {
            &[]
        } else {
            output
        };

        for (index, input) in self.queue.drain(..count.min(self.queue.len())).enumerate() {
            let error = error_kind(unparsed);
            let name = match input {
                Input::Command(command) => command.name,
                _ => "",
            };
            self.unrecorded_commands.push(CommandOutcome {
                name,
                error,
                is_rejected: false,
            });

            let is_last = index + 1 == count;
            if !is_last && !unparsed.is_empty() {
                _ = read::reply(&mut unparsed, &mut Vec::new(), 0);
            }
        }

        self.mode.route = Route::Undecided;
        match self.reply_mode {
            ReplyMode::On => self.stream.write(output),
            ReplyMode::SkipOne => self.reply_mode = ReplyMode::On,
            ReplyMode::Off => {}
        }
    }

    fn reject(&mut self, error: &str) {
        self.answer(1, &write::error(error));
        if let Some(last) = self.unrecorded_commands.last_mut() {
            last.is_rejected = true;
        }
    }

    pub(super) fn record_stats(&mut self, tally: &mut Tally) {
        for answered in self.unrecorded_commands.drain(..) {
            tally.add_command(answered);
        }
        tally.add_traffic(self.stream.take_traffic());
    }

    pub(super) fn publish_sentinel_events(&mut self, sentinel: &Sentinel, previous: &[Listing]) {
        let hears_switches = self.listens_in_both_roles && self.is_subscribed();
        if self.sentinel_subscriptions.is_empty() && !hears_switches {
            return;
        }

        for (channel, message) in sentinel.events_for(previous, self.as_client()) {
            if hears_switches && channel == sentinel::SWITCH_MASTER {
                let [channel, message] = [channel, &message].map(str::as_bytes);
                self.publish(&write::array(&[b"pmessage", b"*", channel, message]));
            }
            for encoded in self
                .sentinel_subscriptions
                .encode_messages(channel, &message)
            {
                self.publish(&encoded);
            }
        }
    }

    /// Handles the cluster's replies to the first `answered` commands in flight. The rest stay
    /// queued, and are sent again.
    pub(super) fn complete(&mut self, answered: usize, output: &[u8]) {
        self.phase = Phase::Idle;
        // If no reply fit, a maximal estimate gives the retry a request of its own.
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
            // The read couldn't run as a write, so retry it with one oversized reply.
            _ if self.mode.route == Route::Messages && output.starts_with(b"-ERR not executed") => {
                self.mode.route = Route::Reply;
                return;
            }
            // `INFO` is sent alone, and its size says nothing about later replies.
            "info" => {}
            "reset" if output.starts_with(b"+") => self.reset(),
            "exec" => {
                // A `SELECT` inside a successful transaction stays in effect.
                let transaction = std::mem::take(&mut self.transaction);
                let was_executed = !read::is_null(output) && output.starts_with(b"*");
                let selected = transaction
                    .commands()
                    .iter()
                    .rev()
                    .filter(|command| command.name == "select")
                    .find_map(|command| parse_database(command.argument(1)).ok());
                if was_executed && let Some(db) = selected {
                    self.mode.db = db;
                }
            }
            // Confirmations are pushed messages, so `CLIENT REPLY` doesn't suppress them.
            _ if first.kind == Kind::Subscription => {
                self.stream.write(output);
                self.answer(answered, b"");
                return;
            }
            _ => self.adapt_window(answered, output.len()),
        }
        self.answer(answered, output);
    }

    /// Switches to sending reads and writes separately, after a read-only user's part of `count`
    /// commands was rejected. Returns true if resending could now let its reads succeed.
    pub(super) fn separate_writes(&mut self, count: usize) -> bool {
        let is_read = |input: &Input| matches!(input, Input::Command(command) if !command.writes());
        let is_mixed = count > 1 && self.queue.iter().take(count).any(is_read);
        is_mixed && !std::mem::replace(&mut self.separates_writes, true)
    }

    fn adapt_window(&mut self, answered: usize, output_len: usize) {
        let ideal = answered * WINDOW_BYTES / output_len.max(1);
        let limit = (2 * answered).clamp(WINDOW_START, WINDOW_MAX);
        self.window = ideal.clamp(1, limit);
    }

    pub(super) fn record_watch(&mut self, index: u64, key_exists: Vec<bool>) {
        let Some(Input::Command(command)) = self.queue.front() else {
            return;
        };
        for (key, existed) in command.arguments().skip(1).zip(key_exists) {
            self.transaction.watch(Watched {
                db: self.mode.db,
                key: key.into(),
                index,
                existed,
            });
        }
    }

    /// Makes the retry deliver its reply in messages, because it's too large for a burst.
    pub(super) fn expect_long_reply(&mut self) {
        self.mode.route = Route::Messages;
    }

    pub(super) fn block(&mut self) {
        self.phase = Phase::Blocked;
    }

    pub(super) fn set_subscriptions(&mut self, counts: [usize; 3]) {
        self.subscriptions = counts;
    }

    /// Delivers a RESP-encoded message.
    ///
    /// If the output is full, closes the connection instead and returns false.
    pub(super) fn publish(&mut self, message: &[u8]) -> bool {
        if self.stream.output().len() >= OUTPUT_MAX {
            self.stream.discard_output();
            self.is_closing = true;
            return false;
        }

        if !self.is_closing {
            self.stream.write(&[write::push_tag(self.mode.resp3)]);
            self.stream.write(&message[1..]);
        }
        true
    }

    pub(super) fn close(&mut self) {
        self.is_closing = true;
    }

    pub(super) fn close_with_error(&mut self, error: &str) {
        if !self.is_closing {
            self.is_closing = true;
            self.stream.write(&write::error(error));
        }
    }

    /// Formats this connection's `CLIENT LIST` line.
    pub(super) fn describe(&self, local: SocketAddr, context: &Context<'_>) -> String {
        let Self {
            id,
            peer,
            mode,
            stream,
            transaction,
            ..
        } = self;
        let Labels {
            name,
            lib_name,
            lib_version,
        } = &self.labels;
        let [sub, psub, ssub] = self.subscriptions;
        let command = self.last_command;
        let age = context.now.since(self.opened_at).as_secs();
        let idle = context.now.since(self.last_command_at).as_secs();
        let multi = if transaction.is_open() {
            transaction.commands().len() as i64
        } else {
            -1
        };
        let flag = if self.is_blocked() {
            'b'
        } else if transaction.is_open() {
            'x'
        } else if self.is_subscribed() {
            'P'
        } else {
            'N'
        };
        // Client libraries expect every field, even for buffers that we don't have.
        format!(
            "id={id} addr={peer} laddr={} fd={} name={name} age={age} idle={idle} flags={flag} \
             db={} sub={sub} psub={psub} ssub={ssub} multi={multi} qbuf={} qbuf-free=0 argv-mem=0 \
             multi-mem={} rbs=0 rbp=0 obl=0 oll=0 omem={} tot-mem={} events=r cmd={command} \
             user={} redir=-1 resp={} lib-name={lib_name} lib-ver={lib_version}\n",
            local,
            stream.descriptor(),
            mode.db,
            self.queued_bytes + stream.input().len(),
            transaction.len(),
            stream.output().len(),
            self.memory_usage(),
            context.users.name(self.user),
            if mode.resp3 { 3 } else { 2 },
        )
    }

    pub(super) fn check_invariants(&self) {
        assert!(!self.is_waiting() || (self.user.is_some() && self.first_command().is_some()));
        assert!((1..=WINDOW_MAX).contains(&self.window) && self.queue.len() <= WINDOW_MAX);
        assert!(self.mode.db < DATABASES);
        self.transaction.check_invariants();
    }
}

fn error_kind(reply: &[u8]) -> Option<String> {
    const KIND_LEN_MAX: usize = 32;

    let kind = reply
        .strip_prefix(b"-")?
        .split(u8::is_ascii_whitespace)
        .next()?;
    Some(String::from_utf8_lossy(&kind[..kind.len().min(KIND_LEN_MAX)]).into_owned())
}

fn parse_unblock(arguments: &[&[u8]]) -> DispatchResult {
    let with_error = match arguments[1..] {
        [] => false,
        [reason] if is_keyword(reason, "timeout") => false,
        [reason] if is_keyword(reason, "error") => true,
        _ => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
    };
    Ok(Action::Send(Job::Unblock {
        connection: read::number(arguments[0]).ok_or(NOT_AN_INTEGER)? as u64,
        with_error,
    }))
}

fn parse_database(number: &[u8]) -> Result<u8, &'static str> {
    let number = read::number(number).ok_or(NOT_AN_INTEGER)?;
    u8::try_from(number)
        .ok()
        .filter(|db| *db < DATABASES)
        .ok_or("ERR DB index is out of range")
}

fn parse_label(name: &[u8]) -> Result<String, &'static str> {
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err("ERR Client names cannot contain spaces, newlines or special characters.");
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::front_end::listener::tests::socket_pair;
    use crate::front_end::probe::tests::round;
    use crate::front_end::users::tests::users;

    /// Returns a context for a three-node cluster, at time zero.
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
            is_stopping: false,
            users,
            sentinel,
            probe,
            scripts,
        }
    }

    /// A connection and its context. Input and output bypass the socket.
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
                users.initial_user(),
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
            Self::new(Users::load(&[], &[], None).unwrap())
        }

        /// Feeds in `input`, and returns the part that the connection sends.
        fn send(&mut self, input: &str) -> Option<Part> {
            self.connection.on_transfer(Transferred::Read {
                bytes: input.as_bytes(),
                is_short: true,
            });
            let users = &self.users;
            let probe = &self.probe;
            let scripts = &mut self.scripts;
            let sentinel = &mut sentinel::tests::sentinel();
            sentinel.list_only_self();
            let served = self
                .connection
                .serve(&mut context(users, sentinel, probe, scripts), &mut []);
            self.connection.check_invariants();
            if let ServeOutcome::Send(_, part) = served {
                Some(part)
            } else {
                None
            }
        }

        /// Like [`send`](Self::send), but returns the command names.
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

    /// The cluster's client may reorder requests or shed them, but never has two of one connection.
    #[test]
    fn no_command_overtakes_one_that_has_to_be_sent_again() {
        let mut client = Client::open();
        assert_eq!(client.names("INCR a\n"), ["incr"]);
        assert!(client.send("DEL a\n").is_none());

        client.connection.complete(0, b"");
        assert_eq!(client.names(""), ["incr", "del"]);
        assert_eq!(client.take_output(), "");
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
    fn an_unauthenticated_client_may_ask_the_sentinel_and_nothing_else() {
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
        let waits_at = |now, client: &mut Client| {
            client
                .connection
                .apply_backpressure(now, &mut [0])
                .is_some()
        };
        let [first, second] = [1, 2].map(|count| Instant::ZERO + count * STALL_TIMEOUT);
        assert!(waits_at(Instant::ZERO, &mut client));

        client.connection.on_transfer(Transferred::Written(1));
        assert!(waits_at(first, &mut client));
        // The kernel may still accept output while it grows its buffers.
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
