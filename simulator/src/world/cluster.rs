//! What an operator does to the cluster as a whole.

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

/// A handle that commands the leader, replaces the cluster, or changes all its machines at once.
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

    // Commands for the leader (docs/internals/protocol/restart.md,
    // docs/internals/protocol/membership.md#membership).

    /// Runs a command on the leader.
    ///
    /// # Errors
    /// The error of the command, or [`CommandError::NotLeader`] if there is no leader.
    pub fn command<T>(
        &mut self,
        command: impl FnOnce(&mut Node, Instant) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let done = self.nodes.leader().and_then(|leader| {
            self.nodes[leader].process_mut()?.note_command();
            self.node(leader).call(command)
        });
        done.unwrap_or(Err(CommandError::NotLeader { leader: None }))
    }

    /// Asks the leader to admit a node on this host, and starts the node once it is admitted. The
    /// host must run nothing, or a process without state.
    ///
    /// This lets a script choose the moment of each step, because it sends no datagram. A real node
    /// asks for its admission itself; see [`NodeMut::start_with`].
    ///
    /// The caller repeats this until it returns the identity of the new node. That is the
    /// incarnation after the last one that ran here.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn admit(&mut self, id: u16, promote: bool) -> Result<Option<MemberId>, CommandError> {
        let host = &self.nodes[id];
        let last = host.member().map_or(Incarnation(0), MemberId::incarnation);
        let announced = Applicant::announced(NodeId(id), host.addresses(), !promote);
        let applicant = Applicant {
            boot_id: host.next_boot_id(&self.cx.config),
            after: last,
            ..announced
        };
        let Some(me) = self.command(|node, now| node.admit(now, &applicant))? else {
            return Ok(None);
        };

        // An operator may ask any node; this one asks the leader.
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
        self.node(id).run(Startup {
            identity,
            is_stored: false,
            stale_store: None,
        });
        Ok(Some(me))
    }

    /// Asks the leader to remove a node. The caller repeats this until the group does not know the
    /// node any longer.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn remove(&mut self, id: u16) -> Result<(), CommandError> {
        self.command(|node, now| node.remove(now, NodeId(id)))
    }

    /// Asks the leader to transfer leadership to a node, or to the most suitable one.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn request_transfer(&mut self, to: Option<u16>) -> Result<(), CommandError> {
        self.command(|node, now| node.request_transfer(now, to.map(NodeId)))
    }

    // New clusters (docs/internals/protocol/clusters.md#timelines). Each begins a timeline with
    // checkers of its own.

    /// Records an operator command that permits one new cluster to be founded; see
    /// [`checkers::clusters`](crate::checkers::clusters).
    pub fn permit_founding(&mut self) {
        self.cx.lineage.permit();
    }

    /// Loads a backup of the node `from` into the newest program, as `cluster restore` does, and
    /// compares its state with that of the replicas. Returns the applier (the part that runs the
    /// service) with the loaded state.
    pub fn check_backup(&mut self, from: u16, mut backup: Opened) -> Applier {
        self.cx.tally.count("backups_checked");
        let mut applier =
            self.cx.programs[self.cx.programs.len() - 1].offline_applier(NodeId(from));

        let found = match applier.restore(&mut backup.state) {
            Ok(()) => self.cx.checkers[0].loaded_backup(NodeId(from), backup.info.index, &applier),
            Err(error) => Err(Violation::RecipeFails {
                what: format!("the backup of n{from} cannot be loaded: {error}"),
            }),
        };
        self.cx.judge(found);
        applier
    }

    /// Gives up the stopped `cluster`, because a new cluster will start from its backup at the log
    /// index `index`.
    pub fn begin_restore(&mut self, cluster: ClusterId, index: LogIndex) {
        self.cx.tally.count("clusters_restored");
        let new = self.cx.new_checkers();
        let old = self.cx.checkers[0].restore(new, cluster, index);
        self.leave_behind(old, None);
    }

    /// Gives up the cluster of the running node `survivor`, which will continue alone. Returns the
    /// index of the last entry that the cluster has executed and that is on the survivor's disk.
    pub fn begin_recovery(&mut self, survivor: u16) -> LogIndex {
        let new = self.cx.new_checkers();
        let process = self.nodes[survivor].process().expect("the survivor runs");
        let old = self.cx.checkers[0].recover(new, process.node(), process.applier());

        let consensus = process.node().consensus();
        let is_executed =
            |index: &LogIndex| old.committed_term(*index) == consensus.log().term_at(*index);
        let kept = (consensus.commit() + 1..=consensus.persisted())
            .take_while(is_executed)
            .last();
        let kept = kept
            .unwrap_or(consensus.commit())
            .min(consensus.persisted());

        self.leave_behind(old, Some(survivor));
        kept
    }

    /// Assigns all hosts except the `survivor` to the replaced cluster, so that its checkers `old`
    /// go on checking their nodes.
    fn leave_behind(&mut self, old: Checkers, survivor: Option<u16>) {
        self.cx.lineage.abandon();
        self.cx.config.left_behind = (1..=self.cx.config.hosts())
            .filter(|id| Some(*id) != survivor)
            .collect();
        self.cx.checkers.truncate(1);
        self.cx.checkers.push(old);
    }

    /// Returns the index of the last entry that any node of the previous, replaced cluster has
    /// executed.
    pub fn executed_by_replaced_cluster(&self) -> LogIndex {
        self.cx.checkers.get(1).map_or(0, Checkers::executed)
    }

    // Key files (docs/internals/protocol/keys.md).

    /// Gives a machine its part of the operator's present key file; see
    /// [`Seals::rotate`](super::Seals::rotate). A node reads the file at its next start, and every
    /// other process [at once](Self::reload_keys).
    pub fn install_keys(&mut self, party: Party) {
        if let Some(seals) = self.fabric.seals_mut() {
            seals.copy_keys(party);
        }
        self.reload_keys(party);
    }

    /// Makes a client, gateway, router or aggregator read its key file again, which gives it a new
    /// packet protector. If the key of a client has changed, its operations in flight get time to
    /// complete.
    pub fn reload_keys(&mut self, party: Party) {
        let Some(seals) = self.fabric.seals_mut() else {
            return;
        };
        match party {
            Party::Client(number) => {
                seals.begin_key_change(number);
                ClientMut::new(number, self.clients, self.fabric, self.cx).drive();
            }
            Party::Aggregator(_) | Party::Gateway => seals.start(party, None, self.cx.date()),
            Party::Node(_) | Party::Raw => {}
        }
    }

    // All machines at once.

    /// Tells all running nodes and all clients the present addresses, as a name server does. A node
    /// that starts later learns them too.
    pub fn publish_addresses(&mut self) {
        self.nodes.publish();
        let hosts = self.cx.config.hosts();
        for to in 1..=hosts {
            (1..=hosts).for_each(|of| self.node(to).tell_address(of));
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
        self.nodes
            .iter_mut()
            .filter_map(Host::starter_mut)
            .for_each(|starter| starter.set_seeds(&seeds));
    }

    /// Tells all running nodes the length limit in bytes of datagrams on their interfaces, so that
    /// they probe the MTU of their paths.
    pub fn set_packet_limit(&mut self, limit: usize) {
        self.nodes
            .iter_mut()
            .filter_map(Host::node_mut)
            .for_each(|node| node.set_packet_limit(limit, 0));
    }

    /// Changes how reliably nodes notice the end of other processes from now on.
    pub fn set_exit_detection(&mut self, config: ExitDetectionConfig) {
        self.cx.config.ends = config;
    }

    /// Changes the speed of all disks, including later ones.
    pub fn set_disks(&mut self, config: DiskConfig) {
        self.cx.config.disk = config;
        self.nodes
            .iter_mut()
            .for_each(|host| host.volume_mut().set_speed(config));
    }

    /// Completes the work in progress of all disks and services now. The duration of such work is
    /// fixed when it begins, so a repaired disk would otherwise still hang.
    pub fn end_hangs(&mut self) {
        self.cx.event_queue.end_hangs();
    }

    /// Sets whether the applications of all clients take their events only when a new session has
    /// opened.
    pub(crate) fn slow_applications(&mut self, are_slow: bool) {
        for client in 0..self.clients.count() {
            ClientMut::new(client, self.clients, self.fabric, self.cx).set_slow(are_slow);
        }
    }

    /// Lets the worker threads of all nodes finish, and compares the resulting states with those of
    /// single-threaded execution.
    pub fn finish_workers(&mut self) {
        let found = self
            .nodes
            .iter_mut()
            .filter_map(Host::process_mut)
            .try_for_each(Process::finish_workers);
        self.cx.judge(found);
    }

    fn node(&mut self, id: u16) -> NodeMut<'_> {
        NodeMut::new(id, self.nodes, self.fabric, self.cx)
    }
}
