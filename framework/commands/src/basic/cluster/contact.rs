use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_control::admin::Operator;
use hovercraft_core::NodeId;

use crate::cluster_files::find_config;
use crate::command::{load_config, load_when_resolved, run_with_dns_timeout};
use crate::output::{Failure, say, tell};
use crate::signals::StopSignals;

/// Options for the subcommands that connect to a cluster.
#[derive(clap::Args, Debug)]
pub(super) struct Options {
    /// Cluster configuration file [default: the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    pub(super) json: bool,
    /// Timeout for the whole command, in seconds (at most 3600).
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "10",
        value_parser = crate::command::parse_timeout
    )]
    pub(super) timeout: Duration,
}

impl Options {
    pub(super) fn print(&self, json: serde_json::Value, text: impl Display) {
        if self.json { say(json) } else { say(text) }
    }
}

#[derive(Debug)]
pub(super) struct ClusterConnection {
    pub(super) config: ClusterConfig,
    pub(super) operator: Operator,
    pub(super) timeout: Duration,
}

impl ClusterConnection {
    pub(super) fn new(options: &Options) -> Result<Self, Failure> {
        let path = find_config(options.config.as_deref())?;
        let (config, timeout) = run_with_dns_timeout(options.timeout, || load_config(&path))?;
        Self::with(config, timeout)
    }

    /// Like [`new`](Self::new), but waits until a node's name resolves.
    pub(super) fn when_resolved(
        options: &Options,
        signals: &mut StopSignals,
    ) -> Result<Self, Failure> {
        let path = find_config(options.config.as_deref())?;
        Self::with(load_when_resolved(&path, signals)?, options.timeout)
    }

    fn with(config: ClusterConfig, timeout: Duration) -> Result<Self, Failure> {
        let operator = Operator::connect(&config.client_options()).map_err(Failure::new)?;
        Ok(Self {
            config,
            operator,
            timeout,
        })
    }
}

impl Drop for ClusterConnection {
    /// Warns if two clusters answered, because the one with a leader may be the abandoned one.
    fn drop(&mut self) {
        if let Some((cluster, address)) = self.operator.ignored_cluster() {
            tell(format_args!(
                "warning: ignored the node at {address}, which belongs to another cluster \
                 ({cluster}) that has no leader. Use `hovercraft status` to check that the right \
                 cluster is serving"
            ));
        }
    }
}

pub(super) fn no_leader_failure() -> Failure {
    Failure::new("none of the reachable nodes knows a leader").todo(
        "Run `hovercraft doctor`, check the logs of the nodes that do not answer, and try again.",
    )
}

pub(super) fn parse_node(text: &str) -> Result<NodeId, String> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    match digits.parse() {
        Ok(id @ 1..=NodeId::MAX) => Ok(NodeId(id)),
        _ => Err(format!(
            "expected a node id from 1 to {}, such as 3 or n3",
            NodeId::MAX
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ids_are_parsed() {
        assert_eq!(parse_node("3"), Ok(NodeId(3)));
        assert_eq!(parse_node("n255"), Ok(NodeId(255)));
        for wrong in ["", "n", "0", "256", "-1", "nn1", "one"] {
            assert!(parse_node(wrong).is_err(), "{wrong}");
        }
    }
}
