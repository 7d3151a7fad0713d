//! Addresses of the nodes behind a gateway.
//!
//! Reports about members are accepted only from known addresses: the nodes of the configuration,
//! and those that they have reported. A later epoch replaces an earlier one. An earlier epoch is
//! ignored, because a node that lags behind reports members that have left. It is accepted only if
//! the later epoch was not confirmed for [`SILENCE`]: then the group has ended, and a new one uses
//! its addresses. A report of another cluster counts like one with an earlier epoch.
//!
//! After the same silence a node at an unknown address is heard too, because all nodes may have
//! moved.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use r2p2::wire::{NodeAddresses, Nodes};
use r2p2::{Address, Instant};

use super::GatewayConfig;
use super::reach::Reach;

/// Maximum number of node addresses that the gateway remembers besides the configured ones. Beyond
/// it the least recently reported address is forgotten.
const LEARNT_MAX: usize = 64;
/// Time without a confirming report from a node after which the gateway treats the membership that
/// it knows as outdated. Nodes report their members four times within it.
const SILENCE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Directory {
    /// Addresses of the nodes that the gateway's configuration lists. Unlike addresses learnt
    /// later, they are never forgotten.
    configured: BTreeSet<Address>,
    /// Addresses of nodes that are not in the configuration, and were learnt from membership
    /// reports. The most recently reported one is last.
    learnt: VecDeque<Address>,
    /// Destinations of requests to all nodes.
    receivers: Arc<[Address]>,
    /// The multicast address among `receivers`, if there is one.
    multicast: Option<Address>,
    /// The members of the group, according to the latest report from a node.
    members: Vec<NodeAddresses>,
    /// For each member, by its request address, whether the gateway's multicast reaches it.
    reach: BTreeMap<Address, Reach>,
    /// Id of the cluster; 0 while it is not known.
    cluster: u64,
    epoch: u64,
    /// Latest time at which a node's membership report confirmed the cluster id and the membership
    /// epoch that the gateway has stored.
    confirmed: Instant,
}

/// Effect of a node's membership report on the gateway's directory.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Update {
    /// The report lists the members that the gateway already knows, so nothing changes.
    Unchanged,
    /// The report is ignored, because it has an earlier membership epoch or names another cluster.
    Outdated,
    /// The members have changed.
    Changed {
        /// Addresses of former nodes that the gateway has now removed from its directory.
        forgotten: Vec<Address>,
    },
}

impl Directory {
    pub(super) fn new(config: &GatewayConfig) -> Self {
        Self {
            configured: config.nodes.clone(),
            learnt: VecDeque::new(),
            receivers: config.receivers.clone(),
            multicast: config
                .receivers
                .iter()
                .copied()
                .find(|at| at.ip().is_multicast()),
            members: Vec::new(),
            reach: BTreeMap::new(),
            cluster: 0,
            epoch: 0,
            confirmed: Instant::ZERO,
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether the nodes behind the gateway belong to `cluster`. Also `true` while their
    /// cluster id is unknown.
    pub(super) fn serves(&self, cluster: u64) -> bool {
        self.cluster == 0 || self.cluster == cluster
    }

    pub(super) fn receivers(&self) -> Arc<[Address]> {
        self.receivers.clone()
    }

    /// Returns whether a node has or had this address.
    pub(super) fn is_node(&self, address: Address) -> bool {
        self.configured.contains(&address) || self.learnt.contains(&address)
    }

    /// Returns whether to accept a membership report from the unknown address `from`, because all
    /// nodes may have moved. The known nodes must have been silent for `SILENCE`, and the report
    /// must name this cluster and list `from`.
    pub(super) fn has_moved(&self, now: Instant, from: Address, nodes: &Nodes) -> bool {
        now.since(self.confirmed) >= SILENCE
            && nodes.cluster != 0
            && self.serves(nodes.cluster)
            && nodes.nodes.iter().any(|node| node.requests == from)
    }

    /// Compares the number of packets that `node` has received by multicast with the number that
    /// the gateway has sent. Starts or stops unicast copies for that node accordingly.
    pub(super) fn compare(&mut self, node: Address, received: u64, sent: u64) {
        if self.multicast.is_none() || !self.members.iter().any(|member| member.requests == node) {
            return;
        }
        let reach = self.reach.entry(node).or_default();
        if reach.report(received, sent) {
            if reach.needs_copies {
                tracing::warn!(%node, "multicast of the gateway does not reach a node, which gets copies instead");
            } else {
                tracing::info!(%node, "multicast of the gateway reaches a node again");
            }
            self.choose_receivers();
        }
    }

    /// Returns the nodes to which the gateway sends a unicast copy of each request, because
    /// multicast does not reach them.
    pub(super) fn unreached(&self) -> impl Iterator<Item = Address> {
        self.reach
            .iter()
            .filter(|(_, reach)| reach.needs_copies)
            .map(|(at, _)| *at)
    }

    /// Checks two invariants for each cluster member. The gateway must accept the member's FEEDBACK
    /// packets (reports of answered requests), and must forward client requests to it.
    pub(super) fn check(&self) -> Result<(), String> {
        for NodeAddresses {
            requests,
            group_requests,
        } in &self.members
        {
            invariant!(
                self.is_node(*requests),
                "the member at {requests} is no known node"
            );
            let needs_copies = self
                .reach
                .get(requests)
                .is_some_and(|reach| reach.needs_copies);
            let receiver = self.multicast.map_or(*group_requests, |group| {
                if needs_copies { *requests } else { group }
            });
            invariant!(
                self.receivers.contains(&receiver),
                "the member at {requests} gets no requests"
            );
        }
        Ok(())
    }

    fn choose_receivers(&mut self) {
        self.receivers = match self.multicast {
            Some(group) => std::iter::once(group).chain(self.unreached()).collect(),
            None => self
                .members
                .iter()
                .map(|node| node.group_requests)
                .collect(),
        };
    }

    /// Processes a report of the members from a known address.
    pub(super) fn update(&mut self, now: Instant, nodes: &Nodes) -> Update {
        let is_other = self.cluster != 0 && nodes.cluster != 0 && nodes.cluster != self.cluster;
        if (is_other || nodes.epoch < self.epoch) && now.since(self.confirmed) < SILENCE {
            return Update::Outdated;
        }
        self.confirmed = now;
        if nodes.cluster != 0 {
            self.cluster = nodes.cluster;
        }
        if nodes.epoch == self.epoch && !is_other && nodes.nodes == self.members {
            return Update::Unchanged;
        }
        self.epoch = nodes.epoch;
        for node in nodes
            .nodes
            .iter()
            .map(|node| node.requests)
            .filter(|node| !self.configured.contains(node))
        {
            self.learnt.retain(|known| *known != node);
            self.learnt.push_back(node);
        }
        self.members.clone_from(&nodes.nodes);
        self.reach
            .retain(|at, _| nodes.nodes.iter().any(|node| node.requests == *at));
        self.choose_receivers();
        let excess = self.learnt.len().saturating_sub(LEARNT_MAX);
        Update::Changed {
            forgotten: self.learnt.drain(..excess).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn at(node: u8, port: u16) -> Address {
        Address::v4(Ipv4Addr::new(10, 0, 0, node), port)
    }

    fn named(epoch: u64, nodes: impl IntoIterator<Item = u8>) -> Nodes {
        let node = |node| NodeAddresses {
            requests: at(node, 1),
            group_requests: at(node, 2),
        };
        Nodes {
            cluster: 0,
            epoch,
            shared: 0,
            nodes: nodes.into_iter().map(node).collect(),
        }
    }

    fn directory(receivers: &[Address]) -> Directory {
        let config = GatewayConfig {
            receivers: receivers.into(),
            nodes: [at(1, 1), at(2, 1)].into(),
            ..GatewayConfig::default()
        };
        Directory::new(&config)
    }

    const LATER: Instant = Instant::from_nanos(5_000_000_000);

    #[test]
    fn the_latest_epoch_counts() {
        let mut directory = directory(&[at(1, 2), at(2, 2)]);
        assert_eq!(
            directory.update(LATER, &named(4, [2, 3])),
            Update::Changed { forgotten: vec![] }
        );
        assert_eq!(directory.receivers().as_ref(), [at(2, 2), at(3, 2)]);
        assert!(
            [1, 2, 3].iter().all(|node| directory.is_node(at(*node, 1))),
            "former members are still accepted"
        );
        assert_eq!(
            directory.update(LATER, &named(4, [2, 3])),
            Update::Unchanged
        );
        assert_eq!(directory.update(LATER, &named(3, [1, 2])), Update::Outdated);
        assert!(!directory.is_node(at(4, 1)) && !directory.is_node(at(3, 2)));
    }

    #[test]
    fn an_earlier_epoch_is_accepted_after_a_silence() {
        let mut directory = directory(&[at(1, 2)]);
        directory.update(LATER, &named(9, [3]));
        assert_eq!(
            directory.update(LATER + SILENCE - Duration::from_nanos(1), &named(1, [1])),
            Update::Outdated
        );
        assert_eq!(
            directory.update(LATER + SILENCE, &named(1, [1])),
            Update::Changed { forgotten: vec![] }
        );
        assert_eq!(
            (directory.epoch(), directory.receivers().as_ref()),
            (1, &[at(1, 2)][..])
        );
    }

    #[test]
    fn another_cluster_is_accepted_after_a_silence() {
        let mut directory = directory(&[at(1, 2)]);
        directory.update(
            LATER,
            &Nodes {
                cluster: 7,
                ..named(2, [1])
            },
        );
        let other = Nodes {
            cluster: 8,
            ..named(9, [2])
        };
        assert_eq!(directory.update(LATER, &other), Update::Outdated);
        assert_eq!(
            directory.update(LATER, &named(2, [1])),
            Update::Unchanged,
            "this node does not know its cluster"
        );
        assert!(directory.serves(7) && !directory.serves(8));
        assert!(matches!(
            directory.update(LATER + SILENCE, &other),
            Update::Changed { .. }
        ));
        assert!(directory.serves(8) && !directory.serves(7));
    }

    #[test]
    fn a_multicast_address_stays_the_destination() {
        let group = Address::v4(Ipv4Addr::new(239, 1, 1, 1), 5);
        let mut directory = directory(&[group]);
        directory.update(LATER, &named(2, [4, 5]));
        assert_eq!(directory.receivers().as_ref(), [group]);
    }

    #[test]
    fn addresses_at_the_limit_and_one_past_it() {
        let mut directory = directory(&[at(1, 2)]);
        for node in 1..=LEARNT_MAX as u8 {
            assert_eq!(
                directory.update(LATER, &named(node.into(), [node + 2])),
                Update::Changed { forgotten: vec![] }
            );
        }
        assert_eq!(
            directory.update(LATER, &named(1000, [100])),
            Update::Changed {
                forgotten: vec![at(3, 1)]
            }
        );
        assert!(
            directory.is_node(at(1, 1))
                && directory.is_node(at(4, 1))
                && !directory.is_node(at(3, 1))
        );
    }
}
