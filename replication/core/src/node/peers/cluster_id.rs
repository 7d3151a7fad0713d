//! Tracks the cluster id and filters out other clusters' messages.
//!
//! The id comes from the first committed settings, and changes only when an operator runs
//! `hovercraft cluster recover`. See docs/internals/protocol/clusters.md#cluster-id.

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

const FOREIGN_CLUSTER_WARNINGS_MAX: usize = 16;

/// The cluster id is stored among the boot ids, under this placeholder member.
const CLUSTER_ID_KEY: MemberId = MemberId::from_raft(0);

#[derive(Debug)]
pub(super) struct ClusterIdentity {
    config: Arc<NodeConfig>,
    id: ClusterId,
    reported_clusters: BTreeSet<(GroupId, ClusterId)>,
    has_reported_anonymous: bool,
}

impl ClusterIdentity {
    /// Prefers the stored cluster id, and falls back to the configuration and then the log.
    pub(super) fn new(
        config: &Arc<NodeConfig>,
        stored: &Stored,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Self {
        let stored_id = stored
            .boot_ids
            .iter()
            .rev()
            .find(|(member, _)| *member == CLUSTER_ID_KEY)
            .map(|(_, id)| ClusterId(*id));

        // The configuration may hold only the id's origin. A restored node finds that in its
        // snapshot instead.
        let log = replica.raft().log();
        let configured_id = config.settings.cluster;
        let fallback_id = if configured_id == ClusterId::UNKNOWN {
            log.settings_at(log.oldest() - 1).cluster
        } else {
            configured_id
        };
        if stored_id.is_none() && configured_id.is_complete() {
            replica.store_boot_id(CLUSTER_ID_KEY, configured_id.0);
        }

        let id = stored_id.unwrap_or(fallback_id);
        out.set_cluster(id);
        Self {
            config: Arc::clone(config),
            id,
            reported_clusters: BTreeSet::new(),
            has_reported_anonymous: false,
        }
    }

    pub(super) fn id(&self) -> ClusterId {
        self.id
    }

    pub(super) fn adopt_committed_id(&mut self, replica: &mut Replica, out: &mut Outbox) {
        if self.id.is_complete() {
            return;
        }
        // The first leader's settings may be overwritten by a successor that chooses another id,
        // and we would then ignore our own cluster.
        let committed = replica.raft().committed_settings().cluster;
        if committed.is_complete() {
            self.set_and_store_id(committed, replica, out);
        }
    }

    pub(super) fn generate_new_id(&mut self, replica: &mut Replica, out: &mut Outbox) {
        let random = mix(&[self.config.cluster_seed, self.id.0]);
        self.set_and_store_id(ClusterId::UNKNOWN.complete_with(random), replica, out);
    }

    fn set_and_store_id(&mut self, cluster: ClusterId, replica: &mut Replica, out: &mut Outbox) {
        tracing::info!(node = %self.config.me.node(), %cluster, "cluster id set");
        self.id = cluster;
        out.set_cluster(cluster);
        replica.store_boot_id(CLUSTER_ID_KEY, cluster.0);
    }

    /// Whether a message may be from this group and cluster.
    pub(super) fn should_admit(
        &mut self,
        from: Address,
        envelope: &Envelope,
        out: &mut Outbox,
    ) -> bool {
        if envelope.group != self.config.group && !mutated!(AnyGroupAccepted) {
            guard!("peer-of-other-group");
            out.counters_mut().peer_messages_ignored_other_group += 1;
        } else if !self.id.agrees_with(envelope.cluster) && !mutated!(OtherClusterHeard) {
            guard!("peer-of-other-cluster");
            out.counters_mut().peer_messages_ignored_other_cluster += 1;
        } else {
            return true;
        }

        self.report_foreign_cluster(from, envelope.group, envelope.cluster);
        false
    }

    /// Warns once per cause about requests with a foreign or missing cluster id.
    pub(super) fn report_misdirected(&mut self, misdirected: Misdirected) {
        let Misdirected { from, cluster } = misdirected;
        match cluster {
            Some(_) if !self.id.is_complete() => {}
            Some(cluster) => {
                self.report_foreign_cluster(from, self.config.group, ClusterId(cluster))
            }
            None if !self.has_reported_anonymous => {
                self.has_reported_anonymous = true;
                tracing::warn!(
                    node = %self.config.me.node(),
                    %from,
                    "ignoring requests without a cluster id; to serve plain R2P2 clients, set \
                     `sessionless_clients = true` and give this cluster its own multicast addresses"
                );
            }
            None => {}
        }
    }

    fn report_foreign_cluster(&mut self, from: Address, group: GroupId, other: ClusterId) {
        let has_capacity = self.reported_clusters.len() < FOREIGN_CLUSTER_WARNINGS_MAX;
        if !has_capacity {
            return;
        }

        let is_new = self.reported_clusters.insert((group, other));
        if is_new {
            tracing::warn!(
                node = %self.config.me.node(),
                %from,
                group = group.0,
                %other,
                ours = %self.id,
                "ignoring messages from another cluster that shares addresses with this one; give \
                 each cluster its own `request_group` and `peer_group`, and stop the nodes and \
                 clients of clusters that were replaced"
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
            let envelope = Envelope {
                group: GroupId(group),
                cluster,
                ..envelope(2)
            };
            parts
                .peers
                .identity
                .should_admit(CLIENT, &envelope, &mut parts.out)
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
        let mut identity = Parts::new(|_| {}).peers.identity;
        for other in 1..=FOREIGN_CLUSTER_WARNINGS_MAX + 1 {
            identity.report_misdirected(Misdirected {
                from: CLIENT,
                cluster: Some(other as u64),
            });
            assert_eq!(
                identity.reported_clusters.len(),
                other.min(FOREIGN_CLUSTER_WARNINGS_MAX)
            );
        }
    }

    #[test]
    fn a_cluster_that_a_node_has_founded_outlasts_a_restart_and_the_settings_in_its_log() {
        let mut parts = Parts::new(|config| config.durable = true);
        parts
            .peers
            .identity
            .generate_new_id(&mut parts.replica, &mut parts.out);
        parts.write_batch();
        let Some(Output::Persist(batch)) = parts.out.pop() else {
            panic!("the id is not stored")
        };

        let stored = Stored {
            boot_ids: batch.boot_ids,
            ..Stored::default()
        };
        let mut restarted =
            ClusterIdentity::new(&parts.config, &stored, &mut parts.replica, &mut parts.out);
        restarted.adopt_committed_id(&mut parts.replica, &mut parts.out);
        assert_eq!(restarted.id(), parts.peers.cluster());
        assert!(!restarted.id().agrees_with(settings().cluster));
    }
}
