use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hovercraft_core::id::NodeId;
use hovercraft_runtime::node::role_watch::RoleWatch;
use hovercraft_runtime::node::{LocalReplica, Stopper};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::error::NodeError;

/// How long a start may take before it counts as stalled. This is generous, because a node reports
/// no progress while it reads its WAL and snapshot.
const START_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Lifecycle {
    id: NodeId,
    roles: RoleWatch,
    replica: LocalReplica,
    stopper: Stopper,
    clock: Clock,
    /// Outside the lock, because the network thread reads it.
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
    /// Loading data, or waiting to.
    Starting {
        since: Instant,
    },
    /// Holds the oldest probe that may still be unanswered.
    Running(Option<Probe>),
    Stopped(Result<(), NodeError>),
}

/// A wake-up, which the network thread answers by completing a loop iteration.
#[derive(Clone, Copy, Debug)]
struct Probe {
    sent_at: Instant,
    iterations: u64,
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

    pub(super) fn set_stopped(&self, outcome: Result<(), NodeError>) {
        let mut state = self.lock();
        if let Err(error) = &outcome {
            state.last_error = Some(error.clone());
        }
        state.phase = Phase::Stopped(outcome);
        drop(state);

        self.roles.end();
    }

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

    /// Why the node isn't running, if it isn't. Health checks are unauthenticated, so this omits
    /// the error message, which could quote a request.
    pub(super) fn outage_reason(&self) -> Option<String> {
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

    /// Probes the network thread, and returns how long earlier probes have gone unanswered.
    pub(super) fn stalled_for(&self) -> Duration {
        let mut state = self.lock();
        let now = self.clock.now();
        let oldest = match &mut state.phase {
            Phase::Running(oldest) => oldest,
            Phase::Starting { since } => return now.since(*since + START_TIMEOUT),
            Phase::Stopped(_) => return Duration::ZERO,
        };

        // If the thread has made no progress since the last probe, that probe is still unanswered.
        let turns = self.roles.turns();
        let probe = match *oldest {
            Some(probe) if probe.iterations == turns => probe,
            _ => Probe {
                sent_at: now,
                iterations: turns,
            },
        };
        *oldest = Some(probe);
        drop(state);

        // An idle node only completes an iteration when woken.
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
