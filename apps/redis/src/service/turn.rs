//! `Turn`: the execution of one write or callback of the service. It makes the round trips to the
//! Redis server, and collects the resulting notices for front ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use hovercraft::service::{Reply, decode, encode};
use hovercraft::{ClientId, Context, QueryContext};
use hovercraft_core::service::stop_node;

use super::expiries::{self, Expiries, Key};
use super::import::{NOT_OPERATOR, REPLACED, Replicated, Staged};
use super::plan::Plan;
use super::scripts::Scripts;
use super::settings::Settings;
use super::state::State;
use super::waiters::{BYTES_MAX, Owner, Waiter};
use super::{MALFORMED, reply_size};
use crate::counters::Report;
use crate::event::{Event, PUBLISHED_MAX};
use crate::listing::Listing;
use crate::moving::step::{Position, Step};
use crate::notice::{FIRST, LAST, MAGIC, Notice};
use crate::request::{BURST_MAX, DATABASES, Job, LEN_MAX, Mode, Origin, Part, Request, Watched};
use crate::resp::{Command, Pipeline, read, write};
use crate::server::{Batch, Replies, Server};
use crate::table::Kind;

/// Maximum length of a message to a front end in bytes. It fits the smallest `reply_max`.
const MESSAGE_LEN_MAX: usize = 60 << 10;

/// The wall-clock time on which the replicas agree for this request, in microseconds since 1970.
pub(super) fn micros(context: &QueryContext) -> u64 {
    context.wall_clock().as_nanos() / 1000
}

pub(super) struct Turn<'a> {
    server: &'a mut Server,
    state: &'a mut State,
    context: Context<'a>,
    /// The reply to the current request, as built so far. It is a sequence of encoded `Notice`
    /// records for the Redis proxy that sent the request.
    response: Vec<u8>,
    messages: BTreeMap<ClientId, Vec<u8>>,
    /// Bytes of Pub/Sub messages that this write or callback has published to each front end.
    published: BTreeMap<ClientId, usize>,
    /// Subscribers that have missed a message.
    missed: BTreeSet<Owner>,
    /// Bytes of output that still fit into the reply to the front end's request. Further output is
    /// pushed to the front end in separate messages.
    pub(super) reply_room: usize,
    /// Bytes of output that the current write or callback may still produce.
    room: usize,
    /// Number of batches sent to the Redis server so far. It gives each batch a different random
    /// seed.
    batches: u64,
    /// Keys that have changed and on which clients wait in a blocking command such as `BLPOP`.
    ready: VecDeque<Key>,
    /// Whether the service is rechecking the Redis keys in `ready` although they have not changed.
    /// Commands such as `BLPOP` are blocked on these keys.
    ///
    /// The service notifies a front end (a proxy for Redis clients) when new elements arrive for
    /// its blocked commands. It rechecks the keys when that proxy answers, times out or ends its
    /// session.
    is_revisiting: bool,
    /// Keys whose time of expiry may have changed.
    expiring: BTreeSet<Key>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(server: &'a mut Server, state: &'a mut State, context: Context<'a>) -> Self {
        state.micros = state.import.clock(micros(&context));
        let mut response = Vec::with_capacity(1000);
        response.extend_from_slice(MAGIC);
        let (published, missed, messages, ready, expiring) = Default::default();
        Self {
            server,
            state,
            context,
            response,
            messages,
            published,
            missed,
            reply_room: 0,
            room: 2 * LEN_MAX,
            batches: 0,
            ready,
            is_revisiting: false,
            expiring,
        }
    }

    /// Receives the Redis server's replies to the oldest batch of commands in flight. `plan` says
    /// which of these replies go to which client connection.
    pub(super) fn complete(&mut self, plan: &Plan) {
        let replies = self.receive();
        self.count(&replies);
        for span in &plan.0 {
            let positions = replies.answered(span.replies.clone());
            let output = replies.join(positions.clone());
            self.spend(output);
            self.done(span.connection, positions.len(), output);
        }
    }

    /// Publishes the notifications for keys that have expired.
    pub(super) fn expire(&mut self) {
        let due: Vec<_> =
            std::iter::from_fn(|| self.state.expiries.take_due(self.state.micros)).collect();
        self.ask_each(b"hc.expired", due.iter().map(|(db, key)| (*db, &**key)));
    }

    /// Ends the execution of this write or callback: sends the collected messages to the front
    /// ends, and returns the encoded reply.
    pub(super) fn finish(mut self) -> Vec<u8> {
        self.track_expiries();
        for (client, bytes) in &self.messages {
            let last = (bytes.len() - 1) / MESSAGE_LEN_MAX;
            for (at, piece) in bytes.chunks(MESSAGE_LEN_MAX).enumerate() {
                let flags = if at == 0 { FIRST } else { 0 } | if at == last { LAST } else { 0 };
                self.context.send_bytes(*client, [&[flags], piece].concat());
            }
        }
        self.server.maintain(|| self.state.setup());
        self.response
    }

    fn track_expiries(&mut self) {
        let keys = std::mem::take(&mut self.expiring);
        let times = self.ask_each(b"pexpiretime", keys.iter().map(|(db, key)| (*db, &**key)));
        for (key, millis) in keys.into_iter().zip(times) {
            // A key still exists during its last millisecond.
            self.state.expiries.set(
                key,
                u64::try_from(millis)
                    .ok()
                    .map(|millis| (millis + 1).saturating_mul(1000)),
            );
        }
        // The clock of a copy advances only with the steps of its importer.
        if let Some(next) = self
            .state
            .expiries
            .next()
            .filter(|_| self.state.import.position().is_none())
        {
            // The members may correct the time of day meanwhile.
            let wait = Duration::from_micros(next.saturating_sub(self.state.micros))
                .min(Duration::from_secs(10));
            self.set_timer(expiries::TIMER, wait);
        }
    }

    fn set_timer(&mut self, id: u64, after: Duration) {
        let at = self.context.now() + after;
        self.context
            .set_timer(id, at)
            .expect("the limit on waiters is below that on timers");
    }

    fn client(&self) -> ClientId {
        self.context.client().unwrap_or(ClientId(0))
    }

    fn batch(&self) -> Batch {
        Batch::new(
            self.state.micros,
            self.context.seed().wrapping_add(self.batches),
            true,
        )
    }

    fn send(&mut self, batch: Batch) {
        self.batches += 1;
        self.server.send(batch);
    }

    fn receive(&mut self) -> Replies {
        let replies = self.server.receive(self.room);
        let replies = replies.unwrap_or_else(|error| {
            panic!("the Redis server ended twice during this entry: {error}")
        });
        if replies.is_cut() {
            // One undo is enough for an entry.
            self.room = 0;
        }
        replies.events().for_each(|event| self.handle(event));
        replies
    }

    /// Lets `fill` write Redis commands into a new batch, and executes the batch on the Redis
    /// server. Returns the result of `fill` and the server's replies.
    fn run<T>(&mut self, fill: impl FnOnce(&mut Batch) -> T) -> (T, Replies) {
        let mut batch = self.batch();
        let positions = fill(&mut batch);
        self.send(batch);
        (positions, self.receive())
    }

    /// Executes one command, and returns its reply.
    fn ask(&mut self, db: u8, arguments: &[&[u8]]) -> Vec<u8> {
        let (at, replies) = self.run(|batch| {
            batch.select(db);
            batch.push(arguments)
        });
        replies.get(at).to_vec()
    }

    /// Executes the command `name` for each (database, key), and returns the integer replies.
    fn ask_each<'k>(
        &mut self,
        name: &[u8],
        keys: impl ExactSizeIterator<Item = (u8, &'k [u8])>,
    ) -> Vec<i64> {
        if keys.len() == 0 {
            return Vec::new();
        }
        let (positions, replies) = self.run(|batch| {
            let push = |(db, key)| {
                batch.select(db);
                batch.push(&[name, key])
            };
            keys.map(push).collect::<Vec<_>>()
        });
        positions
            .into_iter()
            .map(|at| read::header(replies.get(at)).map_or(-1, |(number, _)| number))
            .collect()
    }

    fn handle(&mut self, event: Event<'_>) {
        let state = &mut *self.state;
        let index = self.context.index();
        match event {
            Event::Changed { db, key } => {
                state.changes.record(index, db, key);
                if state.waiters.awaits(key)
                    && self
                        .ready
                        .back()
                        .is_none_or(|last| (last.0, &*last.1) != (db, key))
                {
                    self.ready.push_back((db, key.into()));
                }
                if state.settings.notifies_expiry() {
                    self.expiring.insert((db, key.into()));
                }
            }
            Event::Flushed => {
                self.ready.extend(state.waiters.keys());
                self.expiring.extend(state.expiries.keys().cloned());
            }
            Event::Swapped(one, other) => {
                self.ready.extend(state.waiters.keys());
                let keys: Vec<_> = state
                    .expiries
                    .keys()
                    .chain(&self.expiring)
                    .map(|(_, key)| key.clone())
                    .collect();
                for db in [one, other] {
                    state.changes.record_swap(index, db);
                    self.expiring
                        .extend(keys.iter().map(|key| (db, key.clone())));
                }
            }
            Event::Published {
                topic,
                name,
                message,
            } => {
                for owners in state
                    .subscriptions
                    .subscribers(topic, name)
                    .chunk_by(|one, other| one.0 == other.0)
                {
                    self.publish(owners, message);
                }
            }
            Event::ScriptWrote | Event::Counted(..) => {}
            Event::Digest(digest) => self.respond(&Notice::Digest, digest),
        }
    }

    /// Adds the counters that the Redis server has reported with `replies` to the service's `INFO`
    /// totals.
    fn count(&mut self, replies: &Replies) {
        for event in replies.events() {
            if let Event::Counted(name, count) = event {
                self.state.totals.add(&String::from_utf8_lossy(name), count);
            }
        }
    }

    /// Sends a Pub/Sub message to the subscribed connections `owners`, which all belong to one
    /// front end (the proxy to which Redis clients connect).
    fn publish(&mut self, owners: &[Owner], message: &[u8]) {
        let published = self.published.entry(owners[0].0).or_default();
        let len = message.len() + 4 * owners.len();
        if !message.is_empty() && *published + len <= PUBLISHED_MAX {
            *published += len;
            return self.post(
                owners[0].0,
                &Notice::Published(owners.iter().map(|owner| owner.1).collect()),
                message,
            );
        }
        for &(client, connection) in owners {
            if self.missed.insert((client, connection)) {
                self.post(client, &Notice::Missed(connection), b"");
            }
        }
    }

    fn spend(&mut self, output: &[u8]) {
        self.room = self.room.saturating_sub(output.len());
    }

    fn done(&mut self, connection: u64, answered: usize, output: &[u8]) {
        let Some(left) = self.reply_room.checked_sub(output.len()) else {
            return self.post_done((self.client(), connection), answered, output);
        };
        self.reply_room = left;
        self.respond(
            &Notice::Done {
                connection,
                answered,
            },
            output,
        );
    }

    fn respond(&mut self, notice: &Notice, payload: &[u8]) {
        notice.emit(payload, |bytes| self.response.extend_from_slice(bytes));
    }

    fn post_done(&mut self, (client, connection): Owner, answered: usize, output: &[u8]) {
        self.post(
            client,
            &Notice::Done {
                connection,
                answered,
            },
            output,
        );
    }

    fn post(&mut self, client: ClientId, notice: &Notice, payload: &[u8]) {
        let notices = self.messages.entry(client).or_default();
        notice.emit(payload, |bytes| notices.extend_from_slice(bytes));
    }
}

/// Execution of writes that need several round trips to the Redis server.
impl Turn<'_> {
    /// Executes a request that needs several round trips to the Redis server. The request consists
    /// of parts, each with the commands of one client connection. Consecutive parts that each need
    /// only one round trip are sent to the server together.
    pub(super) fn execute(&mut self, request: &Request) {
        request
            .origin
            .into_iter()
            .for_each(|origin| self.introduce(origin));
        let mut parts = &request.parts[..];
        for argument in parts
            .iter()
            .flat_map(|part| part.job.commands())
            .flat_map(Command::arguments)
        {
            self.state.lengths.note(argument.len());
        }
        let step_max = if self.state.lengths.may_overflow(parts) {
            0
        } else {
            usize::MAX
        };
        while let Some(first) = parts.first() {
            if self.is_full() && !first.job.commands().is_empty() {
                self.done(first.connection, 0, b"");
                parts = &parts[1..];
                continue;
            }
            let plain = parts
                .iter()
                .take(step_max)
                .take_while(|part| self.state.is_plain_job(&part.job))
                .count();
            if plain == 0 {
                self.execute_part(first, step_max);
                self.wake();
            } else {
                let mut batch = self.batch();
                let plan = Plan::new(&parts[..plain], &self.state.scripts, &mut batch);
                self.state.note_scripts(&parts[..plain]);
                self.send(batch);
                self.complete(&plan);
            }
            parts = &parts[plain.max(1)..];
        }
    }

    /// Whether this write has produced so much output that the reply to another Redis command may
    /// not fit. The proxy that has sent the commands then resends those that were not executed.
    fn is_full(&self) -> bool {
        self.room < LEN_MAX + LEN_MAX / 2
    }

    /// Executes the job of one connection, which may need several round trips to the Redis server.
    /// At most `step_max` commands share a batch; with 0, each command runs alone.
    fn execute_part(
        &mut self,
        &Part {
            connection,
            mode,
            ref job,
            ..
        }: &Part,
        step_max: usize,
    ) {
        let owner = (self.client(), connection);
        let output = match (job, job.commands()) {
            (Job::Transaction(commands, watched), _) => self.transact(mode, commands, watched),
            (
                &Job::Unblock {
                    connection,
                    with_error,
                },
                _,
            ) => self.unblock((owner.0, connection), with_error),
            (Job::Leave, _) => {
                self.leave(owner..=owner);
                return self.post_done(owner, 1, b"+RESET\r\n");
            }
            (Job::Collect, _) => {
                let keys = self.state.wake_ups.take(owner.0);
                self.revisit(keys);
                Vec::new()
            }
            (Job::Report(report, listing), _) => return self.report(connection, report, listing),
            (_, [command]) if command.kind == Kind::Subscription => {
                return self.subscribe(owner, mode, command);
            }
            (_, [command]) if command.kind == Kind::Setting => self.configure(command),
            (_, [command]) if command.kind == Kind::Blocking => {
                match self.block(owner, mode, command) {
                    Some(reply) => reply,
                    None => return,
                }
            }
            (_, commands) => return self.execute_commands(connection, mode, commands, step_max),
        };
        self.spend(&output);
        self.done(connection, 1, &output);
    }

    fn execute_commands(&mut self, connection: u64, mode: Mode, all: &[Command], step_max: usize) {
        let mut commands = all;
        let mut output = Vec::new();
        while let Some(first) = commands.first().filter(|_| !self.is_full()) {
            let plain = commands
                .iter()
                .take(step_max)
                .take_while(|command| self.state.is_plain_command(command))
                .count();
            let mut now = &commands[..plain.max(1)];
            let refusal = self
                .load_scripts(now)
                .or_else(|| self.refuse_long_reply(mode, first));
            output.extend(refusal.unwrap_or_else(|| {
                let visible = self.state.scripts.hide_evicted(now);
                let (positions, replies) = self.run(|batch| batch.commands(mode, &visible));
                let positions = replies.answered(positions);
                now = &now[..positions.len()];
                let output = replies.join(positions);
                self.count(&replies);
                self.spend(output);
                if step_max == 0 {
                    self.state.lengths.note_step(output.len());
                }
                output.to_vec()
            }));
            self.track_scripts(now);
            self.wake();
            commands = &commands[now.len()..];
        }
        self.done(connection, all.len() - commands.len(), &output);
    }

    /// Returns an error for the client if the command would remove or replace data, and its reply
    /// would not fit.
    fn refuse_long_reply(&mut self, mode: Mode, command: &Command) -> Option<Vec<u8>> {
        let probes = reply_size::probes(command);
        if probes.is_empty() {
            return None;
        }
        let (positions, replies) = self.run(|batch| batch.commands(mode, &probes));
        // The command gets the seed of its probes.
        self.batches -= 1;
        let fits = positions
            .into_iter()
            .all(|at| replies.len_of(at).is_some_and(|len| len <= LEN_MAX));
        (!fits).then(|| {
            write::error(format!(
                "ERR not executed: the reply would be longer than {LEN_MAX} bytes; request less \
                 at a time"
            ))
        })
    }

    fn transact(&mut self, mode: Mode, commands: &[Command], watched: &[Watched]) -> Vec<u8> {
        let exist = self.ask_each(
            b"exists",
            watched.iter().map(|watched| (watched.db, &*watched.key)),
        );
        if watched
            .iter()
            .zip(exist)
            .any(|(watched, count)| watched.existed != (count == 1))
            || self.state.changes.affect(watched)
        {
            return write::null_array(mode.resp3);
        }
        if let Some(error) = commands
            .iter()
            .find_map(|command| self.refuse_long_reply(mode, command))
        {
            return error;
        }
        if let Some(error) = self.load_scripts(commands) {
            return error;
        }
        let visible = self.state.scripts.hide_evicted(commands);
        let (at, replies) = self.run(|batch| batch.transaction(mode, &visible));
        self.count(&replies);
        if replies.get(at).starts_with(b"*") {
            self.track_scripts(commands);
        }
        replies.get(at).to_vec()
    }

    /// Adds the new Lua scripts in `commands` to the [cache](super::scripts) before they run. If
    /// loading one crashes the Redis server, stops and returns the error for the client, because
    /// each crash costs a recovery.
    fn load_scripts(&mut self, commands: &[Command]) -> Option<Vec<u8>> {
        if self.state.scripts.purge() {
            let mut batch = self.batch();
            batch.push(&[b"script", b"flush"]);
            self.state.scripts.restore(&mut batch);
            self.send(batch);
            self.receive();
        }
        for command in commands {
            self.state.scripts.note_use(command);
            if let Some(script) = self.state.scripts.missing(command) {
                // The text is a client's, and can crash the compiler.
                let load = [Command::of(&[b"script", b"load", script])];
                let (at, replies) = self.run(|batch| batch.commands(Mode::default(), &load).start);
                match replies.get(at) {
                    [b'$', ..] => self.state.scripts.add(command),
                    error if replies.is_cut() => return Some(error.to_vec()),
                    _ => {}
                }
            }
        }
        None
    }

    /// Updates the replicated script cache if the executed `commands` contain a `SCRIPT FLUSH`.
    /// Repeats the last such flush on the Redis server, clears the cache, and reloads the scripts
    /// of the commands after that flush.
    fn track_scripts(&mut self, commands: &[Command]) {
        for (at, command) in commands.iter().enumerate().rev() {
            if command.name == "script|flush" && self.repeat(command) == write::OK {
                self.state.scripts = Scripts::default();
                self.load_scripts(&commands[at..]);
                return;
            }
        }
    }

    fn repeat(&mut self, command: &Command) -> Vec<u8> {
        self.ask(0, &command.arguments().collect::<Vec<_>>())
    }

    fn configure(&mut self, command: &Command) -> Vec<u8> {
        if command.name == "config|resetstat" {
            self.state.totals.reset(self.context.index());
            return self.repeat(command);
        }
        Settings::requested(command).map_or_else(write::error, |changes| {
            let (mut positions, replies) = self.run(|batch| changes.restore(batch));
            let reply = positions
                .next()
                .map_or(write::OK, |at| replies.get(at))
                .to_vec();
            let has_notified = self.state.settings.notifies_expiry();
            if reply == write::OK {
                self.state.settings.adopt(changes);
                self.respond(
                    &Notice::Status(self.state.status(self.context.index())),
                    b"",
                );
            }
            if !self.state.settings.notifies_expiry() {
                (self.state.expiries, self.expiring) = Default::default();
            } else if !has_notified {
                (0..DATABASES).for_each(|db| self.find_expiries(db));
            }
            reply
        })
    }

    /// Handles a statistics `report` from a front end, a proxy that accepts Redis clients. Adds the
    /// statistics to the service's totals, and replies with those totals and the list of the other
    /// front ends.
    fn report(&mut self, connection: u64, report: &Report, listing: &Listing) {
        let peers = self
            .state
            .front_ends
            .list(self.client(), listing, self.context.index());
        self.respond(
            &Notice::Peers(peers, self.state.front_ends.changed_at()),
            b"",
        );
        self.state.totals.take(report);
        let mut totals = self.state.totals.counts().clone();
        // The time of the servers is that of the source during an import.
        let now = micros(&self.context);
        totals.add(
            "uptime_in_seconds",
            now.saturating_sub(*self.state.began.get_or_insert(now)) / 1_000_000,
        );
        let names = ["pubsub_channels", "pubsub_patterns", "pubsubshard_channels"];
        names
            .iter()
            .zip(self.state.subscriptions.names())
            .for_each(|(name, count)| totals.add(name, count as u64));
        self.respond(&Notice::Totals(totals), b"");
        self.respond(
            &Notice::Done {
                connection,
                answered: 1,
            },
            write::OK,
        );
    }

    /// Registers `origin` as the Redis proxy (front end) that sent the current request. Ends the
    /// sessions of any earlier proxies with the same address and client key.
    fn introduce(&mut self, origin: Origin) {
        let Some(client) = self.context.client() else {
            return;
        };
        for earlier in self
            .state
            .front_ends
            .note(client, origin, self.context.client_key())
        {
            // If that process still runs, its clients have to notice.
            self.post(earlier, &Notice::Replaced, b"");
            self.end_session(earlier);
        }
    }

    /// Forgets all connections of a session.
    pub(super) fn end_session(&mut self, client: ClientId) {
        self.state.front_ends.remove(client, self.context.index());
        self.state.import.session_closed(client);
        self.leave((client, 0)..=(client, u64::MAX));
        let keys = self.state.wake_ups.take(client);
        self.revisit(keys);
    }

    /// Executes a Pub/Sub command that subscribes or unsubscribes the connection `owner`. The
    /// confirmation is pushed like a published message instead of being returned as a reply, so it
    /// stays in order with the channel's messages.
    fn subscribe(&mut self, owner: Owner, mode: Mode, command: &Command) {
        let mut batch = self.batch();
        let output = self
            .state
            .subscriptions
            .execute(owner, command, mode.resp3, &mut batch);
        self.send(batch);
        self.receive();
        self.post(
            owner.0,
            &Notice::Subscribed(owner.1, self.state.subscriptions.counts(owner)),
            b"",
        );
        self.post_done(owner, 1, &output);
    }

    /// Ends the blocked commands, subscriptions and incomplete uploads of the connections in
    /// `owners`.
    fn leave(&mut self, owners: RangeInclusive<Owner>) {
        self.state.uploads.remove(&owners);
        for id in self.state.waiters.of(owners.clone()) {
            self.release(id, None);
        }
        let mut batch = self.batch();
        self.state.subscriptions.remove(owners, &mut batch);
        self.send(batch);
        self.receive();
    }
}

/// Id of the timer that resumes serving blocked connections after a log entry has run out of room
/// for their replies.
const RESUME: u64 = u64::MAX;
/// Delay before the service resumes answering blocked commands such as `BLPOP`, after one log entry
/// has reached its limit on such replies. The delay gives the proxies for Redis clients time to
/// consume those replies.
const RESUME_AFTER: Duration = Duration::from_millis(50);
/// Id of the timer that limits how long new elements of a Redis key stay reserved for blocked
/// commands such as `BLPOP`. It fires if the proxy that serves those commands has not fetched the
/// elements in time. Other blocked connections may then take them.
const OVERDUE: u64 = u64::MAX - 1;

/// Methods for blocking commands such as `BLPOP`. The Redis server runs such a command in a
/// transaction, where it returns null instead of waiting. When one of its keys changes, the service
/// runs it again.
///
/// A command that removes an element runs only while the service handles a request from the proxy
/// that holds the client's connection. That request proves that the proxy is still alive. See
/// [`wake_ups`](super::wake_ups).
impl Turn<'_> {
    /// Executes a blocking command such as `BLPOP`. Returns its reply, or `None` if the command now
    /// blocks.
    fn block(&mut self, owner: Owner, mode: Mode, command: &Command) -> Option<Vec<u8>> {
        let reply = self.attempt(mode, command);
        let waiter = read::is_null(&reply)
            .then(|| Waiter::new(owner, mode, command.detached()))
            .flatten();
        let Some((mut waiter, timeout)) = waiter else {
            return Some(reply);
        };
        if command.name == "xread" {
            waiter.command = self.with_last_ids(&waiter);
        }
        let Some(id) = self.state.waiters.insert(waiter) else {
            return Some(write::error(format!(
                "ERR blocked commands exceed the limit of {BYTES_MAX} bytes; try later"
            )));
        };
        if !timeout.is_zero() {
            self.set_timer(id, timeout);
        }
        self.post(owner.0, &Notice::Blocked(owner.1), b"");
        None
    }

    fn attempt(&mut self, mode: Mode, command: &Command) -> Vec<u8> {
        self.refuse_long_reply(mode, command).unwrap_or_else(|| {
            let (at, replies) =
                self.run(|batch| batch.transaction(mode, std::slice::from_ref(command)));
            replies
                .get(at)
                .strip_prefix(b"*1\r\n")
                .unwrap_or(replies.get(at))
                .to_vec()
        })
    }

    /// Replaces each `$` of an `XREAD` by the last id that its stream has now.
    fn with_last_ids(&mut self, waiter: &Waiter) -> Command {
        let mut arguments: Vec<_> = waiter.command.arguments().map(<[u8]>::to_vec).collect();
        for (key, id) in waiter
            .keys()
            .zip(&mut arguments[waiter.keys.end..])
            .filter(|(_, id)| *id == b"$")
        {
            let info = self.ask(waiter.mode.db, &[b"xinfo", b"stream", key]);
            let lines = info.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
            *id = lines
                .skip_while(|line| line != b"last-generated-id")
                .nth(2)
                .unwrap_or(b"0-0")
                .to_vec();
        }
        Command::of(&arguments.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    /// Serves the connections that are blocked on changed keys, the oldest first. Serving them may
    /// change further keys.
    fn wake(&mut self) {
        while let Some((db, key)) = self.ready.pop_front() {
            let mut last = 0;
            let mut known_type = None;
            while let Some((id, waiter)) = self.state.waiters.next(db, &key, last) {
                if self.is_full() {
                    self.ready.clear();
                    return self.set_timer(RESUME, RESUME_AFTER);
                }
                if self.state.import.forbids(&waiter.command) {
                    last = id;
                    continue;
                }
                let waiter = waiter.clone();
                last = id;
                if known_type.get_or_insert_with(|| self.ask(db, &[b"type", &key]))
                    == waiter.wanted_type()
                {
                    let front_end = waiter.owner.0;
                    let name = waiter.command.name;
                    if front_end != self.client() && name != "xread" {
                        // The type of a stream does not show whether a group has new entries. So
                        // all front ends are woken together, and only once for each change.
                        let is_stream = name == "xreadgroup";
                        let is_due = !(is_stream && self.is_revisiting);
                        let has_turn = is_due && self.wake_up(front_end, (db, key.clone()));
                        if has_turn && !is_stream {
                            break;
                        }
                        continue;
                    }
                    let reply = self.attempt(waiter.mode, &waiter.for_key(&key));
                    if !read::is_null(&reply) {
                        known_type = None;
                        self.release(id, Some(reply));
                    }
                } else if waiter.command.name == "xreadgroup" {
                    self.release(
                        id,
                        Some(write::error("UNBLOCKED the stream key no longer exists")),
                    );
                }
            }
        }
    }

    /// Notifies `front_end`, a process that holds Redis client connections, that `key` has elements
    /// for its blocked clients. Returns whether these clients still have priority over clients that
    /// blocked later.
    fn wake_up(&mut self, front_end: ClientId, key: Key) -> bool {
        if self.state.wake_ups.add(front_end, key, self.context.now()) {
            self.post(front_end, &Notice::WakeUp, b"");
            self.await_next_turn();
        }
        self.state.wake_ups.has_turn(front_end, self.context.now())
    }

    /// Retries the blocking commands, such as `BLPOP`, that wait on `keys`. The service has earlier
    /// notified a Redis proxy (front end) of new elements in these keys. This is called once that
    /// proxy has answered, timed out or ended its session.
    fn revisit(&mut self, keys: BTreeSet<Key>) {
        self.ready.extend(keys);
        self.is_revisiting = true;
        self.wake();
        self.is_revisiting = false;
        self.await_next_turn();
    }

    fn await_next_turn(&mut self) {
        match self.state.wake_ups.next_end(self.context.now()) {
            Some(end) => self.set_timer(OVERDUE, end.since(self.context.now())),
            None => _ = self.context.cancel_timer(OVERDUE),
        }
    }

    pub(super) fn time_out(&mut self, id: u64) {
        if id == OVERDUE {
            self.revisit(
                self.state
                    .wake_ups
                    .overdue(self.context.now())
                    .cloned()
                    .collect(),
            );
        } else if id == RESUME {
            self.ready.extend(self.state.waiters.keys());
            self.wake();
        } else {
            self.release(id, None);
        }
    }

    /// Executes Redis's `CLIENT UNBLOCK`: ends the blocked commands of the connection `owner`, with
    /// an error if `with_error` is set. Returns their number as a RESP integer.
    fn unblock(&mut self, owner: Owner, with_error: bool) -> Vec<u8> {
        let ids = self.state.waiters.of(owner..=owner);
        for id in &ids {
            self.release(
                *id,
                with_error.then(|| write::error("UNBLOCKED client unblocked via CLIENT UNBLOCK")),
            );
        }
        write::integer(ids.len())
    }

    /// Ends the blocked command `id` with `reply`. With `None`, the client gets the null reply of a
    /// timeout.
    fn release(&mut self, id: u64, reply: Option<Vec<u8>>) {
        self.context.cancel_timer(id);
        if let Some(waiter) = self.state.waiters.remove(id) {
            let reply = reply.unwrap_or_else(|| write::null_array(waiter.mode.resp3));
            self.spend(&reply);
            self.post_done(waiter.owner, 1, &reply);
        }
    }
}

const READ_ONLY: &str =
    "READONLY You can't write while `hovercraft redis import` has not finished.";
const HAS_DATA: &str =
    "the cluster has data, and an import needs an empty one; FLUSHALL and FUNCTION FLUSH empty it";
const HAS_COPY: &str =
    "the cluster has the data of an unfinished `import --follow`; `import --abort` discards it";
const OUT_OF_ORDER: &str = "a part of the import is missing; run it again";

/// The reason why a step of an import has failed.
enum Stop {
    /// This step of a data import was refused for the given reason, and has had no effect.
    Refused(&'static str),
    /// The data imported into the cluster has diverged from the Redis server that it is being
    /// copied from. The string gives the reason.
    Broken(String),
}

/// The steps of an import, during which clients cannot write. [`import`](super::import) explains
/// the design.
impl Turn<'_> {
    /// Executes one step of an import of Redis data, and writes the reply. Only an operator may
    /// send such a request.
    pub(super) fn import(mut self, request: &[u8], reply: &mut Reply) {
        if !self.context.is_operator() {
            return reply.refuse(NOT_OPERATOR);
        }
        let Ok((_, token, step)) = decode::<(u8, u64, Step)>(request) else {
            return reply.refuse(MALFORMED);
        };
        match self.step(token, step) {
            Ok(()) => {
                self.reply_room = BURST_MAX;
                self.done(0, 1, &encode(&self.state.import.position()));
                reply.write(&self.finish());
            }
            Err(Stop::Refused(reason)) => reply.refuse(reason),
            Err(Stop::Broken(why)) => {
                self.discard_import();
                self.finish();
                reply.fail(&format!("{why}; the cluster has discarded its copy"));
            }
        }
    }

    fn step(&mut self, token: u64, step: Step) -> Result<(), Stop> {
        let client = self.context.client();
        let import = &mut self.state.import;
        if matches!(
            step,
            Step::Upload { .. } | Step::Load(_) | Step::Stream { .. }
        ) {
            import.admit(token, client).map_err(Stop::Refused)?;
        }
        match step {
            Step::Resume if !import.has_begun_with(token) => return Err(Stop::Refused(REPLACED)),
            Step::Begin { .. } | Step::Resume => {
                let has_copy = import.position().is_some();
                if has_copy && matches!(step, Step::Begin { follows: false }) {
                    return Err(Stop::Refused(HAS_COPY));
                } else if !has_copy && self.has_data() {
                    return Err(Stop::Refused(HAS_DATA));
                }
                self.state.import.begin(token, client);
            }
            Step::Upload { offset: 0, bytes } => {
                *import.staged_mut() = Staged::default();
                import.staged_mut().append(&bytes);
            }
            Step::Upload { offset, bytes } if offset == import.staged().len() => {
                import.staged_mut().append(&bytes)
            }
            Step::Load(position) if import.staged().len() > 0 => self.load(position),
            Step::Stream { bytes, end } if import.is_next(bytes.len(), &end) => {
                let commands = import
                    .feed(&bytes, &end, micros(&self.context))
                    .map_err(Stop::Broken)?;
                self.replicate(&commands).map_err(Stop::Broken)?;
                self.advance_clock(end.micros);
                self.expire();
                self.wake();
            }
            Step::Upload { .. } | Step::Load(_) | Step::Stream { .. } => {
                return Err(Stop::Refused(OUT_OF_ORDER));
            }
            Step::Finish if import.position().is_some() => {
                import.end();
                self.wake_all();
            }
            Step::Finish => {
                return Err(Stop::Refused(
                    "the cluster has no data of an unfinished `import --follow`",
                ));
            }
            Step::Abort if import.is_running() => self.discard_import(),
            Step::Abort => return Err(Stop::Refused("the cluster has no unfinished import")),
        }
        Ok(())
    }

    /// Executes commands as a read batch. In a write batch, the Redis module would replace commands
    /// such as `RANDOMKEY` with deterministic versions that read all keys. The caller must use only
    /// results that are equal on all replicas.
    fn inspect<T>(&mut self, fill: impl FnOnce(&mut Batch) -> T) -> (T, Replies) {
        let mut batch = Batch::new(self.state.micros, 0, false);
        let positions = fill(&mut batch);
        // The number of these batches differs between replicas, so it must not change later seeds.
        self.server.send(batch);
        (positions, self.receive())
    }

    fn has_data(&mut self) -> bool {
        let ((functions, keys), replies) = self.inspect(|batch| {
            let functions = batch.push(&[b"function", b"list"]);
            // `DBSIZE` would count the expired keys that this server has not removed yet.
            let any_key = |db| {
                batch.select(db);
                batch.push(&[b"randomkey"])
            };
            (functions, (0..DATABASES).map(any_key).collect::<Vec<_>>())
        });
        replies.get(functions) != b"*0\r\n"
            || keys.into_iter().any(|at| !read::is_null(replies.get(at)))
    }

    fn load(&mut self, position: Option<Position>) {
        let file = self.state.import.load(position);
        self.advance_clock(0);
        if let Err(error) = self.server.restore(&mut file.reader(), self.state.setup()) {
            stop_node(&format!(
                "it cannot load the imported file, which has passed its trial: {error}"
            ));
        }
        self.state.changes.forget(self.context.index());
        self.state.expiries = Expiries::default();
        if self.state.settings.notifies_expiry() {
            (0..DATABASES).for_each(|db| self.find_expiries(db));
        }
        self.wake_all();
    }

    /// Scans all keys of the Redis database `db`, and records their expiry times in the service's
    /// state.
    fn find_expiries(&mut self, db: u8) {
        // A page may have long keys, and replicas must not drop different pages.
        let room = std::mem::replace(&mut self.room, usize::MAX);
        let mut cursor = b"0".to_vec();
        loop {
            let (at, page) = self.inspect(|batch| {
                batch.select(db);
                batch.push(&[b"scan", &cursor, b"count", b"1000"])
            });
            let (next, keys) = read::header(page.get(at))
                .and_then(|(_, rest)| read::string(rest))
                .unzip();
            let keys: Vec<_> = read::strings(keys.unwrap_or_default()).collect();
            let (positions, times) = self.inspect(|batch| {
                batch.select(db);
                keys.iter()
                    .map(|key| batch.push(&[b"pexpiretime", key]))
                    .collect::<Vec<_>>()
            });
            for (key, at) in keys.into_iter().zip(positions) {
                let millis =
                    read::header(times.get(at)).and_then(|(millis, _)| u64::try_from(millis).ok());
                // A key still exists during its last millisecond.
                self.state.expiries.set(
                    (db, key.into()),
                    millis.map(|millis| (millis + 1).saturating_mul(1000)),
                );
            }
            match next {
                None | Some(b"0") => break,
                Some(next) => cursor = next.to_vec(),
            }
        }
        self.room = room;
    }

    /// Executes write commands from the replication stream of the Redis being imported. The error
    /// names the first command that has failed.
    fn replicate(&mut self, mut commands: &[Replicated]) -> Result<(), String> {
        // The source has executed these writes, so none may be undone for the length of its reply.
        let room = std::mem::replace(&mut self.room, usize::MAX);
        let mut result = Ok(());
        while let (Some(first), Ok(())) = (commands.first(), &result) {
            self.advance_clock(first.micros());
            let count = 1 + commands[1..]
                .iter()
                .take_while(|it| it.micros() <= self.state.micros)
                .count();
            let (positions, replies) = self.run(|batch| {
                let push = |command: &Replicated| {
                    batch.select(command.db());
                    batch.push(&command.arguments())
                };
                commands[..count].iter().map(push).collect::<Vec<_>>()
            });
            result = commands
                .iter()
                .zip(positions)
                .try_for_each(|(command, at)| match replies.get(at) {
                    [b'-', error @ ..] => {
                        let name = command.arguments()[0].escape_ascii();
                        let error = String::from_utf8_lossy(error);
                        Err(format!(
                            "`{name}` of the source has failed in the cluster: {:.200}",
                            error.trim_end()
                        ))
                    }
                    _ => Ok(()),
                });
            commands = &commands[count..];
        }
        self.room = room;
        result
    }

    /// Updates the time that the next Redis commands see. During an import from a running Redis,
    /// the imported data has its own clock. That clock first advances to `source_micros`, the time
    /// on the source server.
    fn advance_clock(&mut self, source_micros: u64) {
        self.state.import.advance(source_micros);
        self.state.micros = self.state.import.clock(micros(&self.context));
    }

    fn wake_all(&mut self) {
        self.advance_clock(0);
        self.ready.extend(self.state.waiters.keys());
        self.wake();
    }

    fn discard_import(&mut self) {
        self.run(|batch| {
            [
                batch.push(&[b"flushall"]),
                batch.push(&[b"function", b"flush"]),
            ]
        });
        self.state.import.end();
    }

    /// Enforces read-only mode during an import. A part (one connection's commands) gets errors and
    /// is removed if it begins with a forbidden write, or is a transaction that contains one. Other
    /// parts are cut before such a write, and the front end sends their remaining commands again.
    pub(super) fn refuse_during_import(&mut self, parts: &mut Vec<Part>) {
        parts.retain_mut(|part| {
            let commands = part.job.commands();
            let import = &self.state.import;
            let Some(allowed) = commands.iter().position(|command| import.forbids(command)) else {
                return true;
            };
            if matches!(part.job, Job::Transaction(..)) {
                let error = write::error(format!(
                    "EXECABORT Transaction discarded because of: {READ_ONLY}"
                ));
                self.done(part.connection, 1, &error);
                false
            } else if allowed == 0 {
                let count = commands
                    .iter()
                    .take_while(|command| import.forbids(command))
                    .count();
                self.done(
                    part.connection,
                    count,
                    &write::error(READ_ONLY).repeat(count),
                );
                false
            } else {
                part.job = Job::Commands(Pipeline::Many(commands[..allowed].to_vec()));
                true
            }
        });
    }
}
