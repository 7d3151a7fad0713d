//! The process of a node before it runs: the real [start](hovercraft_admin::start) on a simulated
//! host.
//!
//! All that it sends and receives are datagrams, which meet all faults of the network.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::Transport;
use hovercraft_admin::start::{self, Found, Refusal, Socket, Start, StartConfig, Startup, Write};
use hovercraft_core::client::{
    Completion, Contacts, Endpoint, EndpointOutput, Receivers, Recipient,
};
use hovercraft_core::service::BoxError;
use hovercraft_core::{Addresses, NodeId};
use r2p2::client::ClientConfig;
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;

/// Usual maximum duration of a write to storage during a node's startup, on the accelerated clock
/// of that startup.
const SOON: Duration = Duration::from_millis(5);
/// Maximum duration of a slow write during a node's startup, and the fraction of writes that are
/// slow.
const SLOW: (Duration, f64) = (Duration::from_millis(500), 0.05);
/// Maximum number of datagrams that wait in the sockets of a node during its startup.
const SOCKET_MAX: usize = 64;

/// The options with which an operator starts a node, and the faults of that start.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Launch {
    /// Whether the node starts with the option `--join`. A spare host, which is no initial member,
    /// always has it.
    pub join: bool,
    /// Whether the node stays a learner if the group adds it.
    pub learner: bool,
    /// Whether the node's configuration lists only the first members, and not all hosts.
    pub knows_first_only: bool,
    /// Whether writes to storage during the startup take no time.
    pub is_prompt: bool,
    /// Maximum of the random time before the process begins.
    pub delay_max: Duration,
    /// Factor by which the clock of the startup runs faster than the world's, at least 1. The real
    /// time limits of a startup are longer than most simulated runs.
    pub speed: u32,
    /// Probability that the process dies, before each write and after the last one.
    pub crashes: f64,
}

impl Default for Launch {
    fn default() -> Self {
        let delay_max = Duration::ZERO;
        Self {
            join: false,
            learner: false,
            knows_first_only: false,
            is_prompt: false,
            delay_max,
            speed: 10,
            crashes: 0.0,
        }
    }
}

/// The death of a process during its start.
#[derive(Debug, thiserror::Error)]
#[error("the process has died during its start")]
struct Crashed;

/// The result of a start.
pub(super) type Decision = Result<Startup, Refusal>;

/// An instruction of [`Starter::poll`] to the world.
#[derive(Debug)]
pub(super) enum Action {
    /// Send a datagram from a socket of the node. With `None`, send it from the client socket with
    /// which the starting process queries the members.
    Send(Option<Socket>, Address, Bytes),
    /// Apply this write to the node's storage.
    Write(Write),
    /// There is nothing to do now. If a time is given, the world must schedule another poll for
    /// that time.
    Wait(Option<Instant>),
    End(Decision),
}

/// A process that has not decided yet under which identity it runs.
pub(crate) struct Starter {
    launch: Launch,
    /// The other nodes that the starting node's configuration lists.
    known: Vec<NodeId>,
    link: Link,
    start: Pin<Box<dyn Future<Output = Decision>>>,
    /// Whether the delay of the launch has passed, so that the sockets are open.
    has_begun: bool,
    /// Time at which the endpoint needs its next timeout.
    timeout: Instant,
    /// Time of the next scheduled event.
    wakes_at: Instant,
}

/// The simulated environment of a node's startup code: its sockets and storage, and the client with
/// which it queries the members.
#[derive(Clone)]
struct Link(Rc<RefCell<Shared>>);

/// The state that the node's startup code shares with its [`Starter`]. All times are those of the
/// world.
struct Shared {
    launch: Launch,
    rng: SmallRng,
    now: Instant,
    /// Time until which the startup code sleeps, unless a request completes or a datagram arrives.
    until: Instant,
    addresses: Addresses,
    endpoint: Endpoint,
    completions: Vec<Completion>,
    /// Datagrams in the sockets of the node.
    received: VecDeque<(Socket, Address, Bytes)>,
    /// Datagrams and writes that the world has yet to carry out.
    actions: VecDeque<Action>,
}

impl Starter {
    /// Creates the starting process of a node. `found` is what earlier processes have left in its
    /// storage. `hosts` are the present addresses of all hosts.
    pub(super) fn new(
        now: Instant,
        launch: Launch,
        config: StartConfig,
        found: Found,
        hosts: &[Addresses],
        mut rng: SmallRng,
    ) -> Self {
        let retransmit_initial = Duration::from_millis(5);
        let client = ClientConfig {
            retransmit_initial,
            retransmit_min: retransmit_initial,
            ..ClientConfig::default()
        };
        let all = (1..).map(NodeId).zip(hosts.iter().map(|at| at.requests));
        let nodes = all.filter(|(id, _)| {
            *id != config.node && (!launch.knows_first_only || config.configured.contains_key(id))
        });
        let known = nodes.clone().map(|(id, _)| id).collect();
        // With the highest epoch, the endpoint does not search for the members itself.
        let group = Receivers::Unicast(Vec::new());
        let contacts = Contacts {
            group_id: config.group,
            epoch: u64::MAX,
            nodes: nodes.collect(),
            group,
            group_stays: false,
        };
        let link = Link(Rc::new(RefCell::new(Shared {
            launch,
            now,
            until: now + launch.delay_max.mul_f64(rng.random()),
            addresses: hosts[usize::from(config.node.0 - 1)],
            endpoint: Endpoint::new(
                ClientConfig {
                    sessions: false,
                    ..client
                },
                contacts,
                rng.random(),
            ),
            rng,
            completions: Vec::new(),
            received: VecDeque::new(),
            actions: VecDeque::new(),
        })));
        let mut host = link.clone();
        let start = Box::pin(async move {
            let startup = Start::new(&config, &mut host).run(found).await?;
            host.survive().map(|()| startup).map_err(Refusal::Host)
        });
        Self {
            launch,
            known,
            link,
            start,
            has_begun: false,
            timeout: Instant::FAR_FUTURE,
            wakes_at: Instant::ZERO,
        }
    }

    /// Returns the options of the process.
    pub(super) fn launch(&self) -> Launch {
        self.launch
    }

    /// Tells the process the present addresses of its host.
    pub(super) fn set_addresses(&mut self, addresses: Addresses) {
        self.link.0.borrow_mut().addresses = addresses;
    }

    /// Tells the process the present `requests` addresses of the hosts, as a name server does.
    pub(crate) fn set_seeds(&mut self, hosts: &[Address]) {
        let seeds = self
            .known
            .iter()
            .map(|node| hosts[usize::from(node.0 - 1)])
            .collect();
        self.link.0.borrow_mut().endpoint.set_seeds(seeds);
    }

    /// Hands the starting process a datagram for a socket of the node. With `None`, it is for the
    /// client with which the process queries the members.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        socket: Option<Socket>,
        from: Address,
        packet: Bytes,
    ) {
        let mut shared = self.link.0.borrow_mut();
        match socket {
            None => shared.endpoint.handle_datagram(now, from, &packet),
            Some(socket) if self.has_begun && shared.received.len() < SOCKET_MAX => {
                shared.received.push_back((socket, from, packet));
                shared.until = now;
            }
            Some(_) => {}
        }
    }

    /// Returns the next action. Call it until that is [`Action::Wait`] or [`Action::End`].
    pub(super) fn poll(&mut self, now: Instant) -> Action {
        loop {
            let mut shared = self.link.0.borrow_mut();
            shared.now = now;
            if now >= mem::replace(&mut self.timeout, Instant::FAR_FUTURE) {
                shared.endpoint.handle_timeout(now);
            }
            self.timeout = loop {
                match shared.endpoint.poll_output(now) {
                    EndpointOutput::Transmit {
                        to: Recipient::Address(to),
                        packet,
                    } => {
                        return Action::Send(None, to, packet);
                    }
                    EndpointOutput::Transmit { .. } => {
                        unreachable!("an operator sends nothing to the group")
                    }
                    EndpointOutput::Done(completion) => {
                        shared.completions.push(completion);
                        shared.until = now;
                    }
                    EndpointOutput::Timeout(at, _) => break at,
                }
            };
            if let Some(action) = shared.actions.pop_front() {
                return action;
            }
            if now < shared.until {
                let at = shared.until.min(self.timeout);
                let needs_event = at < self.wakes_at || self.wakes_at <= now;
                self.wakes_at = if needs_event { at } else { self.wakes_at };
                return Action::Wait(needs_event.then_some(at));
            }
            drop(shared);
            self.has_begun = true;
            if let Poll::Ready(decision) = self
                .start
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
            {
                return Action::End(decision);
            }
        }
    }
}

impl Link {
    /// Waits for `duration` on the accelerated clock of the startup, or until `is_done` returns
    /// true.
    fn wait(&self, duration: Duration, is_done: fn(&Shared) -> bool) -> impl Future<Output = ()> {
        let shared = self.0.borrow();
        let until = shared.now + duration / shared.launch.speed + Duration::from_nanos(1);
        poll_fn(move |_| {
            let mut shared = self.0.borrow_mut();
            shared.until = until;
            if shared.now >= until || is_done(&shared) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    /// Waits until the world has carried out all actions.
    fn flush(&self) -> impl Future<Output = ()> {
        poll_fn(|_| {
            let mut shared = self.0.borrow_mut();
            shared.until = shared.now;
            if shared.actions.is_empty() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    /// Draws whether the process dies now.
    fn survive(&self) -> Result<(), BoxError> {
        let shared = &mut *self.0.borrow_mut();
        if shared.rng.random_bool(shared.launch.crashes) {
            Err(Crashed.into())
        } else {
            Ok(())
        }
    }
}

impl Transport for Link {
    fn now(&self) -> Instant {
        let shared = self.0.borrow();
        Instant::ZERO + shared.now.since(Instant::ZERO) * shared.launch.speed
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant)) {
        let shared = &mut *self.0.borrow_mut();
        call(&mut shared.endpoint, shared.now);
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move {
            self.wait(timeout, |shared| {
                !shared.completions.is_empty() || !shared.received.is_empty()
            })
            .await;
            Ok(mem::take(&mut self.0.borrow_mut().completions))
        })
    }
}

impl start::Host for Link {
    fn addresses(&self) -> Addresses {
        self.0.borrow().addresses
    }

    fn receive(&mut self) -> Option<(Socket, Address, Bytes)> {
        self.0.borrow_mut().received.pop_front()
    }

    fn send(&mut self, socket: Socket, to: Address, packet: Bytes) {
        self.0
            .borrow_mut()
            .actions
            .push_back(Action::Send(Some(socket), to, packet));
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn write(&mut self, write: Write) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let duration = {
                let rng = &mut self.0.borrow_mut().rng;
                if rng.random_bool(SLOW.1) {
                    SLOW.0
                } else {
                    SOON
                }
                .mul_f64(rng.random())
            };
            self.wait(duration, |shared| shared.launch.is_prompt).await;
            self.survive()?;
            self.0.borrow_mut().actions.push_back(Action::Write(write));
            self.flush().await;
            Ok(())
        })
    }
}
