//! The cluster to which this node belongs (protocol.md §3.4).
//!
//! A node belongs to the cluster that the first committed settings of its log name, and never
//! changes it. Only an operator can end a cluster and let one node begin another
//! ([`Node::recover`]). The node ignores messages of other clusters, and reports each cluster once.

use std::collections::BTreeSet;

use r2p2::Address;
use r2p2::server::Misdirected;

use super::Node;
use crate::id::{ClusterId, GroupId, MemberId};
use crate::message::Envelope;
use crate::session::mix;
use crate::storage::Stored;

/// Maximum number of other clusters that a node reports.
const NEIGHBOURS_MAX: usize = 16;

/// Key of the cluster's id among the stored boot ids, which a node never forgets either.
const CLUSTER: MemberId = MemberId::from_raft(0);

/// The cluster of a node.
#[derive(Debug, Default)]
pub(super) struct Belonging {
    /// Id of the cluster, as far as it is known.
    id: ClusterId,
    /// The cluster whose requests the node takes. Before the first settings are committed, it is
    /// the one that they name.
    serves: ClusterId,
    /// Other groups and clusters that were reported.
    neighbours: BTreeSet<(GroupId, ClusterId)>,
    /// Whether a request without a cluster was reported.
    has_reported_anonymous: bool,
}

/// The cluster to which a node belonged before a restart.
pub(super) fn stored(stored: &Stored) -> Option<ClusterId> {
    stored.boot_ids.iter().rev().find(|(member, _)| *member == CLUSTER).map(|(_, id)| ClusterId(*id))
}

impl Node {
    /// The cluster to which this node belongs, as far as it is known.
    pub fn cluster(&self) -> ClusterId {
        self.belonging.id
    }

    /// Continues in the cluster to which this node belonged before a restart, or which it was told.
    pub(super) fn resume_cluster(&mut self, stored: Option<ClusterId>) {
        // A joining node was told the cluster, and a restored one knows the origin from its
        // snapshot.
        let log = self.consensus.log();
        let told = self.config.settings.cluster;
        let known = if told == ClusterId::UNKNOWN { log.settings_at(log.first() - 1).cluster } else { told };
        self.belong_to(stored.unwrap_or(known));
        if stored.is_none() && told.is_complete() {
            self.persistence.heard_first(CLUSTER, told.0);
        }
    }

    fn belong_to(&mut self, cluster: ClusterId) {
        self.belonging.id = cluster;
        self.outbox.set_cluster(cluster);
        self.serve_cluster();
    }

    /// Makes this node a part of a cluster, for ever.
    fn enter_cluster(&mut self, cluster: ClusterId) {
        tracing::info!(node = %self.config.me.node(), %cluster, "cluster");
        self.belong_to(cluster);
        self.persistence.heard_first(CLUSTER, cluster.0);
    }

    /// Leaves the present cluster, and begins another one with a new id.
    pub(super) fn found_cluster(&mut self) {
        let random = mix(&[self.config.cluster_seed, self.belonging.id.0]);
        self.enter_cluster(ClusterId::UNKNOWN.drawn(random));
    }

    /// Follows the settings in the log: the first committed ones say to which cluster this node
    /// belongs.
    pub(super) fn follow_cluster(&mut self) {
        if !self.belonging.id.is_complete() {
            let committed = self.consensus.log().settings_at(self.consensus.commit()).cluster;
            if committed.is_complete() {
                self.enter_cluster(committed);
            }
        }
        self.serve_cluster();
    }

    fn serve_cluster(&mut self) {
        let belongs = self.belonging.id.is_complete();
        let serves = if belongs { self.belonging.id } else { self.consensus.log().settings().cluster };
        if serves != self.belonging.serves {
            self.belonging.serves = serves;
            self.server.set_cluster(if serves.is_complete() { serves.0 } else { 0 });
        }
    }

    /// Whether a message can be of this node's group and cluster. Others are counted, and reported
    /// once.
    pub(super) fn is_of_this_cluster(&mut self, from: Address, envelope: &Envelope) -> bool {
        if envelope.group != self.config.group && !mutated!(AnyGroupAccepted) {
            self.counters.peer_messages_ignored_other_group += 1;
        } else if !self.belonging.id.agrees_with(envelope.cluster) && !mutated!(OtherClusterHeard) {
            self.counters.peer_messages_ignored_other_cluster += 1;
        } else {
            return true;
        }
        self.report_neighbour(from, envelope.group, envelope.cluster);
        false
    }

    /// Reports requests that were ignored because of their cluster.
    pub(super) fn report_misdirected(&mut self, Misdirected { from, cluster }: Misdirected) {
        match cluster {
            Some(_) if !self.belonging.id.is_complete() => {}
            Some(cluster) => self.report_neighbour(from, self.config.group, ClusterId(cluster)),
            None if !self.belonging.has_reported_anonymous => {
                self.belonging.has_reported_anonymous = true;
                tracing::warn!(
                    node = %self.config.me.node(),
                    %from,
                    "ignoring requests that do not name a cluster; to serve plain R2P2 clients, set \
                     `sessionless_clients = true` and give this cluster multicast addresses of its own"
                );
            }
            None => {}
        }
    }

    fn report_neighbour(&mut self, from: Address, group: GroupId, other: ClusterId) {
        let neighbours = &mut self.belonging.neighbours;
        if neighbours.len() < NEIGHBOURS_MAX && neighbours.insert((group, other)) {
            tracing::warn!(
                node = %self.config.me.node(),
                %from,
                group = group.0,
                %other,
                ours = %self.belonging.id,
                "another cluster uses addresses of this one, and its messages are ignored; give each cluster its own \
                 `request_group` and `peer_group`, and stop nodes and clients of clusters that were replaced"
            );
        }
    }
}
