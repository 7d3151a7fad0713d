//! A datagram between the processes of a world.

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::{Address, Instant};

use crate::flight::{Party, describe};

/// A datagram in flight.
#[derive(Debug)]
pub(crate) struct Datagram {
    /// Number of the datagram in its run; 0 until it has crossed the network.
    pub(super) id: u64,
    pub(super) to: Party,
    pub(super) address: Address,
    pub(super) via: Via,
    pub(super) from: Address,
    /// Name of the kind of message; see [`Flight::what`](crate::Flight::what).
    pub(super) what: &'static str,
    /// The packet as its sender's core has written it.
    pub(super) packet: Bytes,
    /// The encrypted form of the packet, if it has one. The box keeps unencrypted datagrams small.
    pub(super) sealed: Option<Box<Bytes>>,
    /// Position of the datagram in its [exchange](crate::checkers::exchanges), a chain of datagrams
    /// that cause each other; 0 until it is sent.
    pub(super) position: u32,
    /// Whether the network flipped a bit.
    pub(super) is_corrupt: bool,
}

impl Datagram {
    /// Creates a datagram that `sender` sends from the address `from` to the party `to` at
    /// `address`.
    pub(super) fn new(
        now: Instant,
        (sender, from): (Party, Address),
        (to, address): (Party, Address),
        via: Via,
        packet: Bytes,
    ) -> Self {
        let what = describe(now, sender, to, via, &packet).what;
        Self {
            id: 0,
            to,
            address,
            via,
            from,
            what,
            packet,
            sealed: None,
            position: 0,
            is_corrupt: false,
        }
    }

    /// Returns a copy for another receiver.
    pub(super) fn copy_for(&self, to: Party, address: Address) -> Self {
        Self {
            to,
            address,
            packet: self.packet.clone(),
            sealed: self.sealed.clone(),
            ..*self
        }
    }

    /// Returns the UDP payload.
    pub(super) fn wire(&self) -> &Bytes {
        self.sealed.as_deref().unwrap_or(&self.packet)
    }

    /// Returns whether the network has yet to copy the datagram for the receivers of a group.
    pub(super) fn is_multicast(&self) -> bool {
        self.via == Via::Group && self.address.ip().is_multicast()
    }
}
