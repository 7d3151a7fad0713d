//! Helpers that change the membership as an operator would, and keep up a load meanwhile.

use std::time::Duration;

use hovercraft_core::message::{Append, Message};
use hovercraft_core::node::CommandError;
use hovercraft_core::{MemberId, Membership, NodeId};
use lab::Scenario;
use lab::scenario::Setup;
use r2p2::client::Outcome;
use simulator::registers::Request::Add;
use simulator::{Flight, World};

/// A group of `nodes` nodes, plus `spares` unused hosts.
pub(super) fn group(nodes: u16, spares: u16) -> Setup {
    Scenario::cluster(nodes).with(|config| config.spares = spares)
}

/// Load for a group whose membership changes. Both clients add to register 1.
#[derive(Default)]
pub(super) struct Load {
    begun: u64,
    ended: u64,
}

impl Load {
    /// Starts 20 operations, and runs long enough for some of them to complete.
    pub(super) fn more(&mut self, s: &mut Scenario) {
        for client in 0..2 {
            s.client(client).begin_many(10, Add(1, 1));
        }
        self.begun += 20;
        s.run_for(Duration::from_micros(200));
        self.take(s);
    }

    fn take(&mut self, s: &mut Scenario) {
        for client in 0..2 {
            for (_, completion) in s.client_mut(client).take_completions() {
                assert!(
                    matches!(completion.outcome, Outcome::Ok(_)),
                    "{:?}",
                    completion.outcome
                );
                self.ended += 1;
            }
        }
    }

    /// Waits until all operations are answered, so that every client knows the current members.
    pub(super) fn rest(&mut self, s: &mut Scenario) {
        s.until("all operations are answered", |world| {
            (0..2).all(|client| world.client(client).outstanding() == 0)
        });
        self.take(s);
    }

    /// Asserts that every operation was answered and took effect exactly once.
    pub(super) fn finish(mut self, s: &mut Scenario) {
        self.rest(s);
        assert_eq!(self.ended, self.begun);
        assert_eq!(s.get(1), self.begun);
    }
}

/// Admits a node and starts it.
#[track_caller]
pub(super) fn admit(s: &mut Scenario, id: u16) -> MemberId {
    s.repeat("the node is admitted", |world| {
        world.cluster_mut().admit(id, true)
    })
}

#[track_caller]
pub(super) fn remove(s: &mut Scenario, id: u16) {
    s.repeat("the node is removed", |world| removed(world, id));
}

/// Makes one attempt to remove a node, and returns `Some` once the removal is complete.
pub(super) fn removed(world: &mut World, id: u16) -> Result<Option<()>, CommandError> {
    let is_member = world
        .nodes()
        .members()
        .is_some_and(|members| members.member_of(NodeId(id)).is_some());
    if is_member {
        world.cluster_mut().remove(id)?;
    }
    Ok((!is_member && world.nodes().members_settled()).then_some(()))
}

/// Transfers leadership to a node.
#[track_caller]
pub(super) fn lead(s: &mut Scenario, id: u16) {
    s.repeat("the node leads", |world| {
        world.cluster_mut().request_transfer(Some(id))?;
        Ok((world.leader() == Some(id)).then_some(()))
    });
}

/// Waits until no membership change is in progress and all pending promotions are done.
#[track_caller]
pub(super) fn settle(s: &mut Scenario) {
    s.until("no membership change is in progress", |world| {
        world.nodes().members_settled()
    });
}

/// Like [`settle`], when node `id` was admitted but not started.
#[track_caller]
pub(super) fn settle_except(s: &mut Scenario, id: u16) {
    s.until("the node is a learner", |world| {
        world
            .nodes()
            .members()
            .is_some_and(|members| members.member_of(NodeId(id)).is_some() && !members.is_joint())
    });
}

pub(super) fn start_if_down(world: &mut World, id: u16) {
    if world.node(id).is_none() {
        world.node_mut(id).start();
    }
}

/// The voters in the leader's committed membership.
pub(super) fn voters(s: &Scenario) -> Vec<u16> {
    s.nodes()
        .members()
        .expect("there is a leader")
        .incoming()
        .map(|id| id.node().0)
        .collect()
}

/// Number of operations that the first client has in flight.
pub(super) fn outstanding(s: &Scenario) -> usize {
    let world: &World = s;
    world.client(0).outstanding()
}

/// Whether an Append carries a joint membership.
pub(super) fn carries_joint(flight: &Flight<'_>) -> bool {
    let Some(Message::Append(Append { entries, .. })) = flight.message() else {
        return false;
    };
    let membership = |body: &bytes::Bytes| {
        Membership::parse(body).is_some_and(|membership| membership.is_joint())
    };
    entries
        .0
        .iter()
        .any(|item| item.body.as_ref().is_some_and(membership))
}
