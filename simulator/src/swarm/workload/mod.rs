//! Operations of the clients in a run, and their outcomes.

mod local_reads;
mod sessions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::{Class, Mode};
use r2p2::Instant;
use r2p2::client::{Completion, NotExecuted, Outcome, SubmitError, Ticket};
use rand::Rng;
use rand::rngs::SmallRng;

use self::local_reads::LocalReader;
use self::sessions::Sessions;
use super::options::{Bundles, ENOUGH_FOR_ALL_REPLIES, Options, wait};
use super::service::age::Age;
use super::service::executed::{Logs, lock};
use super::service::operation::Operation;
use super::service::plan::{Generator, Plan, SimulatedClient};
use crate::World;
use crate::checkers::Violation;
use crate::probe::CallResult;
use crate::streams::stream;

/// Mean time after which a client cancels an operation, if it does.
const TIMEOUT: Duration = Duration::from_millis(5);

/// Number of extra operations that all clients together send to a leader that is cut off, to give
/// it a long uncommitted log tail.
const TAIL_OPERATIONS: usize = 48;

/// All clients of a run.
pub(super) struct Workload {
    plan: Arc<Plan>,
    /// The record of the entries that the replicas have executed.
    pub(super) logs: Logs,
    pub(super) sessions: Sessions,
    clients: Vec<ClientWork>,
    local_reader: Option<LocalReader>,
    /// All operations, in the order of their submission.
    pub(super) operations: Vec<Operation>,
    /// The highest version of the service that a replica has put into force.
    version: u32,
    /// Whether sessionless clients send nothing, because the run's upgrade changes the service's
    /// interface. Nodes could not tell for which interface their requests are meant.
    needs_sessions: bool,
    /// The lowest limit of the cached replies that the cluster has had, in bytes.
    cache_bytes_min: usize,
    /// Number of operations that ended with a successful reply.
    pub(super) answered: u64,
    /// Description of the first outcome that refuses an operation, or loses its reply, without a
    /// valid reason.
    pub(super) invalid_reply: Option<String>,
}

struct ClientWork {
    rng: SmallRng,
    generator: Generator,
    state: SimulatedClient,
    left: usize,
    /// Maximum number of operations in flight.
    pipeline: usize,
    /// If the client submits in bursts: the bundle options, and the generator that draws the size
    /// of each burst.
    bursts: Option<(Bundles, SmallRng)>,
    next: Instant,
    /// Operations in flight, each with its index in `Workload::operations` and the time at which
    /// the client cancels it.
    outstanding: BTreeMap<Ticket, (usize, Instant)>,
}

/// Returns the program of a client. With an upgrade, about half of the clients are old.
pub(super) fn age_of_client(options: &Options, number: usize) -> Age {
    let is_old = options.upgrades() && stream(options.seed, "old client", number as u64).random();
    if is_old { Age::Old } else { Age::New }
}

impl Workload {
    pub(super) fn new(options: &Options, plan: Arc<Plan>, logs: Logs) -> Self {
        let version = plan.first_version();
        let clients = (0..options.clients.count())
            .map(|number| {
                (
                    number,
                    age_of_client(options, number),
                    options
                        .clients
                        .bundles
                        .filter(|_| number >= options.without_sessions()),
                )
            })
            .map(|(number, age, bundles)| ClientWork {
                rng: match number.checked_sub(options.clients.plain) {
                    None => stream(options.seed, "plain client", number as u64),
                    Some(number) => stream(options.seed, "client's work", number as u64),
                },
                generator: plan.generator(age, options, number),
                state: SimulatedClient {
                    number,
                    has_session: number >= options.without_sessions(),
                    age,
                    version,
                    sent: 0,
                    last_reply: None,
                    details: stream(options.seed, "details", number as u64),
                },
                left: options.workload.operations * bundles.map_or(1, Bundles::load),
                pipeline: options
                    .workload
                    .pipeline
                    .max(bundles.map_or(1, |bundles| bundles.burst)),
                bursts: bundles
                    .map(|bundles| (bundles, stream(options.seed, "bursts", number as u64))),
                next: Instant::ZERO,
                outstanding: BTreeMap::new(),
            })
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
            answered: 0,
            invalid_reply: None,
        }
    }

    /// Returns the number of operations that may have been executed.
    pub(super) fn executed_count(&self) -> u64 {
        self.operations
            .iter()
            .filter(|operation| !operation.is_refused())
            .count() as u64
    }

    /// Returns when a client must act next.
    pub(super) fn next(&self) -> Instant {
        let submits = self
            .clients
            .iter()
            .filter(|client| client.left > 0 && client.outstanding.len() < client.pipeline)
            .map(|client| client.next);
        let cancels = self
            .clients
            .iter()
            .flat_map(|client| client.outstanding.values().map(|(_, at)| *at));
        submits.chain(cancels).min().unwrap_or(Instant::FAR_FUTURE)
    }

    /// Returns the number of operations in flight that will end by themselves: those with a
    /// session, and all behind a router.
    pub(super) fn outstanding(&self, options: &Options) -> usize {
        let counts = |client: &&ClientWork| client.state.has_session || options.router().is_some();
        self.clients
            .iter()
            .filter(counts)
            .map(|client| client.outstanding.len())
            .sum()
    }

    /// Ends the fault phase. Clients with sessions submit `more` further operations each.
    /// Sessionless clients stop and cancel their operations, because their requests are not
    /// retransmitted.
    pub(super) fn finish(&mut self, world: &mut World, more: usize) {
        for (number, client) in self.clients.iter_mut().enumerate() {
            client.left = if client.state.has_session { more } else { 0 };
            client.next = world.now();
            for (&ticket, (_, cancel_at)) in &mut client.outstanding {
                *cancel_at = Instant::FAR_FUTURE;
                if !client.state.has_session {
                    world.client_mut(number).cancel(ticket);
                }
            }
        }
    }

    /// Checks what has happened in the sessions since the last call.
    pub(super) fn check_sessions(&mut self, options: &Options, world: &mut World) {
        if let Err(violation) = self.sessions.check(options, world, &self.logs) {
            world.report(violation);
        }
    }

    /// Processes completions, then cancels and submits all operations that are due.
    pub(super) fn act(&mut self, options: &Options, world: &mut World) {
        let now = world.now();
        self.check_sessions(options, world);
        if let Some(leader) = world
            .leader()
            .and_then(|id| world.node(id))
            .filter(|_| options.operator.settings)
        {
            let settings = leader.consensus().log().settings();
            self.cache_bytes_min = self.cache_bytes_min.min(settings.sessions.cache_bytes_max);
            self.sessions.limit_messages(settings.reply_max);
        }
        if self.version < self.plan.new.version() {
            let appliers = (1..=world.hosts()).filter_map(|id| world.applier(id));
            self.version = appliers
                .map(|applier| applier.settings().service_version())
                .fold(self.version, u32::max);
            self.clients
                .iter_mut()
                .for_each(|client| client.state.version = self.version);
        }
        for number in 0..self.clients.len() {
            for (at, completion) in world.client_mut(number).take_completions() {
                self.ended(options, world, number, at, completion);
                // A further operation waits until the session has ended, so the run does too.
                let client = &mut self.clients[number];
                if client.left > 0 && client.state.details.random_bool(options.sessions.closes) {
                    if options.sessions.abandons {
                        world.client_mut(number).abandon()
                    } else {
                        world.client_mut(number).close()
                    }
                }
            }
            for (&ticket, (_, cancel_at)) in &mut self.clients[number].outstanding {
                if *cancel_at <= now {
                    *cancel_at = Instant::FAR_FUTURE;
                    world.client_mut(number).cancel(ticket);
                }
            }
            while self.clients[number].left > 0
                && self.clients[number].next <= now
                && self.clients[number].outstanding.len() < self.clients[number].pipeline
            {
                self.take_turn(options, world, number);
            }
        }
    }

    /// Lets the application on some node make local reads, if the run has any.
    pub(super) fn read_locally(&mut self, world: &mut World) {
        if let Some(reader) = &mut self.local_reader {
            reader.act(world, &self.plan, &self.operations);
        }
    }

    /// Lets each client with a session submit extra operations, beyond its usual number in flight.
    /// Each operation is sent at once, so that it is not bundled and gets an entry of its own.
    pub(super) fn burst(&mut self, options: &Options, world: &mut World) {
        for number in (options.without_sessions()..self.clients.len())
            .cycle()
            .take(TAIL_OPERATIONS)
        {
            self.clients[number].left += 1;
            self.submit(options, world, number, (options.workload.think, None));
            world.client_mut(number).drive();
        }
    }

    /// Lets a client submit one operation, or a burst of them.
    fn take_turn(&mut self, options: &Options, world: &mut World, number: usize) {
        let ClientWork {
            bursts,
            left,
            pipeline,
            outstanding,
            ..
        } = &mut self.clients[number];
        let (count, load, is_uniform) = bursts.as_mut().map_or((1, 1, false), |(bundles, rng)| {
            (
                rng.random_range(1..=bundles.burst),
                bundles.load(),
                bundles.is_uniform,
            )
        });
        let count = count.min(*left).min(*pipeline - outstanding.len());
        // The operations last as long as those of a client without bursts.
        let think = options.workload.think * count as u32 / load as u32;
        let first = self.operations.len();
        for _ in 0..count {
            let like = self.operations.get(first).filter(|_| is_uniform);
            let class = like.map(|first| {
                if first.is_read {
                    Class::Read
                } else {
                    Class::Write
                }
            });
            self.submit(options, world, number, (think, class));
        }
        world.client_mut(number).drive();
    }

    /// Lets client `number` submit an operation, if possible of this `class`. The client's next
    /// submission follows after a mean time of `think`.
    fn submit(
        &mut self,
        options: &Options,
        world: &mut World,
        number: usize,
        (think, class): (Duration, Option<Class>),
    ) {
        let now = world.now();
        let may_write = self.plan.has_sessionless_writes;
        let client = &mut self.clients[number];
        client.left -= 1;
        client.next = now + wait(&mut client.rng, think);
        if self.needs_sessions && !client.state.has_session {
            return;
        }
        let build = self.plan.build(client.state.age);
        let request = if client.state.has_session || may_write {
            let drawn = class.and_then(|class| {
                build.draw_kind(
                    class,
                    &mut client.rng,
                    &mut client.state,
                    &mut client.generator,
                )
            });
            drawn.unwrap_or_else(|| (client.generator)(&mut client.rng, &mut client.state))
        } else {
            let drawn = build.draw_kind(
                Class::Read,
                &mut client.rng,
                &mut client.state,
                &mut client.generator,
            );
            let Some(request) = drawn else { return };
            request
        };
        client.state.sent += 1;
        let is_too_long = self.plan.has_oversized && client.state.has_session;
        let request = if is_too_long && client.state.details.random_bool(options.workload.oversized)
        {
            // Nodes must refuse it, and never execute it.
            let mut long = request.to_vec();
            long.resize(long.len().max(options.limits.request_max + 1), 0);
            long.into()
        } else {
            request
        };
        let is_misjudged = client
            .state
            .details
            .random_bool(options.workload.wrong_kinds);
        let cancel = client.rng.random_bool(options.workload.cancels);
        let timeout = wait(&mut client.rng, TIMEOUT);
        let cancel_at = if cancel {
            now + timeout
        } else {
            Instant::FAR_FUTURE
        };
        let class = match (build.class_of(&request), is_misjudged) {
            (Class::Read, false) | (Class::Write, true) => Class::Read,
            (Class::Write, false) | (Class::Read, true) => Class::Write,
        };
        // A client that has reached its limits drops the operation.
        _ = self.send(world, number, class, request, cancel_at);
    }

    /// Submits a request of this class for the steady-state check. Returns false if the client
    /// cannot or may not send such a request.
    ///
    /// # Errors
    /// The client has reached its limits.
    pub(super) fn probe(
        &mut self,
        world: &mut World,
        number: usize,
        class: Class,
    ) -> Result<bool, SubmitError> {
        world.await_pause(number);
        let client = &mut self.clients[number];
        let is_unsafe =
            class == Class::Write && !self.plan.has_sessionless_writes || self.needs_sessions;
        if is_unsafe && !client.state.has_session {
            return Ok(false);
        }
        let build = self.plan.build(client.state.age);
        let request = match self.plan.probe {
            Some(probe) => Some(probe(class)),
            None => build.draw_kind(
                class,
                &mut client.rng,
                &mut client.state,
                &mut client.generator,
            ),
        };
        let Some(request) = request else {
            return Ok(false);
        };
        let sent = self.send(world, number, class, request, Instant::FAR_FUTURE);
        world.client_mut(number).drive();
        sent.map(|()| true)
    }

    /// Hands an operation to a client and records it. The client sends it when it is next driven.
    fn send(
        &mut self,
        world: &mut World,
        number: usize,
        class: Class,
        request: Bytes,
        cancel_at: Instant,
    ) -> Result<(), SubmitError> {
        if let Some(what) = self.classified_differently(number, &request) {
            world.report(Violation::UpgradeUnsafe { what });
        }
        let ticket = world
            .client_mut(number)
            .hand_in(Duration::ZERO, class, request.clone())?;
        let client = &mut self.clients[number];
        client
            .outstanding
            .insert(ticket, (self.operations.len(), cancel_at));
        self.operations.push(Operation {
            client: number,
            has_session: client.state.has_session,
            age: client.state.age,
            version: self.version,
            is_read: self.plan.build(client.state.age).class_of(&request) == Class::Read,
            request,
            call: world.now(),
            end: None,
            index: None,
        });
        Ok(())
    }

    /// Returns whether an operation is a read for its client, but a write for the nodes. Nodes
    /// treat every request that they cannot decode as a write.
    pub(super) fn is_ordered_read(&self, operation: &Operation) -> bool {
        operation.is_read
            && self.plan.new.classifier()(self.version, &operation.request) != Class::Read
    }

    /// Returns an error message if the old and the new program disagree on whether `request` is a
    /// read, while both may receive it.
    fn classified_differently(&self, number: usize, request: &Bytes) -> Option<String> {
        let old = self
            .plan
            .old
            .as_ref()
            .filter(|_| self.plan.is_before_change(self.version))?;
        // Both programs refuse a request that the old service cannot decode, whatever its class is.
        if old.is_typed() && !old.knows(request) {
            return None;
        }
        let classes = [old, &self.plan.new].map(|build| build.classifier()(self.version, request));
        (classes[0] != classes[1]).then(|| {
            let [before, after] = classes.map(|class| {
                if class == Class::Read {
                    "read"
                } else {
                    "write"
                }
            });
            format!(
                "`{}` is a {before} in the old program, but a {after} in the new one\n  The \
                 leader's program decides whether all nodes execute a request. Keep its class, \
                 and add another request for the new behaviour.",
                self.plan
                    .build(self.clients[number].state.age)
                    .request_text(request)
            )
        })
    }

    /// Processes the end of an operation.
    pub(super) fn ended(
        &mut self,
        options: &Options,
        world: &mut World,
        number: usize,
        at: Instant,
        completion: Completion,
    ) {
        let client = &mut self.clients[number];
        let Some((place, _)) = client.outstanding.remove(&completion.ticket) else {
            return;
        };
        let rest = client.rng.random_bool(options.sessions.rests);
        let think = wait(
            &mut client.rng,
            if rest {
                options.sessions.expiry * 2
            } else {
                options.workload.think
            },
        );
        client.next = client.next.max(at + think);
        if let Outcome::Ok(reply) = &completion.outcome {
            self.answered += 1;
            client.state.last_reply = Some(reply.clone());
        }
        let operation = &mut self.operations[place];
        let len = operation.request.len();
        // Refusals and lost replies must have a reason. Replies are compared with the log later.
        let is_wrong = match &completion.outcome {
            Outcome::Ok(_)
            | Outcome::ServiceError(_)
            | Outcome::NotExecuted(NotExecuted::Refused(_)) => len > options.limits.request_max,
            Outcome::ClusterReplaced => true,
            Outcome::TooLarge { limit } => {
                len <= options.limits.request_max || *limit != options.limits.request_max
            }
            Outcome::ReplyGone => self.cache_bytes_min >= ENOUGH_FOR_ALL_REPLIES,
            // Another node may still order the request.
            Outcome::NotExecuted(NotExecuted::Dropped) => {
                options.cluster.mode != Mode::Unreplicated && !options.has_frontend()
            }
            Outcome::Expired
            | Outcome::Unknown
            | Outcome::NotExecuted(
                NotExecuted::NeverSent | NotExecuted::Overloaded | NotExecuted::Key(_),
            ) => false,
        };
        if is_wrong {
            self.invalid_reply.get_or_insert_with(|| {
                let outcome: String = format!("{:02x?}", completion.outcome)
                    .chars()
                    .take(200)
                    .collect();
                format!("client {number} sent {len} bytes, and received {outcome}")
            });
        }
        // Other replies may name an entry that has executed nothing.
        let is_executed = matches!(
            completion.outcome,
            Outcome::Ok(_) | Outcome::ServiceError(_)
        );
        // A direct copy of a read may be executed behind the bundle that has the read.
        let is_from = |index: &u64| {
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
            .number_in_bundle(&completion)
            .filter(|index| !operation.is_read || is_from(index));
        operation.index = completion
            .entry_index
            .filter(|_| is_executed)
            .map(|index| in_bundle.unwrap_or_else(|| world.checkers().numbers().last_of(index)));
        operation.end = Some((at, completion.outcome));
    }
}
