use bytes::Bytes;
use r2p2::server::Via;
use r2p2::{Address, Instant};

use crate::flight::{Flight, Party, describe};

#[derive(Debug)]
pub(crate) struct Datagram {
    /// Sequence number within the run, or 0 before crossing the network.
    pub(super) id: u64,
    pub(super) to: Party,
    pub(super) destination: Address,
    pub(super) via: Via,
    pub(super) source: Address,
    pub(super) kind: &'static str,
    pub(super) packet: Bytes,
    /// The ciphertext, boxed to keep unencrypted datagrams small.
    pub(super) sealed: Option<Box<Bytes>>,
    /// Position in its causal [exchange](crate::checkers::exchanges), or 0 before being sent.
    pub(super) exchange_position: u32,
    pub(super) is_corrupt: bool,
}

impl Datagram {
    pub(super) fn new(
        now: Instant,
        (sender, source): (Party, Address),
        (receiver, destination): (Party, Address),
        via: Via,
        packet: Bytes,
    ) -> Self {
        let what = describe(now, sender, receiver, via, &packet).what;
        Self {
            id: 0,
            to: receiver,
            destination,
            via,
            source,
            kind: what,
            packet,
            sealed: None,
            exchange_position: 0,
            is_corrupt: false,
        }
    }

    pub(super) fn copy_for(&self, to: Party, address: Address) -> Self {
        Self {
            to,
            destination: address,
            packet: self.packet.clone(),
            sealed: self.sealed.clone(),
            ..*self
        }
    }

    pub(super) fn wire(&self) -> &Bytes {
        self.sealed.as_deref().unwrap_or(&self.packet)
    }

    pub(super) fn flight(&self, at: Instant, sender: Party) -> Flight<'_> {
        Flight {
            at,
            from: sender,
            to: self.to,
            via: self.via,
            what: self.kind,
            packet: &self.packet,
            wire: self.wire(),
        }
    }

    /// Whether the datagram has yet to be fanned out.
    pub(super) fn is_multicast(&self) -> bool {
        self.via == Via::Group && self.destination.ip().is_multicast()
    }
}
