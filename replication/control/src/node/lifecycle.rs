//! [`Lifecycle`]: the state of a node that outlives its restarts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hovercraft_core::id::NodeId;
use hovercraft_runtime::node::role_watch::RoleWatch;
use hovercraft_runtime::node::{LocalReplica, Stopper};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::error::NodeError;

/// Time that a restart may take before it counts as stalled. It reads the WAL and a snapshot, and
/// reports no progress meanwhile.
const START_MAX: Duration = Duration::from_secs(600);

/// The state that the supervisor thread shares with the handles and the metrics server of its node.
#[derive(Debug)]
pub(super) struct Lifecycle {
    id: NodeId,
    roles: RoleWatch,
    replica: LocalReplica,
    stopper: Stopper,
    clock: Clock,
    /// The network thread reads this, so it is outside the lock.
    restarts: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    last_error: Option<NodeError>,
}

#[derive(Debug)]
enum Phase {
    /// The node is loading its data, or waits to do so.
    Starting {
        since: Instant,
    },
    /// The network thread runs. The probe is the oldest one that it may not have answered.
    Running(Option<Probe>),
    Stopped(Result<(), NodeError>),
}

/// A wake-up of the network thread, which answers by finishing a loop iteration.
#[derive(Clone, Copy, Debug)]
struct Probe {
    sent_at: Instant,
    turns: u64,
}

impl Lifecycle {
    pub(super) fn new(id: NodeId) -> Self {
        let clock = Clock::new();
        Self {
            id,
            roles: RoleWatch::default(),
            replica: LocalReplica::new(),
            stopper: Stopper::default(),
            clock,
            restarts: AtomicU64::new(0),
            state: Mutex::new(State {
                phase: Phase::Starting { since: clock.now() },
                last_error: None,
            }),
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.id
    }

    pub(super) fn roles(&self) -> &RoleWatch {
        &self.roles
    }

    pub(super) fn replica(&self) -> &LocalReplica {
        &self.replica
    }

    pub(super) fn stopper(&self) -> &Stopper {
        &self.stopper
    }

    pub(super) fn set_running(&self) {
        self.lock().phase = Phase::Running(None);
    }

    pub(super) fn set_restarting(&self, error: NodeError) {
        *self.lock() = State {
            phase: Phase::Starting {
                since: self.clock.now(),
            },
            last_error: Some(error),
        };
        self.restarts.fetch_add(1, Ordering::Release);
    }

    /// Records how the node has ended, and wakes all who wait for it.
    pub(super) fn set_stopped(&self, outcome: Result<(), NodeError>) {
        let mut state = self.lock();
        if let Err(error) = &outcome {
            state.last_error = Some(error.clone());
        }
        state.phase = Phase::Stopped(outcome);
        drop(state);

        self.roles.end();
    }

    /// Returns how the node has ended, or `None` if it has not.
    pub(super) fn outcome(&self) -> Option<Result<(), NodeError>> {
        match &self.lock().phase {
            Phase::Stopped(outcome) => Some(outcome.clone()),
            Phase::Starting { .. } | Phase::Running(_) => None,
        }
    }

    pub(super) fn restarts(&self) -> u64 {
        self.restarts.load(Ordering::Acquire)
    }

    pub(super) fn last_error(&self) -> Option<NodeError> {
        self.lock().last_error.clone()
    }

    /// Says why the node is not running, or returns `None` if it is.
    ///
    /// Health checks need no key, so this has only the kind of an error. Its message can quote a
    /// request.
    pub(super) fn outage(&self) -> Option<String> {
        let state = self.lock();
        Some(match (&state.phase, &state.last_error) {
            (Phase::Running(_), _) => return None,
            (Phase::Starting { .. }, None) => "it is starting".to_owned(),
            (Phase::Starting { .. }, Some(error)) => {
                format!("it is restarting after a failure: {}", error.kind())
            }
            (Phase::Stopped(Ok(())), _) => "it has stopped".to_owned(),
            (Phase::Stopped(Err(error)), _) => {
                format!("it has stopped after a failure: {}", error.kind())
            }
        })
    }

    /// Probes the network thread, and returns for how long it has not answered earlier probes.
    pub(super) fn stalled_for(&self) -> Duration {
        let mut state = self.lock();
        let now = self.clock.now();
        let oldest = match &mut state.phase {
            Phase::Running(oldest) => oldest,
            Phase::Starting { since } => return now.since(*since + START_MAX),
            Phase::Stopped(_) => return Duration::ZERO,
        };
        let turns = self.roles.turns();
        let probe = oldest
            .filter(|probe| probe.turns == turns)
            .unwrap_or(Probe {
                sent_at: now,
                turns,
            });
        *oldest = Some(probe);
        drop(state);

        // An idle node finishes no iteration unless it is woken.
        self.stopper.wake();
        now.since(probe.sent_at)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_runtime::node::Role;

    use super::*;

    #[test]
    fn a_running_node_is_stalled_until_its_next_iteration_and_a_restarting_one_gets_time() {
        let lifecycle = Lifecycle::new(NodeId(1));
        let mut publisher = lifecycle.roles().publisher(Clock::new());
        lifecycle.set_running();
        while lifecycle.stalled_for().is_zero() {
            assert!(
                lifecycle.clock.now().since(Instant::ZERO) < Duration::from_secs(60),
                "the probe never ages"
            );
        }
        publisher.publish(Role::Follower, None);
        assert_eq!(lifecycle.stalled_for(), Duration::ZERO);

        lifecycle.set_restarting(NodeError::stopped(NodeId(1)));
        assert_eq!(
            [lifecycle.stalled_for(), lifecycle.stalled_for()],
            [Duration::ZERO; 2]
        );
    }
}
