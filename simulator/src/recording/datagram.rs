use bytes::Bytes;
use r2p2::server::Via;
use r2p2::{Address, Instant};

use crate::event::Fate;
use crate::flight::Party;

/// A datagram sent to one receiver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Datagram {
    /// Sequence number within the run, starting at 1 and including duplicates.
    pub id: u64,
    /// When it was sent.
    pub sent_at: Instant,
    /// Sender.
    pub from: Party,
    /// Intended receiver.
    pub to: Party,
    /// Source address.
    pub source: Address,
    /// Destination address; for a multicast, the receiver's own.
    pub destination: Address,
    /// Unicast or multicast.
    pub via: Via,
    /// See [`Flight::what`](crate::Flight::what).
    pub kind: &'static str,
    /// The plaintext UDP payload, without its seal.
    pub packet: Bytes,
    /// Whether a bit was flipped in transit.
    pub corrupted: bool,
    /// The original's id, if this is a duplicate.
    pub copy_of: Option<u64>,
    /// What happened to it.
    pub fate: Fate,
}
