//! Offers a sequence of loads to a simulated cluster.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_core::{Mode, Term};
use r2p2::Instant;
use r2p2::client::{Class, NotExecuted, Outcome, Ticket};

use rand::RngExt;
use rand::rngs::SmallRng;

use super::measurement::{Measurement, OK, Operation};
use super::{SHORT, Setup};
use simulator::recording::outcome_name;
use simulator::registers::Request;
use simulator::streams::stream;
use simulator::{Flight, Party, Registers, World, bundles};

/// Offset of the operation's number in a request body.
const NUMBER_AT: usize = SHORT - 8;

/// How many clients open their sessions concurrently.
const OPENED_AT_ONCE: usize = 32;

/// Consecutive intervals with prompt replies that count as a recovery.
const NORMAL_INTERVALS: usize = 3;

/// When a flow's clients submit operations.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Pace {
    /// An open loop with this many operations per second in total, each from a random client.
    Rate(f64),
    /// A closed loop with this many operations in flight, spread evenly over the clients.
    InFlight(usize),
}

/// A stream of requests of one class and size, sent by a range of clients.
#[derive(Clone, PartialEq, Debug)]
pub struct Flow {
    /// The clients that send this flow. Flows may overlap.
    pub clients: Range<usize>,
    /// Whether the requests read or write.
    pub class: Class,
    /// Request size in bytes, at least [`SHORT`].
    pub len: usize,
    /// Size of a read's reply in bytes, if above 8.
    pub reply_len: u32,
    /// When the clients submit.
    pub pace: Pace,
}

/// A running cluster that records all of its clients' operations.
#[derive(Debug)]
pub struct Experiment {
    world: World,
    rng: SmallRng,
    /// In submission order. Shared with a network hook, which records when each is first sent.
    operations: Rc<RefCell<Vec<Operation>>>,
    /// Maps each client's pending tickets to indices into `operations`.
    unfinished: Vec<BTreeMap<Ticket, usize>>,
    first_term: Term,
}

impl Experiment {
    /// Starts the cluster, and runs it until it has a leader and all clients have sessions.
    pub fn new(setup: &Setup) -> Self {
        let mut world = World::new(setup.world.clone(), Registers::default);
        let clients = setup.world.clients;
        let leader = if setup.world.node.mode == Mode::Unreplicated {
            1
        } else {
            world.elect()
        };
        for id in (1..=world.hosts()).filter(|id| *id != leader) {
            world
                .network_mut()
                .set_distance(Party::Node(id), setup.follower_distance);
        }

        let mut experiment = Self {
            world,
            rng: stream(setup.world.seed, "offered load", 0),
            operations: Rc::default(),
            unfinished: vec![BTreeMap::new(); clients],
            first_term: 0,
        };
        experiment.first_term = experiment.term();
        experiment.open_sessions(setup);

        // Only limit the capacity now, so that opening the sessions can't overload the cluster.
        for id in 1..=experiment.world.hosts() {
            let settings = experiment.world.host_mut(id).settings_mut();
            settings.datagram_time = setup.datagram_time;
            settings.service_time = setup.service_time;
        }
        experiment.record_send_times();
        experiment
    }

    fn open_sessions(&mut self, setup: &Setup) {
        let clients = setup.world.clients;
        for first in (0..clients).step_by(OPENED_AT_ONCE) {
            let batch = first..clients.min(first + OPENED_AT_ONCE);
            for client in batch.clone() {
                self.world
                    .network_mut()
                    .set_distance(Party::Client(client), setup.client_distance);
                self.world
                    .client_mut(client)
                    .submit(Class::Read, Request::Get(0).encode());
            }
            for client in batch {
                self.world.run_until(setup.world.client.timeout, |world| {
                    world.clients().has_completions_of(client)
                });
                self.world.client_mut(client).take_completions();
            }
        }
    }

    /// Observes the requests through a loss rule that never drops anything.
    fn record_send_times(&mut self) {
        let operations = Rc::clone(&self.operations);
        self.world.network_mut().lose_when(move |flight| {
            for number in numbers_in(flight) {
                if let Some(operation) = operations.borrow_mut().get_mut(number) {
                    operation.sent = operation.sent.min(flight.at);
                }
            }
            false
        });
    }

    /// Returns the simulated world.
    pub fn world(&self) -> &World {
        &self.world
    }

    /// Returns the simulated world, for example to inject a fault.
    ///
    /// Avoid [`heal`](simulator::world::NetworkMut::heal), which removes the hook that records send
    /// times.
    pub fn world_mut(&mut self) -> &mut World {
        &mut self.world
    }

    /// Sends `flows` for `time`, and returns that span. Each flow continues the one at the same
    /// index in the previous call.
    pub fn offer(&mut self, flows: &[Flow], time: Duration) -> Range<Instant> {
        let span = self.world.now()..self.world.now() + time;
        let mut due: Vec<Instant> = flows
            .iter()
            .enumerate()
            .map(|(index, flow)| self.start_flow(index, flow))
            .collect();

        while self.world.now() < span.end && self.world.observer().violation().is_none() {
            let next = due.iter().copied().fold(span.end, Instant::min);
            while !self.world.clients().has_completions() && self.world.step(next) {}
            self.handle_completions(flows);
            for (index, flow) in flows.iter().enumerate() {
                if due[index] <= self.world.now() {
                    let client = self.rng.random_range(flow.clients.clone());
                    self.submit(client, index, flow);
                    self.end_turn(client);
                    due[index] = self.next_arrival(flow);
                }
            }
        }
        span
    }

    /// Offers `flow` until no node's log is more than 100 ms behind. Returns `false` if that takes
    /// longer than `limit`.
    pub fn catch_up(&mut self, flow: &Flow, limit: Duration) -> bool {
        let last_indices = |world: &World| {
            Vec::from_iter(
                (1..=world.hosts()).filter_map(|id| Some(world.node(id)?.consensus().log().last())),
            )
        };
        let end = self.world.now() + limit;
        while self.world.now() < end && self.world.observer().violation().is_none() {
            let last = last_indices(&self.world).into_iter().max();
            self.offer(std::slice::from_ref(flow), Duration::from_millis(100));
            if last_indices(&self.world).into_iter().min() >= last {
                return true;
            }
        }
        false
    }

    /// Offers `flow` until the cluster recovers, and returns how long that took, or `None` if
    /// longer than `limit`.
    ///
    /// Recovery means three consecutive intervals in which 95 % of the operations are answered
    /// within `prompt` of their submission.
    pub fn recover(&mut self, flow: &Flow, prompt: Duration, limit: Duration) -> Option<Duration> {
        let forty_operations = match flow.pace {
            Pace::Rate(rate) => Duration::from_secs_f64(40.0 / rate),
            Pace::InFlight(_) => prompt,
        };
        let interval = Duration::from_millis(50).max(prompt).max(forty_operations);
        let mut recovery = Duration::ZERO;
        let mut normal = 0;
        let mut previous = None::<Range<usize>>;
        while normal < NORMAL_INTERVALS {
            let first = self.operations.borrow().len();
            self.offer(std::slice::from_ref(flow), interval);
            let operations = self.operations.borrow();
            // Check the previous interval, whose operations have now had time to complete.
            let Some(judged) = previous.replace(first..operations.len()) else {
                continue;
            };
            let is_late = |operation: &&Operation| {
                operation.outcome != OK || operation.ended > operation.submitted + prompt
            };
            normal += 1;
            if operations[judged.clone()].iter().filter(is_late).count() * 20 > judged.len() {
                recovery += interval * normal as u32;
                normal = 0;
            }
            if recovery > limit {
                return None;
            }
        }
        Some(recovery)
    }

    /// Returns the statistics of the flow at index `flow` during `span`.
    pub fn measure(&self, span: &Range<Instant>, flow: usize) -> Measurement {
        let operations = self.operations.borrow();
        Measurement::new(
            operations
                .iter()
                .filter(|operation| operation.flow as usize == flow),
            span,
            self.world.now(),
        )
    }

    /// Describes an operation that was sent but reported as not executed, if there is one.
    ///
    /// Only a sessionless client may report that, after a DROP packet rejected its request.
    pub fn sent_but_not_executed(&self) -> Option<String> {
        let operations = self.operations.borrow();
        let refused = outcome_name(&Outcome::NotExecuted(NotExecuted::NeverSent));
        let Operation {
            client,
            sent,
            ended,
            ..
        } = operations.iter().find(|operation| {
            operation.outcome == refused && operation.sent < Instant::FAR_FUTURE
        })?;
        Some(format!(
            "client {client} sent an operation at {sent:?}, but reported it as not executed at \
             {ended:?}"
        ))
    }

    /// Returns the number of terms since the first leader's.
    pub fn elections(&self) -> u64 {
        self.term().saturating_sub(self.first_term)
    }

    /// Returns the number of expired sessions.
    pub fn expired_sessions(&self) -> u64 {
        let appliers = (1..=self.world.hosts()).filter_map(|id| self.world.applier(id));
        appliers
            .map(|applier| applier.sessions().counters().expired)
            .max()
            .unwrap_or(0)
    }

    fn term(&self) -> Term {
        let nodes = (1..=self.world.hosts()).filter_map(|id| self.world.node(id));
        nodes.map(|node| node.consensus().term()).max().unwrap_or(0)
    }

    /// Fills the clients' windows for a closed loop, and returns the time of the next arrival.
    fn start_flow(&mut self, index: usize, flow: &Flow) -> Instant {
        if let Pace::InFlight(total) = flow.pace {
            for (position, client) in flow.clients.clone().enumerate().take(total) {
                let is_in_flow =
                    |number: &&usize| self.operations.borrow()[**number].flow as usize == index;
                let in_flight = self.unfinished[client].values().filter(is_in_flow).count();
                let window = (total - position).div_ceil(flow.clients.len());
                for _ in in_flight..window {
                    self.submit(client, index, flow);
                }
                self.end_turn(client);
            }
        }
        self.next_arrival(flow)
    }

    /// Gaps are uniform rather than exponential, because `ln` may differ between platforms.
    fn next_arrival(&mut self, flow: &Flow) -> Instant {
        let Pace::Rate(rate) = flow.pace else {
            return Instant::FAR_FUTURE;
        };
        self.world.now() + Duration::from_secs_f64(2.0 * self.rng.random::<f64>() / rate)
    }

    /// Flushes a client's bundle. Without bundles, `submit` has already sent each operation.
    fn end_turn(&mut self, client: usize) {
        if self.has_bundles() {
            self.world.client_mut(client).drive();
        }
    }

    fn has_bundles(&self) -> bool {
        self.world.config().client.bundle_max > 1
    }

    fn submit(&mut self, client: usize, index: usize, flow: &Flow) {
        let now = self.world.now();
        let number = self.operations.borrow().len();
        let never = Instant::FAR_FUTURE;
        let operation = Operation {
            client: client as u32,
            flow: index as u32,
            submitted: now,
            sent: never,
            ended: never,
            outcome: "",
        };
        self.operations.borrow_mut().push(operation);

        let register = number as u64 % 64;
        let request = if flow.class == Class::Read {
            Request::Get(u64::from(flow.reply_len) << 32 | register)
        } else {
            Request::Add(register, 1)
        };
        let mut body = vec![0; flow.len.max(SHORT)];
        let request = request.encode();
        body[..request.len()].copy_from_slice(&request);
        body[NUMBER_AT..SHORT].copy_from_slice(&(number as u64).to_be_bytes());

        let submitted = self
            .world
            .client_mut(client)
            .enqueue(flow.class, body.into());
        if !self.has_bundles() {
            self.world.client_mut(client).drive();
        }
        match submitted {
            Ok(ticket) => _ = self.unfinished[client].insert(ticket, number),
            Err(_) => {
                self.operations.borrow_mut()[number] = Operation {
                    ended: now,
                    outcome: "full",
                    ..operation
                }
            }
        }
    }

    /// Records completed operations, and refills closed loops.
    fn handle_completions(&mut self, flows: &[Flow]) {
        while let Some(client) = self.world.clients().first_with_completions() {
            for (ended, completion) in self.world.client_mut(client).take_completions() {
                let Some(number) = self.unfinished[client].remove(&completion.ticket) else {
                    continue;
                };
                let operation = self.operations.borrow()[number];
                let outcome = outcome_name(&completion.outcome);
                self.operations.borrow_mut()[number] = Operation {
                    ended,
                    outcome,
                    ..operation
                };
                let index = operation.flow as usize;
                let is_closed_loop = |flow: &&Flow| {
                    matches!(flow.pace, Pace::InFlight(_)) && flow.clients.contains(&client)
                };
                if let Some(flow) = flows.get(index).filter(is_closed_loop) {
                    self.submit(client, index, flow);
                }
            }
            self.end_turn(client);
        }
    }
}

/// Returns the numbers of the operations whose first packet is in this datagram.
fn numbers_in(flight: &Flight<'_>) -> impl Iterator<Item = usize> {
    let is_request = matches!(flight.from, Party::Client(_)) && flight.what == "request";
    let operations = if is_request {
        Some(bundles::operations(flight.packet))
    } else {
        None
    };
    operations
        .into_iter()
        .flatten()
        .filter(|(header, body)| header.first && Request::decode(body).is_some())
        .filter_map(|(_, body)| {
            let number = body.get(NUMBER_AT..SHORT)?.try_into().ok()?;
            usize::try_from(u64::from_be_bytes(number)).ok()
        })
}
