//! [`Supervisor`]: keeps a node running until it is asked to stop, or no restart can help.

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
use super::restarts::{Next, OnFailure, RestartPolicy};
use crate::metrics;

/// Time without progress after which a node counts as hung. It is `WatchdogSec` of the systemd
/// unit.
const HUNG_AFTER: Duration = Duration::from_secs(30);

/// A cloneable handle to a supervised node in this process. Dropping the last clone stops the node
/// and waits for that.
///
/// `hovercraft::Node` wraps this type, and documents its methods in full.
#[derive(Clone, Debug)]
#[must_use = "dropping the last handle stops the node"]
pub struct Supervisor {
    lifecycle: Arc<Lifecycle>,
    group: GroupId,
    metrics_address: Option<Address>,
    _owner: Arc<StopOnDrop>,
}

impl Supervisor {
    /// Starts node `id` on this thread, and then a thread that restarts it after failures.
    ///
    /// A durable node needs the [storage engines](hovercraft_runtime::storage::Engines) to be
    /// installed.
    ///
    /// # Errors
    /// Why the first start failed. It is not retried.
    pub fn spawn(
        config: &ClusterConfig,
        id: NodeId,
        name: &str,
        factory: ServiceFactory,
        on_failure: OnFailure,
    ) -> Result<Self, NodeError> {
        // Tables keep hundreds of files open, and the application's connections count against the
        // same limit. It is usually 1024, and 256 on macOS.
        raise_open_files();
        let failed = |error: StartError| NodeError::new(id, error);
        let lifecycle = Arc::new(Lifecycle::new(id));
        let mut launcher =
            Launcher::new(config, name, factory, Arc::clone(&lifecycle)).map_err(failed)?;

        // The thread comes first, so that no node ever runs without one.
        let (hand_over, handed_over) = mpsc::sync_channel(1);
        let supervise = move || {
            if let Ok((supervision, run)) = handed_over.recv() {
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
        hand_over
            .send((supervision, run))
            .expect("the supervisor thread waits for this");
        Ok(Self {
            _owner: Arc::new(StopOnDrop(Arc::clone(&lifecycle))),
            lifecycle,
            group: GroupId(config.group),
            metrics_address,
        })
    }

    /// Returns the id of the node.
    pub fn id(&self) -> NodeId {
        self.lifecycle.id()
    }

    /// Returns the address at which the node serves its metrics, if the configuration has one.
    pub fn metrics_address(&self) -> Option<Address> {
        self.metrics_address
    }

    /// Returns the metrics of the node and its service in the Prometheus text format.
    pub async fn metrics(&self) -> String {
        metrics::collect(self.group, self.id(), self.replica()).await
    }

    /// Returns the handle for reading the node's replica.
    pub fn replica(&self) -> &LocalReplica {
        self.lifecycle.replica()
    }

    /// Whether the node is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.lifecycle.roles().is_leader()
    }

    /// Subscribes to the roles of the node.
    pub fn role_changes(&self) -> RoleChanges {
        self.lifecycle.roles().role_changes()
    }

    /// Whether the node is ready, as `cluster wait` defines it.
    pub fn is_ready(&self) -> bool {
        self.lifecycle.roles().is_ready()
    }

    /// Says why the node is not ready, or returns `None` if it is.
    pub fn unready_reason(&self) -> Option<String> {
        let unready = self.lifecycle.roles().unready()?;
        Some(
            self.lifecycle
                .outage()
                .unwrap_or_else(|| unready.to_string()),
        )
    }

    /// Whether the node has neither stopped nor been [stalled](Self::stalled_for) for 30 s.
    pub fn is_live(&self) -> bool {
        self.lifecycle.outcome().is_none() && self.stalled_for() < HUNG_AFTER
    }

    /// Wakes the network thread, and returns for how long it has not reacted to earlier calls. That
    /// is zero if it has made progress since the last call, and for the first ten minutes of a
    /// restart.
    pub fn stalled_for(&self) -> Duration {
        self.lifecycle.stalled_for()
    }

    /// Returns the number of failures after which the node has restarted or is about to.
    pub fn restarts(&self) -> u64 {
        self.lifecycle.restarts()
    }

    /// Returns the most recent failure.
    pub fn last_error(&self) -> Option<NodeError> {
        self.lifecycle.last_error()
    }

    /// Asks the node to stop, and returns immediately.
    pub fn stop(&self) {
        self.lifecycle.stopper().stop();
    }

    /// Waits until the node is ready.
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn ready(&self) -> Result<(), NodeError> {
        if self.lifecycle.roles().ready().await {
            return Ok(());
        }
        self.stopped().await?;
        Err(NodeError::stopped(self.id()))
    }

    /// Waits until the node has stopped for good, and has closed its sockets and files.
    ///
    /// # Errors
    /// The failure that ended it.
    pub async fn stopped(&self) -> Result<(), NodeError> {
        self.lifecycle.roles().ended().await;
        self.lifecycle
            .outcome()
            .expect("the outcome is recorded before the end is announced")
    }
}

/// Stops the node when the last handle is gone.
#[derive(Debug)]
struct StopOnDrop(Arc<Lifecycle>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stopper().stop();
        // Otherwise a `main` that returns would end a leader before it has handed over.
        block_on(self.0.roles().ended());
    }
}

/// The state of the supervisor thread.
struct Supervision {
    launcher: Launcher,
    policy: RestartPolicy,
    lifecycle: Arc<Lifecycle>,
    clock: Clock,
}

impl Supervision {
    fn run(mut self, first: Run) {
        let outcome = self.keep_running(first);
        self.attach_to_stopper();
        self.launcher.stop_metrics();
        // The factory is dropped only after this, because it may own the last handle.
        self.lifecycle.set_stopped(outcome);
    }

    fn keep_running(&mut self, first: Run) -> Result<(), NodeError> {
        let node = self.lifecycle.id();
        let mut ended = self.join(first);
        while let Err(cause) = ended {
            let next = self.policy.after(self.clock.now(), &cause);
            let error = NodeError::new(node, cause);
            let delay = match next {
                Next::Recover(what) => {
                    tracing::warn!(%node, error = %format_args!("{error:#}"), "{what}");
                    Duration::ZERO
                }
                Next::Retry(delay) if !self.lifecycle.stopper().is_requested() => {
                    tracing::warn!(%node, error = %format_args!("{error:#}"), "the node restarts in {delay:?}");
                    delay
                }
                Next::Retry(_) | Next::Stop => return Err(error),
            };
            self.lifecycle.set_restarting(error);

            self.pause(delay);
            if self.lifecycle.stopper().is_requested() {
                break;
            }
            ended = self.restart().and_then(|run| self.join(run));
        }
        Ok(())
    }

    fn join(&self, run: Run) -> Result<(), RunError> {
        run.join().unwrap_or(Err(RunError::Panicked {
            node: self.lifecycle.id(),
            thread: "network",
        }))
    }

    /// Makes a request to stop wake this thread. That also closes the descriptor of the last run's
    /// waker.
    fn attach_to_stopper(&self) {
        let this_thread = thread::current();
        self.lifecycle
            .stopper()
            .attach(Waker::new(move || this_thread.unpark()));
    }

    fn restart(&mut self) -> Result<Run, RunError> {
        // The start runs code of the application, such as the factory.
        let started = catch_unwind(AssertUnwindSafe(|| self.launcher.start()));
        Ok(started.map_err(|_| RunError::Panicked {
            node: self.lifecycle.id(),
            thread: "supervisor",
        })??)
    }

    /// Waits for `delay`, or until the node is asked to stop.
    fn pause(&self, delay: Duration) {
        self.attach_to_stopper();
        let until = self.clock.now() + delay;
        while !self.lifecycle.stopper().is_requested() && self.clock.now() < until {
            thread::park_timeout(until.since(self.clock.now()));
        }
    }
}
