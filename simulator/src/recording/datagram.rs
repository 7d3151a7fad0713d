//! A recorded datagram.

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::{Address, Instant};

use crate::event::Fate;
use crate::flight::Party;

/// A datagram on its way to one receiver, with its fate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Datagram {
    /// Number of the datagram in the run, from 1. Copies are counted too.
    pub id: u64,
    /// Time at which the datagram was sent.
    pub sent: Instant,
    /// Sender.
    pub from: Party,
    /// Intended receiver.
    pub to: Party,
    /// Source address.
    pub source: Address,
    /// Destination address. For a multicast this is the receiver's own address.
    pub destination: Address,
    /// Whether the datagram was sent by unicast or to a multicast group.
    pub via: Via,
    /// Kind of the datagram; see [`Flight::what`](crate::Flight::what).
    pub kind: &'static str,
    /// The UDP payload in plaintext, without its seal (encryption and authentication).
    pub packet: Bytes,
    /// Whether one bit was flipped on the way.
    pub corrupted: bool,
    /// For a copy that the network made: the id of the original.
    pub copy_of: Option<u64>,
    /// Whether the datagram was delivered, and if not, why.
    pub fate: Fate,
}
