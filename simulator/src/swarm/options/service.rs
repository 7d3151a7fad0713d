//! Options of the service under test.

use std::time::Duration;

use super::random::Draw;
use super::tables::Tables;
use crate::WorldConfig;

/// The state of the service, and its faults.
#[derive(Clone, PartialEq, Debug)]
pub struct ServiceOptions {
    /// If set, the project's own simulation tests a typed service with these schemas instead of the
    /// register service.
    pub schemas: Option<Schemas>,
    /// When checkpoints are due, if the built-in test service keeps its state in a table.
    pub tables: Option<Tables>,
    /// Whether snapshots have several chunks.
    pub large_states: bool,
    /// Time that the services need for each request during the fault phase. Requests then queue up,
    /// so that clients get congestion signals and pause while there are faults.
    pub time: Duration,
    /// Whether services are slow at times.
    pub slowdowns: bool,
    /// Whether some writes panic; see [`Options::panics`](super::Options::panics).
    pub panics: bool,
    /// Whether the state of a replica is damaged; see
    /// [`Options::damages_state`](super::Options::damages_state).
    pub damaged_state: bool,
}

impl ServiceOptions {
    /// Leaves `schemas` empty, because its probability depends on whether the run has an upgrade.
    pub(super) fn draw(draw: Draw) -> Self {
        Self {
            schemas: None,
            tables: Tables::draw(draw),
            large_states: draw.chance("large states", 0.4),
            time: if draw.chance("busy", 0.1) {
                draw.micros("service time", 100..=3_000)
            } else {
                Duration::ZERO
            },
            slowdowns: draw.chance("slow services", 0.25),
            panics: draw.chance("panics", 0.45),
            damaged_state: draw.chance("damaged state", 0.35),
        }
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        if let Some(tables) = self.tables {
            tables.configure(&mut config.node.limits.snapshots);
        }
    }
}

/// How the second version of the typed test service differs from the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Schemas {
    /// The second version has additional requests, and an additional field in its state.
    Extended,
    /// The second version has different requests, and migrates the state.
    Migrated,
}
