use hovercraft_admin::start::Startup;
use hovercraft_core::admin::Applicant;
use hovercraft_core::applier::Applier;
use hovercraft_core::node::CommandError;
use hovercraft_core::snapshot::Opened;
use hovercraft_core::storage::Identity;
use hovercraft_core::{ClusterId, Incarnation, LogIndex, MemberId, Node, NodeId};
use r2p2::Instant;

use super::client::handle::ClientMut;
use super::client::hosts::Clients;
use super::context::Context;
use super::fabric::path::Fabric;
use super::node::exits::ExitDetectionConfig;
use super::node::handle::NodeMut;
use super::node::host::Host;
use super::node::hosts::Nodes;
use super::node::process::Process;
use super::storage::disk::DiskConfig;
use crate::checkers::{Checkers, Violation};
use crate::flight::Party;

/// Commands the leader, replaces the cluster, or reconfigures all its machines.
pub struct ClusterMut<'a> {
    nodes: &'a mut Nodes,
    clients: &'a mut Clients,
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> ClusterMut<'a> {
    pub(super) fn new(
        nodes: &'a mut Nodes,
        clients: &'a mut Clients,
        fabric: &'a mut Fabric,
        cx: &'a mut Context,
    ) -> Self {
        Self {
            nodes,
            clients,
            fabric,
            cx,
        }
    }

    /// Runs a command on the leader, or fails with [`CommandError::NotLeader`] if there is none.
    pub fn command<T>(
        &mut self,
        command: impl FnOnce(&mut Node, Instant) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let result = self.nodes.leader().and_then(|leader| {
            self.nodes[leader].process_mut()?.mark_command();
            self.node_mut(leader).with_node(command)
        });
        result.unwrap_or(Err(CommandError::NotLeader { leader: None }))
    }

    /// Asks the leader to admit the host's next incarnation, and starts it once admitted.
    ///
    /// The host must be idle, or run a process without state. Call this until it returns the new
    /// member's id. Unlike [`NodeMut::start_with`], this sends no datagrams, so a script controls
    /// the timing of each step.
    pub fn admit(&mut self, id: u16, promote: bool) -> Result<Option<MemberId>, CommandError> {
        let host = &self.nodes[id];
        let last_incarnation = host.member().map_or(Incarnation(0), MemberId::incarnation);
        let announced = Applicant::announced(NodeId(id), host.addresses(), !promote);
        let applicant = Applicant {
            boot_id: host.next_boot_id(&self.cx.config),
            last_incarnation,
            ..announced
        };
        let Some(me) = self.command(|node, now| node.admit(now, &applicant))? else {
            return Ok(None);
        };

        let Some(leader) = self.nodes.leading_node() else {
            return Ok(None);
        };
        let membership = leader.committed_membership();
        if membership.get(me).is_none() {
            return Ok(None);
        }

        let identity = Identity {
            group: self.cx.config.node.group,
            member: me,
            boot_id: applicant.boot_id,
            cluster: leader.cluster(),
            membership: membership.clone(),
        };

        self.nodes[id].join(identity.clone(), &self.cx.config);
        self.node_mut(id).run(Startup {
            identity,
            is_stored: false,
            stale_store: None,
        });
        Ok(Some(me))
    }

    /// Asks the leader to remove a node. Call this until the node has left the membership.
    pub fn remove(&mut self, id: u16) -> Result<(), CommandError> {
        self.command(|node, now| node.remove(now, NodeId(id)))
    }

    /// Asks the leader to transfer leadership to `to`, or to the best candidate.
    pub fn request_transfer(&mut self, to: Option<u16>) -> Result<(), CommandError> {
        self.command(|node, now| node.request_transfer(now, to.map(NodeId)))
    }

    /// Permits one new cluster to be founded; see
    /// [`checkers::clusters`](crate::checkers::clusters).
    pub fn permit_founding(&mut self) {
        self.cx.lineage.permit_founding();
    }

    /// Loads a backup of node `from` into the newest build, like `cluster restore`, and checks it
    /// against the replicas. Returns the applier holding the loaded state.
    pub fn check_backup(&mut self, from: u16, mut backup: Opened) -> Applier {
        self.cx.tally.count("backups_checked");
        let newest = &self.cx.programs[self.cx.programs.len() - 1];
        let mut applier = newest.offline_applier(NodeId(from));

        let verdict = match applier.restore(&mut backup.state) {
            Ok(()) => {
                self.cx.checkers[0].check_loaded_backup(NodeId(from), backup.info.index, &applier)
            }
            Err(error) => Err(Violation::RecipeFails {
                what: format!("the backup of n{from} cannot be loaded: {error}"),
            }),
        };
        self.cx.record_verdict(verdict);
        applier
    }

    /// Abandons the stopped `cluster` in favour of one restored from its backup at `index`.
    ///
    /// The new timeline gets its own checkers; see docs/internals/protocol/clusters.md#timelines.
    pub fn begin_restore(&mut self, cluster: ClusterId, index: LogIndex) {
        self.cx.tally.count("clusters_restored");
        let new_checkers = self.cx.new_checkers();
        let old_checkers = self.cx.checkers[0].restore(new_checkers, cluster, index);
        self.leave_behind(old_checkers, None);
    }

    /// Abandons the cluster so that the running `survivor` can continue alone. Returns the last
    /// index that the survivor has persisted and the old cluster has executed.
    pub fn begin_recovery(&mut self, survivor: u16) -> LogIndex {
        let new_checkers = self.cx.new_checkers();
        let process = self.nodes[survivor]
            .process()
            .expect("the survivor is running");
        let old_checkers =
            self.cx.checkers[0].recover(new_checkers, process.node(), process.applier());

        // The cluster may have executed entries that the survivor holds but doesn't know to be
        // committed.
        let consensus = process.node().consensus();
        let mut last_kept = consensus.commit().min(consensus.persisted());
        for index in consensus.commit() + 1..=consensus.persisted() {
            if old_checkers.committed_term(index) != consensus.log().term_at(index) {
                break;
            }
            last_kept = index;
        }

        self.leave_behind(old_checkers, Some(survivor));
        last_kept
    }

    /// Leaves all hosts but `survivor` in the replaced cluster, under `old_checkers`.
    fn leave_behind(&mut self, old_checkers: Checkers, survivor: Option<u16>) {
        self.cx.lineage.abandon();
        self.cx.config.left_behind = (1..=self.cx.config.hosts())
            .filter(|id| Some(*id) != survivor)
            .collect();
        self.cx.checkers.truncate(1);
        self.cx.checkers.push(old_checkers);
    }

    /// The last index executed by any node of the replaced cluster.
    pub fn executed_by_replaced_cluster(&self) -> LogIndex {
        self.cx
            .checkers
            .get(1)
            .map_or(0, Checkers::highest_executed)
    }

    /// Copies a machine's part of the current key file to it; see
    /// [`Seals::rotate`](super::Seals::rotate).
    ///
    /// Nodes read the file when they next start, other processes [immediately](Self::reload_keys).
    pub fn install_keys(&mut self, party: Party) {
        if let Some(seals) = self.fabric.seals_mut() {
            seals.copy_keys(party);
        }
        self.reload_keys(party);
    }

    /// Makes a client, aggregator or gateway reload its key file. A client whose key changed first
    /// lets its in-flight operations complete.
    pub fn reload_keys(&mut self, party: Party) {
        let Some(seals) = self.fabric.seals_mut() else {
            return;
        };
        match party {
            Party::Client(number) => {
                seals.begin_key_change(number);
                ClientMut::new(number, self.clients, self.fabric, self.cx).drive();
            }
            Party::Aggregator(_) | Party::Gateway => {
                seals.start_protectors(party, None, self.cx.wall_time())
            }
            Party::Node(_) | Party::Raw => {}
        }
    }

    /// Publishes the current addresses to all nodes and clients, like a name server. Nodes that
    /// start later see them too.
    pub fn publish_addresses(&mut self) {
        self.nodes.publish();
        let hosts = self.cx.config.hosts();
        for node in 1..=hosts {
            for peer in 1..=hosts {
                self.node_mut(node).announce_address(peer);
            }
        }

        let seeds: Vec<_> = self
            .nodes
            .iter()
            .map(|host| host.addresses().requests)
            .collect();
        for client in 0..self.cx.config.clients {
            self.clients
                .host_mut(client)
                .endpoint_mut()
                .set_seeds(seeds.clone());
        }
        for starter in self.nodes.iter_mut().filter_map(Host::startup_process_mut) {
            starter.set_seeds(&seeds);
        }
    }

    /// Sets the datagram size limit, in bytes, of all running nodes' interfaces, which makes them
    /// probe their path MTUs.
    pub fn set_packet_limit(&mut self, limit: usize) {
        for node in self.nodes.iter_mut().filter_map(Host::node_mut) {
            node.set_packet_limit(limit, 0);
        }
    }

    /// Changes how reliably nodes detect that a peer has exited.
    pub fn set_exit_detection(&mut self, config: ExitDetectionConfig) {
        self.cx.config.exit_detection = config;
    }

    /// Changes the speed of all current and future disks.
    pub fn set_disks(&mut self, config: DiskConfig) {
        self.cx.config.disk = config;
        for host in self.nodes.iter_mut() {
            host.volume_mut().set_speed(config);
        }
    }

    /// Completes all pending disk and service work now. Work is scheduled when it starts, so it
    /// would otherwise keep hanging after the disk is repaired.
    pub fn complete_pending_work(&mut self) {
        self.cx.event_queue.complete_pending_work();
    }

    pub(crate) fn set_slow_applications(&mut self, are_slow: bool) {
        for client in 0..self.clients.count() {
            ClientMut::new(client, self.clients, self.fabric, self.cx).set_slow(are_slow);
        }
    }

    /// Lets all parallel workers finish, and checks their states against sequential execution.
    pub fn finish_workers(&mut self) {
        let verdict = self
            .nodes
            .iter_mut()
            .filter_map(Host::process_mut)
            .try_for_each(Process::finish_workers);
        self.cx.record_verdict(verdict);
    }

    fn node_mut(&mut self, id: u16) -> NodeMut<'_> {
        NodeMut::new(id, self.nodes, self.fabric, self.cx)
    }
}
