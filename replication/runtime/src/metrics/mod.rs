//! The measurements of a running node: counters, gauges, and the [`telemetry`] of single
//! operations.
//!
//! They leave the node in its status report. `hovercraft-control` converts that for Prometheus.

mod counters;
pub mod telemetry;

use std::io;

use hovercraft_config::keys::KeyError;
use r2p2::Address;

pub use counters::{
    AdminCounters, DiskCounters, DiskGauges, LoopCounters, ProcessCounters, ProcessGauges,
    QueueCounters, QueueGauges, SnapshotStoreCounters, SnapshotStoreGauges, SpaceGauges,
    TableCounters, WatchCounters,
};

/// Prefixes the name of each counter or gauge in `values` with its component, as `part.name`.
pub fn of_part(
    part: &'static str,
    values: impl Iterator<Item = (&'static str, u64)>,
) -> impl Iterator<Item = (String, u64)> {
    values.map(move |(name, value)| (format!("{part}.{name}"), value))
}

/// Reason why metrics cannot be served. It is defined apart from the server, because a
/// [`StartError`](crate::node::StartError) can contain it.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// The server cannot listen at the address.
    #[error(
        "`metrics`: cannot listen at {address}: {source}; check that this machine has that \
         address (`ip addr`) and that no other program uses the port (`ss -tlnp`)"
    )]
    Listen {
        /// The address at which the server should listen.
        address: Address,
        /// Error from the operating system.
        source: io::Error,
    },
    /// The key file cannot be used.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The system does not permit another thread.
    #[error("cannot start a thread: {0}; check the limit on processes (`ulimit -u`)")]
    Thread(#[source] io::Error),
}
