//! Addressing and routing faults: host moves, multicast failures and NAT.

use std::collections::BTreeMap;

use r2p2::server::Via;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::swarm::options::{FaultId, FaultKind, Options};
use crate::world::Nat;
use crate::{Party, World};

#[derive(Debug, Default)]
pub(super) struct PathFaults {
    rules: BTreeMap<FaultId, u64>,
}

impl PathFaults {
    /// Starts a host move, NAT change or multicast failure, depending on the kind of fault `id`.
    pub(super) fn start(
        &mut self,
        options: &Options,
        world: &mut World,
        id: FaultId,
        victim: u16,
        rng: &mut SmallRng,
    ) {
        match id.kind {
            FaultKind::Move if rng.random_bool(0.2) => world.node_mut(victim).move_host_back(),
            FaultKind::Move => world.node_mut(victim).move_host(),
            FaultKind::Nat => {
                // Skip the sessionless clients, which can't retransmit.
                let client =
                    options.clients.plain + rng.random_range(0..options.clients.with_sessions);
                // Replies to requests sent via a gateway can't traverse a symmetric NAT
                // (docs/internals/protocol/networks.md#clients-behind-nat).
                let strictest = if options.frontend.gateway.is_some() {
                    Nat::Cone
                } else {
                    Nat::Symmetric
                };
                let nat = [None, Some(Nat::Cone), Some(strictest)][rng.random_range(0..3)];
                world.network_mut().set_nat(client, nat);
            }
            FaultKind::NoMulticast => {
                // `None` breaks multicast for everyone.
                let candidates = [
                    None,
                    None,
                    Some(Party::Node(victim)),
                    Some(Party::Aggregator(0)),
                    Some(Party::Gateway),
                ];
                let party = candidates[rng.random_range(0..candidates.len())];
                let rule = world.network_mut().lose_when(move |flight| {
                    flight.via == Via::Group
                        && party.is_none_or(|party| [flight.from, flight.to].contains(&party))
                });
                self.rules.insert(id, rule);
            }
            _ => {}
        }
    }

    /// Ends fault `id`. For a host move, this means that DNS publishes the new address.
    pub(super) fn end(&mut self, world: &mut World, id: FaultId) {
        if let Some(rule) = self.rules.remove(&id) {
            world.network_mut().remove_rule(rule);
        }
        if id.kind == FaultKind::Move {
            world.cluster_mut().publish_addresses();
        }
    }
}
