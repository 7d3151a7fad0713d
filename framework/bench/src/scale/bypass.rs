//! Reads from the counters of a run how much of its traffic has bypassed the kernel.

use std::time::Duration;

use hovercraft_commands::local::{self, LocalCluster};
use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_control::admin::role_status;
use hovercraft_platform::process;
use serde::Serialize;

use crate::datapaths::{Datagrams, RingShare};

/// Timeout of a status request. A throttled node may still have a backlog after the load.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The shares of a run's datagrams that have used rings. A share is `None` if its datapath has no
/// rings.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub(super) struct Rings {
    pub(super) nodes: Option<RingShare>,
    pub(super) aggregator: Option<RingShare>,
    /// Of the datagrams that the load generator has received.
    pub(super) clients_received: Option<f64>,
}

/// The counters of the servers at one point in time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    pub(super) nodes: Datagrams,
    /// Zero in a mode without an aggregator, like `aggregator_time`.
    pub(super) aggregator: Datagrams,
    aggregator_time: Duration,
}

impl Counters {
    /// Queries all servers. Call this without load, because a saturated node may not answer.
    pub(super) fn read(cluster: &LocalCluster) -> Result<Self, Failure> {
        let failure =
            |error| Failure::new(format!("cannot read the counters of the cluster: {error}"));
        let options = ClientOptions {
            timeout: STATUS_TIMEOUT,
            ..cluster.client_options()
        };

        let ids: Vec<u16> = cluster.nodes.keys().copied().collect();
        let reports = local::ask_all(&options, &ids)
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map_err(failure)?;
        let aggregator = cluster
            .config
            .aggregator()
            .map(|address| role_status(&options, address));
        let aggregator = aggregator.transpose().map_err(failure)?;
        let time = cluster
            .aggregator
            .as_ref()
            .and_then(|aggregator| process::processor_time(aggregator.pid()).ok());

        Ok(Self {
            nodes: Datagrams::of(reports.iter().flat_map(|report| &report.counters)),
            aggregator: Datagrams::of(aggregator.iter().flat_map(|status| &status.counters)),
            aggregator_time: time.unwrap_or_default(),
        })
    }

    pub(super) fn since(self, before: Self) -> Self {
        Self {
            nodes: self.nodes.since(before.nodes),
            aggregator: self.aggregator.since(before.aggregator),
            aggregator_time: self.aggregator_time.saturating_sub(before.aggregator_time),
        }
    }

    /// CPU time of the aggregator per received datagram, in µs. `None` if it has received none.
    pub(super) fn aggregator_packet_us(self) -> Option<f64> {
        match self.aggregator.received() {
            0 => None,
            packets => Some(self.aggregator_time.as_secs_f64() * 1e6 / packets as f64),
        }
    }
}
