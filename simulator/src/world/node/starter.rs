//! Runs the real [startup code](hovercraft_admin::start) on a simulated host, exposed to all
//! network faults.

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
use hovercraft_admin::start::{
    self, DataDirState, Refusal, Socket, Start, StartConfig, Startup, Write,
};
use hovercraft_core::client::{
    Completion, Contacts, Endpoint, EndpointOutput, Receivers, Recipient,
};
use hovercraft_core::service::BoxError;
use hovercraft_core::{Addresses, NodeId};
use r2p2::client::ClientConfig;
use r2p2::{Address, Instant};
use rand::RngExt;
use rand::rngs::SmallRng;

/// Upper bound for a normal write, on the accelerated startup clock.
const WRITE_TIME_MAX: Duration = Duration::from_millis(5);
const SLOW_WRITE_TIME_MAX: Duration = Duration::from_millis(500);
const SLOW_WRITE_PROBABILITY: f64 = 0.05;
/// Socket capacity during startup, in datagrams.
const SOCKET_MAX: usize = 64;

/// Options and faults for starting a node.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Launch {
    /// Whether to pass `--join`. Implied on spare hosts.
    pub join: bool,
    /// Whether the node stays a learner once admitted.
    pub learner: bool,
    /// Whether its configuration lists only the initial members, rather than all hosts.
    pub knows_first_only: bool,
    /// Whether startup writes are instantaneous.
    pub is_prompt: bool,
    /// Upper bound on the random delay before the process starts.
    pub delay_max: Duration,
    /// Clock acceleration during startup, at least 1. Needed because the real timeouts are longer
    /// than most runs.
    pub speed: u32,
    /// Probability of a crash before each write and after the last.
    pub crashes: f64,
}

impl Default for Launch {
    fn default() -> Self {
        Self {
            join: false,
            learner: false,
            knows_first_only: false,
            is_prompt: false,
            delay_max: Duration::ZERO,
            speed: 10,
            crashes: 0.0,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the process crashed during startup")]
struct Crashed;

pub(super) type Decision = Result<Startup, Refusal>;

#[derive(Debug)]
pub(super) enum Action {
    /// Send from a node socket, or (`None`) from the client socket that queries the members.
    Send(Option<Socket>, Address, Bytes),
    Write(Write),
    /// Idle. If a time is given, schedule another poll for then.
    Wait(Option<Instant>),
    End(Decision),
}

pub(crate) struct StartupProcess {
    options: Launch,
    known_peers: Vec<NodeId>,
    environment: Environment,
    future: Pin<Box<dyn Future<Output = Decision>>>,
    /// Whether the launch delay has passed, so that the sockets are open.
    has_begun: bool,
    endpoint_timeout: Instant,
    next_poll_at: Instant,
}

#[derive(Clone)]
struct Environment(Rc<RefCell<Shared>>);

/// State shared between the startup code and its [`StartupProcess`], in world time.
struct Shared {
    launch: Launch,
    rng: SmallRng,
    now: Instant,
    /// When the startup code wakes, unless a completion or datagram comes first.
    sleep_until: Instant,
    addresses: Addresses,
    endpoint: Endpoint,
    completions: Vec<Completion>,
    received: VecDeque<(Socket, Address, Bytes)>,
    actions: VecDeque<Action>,
}

impl StartupProcess {
    /// Creates the startup process.
    ///
    /// `found` is what earlier processes left in storage, and `hosts` holds all current addresses.
    pub(super) fn new(
        now: Instant,
        launch: Launch,
        config: StartConfig,
        found: DataDirState,
        hosts: &[Addresses],
        mut rng: SmallRng,
    ) -> Self {
        let retransmit_initial = Duration::from_millis(5);
        let client = ClientConfig {
            sessions: false,
            retransmit_initial,
            retransmit_min: retransmit_initial,
            ..ClientConfig::default()
        };

        let is_known_peer = |id: &NodeId| {
            *id != config.node && (!launch.knows_first_only || config.configured.contains_key(id))
        };
        let peers: Vec<_> = (1..)
            .map(NodeId)
            .zip(hosts.iter().map(|host| host.requests))
            .filter(|(id, _)| is_known_peer(id))
            .collect();
        let known = peers.iter().map(|(id, _)| *id).collect();
        let contacts = Contacts {
            group_id: config.group,
            // The highest epoch keeps the endpoint from looking for the members itself.
            epoch: u64::MAX,
            nodes: peers,
            group: Receivers::Unicast(Vec::new()),
            has_frontend: false,
        };

        let link = Environment(Rc::new(RefCell::new(Shared {
            launch,
            now,
            sleep_until: now + launch.delay_max.mul_f64(rng.random()),
            addresses: hosts[usize::from(config.node.0 - 1)],
            endpoint: Endpoint::new(client, contacts, rng.random()),
            rng,
            completions: Vec::new(),
            received: VecDeque::new(),
            actions: VecDeque::new(),
        })));

        let mut host = link.clone();
        let start = Box::pin(async move {
            let startup = Start::new(&config, &mut host).run(found).await?;
            host.maybe_crash().map_err(Refusal::Host)?;
            Ok(startup)
        });

        Self {
            options: launch,
            known_peers: known,
            environment: link,
            future: start,
            has_begun: false,
            endpoint_timeout: Instant::FAR_FUTURE,
            next_poll_at: Instant::ZERO,
        }
    }

    pub(super) fn options(&self) -> Launch {
        self.options
    }

    pub(super) fn set_addresses(&mut self, addresses: Addresses) {
        self.environment.0.borrow_mut().addresses = addresses;
    }

    pub(crate) fn set_seeds(&mut self, hosts: &[Address]) {
        let seeds = self
            .known_peers
            .iter()
            .map(|node| hosts[usize::from(node.0 - 1)])
            .collect();
        self.environment.0.borrow_mut().endpoint.set_seeds(seeds);
    }

    /// `socket` is `None` for the endpoint's own socket.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        socket: Option<Socket>,
        from: Address,
        packet: Bytes,
    ) {
        let mut shared = self.environment.0.borrow_mut();
        match socket {
            None => shared.endpoint.handle_datagram(now, from, &packet),
            Some(socket) if self.has_begun && shared.received.len() < SOCKET_MAX => {
                shared.received.push_back((socket, from, packet));
                shared.sleep_until = now;
            }
            Some(_) => {}
        }
    }

    /// Runs the endpoint and the startup code until they need the world to act.
    ///
    /// Call this until it returns [`Action::Wait`] or [`Action::End`].
    pub(super) fn poll(&mut self, now: Instant) -> Action {
        loop {
            let mut shared = self.environment.0.borrow_mut();
            shared.now = now;

            let endpoint_timeout = mem::replace(&mut self.endpoint_timeout, Instant::FAR_FUTURE);
            if now >= endpoint_timeout {
                shared.endpoint.handle_timeout(now);
            }
            self.endpoint_timeout = loop {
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
                        shared.sleep_until = now;
                    }
                    EndpointOutput::Timeout(at, _) => break at,
                }
            };

            if let Some(action) = shared.actions.pop_front() {
                return action;
            }
            if now < shared.sleep_until {
                let next_poll_at = shared.sleep_until.min(self.endpoint_timeout);
                if now < self.next_poll_at && self.next_poll_at <= next_poll_at {
                    // A poll is already scheduled early enough.
                    return Action::Wait(None);
                }
                self.next_poll_at = next_poll_at;
                return Action::Wait(Some(next_poll_at));
            }

            // Release the state, because the startup code borrows it too.
            drop(shared);
            self.has_begun = true;
            let mut cx = Context::from_waker(Waker::noop());
            if let Poll::Ready(decision) = self.future.as_mut().poll(&mut cx) {
                return Action::End(decision);
            }
        }
    }
}

impl Environment {
    /// Waits for `duration` on the accelerated clock, or until `is_done`.
    fn wait(&self, duration: Duration, is_done: fn(&Shared) -> bool) -> impl Future<Output = ()> {
        let shared = self.0.borrow();
        let until = shared.now + duration / shared.launch.speed + Duration::from_nanos(1);
        poll_fn(move |_| {
            let mut shared = self.0.borrow_mut();
            shared.sleep_until = until;
            if shared.now >= until || is_done(&shared) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    fn flush(&self) -> impl Future<Output = ()> {
        poll_fn(|_| {
            let mut shared = self.0.borrow_mut();
            shared.sleep_until = shared.now;
            if shared.actions.is_empty() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    fn maybe_crash(&self) -> Result<(), BoxError> {
        let shared = &mut *self.0.borrow_mut();
        if shared.rng.random_bool(shared.launch.crashes) {
            Err(Crashed.into())
        } else {
            Ok(())
        }
    }
}

impl Transport for Environment {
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

impl start::Host for Environment {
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

    /// Simulates a storage write, which takes a random time and may be preceded by a crash.
    fn write(&mut self, write: Write) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let duration = {
                let rng = &mut self.0.borrow_mut().rng;
                let max = if rng.random_bool(SLOW_WRITE_PROBABILITY) {
                    SLOW_WRITE_TIME_MAX
                } else {
                    WRITE_TIME_MAX
                };
                max.mul_f64(rng.random())
            };
            self.wait(duration, |shared| shared.launch.is_prompt).await;
            self.maybe_crash()?;
            self.0.borrow_mut().actions.push_back(Action::Write(write));
            self.flush().await;
            Ok(())
        })
    }
}
