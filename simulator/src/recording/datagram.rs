//! A recorded datagram.

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::{Address, Instant};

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

/// The outcome of a datagram: delivered or lost, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// Undecided when the recording ended. This includes datagrams in the socket of a process that
    /// is paused or that died before it read them.
    InFlight,
    /// The receiver has read the datagram.
    Delivered(Instant),
    /// Lost by chance.
    Lost(Instant),
    /// Dropped by a rule or a partition.
    Cut(Instant),
    /// The datagram arrived at an address where no process runs.
    Unheard(Instant),
    /// The datagram was dropped at a full socket or queue.
    Overflowed(Instant),
}

impl Fate {
    /// Time at which the fate was decided, if it was.
    pub fn at(self) -> Option<Instant> {
        match self {
            Self::InFlight => None,
            Self::Delivered(at) | Self::Lost(at) | Self::Cut(at) | Self::Unheard(at) | Self::Overflowed(at) => Some(at),
        }
    }

    /// Name of the fate.
    pub fn name(self) -> &'static str {
        match self {
            Self::InFlight => "in flight",
            Self::Delivered(_) => "delivered",
            Self::Lost(_) => "lost",
            Self::Cut(_) => "cut off",
            Self::Unheard(_) => "no receiver",
            Self::Overflowed(_) => "overflowed",
        }
    }
}
