//! The cluster to which this node belongs (docs/internals/protocol/clusters.md#cluster-id).
//!
//! A node belongs to the cluster that the first committed settings of its log name, and never
//! changes it. Only an operator can end a cluster and let one node begin another
//! (`hovercraft cluster recover`). The node ignores messages of other clusters, and reports each
//! cluster once.

use std::collections::BTreeSet;
use std::sync::Arc;

use r2p2::Address;
use r2p2::server::Misdirected;

use crate::config::NodeConfig;
use crate::id::{ClusterId, GroupId, MemberId};
use crate::message::Envelope;
use crate::mixing::mix;
use crate::node::output::Outbox;
use crate::node::replica::Replica;
use crate::storage::Stored;

/// Maximum number of foreign clusters about which a node logs a warning.
const NEIGHBOURS_MAX: usize = 16;

/// Placeholder member id under which a node persists the cluster id. The node already persists a
/// random id for each member's storage (its boot id), and never forgets it. The cluster id must
/// never be forgotten either, so it is stored in the same list.
const CLUSTER: MemberId = MemberId::from_raft(0);

/// The id of the cluster to which this node belongs, and the filter for messages of other clusters.
#[derive(Debug)]
pub(super) struct Belonging {
    config: Arc<NodeConfig>,
    /// Id of the cluster, as far as it is known.
    id: ClusterId,
    /// The foreign groups and clusters about which a warning was already logged.
    neighbours: BTreeSet<(GroupId, ClusterId)>,
    /// Whether a warning about a request that names no cluster was already logged.
    has_reported_anonymous: bool,
}

impl Belonging {
    /// Determines which cluster this starting node belongs to. Uses the cluster id stored before a
    /// restart if there is one, and otherwise the id from the configuration or the log.
    pub(super) fn new(
        config: &Arc<NodeConfig>,
        stored: &Stored,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Self {
        let stored = stored
            .boot_ids
            .iter()
            .rev()
            .find(|(member, _)| *member == CLUSTER)
            .map(|(_, id)| ClusterId(*id));
        // The identity of a node names the cluster or its origin. A restored node has the origin in
        // its snapshot.
        let log = replica.raft().log();
        let told = config.settings.cluster;
        let known = if told == ClusterId::UNKNOWN {
            log.settings_at(log.oldest() - 1).cluster
        } else {
            told
        };
        if stored.is_none() && told.is_complete() {
            replica.store_boot_id(CLUSTER, told.0);
        }
        let id = stored.unwrap_or(known);
        out.set_cluster(id);
        Self {
            config: Arc::clone(config),
            id,
            neighbours: BTreeSet::new(),
            has_reported_anonymous: false,
        }
    }

    /// Id of the cluster, as far as it is known.
    pub(super) fn id(&self) -> ClusterId {
        self.id
    }

    /// Adopts the cluster id from the first committed settings entry of the log, unless this node
    /// already knows its cluster.
    pub(super) fn follow_settings(&mut self, replica: &mut Replica, out: &mut Outbox) {
        if !self.id.is_complete() {
            let committed = replica.raft().committed_settings().cluster;
            if committed.is_complete() {
                self.enter(committed, replica, out);
            }
        }
    }

    /// Makes this node leave its present cluster and found a new one, with a newly drawn cluster
    /// id.
    pub(super) fn found(&mut self, replica: &mut Replica, out: &mut Outbox) {
        let random = mix(&[self.config.cluster_seed, self.id.0]);
        self.enter(ClusterId::UNKNOWN.drawn(random), replica, out);
    }

    /// Sets `cluster` as the id of the cluster to which this node belongs, for outgoing messages
    /// and in the node's storage.
    fn enter(&mut self, cluster: ClusterId, replica: &mut Replica, out: &mut Outbox) {
        tracing::info!(node = %self.config.me.node(), %cluster, "cluster");
        self.id = cluster;
        out.set_cluster(cluster);
        replica.store_boot_id(CLUSTER, cluster.0);
    }

    /// Returns whether the group id and cluster id of a message are compatible with this node's. If
    /// not, counts the message, and logs at most one warning for each foreign group and cluster.
    pub(super) fn admits(&mut self, from: Address, envelope: &Envelope, out: &mut Outbox) -> bool {
        if envelope.group != self.config.group && !mutated!(AnyGroupAccepted) {
            guard!("peer-of-other-group");
            out.counters_mut().peer_messages_ignored_other_group += 1;
        } else if !self.id.agrees_with(envelope.cluster) && !mutated!(OtherClusterHeard) {
            guard!("peer-of-other-cluster");
            out.counters_mut().peer_messages_ignored_other_cluster += 1;
        } else {
            return true;
        }
        self.report_neighbour(from, envelope.group, envelope.cluster);
        false
    }

    /// Logs a warning, once for each cause, about requests that were ignored because they name
    /// another cluster or none.
    pub(super) fn report_misdirected(&mut self, Misdirected { from, cluster }: Misdirected) {
        match cluster {
            Some(_) if !self.id.is_complete() => {}
            Some(cluster) => self.report_neighbour(from, self.config.group, ClusterId(cluster)),
            None if !self.has_reported_anonymous => {
                self.has_reported_anonymous = true;
                tracing::warn!(
                    node = %self.config.me.node(),
                    %from,
                    "ignoring requests that do not name a cluster; to serve plain R2P2 clients, \
                     set `sessionless_clients = true` and give this cluster multicast addresses of \
                     its own"
                );
            }
            None => {}
        }
    }

    /// Warns once about another cluster that uses addresses of this one.
    fn report_neighbour(&mut self, from: Address, group: GroupId, other: ClusterId) {
        let neighbours = &mut self.neighbours;
        if neighbours.len() < NEIGHBOURS_MAX && neighbours.insert((group, other)) {
            tracing::warn!(
                node = %self.config.me.node(),
                %from,
                group = group.0,
                %other,
                ours = %self.id,
                "another cluster uses addresses of this one, and its messages are ignored; give \
                 each cluster its own `request_group` and `peer_group`, and stop nodes and clients \
                 of clusters that were replaced"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;
    use crate::node::output::Output;

    #[test]
    fn only_messages_that_can_be_of_this_group_and_cluster_are_admitted() {
        let mut parts = Parts::new(|_| {});
        let ours = settings().cluster;
        let admits = |(group, cluster)| {
            parts.peers.belonging.admits(
                CLIENT,
                &Envelope {
                    group: GroupId(group),
                    cluster,
                    ..envelope(2)
                },
                &mut parts.out,
            )
        };
        assert_eq!(
            [
                (1, ours),
                (1, ClusterId::UNKNOWN),
                (2, ours),
                (1, ClusterId(ours.0 + 1))
            ]
            .map(admits),
            [true, true, false, false]
        );
    }

    #[test]
    fn other_clusters_at_the_limit_and_one_past_it() {
        let mut belonging = Parts::new(|_| {}).peers.belonging;
        for other in 1..=NEIGHBOURS_MAX + 1 {
            belonging.report_misdirected(Misdirected {
                from: CLIENT,
                cluster: Some(other as u64),
            });
            assert_eq!(belonging.neighbours.len(), other.min(NEIGHBOURS_MAX));
        }
    }

    #[test]
    fn a_cluster_that_a_node_has_founded_outlasts_a_restart_and_the_settings_in_its_log() {
        let mut parts = Parts::new(|config| config.durable = true);
        parts
            .peers
            .belonging
            .found(&mut parts.replica, &mut parts.out);
        parts.write_batch();
        let Some(Output::Persist(batch)) = parts.out.pop() else {
            panic!("the id is not stored")
        };
        let stored = Stored {
            boot_ids: batch.boot_ids,
            ..Stored::default()
        };
        let mut restarted =
            Belonging::new(&parts.config, &stored, &mut parts.replica, &mut parts.out);
        restarted.follow_settings(&mut parts.replica, &mut parts.out);
        assert!(
            restarted.id() == parts.peers.cluster()
                && !restarted.id().agrees_with(settings().cluster)
        );
    }
}
