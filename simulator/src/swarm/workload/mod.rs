//! Client operations and their outcomes.

mod local_reads;
mod order;
mod sessions;
mod subscriber;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use history::subject::Received;
use hovercraft_core::client::Executed;
use hovercraft_core::{Class, Mode};
use r2p2::Instant;
use r2p2::client::{Completion, NotExecuted, Outcome, SubmitError, Ticket};
use rand::RngExt;
use rand::rngs::SmallRng;

use self::local_reads::LocalReader;
use self::order::WriteOrder;
use self::sessions::Sessions;
use self::subscriber::Subscriber;
use super::options::{Bundles, ENOUGH_FOR_ALL_REPLIES, Options, random_delay};
use super::service::age::Age;
use super::service::executed::{Logs, lock};
use super::service::operation::{Operation, Receipt};
use super::service::plan::{Build, Generator, Plan, SimulatedClient};
use crate::checkers::Violation;
use crate::probe::CallResult;
use crate::streams::stream;
use crate::{Party, World};

const MEAN_CANCEL_DELAY: Duration = Duration::from_millis(5);

/// The mean time after which an impatient client cancels: before it has sent anything, while the
/// request is in the network, while the nodes order it, or around its first retransmission.
const IMPATIENT_CANCEL_DELAYS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_micros(10),
    Duration::from_micros(200),
    Duration::from_millis(3),
];

const TAIL_OPERATIONS: usize = 48;

const TOP_UP_OPERATIONS: usize = 3;

pub(super) struct Workload {
    plan: Arc<Plan>,
    pub(super) logs: Logs,
    pub(super) sessions: Sessions,
    clients: Vec<ClientWork>,
    local_reader: Option<LocalReader>,
    /// In submission order.
    pub(super) operations: Vec<Operation>,
    version: u32,
    /// Silences sessionless clients when the upgrade changes the interface, because nodes couldn't
    /// tell which interface their requests are for.
    needs_sessions: bool,
    /// The lowest reply cache limit so far.
    cache_bytes_min: usize,
    pub(super) successful_replies: u64,
    pub(super) invalid_reply: Option<String>,
}

struct ClientWork {
    rng: SmallRng,
    generator: Generator,
    state: SimulatedClient,
    operations_left: usize,
    pipeline: usize,
    bursts: Option<(Bundles, SmallRng)>,
    /// Picks the operations to cancel, if the client is impatient.
    impatience: Option<SmallRng>,
    /// How many bundles the client had sent when it last acted.
    bundles_sent: u64,
    next_submit_at: Instant,
    outstanding: BTreeMap<Ticket, Outstanding>,
    /// `None` unless its writes are ordered.
    order: Option<WriteOrder>,
    /// `None` unless some of its reads wait for news.
    subscriber: Option<Subscriber>,
}

struct Outstanding {
    is_ordered: bool,
    operation_index: usize,
    cancel_at: Instant,
}

impl ClientWork {
    fn new(options: &Options, plan: &Plan, number: usize, received: Arc<Mutex<Received>>) -> Self {
        let age = age_of_client(options, number);
        let has_session = number >= options.sessionless_clients();
        let bundles = if has_session {
            options.clients.bundles
        } else {
            None
        };
        let burst = bundles.map_or(1, |bundles| bundles.burst);

        Self {
            rng: match number.checked_sub(options.clients.plain) {
                None => stream(options.seed, "plain client", number as u64),
                Some(number) => stream(options.seed, "client's work", number as u64),
            },
            generator: plan.generator(age, options, number),
            state: SimulatedClient {
                number,
                keys: plan.keys.clone(),
                has_session,
                age,
                version: plan.first_version(),
                sent: 0,
                last_reply: None,
                received,
                details: stream(options.seed, "details", number as u64),
            },
            operations_left: options.workload.operations * bundles.map_or(1, Bundles::load_factor),
            pipeline: options.workload.pipeline.max(burst),
            bursts: bundles.map(|bundles| (bundles, stream(options.seed, "bursts", number as u64))),
            impatience: (has_session && options.workload.impatience().is_some())
                .then(|| stream(options.seed, "impatience", number as u64)),
            bundles_sent: 0,
            next_submit_at: Instant::ZERO,
            outstanding: BTreeMap::new(),
            order: (has_session && options.clients.ordered).then(WriteOrder::default),
            subscriber: (options.clients.waiting)
                .filter(|_| has_session)
                .map(|wait| Subscriber::new(wait, stream(options.seed, "waits", number as u64))),
        }
    }

    fn generate(&mut self) -> Bytes {
        (self.generator)(&mut self.rng, &mut self.state)
    }

    fn generate_of_class(&mut self, build: &Build, class: Class) -> Option<Bytes> {
        build.generate_of_class(class, &mut self.rng, &mut self.state, &mut self.generator)
    }

    /// Sometimes arranges to cancel the operations from index `first` on, or about half of them,
    /// in random order. `odds` is how many calls it takes on average.
    fn lose_patience(&mut self, now: Instant, first: usize, odds: u32) {
        let Some(rng) = &mut self.impatience else {
            return;
        };
        if !rng.random_ratio(1, odds) {
            return;
        }

        let delay = IMPATIENT_CANCEL_DELAYS[rng.random_range(0..IMPATIENT_CANCEL_DELAYS.len())];
        let cancels_all: bool = rng.random();
        for pending in self.outstanding.values_mut() {
            if pending.operation_index >= first && (cancels_all || rng.random()) {
                pending.cancel_at = now + delay.mul_f64(rng.random_range(0.0..2.0));
            }
        }
    }

    fn cancel_due(&mut self, world: &mut World) {
        for (&ticket, pending) in &mut self.outstanding {
            if pending.cancel_at <= world.now() {
                pending.cancel_at = Instant::FAR_FUTURE;
                world.client_mut(self.state.number).cancel(ticket);
            }
        }
    }

    fn may_submit(&self) -> bool {
        self.operations_left > 0 && self.outstanding.len() < self.pipeline
    }
}

pub(super) fn age_of_client(options: &Options, number: usize) -> Age {
    let is_old = options.upgrades() && stream(options.seed, "old client", number as u64).random();
    if is_old { Age::Old } else { Age::New }
}

impl Workload {
    pub(super) fn new(options: &Options, plan: Arc<Plan>, logs: Logs) -> Self {
        let version = plan.first_version();
        let received = Arc::default();
        let clients = (0..options.clients.count())
            .map(|number| ClientWork::new(options, &plan, number, Arc::clone(&received)))
            .collect();

        let changes_interface = plan.changes_interface();
        let is_outdated =
            |number: &usize| changes_interface && age_of_client(options, *number) == Age::Old;
        let outdated = (0..options.clients.count()).filter(is_outdated).collect();

        Self {
            needs_sessions: changes_interface,
            version,
            plan,
            logs,
            sessions: Sessions::new(outdated),
            clients,
            local_reader: LocalReader::start(options),
            operations: Vec::new(),
            cache_bytes_min: options.sessions.reply_cache_bytes_max,
            successful_replies: 0,
            invalid_reply: None,
        }
    }

    pub(super) fn executed_count(&self) -> u64 {
        self.operations
            .iter()
            .filter(|operation| !operation.is_refused())
            .count() as u64
    }

    pub(super) fn next_action_at(&self) -> Instant {
        let submits = self
            .clients
            .iter()
            .filter(|client| client.may_submit())
            .map(|client| client.next_submit_at);
        let cancels = self
            .clients
            .iter()
            .flat_map(|client| client.outstanding.values().map(|pending| pending.cancel_at));
        submits.chain(cancels).min().unwrap_or(Instant::FAR_FUTURE)
    }

    /// Counts the in-flight operations that are bound to complete: those with a session or behind a
    /// router.
    pub(super) fn outstanding(&self, options: &Options) -> usize {
        let is_bound_to_complete =
            |client: &&ClientWork| client.state.has_session || options.router().is_some();
        self.clients
            .iter()
            .filter(is_bound_to_complete)
            .map(|client| client.outstanding.len())
            .sum()
    }

    pub(super) fn is_done(&self, options: &Options) -> bool {
        self.outstanding(options) == 0 && self.next_action_at() == Instant::FAR_FUTURE
    }

    /// Gives each client with a session `more` final operations. Sessionless clients cancel theirs,
    /// which aren't retransmitted.
    pub(super) fn finish(&mut self, world: &mut World, more: usize) {
        for (number, client) in self.clients.iter_mut().enumerate() {
            client.operations_left = if client.state.has_session { more } else { 0 };
            client.next_submit_at = world.now();
            client.impatience = None;
            for (&ticket, pending) in &mut client.outstanding {
                pending.cancel_at = Instant::FAR_FUTURE;
                if !client.state.has_session {
                    world.client_mut(number).cancel(ticket);
                }
            }
        }
    }

    pub(super) fn check_sessions(&mut self, options: &Options, world: &mut World) {
        let on_event = |client: usize, event: &[u8]| {
            self.clients[client].state.on_event(&self.plan, event);
        };
        if let Err(violation) = self.sessions.check(options, world, &self.logs, on_event) {
            world.report(violation);
        }
    }

    /// Processes completions, then cancels and submits the operations that are due, and reads
    /// locally.
    pub(super) fn act(&mut self, options: &Options, world: &mut World) {
        let now = world.now();
        self.check_sessions(options, world);

        self.observe_cluster(options, world);
        for number in 0..self.clients.len() {
            for (at, completion) in world.client_mut(number).take_completions() {
                self.complete(options, world, number, at, completion);
                // Only end the session if another operation follows, which makes the run wait until
                // it has ended.
                let client = &mut self.clients[number];
                if client.operations_left > 0
                    && client.state.details.random_bool(options.sessions.closes)
                {
                    if options.sessions.abandons {
                        world.client_mut(number).abandon()
                    } else {
                        world.client_mut(number).close()
                    }
                }
            }

            self.clients[number].cancel_due(world);
            while self.clients[number].may_submit() && self.clients[number].next_submit_at <= now {
                self.take_turn(options, world, number);
            }

            // Few requests are bundles, so aim at the moments when one has just left.
            let client = &mut self.clients[number];
            let bundles_sent = world.client(number).counters().bundles_sent;
            if std::mem::replace(&mut client.bundles_sent, bundles_sent) < bundles_sent {
                client.lose_patience(now, 0, 3);
            }
        }

        if let Some(reader) = &mut self.local_reader {
            reader.act(world, &self.plan, &self.logs, &self.operations);
        }
    }

    fn observe_cluster(&mut self, options: &Options, world: &World) {
        if options.operator.settings
            && let Some(leader) = world.leader().and_then(|id| world.node(id))
        {
            let settings = leader.consensus().log().settings();
            self.cache_bytes_min = self.cache_bytes_min.min(settings.sessions.cache_bytes_max);
            self.sessions.limit_messages(settings.reply_max);
        }

        if self.version < self.plan.new.version() {
            self.version = (1..=world.hosts())
                .filter_map(|id| world.applier(id))
                .map(|applier| applier.settings().service_version())
                .fold(self.version, u32::max);
            for client in &mut self.clients {
                client.state.version = self.version;
            }
        }
    }

    /// Submits extra operations beyond the clients' pipelines. Each is sent immediately, so that it
    /// gets its own entry instead of being bundled.
    pub(super) fn burst(&mut self, options: &Options, world: &mut World) {
        for number in (options.sessionless_clients()..self.clients.len())
            .cycle()
            .take(TAIL_OPERATIONS)
        {
            self.clients[number].operations_left += 1;
            self.submit(options, world, number, options.workload.think, None);
            world.client_mut(number).drive();
        }
    }

    /// Gives a few more operations to the clients that are about to run out of them.
    pub(super) fn top_up(&mut self) {
        for client in &mut self.clients {
            client.operations_left = client.operations_left.max(TOP_UP_OPERATIONS);
        }
    }

    fn take_turn(&mut self, options: &Options, world: &mut World, number: usize) {
        let client = &mut self.clients[number];
        let mut count = 1;
        let mut load = 1;
        let mut is_uniform = false;
        if let Some((bundles, rng)) = &mut client.bursts {
            count = rng.random_range(1..=bundles.burst);
            load = bundles.load_factor();
            is_uniform = bundles.is_uniform;
        }
        let count = count
            .min(client.operations_left)
            .min(client.pipeline - client.outstanding.len());

        // Scale the think time so that the workload lasts as long as it would without bursts.
        let think = options.workload.think * count as u32 / load as u32;
        let first = self.operations.len();
        for _ in 0..count {
            let class = match self.operations.get(first) {
                Some(first) if is_uniform && first.is_read => Some(Class::Read),
                Some(_) if is_uniform => Some(Class::Write),
                _ => None,
            };
            self.submit(options, world, number, think, class);
        }
        self.clients[number].lose_patience(world.now(), first, 8);
        self.clients[number].cancel_due(world);
        world.client_mut(number).drive();
    }

    /// Submits an operation, preferably of `class`.
    fn submit(
        &mut self,
        options: &Options,
        world: &mut World,
        number: usize,
        think: Duration,
        class: Option<Class>,
    ) {
        let now = world.now();
        let client = &mut self.clients[number];
        client.operations_left -= 1;
        client.next_submit_at = now + random_delay(&mut client.rng, think);
        if self.needs_sessions && !client.state.has_session {
            return;
        }

        let build = self.plan.build(client.state.age);
        let mut request = if client.state.has_session || self.plan.has_sessionless_writes {
            class
                .and_then(|class| client.generate_of_class(build, class))
                .unwrap_or_else(|| client.generate())
        } else {
            let Some(read) = client.generate_of_class(build, Class::Read) else {
                return;
            };
            read
        };
        client.state.sent += 1;

        let may_oversize = self.plan.has_oversized && client.state.has_session;
        if may_oversize && client.state.details.random_bool(options.workload.oversized) {
            // Nodes must reject this request without executing it.
            let mut padded = request.to_vec();
            padded.resize(padded.len().max(options.limits.request_max + 1), 0);
            request = padded.into();
        }

        let is_mislabeled = client
            .state
            .details
            .random_bool(options.workload.wrong_kinds);
        let cancels = client.rng.random_bool(options.workload.cancels);
        let timeout = random_delay(&mut client.rng, MEAN_CANCEL_DELAY);
        let cancel_at = if cancels {
            now + timeout
        } else {
            Instant::FAR_FUTURE
        };
        let class = match build.class_of(&request) {
            Class::Read if is_mislabeled => Class::Write,
            Class::Write if is_mislabeled => Class::Read,
            class => class,
        };
        // A client at its limits drops the operation.
        _ = self.send(world, number, (class, true), request, cancel_at);
    }

    /// Submits a request for the steady-state check. Returns `false` if the client can't or mustn't
    /// send one of this class, and an error if it's at its limits.
    pub(super) fn probe(
        &mut self,
        world: &mut World,
        number: usize,
        class: Class,
    ) -> Result<bool, SubmitError> {
        world.wait_for_backoff(number);
        let client = &mut self.clients[number];
        let is_unsafe =
            class == Class::Write && !self.plan.has_sessionless_writes || self.needs_sessions;
        if is_unsafe && !client.state.has_session {
            return Ok(false);
        }

        let build = self.plan.build(client.state.age);
        let request = match self.plan.probe {
            Some(probe) => Some(probe(class)),
            None => client.generate_of_class(build, class),
        };
        let Some(request) = request else {
            return Ok(false);
        };

        let sent = self.send(world, number, (class, false), request, Instant::FAR_FUTURE);
        world.client_mut(number).drive();
        sent.map(|()| true)
    }

    /// Queues and records an operation, which is sent when the client is next driven. One that
    /// measures how fast the cluster answers must not wait for news.
    fn send(
        &mut self,
        world: &mut World,
        number: usize,
        (class, may_wait): (Class, bool),
        request: Bytes,
        cancel_at: Instant,
    ) -> Result<(), SubmitError> {
        if let Some(what) = self.find_class_mismatch(number, &request) {
            world.report(Violation::UpgradeUnsafe { what });
        }
        let client = &mut self.clients[number];
        let is_ordered = client.order.is_some() && class == Class::Write;
        if is_ordered {
            world.client_mut(number).set_ordered();
        }
        let waiting = (client.subscriber.as_mut())
            .filter(|_| class == Class::Read && may_wait)
            .and_then(|subscriber| subscriber.next(&request));
        let ticket = (world.client_mut(number)).enqueue_as(class, request.clone(), waiting)?;

        let pending = Outstanding {
            is_ordered,
            operation_index: self.operations.len(),
            cancel_at,
        };
        client.outstanding.insert(ticket, pending);
        self.operations.push(Operation {
            client: number,
            has_session: client.state.has_session,
            age: client.state.age,
            version: self.version,
            is_read: self.plan.build(client.state.age).class_of(&request) == Class::Read,
            request,
            submitted_at: world.now(),
            end: None,
            index: None,
            receipt: None,
        });
        Ok(())
    }

    /// Returns whether the nodes treat a client's read as a write, as they do with anything that
    /// they can't decode.
    pub(super) fn is_ordered_read(&self, operation: &Operation) -> bool {
        operation.is_read
            && self.plan.new.classifier()(self.version, &operation.request) != Class::Read
    }

    /// Reports a request that the two binaries classify differently while both may receive it.
    fn find_class_mismatch(&self, number: usize, request: &Bytes) -> Option<String> {
        let old = self.plan.old.as_ref()?;
        if !self.plan.is_before_change(self.version) {
            return None;
        }
        // Both binaries refuse a request that the old one can't decode, whatever its class.
        if old.is_typed() && !old.can_decode(request) {
            return None;
        }

        let classes = [old, &self.plan.new].map(|build| build.classifier()(self.version, request));
        if classes[0] == classes[1] {
            return None;
        }

        let [before, after] = classes.map(|class| match class {
            Class::Read => "read",
            Class::Write => "write",
        });
        let build = self.plan.build(self.clients[number].state.age);
        Some(format!(
            "`{}` is a {before} in the old binary, but a {after} in the new one\n  The leader's \
             binary decides whether all nodes execute a request. Keep its class, and add another \
             request for the new behavior.",
            build.request_text(request)
        ))
    }

    /// Records an operation's outcome, and starts its client's think time.
    pub(super) fn complete(
        &mut self,
        options: &Options,
        world: &mut World,
        number: usize,
        at: Instant,
        completion: Completion,
    ) {
        let client = &mut self.clients[number];
        let Some(pending) = client.outstanding.remove(&completion.ticket) else {
            return;
        };

        let rests = client.rng.random_bool(options.sessions.rests);
        let think = if rests {
            options.sessions.expiry * 2
        } else {
            options.workload.think
        };
        client.next_submit_at = client
            .next_submit_at
            .max(at + random_delay(&mut client.rng, think));
        if let Outcome::Ok(reply) = &completion.outcome {
            self.successful_replies += 1;
            client.state.on_reply(&self.plan, reply.clone());
            let operation = &self.operations[pending.operation_index];
            if let Some(subscriber) = client.subscriber.as_mut().filter(|_| operation.is_read) {
                let index = completion.entry_index.unwrap_or(0);
                subscriber.record(operation.request.clone(), (index, reply.clone()));
            }
        }

        let len = self.operations[pending.operation_index].request.len();
        if self.is_unjustified(options, &completion.outcome, len) {
            self.invalid_reply.get_or_insert_with(|| {
                let outcome: String = format!("{:02x?}", completion.outcome)
                    .chars()
                    .take(200)
                    .collect();
                format!("client {number} sent {len} bytes, and received {outcome}")
            });
        }

        let operation = &mut self.operations[pending.operation_index];
        // Other replies may refer to an entry that executed nothing.
        let is_executed = matches!(
            completion.outcome,
            Outcome::Ok(_) | Outcome::ServiceError(_)
        );
        // A direct copy of a read may execute after the bundle that contains it.
        let produced_reply = |index: &u64| {
            let is_received = |answer: &CallResult| match (answer, &completion.outcome) {
                (CallResult::Reply(given), Outcome::Ok(received)) => given == received,
                (_, outcome) => !matches!(outcome, Outcome::Ok(_)),
            };
            self.logs.all().iter().any(|log| {
                lock(log)
                    .answers(*index, &operation.request)
                    .any(|(_, answer)| is_received(answer))
            })
        };
        let in_bundle = world
            .client_mut(number)
            .index_in_bundle(&completion)
            .filter(|index| !operation.is_read || produced_reply(index));
        operation.index = match completion.entry_index {
            Some(index) if is_executed => {
                Some(in_bundle.unwrap_or_else(|| world.checkers().numbers().last_number_at(index)))
            }
            _ => None,
        };
        operation.receipt = receipt(world, number, &completion);
        if pending.is_ordered
            && !operation.is_read
            && let Some(order) = &mut self.clients[number].order
            && let (Some(receipt), Some(index)) = (&operation.receipt, operation.index)
            && let Err(what) = order.record(receipt.session, completion.ticket, index)
        {
            world.report(Violation::OrderBroken {
                client: number,
                what,
            });
        }
        operation.end = Some((at, completion.outcome));
    }

    /// Returns whether `outcome` is impossible for a `len`-byte request in this run.
    fn is_unjustified(&self, options: &Options, outcome: &Outcome, len: usize) -> bool {
        let request_max = options.limits.request_max;
        match outcome {
            Outcome::Ok(_)
            | Outcome::ServiceError(_)
            | Outcome::NotExecuted(NotExecuted::Refused(_)) => len > request_max,
            Outcome::ClusterReplaced => true,
            Outcome::TooLarge { limit } => len <= request_max || *limit != request_max,
            Outcome::ReplyGone => self.cache_bytes_min >= ENOUGH_FOR_ALL_REPLIES,
            // Another node may still order the request.
            Outcome::NotExecuted(NotExecuted::Dropped) => {
                options.cluster.mode != Mode::Unreplicated && !options.has_frontend()
            }
            Outcome::Expired
            | Outcome::Unknown
            | Outcome::NotExecuted(
                NotExecuted::NeverSent
                | NotExecuted::Overloaded
                | NotExecuted::EarlierWriteFailed
                | NotExecuted::Key(_),
            ) => false,
        }
    }
}

/// Returns what the application of `client` can tell about an operation, if that was sent in a
/// session.
fn receipt(world: &mut World, client: usize, completion: &Completion) -> Option<Receipt> {
    let session = world.client_mut(client).session_of(completion.ticket)?;
    let endpoint = world.client(client);
    let now = world.local_now(Party::Client(client));
    let executed = match endpoint.result(now, completion.outcome.clone()) {
        Ok(_) => Executed::Yes,
        Err(error) => error.executed(),
    };
    let numbers = world.checkers().numbers();
    Some(Receipt {
        session,
        executed,
        position: numbers.last_number_at(endpoint.position().index()),
    })
}
