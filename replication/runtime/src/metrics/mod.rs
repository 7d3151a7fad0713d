//! A node's counters, gauges and per-operation [`telemetry`].

mod counters;
pub mod telemetry;

use std::io;

use hovercraft_config::keys::KeyError;
use r2p2::Address;

pub use counters::{
    AdminCounters, CallGauges, DiskCounters, DiskGauges, IdempotencyCounters, IdempotencyGauges,
    LoopCounters, ProcessCounters, ProcessGauges, QueueCounters, QueueGauges,
    SnapshotStoreCounters, SnapshotStoreGauges, SpaceGauges, TableCounters, WatchCounters,
};

/// Prefixes each name in `values` with its component, as `component.name`.
pub fn with_prefix(
    component: &'static str,
    values: impl Iterator<Item = (&'static str, u64)>,
) -> impl Iterator<Item = (String, u64)> {
    values.map(move |(name, value)| (format!("{component}.{name}"), value))
}

/// Metrics can't be served. Defined here so that [`StartError`](crate::node::StartError) can wrap
/// it.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// The server can't listen at the address.
    #[error(
        "`metrics`: cannot listen at {address}: {source}; check that this machine has that \
         address (`ip addr`) and that no other process uses the port (`ss -tlnp`)"
    )]
    Listen {
        /// The listen address.
        address: Address,
        /// The OS error.
        source: io::Error,
    },
    /// The key file is unusable.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A thread couldn't be spawned.
    #[error("cannot start a thread: {0}; check the limit on processes (`ulimit -u`)")]
    Thread(#[source] io::Error),
}
