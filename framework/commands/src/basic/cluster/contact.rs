//! Shared parts of the `cluster` subcommands: their options, the connection to the cluster, and the
//! explanation of errors.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_control::admin::Operator;
use hovercraft_core::NodeId;

use crate::command::{load_config, within};
use crate::output::{Failure, say, tell};
use crate::place::find_config;

/// Options of every `cluster` subcommand that talks to a cluster.
#[derive(clap::Args, Debug)]
pub(super) struct Options {
    /// Configuration of the cluster [default: that of the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Print the result as one JSON object.
    #[arg(long)]
    pub(super) json: bool,
    /// Time limit for the whole command in seconds, at most 3600.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = crate::command::parse_timeout)]
    pub(super) timeout: Duration,
}

impl Options {
    /// Prints the result of a command in the chosen form.
    pub(super) fn print(&self, json: serde_json::Value, text: impl Display) {
        if self.json { say(json) } else { say(text) }
    }
}

/// A connection to a cluster.
#[derive(Debug)]
pub(super) struct Contact {
    pub(super) config: ClusterConfig,
    pub(super) operator: Operator,
    pub(super) timeout: Duration,
}

impl Contact {
    pub(super) fn new(options: &Options) -> Result<Self, Failure> {
        let path = find_config(options.config.as_deref())?;
        let (config, timeout) = within(options.timeout, || load_config(&path))?;
        let operator = Operator::connect(&config.client_options()).map_err(Failure::new)?;
        Ok(Self {
            config,
            operator,
            timeout,
        })
    }
}

impl Drop for Contact {
    /// Warns if the command had a choice, because the cluster with a leader may be an abandoned
    /// one.
    fn drop(&mut self) {
        if let Some((cluster, address)) = self.operator.ignored_cluster() {
            tell(format_args!(
                "warning: this command has ignored the node at {address}, which belongs to \
                 another cluster ({cluster}) without a leader. Check with `hovercraft status` \
                 that the right cluster is serving"
            ));
        }
    }
}

/// Returns the error of a command that timed out while it waited for a leader.
pub(super) fn no_leader() -> Failure {
    Failure::new("the nodes that answer have no leader").todo(
        "Run `hovercraft doctor`, read the logs of the nodes that do not answer, and repeat the \
         command.",
    )
}

/// Parses a node id, written as `3` or `n3`.
pub(super) fn parse_node(text: &str) -> Result<NodeId, String> {
    let number = text.strip_prefix('n').unwrap_or(text);
    let number = number
        .parse()
        .ok()
        .filter(|number| (1..=NodeId::MAX).contains(number));
    number.map(NodeId).ok_or_else(|| {
        format!(
            "expected a node id from 1 to {}, such as 3 or n3",
            NodeId::MAX
        )
    })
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
