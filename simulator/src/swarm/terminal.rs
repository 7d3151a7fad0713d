//! Runs the real admin commands ([`hovercraft_admin::operator`]) over the simulated network.
//!
//! A *terminal* is the machine on which a simulated operator types commands. The simulator treats
//! it as a client, so it's subject to all network faults. Each command runs as a new process that
//! is configured with the addresses of all hosts.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, io, mem};

use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::{Operator, Transport};
use hovercraft_core::client::{Completion, Endpoint};
use r2p2::Instant;

use crate::World;

/// How much faster a command's clock runs. Its pauses are made for humans, while most runs' faults
/// last under half a second.
const CLOCK_SPEEDUP: u32 = 5;

/// Timeout for a command that must succeed. No run reaches it, so a hang counts as a failure to
/// recover.
pub const UNLIMITED: Duration = Duration::from_secs(3600);

/// Timeout for a command that may fail, on the command's clock.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Identifies a terminal. Different terminals run commands concurrently.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// Membership changes, leader transfers and rolling restarts.
    Members,
    /// Backups.
    Backups,
    /// Rolling upgrades.
    Upgrade,
    /// The archiver thread that follows the log.
    Archiver,
    /// The archiver thread that takes bases.
    Bases,
}

pub(super) const TERMINALS: usize = Purpose::Archiver as usize;
pub(super) const TERMINALS_WITH_ARCHIVER: usize = Purpose::Bases as usize + 1;

pub(super) fn command_time(world: Instant) -> Instant {
    Instant::ZERO + world.since(Instant::ZERO) * CLOCK_SPEEDUP
}

pub(super) fn world_time(command: Instant) -> Instant {
    Instant::ZERO + command.since(Instant::ZERO) / CLOCK_SPEEDUP
}

type Command<R> = Pin<Box<dyn Future<Output = R>>>;

/// An operator's terminal, which runs one command with result `R` at a time.
pub struct Terminal<R> {
    purpose: Purpose,
    running: Option<(Link, Command<R>)>,
}

/// A command's transport, shared with its terminal.
#[derive(Clone)]
pub struct Link(Rc<RefCell<Shared>>);

struct Shared {
    /// The host's endpoint while the command is being polled, and otherwise a placeholder.
    endpoint: Endpoint,
    /// The endpoint's clock.
    local: Instant,
    now: Instant,
    /// Deadline of the current wait, on the command's clock.
    until: Instant,
    completions: Vec<Completion>,
}

impl<R: 'static> Terminal<R> {
    /// Creates an idle terminal.
    pub fn new(purpose: Purpose) -> Self {
        Self {
            purpose,
            running: None,
        }
    }

    /// Returns whether a command is running.
    pub fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a command, dropping any running one. `name` appears in the run's events.
    pub fn start(
        &mut self,
        world: &mut World,
        name: &'static str,
        node: Option<u16>,
        command: impl AsyncFnOnce(&mut Operator<Link>) -> R + 'static,
    ) {
        let client = world.clients().operator_client(self.purpose as usize);
        let endpoint = world.client_mut(client).begin_command(name, node);
        let shared = Shared {
            endpoint,
            local: Instant::ZERO,
            now: Instant::ZERO,
            until: Instant::ZERO,
            completions: Vec::new(),
        };
        let link = Link(Rc::new(RefCell::new(shared)));
        let mut operator = Operator::new(link.clone());
        self.running = Some((link, Box::pin(async move { command(&mut operator).await })));
    }

    /// Resumes the command if a request has completed or its wait is over. Returns its result once
    /// it finishes.
    pub fn poll(&mut self, world: &mut World) -> Option<R> {
        let (Link(shared), command) = self.running.as_mut()?;
        let client = world.clients().operator_client(self.purpose as usize);
        let now = command_time(world.now());
        if now < shared.borrow().until && !world.clients().has_completions_of(client) {
            return None;
        }

        shared.borrow_mut().now = now;
        let completions = world.client_mut(client).take_completions();
        shared
            .borrow_mut()
            .completions
            .extend(completions.into_iter().map(|(_, ended)| ended));

        let mut polled = Poll::Pending;
        world.client_mut(client).with_endpoint(|endpoint, local| {
            shared.borrow_mut().local = local;
            mem::swap(endpoint, &mut shared.borrow_mut().endpoint);
            polled = command
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()));
            mem::swap(endpoint, &mut shared.borrow_mut().endpoint);
        });

        let Poll::Ready(result) = polled else {
            return None;
        };
        self.interrupt(world);
        Some(result)
    }

    /// Kills the running command, if any. Its datagrams may still arrive.
    pub(super) fn interrupt(&mut self, world: &mut World) {
        if self.running.take().is_some() {
            let client = world.clients().operator_client(self.purpose as usize);
            world.client_mut(client).end_command();
        }
    }
}

impl<R> fmt::Debug for Terminal<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Terminal")
            .field("purpose", &self.purpose)
            .field("is_busy", &self.running.is_some())
            .finish()
    }
}

impl Transport for Link {
    fn now(&self) -> Instant {
        self.0.borrow().now
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant)) {
        let shared = &mut *self.0.borrow_mut();
        call(&mut shared.endpoint, shared.local);
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        let until = self.now() + timeout;
        Box::pin(poll_fn(move |_| {
            let mut shared = self.0.borrow_mut();
            shared.until = until;
            if shared.completions.is_empty() && shared.now < until {
                Poll::Pending
            } else {
                Poll::Ready(Ok(mem::take(&mut shared.completions)))
            }
        }))
    }
}
