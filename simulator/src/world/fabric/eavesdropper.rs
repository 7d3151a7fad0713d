//! An attacker without a key, who records encrypted datagrams and replays them later.
//!
//! A copy goes to the same receiver or to another one, from the same address or another one, and
//! unchanged or altered. It arrives at once, so it may overtake its original.

use std::net::Ipv4Addr;

use bytes::Bytes;
use r2p2::Address;
use r2p2::server::Via;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::checkers::sealed::forwarded_range;
use crate::flight::Party;
use crate::world::datagram::Datagram;

/// The attacker's own address.
const OWN: Address = Address::v4(Ipv4Addr::new(10, 9, 0, 2), 9_000);
/// Maximum number of recorded datagrams. The older half is then dropped.
const RECORDED_MAX: usize = 1 << 15;
/// Maximum number of datagrams in one attack.
const BURST: usize = 32;

/// The datagrams that the attacker has recorded, oldest first.
#[derive(Debug, Default)]
pub(super) struct Eavesdropper {
    recorded: Vec<Datagram>,
}

impl Eavesdropper {
    /// Records a datagram on its way to one receiver, whether it arrives or not.
    pub(super) fn record(&mut self, datagram: &Datagram) {
        if datagram.sealed.is_none() || datagram.to == Party::Raw {
            return;
        }
        if self.recorded.len() == RECORDED_MAX {
            self.recorded.drain(..RECORDED_MAX / 2);
        }
        self.recorded
            .push(datagram.copy_for(datagram.to, datagram.address));
    }

    /// Draws the datagrams of one attack.
    pub(super) fn attack(&self, rng: &mut SmallRng) -> Vec<Datagram> {
        let all = &self.recorded;
        let Some(victim) = all.choose(rng).map(|datagram| datagram.to) else {
            return Vec::new();
        };
        let chosen: Vec<&Datagram> = match rng.random_range(0..4) {
            // Some of the latest datagrams are still on their way.
            0 => all.iter().rev().take(BURST).collect(),
            1 => all[rng.random_range(0..all.len())..]
                .iter()
                .take(BURST)
                .collect(),
            2 => all
                .iter()
                .filter(|datagram| datagram.to == victim)
                .choose_multiple(rng, BURST),
            _ => all.choose_multiple(rng, BURST).collect(),
        };
        chosen
            .into_iter()
            .map(|datagram| self.vary(datagram, rng))
            .collect()
    }

    fn vary(&self, original: &Datagram, rng: &mut SmallRng) -> Datagram {
        let mut copy = original.copy_for(original.to, original.address);
        let other = &self.recorded[rng.random_range(0..self.recorded.len())];
        if rng.random_bool(0.25) {
            (copy.to, copy.address) = (other.to, other.address);
            // Multicast reaches only nodes and aggregators.
            copy.via = if rng.random_bool(0.5) {
                other.via
            } else {
                Via::Unicast
            };
        }
        if rng.random_bool(0.25) {
            copy.from = if rng.random_bool(0.5) {
                OWN
            } else {
                other.from
            };
        }
        if rng.random_bool(0.2) {
            (copy.sealed, copy.is_corrupt) = (Some(alter(original.wire(), rng).into()), true);
        }
        copy
    }
}

/// Flips a bit of an encrypted packet, or cuts off its end. The header extension *forwarded* stays
/// as it is, because it is not authenticated.
pub(super) fn alter(wire: &Bytes, rng: &mut SmallRng) -> Bytes {
    let end = match rng.random_range(0..8) {
        0 => return wire.slice(..rng.random_range(0..wire.len())),
        // The header has most of the fields.
        1..5 => wire
            .get(1)
            .map_or(wire.len(), |len| usize::from(*len))
            .clamp(1, wire.len()),
        _ => wire.len(),
    };
    let at = rng.random_range(0..end);
    let mut bytes = wire.to_vec();
    bytes[if forwarded_range(wire).contains(&at) {
        wire.len() - 1
    } else {
        at
    }] ^= 1 << rng.random_range(0..8);
    bytes.into()
}
