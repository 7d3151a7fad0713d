//! Clock jumps and key reloads for the packet protectors, in runs that encrypt packets.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::swarm::options::FaultId;
use crate::{Party, World};

/// Upper bounds for a jump, in seconds. Protectors tolerate 1 s of skew, rotate a salt after 30 s
/// and forget it after 40 s.
const JUMP_LIMITS_SECS: [i64; 6] = [3, 3, 35, 100, 100, 3600];

#[derive(Debug, Default)]
pub(super) struct SealFaults(BTreeMap<FaultId, ClockJump>);

#[derive(Debug)]
struct ClockJump {
    party: Party,
    micros: i64,
}

impl SealFaults {
    /// Advances all protectors' clocks, or shifts one in either direction. Half of the single
    /// shifts are permanent.
    pub(super) fn jump_clocks(
        &mut self,
        world: &mut World,
        id: FaultId,
        rng: &mut SmallRng,
    ) -> Option<()> {
        let parties = all_parties(world);
        let max_micros = JUMP_LIMITS_SECS.choose(rng)? * 1_000_000;
        let seals = world.seals_mut()?;

        if rng.random_bool(0.4) {
            let micros = rng.random_range(0..=max_micros);
            for party in parties {
                seals.shift_clock(party, micros);
            }
            return Some(());
        }

        let party = *parties.choose(rng)?;
        let micros = rng.random_range(-max_micros..=max_micros);
        seals.shift_clock(party, micros);
        if rng.random_bool(0.5) {
            self.0.insert(id, ClockJump { party, micros });
        }
        Some(())
    }

    pub(super) fn end(&mut self, world: &mut World, id: FaultId) {
        if let Some(jump) = self.0.remove(&id)
            && let Some(seals) = world.seals_mut()
        {
            seals.shift_clock(jump.party, -jump.micros);
        }
    }
}

/// Makes a client or network role reload its key file, which replaces its packet protector.
pub(super) fn reload_keys(world: &mut World, rng: &mut SmallRng) -> Option<()> {
    let mut parties = all_parties(world);
    parties.retain(|party| !matches!(party, Party::Node(_)));
    world.cluster_mut().reload_keys(*parties.choose(rng)?);
    Some(())
}

fn all_parties(world: &World) -> Vec<Party> {
    let clients = (0..world.clients().count()).map(Party::Client);
    let roles = (0..world.config().aggregators)
        .map(Party::Aggregator)
        .chain([Party::Gateway]);
    (1..=world.hosts())
        .map(Party::Node)
        .chain(clients)
        .chain(roles)
        .collect()
}
