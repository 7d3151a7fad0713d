//! Where one transmission of a request goes.

use crate::Address;
use crate::client::outcome::Target;

/// Destination of one transmission of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Path {
    /// The request is sent only to this node, which the client takes for the leader because of its
    /// latest reply.
    Sticky(Address),
    /// Only this node, as a direct read, which the node answers without a log entry.
    Reader(Address),
    /// The whole group, as a read that the nodes may answer with or without a log entry.
    AnyReader,
    /// The transmission goes to the whole group, and possibly also to a single node. For an admin
    /// request, it goes only to the node that the request addresses.
    Full,
}

/// The destinations of one transmission of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Destinations<'a> {
    pub(crate) target: Target,
    /// Why `target` was chosen: as the presumed leader, as the node that answers a read without a
    /// log entry, or by default.
    pub(crate) path: Path,
    /// Nodes that get a unicast copy in addition to the group, because packets for the group may
    /// not reach them.
    pub(crate) copies: &'a [Address],
    /// Whether every node is in `copies` and so gets a unicast copy. The client does this after
    /// packets to the group's address have been lost.
    pub(crate) to_each: bool,
    /// The node that also gets this retransmission by unicast, after repeated timeouts. It is
    /// chosen round-robin.
    pub(crate) in_turn: Option<Address>,
}

impl<'a> Destinations<'a> {
    /// Returns the destinations for a packet to the group, with unicast copies for the `unreached`
    /// nodes, which multicast does not reach.
    pub(crate) const fn group(unreached: &'a [Address]) -> Self {
        Self {
            target: Target::Group,
            path: Path::Full,
            copies: unreached,
            to_each: false,
            in_turn: None,
        }
    }

    /// Returns the destinations for a read that bypasses the log and is sent only to `node`.
    pub(crate) const fn reader(node: Address) -> Self {
        Self {
            target: Target::Address(node),
            path: Path::Reader(node),
            copies: &[],
            to_each: false,
            in_turn: None,
        }
    }
}
