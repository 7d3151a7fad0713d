//! Faults of the packet protectors (the encryption layer), in runs that encrypt packets: clocks
//! that jump, and running processes that get a new packet protector.

use std::collections::BTreeMap;

use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::swarm::options::FaultId;
use crate::{Party, World};

/// Maximum jumps of a clock, in seconds. Packet protectors tolerate 1 s, renew a salt after 30 s,
/// and forget it after 40 s.
const JUMPS: [i64; 6] = [3, 3, 35, 100, 100, 3600];

/// The clock jumps that are undone when their fault ends. Each has the affected party and the jump
/// in microseconds.
#[derive(Debug, Default)]
pub(super) struct SealFaults(BTreeMap<FaultId, (Party, i64)>);

impl SealFaults {
    /// Lets time pass for all packet protectors, or makes the clock of one machine jump in either
    /// direction. Half of these clocks stay wrong for the rest of the run.
    pub(super) fn jump(
        &mut self,
        world: &mut World,
        id: FaultId,
        rng: &mut SmallRng,
    ) -> Option<()> {
        let parties = parties(world);
        let most = JUMPS.choose(rng)? * 1_000_000;
        let seals = world.seals_mut()?;
        if rng.random_bool(0.4) {
            let by = rng.random_range(0..=most);
            parties
                .into_iter()
                .for_each(|party| seals.shift_clock(party, by));
            return Some(());
        }
        let party = *parties.choose(rng)?;
        let by = rng.random_range(-most..=most);
        seals.shift_clock(party, by);
        if rng.random_bool(0.5) {
            self.0.insert(id, (party, by));
        }
        Some(())
    }

    /// Undoes the clock jump of fault `id`, unless that jump is permanent.
    pub(super) fn end(&mut self, world: &mut World, id: FaultId) {
        if let (Some((party, by)), Some(seals)) = (self.0.remove(&id), world.seals_mut()) {
            seals.shift_clock(party, -by);
        }
    }
}

/// Makes a client or a network role read its key file again, which gives it a new packet protector.
pub(super) fn reload(world: &mut World, rng: &mut SmallRng) -> Option<()> {
    let mut parties = parties(world);
    parties.retain(|party| !matches!(party, Party::Node(_)));
    world.cluster_mut().reload_keys(*parties.choose(rng)?);
    Some(())
}

fn parties(world: &World) -> Vec<Party> {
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
