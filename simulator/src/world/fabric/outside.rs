//! Addresses outside a world: those that tests use as raw clients, and those of another world whose
//! cluster uses the same multicast addresses (docs/internals/protocol/clusters.md#cluster-id).
//!
//! All worlds number their hosts in 10.0.0.0/8. Each sees those of the other one in 11.0.0.0/8.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use bytes::Bytes;
use r2p2::Address;

use crate::addresses::{GROUP, PEER_GROUP, octets};

/// First byte of the IP addresses under which a world sees the hosts of another, connected world.
const OTHER: u8 = 11;

/// Datagrams that have left a world.
#[derive(Debug, Default)]
pub(crate) struct Outside {
    mailboxes: BTreeMap<Address, Vec<Bytes>>,
    /// Datagrams for a second, connected world, as (source, destination, packet) with the addresses
    /// that this second world sees. `None` if no world is connected.
    exports: Option<Vec<(Address, Address, Bytes)>>,
}

impl Outside {
    /// Keeps a datagram that has arrived at an address outside the world.
    pub(crate) fn receive(&mut self, from: Address, to: Address, packet: Bytes) {
        self.export(from, to, &packet);
        self.mailboxes.entry(to).or_default().push(packet);
    }

    /// Takes the datagrams that have arrived at `address`.
    pub(super) fn take_mail(&mut self, address: Address) -> Vec<Bytes> {
        self.mailboxes.remove(&address).unwrap_or_default()
    }

    /// Keeps a datagram for the other world, if it is multicast or addressed to a host there.
    pub(super) fn export(&mut self, from: Address, to: Address, packet: &Bytes) {
        let is_multicast = matches!(to, GROUP | PEER_GROUP);
        if let Some(exports) = &mut self.exports
            && octets(from)[0] != OTHER
            && (is_multicast || octets(to)[0] == OTHER)
        {
            exports.push((
                translated(from),
                if is_multicast { to } else { translated(to) },
                packet.clone(),
            ));
        }
    }

    /// Takes the datagrams for the connected second world, as (source, destination, packet). The
    /// world collects them only from the first call on.
    pub(super) fn take_exports(&mut self) -> Vec<(Address, Address, Bytes)> {
        self.exports.replace(Vec::new()).unwrap_or_default()
    }
}

/// Returns an address as the other world sees it.
fn translated(address: Address) -> Address {
    let [a, b, c, d] = octets(address);
    Address::v4(Ipv4Addr::new(a ^ 1, b, c, d), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::peer_address;

    #[test]
    fn the_other_world_gets_multicast_and_answers_but_not_its_own_datagrams() {
        let here = peer_address(1);
        let there = translated(peer_address(2));
        let packet = Bytes::new();
        let mut outside = Outside::default();
        outside.export(here, GROUP, &packet);
        assert_eq!(outside.take_exports(), [], "the worlds were not connected");
        for (from, to) in [
            (here, GROUP),
            (there, GROUP),
            (here, there),
            (here, peer_address(9)),
        ] {
            outside.export(from, to, &packet);
        }
        let seen = translated(here);
        assert_eq!(
            outside.take_exports(),
            [
                (seen, GROUP, packet.clone()),
                (seen, peer_address(2), packet)
            ]
        );
    }
}
