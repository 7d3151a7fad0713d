//! Creates a cluster from nodes that are all empty.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::admin::{
    AdminCommand, Founders, MembersReport, Precondition, Query, provisional_cluster_id,
};
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::membership::UNCLAIMED;
use hovercraft_core::node::StatusReport;
use prost::Message as _;
use r2p2::{Address, Instant};

use super::error::{InitError, OperatorError};
use super::{Operator, QUERY_TIMEOUT, SETTLE_TIME, Transport};
use crate::BoxFuture;

/// A node in the configuration from which `cluster init` creates a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfiguredNode {
    /// The node's id.
    pub node: NodeId,
    /// The node's `requests` address, where it receives admin commands.
    pub address: Address,
    /// Whether the node joins later (`join = true`) instead of being an initial member.
    pub joins: bool,
    /// Whether the configuration explicitly lets the node keep its data only in memory.
    pub may_be_in_memory: bool,
}

/// Cluster initialization. See docs/internals/protocol/restart.md.
impl Operator<dyn Transport + '_> {
    /// Forms a new cluster from the processes waiting at `nodes`.
    ///
    /// Returns the first leader's membership report once they have all stored their identities.
    ///
    /// Every node must confirm that it has no data, except those that join later and those in
    /// `without`. `without` may list only a minority of the initial members, which still become
    /// members and take part once they start.
    pub fn init<'a>(
        &'a mut self,
        nodes: &'a [ConfiguredNode],
        without: &'a [NodeId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<MembersReport, InitError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let is_configured = |id: &NodeId| nodes.iter().any(|configured| configured.node == *id);
            if let Some(node) = without.iter().find(|id| !is_configured(id)) {
                return Err(InitError::Mismatch(format!(
                    "the configuration has no node {node}"
                )));
            }

            let founders = || nodes.iter().filter(|node| !node.joins);
            let excluded = founders()
                .filter(|node| without.contains(&node.node))
                .count();
            let total = founders().count();
            if 2 * excluded >= total {
                return Err(InitError::Mismatch(format!(
                    "leaving out {excluded} of the {total} initial members leaves no majority"
                )));
            }

            // Query until two rounds find the same processes. One round can't prove that all nodes
            // were empty at the same time: between two queries, a node could receive the data from
            // a peer that then loses it.
            let mut previous = None;
            let mut flaw = None;
            let boot_ids = loop {
                match self.collect_boot_ids(nodes, without).await {
                    // Such nodes are about to exit. Wait for that, so that the caller can replace
                    // them, and keep the reason.
                    Err(error @ InitError::Flawed(..)) if self.now() < deadline => {
                        flaw = Some(error);
                        self.pause().await?
                    }
                    Err(silent @ InitError::Silent(_)) if flaw.is_some() => {
                        return Err(flaw.unwrap_or(silent));
                    }
                    Ok(current) if previous.as_ref() == Some(&current) => break current,
                    Ok(_) if self.now() >= deadline + SETTLE_TIME => {
                        return Err(InitError::Mismatch("the nodes keep restarting".to_owned()));
                    }
                    Ok(current) => previous = Some(current),
                    Err(InitError::Silent(_) | InitError::HearsData(_))
                        if self.now() < deadline =>
                    {
                        self.pause().await?
                    }
                    Err(error) => return Err(error),
                }
            };
            let responders: Vec<Address> = founders()
                .filter(|node| boot_ids[&node.node] != UNCLAIMED)
                .map(|node| node.address)
                .collect();

            // Send to a single node first, so that it arbitrates between competing commands.
            let deadline = deadline.max(self.now() + SETTLE_TIME);
            let command = AdminCommand::Init(Founders::new(&boot_ids));
            let remaining = deadline.since(self.now());
            match self
                .send_command(responders[0], &command, Precondition::default(), remaining)
                .await
            {
                Ok(_) => self
                    .complete_init(&responders, &boot_ids, deadline)
                    .await
                    .map_err(InitError::Incomplete),
                Err(error @ OperatorError::NoReply { .. }) => Err(InitError::Incomplete(error)),
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Queries each node once and returns the boot ids of the initial members, with `UNCLAIMED` for
    /// silent nodes in `without`.
    async fn collect_boot_ids(
        &mut self,
        nodes: &[ConfiguredNode],
        without: &[NodeId],
    ) -> Result<BTreeMap<NodeId, u64>, InitError> {
        let addresses: Vec<Address> = nodes.iter().map(|node| node.address).collect();
        let replies = self
            .ask(&addresses, Query::Status.encode(), QUERY_TIMEOUT)
            .await?;

        let mut boot_ids = BTreeMap::new();
        let mut silent = Vec::new();
        let mut node_hearing_data = None;
        let mut node_in_memory = None;
        let mut first_service = None;
        let mut node_by_format = BTreeMap::new();
        let mut has_run = false;
        for (configured, (_, reply)) in nodes.iter().zip(replies) {
            let ConfiguredNode {
                node,
                address,
                joins,
                may_be_in_memory,
            } = *configured;
            let mut boot_id = UNCLAIMED;
            if let Some(reply) = reply {
                let status = StatusReport::decode(reply)
                    .map_err(|_| OperatorError::Unreadable { address })?;

                self.target.check_group(address, GroupId(status.group))?;
                if status.node != u32::from(node.0) {
                    return Err(InitError::Mismatch(format!(
                        "n{} answers at the address of {node}",
                        status.node
                    )));
                }

                boot_id = status.boot_id.ok_or(InitError::HasData(node))?;
                if let Some(why) = status.build_flaw.filter(|_| !status.has_heard_data) {
                    return Err(InitError::Flawed(node, why));
                }
                if status.hears_data {
                    node_hearing_data.get_or_insert(node);
                }
                has_run |= status.has_heard_data;
                // Go by the node's report, because it may have another configuration than we do.
                if status.durability == "memory" && !may_be_in_memory {
                    node_in_memory.get_or_insert(node);
                }
                node_by_format.entry(status.build_format).or_insert(node);

                let (other, name) = first_service.get_or_insert((node, status.service.clone()));
                if *name != status.service {
                    let message = format!(
                        "{other} runs the service `{name}`, and {node} runs `{}`",
                        status.service
                    );
                    return Err(InitError::Mismatch(message));
                }
            } else if !without.contains(&node) {
                silent.push(node);
            }
            if !joins {
                boot_ids.insert(node, boot_id);
            }
        }

        // A caller must learn first that the cluster exists, however it keeps its data.
        if let (Some(node), None) = (node_in_memory, node_hearing_data) {
            return Err(InitError::Mismatch(format!(
                "{node} would keep the data only in memory, and lose it when the nodes stop. Set \
                 `data_dir` in the nodes' configuration and restart them, or accept that loss with \
                 durability = \"memory\" in this configuration"
            )));
        }

        // If the cluster has run before, even a node that joined later may hold its data.
        silent.retain(|node| has_run || boot_ids.contains_key(node));
        if !silent.is_empty() {
            return Err(InitError::Silent(silent));
        }
        if let Some(node) = node_hearing_data {
            return Err(InitError::HearsData(node));
        }

        // The first leader doesn't wait for everyone, so it may choose a format that an older build
        // doesn't know.
        let mut formats = node_by_format.iter();
        if let (Some((old, behind)), Some((new, ahead))) = (formats.next(), formats.next_back()) {
            return Err(InitError::Mismatch(format!(
                "{behind} runs a build of format {old}, and {ahead} one of format {new}. Start all \
                 nodes with the same build"
            )));
        }
        Ok(boot_ids)
    }

    /// Sends `init` to all `responders`, then waits until they are in the new cluster and it has a
    /// leader.
    async fn complete_init(
        &mut self,
        responders: &[Address],
        boot_ids: &BTreeMap<NodeId, u64>,
        deadline: Instant,
    ) -> Result<MembersReport, OperatorError> {
        // A node that misses this learns the membership from the first responder.
        let command = AdminCommand::Init(Founders::new(boot_ids));
        self.ask(
            responders,
            command.encode_with(Precondition::default()),
            QUERY_TIMEOUT,
        )
        .await?;

        self.target.choose(provisional_cluster_id(boot_ids));
        for &address in responders {
            loop {
                match self.members_of(address, QUERY_TIMEOUT).await {
                    Ok(_) => break,
                    Err(error) if error.is_silence() && self.now() < deadline => {
                        self.pause().await?
                    }
                    Err(error) => return Err(error),
                }
            }
        }

        self.members_by_leader(deadline.since(self.now()).max(QUERY_TIMEOUT))
            .await
    }
}
