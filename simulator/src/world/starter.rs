//! The process of a node before it runs: the real [start](hovercraft_core::start) on a simulated
//! host.
//!
//! Its requests to the members are datagrams, which meet all faults of the network. The connections
//! of a survey are not: one fails if a partition or the loss of a datagram is in its way, and its
//! answer may be late.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use hovercraft_core::client::{Completion, Contacts, Endpoint, EndpointOutput, Receivers, Recipient};
use hovercraft_core::operator::{Operator, Transport};
use hovercraft_core::start::{self, Account, Answer, Found, Refusal, Start, StartConfig, Startup, Write};
use hovercraft_core::{Addresses, Membership, NodeId};
use r2p2::client::ClientConfig;
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;

/// Time after which a connection without an answer fails, on the clock of a start.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Usual maximum duration of a connection or a write, on the clock of a start.
const SOON: Duration = Duration::from_millis(5);
/// Share of the connections and writes that take up to [`CONNECT_TIMEOUT`].
const SLOW: f64 = 0.05;

/// The options with which an operator starts a node, and the faults of that start.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Launch {
    /// The option `--join`. The configuration of a spare host has it anyway.
    pub join: bool,
    /// The option `--new`.
    pub new: bool,
    /// Whether the node stays a learner if the group adds it.
    pub learner: bool,
    /// Whether writes take no time, and an initial member asks no other node for its service. A
    /// node that need not join then runs at once.
    pub is_prompt: bool,
    /// Maximum of the random time before the process begins.
    pub delay_max: Duration,
    /// Factor by which the clock of the start is faster than the world, at least 1. The time limits
    /// of a start are longer than most runs.
    pub speed: u32,
    /// Probability that the process dies, before each write and after the last one.
    pub crashes: f64,
}

impl Default for Launch {
    fn default() -> Self {
        let delay_max = Duration::ZERO;
        Self { join: false, new: false, learner: false, is_prompt: false, delay_max, speed: 10, crashes: 0.0 }
    }
}

/// A failure of the machine during a start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Failure {
    Crashed,
    /// The boot marker exists already.
    WriteRefused,
}

/// The result of a start.
pub(super) type Decision = Result<Startup, Refusal<Failure>>;

/// An instruction of [`Starter::poll`] to the world.
#[derive(Debug)]
pub(super) enum Action {
    Send(Address, Bytes),
    /// Connect to this address, and call [`Starter::connected`].
    Connect(Address),
    /// Change the files, and call [`Starter::written`].
    Write(Write),
    /// Nothing is to do now. If there is a time, the starter needs another event then.
    Wait(Option<Instant>),
    End(Decision),
}

/// A process that has not decided yet under which identity it runs.
pub(super) struct Starter {
    launch: Launch,
    link: Link,
    start: Pin<Box<dyn Future<Output = Decision>>>,
    /// Time at which the endpoint needs its next timeout.
    timeout: Instant,
    /// Time of the next scheduled event.
    wakes_at: Instant,
}

/// The host of a start, and the transport of its operator.
#[derive(Clone)]
struct Link(Rc<RefCell<Shared>>);

/// The state that a start shares with its [`Starter`]. All times are those of the world.
struct Shared {
    launch: Launch,
    rng: SmallRng,
    now: Instant,
    /// Time until which the start waits, unless a request ends.
    until: Instant,
    /// The other hosts, which the operator knows.
    seeds: Vec<(NodeId, Address)>,
    /// The `peers` addresses of the initial members.
    configured: Vec<Address>,
    endpoint: Option<Endpoint>,
    completions: Vec<Completion>,
    /// A connection or a write that the world has yet to carry out.
    action: Option<Action>,
    /// The result of the last connection; `None` if it has timed out.
    answer: Option<Answer>,
    is_written: bool,
    account: Option<Account>,
    /// The addresses at which the latest round of the survey has found a running process.
    running: BTreeSet<Address>,
}

impl Starter {
    /// Creates the process of a node that has `found` these traces. `hosts` are the present
    /// addresses of all hosts.
    pub(super) fn new(
        now: Instant,
        launch: Launch,
        config: StartConfig,
        found: Found,
        hosts: &[Addresses],
        mut rng: SmallRng,
    ) -> Self {
        let all = || (1..).map(NodeId).zip(hosts);
        let link = Link(Rc::new(RefCell::new(Shared {
            launch,
            now,
            until: now + launch.delay_max.mul_f64(rng.random()),
            rng,
            seeds: all().filter(|(id, _)| *id != config.node).map(|(id, at)| (id, at.requests)).collect(),
            configured: all().filter(|(id, _)| config.first.of_node(*id).is_some()).map(|(_, at)| at.peers).collect(),
            endpoint: None,
            completions: Vec::new(),
            action: None,
            answer: None,
            is_written: false,
            account: None,
            running: BTreeSet::new(),
        })));
        let mut host = link.clone();
        let start = Box::pin(async move {
            let startup = Start::new(&config, &mut host).run(found).await?;
            host.survive().map(|()| startup).map_err(Refusal::Host)
        });
        Self { launch, link, start, timeout: Instant::FAR_FUTURE, wakes_at: Instant::ZERO }
    }

    /// Returns the options of the process.
    pub(super) fn launch(&self) -> Launch {
        self.launch
    }

    /// Returns the answer of the process to the survey of another node.
    pub(super) fn answer(&self) -> Answer {
        self.link.0.borrow().account.clone().map_or(Answer::None, Answer::Waiting)
    }

    /// Returns whether the latest round of the survey has found a running process at `address`.
    pub(super) fn has_found_running(&self, address: Address) -> bool {
        self.link.0.borrow().running.contains(&address)
    }

    /// Hands a datagram to the operator of the start.
    pub(super) fn receive(&mut self, now: Instant, from: Address, packet: &[u8]) {
        if let Some(endpoint) = &mut self.link.0.borrow_mut().endpoint {
            endpoint.handle_datagram(now, from, packet);
        }
    }

    /// Ends an [`Action::Connect`]. `answer` is `None` if the host is unreachable, and `loss` is the
    /// share of datagrams that the network loses.
    pub(super) fn connected(&mut self, answer: Option<Answer>, loss: f64) {
        let shared = &mut *self.link.0.borrow_mut();
        shared.answer = answer.filter(|_| !shared.rng.random_bool(loss));
    }

    /// Ends an [`Action::Write`].
    pub(super) fn written(&mut self, has_succeeded: bool) {
        self.link.0.borrow_mut().is_written = has_succeeded;
    }

    /// Returns the next action. Call it until that is [`Action::Wait`] or [`Action::End`].
    pub(super) fn poll(&mut self, now: Instant) -> Action {
        loop {
            let mut shared = self.link.0.borrow_mut();
            shared.now = now;
            let mut is_due = now >= shared.until;
            while let Some(endpoint) = &mut shared.endpoint {
                if now >= mem::replace(&mut self.timeout, Instant::FAR_FUTURE) {
                    endpoint.handle_timeout(now);
                }
                match endpoint.poll_output(now) {
                    EndpointOutput::Transmit { to: Recipient::Address(to), packet } => {
                        if is_due {
                            shared.until = now;
                        }
                        return Action::Send(to, packet);
                    }
                    EndpointOutput::Transmit { .. } => unreachable!("an operator sends nothing to the group"),
                    EndpointOutput::Done(completion) => {
                        shared.completions.push(completion);
                        is_due = true;
                    }
                    EndpointOutput::Timeout(at, _) => {
                        self.timeout = at;
                        break;
                    }
                }
            }
            if let Some(action) = shared.action.take() {
                return action;
            }
            if !is_due {
                let at = shared.until.min(self.timeout);
                let needs_event = at < self.wakes_at || self.wakes_at <= now;
                self.wakes_at = if needs_event { at } else { self.wakes_at };
                return Action::Wait(needs_event.then_some(at));
            }
            drop(shared);
            if let Poll::Ready(decision) = self.start.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return Action::End(decision);
            }
        }
    }
}

impl Link {
    /// Waits for `duration` on the clock of the start, or until `is_done`.
    fn wait(&self, duration: Duration, is_done: fn(&Shared) -> bool) -> impl Future<Output = ()> {
        let shared = self.0.borrow();
        let until = shared.now + duration / shared.launch.speed + Duration::from_nanos(1);
        poll_fn(move |_| {
            let mut shared = self.0.borrow_mut();
            shared.until = until;
            if shared.now >= until || is_done(&shared) { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    /// Waits for the random duration of a connection or a write.
    async fn take_time(&self) {
        let duration = {
            let rng = &mut self.0.borrow_mut().rng;
            if rng.random_bool(SLOW) { CONNECT_TIMEOUT } else { SOON }.mul_f64(rng.random())
        };
        self.wait(duration, |shared| shared.launch.is_prompt).await;
    }

    /// Waits until the world has carried out an action.
    fn act(&self, action: Action) -> impl Future<Output = ()> {
        self.0.borrow_mut().action = Some(action);
        poll_fn(|_| {
            let mut shared = self.0.borrow_mut();
            shared.until = shared.now;
            if shared.action.is_some() { Poll::Pending } else { Poll::Ready(()) }
        })
    }

    /// Draws whether the process dies now.
    fn survive(&self) -> Result<(), Failure> {
        let shared = &mut *self.0.borrow_mut();
        if shared.rng.random_bool(shared.launch.crashes) { Err(Failure::Crashed) } else { Ok(()) }
    }
}

impl Transport for Link {
    fn now(&self) -> Instant {
        let shared = self.0.borrow();
        Instant::ZERO + shared.now.since(Instant::ZERO) * shared.launch.speed
    }

    fn with_endpoint<R>(&mut self, call: impl FnOnce(&mut Endpoint, Instant) -> R) -> R {
        let shared = &mut *self.0.borrow_mut();
        call(shared.endpoint.as_mut().expect("an operator has an endpoint"), shared.now)
    }

    async fn completions(&mut self, patience: Duration) -> io::Result<Vec<Completion>> {
        self.wait(patience, |shared| !shared.completions.is_empty()).await;
        Ok(mem::take(&mut self.0.borrow_mut().completions))
    }
}

impl start::Host for Link {
    type Transport = Self;
    type Error = Failure;

    fn now(&self) -> Instant {
        Transport::now(self)
    }

    fn operator(&mut self) -> Result<Operator<Self>, Failure> {
        let shared = &mut *self.0.borrow_mut();
        let retransmit_initial = Duration::from_millis(5);
        let config = ClientConfig { retransmit_initial, retransmit_min: retransmit_initial, ..ClientConfig::default() };
        // With the highest epoch, the endpoint does not search for the members itself.
        let (nodes, group) = (shared.seeds.clone(), Receivers::Unicast(Vec::new()));
        let contacts = Contacts { epoch: u64::MAX, nodes, group, group_stays: false };
        shared.endpoint =
            Some(Endpoint::new(ClientConfig { sessions: false, ..config }, contacts, shared.rng.random()));
        Ok(Operator::new(self.clone()))
    }

    fn listen(&mut self, account: Option<&Account>) {
        self.0.borrow_mut().account = account.cloned();
    }

    fn look_up(&mut self, _: &Membership) -> Vec<Address> {
        let mut shared = self.0.borrow_mut();
        shared.running.clear();
        shared.configured.clone()
    }

    async fn connect(&mut self, to: Address) -> Answer {
        self.act(Action::Connect(to)).await;
        let Some(answer) = self.0.borrow_mut().answer.take() else {
            self.wait(CONNECT_TIMEOUT, |_| false).await;
            return Answer::None;
        };
        if answer == Answer::Running {
            self.0.borrow_mut().running.insert(to);
        }
        self.take_time().await;
        answer
    }

    async fn write(&mut self, write: Write) -> Result<(), Failure> {
        self.take_time().await;
        self.survive()?;
        self.act(Action::Write(write)).await;
        if self.0.borrow().is_written { Ok(()) } else { Err(Failure::WriteRefused) }
    }
}
