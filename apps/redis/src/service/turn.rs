//! Executes one write or callback, a [`Turn`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{ControlFlow, RangeInclusive};
use std::time::Duration;

use hovercraft::service::{Reply, decode, encode, stop_node};
use hovercraft::{Class, ClientId, Context, QueryContext};

use super::expiries::{self, Expiries, Key};
use super::import::{NOT_OPERATOR, REPLACED, Replicated, Staged, StreamError};
use super::plan::Plan;
use super::scripts::Scripts;
use super::settings::Settings;
use super::state::State;
use super::waiters::{BYTES_MAX, Owner, Waiter};
use super::{MALFORMED, reply_size};
use crate::counters::Report;
use crate::event::{Event, PUBLISHED_MAX};
use crate::listing::Listing;
use crate::moving::step::{ImportStep, Position};
use crate::notice::{FIRST, LAST, MAGIC, Notice};
use crate::request::{BURST_MAX, DATABASES, Job, LEN_MAX, Mode, Origin, Part, Request, Watched};
use crate::resp::{Blob, Command, Pipeline, read, write};
use crate::server::{Batch, Replies, Server};
use crate::table::Kind;

/// Fits in the smallest `reply_max`.
const MESSAGE_LEN_MAX: usize = 60 << 10;

pub(super) fn wall_clock_micros(context: &QueryContext) -> u64 {
    context.wall_clock().as_nanos() / 1000
}

/// Converts a `PEXPIRETIME` reply to the first microsecond at which the key is gone.
fn expiry_micros(millis: i64) -> Option<u64> {
    let millis = u64::try_from(millis).ok()?;
    Some((millis + 1).saturating_mul(1000))
}

pub(super) struct Turn<'a> {
    server: &'a mut Server,
    state: &'a mut State,
    context: Context<'a>,
    response: Vec<u8>,
    messages: BTreeMap<ClientId, Vec<u8>>,
    /// Pub/Sub bytes only.
    published_bytes: BTreeMap<ClientId, usize>,
    missed: BTreeSet<Owner>,
    /// Bytes left in the reply. Further output is sent as messages.
    pub(super) reply_budget: usize,
    output_budget: usize,
    /// Batches sent so far, added to the seed so that each gets a different one.
    batch_count: u64,
    /// Changed keys that clients are blocked on.
    ready_keys: VecDeque<Key>,
    /// Whether the ready keys are being rechecked after a wake-up, rather than having changed.
    is_retrying: bool,
    stale_expiries: BTreeSet<Key>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(server: &'a mut Server, state: &'a mut State, context: Context<'a>) -> Self {
        state.micros = state.import.server_time(wall_clock_micros(&context));
        let mut response = Vec::with_capacity(1000);
        response.extend_from_slice(MAGIC);

        Self {
            server,
            state,
            context,
            response,
            messages: BTreeMap::new(),
            published_bytes: BTreeMap::new(),
            missed: BTreeSet::new(),
            reply_budget: 0,
            output_budget: 2 * LEN_MAX,
            batch_count: 0,
            ready_keys: VecDeque::new(),
            is_retrying: false,
            stale_expiries: BTreeSet::new(),
        }
    }

    pub(super) fn complete(&mut self, plan: &Plan) {
        let replies = self.receive();
        self.record_counters(&replies);
        for span in &plan.0 {
            let positions = replies.answered(span.replies.clone());
            let output = replies.concatenated(positions.clone());
            self.charge_output(output);
            self.send_output(span.connection, positions.len(), output);
        }
    }

    /// Announces up to `count_max` expired keys, oldest first.
    fn notify_expired(&mut self, count_max: usize) {
        let due: Vec<_> = std::iter::from_fn(|| self.state.expiries.take_due(self.state.micros))
            .take(count_max)
            .collect();
        self.publish_expired(&due);
    }

    /// Announces the expired keys that a batch has reused, before we forget their old deadlines and
    /// before subscribers hear of their new values.
    fn notify_reused(&mut self, replies: &Replies) {
        let now = self.state.micros;
        if !self.state.expiries.has_due(now) {
            return;
        }

        let mut reused = Vec::new();
        for event in replies.events() {
            match event {
                Event::Changed { db, key } => {
                    reused.extend(self.state.expiries.take_if_due((db, key.into()), now));
                }
                // These make us look up all deadlines again.
                Event::Flushed | Event::Swapped(..) => self.notify_expired(usize::MAX),
                _ => {}
            }
        }
        self.publish_expired(&reused);
    }

    fn publish_expired(&mut self, keys: &[Key]) {
        self.call_each(b"hc.expired", keys.iter().map(|(db, key)| (*db, &**key)));
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.track_expiries();

        for (client, bytes) in &self.messages {
            let last = (bytes.len() - 1) / MESSAGE_LEN_MAX;
            for (index, piece) in bytes.chunks(MESSAGE_LEN_MAX).enumerate() {
                let mut flags = 0;
                if index == 0 {
                    flags |= FIRST;
                }
                if index == last {
                    flags |= LAST;
                }
                self.context.send_bytes(*client, [&[flags], piece].concat());
            }
        }

        self.server.checkpoint_if_due(|| self.state.setup_batch());
        self.response
    }

    /// Looks up the expiry times that may have changed, and sets the timer for the next one.
    fn track_expiries(&mut self) {
        let keys = std::mem::take(&mut self.stale_expiries);
        // One write can add more deadlines than a batch removes, and a backlog must not grow.
        self.notify_expired(keys.len());

        let times = self.call_each(b"pexpiretime", keys.iter().map(|(db, key)| (*db, &**key)));
        for (key, millis) in keys.into_iter().zip(times) {
            self.state.expiries.set(key, expiry_micros(millis));
        }

        // A copy's clock only advances with its importer's steps.
        if let Some(next) = self.state.expiries.earliest()
            && self.state.import.position().is_none()
        {
            // Cap the wait, because the cluster may correct its wall clock meanwhile.
            let wait = Duration::from_micros(next.saturating_sub(self.state.micros))
                .min(Duration::from_secs(10));
            self.set_timer(expiries::TIMER, wait);
        }
    }

    fn set_timer(&mut self, id: u64, after: Duration) {
        // Moving an overdue timer would let a stream of writes postpone its work forever. Each
        // timer sets itself again when it fires, if there is more to do.
        if self.context.is_timer_overdue(id) {
            return;
        }

        let at = self.context.now() + after;
        self.context
            .set_timer(id, at)
            .expect("the limit on waiters is below that on timers");
    }

    fn client(&self) -> ClientId {
        self.context.client().unwrap_or(ClientId(0))
    }

    fn new_batch(&self) -> Batch {
        Batch::new(
            self.state.micros,
            self.context.seed().wrapping_add(self.batch_count),
            Class::Write,
        )
    }

    fn send(&mut self, batch: Batch) {
        self.batch_count += 1;
        self.server.send(batch);
    }

    /// Receives the replies to the oldest batch, and handles its events.
    fn receive(&mut self) -> Replies {
        let replies = self.server.receive(self.output_budget);
        let replies = replies.unwrap_or_else(|error| {
            panic!("the Redis server ended twice during this entry: {error}")
        });
        if replies.is_cut() {
            // Allow only one undo per entry.
            self.output_budget = 0;
        }

        self.notify_reused(&replies);
        for event in replies.events() {
            self.on_event(event);
        }
        replies
    }

    fn run<T>(&mut self, fill: impl FnOnce(&mut Batch) -> T) -> (T, Replies) {
        let mut batch = self.new_batch();
        let positions = fill(&mut batch);
        self.send(batch);
        (positions, self.receive())
    }

    fn call(&mut self, db: u8, arguments: &[&[u8]]) -> Vec<u8> {
        let (position, replies) = self.run(|batch| {
            batch.select(db);
            batch.push(arguments)
        });
        replies.get(position).to_vec()
    }

    /// Runs the command `name` on each (database, key), and returns the integer replies.
    fn call_each<'k>(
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
            .map(|position| read::header(replies.get(position)).map_or(-1, |(number, _)| number))
            .collect()
    }

    /// Updates the state for something that the module saw a write do.
    fn on_event(&mut self, event: Event<'_>) {
        let state = &mut *self.state;
        let index = self.context.index();
        match event {
            Event::Changed { db, key } => {
                state.changes.record(index, db, key);
                let is_repeat = || {
                    self.ready_keys
                        .back()
                        .is_some_and(|(last_db, last_key)| *last_db == db && **last_key == *key)
                };
                if state.waiters.is_awaited(key) && !is_repeat() {
                    self.ready_keys.push_back((db, key.into()));
                }
                if state.settings.notifies_expiry() {
                    self.stale_expiries.insert((db, key.into()));
                }
            }
            Event::Flushed => {
                self.ready_keys.extend(state.waiters.keys());
                self.stale_expiries.extend(state.expiries.keys().cloned());
            }
            Event::Swapped(one, other) => {
                self.ready_keys.extend(state.waiters.keys());
                let keys: Vec<_> = state
                    .expiries
                    .keys()
                    .chain(&self.stale_expiries)
                    .map(|(_, key)| key.clone())
                    .collect();
                for db in [one, other] {
                    state.changes.record_swap(index, db);
                    self.stale_expiries
                        .extend(keys.iter().map(|key| (db, key.clone())));
                }
            }
            Event::Published {
                topic,
                name,
                message,
            } => {
                let subscribers = state.subscriptions.subscribers(topic, name);
                for owners in subscribers.chunk_by(|one, other| one.client == other.client) {
                    self.publish(owners, message);
                }
            }
            Event::ScriptWrote | Event::Counted(..) => {}
            Event::Digest(digest) => self.add_to_reply(&Notice::Digest, digest),
        }
    }

    fn record_counters(&mut self, replies: &Replies) {
        for event in replies.events() {
            if let Event::Counted(name, count) = event {
                self.state.totals.add(&String::from_utf8_lossy(name), count);
            }
        }
    }

    /// Sends a message to `owners`, all of one front end, or tells them that they've missed it.
    fn publish(&mut self, owners: &[Owner], message: &[u8]) {
        let client = owners[0].client;
        let published = self.published_bytes.entry(client).or_default();
        let len = message.len() + 4 * owners.len();
        if !message.is_empty() && *published + len <= PUBLISHED_MAX {
            *published += len;
            let connections = owners.iter().map(|owner| owner.connection).collect();
            self.push_message(client, &Notice::Published(connections), message);
            return;
        }

        for &owner in owners {
            if self.missed.insert(owner) {
                self.push_message(client, &Notice::Missed(owner.connection), b"");
            }
        }
    }

    fn charge_output(&mut self, output: &[u8]) {
        self.output_budget = self.output_budget.saturating_sub(output.len());
    }

    /// Sends a connection's output in the reply if it fits, and as a message otherwise.
    fn send_output(&mut self, connection: u64, answered: usize, output: &[u8]) {
        let Some(left) = self.reply_budget.checked_sub(output.len()) else {
            let owner = Owner {
                client: self.client(),
                connection,
            };
            self.push_output_message(owner, answered, output);
            return;
        };

        self.reply_budget = left;
        let notice = Notice::Done {
            connection,
            answered,
        };
        self.add_to_reply(&notice, output);
    }

    fn add_to_reply(&mut self, notice: &Notice, payload: &[u8]) {
        notice.emit(payload, |bytes| self.response.extend_from_slice(bytes));
    }

    fn push_output_message(&mut self, owner: Owner, answered: usize, output: &[u8]) {
        let notice = Notice::Done {
            connection: owner.connection,
            answered,
        };
        self.push_message(owner.client, &notice, output);
    }

    fn push_message(&mut self, client: ClientId, notice: &Notice, payload: &[u8]) {
        let notices = self.messages.entry(client).or_default();
        notice.emit(payload, |bytes| notices.extend_from_slice(bytes));
    }
}

/// Writes that need several round trips.
impl Turn<'_> {
    /// Executes a request that isn't plain. Consecutive plain parts still share a batch.
    pub(super) fn execute(&mut self, request: &Request) {
        // The timer may be late. Except in a burst, this keeps all notifications in time order.
        self.notify_expired(expiries::BATCH_MAX);

        if let Some(origin) = request.origin {
            self.register_origin(origin);
        }

        let mut parts = &request.parts[..];
        for argument in parts
            .iter()
            .flat_map(|part| part.job.commands())
            .flat_map(Command::arguments)
        {
            self.state.lengths.observe(argument.len());
        }

        // Without batching, we can stop before the replies overflow.
        let batch_max = if self.state.lengths.may_overflow(parts) {
            0
        } else {
            usize::MAX
        };

        while let Some(first) = parts.first() {
            if self.is_full() && !first.job.commands().is_empty() {
                // Answering no commands makes the front end resend them.
                self.send_output(first.connection, 0, b"");
                parts = &parts[1..];
                continue;
            }

            let plain_count = parts
                .iter()
                .take(batch_max)
                .take_while(|part| self.state.is_plain_job(&part.job))
                .count();
            if plain_count == 0 {
                self.execute_part(first, batch_max);
                self.serve_waiters();
                parts = &parts[1..];
                continue;
            }

            let (plain, rest) = parts.split_at(plain_count);
            let mut batch = self.new_batch();
            let plan = Plan::new(plain, &self.state.scripts, &mut batch);
            self.state.touch_scripts(plain);
            self.send(batch);
            self.complete(&plan);
            parts = rest;
        }
    }

    /// Whether another command's reply might not fit. The front end resends what we skip.
    fn is_full(&self) -> bool {
        self.output_budget < LEN_MAX + LEN_MAX / 2
    }

    /// Executes one connection's job, with up to `batch_max` commands per batch. 0 disables
    /// batching.
    fn execute_part(&mut self, part: &Part, batch_max: usize) {
        let &Part {
            connection, mode, ..
        } = part;
        let owner = Owner {
            client: self.client(),
            connection,
        };

        let output = match (&part.job, part.job.commands()) {
            (Job::Transaction(commands, watched), _) => {
                self.execute_transaction(mode, commands, watched)
            }
            (
                &Job::Unblock {
                    connection,
                    with_error,
                },
                _,
            ) => {
                let target = Owner {
                    connection,
                    ..owner
                };
                self.unblock(target, with_error)
            }
            (Job::Leave, _) => {
                self.leave(owner..=owner);
                self.push_output_message(owner, 1, b"+RESET\r\n");
                return;
            }
            (Job::Collect, _) => {
                let keys = self.state.wake_ups.remove(owner.client);
                self.retry_waiters(keys);
                Vec::new()
            }
            (Job::Report(report, listing), _) => {
                self.merge_report(connection, report, listing);
                return;
            }
            (_, [command]) if command.kind == Kind::Subscription => {
                self.subscribe(owner, mode, command);
                return;
            }
            (_, [command]) if command.kind == Kind::Setting => self.configure(command),
            (_, [command]) if command.kind == Kind::Blocking => {
                match self.execute_blocking(owner, mode, command) {
                    Some(reply) => reply,
                    None => return,
                }
            }
            (_, commands) => {
                self.execute_commands(connection, mode, commands, batch_max);
                return;
            }
        };
        self.charge_output(&output);
        self.send_output(connection, 1, &output);
    }

    /// Executes a connection's commands until the output budget is spent, batching consecutive
    /// plain ones.
    fn execute_commands(&mut self, connection: u64, mode: Mode, all: &[Command], batch_max: usize) {
        let mut commands = all;
        let mut output = Vec::new();
        while let Some(first) = commands.first()
            && !self.is_full()
        {
            let plain_count = commands
                .iter()
                .take(batch_max)
                .take_while(|command| self.state.is_plain_command(command))
                .count();
            let mut chunk = &commands[..plain_count.max(1)];

            let refusal = self
                .load_scripts(chunk)
                .or_else(|| self.refuse_long_reply(mode, first));
            if let Some(refusal) = refusal {
                output.extend(refusal);
            } else {
                let visible = self.state.scripts.hide_evicted(chunk);
                let (positions, replies) = self.run(|batch| batch.push_commands(mode, &visible));
                let positions = replies.answered(positions);
                chunk = &chunk[..positions.len()];

                let chunk_output = replies.concatenated(positions);
                self.record_counters(&replies);
                self.charge_output(chunk_output);
                if batch_max == 0 {
                    self.state.lengths.observe_unbatched(chunk_output.len());
                }
                output.extend_from_slice(chunk_output);
            }

            self.track_scripts(chunk);
            self.serve_waiters();
            commands = &commands[chunk.len()..];
        }
        self.send_output(connection, all.len() - commands.len(), &output);
    }

    /// Returns an error reply if `command` would remove data that doesn't fit in its reply.
    fn refuse_long_reply(&mut self, mode: Mode, command: &Command) -> Option<Vec<u8>> {
        let probes = reply_size::probes(command);
        if probes.is_empty() {
            return None;
        }

        let (positions, replies) = self.run(|batch| batch.push_commands(mode, &probes));
        // Run the command with the same seed as its probes.
        self.batch_count -= 1;

        let fits = positions
            .into_iter()
            .all(|position| replies.len_of(position).is_some_and(|len| len <= LEN_MAX));
        if fits {
            return None;
        }
        Some(write::error(format!(
            "ERR not executed: the reply would be longer than {LEN_MAX} bytes; request less \
                         at a time"
        )))
    }

    /// Executes a transaction unless a watched key has changed, and returns the reply to `EXEC`.
    fn execute_transaction(
        &mut self,
        mode: Mode,
        commands: &[Command],
        watched: &[Watched],
    ) -> Vec<u8> {
        let exists_replies = self.call_each(
            b"exists",
            watched.iter().map(|watched| (watched.db, &*watched.key)),
        );
        let existence_changed = watched
            .iter()
            .zip(exists_replies)
            .any(|(watched, count)| watched.existed != (count == 1));
        if existence_changed || self.state.changes.may_affect(watched) {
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
        let (exec, replies) = self.run(|batch| batch.push_transaction(mode, &visible));
        self.record_counters(&replies);
        if replies.get(exec).starts_with(b"*") {
            self.track_scripts(commands);
        }
        replies.get(exec).to_vec()
    }

    /// Adds any new scripts to the [cache](super::scripts). If one crashes the server, stops and
    /// returns its error, because every crash costs a recovery.
    fn load_scripts(&mut self, commands: &[Command]) -> Option<Vec<u8>> {
        if self.state.scripts.purge_evicted() {
            let mut batch = self.new_batch();
            batch.push(&[b"script", b"flush"]);
            self.state.scripts.restore(&mut batch);
            self.send(batch);
            self.receive();
        }

        for command in commands {
            self.state.scripts.touch(command);
            if let Some(script) = self.state.scripts.uncached_script(command) {
                // The script comes from a client, and can crash the compiler.
                let load = [Command::from_arguments(&[b"script", b"load", script])];
                let (position, replies) =
                    self.run(|batch| batch.push_commands(Mode::default(), &load).start);
                match replies.get(position) {
                    [b'$', ..] => self.state.scripts.add(command),
                    error if replies.is_cut() => return Some(error.to_vec()),
                    _ => {}
                }
            }
        }
        None
    }

    /// Brings our cache in line after a `SCRIPT FLUSH` in `commands`: repeats the last flush, and
    /// reloads the scripts that came after it.
    fn track_scripts(&mut self, commands: &[Command]) {
        for (index, command) in commands.iter().enumerate().rev() {
            if command.name == "script|flush" && self.run_command(command) == write::OK {
                self.state.scripts = Scripts::default();
                self.load_scripts(&commands[index..]);
                return;
            }
        }
    }

    fn run_command(&mut self, command: &Command) -> Vec<u8> {
        self.call(0, &command.arguments().collect::<Vec<_>>())
    }

    /// Executes a command that changes a replicated setting, and returns its reply.
    fn configure(&mut self, command: &Command) -> Vec<u8> {
        if command.name == "config|resetstat" {
            self.state.totals.reset(self.context.index());
            return self.run_command(command);
        }

        let changes = match Settings::parse_changes(command) {
            Ok(changes) => changes,
            Err(error) => return write::error(error),
        };
        if changes.sets_notifications() && !changes.notifies_expiry() {
            // These keys expired while notifications were still enabled.
            self.notify_expired(usize::MAX);
        }

        let (mut positions, replies) = self.run(|batch| changes.restore(batch));
        let reply = positions
            .next()
            .map_or(write::OK, |position| replies.get(position))
            .to_vec();

        let was_notifying = self.state.settings.notifies_expiry();
        if reply == write::OK {
            self.state.settings.merge(changes);
            let status = self.state.status(self.context.index());
            self.add_to_reply(&Notice::Status(status), b"");
        }

        if !self.state.settings.notifies_expiry() {
            self.state.expiries = Expiries::default();
            self.stale_expiries.clear();
        } else if !was_notifying {
            for db in 0..DATABASES {
                self.find_expiries(db);
            }
        }
        reply
    }

    fn merge_report(&mut self, connection: u64, report: &Report, listing: &Listing) {
        let listings =
            self.state
                .front_ends
                .update_listing(self.client(), listing, self.context.index());
        let changed_at = self.state.front_ends.changed_at();
        self.add_to_reply(&Notice::Listings(listings, changed_at), b"");

        self.state.totals.merge(report);
        let mut totals = self.state.totals.counts().clone();
        // Not `state.micros`, which follows the source during an import.
        let now = wall_clock_micros(&self.context);
        let started_at = *self.state.first_report_at.get_or_insert(now);
        totals.add(
            "uptime_in_seconds",
            now.saturating_sub(started_at) / 1_000_000,
        );
        let names = ["pubsub_channels", "pubsub_patterns", "pubsubshard_channels"];
        for (name, count) in names.iter().zip(self.state.subscriptions.name_counts()) {
            totals.add(name, count as u64);
        }
        self.add_to_reply(&Notice::Totals(totals), b"");

        let done = Notice::Done {
            connection,
            answered: 1,
        };
        self.add_to_reply(&done, write::OK);
    }

    fn register_origin(&mut self, origin: Origin) {
        let Some(client) = self.context.client() else {
            return;
        };

        let key = self.context.client_key();
        for predecessor in self.state.front_ends.register(client, origin, key) {
            // If that process is still running, its clients need to find out.
            self.push_message(predecessor, &Notice::Replaced, b"");
            self.end_session(predecessor);
        }
    }

    pub(super) fn end_session(&mut self, client: ClientId) {
        // Their next poll would tell them too, but their clients have no master until then.
        for peer in self.state.front_ends.remove(client, self.context.index()) {
            self.push_message(peer, &Notice::PeerGone, b"");
        }

        self.state.import.session_closed(client);
        let first = Owner {
            client,
            connection: 0,
        };
        let last = Owner {
            client,
            connection: u64::MAX,
        };
        self.leave(first..=last);

        let keys = self.state.wake_ups.remove(client);
        self.retry_waiters(keys);
    }

    /// Executes a subscription command.
    ///
    /// The confirmation is sent as a message, to keep it in order with published ones.
    fn subscribe(&mut self, owner: Owner, mode: Mode, command: &Command) {
        let mut batch = self.new_batch();
        let output = self
            .state
            .subscriptions
            .execute(owner, command, mode.resp3, &mut batch);
        self.send(batch);
        self.receive();

        let counts = self.state.subscriptions.counts(owner);
        self.push_message(
            owner.client,
            &Notice::Subscribed(owner.connection, counts),
            b"",
        );
        self.push_output_message(owner, 1, &output);
    }

    fn leave(&mut self, owners: RangeInclusive<Owner>) {
        self.state.uploads.remove(&owners);
        for id in self.state.waiters.ids_of(owners.clone()) {
            self.release_waiter(id, None);
        }

        let mut batch = self.new_batch();
        self.state.subscriptions.remove(owners, &mut batch);
        self.send(batch);
        self.receive();
    }
}

/// Timer that resumes serving blocked connections after an entry has spent its budget.
const RESUME_TIMER: u64 = u64::MAX;
/// Gives front ends time to consume the replies so far.
const RESUME_AFTER: Duration = Duration::from_millis(50);
/// Timer that lets other connections take the elements that a front end hasn't collected in time.
const WAKE_UP_TIMER: u64 = u64::MAX - 1;

/// Blocking commands. We run them inside a transaction, where they return null instead of waiting,
/// and retry when one of their keys changes. See [`wake_ups`](super::wake_ups) for those that
/// belong to other front ends.
impl Turn<'_> {
    /// Executes a blocking command.
    ///
    /// Returns the reply, or queues the command and returns `None` if it has to wait.
    fn execute_blocking(&mut self, owner: Owner, mode: Mode, command: &Command) -> Option<Vec<u8>> {
        let reply = self.try_without_blocking(mode, command);
        if !read::is_null(&reply) {
            return Some(reply);
        }
        let Some((mut waiter, timeout)) = Waiter::new(owner, mode, command.detached()) else {
            return Some(reply);
        };

        if command.name == "xread" {
            waiter.command = self.resolve_last_ids(&waiter);
        }
        let Some(id) = self.state.waiters.insert(waiter) else {
            return Some(write::error(format!(
                "ERR blocked commands exceed the limit of {BYTES_MAX} bytes; try later"
            )));
        };

        if !timeout.is_zero() {
            self.set_timer(id, timeout);
        }
        self.push_message(owner.client, &Notice::Blocked(owner.connection), b"");
        None
    }

    fn try_without_blocking(&mut self, mode: Mode, command: &Command) -> Vec<u8> {
        if let Some(refusal) = self.refuse_long_reply(mode, command) {
            return refusal;
        }

        let (exec, replies) =
            self.run(|batch| batch.push_transaction(mode, std::slice::from_ref(command)));
        let reply = replies.get(exec);
        reply.strip_prefix(b"*1\r\n").unwrap_or(reply).to_vec()
    }

    /// Resolves each `$` in an `XREAD` to its stream's current last id.
    fn resolve_last_ids(&mut self, waiter: &Waiter) -> Command {
        let mut arguments: Vec<_> = waiter.command.arguments().map(<[u8]>::to_vec).collect();
        for (key, id) in waiter
            .keys()
            .zip(&mut arguments[waiter.keys.end..])
            .filter(|(_, id)| *id == b"$")
        {
            let info = self.call(waiter.mode.db, &[b"xinfo", b"stream", key]);
            let lines = info.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
            // The id follows the field's name and its own length line.
            *id = lines
                .skip_while(|line| line != b"last-generated-id")
                .nth(2)
                .unwrap_or(b"0-0")
                .to_vec();
        }
        Command::from_arguments(&arguments.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    /// Serves the connections blocked on changed keys, oldest first. That may change further keys.
    fn serve_waiters(&mut self) {
        while let Some((db, key)) = self.ready_keys.pop_front() {
            if self.serve_waiters_on(db, &key).is_break() {
                self.ready_keys.clear();
                self.set_timer(RESUME_TIMER, RESUME_AFTER);
                return;
            }
        }
    }

    /// Retries the commands blocked on one key. Breaks if the output budget is spent.
    fn serve_waiters_on(&mut self, db: u8, key: &Blob) -> ControlFlow<()> {
        let mut last_id = 0;
        let mut cached_type = None;
        while let Some((id, waiter)) = self.state.waiters.next_after(db, key, last_id) {
            if self.is_full() {
                return ControlFlow::Break(());
            }
            last_id = id;
            if self.state.import.forbids(&waiter.command) {
                continue;
            }

            let waiter = waiter.clone();
            let name = waiter.command.name;
            let is_group_read = name == "xreadgroup";
            let key_type = cached_type.get_or_insert_with(|| self.call(db, &[b"type", key]));
            if key_type != waiter.wanted_type() {
                if is_group_read {
                    let error = write::error("UNBLOCKED the stream key no longer exists");
                    self.release_waiter(id, Some(error));
                }
                continue;
            }

            // Another front end may be dead, so it has to collect elements itself. `XREAD` removes
            // none.
            let front_end = waiter.owner.client;
            if front_end != self.client() && name != "xread" {
                // We can't tell whether a group has new entries, so we wake all its front ends
                // together, but only once per change.
                let should_wake = !(is_group_read && self.is_retrying);
                let has_priority = should_wake && self.send_wake_up(front_end, (db, key.clone()));
                if has_priority && !is_group_read {
                    break;
                }
                continue;
            }

            let reply = self.try_without_blocking(waiter.mode, &waiter.for_key(key));
            if !read::is_null(&reply) {
                cached_type = None;
                self.release_waiter(id, Some(reply));
            }
        }
        ControlFlow::Continue(())
    }

    /// Tells `front_end` that `key` has elements for it. Returns whether it still has priority.
    fn send_wake_up(&mut self, front_end: ClientId, key: Key) -> bool {
        if self.state.wake_ups.add(front_end, key, self.context.now()) {
            self.push_message(front_end, &Notice::WakeUp, b"");
            self.schedule_wake_up_timeout();
        }
        self.state
            .wake_ups
            .has_priority(front_end, self.context.now())
    }

    fn retry_waiters(&mut self, keys: BTreeSet<Key>) {
        self.ready_keys.extend(keys);
        self.is_retrying = true;
        self.serve_waiters();
        self.is_retrying = false;
        self.schedule_wake_up_timeout();
    }

    fn schedule_wake_up_timeout(&mut self) {
        match self.state.wake_ups.next_deadline(self.context.now()) {
            Some(end) => self.set_timer(WAKE_UP_TIMER, end.since(self.context.now())),
            // A front end has lost its priority, and the clients behind it still have to be woken.
            None if self.context.is_timer_overdue(WAKE_UP_TIMER) => {}
            None => _ = self.context.cancel_timer(WAKE_UP_TIMER),
        }
    }

    pub(super) fn on_timer(&mut self, id: u64) {
        match id {
            expiries::TIMER => self.notify_expired(expiries::BATCH_MAX),
            WAKE_UP_TIMER => {
                let keys = self
                    .state
                    .wake_ups
                    .overdue(self.context.now())
                    .cloned()
                    .collect();
                self.retry_waiters(keys);
            }
            RESUME_TIMER => {
                self.ready_keys.extend(self.state.waiters.keys());
                self.serve_waiters();
            }
            _ => self.release_waiter(id, None),
        }
    }

    fn unblock(&mut self, owner: Owner, with_error: bool) -> Vec<u8> {
        let ids = self.state.waiters.ids_of(owner..=owner);
        for id in &ids {
            let reply = if with_error {
                Some(write::error(
                    "UNBLOCKED client unblocked via CLIENT UNBLOCK",
                ))
            } else {
                None
            };
            self.release_waiter(*id, reply);
        }
        write::integer(ids.len())
    }

    fn release_waiter(&mut self, id: u64, reply: Option<Vec<u8>>) {
        self.context.cancel_timer(id);
        if let Some(waiter) = self.state.waiters.remove(id) {
            let reply = reply.unwrap_or_else(|| write::null_array(waiter.mode.resp3));
            self.charge_output(&reply);
            self.push_output_message(waiter.owner, 1, &reply);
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

enum StepError {
    /// The step had no effect.
    Refused(&'static str),
    /// The copy has diverged from the source.
    Broken(StreamError),
}

/// Import steps. See [`import`](super::import) for the design.
impl Turn<'_> {
    pub(super) fn import(mut self, request: &[u8], reply: &mut Reply) {
        if !self.context.is_operator() {
            reply.refuse(NOT_OPERATOR);
            return;
        }
        let Ok((_, token, step)) = decode::<(u8, u64, ImportStep)>(request) else {
            reply.refuse(MALFORMED);
            return;
        };
        match self.execute_step(token, step) {
            Ok(()) => {
                self.reply_budget = BURST_MAX;
                self.send_output(0, 1, &encode(&self.state.import.position()));
                reply.write(&self.finish());
            }
            Err(StepError::Refused(reason)) => reply.refuse(reason),
            Err(StepError::Broken(why)) => {
                self.discard_import();
                self.finish();
                reply.fail(&format!("{why}; the cluster has discarded its copy"));
            }
        }
    }

    /// Validates an importer's step against the state of the import, and executes it.
    fn execute_step(&mut self, token: u64, step: ImportStep) -> Result<(), StepError> {
        let client = self.context.client();
        let import = &mut self.state.import;
        if matches!(
            step,
            ImportStep::Upload { .. } | ImportStep::Load(_) | ImportStep::Stream { .. }
        ) {
            import
                .check_token(token, client)
                .map_err(StepError::Refused)?;
        }

        match step {
            ImportStep::Resume if !import.has_begun_with(token) => {
                return Err(StepError::Refused(REPLACED));
            }
            ImportStep::Begin { .. } | ImportStep::Resume => {
                let has_copy = import.position().is_some();
                if has_copy && matches!(step, ImportStep::Begin { follows: false }) {
                    return Err(StepError::Refused(HAS_COPY));
                }
                if !has_copy && self.has_data() {
                    return Err(StepError::Refused(HAS_DATA));
                }
                self.state.import.begin(token, client);
                // The timer may be late, and loading the file replaces all expiry times.
                self.notify_expired(usize::MAX);
            }
            ImportStep::Upload { offset: 0, bytes } => {
                *import.staged_mut() = Staged::default();
                import.staged_mut().append(&bytes);
            }
            ImportStep::Upload { offset, bytes } if offset == import.staged().len() => {
                import.staged_mut().append(&bytes)
            }
            ImportStep::Load(position) if import.staged().len() > 0 => self.load_upload(position),
            ImportStep::Stream { bytes, end } if import.is_next(bytes.len(), &end) => {
                let commands = import
                    .feed(&bytes, &end, wall_clock_micros(&self.context))
                    .map_err(StepError::Broken)?;
                self.replicate(&commands).map_err(StepError::Broken)?;
                self.advance_clock(end.micros);
                // A copy has no timer that could announce the rest.
                self.notify_expired(usize::MAX);
                self.serve_waiters();
            }
            ImportStep::Upload { .. } | ImportStep::Load(_) | ImportStep::Stream { .. } => {
                return Err(StepError::Refused(OUT_OF_ORDER));
            }
            ImportStep::Finish if import.position().is_some() => {
                import.end();
                self.serve_all_waiters();
            }
            ImportStep::Finish => {
                return Err(StepError::Refused(
                    "the cluster has no data of an unfinished `import --follow`",
                ));
            }
            ImportStep::Abort if import.is_running() => self.discard_import(),
            ImportStep::Abort => {
                return Err(StepError::Refused("the cluster has no unfinished import"));
            }
        }
        Ok(())
    }

    /// Like [`run`](Self::run), but as a read, to avoid the module's deterministic commands, which
    /// visit all keys. The caller may only use results that are the same on all replicas.
    fn run_as_read<T>(&mut self, fill: impl FnOnce(&mut Batch) -> T) -> (T, Replies) {
        let mut batch = Batch::new(self.state.micros, 0, Class::Read);
        let positions = fill(&mut batch);
        // Bypass `send`: replicas run different numbers of these, so they mustn't affect later
        // seeds.
        self.server.send(batch);
        (positions, self.receive())
    }

    fn has_data(&mut self) -> bool {
        let ((functions, keys), replies) = self.run_as_read(|batch| {
            let functions = batch.push(&[b"function", b"list"]);
            // `DBSIZE` would count expired keys that this server hasn't evicted yet.
            let any_key = |db| {
                batch.select(db);
                batch.push(&[b"randomkey"])
            };
            (functions, (0..DATABASES).map(any_key).collect::<Vec<_>>())
        });
        replies.get(functions) != b"*0\r\n"
            || keys
                .into_iter()
                .any(|position| !read::is_null(replies.get(position)))
    }

    /// Replaces the server's data with the uploaded file.
    fn load_upload(&mut self, position: Option<Position>) {
        let file = self.state.import.load(position);
        self.advance_clock(0);
        if let Err(error) = self
            .server
            .restore(&mut file.reader(), self.state.setup_batch())
        {
            stop_node(&format!(
                "it cannot load the imported file, which passed its test load: {error}"
            ));
        }

        self.state.changes.invalidate_all(self.context.index());
        self.state.expiries = Expiries::default();
        if self.state.settings.notifies_expiry() {
            for db in 0..DATABASES {
                self.find_expiries(db);
            }
        }
        self.serve_all_waiters();
    }

    fn find_expiries(&mut self, db: u8) {
        // Lift the budget, or replicas could drop different pages with large keys.
        let budget = std::mem::replace(&mut self.output_budget, usize::MAX);
        let mut cursor = b"0".to_vec();
        loop {
            let (position, page) = self.run_as_read(|batch| {
                batch.select(db);
                batch.push(&[b"scan", &cursor, b"count", b"1000"])
            });
            let (next, keys) = read::header(page.get(position))
                .and_then(|(_, rest)| read::string(rest))
                .unzip();
            let keys: Vec<_> = read::strings(keys.unwrap_or_default()).collect();

            let (positions, times) = self.run_as_read(|batch| {
                batch.select(db);
                keys.iter()
                    .map(|key| batch.push(&[b"pexpiretime", key]))
                    .collect::<Vec<_>>()
            });
            for (key, position) in keys.into_iter().zip(positions) {
                let expiry =
                    read::header(times.get(position)).and_then(|(millis, _)| expiry_micros(millis));
                self.state.expiries.set((db, key.into()), expiry);
            }

            match next {
                None | Some(b"0") => break,
                Some(next) => cursor = next.to_vec(),
            }
        }
        self.output_budget = budget;
    }

    fn replicate(&mut self, commands: &[Replicated]) -> Result<(), StreamError> {
        // The source has already executed these, so lift the budget: we can't undo one because of
        // its reply's size.
        let budget = std::mem::replace(&mut self.output_budget, usize::MAX);
        let result = self.replicate_batches(commands);
        self.output_budget = budget;
        result
    }

    /// Starts a new batch whenever a command needs the clock to advance.
    fn replicate_batches(&mut self, mut commands: &[Replicated]) -> Result<(), StreamError> {
        while let Some(first) = commands.first() {
            self.advance_clock(first.micros());
            let count = 1 + commands[1..]
                .iter()
                .take_while(|command| command.micros() <= self.state.micros)
                .count();

            let (positions, replies) = self.run(|batch| {
                let push = |command: &Replicated| {
                    batch.select(command.db());
                    batch.push(&command.arguments())
                };
                commands[..count].iter().map(push).collect::<Vec<_>>()
            });
            for (command, position) in commands.iter().zip(positions) {
                if let [b'-', error @ ..] = replies.get(position) {
                    return Err(StreamError::CommandFailed {
                        name: command.arguments()[0].to_vec(),
                        reply: String::from_utf8_lossy(error).trim_end().to_owned(),
                    });
                }
            }
            commands = &commands[count..];
        }
        Ok(())
    }

    fn advance_clock(&mut self, source_micros: u64) {
        self.state.import.advance_clock(source_micros);
        self.state.micros = self
            .state
            .import
            .server_time(wall_clock_micros(&self.context));
    }

    fn serve_all_waiters(&mut self) {
        self.advance_clock(0);
        self.ready_keys.extend(self.state.waiters.keys());
        self.serve_waiters();
    }

    fn discard_import(&mut self) {
        self.run(|batch| {
            batch.push(&[b"flushall"]);
            batch.push(&[b"function", b"flush"]);
        });
        self.state.import.end();
    }

    /// Keeps the cluster read-only during an import. A part is cut before its first write, or
    /// rejected if it starts with one or is a transaction.
    pub(super) fn refuse_during_import(&mut self, parts: &mut Vec<Part>) {
        parts.retain_mut(|part| {
            let commands = part.job.commands();
            let import = &self.state.import;
            let Some(first_write) = commands.iter().position(|command| import.forbids(command))
            else {
                return true;
            };

            if matches!(part.job, Job::Transaction(..)) {
                let error = write::error(format!(
                    "EXECABORT Transaction discarded because of: {READ_ONLY}"
                ));
                self.send_output(part.connection, 1, &error);
                false
            } else if first_write == 0 {
                let count = commands
                    .iter()
                    .take_while(|command| import.forbids(command))
                    .count();
                self.send_output(
                    part.connection,
                    count,
                    &write::error(READ_ONLY).repeat(count),
                );
                false
            } else {
                part.job = Job::Commands(Pipeline::Many(commands[..first_write].to_vec()));
                true
            }
        });
    }
}
