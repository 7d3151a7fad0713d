//! A keyless attacker who records sealed datagrams and replays them. A replay arrives immediately,
//! so it can overtake the original.

use std::net::Ipv4Addr;

use bytes::Bytes;
use r2p2::Address;
use r2p2::server::Via;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::checkers::sealed::forwarded_range;
use crate::flight::Party;
use crate::world::datagram::Datagram;

const ATTACKER: Address = Address::v4(Ipv4Addr::new(10, 9, 0, 2), 9_000);
const RECORDED_MAX: usize = 1 << 15;
const BURST_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Eavesdropper {
    /// Oldest first, including datagrams that never arrived.
    recorded: Vec<Datagram>,
}

impl Eavesdropper {
    pub(super) fn record(&mut self, datagram: &Datagram) {
        if datagram.sealed.is_none() || datagram.to == Party::Raw {
            return;
        }

        if self.recorded.len() == RECORDED_MAX {
            self.recorded.drain(..RECORDED_MAX / 2);
        }
        self.recorded
            .push(datagram.copy_for(datagram.to, datagram.destination));
    }

    pub(super) fn generate_replays(&self, rng: &mut SmallRng) -> Vec<Datagram> {
        let recorded = &self.recorded;
        let Some(victim) = recorded.choose(rng).map(|datagram| datagram.to) else {
            return Vec::new();
        };

        let chosen: Vec<&Datagram> = match rng.random_range(0..4) {
            // The latest datagrams, some of which are still in flight.
            0 => recorded.iter().rev().take(BURST_MAX).collect(),
            // A consecutive run from anywhere in the recording.
            1 => {
                let start = rng.random_range(0..recorded.len());
                recorded[start..].iter().take(BURST_MAX).collect()
            }
            2 => recorded
                .iter()
                .filter(|datagram| datagram.to == victim)
                .sample(rng, BURST_MAX),
            _ => recorded.sample(rng, BURST_MAX).collect(),
        };

        chosen
            .into_iter()
            .map(|datagram| self.tampered_copy(datagram, rng))
            .collect()
    }

    /// Copies a recorded datagram, sometimes redirecting it, forging its source or corrupting it.
    fn tampered_copy(&self, original: &Datagram, rng: &mut SmallRng) -> Datagram {
        let mut copy = original.copy_for(original.to, original.destination);
        let other = &self.recorded[rng.random_range(0..self.recorded.len())];

        if rng.random_bool(0.25) {
            copy.to = other.to;
            copy.destination = other.destination;
            // Multicast reaches only nodes and aggregators.
            copy.via = if rng.random_bool(0.5) {
                other.via
            } else {
                Via::Unicast
            };
        }

        if rng.random_bool(0.25) {
            copy.source = if rng.random_bool(0.5) {
                ATTACKER
            } else {
                other.source
            };
        }

        if rng.random_bool(0.2) {
            copy.sealed = Some(corrupt_sealed(original.wire(), rng).into());
            copy.is_corrupt = true;
        }
        copy
    }
}

/// Truncates a sealed packet or flips a bit, avoiding the unauthenticated *forwarded* extension.
pub(super) fn corrupt_sealed(wire: &Bytes, rng: &mut SmallRng) -> Bytes {
    let flip_within = match rng.random_range(0..8) {
        0 => return wire.slice(..rng.random_range(0..wire.len())),
        // Favour the header, where most fields are. Its length is in the second byte.
        1..5 => {
            let header_len = wire.get(1).map_or(wire.len(), |len| usize::from(*len));
            header_len.clamp(1, wire.len())
        }
        _ => wire.len(),
    };

    let mut offset = rng.random_range(0..flip_within);
    if forwarded_range(wire).contains(&offset) {
        offset = wire.len() - 1;
    }

    let mut bytes = wire.to_vec();
    bytes[offset] ^= 1 << rng.random_range(0..8);
    bytes.into()
}
