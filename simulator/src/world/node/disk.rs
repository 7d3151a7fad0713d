use hovercraft_admin::start::Write;
use hovercraft_core::Membership;
use hovercraft_core::checkpoint::peek_tables;
use hovercraft_core::snapshot::Opened;
use hovercraft_core::storage::Identity;
use hovercraft_simulated_disk::Loss;

use super::hosts::Nodes;
use crate::addresses::{addresses, first_incarnation};
use crate::event::{DiskFault, EventKind};
use crate::world::context::Context;
use crate::world::storage::drive::{DamageLimit, DataCopy, Restoration, StoreDamage};

/// Breaks, replaces or restores a node's disk, telling the checkers what the node may have
/// forgotten.
///
/// Faults that the checkers needn't know about are on [`Volume`](crate::world::Volume).
pub struct DiskMut<'a> {
    id: u16,
    nodes: &'a mut Nodes,
    cx: &'a mut Context,
}

/// A volume removed by [`DiskMut::unmount`].
#[derive(Debug)]
pub struct Unmounted {
    identity: Identity,
    data: DataCopy,
}

impl<'a> DiskMut<'a> {
    pub(crate) fn new(id: u16, nodes: &'a mut Nodes, cx: &'a mut Context) -> Self {
        Self { id, nodes, cx }
    }

    /// Sets or clears a fault, leaving the data intact.
    pub fn set_fault(&mut self, fault: Option<DiskFault>) {
        if !self.nodes[self.id].volume_mut().set_fault(fault) {
            return;
        }
        if fault.is_some() {
            self.cx.observer.faults_mut().disks += 1;
        }
        self.cx.record(EventKind::Disk(self.id, fault));
    }

    /// Gives a stopped node an empty disk.
    pub fn replace(&mut self) {
        let host = &mut self.nodes[self.id];
        host.replace_disk(&self.cx.config);
        if let Some(me) = host.member() {
            self.cx.checkers[0].on_start(me, false);
            self.cx.checkers[0].identities().set_stale_store(me, false);
        }
    }

    /// Damages a stopped, durable node's store so that its term and vote are lost.
    pub fn break_store(&mut self, damage: StoreDamage) {
        self.cx.tally.count("stores_broken");
        self.nodes[self.id].volume_mut().break_store(damage);
    }

    /// Does random damage to a stopped, durable node's files, such as a lost write or a missing
    /// file. May do nothing if it finds no damage within `limit`.
    pub fn damage(&mut self, limit: DamageLimit) {
        match self.nodes[self.id].volume_mut().damage(limit) {
            Ok(Some(description)) => {
                self.cx.tally.count("disks_damaged");
                self.cx
                    .record_with(EventKind::Start(self.id, "has its files damaged"), || {
                        description
                    });
            }
            Ok(None) => {}
            Err(violation) => self.cx.record_verdict(Err(violation)),
        }
    }

    /// Rolls a stopped, durable node's data back to `copy`, so it forgets any later votes and
    /// acknowledged entries.
    pub fn roll_back(&mut self, copy: DataCopy) {
        let host = &mut self.nodes[self.id];
        host.roll_back(copy);
        if let Some(me) = host.member() {
            self.cx.checkers[0].identities().set_stale_store(me, false);
        }
        self.cx.observer.faults_mut().rollbacks += 1;
    }

    /// Cuts the machine's power, whether or not its node is running, and leaves the node stopped.
    ///
    /// Returns whether the store may have lost acknowledged writes, which takes durability `os`.
    pub fn cut_power(&mut self, loss: Loss) -> bool {
        // A kill may close the store.
        self.nodes[self.id].volume_mut().freeze();
        self.nodes.kill(self.id, self.cx);
        self.cx.record(EventKind::Start(self.id, "loses power"));

        let is_stale = self.nodes[self.id].volume_mut().cut_power(loss);
        if is_stale {
            self.cx.tally.count("power_losses");
        }
        is_stale
    }

    /// Kills a node that has stored data and removes its volume, as if the machine had booted
    /// without it.
    pub fn unmount(&mut self) -> Unmounted {
        self.nodes.kill(self.id, self.cx);

        let host = &self.nodes[self.id];
        let identity = host.stored_identity().expect("the node has data").clone();
        let volume = Unmounted {
            identity,
            data: host.volume().copy(),
        };
        self.replace();
        volume
    }

    /// Kills the node and remounts its old volume, hiding anything stored since.
    pub fn mount(&mut self, volume: Unmounted) {
        self.nodes.kill(self.id, self.cx);
        self.cx.tally.count("volumes_returned");

        let host = &mut self.nodes[self.id];
        host.apply_startup_write(Write::Store(volume.identity), &self.cx.config);
        host.roll_back(volume.data);
    }

    /// Kills the node and gives it an empty data directory in the current cluster.
    pub fn discard_data(&mut self) {
        self.nodes.kill(self.id, self.cx);
        self.nodes[self.id].replace_disk(&self.cx.config);
        self.cx.config.left_behind.remove(&self.id);
    }

    /// Runs `cluster restore` on an idle host, for a new cluster of `voters`. With `may_fail`, a
    /// crash, a disk error or damage in the backup strikes at a random point.
    pub fn restore(&mut self, voters: &[u16], mut backup: Opened, may_fail: bool) -> Restoration {
        let has_tables = peek_tables(&mut backup).is_ok_and(|has_tables| has_tables);
        let host = &mut self.nodes[self.id];
        let membership = Membership::from_voters(
            voters
                .iter()
                .map(|id| (first_incarnation(*id), addresses(*id))),
        );
        let restoration = host.volume_mut().restore(backup, &membership, may_fail);

        match restoration.clone() {
            Restoration::Complete(identity) => {
                if has_tables {
                    self.cx.tally.count("restores_with_tables");
                }
                self.cx
                    .record(EventKind::Start(self.id, "is restored from a backup"));
                self.cx.checkers[0].set_initial_membership(&identity.membership);
                host.apply_startup_write(Write::Store(identity), &self.cx.config);
            }
            Restoration::Incomplete => self.cx.tally.count("restores_crashed"),
            Restoration::Refused | Restoration::Broken(_) => {}
        }
        restoration
    }
}
