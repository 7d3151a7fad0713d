//! External addresses: tests' raw clients, and a second world that shares the multicast groups (see
//! docs/internals/protocol/clusters.md#cluster-id).
//!
//! Each world has its own hosts in 10.0.0.0/8, and sees the other's in 11.0.0.0/8.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use bytes::Bytes;
use r2p2::Address;

use crate::addresses::{PEER_GROUP, REQUEST_GROUP, octets};

const OTHER_WORLD_OCTET: u8 = 11;

#[derive(Debug, Default)]
pub(crate) struct Outside {
    mailboxes: BTreeMap<Address, Vec<Bytes>>,
    /// `None` until a second world is connected.
    exports: Option<Vec<Export>>,
}

/// A datagram for the other world, addressed as that world sees it.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Export {
    pub(super) from: Address,
    pub(super) to: Address,
    pub(super) packet: Bytes,
}

impl Outside {
    pub(crate) fn receive(&mut self, from: Address, to: Address, packet: Bytes) {
        self.export(from, to, &packet);
        self.mailboxes.entry(to).or_default().push(packet);
    }

    pub(super) fn take_mail(&mut self, address: Address) -> Vec<Bytes> {
        self.mailboxes.remove(&address).unwrap_or_default()
    }

    /// Queues a datagram for the other world if it's multicast or addressed to a host there.
    pub(super) fn export(&mut self, from: Address, to: Address, packet: &Bytes) {
        let is_multicast = matches!(to, REQUEST_GROUP | PEER_GROUP);
        let is_from_here = octets(from)[0] != OTHER_WORLD_OCTET;
        let is_for_other_world = is_multicast || octets(to)[0] == OTHER_WORLD_OCTET;

        if is_from_here
            && is_for_other_world
            && let Some(exports) = &mut self.exports
        {
            exports.push(Export {
                from: translated(from),
                to: if is_multicast { to } else { translated(to) },
                packet: packet.clone(),
            });
        }
    }

    /// Drains the datagrams for the other world.
    ///
    /// Nothing is collected before the first call.
    pub(super) fn take_exports(&mut self) -> Vec<Export> {
        self.exports.replace(Vec::new()).unwrap_or_default()
    }
}

/// Swaps the networks 10 and 11.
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
        outside.export(here, REQUEST_GROUP, &packet);
        assert_eq!(outside.take_exports(), [], "the worlds were not connected");

        for (from, to) in [
            (here, REQUEST_GROUP),
            (there, REQUEST_GROUP),
            (here, there),
            (here, peer_address(9)),
        ] {
            outside.export(from, to, &packet);
        }

        let expected = [REQUEST_GROUP, peer_address(2)].map(|to| Export {
            from: translated(here),
            to,
            packet: packet.clone(),
        });
        assert_eq!(outside.take_exports(), expected);
    }
}
