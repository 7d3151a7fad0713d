//! A cluster whose clients offer one load after another.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_core::{Mode, Term};
use r2p2::Instant;
use r2p2::client::{Class, NotExecuted, Outcome, Ticket};

use rand::Rng;
use rand::rngs::SmallRng;

use super::measurement::{Measurement, OK, Operation};
use super::{SHORT, Setup};
use simulator::recording::outcome_name;
use simulator::registers::Request;
use simulator::streams::stream;
use simulator::{Flight, Party, Registers, World, bundles};

/// Byte offset of the operation's number in the body of a request.
const NUMBER_AT: usize = SHORT - 8;

/// Number of clients that open their sessions at the same time.
const OPENED_AT_ONCE: usize = 32;

/// Number of consecutive intervals with prompt replies after which the cluster counts as recovered
/// from an overload.
const NORMAL_INTERVALS: usize = 3;

/// Decides when the clients of a flow submit operations.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Pace {
    /// An open loop with this total number of operations per second, each from a random client.
    Rate(f64),
    /// A closed loop with this total number of operations in flight, spread evenly over the
    /// clients.
    InFlight(usize),
}

/// A stream of requests of one class and size, sent by a range of clients.
#[derive(Clone, PartialEq, Debug)]
pub struct Flow {
    /// Numbers of the clients that send this flow. They may take part in other flows too.
    pub clients: Range<usize>,
    /// Whether the requests read or write.
    pub class: Class,
    /// Length of a request in bytes, at least [`SHORT`].
    pub len: usize,
    /// Length of the reply to a read in bytes, if it is above 8.
    pub reply_len: u32,
    /// When the clients submit.
    pub pace: Pace,
}

/// A running cluster, with the record of all operations of its clients.
#[derive(Debug)]
pub struct Experiment {
    world: World,
    rng: SmallRng,
    /// All operations in the order of their submission. The network notes when each is first sent.
    operations: Rc<RefCell<Vec<Operation>>>,
    /// For each client, its unfinished operations: the index in `operations`, by ticket.
    unfinished: Vec<BTreeMap<Ticket, usize>>,
    first_term: Term,
}

impl Experiment {
    /// Starts the cluster, and returns when it has a leader and all clients have their sessions.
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
        let operations: Rc<RefCell<Vec<Operation>>> = Rc::default();
        let rng = stream(setup.world.seed, "offered load", 0);
        let unfinished = vec![BTreeMap::new(); clients];
        let mut new = Self {
            world,
            rng,
            operations: Rc::clone(&operations),
            unfinished,
            first_term: 0,
        };
        new.first_term = new.term();
        for first in (0..clients).step_by(OPENED_AT_ONCE) {
            let some = first..clients.min(first + OPENED_AT_ONCE);
            for client in some.clone() {
                new.world
                    .network_mut()
                    .set_distance(Party::Client(client), setup.client_distance);
                new.world
                    .client_mut(client)
                    .submit(Class::Read, Request::Get(0).encode());
            }
            for client in some {
                new.world.run_until(setup.world.client.timeout, |world| {
                    world.clients().has_completions_of(client)
                });
                new.world.client_mut(client).take_completions();
            }
        }
        // The requests for sessions must not overload the cluster before the experiment begins.
        for id in 1..=new.world.hosts() {
            let settings = new.world.host_mut(id).settings_mut();
            (settings.datagram_time, settings.service_time) =
                (setup.datagram_time, setup.service_time);
        }
        new.world.network_mut().lose_when(move |flight| {
            for number in numbers_in(flight) {
                if let Some(operation) = operations.borrow_mut().get_mut(number) {
                    operation.sent = operation.sent.min(flight.at);
                }
            }
            false
        });
        new
    }

    /// Returns the simulated world: the cluster, its clients and the network.
    pub fn world(&self) -> &World {
        &self.world
    }

    /// Returns the simulated world, for example to inject a fault. Calling
    /// [`heal`](simulator::world::NetworkMut::heal) would stop the recording of the times at which
    /// operations are sent.
    pub fn world_mut(&mut self) -> &mut World {
        &mut self.world
    }

    /// Lets the clients send `flows` for `time`, and returns that span. Each flow continues the
    /// flow that had the same index in the previous call.
    pub fn offer(&mut self, flows: &[Flow], time: Duration) -> Range<Instant> {
        let span = self.world.now()..self.world.now() + time;
        let mut due: Vec<Instant> = flows
            .iter()
            .enumerate()
            .map(|(at, flow)| self.begin(at, flow))
            .collect();
        while self.world.now() < span.end && self.world.observer().violation().is_none() {
            let next = due.iter().copied().fold(span.end, Instant::min);
            while !self.world.clients().has_completions() && self.world.step(next) {}
            self.take_completions(flows);
            for (at, flow) in flows.iter().enumerate() {
                if due[at] <= self.world.now() {
                    let client = self.rng.random_range(flow.clients.clone());
                    self.submit(client, at, flow);
                    self.end_turn(client);
                    due[at] = self.next_arrival(flow);
                }
            }
        }
        span
    }

    /// Offers `flow` until every node has the log entries that the most advanced node had 100 ms
    /// earlier. Returns whether that happens within `limit`.
    pub fn catch_up(&mut self, flow: &Flow, limit: Duration) -> bool {
        let ends = |world: &World| {
            Vec::from_iter(
                (1..=world.hosts()).filter_map(|id| Some(world.node(id)?.consensus().log().last())),
            )
        };
        let end = self.world.now() + limit;
        while self.world.now() < end && self.world.observer().violation().is_none() {
            let last = ends(&self.world).into_iter().max();
            self.offer(std::slice::from_ref(flow), Duration::from_millis(100));
            if ends(&self.world).into_iter().min() >= last {
                return true;
            }
        }
        false
    }

    /// Offers `flow` until the cluster is back to normal. Returns how long that took, or `None` if
    /// it takes longer than `limit`.
    ///
    /// An interval is normal if 95 % of its operations are answered within `prompt` after their
    /// submission. Three normal intervals must follow each other.
    pub fn recover(&mut self, flow: &Flow, prompt: Duration, limit: Duration) -> Option<Duration> {
        let for_forty = if let Pace::Rate(rate) = flow.pace {
            Duration::from_secs_f64(40.0 / rate)
        } else {
            prompt
        };
        let interval = Duration::from_millis(50).max(prompt).max(for_forty);
        let mut recovery = Duration::ZERO;
        let mut normal = 0;
        let mut previous = None::<Range<usize>>;
        while normal < NORMAL_INTERVALS {
            let first = self.operations.borrow().len();
            self.offer(std::slice::from_ref(flow), interval);
            let operations = self.operations.borrow();
            // The operations of the previous interval have had their time now.
            let Some(judged) = previous.replace(first..operations.len()) else {
                continue;
            };
            let is_late = |operation: &&Operation| {
                operation.outcome != OK || operation.ended > operation.submitted + prompt
            };
            normal += 1;
            if operations[judged.clone()].iter().filter(is_late).count() * 20 > judged.len() {
                (recovery, normal) = (recovery + interval * normal as u32, 0);
            }
            if recovery > limit {
                return None;
            }
        }
        Some(recovery)
    }

    /// Returns the statistics during `span` for the flow with the index `flow`.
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

    /// Describes an operation that was reported as not executed although its request had been sent,
    /// if there is one. Only a client without a session may report that, after a DROP packet has
    /// refused the request.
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
            "client {client} sent an operation at {sent:?}, and ended it as not executed at \
             {ended:?}"
        ))
    }

    /// Returns the number of terms that have begun after that of the first leader.
    pub fn elections(&self) -> u64 {
        self.term().saturating_sub(self.first_term)
    }

    /// Returns the number of sessions that have expired.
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

    /// Starts the flow with index `at`. For a closed loop, fills the clients' windows. For an open
    /// loop, returns the time of the first operation.
    fn begin(&mut self, at: usize, flow: &Flow) -> Instant {
        if let Pace::InFlight(total) = flow.pace {
            for (place, client) in flow.clients.clone().enumerate().take(total) {
                let is_of_flow =
                    |number: &&usize| self.operations.borrow()[**number].flow as usize == at;
                let present = self.unfinished[client].values().filter(is_of_flow).count();
                (present..(total - place).div_ceil(flow.clients.len()))
                    .for_each(|_| self.submit(client, at, flow));
                self.end_turn(client);
            }
        }
        self.next_arrival(flow)
    }

    /// Draws the time of the next operation. The gaps are uniform, because the platform's logarithm
    /// may differ between machines.
    fn next_arrival(&mut self, flow: &Flow) -> Instant {
        let Pace::Rate(rate) = flow.pace else {
            return Instant::FAR_FUTURE;
        };
        self.world.now() + Duration::from_secs_f64(2.0 * self.rng.random::<f64>() / rate)
    }

    /// Makes a client that bundles operations into one request send its queued operations. A client
    /// without bundles has already sent each operation.
    fn end_turn(&mut self, client: usize) {
        if self.has_bundles() {
            self.world.client_mut(client).drive();
        }
    }

    fn has_bundles(&self) -> bool {
        self.world.config().client.bundle_max > 1
    }

    fn submit(&mut self, client: usize, at: usize, flow: &Flow) {
        let now = self.world.now();
        let number = self.operations.borrow().len();
        let never = Instant::FAR_FUTURE;
        let operation = Operation {
            client: client as u32,
            flow: at as u32,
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
        let submitted =
            self.world
                .client_mut(client)
                .hand_in(Duration::ZERO, flow.class, body.into());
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

    /// Records the operations that have ended, and replaces those of closed loops.
    fn take_completions(&mut self, flows: &[Flow]) {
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
                let at = operation.flow as usize;
                let is_closed = |flow: &&Flow| {
                    matches!(flow.pace, Pace::InFlight(_)) && flow.clients.contains(&client)
                };
                if let Some(flow) = flows.get(at).filter(is_closed) {
                    self.submit(client, at, flow);
                }
            }
            self.end_turn(client);
        }
    }
}

/// Returns the numbers of the operations whose requests begin with this datagram.
fn numbers_in(flight: &Flight<'_>) -> impl Iterator<Item = usize> {
    let is_request = matches!(flight.from, Party::Client(_)) && flight.what == "request";
    let operations = is_request
        .then(|| bundles::operations(flight.packet))
        .into_iter()
        .flatten();
    operations
        .filter(|(header, body)| header.first && Request::decode(body).is_some())
        .filter_map(|(_, body)| {
            u64::from_be_bytes(body.get(NUMBER_AT..SHORT)?.try_into().ok()?)
                .try_into()
                .ok()
        })
}
