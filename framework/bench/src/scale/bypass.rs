//! How much of a run's traffic bypassed the kernel.

use std::time::Duration;

use hovercraft_commands::local::{self, LocalCluster};
use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_control::admin::role_status;
use hovercraft_platform::process;
use serde::Serialize;

use crate::datapaths::{DatagramCounts, RingShare};

/// This is generous, because a throttled node may still have a backlog after the load.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The shares of a run's datagrams that used rings, or `None` where the datapath has none.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub(super) struct RingShares {
    pub(super) nodes: Option<RingShare>,
    pub(super) aggregator: Option<RingShare>,
    pub(super) clients_received: Option<f64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    pub(super) nodes: DatagramCounts,
    pub(super) aggregator: DatagramCounts,
    aggregator_cpu_time: Duration,
}

impl Counters {
    /// Queries the nodes and the aggregator.
    ///
    /// The cluster must be idle, because a saturated node may not answer.
    pub(super) fn read(cluster: &LocalCluster) -> Result<Self, Failure> {
        let to_failure =
            |error| Failure::new(format!("cannot read the cluster's counters: {error}"));
        let options = ClientOptions {
            timeout: STATUS_TIMEOUT,
            ..cluster.client_options()
        };

        let ids: Vec<u16> = cluster.nodes.keys().copied().collect();
        let reports = local::query_statuses(&options, &ids)
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map_err(to_failure)?;
        let aggregator = match cluster.config.aggregator() {
            Some(address) => Some(role_status(&options, address).map_err(to_failure)?),
            None => None,
        };
        let aggregator_time = cluster
            .aggregator
            .as_ref()
            .and_then(|aggregator| process::cpu_time(aggregator.pid()).ok());

        Ok(Self {
            nodes: DatagramCounts::from_counters(
                reports.iter().flat_map(|report| &report.counters),
            ),
            aggregator: DatagramCounts::from_counters(
                aggregator.iter().flat_map(|status| &status.counters),
            ),
            aggregator_cpu_time: aggregator_time.unwrap_or_default(),
        })
    }

    pub(super) fn since(self, before: Self) -> Self {
        Self {
            nodes: self.nodes.since(before.nodes),
            aggregator: self.aggregator.since(before.aggregator),
            aggregator_cpu_time: self
                .aggregator_cpu_time
                .saturating_sub(before.aggregator_cpu_time),
        }
    }

    pub(super) fn aggregator_packet_us(self) -> Option<f64> {
        match self.aggregator.received() {
            0 => None,
            packets => Some(self.aggregator_cpu_time.as_secs_f64() * 1e6 / packets as f64),
        }
    }
}
