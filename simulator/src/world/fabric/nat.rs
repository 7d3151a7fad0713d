//! Clients behind NAT; see docs/internals/protocol/networks.md#clients-behind-nat.

use std::collections::BTreeSet;

use r2p2::Address;

use crate::addresses::octets;

/// A NAT router, which blocks multicast and only admits addresses that its client has sent to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nat {
    /// All receivers see the same source port.
    Cone,
    /// Each receiver sees a different source port.
    Symmetric,
}

#[derive(Debug, Default)]
pub(super) struct Translation {
    nat: Option<Nat>,
    /// Incremented when the mappings are lost, which changes the public ports.
    generation: u8,
    /// (public address, remote address) pairs that may pass.
    mappings: BTreeSet<(Address, Address)>,
}

impl Translation {
    pub(super) fn reset(&mut self, nat: Option<Nat>) {
        *self = Self {
            nat,
            generation: self.generation.wrapping_add(1),
            mappings: BTreeSet::new(),
        };
    }

    /// Opens a mapping and returns the client's public address, or `None` if the datagram is
    /// blocked.
    pub(super) fn translate_outbound(
        &mut self,
        private: Address,
        to: Address,
        is_multicast: bool,
    ) -> Option<Address> {
        const FIRST_PORT: u16 = 10_000;
        const PORTS_PER_GENERATION: u16 = 128;

        let port_offset = match self.nat {
            None => return Some(private),
            Some(_) if is_multicast => return None,
            Some(Nat::Cone) => 0,
            Some(Nat::Symmetric) => {
                let [_, network, _, host] = octets(to);
                network % 4 * 32 + host % 32
            }
        };

        let port =
            FIRST_PORT + u16::from(self.generation) * PORTS_PER_GENERATION + u16::from(port_offset);
        let public = Address::new(private.ip(), port);
        self.mappings.insert((public, to));
        Some(public)
    }

    pub(super) fn allows_inbound(&self, private: Address, from: Address, to: Address) -> bool {
        if self.nat.is_some() {
            self.mappings.contains(&(to, from))
        } else {
            to == private
        }
    }
}
