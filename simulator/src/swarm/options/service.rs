use std::time::Duration;

use super::random::Sampler;
use super::tables::Tables;
use crate::WorldConfig;

/// A `limits.idempotency_bytes_max` that fits only a few keys.
pub(crate) const FEW_KEYS_BYTES: u64 = 6_000;

/// Service state and faults.
#[derive(Clone, PartialEq, Debug)]
pub struct ServiceOptions {
    /// Makes the built-in simulation test a typed service instead of the registers.
    pub schemas: Option<Schemas>,
    /// Nodes in memory remember only a few of the typed service's idempotency keys.
    pub few_keys: bool,
    /// Makes the built-in service keep its state in a table.
    pub tables: Option<Tables>,
    /// Snapshots span several chunks.
    pub large_states: bool,
    /// Service time per request during the faults, which causes queuing and congestion signals.
    pub time: Duration,
    /// Services are slow at times.
    pub slowdowns: bool,
    /// How late timers fire, so that requests run while they are overdue.
    pub timer_delay: Duration,
    /// Some writes panic. See [`Options::panics`](super::Options::panics).
    pub panics: bool,
    /// A replica's state is damaged. See [`Options::damages_state`](super::Options::damages_state).
    pub damaged_state: bool,
}

impl ServiceOptions {
    /// Leaves `schemas` unset, because its probability depends on whether the run has an upgrade.
    pub(super) fn generate(sampler: Sampler) -> Self {
        Self {
            schemas: None,
            few_keys: sampler.chance("few keys", 0.5),
            tables: Tables::generate(sampler),
            large_states: sampler.chance("large states", 0.4),
            time: if sampler.chance("busy", 0.1) {
                sampler.micros("service time", 100..=3_000)
            } else {
                Duration::ZERO
            },
            slowdowns: sampler.chance("slow services", 0.25),
            timer_delay: if sampler.chance("late timers", 0.5) {
                sampler.micros("timer delay", 1_000..=100_000)
            } else {
                Duration::ZERO
            },
            panics: sampler.chance("panics", 0.45),
            damaged_state: sampler.chance("damaged state", 0.35),
        }
    }

    pub(super) fn has_few_keys(&self) -> bool {
        self.few_keys && self.schemas.is_some()
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        if self.has_few_keys() {
            config.node.settings.keys.derived = FEW_KEYS_BYTES;
        }
        config.timer_delay = self.timer_delay;
        if let Some(tables) = self.tables {
            tables.configure(&mut config.node.limits.snapshots);
        }
    }
}

/// How the second version of the typed test service differs from the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Schemas {
    /// Adds requests and a state field.
    Extended,
    /// Changes the requests and migrates the state.
    Migrated,
}
