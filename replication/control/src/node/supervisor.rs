use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_platform::process::raise_open_files;
use hovercraft_runtime::node::{
    LocalReplica, RoleChanges, RunError, StartError, block_on, service_thread,
};
use r2p2::Address;
use r2p2_udp::{Clock, Waker};

use super::error::NodeError;
use super::factory::ServiceFactory;
use super::launcher::{Launcher, Run};
use super::lifecycle::Lifecycle;
use super::restarts::{OnFailure, RestartDecision, RestartPolicy};
use crate::metrics;

/// Matches `WatchdogSec` in the systemd unit.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(30);

/// A cloneable handle to an in-process node. Dropping the last one stops the node and waits for it.
///
/// See `hovercraft::Node`, which wraps this type, for full documentation.
#[derive(Clone, Debug)]
#[must_use = "dropping the last handle stops the node"]
pub struct Supervisor {
    lifecycle: Arc<Lifecycle>,
    group: GroupId,
    metrics_address: Option<Address>,
    _owner: Arc<StopOnDrop>,
}

impl Supervisor {
    /// Starts node `id`, and a thread that restarts it after failures. If this first start fails,
    /// it isn't retried.
    ///
    /// A durable node needs the [storage engines](hovercraft_runtime::storage::Engines) installed.
    pub fn spawn(
        config: &ClusterConfig,
        id: NodeId,
        name: &str,
        factory: ServiceFactory,
        on_failure: OnFailure,
    ) -> Result<Self, NodeError> {
        // Tables keep hundreds of files open, and share the limit (typically 1024, or 256 on macOS)
        // with the application's connections.
        raise_open_files();

        let failed = |error: StartError| NodeError::new(id, error);
        let lifecycle = Arc::new(Lifecycle::new(id));
        let mut launcher =
            Launcher::new(config, name, factory, Arc::clone(&lifecycle)).map_err(failed)?;

        // Spawn the supervisor first, so that a node never runs unsupervised.
        let (handoff_tx, handoff_rx) = mpsc::sync_channel(1);
        let supervise = move || {
            if let Ok((supervision, run)) = handoff_rx.recv() {
                Supervision::run(supervision, run);
            }
        };
        service_thread(format!("{id}-supervisor"))
            .spawn(supervise)
            .map_err(StartError::Thread)
            .map_err(failed)?;

        let run = launcher.start().map_err(failed)?;
        let metrics_address = launcher.metrics_address();
        let policy = RestartPolicy::new(on_failure, config);
        let supervision = Supervision {
            launcher,
            policy,
            lifecycle: Arc::clone(&lifecycle),
            clock: Clock::new(),
        };
        handoff_tx
            .send((supervision, run))
            .expect("the supervisor thread waits for this");

        Ok(Self {
            _owner: Arc::new(StopOnDrop(Arc::clone(&lifecycle))),
            lifecycle,
            group: GroupId(config.group),
            metrics_address,
        })
    }

    /// Returns the node's id.
    pub fn id(&self) -> NodeId {
        self.lifecycle.id()
    }

    /// Returns the metrics server's address, if one is configured.
    pub fn metrics_address(&self) -> Option<Address> {
        self.metrics_address
    }

    /// Renders the node's and service's metrics in the Prometheus text format.
    pub async fn metrics(&self) -> String {
        metrics::collect(self.group, self.id(), self.replica()).await
    }

    /// Returns a handle for local reads.
    pub fn replica(&self) -> &LocalReplica {
        self.lifecycle.replica()
    }

    /// Whether the node believes it's the leader.
    pub fn is_leader(&self) -> bool {
        self.lifecycle.roles().is_leader()
    }

    /// Subscribes to role changes.
    pub fn role_changes(&self) -> RoleChanges {
        self.lifecycle.roles().role_changes()
    }

    /// Whether the node is ready, as defined by `cluster wait`.
    pub fn is_ready(&self) -> bool {
        self.lifecycle.roles().is_ready()
    }

    /// Returns why the node isn't ready, or `None` if it is.
    pub fn unready_reason(&self) -> Option<String> {
        let unready = self.lifecycle.roles().unready()?;
        let outage = self.lifecycle.outage_reason();
        Some(outage.unwrap_or_else(|| unready.to_string()))
    }

    /// Whether the node has neither stopped nor been [stalled](Self::stalled_for) for 30 s.
    pub fn is_live(&self) -> bool {
        self.lifecycle.outcome().is_none() && self.stalled_for() < WATCHDOG_TIMEOUT
    }

    /// Wakes the network thread, and returns how long it has left earlier wake-ups unanswered. A
    /// starting node only counts as stalled after ten minutes.
    pub fn stalled_for(&self) -> Duration {
        self.lifecycle.stalled_for()
    }

    /// Returns the number of restarts, including a pending one.
    pub fn restarts(&self) -> u64 {
        self.lifecycle.restarts()
    }

    /// Returns the most recent failure.
    pub fn last_error(&self) -> Option<NodeError> {
        self.lifecycle.last_error()
    }

    /// Whether the node has stopped only because of a hung call, so that a new process should start
    /// it again at once.
    pub fn needs_new_process(&self) -> bool {
        let has_hung = matches!(self.lifecycle.outcome(), Some(Err(error)) if error.is_hung_call());
        has_hung && !self.lifecycle.stopper().is_requested()
    }

    /// Asks the node to stop, without waiting.
    pub fn stop(&self) {
        self.lifecycle.stopper().stop();
    }

    /// Waits until the node is ready. Fails if it stops first.
    pub async fn ready(&self) -> Result<(), NodeError> {
        if self.lifecycle.roles().ready().await {
            return Ok(());
        }
        self.stopped().await?;
        Err(NodeError::stopped(self.id()))
    }

    /// Waits until the node has stopped for good and closed its sockets and files.
    pub async fn stopped(&self) -> Result<(), NodeError> {
        self.lifecycle.roles().ended().await;
        self.lifecycle
            .outcome()
            .expect("the outcome is recorded before the end is announced")
    }
}

#[derive(Debug)]
struct StopOnDrop(Arc<Lifecycle>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stopper().stop();
        // Wait, or returning from `main` would kill a leader before it has handed over.
        block_on(self.0.roles().ended());
    }
}

struct Supervision {
    launcher: Launcher,
    policy: RestartPolicy,
    lifecycle: Arc<Lifecycle>,
    clock: Clock,
}

impl Supervision {
    fn run(mut self, first_run: Run) {
        let outcome = self.keep_running(first_run);
        self.attach_to_stopper();
        self.launcher.stop_metrics();
        // The factory must outlive this call. It may own the last handle, and dropping that waits
        // for the node to be marked as stopped.
        self.lifecycle.set_stopped(outcome);
    }

    /// Waits for each run to end and restarts the node, until it stops cleanly or the policy gives
    /// up.
    fn keep_running(&mut self, first_run: Run) -> Result<(), NodeError> {
        let node = self.lifecycle.id();
        let mut outcome = self.join(first_run);
        while let Err(cause) = outcome {
            let next = self.policy.decide(self.clock.now(), &cause);
            let error = NodeError::new(node, cause);
            let delay = match next {
                RestartDecision::Recover(message) => {
                    tracing::warn!(%node, error = %format_args!("{error:#}"), "{message}");
                    Duration::ZERO
                }
                RestartDecision::Retry(delay) if !self.lifecycle.stopper().is_requested() => {
                    tracing::warn!(
                        %node,
                        error = %format_args!("{error:#}"),
                        "restarting the node in {delay:?}"
                    );
                    delay
                }
                RestartDecision::Retry(_) | RestartDecision::Stop => return Err(error),
            };
            self.lifecycle.set_restarting(error);

            self.sleep_unless_stopped(delay);
            if self.lifecycle.stopper().is_requested() {
                break;
            }
            outcome = self.restart().and_then(|run| self.join(run));
        }
        Ok(())
    }

    fn join(&self, run: Run) -> Result<(), RunError> {
        run.join().unwrap_or(Err(RunError::Panicked {
            node: self.lifecycle.id(),
            thread: "network",
        }))
    }

    /// Makes stop requests wake this thread. This also closes the previous run's waker.
    fn attach_to_stopper(&self) {
        let this_thread = thread::current();
        self.lifecycle
            .stopper()
            .attach(Waker::new(move || this_thread.unpark()));
    }

    fn restart(&mut self) -> Result<Run, RunError> {
        // Starting runs application code, such as the factory.
        match catch_unwind(AssertUnwindSafe(|| self.launcher.start())) {
            Ok(started) => Ok(started?),
            Err(_) => Err(RunError::Panicked {
                node: self.lifecycle.id(),
                thread: "supervisor",
            }),
        }
    }

    fn sleep_unless_stopped(&self, delay: Duration) {
        self.attach_to_stopper();
        let deadline = self.clock.now() + delay;
        while !self.lifecycle.stopper().is_requested() && self.clock.now() < deadline {
            thread::park_timeout(deadline.since(self.clock.now()));
        }
    }
}
