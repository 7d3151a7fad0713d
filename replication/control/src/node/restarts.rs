use std::time::Duration;

use hovercraft_config::{ClusterConfig, ConfigErrorKind, Durability};
use hovercraft_core::config::Mode;
use hovercraft_core::node::StopReason;
use hovercraft_runtime::node::{HungCall, RunError, StartError};
use r2p2::Instant;

/// Limits repair restarts within [`REPAIR_WINDOW`]. A disk that corrupts data more often needs an
/// operator.
const REPAIRS_MAX: usize = 3;
const REPAIR_WINDOW: Duration = Duration::from_secs(600);

/// A node stops for good once this many of its threads hang, because each holds a copy of the
/// state.
const HUNG_CALLS_MAX: usize = 3;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The backoff resets after this long without a failure.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// How to handle a failure that a later restart might fix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnFailure {
    /// Restart in process, with exponential backoff. Used by embedded nodes.
    Restart,
    /// Stop, and leave the restart to a process supervisor.
    Stop,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RestartDecision {
    /// Restarting is the fix, so do it immediately and log this text.
    Recover(&'static str),
    /// A restart may succeed once something external has changed.
    Retry(Duration),
    Stop,
}

#[derive(Debug)]
pub(super) struct RestartPolicy {
    on_failure: OnFailure,
    durability: Durability,
    /// Whether a restart would silently lose the only copy of the state.
    is_only_copy: bool,
    recent_repairs: Vec<Instant>,
    hung_calls: Vec<HungCall>,
    backoff: Duration,
    failed_at: Instant,
}

impl RestartPolicy {
    pub(super) fn new(on_failure: OnFailure, config: &ClusterConfig) -> Self {
        let durability = config.durability();
        let is_alone = config.mode == Mode::Unreplicated || config.nodes.len() == 1;
        let is_only_copy = is_alone && durability == Durability::Memory;
        Self {
            on_failure,
            durability,
            is_only_copy,
            recent_repairs: Vec::new(),
            hung_calls: Vec::new(),
            backoff: BACKOFF_MIN,
            failed_at: Instant::ZERO,
        }
    }

    /// Decides what to do after a run has failed with `error`.
    pub(super) fn decide(&mut self, now: Instant, error: &RunError) -> RestartDecision {
        self.recent_repairs
            .retain(|at| now.since(*at) < REPAIR_WINDOW);

        match error {
            RunError::Stopped(StopReason::StaleStore { .. } | StopReason::Unsynced { .. }) => {
                RestartDecision::Recover(
                    "the store is stale, so the node is restarting to join as a new member",
                )
            }
            RunError::Stopped(StopReason::OtherIncarnation { .. })
                if self.durability != Durability::Memory =>
            {
                RestartDecision::Recover(
                    "this data directory is superseded, so the node is asking to rejoin",
                )
            }
            RunError::Stopped(StopReason::CannotSkip { .. })
                if self.durability != Durability::Memory =>
            {
                RestartDecision::Recover("restarting the node to replay its log without a call")
            }
            RunError::Start(StartError::DataAppeared(_)) => RestartDecision::Recover(
                "data appeared in the data directory; restarting the node to use it",
            ),
            RunError::Hung(call) if self.on_failure == OnFailure::Restart => {
                call.lower_priority();
                self.hung_calls.retain(HungCall::holds_thread);
                self.hung_calls.push(call.clone());
                if self.hung_calls.len() < HUNG_CALLS_MAX {
                    RestartDecision::Recover("restarting the node without the hung thread")
                } else {
                    RestartDecision::Stop
                }
            }
            // With `join`, restarting would undo the removal.
            RunError::Stopped(StopReason::Removed { .. }) => RestartDecision::Stop,
            // A node that has to join again needs its name, which may resolve later.
            RunError::Start(StartError::Config(error))
                if error.kind() != ConfigErrorKind::LookUp =>
            {
                RestartDecision::Stop
            }
            _ if error.is_incompatible() || self.is_only_copy => RestartDecision::Stop,
            _ if error.is_damage() && self.recent_repairs.len() < REPAIRS_MAX => {
                self.recent_repairs.push(now);
                RestartDecision::Recover("restarting the node to repair its data. Check the disk")
            }
            _ => match self.on_failure {
                OnFailure::Restart => RestartDecision::Retry(self.next_delay(now)),
                OnFailure::Stop => RestartDecision::Stop,
            },
        }
    }

    fn next_delay(&mut self, now: Instant) -> Duration {
        let delay = if now.since(self.failed_at) >= STABLE_AFTER {
            BACKOFF_MIN
        } else {
            self.backoff
        };
        self.failed_at = now;
        self.backoff = (delay * 2).min(BACKOFF_MAX);
        delay
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_config::LocalPorts;
    use hovercraft_core::id::{Incarnation, MemberId, NodeId};
    use hovercraft_core::storage::StorageError;

    use super::*;

    fn stopped_by(error: StorageError) -> RunError {
        StopReason::Storage(error).into()
    }

    fn durable() -> ClusterConfig {
        ClusterConfig {
            durability: Some(Durability::Sync),
            ..ClusterConfig::default()
        }
    }

    #[test]
    fn a_node_with_the_only_copy_of_the_state_does_not_restart_empty() {
        let panic = RunError::Panicked {
            node: NodeId(1),
            thread: "network",
        };
        let next =
            |config| RestartPolicy::new(OnFailure::Restart, &config).decide(Instant::ZERO, &panic);

        assert_eq!(
            next(ClusterConfig {
                mode: Mode::Unreplicated,
                ..ClusterConfig::default()
            }),
            RestartDecision::Stop
        );
        assert_eq!(
            next(ClusterConfig::local(1, &LocalPorts::from_base(9000))),
            RestartDecision::Stop
        );
        assert_eq!(
            next(ClusterConfig::default()),
            RestartDecision::Retry(BACKOFF_MIN)
        );
    }

    #[test]
    fn a_removed_node_stays_away() {
        let removed = StopReason::Removed {
            by: NodeId(2),
            me: MemberId::new(NodeId(1), Incarnation(1)),
        };
        let mut policy = RestartPolicy::new(OnFailure::Restart, &durable());
        assert_eq!(
            policy.decide(Instant::ZERO, &removed.into()),
            RestartDecision::Stop
        );
    }

    #[test]
    fn the_delay_doubles_up_to_its_cap_and_is_reset_by_a_stable_run() {
        let mut policy = RestartPolicy::new(OnFailure::Restart, &durable());
        let full = stopped_by(StorageError::Full("the WAL".into()));
        for millis in [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000] {
            assert_eq!(
                policy.decide(Instant::ZERO, &full),
                RestartDecision::Retry(Duration::from_millis(millis))
            );
        }
        assert_eq!(
            policy.decide(Instant::ZERO + STABLE_AFTER, &full),
            RestartDecision::Retry(BACKOFF_MIN)
        );
    }

    #[test]
    fn frequent_damage_counts_as_an_ordinary_failure_and_an_incompatible_build_is_final() {
        let damage = stopped_by(StorageError::Damaged("a page".into()));
        for (on_failure, ordinary) in [
            (OnFailure::Restart, RestartDecision::Retry(BACKOFF_MIN)),
            (OnFailure::Stop, RestartDecision::Stop),
        ] {
            let mut policy = RestartPolicy::new(on_failure, &durable());
            for _ in 0..REPAIRS_MAX {
                assert!(matches!(
                    policy.decide(Instant::ZERO, &damage),
                    RestartDecision::Recover(_)
                ));
            }
            assert_eq!(policy.decide(Instant::ZERO, &damage), ordinary);
            assert!(matches!(
                policy.decide(Instant::ZERO + REPAIR_WINDOW, &damage),
                RestartDecision::Recover(_)
            ));

            let newer = stopped_by(StorageError::Version { found: 2, known: 1 });
            assert_eq!(
                policy.decide(Instant::ZERO + REPAIR_WINDOW, &newer),
                RestartDecision::Stop
            );
        }
    }
}
