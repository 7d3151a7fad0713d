//! Admin commands that arrive after the cluster has moved on. See
//! docs/internals/protocol/membership.md#clients-and-a-group-that-changes.
//!
//! A command is built for a node's current state, withheld until it would do harm, and must then
//! have no effect.

use hovercraft_core::admin::{AdminCommand, Applicant, Precondition, Setting};
use hovercraft_core::membership::UNCLAIMED;
use hovercraft_core::node::AdminRequest;
use hovercraft_core::{ClusterId, Incarnation, LogIndex, MemberId, Node, NodeId};
use r2p2::Address;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::World;
use crate::checkers::Violation;

/// Boot id of a process that asked to join and has since exited.
const FORMER_BOOT_ID: u64 = 0xdead;

/// Commands waiting to become stale.
#[derive(Debug, Default)]
pub struct LateCommands(Vec<Withheld>);

#[derive(Debug)]
struct Withheld {
    node: u16,
    command: AdminCommand,
    precondition: Precondition,
}

impl LateCommands {
    /// Builds `command` for the current state of `node`, if it's up, and withholds it.
    pub fn withhold(&mut self, world: &World, node: u16, command: AdminCommand) {
        let Some(target) = world.node(node) else {
            return;
        };
        let precondition = target.members_report().precondition();
        self.0.push(Withheld {
            node,
            command,
            precondition,
        });
    }

    pub(crate) fn withhold_any(&mut self, world: &World, node: u16, rng: &mut SmallRng) {
        let other = rng.random_range(1..=world.hosts()).into();
        let command = match rng.random_range(0..6) {
            0 => AdminCommand::Remove(other),
            1 => AdminCommand::Transfer(other),
            2 => AdminCommand::Set(Setting {
                name: "timing.lease_wait_s".to_owned(),
                value: 999,
            }),
            3 => AdminCommand::Hold(()),
            _ => AdminCommand::Recover(node.into()),
        };
        self.withhold(world, node, command);
    }

    /// Delivers the stale commands that their nodes would otherwise obey.
    pub fn act(&mut self, world: &mut World) {
        let due: Vec<_> = self
            .0
            .extract_if(.., |withheld| withheld.is_due(world))
            .collect();
        for late in due {
            world.tally_mut().count("late_commands");
            deliver(world, late.node, &late.command, late.precondition);

            // A command for a cluster that used to have these addresses can match in everything but
            // the cluster id.
            if let Some(node) = world.node(late.node) {
                let current = node.members_report().precondition();
                let other = ClusterId(current.cluster().0 ^ 1);
                let seen = Precondition::new(other, current.term(), current.config_index());
                deliver(world, late.node, &late.command, seen);
            }
        }
    }
}

impl Withheld {
    /// Returns whether the command's precondition is stale, and is the node's only reason to refuse
    /// it.
    fn is_due(&self, world: &World) -> bool {
        let Some(node) = world.node(self.node) else {
            return false;
        };
        if world.host(self.node).is_paused() {
            return false;
        }

        let raft = node.consensus();
        let would_obey = match self.command {
            AdminCommand::Recover(_) => {
                raft.leader().is_none() && raft.membership().members.len() > 1
            }
            _ => raft.is_leader() && raft.commit() == raft.log().last(),
        };
        would_obey
            && self.precondition
                != Precondition::new(node.cluster(), raft.term(), raft.log().config_index())
    }
}

/// Sends `recover` to node `id` if it knows a leader. The precondition is current, so the leader is
/// the only reason to refuse.
pub(crate) fn recover_despite_leader(world: &mut World, id: u16) {
    let Some(node) = world.node(id) else { return };
    if node.consensus().leader().is_some() && !world.host(id).is_paused() {
        let precondition = node.members_report().precondition();
        deliver(world, id, &AdminCommand::Recover(id.into()), precondition);
    }
}

/// Sends the leader a join request from a process that predates the latest incarnation of node
/// `id`.
pub(crate) fn join_late(world: &mut World, id: u16) -> Option<()> {
    let leader = world.leader()?;
    let node = world.node(leader)?;
    let membership = node.consensus().membership();
    let member = membership.member_of(NodeId(id)).map(|(member, _)| member);
    // Any process may claim an announced member.
    if member.is_some_and(|member| membership.boot_ids.get(&member) == Some(&UNCLAIMED)) {
        return None;
    }

    let latest_incarnation = member
        .map(MemberId::incarnation)
        .or_else(|| membership.removed.get(&NodeId(id)).copied())?;
    let applicant = Applicant {
        boot_id: FORMER_BOOT_ID,
        last_incarnation: Incarnation(latest_incarnation.0.checked_sub(1)?),
        ..Applicant::announced(NodeId(id), world.host(id).addresses(), false)
    };
    let precondition = node.members_report().precondition();
    deliver(
        world,
        leader,
        &AdminCommand::Add(applicant.into()),
        precondition,
    );
    Some(())
}

/// Reports a violation if `command` has any effect on node `id`.
fn deliver(world: &mut World, id: u16, command: &AdminCommand, seen: Precondition) {
    let from = Address::new([10, 9, 8, 8], 888);
    let request = AdminRequest {
        from,
        rid: 1,
        key: None,
        nonce: None,
        body: command.encode_with(seen),
    };

    let has_effect = world.node_mut(id).with_node(|node, now| {
        let before = command_footprint(node);
        node.serve_admin(now, &request);
        command_footprint(node) != before
    });

    if has_effect == Some(true) {
        let what = format!("n{id} obeyed {command:?}, which was sent for {seen:?}");
        world.report(Violation::RecipeFails { what });
    }
}

fn command_footprint(node: &Node) -> (LogIndex, bool) {
    (
        node.consensus().log().last(),
        node.consensus().is_transferring(),
    )
}
