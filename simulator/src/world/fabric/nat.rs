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

/// One client's NAT state.
#[derive(Debug, Default)]
pub(super) struct Translation {
    nat: Option<Nat>,
    /// Incremented when the mappings are lost, which changes the public ports.
    generation: u8,
    /// (public address, remote address) pairs that may pass.
    open: BTreeSet<(Address, Address)>,
}

impl Translation {
    pub(super) fn reset(&mut self, nat: Option<Nat>) {
        *self = Self {
            nat,
            generation: self.generation.wrapping_add(1),
            open: BTreeSet::new(),
        };
    }

    /// Returns the translated source address, or `None` if the datagram is blocked.
    pub(super) fn outbound(
        &mut self,
        own: Address,
        to: Address,
        is_multicast: bool,
    ) -> Option<Address> {
        let receiver = match self.nat {
            None => return Some(own),
            Some(_) if is_multicast => return None,
            Some(Nat::Cone) => 0,
            Some(Nat::Symmetric) => octets(to)[1] % 4 * 32 + octets(to)[3] % 32,
        };

        let port = 10_000 + u16::from(self.generation) * 128 + u16::from(receiver);
        let public = Address::new(own.ip(), port);
        self.open.insert((public, to));
        Some(public)
    }

    /// Whether an inbound datagram reaches the client at `own`.
    pub(super) fn admits(&self, own: Address, from: Address, to: Address) -> bool {
        if self.nat.is_some() {
            self.open.contains(&(to, from))
        } else {
            to == own
        }
    }
}
