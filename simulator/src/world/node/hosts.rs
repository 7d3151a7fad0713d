use std::ops::{Index, IndexMut};

use hovercraft_core::consensus::Role;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::node::StopReason;
use hovercraft_core::{Addresses, MemberId, Membership, Node, NodeId};
use r2p2::Instant;
use rand::rngs::SmallRng;

use super::host::Host;
use crate::addresses::host_index;
use crate::event::EventKind;
use crate::streams::stream;
use crate::world::config::WorldConfig;
use crate::world::context::Context;
use crate::world::time::event_queue::ScheduledEvent;

/// All node hosts, indexed by id, with an omniscient view of the cluster.
pub struct Nodes {
    hosts: Vec<Host>,
    published: Vec<Addresses>,
    exit_delays: SmallRng,
    largest_state: u64,
}

impl Nodes {
    pub(crate) fn new(config: &WorldConfig) -> Self {
        Self {
            hosts: (1..=config.hosts())
                .map(|id| Host::new(id, config))
                .collect(),
            published: Vec::new(),
            exit_delays: stream(config.seed, "ends", 0),
            largest_state: 0,
        }
    }

    /// All hosts in id order, including those without a node.
    pub fn iter(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Host> {
        self.hosts.iter_mut()
    }

    /// The nodes that exited on their own.
    pub fn stopped(&self) -> Vec<u16> {
        self.iter()
            .filter(|host| host.stopped().is_some())
            .map(Host::id)
            .collect()
    }

    pub(crate) fn leader(&self) -> Option<u16> {
        self.iter()
            .filter(|host| !host.is_paused())
            .filter_map(|host| Some((host.node()?.consensus(), host.id())))
            .filter(|(consensus, _)| consensus.role() == Role::Leader)
            .max_by_key(|(consensus, _)| consensus.term())
            .map(|(_, id)| id)
    }

    pub(crate) fn leading_node(&self) -> Option<&Node> {
        self[self.leader()?].node()
    }

    /// The leader's latest committed membership.
    pub fn members(&self) -> Option<&Membership> {
        self.leading_node().map(Node::committed_membership)
    }

    /// Whether the leader's membership is committed, not joint, and has no pending promotions.
    pub fn members_settled(&self) -> bool {
        let Some(node) = self.leading_node() else {
            return false;
        };
        let membership = node.membership();
        let has_promotions = membership
            .members
            .values()
            .any(|member| member.role == MemberRole::Learner { promote: true });
        !membership.is_joint() && !has_promotions && node.committed_membership() == membership
    }

    /// Whether all other members of the leader's group have persisted this node's boot id.
    pub fn is_known_to_all(&self, id: u16) -> bool {
        let Some(member) = self[id].member() else {
            return false;
        };
        let Some(members) = self.members() else {
            return false;
        };

        let has_stored_boot_id = |other: &MemberId| {
            let Some(stored) = self[other.node().0].volume().stored() else {
                return false;
            };
            stored.boot_ids.iter().any(|(id, _)| *id == member)
        };
        members
            .members
            .keys()
            .filter(|other| **other != member)
            .all(has_stored_boot_id)
    }

    pub(crate) fn publish(&mut self) {
        self.published = self.iter().map(Host::addresses).collect();
    }

    pub(super) fn resolve_peers(&mut self, id: u16) {
        let Some(node) = self.hosts[host_index(id)].node_mut() else {
            return;
        };
        for (peer, addresses) in (1..).zip(&self.published) {
            if peer != id {
                node.handle_address(NodeId(peer), &[*addresses]);
            }
        }
    }

    pub(super) fn measure_disk(&mut self, id: u16, now: Instant) {
        self.hosts[host_index(id)].measure_disk(now, &mut self.largest_state);
    }

    pub(crate) fn kill(&mut self, id: u16, cx: &mut Context) {
        let host = &self[id];
        if host.node().is_some() {
            cx.observer.faults_mut().kills += 1;
            cx.record_with(EventKind::Killed(id), || host.describe_progress());
        }
        self.end_process(id, None, cx);
    }

    /// Ends a process and schedules exit notifications for its peers.
    pub(crate) fn end_process(&mut self, id: u16, reason: Option<StopReason>, cx: &mut Context) {
        if self.leader() == Some(id) {
            let now = cx.now();
            let highest_commit = self
                .iter()
                .filter_map(Host::node)
                .map(|node| node.consensus().commit())
                .max()
                .unwrap_or_default();
            cx.observer
                .failovers_mut()
                .record_leader_exit(now, highest_commit);
        }

        let Some(process) = self[id].end_process(reason) else {
            return;
        };
        let member = process.node().me();
        process.add_counters(cx.tally.totals_mut());
        cx.checkers_of(id)
            .identities()
            .set_stale_store(member, process.node().stale_store().is_some());

        let boot_id = self[id].boot_id();
        for host in self.hosts.iter().filter(|host| host.id() != id) {
            if let Some(delay) = cx.config.exit_detection.sample_delay(&mut self.exit_delays) {
                let exit = ScheduledEvent::ProcessExit {
                    to: host.id(),
                    process: host.process_count(),
                    member,
                    boot_id,
                };
                cx.event_queue.schedule_after(delay, exit);
            }
        }
    }
}

impl Index<u16> for Nodes {
    type Output = Host;

    fn index(&self, id: u16) -> &Host {
        &self.hosts[host_index(id)]
    }
}

impl IndexMut<u16> for Nodes {
    fn index_mut(&mut self, id: u16) -> &mut Host {
        &mut self.hosts[host_index(id)]
    }
}
