//! Tracks the nodes behind a gateway.
//!
//! The gateway learns the membership from reports, which it only trusts from nodes that it already
//! knows. It ignores reports from other clusters. It also ignores reports with an earlier epoch,
//! because a lagging node still lists members that have left.
//!
//! If no report confirms the membership for [`MEMBERSHIP_TIMEOUT`], the gateway relaxes these
//! rules, since a new group may have taken over the addresses, or all nodes may have moved.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use r2p2::wire::{NodeAddresses, Nodes};
use r2p2::{Address, Instant};

use super::GatewayConfig;
use super::reach::Reachability;

/// Limits the addresses learned from reports. The least recently reported is evicted first.
const LEARNED_MAX: usize = 64;
/// How long a membership is trusted without confirmation: four report intervals.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Directory {
    /// Never evicted.
    configured: BTreeSet<Address>,
    /// Other reported addresses, most recent last.
    learned: VecDeque<Address>,
    receivers: Arc<[Address]>,
    multicast: Option<Address>,
    members: Vec<NodeAddresses>,
    /// Keyed by each member's request address.
    reach: BTreeMap<Address, Reachability>,
    /// 0 while unknown.
    cluster: u64,
    epoch: u64,
    /// When a report last confirmed `cluster` and `epoch`.
    confirmed_at: Instant,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Update {
    Unchanged,
    /// Ignored because of an earlier epoch or another cluster.
    Outdated,
    Changed {
        /// Addresses evicted from the directory.
        forgotten: Vec<Address>,
    },
}

impl Directory {
    pub(super) fn new(config: &GatewayConfig) -> Self {
        Self {
            configured: config.nodes.clone(),
            learned: VecDeque::new(),
            receivers: config.receivers.clone(),
            multicast: config
                .receivers
                .iter()
                .copied()
                .find(|address| address.ip().is_multicast()),
            members: Vec::new(),
            reach: BTreeMap::new(),
            cluster: 0,
            epoch: 0,
            confirmed_at: Instant::ZERO,
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn cluster(&self) -> u64 {
        self.cluster
    }

    pub(super) fn accepts_cluster(&self, cluster: u64) -> bool {
        self.cluster == 0 || self.cluster == cluster
    }

    pub(super) fn receivers(&self) -> Arc<[Address]> {
        self.receivers.clone()
    }

    /// Returns whether `address` belongs to a current or former member.
    pub(super) fn is_node(&self, address: Address) -> bool {
        self.configured.contains(&address) || self.learned.contains(&address)
    }

    /// Returns whether `from` may be a member at a new address: the known nodes have gone silent,
    /// and its report is for our cluster and lists `from` itself.
    pub(super) fn is_from_moved_member(&self, now: Instant, from: Address, nodes: &Nodes) -> bool {
        now.since(self.confirmed_at) >= MEMBERSHIP_TIMEOUT
            && nodes.cluster != 0
            && self.accepts_cluster(nodes.cluster)
            && nodes.nodes.iter().any(|node| node.requests == from)
    }

    /// Starts or stops unicast copies to `node`, depending on whether it's receiving our multicast.
    pub(super) fn update_reachability(&mut self, node: Address, received: u64, sent: u64) {
        let is_member = |member: &NodeAddresses| member.requests == node;
        if self.multicast.is_none() || !self.members.iter().any(is_member) {
            return;
        }

        let reach = self.reach.entry(node).or_default();
        let has_changed = reach.record_report(received, sent);
        if !has_changed {
            return;
        }

        if reach.needs_copies {
            tracing::warn!(%node, "multicast does not reach this node; falling back to unicast");
        } else {
            tracing::info!(%node, "multicast reaches this node again");
        }
        self.update_receivers();
    }

    pub(super) fn nodes_without_multicast(&self) -> impl Iterator<Item = Address> {
        self.reach
            .iter()
            .filter(|(_, reach)| reach.needs_copies)
            .map(|(address, _)| *address)
    }

    /// Checks that every member can send us FEEDBACK and is sent requests.
    pub(super) fn check(&self) -> Result<(), String> {
        for member in &self.members {
            let requests = member.requests;
            invariant!(
                self.is_node(requests),
                "the member at {requests} is not a known node"
            );

            let needs_copies = self
                .reach
                .get(&requests)
                .is_some_and(|reach| reach.needs_copies);
            let receiver = match self.multicast {
                None => member.group_requests,
                Some(_) if needs_copies => requests,
                Some(group) => group,
            };
            invariant!(
                self.receivers.contains(&receiver),
                "the member at {requests} gets no requests"
            );
        }
        Ok(())
    }

    fn update_receivers(&mut self) {
        self.receivers = match self.multicast {
            Some(group) => std::iter::once(group)
                .chain(self.nodes_without_multicast())
                .collect(),
            None => self
                .members
                .iter()
                .map(|node| node.group_requests)
                .collect(),
        };
    }

    /// Applies a membership report from a trusted sender.
    pub(super) fn update(&mut self, now: Instant, nodes: &Nodes) -> Update {
        let is_other_cluster = nodes.cluster != 0 && !self.accepts_cluster(nodes.cluster);
        let is_stale = nodes.epoch < self.epoch;
        let is_recently_confirmed = now.since(self.confirmed_at) < MEMBERSHIP_TIMEOUT;
        if (is_other_cluster || is_stale) && is_recently_confirmed {
            return Update::Outdated;
        }

        self.confirmed_at = now;
        if nodes.cluster != 0 {
            self.cluster = nodes.cluster;
        }
        if nodes.epoch == self.epoch && !is_other_cluster && nodes.nodes == self.members {
            return Update::Unchanged;
        }

        self.epoch = nodes.epoch;
        // Move the reported addresses to the back, so that they're evicted last.
        for node in &nodes.nodes {
            if !self.configured.contains(&node.requests) {
                self.learned.retain(|known| *known != node.requests);
                self.learned.push_back(node.requests);
            }
        }
        self.members.clone_from(&nodes.nodes);
        self.reach
            .retain(|address, _| nodes.nodes.iter().any(|node| node.requests == *address));
        self.update_receivers();

        let excess = self.learned.len().saturating_sub(LEARNED_MAX);
        Update::Changed {
            forgotten: self.learned.drain(..excess).collect(),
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
            directory.update(
                LATER + MEMBERSHIP_TIMEOUT - Duration::from_nanos(1),
                &named(1, [1])
            ),
            Update::Outdated
        );
        assert_eq!(
            directory.update(LATER + MEMBERSHIP_TIMEOUT, &named(1, [1])),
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
        assert!(directory.accepts_cluster(7) && !directory.accepts_cluster(8));

        assert!(matches!(
            directory.update(LATER + MEMBERSHIP_TIMEOUT, &other),
            Update::Changed { .. }
        ));
        assert!(directory.accepts_cluster(8) && !directory.accepts_cluster(7));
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
        for node in 1..=LEARNED_MAX as u8 {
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
