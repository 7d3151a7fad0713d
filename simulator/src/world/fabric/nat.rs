//! Clients behind NAT (docs/internals/protocol/networks.md#clients-behind-nat).

use std::collections::BTreeSet;

use r2p2::Address;

use crate::addresses::octets;

/// A router in front of a client. It passes no multicast, and only datagrams from addresses to
/// which the client has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nat {
    /// Cone NAT: all receivers see the same source port of the client.
    Cone,
    /// Symmetric NAT: each receiver sees a different source port of the client.
    Symmetric,
}

/// The NAT of one client, with its mappings.
#[derive(Debug, Default)]
pub(super) struct Translation {
    nat: Option<Nat>,
    /// Number of times that the NAT has lost its mappings. It determines the client's public ports,
    /// so they change each time.
    generation: u8,
    /// Pairs of a public address of the client and an address that may send to it.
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

    /// Returns the source that the receiver of a datagram sees, or `None` if it does not pass.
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
        let public = Address::new(
            own.ip(),
            10_000 + u16::from(self.generation) * 128 + u16::from(receiver),
        );
        self.open.insert((public, to));
        Some(public)
    }

    /// Whether a datagram reaches the client, whose own address is `own`.
    pub(super) fn admits(&self, own: Address, from: Address, to: Address) -> bool {
        if self.nat.is_some() {
            self.open.contains(&(to, from))
        } else {
            to == own
        }
    }
}
