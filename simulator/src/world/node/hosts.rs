//! The hosts of all nodes.

use std::ops::{Index, IndexMut};

use hovercraft_core::consensus::Role;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::node::StopReason;
use hovercraft_core::{Addresses, Membership, Node, NodeId};
use r2p2::Instant;
use rand::rngs::SmallRng;

use super::host::Host;
use crate::addresses::slot;
use crate::event::EventKind;
use crate::streams::stream;
use crate::world::config::WorldConfig;
use crate::world::context::Context;
use crate::world::time::event_queue::ScheduledEvent;

/// The hosts of all nodes, indexed by their ids, and what an observer of all of them can tell about
/// the cluster.
pub struct Nodes {
    hosts: Vec<Host>,
    /// The addresses of all hosts, as the simulated name server knows them; empty until they are
    /// published.
    published: Vec<Addresses>,
    /// Random generator for the delays after which nodes learn that another node's process has
    /// exited.
    exit_delays: SmallRng,
    /// Length of the longest snapshot or file of tables on a small disk so far.
    longest_state: u64,
}

impl Nodes {
    /// Creates the hosts of a new world. Nothing runs on them yet.
    pub(crate) fn new(config: &WorldConfig) -> Self {
        Self {
            hosts: (1..=config.hosts())
                .map(|id| Host::new(id, config))
                .collect(),
            published: Vec::new(),
            exit_delays: stream(config.seed, "ends", 0),
            longest_state: 0,
        }
    }

    /// Returns all hosts, with or without a node, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Host> {
        self.hosts.iter_mut()
    }

    /// Returns the ids of all nodes that stopped by themselves.
    pub fn stopped(&self) -> Vec<u16> {
        self.iter()
            .filter(|host| host.stopped().is_some())
            .map(Host::id)
            .collect()
    }

    /// Returns the id of the leader with the highest term among the nodes that run and are not
    /// paused.
    pub(crate) fn leader(&self) -> Option<u16> {
        self.iter()
            .filter(|host| !host.is_paused())
            .filter_map(|host| Some((host.node()?.consensus(), host.id())))
            .filter(|(consensus, _)| consensus.role() == Role::Leader)
            .max_by_key(|(consensus, _)| consensus.term())
            .map(|(_, id)| id)
    }

    /// Returns the core of the [leader](Self::leader).
    pub(crate) fn leading_node(&self) -> Option<&Node> {
        self[self.leader()?].node()
    }

    /// Returns the latest committed membership that the leader knows, if there is a leader.
    pub fn members(&self) -> Option<&Membership> {
        self.leading_node().map(Node::committed_membership)
    }

    /// Returns whether there is a leader and its latest membership is final: it is committed and
    /// not joint, and all nodes that are to vote do so.
    pub fn members_settled(&self) -> bool {
        let Some(node) = self.leading_node() else {
            return false;
        };
        let membership = node.membership();
        let waits = membership
            .members
            .values()
            .any(|member| member.role == MemberRole::Learner { promote: true });
        !membership.is_joint() && !waits && node.committed_membership() == membership
    }

    /// Returns whether there is a leader, and all other members of its group have stored this
    /// node's boot id (the random id of its storage) on their disks.
    pub fn is_known_to_all(&self, id: u16) -> bool {
        let Some(member) = self[id].member() else {
            return false;
        };
        let Some(members) = self.members() else {
            return false;
        };
        members
            .members
            .keys()
            .filter(|other| **other != member)
            .all(|other| {
                let stored = self[other.node().0].volume().stored();
                stored
                    .is_some_and(|stored| stored.boot_ids.iter().any(|(known, _)| *known == member))
            })
    }

    /// Registers the present addresses of all hosts with the name server.
    pub(crate) fn publish(&mut self) {
        self.published = self.iter().map(Host::addresses).collect();
    }

    /// Tells a new node the published addresses of the others.
    pub(super) fn resolve_peers(&mut self, id: u16) {
        let Some(node) = self.hosts[slot(id)].node_mut() else {
            return;
        };
        for (of, addresses) in (1..).zip(&self.published).filter(|(of, _)| *of != id) {
            node.handle_address(NodeId(of), &[*addresses]);
        }
    }

    /// Tells a node how much space its disk has; see [`Host::measure_disk`].
    pub(super) fn measure_disk(&mut self, id: u16, now: Instant) {
        self.hosts[slot(id)].measure_disk(now, &mut self.longest_state);
    }

    /// Kills the process on a host, and records that as a fault if it has run a node.
    pub(crate) fn kill(&mut self, id: u16, cx: &mut Context) {
        let host = &self[id];
        if host.node().is_some() {
            cx.observer.faults_mut().kills += 1;
            cx.record_with(EventKind::Killed(id), || host.progress());
        }
        self.end_process(id, None, cx);
    }

    /// Ends the process of a node, and schedules the notifications of its exit for the other nodes.
    /// `reason` says why the node has stopped, if it has done so by itself.
    pub(crate) fn end_process(&mut self, id: u16, reason: Option<StopReason>, cx: &mut Context) {
        if self.leader() == Some(id) {
            let now = cx.now();
            let commits = self
                .iter()
                .filter_map(Host::node)
                .map(|node| node.consensus().commit());
            cx.observer
                .failovers_mut()
                .leader_ended(now, commits.max().unwrap_or_default());
        }

        let Some(ended) = self[id].end_process(reason) else {
            return;
        };
        let member = ended.node().me();
        ended.add_counters(cx.tally.totals_mut());
        cx.checkers_of(id)
            .identities()
            .set_stale_store(member, ended.node().stale_store().is_some());

        let boot_id = self[id].boot_id();
        for host in self.hosts.iter().filter(|host| host.id() != id) {
            if let Some(delay) = cx.config.ends.draw_delay(&mut self.exit_delays) {
                let exit = ScheduledEvent::ProcessExit {
                    to: host.id(),
                    process: host.starts(),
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
        &self.hosts[slot(id)]
    }
}

impl IndexMut<u16> for Nodes {
    fn index_mut(&mut self, id: u16) -> &mut Host {
        &mut self.hosts[slot(id)]
    }
}
