//! Two worlds in one network, whose clusters use the same multicast addresses (protocol.md §3.4).
//!
//! All worlds number their hosts in 10.0.0.0/8. Each sees those of the other one in 11.0.0.0/8.

use std::net::Ipv4Addr;

use bytes::Bytes;
use r2p2::Address;

use super::World;
use super::addresses::{GROUP, PEER_GROUP, octets, peer_address, request_address};
use crate::flight::Party;

/// First byte of the addresses of the other world.
const OTHER: u8 = 11;

impl World {
    /// Passes to another world what this one has sent to it since the last call: all multicast, and
    /// answers to its hosts. The first call only connects the worlds.
    pub fn pass_to(&mut self, other: &mut Self) {
        for (from, to, packet) in self.outbound.replace(Vec::new()).unwrap_or_default() {
            other.faults.of_neighbour += 1;
            match to {
                GROUP => other.transmit_to_group(Party::Raw, translated(from), request_address, packet),
                PEER_GROUP => other.transmit_to_group(Party::Raw, translated(from), peer_address, packet),
                _ => other.send_raw(translated(from), translated(to), packet),
            }
        }
    }

    /// Keeps a datagram that the other world will receive, if there is such a world.
    pub(super) fn export(&mut self, from: Address, to: Address, packet: &Bytes) {
        if let Some(outbound) = &mut self.outbound
            && octets(from)[0] != OTHER
            && (matches!(to, GROUP | PEER_GROUP) || octets(to)[0] == OTHER)
        {
            outbound.push((from, to, packet.clone()));
        }
    }
}

/// Returns an address as the other world sees it.
fn translated(address: Address) -> Address {
    let [a, b, c, d] = octets(address);
    Address::v4(Ipv4Addr::new(a ^ 1, b, c, d), address.port())
}
