//! The terminal of an operator. It runs the real commands ([`hovercraft_admin::operator`]) over the
//! simulated network, one at a time.
//!
//! The host of a terminal is a client of the world, so its datagrams meet all faults of the
//! network. Each command is a new process, whose configuration lists all hosts.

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

/// Factor by which the clock of a command is faster than the world. The pauses of commands are made
/// for people, and the faults of most runs last less than half a second.
const SPEED: u32 = 5;

/// Time limit of a command that must succeed. No run reaches it, so a command that hangs counts as
/// a cluster that does not recover.
pub const UNLIMITED: Duration = Duration::from_secs(3600);

/// Time limit of a command that may fail, on the clock of the command.
pub(super) const BRIEFLY: Duration = Duration::from_millis(500);

/// Identifies one of the operator terminals of a run. Different terminals can run commands at the
/// same time.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// Commands that concern the members, such as membership changes, leader transfers and rolling
    /// restarts.
    Members,
    /// Backups.
    Backups,
    /// Rolling upgrades.
    Upgrade,
    /// The thread of an archiver that follows the log.
    Archiver,
    /// The thread of an archiver that takes its bases.
    Bases,
}

/// Number of terminals in a run without an archiver.
pub(super) const TERMINALS: usize = Purpose::Archiver as usize;
/// Number of the values of [`Purpose`].
pub(super) const TERMINALS_WITH_ARCHIVER: usize = Purpose::Bases as usize + 1;

/// Converts a time of the world to the clock of a command.
pub(super) fn command_time(world: Instant) -> Instant {
    Instant::ZERO + world.since(Instant::ZERO) * SPEED
}

/// Converts a time on the clock of a command to that of the world.
pub(super) fn world_time(command: Instant) -> Instant {
    Instant::ZERO + command.since(Instant::ZERO) / SPEED
}

/// A running command.
type Command<R> = Pin<Box<dyn Future<Output = R>>>;

/// An operator's terminal, which runs one command at a time over the simulated network. `R` is the
/// result type of its commands.
pub struct Terminal<R> {
    purpose: Purpose,
    running: Option<(Link, Command<R>)>,
}

/// The transport of a command, which it shares with its terminal.
#[derive(Clone)]
pub struct Link(Rc<RefCell<Shared>>);

struct Shared {
    /// The host's client endpoint while the command is being polled; otherwise an unused
    /// placeholder.
    endpoint: Endpoint,
    /// Time on the clock of the endpoint.
    local: Instant,
    /// Time on the clock of the command.
    now: Instant,
    /// Time, on the command's clock, until which the command waits for a request to complete.
    until: Instant,
    completions: Vec<Completion>,
}

impl<R: 'static> Terminal<R> {
    /// Creates the terminal for this purpose, without a command.
    pub fn new(purpose: Purpose) -> Self {
        Self {
            purpose,
            running: None,
        }
    }

    /// Returns whether a command runs.
    pub fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a command, and drops the running one, if any. `name` appears among the events of the
    /// run.
    pub fn start(
        &mut self,
        world: &mut World,
        name: &'static str,
        node: Option<u16>,
        command: impl AsyncFnOnce(&mut Operator<Link>) -> R + 'static,
    ) {
        let client = world.clients().of_operator(self.purpose as usize);
        let endpoint = world.client_mut(client).begin_command(name, node);
        let zero = Instant::ZERO;
        let shared = Shared {
            endpoint,
            local: zero,
            now: zero,
            until: zero,
            completions: Vec::new(),
        };
        let link = Link(Rc::new(RefCell::new(shared)));
        let mut operator = Operator::new(link.clone());
        self.running = Some((link, Box::pin(async move { command(&mut operator).await })));
    }

    /// Resumes the command if one of its requests has completed or its pause is over. Returns its
    /// result once, when it has finished.
    pub fn poll(&mut self, world: &mut World) -> Option<R> {
        let (Link(shared), command) = self.running.as_mut()?;
        let client = world.clients().of_operator(self.purpose as usize);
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
        world.client_mut(client).call(|endpoint, local| {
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

    /// Ends the process of the command, if one runs. Its datagrams may still arrive.
    pub(super) fn interrupt(&mut self, world: &mut World) {
        if self.running.take().is_some() {
            let client = world.clients().of_operator(self.purpose as usize);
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
            let waits = shared.completions.is_empty() && shared.now < until;
            if waits {
                Poll::Pending
            } else {
                Poll::Ready(Ok(mem::take(&mut shared.completions)))
            }
        }))
    }
}
