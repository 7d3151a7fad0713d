//! The network thread's event loop, which implements the driver contract in
//! [`hovercraft_core::node`].

use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;
use std::{iter, thread};

use hovercraft_admin::start::Startup;
use hovercraft_config::ClusterConfig;
use hovercraft_core::service::{Machine, Versions};
use hovercraft_core::storage::Stored;
use hovercraft_platform::thread::minimize_wake_latency;
use r2p2::Instant;

use super::data;
use super::error::{RunError, StartError};
use super::group::{Executor, Group};
use super::handoff::Baton;
use super::local::LocalReplica;
use super::process::{Endpoint, ExtraCounters, Process};
use super::role_watch::Publisher;
use super::service_thread;
use super::stamp::Stamp;
use super::stopper::Stopper;
use crate::storage::{Activity, DiskStorage};

/// How long a stopping node waits in [`Phase::Confirming`].
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(100);

/// How much longer a stopping node waits for its own hash of a large state.
const FIELD_HASH_TIMEOUT: Duration = Duration::from_secs(5);

/// A slow call silences the node for up to twice this, which must stay below the 10 ms after which
/// a client tries another node.
const TAKEOVER_PERIOD_MAX: Duration = Duration::from_millis(4);

/// The parts of a node that exist before its identity is known.
pub struct DriverParts {
    /// The cluster configuration.
    pub config: ClusterConfig,
    /// The service, in its initial state.
    pub service: Box<dyn Machine>,
    /// The service versions that this build can execute.
    pub versions: Arc<Versions>,
    /// A durable node's stamp, written once its data is loaded.
    pub stamp: Option<Stamp>,
    /// The keys and sockets.
    pub endpoint: Endpoint,
    /// Publishes the node's role and readiness to the application.
    pub publisher: Publisher,
    /// The source of local reads. Pass a clone of the same handle on every start.
    pub local: LocalReplica,
    /// Signals the node to stop.
    pub stopper: Stopper,
    /// Extra counters for each status report, such as those of the log output.
    pub process_counters: ExtraCounters,
}

/// The network thread's event loop.
pub struct Driver {
    /// Declared first so that it's dropped first, and peers learn of the stop before `group` frees
    /// its memory.
    process: Process,
    group: Group,
    stopper: Stopper,
    phase: Phase,
    /// How often the spare thread looks for a slow call.
    takeover_period: Duration,
}

/// A turn whose input has been handled.
struct Turn {
    now: Instant,
    has_unread: bool,
    executor: Option<Box<Executor>>,
}

/// Dismisses the other network thread when this one ends, even by a panic.
struct CloseOnDrop<'a>(&'a Baton<Box<Driver>>);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Shutdown progress, with the deadline of each phase.
#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// Waiting for a quorum to confirm the latest state hash, which covers our last replies.
    Confirming(Instant),
    /// Waiting for another node to take over as leader.
    Resigning(Instant),
}

impl Driver {
    /// Loads the node's data and starts all threads except the network thread. `store` is a durable
    /// node's open WAL and its contents.
    pub fn new(
        parts: DriverParts,
        startup: Startup,
        store: Option<(DiskStorage, Stored)>,
    ) -> Result<Self, StartError> {
        let DriverParts {
            config,
            service,
            versions,
            stamp,
            mut endpoint,
            publisher,
            local,
            stopper,
            process_counters,
        } = parts;
        let member = startup.identity.member;
        let boot_id = startup.identity.boot_id;

        let (data, wal) = data::load(&config, member.node(), store)?;
        if let Some(stamp) = &stamp {
            stamp.write();
        }

        let table_activity = data
            .durable
            .as_ref()
            .map(|durable| Arc::clone(durable.tables.activity()));
        let group = Group::start(
            &config,
            startup,
            data,
            (service, versions, stamp),
            publisher,
            local,
            &mut endpoint,
        )?;
        let process = Process::start(
            endpoint,
            &config,
            member,
            boot_id,
            wal,
            table_activity,
            process_counters,
        )?;
        Ok(Self {
            process,
            group,
            stopper,
            phase: Phase::Running,
            // A heartbeat is then at most one tick late.
            takeover_period: (Duration::from_millis(config.timing.tick_ms) / 2)
                .min(TAKEOVER_PERIOD_MAX),
        })
    }

    /// Runs until the node is asked to stop or fails.
    ///
    /// If a call of the service doesn't return, neither may this function. The node still stops,
    /// and then sends its outcome to `early_end`.
    pub fn run(
        self,
        realtime: bool,
        early_end: &Sender<Result<(), RunError>>,
    ) -> Result<(), RunError> {
        let node = self.group.me().node();
        let period = self.takeover_period;
        let needs_spare = self.group.lends_executor();
        let baton = &Baton::default();
        let serve = move |first: Option<Box<Self>>| {
            // Peers wait on this thread's votes and acknowledgements.
            minimize_wake_latency(realtime);
            if needs_spare {
                Activity::mark_execution_thread();
            }
            let _guard = CloseOnDrop(baton);
            let takeovers = iter::from_fn(|| baton.take_over(period)).map(|it| (it, true));
            let mut shifts = first.map(|it| (it, false)).into_iter().chain(takeovers);
            let result = shifts
                .find_map(|(driver, is_takeover)| driver.run_shift(baton, is_takeover, early_end));
            result.unwrap_or(Ok(()))
        };

        thread::scope(|scope| {
            let builder = service_thread(format!("{node}-network"));
            let spare = needs_spare.then(|| builder.spawn_scoped(scope, move || serve(None)));
            let spare = spare.transpose().unwrap_or_else(|error| {
                tracing::warn!(
                    %node, %error,
                    "cannot start a spare network thread, so slow requests may cause elections; \
                     raise the limit on threads"
                );
                None
            });
            let result = serve(Some(Box::new(self)));
            result.and(spare.map_or(Ok(()), |spare| {
                spare.join().unwrap_or_else(|panic| resume_unwind(panic))
            }))
        })
    }

    /// Runs turns until the node has stopped, or returns `None` once the other thread has taken
    /// over.
    fn run_shift(
        mut self: Box<Self>,
        baton: &Baton<Box<Self>>,
        is_takeover: bool,
        early_end: &Sender<Result<(), RunError>>,
    ) -> Option<Result<(), RunError>> {
        let mut result = Ok(());
        if is_takeover {
            self.process.count_takeover();
            result = self.end_turn(self.process.now(), true, None);
        }

        while result.is_ok() {
            let mut turn = match self.begin_turn() {
                Ok(Some(turn)) => turn,
                end => {
                    result = end.map(drop);
                    break;
                }
            };
            if let Some(mut executor) = turn.executor.take() {
                baton.put_down(self);
                executor.run();
                let Some(driver) = baton.pick_up() else {
                    executor.send_back();
                    return None;
                };
                self = driver;
                turn.executor = Some(executor);
            }
            result = self.end_turn(turn.now, turn.has_unread, turn.executor);
        }

        if let Err(error) = &result {
            tracing::error!(
                node = %self.group.me().node(), %error,
                "the node is stopping because of an error"
            );
        }
        let result = result.and(self.process.finish()).and(self.group.finish());
        if !self.group.has_left_thread_behind() {
            return Some(result);
        }
        drop(self);
        _ = early_end.send(result);
        Some(Ok(()))
    }

    /// Handles all input. Returns `None` once shutdown is complete.
    #[inline]
    fn begin_turn(&mut self) -> Result<Option<Turn>, RunError> {
        if self.advance_shutdown()? {
            return Ok(None);
        }
        let Self { process, group, .. } = self;

        // Poll for peer exits before reading the sockets, but deliver them after the packets, so
        // that everything a peer sent is handled before its exit.
        let exited_peers = process.take_exited_peers();
        // Read every socket if a peer has exited. Only a follower expects Appends.
        let unread = process.receive(!exited_peers.is_empty(), !group.is_leader())?;
        let now = process.received_at();
        group.deliver(
            now,
            process.client_datagrams(),
            process.peer_datagrams(),
            exited_peers,
        );
        let executor = group.advance(now, process)?;
        // Before a takeover, so that buffers go back on the thread that has received them.
        process.release_datagrams();
        Ok(Some(Turn {
            now,
            has_unread: unread.from_clients || unread.from_peers,
            executor,
        }))
    }

    /// Sends the replies of a finished run, and waits for more input.
    #[inline]
    fn end_turn(
        &mut self,
        now: Instant,
        has_unread: bool,
        executor: Option<Box<Executor>>,
    ) -> Result<(), RunError> {
        let Self { process, group, .. } = self;
        let now = group.conclude(now, executor, process)?;

        let deadline = match self.phase {
            _ if has_unread || !group.may_sleep() => None,
            Phase::Running => Some(group.deadline()),
            Phase::Confirming(until) | Phase::Resigning(until) => Some(group.deadline().min(until)),
        };
        let result = process.wait(deadline, group.can_bodies_wait(now));
        group.resume();
        result
    }

    /// Advances a requested shutdown, and returns whether it's complete.
    ///
    /// The node first persists a hash of its latest results, to verify the replay after a restart,
    /// and then hands over leadership.
    fn advance_shutdown(&mut self) -> Result<bool, RunError> {
        if !self.stopper.is_requested() {
            return Ok(false);
        }

        let now = self.process.now();
        loop {
            self.phase = match self.phase {
                Phase::Running => {
                    self.group.begin_stop();
                    Phase::Confirming(now + CONFIRMATION_TIMEOUT)
                }
                Phase::Confirming(deadline) => {
                    let is_done = self.group.store_last_hash(now, &mut self.process)?;
                    let extension = if self.group.is_hashing_fields() {
                        FIELD_HASH_TIMEOUT
                    } else {
                        Duration::ZERO
                    };
                    if !is_done && now < deadline + extension {
                        return Ok(false);
                    }
                    Phase::Resigning(self.group.resign(now, &mut self.process))
                }
                Phase::Resigning(deadline) => return Ok(!self.group.is_leader() || now >= deadline),
            };
        }
    }
}
